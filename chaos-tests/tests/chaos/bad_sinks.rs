//! Invalid events, rows and runs for each finding of the `sink` scenario's checker.

use std::collections::HashSet;

use pgcapture_chaos_tests::{
    checkers::findings::Findings,
    sink::{
        columns::{self, Format},
        copy::{Delivery, TableCopy},
        event::{Event, Op},
        report::Report,
        rows::{self, Cell, Content},
        status::Sink,
    },
};
use pgcapture_harness::targets::kafka::Record;
use serde_json::json;

const NONE: [&str; 0] = [];

/// An event for a table with the column `v`. The value `?` is an unchanged TOASTed value.
fn event(op: Op, version: u128, key: i64, value: &str) -> Event {
    let cell = match value {
        "?" => Cell::Absent,
        text => Cell::of(Some(text)),
    };
    Event {
        cells: vec![("v".to_owned(), cell)],
        ..Event::new(op, version, key)
    }
}

fn in_partition(partition: i64, event: Event) -> Event {
    Event { partition, ..event }
}

fn content(rows: &[(i64, &str)]) -> Content {
    let rows = rows.iter();
    rows.map(|(key, value)| (*key, vec![Cell::of(Some(value))]))
        .collect()
}

/// Returns the kinds of findings for a table that should end with `source`.
fn check(delivery: Delivery, events: &[Event], source: &[(i64, &str)]) -> Vec<String> {
    let (mut copy, mut findings) = (TableCopy::new("t", delivery), Findings::default());
    for event in events {
        copy.add(event.clone(), &mut findings);
    }
    let found = copy.content(&["v".to_owned()]);
    rows::compare("t", &content(source), &found, &mut findings);
    findings.kinds().into_iter().map(str::to_owned).collect()
}

fn exact(events: &[Event], source: &[(i64, &str)]) -> Vec<String> {
    check(Delivery::ExactlyOnce, events, source)
}

/// The delete and the insert of a key change from 1 to 2 that leaves the value unchanged.
fn key_change(version: u128) -> [Event; 2] {
    let insert = Event {
        old_key: Some(1),
        ..event(Op::Insert, version, 2, "?")
    };
    [Event::new(Op::Delete, version, 1), insert]
}

#[test]
fn a_lost_insert_update_or_delete_is_found() {
    let events = [
        event(Op::Read, 1, 1, "a"),
        event(Op::Insert, 2, 2, "b"),
        event(Op::Insert, 3, 3, "c"),
        event(Op::Update, 4, 3, "d"),
        Event::new(Op::Delete, 5, 1),
    ];
    let source = [(2, "b"), (3, "d")];
    assert_eq!(exact(&events, &source), NONE);
    for (lost, kind) in [(1, "rows/lost"), (3, "rows/different"), (4, "rows/surplus")] {
        let mut events = events.to_vec();
        events.remove(lost);
        assert_eq!(exact(&events, &source), [kind]);
    }
}

#[test]
fn long_values_that_differ_at_the_end_differ() {
    let [ours, theirs] = ["a", "b"].map(|end| "x".repeat(3_000) + end);
    let events = [event(Op::Read, 1, 1, &ours)];
    assert_eq!(exact(&events, &[(1, &ours)]), NONE);
    assert_eq!(exact(&events, &[(1, &theirs)]), ["rows/different"]);
}

#[test]
fn an_unchanged_value_must_have_arrived_before() {
    let (read, update) = (event(Op::Read, 1, 1, "a"), event(Op::Update, 3, 1, "?"));
    let source = [(1, "a")];
    assert_eq!(exact(&[read.clone(), update.clone()], &source), NONE);
    let truncated = [read, Event::new(Op::Truncate, 2, 0), update];
    assert_eq!(exact(&truncated, &source), ["rows/different"]);
    assert_eq!(exact(&truncated[2..], &source), ["rows/different"]);
}

#[test]
fn a_key_change_takes_its_unchanged_value_from_any_partition() {
    let [delete, insert] = key_change(2);
    let events = [in_partition(1, insert), event(Op::Read, 1, 1, "a"), delete];
    assert_eq!(exact(&events, &[(2, "a")]), NONE);
    assert_eq!(exact(&events[..1], &[(2, "a")]), ["rows/different"]);
}

#[test]
fn only_a_webhook_may_repeat_changes() {
    let mut once = vec![event(Op::Insert, 1, 1, "a")];
    once.extend(key_change(2));
    let twice = [once.clone(), once].concat();
    assert_eq!(exact(&twice, &[(2, "a")]), ["changes/duplicated"]);
    assert_eq!(check(Delivery::AtLeastOnce, &twice, &[(2, "a")]), NONE);
    let read = event(Op::Read, 1, 1, "a");
    assert_eq!(exact(&[read.clone(), read], &[(1, "a")]), NONE);
}

#[test]
fn a_truncate_arrives_once_in_each_partition() {
    let truncate = Event::new(Op::Truncate, 2, 0);
    let events = [
        in_partition(1, event(Op::Insert, 1, 1, "a")),
        truncate.clone(),
        in_partition(1, truncate.clone()),
        truncate,
    ];
    assert_eq!(exact(&events[..2], &[]), ["rows/surplus"]);
    assert_eq!(exact(&events[..3], &[]), NONE);
    assert_eq!(exact(&events, &[]), ["changes/duplicated"]);
}

#[test]
fn events_out_of_order_are_found_although_the_rows_are_equal() {
    let (newer, source) = (event(Op::Update, 5, 1, "b"), [(1, "b")]);
    let truncate = Event::new(Op::Truncate, 3, 0);
    for late in [
        event(Op::Update, 2, 1, "a"),
        event(Op::Read, 2, 1, "a"),
        truncate.clone(),
    ] {
        assert_eq!(exact(&[newer.clone(), late], &source), ["order/late"]);
    }
    let after_truncate = [truncate, event(Op::Insert, 2, 1, "a")];
    assert_eq!(exact(&after_truncate, &[]), ["order/late"]);
    let swapped = [newer.clone(), event(Op::Update, 2, 1, "a")];
    assert_eq!(
        check(Delivery::AtLeastOnce, &swapped, &source),
        ["order/late"]
    );
    let split = [event(Op::Insert, 1, 1, "a"), in_partition(1, newer)];
    assert_eq!(exact(&split, &source), ["order/partition"]);
}

#[test]
fn a_resync_removes_only_older_rows_and_a_tombstone_any_row() {
    let events = [
        event(Op::Read, 1, 1, "old"),
        event(Op::Read, 2, 2, "dumped"),
        event(Op::Insert, 3, 3, "new"),
        Event::new(Op::Resync, 2, 0),
        Event::new(Op::Tombstone, 0, 3),
    ];
    let source = [(2, "dumped"), (3, "new")];
    assert_eq!(exact(&events[..3], &source), ["rows/surplus"]);
    assert_eq!(exact(&events[..4], &source), NONE);
    assert_eq!(exact(&events, &source), ["rows/lost"]);
}

#[test]
fn a_dump_row_does_not_replace_a_lost_insert() {
    let mut findings = Findings::default();
    let mut copy = TableCopy::new("journal", Delivery::ExactlyOnce);
    copy.add(event(Op::Insert, 1, 1, "a"), &mut findings);
    copy.add(event(Op::Read, 3, 2, "b"), &mut findings);
    assert_eq!(copy.inserted, HashSet::from([1]));
    let source = content(&[(1, "a"), (2, "b")]);
    rows::check_inserts(&source, &copy.inserted, &mut findings);
    assert_eq!(findings.count("changes/lost"), 1);
}

#[test]
fn a_change_that_is_overwritten_or_has_two_versions_is_found() {
    let broken = |steps: &[(Op, u128, &str)]| {
        let (mut copy, mut findings) = (
            TableCopy::new("t", Delivery::AtLeastOnce),
            Findings::default(),
        );
        for (op, version, counter) in steps {
            let mut event = Event::new(*op, *version, 1);
            event.cells = vec![("n".to_owned(), Cell::of(Some(counter)))];
            copy.add(event, &mut findings);
        }
        copy.sequences.check("t", &mut findings);
        findings.count("changes/sequence")
    };
    let steps = [
        (Op::Read, 10, "4"),
        (Op::Update, 20, "5"),
        (Op::Update, 30, "6"),
        (Op::Read, 40, "6"),
        (Op::Delete, 50, "0"),
        (Op::Insert, 60, "0"),
        (Op::Update, 70, "1"),
    ];
    assert_eq!(broken(&[steps, steps].concat()), 0);
    for index in [1, 2, 4, 5] {
        let (mut lost, mut repeated) = (steps.to_vec(), steps.to_vec());
        let (op, version, counter) = lost.remove(index);
        repeated.insert(index + 1, (op, version + 1, counter));
        assert_eq!(
            (broken(&lost), broken(&repeated)),
            (1, 1),
            "{op:?} {version}"
        );
    }
}

#[test]
fn typed_values_decode_only_from_their_documented_encoding() {
    let time = json!("1969-12-31T23:59:59.5Z");
    for (name, plain, debezium, wanted) in [
        ("amount", json!("-0.0200"), json!("/zg="), "-0.0200"),
        ("amount", json!("3.2768"), json!("AIAA"), "3.2768"),
        ("seen_at", time.clone(), time, "-500000"),
        ("is_open", json!(true), json!(true), "true"),
        (
            "details",
            json!({"a": 1}),
            json!(r#"{"a": 1}"#),
            r#"{"a":1}"#,
        ),
        ("payload", json!("\\x00ff"), json!("AP8="), "00ff"),
        ("tags", json!(["", null]), json!(["", null]), r#"["",null]"#),
    ] {
        for (value, format) in [(plain, Format::Json), (debezium, Format::Debezium)] {
            let decoded = columns::decode(name, &value, format).unwrap();
            assert_eq!(decoded.as_deref(), Some(wanted), "{name} {format:?}");
        }
    }
    for name in ["amount", "seen_at", "is_open", "token", "payload"] {
        assert!(
            columns::decode(name, &json!(1), Format::Json).is_err(),
            "{name}"
        );
    }
}

#[test]
fn a_column_that_the_source_has_dropped_is_found() {
    let (source, mut findings) = (["id".to_owned()], Findings::default());
    let described = ["id", "c1"].map(|name| vec![Some(name.to_owned())]);
    rows::compare_columns("t", &source, &described[..1].to_vec(), &mut findings);
    assert_eq!(findings.kinds(), NONE);
    rows::compare_columns("t", &source, &described.to_vec(), &mut findings);
    assert_eq!(findings.kinds(), ["rows/columns"]);
}

#[test]
fn a_key_that_a_query_returns_twice_is_found() {
    let (row, mut findings) = (vec![Some("1".to_owned())], Findings::default());
    rows::content_of("t", vec![row.clone(), row], &mut findings).unwrap();
    assert_eq!(findings.kinds(), ["rows/doubled"]);
}

#[test]
fn both_formats_decode_and_undocumented_events_do_not() {
    let version = format!("{:024x}", 2);
    let [_, insert] = key_change(2);
    let valid = json!({
        "op": "insert", "version": version, "key": {"id": 2}, "old": {"id": 1}, "unchanged": ["v"],
    });
    assert_eq!(Event::of_json(&valid).unwrap(), insert);
    for field in ["op", "version", "key"] {
        let mut invalid = valid.clone();
        invalid[field] = json!("2");
        assert!(Event::of_json(&invalid).is_err(), "{field}");
    }
    let headers = [
        ("pgcapture.version", &*version),
        ("__debezium.oldkey", r#"{"id":1}"#),
    ];
    let mut record = Record {
        partition: 0,
        key: Some(r#"{"id":2}"#.to_owned()),
        value: Some(json!({"op": "c", "after": {"v": "__debezium_unavailable_value"}}).to_string()),
        headers: headers.map(|(a, b)| (a.to_owned(), b.to_owned())).into(),
    };
    assert_eq!(Event::of_debezium(&record).unwrap(), insert);
    record.headers.clear();
    assert!(Event::of_debezium(&record).is_err());
}

#[test]
fn a_position_is_compared_without_its_incarnation() {
    let sink = |position| {
        let shown = json!({"state": "running", "position": position, "stale": []});
        serde_json::from_value::<Sink>(shown).unwrap()
    };
    assert!(sink(Some("100001/20|3")).has_reached(0x1_0000_0020));
    assert!(!sink(Some("100001/20|3")).has_reached(0x1_0000_0021));
    assert!(!sink(None).has_reached(1));
}

#[test]
fn a_run_that_proves_too_little_is_found() {
    let check = |spoil: fn(&mut Report)| {
        let mut report = Report {
            faults: [("kill-node".to_owned(), 4)].into(),
            faults_in_first_dump: 1,
            faults_in_resync: 1,
            committed: 100,
            resynced: ["public.archive".to_owned()].into(),
            ..Report::default()
        };
        spoil(&mut report);
        report.check_soundness(4);
        report.findings.kinds().join(" ")
    };
    assert_eq!(check(|_| {}), "");
    assert_eq!(check(|it| it.faults.clear()), "sound/few_faults");
    assert_eq!(
        check(|it| it.faults_in_first_dump = 0),
        "sound/first_dump_missed"
    );
    assert_eq!(check(|it| it.faults_in_resync = 0), "sound/resync_missed");
    assert_eq!(check(|it| it.committed = 3), "sound/little_load");
    assert_eq!(
        check(|it| it.resynced.extend(["public.journal".to_owned()])),
        "sound/resynced"
    );
}
