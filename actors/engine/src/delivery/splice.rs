//! Splices the rows of a dump into a subscription's stream of changes.
//!
//! Each dump range is read in one snapshot with a known position `at`. Its rows reflect every
//! transaction that commits before `at` and none that commits at or after it. The splice holds the
//! change feed at these positions, assigns each range to one session, counts that session's
//! acknowledgements and reports how each range ended. It does no I/O and has no clock.
//!
//! # Range lifecycle
//!
//! ```text
//! request ─► Opening ─opened─► Waiting ─take─► Delivering ─last row─► Sent ─acknowledged─► finished
//!               └────────────────┴───────────────┴──────────────────────┴─► given up
//! ```
//!
//! - *Opening*: the snapshot must be at or after `at_least`. The feed has not passed that position
//!   and is held there, so the snapshot cannot be too old when it arrives. The hold lasts at most
//!   [`HOLD_MAX`]. A range that is requested while another is being delivered uses that range's
//!   bound, where the feed is held anyway, so opening overlaps with delivery.
//! - *Waiting*: the changes before `at` are still being delivered ([`Splice::reached`]).
//! - *Delivering*: one session receives the rows. No session receives a change at or after `at`.
//! - *Sent*: with a single session the feed resumes, because later changes follow the rows on the
//!   same stream. With several sessions the feed is held until the rows are acknowledged. Otherwise
//!   another session could apply a newer change before the row, and a row carries no position from
//!   which a consumer could detect that.
//!
//! A range stops if it fails or one of its rows is requeued. It still holds the feed until every
//! sent row is acknowledged or requeued. Only then may newer changes go to other sessions.
//! [`STALL_MAX`] and the session's acknowledgement timeout limit this wait. If a consumer keeps
//! processing after a timeout, newer changes may overtake its rows, just as they may overtake its
//! changes. In ordered mode nothing can overtake.
//!
//! # Redelivery of older changes
//!
//! In *ordered* mode, a redelivered change is followed by everything that came after it. A range
//! delivered after that change is therefore abandoned and is reread from a newer snapshot. A range
//! finishes only when all changes before `at` are acknowledged and so cannot be redelivered
//! ([`Splice::settle`]).
//!
//! In *shared* mode, a redelivered change arrives out of order, after newer changes to its row.
//! Dump rows need no extra rule. A dump row has the state left by the latest change before `at`,
//! and that change was delivered too. A late change overwrites the dump row only where it would
//! also overwrite that latest change. If the late change is itself the latest, it equals the dump
//! row. Waiting for acknowledgements before sending rows would thus gain nothing, and one stuck
//! session could starve the dumps of all sessions.
//!
//! # Invariants
//!
//! - Rows are delivered after every change before `at` and before every change at or after `at`.
//! - A range finishes only when its last row was sent and every row was acknowledged.
//! - Every range ends exactly once, finished or abandoned, regardless of what sessions do.
//! - No row data is retained. A range holds at most one record per sent chunk.

mod range;

use std::{collections::BTreeMap, time::Duration};

use range::{Range, Stage};
pub use range::{RangeEnd, RowsSent, UnknownRows};

use crate::{checkpoint::Checkpoint, delivery::ledger::SessionId, lsn::Lsn};

/// Maximum ranges per subscription that have an open reader.
///
/// Each one holds a receive buffer (4 MiB), a few row batches in transit (256 KiB each) and a
/// snapshot on the dump source. Together they stay below a dump's memory budget of 64 MiB per node,
/// regardless of the consumer's behaviour.
pub const RANGES_OPEN_MAX: u32 = 8;

/// At least two, so that the next range opens while the current one is delivered.
const RANGES_OPEN_MIN: u32 = 2;

/// Maximum ranges in any stage, including those awaiting acknowledgement. This keeps a consumer
/// that never acknowledges from being sent a whole table.
pub const RANGES_HELD_MAX: usize = 16;

/// Maximum time that changes are held while a range opens. A standby normally lags by milliseconds.
/// One that lags by seconds must not stall the stream.
pub const HOLD_MAX: Duration = Duration::from_secs(5);

/// Maximum time that an opened range waits for the changes before it. Its reader holds a snapshot
/// on the dump source during this time. A consumer that needs longer lags too much to receive rows
/// now.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

/// A session loses its range if it neither receives nor acknowledges rows for this long while other
/// sessions are waiting.
pub const STALL_MAX: Duration = Duration::from_secs(30);

/// The stall timeout for a session that blocks only itself and a snapshot on the dump source. It is
/// longer so that a consumer can process all received rows and acknowledge them at the end.
pub const STALL_ALONE_MAX: Duration = Duration::from_secs(300);

/// The dump ranges of one subscription.
#[derive(Debug, Default)]
pub struct Splice {
    is_ordered: bool,
    ranges: BTreeMap<RangeNumber, Range>,
    last_number: u32,
    /// The number of ranges assigned to sessions so far.
    assigned_count: u64,
    /// The connected sessions, each with the highest range number that it was sent.
    sessions: BTreeMap<SessionId, RangeNumber>,
    /// All changes before this LSN were delivered.
    reached: Lsn,
    held_since: Option<Duration>,
    /// The last time that a range stopped blocking the next one.
    released_at: Duration,
    ended: Vec<(RangeNumber, RangeEnd)>,
}

/// A range's sequence number within one run of its subscription, starting at 1. It is the `seq` of
/// the range's rows on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeNumber(pub u32);

/// Which rows of a range are acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowAck {
    /// Any single row. The rows of a range share one checkpoint.
    One,
    /// The first N rows, and everything that the session received before them.
    UpTo(u64),
    /// All rows of a fully sent range, and everything that the session received before them.
    All,
}

impl Splice {
    /// Registers a session. The first session sets the ordering mode, which all sessions share.
    pub fn join(&mut self, session: SessionId, is_ordered: bool) {
        if self.sessions.is_empty() {
            self.is_ordered = is_ordered;
        }
        self.sessions.insert(session, RangeNumber(0));
    }

    /// Abandons all ranges, for when no task is left to complete them.
    pub fn abandon_all(&mut self, now: Duration) {
        self.end_all(&RangeEnd::Disconnected, now, |_| true);
    }

    /// Unregisters a session and abandons its ranges. If it was the last session, abandons all
    /// ranges.
    pub fn leave(&mut self, session: SessionId, now: Duration) {
        self.sessions.remove(&session);
        let is_last = self.sessions.is_empty();
        self.end_all(&RangeEnd::Disconnected, now, |range| {
            is_last || range.session() == Some(session)
        });
        if is_last {
            // The next run of the subscription may reread changes that this run delivered.
            self.reached = Lsn::ZERO;
        }
    }

    /// Abandons the ranges that are not fully sent, because delivery is stopping.
    pub fn withdraw(&mut self, now: Duration) {
        self.end_all(&RangeEnd::Disconnected, now, |range| {
            !matches!(range.stage, Stage::Sent { .. })
        });
    }

    /// Starts a range. Returns its number and the minimum position of its snapshot.
    ///
    /// This lowers the feed's limit to just after the transaction of `passed`, so no session may be
    /// reading from the feed.
    ///
    /// `passed` is the last entry that the consumer may have received. That is the last entry
    /// delivered in this run, or the end of the change log when this run began, which covers
    /// earlier runs. A consumer that skips changes it has already processed would never correct a
    /// row from an older snapshot.
    pub fn request(&mut self, passed: Checkpoint, now: Duration) -> (RangeNumber, Lsn) {
        let next = Lsn(passed.lsn.0.saturating_add(1));
        let bounds = self.ranges.values().filter_map(Range::unsent_bound);
        let at_least = bounds.chain([next]).max().unwrap_or(next);
        self.last_number = self.last_number.checked_add(1).unwrap_or(1);
        let number = RangeNumber(self.last_number);
        let range = Range::new(Stage::Opening { at_least }, now);
        self.ranges.insert(number, range);
        (number, at_least)
    }

    /// Records the snapshot position of a range. Returns whether the range is still needed.
    pub fn opened(&mut self, number: RangeNumber, at: Lsn, now: Duration) -> bool {
        let Some(range) = self.ranges.get_mut(&number) else {
            return false;
        };
        let Stage::Opening { at_least } = range.stage else {
            debug_assert!(false, "a range is opened only once");
            return false;
        };
        if at < at_least {
            self.end(number, RangeEnd::TooOld, now);
            return false;
        }
        range.stage = Stage::Waiting { at };
        range.since = now;
        true
    }

    /// Records that a range cannot be read. Does nothing if the range has already ended.
    pub fn failed(&mut self, number: RangeNumber, now: Duration) {
        self.stop(number, RangeEnd::Failed, now);
    }

    /// Returns the position at and after which no change may be delivered.
    #[must_use]
    pub fn limit(&self) -> Option<Lsn> {
        if self.ranges.is_empty() {
            return None;
        }
        let is_alone = self.is_alone();
        let bounds = self.ranges.values();
        bounds.filter_map(|range| range.bound(is_alone)).min()
    }

    /// Returns whether the feed has reached its limit, so that changes are held.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.limit().is_some_and(|limit| limit <= self.reached)
    }

    /// Records that every change before `bound` was delivered.
    pub fn reached(&mut self, bound: Lsn, now: Duration) {
        self.reached = self.reached.max(bound);
        if self.is_held() {
            self.held_since.get_or_insert(now);
        }
    }

    /// If a hold has just ended, returns how long the changes were held.
    pub fn hold_ended(&mut self, now: Duration) -> Option<Duration> {
        let since = self.held_since?;
        if self.is_held() {
            return None;
        }
        self.held_since = None;
        Some(now.saturating_sub(since))
    }

    /// Returns the range that is being delivered to the session.
    #[must_use]
    pub fn delivering(&self, session: SessionId) -> Option<RangeNumber> {
        let mut ranges = self.ranges.iter();
        ranges
            .find(|(_, range)| range.delivering_to(session).is_some())
            .map(|(number, _)| *number)
    }

    /// Assigns the next deliverable range, if any, to a session that has capacity.
    pub fn take(&mut self, session: SessionId, now: Duration) -> Option<RangeNumber> {
        let is_alone = self.is_alone();
        let reached = self.reached;
        let is_in_the_way = |range: &Range| match range.stage {
            Stage::Delivering { .. } => true,
            // The next range may have a newer version of the same row.
            Stage::Sent { session: owner, .. } => {
                !is_alone && owner != session && !range.is_acked()
            }
            Stage::Opening { .. } | Stage::Waiting { .. } => false,
        };
        if self.ranges.values().any(is_in_the_way) {
            return None;
        }
        let due = self.ranges.iter_mut().filter_map(|(number, range)| {
            let at = range.waiting_at().filter(|at| *at <= reached)?;
            Some((at, *number, range))
        });
        let (at, number, range) = due.min_by_key(|(at, number, _)| (*at, *number))?;
        self.assigned_count += 1;
        range.stage = Stage::Delivering { at, session };
        range.assigned_order = self.assigned_count;
        range.since = now;
        let highest = self.sessions.entry(session).or_default();
        *highest = number.max(*highest);
        Some(number)
    }

    /// Records a chunk that is about to be sent to the session. `is_last` is set if it contains the
    /// last row. Returns `false` if the session no longer owns the range, in which case the chunk
    /// must not be sent.
    pub fn sent(
        &mut self,
        number: RangeNumber,
        session: SessionId,
        rows: RowsSent,
        is_last: bool,
        now: Duration,
    ) -> bool {
        let Some(range) = self.ranges.get_mut(&number) else {
            return false;
        };
        let Some(at) = range.delivering_to(session) else {
            return false;
        };
        range.record_sent(rows, now);
        if is_last {
            range.stage = Stage::Sent { at, session };
            self.released_at = now;
        }
        true
    }

    /// Applies an acknowledgement of rows. Returns the number of newly acknowledged rows. For a
    /// cumulative acknowledgement, also returns the position before which the session's changes are
    /// implicitly acknowledged.
    ///
    /// An acknowledgement for a range that has already ended is ignored.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownRows`] if the rows were not sent to this session.
    pub fn ack(
        &mut self,
        session: SessionId,
        number: RangeNumber,
        ack: RowAck,
        now: Duration,
    ) -> Result<(u64, Option<Lsn>), UnknownRows> {
        let Some(range) = self.owned(session, number)? else {
            return Ok((0, None));
        };
        let mut acked = match ack {
            RowAck::One => range.ack(1, now)?,
            RowAck::UpTo(row) => range.ack_up_to(row, now)?,
            RowAck::All => range.ack_all(now)?,
        };
        let (turn, at) = (range.assigned_order, range.at());
        if ack == RowAck::One {
            return Ok((acked, None));
        }
        for range in self.ranges.values_mut() {
            if range.session() == Some(session) && range.assigned_order < turn {
                acked += range.ack_rest(now);
            }
        }
        Ok((acked, at))
    }

    /// Acknowledges the rows that the session received before a cumulatively acknowledged change.
    /// Returns their number.
    pub fn ack_before(&mut self, session: SessionId, change: Lsn, now: Duration) -> u64 {
        let own = self.ranges.values_mut().filter(|range| {
            range.session() == Some(session) && range.at().is_some_and(|at| at <= change)
        });
        own.map(|range| range.ack_rest(now)).sum()
    }

    /// Stops a range because its consumer requeued a row.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownRows`] if the row was not sent to this session.
    pub fn requeue(
        &mut self,
        session: SessionId,
        number: RangeNumber,
        reason: &str,
        now: Duration,
    ) -> Result<(), UnknownRows> {
        if let Some(range) = self.owned(session, number)? {
            range.ack(1, now)?;
            self.stop(number, RangeEnd::Requeued(reason.to_owned()), now);
        }
        Ok(())
    }

    /// In ordered mode, abandons the ranges that were delivered after a change that will be
    /// redelivered.
    pub fn rewound(&mut self, to: Lsn, now: Duration) {
        self.end_all(&RangeEnd::Rewound, now, |range| {
            range.session().is_some() && range.at().is_some_and(|at| at > to)
        });
    }

    /// Ends the ranges that are fully sent and acknowledged.
    ///
    /// In ordered mode, a range finishes only when no earlier change can be redelivered.
    /// `oldest_open` returns the first unacknowledged change.
    pub fn settle(&mut self, oldest_open: impl Fn() -> Option<Checkpoint>, now: Duration) {
        let is_ordered = self.is_ordered;
        let end_of = |range: &Range| {
            let Stage::Sent { at, .. } = range.stage else {
                return None;
            };
            if !range.is_acked() {
                return None;
            }
            if range.stopped.is_some() {
                return range.stopped.clone();
            }
            let is_past = !is_ordered || oldest_open().is_none_or(|open| open.lsn >= at);
            is_past.then(|| RangeEnd::Finished(range.rows_sent()))
        };
        let ranges = self.ranges.iter();
        let done: Vec<_> = ranges
            .filter_map(|(number, range)| Some((*number, end_of(range)?)))
            .collect();
        for (number, end) in done {
            self.end(number, end, now);
        }
    }

    /// Abandons the session's ranges with rows unacknowledged for longer than `timeout`. Returns
    /// the number of unacknowledged rows in those ranges.
    pub fn expire(&mut self, session: SessionId, timeout: Duration, now: Duration) -> u64 {
        let is_overdue = |range: &Range| {
            range.session() == Some(session)
                && range.oldest_unacked().is_some_and(|at| at + timeout <= now)
        };
        let own = self.ranges.values().filter(|range| is_overdue(range));
        let rows = own.map(|range| range.unacked().0 as u64).sum();
        self.end_all(&RangeEnd::Stalled, now, is_overdue);
        rows
    }

    /// Returns the next time at which [`Self::abandon_overdue`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let deadlines = self.ranges.values();
        deadlines.filter_map(|range| self.deadline(range)).min()
    }

    /// Abandons the ranges that have blocked other sessions or a dump source for too long.
    pub fn abandon_overdue(&mut self, now: Duration) {
        let ranges = self.ranges.iter();
        let overdue: Vec<_> = ranges
            .filter(|(_, range)| self.deadline(range).is_some_and(|at| at <= now))
            .map(|(number, range)| (*number, range.end_when_overdue()))
            .collect();
        for (number, end) in overdue {
            self.end(number, end, now);
        }
    }

    /// Resets the stall timer of a session that has capacity and is waiting for the range's reader.
    /// The sweep, a table's last range, may scan the whole table before it returns a row or ends.
    pub fn awaits_rows(&mut self, session: SessionId, now: Duration) {
        let mut ranges = self.ranges.values_mut();
        if let Some(range) = ranges.find(|range| range.delivering_to(session).is_some()) {
            range.since = now;
        }
    }

    /// Takes the ranges that have ended since the last call.
    pub fn take_ended(&mut self) -> Vec<(RangeNumber, RangeEnd)> {
        std::mem::take(&mut self.ended)
    }

    /// Returns whether [`Self::take_ended`] would return any range.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Returns the rows and bytes that the session has not acknowledged.
    #[must_use]
    pub fn unacked(&self, session: SessionId) -> (usize, usize) {
        let own = self.ranges.values();
        own.filter(|range| range.session() == Some(session))
            .map(Range::unacked)
            .fold((0, 0), |sum, (rows, bytes)| (sum.0 + rows, sum.1 + bytes))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of ranges with an open reader and the total number of ranges.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        let sent = self.ranges.values();
        let sent = sent.filter(|range| matches!(range.stage, Stage::Sent { .. }));
        (self.ranges.len() - sent.count(), self.ranges.len())
    }

    /// Returns whether no other session waits for the session that holds a range. In ordered mode,
    /// the standby sessions wait for the active session to end anyway.
    fn is_alone(&self) -> bool {
        self.is_ordered || self.sessions.len() <= 1
    }

    fn deadline(&self, range: &Range) -> Option<Duration> {
        let is_alone = self.is_alone();
        let stall = if is_alone { STALL_ALONE_MAX } else { STALL_MAX };
        // Start the timeout when the range became next in line, so that time spent behind another
        // range does not count.
        let held = self.held_since.unwrap_or(range.since);
        let turn = range.since.max(self.released_at).max(held);
        match range.stage {
            Stage::Opening { at_least } => (self.is_held() && self.limit() == Some(at_least))
                .then(|| turn + HOLD_MAX)
                .filter(|_| !self.is_delivering()),
            Stage::Waiting { at } if at > self.reached => {
                (!self.is_delivering()).then(|| turn + WAIT_MAX)
            }
            Stage::Waiting { .. } => (!self.is_delivering()).then(|| turn + stall),
            Stage::Delivering { .. } => Some(range.since + stall),
            // Other sessions are waiting, or the dump is waiting to reassign the stopped range.
            Stage::Sent { .. } => (!range.is_acked() && (!is_alone || range.stopped.is_some()))
                .then(|| range.since + STALL_MAX),
        }
    }

    fn is_delivering(&self) -> bool {
        let mut ranges = self.ranges.values();
        ranges.any(|range| matches!(range.stage, Stage::Delivering { .. }))
    }

    /// Returns the session's range, or `None` if the range has ended.
    fn owned(
        &mut self,
        session: SessionId,
        number: RangeNumber,
    ) -> Result<Option<&mut Range>, UnknownRows> {
        let highest = self.sessions.get(&session).copied().unwrap_or_default();
        match self.ranges.get_mut(&number) {
            Some(range) if range.session() == Some(session) => Ok(Some(range)),
            None if number > RangeNumber(0) && number <= highest => Ok(None),
            Some(_) | None => Err(UnknownRows),
        }
    }

    /// Stops a range. It ends once all its sent rows are acknowledged or requeued.
    fn stop(&mut self, number: RangeNumber, end: RangeEnd, now: Duration) {
        let Some(range) = self.ranges.get_mut(&number) else {
            return;
        };
        match (range.at(), range.session()) {
            (Some(at), Some(session)) if !range.is_acked() => {
                range.stage = Stage::Sent { at, session };
                range.stopped.get_or_insert(end);
                self.released_at = now;
            }
            _ => {
                let first = range.stopped.take();
                self.end(number, first.unwrap_or(end), now);
            }
        }
    }

    fn end_all(&mut self, end: &RangeEnd, now: Duration, is_meant: impl Fn(&Range) -> bool) {
        let ranges = self.ranges.iter();
        let meant: Vec<_> = ranges
            .filter(|(_, range)| is_meant(range))
            .map(|(number, _)| *number)
            .collect();
        for number in meant {
            self.end(number, end.clone(), now);
        }
    }

    fn end(&mut self, number: RangeNumber, end: RangeEnd, now: Duration) {
        if let Some(range) = self.ranges.remove(&number) {
            // Ranges open concurrently, so an opening range did not block the others.
            if !matches!(range.stage, Stage::Opening { .. }) {
                self.released_at = now;
            }
            self.ended.push((number, end));
        }
    }
}

/// Returns how many ranges may have an open reader. `wanted` is the requested concurrency of each
/// dump that has a range in this subscription.
///
/// Additional open ranges would only hold snapshots and memory and delay the consumer's changes.
#[must_use]
pub fn open_max(wanted: impl IntoIterator<Item = u32>) -> usize {
    let sum = wanted.into_iter().fold(0, u32::saturating_add);
    sum.clamp(RANGES_OPEN_MIN, RANGES_OPEN_MAX) as usize
}

#[cfg(test)]
mod tests;
