//! The manner of a consumer that builds the copy.
//!
//! Old-style it gets a message a row and acknowledges each; or it asks for batches and acknowledges
//! each as a whole. Messages are put into the copy first and acknowledged then. Now and then an acknowledgement is
//! held back for a while, so that later ones pass it, an existing row is sent back, and the connection is cut: what was not
//! acknowledged comes again. It never sends changes back, which would take them out of their order by
//! its own wish.

use std::{collections::VecDeque, time::Duration};

use anyhow::Result;
use pgcapture_proto::pgcapture::{CaptureAck, CaptureMessage};
use pgcapture_world::Capture;
use prost_types::Value;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, timeout};

use super::copy::Copy;
use crate::{
    consumer::{Manner, Told, send},
    history::row::marker_of,
};

/// One acknowledgement of this many is held back.
const HELD_ONE_IN: u32 = 101;

/// Until so many more messages came, or the stream was quiet for so long.
const HELD_BEHIND: u64 = 60;
const QUIET: Duration = Duration::from_millis(50);

/// Progress is told once in so many messages, and when the stream is quiet.
const TELL_EVERY: u64 = 64;

/// Its pace is looked at once in so many existing rows.
const PACED_ROWS: u64 = 256;

/// How the consumer behaves.
#[derive(Clone, Copy, Debug)]
pub struct Manners {
    /// Seed of its choices.
    pub seed: u64,
    /// Existing rows that it sends back at most.
    pub sent_back_max: u32,
    /// One existing row of this many is sent back.
    pub sent_back_one_in: u32,
    /// Messages in a batch; 0 for an old-style consumer.
    pub batch: u32,
    /// Existing rows that it takes a second at most; 0 for as many as come.
    pub rows_per_second: u64,
}

/// See the module.
#[derive(Debug)]
pub struct Copying {
    /// What it has built.
    pub copy: Copy,
    manners: Manners,
    rng: StdRng,
    messages: u64,
    marker: i64,
    sent_back: u32,
    paced_since: Option<(Instant, u64)>,
    paced_at: u64,
}

impl Copying {
    /// Begins with this copy.
    #[must_use]
    pub fn new(manners: Manners, copy: Copy) -> Self {
        Self {
            copy,
            manners,
            rng: StdRng::seed_from_u64(manners.seed),
            messages: 0,
            marker: 0,
            sent_back: 0,
            paced_since: None,
            paced_at: 0,
        }
    }

    /// Puts a message, or all of a batch, into the copy and returns the answers.
    fn take_all(&mut self, mut message: CaptureMessage) -> Option<Vec<CaptureAck>> {
        let Some(batch) = message.batch.take() else {
            return Some(vec![self.take(message)?]);
        };
        let sent_back = self.sent_back;
        let answers = batch.messages.into_iter().map(|one| self.take(one));
        let mut answers = answers.collect::<Option<Vec<_>>>()?;
        if self.sent_back == sent_back {
            // All were taken: one answer for all.
            answers.drain(..answers.len().saturating_sub(1));
            for answer in &mut answers {
                answer.cumulative = true;
            }
        }
        Some(answers)
    }

    /// Puts a message into the copy and returns its answer.
    fn take(&mut self, message: CaptureMessage) -> Option<CaptureAck> {
        let (checkpoint, change) = (message.checkpoint?, message.change?);
        let is_existing = checkpoint.lsn == 0;
        self.copy.take(&change, is_existing);
        self.marker = self.marker.max(marker_of(&change));
        self.messages += 1;
        let manners = &self.manners;
        let sends_back = is_existing
            && self.sent_back < manners.sent_back_max
            && self.rng.random_ratio(1, manners.sent_back_one_in.max(1));
        self.sent_back += u32::from(sends_back);
        let requeue_reason = if sends_back { "chaos" } else { "" };
        Some(CaptureAck {
            checkpoint: Some(checkpoint),
            requeue_reason: requeue_reason.to_owned(),
            cumulative: false,
        })
    }

    /// Rests while existing rows come faster than they are wanted.
    async fn pace(&mut self) {
        let wanted = self.manners.rows_per_second;
        let rows = self.copy.existing_rows;
        if wanted == 0 || rows < self.paced_at + PACED_ROWS {
            return;
        }
        self.paced_at = rows;
        let (since, before) = *self.paced_since.get_or_insert((Instant::now(), rows));
        let seconds = (rows - before) as f64 / wanted as f64;
        tokio::time::sleep_until(since + Duration::from_secs_f64(seconds)).await;
    }

    fn tell(&self, told: &Told) {
        told.send_modify(|progress| {
            progress.messages = self.messages;
            progress.existing_rows = self.copy.existing_rows;
            progress.marker = self.marker;
            progress.sent_back = self.sent_back;
        });
    }
}

impl Manner for Copying {
    fn wishes(&self) -> Vec<(&'static str, Value)> {
        match self.manners.batch {
            0 => Vec::new(),
            batch => vec![("BatchSize", f64::from(batch).into())],
        }
    }

    async fn read(&mut self, mut stream: Capture, told: &Told) -> Result<String> {
        self.copy.begin_session();
        self.paced_since = None;
        let mut held = VecDeque::new();
        loop {
            let message = match timeout(QUIET, stream.try_next()).await {
                Ok(Ok(message)) => message,
                Ok(Err(status)) => return Ok(status.to_string()),
                Err(_) => {
                    self.tell(told);
                    while let Some((_, answer)) = held.pop_front() {
                        if let Some(error) = send(&stream, answer).await {
                            return Ok(error);
                        }
                    }
                    continue;
                }
            };
            let Some(answers) = self.take_all(message) else {
                return Ok("a message without checkpoint or change".to_owned());
            };
            if self.messages >= told.borrow().messages + TELL_EVERY {
                self.tell(told);
            }
            self.pace().await;
            let due = held.front().is_some_and(|(at, _)| *at <= self.messages);
            let late = due.then(|| held.pop_front()).flatten();
            for answer in late.map(|(_, answer)| answer).into_iter().chain(answers) {
                if self.rng.random_ratio(1, HELD_ONE_IN) {
                    held.push_back((self.messages + HELD_BEHIND, answer));
                } else if let Some(error) = send(&stream, answer).await {
                    return Ok(error);
                }
            }
        }
    }

    fn ended(&mut self, _: Option<&str>, told: &Told) -> Result<()> {
        self.tell(told);
        Ok(())
    }
}
