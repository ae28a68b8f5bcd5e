//! Finds the end of the change log: the last message of the topic, combined with the end that was
//! saved outside it.

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::topic_continuity::{EndSource, EntrySummary, end_source},
    lsn::{Lsn, PgTime},
};

use super::{
    claim::Claim,
    cursor::{Cursor, EntryId, From, TopicEntry, entry_id_of},
    entry::{Decoder, Label, Stored, key_of},
    error::PulsarError,
    service::Service,
};
use crate::log::Tail;

/// How many entries to search backwards for a deliverable entry if the topic ends with a Pulsar marker, which brokers
/// store but never deliver. If this search finds none, the whole topic is read.
const LOOK_BACK_ENTRIES: u64 = 256;

/// The end of a change log in a topic.
#[derive(Clone, Debug, Default)]
pub(super) struct End {
    pub(super) tail: Tail,
    /// The last entry that is no longer valid, and the time at which it was invalidated.
    pub(super) last_removed: Option<(Checkpoint, PgTime)>,
    /// The last entry of the data topic.
    pub(super) entry_id: Option<EntryId>,
    /// Whether the last entry of the data topic is a chunk of a large row.
    pub(super) is_chunk: bool,
    /// The ledger id and the summary of the last entry that contains changes.
    pub(super) summary: Option<(u64, EntrySummary)>,
    pub(super) published: PgTime,
}

impl End {
    /// Returns the end that a progress record describes.
    pub(super) fn of_record(label: &Label) -> Self {
        Self {
            tail: Tail {
                epoch: label.epoch,
                last: label.after,
                resume_lsn: label.resume_lsn,
                commit_time: label.commit_time,
                offset: label.offset,
            },
            last_removed: label.last_removed,
            ..Self::default()
        }
    }

    /// Combines this end with one from the state topic or from the node's notes.
    pub(super) fn with_saved(mut self, saved: &Self) -> Self {
        let epoch = self.tail.epoch.max(saved.tail.epoch);
        let saved_last_removed = saved.last_removed.map(|(low_watermark, _)| low_watermark);
        match end_source(self.tail.last, saved.tail.last, saved_last_removed) {
            EndSource::Topic => {}
            EndSource::Both => {
                self.tail.resume_lsn = self.tail.resume_lsn.max(saved.tail.resume_lsn);
                self.tail.commit_time = self.tail.commit_time.max(saved.tail.commit_time);
                if !self.tail.is_written_by_go() {
                    self.tail.offset = self.tail.offset.max(saved.tail.offset);
                }
                self.last_removed = self.last_removed.max(saved.last_removed);
            }
            EndSource::Saved => {
                self.tail = saved.tail;
                let removed = saved.tail.last.map(|last| (last, saved.tail.commit_time));
                self.last_removed = saved.last_removed.max(removed);
            }
        }
        self.tail.epoch = epoch;
        self
    }
}

/// Reads the last entry of a topic.
///
/// An entry's epoch is used only if its writer belonged to `owner`, because each cluster numbers
/// its epochs independently.
pub(super) async fn read_end(service: &Service, owner: &str) -> Result<End, PulsarError> {
    let Some(entry_id) = Cursor::last(service).await? else {
        return Ok(End::default());
    };
    let Some(mut last) = last_visible(service, entry_id).await? else {
        return Ok(End {
            entry_id: Some(entry_id),
            ..End::default()
        });
    };
    let mut epoch = own_epoch(&last, owner);
    let claimed_at = entry_id_of(&last.id);
    if let Some(claim) = Claim::of(&last.metadata).filter(|claim| !claim.is_proven_at(claimed_at)) {
        let from = claim.after.map_or(From::Earliest, From::Entry);
        let mut cursor = Cursor::open(service, &from).await?;
        while let Some(found) = cursor.next_through(claimed_at).await? {
            epoch = epoch.max(own_epoch(&found, owner));
            if Some(entry_id_of(&found.id)) > claim.after && Claim::of(&found.metadata).is_none() {
                last = found;
            }
        }
    }
    let mut end = decode_end(last)?;
    end.entry_id = Some(entry_id);
    end.tail.epoch = epoch;
    Ok(end)
}

/// Returns the last entry at or before `entry_id` that the broker delivers.
///
/// Brokers before 3.0.5 report a marker as the last message, although readers never receive
/// markers.
async fn last_visible(
    service: &Service,
    entry_id: EntryId,
) -> Result<Option<TopicEntry>, PulsarError> {
    let nearby = (entry_id.0, entry_id.1.saturating_sub(LOOK_BACK_ENTRIES));
    for from in [From::Entry(entry_id), From::Entry(nearby), From::Earliest] {
        let mut cursor = Cursor::open(service, &from).await?;
        let mut last = None;
        while let Some(found) = cursor.next_through(entry_id).await? {
            last = Some(found);
        }
        if last.is_some() {
            return Ok(last);
        }
    }
    Ok(None)
}

/// Returns whether the topic has a message after `seen` and before the marker at `barrier`.
pub(super) async fn has_grown(
    service: &Service,
    seen: Option<EntryId>,
    barrier: EntryId,
) -> Result<bool, PulsarError> {
    if seen.is_some_and(|(ledger, entry)| (ledger, entry + 1) == barrier) {
        return Ok(false);
    }
    let mut cursor = Cursor::open(service, &seen.map_or(From::Earliest, From::Entry)).await?;
    while let Some(found) = cursor.next_through(barrier).await? {
        if Some(entry_id_of(&found.id)) > seen {
            return Ok(true);
        }
    }
    Ok(false)
}

fn own_epoch(found: &TopicEntry, owner: &str) -> Epoch {
    let producer = &found.metadata.producer_name;
    let is_ours = producer.starts_with(&format!("{owner}/"));
    let label = Label::of(&found.metadata).filter(|_| is_ours);
    label.map_or(Epoch(0), |label| label.epoch)
}

fn decode_end(found: TopicEntry) -> Result<End, PulsarError> {
    let published = i64::try_from(found.metadata.publish_time).unwrap_or_default();
    let published = PgTime::from_unix_micros(published.saturating_mul(1_000));
    if found.metadata.num_chunks_from_msg() > 1 {
        return Ok(End {
            published,
            ..end_at_chunk(&found)?
        });
    }
    let Stored {
        batch,
        label,
        summary,
    } = Decoder::new()?.decode(&found.metadata, found.payload, None)?;
    let mut end = label.as_ref().map(End::of_record).unwrap_or_default();
    end.tail.last = batch.span.map(|(_, last)| last).or(end.tail.last);
    end.tail.resume_lsn = batch.resume_lsn;
    end.tail.commit_time = batch.commit_time;
    end.summary = summary.map(|summary| (found.id.ledger_id, summary));
    end.published = published;
    Ok(end)
}

/// Returns the end when the last entry is a chunk of a row. The row is part of the change log only
/// if this is its last chunk.
fn end_at_chunk(found: &TopicEntry) -> Result<End, PulsarError> {
    let metadata = &found.metadata;
    let foreign = PulsarError::Foreign("a message chunk has no position");
    let (Some(label), Some(key)) = (Label::of(metadata), key_of(metadata)) else {
        return Err(foreign);
    };
    let mut end = End::of_record(&label);
    if metadata.chunk_id() + 1 == metadata.num_chunks_from_msg() {
        end.tail.last = Some(key);
    }
    // PostgreSQL sends the transaction again from its beginning.
    end.tail.resume_lsn = end.tail.last.map_or(Lsn::ZERO, |last| last.lsn);
    end.is_chunk = true;
    Ok(end)
}
