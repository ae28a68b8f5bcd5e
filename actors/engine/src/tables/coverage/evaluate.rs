//! Computes table coverage in one pass over the requested patterns, the catalog and the
//! publication, from partition roots down to leaves.

use std::{collections::BTreeMap, iter::successors};

use super::{
    Captured, Coverage, Missing, MissingReason, Publication, Split, SplitReason, Table, TableKind,
    TableSpec, quote_ident, sql_name,
};
use crate::{dump::TableName, tables::pattern::TablePattern};

/// The schema of pgcapture's own tables on a source.
pub const OWN_SCHEMA: &str = "pgcapture";
/// The only table in that schema that is captured. It is added implicitly to any non-empty list of
/// requested tables.
const DDL_LOGS: &str = "ddl_logs";

/// Determines which tables are captured and which are not. Without a publication, assumes that
/// [`create_publication`](super::create_publication) is about to create one: every capturable table
/// is then [`MissingReason::NotPublished`].
#[must_use]
pub fn evaluate(publication: Option<&Publication>, spec: &TableSpec, tables: &[Table]) -> Coverage {
    let mut judge = Evaluator::new(publication, spec, tables);
    for table in tables {
        if judge.parent(table).is_none() {
            judge.visit(table, Selection::No);
        }
    }
    let mut found = judge.coverage;
    for pattern in &spec.tables {
        let matches = |table: &Table| pattern.matches(&table.name.schema, &table.name.table);
        if !tables.iter().any(|table| !is_own(table) && matches(table)) {
            found.unmatched.push(pattern.to_string());
        }
    }
    found.captured.sort_by(|a, b| a.table.cmp(&b.table));
    found.missing.sort_by(|a, b| a.table.cmp(&b.table));
    found.unrequested.sort();
    found
}

/// Returns the tables with rows of their own that are neither selected nor published. Omits unlogged tables, which no
/// publication can have.
#[must_use]
pub fn unselected<'a>(
    publication: &Publication,
    spec: &TableSpec,
    tables: &'a [Table],
) -> Vec<&'a Table> {
    let judge = Evaluator::new(Some(publication), spec, tables);
    let is_unselected = |table: &&Table| {
        table.kind == TableKind::Ordinary
            && table.is_logged
            && !is_own(table)
            && judge.inherited_selection(table) != Selection::Yes
            && !successors(Some(*table), |it| judge.parent(it)).any(|it| publication.holds(it))
    };
    tables.iter().filter(is_unselected).collect()
}

fn is_own(table: &Table) -> bool {
    table.name.schema == OWN_SCHEMA
}

/// Whether the patterns select a table, by its own name or an ancestor's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    No,
    Yes,
    Excluded,
}

/// The state of one coverage computation.
pub(super) struct Evaluator<'a> {
    publication: Option<&'a Publication>,
    spec: &'a TableSpec,
    tables: BTreeMap<u32, &'a Table>,
    partitions: BTreeMap<u32, Vec<&'a Table>>,
    coverage: Coverage,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(
        publication: Option<&'a Publication>,
        spec: &'a TableSpec,
        tables: &'a [Table],
    ) -> Self {
        let mut partitions: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for table in tables {
            if let Some(parent) = table.parent {
                partitions.entry(parent).or_default().push(table);
            }
        }
        Self {
            publication,
            spec,
            tables: tables.iter().map(|table| (table.oid, table)).collect(),
            partitions,
            coverage: Coverage::default(),
        }
    }

    fn parent(&self, table: &Table) -> Option<&'a Table> {
        self.tables.get(&table.parent?).copied()
    }

    /// Matches the patterns against a table and all its ancestors.
    pub(super) fn inherited_selection(&self, table: &Table) -> Selection {
        let above = self.parent(table);
        let above = above.map_or(Selection::No, |above| self.inherited_selection(above));
        self.selection(table, above)
    }

    fn selection(&self, table: &Table, above: Selection) -> Selection {
        let spec = self.spec;
        if is_own(table) {
            let is_selected = !spec.tables.is_empty() && table.name.table == DDL_LOGS;
            return if is_selected {
                Selection::Yes
            } else {
                Selection::No
            };
        }
        if above == Selection::Excluded || matches_any(&spec.excludes, table) {
            Selection::Excluded
        } else if above == Selection::Yes || matches_any(&spec.tables, table) {
            Selection::Yes
        } else {
            Selection::No
        }
    }

    fn visit(&mut self, table: &'a Table, above: Selection) {
        let selection = self.selection(table, above);
        if self.publication.is_some_and(|it| it.holds(table)) {
            self.visit_published(table, selection);
        } else if table.kind == TableKind::Partitioned {
            self.visit_partitioned(table, selection);
        } else if selection == Selection::Yes {
            let why = self.obstacle(table);
            self.record_missing(table, why);
        }
    }

    /// Visits a published table and all its partitions.
    fn visit_published(&mut self, table: &'a Table, selection: Selection) {
        let via_root = self.publication.is_some_and(|it| it.via_root);
        let takes_all = self.spec.tables.is_empty();
        let mut heaps = Vec::new();
        self.collect_heaps(table, selection, &mut heaps);
        for (heap, selection) in &heaps {
            let is_selected =
                *selection == Selection::Yes || takes_all && *selection == Selection::No;
            if !is_selected && !is_own(heap) {
                self.coverage.unrequested.push(heap.name.clone());
            } else {
                self.check_partition(heap);
            }
        }
        if selection == Selection::Yes || takes_all {
            let is_whole = table.kind != TableKind::Partitioned || via_root;
            let harmed = heaps
                .iter()
                .filter_map(|(heap, _)| self.write_blocked(heap));
            let captured = Captured {
                table: table.name.clone(),
                label: is_whole.then(|| table.name.clone()),
                write_blocked: harmed.collect(),
            };
            self.coverage.captured.push(captured);
            return;
        }
        // Only individual partitions were requested.
        for (heap, _) in heaps
            .iter()
            .filter(|(_, selection)| *selection == Selection::Yes)
        {
            let label = if via_root { &table.name } else { &heap.name };
            let captured = Captured {
                table: heap.name.clone(),
                label: Some(label.clone()),
                write_blocked: self.write_blocked(heap).into_iter().collect(),
            };
            self.coverage.captured.push(captured);
        }
    }

    /// Records a partition whose changes PostgreSQL does not send, although its root is published.
    fn check_partition(&mut self, partition: &Table) {
        match partition.kind {
            TableKind::Foreign => self.record_missing(partition, MissingReason::Foreign),
            TableKind::Ordinary if !partition.is_logged => {
                self.record_missing(partition, MissingReason::UnloggedPartition);
            }
            TableKind::Ordinary | TableKind::Partitioned => {}
        }
    }

    fn write_blocked(&self, heap: &Table) -> Option<(TableName, Option<String>)> {
        let is_harmed = !self.allows_writes(heap);
        let fix_sql = || heap.identity.fix_sql(&heap.name, self.publication);
        is_harmed.then(|| (heap.name.clone(), fix_sql()))
    }

    fn collect_heaps(
        &self,
        table: &'a Table,
        selection: Selection,
        heaps: &mut Vec<(&'a Table, Selection)>,
    ) {
        if table.kind != TableKind::Partitioned {
            heaps.push((table, selection));
        }
        for partition in self.partitions.get(&table.oid).into_iter().flatten() {
            self.collect_heaps(partition, self.selection(partition, selection), heaps);
        }
    }

    fn visit_partitioned(&mut self, table: &'a Table, selection: Selection) {
        let partitions = self.partitions.get(&table.oid).cloned().unwrap_or_default();
        if selection == Selection::Yes {
            match self.split_reason(table) {
                None => {
                    let mut below = Vec::new();
                    self.collect_below(table, &mut below);
                    below.into_iter().for_each(|it| self.check_partition(it));
                    let reason = self.owner(table).unwrap_or(MissingReason::NotPublished);
                    return self.record_missing(table, reason);
                }
                Some(_) if partitions.is_empty() => {
                    return self.record_missing(table, MissingReason::NoPartition);
                }
                Some(reason) => self.coverage.split.push(Split {
                    table: table.name.clone(),
                    reason,
                }),
            }
        }
        for partition in partitions {
            self.visit(partition, selection);
        }
    }

    fn split_reason(&self, table: &'a Table) -> Option<SplitReason> {
        let mut below = Vec::new();
        self.collect_below(table, &mut below);
        if let Some(excluded) = below
            .iter()
            .find(|each| matches_any(&self.spec.excludes, each))
        {
            return Some(SplitReason::Excluded(excluded.name.clone()));
        }
        if !table.is_logged {
            return Some(SplitReason::Unlogged);
        }
        if !self.checks_identity() {
            return None;
        }
        if !table.identity.is_inherited(self.publishes_generated()) {
            return Some(SplitReason::NoKey);
        }
        let harmed = below.iter().find(|each| !self.allows_writes(each));
        harmed.map(|each| SplitReason::Identity(each.name.clone()))
    }

    fn collect_below(&self, table: &'a Table, below: &mut Vec<&'a Table>) {
        for partition in self.partitions.get(&table.oid).into_iter().flatten() {
            below.push(partition);
            self.collect_below(partition, below);
        }
    }

    fn publishes_generated(&self) -> bool {
        self.publication.is_some_and(|it| it.generated)
    }

    fn checks_identity(&self) -> bool {
        self.publication
            .is_none_or(|publication| publication.updates || publication.deletes)
    }

    /// Returns whether UPDATE and DELETE work while the table is published. The server checks this
    /// only for WAL-logged tables that store rows themselves.
    fn allows_writes(&self, table: &Table) -> bool {
        table.kind != TableKind::Ordinary
            || !table.is_logged
            || !self.checks_identity()
            || table.identity.is_usable(self.publishes_generated())
    }

    fn owner(&self, table: &Table) -> Option<MissingReason> {
        table.foreign_owner.clone().map(MissingReason::OtherOwner)
    }

    fn obstacle(&self, table: &Table) -> MissingReason {
        if table.kind == TableKind::Foreign {
            return MissingReason::Foreign;
        }
        if !table.is_logged {
            return MissingReason::Unlogged;
        }
        if !self.allows_writes(table) {
            return if table.identity.is_usable(true) {
                MissingReason::HidesGenerated
            } else {
                MissingReason::NoIdentity
            };
        }
        self.owner(table).unwrap_or(MissingReason::NotPublished)
    }

    fn record_missing(&mut self, table: &Table, reason: MissingReason) {
        let name = sql_name(&table.name);
        let publication = self.publication.map(|it| quote_ident(&it.name));
        let help = match reason {
            // For `OtherOwner`, the statement must be run by a role that can act as the owner.
            MissingReason::NotPublished | MissingReason::OtherOwner(_) => {
                publication.map(|publication| {
                    format!("ALTER PUBLICATION {publication} ADD TABLE ONLY {name};")
                })
            }
            MissingReason::NoIdentity | MissingReason::HidesGenerated => {
                table.identity.fix_sql(&table.name, self.publication)
            }
            MissingReason::Unlogged | MissingReason::UnloggedPartition => {
                Some(format!("ALTER TABLE {name} SET LOGGED;"))
            }
            MissingReason::Foreign | MissingReason::NoPartition => None,
        };
        self.coverage.missing.push(Missing {
            table: table.name.clone(),
            reason,
            help,
        });
    }
}

impl Publication {
    /// Returns whether the publication lists this table, its schema or all tables. A partition that
    /// is published only through an ancestor does not count.
    pub(in crate::tables) fn holds(&self, table: &Table) -> bool {
        if table.kind == TableKind::Foreign || !table.is_logged {
            return false;
        }
        if self.all_tables {
            return table.parent.is_none() && !self.excepted.contains(&table.oid);
        }
        self.members.contains(&table.oid) || self.schemas.contains(&table.name.schema)
    }
}

fn matches_any(patterns: &[TablePattern], table: &Table) -> bool {
    let mut patterns = patterns.iter();
    patterns.any(|pattern| pattern.matches(&table.name.schema, &table.name.table))
}
