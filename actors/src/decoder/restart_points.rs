//! Keeps a slot's restart LSN recent, so that short COPY calls reread little WAL.

use std::time::Duration;

use pgcapture_engine::backoff::Backoff;
use tokio::time::Instant;

use crate::postgres::{
    Connection, PgError,
    catalog::{self, RestartState},
};

/// Timeout for creating a marker slot, a temporary slot that forces a running-transactions record. Its creation waits
/// for open transactions, and changes are delayed meanwhile.
const MARKER_TIMEOUT: Duration = Duration::from_millis(250);

/// Back-off after a marker slot has failed. It doubles, because each failure is an error in the
/// server's log.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct RestartPoints {
    backoff: Backoff,
    not_before: Instant,
}

impl Default for RestartPoints {
    fn default() -> Self {
        Self {
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            not_before: Instant::now(),
        }
    }
}

impl RestartPoints {
    /// Asks the server to write a running-transactions record. The session must not own a
    /// temporary slot.
    pub(super) async fn write(
        &mut self,
        session: &mut Connection,
        slot: &str,
        state: RestartState,
    ) -> Result<(), PgError> {
        if state.can_log {
            return catalog::log_running_transactions(session).await;
        }
        if Instant::now() < self.not_before {
            return Ok(());
        }
        match catalog::create_marker(session, slot, MARKER_TIMEOUT).await {
            Err(error @ PgError::Server(_)) => {
                tracing::debug!(slot, %error, "cannot create a marker slot");
                self.not_before = Instant::now() + self.backoff.next_delay(1.0);
                Ok(())
            }
            created => created.map(|_| self.backoff.reset()),
        }
    }
}
