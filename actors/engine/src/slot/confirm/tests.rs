//! Table-driven tests of slot confirmation and change log start decisions.

mod model;

use super::*;

const START: Duration = Duration::ZERO;

const fn at(lsn: u64, seq: u32) -> Option<Checkpoint> {
    Some(Checkpoint::new(Lsn(lsn), seq))
}

const fn origin(previous: Option<Checkpoint>, resume: u64) -> Origin {
    Origin {
        previous,
        resume_lsn: Lsn(resume),
    }
}

fn positions(low_watermark: Option<Checkpoint>, attested: Option<Origin>) -> SlotPositions {
    SlotPositions {
        low_watermark,
        attested,
        ..SlotPositions::default()
    }
}

#[test]
fn a_single_node_confirms_what_its_log_holds() {
    let mut confirmation = Confirmation::by_log(Lsn(5));
    let durable = origin(at(20, 3), 30);
    assert_eq!(confirmation.advance(durable, None), Lsn(30));
    assert_eq!(confirmation.advance(durable, at(1, 0)), Lsn(30));
    assert_eq!(confirmation.attest(durable, None, START), None);
}

#[test]
fn a_cursor_inside_a_transaction_retains_the_whole_transaction() {
    let mut confirmation = Confirmation::by_slot(Lsn(5), Lsn(0));
    let durable = origin(at(40, 3), 50);
    assert_eq!(confirmation.advance(durable, at(20, 2)), Lsn(20));
    assert_eq!(confirmation.advance(durable, at(40, 2)), Lsn(40));
    assert_eq!(
        confirmation.advance(durable, at(30, 1)),
        Lsn(40),
        "the confirmed position never decreases"
    );
}

#[test]
fn consumers_at_the_tail_do_not_hold_an_idle_source() {
    let mut confirmation = Confirmation::by_slot(Lsn(5), Lsn(0));
    let end = 50 + ATTEST_BYTES;
    let durable = origin(at(40, 3), end);
    let low_watermark = at(40, 3);
    assert_eq!(confirmation.advance(durable, low_watermark), Lsn(40));
    let attest = confirmation.attest(durable, low_watermark, START);
    assert_eq!(attest, Some(durable));
    assert_eq!(
        confirmation.advance(durable, low_watermark),
        Lsn(40),
        "not committed to the cluster state"
    );
    confirmation.attested(durable);
    assert_eq!(confirmation.advance(durable, low_watermark), Lsn(end));
    assert_eq!(confirmation.attest(durable, low_watermark, START), None);
    // New entries arrive that are not consumed yet. The confirmed LSN must not move back.
    let next = origin(at(end + 10, 3), end + 20);
    assert_eq!(confirmation.advance(next, low_watermark), Lsn(end));
}

#[test]
fn a_cursor_past_the_last_entry_causes_no_gap_for_a_new_consumer() {
    for last in [None, at(40, 3)] {
        let mut confirmation = Confirmation::by_slot(Lsn(5), Lsn(5));
        let slot = confirmation.advance(origin(last, 90), at(80, 0));
        let known = positions(Some(last.unwrap_or_default()), Some(origin(None, 5)));
        let start = log_start(Origin::default(), slot, &known);
        assert!(matches!(start, LogStart::Reset(_)), "{last:?}: {start:?}");
    }
}

#[test]
fn attesting_is_rate_limited_and_needs_enough_progress() {
    let mut confirmation = Confirmation::by_slot(Lsn(5), Lsn(0));
    let durable = |resume| origin(at(40, 3), resume);
    let (near, far) = (durable(40 + ATTEST_BYTES - 1), durable(40 + ATTEST_BYTES));
    assert_eq!(confirmation.attest(near, at(40, 3), START), None);
    assert_eq!(
        confirmation.attest(far, at(40, 2), START),
        None,
        "not consumed"
    );
    assert_eq!(confirmation.attest(far, at(40, 3), START), Some(far));
    let soon = ATTEST_INTERVAL / 2;
    assert_eq!(confirmation.attest(far, at(40, 3), soon), None);
    assert!(
        confirmation
            .attest(far, at(40, 3), ATTEST_INTERVAL)
            .is_some()
    );
    let mut confirmation = Confirmation::by_slot(Lsn(5), Lsn(0));
    let without_subscriptions = confirmation.attest(far, None, START);
    assert_eq!(
        without_subscriptions,
        Some(far),
        "no subscription: the log's end counts"
    );
}

#[test]
fn a_small_distance_is_attested_after_a_standstill() {
    let mut confirmation = Confirmation::by_slot(Lsn(5), Lsn(0));
    let mut attest = |durable, cursor, now| {
        confirmation.advance(durable, cursor);
        let origin = confirmation.attest(durable, cursor, now);
        origin.inspect(|origin| confirmation.attested(*origin))
    };
    let (first, second) = (origin(at(40, 3), 50), origin(at(60, 3), 70));
    assert_eq!(attest(first, at(40, 3), START), None);
    assert_eq!(
        attest(second, at(60, 3), STANDSTILL_MAX),
        None,
        "the cursors have moved the slot"
    );
    assert_eq!(attest(second, at(60, 3), STANDSTILL_MAX * 3 / 2), None);
    assert_eq!(
        attest(second, at(60, 2), STANDSTILL_MAX * 2),
        None,
        "not consumed"
    );
    assert_eq!(attest(second, at(60, 3), STANDSTILL_MAX * 2), Some(second));
    for periods in [3, 5] {
        let now = STANDSTILL_MAX * periods;
        assert_eq!(attest(second, at(60, 3), now), None, "no new WAL");
    }
}

#[test]
fn a_standstill_does_not_discard_entries_that_nobody_has_read() {
    for (previous, is_attested) in [(None, true), (at(20, 3), true), (at(40, 3), false)] {
        let mut confirmation = Confirmation::by_slot(Lsn(30), Lsn(30));
        let durable = origin(previous, 50);
        assert_eq!(confirmation.attest(durable, None, START), None);
        let attested = confirmation.attest(durable, None, STANDSTILL_MAX);
        assert_eq!(attested.is_some(), is_attested, "{previous:?}");
    }
}

#[test]
fn a_position_already_confirmed_by_the_log_is_attested_below_the_threshold() {
    let end = origin(at(40, 3), 50);
    let mut confirmation = Confirmation::by_slot(Lsn(50), Lsn(0));
    assert_eq!(confirmation.attest(end, at(40, 2), START), None);
    assert_eq!(confirmation.attest(end, at(40, 3), START), Some(end));
    confirmation.attested(end);
    assert_eq!(confirmation.attest(end, at(40, 3), ATTEST_INTERVAL), None);
}

#[test]
fn a_single_node_log_that_ends_before_the_slot_has_a_gap() {
    let (tail, nothing) = (origin(at(40, 3), 50), Origin::default());
    let gap_after = |lsn| LogStart::Gap(Some(origin(at(lsn, 3), lsn)));
    for (tail, slot, low_watermark, is_new, wanted) in [
        (tail, 50, at(40, 3), false, LogStart::Resume),
        (tail, 51, at(40, 3), false, LogStart::Gap(None)),
        (tail, 51, None, false, LogStart::Gap(None)),
        (nothing, 50, None, true, LogStart::Reset(origin(None, 50))),
        (nothing, 50, at(40, 3), false, gap_after(40)),
        (nothing, 50, at(40, 3), true, gap_after(40)),
        (nothing, 50, None, false, LogStart::Gap(None)),
    ] {
        let start = single_node_log_start(tail, Lsn(slot), low_watermark, is_new);
        assert_eq!(start, wanted, "{tail:?} {slot}");
    }
}

#[test]
fn a_log_resumes_resets_or_has_a_gap() {
    let tail = origin(at(40, 3), 50);
    let attested = Some(origin(at(60, 2), 90));
    let reset = |previous, resume| LogStart::Reset(origin(previous, resume));
    for (slot, low_watermark, attested, wanted) in [
        (50, at(10, 0), None, LogStart::Resume),
        (20, at(60, 0), None, LogStart::Resume),
        // The slot is at the cursors, which prove that nothing is missing.
        (60, at(60, 0), None, reset(at(59, SEQ_LAST), 60)),
        (60, None, None, reset(at(59, SEQ_LAST), 60)),
        // The slot is past the cursors, within an attested range without entries.
        (80, at(60, 2), attested, reset(at(60, 2), 80)),
        (90, at(60, 2), attested, reset(at(60, 2), 90)),
        (60, at(60, 2), attested, reset(at(59, SEQ_LAST), 60)),
        // Another client has advanced the slot.
        (
            91,
            at(60, 2),
            attested,
            LogStart::Gap(Some(origin(at(60, 2), 60))),
        ),
        (
            80,
            at(60, 1),
            attested,
            LogStart::Gap(Some(origin(at(60, 1), 60))),
        ),
        (80, at(40, 3), None, LogStart::Gap(None)),
        (80, at(30, 3), None, LogStart::Gap(None)),
        (
            80,
            at(70, SEQ_LAST),
            None,
            LogStart::Gap(Some(origin(at(70, SEQ_LAST), 71))),
        ),
    ] {
        let start = log_start(tail, Lsn(slot), &positions(low_watermark, attested));
        assert_eq!(start, wanted, "{slot} {low_watermark:?} {attested:?}");
    }
}

#[test]
fn an_open_gap_is_declared_after_the_low_watermark() {
    let (tail, slot) = (origin(at(40, 3), 50), origin(at(79, SEQ_LAST), 80));
    let at_cursor = Some(origin(at(60, 1), 60));
    for (start, low_watermark, wanted) in [
        (LogStart::Resume, at(40, 3), None),
        (LogStart::Resume, None, None),
        (LogStart::Resume, at(60, 1), at_cursor),
        (LogStart::Reset(slot), at(60, 1), at_cursor),
        // No consumer is missing anything before the slot.
        (LogStart::Reset(slot), None, Some(slot)),
        (LogStart::ForcedAdvance(at_cursor), at(60, 1), at_cursor),
        (LogStart::Gap(None), at(40, 3), None),
    ] {
        let declared = at_open_gap(start, tail, low_watermark);
        assert_eq!(
            declared,
            LogStart::Gap(wanted),
            "{start:?} {low_watermark:?}"
        );
    }
}

#[test]
fn a_cursor_moved_back_before_the_slot_does_not_cause_a_gap() {
    let tail = origin(at(40, 3), 50);
    let attested = Some(origin(at(60, 2), 90));
    let reset = |previous, resume| LogStart::Reset(origin(previous, resume));
    let gap = LogStart::Gap(Some(origin(at(45, 0), 50)));
    for (slot, reached, attested, wanted) in [
        (60, at(60, 2), None, reset(at(59, SEQ_LAST), 60)),
        (61, at(60, 2), None, gap),
        // The attested range past the cursors had no entries.
        (90, at(60, 2), attested, reset(at(60, 2), 90)),
        (90, at(60, 1), attested, gap),
        (91, at(60, 2), attested, gap),
        (90, None, attested, gap),
    ] {
        let known = SlotPositions {
            reached,
            ..positions(at(45, 0), attested)
        };
        let start = log_start(tail, Lsn(slot), &known);
        assert_eq!(start, wanted, "{slot} {reached:?}");
    }
}

#[test]
fn a_gap_from_a_forced_advance_is_declared_and_does_not_halt() {
    let tail = origin(at(40, 3), 50);
    let start = |slot, low_watermark, forced_advance| {
        let known = SlotPositions {
            forced_advance: Some(Lsn(forced_advance)),
            ..positions(low_watermark, None)
        };
        log_start(tail, Lsn(slot), &known)
    };
    let low_watermark = at(45, 0);
    let before = Some(origin(low_watermark, 50));
    assert_eq!(
        start(70, low_watermark, 70),
        LogStart::ForcedAdvance(before)
    );
    assert_eq!(start(71, low_watermark, 70), LogStart::Gap(before));
    assert_eq!(start(50, low_watermark, 70), LogStart::Resume);
    let consumed = LogStart::Reset(origin(at(69, SEQ_LAST), 70));
    assert_eq!(start(70, at(80, 0), 70), consumed);
}

#[test]
fn a_forced_advance_never_passes_the_durable_lsn() {
    let mut confirmation = Confirmation::by_slot(Lsn(5), Lsn(0));
    let durable = origin(at(40, 3), 50);
    confirmation.force_advance(Lsn(45));
    assert_eq!(confirmation.advance(durable, at(20, 2)), Lsn(45));
    confirmation.force_advance(Lsn(90));
    assert_eq!(confirmation.advance(durable, at(20, 2)), Lsn(50));
    let mut confirmation = Confirmation::by_log(Lsn(5));
    confirmation.force_advance(Lsn(90));
    assert_eq!(confirmation.advance(durable, None), Lsn(50));
}

#[test]
fn only_a_source_never_captured_starts_without_a_previous_checkpoint() {
    let begins = LogStart::Reset(origin(None, 60));
    let reset = LogStart::Reset(origin(at(59, SEQ_LAST), 60));
    let (empty, tail) = (Origin::default(), origin(at(40, 3), 50));
    for (tail, low_watermark, attested, wanted) in [
        (empty, None, None, begins),
        (empty, at(0, 0), None, begins),
        (empty, at(0, 0), Some(origin(None, 60)), begins),
        (empty, None, Some(Origin::CAPTURED), reset),
        (tail, None, None, reset),
        (
            empty,
            at(40, 3),
            None,
            LogStart::Gap(Some(origin(at(40, 3), 40))),
        ),
    ] {
        let start = log_start(tail, Lsn(60), &positions(low_watermark, attested));
        assert_eq!(start, wanted, "{tail:?} {low_watermark:?} {attested:?}");
    }
}

#[test]
fn only_an_end_that_consumers_have_reached_extends_their_position() {
    let origin = |seq, resume_lsn| Origin {
        previous: Some(Checkpoint::new(Lsn(10), seq)),
        resume_lsn: Lsn(resume_lsn),
    };
    let start = origin(2, 10);
    assert_eq!(
        complete_until(start, [Origin::CAPTURED, origin(3, 30)]),
        Lsn(10)
    );
    assert_eq!(
        complete_until(start, [origin(2, 20), origin(3, 30)]),
        Lsn(20)
    );
}
