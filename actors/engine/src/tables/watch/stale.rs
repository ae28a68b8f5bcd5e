//! Finds the tables whose earlier rows the stream lacks, or has in another form, because the publication has changed
//! between two polls.

use std::collections::BTreeSet;

use super::{
    baseline::{Baseline, Tables, Tree},
    snapshot::PublicationSnapshot,
};
use crate::{
    dump::TableName,
    tables::coverage::{Generated, Table, TableKind},
};

/// The fields are described in [`super::Outcome`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StaleTables {
    pub(super) joined: BTreeSet<TableName>,
    pub(super) relabelled: BTreeSet<TableName>,
    new_partitions: BTreeSet<u32>,
}

impl StaleTables {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the tables that are affected by the changes since `before`. `now` is the baseline of `found`.
    pub(super) fn find(
        &mut self,
        before: &Baseline,
        now: &Baseline,
        found: &PublicationSnapshot<'_>,
    ) {
        // A gap or a switch of the publication has its own report.
        let Some(tables) = now
            .tables
            .as_ref()
            .filter(|_| before.publication == now.publication)
        else {
            return;
        };
        let poll = Poll {
            found,
            tables,
            tree: Tree::new(found.tables),
        };
        let name = |table: &Table| table.name.clone();
        if !before.omitted_operations.is_subset(&now.omitted_operations) {
            self.joined.extend(poll.captured().map(name));
        }
        if before.via_root != now.via_root {
            self.relabelled.extend(poll.partition_labels().map(name));
        }
        if now.generated && !before.generated {
            let has_generated = |it: &&Table| it.identity.generated != Generated::None;
            self.relabelled
                .extend(poll.captured().filter(has_generated).map(name));
        }
        let Some(earlier) = &before.tables else {
            return;
        };
        let joined = found
            .tables
            .iter()
            .filter(|it| poll.has_joined(earlier, it));
        self.joined
            .extend(joined.chain(poll.refiltered(earlier)).map(name));
        if before.via_root && now.via_root {
            self.relabelled.extend(poll.uncovered(earlier).map(name));
        }
        self.new_partitions.extend(poll.new_partitions(earlier));
    }

    /// Returns the new partitions that still exist, with their current names.
    pub(super) fn named_partitions(
        &self,
        found: &PublicationSnapshot<'_>,
    ) -> Vec<(u32, TableName)> {
        let tables = found
            .tables
            .iter()
            .filter(|it| self.new_partitions.contains(&it.oid));
        tables.map(|it| (it.oid, it.name.clone())).collect()
    }
}

/// The current poll.
struct Poll<'a> {
    found: &'a PublicationSnapshot<'a>,
    tables: &'a Tables,
    tree: Tree<'a>,
}

impl<'a> Poll<'a> {
    fn is_captured(&self, table: &Table) -> bool {
        self.tables.captured.0.contains(&table.oid)
    }

    fn captured(&self) -> impl Iterator<Item = &'a Table> {
        self.found.tables.iter().filter(|it| self.is_captured(it))
    }

    /// Returns the tables whose names the changes of partitions carry.
    fn partition_labels(&self) -> impl Iterator<Item = &'a Table> {
        self.found.tables.iter().filter(|table| {
            let is_partitioned = table.kind == TableKind::Partitioned;
            if self.found.publication.via_root {
                return (is_partitioned || table.parent.is_some()) && self.is_captured(table);
            }
            !is_partitioned
                && table.parent.is_some()
                && self.tree.ancestry(table.oid).any(|it| self.is_captured(it))
        })
    }

    /// Returns whether a user has published a table, either for the first time or again.
    fn has_joined(&self, before: &Tables, table: &Table) -> bool {
        let oid = &table.oid;
        if !self.found.publication.holds(table) || before.adding.0.contains(oid) {
            return false;
        }
        if before.unselected.0.contains(oid) {
            // `source set` selects and publishes a table in one step, and reports it.
            return !self.is_captured(table) || self.found.selection.tables.is_empty();
        }
        let has_new_entry = self
            .found
            .entries
            .get(oid)
            .is_some_and(|it| !before.entries.0.contains(it));
        let was_covered =
            before.ancestors.0.contains_key(oid) || before.unpublished_parents.0.contains(oid);
        before.missing.0.contains(oid) || (has_new_entry && !was_covered)
    }

    /// Returns the published tables whose row filter or column list was changed or removed.
    fn refiltered(&self, before: &Tables) -> impl Iterator<Item = &'a Table> {
        before.filtered.0.iter().filter_map(|(oid, version)| {
            let is_changed = self.found.filtered.get(oid) != Some(version);
            let is_published = self
                .tree
                .ancestry(*oid)
                .any(|it| self.found.publication.holds(it));
            self.tree
                .ancestry(*oid)
                .next()
                .filter(|_| is_changed && is_published)
        })
    }

    /// Returns the partitions whose changes now carry their own names, because the table above them has left the publication.
    fn uncovered(&self, before: &Tables) -> impl Iterator<Item = &'a Table> {
        let publication = self.found.publication;
        before.ancestors.0.iter().filter_map(|(leaf, old_label)| {
            let has_left = self
                .tree
                .ancestry(*leaf)
                .any(|it| it.oid == *old_label && !publication.holds(it));
            let label = self
                .tree
                .ancestry(*leaf)
                .filter(|it| publication.holds(it))
                .last();
            label.filter(|it| has_left && before.covered_partitions.0.contains(&it.oid))
        })
    }

    fn new_partitions(&self, before: &Tables) -> impl Iterator<Item = u32> {
        self.tables
            .ancestors
            .0
            .iter()
            .filter_map(|(partition, ancestor)| {
                let earlier = before.ancestors.0.get(partition);
                let was_published = before.captured.0.contains(partition) || earlier.is_some();
                let keeps_name = was_published && !self.found.publication.via_root;
                let is_new = earlier != Some(ancestor)
                    && !keeps_name
                    && !before.unpublished_parents.0.contains(ancestor);
                is_new.then_some(*partition)
            })
    }
}
