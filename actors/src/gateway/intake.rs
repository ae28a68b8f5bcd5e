//! Range intake: a task that fetches dump ranges for one subscription and reports how they ended.
//! It runs while the subscription has a session.
//!
//! The task pulls due ranges from the [`RangeSource`], opens each at the position that the splice
//! requests, and passes the reader to the session that delivers the range. A completed range is
//! reported as finished once the cursors are durable. Any other range is given up. The task ends
//! when the last session has left and every range has been returned. It never handles rows.
//!
//! # Invariants
//!
//! - Every pulled range is either finished or given up, exactly once.
//! - A range is finished only after the cursors, as of the acknowledgement of its last row, are
//!   durable.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use pgcapture_engine::{
    codes::{dump, gateway as codes},
    delivery::splice::{RANGES_HELD_MAX, RangeEnd, RangeNumber, RowsSent, open_max},
    lsn::Lsn,
};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    delivery::{Delivery, RangeOrigin},
    hub::Hub,
    subscription::{SharedSubscription, State},
};
use crate::{
    cursors::CURSOR_SAVE_INTERVAL,
    dump::{
        Delivered, DumpError, GiveUpReason, OpenedRange, RangeRetryPolicy, RangeSource, RangeTicket,
    },
};

/// No range is pulled for a consumer that lags by more than this many bytes of WAL. The range would
/// have to wait for the earlier changes, while its reader holds a snapshot on the dump source.
const RANGE_LAG_MAX: u64 = 64 << 20;

/// Interval for checking whether the consumer has caught up.
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval for checking whether there is memory for another range.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Back-off after a failed pull, which means that the range source is unavailable.
const PULL_RETRY: Duration = Duration::from_secs(1);

type Pulling = BoxFuture<'static, Result<Option<RangeTicket>, DumpError>>;
type Opening = BoxFuture<'static, (RangeNumber, Option<Opened>)>;
type Opened = Result<(Lsn, Delivery), DumpError>;

/// Tracks one subscription's ranges on behalf of the range source.
struct Intake {
    subscription: Arc<SharedSubscription>,
    hub: Arc<Hub>,
    source: Arc<dyn RangeSource>,
    changes: watch::Receiver<u64>,
    /// A range may be available that the pull in progress, if any, does not see.
    is_due: bool,
    /// No range is pulled before this time.
    pause_until: Option<Duration>,
    pulling: Option<Pulling>,
    opening: FuturesUnordered<Opening>,
    /// Pulled ranges that have not ended, each with the guard that cancels its read.
    tickets: BTreeMap<RangeNumber, (RangeTicket, DropGuard)>,
    reporting: FuturesUnordered<BoxFuture<'static, ()>>,
    is_over: bool,
}

/// The body of the intake task. Runs until the last session has left.
pub(super) async fn run(subscription: Arc<SharedSubscription>, hub: Arc<Hub>) {
    let source = hub.ranges.for_subscription(&subscription.id);
    let source = source.unwrap_or_else(|| Arc::clone(&hub.ranges));
    let mut intake = Intake {
        changes: source.changes(),
        source,
        subscription,
        hub,
        is_due: true,
        pause_until: None,
        pulling: None,
        opening: FuturesUnordered::new(),
        tickets: BTreeMap::new(),
        reporting: FuturesUnordered::new(),
        is_over: false,
    };
    loop {
        intake.report_ended();
        if intake.is_over() {
            return;
        }
        intake.pull();
        intake.step().await;
    }
}

impl Drop for Intake {
    /// Gives up all ranges after a panic, so that none remains to block changes.
    fn drop(&mut self) {
        let now = self.hub.now();
        if !self.is_over {
            self.subscription.with(|state| {
                state.has_intake = false;
                state.tracker.abandon_all(now);
                state.take_ended();
            });
        }
    }
}

impl Intake {
    /// Waits for the next event and handles it.
    async fn step(&mut self) {
        let deadline = self
            .subscription
            .with(|state| state.tracker.ranges().next_deadline());
        let due = deadline.into_iter().chain(self.pause_until).min();
        tokio::select! {
            biased;
            () = self.subscription.intake_wake.notified() => {}
            Some(()) = self.reporting.next() => {}
            Some((number, opened)) = self.opening.next() => self.opened(number, opened),
            pulled = wait_for(&mut self.pulling) => {
                self.pulling = None;
                self.pulled(pulled).await;
            }
            changed = self.changes.changed() => match changed {
                Ok(()) => self.is_due = true,
                // No more ranges will arrive. Wait for the current ones to end.
                Err(_) => self.subscription.intake_wake.notified().await,
            },
            () = self.hub.sleep_until(due) => self.time_passed(),
        }
    }

    fn time_passed(&mut self) {
        let now = self.hub.now();
        self.pause_until = self.pause_until.filter(|until| *until > now);
        self.subscription
            .with(|state| state.tracker.abandon_overdue(now));
    }

    /// Returns whether all sessions have left and all ranges have been returned.
    fn is_over(&mut self) -> bool {
        let is_idle =
            self.tickets.is_empty() && self.pulling.is_none() && self.reporting.is_empty();
        self.is_over = is_idle
            && self.subscription.with(|state| {
                state.has_intake = state.tracker.is_open();
                !state.has_intake
            });
        self.is_over
    }

    /// Starts a pull if a range may be available and there is capacity for it.
    fn pull(&mut self) {
        let now = self.hub.now();
        let is_paused = self.pause_until.is_some_and(|until| until > now);
        if !self.is_due || is_paused || self.pulling.is_some() || self.hub.is_draining() {
            return;
        }
        let (open, all) = self
            .subscription
            .with(|state| state.tracker.ranges().counts());
        if open >= self.open_max() || all >= RANGES_HELD_MAX {
            return;
        }
        let Some(lag) = self.subscription.lag() else {
            return;
        };
        if lag > RANGE_LAG_MAX {
            self.pause_until = Some(now + LAG_POLL_INTERVAL);
            return;
        }
        let memory = &self.hub.limits.memory;
        if memory.is_exhausted() || !memory.large_rows().has_room_for_range() {
            self.pause_until = Some(now + MEMORY_POLL_INTERVAL);
            return;
        }
        // Clear the flag before pulling, because this pull may miss any later notification.
        self.is_due = false;
        let source = Arc::clone(&self.source);
        let id = self.subscription.id.clone();
        self.pulling = Some(Box::pin(async move { source.pull(&id).await }));
    }

    /// Returns the maximum number of open ranges. One is delivered while the others are opened and
    /// read ahead.
    fn open_max(&self) -> usize {
        let tickets = self.tickets.values();
        let wanted: BTreeMap<_, _> = tickets
            .map(|(ticket, _)| (ticket.dump, ticket.parallel))
            .collect();
        open_max(wanted.into_values())
    }

    async fn pulled(&mut self, pulled: Result<Option<RangeTicket>, DumpError>) {
        match pulled {
            Ok(Some(ticket)) => {
                self.is_due = true;
                self.begin(ticket).await;
            }
            Ok(None) => {}
            Err(error) => {
                self.is_due = true;
                let code = error.error_code.code;
                tracing::warn!(code, %error, "cannot fetch dump ranges; retrying");
                self.pause_until = Some(self.hub.now() + PULL_RETRY);
            }
        }
    }

    /// Determines the minimum snapshot position for a range, and opens the range at or after that
    /// position.
    async fn begin(&mut self, ticket: RangeTicket) {
        let subscription = Arc::clone(&self.subscription);
        if ticket.needs_updates && subscription.with(|state| state.tracker.misses_updates()) {
            let error = updates_left_out(&ticket);
            return self.give_up(ticket, GiveUpReason::Failed(error));
        }
        // Make any session that is waiting for the change log release the feed.
        subscription.with(|state| state.tracker.halt(true));
        let feed = subscription.feed.lock().await;
        let now = self.hub.now();
        let started = subscription.with(|state| {
            state.tracker.halt(false);
            if self.hub.is_draining() {
                return None;
            }
            state.tracker.request(now)
        });
        drop(feed);
        let Some((number, at_least)) = started else {
            return self.give_up(ticket, GiveUpReason::Disconnected);
        };
        let source = Arc::clone(&self.source);
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        self.tickets.insert(number, (ticket.clone(), guard));
        self.opening.push(Box::pin(async move {
            let opened = stop
                .run_until_cancelled(source.open(&ticket, at_least))
                .await;
            let delivery = |OpenedRange { at, rows }| {
                let (dump, table) = (ticket.dump, ticket.heap.label);
                let origin = RangeOrigin { dump, table, at };
                (at, Delivery::new(number, origin, rows, stop))
            };
            (number, opened.map(|opened| opened.map(delivery)))
        }));
    }

    fn opened(&mut self, number: RangeNumber, opened: Option<Opened>) {
        let Some(opened) = opened.filter(|_| self.tickets.contains_key(&number)) else {
            return;
        };
        let now = self.hub.now();
        self.subscription.with(|state| match opened {
            Ok((at, rows)) => {
                if state.tracker.opened(number, at, now) {
                    state.rows.insert(number, rows);
                }
            }
            Err(error) => state.failed(number, error, now),
        });
    }

    /// Reports the ranges that have ended.
    fn report_ended(&mut self) {
        let ended = self.subscription.with(State::take_ended);
        for (number, end, error) in ended {
            let Some((ticket, _)) = self.tickets.remove(&number) else {
                continue;
            };
            let reason = match end {
                RangeEnd::Finished(rows) => {
                    let (subscription, hub) =
                        (Arc::clone(&self.subscription), Arc::clone(&self.hub));
                    let finishing =
                        finish(subscription, hub, Arc::clone(&self.source), ticket, rows);
                    self.reporting.push(Box::pin(finishing));
                    continue;
                }
                RangeEnd::Disconnected => GiveUpReason::Disconnected,
                RangeEnd::Requeued(reason) => GiveUpReason::Requeued(reason),
                RangeEnd::Rewound => GiveUpReason::Requeued(
                    "an older change is being redelivered, and the dump rows must follow it"
                        .to_owned(),
                ),
                RangeEnd::Stalled => GiveUpReason::Stalled,
                RangeEnd::TooOld => GiveUpReason::TooOld,
                RangeEnd::Failed => GiveUpReason::Failed(error.unwrap_or_else(unknown)),
            };
            self.subscription.meters.given_up(&reason);
            tracing::info!(
                dump = %ticket.dump, table = %ticket.heap.name, extent = %ticket.extent, ?reason,
                "dump range aborted; it will be read again"
            );
            self.give_up(ticket, reason);
        }
    }

    fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        let source = Arc::clone(&self.source);
        let given_up = async move { source.give_up(ticket, reason).await };
        self.reporting.push(Box::pin(given_up));
    }
}

/// Saves the cursors durably, then reports the range as finished.
async fn finish(
    subscription: Arc<SharedSubscription>,
    hub: Arc<Hub>,
    source: Arc<dyn RangeSource>,
    ticket: RangeTicket,
    rows: RowsSent,
) {
    while let Err(error) = hub.save_cursors().await {
        tracing::error!(%error, "cannot finish a dump range until committed positions are saved");
        if !subscription.with(|state| state.tracker.is_open()) {
            source.give_up(ticket, GiveUpReason::Disconnected).await;
            return;
        }
        tokio::time::sleep(CURSOR_SAVE_INTERVAL).await;
    }
    if subscription.check_owned().is_err() {
        // The acknowledgements were not committed. Another node delivers the changes and rows
        // again.
        source.give_up(ticket, GiveUpReason::Disconnected).await;
        return;
    }
    let delivered = Delivered {
        row_count: rows.row_count,
        bytes: rows.bytes,
    };
    let dump = ticket.dump;
    if let Err(error) = source.finish(ticket, delivered).await {
        let code = error.error_code.code;
        tracing::warn!(code, %error, %dump, "cannot record a finished dump range; it may be read again");
    }
}

fn updates_left_out(ticket: &RangeTicket) -> DumpError {
    DumpError {
        error_code: &dump::UPDATES_FILTERED,
        message: format!(
            "a consumer filters out updates: rows of {} that move during the dump would be missing",
            ticket.heap.name
        ),
        retry_policy: RangeRetryPolicy::Fail,
    }
}

fn unknown() -> DumpError {
    DumpError {
        error_code: &codes::ROWS_LOST,
        message: "a range failed for an unknown reason".to_owned(),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

async fn wait_for<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
