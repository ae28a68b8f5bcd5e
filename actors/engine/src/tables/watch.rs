//! Tracks a source's published tables over time and decides which tables to add automatically.
//!
//! PostgreSQL sends no notification when a table leaves a publication. Capture silently stops when
//! a migration recreates a table or swaps two tables by renaming, or when a user alters the
//! publication. [`TableWatch::poll`] compares the result of [`crate::tables::coverage::evaluate`] with the
//! previous poll.
//!
//! # Invariants
//!
//! - A table is not added automatically if a user removed it from the publication, or if it
//!   predates the source and is not in the publication. The status shows the statement that adds
//!   it. The exceptions are a table that the event triggers tried to publish, and one that was just renamed.
//! - Tables are added only to a publication that pgcapture created.

mod baseline;
mod snapshot;
mod stale;

use std::collections::{BTreeMap, BTreeSet};

pub use self::{baseline::Baseline, snapshot::PublicationSnapshot};
use self::{baseline::published_ancestors, stale::StaleTables};
use crate::{
    dump::TableName,
    tables::coverage::{
        Changes, Generated, IdentitySetting, Missing, MissingReason, Publication, Table, TableKind,
        quote_ident, sql_name,
    },
};

/// The state from the previous poll. It is kept for as long as the node reads the source.
#[derive(Clone, Debug, Default)]
pub struct TableWatch {
    /// Whether the source was just added. If so, any capturable table that is not captured became
    /// capturable after the tables were selected.
    is_new: bool,
    /// Tables that may have got their names shortly before the first poll.
    renamed: BTreeSet<u32>,
    previous: Option<PreviousPoll>,
    /// Tables that the server refused to publish.
    refused: BTreeSet<u32>,
    /// The publication as it was at the previous poll, which another node may have made.
    baseline: Option<Baseline>,
    /// Kept until the stream has reported them.
    stale: StaleTables,
}

#[derive(Clone, Debug)]
struct PreviousPoll {
    /// Tables that were captured.
    captured: BTreeMap<u32, TableName>,
    /// Capturable tables that are deliberately not captured.
    excluded: BTreeSet<u32>,
    /// Tables that are no longer in an administrator's publication.
    removed: BTreeSet<TableName>,
    /// The changes that an administrator's publication omitted at the first poll, which count as
    /// intentional.
    intended: Partial,
    /// The value of `publish_via_partition_root` at the first poll.
    first_via_root: bool,
}

/// The actions and warnings that result from a poll.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Tables to add to the publication automatically.
    pub add: Vec<TableName>,
    /// Tables that a user has published, or of which the publication now sends more operations, rows or columns. The stream lacks their earlier changes.
    pub joined: Vec<TableName>,
    /// Tables that no event trigger reports, and of which logical replicas lack nothing. Their earlier changes have
    /// another name, or lack generated columns.
    pub relabelled: Vec<TableName>,
    /// The OIDs and names of the partitions that a published table has gained. The stream lacks the rows that a partition had
    /// when it was attached.
    pub new_partitions: Vec<(u32, TableName)>,
    /// Selected tables whose changes are not captured.
    pub missing: Vec<Missing>,
    /// Tables that the event triggers have removed from the publication for `SET UNLOGGED`.
    pub made_unlogged: BTreeSet<TableName>,
    /// Published tables that reject UPDATE and DELETE until they get `REPLICA IDENTITY FULL`.
    pub keyless: Vec<TableName>,
    /// Changes that the publication omits unexpectedly.
    pub partial: Partial,
    /// The statement that restores `publish_via_partition_root` to its value at the first poll, if
    /// it changed.
    pub restore_via_root: Option<String>,
}

/// Changes that a publication omits for the tables that it contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partial {
    /// The operations that are not published.
    pub operations: Vec<&'static str>,
    /// Tables with a row filter or a column list.
    pub filtered: Vec<TableName>,
}

impl TableWatch {
    /// Records that the source was just added.
    pub const fn begin_new(&mut self) {
        self.is_new = true;
    }

    /// Returns whether the next poll is the first.
    #[must_use]
    pub const fn is_unpolled(&self) -> bool {
        self.previous.is_none()
    }

    /// Records, before the first poll, the tables that may have been renamed while no node was polling, and the stored
    /// baseline.
    pub fn resume(&mut self, renamed: BTreeSet<u32>, baseline: Option<Baseline>) {
        self.renamed = renamed;
        self.baseline = baseline;
    }

    /// Returns the baseline that the source's next agent needs. Returns `None` while tables remain to be reported,
    /// because that agent must then find them again.
    #[must_use]
    pub fn baseline_to_store(&self, has_triggers: bool) -> Option<Baseline> {
        let baseline = self.baseline.as_ref().filter(|_| self.stale.is_empty())?;
        Some(match has_triggers && !baseline.has_covered_partitions() {
            true => baseline.without_tables(),
            false => baseline.clone(),
        })
    }

    /// Compares the current state with the previous poll.
    pub fn poll(&mut self, found: &PublicationSnapshot<'_>) -> Outcome {
        let tables = found.tables.iter();
        let oids: BTreeMap<_, _> = tables.map(|table| (&table.name, table.oid)).collect();
        let captured = found.coverage.captured.iter();
        let captured = captured.filter_map(|it| Some((*oids.get(&it.table)?, it.table.clone())));
        let captured: BTreeMap<u32, TableName> = captured.collect();
        let (excluded, add) = self.split_addable(found, &oids);
        self.refused.retain(|oid| excluded.contains(oid));
        let published_ancestors = published_ancestors(found);
        let mut removed = self.previously_captured(found);
        removed.retain(|name| {
            oids.get(name).is_some_and(|oid| {
                !captured.contains_key(oid) && !published_ancestors.contains_key(oid)
            })
        });
        let mut missing = found.coverage.missing.clone();
        missing.retain(|missing| !add.contains(&missing.table));
        missing.extend(
            removed
                .iter()
                .map(|table| missing_again(table, found.publication)),
        );
        let baseline = Baseline::new(found, &missing, &add, &excluded);
        if let Some(before) = &self.baseline {
            self.stale.find(before, &baseline, found);
        }
        self.baseline = Some(baseline);
        let partial = Partial::of(found);
        let first_via_root = self.previous.as_ref().map(|known| known.first_via_root);
        let first_via_root = first_via_root.unwrap_or(found.publication.via_root);
        let intended = match self.previous.take() {
            _ if found.is_ours => Partial::default(),
            Some(known) => known.intended,
            None => partial.clone(),
        };
        let is_meant = partial == intended;
        self.previous = Some(PreviousPoll {
            captured,
            excluded,
            removed,
            intended,
            first_via_root,
        });
        Outcome {
            add,
            joined: self.stale.joined.iter().cloned().collect(),
            relabelled: self.stale.relabelled.iter().cloned().collect(),
            new_partitions: self.stale.named_partitions(found),
            missing,
            made_unlogged: made_unlogged(found),
            keyless: keyless(found),
            partial: if is_meant {
                Partial::default()
            } else {
                partial
            },
            restore_via_root: restore_via_root(found, first_via_root),
        }
    }

    /// Returns the OIDs of the capturable tables that are deliberately not captured, and the names of those to add.
    fn split_addable(
        &self,
        found: &PublicationSnapshot<'_>,
        oids: &BTreeMap<&TableName, u32>,
    ) -> (BTreeSet<u32>, Vec<TableName>) {
        let (mut excluded, mut add) = (BTreeSet::new(), Vec::new());
        for name in found.coverage.addable() {
            let Some(oid) = oids.get(name).copied() else {
                continue;
            };
            if !found.is_ours || self.is_excluded(oid, found) {
                excluded.insert(oid);
            } else {
                add.push(name.clone());
            }
        }
        (excluded, add)
    }

    /// Records that the stream has reported the latest [`Outcome::joined`], [`Outcome::relabelled`] and
    /// [`Outcome::new_partitions`].
    pub fn mark_reported(&mut self) {
        self.stale = StaleTables::default();
    }

    /// Records tables that the server refused to publish. They are reported from now on and are not
    /// retried.
    pub fn refused(&mut self, rejected: &[TableName], tables: &[Table]) {
        let rejected = tables.iter().filter(|table| rejected.contains(&table.name));
        self.refused.extend(rejected.map(|table| table.oid));
    }

    /// Returns whether a capturable table is deliberately not captured. Before the first poll, that is assumed of a table
    /// that is older than the publication, unless the stored baseline or a recent rename shows otherwise.
    fn is_excluded(&self, oid: u32, found: &PublicationSnapshot<'_>) -> bool {
        match &self.previous {
            _ if self.refused.contains(&oid) => true,
            _ if found.waiting.contains(&oid) => false,
            Some(known) => known.excluded.contains(&oid) || known.captured.contains_key(&oid),
            None if self.is_new || self.renamed.contains(&oid) => false,
            None => {
                let stored = self
                    .baseline
                    .as_ref()
                    .filter(|it| it.publication == found.publication.oid);
                oid < found.publication.oid
                    && stored.is_none_or(|it| !it.candidates.0.contains(&oid))
            }
        }
    }

    /// Returns the tables that were captured at earlier polls. Empty if table patterns define the
    /// selection.
    fn previously_captured(&self, found: &PublicationSnapshot<'_>) -> BTreeSet<TableName> {
        let known = self.previous.as_ref();
        let Some(known) = known.filter(|_| found.selection.tables.is_empty()) else {
            return BTreeSet::new();
        };
        known
            .captured
            .values()
            .chain(&known.removed)
            .cloned()
            .collect()
    }
}

/// Omits partitions, whose old rows PostgreSQL sends according to their root's identity. Also omits tables with generated
/// columns, which PostgreSQL 18 rejects even with `REPLICA IDENTITY FULL`, and tables whose owner has chosen `NOTHING`.
fn keyless(found: &PublicationSnapshot<'_>) -> Vec<TableName> {
    let captured = found.coverage.captured.iter();
    let blocked = captured.flat_map(|it| &it.write_blocked);
    let blocked: BTreeSet<_> = blocked.map(|(name, _)| name).collect();
    let is_fixable = |table: &&Table| {
        found.is_ours
            && (found.publication.updates || found.publication.deletes)
            && table.identity.setting != IdentitySetting::Nothing
            && found.publication.members.contains(&table.oid)
            && blocked.contains(&table.name)
            && table.parent.is_none()
            && table.identity.generated == Generated::None
            && table.foreign_owner.is_none()
    };
    let tables = found.tables.iter().filter(is_fixable);
    tables.map(|it| it.name.clone()).collect()
}

fn made_unlogged(found: &PublicationSnapshot<'_>) -> BTreeSet<TableName> {
    let tables = found
        .tables
        .iter()
        .filter(|it| !it.is_logged && found.waiting.contains(&it.oid));
    tables.map(|it| it.name.clone()).collect()
}

fn restore_via_root(found: &PublicationSnapshot<'_>, via_root: bool) -> Option<String> {
    let is_partitioned = |table: &Table| table.kind == TableKind::Partitioned;
    let is_changed =
        found.publication.via_root != via_root && found.tables.iter().any(is_partitioned);
    let name = quote_ident(&found.publication.name);
    is_changed
        .then(|| format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = {via_root});"))
}

fn missing_again(table: &TableName, publication: &Publication) -> Missing {
    Missing {
        table: table.clone(),
        reason: MissingReason::NotPublished,
        help: Some(add_statement(
            &publication.name,
            std::slice::from_ref(table),
        )),
    }
}

/// Returns the statement that adds tables to a publication.
#[must_use]
pub fn add_statement(publication: &str, tables: &[TableName]) -> String {
    let changes = Changes {
        add: tables.to_vec(),
        drop: Vec::new(),
    };
    let statements = changes.statements(publication);
    format!("{};", statements.join("; "))
}

impl Partial {
    fn of(found: &PublicationSnapshot<'_>) -> Self {
        let tables = found.tables.iter();
        let filtered = tables.filter(|table| found.filtered.contains_key(&table.oid));
        Self {
            operations: found.publication.omitted_operations(),
            filtered: filtered.map(|table| table.name.clone()).collect(),
        }
    }

    /// Returns whether all changes of all tables are published.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.operations.is_empty() && self.filtered.is_empty()
    }

    /// Returns the statements that publish the omitted changes, or an empty string if none are
    /// omitted.
    #[must_use]
    pub fn fix_sql(&self, publication: &str) -> String {
        let name = quote_ident(publication);
        let mut statements = Vec::new();
        if !self.operations.is_empty() {
            let all = "insert, update, delete, truncate";
            statements.push(format!("ALTER PUBLICATION {name} SET (publish = '{all}');"));
        }
        if !self.filtered.is_empty() {
            let tables: Vec<_> = self.filtered.iter().map(sql_name).collect();
            let (tables, add) = (
                tables.join(", "),
                add_statement(publication, &self.filtered),
            );
            // Use one transaction, so that no change is decoded while the tables are unpublished.
            statements.push(format!(
                "BEGIN; ALTER PUBLICATION {name} DROP TABLE {tables}; {add} COMMIT;"
            ));
        }
        statements.join(" ")
    }
}

#[cfg(test)]
mod tests;
