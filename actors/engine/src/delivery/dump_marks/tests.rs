//! Tests of the marks that a session sends.

use std::sync::Arc;

use super::*;
use crate::{
    cluster::{DumpOptions, PageSelection},
    dump::{PageRange, schedule::fixtures::plan},
    lsn::{Lsn, PgTime},
};

/// The heap `t<oid>`, with all pages and the sweep done.
fn done(oid: u32) -> DumpTable {
    let mut table = DumpTable::new(plan(oid, 1));
    table.done.insert(PageRange::ALL);
    table.sweep_done = true;
    table
}

fn dump(id: u64, tables: Vec<DumpTable>) -> Dump {
    let is_done = tables.iter().all(DumpTable::is_done);
    Dump {
        id: DumpId(id),
        uri: "shop/search".to_owned(),
        stream: "shop".to_owned(),
        consumer: "search".to_owned(),
        source: "shop".to_owned(),
        options: DumpOptions::default(),
        created_at: PgTime(0),
        ended_at: None,
        state: match is_done {
            true => DumpState::Finished,
            false => DumpState::Active,
        },
        tables: tables.into_iter().map(Arc::new).collect(),
    }
}

fn ends(marks: &mut DumpMarks, dumps: &[&Dump]) -> Vec<String> {
    let ends = marks.ends(dumps).into_iter();
    ends.map(|it| format!("{} {}", it.dump_id, it.table))
        .collect()
}

#[test]
fn a_table_begins_once_in_each_dump() {
    let (mut marks, table) = (DumpMarks::default(), TableName::public("t1"));
    let mut begins = |id| {
        marks.ends(&[]);
        marks.begin(DumpId(id), &table).is_some()
    };
    assert_eq!([1, 1, 2, 0].map(&mut begins), [true, false, true, false]);
}

#[test]
fn a_table_ends_once_and_only_after_its_sweep() {
    let mut marks = DumpMarks::default();
    let sweeping = DumpTable {
        sweep_done: false,
        ..done(2)
    };
    let running = dump(1, vec![done(1), sweeping]);
    assert_eq!(ends(&mut marks, &[&running]), ["d-1 t1"]);
    assert_eq!(ends(&mut marks, &[&running]), [""; 0]);
    let finished = dump(1, vec![done(1), done(2)]);
    assert_eq!(ends(&mut marks, &[&finished]), ["d-1 t2"]);
    assert_eq!(ends(&mut marks, &[&finished]), [""; 0]);
    marks.ends(&[]);
    assert!(marks.ended.is_empty() && marks.settled.is_empty());
}

#[test]
fn a_new_session_gets_the_latest_end_of_each_table() {
    let (first, second) = (dump(1, vec![done(1), done(2)]), dump(2, vec![done(1)]));
    let mut marks = DumpMarks::default();
    assert_eq!(ends(&mut marks, &[&first, &second]), ["d-1 t2", "d-2 t1"]);
    let mut marks = DumpMarks::default();
    marks.begin(DumpId(1), &TableName::public("t1"));
    let all = ["d-1 t1", "d-1 t2", "d-2 t1"];
    assert_eq!(ends(&mut marks, &[&first, &second]), all);
}

#[test]
fn only_a_dump_of_a_whole_table_is_complete() {
    let end = |tables| DumpMarks::default().ends(&[&dump(1, tables)]).remove(0);
    let whole = end(vec![done(1)]);
    assert_eq!((whole.complete, whole.position), (true, 5));
    let some_pages = DumpTable {
        wanted: PageSelection::Ranges(vec![PageRange { first: 0, last: 0 }]),
        ..done(1)
    };
    assert!(!end(vec![some_pages]).complete);
    let partition = |oid, planned_at| {
        let mut table = done(oid);
        table.heap.label = TableName::public("root");
        table.layout.planned_at = Lsn(planned_at);
        table
    };
    let parts = end(vec![partition(1, 9), partition(2, 8)]);
    let found = (parts.complete, parts.position, parts.partitions.len());
    assert_eq!(found, (false, 8, 2));
}
