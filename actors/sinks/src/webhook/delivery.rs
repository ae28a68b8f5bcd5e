//! Sends a batch as a sequence of requests.

use std::{
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_engine::sink::{error::SinkError, event::Batch};
use reqwest::{
    Client, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER},
};
use tokio::time::timeout;

use super::{
    config::Config,
    progress::Progress,
    request::{Builder, Signed},
    status::{self, Outcome},
};
use crate::{
    blocking::blocking,
    clock, http,
    sink::{Sink, WriteError},
};

/// A response's body is read only so that the connection can be reused. Beyond either of these
/// limits the connection is closed instead.
const DRAIN_BYTES_MAX: usize = 64 << 10;
const DRAIN_TIME_MAX: Duration = Duration::from_millis(250);

pub(super) struct Delivery {
    client: Client,
    config: Arc<Config>,
    builder: Arc<Mutex<Builder>>,
    /// The size at which requests are cut. A 413 lowers it, so that later batches fit at once.
    body_limit: usize,
}

fn rejected(index: usize, reason: String) -> WriteError {
    WriteError::Rejected {
        written: index,
        events: vec![(index, reason)],
    }
}

impl Delivery {
    pub(super) fn new(client: Client, config: Arc<Config>, builder: Builder) -> Self {
        Self {
            client,
            body_limit: config.max_body_bytes,
            config,
            builder: Arc::new(Mutex::new(builder)),
        }
    }

    /// Each round accepts at least one event or halves a request, so a batch takes fewer than two
    /// requests per event.
    async fn deliver(
        &mut self,
        batch: &Arc<Batch>,
        progress: &mut Progress,
    ) -> Result<(), WriteError> {
        while let Some(range) = progress.next(batch.events.len()) {
            let first = range.start;
            let (event_count, request) = self.build(batch, range, progress).await?;
            progress.cut(first + event_count);
            let Some(request) = request else {
                progress.accept();
                continue;
            };
            let size = request.body.len();
            let (status, retry_after) = self.post(request).await?;
            match status::outcome(status) {
                Outcome::Accepted => progress.accept(),
                Outcome::TooLarge if progress.split() => {
                    self.body_limit = self.body_limit.min(size / 2);
                }
                Outcome::Refused if progress.split() => {}
                Outcome::TooLarge | Outcome::Refused => {
                    let response = status::describe(status);
                    let reason = format!("{response} to this event alone ({size} bytes)");
                    return Err(rejected(first, reason));
                }
                Outcome::Failed(mut error) => {
                    if let Some(delay) = retry_after.filter(|_| error.is_retryable()) {
                        error.retry_after = delay;
                        let seconds = delay.as_secs();
                        error.message += &format!("; waiting {seconds}s for Retry-After");
                    }
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }

    /// Builds a request from a prefix of `range`. Also returns the length of that prefix.
    async fn build(
        &self,
        batch: &Arc<Batch>,
        range: Range<usize>,
        progress: &Progress,
    ) -> Result<(usize, Option<Signed>), WriteError> {
        let (builder, batch) = (Arc::clone(&self.builder), Arc::clone(batch));
        let (limit, started, occurrence) =
            (self.body_limit, progress.started, progress.occurrence());
        blocking(move || {
            let mut builder = builder.lock().unwrap_or_else(PoisonError::into_inner);
            let first = range.start;
            let events = batch.events.get(range).unwrap_or_default();
            let payload = builder.encode(events, limit, started);
            let payload = payload.map_err(|reason| rejected(first, reason))?;
            let (events, _) = events.split_at(payload.event_count);
            let sign = |body| builder.sign(events, occurrence, body, clock::now());
            Ok((payload.event_count, payload.body.map(sign)))
        })
        .await?
    }

    /// Returns the response's status and its `Retry-After`.
    async fn post(&self, signed: Signed) -> Result<(StatusCode, Option<Duration>), SinkError> {
        let mut request = self
            .client
            .post(self.config.url.clone())
            .header(CONTENT_TYPE, "application/json")
            .header("webhook-id", signed.id)
            .header("webhook-timestamp", signed.timestamp)
            .header("webhook-signature", signed.signature)
            .body(signed.body);
        if let Some(value) = &self.config.authorization {
            request = request.header(AUTHORIZATION, value);
        }
        let response = request.send().await.map_err(http::unavailable)?;
        let status = response.status();
        let retry_after = response.headers().get(RETRY_AFTER);
        let retry_after =
            retry_after.and_then(|it| status::retry_after(it.to_str().ok()?, clock::now()));
        let drained = timeout(DRAIN_TIME_MAX, http::body(response, DRAIN_BYTES_MAX)).await;
        if !matches!(drained, Ok(Ok(_))) {
            tracing::debug!(%status, "the body of a webhook response is slow or incomplete");
        }
        Ok((status, retry_after))
    }
}

#[async_trait]
impl Sink for Delivery {
    async fn write(&mut self, batch: &Arc<Batch>) -> Result<(), WriteError> {
        let mut progress =
            Progress::resume(batch).unwrap_or_else(|| Progress::new(clock::now(), rand::random()));
        let written_before = progress.written;
        let mut result = self.deliver(batch, &mut progress).await;
        if let Err(WriteError::Failed(error)) = &mut result {
            error.has_progressed = progress.written > written_before;
            progress.suspend(batch);
        }
        result
    }
}
