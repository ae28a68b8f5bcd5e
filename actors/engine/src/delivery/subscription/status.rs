//! The status of a subscription, as reported to operators.

use std::time::Duration;

use super::Subscription;
use crate::{
    checkpoint::Checkpoint,
    cluster::SubscriptionId,
    delivery::{capture_options::Mode, ledger::Ledger},
    lsn::PgTime,
};

/// Maximum number of client names in a status.
const STATUS_CLIENTS_MAX: usize = 16;

/// With more undelivered WAL than this, a connected consumer has a backlog. With less, its changes
/// have probably just arrived.
const BACKLOG_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionStatus {
    pub id: SubscriptionId,
    /// The delivery mode. It has the default value while no session is connected.
    pub mode: Mode,
    /// Connected sessions.
    pub session_count: usize,
    /// The number of distinct reader kinds among the sessions. If there are several, each misses
    /// the changes that the others receive.
    pub reader_kinds: usize,
    /// The client names, limited to `STATUS_CLIENTS_MAX`.
    pub clients: Vec<String>,
    /// The low watermark: all entries up to here are acknowledged or filtered out.
    pub low_watermark: Checkpoint,
    /// The saved low watermark, which survives a crash. `None` before the first save.
    pub durable_low_watermark: Option<Checkpoint>,
    /// Messages that were delivered and not acknowledged.
    pub unacked: usize,
    /// Payload bytes held in memory until they are acknowledged.
    pub retained_bytes: usize,
    /// Messages redelivered since the subscription was loaded into memory.
    pub redelivered_count: u64,
    /// Dump ranges that are being read or delivered, or are awaiting acknowledgement.
    pub range_count: usize,
    /// Bytes of WAL between the low watermark and the durable end of the change log. It is at least
    /// 1 while an entry is pending. `None` if the change log cannot be read.
    pub lag_bytes: Option<u64>,
    /// The difference between the commit times at the low watermark and at the end of the change
    /// log. `None` if either is unknown.
    pub lag: Option<Duration>,
    /// `None` unless this node has served a session since it started.
    pub last_seen: Option<LastSeen>,
    /// Whether the change log has lost entries after the low watermark, so that no session can open.
    pub is_overtaken: bool,
    /// The commit time of the oldest unacknowledged change. `None` if there is none, or if unknown.
    pub pending_since: Option<PgTime>,
    /// How long ago that change was first delivered. `None` if no session has received it.
    pub unacked_for: Option<Duration>,
    /// Messages acknowledged since the first of the connected sessions opened.
    pub acked_count: u64,
    /// How long ago the last of those messages was acknowledged.
    pub last_ack_age: Option<Duration>,
}

/// The most recent contact with a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastSeen {
    /// When the last session ended, or the current time if a session is connected.
    pub at: PgTime,
    /// Whether all connected sessions, or else the last session, set the option `Gaps`.
    pub receives_gaps: bool,
}

impl SubscriptionStatus {
    /// Returns the status of a subscription for which only the durable low watermark is known.
    /// `end` is the last entry of the change log and its commit time.
    #[must_use]
    pub fn inactive(
        id: SubscriptionId,
        low_watermark: Checkpoint,
        end: Option<(Checkpoint, PgTime)>,
    ) -> Self {
        Self {
            id,
            low_watermark,
            durable_low_watermark: Some(low_watermark),
            lag_bytes: end.map(|(last, _)| lag_bytes(low_watermark, last)),
            lag: end.and_then(|end| lag(low_watermark, PgTime(0), end)),
            ..Self::default()
        }
    }
}

impl Subscription {
    /// Returns the status, or `None` if the cursor is not loaded. `end` is the last entry of the
    /// change log and its commit time.
    #[must_use]
    pub fn status(
        &self,
        id: &SubscriptionId,
        end: (Checkpoint, PgTime),
        now: Duration,
    ) -> Option<SubscriptionStatus> {
        let ledger = self.ledger.as_ref();
        let low_watermark = match ledger {
            Some(ledger) => ledger.exact_low_watermark(),
            None => self.cursor.as_ref()?.low_watermark,
        };
        let clients = self.readers.clients().into_iter();
        let first_open = ledger.and_then(Ledger::first_open_times);
        let pending_since = match first_open {
            Some((commit_time, _)) => Some(commit_time),
            None => ledger.and_then(|ledger| undelivered_since(ledger, end)),
        };
        Some(SubscriptionStatus {
            pending_since: pending_since.filter(|it| *it != PgTime(0)),
            unacked_for: first_open.map(|(_, at)| now.saturating_sub(at)),
            acked_count: self.acked_count,
            last_ack_age: self.acked_at.map(|at| now.saturating_sub(at)),
            mode: self.mode,
            session_count: self.sessions.len(),
            reader_kinds: self.readers.kind_count(),
            clients: clients
                .take(STATUS_CLIENTS_MAX)
                .map(str::to_owned)
                .collect(),
            durable_low_watermark: self
                .saving
                .saved
                .as_ref()
                .map(|cursor| cursor.low_watermark),
            unacked: ledger.map_or(0, Ledger::open_count),
            retained_bytes: ledger.map_or(0, Ledger::retained_bytes),
            redelivered_count: self.redelivered_count,
            range_count: self.splice.counts().1,
            lag: lag(
                low_watermark,
                ledger.map_or(PgTime(0), Ledger::low_watermark_time),
                end,
            ),
            ..SubscriptionStatus::inactive(id.clone(), low_watermark, Some(end))
        })
    }
}

/// Estimates the commit time of the next change, which has not been read yet.
fn undelivered_since(ledger: &Ledger, (last, last_time): (Checkpoint, PgTime)) -> Option<PgTime> {
    match lag_bytes(ledger.admitted(), last) {
        0 => None,
        1..=BACKLOG_BYTES => Some(last_time),
        _ => Some(ledger.low_watermark_time()),
    }
}

/// All entries of a transaction have its commit LSN, so the LSNs alone would hide a pending change of
/// the last transaction.
fn lag_bytes(low_watermark: Checkpoint, last: Checkpoint) -> u64 {
    let bytes = last.lsn.bytes_since(low_watermark.lsn);
    bytes.max(u64::from(low_watermark < last))
}

/// Returns the time between the commits at the low watermark and at `end`, or `None` if the first
/// is unknown.
fn lag(
    low_watermark: Checkpoint,
    low_watermark_time: PgTime,
    end: (Checkpoint, PgTime),
) -> Option<Duration> {
    if low_watermark >= end.0 {
        return Some(Duration::ZERO);
    }
    let micros = end.1.0.saturating_sub(low_watermark_time.0);
    let lag = Duration::from_micros(u64::try_from(micros).unwrap_or(0));
    (low_watermark_time != PgTime(0)).then_some(lag)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[test]
    fn a_pending_change_of_the_last_transaction_is_lag() {
        let end = Some((Checkpoint::new(Lsn(50), 2), PgTime(0)));
        for (lsn, seq, expected) in [(20, 2, 30), (50, 0, 1), (50, 2, 0), (60, 0, 0)] {
            let low_watermark = Checkpoint::new(Lsn(lsn), seq);
            let status =
                SubscriptionStatus::inactive(SubscriptionId::default(), low_watermark, end);
            assert_eq!(status.lag_bytes, Some(expected), "{low_watermark}");
        }
    }
}
