//! Back-off after a sink's errors, and the limit on how long it retries.

use std::time::Duration;

use pgcapture_engine::{backoff::Backoff, codes::sink, sink::error::SinkError};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::status::{State, Status};
use crate::definition::Definition;

const FIRST_DELAY: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// A session without any write counts as recovered after this time. The error may otherwise be
/// about to recur, as soon as the session delivers the same rows.
const IDLE_RECOVERY: Duration = Duration::from_secs(2);

/// How long a session must last before the back-off and the retry limit start again.
const IDLE_RESET: Duration = Duration::from_secs(60);

pub(super) struct Retry {
    sink: String,
    pub(super) limit: Duration,
    backoff: Backoff,
    failing_since: Option<Instant>,
    idle_since: Option<Instant>,
    status: watch::Sender<Status>,
    /// Whether large rows are being written, or the previous session ended at such rows.
    pub(super) is_large_write_pending: bool,
}

impl Retry {
    pub(super) fn new(definition: &Definition, status: watch::Sender<Status>) -> Self {
        Self {
            sink: definition.names().sink.clone(),
            limit: definition.settings.retry_for,
            backoff: Backoff::new(FIRST_DELAY, DELAY_MAX),
            failing_since: None,
            idle_since: None,
            status,
            is_large_write_pending: false,
        }
    }

    /// Reports an error and waits before the next attempt. Returns the error with which the sink
    /// halts instead.
    pub(super) async fn wait(&mut self, error: SinkError) -> Result<(), SinkError> {
        if !error.is_retryable() {
            return Err(error);
        }
        self.idle_since = None;
        // A target that limits its rate fails again and again, but works.
        if error.has_progressed {
            self.failing_since = None;
            self.backoff.reset();
        }
        let elapsed = self
            .failing_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        if elapsed >= self.limit {
            let message = format!(
                "still failing after {:?}: {}: {error}",
                self.limit, error.code.code
            );
            return Err(SinkError::new(&sink::RETRIES_EXHAUSTED, message));
        }
        let delay = self
            .backoff
            .next_delay(rand::random())
            .max(error.retry_after);
        tracing::warn!(
            sink = self.sink,
            code = error.code.code,
            ?delay,
            "sink retries: {error}"
        );
        self.status
            .send_modify(|status| status.fail(State::Retrying, error));
        sleep(delay).await;
        Ok(())
    }

    /// Records a successful write.
    pub(super) fn succeeded(&mut self) {
        if self.failing_since.take().is_some() {
            tracing::info!(sink = self.sink, "sink recovered");
        }
        self.backoff.reset();
        self.report_running();
    }

    /// Records that the target and the session are open.
    pub(super) fn idled(&mut self) {
        // The sink is not idle, but waits for its turn at the rows that have failed.
        if self.is_large_write_pending {
            return;
        }
        let idle_for = self.idle_since.get_or_insert_with(Instant::now).elapsed();
        if self.failing_since.is_none() || idle_for >= IDLE_RESET {
            self.succeeded();
        } else if idle_for >= IDLE_RECOVERY {
            self.report_running();
        }
    }

    fn report_running(&self) {
        self.status.send_if_modified(|status| {
            (status.error, status.failing_since) = (None, None);
            std::mem::replace(&mut status.state, State::Running) != State::Running
        });
    }
}
