//! Starts the dump for a sink's resync requests, and finishes the requests when it has ended.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{backoff::Backoff, codes::sink, sink::error::SinkError};
use tokio::{sync::watch, time::Instant};

use super::{retry::Retry, status::Status, target::TargetWriter};
use crate::host::Host;

const FIRST_DELAY: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(60);

pub(super) struct Resync {
    host: Arc<dyn Host>,
    status: watch::Sender<Status>,
    backoff: Backoff,
    next_step: Instant,
    /// The number of consecutive dumps that left resync requests unsatisfied.
    failed_dumps: u32,
    /// When the target first failed to remove the rows that are older than the claimed dump.
    end_failing_since: Option<Instant>,
}

impl Resync {
    pub(super) fn new(host: Arc<dyn Host>, status: watch::Sender<Status>) -> Self {
        Self {
            host,
            status,
            backoff: Backoff::new(FIRST_DELAY, DELAY_MAX),
            next_step: Instant::now(),
            failed_dumps: 0,
            end_failing_since: None,
        }
    }

    /// Takes the next step, if there is one. A step that fails is retried later, and does not stop the sink's changes.
    pub(super) async fn advance(
        &mut self,
        target: &mut TargetWriter,
        retry: &mut Retry,
    ) -> Result<(), SinkError> {
        let progress = self.host.progress();
        if progress.claim.is_none() {
            self.end_failing_since = None;
        }
        if progress.requests.is_empty() && progress.claim.is_none() {
            self.backoff.reset();
            self.report(None);
            return Ok(());
        }
        let dump = progress
            .claim
            .as_ref()
            .and_then(|claim| self.host.dump(claim.dump));
        if let Some(outcome) =
            progress.after_dump(dump.as_deref(), self.failed_dumps, rand::random())
        {
            if Instant::now() < self.next_step {
                return Ok(());
            }
            if let Some(error) = target.write_ends(outcome.ends, retry).await? {
                let since = self.end_failing_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= retry.limit() {
                    self.host.save(progress.cancel_claimed()).await?;
                }
                self.report(Some(error));
                return Ok(());
            }
            self.host.save(outcome.changes).await?;
            let will_retry =
                outcome.problem.is_some() && self.host.progress().next_dump().is_some();
            self.failed_dumps = if will_retry { self.failed_dumps + 1 } else { 0 };
            self.report(outcome.problem.map(|it| SinkError::new(&sink::STALE, it)));
        } else if let Some(plan) = progress
            .next_dump()
            .filter(|_| Instant::now() >= self.next_step)
        {
            match self.host.start_dump(plan.tables.as_deref()).await {
                Ok(dump) => {
                    self.host.save(plan.started(dump)).await?;
                    self.report(None);
                }
                Err(error) => self.report(Some(error)),
            }
        }
        Ok(())
    }

    fn report(&mut self, problem: Option<SinkError>) {
        if let Some(error) = &problem {
            tracing::warn!(
                code = error.code.code,
                "cannot finish a sink's resync: {error}"
            );
            self.next_step = Instant::now()
                + self
                    .backoff
                    .next_delay(rand::random())
                    .max(error.retry_after);
        }
        self.status.send_if_modified(|status| {
            let is_changed = status.resync_error != problem;
            status.resync_error = problem;
            is_changed
        });
    }
}
