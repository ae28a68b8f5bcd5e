//! Sends standby status updates to PostgreSQL from a dedicated task.
//!
//! The task never waits for the reader or the change log, so a blocked change log cannot trigger
//! `wal_sender_timeout`. It sends an update soon after the confirmed LSN advances, immediately when
//! the server requests a reply, and otherwise once a second as a heartbeat. If nothing was received
//! during that second, it requests a reply. If commits would wait for this client, it either
//! reports immediately or reports no flush LSN at all; see [`pgcapture_engine::slot::synchronous`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use pgcapture_engine::{
    lsn::{Lsn, PgTime},
    slot::synchronous::SyncRole,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::received::EventSummary;
use crate::{
    clock::now,
    postgres::{
        connection::{transport::Transport, wire::Wire},
        error::PgError,
    },
    supervise::{self, Task, TaskKind},
};

/// Maximum interval between status updates.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between updates of an advancing LSN. An update costs a busy walsender more than
/// its few bytes suggest: at 50 per second, a backlog was measured to stream at half the rate. An
/// LSN that is half a second old retains negligible WAL.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
struct Shared {
    received: AtomicU64,
    confirmed: AtomicU64,
    reply_requested: AtomicBool,
    has_received: AtomicBool,
    /// The next update should request the server's position.
    wants_reply: AtomicBool,
    /// Report no flush LSN, so that PostgreSQL waits for other standbys.
    is_abstaining: AtomicBool,
    /// Commits wait for our confirmations, so report them immediately.
    is_synchronous: AtomicBool,
    wake: Notify,
}

/// Sets the positions to report, which never decrease. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StatusHandle {
    shared: Arc<Shared>,
}

impl StatusHandle {
    pub(super) fn new(start: Lsn) -> Self {
        let shared = Shared {
            received: AtomicU64::new(start.0),
            ..Shared::default()
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Confirms that everything before `lsn` is durable, so PostgreSQL may discard it. An LSN below
    /// the current one is ignored.
    pub fn confirm(&self, lsn: Lsn) {
        self.received(lsn);
        if self.shared.confirmed.fetch_max(lsn.0, Ordering::AcqRel) < lsn.0 {
            self.shared.wake.notify_one();
        }
    }

    /// Records that everything before `lsn` has been received. The stream calls this automatically.
    /// The server shows it as `write_lsn`.
    pub fn received(&self, lsn: Lsn) {
        self.shared.received.fetch_max(lsn.0, Ordering::AcqRel);
    }

    /// Sets how to report to a server that may treat this client as a synchronous standby. With `Abstain`, no flush LSN
    /// is reported, so the caller must advance the slot with SQL after the stream ends.
    pub fn set_sync_mode(&self, part: SyncRole) {
        let (abstains, is_prompt) = (part == SyncRole::Abstain, part == SyncRole::Acknowledge);
        let abstained = self.shared.is_abstaining.swap(abstains, Ordering::AcqRel);
        let was_prompt = self.shared.is_synchronous.swap(is_prompt, Ordering::AcqRel);
        if abstains != abstained || is_prompt != was_prompt {
            // Report now, because the previous update blocks commits until it is replaced.
            self.shared.reply_requested.store(true, Ordering::Release);
            self.shared.wake.notify_one();
        }
    }

    /// Requests the server's position now. The server responds with a keepalive.
    pub fn request_reply(&self) {
        self.shared.wants_reply.store(true, Ordering::Release);
        self.shared.wake.notify_one();
    }

    #[must_use]
    pub fn confirmed(&self) -> Lsn {
        Lsn(self.shared.confirmed.load(Ordering::Acquire))
    }

    pub(super) fn record_events(&self, seen: &EventSummary) {
        self.received(seen.received);
        self.shared.has_received.store(true, Ordering::Relaxed);
        if seen.reply_requested {
            self.shared.reply_requested.store(true, Ordering::Release);
            self.shared.wake.notify_one();
        }
    }
}

/// Starts the task. When `stop` is cancelled, it sends a final update and exits.
pub(super) fn spawn(
    slot: &str,
    handle: StatusHandle,
    wire: &Wire,
    stop: CancellationToken,
) -> Task<Result<(), PgError>> {
    let transport = wire.transport.clone();
    supervise::spawn(TaskKind::StatusUpdates, slot, async move {
        let mut reporter = Reporter::new(handle, transport);
        let result = reporter.run(&stop).await;
        if let Err(error) = &result {
            tracing::debug!(%error, "cannot send status updates to PostgreSQL");
            // The reader might not notice the failure otherwise.
            reporter.transport.shutdown();
        }
        result
    })
}

struct Reporter {
    shared: Arc<Shared>,
    transport: Transport,
    reported: u64,
    last: Instant,
}

impl Reporter {
    fn new(handle: StatusHandle, transport: Transport) -> Self {
        Self {
            shared: handle.shared,
            transport,
            reported: 0,
            last: Instant::now(),
        }
    }

    async fn run(&mut self, stop: &CancellationToken) -> Result<(), PgError> {
        loop {
            let is_moved = self.shared.confirmed.load(Ordering::Acquire) > self.reported;
            let pause = match is_moved {
                true if self.shared.is_synchronous.load(Ordering::Acquire) => Duration::ZERO,
                true => CONFIRM_INTERVAL,
                false => REPORT_INTERVAL,
            };
            let due = self.last + pause;
            tokio::select! {
                // Stopping has priority over replies, and replies over the timer.
                biased;
                () = stop.cancelled() => return self.report(false).await,
                () = self.shared.wake.notified() => {
                    let is_reply = self.shared.reply_requested.swap(false, Ordering::AcqRel);
                    let wants_reply = self.shared.wants_reply.swap(false, Ordering::AcqRel);
                    if is_reply || wants_reply {
                        self.report(wants_reply).await?;
                    }
                }
                () = sleep_until(due) => {
                    let request_reply = !self.shared.has_received.swap(false, Ordering::Relaxed);
                    self.report(request_reply && !is_moved).await?;
                }
            }
        }
    }

    async fn report(&mut self, request_reply: bool) -> Result<(), PgError> {
        let confirmed = self.shared.confirmed.load(Ordering::Acquire);
        let received = self.shared.received.load(Ordering::Acquire);
        let abstains = self.shared.is_abstaining.load(Ordering::Acquire);
        let flushed = if abstains { Lsn::ZERO } else { Lsn(confirmed) };
        let frame = status_update(Lsn(received), flushed, now(), request_reply);
        self.transport
            .write_all(&frame)
            .await
            .map_err(PgError::Io)?;
        self.reported = confirmed;
        self.last = Instant::now();
        Ok(())
    }
}

/// Encodes a standby status update. The confirmed LSN is also sent as the apply LSN, because
/// durable changes count as applied. Zero means no position: the slot does not advance, and no
/// commit waits for this client.
fn status_update(received: Lsn, confirmed: Lsn, now: PgTime, request_reply: bool) -> [u8; 39] {
    let mut frame = [0; 39];
    let fields: [&[u8]; 8] = [
        b"d",
        &38_u32.to_be_bytes(),
        b"r",
        &received.0.to_be_bytes(),
        &confirmed.0.to_be_bytes(),
        &confirmed.0.to_be_bytes(),
        &now.0.to_be_bytes(),
        &[u8::from(request_reply)],
    ];
    for (target, byte) in frame.iter_mut().zip(fields.into_iter().flatten()) {
        *target = *byte;
    }
    frame
}

pub(super) const fn copy_done() -> [u8; 5] {
    [b'c', 0, 0, 0, 4]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_update_has_the_fields_that_the_server_reads() {
        let frame = status_update(Lsn(2), Lsn(1), PgTime(3), true);
        assert_eq!(frame[..6], [b'd', 0, 0, 0, 38, b'r']);
        assert_eq!(frame[13], 2);
        assert_eq!((frame[21], frame[29], frame[37], frame[38]), (1, 1, 3, 1));
    }

    #[test]
    fn the_confirmed_lsn_never_decreases() {
        let handle = StatusHandle::new(Lsn(5));
        handle.confirm(Lsn(9));
        handle.confirm(Lsn(7));
        assert_eq!(handle.confirmed(), Lsn(9));
    }
}
