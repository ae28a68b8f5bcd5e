//! A sink's record that a table, or every table, may differ from the source and needs a resync.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::settings::Settings;
use crate::{apply::effects::StaleTable, dump::TableName, lsn::Lsn};

/// The reason of a request that a later verification removes if it finds the table equal.
pub(super) const DIFFERS: &str = "`sink verify` found differences";

/// Why a dump could do harm, so that only `sink resync` may approve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// The table may be a detached partition or a copy of a table whose values are masked.
    MayLackMasks,
    /// Old partitions are often removed from the source while the target should keep them.
    DetachedPartition,
}

impl Hold {
    const fn description(self) -> &'static str {
        match self {
            Self::MayLackMasks => {
                "the table has rows under a new name, and no column rule or filter of the sink matches it"
            }
            Self::DetachedPartition => {
                "a partition was detached, and a resync removes its rows from the target"
            }
        }
    }
}

/// A need to dump tables again. Stored as JSON, so fields may only be added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// `None` for all tables of the sink.
    pub table: Option<TableName>,
    /// Why the resync is needed. Empty if `holds` is the only reason.
    pub reason: String,
    /// Only a dump at or after this position satisfies the request.
    pub after: Lsn,
    /// Whether a dump may start for it. Otherwise it waits for `sink resync`.
    pub is_approved: bool,
    /// The reasons why only `sink resync` may approve this request. They have no effect while it is approved.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub holds: BTreeSet<Hold>,
}

/// The name that a table's rows have in the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublishedName {
    /// The table's own name, or that of a partitioned table above it.
    Table(TableName),
    /// The table is partitioned, and these partitions are published under their own names.
    Partitions(Vec<TableName>),
}

impl Request {
    #[must_use]
    pub fn new(table: Option<TableName>, reason: &str, after: Lsn, is_approved: bool) -> Self {
        Self {
            table,
            reason: reason.to_owned(),
            after,
            is_approved,
            holds: BTreeSet::new(),
        }
    }

    pub(super) fn held(table: TableName, hold: Hold, after: Lsn) -> Self {
        Self {
            holds: [hold].into(),
            ..Self::new(Some(table), "", after, false)
        }
    }

    /// Returns the requests for a table that has rows which the stream lacks, as far as the sink writes them.
    /// `published` is the name that these rows have in the stream.
    #[must_use]
    pub fn for_stale(
        stale: &StaleTable,
        published: PublishedName,
        after: Lsn,
        settings: &Settings,
    ) -> Vec<Self> {
        let is_join = !stale.publication.is_empty();
        let (is_unseen, mut tables) = match published {
            PublishedName::Table(table) => (is_join && table == stale.name, vec![table]),
            PublishedName::Partitions(partitions) => (is_join, partitions),
        };
        tables.retain(|table| settings.rules.selects(table));
        let reason = "the table has rows that the stream lacks";
        let request = |table| Self::for_table(table, is_unseen, reason, after, settings);
        tables.into_iter().map(request).collect()
    }

    /// `is_unseen` is set if the sink may not have written the table's rows under any name.
    pub(super) fn for_table(
        table: TableName,
        is_unseen: bool,
        reason: &str,
        after: Lsn,
        settings: &Settings,
    ) -> Self {
        match is_unseen && settings.rules.is_exempt(&table) {
            true => Self::held(table, Hold::MayLackMasks, after),
            false => Self::new(Some(table), reason, after, settings.resyncs_automatically),
        }
    }

    /// Returns the holds and the reason, for the operator.
    #[must_use]
    pub fn description(&self) -> String {
        let holds = self.holds.iter().map(|it| it.description());
        let reason = Some(self.reason.as_str()).filter(|it| !it.is_empty());
        Vec::from_iter(holds.chain(reason)).join("; also, ")
    }

    /// Returns whether the request is unapproved and has holds. Automatic requests for its table must then wait too.
    pub(super) fn is_held(&self) -> bool {
        !self.is_approved && !self.holds.is_empty()
    }

    pub(super) fn hold(&mut self, holds: impl IntoIterator<Item = Hold>) {
        for hold in holds {
            self.holds.insert(hold);
            self.is_approved = false;
        }
    }

    /// Merges an older request, which this request covers, into this request.
    pub(super) fn absorb(&mut self, older: Self) {
        self.after = self.after.max(older.after);
        // The approval of one table must not start the dump of another that is held.
        self.is_approved |= older.is_approved && (older.table == self.table || !self.is_held());
        // An approved request keeps the holds, which apply again if its dump is cancelled.
        if older.is_held() || self.is_approved {
            self.holds.extend(&older.holds);
        }
        // The operator must not dismiss a gap, which concerns all tables, in the belief that only a partition was detached.
        let is_wider = self.is_held() && older.table.is_none();
        let is_weaker = self.reason.is_empty() || self.reason == DIFFERS;
        if (is_weaker || is_wider) && !older.reason.is_empty() {
            self.reason = older.reason;
        }
    }

    pub(super) fn covers(&self, table: Option<&TableName>) -> bool {
        self.table.is_none() || self.table.as_ref() == table
    }
}
