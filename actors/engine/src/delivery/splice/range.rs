//! The state of one dump range: its stage and its sent and acknowledged rows.

use std::{collections::VecDeque, time::Duration};

use crate::{delivery::ledger::SessionId, lsn::Lsn};

/// The amount delivered of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowsSent {
    pub row_count: u64,
    /// Encoded bytes.
    pub bytes: u64,
}

/// How a range ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RangeEnd {
    /// Every row was acknowledged.
    Finished(RowsSent),
    /// The range's session disconnected, or the subscription's last session did.
    Disconnected,
    /// The consumer requeued a row, with this reason.
    Requeued(String),
    /// An older change will be redelivered, and the rows must follow it.
    Rewound,
    /// No rows were received or acknowledged for too long, or the preceding changes did not arrive.
    Stalled,
    /// The snapshot arrived too late or was older than required.
    TooOld,
    /// The range could not be read.
    Failed,
}

/// A consumer acknowledged rows that were never sent to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnknownRows;

/// The lifecycle stage of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The snapshot is being taken. Its position must be at least `at_least`.
    Opening { at_least: Lsn },
    /// The changes before `at` are being delivered.
    Waiting { at: Lsn },
    /// The rows are being sent.
    Delivering { at: Lsn, session: SessionId },
    /// All rows were sent, or the range was stopped.
    Sent { at: Lsn, session: SessionId },
}

#[derive(Debug)]
pub(super) struct Range {
    pub(super) stage: Stage,
    /// The time of the last progress.
    pub(super) since: Duration,
    /// The order in which the range was assigned to a session, among all ranges.
    pub(super) assigned_order: u64,
    /// The reason that the range was stopped early, if it was.
    pub(super) stopped: Option<RangeEnd>,
    sent: RowsSent,
    acked: u64,
    /// The unacknowledged chunks, oldest first.
    unacked: VecDeque<Chunk>,
}

/// Rows that were sent together.
#[derive(Clone, Copy, Debug)]
struct Chunk {
    rows: u64,
    bytes: u64,
    sent_at: Duration,
}

impl Range {
    pub(super) fn new(stage: Stage, now: Duration) -> Self {
        Self {
            stage,
            since: now,
            assigned_order: 0,
            stopped: None,
            sent: RowsSent::default(),
            acked: 0,
            unacked: VecDeque::new(),
        }
    }

    /// Returns the outcome of the range if its deadline passes.
    pub(super) fn end_when_overdue(&self) -> RangeEnd {
        match (&self.stopped, self.stage) {
            (Some(end), _) => end.clone(),
            (None, Stage::Opening { .. }) => RangeEnd::TooOld,
            (None, _) => RangeEnd::Stalled,
        }
    }

    /// Returns the session that the range is assigned to.
    pub(super) const fn session(&self) -> Option<SessionId> {
        match self.stage {
            Stage::Delivering { session, .. } | Stage::Sent { session, .. } => Some(session),
            Stage::Opening { .. } | Stage::Waiting { .. } => None,
        }
    }

    pub(super) const fn at(&self) -> Option<Lsn> {
        match self.stage {
            Stage::Opening { .. } => None,
            Stage::Waiting { at } | Stage::Delivering { at, .. } | Stage::Sent { at, .. } => {
                Some(at)
            }
        }
    }

    pub(super) const fn waiting_at(&self) -> Option<Lsn> {
        match self.stage {
            Stage::Waiting { at } => Some(at),
            Stage::Opening { .. } | Stage::Delivering { .. } | Stage::Sent { .. } => None,
        }
    }

    /// Returns the range's position if it is being delivered to this session.
    pub(super) fn delivering_to(&self, session: SessionId) -> Option<Lsn> {
        match self.stage {
            Stage::Delivering { at, session: owner } => (owner == session).then_some(at),
            Stage::Opening { .. } | Stage::Waiting { .. } | Stage::Sent { .. } => None,
        }
    }

    /// Returns the position at which the range holds the feed until its rows are sent.
    pub(super) const fn unsent_bound(&self) -> Option<Lsn> {
        match self.stage {
            Stage::Opening { at_least } => Some(at_least),
            Stage::Waiting { at } | Stage::Delivering { at, .. } => Some(at),
            Stage::Sent { .. } => None,
        }
    }

    /// Returns the position at which the range currently holds the feed.
    pub(super) fn bound(&self, is_alone: bool) -> Option<Lsn> {
        match self.stage {
            Stage::Sent { at, .. } => (!is_alone && !self.is_acked()).then_some(at),
            Stage::Opening { .. } | Stage::Waiting { .. } | Stage::Delivering { .. } => {
                self.unsent_bound()
            }
        }
    }

    /// Records sent rows.
    pub(super) fn record_sent(&mut self, rows: RowsSent, now: Duration) {
        self.since = now;
        if rows.row_count == 0 {
            return;
        }
        self.sent.row_count += rows.row_count;
        self.sent.bytes += rows.bytes;
        self.unacked.push_back(Chunk {
            rows: rows.row_count,
            bytes: rows.bytes,
            sent_at: now,
        });
    }

    pub(super) const fn rows_sent(&self) -> RowsSent {
        self.sent
    }

    pub(super) const fn is_acked(&self) -> bool {
        self.acked == self.sent.row_count
    }

    /// Returns the unacknowledged rows and bytes. An acknowledgement does not identify its row, so
    /// its bytes are deducted from the oldest chunk at that chunk's average row size.
    pub(super) fn unacked(&self) -> (usize, usize) {
        let sum = self.unacked.iter().fold((0, 0), |sum, chunk| {
            (sum.0 + chunk.rows, sum.1 + chunk.bytes)
        });
        let usize_of = |value| usize::try_from(value).unwrap_or(usize::MAX);
        (usize_of(sum.0), usize_of(sum.1))
    }

    /// Returns the send time of the oldest chunk that is not fully acknowledged.
    pub(super) fn oldest_unacked(&self) -> Option<Duration> {
        self.unacked.front().map(|chunk| chunk.sent_at)
    }

    /// Acknowledges `rows` more rows and returns that number. A duplicate acknowledgement is
    /// ignored once all rows are acknowledged.
    pub(super) fn ack(&mut self, rows: u64, now: Duration) -> Result<u64, UnknownRows> {
        if rows == 1 && self.is_acked() && matches!(self.stage, Stage::Sent { .. }) {
            return Ok(0);
        }
        if self.acked + rows > self.sent.row_count {
            return Err(UnknownRows);
        }
        self.acked += rows;
        self.since = now;
        let mut rest = rows;
        while let Some(chunk) = self.unacked.front_mut() {
            if chunk.rows > rest {
                chunk.bytes -= chunk.bytes / chunk.rows * rest;
                chunk.rows -= rest;
                break;
            }
            rest -= chunk.rows;
            self.unacked.pop_front();
        }
        Ok(rows)
    }

    /// Acknowledges the first `row` rows.
    pub(super) fn ack_up_to(&mut self, row: u64, now: Duration) -> Result<u64, UnknownRows> {
        self.ack(row.saturating_sub(self.acked), now)
    }

    /// Acknowledges all rows. Fails unless the last row was sent.
    pub(super) fn ack_all(&mut self, now: Duration) -> Result<u64, UnknownRows> {
        match self.stage {
            Stage::Sent { .. } => Ok(self.ack_rest(now)),
            Stage::Opening { .. } | Stage::Waiting { .. } | Stage::Delivering { .. } => {
                Err(UnknownRows)
            }
        }
    }

    /// Acknowledges all rows sent so far.
    pub(super) fn ack_rest(&mut self, now: Duration) -> u64 {
        let rows = self.sent.row_count - self.acked;
        if rows > 0 {
            self.acked = self.sent.row_count;
            self.unacked.clear();
            self.since = now;
        }
        rows
    }
}
