//! Dump ranges that the leader's controller assigns to sessions on another node. The rows come from
//! the node named in the ticket.

mod harness;
mod lost_responses;
mod wire_compat;
use std::{sync::Arc, time::Duration};

use harness::{Leader, batch, id, member, member_knowing, member_with, pull};
use pgcapture_actors::dump::{
    Delivered, DumpError, GiveUpReason, OpenedRange, RangeRetryPolicy, RangeSource as _,
    RangeTicket, RowEvent,
    scripted::{RangeOutcome, script},
};
use pgcapture_engine::{
    cluster::{Dump, DumpOptions, DumpState, State},
    dump::DumpId,
    lsn::{Lsn, PgTime},
};
use pgcapture_harness::Port;
use pgcapture_node::{peer_log::credit::READ_WINDOW_BYTES, peer_ranges::PeerRanges};
use tokio::sync::{mpsc, watch};

use crate::wait::with_timeout;

/// Returns a leader with one scheduled range, and a member of its cluster.
async fn leader_and_member() -> (watch::Sender<Option<String>>, Leader, PeerRanges) {
    let (leading, _) = watch::channel(None);
    let mut leader = Leader::start(&leading).await;
    leading.send_replace(Some(leader.address.to_string()));
    let ranges = member(&leading, "b:1");
    leader.schedule();
    (leading, leader, ranges)
}

#[tokio::test]
async fn a_remote_range_is_pulled_opened_delivered_and_finished() {
    let (leading, _) = watch::channel(None);
    let mut leader = Leader::start(&leading).await;
    leader.schedule();
    let ranges = member(&leading, "b:1");
    assert_eq!(
        ranges.pull(&id()).await.unwrap(),
        None,
        "there is no leader"
    );
    leading.send_replace(Some(leader.address.to_string()));
    let ticket = pull(&ranges).await;
    let (mut range, rows) = leader.opens(&ranges, &ticket, Lsn(11)).await;
    assert_eq!(range.at, Lsn(30));
    rows.send(batch(5)).await.unwrap();
    match with_timeout("rows", range.rows.recv()).await {
        Some(RowEvent::Rows(batch)) => {
            assert_eq!(
                (&batch.bytes[..], &batch.rows[..]),
                (&[7; 5][..], &[(0, 5)][..])
            );
        }
        other => panic!("{other:?}"),
    }
    rows.send(RowEvent::End).await.unwrap();
    assert!(matches!(
        with_timeout("the end", range.rows.recv()).await,
        Some(RowEvent::End)
    ));
    let delivered = Delivered {
        row_count: 1,
        bytes: 5,
    };
    assert!(matches!(leader.ended().await, RangeOutcome::Read(_)));
    ranges.finish(ticket.clone(), delivered).await.unwrap();
    assert!(
        matches!(leader.ended().await, RangeOutcome::Finished(_, reported) if reported == delivered)
    );
    let again = ranges.finish(ticket, delivered).await.unwrap_err();
    assert!(again.message.contains("has already ended"), "{again}");
}

#[tokio::test]
async fn failures_and_give_up_reasons_are_forwarded_unchanged() {
    let (_leading, mut leader, ranges) = leader_and_member().await;
    let ticket = pull(&ranges).await;
    let refusing = async {
        let opening = with_timeout("opening", leader.script.opening())
            .await
            .unwrap();
        opening.fail("no such replica");
    };
    let (rejected, ()) = tokio::join!(ranges.open(&ticket, Lsn(1)), refusing);
    let rejected = rejected.unwrap_err();
    assert!(rejected.message.contains("no such replica"), "{rejected}");
    ranges
        .give_up(ticket, GiveUpReason::Requeued("busy".to_owned()))
        .await;
    match leader.ended().await {
        RangeOutcome::GivenUp(_, GiveUpReason::Requeued(why)) => assert_eq!(why, "busy"),
        other
        @ (RangeOutcome::Finished(..) | RangeOutcome::GivenUp(..) | RangeOutcome::Read(_)) => {
            panic!("{other:?}")
        }
    }
}

#[tokio::test]
async fn a_leader_failure_ends_the_row_stream_and_the_next_leader_serves_ranges() {
    let (leading, _) = watch::channel(None);
    let mut first = Leader::start(&leading).await;
    let mut second = Leader::start(&leading).await;
    leading.send_replace(Some(first.address.to_string()));
    let ranges = member(&leading, "b:1");
    first.schedule();
    let ticket = pull(&ranges).await;
    let (mut range, rows) = first.opens(&ranges, &ticket, Lsn(1)).await;
    rows.send(batch(5)).await.unwrap();
    assert!(with_timeout("rows", range.rows.recv()).await.is_some());
    first.stop.cancel();
    let last = with_timeout("the end of the rows", range.rows.recv()).await;
    let is_broken = matches!(last, None | Some(RowEvent::Failed(_)));
    assert!(
        is_broken,
        "the range must not be reported as complete: {last:?}"
    );
    leading.send_replace(Some(second.address.to_string()));
    second.schedule();
    // The same range number on another controller is a different range.
    let other = pull(&ranges).await;
    assert_ne!(other.number, ticket.number);
    let rejected = ranges.finish(ticket.clone(), Delivered::default()).await;
    rejected.unwrap_err();
    ranges
        .give_up(
            ticket,
            GiveUpReason::Failed(pgcapture_node::peer_ranges::wire::unavailable("gone")),
        )
        .await;
    ranges.finish(other, Delivered::default()).await.unwrap();
    assert!(matches!(second.ended().await, RangeOutcome::Finished(..)));
    assert!(
        matches!(
            first.ended().await,
            RangeOutcome::GivenUp(_, GiveUpReason::Disconnected)
        ),
        "a disconnected member's range is given up"
    );
}

#[tokio::test]
async fn a_disconnected_node_gives_up_its_ranges() {
    let (_leading, mut leader, ranges) = leader_and_member().await;
    pull(&ranges).await;
    drop(ranges);
    let ended = leader.ended().await;
    assert!(
        matches!(ended, RangeOutcome::GivenUp(_, GiveUpReason::Disconnected)),
        "{ended:?}"
    );
}

#[tokio::test]
async fn a_stalled_consumer_applies_backpressure_to_the_reader() {
    let (_leading, mut leader, ranges) = leader_and_member().await;
    let ticket = pull(&ranges).await;
    let (mut range, rows) = leader.opens(&ranges, &ticket, Lsn(1)).await;
    let length = 256 << 10;
    let (mut sent, most) = (0, usize::try_from(READ_WINDOW_BYTES).unwrap() / length + 16);
    // If the channel has no capacity for a second, the reader is blocked.
    while let Ok(sending) = tokio::time::timeout(Duration::from_secs(1), rows.reserve()).await {
        sending.unwrap().send(batch(length));
        sent += 1;
        assert!(sent <= most, "{sent} batches are in flight");
    }
    let finish = async {
        rows.send(RowEvent::End).await.unwrap();
    };
    let read = async {
        let mut count = 0;
        while let Some(RowEvent::Rows(_)) = with_timeout("rows", range.rows.recv()).await {
            count += 1;
        }
        count
    };
    let (count, ()) = tokio::join!(read, finish);
    assert_eq!(count, sent, "every row is delivered");
}

#[tokio::test]
async fn the_leader_uses_its_local_controller() {
    let (leading, _) = watch::channel(Some("b:1".to_owned()));
    let mut own = script();
    let ranges = member_with(&leading, "b:1", &own.ranges);
    own.schedule(&id());
    let ticket = pull(&ranges).await;
    ranges.finish(ticket, Delivered::default()).await.unwrap();
    let ended = with_timeout("the end", own.ended()).await;
    assert!(matches!(ended, Some(RangeOutcome::Finished(..))));
    // A node that is not the leader accepts no members.
    let leader = Leader::start(&leading).await;
    let (wrong, _) = watch::channel(Some(leader.address.to_string()));
    let other_member = member(&wrong, "c:1");
    assert_eq!(other_member.pull(&id()).await.unwrap(), None);
}

#[tokio::test]
async fn a_former_leader_gives_up_ranges_that_are_acknowledged_too_late() {
    let (leading, _) = watch::channel(Some("b:1".to_owned()));
    let mut own = script();
    let ranges = member_with(&leading, "b:1", &own.ranges);
    own.schedule(&id());
    let ticket = pull(&ranges).await;
    let opened = async {
        let opening = with_timeout("opening", own.opening()).await;
        opening.unwrap().at(Lsn(30))
    };
    let (range, _rows) = tokio::join!(ranges.open(&ticket, Lsn(11)), opened);
    leading.send_replace(None);
    let last = with_timeout("the end of the rows", range.unwrap().rows.recv()).await;
    assert!(last.is_none(), "{last:?}");
    let late = ranges.finish(ticket, Delivered::default()).await;
    late.unwrap_err();
    let ended = with_timeout("the end", own.ended()).await;
    let is_free = matches!(
        ended,
        Some(RangeOutcome::GivenUp(_, GiveUpReason::Disconnected))
    );
    assert!(
        is_free,
        "the range is reassigned once this node leads again: {ended:?}"
    );
}

#[tokio::test]
async fn rows_come_straight_from_the_node_that_reads() {
    let (leading, mut leader, mut worker) = leader_and_worker().await;
    let ranges = member(&leading, "b:1");
    leader.schedule_on(&worker);
    let ticket = pull(&ranges).await;
    let (range, rows) = tokio::join!(ranges.open(&ticket, Lsn(11)), worker.open(30));
    let mut range = range.unwrap();
    assert_eq!(range.at, Lsn(30));
    rows.send(batch(5)).await.unwrap();
    rows.send(RowEvent::End).await.unwrap();
    let first = with_timeout("rows", range.rows.recv()).await;
    assert!(matches!(first, Some(RowEvent::Rows(_))), "{first:?}");
    assert!(
        matches!(leader.ended().await, RangeOutcome::Read(_)),
        "the leader is notified of the outcome"
    );
    let last = with_timeout("the end", range.rows.recv()).await;
    assert!(matches!(last, Some(RowEvent::End)), "{last:?}");
    ranges.finish(ticket, Delivered::default()).await.unwrap();
    assert!(matches!(leader.ended().await, RangeOutcome::Finished(..)));
}

/// Returns a leader and a second node that reads the rows.
async fn leader_and_worker() -> (watch::Sender<Option<String>>, Leader, Leader) {
    let (leading, _) = watch::channel(None);
    let leader = Leader::start(&leading).await;
    let worker = Leader::start(&leading).await;
    leading.send_replace(Some(leader.address.to_string()));
    (leading, leader, worker)
}

/// Has the worker read a range until its first rows arrive.
async fn read_at(
    leader: &mut Leader,
    worker: &mut Leader,
    ranges: &PeerRanges,
) -> (RangeTicket, OpenedRange, mpsc::Sender<RowEvent>) {
    leader.schedule_on(worker);
    let ticket = pull(ranges).await;
    let (range, rows) = tokio::join!(ranges.open(&ticket, Lsn(11)), worker.open(30));
    let mut range = range.unwrap();
    rows.send(batch(5)).await.unwrap();
    assert!(with_timeout("rows", range.rows.recv()).await.is_some());
    (ticket, range, rows)
}

/// Checks the error for a range whose reading node has failed.
fn assert_lost(error: &DumpError) {
    let reported = (error.error_code.code, error.retry_policy);
    assert_eq!(
        reported,
        ("PGC-E18", RangeRetryPolicy::OtherNode),
        "{error}"
    );
}

#[tokio::test]
async fn a_reading_node_failure_is_attributed_to_the_node_not_the_range() {
    let (leading, mut leader, mut worker) = leader_and_worker().await;
    let ranges = member(&leading, "b:1");
    let (ticket, mut range, _rows) = read_at(&mut leader, &mut worker, &ranges).await;
    worker.stop.cancel();
    match with_timeout("the end", range.rows.recv()).await {
        Some(RowEvent::Failed(error)) => assert_lost(&error),
        other => panic!("{other:?}"),
    }
    ranges.give_up(ticket, GiveUpReason::Disconnected).await;
    assert!(matches!(leader.ended().await, RangeOutcome::GivenUp(..)));
    // Nothing listens at the worker's address.
    let unused_port = Port::reserve().unwrap();
    leader
        .script
        .schedule_on(&id(), "w", &unused_port.address());
    let ticket = pull(&ranges).await;
    let rejected = with_timeout("a response", ranges.open(&ticket, Lsn(11))).await;
    assert_lost(&rejected.unwrap_err());
}

#[tokio::test]
async fn rows_of_an_old_leaders_ticket_end_with_its_leadership() {
    let (leading, mut leader, mut worker) = leader_and_worker().await;
    let ranges = member(&leading, "b:1");
    let (ticket, mut range, rows) = read_at(&mut leader, &mut worker, &ranges).await;
    leading.send_replace(None);
    let last = with_timeout("the end of the rows", range.rows.recv()).await;
    assert!(
        last.is_none(),
        "the range must not be reported as complete: {last:?}"
    );
    let late = ranges.finish(ticket, Delivered::default()).await;
    late.unwrap_err();
    with_timeout("the reading", rows.closed()).await;
}

#[tokio::test]
async fn a_new_dump_is_pulled_once_it_reaches_the_local_cluster_state() {
    let (leading, _) = watch::channel(None);
    let mut leader = Leader::start(&leading).await;
    leading.send_replace(Some(leader.address.to_string()));
    let (state_sender, state) = watch::channel(Arc::new(State::default()));
    let ranges = member_knowing(&leading, "b:1", &script().ranges, Some(state));
    leader.schedule();
    let mut changes = ranges.changes();
    with_timeout("the membership", changes.changed())
        .await
        .unwrap();
    assert_eq!(ranges.pull(&id()).await.unwrap(), None, "no dump is known");
    let dump = Dump {
        id: DumpId(1),
        uri: "shop/x".to_owned(),
        stream: id().stream,
        consumer: id().consumer,
        source: "shop".to_owned(),
        options: DumpOptions::default(),
        created_at: PgTime(1),
        ended_at: None,
        state: DumpState::Active,
        tables: Vec::new(),
    };
    changes.borrow_and_update();
    state_sender.send_modify(|state| {
        Arc::make_mut(state).dumps.insert(DumpId(1), Arc::new(dump));
    });
    with_timeout("a wake-up", changes.changed()).await.unwrap();
    pull(&ranges).await;
}
