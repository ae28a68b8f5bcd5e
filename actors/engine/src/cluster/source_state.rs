//! Everything that the cluster state records about one source.

use std::ops::Deref;

use serde::{Deserialize, Serialize};

use super::{
    source::Source,
    upgrade::{CutoverPoint, Upgrade},
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    log::backend::LogBackend,
    lsn::{Lsn, PgTime},
    slot::{
        confirm::Origin, history::History, reader_choice::ReaderMode, wal_guard::WalGuardOptions,
    },
};

/// A source's definition, options and progress. Removing the source removes all of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceState {
    pub definition: Source,
    pub log: LogBackend,
    /// Unset values fall back to the node's configuration.
    pub wal_guard: WalGuardOptions,
    /// `None` if the node's configuration applies.
    pub reader: Option<ReaderMode>,
    /// The epoch of the source's name when the source was added. Data written in that epoch or
    /// earlier belongs to a previous source with the same name. `None` if the source was added
    /// before store format 5.
    pub added_in: Option<Epoch>,
    /// The node that runs the agent in the current epoch.
    pub owner: Option<String>,
    /// The position up to which everything is consumed, as last attested by the agent.
    pub attested: Option<Origin>,
    /// OID of the publication, once the agent has recorded it.
    pub publication_oid: Option<u32>,
    /// The history of the server, once the agent has recorded it.
    pub history: Option<History>,
    /// The declared gaps, oldest first.
    pub gaps: Vec<Gap>,
    /// The missing ranges, oldest first. Nodes compare their stored bytes, and earlier releases
    /// store an emptied list differently from an absent one.
    pub missing_ranges: Option<Vec<MissingRange>>,
    /// The latest forced advance of the slot.
    pub forced_advance: Option<ForcedAdvance>,
    /// The unfinished PostgreSQL upgrade.
    pub upgrade: Option<Upgrade>,
    /// The point at which the change log last switched to another database.
    pub cutover_point: Option<CutoverPoint>,
}

impl Deref for SourceState {
    type Target = Source;

    fn deref(&self) -> &Source {
        &self.definition
    }
}

impl SourceState {
    /// Returns the newest gap if it is still open and no forced advance has passed it.
    #[must_use]
    pub fn open_gap(&self) -> Option<&Gap> {
        let open = self.gaps.iter().rev().take_while(|gap| gap.to.is_none());
        let furthest = open.map(|gap| gap.from).max()?;
        let advanced_to = self.forced_advance.as_ref().map_or(Lsn::ZERO, |it| it.to);
        self.gaps.last().filter(|_| advanced_to <= furthest)
    }

    /// Keeps the missing ranges that `keep` accepts, and removes the list if none is left.
    pub(super) fn retain_missing_ranges(&mut self, keep: impl FnMut(&MissingRange) -> bool) {
        if let Some(ranges) = &mut self.missing_ranges {
            ranges.retain(keep);
        }
        self.missing_ranges.take_if(|ranges| ranges.is_empty());
    }
}

/// A declared range of lost changes in a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// Changes after this position may be missing.
    pub from: Lsn,
    /// Changes before this position may be missing; `None` while the end is not known.
    pub to: Option<Lsn>,
    /// A stable reason code, such as `slot_lost`.
    pub reason: String,
    pub declared_at: PgTime,
}

/// A range of changes that were captured but are missing from one node's change log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingRange {
    /// ID of the node whose change log lacks the range.
    pub node: u64,
    /// Checkpoint of the gap entry that marks the range in that change log. It is the last entry
    /// before the changes resume.
    pub until: Checkpoint,
    /// The gap reason to report if no node has the changes any more. `None` if only a consumer that
    /// seeks backwards can reach the range. That consumer is then rejected.
    pub reason: Option<String>,
}

impl MissingRange {
    /// Returns the LSN at which the change log resumes after the range.
    #[must_use]
    pub const fn end(&self) -> Lsn {
        Lsn(self.until.lsn.0.saturating_add(1))
    }
}

/// A deliberate advance of a slot past changes that consumers may not have received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForcedAdvance {
    /// The LSN to which the slot was advanced.
    pub to: Lsn,
    /// The gap reason reported to consumers that missed changes before `to`.
    pub reason: String,
}
