//! Tests of returned ranges and the resulting retries, table failures and replans.

use super::*;
use crate::dump::WaitReason;

fn unread() -> RangeFailure {
    RangeFailure::ReadError(failure("PGC-E30"))
}

fn requeued() -> RangeFailure {
    RangeFailure::Consumer("no".to_owned())
}

/// With one dump source and one range: fails the range and returns the seconds until its retry.
fn pause_after(harness: &mut Harness, failure: &RangeFailure) -> u64 {
    let assignment = harness.pull("a").expect("it is due");
    harness.give_up(assignment.ticket, failure.clone());
    let before = harness.now;
    while harness
        .schedule
        .pull("unrelated", "a", "", harness.now)
        .is_none()
    {
        let status = harness.status(assignment.dump);
        if status.retries[0].due_in.is_zero() {
            break;
        }
        harness.now += status.retries[0].due_in;
    }
    (harness.now - before).as_secs()
}

#[test]
fn a_requeued_range_is_retried_indefinitely_with_capped_backoff() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", small(1), 0);
    let pauses: Vec<_> = (0..12)
        .map(|_| pause_after(&mut harness, &requeued()))
        .collect();
    assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 128, 256, 512, 512, 512, 512]);
    for _ in 0..50 {
        assert_eq!(pause_after(&mut harness, &requeued()), 512);
    }
    assert_eq!(harness.state_of(id), DumpState::Active);
    assert_eq!(harness.next_effect(), None);
    assert_eq!(harness.drain("a").len(), 1);
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

#[test]
fn the_backoff_resets_after_a_success() {
    let mut harness = Harness::new(&[1]);
    harness.create("a", small(1), 16);
    assert_eq!(pause_after(&mut harness, &requeued()), 2);
    assert_eq!(pause_after(&mut harness, &requeued()), 4);
    let assignment = harness.pull("a").unwrap();
    harness.finish(assignment.ticket);
    assert_eq!(pause_after(&mut harness, &requeued()), 2);
}

#[test]
fn a_poisoned_range_holds_up_no_other() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", small(1), 64);
    let poisoned = harness.pull("a").unwrap();
    harness.give_up(poisoned.ticket, requeued());
    let mut others = harness.drain("a");
    assert!(!others.contains(&poisoned.extent));
    harness.now += seconds(2);
    others.extend(harness.drain("a"));
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

#[test]
fn disconnects_cause_backoff_only_when_repeated_on_the_same_range() {
    let failure = RangeFailure::Disconnected;
    let mut harness = Harness::new(&[1]);
    harness.create("a", cooling(1), 0);
    let pauses: Vec<_> = (0..9)
        .map(|_| pause_after(&mut harness, &failure))
        .collect();
    assert_eq!(
        pauses,
        [0, 0, 0, 3, 5, 9, 17, 33, 33],
        "the cool-down is added"
    );
}

#[test]
fn stale_snapshots_back_off_the_whole_dump_until_one_succeeds() {
    let mut harness = Harness::new(&[2]);
    let id = harness.create("a", small(2), 800);
    let late = || RangeFailure::TooOld("a transaction is open".to_owned());
    let mut seen = Vec::new();
    for pause in [2, 4, 8, 16] {
        let (first, second) = (harness.pull("a").unwrap(), harness.pull("a").unwrap());
        seen.extend([first.extent, second.extent]);
        harness.give_up(first.ticket, late());
        harness.give_up(second.ticket, late());
        let status = harness.status(id);
        assert_eq!(status.waits_for, Some(WaitReason::Retry(seconds(pause))));
        assert_eq!(status.retries[0].reason, "a transaction is open");
        harness.now += seconds(pause) - Duration::from_millis(1);
        assert_eq!(harness.pull("a"), None, "nor any other range");
        harness.now += Duration::from_millis(1);
    }
    let next = harness.pull("a").unwrap();
    assert!(!seen[6..].contains(&next.extent), "others come first");
    harness.finish(next.ticket);
    let next = harness.pull("a").unwrap();
    harness.give_up(next.ticket, late());
    assert_eq!(harness.next_due(), Some(harness.now + seconds(2)));
}

#[test]
fn a_range_that_cannot_be_read_in_many_tries_fails_its_table_only() {
    let mut harness = Harness::new(&[1]);
    let tables = vec![plan(1, 0), plan(2, 0)];
    let id = harness.create_with("a", small(1), tables);
    for _ in 1..RANGE_ATTEMPTS_MAX {
        assert_eq!(harness.pull("a").unwrap().table, 0);
        let ticket = harness.schedule.last_ticket();
        harness.give_up(ticket, unread());
        assert_eq!(harness.next_effect(), None);
        harness.now += seconds(600);
    }
    let last = harness.pull("a").unwrap();
    harness.give_up(last.ticket, unread());
    let effect = harness.next_effect().unwrap();
    let Effect::Fail { failure, .. } = &effect else {
        panic!("{effect:?}");
    };
    assert_eq!(failure.code, "PGC-E10");
    assert!(
        failure.text.contains("10 attempts; last error: PGC-E30"),
        "{}",
        failure.text
    );
    assert_eq!(harness.next_effect(), None, "once");

    fail(&mut harness, &effect);
    assert_eq!(harness.drain("a").len(), 1, "the other table");
    assert_eq!(harness.state_of(id), DumpState::Failed);
    harness.act(id, DumpAction::Retry);
    assert_eq!(harness.drain("a").len(), 1);
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

fn fail(harness: &mut Harness, effect: &Effect) {
    assert!(matches!(effect, Effect::Fail { .. }), "{effect:?}");
    harness.apply(proposal(effect, 0, PgTime(4)));
    harness.schedule.effect_done(effect, true, harness.now);
}

fn replan(harness: &mut Harness, effect: &Effect, pages_end: u32) -> CommandResponse {
    assert!(matches!(effect, Effect::Replan { .. }), "{effect:?}");
    let response = harness.apply(proposal(effect, pages_end, PgTime(4)));
    harness.schedule.effect_done(effect, true, harness.now);
    response
}

#[test]
fn a_retry_finds_the_ranges_that_still_ran_when_their_table_failed() {
    for has_more_tables in [false, true] {
        let mut harness = Harness::new(&[3]);
        let mut tables = vec![plan(1, 24)];
        tables.extend(has_more_tables.then(|| plan(2, 0)));
        let id = harness.create_with("a", small(2), tables);
        let (bad, good) = (harness.pull("a").unwrap(), harness.pull("a").unwrap());
        harness.give_up(bad.ticket, RangeFailure::Permanent(failure("PGC-E28")));
        let effect = harness.next_effect().unwrap();
        fail(&mut harness, &effect);
        let wanted = if has_more_tables {
            DumpState::Active
        } else {
            DumpState::Failed
        };
        assert_eq!(harness.state_of(id), wanted);
        harness.act(id, DumpAction::Retry);
        assert_eq!(
            harness.pull_pages("a"),
            Some(pages(&bad)),
            "the bad one again"
        );
        assert_eq!(
            harness.pull("a"),
            None,
            "two at once, the good one still runs"
        );
        harness.finish(good.ticket);
        assert_eq!(harness.pull_pages("a"), Some((16, u32::MAX)));
    }
}

#[test]
fn a_permanent_failure_fails_the_table_immediately() {
    let mut harness = Harness::new(&[2]);
    let id = harness.create("a", small(2), 100);
    let (first, second) = (harness.pull("a").unwrap(), harness.pull("a").unwrap());
    harness.give_up(first.ticket, RangeFailure::Permanent(failure("PGC-E28")));
    harness.give_up(second.ticket, RangeFailure::Permanent(failure("PGC-E28")));
    assert_eq!(
        harness.pull("a"),
        None,
        "nothing while the failure is proposed"
    );
    let effect = harness.next_effect().unwrap();
    assert_eq!(harness.next_effect(), None, "one for both");
    fail(&mut harness, &effect);
    assert_eq!(harness.state_of(id), DumpState::Failed);
    assert_eq!(harness.pull("a"), None);
}

#[test]
fn a_rewritten_table_is_replanned_and_old_ranges_are_ignored() {
    let mut harness = Harness::new(&[3]);
    let id = harness.create("a", small(3), 100);
    let (first, second, third) = (
        harness.pull("a").unwrap(),
        harness.pull("a").unwrap(),
        harness.pull("a").unwrap(),
    );
    harness.finish(first.ticket);
    harness.give_up(
        second.ticket,
        RangeFailure::Rewritten("VACUUM FULL".to_owned()),
    );
    assert_eq!(harness.pull("a"), None, "nothing while it is planned");
    let effect = harness.next_effect().unwrap();
    assert_eq!(replan(&mut harness, &effect, 8), CommandResponse::Done);
    let again = harness.pull("a").unwrap();
    assert_eq!((pages(&again), again.generation), ((0, u32::MAX), 1));
    harness.finish(third.ticket);
    assert!(harness.state.dumps[&id].tables[0].done.is_empty());
    harness.finish(again.ticket);
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

#[test]
fn a_rewritten_table_with_explicit_ranges_fails_with_a_clear_error() {
    let mut harness = Harness::new(&[1]);
    let mut table = plan(1, 100);
    table.wanted = PageSelection::Ranges(vec![PageRange { first: 0, last: 99 }]);
    let id = harness.create_with("a", small(1), vec![table]);
    let range = harness.pull("a").unwrap();
    harness.give_up(range.ticket, RangeFailure::Rewritten("CLUSTER".to_owned()));
    let effect = harness.next_effect().unwrap();
    fail(&mut harness, &effect);
    let failure = harness.state.dumps[&id].tables[0].failure.clone().unwrap();
    assert_eq!(failure.code, "PGC-E17");
    assert_eq!(harness.state_of(id), DumpState::Failed);
}

#[test]
fn a_failed_effect_is_retried_with_backoff() {
    let mut harness = Harness::new(&[1]);
    harness.create("a", small(1), 100);
    let range = harness.pull("a").unwrap();
    harness.give_up(range.ticket, RangeFailure::Rewritten("CLUSTER".to_owned()));
    let effect = harness.next_effect().unwrap();
    for pause in [2, 4, 8] {
        harness.schedule.effect_done(&effect, false, harness.now);
        assert_eq!(harness.next_effect(), None);
        assert_eq!(harness.next_due(), Some(harness.now + seconds(pause)));
        harness.now += seconds(pause);
        assert_eq!(harness.next_effect(), Some(effect.clone()));
    }
    replan(&mut harness, &effect, 100);
    assert_eq!(harness.next_effect(), None);
}

#[test]
fn an_effect_of_a_cancelled_dump_is_dropped() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", small(1), 100);
    let range = harness.pull("a").unwrap();
    harness.give_up(range.ticket, RangeFailure::Rewritten("CLUSTER".to_owned()));
    harness.act(id, DumpAction::Cancel);
    assert_eq!(harness.next_effect(), None);
}

#[test]
fn a_range_that_could_not_be_recorded_is_reassigned() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", small(1), 0);
    let range = harness.pull("a").unwrap();
    harness
        .schedule
        .finished(range.ticket, 1, 1, harness.now)
        .unwrap();
    harness
        .schedule
        .not_recorded(range.ticket, "the disk is full", harness.now);
    assert_eq!(harness.pull("a"), None);
    harness.now += seconds(2);
    let again = harness.pull("a").unwrap();
    assert_eq!(again.extent, range.extent);
    harness.finish(again.ticket);
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

#[test]
fn a_failed_range_is_retried_on_another_replica_if_possible() {
    let mut harness = Harness::new(&[1, 1]);
    harness.create("a", small(1), 0);
    let first = harness.pull("a").unwrap();
    harness.give_up(first.ticket, unread());
    harness.now += seconds(2);
    let second = harness.pull("a").unwrap();
    assert_ne!(first.replica, second.replica);
    harness.give_up(second.ticket, unread());
    let lost = ReplicaHealth::Unknown;
    harness.schedule.set_health(&first.replica, lost);
    harness.now += seconds(4);
    assert_eq!(
        harness.pull("a").unwrap().replica,
        second.replica,
        "better than none"
    );
}

#[test]
fn a_removed_source_or_dump_leaves_no_trace() {
    let mut harness = Harness::new(&[1]);
    harness.create("a", small(1), 100);
    let range = harness.pull("a").unwrap();
    harness.apply(remove_source("shop"));
    harness.give_up(range.ticket, unread());
    assert_eq!(harness.pull("a"), None);
    assert_eq!(harness.next_due(), None);
    assert_eq!(harness.schedule.replica_statuses().count(), 0);
}
