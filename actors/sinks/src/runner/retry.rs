//! Waits between a sink's attempts, and reports its errors and its recovery.

use std::time::Duration;

use pgcapture_engine::sink::{
    error::SinkError,
    retry::{Recovery, RetrySchedule},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::status::{State, Status};
use crate::definition::Definition;

pub(super) struct Retry {
    sink: String,
    schedule: RetrySchedule,
    started: Instant,
    status: watch::Sender<Status>,
    /// Whether large rows are being written, or the previous session ended while writing large rows.
    pub(super) is_large_write_pending: bool,
}

impl Retry {
    pub(super) fn new(definition: &Definition, status: watch::Sender<Status>) -> Self {
        Self {
            sink: definition.names().sink.clone(),
            schedule: RetrySchedule::new(definition.settings.retry_for),
            started: Instant::now(),
            status,
            is_large_write_pending: false,
        }
    }

    pub(super) const fn limit(&self) -> Duration {
        self.schedule.limit()
    }

    /// Reports an error and waits before the next attempt. Returns the error with which the sink
    /// halts instead.
    pub(super) async fn wait(&mut self, error: SinkError) -> Result<(), SinkError> {
        let now = self.started.elapsed();
        let delay = self.schedule.failed(&error, now, rand::random())?;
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
        if self.schedule.succeeded() {
            tracing::info!(sink = self.sink, "sink recovered");
        }
        self.report_running();
    }

    /// Records that the target and the session are open.
    pub(super) fn idled(&mut self) {
        // The sink is not idle: it is waiting for its turn to retry the large rows that failed.
        if self.is_large_write_pending {
            return;
        }
        match self.schedule.idled(self.started.elapsed()) {
            Recovery::Complete => self.succeeded(),
            Recovery::Probable => self.report_running(),
            Recovery::Unknown => {}
        }
    }

    fn report_running(&self) {
        self.status.send_if_modified(|status| {
            (status.error, status.failing_since) = (None, None);
            std::mem::replace(&mut status.state, State::Running) != State::Running
        });
    }
}
