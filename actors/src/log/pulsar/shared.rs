//! State shared by a topic's writer and readers on this node: its start, its end and its newest
//! entries.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    codes::{ErrorCode, pulsar as codes},
    delivery::ledger,
    log::{
        batch::Batch,
        topic_continuity::{Continuity, EntrySummary, LedgerEnds},
    },
    lsn::{Lsn, PgTime},
    slot::confirm::Origin,
};
use tokio::sync::watch;

use super::{
    cursor::{Cursor, EntryId, From},
    end::{End, read_end},
    entry::{Decoder, Stored},
    error::PulsarError,
    notes::{Notes, NotesFile},
    options::PulsarLogOptions,
    service::Service,
    state_topic,
};
use crate::{
    clock::now,
    log::{LogError, LogExtent, LogHealth, Start, Tail, cache::TailCache, removed_error},
};

/// Maximum number of entries without a valid change to skip when searching for the first change.
const SKIPPED_ENTRIES_MAX: usize = 1_000;

/// Maximum number of remembered entry ids. Beyond it, every second id is dropped, so subscriptions
/// advance in larger steps.
const ENTRY_IDS_MAX: usize = 8_192;

/// Reading up to this many entries is faster than searching for a position.
const NEAR_ENTRIES_MAX: u64 = 256;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) service: Service,
    pub(super) options: PulsarLogOptions,
    pub(super) tail: watch::Sender<Tail>,
    pub(super) health: watch::Sender<LogHealth>,
    pub(super) requested_progress: watch::Sender<Lsn>,
    pub(super) notes_file: Option<NotesFile>,
    state: Mutex<State>,
}

/// Mutable state. Its lock is never held across an await.
#[derive(Debug)]
pub(super) struct State {
    /// The newest epoch that has a writer on this node.
    pub(super) epoch: Epoch,
    /// Incremented for each new writer. Only the newest writer may write.
    pub(super) generation: u64,
    /// The newest batches, keyed by their last entry.
    pub(super) cache: TailCache<Option<Checkpoint>>,
    /// The first entry and the commit time of its transaction.
    earliest: Option<(Checkpoint, PgTime)>,
    /// The last entry that is no longer valid, and the time at which it was invalidated. Either
    /// retention removed it, or the change log was reset after it.
    pub(super) last_removed: Option<(Checkpoint, PgTime)>,
    /// Publish time of the last entry.
    published: PgTime,
    /// Pulsar entry ids, keyed by the last change log entry that each contains.
    entry_ids: BTreeMap<Checkpoint, EntryId>,
    /// The last entry that the state topic covers. `None` without a state topic.
    pub(super) recorded: Option<Checkpoint>,
    /// The last entry according to the state topic when it was read. The Go implementation may have
    /// written more since.
    saved_last: Option<Checkpoint>,
    /// If the broker has removed messages of the Go implementation, an upper bound on their commit times.
    removed_before: Option<PgTime>,
    ledgers: LedgerEnds,
    /// Subscriptions that another gateway has served since this one last did.
    pub(super) served_elsewhere: BTreeSet<String>,
    /// The content of the notes file.
    notes: Notes,
    /// Problems that need an operator, by error code.
    warnings: BTreeMap<&'static str, (&'static ErrorCode, String)>,
}

impl Shared {
    pub(super) async fn new(service: Service, options: PulsarLogOptions) -> Self {
        let directory = options.notes_directory.as_deref();
        let notes_file = directory.map(|directory| NotesFile::new(directory, &options.topic));
        let notes = match &notes_file {
            Some(file) => file.load().await,
            None => Notes::default(),
        };
        let state = State {
            epoch: Epoch::default(),
            generation: 0,
            cache: TailCache::new(None, options.tail_cache_bytes),
            earliest: None,
            last_removed: None,
            published: PgTime::default(),
            entry_ids: BTreeMap::new(),
            recorded: None,
            saved_last: None,
            removed_before: None,
            ledgers: notes.ledgers.clone(),
            served_elsewhere: notes.served_elsewhere.clone(),
            notes,
            warnings: BTreeMap::new(),
        };
        Self {
            service,
            options,
            tail: watch::Sender::default(),
            health: watch::Sender::default(),
            requested_progress: watch::Sender::default(),
            notes_file,
            state: Mutex::new(state),
        }
    }

    /// Ignores poisoning: a panic under the lock leaves the state consistent.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current [`State::last_removed`].
    pub(super) fn last_removed(&self) -> Option<(Checkpoint, PgTime)> {
        self.lock().last_removed
    }

    /// Reads the end of the change log from the data topic, the state topic, the notes and memory.
    pub(super) async fn read_end(&self) -> Result<End, PulsarError> {
        let (service, owner) = (&self.service, &self.options.owner);
        // Read the state topic before the data topic. A record that is newer than the data topic's
        // end would look like a removal.
        let saved = state_topic::read(service, owner).await?;
        self.lock().saved_last = saved.tail.last;
        let noted = self.lock().notes.end();
        let known = End {
            tail: *self.tail.borrow(),
            last_removed: self.last_removed(),
            ..End::default()
        };
        let end = read_end(service, owner).await?;
        // Combine the newest end first, because an older end cannot replace it afterwards.
        let mut others = [saved, known, noted];
        others.sort_by_key(|other| Reverse(other.tail.last));
        Ok(others.iter().fold(end, End::with_saved))
    }

    /// Continues from an end that was read from the topic. Clears the cache, which may not extend
    /// to that end.
    pub(super) fn take_end(&self, end: End) {
        let mut state = self.lock();
        state.cache.restart(end.tail.last);
        state.raise_last_removed(end.last_removed);
        state.published = end.published;
        state.epoch = end.tail.epoch.max(state.epoch);
        drop(state);
        // Do not record the id of a chunk: acknowledging it would remove part of the row for other
        // readers.
        if let (Some(last), Some(entry_id), false) = (end.tail.last, end.entry_id, end.is_chunk) {
            self.record_entry_id(last, entry_id);
        }
        if let Some((ledger, summary)) = end.summary {
            self.note_entry(ledger, Some(summary));
        }
        self.tail.send_replace(end.tail);
    }

    /// Continues after entries that this node has not seen. Readers that need those entries fall
    /// back to the topic, where the loss is detected.
    pub(super) fn skip_to(
        &self,
        after: Option<Checkpoint>,
        low_watermark: Option<(Checkpoint, PgTime)>,
    ) {
        let mut state = self.lock();
        state.cache.restart(after);
        state.raise_last_removed(low_watermark);
    }

    /// Records that the broker has removed every entry up to and including `last`.
    pub(super) fn note_removed(&self, last: Checkpoint, commit_time: PgTime) {
        self.lock().raise_last_removed(Some((last, commit_time)));
    }

    /// Reads the oldest retained entry.
    pub(super) async fn read_earliest(&self) -> Result<(), PulsarError> {
        if self.tail.borrow().last <= self.last_removed().map(|(low_watermark, _)| low_watermark) {
            return Ok(());
        }
        let mut cursor = Cursor::open(&self.service, &From::Earliest).await?;
        let mut decoder = Decoder::new()?;
        for number in 0..SKIPPED_ENTRIES_MAX {
            let Some(found) = cursor.next_stored().await? else {
                break;
            };
            let stored = decoder.decode(&found.metadata, found.payload, None)?;
            let mut state = self.lock();
            if number == 0 {
                state.take_first(found.id.ledger_id, &stored);
            }
            let low_watermark = state.last_removed.map(|(low_watermark, _)| low_watermark);
            if let Some((first, _)) = stored
                .batch
                .span
                .filter(|(_, last)| Some(*last) > low_watermark)
            {
                state.earliest = Some((first, stored.batch.commit_time));
                break;
            }
        }
        Ok(())
    }

    /// Rejects a start position before the retained entries.
    pub(super) fn check_start(&self, start: Start) -> Result<(), LogError> {
        let (low_watermark, earliest) = (self.last_removed(), self.extent().earliest);
        let by_time = self.lock().removed_before;
        let by_time = by_time.filter(|_| matches!(start, Start::AtTime(_)));
        let by_time = by_time.map(|time| (Checkpoint::default(), time));
        let refuse = |(low_watermark, time)| {
            removed_error(
                start,
                low_watermark,
                time,
                earliest.unwrap_or(low_watermark),
            )
        };
        let rejected = low_watermark.into_iter().chain(by_time).find_map(refuse);
        rejected.map_or(Ok(()), Err)
    }

    /// Remembers an entry as evidence for [`Self::check_continuity`].
    pub(super) fn note_entry(&self, ledger: u64, summary: Option<EntrySummary>) {
        if let Some(summary) = summary {
            self.lock().ledgers.record(ledger, summary);
        }
    }

    /// Checks continuity for a reader at `position` that reaches the first entry of `ledger`, when
    /// that entry names no predecessor.
    ///
    /// Warns if there is no evidence either way. The warning is suppressed if the entry
    /// `is_expected`, for example because the reader has just read the previous ledger.
    pub(super) fn check_continuity(
        &self,
        position: Checkpoint,
        ledger: u64,
        entry: &EntrySummary,
        is_expected: bool,
    ) -> Continuity {
        let continuity = self.lock().ledgers.check(position, ledger, entry);
        let is_resuming = !is_expected && position != Checkpoint::default();
        if continuity == Continuity::Unknown && is_resuming {
            tracing::warn!(
                code = codes::UNVERIFIED.code,
                topic = %self.service.topic,
                %position,
                earliest = %entry.first,
                "cannot verify that the broker has removed no change after this position; continuing",
            );
        }
        continuity
    }

    /// Writes the notes file if its content has changed.
    pub(super) async fn save_notes(&self) {
        let tail = *self.tail.borrow();
        let mut notes = Notes::new(&tail, self.lock().ledgers.clone());
        notes.served_elsewhere = self.lock().served_elsewhere.clone();
        if self.lock().notes == notes {
            return;
        }
        if let Some(file) = &self.notes_file
            && let Err(error) = file.save(&notes).await
        {
            let topic = &self.service.topic;
            tracing::warn!(%topic, %error, "cannot save the topic's notes file");
        }
        self.lock().notes = notes;
    }

    /// Raises or clears a warning. A new warning is logged once.
    pub(super) fn set_warning(&self, error_code: &'static ErrorCode, text: Option<String>) {
        let (code, warnings) = (error_code.code, &mut self.lock().warnings);
        let Some(text) = text else {
            warnings.remove(code);
            return;
        };
        if !warnings.contains_key(code) {
            tracing::warn!(code, topic = %self.service.topic, "{text}");
        }
        warnings.insert(code, (error_code, text));
    }

    pub(super) fn warnings(&self) -> Vec<(&'static ErrorCode, String)> {
        self.lock().warnings.values().cloned().collect()
    }

    /// Fails if entries after `passed` have been removed by retention or by a reset.
    pub(super) fn check_passed(&self, passed: Option<Checkpoint>) -> Result<(), LogError> {
        let low_watermark = self.last_removed().map(|(low_watermark, _)| low_watermark);
        if low_watermark <= passed {
            return Ok(());
        }
        Err(self.removed(passed))
    }

    pub(super) fn removed(&self, passed: Option<Checkpoint>) -> LogError {
        LogError::Removed {
            asked: passed.map_or("the beginning".to_owned(), |passed| passed.to_string()),
            earliest: self.extent().earliest.unwrap_or_default(),
        }
    }

    /// Records the id of the Pulsar entry whose last change log entry is `last`.
    pub(super) fn record_entry_id(&self, last: Checkpoint, entry_id: EntryId) {
        let mut state = self.lock();
        state.entry_ids.insert(last, entry_id);
        if state.entry_ids.len() > ENTRY_IDS_MAX {
            let mut number = 0_usize;
            state.entry_ids.retain(|_, _| {
                number += 1;
                number.is_multiple_of(2)
            });
        }
    }

    /// Returns the newest known Pulsar entry that contains nothing after `done`.
    pub(super) fn entry_id_through(&self, done: Checkpoint) -> Option<EntryId> {
        let state = self.lock();
        let mut before = state.entry_ids.range(..=done);
        before.next_back().map(|(_, entry_id)| *entry_id)
    }

    /// Returns whether the entry after `done` is known to be among the first entries of the topic.
    pub(super) fn is_near_beginning(&self, done: Checkpoint) -> bool {
        let state = self.lock();
        state.last_removed.is_none() && state.earliest.is_some_and(|(first, _)| done <= first)
    }

    /// Returns a known Pulsar entry shortly before the change log entry that follows `done`.
    pub(super) fn entry_id_near(&self, done: Checkpoint) -> Option<EntryId> {
        let before = self.entry_id_through(done)?;
        let (ledger, entry) = *self.lock().entry_ids.range(done..).next()?.1;
        (ledger == before.0 && entry.abs_diff(before.1) <= NEAR_ENTRIES_MAX).then_some(before)
    }

    /// Returns the known Pulsar entries that are entirely within a run of change log entries.
    pub(super) fn entry_ids_in(&self, (first, last): (Checkpoint, Checkpoint)) -> Vec<EntryId> {
        if first > last {
            return Vec::new();
        }
        let state = self.lock();
        let mut before = state
            .entry_ids
            .range(..first)
            .next_back()
            .map(|(at, _)| *at);
        let mut entry_ids = Vec::new();
        for (at, entry_id) in state.entry_ids.range(first..=last) {
            // A Pulsar entry contains at most the change log entries after the previous known
            // Pulsar entry.
            if before >= Some(ledger::before(first)) {
                entry_ids.push(*entry_id);
            }
            before = Some(*at);
        }
        entry_ids
    }

    /// Returns how far the writer's own subscription may advance when all readers have finished
    /// with `done`.
    pub(super) fn releasable_entry_id(&self, done: Checkpoint) -> Option<EntryId> {
        let last = self.tail.borrow().last?;
        // Without a state topic, keep the last entry. It is the only record of where the change log
        // ends.
        let limit = self.lock().recorded.unwrap_or(ledger::before(last));
        self.entry_id_through(done.min(limit))
    }

    /// Returns whether the state topic records the current end of the change log.
    pub(super) fn is_end_recorded(&self) -> bool {
        let last = self.tail.borrow().last;
        !self.options.is_followed && self.lock().recorded == last
    }

    /// Publishes a batch that has become durable.
    pub(super) fn commit(&self, batch: Batch, tail: Tail) {
        let mut state = self.lock();
        state.published = now();
        if let Some((first, last)) = batch.span {
            state.earliest.get_or_insert((first, batch.commit_time));
            state.cache.push(Some(last), batch);
        }
        drop(state);
        self.tail.send_replace(tail);
    }

    /// Publishes a reset of the change log that has become durable.
    pub(super) fn reset(&self, origin: Origin, tail: Tail) {
        let mut state = self.lock();
        state.published = now();
        state.cache.restart(origin.previous);
        state.last_removed = origin.previous.map(|previous| (previous, now()));
        state.earliest = None;
        drop(state);
        self.tail.send_replace(tail);
    }

    pub(super) fn extent(&self) -> LogExtent {
        let tail = *self.tail.borrow();
        let state = self.lock();
        let next = Some(Checkpoint::new(tail.resume_lsn, 0));
        let next = next.filter(|next| next.lsn > Lsn::ZERO);
        LogExtent {
            earliest: state.earliest.map(|(first, _)| first).or(next),
            earliest_time: state.earliest.map_or(PgTime::default(), |(_, time)| time),
            tail,
            // The data is stored by the brokers, which do not report its size to clients.
            bytes: 0,
            segments: 0,
        }
    }

    /// Returns the time since the last entry was published.
    pub(super) fn idle(&self) -> Duration {
        let micros = now().0.saturating_sub(self.lock().published.0).max(0);
        Duration::from_micros(micros.unsigned_abs())
    }
}

impl State {
    fn raise_last_removed(&mut self, low_watermark: Option<(Checkpoint, PgTime)>) {
        self.last_removed = self.last_removed.max(low_watermark);
        let low_watermark = self.last_removed.map(|(low_watermark, _)| low_watermark);
        self.earliest = self
            .earliest
            .filter(|(first, _)| Some(*first) > low_watermark);
    }

    /// Uses the topic's first entry, which is in `ledger`, to infer which entries the broker has
    /// certainly removed.
    fn take_first(&mut self, ledger: u64, first: &Stored) {
        // Every removed transaction committed before this entry's transaction.
        let time = PgTime(first.batch.commit_time.0.saturating_sub(1));
        let mut removed = first.label.and_then(|label| label.after);
        if let (None, Some(summary)) = (first.label, &first.summary) {
            removed = self.ledgers.last_removed(ledger, summary, self.saved_last);
            self.removed_before = (summary.sequence_id > 0).then_some(time);
        }
        self.raise_last_removed(removed.map(|last| (last, time)));
    }
}
