//! A session's membership in a subscription: joining, fetching messages for the consumer, and
//! leaving.
//!
//! The subscription decides what to deliver next. This module fetches it from the change log or
//! from a range's reader. Dropping a membership releases everything that the session held.

use std::{future::pending, sync::Arc, time::Duration};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{
        capture_options::CaptureOptions,
        filter::Filter,
        ledger::{Ack, Capacity, Cursor, SessionId, SessionLimits, UnknownCheckpoint},
        splice::{RangeNumber, STALL_MAX},
        subscription::{Next, Subscription},
    },
    lsn::PgTime,
};
use tokio::time::Instant;

use super::{
    delivery::Delivery,
    error::CaptureError,
    feed::{Feed, FeedItem, NO_LIMIT, end_of, find_position},
    flow::Flow,
    hub::Hub,
    intake,
    presence::Connected,
    subscription::SharedSubscription,
    writer::Rows,
};
use crate::{
    log::LogError,
    supervise::{TaskKind, spawn},
};

/// How often a session reports that it is waiting for a range's reader.
const READER_WAIT_INTERVAL: Duration = Duration::from_secs(STALL_MAX.as_secs() / 3);

/// A session's membership in its subscription. Dropping it releases everything that the session
/// held.
#[derive(Debug)]
pub(super) struct Membership {
    pub(super) subscription: Arc<SharedSubscription>,
    pub(super) hub: Arc<Hub>,
    session: SessionId,
    /// If set, the limit on unacknowledged bytes that applies instead of the session's share of the node's memory.
    pub(super) window_bytes: Option<usize>,
    _connected: Connected,
}

/// A session's state for pulling messages.
pub(super) struct Puller {
    pub(super) filter: Filter,
    /// The range that is being sent to the session.
    pub(super) delivery: Option<Delivery>,
}

/// The result of one pull.
pub(super) struct Pulled {
    pub(super) rows: Rows,
    /// Commit time of the newest transaction in `rows`. Zero if unknown, or for a redelivery.
    pub(super) commit_time: PgTime,
}

impl Membership {
    /// Adds a session to a subscription. The first session loads the subscription into memory.
    pub(super) async fn join(
        subscription: &Arc<SharedSubscription>,
        hub: &Arc<Hub>,
        options: &CaptureOptions,
        terms: SessionLimits,
    ) -> Result<Self, CaptureError> {
        let timeout = hub.limits.open_timeout;
        let mut deadline = OpenDeadline {
            at: Instant::now() + timeout,
            timeout,
        };
        // Other sessions may be waiting for the same change log. Include the lock in the deadline,
        // so that their timeouts do not add up.
        let opening = async { Ok(subscription.opening.lock().await) };
        let _opening = with_deadline(deadline, opening).await?;
        with_deadline(deadline, until_admitted(subscription, terms)).await?;
        if let Some(membership) = Self::enter(subscription, hub, options, terms, None)? {
            return Ok(membership);
        }
        // While we hold `opening`, no other session can open the subscription, and it has none that could leave.
        let known = subscription.with(|state| state.tracker.closed_cursor().cloned());
        let mut cursor = match known {
            Some(cursor) => cursor,
            None => load(subscription, hub, options, &mut deadline).await?,
        };
        let lease = with_deadline(deadline, hub.resolver.lease(&subscription.id)).await?;
        let handed_over = lease.as_ref().and_then(|lease| lease.handed_over.as_ref());
        if let Some(later) = handed_over.filter(|other| other.low_watermark > cursor.low_watermark)
        {
            cursor = later.clone();
            subscription.with(|state| state.tracker.move_to(cursor.clone(), false));
            hub.save_soon();
        }
        let log = subscription.log();
        let feed = Feed::open(Arc::clone(&log), &cursor, &hub.limits.memory);
        let mut feed = with_deadline(deadline, feed).await?;
        feed.lease = lease;
        let (end, _) = end_of(&log);
        *subscription.feed.lock().await = Some(feed);
        let entered = Self::enter(subscription, hub, options, terms, Some((cursor, end)))?;
        // `None` should be impossible: the ledger is dropped only when the last session leaves, and
        // none had joined yet.
        entered.ok_or(CaptureError::Failed)
    }

    /// Adds a session to a subscription that is in memory or has just been opened. `opened` holds
    /// the cursor that it was opened at and the end of the change log. Returns `None` if the
    /// subscription must be opened first.
    fn enter(
        subscription: &Arc<SharedSubscription>,
        hub: &Arc<Hub>,
        options: &CaptureOptions,
        terms: SessionLimits,
        opened: Option<(Cursor, Checkpoint)>,
    ) -> Result<Option<Self>, CaptureError> {
        let joined = subscription.with(|state| {
            state.check_owned()?;
            if let Some((cursor, end)) = opened {
                state.tracker.open(cursor, options.mode, end);
            }
            let joined = state.tracker.join(options, terms)?;
            if joined.is_some() && hub.has_ranges && !state.has_intake {
                state.has_intake = true;
                let intake = intake::run(Arc::clone(subscription), Arc::clone(hub));
                let name = &subscription.id.consumer;
                state.intake = Some(spawn(TaskKind::RangeIntake, name, intake));
            }
            Ok::<_, CaptureError>(joined)
        })?;
        Ok(joined.map(|session| Self {
            subscription: Arc::clone(subscription),
            hub: Arc::clone(hub),
            session,
            window_bytes: None,
            _connected: hub.presence.connect(&subscription.id, options.with_gaps),
        }))
    }

    /// Returns the session's next messages, up to the limit that `flow` allows. Waits while there
    /// are no messages or no capacity.
    ///
    /// Cancellation-safe: messages are returned in the same poll in which they are taken.
    pub(super) async fn pull(
        &self,
        puller: &mut Puller,
        flow: &Flow,
    ) -> Result<Pulled, CaptureError> {
        loop {
            // Register for notifications before checking the state, so that no change is missed in
            // between.
            let mut changed = std::pin::pin!(self.subscription.changed.notified());
            changed.as_mut().enable();
            let (next, due) = self.next(puller, flow.credit());
            let is_waiting = matches!(next, Next::Wait);
            if let Next::Redeliver(rows) = next {
                let rows = Rows::Redelivered(rows);
                let commit_time = PgTime(0);
                return Ok(Pulled { rows, commit_time });
            }
            tokio::select! {
                biased;
                () = changed => {}
                () = flow.wake.notified(), if is_waiting => {}
                () = self.hub.sleep_until(due) => {}
                pulled = self.fetch(puller, next) => if let Some(pulled) = pulled? {
                    return Ok(pulled);
                },
            }
        }
    }

    /// Returns the next action and the time at which to check again.
    fn next(&self, puller: &mut Puller, credit: usize) -> (Next, Option<Duration>) {
        let now = self.hub.now();
        let (limits, session_count) = (&self.hub.limits, self.hub.session_count());
        let share = self
            .window_bytes
            .unwrap_or_else(|| limits.share(session_count));
        let most = Capacity {
            messages: credit,
            bytes: limits.copied_at_once(session_count),
        };
        self.subscription.with(|state| {
            let next = state.tracker.next(self.session, share, most, now);
            // The session may have been assigned a range, or its range may have ended or stopped.
            let range = state.tracker.ranges().delivering(self.session);
            if puller.delivery.as_ref().map(|delivery| delivery.number) != range {
                puller.delivery = range.and_then(|number| state.rows.remove(&number));
            }
            next
        })
    }

    /// Fetches the messages for `next`. Returns `None` if there is nothing to deliver.
    async fn fetch(&self, puller: &mut Puller, next: Next) -> Result<Option<Pulled>, CaptureError> {
        match next {
            Next::Changes(room) => self.changes(&mut puller.filter, room).await,
            Next::Rows(room) => Ok(self.rows(puller, room).await),
            Next::End => Err(CaptureError::Failed),
            Next::Redeliver(_) | Next::Wait => pending().await,
        }
    }

    /// Reads the next part of the change log. Returns `None` if the filter rejected all of it, or
    /// if the feed reached the limit.
    async fn changes(
        &self,
        filter: &mut Filter,
        room: Capacity,
    ) -> Result<Option<Pulled>, CaptureError> {
        let subscription = &self.subscription;
        let mut feed = subscription.feed.lock().await;
        let Some(feed) = feed.as_mut() else {
            return pending().await;
        };
        // The limit cannot decrease while we hold the feed.
        let limit = subscription.with(|state| state.tracker.ranges().limit());
        let limit = limit.unwrap_or(NO_LIMIT);
        let FeedItem::Part(part) = feed.next(filter, room, limit).await? else {
            self.decide(|tracker, now| tracker.reached(limit, now));
            return Ok(None);
        };
        let body = Arc::clone(&part.body);
        let commit_time = part.commit_time;
        self.decide(|tracker, now| tracker.admit(self.session, part, now));
        Ok((!body.slots.is_empty()).then_some(Pulled {
            rows: Rows::Part(body),
            commit_time,
        }))
    }

    /// Returns the next rows of the session's range, or `None` if the range has ended.
    async fn rows(&self, puller: &mut Puller, room: Capacity) -> Option<Pulled> {
        let Puller { filter, delivery } = puller;
        let delivering = delivery.as_mut()?;
        let next = loop {
            self.decide(|tracker, now| tracker.awaits_rows(self.session, now));
            tokio::select! {
                biased;
                next = delivering.next(filter, room) => break next,
                () = tokio::time::sleep(READER_WAIT_INTERVAL) => {}
            }
        };
        let (number, now) = (delivering.number, self.hub.now());
        let rows = self.subscription.with(|state| match next {
            Ok(rows) => {
                let (sent, is_last) = (rows.sent(), rows.is_last);
                let tracker = &mut state.tracker;
                let is_ours = tracker.sent(number, self.session, sent, is_last, now);
                is_ours.then_some(rows)
            }
            Err(error) => {
                state.failed(number, error, now);
                None
            }
        });
        if rows.as_ref().is_none_or(|rows| rows.is_last) {
            *delivery = None;
        }
        // An empty range is returned too, because it may need a begin mark.
        let rows = rows?;
        self.subscription.meters.rows_delivered(rows.sent());
        Some(Pulled {
            rows: Rows::Dump(rows),
            commit_time: PgTime(0),
        })
    }

    /// Applies a batch of acknowledgements.
    pub(super) fn apply(&self, acks: &[Ack]) -> Result<(), UnknownCheckpoint> {
        let applied = self.decide(|tracker, now| tracker.apply(self.session, acks, now))?;
        self.subscription.meters.applied(&applied);
        Ok(())
    }

    /// Records that the consumer requeued a dump row. Its range is read again later.
    pub(super) fn requeue_row(&self, range: u32, reason: &str) -> Result<(), UnknownCheckpoint> {
        let number = RangeNumber(range);
        self.decide(|tracker, now| tracker.requeue_row(self.session, number, reason, now))
    }

    /// Requeues the session's messages that have been unacknowledged for longer than `timeout`.
    pub(super) fn expire(&self, timeout: Duration) {
        let expired = self.decide(|tracker, now| tracker.expire(self.session, timeout, now));
        if expired > 0 {
            self.subscription.meters.redelivered("timeout", expired);
        }
    }

    /// Returns the session's number of unacknowledged messages.
    pub(super) fn unacked(&self) -> usize {
        self.decide(|tracker, _| tracker.unacked(self.session))
    }

    /// Gives up every range that is not fully delivered. Called when the node shuts down.
    pub(super) fn withdraw_ranges(&self) {
        self.decide(Subscription::withdraw);
    }

    fn decide<T>(&self, decide: impl FnOnce(&mut Subscription, Duration) -> T) -> T {
        let now = self.hub.now();
        self.subscription
            .with(|state| decide(&mut state.tracker, now))
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let (subscription, now) = (&self.subscription, self.hub.now());
        let first_open = subscription.with(|state| state.tracker.first_open());
        self.hub
            .too_long
            .record_disconnect(&subscription.id, first_open);
        let released = subscription.with(|state| {
            let released = state.tracker.leave(self.session, now);
            // If the feed is locked, its holder is about to be dropped and reads no more.
            if !state.tracker.is_open()
                && let Ok(mut feed) = subscription.feed.try_lock()
            {
                *feed = None;
            }
            released
        });
        if released > 0 {
            subscription.meters.redelivered("disconnect", released);
        }
        self.hub.save_soon();
    }
}

/// The time at which an opening session gives up waiting for its change log.
#[derive(Clone, Copy)]
struct OpenDeadline {
    at: Instant,
    /// The configured timeout, for the error message.
    timeout: Duration,
}

/// Waits until the connected sessions have left, if they or the new session need the subscription exclusively. The
/// caller must hold the `opening` lock, so that no other session joins afterwards.
async fn until_admitted(
    subscription: &SharedSubscription,
    terms: SessionLimits,
) -> Result<(), LogError> {
    loop {
        let mut changed = std::pin::pin!(subscription.changed.notified());
        changed.as_mut().enable();
        if !subscription.with(|state| state.tracker.excludes(terms)) {
            return Ok(());
        }
        changed.await;
    }
}

/// Loads the cursor or creates it. A new cursor is durable before anything is delivered.
async fn load(
    subscription: &SharedSubscription,
    hub: &Hub,
    options: &CaptureOptions,
    deadline: &mut OpenDeadline,
) -> Result<Cursor, CaptureError> {
    if let Some(cursor) =
        extend_deadline_during(deadline, hub.cursors.load(&subscription.id)).await?
    {
        subscription.with(|state| state.tracker.move_to(cursor.clone(), true));
        return Ok(cursor);
    }
    let taken_over = hub.resolver.inherited_cursor(&subscription.id);
    let cursor = match with_deadline(*deadline, taken_over).await? {
        Some(cursor) => cursor,
        None => {
            let log = subscription.log();
            let position = find_position(&log, options.start, &hub.limits.memory);
            with_deadline(*deadline, position).await?
        }
    };
    // A session that is ended while opening is dropped at an await point. In this order, the
    // subscription is either both counted and stored, or neither.
    extend_deadline_during(deadline, hub.count_new_subscription()).await?;
    subscription.with(|state| state.tracker.move_to(cursor.clone(), false));
    extend_deadline_during(deadline, hub.save_cursors()).await?;
    subscription.check_owned()?;
    Ok(cursor)
}

/// Awaits a cursor store operation, which has its own timeouts, and extends the change log's
/// deadline by the time it took. When thousands of sessions open at once, most of their time is
/// spent here.
async fn extend_deadline_during<T>(
    deadline: &mut OpenDeadline,
    request: impl Future<Output = T>,
) -> T {
    let started = Instant::now();
    let response = request.await;
    deadline.at += started.elapsed();
    response
}

/// Awaits a change log operation for an opening session, failing at `deadline`.
async fn with_deadline<T>(
    deadline: OpenDeadline,
    opened: impl Future<Output = Result<T, LogError>>,
) -> Result<T, LogError> {
    let opened = tokio::time::timeout_at(deadline.at, opened).await;
    opened.unwrap_or_else(|_| {
        Err(LogError::Closed {
            reason: format!("it could not be opened within {:?}", deadline.timeout),
        })
    })
}

#[cfg(test)]
mod tests;
