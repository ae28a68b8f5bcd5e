//! Tests that the checkers can fail: each bad history constructed here must be detected by the
//! checker of the property that it violates, and the good one must pass.

use pgcapture_chaos_tests::{
    checkers::evidence::Evidence,
    history::{
        event::{Event, Item},
        recorder::{Lines, Recorder, read_lines},
        row::Operation,
    },
    report::{Report, check_files},
    run_result::RunResult,
    workload::journal::{Line, read_journal},
};

use crate::synthetic_run::{
    MARKER, SyntheticRun, at_consumer, change, commit, marker, run_result, spaced, write,
};

#[test]
fn a_good_history_passes() {
    let RunResult { verdict, tally, .. } = SyntheticRun::good().check();
    assert_eq!(tally.violations, []);
    assert_eq!(verdict, "pass");
    assert_eq!((tally.committed, tally.delivered), (4, 6));
    assert_eq!((tally.lost, tally.duplicated), (0, 0));
    assert_eq!((tally.kills, tally.redelivered), (1, 2));
}

#[test]
fn a_lost_row_is_caught() {
    let mut story = SyntheticRun::good();
    // Renumber the next entry, so that only the loss itself is detectable.
    let at = story.position(200, 2);
    story.log.remove(at);
    story.log[at].1 = 2;
    let tally = story.must_fail_by("no_loss/lost");
    assert_eq!(tally.lost, 1);
}

#[test]
fn a_lost_transaction_is_caught() {
    let mut story = SyntheticRun::good();
    story.log.retain(|at| at.0 != 300);
    assert_eq!(story.must_fail_by("no_loss/lost").lost, 2);
    // The consumer had already received it, so it was delivered without being durable.
    story.must_fail_by("durable/delivered_but_not_in_log");
}

#[test]
fn a_row_of_a_rolled_back_transaction_is_caught() {
    let mut story = SyntheticRun::good();
    let rolled_back = story.journal[1].kept[0];
    commit(&mut story.log, 700, vec![change(2, rolled_back)]);
    story.must_fail_by("no_loss/rolled_back_row_present");
}

#[test]
fn a_row_rolled_back_to_a_savepoint_is_caught() {
    let mut story = SyntheticRun::good();
    let undone = story.journal[2].undone[0];
    commit(&mut story.log, 700, vec![change(3, undone)]);
    story.must_fail_by("no_loss/rolled_back_row_present");
}

#[test]
fn a_row_that_nobody_wrote_is_caught() {
    let mut story = SyntheticRun::good();
    let phantom = write(Operation::Insert, 77, 77);
    commit(&mut story.log, 700, vec![change(9, phantom)]);
    story.must_fail_by("no_loss/never_written");
}

#[test]
fn a_transaction_with_an_unknown_outcome_may_be_absent_but_not_partial() {
    let mut absent = SyntheticRun::good();
    absent.log.retain(|at| at.0 != 500);
    absent.consumer.retain(
        |event| !matches!(event, Event::Delivered { place, .. } | Event::Acked(place) if place.lsn == 500),
    );
    assert_eq!(absent.check().tally.violations, []);

    let mut half = SyntheticRun::good();
    let at = half.position(500, 2);
    half.log.remove(at);
    half.log[at].1 = 2;
    half.must_fail_by("no_loss/half_of_unknown");
}

#[test]
fn a_gap_is_caught() {
    let mut story = SyntheticRun::good();
    story.declare_gap();
    story.must_fail_by("no_loss/gap_without_cause");
}

#[test]
fn a_position_twice_in_the_log_is_caught() {
    let mut story = SyntheticRun::good();
    let at = story.position(300, 0);
    let again = story.log[at..at + 4].to_vec();
    story.log.splice(at..at, again);
    let tally = story.must_fail_by("unique/position_twice");
    assert_eq!(tally.duplicated, 4);
}

#[test]
fn a_write_under_two_positions_is_caught() {
    let mut story = SyntheticRun::good();
    let doubled = story.journal[0].kept[0];
    commit(&mut story.log, 700, vec![change(1, doubled)]);
    assert_eq!(story.must_fail_by("unique/write_twice").duplicated, 1);
}

#[test]
fn transactions_in_the_wrong_order_are_caught() {
    let mut story = SyntheticRun::good();
    story.step_back();
    story.must_fail_by("ordered/step_back");
    story.must_fail_by("ordered/writer_step_back");
}

#[test]
fn a_position_regression_within_a_consumer_session_is_caught() {
    let mut story = SyntheticRun::good();
    let position = at_consumer(2, 200, 1);
    let item = change(1, story.journal[0].kept[0]);
    let at = story.consumer.len() - 1;
    story.consumer.insert(
        at,
        Event::Delivered {
            place: position,
            item,
        },
    );
    story.must_fail_by("ordered/step_back");
}

#[test]
fn a_torn_transaction_is_caught() {
    let mut story = SyntheticRun::good();
    let at = story.position(300, 2);
    let torn = [
        (300, 2, Item::Commit { end_lsn: 308 }),
        (350, 0, Item::Begin),
    ];
    story.log.splice(at..at, torn);
    for (lsn, seq) in [(300, 2), (300, 3)] {
        let at = story.log.iter().rposition(|at| (at.0, at.1) == (lsn, seq));
        story.log[at.unwrap()].0 = 350;
    }
    story.must_fail_by("atomic/torn");
}

#[test]
fn a_transaction_without_its_commit_is_caught() {
    let mut story = SyntheticRun::good();
    let at = story.position(300, 3);
    story.log.remove(at);
    story.must_fail_by("atomic/no_commit");
}

#[test]
fn a_missing_entry_in_a_transaction_is_caught() {
    let mut story = SyntheticRun::good();
    let at = story.position(400, 1);
    story.log.remove(at);
    story.must_fail_by("atomic/hole");
    story.must_fail_by("bank/sum");
}

#[test]
fn a_garbled_value_is_caught() {
    let mut story = SyntheticRun::good();
    let at = story.position(200, 1);
    if let Item::Change { row, .. } = &mut story.log[at].2 {
        row.pad = Some(1);
    }
    story.must_fail_by("values/garbled");
}

#[test]
fn a_row_under_another_key_is_caught() {
    let mut story = SyntheticRun::good();
    let at = story.position(300, 1);
    if let Item::Change { row, .. } = &mut story.log[at].2 {
        row.id = Some(2);
        row.pad = None;
    }
    story.must_fail_by("values/wrong_key");
}

#[test]
fn a_row_that_the_consumer_never_got_is_caught() {
    let mut story = SyntheticRun::good();
    let is_of = |event: &Event| matches!(event, Event::Delivered { place, .. } | Event::Acked(place) if place.checkpoint() == (400, 1));
    story.consumer.retain(|event| !is_of(event));
    story.must_fail_by("at_least_once/never_delivered");
}

#[test]
fn a_redelivery_needs_a_cause() {
    let again = |story: &mut SyntheticRun| {
        let position = at_consumer(2, 600, 1);
        let at = story.consumer.len() - 1;
        let item = marker(MARKER);
        story.consumer.insert(
            at,
            Event::Delivered {
                place: position,
                item,
            },
        );
    };
    let mut without = SyntheticRun::good();
    again(&mut without);
    without.must_fail_by("at_least_once/again_without_cause");

    let mut sent_back = SyntheticRun::good();
    let at = sent_back.consumer.len() - 1;
    sent_back.consumer[at - 1] = Event::Nacked(at_consumer(2, 600, 1));
    again(&mut sent_back);
    assert_eq!(sent_back.check().tally.violations, []);
}

#[test]
fn a_redelivery_long_after_its_ack_is_caught() {
    let mut story = SyntheticRun::good();
    let is_second = |event: &Event| matches!(event, Event::Opened { session: 2, .. });
    let opened = story.consumer.iter().position(is_second).unwrap();
    let (position, item) = (at_consumer(2, 50, 1), marker(1));
    story.consumer.insert(
        opened + 1,
        Event::Delivered {
            place: position,
            item,
        },
    );
    // At five rows a second, the six rows after the redelivered one settle its ack.
    let entries = spaced(story.events(), 100_000);
    let tally = Report::of(&Evidence::new(entries, story.journal));
    assert_eq!(tally.violations[0].kind, "at_least_once/again_after_ack");
}

#[test]
fn idle_time_alone_does_not_make_an_ack_count_as_durable() {
    let story = SyntheticRun::good();
    // Only one row followed the redelivered one, six seconds later.
    let entries = spaced(story.events(), 3_000_000);
    let tally = Report::of(&Evidence::new(entries, story.journal));
    assert_eq!(tally.violations, []);
}

#[test]
fn a_slot_that_is_ahead_of_the_log_is_caught() {
    let mut story = SyntheticRun::good();
    // Only the LSN is ahead. No transaction committed in between, as on an idle database.
    story.samples.push((399, 300));
    assert_eq!(story.check().tally.violations, []);
    story.samples.push((408, 300));
    story.must_fail_by("confirmed/ahead_of_durable");
}

#[test]
fn an_inconclusive_run_does_not_pass() {
    let mut idle = SyntheticRun::good();
    idle.load.rows = 0;
    idle.must_fail_by("sound/too_little_load");
    let mut tame = SyntheticRun::good();
    tame.header.faults_wanted = 2;
    tame.must_fail_by("sound/too_few_faults");
    let mut blind = SyntheticRun::good();
    blind.samples.clear();
    blind.must_fail_by("sound/no_samples");
    let mut short = SyntheticRun::good();
    short.log.retain(|at| at.0 != 600);
    short.must_fail_by("sound/not_read_to_the_end");
    let mut deaf = SyntheticRun::good();
    deaf.consumer.clear();
    deaf.must_fail_by("at_least_once/nothing_delivered");
}

#[test]
fn a_stored_run_gets_the_same_result_as_the_live_run() {
    let mut story = SyntheticRun::good();
    story.log.retain(|at| at.0 != 300);
    let dir = tempfile::tempdir().unwrap();
    let (history, journal) = (dir.path().join("history"), dir.path().join("journal"));
    let recorder = Recorder::create(&history).unwrap();
    for event in story.events() {
        recorder.record(event).unwrap();
    }
    recorder.finish().unwrap();
    let writer = Lines::create(&journal).unwrap();
    for transaction in story.journal.iter().cloned() {
        writer.append(|| Line::Transaction(transaction)).unwrap();
    }
    writer.finish().unwrap();
    let (entries, written) = (read_lines(&history), read_journal(&journal));
    let fresh = Evidence::new(entries.unwrap(), written.unwrap());
    let (stored, fresh) = (
        check_files(&history, &journal),
        run_result(Report::of(&fresh)),
    );
    assert_eq!(stored.to_line().unwrap(), fresh.to_line().unwrap());
    assert!(stored.to_line().unwrap().contains("\"lost\":2"));
}
