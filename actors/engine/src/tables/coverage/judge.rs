//! Computes table coverage in one pass over the requested patterns, the catalog and the
//! publication, from partition roots down to leaves.

use std::collections::BTreeMap;

use super::{
    Captured, Coverage, Missing, Publication, Split, Table, TableKind, Why, WhySplit, Wish,
    quote_ident, sql_name,
};
use crate::{dump::TableName, tables::pattern::TablePattern};

/// The schema of pgcapture's own tables on a source.
pub const OWN_SCHEMA: &str = "pgcapture";
/// The only table in that schema that is captured. It is added implicitly to any non-empty list of
/// requested tables.
const DDL_LOGS: &str = "ddl_logs";

/// Determines which tables are captured and which are not. Without a publication, assumes that
/// [`create_publication`](super::create_publication) is about to create one: every capturable table
/// is then [`Why::NotPublished`].
#[must_use]
pub fn judge(publication: Option<&Publication>, wish: &Wish, tables: &[Table]) -> Coverage {
    let mut judge = Judge::new(publication, wish, tables);
    for table in tables {
        if judge.parent(table).is_none() {
            judge.visit(table, Asked::No);
        }
    }
    let mut found = judge.found;
    for pattern in &wish.tables {
        let matches = |table: &Table| pattern.matches(&table.name.schema, &table.name.table);
        if !tables.iter().any(|table| !is_own(table) && matches(table)) {
            found.unmatched.push(pattern.to_string());
        }
    }
    found.captured.sort_by(|a, b| a.table.cmp(&b.table));
    found.missing.sort_by(|a, b| a.table.cmp(&b.table));
    found.unasked.sort();
    found
}

fn is_own(table: &Table) -> bool {
    table.name.schema == OWN_SCHEMA
}

/// Whether the patterns select a table, by its own name or an ancestor's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    No,
    Yes,
    Excluded,
}

/// The state of one coverage computation.
pub(super) struct Judge<'a> {
    publication: Option<&'a Publication>,
    wish: &'a Wish,
    tables: BTreeMap<u32, &'a Table>,
    partitions: BTreeMap<u32, Vec<&'a Table>>,
    found: Coverage,
}

impl<'a> Judge<'a> {
    pub(super) fn new(
        publication: Option<&'a Publication>,
        wish: &'a Wish,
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
            wish,
            tables: tables.iter().map(|table| (table.oid, table)).collect(),
            partitions,
            found: Coverage::default(),
        }
    }

    fn parent(&self, table: &Table) -> Option<&'a Table> {
        self.tables.get(&table.parent?).copied()
    }

    /// Matches the patterns against a table and all its ancestors.
    pub(super) fn asked_at_all(&self, table: &Table) -> Asked {
        let above = self.parent(table);
        let above = above.map_or(Asked::No, |above| self.asked_at_all(above));
        self.asked(table, above)
    }

    fn asked(&self, table: &Table, above: Asked) -> Asked {
        let wish = self.wish;
        if is_own(table) {
            let is_asked = !wish.tables.is_empty() && table.name.table == DDL_LOGS;
            return if is_asked { Asked::Yes } else { Asked::No };
        }
        if above == Asked::Excluded || fits(&wish.excludes, table) {
            Asked::Excluded
        } else if above == Asked::Yes || fits(&wish.tables, table) {
            Asked::Yes
        } else {
            Asked::No
        }
    }

    fn visit(&mut self, table: &'a Table, above: Asked) {
        let asked = self.asked(table, above);
        if self.publication.is_some_and(|it| it.holds(table)) {
            self.visit_published(table, asked);
        } else if table.kind == TableKind::Partitioned {
            self.visit_partitioned(table, asked);
        } else if asked == Asked::Yes {
            let why = self.obstacle(table);
            self.leave_out(table, why);
        }
    }

    /// Visits a published table and all its partitions.
    fn visit_published(&mut self, table: &'a Table, asked: Asked) {
        let via_root = self.publication.is_some_and(|it| it.via_root);
        let takes_all = self.wish.tables.is_empty();
        let mut heaps = Vec::new();
        self.collect_heaps(table, asked, &mut heaps);
        for (heap, asked) in &heaps {
            let is_asked = *asked == Asked::Yes || takes_all && *asked == Asked::No;
            if !is_asked && !is_own(heap) {
                self.found.unasked.push(heap.name.clone());
            }
        }
        if asked == Asked::Yes || takes_all {
            let is_whole = table.kind != TableKind::Partitioned || via_root;
            let harmed = heaps.iter().filter_map(|(heap, _)| self.harm(heap));
            let captured = Captured {
                table: table.name.clone(),
                label: is_whole.then(|| table.name.clone()),
                harmed: harmed.collect(),
            };
            self.found.captured.push(captured);
            return;
        }
        // Only individual partitions were requested.
        for (heap, _) in heaps.iter().filter(|(_, asked)| *asked == Asked::Yes) {
            let label = if via_root { &table.name } else { &heap.name };
            let captured = Captured {
                table: heap.name.clone(),
                label: Some(label.clone()),
                harmed: self.harm(heap).into_iter().collect(),
            };
            self.found.captured.push(captured);
        }
    }

    fn harm(&self, heap: &Table) -> Option<(TableName, Option<String>)> {
        let is_harmed = !self.works(heap);
        let remedy = || heap.identity.remedy(&heap.name, self.publication);
        is_harmed.then(|| (heap.name.clone(), remedy()))
    }

    fn collect_heaps(&self, table: &'a Table, asked: Asked, heaps: &mut Vec<(&'a Table, Asked)>) {
        if table.kind != TableKind::Partitioned {
            heaps.push((table, asked));
        }
        for partition in self.partitions.get(&table.oid).into_iter().flatten() {
            self.collect_heaps(partition, self.asked(partition, asked), heaps);
        }
    }

    fn visit_partitioned(&mut self, table: &'a Table, asked: Asked) {
        let partitions = self.partitions.get(&table.oid).cloned().unwrap_or_default();
        if asked == Asked::Yes {
            match self.why_split(table) {
                None => {
                    let why = self.owner(table).unwrap_or(Why::NotPublished);
                    return self.leave_out(table, why);
                }
                Some(_) if partitions.is_empty() => {
                    return self.leave_out(table, Why::NoPartition);
                }
                Some(why) => self.found.split.push(Split {
                    table: table.name.clone(),
                    why,
                }),
            }
        }
        for partition in partitions {
            self.visit(partition, asked);
        }
    }

    fn why_split(&self, table: &'a Table) -> Option<WhySplit> {
        let mut below = Vec::new();
        self.collect_below(table, &mut below);
        if let Some(excluded) = below.iter().find(|each| fits(&self.wish.excludes, each)) {
            return Some(WhySplit::Excluded(excluded.name.clone()));
        }
        if !table.is_logged {
            return Some(WhySplit::Unlogged);
        }
        if !self.checks_identity() {
            return None;
        }
        if !table.identity.is_inherited(self.publishes_generated()) {
            return Some(WhySplit::NoKey);
        }
        let harmed = below.iter().find(|each| !self.works(each));
        harmed.map(|each| WhySplit::Identity(each.name.clone()))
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
    fn works(&self, table: &Table) -> bool {
        table.kind != TableKind::Ordinary
            || !table.is_logged
            || !self.checks_identity()
            || table.identity.is_usable(self.publishes_generated())
    }

    fn owner(&self, table: &Table) -> Option<Why> {
        table.foreign_owner.clone().map(Why::OtherOwner)
    }

    fn obstacle(&self, table: &Table) -> Why {
        if table.kind == TableKind::Foreign {
            return Why::Foreign;
        }
        if !table.is_logged {
            return Why::Unlogged;
        }
        if !self.works(table) {
            return if table.identity.is_usable(true) {
                Why::HidesGenerated
            } else {
                Why::NoIdentity
            };
        }
        self.owner(table).unwrap_or(Why::NotPublished)
    }

    fn leave_out(&mut self, table: &Table, why: Why) {
        let name = sql_name(&table.name);
        let publication = self.publication.map(|it| quote_ident(&it.name));
        let help = match why {
            // For `OtherOwner`, the statement must be run by a role that can act as the owner.
            Why::NotPublished | Why::OtherOwner(_) => publication.map(|publication| {
                format!("ALTER PUBLICATION {publication} ADD TABLE ONLY {name};")
            }),
            Why::NoIdentity | Why::HidesGenerated => {
                table.identity.remedy(&table.name, self.publication)
            }
            Why::Unlogged => Some(format!("ALTER TABLE {name} SET LOGGED;")),
            Why::Foreign | Why::NoPartition => None,
        };
        self.found.missing.push(Missing {
            table: table.name.clone(),
            why,
            help,
        });
    }
}

impl Publication {
    /// Returns whether the publication lists this table, its schema or all tables. A partition that
    /// is published only through an ancestor does not count.
    fn holds(&self, table: &Table) -> bool {
        if table.kind == TableKind::Foreign || !table.is_logged {
            return false;
        }
        if self.all_tables {
            return table.parent.is_none() && !self.excepted.contains(&table.oid);
        }
        self.members.contains(&table.oid) || self.schemas.contains(&table.name.schema)
    }
}

fn fits(patterns: &[TablePattern], table: &Table) -> bool {
    let mut patterns = patterns.iter();
    patterns.any(|pattern| pattern.matches(&table.name.schema, &table.name.table))
}
