//! Tests of resync requests and their dumps.

use std::sync::Arc;

use super::*;
use crate::{
    apply::effects::StaleTable,
    cluster::{DumpOptions, DumpTable, TableFailure},
    dump::{PageRange, schedule::fixtures::plan},
    lsn::PgTime,
    sink::settings::Settings,
};

/// A progress spec.
#[derive(Default)]
struct Spec {
    options: Options,
    nonce: u64,
    failures: u32,
}

impl Spec {
    fn progress(&self) -> Progress {
        Progress::parse(&self.options)
    }

    fn apply(&mut self, changes: OptionChanges) {
        for (name, value) in changes {
            match value {
                Some(value) => self.options.insert(name, value),
                None => self.options.remove(&name),
            };
        }
        self.nonce += 1 << 20;
    }

    fn add(&mut self, table: Option<&str>, after: u64, is_approved: bool) {
        let request = Request::new(
            table.map(TableName::public),
            "test",
            Lsn(after),
            is_approved,
        );
        self.apply(self.progress().add(vec![request], self.nonce));
    }

    fn start(&mut self) -> Option<Vec<TableName>> {
        let plan = self.progress().next_dump().unwrap();
        self.apply(plan.clone().started(Some(DumpId(1))));
        plan.tables
    }

    /// Ends the dump, and returns the tables whose older rows are removed.
    fn finish(&mut self, dump: Option<&Dump>) -> Vec<String> {
        let outcome = self
            .progress()
            .after_dump(dump, self.failures, self.nonce)
            .unwrap();
        self.apply(outcome.changes);
        let tables = outcome
            .ends
            .iter()
            .map(|end| end.table().unwrap().table.clone());
        tables.collect()
    }

    /// Lists the requests, with `?` after those that are not approved.
    fn requests(&self) -> Vec<String> {
        let requests = self.progress().requests.into_values().map(|it| {
            let table = it.table.map_or("*".to_owned(), |name| name.table);
            format!("{table}{}", if it.is_approved { "" } else { "?" })
        });
        requests.collect()
    }
}

/// The table `t<oid>`, dumped whole at position 100.
fn done(oid: u32) -> DumpTable {
    let mut table = DumpTable::new(plan(oid, 1));
    table.done.insert(PageRange::ALL);
    table.sweep_done = true;
    table.layout.planned_at = Lsn(100);
    table
}

fn dump(state: DumpState, tables: Vec<DumpTable>) -> Dump {
    Dump {
        id: DumpId(1),
        uri: "shop/sink.a".to_owned(),
        stream: "shop".to_owned(),
        consumer: "sink.a".to_owned(),
        source: "shop".to_owned(),
        options: DumpOptions::default(),
        created_at: PgTime(0),
        ended_at: None,
        state,
        tables: tables.into_iter().map(Arc::new).collect(),
    }
}

fn finished() -> Dump {
    dump(DumpState::Finished, vec![done(1), done(2)])
}

#[test]
fn a_finished_dump_removes_older_rows_and_its_requests() {
    let mut spec = Spec::default();
    spec.add(None, 100, true);
    assert_eq!(spec.start(), None);
    assert_eq!(spec.progress().next_dump(), None);
    let running = dump(DumpState::Active, vec![done(1)]);
    assert!(spec.progress().after_dump(Some(&running), 0, 0).is_none());
    assert_eq!(spec.finish(Some(&finished())), ["t1", "t2"]);
    assert!(spec.options.is_empty());
}

#[test]
fn a_request_during_the_dump_keeps_the_older_rows_of_its_table() {
    let mut spec = Spec::default();
    spec.add(None, 0, true);
    spec.start();
    spec.add(Some("t1"), 150, false);
    assert_eq!(spec.finish(Some(&finished())), ["t2"]);
    assert_eq!(spec.requests(), ["t1?"]);
}

#[test]
fn a_dump_from_before_the_request_does_not_satisfy_it() {
    let mut spec = Spec::default();
    spec.add(Some("t1"), 101, true);
    spec.add(Some("t2"), 100, true);
    spec.start();
    assert_eq!(spec.finish(Some(&finished())), ["t2"]);
    assert_eq!(spec.requests(), ["t1"]);
}

#[test]
fn only_the_unfinished_tables_of_a_dump_are_repeated() {
    let mut unfinished = DumpTable::new(plan(2, 1));
    let cancelled = dump(DumpState::Cancelled, vec![done(1), unfinished.clone()]);
    unfinished.failure = Some(TableFailure {
        code: "PGC-E07".to_owned(),
        text: "dropped".to_owned(),
    });
    let failed = dump(DumpState::Failed, vec![done(1), unfinished]);
    for (dump, ends, remaining) in [
        (Some(&failed), &["t1"][..], "t2"),
        (Some(&cancelled), &["t1"], "t2?"),
        (None, &[], "*"),
    ] {
        let mut spec = Spec::default();
        spec.add(None, 0, true);
        spec.start();
        assert_eq!(spec.finish(dump), ends);
        assert_eq!(spec.requests(), [remaining]);
        assert_eq!(spec.progress().claim, None);
    }
}

#[test]
fn a_request_waits_for_approval_of_its_tables() {
    let mut spec = Spec::default();
    spec.add(None, 0, false);
    assert_eq!(spec.progress().next_dump(), None);
    spec.add(Some("t1"), 0, true);
    assert_eq!(spec.start(), Some(vec![TableName::public("t1")]));
    let dump = dump(DumpState::Finished, vec![done(1)]);
    assert_eq!(spec.finish(Some(&dump)), ["t1"]);
    assert_eq!(spec.requests(), ["*?"]);
}

#[test]
fn merged_requests_keep_the_latest_position_and_fit_into_a_spec() {
    let mut spec = Spec::default();
    spec.add(Some("t0"), 9_000, true);
    spec.add(Some("t0"), 1, false);
    assert_eq!(spec.requests(), ["t0"]);
    for table in 1..200 {
        spec.add(Some(&format!("t{table}")), table, true);
        assert!(spec.options.len() <= REQUESTS_MAX + 1);
    }
    assert_eq!(spec.requests(), ["*"]);
    assert_eq!(
        spec.progress().requests.values().next().unwrap().after,
        Lsn(9_000)
    );
}

#[test]
fn a_target_that_went_back_or_predates_the_sink_has_lost_changes() {
    let at = |lsn| Some(Checkpoint::new(Lsn(lsn), 1));
    let mut spec = Spec::default();
    assert!(spec.progress().loss(None).is_none());
    assert!(spec.progress().loss(at(5)).is_some());
    spec.apply(Progress::opened(at(5)));
    let losses = [None, at(4), at(5), at(6)].map(|it| spec.progress().loss(it).is_some());
    assert_eq!(losses, [true, true, false, false]);
}

#[test]
fn stored_requests_stay_readable() {
    let stored =
        r#"{"table":{"schema":"public","table":"t1"},"reason":"r","after":7,"is_approved":true}"#;
    let options = [
        ("stale-1", stored),
        ("stale-2", "{"),
        ("dump", r#"{"dump":4,"requests":["stale-1"]}"#),
    ];
    let spec = Spec {
        options: options
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        ..Spec::default()
    };
    assert_eq!(spec.requests(), ["t1", "*?"]);
    assert_eq!(spec.progress().claim.unwrap().dump, DumpId(4));
}

#[test]
fn a_dump_that_keeps_failing_waits_for_a_command() {
    let mut spec = Spec::default();
    spec.add(None, 0, true);
    while spec.progress().next_dump().is_some() {
        spec.start();
        spec.finish(None);
        spec.failures += 1;
    }
    assert_eq!(
        (spec.failures, spec.requests()),
        (DUMPS_MAX, vec!["*?".to_owned()])
    );
}

#[test]
fn only_a_move_that_affects_the_dump_needs_another() {
    let mut spec = Spec::default();
    let follows = |spec: &Spec, name: &str, oid, is_certain| {
        let moved = vec![Moved {
            name: TableName::public(name),
            oid,
            former_name: None,
            is_certain,
        }];
        !spec
            .progress()
            .follow_moves(moved, Some(&finished()), Lsn(1))
            .is_empty()
    };
    assert!(!follows(&spec, "renamed", 1, true));
    spec.add(None, 0, true);
    assert!(!follows(&spec, "created", 9, false) && !follows(&spec, "t1", 1, false));
    assert!(follows(&spec, "renamed", 1, false) && follows(&spec, "t1", 9, false));
    assert!(follows(&spec, "created", 9, true));
}

#[test]
fn a_replaced_mask_key_is_noticed() {
    let mut spec = Spec::default();
    let (had_key, changes) = spec.progress().new_mask_key(b"first").unwrap();
    spec.apply(changes);
    assert!(!had_key && spec.progress().new_mask_key(b"first").is_none());
    assert!(spec.progress().new_mask_key(b"second").unwrap().0);
}

#[test]
fn a_waiting_request_stops_only_a_repeat_of_itself() {
    let (mut spec, table) = (Spec::default(), TableName::public("t1"));
    let listing = spec.progress().listing(&table, "dead letters");
    spec.apply(spec.progress().add(Vec::from_iter(listing), spec.nonce));
    assert_eq!(spec.progress().listing(&table, "dead letters"), None);
    assert!(!spec.progress().is_pending(&table, "test"));
    spec.add(Some("t1"), 5, false);
    assert!(spec.progress().is_pending(&table, "test"));
    assert!(!spec.progress().is_pending(&TableName::public("t2"), "test"));
    spec.add(None, 5, true);
    assert!(spec.progress().is_pending(&table, "another reason"));
    spec.start();
    assert!(spec.progress().listing(&table, "dead letters").is_some());
}

#[test]
fn only_a_user_approves_the_dump_of_a_joined_table_without_rules() {
    let options = crate::sink::testing::options(&[("mask", "public.users.name=null")]);
    let settings = Settings::parse(&options).unwrap();
    let request = |table: &str, publication: &str| {
        let (name, publication) = (TableName::public(table), publication.to_owned());
        let stale = StaleTable { name, publication };
        let published = crate::sink::request::PublishedName::Table(stale.name.clone());
        Request::for_stale(&stale, published, Lsn(5), &settings).remove(0)
    };
    assert!(request("users", "shop").is_approved && request("copy", "").is_approved);
    let mut spec = Spec::default();
    for publication in ["shop", ""] {
        let requests = vec![request("copy", publication)];
        spec.apply(spec.progress().add_automatic(requests, spec.nonce));
        assert_eq!(spec.requests(), ["copy?"]);
    }
    assert!(
        spec.progress()
            .is_pending(&TableName::public("copy"), "test")
    );
    spec.add(Some("copy"), 5, true);
    assert_eq!(spec.requests(), ["copy"]);
}

#[test]
fn a_table_is_stale_from_a_verification_with_differences_until_one_without() {
    let mut spec = Spec::default();
    spec.add(Some("t2"), 5, false);
    for (result, stale_count) in [
        (VerifyResult::Equal, 1),
        (VerifyResult::Different, 2),
        (VerifyResult::Different, 2),
        (VerifyResult::Unknown, 2),
        (VerifyResult::Equal, 1),
    ] {
        let reports = ["t1", "t2"].map(|table| TableReport {
            result,
            ..TableReport::new(TableName::public(table), Lsn(9))
        });
        let now = spec.progress();
        spec.apply(now.after_verification(&now, &reports, spec.nonce));
        assert_eq!(spec.progress().requests.len(), stale_count, "{result:?}");
        assert!(spec.progress().next_dump().is_none());
    }
}

#[test]
fn a_table_that_was_dumped_during_its_verification_is_not_listed() {
    let mut loading = Spec::default();
    loading.add(Some("t1"), 5, true);
    let reports = ["t1", "t2"].map(|table| TableReport {
        result: VerifyResult::Different,
        ..TableReport::new(TableName::public(table), Lsn(9))
    });
    let mut loaded = Spec::default();
    let now = loaded.progress();
    loaded.apply(now.after_verification(&loading.progress(), &reports, loaded.nonce));
    assert_eq!(loaded.requests(), ["t2?"]);
}

#[test]
fn an_equal_verification_keeps_a_dead_letter_that_arrived_meanwhile() {
    let (mut spec, table) = (Spec::default(), TableName::public("t1"));
    let verify = |spec: &mut Spec, result| {
        let report = TableReport {
            result,
            ..TableReport::new(table.clone(), Lsn(9))
        };
        let now = spec.progress();
        spec.apply(now.after_verification(&now, &[report], spec.nonce));
    };
    verify(&mut spec, VerifyResult::Different);
    let listing = spec.progress().listing(&table, "dead letters");
    spec.apply(
        spec.progress()
            .add_automatic(Vec::from_iter(listing), spec.nonce),
    );
    verify(&mut spec, VerifyResult::Equal);
    assert_eq!(spec.requests(), ["t1?"]);
}

impl Spec {
    fn rename(&mut self, from: &str, to: &str) {
        let moved = Moved {
            name: TableName::public(to),
            oid: 1,
            former_name: Some(TableName::public(from)),
            is_certain: true,
        };
        let requests = self.progress().follow_moves(vec![moved], None, Lsn(9));
        self.apply(self.progress().add_automatic(requests, self.nonce));
    }

    fn add_automatic(&mut self, table: Option<&str>, reason: &str) {
        let request = Request::new(table.map(TableName::public), reason, Lsn(5), true);
        self.apply(self.progress().add_automatic(vec![request], self.nonce));
    }

    fn add_held(&mut self, table: &str, hold: Hold) {
        let request = Request::held(TableName::public(table), hold, Lsn(5));
        self.apply(self.progress().add_automatic(vec![request], self.nonce));
    }

    fn descriptions(&self) -> Vec<String> {
        self.progress()
            .requests
            .values()
            .map(Request::description)
            .collect()
    }
}

#[test]
fn a_request_survives_a_rename_that_the_sink_has_not_reached() {
    let mut spec = Spec::default();
    for table in (0..300).rev() {
        spec.add(Some(&format!("t{table}")), 5, true);
        spec.apply(spec.progress().next_dump().unwrap().started(None));
    }
    assert!(spec.options[MISSING].len() <= crate::cluster::OPTION_VALUE_BYTES_MAX);
    spec.rename("unrelated", "other");
    assert!(spec.requests().is_empty());
    spec.rename("t1", "renamed");
    assert_eq!(spec.requests(), ["renamed"]);
}

#[test]
fn neither_a_rename_nor_a_gap_approves_a_table_that_may_lack_its_masks() {
    let mut spec = Spec::default();
    spec.add_held("copy", Hold::MayLackMasks);
    spec.add_automatic(Some("t1"), "rewritten");
    spec.rename("copy", "archive");
    assert_eq!(spec.requests(), ["copy?", "t1", "archive?"]);
    for _ in 0..2 {
        spec.add_automatic(None, "gap");
        assert_eq!(spec.requests(), ["*?"]);
    }
    spec.add(None, 5, true);
    assert_eq!(spec.requests(), ["*"]);
}

#[test]
fn a_detached_partition_holds_later_automatic_resyncs_of_its_table() {
    let mut spec = Spec::default();
    spec.add_held("p", Hold::DetachedPartition);
    spec.add_automatic(Some("p"), "attached");
    spec.add_automatic(Some("t1"), "rewritten");
    assert_eq!(spec.requests(), ["p?", "t1"]);
    spec.add_held("p", Hold::DetachedPartition);
    assert!(spec.descriptions()[1].ends_with("from the target; also, attached"));
    spec.add(Some("p"), 5, true);
    assert_eq!(spec.requests(), ["t1", "p"]);
}

#[test]
fn new_rules_release_a_held_table_only_if_they_match_it() {
    for (mask, expected) in [("public.t1.email=null", "*?"), ("*.*.email=null", "*")] {
        let mut spec = Spec::default();
        spec.add_held("copy", Hold::MayLackMasks);
        let rules = Rules::parse(&[("mask".to_owned(), mask.to_owned())].into()).unwrap();
        assert_eq!(spec.progress().holds_any(&[None], &rules), expected == "*?");
        let all = Request::new(None, "options changed", Lsn(5), true);
        spec.apply(spec.progress().restart_with(vec![all], &rules, spec.nonce));
        assert_eq!(spec.requests(), [expected], "{mask}");
    }
}

#[test]
fn a_held_request_keeps_every_hold_and_names_a_gap() {
    let mut spec = Spec::default();
    spec.add_held("copy", Hold::MayLackMasks);
    spec.add_automatic(None, "gap");
    spec.add_held("p", Hold::DetachedPartition);
    spec.add_automatic(Some("t1"), "a reason that is longer than that of the gap");
    assert_eq!(spec.requests(), ["*?"]);
    let description = &spec.descriptions()[0];
    assert!(description.contains("no column rule") && description.contains("detached"));
    assert!(description.ends_with("; also, gap"), "{description}");
}

#[test]
fn only_waiting_requests_are_dismissed_and_a_cancelled_resync_waits() {
    let mut spec = Spec::default();
    spec.add(Some("t1"), 5, true);
    spec.start();
    spec.add_held("p", Hold::DetachedPartition);
    spec.apply(spec.progress().dismiss());
    assert_eq!(spec.requests(), ["t1"]);
    assert!(spec.progress().claim.is_some());
    spec.apply(spec.progress().cancel());
    assert_eq!(spec.requests(), ["t1?"]);
    assert!(spec.progress().claim.is_none());
}

#[test]
fn a_hold_does_not_hide_dead_letters() {
    let (mut spec, table) = (Spec::default(), TableName::public("p"));
    spec.add_held("p", Hold::DetachedPartition);
    let listing = spec.progress().listing(&table, "dead letters").unwrap();
    spec.apply(spec.progress().add_automatic(vec![listing], spec.nonce));
    assert!(spec.descriptions()[0].ends_with("from the target; also, dead letters"));
    assert_eq!(spec.progress().listing(&table, "dead letters"), None);
}

#[test]
fn a_cancelled_approval_restores_the_hold() {
    let mut spec = Spec::default();
    spec.add_held("copy", Hold::MayLackMasks);
    spec.add(Some("copy"), 5, true);
    spec.start();
    spec.add(Some("t1"), 5, true);
    spec.apply(spec.progress().cancel_claimed());
    assert_eq!(spec.requests(), ["copy?", "t1"]);
    spec.add_automatic(None, "gap");
    assert_eq!(spec.requests(), ["*?"]);
}
