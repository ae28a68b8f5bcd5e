//! Decides when a session receives the marks for the beginning and the end of a table's dump.
//!
//! A begin mark precedes the first range of the table that the session delivers. An end mark is
//! derived from the cluster state, once every range of the table is acknowledged. Marks are not
//! acknowledged. Instead, each new session gets the latest end mark of every table again.
//!
//! # Invariants
//!
//! - An end mark never causes a begin mark. A consumer that collects keys between the two marks
//!   would otherwise see an empty table.
//! - After an end mark, the consumer has received every row that the dump covers at a position of
//!   at least the mark's `position`, as a dump row or as a change.

use std::collections::{BTreeMap, BTreeSet};

use pgcapture_proto::pgcapture::{DumpMark, Relation, dump_mark::Kind};

use crate::{
    cluster::{Dump, DumpState, DumpTable},
    dump::{DumpId, TableName},
};

/// The marks that one session has sent. It holds at most one entry for each table of each dump
/// that the cluster state retains.
#[derive(Debug, Default)]
pub struct DumpMarks {
    begun: BTreeSet<(DumpId, TableName)>,
    ended: BTreeSet<(DumpId, TableName)>,
    /// Finished dumps that have no mark left to send.
    settled: BTreeSet<DumpId>,
}

impl DumpMarks {
    /// Returns the mark that must precede a range of this table, if any.
    pub fn begin(&mut self, dump: DumpId, table: &TableName) -> Option<DumpMark> {
        // The ranges of an external controller have the ID 0, and their end is unknown.
        let is_first = dump != DumpId(0) && self.begun.insert((dump, table.clone()));
        is_first.then(|| mark(Kind::Begin, dump, table))
    }

    /// Returns the end marks that are due. `dumps` are the subscription's dumps, oldest first.
    pub fn ends(&mut self, dumps: &[&Dump]) -> Vec<DumpMark> {
        self.forget_removed(dumps);
        let mut due: BTreeMap<&TableName, Vec<(DumpId, DumpMark)>> = BTreeMap::new();
        for dump in dumps.iter().filter(|it| !self.settled.contains(&it.id)) {
            for (table, heaps) in done_tables(dump) {
                if !self.ended.insert((dump.id, table.clone())) {
                    continue;
                }
                let end = end_mark(dump.id, table, &heaps);
                let marks = due.entry(table).or_default();
                // A complete dump supersedes the end marks of earlier dumps, unless this session sent their begin mark.
                if end.complete {
                    marks.retain(|(id, _)| self.begun.contains(&(*id, table.clone())));
                }
                marks.push((dump.id, end));
            }
        }
        let finished = dumps.iter().filter(|it| it.state == DumpState::Finished);
        self.settled.extend(finished.map(|dump| dump.id));
        let mut due: Vec<_> = due.into_values().flatten().collect();
        due.sort_by_key(|(id, _)| *id);
        due.into_iter().map(|(_, end)| end).collect()
    }

    fn forget_removed(&mut self, dumps: &[&Dump]) {
        // This node's state may not have the newest dump yet.
        let newest = dumps.last().map(|dump| dump.id).unwrap_or_default();
        let exists = |id: &DumpId| dumps.binary_search_by_key(id, |dump| dump.id).is_ok();
        self.begun.retain(|(id, _)| *id > newest || exists(id));
        self.ended.retain(|(id, _)| exists(id));
        self.settled.retain(exists);
    }
}

/// Returns the tables whose physical tables (such as partitions) are all dumped without failure, by published name.
fn done_tables(dump: &Dump) -> BTreeMap<&TableName, Vec<&DumpTable>> {
    let mut tables: BTreeMap<_, Vec<&DumpTable>> = BTreeMap::new();
    for table in &dump.tables {
        tables.entry(&table.heap.label).or_default().push(table);
    }
    tables.retain(|_, heaps| heaps.iter().all(|it| it.is_done() && it.failure.is_none()));
    tables
}

fn mark(kind: Kind, dump: DumpId, table: &TableName) -> DumpMark {
    DumpMark {
        kind: kind.into(),
        dump_id: dump.to_string(),
        schema: table.schema.clone(),
        table: table.table.clone(),
        ..DumpMark::default()
    }
}

fn end_mark(dump: DumpId, table: &TableName, heaps: &[&DumpTable]) -> DumpMark {
    let has_all_pages = |heap: &DumpTable| heap.wanted.ranges().is_none();
    let is_partition = |heap: &DumpTable| heap.heap.name != *table;
    let mut heaps = heaps.iter().copied();
    let partitions = heaps.clone();
    let partitions = partitions.filter(|it| is_partition(it) && has_all_pages(it));
    // Deduplicate: a table that is dumped from several logical replicas has several entries with one name.
    let partitions: BTreeSet<_> = partitions.map(|it| &it.heap.name).collect();
    let partitions = partitions.into_iter().map(|name| Relation {
        schema: name.schema.clone(),
        table: name.table.clone(),
    });
    let position = heaps.clone().map(|it| it.layout.planned_at).min();
    DumpMark {
        position: position.unwrap_or_default().0,
        complete: heaps.all(|it| has_all_pages(it) && !is_partition(it)),
        partitions: partitions.collect(),
        ..mark(Kind::End, dump, table)
    }
}

#[cfg(test)]
mod tests;
