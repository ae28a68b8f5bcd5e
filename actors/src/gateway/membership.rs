//! One session of a subscription: how it comes in, what it fetches for its consumer, what it leaves behind.
//!
//! The subscription says what is next; here it is fetched: from the log, or from the reader of a range.
//! Its drop gives back everything that it held.

use std::{future::pending, sync::Arc, time::Duration};

use pgcapture_engine::{
    capture_options::CaptureOptions,
    checkpoint::Checkpoint,
    filter::Filter,
    ledger::{Ack, Cursor, Room, SessionId, Terms, UnknownCheckpoint},
    lsn::PgTime,
    splice::{RangeNumber, STALL_MAX},
    subscription::{Next, Subscription},
};
use tokio::time::Instant;

use super::{
    delivery::Delivery,
    error::CaptureError,
    feed::{Fed, Feed, NO_LIMIT, end_of, find_position},
    flow::Flow,
    hub::Hub,
    intake,
    subscription::SharedSubscription,
    writer::Rows,
};
use crate::{
    log::LogError,
    supervise::{TaskKind, spawn},
};

/// A session that opens waits this long for a log that is nowhere, which is several times what it takes
/// another node to take a source over; then its client comes again, perhaps to a node that knows more.
const OPEN_MAX: Duration = Duration::from_secs(10);

/// A session that waits for its reader says so this often.
const READER_LOOK: Duration = Duration::from_secs(STALL_MAX.as_secs() / 3);

/// A session's place in its subscription. Its drop releases what the session held.
#[derive(Debug)]
pub(super) struct Membership {
    pub(super) subscription: Arc<SharedSubscription>,
    pub(super) hub: Arc<Hub>,
    session: SessionId,
}

/// What a session pulls with.
pub(super) struct Puller {
    pub(super) filter: Filter,
    /// The range that it is being sent.
    pub(super) delivery: Option<Delivery>,
}

/// What a session gets at once.
pub(super) struct Pulled {
    pub(super) rows: Rows,
    /// Commit time of the newest transaction in it; zero when unknown or delivered again.
    pub(super) commit_time: PgTime,
}

impl Membership {
    /// Takes a session in, bringing the subscription to memory with the first one.
    pub(super) async fn join(
        subscription: &Arc<SharedSubscription>,
        hub: &Arc<Hub>,
        options: &CaptureOptions,
        terms: Terms,
    ) -> Result<Self, CaptureError> {
        let mut deadline = Instant::now() + OPEN_MAX;
        // Others may be waiting for the same log: one after the other would take as many times as long.
        let opening = async { Ok(subscription.opening.lock().await) };
        let _opening = in_time(deadline, opening).await?;
        if let Some(membership) = Self::enter(subscription, hub, options, terms, None)? {
            return Ok(membership);
        }
        // Nobody leaves it and nobody else opens it meanwhile.
        let known = subscription.with(|state| state.books.left_at().cloned());
        let mut cursor = match known {
            Some(cursor) => cursor,
            None => load(subscription, hub, options, &mut deadline).await?,
        };
        let lease = in_time(deadline, hub.resolver.lease(&subscription.id)).await?;
        let handed_over = lease.as_ref().and_then(|lease| lease.handed_over.as_ref());
        if let Some(later) = handed_over.filter(|other| other.floor > cursor.floor) {
            cursor = later.clone();
            subscription.with(|state| state.books.move_to(cursor.clone(), false));
            hub.save_soon();
        }
        let log = subscription.log();
        let mut feed = in_time(deadline, Feed::open(Arc::clone(&log), &cursor)).await?;
        feed.lease = lease;
        let (end, _) = end_of(&log);
        *subscription.feed.lock().await = Some(feed);
        let entered = Self::enter(subscription, hub, options, terms, Some((cursor, end)))?;
        // Its ledger leaves with its last session, and there was none yet.
        entered.ok_or(CaptureError::Failed)
    }

    /// Takes a session in that finds the subscription in memory, or has `opened` it after a cursor, in a
    /// log with that end; `None` when it must do so first.
    fn enter(
        subscription: &Arc<SharedSubscription>,
        hub: &Arc<Hub>,
        options: &CaptureOptions,
        terms: Terms,
        opened: Option<(Cursor, Checkpoint)>,
    ) -> Result<Option<Self>, CaptureError> {
        let joined = subscription.with(|state| {
            state.check_kept()?;
            if let Some((cursor, end)) = opened {
                state.books.open(cursor, options.mode, end);
            }
            let joined = state.books.join(options, terms)?;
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
        }))
    }

    /// Returns what the session gets next, at most as much as `flow` allows; waits while there is nothing
    /// or no room.
    ///
    /// Cancellation-safe: what was taken is returned in the same poll.
    pub(super) async fn pull(
        &self,
        puller: &mut Puller,
        flow: &Flow,
    ) -> Result<Pulled, CaptureError> {
        loop {
            // Armed before the look, so that no change is missed between the two.
            let mut changed = std::pin::pin!(self.subscription.changed.notified());
            changed.as_mut().enable();
            let (next, due) = self.next(puller, flow.credit());
            let is_waiting = matches!(next, Next::Wait);
            if let Next::Again(rows) = next {
                let rows = Rows::Again(rows);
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

    /// Decides what to do now, and when to look again.
    fn next(&self, puller: &mut Puller, credit: usize) -> (Next, Option<Duration>) {
        let now = self.hub.now();
        let (limits, session_count) = (&self.hub.limits, self.hub.session_count());
        let share = limits.share(session_count);
        let most = Room {
            messages: credit,
            bytes: limits.copied_at_once(session_count),
        };
        self.subscription.with(|state| {
            let next = state.books.next(self.session, share, most, now);
            // It may have a range now, or its range may have ended or stopped.
            let range = state.books.ranges().delivering(self.session);
            if puller.delivery.as_ref().map(|delivery| delivery.number) != range {
                puller.delivery = range.and_then(|number| state.rows.remove(&number));
            }
            next
        })
    }

    /// Fetches what is next; `None` when there is nothing of it to deliver.
    async fn fetch(&self, puller: &mut Puller, next: Next) -> Result<Option<Pulled>, CaptureError> {
        match next {
            Next::Changes(room) => self.changes(&mut puller.filter, room).await,
            Next::Rows(room) => Ok(self.rows(puller, room).await),
            Next::Again(_) | Next::Wait => pending().await,
        }
    }

    /// Reads the next part of the log; `None` when the filter left nothing of it, or when it
    /// stopped at the limit.
    async fn changes(
        &self,
        filter: &mut Filter,
        room: Room,
    ) -> Result<Option<Pulled>, CaptureError> {
        let subscription = &self.subscription;
        let mut feed = subscription.feed.lock().await;
        let Some(feed) = feed.as_mut() else {
            return pending().await;
        };
        // Nobody lowers it while the feed is ours.
        let limit = subscription.with(|state| state.books.ranges().limit());
        let limit = limit.unwrap_or(NO_LIMIT);
        let Fed::Part(part) = feed.next(filter, room, limit).await? else {
            self.decide(|books, now| books.reached(limit, now));
            return Ok(None);
        };
        let body = Arc::clone(&part.body);
        let commit_time = part.commit_time;
        self.decide(|books, now| books.admit(self.session, part, now));
        Ok((!body.slots.is_empty()).then_some(Pulled {
            rows: Rows::Part(body),
            commit_time,
        }))
    }

    /// Delivers the next rows of the range that the session has; `None` when it has ended.
    async fn rows(&self, puller: &mut Puller, room: Room) -> Option<Pulled> {
        let Puller { filter, delivery } = puller;
        let delivering = delivery.as_mut()?;
        let next = loop {
            self.decide(|books, now| books.awaits_rows(self.session, now));
            tokio::select! {
                biased;
                next = delivering.next(filter, room) => break next,
                () = tokio::time::sleep(READER_LOOK) => {}
            }
        };
        let (number, now) = (delivering.number, self.hub.now());
        let rows = self.subscription.with(|state| match next {
            Ok(rows) => {
                let (sent, is_last) = (rows.sent(), rows.is_last);
                let books = &mut state.books;
                let is_ours = books.sent(number, self.session, sent, is_last, now);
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
        let rows = rows.filter(|rows| rows.len() > 0)?;
        self.subscription.meters.rows_delivered(rows.sent());
        Some(Pulled {
            rows: Rows::Dump(rows),
            commit_time: PgTime(0),
        })
    }

    /// Applies acknowledgements that came together.
    pub(super) fn apply(&self, acks: &[Ack]) -> Result<(), UnknownCheckpoint> {
        let applied = self.decide(|books, now| books.apply(self.session, acks, now))?;
        self.subscription.meters.applied(&applied);
        Ok(())
    }

    /// Takes note that the consumer sent a row back: its range is read again, later.
    pub(super) fn refuse_row(&self, range: u32, reason: &str) -> Result<(), UnknownCheckpoint> {
        let number = RangeNumber(range);
        self.decide(|books, now| books.refuse_row(self.session, number, reason, now))
    }

    /// Queues what the session has left unanswered for too long.
    pub(super) fn expire(&self, timeout: Duration) {
        let expired = self.decide(|books, now| books.expire(self.session, timeout, now));
        if expired > 0 {
            self.subscription.meters.redelivered("timeout", expired);
        }
    }

    /// Messages that the session has not answered.
    pub(super) fn unacked(&self) -> usize {
        self.decide(|books, _| books.unacked(self.session))
    }

    /// Gives up every range that is not wholly delivered: the node stops.
    pub(super) fn withdraw_ranges(&self) {
        self.decide(Subscription::withdraw);
    }

    fn decide<T>(&self, decide: impl FnOnce(&mut Subscription, Duration) -> T) -> T {
        let now = self.hub.now();
        self.subscription
            .with(|state| decide(&mut state.books, now))
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let (subscription, now) = (&self.subscription, self.hub.now());
        let first_open = subscription.with(|state| state.books.first_open());
        self.hub.too_long.left(&subscription.id, first_open);
        let released = subscription.with(|state| {
            let released = state.books.leave(self.session, now);
            // Who has the feed now is about to be dropped, and reads no more.
            if !state.books.is_open()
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

/// Loads the cursor, or creates it, durable before anything is delivered.
async fn load(
    subscription: &SharedSubscription,
    hub: &Hub,
    options: &CaptureOptions,
    deadline: &mut Instant,
) -> Result<Cursor, CaptureError> {
    if let Some(cursor) = off_the_clock(deadline, hub.cursors.load(&subscription.id)).await? {
        subscription.with(|state| state.books.move_to(cursor.clone(), true));
        return Ok(cursor);
    }
    let taken_over = hub.resolver.taken_over(&subscription.id);
    let cursor = match in_time(*deadline, taken_over).await? {
        Some(cursor) => cursor,
        None => {
            let log = subscription.log();
            in_time(*deadline, find_position(&log, options.start)).await?
        }
    };
    // A session that is ended while it opens is dropped at an await: it is counted and kept, or neither.
    off_the_clock(deadline, hub.count_new_subscription()).await?;
    subscription.with(|state| state.books.move_to(cursor.clone(), false));
    off_the_clock(deadline, hub.save_cursors()).await?;
    subscription.check_kept()?;
    Ok(cursor)
}

/// Waits for the store of cursors, which has limits of its own, and moves the log's deadline by that time: where
/// thousands open at once, most of it passes here.
async fn off_the_clock<T>(deadline: &mut Instant, asked: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let answer = asked.await;
    *deadline += began.elapsed();
    answer
}

/// Waits for the log of a session that opens.
async fn in_time<T>(
    deadline: Instant,
    opened: impl Future<Output = Result<T, LogError>>,
) -> Result<T, LogError> {
    let opened = tokio::time::timeout_at(deadline, opened).await;
    opened.unwrap_or_else(|_| {
        Err(LogError::Closed {
            reason: format!("it could not be opened within {OPEN_MAX:?}"),
        })
    })
}

#[cfg(test)]
mod tests;
