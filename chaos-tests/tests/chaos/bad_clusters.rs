//! Tests that the `cluster` scenario's checkers can fail: each bad stream constructed here must be
//! detected, and the good one must pass.

use pgcapture_chaos_tests::{
    checkers::evidence::Evidence,
    cluster::report::Report,
    history::event::{Entry, Event, Reader},
    run_result::RunResult,
};

use crate::synthetic_run::{
    SyntheticRun, assert_fails_by, change, commit, fault, run_result, spaced,
};

/// Microseconds between two history entries.
const LINE_US: u64 = 1_000;

/// A cluster run based on the good `SyntheticRun`. Its change log was delivered as one stream during three
/// node faults.
struct Run {
    base: SyntheticRun,
    faults: Vec<&'static str>,
    /// Additional events, appended at the end.
    more: Vec<Event>,
}

impl Run {
    fn good() -> Self {
        Self {
            base: SyntheticRun::good(),
            faults: vec!["kill n1 owner", "restart n2 owner", "freeze n1 follower"],
            more: Vec::new(),
        }
    }

    fn entries(&self) -> Vec<Entry> {
        let reader = Reader::Log;
        let mut header = self.base.header.clone();
        header.faults_wanted = 3;
        let mut events = vec![Event::Run(header), Event::Opened { reader, session: 1 }];
        events.extend(self.faults.iter().map(|name| fault(name)));
        let of_story = self.base.events();
        let is_load = |event: &&Event| matches!(event, Event::Load(_));
        let is_stream = |event: &&Event| {
            let is_of_log =
                matches!(event, Event::Delivered { place, .. } if place.reader == reader);
            is_of_log || matches!(event, Event::Sampled { .. })
        };
        events.extend(of_story.iter().filter(is_stream).cloned());
        events.extend(of_story.iter().filter(is_load).cloned());
        events.extend(self.more.iter().cloned());
        spaced(events, LINE_US)
    }

    fn report(&self, entries: Vec<Entry>) -> Report {
        Report::of(&Evidence::new(entries, self.base.journal.clone()))
    }

    #[track_caller]
    fn must_fail_by(&self, kind: &str) -> Report {
        let RunResult { verdict, tally, .. } = run_result(self.report(self.entries()));
        assert_fails_by(kind, verdict, &tally.violations);
        tally
    }
}

#[test]
fn a_good_stream_passes() {
    let run = Run::good();
    let judged = run_result(run.report(run.entries()));
    let tally = &judged.tally;
    assert_eq!(tally.violations, []);
    assert_eq!(judged.verdict, "pass");
    assert_eq!((tally.committed, tally.delivered), (4, 4));
    assert_eq!((tally.lost, tally.doubled, tally.out_of_order), (0, 0, 0));
    assert_eq!((tally.kills, tally.restarts, tally.freezes), (1, 1, 1));
    assert_eq!((tally.owner_struck, tally.sessions), (2, 1));
    assert_eq!(tally.longest_pause_ms, LINE_US / 1_000);
    let line = judged.to_line().unwrap();
    assert!(!line.contains('\n') && line.contains("\"verdict\":\"pass\""));
}

#[test]
fn a_lost_transaction_is_caught() {
    let mut run = Run::good();
    run.base.log.retain(|at| at.0 != 300);
    let tally = run.must_fail_by("no_loss/lost");
    assert_eq!((tally.lost, tally.delivered), (2, 2));
}

#[test]
fn a_lost_row_is_caught() {
    let mut run = Run::good();
    let at = run.base.position(200, 2);
    run.base.log.remove(at);
    run.must_fail_by("no_loss/lost");
    run.must_fail_by("atomic/hole");
}

#[test]
fn a_transaction_repeated_after_a_failover_is_caught() {
    let mut run = Run::good();
    let (first, end) = (run.base.position(300, 0), run.base.position(400, 0));
    let again = run.base.log[first..end].to_vec();
    run.base.log.splice(end..end, again);
    let tally = run.must_fail_by("unique/position_twice");
    assert_eq!(tally.doubled, 4);
    run.must_fail_by("ordered/step_back");
}

#[test]
fn the_same_rows_under_new_positions_are_caught() {
    let mut run = Run::good();
    let doubled = run.base.journal[0].kept[0];
    commit(&mut run.base.log, 700, vec![change(1, doubled)]);
    run.must_fail_by("unique/write_twice");
}

#[test]
fn a_position_regression_is_caught() {
    let mut run = Run::good();
    run.base.step_back();
    assert!(run.must_fail_by("ordered/step_back").out_of_order > 0);
}

#[test]
fn half_a_transaction_at_a_failover_is_caught() {
    let mut run = Run::good();
    let at = run.base.position(300, 2);
    run.base.log.drain(at..at + 2);
    run.must_fail_by("atomic/no_commit");
}

#[test]
fn a_gap_is_caught() {
    let mut run = Run::good();
    run.base.declare_gap();
    run.must_fail_by("no_loss/gap_without_cause");
}

#[test]
fn a_slot_ahead_of_the_consumer_is_caught() {
    let mut run = Run::good();
    run.base.samples.push((401, 300));
    run.must_fail_by("confirmed/ahead_of_durable");
}

#[test]
fn a_stream_that_ended_is_caught() {
    let mut run = Run::good();
    run.more.push(Event::Ended {
        reader: Reader::Log,
        session: 1,
        cause: "the node closed the stream".to_owned(),
    });
    run.must_fail_by("stream/ended");
}

#[test]
fn pauses_are_measured_only_until_the_writers_stop() {
    let run = Run::good();
    let mut entries = run.entries();
    let load = entries
        .iter()
        .position(|it| matches!(it.event, Event::Load(_)));
    let load = load.unwrap();
    for entry in &mut entries[load..] {
        entry.at_us += 7_000_000;
    }
    assert_eq!(run.report(entries.clone()).longest_pause_ms, 7_001);
    for entry in &mut entries[load + 1..] {
        entry.at_us += 60_000_000;
    }
    assert_eq!(run.report(entries).longest_pause_ms, 7_001);
}

#[test]
fn an_inconclusive_run_does_not_pass() {
    let mut followers = Run::good();
    followers.faults = vec!["kill n1 follower"; 3];
    followers.must_fail_by("sound/followers_struck");
    let mut few = Run::good();
    few.faults.truncate(2);
    few.must_fail_by("sound/too_few_faults");
    let mut idle = Run::good();
    idle.base.header.transactions_per_second_min = 50;
    idle.must_fail_by("sound/too_little_load");
    let mut short = Run::good();
    short.base.log.retain(|at| at.0 != 600);
    short.must_fail_by("sound/not_read_to_the_end");
    let mut blind = Run::good();
    blind.base.samples.clear();
    blind.must_fail_by("sound/no_samples");
}
