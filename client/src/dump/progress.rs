//! A dump's progress, as a single value and as a stream of updates.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{Stream, StreamExt as _, stream};
use pgcapture_proto::admin::v1::{Dump, WatchDumpRequest, dumps_client::DumpsClient};
use tokio::time::Instant;
use tonic::Streaming;

use crate::{backoff::Backoff, error::Error, settings::Settings};

/// The state of a dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum DumpState {
    /// Ranges are being read and delivered, or the dump is waiting for a prerequisite.
    Active,
    /// No new ranges are started.
    Paused,
    /// Every row was acknowledged.
    Finished,
    /// Part of the dump cannot be read; see [`DumpProgress::trouble`].
    Failed,
    /// The dump was cancelled before it finished.
    Cancelled,
    /// A state that this version of the client does not know.
    Unknown,
}

impl DumpState {
    fn read(text: &str) -> Self {
        match text {
            "active" | "planning" | "running" => Self::Active,
            "paused" => Self::Paused,
            "finished" => Self::Finished,
            "failed" => Self::Failed,
            "cancelled" => Self::Cancelled,
            _ => Self::Unknown,
        }
    }

    /// Whether the dump has finished, failed or been cancelled.
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Finished | Self::Failed | Self::Cancelled)
    }
}

/// A diagnostic that explains why a dump cannot continue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DumpTrouble {
    /// A stable error code. `pgcapture explain` describes it.
    pub code: String,
    /// A description of the problem.
    pub text: String,
    /// The suggested next step.
    pub next: String,
}

/// The progress of a dump.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct DumpProgress {
    /// The dump's state.
    pub state: DumpState,
    /// Rows in finished ranges. All of them were acknowledged.
    pub rows: u64,
    /// Size of those rows in bytes.
    pub bytes: u64,
    /// Estimated total number of rows.
    pub row_estimate: Option<u64>,
    /// Completed fraction, from 0 to 1.
    pub ratio: f64,
    /// Recent throughput in rows per second.
    pub rows_per_second: u64,
    /// Recent throughput in bytes per second.
    pub bytes_per_second: u64,
    /// Estimated remaining time.
    pub eta: Option<Duration>,
    /// How many times a range was abandoned and scheduled again.
    pub retries: u64,
    /// The prerequisite that the dump is waiting for, such as a consumer.
    pub waiting_for: Option<String>,
    /// The failure, if there is one.
    pub trouble: Option<DumpTrouble>,
}

impl From<Dump> for DumpProgress {
    fn from(dump: Dump) -> Self {
        let progress = dump.progress.unwrap_or_default();
        let eta = u64::try_from(progress.eta_micros).unwrap_or(0);
        let diagnostic = dump.trouble.map(|diagnostic| DumpTrouble {
            code: diagnostic.code,
            text: diagnostic.text,
            next: diagnostic.next,
        });
        Self {
            state: DumpState::read(&dump.state),
            rows: progress.row_count,
            bytes: progress.bytes,
            row_estimate: (progress.row_estimate > 0).then_some(progress.row_estimate),
            ratio: progress.ratio,
            rows_per_second: progress.rows_per_second,
            bytes_per_second: progress.bytes_per_second,
            eta: (eta > 0).then(|| Duration::from_micros(eta)),
            retries: progress.retry_count,
            waiting_for: Some(progress.waiting_for).filter(|text| !text.is_empty()),
            trouble: diagnostic,
        }
    }
}

type Inner = Pin<Box<dyn Stream<Item = Result<DumpProgress, Error>> + Send>>;

/// A stream of a dump's progress updates. `next` and `try_next` need no trait in scope.
#[must_use = "a stream does nothing unless it is polled"]
pub struct DumpEvents {
    inner: Inner,
}

impl fmt::Debug for DumpEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DumpEvents").finish_non_exhaustive()
    }
}

impl DumpEvents {
    pub(super) fn new(settings: Arc<Settings>, id: String) -> Self {
        let watch = Watch {
            settings,
            id,
            open: None,
            backoff: Backoff::default(),
            failing_since: None,
            is_over: false,
        };
        let next = |mut watch: Watch| async { watch.next().await.map(|item| (item, watch)) };
        Self {
            inner: Box::pin(stream::unfold(watch, next).fuse()),
        }
    }

    /// Returns the next update, or `None` after the final state. Cancellation-safe.
    pub async fn next(&mut self) -> Option<Result<DumpProgress, Error>> {
        std::future::poll_fn(|cx| self.inner.as_mut().poll_next(cx)).await
    }

    /// Like `next`, with the `Result` outside the `Option`. Cancellation-safe.
    ///
    /// # Errors
    /// The node rejected the request permanently. The stream has then ended.
    pub async fn try_next(&mut self) -> Result<Option<DumpProgress>, Error> {
        self.next().await.transpose()
    }
}

impl Stream for DumpEvents {
    type Item = Result<DumpProgress, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.inner.as_mut().poll_next(cx)
    }
}

/// Watches a dump, reconnecting as needed.
struct Watch {
    settings: Arc<Settings>,
    id: String,
    open: Option<Streaming<Dump>>,
    backoff: Backoff,
    failing_since: Option<Instant>,
    is_over: bool,
}

impl Watch {
    async fn next(&mut self) -> Option<Result<DumpProgress, Error>> {
        if self.is_over {
            return None;
        }
        loop {
            match self.step().await {
                Ok(progress) => {
                    self.backoff.reset();
                    self.failing_since = None;
                    self.is_over = progress.state.has_ended();
                    return Some(Ok(progress));
                }
                Err(error) => {
                    self.open = None;
                    let since = *self.failing_since.get_or_insert_with(Instant::now);
                    let limit = self.settings.give_up_after;
                    let gives_up = limit.is_some_and(|limit| since.elapsed() >= limit);
                    if gives_up || !error.is_retryable() {
                        self.is_over = true;
                        return Some(Err(error));
                    }
                    tokio::time::sleep(self.backoff.next(rand::random())).await;
                }
            }
        }
    }

    async fn step(&mut self) -> Result<DumpProgress, Error> {
        let open = match &mut self.open {
            Some(open) => open,
            None => {
                let mut dumps = DumpsClient::new(self.settings.connect_any().await?);
                let id = self.id.clone();
                let request = self.settings.authorized(WatchDumpRequest { id })?;
                let opened = dumps.watch_dump(request).await?.into_inner();
                self.open.insert(opened)
            }
        };
        let dump = open.message().await?;
        let early =
            || tonic::Status::unavailable("the node ended the stream before the dump finished");
        Ok(dump.ok_or_else(early)?.into())
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::DumpProgress as ProtoProgress;

    use super::*;

    #[test]
    fn zeros_and_empty_strings_map_to_none() {
        let progress = DumpProgress::from(Dump {
            state: "active".to_owned(),
            progress: Some(ProtoProgress::default()),
            ..Dump::default()
        });
        assert_eq!(progress.state, DumpState::Active);
        assert_eq!((progress.row_estimate, progress.eta), (None, None));
        assert_eq!((progress.waiting_for, progress.trouble), (None, None));
    }

    #[test]
    fn an_unknown_state_is_not_terminal() {
        let state = DumpState::read("hibernating");
        assert_eq!(state, DumpState::Unknown);
        assert!(!state.has_ended());
        assert!(DumpState::read("cancelled").has_ended());
    }
}
