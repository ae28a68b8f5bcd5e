//! Follows a topic that another program writes, so that local readers at the end are served from
//! memory.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_engine::{
    backoff::Backoff,
    delivery::ledger,
    log::{batch::Batch, topic_continuity::Continuity},
};
use tokio::{sync::watch, time::sleep};

use super::{
    cursor::{Cursor, EntryId, From, TopicEntry, entry_id_of},
    end::read_end,
    entry::{Decoder, Label, Stored},
    error::PulsarError,
    shared::Shared,
    state_topic,
};
use crate::log::{LogHealth, Tail};

/// The first retry delay. A topic that moves to another broker is available again within
/// milliseconds.
const RETRY_FIRST: Duration = Duration::from_millis(50);

const RETRY_MAX: Duration = Duration::from_secs(5);

/// Maximum delay between checks for a state topic. A topic that the Go implementation writes has
/// none.
const STATE_RETRY_MAX: Duration = Duration::from_secs(15);

struct Follower {
    shared: Arc<Shared>,
    /// The last entry that was read.
    entry_id: Option<EntryId>,
    /// The newest progress record of the state topic.
    record: watch::Receiver<Option<Label>>,
    backoff: Backoff,
}

/// Follows the topic from the entry at `entry_id`, until the future is dropped.
pub(super) async fn follow(shared: Arc<Shared>, entry_id: Option<EntryId>) {
    let (records, record) = watch::channel(None);
    let follower = Follower {
        shared: Arc::clone(&shared),
        entry_id,
        record,
        backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
    };
    tokio::join!(follower.run(), follow_state(&shared, &records));
}

impl Follower {
    async fn run(mut self) {
        loop {
            let Err(error) = self.read().await;
            let reason = format!("{}: {error}", error.error_code().code);
            let topic = &self.shared.service.topic;
            tracing::warn!(%topic, reason, "cannot follow a topic; retrying");
            let blocked = LogHealth::Blocked { reason };
            self.shared.health.send_replace(blocked);
            sleep(self.backoff.next_delay(rand::random())).await;
        }
    }

    async fn read(&mut self) -> Result<Infallible, PulsarError> {
        let from = self.entry_id.map_or(From::Earliest, From::Entry);
        let mut cursor = Cursor::open(&self.shared.service, &from).await?;
        let mut decoder = Decoder::new()?;
        self.shared.health.send_replace(LogHealth::Writable);
        loop {
            tokio::select! {
                biased;
                found = cursor.next() => self.take_entry(&mut decoder, found?)?,
                Ok(()) = self.record.changed() => {}
            }
            self.take_record();
        }
    }

    fn take_entry(&mut self, decoder: &mut Decoder, found: TopicEntry) -> Result<(), PulsarError> {
        let (shared, entry_id) = (&self.shared, entry_id_of(&found.id));
        let before = *shared.tail.borrow();
        let Stored {
            batch,
            label,
            summary,
        } = decoder.decode(&found.metadata, found.payload, before.last)?;
        let previous = self.entry_id.replace(entry_id);
        if previous < Some(entry_id) {
            self.backoff.reset();
        }
        let after = label.and_then(|label| label.after);
        if let Some(label) = label.filter(|_| after > before.last) {
            // The writer has reset the change log, or the broker has removed entries before they
            // were read.
            shared.skip_to(label.after, label.last_removed);
        } else if let (None, Some(summary), Some(position)) = (after, &summary, before.last)
            && previous.is_none_or(|(ledger, _)| ledger != entry_id.0)
            && shared.check_continuity(position, entry_id.0, summary, previous.is_some())
                == Continuity::Lost
        {
            shared.skip_to(Some(ledger::before(summary.first)), None);
        }
        shared.note_entry(entry_id.0, summary);
        let tail = Tail {
            last: batch.span.map(|(_, last)| last).max(after).max(before.last),
            resume_lsn: batch.resume_lsn.max(before.resume_lsn),
            commit_time: batch.commit_time.max(before.commit_time),
            offset: match label {
                Some(label) => label.offset.max(before.offset),
                None => before.offset + batch.entries.len() as u64,
            },
            ..before
        };
        if tail != before {
            if let Some(last) = tail.last {
                shared.record_entry_id(last, entry_id);
            }
            shared.commit(batch, tail);
        }
        Ok(())
    }

    /// Applies the newest progress record once the data topic has been read up to it.
    fn take_record(&mut self) {
        let Some(record) = *self.record.borrow_and_update() else {
            return;
        };
        let before = *self.shared.tail.borrow();
        let low_watermark = record.last_removed.map(|(low_watermark, _)| low_watermark);
        if record.after > before.last && low_watermark == record.after {
            self.shared.skip_to(record.after, record.last_removed);
        } else if record.after != before.last || record.resume_lsn <= before.resume_lsn {
            return;
        }
        let tail = Tail {
            last: record.after,
            resume_lsn: record.resume_lsn,
            commit_time: record.commit_time.max(before.commit_time),
            ..before
        };
        let progress = Batch::progress(tail.resume_lsn, tail.commit_time);
        self.shared.commit(progress, tail);
    }
}

/// Reads the progress records of the state topic. Without them the end advances only with changes.
async fn follow_state(shared: &Shared, records: &watch::Sender<Option<Label>>) {
    let service = state_topic::service_of(&shared.service);
    let mut backoff = Backoff::new(RETRY_FIRST, STATE_RETRY_MAX);
    loop {
        let read = async {
            let newest = read_end(&service, "").await?.entry_id;
            let from = newest.map_or(From::Earliest, From::Entry);
            let mut cursor = Cursor::open(&service, &from).await?;
            loop {
                let found = cursor.next().await?;
                if Some(entry_id_of(&found.id)) > newest {
                    backoff.reset();
                }
                records.send_replace(Label::of(&found.metadata));
            }
        };
        let Err::<Infallible, PulsarError>(error) = read.await;
        tracing::debug!(topic = %service.topic, %error, "cannot read the state topic; retrying");
        sleep(backoff.next_delay(rand::random())).await;
    }
}
