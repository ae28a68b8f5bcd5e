//! Tests that readers return every entry once and in order while a change log moves between nodes.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use pgcapture_actors::{
    log::{
        ChangeLog as _, LogError, LogHealth, LogReader, LogWriter, Start,
        memory::{MemoryLog, MemoryLogOptions},
        routed::{RouteState, RoutedLog, Site},
    },
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    lsn::Lsn,
};
use tokio::sync::watch;

use super::{
    apart::SplitLog,
    checks::{self, Log},
    rows::{append_all, checkpoints, collect, commit_lsn, commit_time, transaction},
};
use crate::support::wait::watch_for;

fn routed() -> Option<(Log, Harness)> {
    let written = memory();
    let harness = Harness::at(&written, 1, true);
    let read = Arc::<RoutedLog>::clone(&harness.routed);
    Some((Arc::new(SplitLog { written, read }), harness))
}

checks::contract!(contract, routed());

/// A routed log and the channel that sets its location.
struct Harness {
    routed: Arc<RoutedLog>,
    route: watch::Sender<RouteState>,
}

impl Harness {
    fn at(log: &Arc<MemoryLog>, epoch: u64, is_here: bool) -> Self {
        let (route, routes) = watch::channel(site(log, epoch, is_here));
        let keeper = spawn(TaskKind::Tool, "keeper", std::future::pending());
        Self {
            routed: RoutedLog::start("shop", routes, keeper, None),
            route,
        }
    }

    fn move_to(&self, log: &Arc<MemoryLog>, epoch: u64, is_here: bool) {
        self.route.send_replace(site(log, epoch, is_here));
    }

    fn make_unavailable(&self) {
        let reason = "no node runs the source".to_owned();
        self.route.send_replace(RouteState::Unavailable { reason });
    }
}

fn site(log: &Arc<MemoryLog>, epoch: u64, is_local: bool) -> RouteState {
    RouteState::At(Site {
        log: Arc::<MemoryLog>::clone(log),
        epoch: Epoch(epoch),
        is_local,
    })
}

fn memory() -> Arc<MemoryLog> {
    MemoryLog::new(MemoryLogOptions::default())
}

async fn writer(log: &Arc<MemoryLog>, epoch: u64) -> Box<dyn LogWriter> {
    log.open_writer(Epoch(epoch)).await.unwrap()
}

/// A log with the transactions `1..=count`, and its writer.
async fn filled(count: u64, epoch: u64) -> (Arc<MemoryLog>, Box<dyn LogWriter>) {
    let log = memory();
    let mut writer = writer(&log, epoch).await;
    append_all(&mut writer, 1..=count, 3).await;
    (log, writer)
}

async fn next(reader: &mut Box<dyn LogReader>, seen: &mut Vec<Checkpoint>) {
    collect(&reader.next().await.unwrap(), seen);
}

async fn read_until(reader: &mut Box<dyn LogReader>, seen: &mut Vec<Checkpoint>, count: usize) {
    while seen.len() < count {
        next(reader, seen).await;
    }
}

#[tokio::test]
async fn a_reader_resumes_on_the_new_owner_with_the_unread_entries() {
    let (first, _writer) = filled(3, 1).await;
    let harness = Harness::at(&first, 1, true);
    let mut reader = harness.routed.open_reader(Start::Earliest).await.unwrap();
    let mut seen = Vec::new();
    read_until(&mut reader, &mut seen, checkpoints(1..=3, 3).len()).await;
    // The new owner decodes again from the second transaction.
    let second = memory();
    let mut writer = writer(&second, 2).await;
    harness.move_to(&second, 2, false);
    append_all(&mut writer, 2..=3, 3).await;
    assert!(reader.next().now_or_never().is_none(), "nothing new");
    append_all(&mut writer, 4..=5, 3).await;
    read_until(&mut reader, &mut seen, checkpoints(1..=5, 3).len()).await;
    assert_eq!(seen, checkpoints(1..=5, 3));
    // Move the log back to this node.
    let third = memory();
    let mut writer = self::writer(&third, 3).await;
    harness.move_to(&third, 3, true);
    append_all(&mut writer, 5..=7, 3).await;
    read_until(&mut reader, &mut seen, checkpoints(1..=7, 3).len()).await;
    assert_eq!(seen, checkpoints(1..=7, 3));
}

#[tokio::test]
async fn a_move_in_the_middle_of_a_transaction_neither_repeats_nor_skips() {
    let whole = transaction(1, 9);
    let middle = Checkpoint::new(commit_lsn(1), 4);
    let (first, second) = (memory(), memory());
    // The first owner dies with half of the transaction durable.
    let mut half = pgcapture_engine::log::batch::BatchBuilder::default();
    for entry in whole.iter().map(Result::unwrap) {
        if entry.checkpoint <= middle {
            half.push(entry.checkpoint, entry.kind, entry.payload);
        }
    }
    let mut old = writer(&first, 1).await;
    old.append(half.finish(commit_lsn(1), commit_time(1)))
        .await
        .unwrap();
    let harness = Harness::at(&first, 1, false);
    let mut reader = harness.routed.open_reader(Start::Earliest).await.unwrap();
    let mut seen = Vec::new();
    next(&mut reader, &mut seen).await;
    assert_eq!(seen.last(), Some(&middle));
    let mut new = writer(&second, 2).await;
    new.append(whole).await.unwrap();
    new.flush().await.unwrap();
    harness.move_to(&second, 2, false);
    read_until(&mut reader, &mut seen, checkpoints([1], 9).len()).await;
    assert_eq!(seen, checkpoints([1], 9));
}

#[tokio::test(start_paused = true)]
async fn readers_wait_for_an_unavailable_log_and_its_health_reports_why() {
    let (first, _writer) = filled(2, 1).await;
    let harness = Harness::at(&first, 1, false);
    let mut reader = harness.routed.open_reader(Start::Latest).await.unwrap();
    harness.make_unavailable();
    let is_blocked = |health: &LogHealth| matches!(health, LogHealth::Blocked { .. });
    let blocked = watch_for(harness.routed.health(), is_blocked).await;
    assert!(format!("{blocked:?}").contains("PGC-L09: no node runs the source"));
    assert!(reader.next().now_or_never().is_none());
    let tail = *harness.routed.tail().borrow();
    assert_eq!(tail.last, first.extent().tail.last, "what is known stays");
    assert_eq!(harness.routed.extent().tail.last, tail.last);
    let (second, _writer) = filled(4, 2).await;
    harness.move_to(&second, 2, true);
    let mut seen = Vec::new();
    read_until(&mut reader, &mut seen, checkpoints(3..=4, 3).len()).await;
    assert_eq!(seen, checkpoints(3..=4, 3));
    let writable = |health: &LogHealth| *health == LogHealth::Writable;
    watch_for(harness.routed.health(), writable).await;
}

#[tokio::test(start_paused = true)]
async fn entries_up_to_the_reported_tail_are_read_before_the_reader_is_idle() {
    let (first, _writer) = filled(3, 1).await;
    let harness = Harness::at(&first, 1, false);
    harness.routed.ready(Duration::from_secs(1)).await.unwrap();
    let mut reader = harness
        .routed
        .open_reader(Start::After(Checkpoint::new(commit_lsn(1), 9)))
        .await
        .unwrap();
    let second = memory();
    let mut writer = writer(&second, 2).await;
    append_all(&mut writer, 1..=2, 3).await;
    harness.move_to(&second, 2, false);
    // Whichever location serves the entries, the reader must not return `None` before the third
    // transaction.
    let mut seen = Vec::new();
    let (read, ()) = tokio::join!(
        async {
            while let Some(batch) = reader.try_next().await.unwrap() {
                collect(&batch, &mut seen);
            }
            seen
        },
        async {
            tokio::task::yield_now().await;
            append_all(&mut writer, [3], 3).await;
        }
    );
    assert_eq!(read, checkpoints(2..=3, 3));
    let reported = harness.routed.tail().borrow().last;
    assert_eq!(
        reported,
        first.extent().tail.last,
        "the end never goes back"
    );
}

#[tokio::test(start_paused = true)]
async fn a_removed_error_reports_the_earliest_entry() {
    let (first, _writer) = filled(2, 1).await;
    let harness = Harness::at(&first, 1, false);
    let mut reader = harness.routed.open_reader(Start::Earliest).await.unwrap();
    let mut seen = Vec::new();
    read_until(&mut reader, &mut seen, checkpoints(1..=2, 3).len()).await;
    let (second, mut writer) = filled(6, 2).await;
    second.retain(2);
    // The new agent has not opened the log yet, so removals from an earlier epoch must not produce
    // an error.
    harness.move_to(&second, 3, false);
    assert!(reader.next().now_or_never().is_none());
    drop(second.open_writer(Epoch(3)).await.unwrap());
    let earliest = Checkpoint::new(commit_lsn(5), 0);
    match reader.next().await {
        Err(LogError::Removed {
            earliest: reported, ..
        }) => assert_eq!(reported, earliest),
        other => panic!("{other:?}"),
    }
    assert!(writer.flush().await.is_err(), "it was fenced");
    // A reader that starts right before the earliest entry misses nothing.
    let before = pgcapture_engine::delivery::ledger::before(earliest);
    let mut reader = harness
        .routed
        .open_reader(Start::After(before))
        .await
        .unwrap();
    let mut seen = Vec::new();
    read_until(&mut reader, &mut seen, checkpoints(5..=6, 3).len()).await;
    assert_eq!(seen, checkpoints(5..=6, 3));
}

#[tokio::test(start_paused = true)]
async fn a_reader_reconnects_when_a_closed_log_is_reopened() {
    let (first, _writer) = filled(2, 1).await;
    let harness = Harness::at(&first, 1, true);
    let mut reader = harness.routed.open_reader(Start::Latest).await.unwrap();
    first.fail("reset");
    let (second, _writer) = filled(3, 1).await;
    let (batch, ()) = tokio::join!(reader.next(), async {
        tokio::task::yield_now().await;
        harness.move_to(&second, 1, true);
    });
    let mut seen = Vec::new();
    collect(&batch.unwrap(), &mut seen);
    assert_eq!(seen, checkpoints([3], 3));
}

#[tokio::test(start_paused = true)]
async fn a_source_that_was_removed_ends_its_readers() {
    let (first, _writer) = filled(1, 1).await;
    let harness = Harness::at(&first, 1, true);
    let mut reader = harness.routed.open_reader(Start::Latest).await.unwrap();
    harness.route.send_replace(RouteState::Removed);
    let ended = reader.next().await;
    assert!(matches!(ended, Err(LogError::Closed { .. })), "{ended:?}");
    let mut health = harness.routed.health();
    let failed = health.wait_for(|health| matches!(health, LogHealth::Failed { .. }));
    drop(failed.await.unwrap());
    let rejected = harness.routed.open_writer(Epoch(1)).await;
    assert!(matches!(rejected, Err(LogError::Closed { .. })));
    // A later source with the same name is a different source.
    let other = memory();
    let mut writer = writer(&other, 1).await;
    append_all(&mut writer, [1], 0).await;
    harness.move_to(&other, 1, true);
    harness.routed.ready(Duration::from_secs(1)).await.unwrap();
    assert_eq!(*harness.routed.tail().borrow(), other.extent().tail);
}

#[tokio::test]
async fn progress_requests_follow_the_log_when_it_moves() {
    let (first, _writer) = filled(1, 1).await;
    let harness = Harness::at(&first, 1, true);
    harness.routed.request_progress(Lsn(500));
    watch_for(first.requested_progress().unwrap(), |at| *at == Lsn(500)).await;
    let (second, _writer) = filled(1, 2).await;
    harness.move_to(&second, 2, false);
    watch_for(second.requested_progress().unwrap(), |at| *at == Lsn(500)).await;
}

#[tokio::test(start_paused = true)]
async fn a_log_that_was_never_available_reports_why() {
    let log = memory();
    let harness = Harness::at(&log, 1, true);
    harness.make_unavailable();
    let reason = harness.routed.ready(Duration::from_secs(1)).await;
    assert_eq!(reason, Err("no node runs the source".to_owned()));
    harness.move_to(&log, 1, true);
    harness.routed.ready(Duration::from_secs(1)).await.unwrap();
}
