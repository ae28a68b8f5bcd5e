//! What the writer and the readers of a topic share on this node: its beginning, its end, its newest entries.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::{
    batch::Batch,
    checkpoint::{Checkpoint, Epoch},
    confirm::Origin,
    ledger,
    lsn::{Lsn, PgTime},
};
use pulsar::proto::MessageIdData;
use tokio::sync::watch;

use super::{
    claim::{Claim, place_of},
    cursor::{Cursor, Found, From, message_id},
    entry::{Decoder, Label, Stored, key_of},
    error::PulsarError,
    options::PulsarLogOptions,
    service::Service,
};
use crate::{
    clock::now,
    log::{LogError, LogExtent, LogHealth, Start, Tail, cache::TailCache, removed},
};

/// The first entries of a topic may be marks without a change: so many are passed to find one.
const MARKS_MAX: usize = 1_000;

/// Places that are remembered; beyond it every second one is forgotten, and the subscriptions move in longer steps.
const PLACES_MAX: usize = 8_192;

/// So many entries are read sooner than a place is searched.
const NEAR_ENTRIES_MAX: u64 = 256;

/// See the module.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) service: Service,
    pub(super) options: PulsarLogOptions,
    pub(super) tail: watch::Sender<Tail>,
    pub(super) health: watch::Sender<LogHealth>,
    pub(super) asked: watch::Sender<Lsn>,
    state: Mutex<State>,
}

/// What changes under a lock that nobody holds while waiting.
#[derive(Debug)]
pub(super) struct State {
    /// The newest epoch that has a writer here.
    pub(super) epoch: Epoch,
    /// Counts writers; only the newest may write.
    pub(super) generation: u64,
    /// The newest batches by their last entry.
    pub(super) cache: TailCache<Option<Checkpoint>>,
    /// The first entry and the commit time of its transaction.
    earliest: Option<(Checkpoint, PgTime)>,
    /// The last entry that counts no more, and when that began: retention has removed it, or the log was started
    /// anew behind it.
    pub(super) floor: Option<(Checkpoint, PgTime)>,
    /// When the last entry was published.
    published: PgTime,
    /// Ledger and entry by the last log entry there.
    places: BTreeMap<Checkpoint, (u64, u64)>,
}

/// The end of a topic.
#[derive(Clone, Debug, Default)]
pub(super) struct End {
    pub(super) tail: Tail,
    /// Where its last entry is.
    pub(super) place: Option<MessageIdData>,
    /// That entry is a part of a row.
    is_part: bool,
    pub(super) floor: Option<(Checkpoint, PgTime)>,
    published: PgTime,
}

impl Shared {
    pub(super) fn new(service: Service, options: PulsarLogOptions) -> Self {
        let state = State {
            epoch: Epoch::default(),
            generation: 0,
            cache: TailCache::new(None, options.tail_cache_bytes),
            earliest: None,
            floor: None,
            published: PgTime::default(),
            places: BTreeMap::new(),
        };
        Self {
            service,
            options,
            tail: watch::Sender::default(),
            health: watch::Sender::default(),
            asked: watch::Sender::default(),
            state: Mutex::new(state),
        }
    }

    /// A panic under the lock leaves what it guards as it was: go on.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what [`State::floor`] is now.
    pub(super) fn floor(&self) -> Option<(Checkpoint, PgTime)> {
        self.lock().floor
    }

    /// Reads where the log begins and ends.
    pub(super) async fn look(&self) -> Result<(), LogError> {
        let end = read_end(&self.service, &self.options.owner).await?;
        self.take_end(end);
        self.look_at_beginning().await?;
        Ok(())
    }

    /// Goes on from an end that was read: what is in memory may not come before it.
    pub(super) fn take_end(&self, end: End) {
        let mut state = self.lock();
        state.cache.restart(end.tail.last);
        state.floor = end.floor;
        state.published = end.published;
        state.epoch = end.tail.epoch.max(state.epoch);
        drop(state);
        // A part of a row is not the place of what was before it: others may lack the row.
        if let (Some(last), Some(id), false) = (end.tail.last, end.place, end.is_part) {
            self.note_place(last, (id.ledger_id, id.entry_id));
        }
        self.tail.send_replace(end.tail);
    }

    /// Goes on behind entries that were not seen: whoever lacks them must ask the topic, and is told if they are gone.
    pub(super) fn skip_to(&self, label: &Label) {
        let mut state = self.lock();
        state.cache.restart(label.after);
        if label.floor > state.floor {
            state.floor = label.floor;
            state.earliest = None;
        }
    }

    /// Reads the first entry that is left.
    pub(super) async fn look_at_beginning(&self) -> Result<(), PulsarError> {
        let tail = *self.tail.borrow();
        if tail.last.is_none() {
            return Ok(());
        }
        let mut cursor = Cursor::open(&self.service, &From::Earliest).await?;
        let mut decoder = Decoder::new()?;
        let (mut anew, mut first) = (self.floor(), None);
        for number in 0..MARKS_MAX {
            let Found {
                metadata, payload, ..
            } = cursor.next().await?;
            let Stored { batch, label } = decoder.decode(&metadata, payload, None)?;
            if number == 0 {
                // Whatever was removed was committed before.
                let time = PgTime(batch.commit_time.0.saturating_sub(1));
                let before = before(label, &batch).map(|last| (last, time));
                anew = anew.max(before);
            }
            let floor = anew.map(|(floor, _)| floor);
            if let Some((begin, _)) = batch.span.filter(|(_, last)| Some(*last) > floor) {
                first = Some((begin, batch.commit_time));
                break;
            }
            if label.is_some_and(|label| label.offset >= tail.offset) {
                break;
            }
        }
        let mut state = self.lock();
        state.floor = anew;
        state.earliest = first;
        Ok(())
    }

    /// Refuses a start before what is kept.
    pub(super) fn check_start(&self, start: Start) -> Result<(), LogError> {
        let (floor, earliest) = (self.floor(), self.extent().earliest);
        let refused =
            floor.and_then(|(floor, time)| removed(start, floor, time, earliest.unwrap_or(floor)));
        refused.map_or(Ok(()), Err)
    }

    /// Refuses a reader that has not passed everything before a new beginning.
    pub(super) fn check_passed(&self, passed: Option<Checkpoint>) -> Result<(), LogError> {
        let floor = self.floor().map(|(floor, _)| floor);
        if floor <= passed {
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

    /// Remembers where in the topic a log entry is the last one.
    pub(super) fn note_place(&self, last: Checkpoint, place: (u64, u64)) {
        let mut state = self.lock();
        state.places.insert(last, place);
        if state.places.len() > PLACES_MAX {
            let mut number = 0_usize;
            state.places.retain(|_, _| {
                number += 1;
                number.is_multiple_of(2)
            });
        }
    }

    /// Returns the newest known place of which everything is done.
    pub(super) fn place_of(&self, done: Checkpoint) -> Option<(u64, u64)> {
        let state = self.lock();
        let mut before = state.places.range(..=done);
        before.next_back().map(|(_, place)| *place)
    }

    /// Tells whether what follows a log entry is known to be among the first entries of the topic.
    pub(super) fn is_near_beginning(&self, done: Checkpoint) -> bool {
        let state = self.lock();
        state.floor.is_none() && state.earliest.is_some_and(|(first, _)| done <= first)
    }

    /// Returns a known place shortly before what follows a log entry.
    pub(super) fn place_near(&self, done: Checkpoint) -> Option<(u64, u64)> {
        let before = self.place_of(done)?;
        let (ledger, entry) = *self.lock().places.range(done..).next()?.1;
        (ledger == before.0 && entry.abs_diff(before.1) <= NEAR_ENTRIES_MAX).then_some(before)
    }

    /// Returns the known places of entries of the topic that lie wholly in a run of log entries.
    pub(super) fn places_in(&self, (first, last): (Checkpoint, Checkpoint)) -> Vec<(u64, u64)> {
        if first > last {
            return Vec::new();
        }
        let state = self.lock();
        let mut before = state.places.range(..first).next_back().map(|(at, _)| *at);
        let mut places = Vec::new();
        for (at, place) in state.places.range(first..=last) {
            // It holds what comes after the one before it, or less.
            if before >= Some(ledger::before(first)) {
                places.push(*place);
            }
            before = Some(*at);
        }
        places
    }

    /// Returns the same but for the last entry, which says where the log ends.
    pub(super) fn place_before_end(&self, done: Checkpoint) -> Option<(u64, u64)> {
        let last = self.tail.borrow().last?;
        let before = Checkpoint::new(last.lsn, last.seq.checked_sub(1)?);
        self.place_of(done.min(before))
    }

    /// Makes known what has become durable.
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

    /// Makes known that the log was started anew, durably.
    pub(super) fn start_anew(&self, origin: Origin, tail: Tail) {
        let mut state = self.lock();
        state.published = now();
        state.cache.restart(origin.previous);
        state.floor = origin.previous.map(|previous| (previous, now()));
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
            // Brokers have them, and say nothing of it to clients.
            bytes: 0,
            segments: 0,
        }
    }

    /// How long nothing was published.
    pub(super) fn idle(&self) -> Duration {
        let micros = now().0.saturating_sub(self.lock().published.0).max(0);
        Duration::from_micros(micros.unsigned_abs())
    }
}

/// Returns the entry before an entry of the topic, where that is told or must be assumed.
fn before(label: Option<Label>, batch: &Batch) -> Option<Checkpoint> {
    match label {
        Some(label) => label.after,
        // Of others it is not known whether something was before it.
        None => batch.span.and_then(|(first, _)| {
            let lsn = first.lsn.0.checked_sub(1)?;
            Some(Checkpoint::new(Lsn(lsn), u32::MAX))
        }),
    }
}

/// Reads the last entry of a topic.
///
/// The epoch counts only if the writer was of this `owner`: others have epochs of their own.
pub(super) async fn read_end(service: &Service, owner: &str) -> Result<End, PulsarError> {
    let Some(id) = Cursor::last(service).await? else {
        return Ok(End::default());
    };
    let mut cursor = Cursor::open(service, &From::Entry(id.clone())).await?;
    let mut last = cursor.next_or_chunk().await?;
    let mut epoch = own_epoch(&last, owner);
    let place = place_of(&id);
    if let Some(claim) = Claim::of(&last.metadata).filter(|claim| !claim.is_proven_at(place)) {
        let seen = claim
            .behind
            .map(|(ledger, entry)| message_id(ledger, entry));
        cursor = Cursor::open(service, &seen.map_or(From::Earliest, From::Entry)).await?;
        loop {
            let found = cursor.next_or_chunk().await?;
            let at = place_of(&found.id);
            if at >= place {
                break;
            }
            epoch = epoch.max(own_epoch(&found, owner));
            if Some(at) > claim.behind && Claim::of(&found.metadata).is_none() {
                last = found;
            }
        }
    }
    let mut end = decode_end(last)?;
    end.place = Some(id);
    end.tail.epoch = epoch;
    Ok(end)
}

fn own_epoch(found: &Found, owner: &str) -> Epoch {
    let is_ours = found
        .metadata
        .producer_name
        .starts_with(&format!("{owner}/"));
    let label = Label::of(&found.metadata).filter(|_| is_ours);
    label.map_or(Epoch(0), |label| label.epoch)
}

fn decode_end(found: Found) -> Result<End, PulsarError> {
    let published = i64::try_from(found.metadata.publish_time).unwrap_or_default();
    let published = PgTime::from_unix_micros(published.saturating_mul(1_000));
    if found.metadata.num_chunks_from_msg() > 1 {
        return Ok(End {
            published,
            is_part: true,
            ..end_at_chunk(&found)?
        });
    }
    let mut decoder = Decoder::new()?;
    let Stored { batch, label } = decoder.decode(&found.metadata, found.payload, None)?;
    let (last, epoch, offset, floor) = match label {
        Some(label) => {
            let last = batch.span.map(|(_, last)| last).or(label.after);
            (last, label.epoch, label.offset, label.floor)
        }
        None => (batch.span.map(|(_, last)| last), Epoch(0), 0, None),
    };
    Ok(End {
        tail: Tail {
            epoch,
            last,
            resume_lsn: batch.resume_lsn,
            commit_time: batch.commit_time,
            offset,
        },
        floor,
        published,
        place: None,
        is_part: false,
    })
}

/// The last entry is a part of a row: the row counts if it is the last part, else what was before it.
fn end_at_chunk(found: &Found) -> Result<End, PulsarError> {
    let metadata = &found.metadata;
    let foreign = PulsarError::Foreign("a part of a message says not where it stands");
    let (Some(label), Some(key)) = (Label::of(metadata), key_of(metadata)) else {
        return Err(foreign);
    };
    let is_whole = metadata.chunk_id() + 1 == metadata.num_chunks_from_msg();
    let last = if is_whole { Some(key) } else { label.after };
    Ok(End {
        tail: Tail {
            epoch: label.epoch,
            last,
            // Its transaction is sent again, from its beginning.
            resume_lsn: last.map_or(Lsn::ZERO, |last| last.lsn),
            commit_time: label.commit_time,
            offset: label.offset,
        },
        floor: label.floor,
        published: PgTime::default(),
        place: None,
        is_part: true,
    })
}
