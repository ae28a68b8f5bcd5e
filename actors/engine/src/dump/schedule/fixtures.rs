//! Test fixtures for dumps: dump sources, dumps and tables of any size.

use std::time::Duration;

use crate::{
    cluster::{
        Command, CommandResponse, DumpAction, DumpCommand, DumpOptions, DumpRule, DumpTable,
        FinishedRange, NewDump, NewLayout, PageSelection, PlannedTable, Replica, ReplicaKind,
        State, TableFailure, TableLayout,
    },
    dump::{DumpId, Heap, TableName},
    lsn::{Lsn, PgTime},
};

/// Returns a plan for a whole table with 8 KiB pages.
pub(crate) fn plan(oid: u32, pages_end: u32) -> PlannedTable {
    let name = TableName::public(&format!("t{oid}"));
    PlannedTable {
        heap: Heap {
            label: name.clone(),
            name,
            oid,
            filenode: oid,
        },
        wanted: PageSelection::Whole,
        layout: layout(pages_end),
        needs_sweep: true,
    }
}

pub(crate) fn layout(pages_end: u32) -> TableLayout {
    TableLayout {
        filenode: 1,
        pages_end,
        bytes: u64::from(pages_end) * 8_192,
        row_estimate: u64::from(pages_end) * 100,
        since_xid: 700,
        planned_at: Lsn(5),
    }
}

pub(crate) fn new_layout(oid: u32, pages_end: u32) -> NewLayout {
    NewLayout {
        heap: plan(oid, 0).heap,
        layout: layout(pages_end),
        needs_sweep: true,
    }
}

pub(crate) fn table(pages_end: u32) -> DumpTable {
    DumpTable::new(plan(1, pages_end))
}

pub(crate) fn replica(name: &str, source: &str, ranges_max: u32) -> Replica {
    Replica {
        name: name.to_owned(),
        source: source.to_owned(),
        url: format!("postgres://pgcapture@{name}/shop"),
        password: None,
        kind: ReplicaKind::Standby,
        system_identifier: 7,
        ranges_max,
        lag_max: Duration::from_secs(30),
        created_at: PgTime(1),
    }
}

pub(crate) fn apply(state: &mut State, command: Command) -> CommandResponse {
    state.apply(command).expect("the command fits the state")
}

/// Options for ranges of 64 KiB, eight pages each.
pub(crate) fn small(parallel: u32) -> DumpOptions {
    DumpOptions {
        parallel,
        range_bytes: 64 << 10,
        ..DumpOptions::default()
    }
}

pub(crate) fn create(
    state: &mut State,
    consumer: &str,
    options: DumpOptions,
    tables: Vec<PlannedTable>,
) -> DumpId {
    let dump = NewDump {
        uri: format!("shop/{consumer}"),
        stream: "shop".to_owned(),
        consumer: consumer.to_owned(),
        source: "shop".to_owned(),
        options,
        created_at: PgTime(1),
        tables,
    };
    let (dump, rule) = (Box::new(dump), DumpRule::NoSharedTable);
    let create = DumpCommand::Create { dump, rule };
    let CommandResponse::DumpCreated(id) = apply(state, Command::Dump(create)) else {
        panic!("no dump was created");
    };
    id
}

pub(crate) fn act(state: &mut State, id: DumpId, action: DumpAction) {
    let at = PgTime(2);
    apply(state, Command::Dump(DumpCommand::Act { id, action, at }));
}

pub(crate) fn record(state: &mut State, range: FinishedRange) {
    let (ranges, at) = (vec![range], PgTime(3));
    let finish = DumpCommand::FinishRanges { ranges, at };
    apply(state, Command::Dump(finish));
}

pub(crate) fn failure(code: &str) -> TableFailure {
    TableFailure {
        code: code.to_owned(),
        text: "on purpose".to_owned(),
    }
}
