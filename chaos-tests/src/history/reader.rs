//! The readers that feed a history: a recording consumer and a scan of the whole change log.
//!
//! Messages are recorded before they are acknowledged.

use std::{collections::HashSet, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use pgcapture_harness::Capture;
use pgcapture_proto::pgcapture::{CaptureAck, CaptureMessage, Checkpoint};
use prost_types::Value;
use tokio::time::timeout;

use super::{
    event::{Event, Item, MessagePosition, Reader},
    recorder::Recorder,
    row::{hash_text, marker_of, read_change},
};
use crate::consumer::{Behavior, ProgressSender, open, send};

/// Timeout for the next message while scanning to a marker that is known to be in the change log.
const SCAN_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// One in this many rows is requeued on its first delivery.
const NACK_ONE_IN: u64 = 997;

/// Within a transaction, send a cumulative acknowledgement after this many messages. This is far
/// below a session's in-flight limit.
const ACK_INTERVAL_MESSAGES: u32 = 100;

/// Consumer behavior that records every message in the history.
#[derive(Debug)]
pub struct Recording {
    /// The reader under which messages are recorded.
    reader: Reader,
    recorder: Arc<Recorder>,
    requeued: HashSet<(u64, u32)>,
    awaited: HashSet<(u64, u32)>,
    /// Highest marker id received. Its transaction may not have ended yet.
    marker: i64,
}

impl Recording {
    /// Behaves like a legacy client: receives only rows, acknowledges each and requeues some.
    #[must_use]
    pub fn of_rows(recorder: &Arc<Recorder>) -> Self {
        Self {
            reader: Reader::Consumer,
            recorder: Arc::clone(recorder),
            requeued: HashSet::new(),
            awaited: HashSet::new(),
            marker: 0,
        }
    }

    /// Reads a stream with transaction boundaries and records it as `Reader::Log`.
    pub(crate) fn of_transactions(recorder: &Arc<Recorder>) -> Self {
        Self {
            reader: Reader::Log,
            ..Self::of_rows(recorder)
        }
    }

    /// Records a message, reports progress, and returns an acknowledgement if one is due.
    fn take(
        &mut self,
        message: CaptureMessage,
        session: u32,
        reported: &ProgressSender,
    ) -> Result<Option<CaptureAck>> {
        let item = item_of(&message);
        let checkpoint = message.checkpoint;
        let checkpoint = checkpoint.context("protocol violation: a message has no checkpoint")?;
        let position = position_of(self.reader, session, &checkpoint);
        let is_of_rows = self.reader == Reader::Consumer;
        let is_end = is_of_rows || !matches!(item, Item::Begin | Item::Change { .. });
        self.recorder.record(Event::Delivered {
            place: position,
            item,
        })?;
        let is_sent_back = is_of_rows && self.decide_requeue(position)?;
        let marker = message.change.as_ref().map_or(0, marker_of);
        self.marker = self.marker.max(marker);
        // Report progress before acknowledging, because the slot must never be ahead of the
        // reported LSN.
        reported.send_modify(|progress| {
            progress.messages += 1;
            progress.lsn = progress.lsn.max(position.lsn);
            progress.requeued += u32::from(is_sent_back);
            progress.awaited = self.awaited.len();
            if is_end {
                progress.marker = self.marker;
            }
        });
        let is_due = is_end || position.seq % ACK_INTERVAL_MESSAGES == ACK_INTERVAL_MESSAGES - 1;
        Ok(is_due.then(|| CaptureAck {
            checkpoint: Some(checkpoint),
            requeue_reason: if is_sent_back { "chaos" } else { "" }.to_owned(),
            cumulative: !is_of_rows,
        }))
    }

    /// Decides whether to acknowledge or requeue a row, and records the decision.
    fn decide_requeue(&mut self, position: MessagePosition) -> Result<bool> {
        let at = position.checkpoint();
        let dice = hash_text(format!("{at:?}").as_bytes());
        let is_sent_back = dice.is_multiple_of(NACK_ONE_IN) && self.requeued.insert(at);
        if is_sent_back {
            self.awaited.insert(at);
            self.recorder.record(Event::Nacked(position))?;
        } else {
            self.awaited.remove(&at);
            self.recorder.record(Event::Acked(position))?;
        }
        Ok(is_sent_back)
    }
}

impl Behavior for Recording {
    fn parameters(&self) -> Vec<(&'static str, Value)> {
        match self.reader {
            Reader::Consumer => Vec::new(),
            Reader::Log => vec![("Boundaries", true.into()), ("Gaps", true.into())],
        }
    }

    async fn read(&mut self, mut stream: Capture, reported: &ProgressSender) -> Result<String> {
        let (reader, session) = (self.reader, reported.borrow().sessions);
        self.recorder.record(Event::Opened { reader, session })?;
        loop {
            let message = match stream.try_next().await {
                Ok(message) => message,
                Err(status) => return Ok(status.to_string()),
            };
            if let Some(response) = self.take(message, session, reported)?
                && let Some(cause) = send(&stream, response).await
            {
                return Ok(cause);
            }
        }
    }

    fn on_session_end(&mut self, cause: Option<&str>, reported: &ProgressSender) -> Result<()> {
        // Any recorded end of this stream counts as a violation, so do not record a deliberate
        // stop.
        if cause.is_none() && self.reader == Reader::Log {
            return Ok(());
        }
        self.recorder.record(Event::Ended {
            reader: self.reader,
            session: reported.borrow().sessions,
            cause: cause.unwrap_or("the reader left").to_owned(),
        })
    }
}

/// Reads the whole change log without a subscription, up to the end of the transaction that
/// contains `marker`. Returns the number of messages.
///
/// # Errors
///
/// Fails if the marker cannot be reached in a single session or the history cannot be written.
pub async fn scan(address: &str, uri: &str, recorder: &Recorder, marker: i64) -> Result<u64> {
    let parameters = [
        ("Peek", true.into()),
        ("Boundaries", true.into()),
        ("CommitTime", true.into()),
        ("Gaps", true.into()),
        ("Start", "earliest".into()),
    ];
    let mut stream = open(address, uri, &parameters).await?;
    let (reader, session) = (Reader::Log, 1);
    recorder.record(Event::Opened { reader, session })?;
    let mut count = 0;
    let mut has_marker = false;
    loop {
        let next = timeout(SCAN_IDLE_TIMEOUT, stream.try_next()).await;
        let message = next.context("timed out before reaching the end of the change log")?;
        let message = message.context("the node ended the scan")?;
        let checkpoint = message.checkpoint.clone().unwrap_or_default();
        let position = position_of(reader, session, &checkpoint);
        let item = item_of(&message);
        count += 1;
        has_marker |= message.change.as_ref().map(marker_of) == Some(marker);
        let is_end = has_marker && matches!(item, Item::Commit { .. });
        recorder.record(Event::Delivered {
            place: position,
            item,
        })?;
        if is_end {
            return Ok(count);
        }
    }
}

const fn position_of(reader: Reader, session: u32, checkpoint: &Checkpoint) -> MessagePosition {
    MessagePosition {
        reader,
        session,
        lsn: checkpoint.lsn,
        seq: checkpoint.seq,
    }
}

pub(crate) fn item_of(message: &CaptureMessage) -> Item {
    if let Some(change) = &message.change {
        return match read_change(change) {
            Some((op, row)) => Item::Change { op, row },
            None => Item::Other {
                what: format!("a change of {}.{}", change.schema, change.table),
            },
        };
    }
    if message.begin.is_some() {
        return Item::Begin;
    }
    if let Some(commit) = &message.commit {
        let end_lsn = commit.end_lsn;
        return Item::Commit { end_lsn };
    }
    if let Some(gap) = &message.gap {
        return Item::Gap {
            from_lsn: gap.from_lsn,
            to_lsn: gap.to_lsn,
            reason: gap.reason.clone(),
        };
    }
    let what = "a message of an unexpected kind".to_owned();
    Item::Other { what }
}
