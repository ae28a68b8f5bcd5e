//! The state machine of one subscription: decides what each session sends next and applies its
//! acknowledgements.
//!
//! A subscription holds the [`Ledger`] of changes, the [`Splice`] that inserts dump rows between
//! them, the connected readers, and the save state of its cursor. It does no I/O and has no clock.
//! The gateway executes the result of [`Subscription::next`] and reports sends, acknowledgements
//! and the current time. It then wakes the tasks that [`Subscription::take_notifications`] indicates.
//!
//! # The feed limit
//!
//! Changes come from the *feed*, a single change log reader that one session holds at a time. A
//! session reads [`Splice::limit`] when it acquires the feed and uses that value until it releases
//! the feed.
//!
//! Requesting a range lowers the limit. That is allowed only while no session holds the feed
//! ([`Subscription::halt`]), so that no session is taking a change beyond the new limit. The limit
//! may rise at any time, and waiting sessions are then woken.
//!
//! The limit also drops when a second session joins while the first has unacknowledged rows. The
//! first session may then take one more part, which follows those rows on its own stream.

mod status;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

pub use status::{LastSeen, SubscriptionStatus};

use crate::{
    checkpoint::Checkpoint,
    delivery::{
        capture_options::{CaptureOptions, Mode},
        ledger::{
            ACKED_RUNS_MAX, ALL_ROWS, Ack, AckKind, Applied, BatchBody, Capacity, Cursor, Ledger,
            Part, SessionId, SessionLimits, Slot, UnknownCheckpoint, before,
        },
        readers::{Reader, Readers},
        splice::{RangeEnd, RangeNumber, RowAck, RowsSent, Splice, UnknownRows},
    },
    lsn::Lsn,
};

/// Maximum messages that a session takes at once while it shares the subscription, so that even a
/// small backlog is distributed.
const SHARED_TAKE_MAX: usize = 128;

/// Maximum messages that a sole session takes at once: one change log batch.
const TAKE_MAX: usize = 1_024;

/// The save state of the cursor.
#[derive(Debug, Default)]
struct SaveState {
    /// Incremented whenever the cursor may have moved.
    version: u64,
    saved_version: u64,
    /// The cursor in the store.
    saved: Option<Cursor>,
    /// Another node owns the subscription. This node must not save the cursor, and no session may
    /// join.
    is_disowned: bool,
    /// The last save of the cursor was rejected.
    is_rejected: bool,
}

impl SaveState {
    /// Records that the cursor may have moved.
    fn moved(&mut self) {
        self.version += 1;
    }
}

#[derive(Debug, Default)]
pub struct Subscription {
    /// `Some` while sessions are connected.
    ledger: Option<Ledger>,
    /// The committed position while no session is connected. `None` until it is loaded.
    cursor: Option<Cursor>,
    mode: Mode,
    /// Whether the connected session is [exclusive](SessionLimits::is_exclusive).
    is_exclusive: bool,
    splice: Splice,
    /// The connected sessions, each with its reader kind.
    sessions: BTreeMap<SessionId, Reader>,
    readers: Readers,
    last_session: u32,
    /// The end of the change log when the ledger was opened. No consumer had received a later
    /// entry.
    opened_at: Checkpoint,
    /// Whether any session since the ledger was opened has filtered out UPDATEs.
    misses_updates: bool,
    /// Set while a range is about to be requested. No session may acquire the feed.
    is_halted: bool,
    redelivered_count: u64,
    /// Messages acknowledged since the ledger was opened, and the time of the last one.
    acked_count: u64,
    acked_at: Option<Duration>,
    saving: SaveState,
    notifications: Notifications,
}

/// A session's next action.
#[derive(Debug)]
pub enum Next {
    /// Redeliver these messages.
    Redeliver(Vec<(Arc<BatchBody>, Slot)>),
    /// Send rows of the range returned by [`Splice::delivering`].
    Rows(Capacity),
    /// Take the next part of the change log before [`Splice::limit`].
    Changes(Capacity),
    /// End the session, because it is exclusive and a change is due for redelivery.
    End,
    /// Wait for a notification.
    Wait,
}

/// The wake-ups and reports that recent state changes require.
#[derive(Debug, Default)]
pub struct Notifications {
    /// Wake the waiting sessions. A session may have become active, or may have messages from a
    /// source other than the change log.
    pub wake_sessions: bool,
    /// Wake the task that supplies ranges. A range has ended, there is capacity for another, or a
    /// deadline has changed.
    pub wake_ranges: bool,
    /// Set when a hold ends: how long changes were held for a range.
    pub held: Option<Duration>,
    /// The client names of two incompatible readers that take each other's changes.
    pub conflicting_clients: Option<[String; 2]>,
}

/// A session requested a different mode than the subscription's other sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the subscription is in use with Mode {}; all its sessions must use the same mode", .0.as_str())]
pub struct ModeMismatch(pub Mode);

impl Subscription {
    /// Opens the ledger for the next session to join, with that session's mode. Delivery resumes
    /// after `cursor`. `end` is the current end of the change log.
    pub fn open(&mut self, cursor: Cursor, mode: Mode, end: Checkpoint) {
        self.ledger = Some(Ledger::restore(cursor, mode == Mode::Ordered));
        self.cursor = None;
        self.mode = mode;
        self.is_exclusive = false;
        self.opened_at = end;
        self.misses_updates = false;
        (self.acked_count, self.acked_at) = (0, None);
    }

    /// Returns whether a new session must wait until the connected sessions have left.
    #[must_use]
    pub fn excludes(&self, terms: SessionLimits) -> bool {
        !self.sessions.is_empty() && (self.is_exclusive || terms.is_exclusive)
    }

    /// Registers a session that is not [excluded](Self::excludes). Returns `None` if the ledger must be
    /// opened first. The check and the join are one step, because the last session may leave at any
    /// moment.
    ///
    /// # Errors
    ///
    /// Returns [`ModeMismatch`] if the connected sessions use another mode.
    pub fn join(
        &mut self,
        options: &CaptureOptions,
        terms: SessionLimits,
    ) -> Result<Option<SessionId>, ModeMismatch> {
        let Some(ledger) = &mut self.ledger else {
            return Ok(None);
        };
        if options.mode != self.mode {
            return Err(ModeMismatch(self.mode));
        }
        self.is_exclusive |= terms.is_exclusive;
        self.last_session += 1;
        let session = SessionId(self.last_session);
        ledger.join(session, terms);
        self.splice.join(session, self.mode == Mode::Ordered);
        self.misses_updates |= !options.operations.has_updates();
        // With a second session, unacknowledged rows get a deadline.
        self.notifications.wake_ranges = true;
        let reader = Reader::of(options);
        if let Some(other) = self.readers.join(&reader) {
            self.notifications.conflicting_clients =
                Some([other, &reader].map(|it| it.client().to_owned()));
        }
        self.sessions.insert(session, reader);
        Ok(Some(session))
    }

    /// Unregisters a session and returns the number of its messages queued for redelivery. Removing
    /// the last session closes the ledger in the same step, and the next session must reopen it.
    pub fn leave(&mut self, session: SessionId, now: Duration) -> u64 {
        if let Some(reader) = self.sessions.remove(&session) {
            self.readers.leave(&reader);
        }
        let ledger = self.ledger.as_mut();
        let released = ledger.map_or(0, |ledger| ledger.release(session, now));
        self.splice.leave(session, now);
        self.settle(now);
        if self.sessions.is_empty()
            && let Some(ledger) = self.ledger.take()
        {
            self.cursor = Some(ledger.cursor(ACKED_RUNS_MAX));
        }
        self.notifications.wake_sessions = true;
        self.notifications.wake_ranges = true;
        released
    }

    /// Returns the checkpoint and the payload length of the first unacknowledged message.
    #[must_use]
    pub fn first_open(&self) -> Option<(Checkpoint, usize)> {
        self.ledger.as_ref()?.first_open_length()
    }

    /// Returns whether the ledger is open, which it is while sessions are connected.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.ledger.is_some()
    }

    /// Returns the committed position while the ledger is closed, or `None` if it is not loaded.
    #[must_use]
    pub const fn closed_cursor(&self) -> Option<&Cursor> {
        self.cursor.as_ref()
    }

    /// Returns a session's next action, and the time at which to poll again even without a
    /// notification.
    ///
    /// Redeliveries come first, then deliverable dump rows, then the next part of the change log.
    /// `share` is the session's share of the node's memory in bytes. `most` limits how much the
    /// session takes at once.
    pub fn next(
        &mut self,
        session: SessionId,
        share: usize,
        most: Capacity,
        now: Duration,
    ) -> (Next, Option<Duration>) {
        let Some(ledger) = &mut self.ledger else {
            return (Next::Wait, None);
        };
        if self.is_exclusive && ledger.next_due().is_some() {
            return (Next::End, None);
        }
        let take_max = if self.sessions.len() > 1 && self.mode == Mode::Shared {
            SHARED_TAKE_MAX
        } else {
            TAKE_MAX
        };
        let (rows, bytes) = self.splice.unacked(session);
        let mut room = ledger.capacity(session, share);
        room.messages = room.messages.saturating_sub(rows).min(most.messages);
        room.messages = room.messages.min(take_max);
        room.bytes = room.bytes.saturating_sub(bytes).min(most.bytes);
        if room.is_empty() || !ledger.is_active(session) {
            return (Next::Wait, None);
        }
        let again = ledger.take_requeued(session, room, now);
        if !again.is_empty() {
            self.redelivered_count += again.len() as u64;
            return (Next::Redeliver(again), None);
        }
        let due = ledger.next_due();
        if ledger.is_rewinding() || self.is_halted {
            return (Next::Wait, due);
        }
        let splice = &mut self.splice;
        let range = splice.delivering(session);
        let next = if range.or_else(|| splice.take(session, now)).is_some() {
            Next::Rows(room)
        } else if splice.is_held() {
            Next::Wait
        } else {
            Next::Changes(room)
        };
        (next, due)
    }

    #[must_use]
    pub const fn ranges(&self) -> &Splice {
        &self.splice
    }

    /// Returns the last entry read from the change log, or `None` while the ledger is closed.
    #[must_use]
    pub fn admitted(&self) -> Option<Checkpoint> {
        self.ledger.as_ref().map(Ledger::admitted)
    }

    /// Records that the next part of the change log was handed to a session. Parts must arrive in
    /// log order.
    pub fn admit(&mut self, session: SessionId, mut part: Part, now: Duration) {
        self.saving.moved();
        if self.is_exclusive {
            part.body = Arc::new(part.body.without_payloads());
        }
        if let Some(ledger) = &mut self.ledger {
            ledger.admit(session, part, now);
        }
    }

    /// Records that every change before `limit` was delivered.
    pub fn reached(&mut self, limit: Lsn, now: Duration) {
        self.splice.reached(limit, now);
        self.settle(now);
        self.notifications.wake_sessions = true;
        // The ranges' deadlines start now.
        self.notifications.wake_ranges = true;
    }

    /// Applies acknowledgements of changes and of dump rows, in order.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownCheckpoint`] at the first acknowledgement of a message that was never
    /// delivered. The acknowledgements before it remain applied.
    pub fn apply(
        &mut self,
        session: SessionId,
        acks: &[Ack],
        now: Duration,
    ) -> Result<Applied, UnknownCheckpoint> {
        self.saving.moved();
        let Some(ledger) = &mut self.ledger else {
            return Ok(Applied::default());
        };
        let is_row = |ack: &Ack| ack.checkpoint.lsn == Lsn::ZERO;
        let mut all = Applied::default();
        if self.splice.is_empty() && !acks.iter().any(is_row) {
            all = ledger.apply(session, acks, now)?;
        } else {
            for ack in acks {
                let change = if is_row(ack) {
                    apply_row(&mut self.splice, session, ack, ledger.admitted(), now)?
                } else {
                    if ack.kind == AckKind::UpTo {
                        self.splice.ack_before(session, ack.checkpoint.lsn, now);
                    }
                    Some(*ack)
                };
                let applied = ledger.apply(session, change.as_slice(), now)?;
                all.acked_count += applied.acked_count;
                all.repeated_count += applied.repeated_count;
                all.requeued_count += applied.requeued_count;
            }
        }
        if all.acked_count > 0 {
            self.acked_count += all.acked_count;
            self.acked_at = Some(now);
        }
        self.settle(now);
        self.notifications.wake_sessions |= all.requeued_count > 0;
        Ok(all)
    }

    /// Stops a range because its consumer requeued a row. The range is reread later.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownCheckpoint`] if the range was not sent to this session.
    pub fn requeue_row(
        &mut self,
        session: SessionId,
        number: RangeNumber,
        reason: &str,
        now: Duration,
    ) -> Result<(), UnknownCheckpoint> {
        let rejected = self.splice.requeue(session, number, reason, now);
        self.settle(now);
        self.notifications.wake_sessions = true;
        rejected.map_err(|UnknownRows| UnknownCheckpoint(Checkpoint::new(Lsn::ZERO, number.0)))
    }

    /// Expires the session's overdue messages and returns the number of changes queued for
    /// redelivery. Changes use the session's acknowledgement timeout, and dump rows use `timeout`.
    pub fn expire(&mut self, session: SessionId, timeout: Duration, now: Duration) -> u64 {
        self.splice.expire(session, timeout, now);
        let ledger = self.ledger.as_mut();
        let expired = ledger.map_or(0, |ledger| ledger.expire(session, now));
        self.settle(now);
        self.notifications.wake_sessions |= expired > 0;
        expired
    }

    /// Returns the number of changes and dump rows that the session has not acknowledged.
    #[must_use]
    pub fn unacked(&self, session: SessionId) -> usize {
        let ledger = self.ledger.as_ref();
        ledger.map_or(0, |ledger| ledger.unacked(session)) + self.splice.unacked(session).0
    }

    /// Returns whether a session has filtered out UPDATEs. A dump would then miss rows that move
    /// while a range is read.
    #[must_use]
    pub const fn misses_updates(&self) -> bool {
        self.misses_updates
    }

    /// Blocks sessions from acquiring the feed before a range is requested, or unblocks them.
    pub fn halt(&mut self, is_halted: bool) {
        self.is_halted = is_halted;
        self.notifications.wake_sessions = true;
    }

    /// Starts a range. Returns its number and the minimum position of its snapshot, or `None` if no
    /// session is connected. No session may hold the feed.
    pub fn request(&mut self, now: Duration) -> Option<(RangeNumber, Lsn)> {
        let passed = self.admitted()?.max(self.opened_at);
        Some(self.splice.request(passed, now))
    }

    /// Records the snapshot position of a range. Returns whether the range is still needed.
    pub fn opened(&mut self, number: RangeNumber, at: Lsn, now: Duration) -> bool {
        let is_wanted = self.splice.opened(number, at, now);
        self.settle(now);
        self.notifications.wake_sessions = true;
        is_wanted
    }

    /// Records that a session has capacity and is waiting for its range's reader.
    pub fn awaits_rows(&mut self, session: SessionId, now: Duration) {
        self.splice.awaits_rows(session, now);
    }

    /// Records rows that are about to be sent to the session. `is_last` is set if they include the
    /// last row. Returns `false` if the session no longer owns the range, in which case the rows
    /// must not be sent.
    pub fn sent(
        &mut self,
        number: RangeNumber,
        session: SessionId,
        rows: RowsSent,
        is_last: bool,
        now: Duration,
    ) -> bool {
        let is_wanted = self.splice.sent(number, session, rows, is_last, now);
        self.settle(now);
        // The next range may now be requested or delivered.
        self.notifications.wake_sessions |= is_last || !is_wanted;
        self.notifications.wake_ranges |= is_last || !is_wanted;
        is_wanted
    }

    /// Records that a range cannot be read. Does nothing if the range has already ended.
    pub fn failed(&mut self, number: RangeNumber, now: Duration) {
        self.splice.failed(number, now);
        self.settle(now);
        self.notifications.wake_sessions = true;
        self.notifications.wake_ranges = true;
    }

    /// Abandons every range that is not fully sent, because the node is shutting down.
    pub fn withdraw(&mut self, now: Duration) {
        self.splice.withdraw(now);
        self.settle(now);
    }

    /// Abandons the ranges that have blocked other sessions or a dump source for too long.
    pub fn abandon_overdue(&mut self, now: Duration) {
        self.splice.abandon_overdue(now);
        self.settle(now);
    }

    /// Abandons all ranges, for when no task is left to complete them.
    pub fn abandon_all(&mut self, now: Duration) {
        self.splice.abandon_all(now);
        self.settle(now);
        self.halt(false);
    }

    /// Takes the ranges that have ended since the last call.
    pub fn take_ended(&mut self) -> Vec<(RangeNumber, RangeEnd)> {
        self.splice.take_ended()
    }

    /// Takes the notifications that have accumulated since the last call.
    pub fn take_notifications(&mut self) -> Notifications {
        std::mem::take(&mut self.notifications)
    }

    /// Updates the ranges and notifications after any event that may end a range or a hold. Has no
    /// effect if there are no ranges.
    fn settle(&mut self, now: Duration) {
        let splice = &mut self.splice;
        if let Some(ledger) = &self.ledger
            && !splice.is_empty()
        {
            if let Some(first) = ledger.rewound_to() {
                splice.rewound(first.lsn, now);
            }
            splice.settle(|| ledger.first_open(), now);
        }
        let held = splice.hold_ended(now);
        self.notifications.wake_ranges |= splice.has_ended();
        self.notifications.wake_sessions |= splice.has_ended() || held.is_some();
        self.notifications.held = held.or(self.notifications.held);
    }

    /// Sets the cursor, forwards or backwards, while the ledger is closed. `is_saved` means that
    /// the store already has this cursor.
    pub fn move_to(&mut self, cursor: Cursor, is_saved: bool) {
        self.saving.moved();
        if is_saved {
            self.saving.saved = Some(cursor.clone());
            self.saving.saved_version = self.saving.version;
        }
        self.cursor = Some(cursor);
    }

    /// Returns the version and the cursor if the cursor has changed since the last save.
    pub fn unsaved(&mut self) -> Option<(u64, Cursor)> {
        let saving = &mut self.saving;
        if saving.is_disowned {
            saving.saved_version = saving.version;
        }
        if saving.version == saving.saved_version {
            return None;
        }
        let cursor = match &self.ledger {
            Some(ledger) => ledger.cursor(ACKED_RUNS_MAX),
            None => self.cursor.clone()?,
        };
        if saving.saved.as_ref() == Some(&cursor) {
            saving.saved_version = saving.version;
            return None;
        }
        Some((saving.version, cursor))
    }

    /// Records that the cursor of that version is durable.
    pub fn saved(&mut self, version: u64, cursor: Cursor) {
        let saving = &mut self.saving;
        saving.saved_version = saving.saved_version.max(version);
        saving.saved = Some(cursor);
        saving.is_rejected = false;
    }

    /// Records that saving the cursor was rejected.
    pub fn save_rejected(&mut self) {
        self.saving.is_rejected = true;
    }

    /// Stops saving the cursor, because another node owns the subscription.
    pub fn disown(&mut self) {
        self.saving.is_disowned = true;
    }

    /// Returns whether acknowledgements on this node take effect once saved. That is not the case
    /// if another node owns the subscription, or if the last save was rejected because the store
    /// has state that this node has not loaded.
    #[must_use]
    pub const fn is_owned(&self) -> bool {
        !self.saving.is_disowned && !self.saving.is_rejected
    }

    /// Returns whether the in-memory state continues from the stored cursor `stored`. That is the
    /// case if this node saved that cursor or has not loaded any yet.
    #[must_use]
    pub fn continues_from(&self, stored: Option<&Cursor>) -> bool {
        let is_loaded = self.ledger.is_some() || self.cursor.is_some();
        !is_loaded || self.saving.saved.as_ref() == stored
    }

    /// Returns whether the subscription can be evicted from memory: it has no sessions and no
    /// unsaved cursor.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.is_open() && self.saving.version == self.saving.saved_version
    }
}

/// Applies an acknowledgement of dump rows. Returns the acknowledgement of changes that it implies,
/// if any.
fn apply_row(
    splice: &mut Splice,
    session: SessionId,
    ack: &Ack,
    admitted: Checkpoint,
    now: Duration,
) -> Result<Option<Ack>, UnknownCheckpoint> {
    let number = RangeNumber(ack.checkpoint.seq);
    let unknown = |UnknownRows| UnknownCheckpoint(ack.checkpoint);
    let row_ack = match ack.kind {
        AckKind::Requeue => {
            let rejected = splice.requeue(session, number, "", now);
            return rejected.map(|()| None).map_err(unknown);
        }
        AckKind::Done | AckKind::UpTo => RowAck::One,
        AckKind::UpToRow(ALL_ROWS) => RowAck::All,
        AckKind::UpToRow(row_number) => RowAck::UpTo(u64::from(row_number)),
    };
    let (_, before_lsn) = splice.ack(session, number, row_ack, now).map_err(unknown)?;
    // Acknowledge all changes that the session received before the rows.
    Ok(before_lsn.map(|lsn| Ack {
        checkpoint: before(Checkpoint::new(lsn, 0)).min(admitted),
        kind: AckKind::UpTo,
    }))
}

#[cfg(test)]
mod model;
