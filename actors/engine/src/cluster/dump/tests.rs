//! Tests of dump commands, including reordered and repeated ones.

use proptest::prelude::*;

use super::*;
use crate::{
    cluster::{Command, CommandResponse, Rejection, State, fixtures::with_sources},
    codes,
    dump::TableName,
};

const AT: PgTime = PgTime(7);

fn pages(first: u32, last: u32) -> PageRange {
    PageRange { first, last }
}

fn table(name: &str, oid: u32, wanted: PageSelection) -> PlannedTable {
    let name = TableName::public(name);
    PlannedTable {
        heap: Heap {
            label: name.clone(),
            name,
            oid,
            filenode: oid,
        },
        wanted,
        layout: TableLayout {
            filenode: oid,
            pages_end: 100,
            bytes: 100 << 13,
            row_estimate: 1_000,
            since_xid: 700,
            planned_at: Lsn(5),
        },
        needs_sweep: true,
    }
}

fn new_dump(uri: &str, tables: Vec<PlannedTable>) -> NewDump {
    NewDump {
        uri: uri.to_owned(),
        stream: "shop".to_owned(),
        consumer: uri.to_owned(),
        source: "shop".to_owned(),
        options: DumpOptions::default(),
        created_at: PgTime(1),
        tables,
    }
}

fn shop() -> State {
    with_sources(&["shop"])
}

fn apply(state: &mut State, command: DumpCommand) -> Result<CommandResponse, Rejection> {
    state.apply(Command::Dump(command))
}

fn create(state: &mut State, dump: NewDump, rule: DumpRule) -> Result<CommandResponse, Rejection> {
    let dump = Box::new(dump);
    apply(state, DumpCommand::Create { dump, rule })
}

fn orders(state: &mut State) -> DumpId {
    let dump = new_dump("shop", vec![table("orders", 1, PageSelection::Whole)]);
    match create(state, dump, DumpRule::NoSharedTable) {
        Ok(CommandResponse::DumpCreated(id)) => id,
        other => panic!("{other:?}"),
    }
}

fn act(state: &mut State, id: DumpId, action: DumpAction) -> Result<CommandResponse, Rejection> {
    apply(state, DumpCommand::Act { id, action, at: AT })
}

fn finish(state: &mut State, id: DumpId, generation: u32, extent: Extent) -> CommandResponse {
    let range = FinishedRange {
        dump: id,
        table: 0,
        generation,
        extent,
        row_count: 10,
        bytes: 1_000,
    };
    let ranges = vec![range];
    apply(state, DumpCommand::FinishRanges { ranges, at: AT }).unwrap()
}

fn read(state: &mut State, id: DumpId, first: u32, last: u32) -> CommandResponse {
    let generation = state.dumps[&id].tables[0].generation;
    finish(state, id, generation, Extent::Pages(pages(first, last)))
}

fn sweep(state: &mut State, id: DumpId) -> CommandResponse {
    let generation = state.dumps[&id].tables[0].generation;
    let extent = Extent::Sweep { since_xid: 700 };
    finish(state, id, generation, extent)
}

fn fail(state: &mut State, id: DumpId, generation: u32) -> Result<CommandResponse, Rejection> {
    let failure = TableFailure {
        code: "PGC-E19".to_owned(),
        text: "no".to_owned(),
    };
    let command = DumpCommand::FailTable {
        dump: id,
        table: 0,
        generation,
        failure,
        at: AT,
    };
    apply(state, command)
}

fn replan(state: &mut State, id: DumpId, generation: u32) -> Result<CommandResponse, Rejection> {
    let command = DumpCommand::ReplanTable {
        dump: id,
        table: 0,
        generation,
        plan: Box::new(NewLayout {
            heap: Heap {
                filenode: 99,
                ..table("orders", 1, PageSelection::Whole).heap
            },
            layout: TableLayout::default(),
            needs_sweep: true,
        }),
        at: AT,
    };
    apply(state, command)
}

fn state_of(state: &State, id: DumpId) -> DumpState {
    state.dumps[&id].state
}

#[test]
fn a_dump_is_finished_once_its_pages_and_its_sweep_are() {
    let mut state = shop();
    let id = orders(&mut state);
    assert_eq!(
        read(&mut state, id, 50, PageRange::OPEN),
        CommandResponse::Done
    );
    assert_eq!(
        sweep(&mut state, id),
        CommandResponse::Unchanged,
        "pages come first"
    );
    assert_eq!(read(&mut state, id, 0, 49), CommandResponse::Done);
    assert_eq!(state_of(&state, id), DumpState::Active);
    assert_eq!(sweep(&mut state, id), CommandResponse::Done);
    assert_eq!(state_of(&state, id), DumpState::Finished);
    assert_eq!(state.dumps[&id].ended_at, Some(AT));
    let table = &state.dumps[&id].tables[0];
    assert_eq!(
        (table.row_count, table.bytes, table.range_count),
        (30, 3_000, 3)
    );
}

#[test]
fn finishing_a_range_twice_is_idempotent() {
    let mut state = shop();
    let id = orders(&mut state);
    read(&mut state, id, 0, 9);
    let before = state.clone();
    assert_eq!(read(&mut state, id, 0, 9), CommandResponse::Unchanged);
    assert_eq!(state, before);
    let unknown = finish(&mut state, DumpId(99), 0, Extent::Pages(PageRange::ALL));
    assert_eq!(unknown, CommandResponse::Unchanged);
}

#[test]
fn a_table_read_in_one_snapshot_needs_no_sweep() {
    let some = PageSelection::Ranges(vec![pages(3, 9)]);
    for (wanted, only) in [(PageSelection::Whole, PageRange::ALL), (some, pages(3, 9))] {
        let mut state = shop();
        let dump = new_dump("shop", vec![table("orders", 1, wanted)]);
        create(&mut state, dump, DumpRule::Idle).unwrap();
        read(&mut state, DumpId(1), only.first, only.last);
        assert_eq!(state_of(&state, DumpId(1)), DumpState::Finished);
    }
}

#[test]
fn a_table_can_be_skipped_at_any_stage() {
    let some = PageSelection::Ranges(vec![pages(0, 4), pages(20, 29)]);
    for wanted in [PageSelection::Whole, some] {
        for count in 0..=2 {
            let mut state = shop();
            let dump = new_dump("shop", vec![table("orders", 1, wanted.clone())]);
            create(&mut state, dump, DumpRule::Idle).unwrap();
            for (first, last) in [(0, 9), (10, PageRange::ALL.last)].into_iter().take(count) {
                read(&mut state, DumpId(1), first, last);
            }
            let ranges = FinishedRange::all_remaining(DumpId(1), 0, 0, 700);
            let response = apply(&mut state, DumpCommand::FinishRanges { ranges, at: AT });
            assert_ne!(response, Ok(CommandResponse::Unchanged), "{count}");
            assert_eq!(state_of(&state, DumpId(1)), DumpState::Finished);
        }
    }
}

#[test]
fn a_dump_of_explicit_ranges_finishes_when_all_ranges_finish() {
    let mut state = shop();
    let wanted = PageSelection::Ranges(vec![pages(0, 4), pages(3, 9), pages(20, 29)]);
    let dump = new_dump("shop", vec![table("orders", 1, wanted)]);
    create(&mut state, dump, DumpRule::Idle).unwrap();
    read(&mut state, DumpId(1), 0, 4);
    read(&mut state, DumpId(1), 3, 9);
    read(&mut state, DumpId(1), 20, 29);
    assert_eq!(state_of(&state, DumpId(1)), DumpState::Active);
    sweep(&mut state, DumpId(1));
    assert_eq!(state_of(&state, DumpId(1)), DumpState::Finished);
}

#[test]
fn a_replan_resets_progress_and_ignores_old_generations() {
    let mut state = shop();
    let id = orders(&mut state);
    read(&mut state, id, 0, 49);
    assert_eq!(replan(&mut state, id, 0), Ok(CommandResponse::Done));
    assert_eq!(replan(&mut state, id, 0), Ok(CommandResponse::Unchanged));
    let old = finish(&mut state, id, 0, Extent::Pages(pages(50, 59)));
    assert_eq!(old, CommandResponse::Unchanged);
    assert_eq!(fail(&mut state, id, 0), Ok(CommandResponse::Unchanged));
    let table = &state.dumps[&id].tables[0];
    assert!(table.done.is_empty());
    assert_eq!((table.generation, table.heap.filenode), (1, 99));
}

#[test]
fn a_table_fails_after_too_many_replans() {
    let mut state = shop();
    let id = orders(&mut state);
    for generation in 0..=REPLANS_MAX {
        assert_eq!(state_of(&state, id), DumpState::Active);
        replan(&mut state, id, generation).unwrap();
    }
    assert_eq!(state_of(&state, id), DumpState::Failed);
    let failure = state.dumps[&id].tables[0].failure.clone().unwrap();
    assert_eq!(failure.code, codes::dump::REWRITTEN_TOO_OFTEN.code);
    assert_eq!(
        act(&mut state, id, DumpAction::Retry),
        Ok(CommandResponse::Done)
    );
    assert_eq!(
        replan(&mut state, id, REPLANS_MAX + 1),
        Ok(CommandResponse::Done)
    );
    assert_eq!(state_of(&state, id), DumpState::Active);
}

#[test]
fn a_failed_table_does_not_hold_up_the_others() {
    let mut state = shop();
    let tables = vec![
        table("orders", 1, PageSelection::Whole),
        table("items", 2, PageSelection::Whole),
    ];
    create(&mut state, new_dump("shop", tables), DumpRule::Idle).unwrap();
    let id = DumpId(1);
    fail(&mut state, id, 0).unwrap();
    assert_eq!(state_of(&state, id), DumpState::Active);
    let mut range = FinishedRange {
        dump: id,
        table: 1,
        generation: 0,
        extent: Extent::Pages(PageRange::ALL),
        row_count: 1,
        bytes: 1,
    };
    let ranges = vec![range];
    apply(&mut state, DumpCommand::FinishRanges { ranges, at: AT }).unwrap();
    assert_eq!(state_of(&state, id), DumpState::Failed);

    assert_eq!(
        act(&mut state, id, DumpAction::Retry),
        Ok(CommandResponse::Done)
    );
    assert_eq!(state.dumps[&id].ended_at, None);
    range.table = 0;
    let ranges = vec![range];
    apply(&mut state, DumpCommand::FinishRanges { ranges, at: AT }).unwrap();
    assert_eq!(state_of(&state, id), DumpState::Finished);
}

#[test]
fn actions_invalid_for_the_dump_state_are_rejected() {
    use DumpAction::{Cancel, Pause, Resume, Retry};
    use DumpState::{Active, Cancelled, Failed, Finished, Paused};
    let make = |wanted: DumpState| {
        let mut state = shop();
        let id = orders(&mut state);
        match wanted {
            Active => {}
            Paused => drop(act(&mut state, id, Pause).unwrap()),
            Cancelled => drop(act(&mut state, id, Cancel).unwrap()),
            Finished => drop(read(&mut state, id, 0, PageRange::OPEN)),
            Failed => drop(fail(&mut state, id, 0).unwrap()),
        }
        (state, id)
    };
    for (from, action, to) in [
        (Active, Pause, Some(Paused)),
        (Active, Resume, Some(Active)),
        (Active, Cancel, Some(Cancelled)),
        (Active, Retry, Some(Active)),
        (Paused, Pause, Some(Paused)),
        (Paused, Resume, Some(Active)),
        (Paused, Cancel, Some(Cancelled)),
        (Paused, Retry, Some(Paused)),
        (Cancelled, Pause, None),
        (Cancelled, Resume, None),
        (Cancelled, Cancel, Some(Cancelled)),
        (Cancelled, Retry, None),
        (Finished, Pause, None),
        (Finished, Resume, None),
        (Finished, Cancel, None),
        (Finished, Retry, None),
        (Failed, Pause, None),
        (Failed, Resume, None),
        (Failed, Cancel, None),
        (Failed, Retry, Some(Active)),
    ] {
        let (mut state, id) = make(from);
        assert_eq!(state_of(&state, id), from);
        let response = act(&mut state, id, action);
        assert_eq!(response.is_ok(), to.is_some(), "{from:?} {action:?}");
        assert_eq!(state_of(&state, id), to.unwrap_or(from), "{action:?}");
        let removal = apply(&mut state, DumpCommand::Remove { id });
        assert_eq!(
            removal.is_ok(),
            to.unwrap_or(from) != Active && to != Some(Paused)
        );
    }
    let unknown = act(&mut shop(), DumpId(5), Pause).unwrap_err();
    assert!(
        unknown.to_string().starts_with("unknown dump d-5"),
        "{unknown}"
    );
}

#[test]
fn ranges_that_run_when_a_dump_is_paused_or_cancelled_still_count() {
    for action in [DumpAction::Pause, DumpAction::Cancel] {
        let mut state = shop();
        let id = orders(&mut state);
        act(&mut state, id, action).unwrap();
        assert_eq!(read(&mut state, id, 0, 9), CommandResponse::Done);
        let now = state_of(&state, id);
        read(&mut state, id, 0, PageRange::OPEN);
        let is_paused = now == DumpState::Paused;
        let wanted = if is_paused { DumpState::Finished } else { now };
        assert_eq!(state_of(&state, id), wanted);
    }
}

#[test]
fn the_dump_rule_decides_which_dumps_conflict() {
    let whole = |name: &str, oid| table(name, oid, PageSelection::Whole);
    for (uri, oid, rule, is_refused) in [
        ("shop", 1, DumpRule::NoSharedTable, true),
        ("shop", 2, DumpRule::NoSharedTable, false),
        ("shop", 2, DumpRule::Idle, true),
        ("other", 1, DumpRule::NoSharedTable, false),
        ("other", 1, DumpRule::Idle, false),
    ] {
        let mut state = shop();
        let id = orders(&mut state);
        let response = create(&mut state, new_dump(uri, vec![whole("t", oid)]), rule);
        let is_active = matches!(
            &response,
            Err(Rejection::Dump(DumpRejection::Active { .. }))
        );
        assert_eq!(is_active, is_refused, "{uri} {oid} {rule:?}: {response:?}");
        act(&mut state, id, DumpAction::Cancel).unwrap();
        let response = create(&mut state, new_dump("shop", vec![whole("t", oid)]), rule);
        assert_eq!(
            response.is_ok(),
            is_refused || uri == "other",
            "{response:?}"
        );
    }
}

#[test]
fn a_retry_does_not_collide_with_a_newer_dump() {
    let mut state = shop();
    let first = orders(&mut state);
    fail(&mut state, first, 0).unwrap();
    let second = orders(&mut state);
    let rejection = act(&mut state, first, DumpAction::Retry).unwrap_err();
    assert_eq!(
        rejection.to_string(),
        format!("dump {second} of \"shop\" is still active and includes table public.orders")
    );
}

#[test]
fn a_command_clones_only_the_affected_dump_and_table() {
    let mut state = shop();
    let tables = vec![
        table("orders", 1, PageSelection::Whole),
        table("items", 2, PageSelection::Whole),
    ];
    create(&mut state, new_dump("a", tables.clone()), DumpRule::Idle).unwrap();
    create(&mut state, new_dump("b", tables), DumpRule::Idle).unwrap();
    let before = state.clone();
    read(&mut state, DumpId(1), 0, 9);
    let is_same = |id| Arc::ptr_eq(&before.dumps[&id], &state.dumps[&id]);
    assert_eq!((is_same(DumpId(1)), is_same(DumpId(2))), (false, true));
    let (old, new) = (&before.dumps[&DumpId(1)], &state.dumps[&DumpId(1)]);
    assert!(!Arc::ptr_eq(&old.tables[0], &new.tables[0]));
    assert!(Arc::ptr_eq(&old.tables[1], &new.tables[1]));
}

proptest! {
    /// For any order, repetition and overlap of finished ranges: the finished pages only grow, the
    /// dump ends once all pages are covered and swept, and the same commands produce the same
    /// state.
    #[test]
    fn a_dump_ends_exactly_when_everything_was_finished(
        ranges in proptest::collection::vec((0_u32..30, 1_u32..10, 0_u32..3), 1..60)
    ) {
        let (mut state, mut twin) = (shop(), shop());
        let id = orders(&mut state);
        orders(&mut twin);
        let mut covered = PageSet::new();
        for (first, length, kind) in ranges {
            let last = if kind == 0 { PageRange::OPEN } else { first + length };
            let is_whole_before = covered.contains(PageRange::ALL);
            for state in [&mut state, &mut twin] {
                if kind == 1 {
                    sweep(state, id);
                } else {
                    read(state, id, first, last);
                }
            }
            if kind != 1 {
                covered.insert(pages(first, last));
            }
            let done = &state.dumps[&id].tables[0].done;
            prop_assert_eq!(done, &covered);
            let one_snapshot = kind != 1 && first == 0 && last == PageRange::OPEN;
            if kind == 1 && is_whole_before || one_snapshot && !is_whole_before {
                prop_assert_eq!(state_of(&state, id), DumpState::Finished);
            }
            if !covered.contains(PageRange::ALL) {
                prop_assert_eq!(state_of(&state, id), DumpState::Active);
            }
        }
        prop_assert_eq!(state, twin);
    }
}

#[test]
fn an_invalid_dump_is_rejected_without_changing_the_state() {
    let options = |change: fn(&mut DumpOptions)| {
        let mut dump = new_dump("shop", vec![table("t", 1, PageSelection::Whole)]);
        change(&mut dump.options);
        dump
    };
    let ranges = |ranges| new_dump("shop", vec![table("t", 1, PageSelection::Ranges(ranges))]);
    let many = |count| (0..count).map(|page| pages(page, page)).collect::<Vec<_>>();
    let limit = u32::try_from(DUMP_RANGES_MAX).unwrap();
    let mut state = shop();
    let before = state.clone();
    for dump in [
        new_dump("shop", vec![]),
        ranges(vec![]),
        ranges(vec![pages(9, 3)]),
        ranges(many(limit + 1)),
        options(|options| options.parallel = 0),
        options(|options| options.parallel = 65),
        options(|options| options.range_bytes = 1),
        options(|options| options.rate_bytes_per_second = Some(0)),
        options(|options| options.cool_down = Duration::from_hours(25)),
        NewDump {
            source: "nope".to_owned(),
            ..new_dump("shop", vec![table("t", 1, PageSelection::Whole)])
        },
    ] {
        create(&mut state, dump, DumpRule::Idle).unwrap_err();
    }
    assert_eq!(state, before);
    create(&mut state, ranges(many(limit)), DumpRule::Idle).unwrap();
}

#[test]
fn open_dumps_are_limited_and_old_dumps_are_pruned() {
    let mut state = shop();
    let uris = (0..DUMPS_OPEN_MAX).map(|number| format!("shop/{number}"));
    let dump = |uri: &str| new_dump(uri, vec![table("t", 1, PageSelection::Whole)]);
    for uri in uris {
        create(&mut state, dump(&uri), DumpRule::Idle).unwrap();
    }
    let rejection = create(&mut state, dump("more"), DumpRule::Idle).unwrap_err();
    assert!(
        rejection.to_string().starts_with("open dumps: 1001"),
        "{rejection}"
    );

    let oldest = DumpId(1);
    let ended_first = DumpId(7);
    let cancel = |state: &mut State, id, at| {
        let action = DumpAction::Cancel;
        apply(state, DumpCommand::Act { id, action, at }).unwrap();
    };
    cancel(&mut state, ended_first, PgTime(1));
    for id in (1..=1_000).map(DumpId).filter(|id| *id != ended_first) {
        cancel(&mut state, id, PgTime(2));
    }
    assert_eq!(state.dumps.len(), DUMPS_RETAINED_MAX);
    create(&mut state, dump("more"), DumpRule::Idle).unwrap();
    cancel(&mut state, DumpId(1_001), PgTime(3));
    assert!(!state.dumps.contains_key(&ended_first));
    assert!(state.dumps.contains_key(&oldest));
    assert_eq!(state.last_dump, DumpId(1_001));
}

#[test]
fn dump_ids_are_never_reused() {
    let mut state = shop();
    let id = orders(&mut state);
    act(&mut state, id, DumpAction::Cancel).unwrap();
    apply(&mut state, DumpCommand::Remove { id }).unwrap();
    assert_eq!(orders(&mut state), DumpId(id.0 + 1));
}

#[test]
fn a_cool_down_is_stored_per_subscription_until_set_to_zero() {
    let mut state = shop();
    let mut set = |seconds| {
        let set = DumpCommand::SetCoolDown {
            stream: "shop".to_owned(),
            consumer: "a".to_owned(),
            cool_down: Duration::from_secs(seconds),
        };
        apply(&mut state, set)
    };
    assert_eq!(set(5), Ok(CommandResponse::Done));
    assert_eq!(set(5), Ok(CommandResponse::Unchanged));
    assert!(set(100_000).is_err());
    assert_eq!(set(0), Ok(CommandResponse::Done));
    assert_eq!(set(0), Ok(CommandResponse::Unchanged));
}
