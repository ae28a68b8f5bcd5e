//! The consumer behavior that builds the copy of the table.
//!
//! The consumer either receives one message per row and acknowledges each, like a legacy client, or
//! requests batches and acknowledges each batch as a whole. It applies a message to the copy before
//! acknowledging it.
//!
//! Occasionally it delays an acknowledgement so that later ones overtake it, requeues a dumped row,
//! or has its connection cut. Unacknowledged messages are then redelivered. It never requeues
//! changes, because that would reorder them at its own request.

use std::{collections::VecDeque, time::Duration};

use anyhow::Result;
use pgcapture_harness::Capture;
use pgcapture_proto::pgcapture::{CaptureAck, CaptureMessage};
use prost_types::Value;
use rand::{RngExt as _, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, timeout};

use super::copy::Copy;
use crate::{
    consumer::{Behavior, ProgressSender, send},
    history::row::marker_of,
};

/// One in this many acknowledgements is delayed.
const DELAYED_ACK_ONE_IN: u32 = 101;

/// A delayed acknowledgement is sent after this many further messages, or when the stream has been
/// idle for `QUIET`.
const ACK_DELAY_MESSAGES: u64 = 60;
const QUIET: Duration = Duration::from_millis(50);

/// Progress is reported once per this many messages, and when the stream is idle.
const REPORT_INTERVAL_MESSAGES: u64 = 64;

/// The rate limit is checked once per this many dumped rows.
const PACED_ROWS: u64 = 256;

/// Options of the copying consumer.
#[derive(Clone, Copy, Debug)]
pub struct CopyingOptions {
    /// Seed for its random choices.
    pub seed: u64,
    /// Maximum number of dumped rows to requeue.
    pub requeue_max: u32,
    /// One in this many dumped rows is requeued.
    pub requeue_one_in: u32,
    /// Messages per batch; 0 for a legacy consumer.
    pub batch: u32,
    /// Maximum dumped rows read per second; 0 for no limit.
    pub rows_per_second: u64,
}

/// Consumer behavior that applies every message to a `Copy`.
#[derive(Debug)]
pub struct Copying {
    pub copy: Copy,
    options: CopyingOptions,
    rng: StdRng,
    messages: u64,
    marker: i64,
    requeued: u32,
    paced_since: Option<(Instant, u64)>,
    paced_at: u64,
}

impl Copying {
    #[must_use]
    pub fn new(options: CopyingOptions, copy: Copy) -> Self {
        Self {
            copy,
            options,
            rng: StdRng::seed_from_u64(options.seed),
            messages: 0,
            marker: 0,
            requeued: 0,
            paced_since: None,
            paced_at: 0,
        }
    }

    /// Applies a message, or every message of a batch, to the copy and returns the
    /// acknowledgements.
    fn take_all(&mut self, mut message: CaptureMessage) -> Option<Vec<CaptureAck>> {
        let Some(batch) = message.batch.take() else {
            return Some(vec![self.take(message)?]);
        };
        let sent_back = self.requeued;
        let responses = batch.messages.into_iter().map(|one| self.take(one));
        let mut responses = responses.collect::<Option<Vec<_>>>()?;
        if self.requeued == sent_back {
            // Nothing was requeued, so one cumulative acknowledgement covers the batch.
            responses.drain(..responses.len().saturating_sub(1));
            for response in &mut responses {
                response.cumulative = true;
            }
        }
        Some(responses)
    }

    /// Applies a message to the copy and returns its acknowledgement.
    fn take(&mut self, message: CaptureMessage) -> Option<CaptureAck> {
        let (checkpoint, change) = (message.checkpoint?, message.change?);
        let is_existing = checkpoint.lsn == 0;
        self.copy.apply(&change, is_existing);
        self.marker = self.marker.max(marker_of(&change));
        self.messages += 1;
        let manners = &self.options;
        let sends_back = is_existing
            && self.requeued < manners.requeue_max
            && self.rng.random_ratio(1, manners.requeue_one_in.max(1));
        self.requeued += u32::from(sends_back);
        let requeue_reason = if sends_back { "chaos" } else { "" };
        Some(CaptureAck {
            checkpoint: Some(checkpoint),
            requeue_reason: requeue_reason.to_owned(),
            cumulative: false,
        })
    }

    /// Sleeps while dumped rows arrive faster than the rate limit.
    async fn pace(&mut self) {
        let wanted = self.options.rows_per_second;
        let rows = self.copy.dumped_rows;
        if wanted == 0 || rows < self.paced_at + PACED_ROWS {
            return;
        }
        self.paced_at = rows;
        let (since, before) = *self.paced_since.get_or_insert((Instant::now(), rows));
        let seconds = (rows - before) as f64 / wanted as f64;
        tokio::time::sleep_until(since + Duration::from_secs_f64(seconds)).await;
    }

    fn report_progress(&self, reported: &ProgressSender) {
        reported.send_modify(|progress| {
            progress.messages = self.messages;
            progress.dumped_rows = self.copy.dumped_rows;
            progress.marker = self.marker;
            progress.requeued = self.requeued;
        });
    }
}

impl Behavior for Copying {
    fn parameters(&self) -> Vec<(&'static str, Value)> {
        match self.options.batch {
            0 => Vec::new(),
            batch => vec![("BatchSize", f64::from(batch).into())],
        }
    }

    async fn read(&mut self, mut stream: Capture, reported: &ProgressSender) -> Result<String> {
        self.copy.begin_session();
        self.paced_since = None;
        let mut held = VecDeque::new();
        loop {
            let message = match timeout(QUIET, stream.try_next()).await {
                Ok(Ok(message)) => message,
                Ok(Err(status)) => return Ok(status.to_string()),
                Err(_) => {
                    self.report_progress(reported);
                    while let Some((_, response)) = held.pop_front() {
                        if let Some(error) = send(&stream, response).await {
                            return Ok(error);
                        }
                    }
                    continue;
                }
            };
            let Some(responses) = self.take_all(message) else {
                return Ok("a message without checkpoint or change".to_owned());
            };
            if self.messages >= reported.borrow().messages + REPORT_INTERVAL_MESSAGES {
                self.report_progress(reported);
            }
            self.pace().await;
            let due = held.front().is_some_and(|(at, _)| *at <= self.messages);
            let late = due.then(|| held.pop_front()).flatten();
            for response in late
                .map(|(_, response)| response)
                .into_iter()
                .chain(responses)
            {
                if self.rng.random_ratio(1, DELAYED_ACK_ONE_IN) {
                    held.push_back((self.messages + ACK_DELAY_MESSAGES, response));
                } else if let Some(error) = send(&stream, response).await {
                    return Ok(error);
                }
            }
        }
    }

    fn on_session_end(&mut self, _: Option<&str>, reported: &ProgressSender) -> Result<()> {
        self.report_progress(reported);
        Ok(())
    }
}
