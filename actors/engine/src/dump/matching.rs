//! Matches physical tables (heaps) between two catalog lookups. Planning a dump compares the source with a dump source.
//! Replanning a table compares the plan with a dump source.
//!
//! The source and its standbys share their OIDs. Each logical replica has its own.

use std::{collections::BTreeSet, sync::Arc};

use super::{Heap, TableName};
use crate::cluster::DumpTable;

/// The heaps that a dump source has for a list of names.
#[derive(Clone, Debug, Default)]
pub struct Lookup<'a> {
    pub heaps: Vec<FoundHeap<'a>>,
    /// The logical replica on which the lookup ran. `None` for the source or a standby.
    pub replica: Option<&'a str>,
}

#[derive(Clone, Copy, Debug)]
pub struct FoundHeap<'a> {
    pub heap: &'a Heap,
    pub is_empty: bool,
}

/// The result of looking up a planned table by its name. An index refers to [`Lookup::heaps`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ByName {
    Found(usize),
    /// The table no longer exists.
    Gone,
    /// The table is a partition that may have been renamed, dropped or replaced. [`Lookup::by_siblings`] decides.
    Unclear {
        namesake: Option<usize>,
    },
}

/// The result of looking up the partitioned table of a planned partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BySiblings<'a> {
    /// The partition has another name now. The index refers to [`Lookup::heaps`].
    Renamed(usize),
    /// The plan covers every partition that has rows. The dump reads the `namesake` of `ByName::Unclear`, if there is
    /// one.
    Covered,
    /// This partition is not in the plan, and may have the planned partition's rows.
    Unplanned(&'a TableName),
}

impl<'a> Lookup<'a> {
    /// Returns a heap of the source that the dump source lacks. On a standby, a table with the same name but another
    /// OID counts as missing.
    #[must_use]
    pub fn first_missing<'s>(&self, of_source: &'s [Heap]) -> Option<&'s Heap> {
        let oid = |heap: &Heap| self.replica.is_none().then_some(heap.oid);
        let heaps = self.heaps.iter().map(|it| it.heap);
        let found = BTreeSet::from_iter(heaps.map(|it| (&it.name, &it.label, oid(it))));
        of_source
            .iter()
            .find(|it| !found.contains(&(&it.name, &it.label, oid(it))))
    }

    #[must_use]
    pub fn by_name(&self, table: &DumpTable) -> ByName {
        let planned = &table.heap;
        let namesake = self.heaps.iter().position(|it| match table.wanted.pin() {
            Some(_) => it.heap.name == planned.name,
            None => it.heap.oid == planned.oid,
        });
        let is_partition = planned.label != planned.name;
        match namesake {
            Some(index) if !is_partition || self.with_oid_of(table) == namesake => {
                ByName::Found(index)
            }
            None if !is_partition => ByName::Gone,
            _ => ByName::Unclear { namesake },
        }
    }

    /// Determines what happened to a planned partition from the current partitions of its partitioned table. `plan` has
    /// all tables of the dump.
    #[must_use]
    pub fn by_siblings(&self, table: &DumpTable, plan: &[Arc<DumpTable>]) -> BySiblings<'a> {
        if let Some(index) = self.with_oid_of(table) {
            return BySiblings::Renamed(index);
        }
        let names = BTreeSet::from_iter(plan.iter().map(|it| &it.heap.name));
        let oids = BTreeSet::from_iter(plan.iter().map(|it| it.heap.oid));
        let is_planned = |heap: &Heap| match table.wanted.pin() {
            Some(_) => names.contains(&heap.name),
            None => oids.contains(&heap.oid),
        };
        let unplanned = self
            .heaps
            .iter()
            .find(|it| !it.is_empty && !is_planned(it.heap));
        unplanned.map_or(BySiblings::Covered, |it| {
            BySiblings::Unplanned(&it.heap.name)
        })
    }

    /// Returns the index of the heap with the planned table's OID. Returns `None` if this dump source does not share
    /// its OIDs with the server on which the table was planned.
    fn with_oid_of(&self, table: &DumpTable) -> Option<usize> {
        let shares_oids = self.replica == table.wanted.pin().map(|it| it.replica.as_str());
        self.heaps
            .iter()
            .position(|it| shares_oids && it.heap.oid == table.heap.oid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::{PageSelection, Pin},
        dump::schedule::fixtures,
    };

    /// Returns a partition of `p`, or the ordinary table `p`.
    fn heap(name: &str, oid: u32) -> Heap {
        Heap {
            name: TableName::public(name),
            label: TableName::public("p"),
            oid,
            filenode: oid,
        }
    }

    fn planned(heap: Heap, replica: Option<&str>) -> DumpTable {
        let pin = replica.map(|replica| Pin {
            replica: replica.to_owned(),
            ranges: None,
            keys: None,
        });
        DumpTable {
            heap,
            wanted: pin.map_or(PageSelection::Whole, |it| {
                PageSelection::Pinned(Box::new(it))
            }),
            ..fixtures::table(1)
        }
    }

    fn lookup<'a>(heaps: &'a [Heap], replica: Option<&'a str>) -> Lookup<'a> {
        let found = |heap: &'a Heap| FoundHeap {
            heap,
            is_empty: heap.name.table == "empty",
        };
        Lookup {
            heaps: heaps.iter().map(found).collect(),
            replica,
        }
    }

    #[test]
    fn only_a_standby_must_have_the_oids_of_the_source() {
        let (source, found) = ([heap("a", 1), heap("b", 2)], [heap("a", 1), heap("b", 9)]);
        assert_eq!(lookup(&found, None).first_missing(&source), source.last());
        assert_eq!(lookup(&found, Some("r")).first_missing(&source), None);
        assert_eq!(
            lookup(&found[1..], Some("r")).first_missing(&source),
            source.first()
        );
    }

    #[test]
    fn a_name_identifies_a_table_only_on_logical_replicas_and_never_a_partition() {
        let unclear = |namesake| ByName::Unclear { namesake };
        for (name, pin, found_oid, replica, expected) in [
            ("p", None, 1, None, ByName::Found(0)),
            ("p", None, 2, None, ByName::Gone),
            ("p", Some("r"), 2, Some("s"), ByName::Found(0)),
            ("a", None, 1, None, ByName::Found(0)),
            ("a", None, 2, None, unclear(None)),
            ("a", Some("r"), 1, Some("r"), ByName::Found(0)),
            ("a", Some("r"), 2, Some("r"), unclear(Some(0))),
            ("a", Some("r"), 1, Some("s"), unclear(Some(0))),
        ] {
            let outcome =
                lookup(&[heap(name, found_oid)], replica).by_name(&planned(heap(name, 1), pin));
            assert_eq!(outcome, expected, "{name} {pin:?} {found_oid} {replica:?}");
        }
    }

    #[test]
    fn a_partition_is_followed_by_its_oid_and_skipped_only_if_no_other_can_have_its_rows() {
        let other = TableName::public("other");
        for (pin, found, replica, expected) in [
            (None, heap("other", 1), None, BySiblings::Renamed(0)),
            (None, heap("other", 2), None, BySiblings::Covered),
            (None, heap("other", 3), None, BySiblings::Unplanned(&other)),
            (None, heap("empty", 3), None, BySiblings::Covered),
            (
                Some("r"),
                heap("other", 1),
                Some("r"),
                BySiblings::Renamed(0),
            ),
            (
                Some("r"),
                heap("other", 1),
                Some("s"),
                BySiblings::Unplanned(&other),
            ),
            (Some("r"), heap("b", 3), Some("s"), BySiblings::Covered),
        ] {
            let (plan, found) = (
                [heap("a", 1), heap("b", 2)].map(|it| Arc::new(planned(it, pin))),
                [found],
            );
            let outcome = lookup(&found, replica).by_siblings(&plan[0], &plan);
            assert_eq!(outcome, expected, "{pin:?} {found:?} {replica:?}");
        }
    }
}
