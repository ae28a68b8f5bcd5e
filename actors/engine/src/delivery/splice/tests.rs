//! Unit tests for each rule of the splice.

use super::*;

const S1: SessionId = SessionId(1);
const S2: SessionId = SessionId(2);
const START: Duration = Duration::ZERO;
const MS: Duration = Duration::from_millis(1);

fn splice(sessions: &[SessionId], is_ordered: bool) -> Splice {
    let mut splice = Splice::default();
    for session in sessions {
        splice.join(*session, is_ordered);
    }
    splice
}

fn entry(lsn: u64) -> Checkpoint {
    Checkpoint::new(Lsn(lsn), 3)
}

fn rows(row_count: u64) -> RowsSent {
    RowsSent {
        row_count,
        bytes: row_count * 10,
    }
}

/// Creates a range at `at` that is being delivered to the session.
fn delivering(splice: &mut Splice, session: SessionId, at: u64) -> RangeNumber {
    let (number, _) = splice.request(entry(at - 1), START);
    assert!(splice.opened(number, Lsn(at), START));
    splice.reached(Lsn(at), START);
    assert_eq!(splice.take(session, START), Some(number));
    number
}

fn sent(splice: &mut Splice, session: SessionId, at: u64, count: u64) -> RangeNumber {
    let number = delivering(splice, session, at);
    assert!(splice.sent(number, session, rows(count), true, START));
    number
}

fn ended(splice: &mut Splice) -> Vec<RangeEnd> {
    splice.settle(|| None, START);
    splice
        .take_ended()
        .into_iter()
        .map(|(_, end)| end)
        .collect()
}

#[test]
fn an_opening_range_holds_the_feed_after_the_current_transaction() {
    let mut splice = splice(&[S1], false);
    assert_eq!(splice.limit(), None);
    let (number, at_least) = splice.request(entry(50), START);
    assert_eq!((number, at_least), (RangeNumber(1), Lsn(51)));
    assert_eq!(splice.limit(), Some(Lsn(51)));
    assert!(!splice.is_held());
    splice.reached(Lsn(51), START);
    assert!(splice.is_held());
    assert!(splice.opened(number, Lsn(80), 2 * MS));
    assert_eq!(splice.limit(), Some(Lsn(80)));
    assert_eq!(splice.hold_ended(2 * MS), Some(2 * MS));
    assert_eq!(splice.take(S1, START), None, "changes before it come first");
    splice.reached(Lsn(80), START);
    assert_eq!(splice.take(S1, START), Some(number));
    assert_eq!(splice.limit(), Some(Lsn(80)));
}

#[test]
fn a_range_with_a_snapshot_that_is_too_old_is_abandoned() {
    let mut splice = splice(&[S1], false);
    let (number, at_least) = splice.request(entry(50), START);
    assert!(!splice.opened(number, Lsn(at_least.0 - 1), START));
    assert_eq!(ended(&mut splice), [RangeEnd::TooOld]);
    assert!(!splice.opened(number, at_least, START), "it has ended");
}

#[test]
fn the_next_range_is_requested_at_the_lsn_where_the_feed_is_held() {
    let mut splice = splice(&[S1], false);
    let first = delivering(&mut splice, S1, 100);
    let (second, at_least) = splice.request(entry(99), START);
    assert_eq!(at_least, Lsn(100));
    assert!(splice.opened(second, Lsn(100), START));
    assert_eq!(splice.take(S1, START), None, "one after the other");
    assert!(splice.sent(first, S1, rows(5), true, START));
    assert_eq!(
        splice.take(S1, START),
        Some(second),
        "the previous range's rows need not be acknowledged first"
    );
    assert!(splice.sent(second, S1, rows(0), true, START));
    assert_eq!(splice.limit(), None);
    assert_eq!(ended(&mut splice), [RangeEnd::Finished(rows(0))]);
}

#[test]
fn ranges_come_in_the_order_of_their_positions() {
    let mut splice = splice(&[S1], false);
    let (first, _) = splice.request(entry(50), START);
    let (second, _) = splice.request(entry(50), START);
    assert!(splice.opened(second, Lsn(60), START));
    splice.reached(Lsn(51), START);
    assert_eq!(splice.take(S1, START), None);
    assert!(splice.opened(first, Lsn(70), START));
    splice.reached(Lsn(60), START);
    assert_eq!(splice.take(S1, START), Some(second));
}

#[test]
fn with_several_sessions_newer_changes_wait_for_row_acks() {
    let mut splice = splice(&[S1, S2], false);
    let number = sent(&mut splice, S1, 100, 2);
    assert_eq!(splice.limit(), Some(Lsn(100)));
    let (next, _) = splice.request(entry(99), START);
    assert!(splice.opened(next, Lsn(100), START));
    assert_eq!(
        splice.take(S2, START),
        None,
        "it may have a newer version of a row"
    );
    splice.ack(S1, number, RowAck::One, START).unwrap();
    assert_eq!(splice.limit(), Some(Lsn(100)));
    splice.ack(S1, number, RowAck::One, START).unwrap();
    assert_eq!(ended(&mut splice), [RangeEnd::Finished(rows(2))]);
    assert_eq!(splice.take(S2, START), Some(next));
}

#[test]
fn a_single_session_is_not_held_until_another_joins() {
    let mut splice = splice(&[S1], false);
    sent(&mut splice, S1, 100, 2);
    assert_eq!(splice.limit(), None);
    splice.join(S2, false);
    assert_eq!(splice.limit(), Some(Lsn(100)));
    splice.leave(S2, START);
    assert_eq!(splice.limit(), None);
}

#[test]
fn in_ordered_mode_a_range_waits_for_acks_of_earlier_changes() {
    let mut splice = splice(&[S1, S2], true);
    let number = sent(&mut splice, S1, 100, 1);
    assert_eq!(splice.limit(), None, "a standby session sets no limit");
    splice.ack(S1, number, RowAck::One, START).unwrap();
    splice.settle(|| Some(entry(99)), START);
    assert!(!splice.has_ended());
    splice.settle(|| Some(Checkpoint::new(Lsn(100), 0)), START);
    assert_eq!(ended(&mut splice), [RangeEnd::Finished(rows(1))]);
}

#[test]
fn in_ordered_mode_ranges_after_a_redelivered_change_are_abandoned() {
    let mut splice = splice(&[S1], true);
    sent(&mut splice, S1, 100, 1);
    let (waiting, _) = splice.request(entry(150), START);
    assert!(splice.opened(waiting, Lsn(200), START));
    splice.rewound(Lsn(100), START);
    assert_eq!(ended(&mut splice), [], "the change comes after them");
    splice.rewound(Lsn(99), START);
    assert_eq!(ended(&mut splice), [RangeEnd::Rewound]);
    assert_eq!(splice.counts(), (1, 1), "what is not delivered yet stays");
}

#[test]
fn acks_are_counted_and_never_exceed_the_rows_sent() {
    let mut splice = splice(&[S1, S2], false);
    let number = delivering(&mut splice, S1, 100);
    assert!(splice.sent(number, S1, rows(3), false, START));
    assert_eq!(splice.unacked(S1), (3, 30));
    assert_eq!(
        splice.ack(S1, number, RowAck::UpTo(2), START),
        Ok((2, Some(Lsn(100))))
    );
    assert_eq!(splice.ack(S1, number, RowAck::UpTo(1), START).unwrap().0, 0);
    assert_eq!(splice.unacked(S1), (1, 10));
    for (session, number, ack) in [
        (S1, number, RowAck::UpTo(4)),
        (S1, number, RowAck::All),
        (S1, RangeNumber(0), RowAck::One),
        (S1, RangeNumber(9), RowAck::One),
        (S2, number, RowAck::One),
    ] {
        assert_eq!(
            splice.ack(session, number, ack, START),
            Err(UnknownRows),
            "{ack:?}"
        );
        assert!(ack != RowAck::One || splice.requeue(session, number, "", START).is_err());
    }
    assert_eq!(splice.ack(S1, number, RowAck::One, START), Ok((1, None)));
    assert_eq!(splice.ack(S1, number, RowAck::One, START), Err(UnknownRows));
    assert!(splice.sent(number, S1, rows(4), true, START));
    assert_eq!(splice.ack(S1, number, RowAck::All, START).unwrap().0, 4);
    assert_eq!(
        splice.ack(S1, number, RowAck::One, START),
        Ok((0, None)),
        "repeated"
    );
    assert_eq!(ended(&mut splice), [RangeEnd::Finished(rows(7))]);
    assert_eq!(
        splice.ack(S1, number, RowAck::One, START),
        Ok((0, None)),
        "late"
    );
}

#[test]
fn a_cumulative_ack_covers_the_earlier_ranges_of_the_session() {
    let mut splice = splice(&[S1], false);
    sent(&mut splice, S1, 100, 3);
    let second = sent(&mut splice, S1, 200, 4);
    sent(&mut splice, S1, 300, 5);
    assert_eq!(
        splice.ack(S1, second, RowAck::All, START),
        Ok((7, Some(Lsn(200))))
    );
    assert_eq!(splice.ack_before(S1, Lsn(299), START), 0);
    assert_eq!(splice.ack_before(S1, Lsn(300), START), 5);
    assert_eq!(ended(&mut splice).len(), 3);
}

#[test]
fn a_requeued_row_stops_its_range_which_ends_at_the_last_ack() {
    let mut splice = splice(&[S1, S2], false);
    let number = delivering(&mut splice, S1, 100);
    assert!(splice.sent(number, S1, rows(3), false, START));
    splice.requeue(S1, number, "not now", START).unwrap();
    assert!(!splice.sent(number, S1, rows(1), true, START), "it stopped");
    splice.ack(S1, number, RowAck::One, START).unwrap();
    assert_eq!(ended(&mut splice), [], "one is still with the consumer");
    assert_eq!(splice.limit(), Some(Lsn(100)));
    splice.requeue(S1, number, "nor this", START).unwrap();
    let reason = "not now".to_owned();
    assert_eq!(ended(&mut splice), [RangeEnd::Requeued(reason)]);
    assert_eq!(splice.limit(), None);
    assert!(splice.requeue(S1, number, "late", START).is_ok());
}

#[test]
fn a_failed_range_holds_the_feed_until_its_in_flight_rows_are_acked() {
    let mut splice = splice(&[S1, S2], false);
    let number = delivering(&mut splice, S1, 100);
    assert!(splice.sent(number, S1, rows(1), false, START));
    splice.failed(number, START);
    assert_eq!(splice.limit(), Some(Lsn(100)));
    splice.ack(S1, number, RowAck::One, START).unwrap();
    assert_eq!(ended(&mut splice), [RangeEnd::Failed]);
    let (opening, _) = splice.request(entry(200), START);
    splice.failed(opening, START);
    splice.failed(opening, START);
    assert_eq!(ended(&mut splice), [RangeEnd::Failed]);
}

#[test]
fn a_leaving_session_abandons_its_ranges_and_the_last_session_abandons_all() {
    let mut splice = splice(&[S1, S2], false);
    sent(&mut splice, S1, 100, 2);
    splice.request(entry(150), START);
    splice.leave(S1, START);
    assert_eq!(ended(&mut splice), [RangeEnd::Disconnected]);
    splice.leave(S2, START);
    assert_eq!(ended(&mut splice), [RangeEnd::Disconnected]);
    splice.join(S1, false);
    let (number, _) = splice.request(entry(10), START);
    assert_eq!(number, RangeNumber(3), "range numbers keep increasing");
    assert!(splice.opened(number, Lsn(20), START));
    assert_eq!(
        splice.take(S1, START),
        None,
        "a new session must read the changes again first"
    );
}

#[test]
fn a_drain_keeps_only_fully_sent_ranges() {
    let mut splice = splice(&[S1], false);
    sent(&mut splice, S1, 100, 2);
    delivering(&mut splice, S1, 200);
    splice.request(entry(250), START);
    splice.withdraw(START);
    assert_eq!(
        ended(&mut splice),
        [RangeEnd::Disconnected, RangeEnd::Disconnected]
    );
    assert_eq!(splice.counts(), (0, 1));
}

#[test]
fn every_wait_has_a_deadline() {
    type Case = (&'static str, fn(&mut Splice), Option<Duration>, RangeEnd);
    let cases: [Case; 6] = [
        (
            "opening, changes wait",
            |splice| {
                splice.request(entry(50), START);
                splice.reached(Lsn(51), 10 * MS);
            },
            Some(10 * MS + HOLD_MAX),
            RangeEnd::TooOld,
        ),
        (
            "opening, nothing waits yet",
            |splice| {
                splice.request(entry(50), START);
            },
            None,
            RangeEnd::TooOld,
        ),
        (
            "delivered to one that takes nothing",
            |splice| {
                delivering(splice, S1, 100);
            },
            Some(STALL_ALONE_MAX),
            RangeEnd::Stalled,
        ),
        (
            "the same beside another",
            |splice| {
                delivering(splice, S1, 100);
                splice.join(S2, false);
            },
            Some(STALL_MAX),
            RangeEnd::Stalled,
        ),
        (
            "unacknowledged, single session",
            |splice| {
                sent(splice, S1, 100, 1);
            },
            None,
            RangeEnd::Stalled,
        ),
        (
            "unacknowledged, with another session",
            |splice| {
                sent(splice, S1, 100, 1);
                splice.join(S2, false);
            },
            Some(STALL_MAX),
            RangeEnd::Stalled,
        ),
    ];
    for (what, arrange, deadline, end) in cases {
        let mut splice = splice(&[S1], false);
        arrange(&mut splice);
        assert_eq!(splice.next_deadline(), deadline, "{what}");
        let Some(deadline) = deadline else { continue };
        splice.abandon_overdue(deadline - MS);
        assert!(!splice.has_ended(), "{what}");
        splice.abandon_overdue(deadline);
        assert_eq!(ended(&mut splice), [end], "{what}");
    }
}

#[test]
fn waiting_for_rows_from_the_reader_resets_the_stall_deadline() {
    let mut splice = splice(&[S1], false);
    delivering(&mut splice, S1, 100);
    splice.awaits_rows(S1, 10 * MS);
    assert_eq!(splice.next_deadline(), Some(10 * MS + STALL_ALONE_MAX));
}

#[test]
fn each_unopened_range_has_a_hold_deadline_counted_from_its_request() {
    let mut splice = splice(&[S1], false);
    splice.request(entry(50), START);
    splice.reached(Lsn(51), START);
    splice.request(entry(50), 10 * MS);
    splice.abandon_overdue(HOLD_MAX);
    assert_eq!(splice.next_deadline(), Some(10 * MS + HOLD_MAX));
}

#[test]
fn a_range_times_out_waiting_for_earlier_changes() {
    let mut splice = splice(&[S1], false);
    let (number, _) = splice.request(entry(50), START);
    assert!(splice.opened(number, Lsn(90), 10 * MS));
    splice.abandon_overdue(10 * MS + WAIT_MAX - MS);
    assert!(!splice.has_ended());
    splice.abandon_overdue(10 * MS + WAIT_MAX);
    assert_eq!(ended(&mut splice), [RangeEnd::Stalled]);
}

#[test]
fn a_range_does_not_time_out_while_earlier_ranges_are_delivered() {
    let mut splice = splice(&[S1], false);
    let first = delivering(&mut splice, S1, 100);
    let (second, _) = splice.request(entry(99), START);
    assert!(splice.opened(second, Lsn(150), START));
    // A slow consumer spends longer than `WAIT_MAX` on the first range.
    let mut now = START;
    for _ in 0..4 {
        now += STALL_ALONE_MAX - MS;
        splice.abandon_overdue(now);
        assert!(splice.sent(first, S1, rows(1), false, now));
    }
    assert!(splice.sent(first, S1, rows(1), true, now));
    splice.abandon_overdue(now + WAIT_MAX - MS);
    assert!(!splice.has_ended());
    splice.abandon_overdue(now + WAIT_MAX);
    assert_eq!(ended(&mut splice), [RangeEnd::Stalled], "no change comes");
}

#[test]
fn waiting_for_an_earlier_range_does_not_count_toward_the_timeout() {
    let mut splice = splice(&[S1], false);
    let first = delivering(&mut splice, S1, 100);
    let (second, _) = splice.request(entry(99), START);
    let (third, _) = splice.request(entry(99), START);
    assert!(splice.opened(second, Lsn(100), START));
    assert_eq!(
        splice.next_deadline(),
        Some(STALL_ALONE_MAX),
        "only the first can stall"
    );
    let late = HOLD_MAX * 20;
    assert!(splice.sent(first, S1, rows(1), true, late));
    assert_eq!(splice.next_deadline(), Some(late + HOLD_MAX));
    splice.abandon_overdue(late + HOLD_MAX);
    let ends = splice.take_ended();
    assert_eq!(ends, [(third, RangeEnd::TooOld)]);
}

#[test]
fn rows_unacked_past_the_session_timeout_are_abandoned() {
    let mut splice = splice(&[S1], false);
    let number = delivering(&mut splice, S1, 100);
    assert!(splice.sent(number, S1, rows(2), false, START));
    assert!(splice.sent(number, S1, rows(3), false, 50 * MS));
    assert_eq!(splice.expire(S1, 100 * MS, 99 * MS), 0);
    splice.ack(S1, number, RowAck::UpTo(2), 99 * MS).unwrap();
    assert_eq!(
        splice.expire(S1, 100 * MS, 100 * MS),
        0,
        "the second chunk has time"
    );
    assert_eq!(splice.expire(S2, 100 * MS, 150 * MS), 0);
    assert_eq!(splice.expire(S1, 100 * MS, 150 * MS), 3);
    assert_eq!(ended(&mut splice), [RangeEnd::Stalled]);
}

#[test]
fn the_open_range_limit_is_the_clamped_sum_of_dump_parallelism() {
    let cases: [(&[u32], usize); 6] = [
        (&[], 2),
        (&[1], 2),
        (&[4], 4),
        (&[2, 3], 5),
        (&[64], 8),
        (&[u32::MAX, 1], 8),
    ];
    for (wanted, most) in cases {
        assert_eq!(open_max(wanted.iter().copied()), most, "{wanted:?}");
    }
}
