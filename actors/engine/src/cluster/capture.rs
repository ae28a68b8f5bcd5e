//! What is agreed on about the capture of one source: itself, its publication and history, its gaps, and how
//! far its slot was let go.
//!
//! A publication that is dropped and made again has the same name and another OID. What was written in
//! between is lost, and PostgreSQL 18 says so to nobody. So the OID is agreed on, as is a gap that an
//! owner has declared: the next owner must find both, whatever its own log holds.
//!
//! A slot follows the slowest consumer of its stream. Two things are behind it on purpose: a consumer
//! that goes back, or begins, where the others are done; and what a decision has let go, of an
//! operator who accepted a gap or of the limit of kept WAL. Both are agreed on, so that the next owner
//! of the source tells them from changes that somebody else has taken.
//!
//! A server that was promoted or restored is compared with the agreed history, by whichever node connects to
//! it. See [`crate::history`].

use serde::{Deserialize, Serialize};

use super::{
    protocol::{PROTOCOL_SECOND, PROTOCOL_SEVENTH, PROTOCOL_THIRD},
    refusal::{Refusal, SOURCES_MAX},
    source::{OnGap, SecretRef, Source, check_name},
    state::{Answer, Gap, LetGo, State, changed},
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    history::History,
    lsn::Lsn,
    reader_choice::ReaderWish,
    wal_guard::WalWish,
};

/// A source keeps at most this many declared gaps; the oldest are forgotten. A gap is a disaster:
/// whoever has a thousand looks at the newest.
pub const GAPS_MAX: usize = 1_000;

/// All sources together keep at most this many gaps, of some fifty bytes each: the state stays far
/// below what a value of the store and a row of a snapshot may have. Beyond it those are forgotten
/// that are the oldest of whoever has most.
pub const GAPS_TOTAL_MAX: usize = 20_000;

/// A change of a source; what is `None` stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceChange {
    /// Patterns of captured tables.
    pub tables: Option<Vec<String>>,
    /// Patterns of tables left out.
    pub exclude: Option<Vec<String>>,
    /// The publication.
    pub publication: Option<NewPublication>,
    /// What to do when changes are lost.
    pub on_gap: Option<OnGap>,
}

/// The publication that a source is captured with from now on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPublication {
    /// Its name.
    pub name: String,
    /// Whether we made it, and so drop it with the source.
    pub is_ours: bool,
}

impl State {
    pub(super) fn add_source(&mut self, mut source: Source) -> Result<Answer, Refusal> {
        check_name("source", &source.name)?;
        check_name("stream", &source.stream)?;
        source.epoch = self.epochs.get(&source.name).copied().unwrap_or_default();
        if let Some(existing) = self.sources.get(&source.name) {
            return if existing.is_same_capture(&source) {
                Ok(Answer::Unchanged)
            } else {
                Err(Refusal::SourceExists { name: source.name })
            };
        }
        if let Some(other) = self.source_of_stream(&source.stream) {
            return Err(Refusal::StreamTaken {
                stream: source.stream,
                source_name: other.name.clone(),
            });
        }
        let same_slot = |other: &&Source| other.url == source.url && other.slot == source.slot;
        let mut others = self.sources.values().filter(|_| source.has_database());
        if let Some(other) = others.find(same_slot) {
            return Err(Refusal::SlotTaken {
                slot: source.slot,
                source_name: other.name.clone(),
            });
        }
        if self.sources.len() >= SOURCES_MAX {
            return Err(Refusal::TooManySources);
        }
        self.since.insert(source.name.clone(), source.epoch);
        self.sources.insert(source.name.clone(), source);
        Ok(Answer::Done)
    }

    pub(super) fn remove_source(&mut self, name: &str) -> Result<Answer, Refusal> {
        let source = self
            .sources
            .remove(name)
            .ok_or_else(|| self.unknown(name))?;
        self.epochs.insert(source.name.clone(), source.epoch);
        self.gaps.remove(name);
        self.owners.remove(name);
        self.since.remove(name);
        self.attested.remove(name);
        self.wal_wishes.remove(name);
        self.let_go.remove(name);
        self.added.publications.remove(name);
        self.added_third.histories.remove(name);
        self.added_fourth.holes.remove(name);
        self.added_fifth.logs.remove(name);
        let followers = &mut self.added_sixth.followers;
        followers.retain(|_, follower| follower.source != name);
        self.added_sixth.upgrades.remove(name);
        self.added_sixth.seams.remove(name);
        self.added_seventh.readers.remove(name);
        self.reached.remove(&source.stream);
        self.replicas.retain(|_, replica| replica.source != name);
        let (rates, replicas) = (&mut self.added.replica_rates, &self.replicas);
        rates.retain(|replica, _| replicas.contains_key(replica));
        self.dumps.retain(|_, dump| dump.source != name);
        self.homes.retain(|id, _| id.stream != source.stream);
        Ok(Answer::Done)
    }

    pub(super) fn set_paused(&mut self, name: &str, paused: bool) -> Result<Answer, Refusal> {
        let before = std::mem::replace(&mut self.source_mut(name)?.paused, paused);
        Ok(changed(before != paused))
    }

    pub(super) fn set_connection(
        &mut self,
        name: &str,
        url: String,
        password: Option<SecretRef>,
    ) -> Result<Answer, Refusal> {
        let source = self.source_mut(name)?;
        let is_new = source.url != url || source.password != password;
        (source.url, source.password) = (url, password);
        Ok(changed(is_new))
    }

    /// Another publication begins a new epoch: the agent of the old one may still be about to say with which
    /// publication it captures, and would make the new one look like one that was dropped and made again.
    pub(super) fn change_source(
        &mut self,
        name: &str,
        change: SourceChange,
    ) -> Result<Answer, Refusal> {
        self.check_agreed(PROTOCOL_THIRD)?;
        let source = self.source_mut(name)?;
        let before = source.clone();
        if let Some(tables) = change.tables {
            source.tables = tables;
        }
        if let Some(exclude) = change.exclude {
            source.exclude = exclude;
        }
        source.on_gap = change.on_gap.unwrap_or(source.on_gap);
        if let Some(NewPublication { name, is_ours }) = change.publication {
            source.owns_publication = is_ours;
            source.publication = name;
        }
        let is_new = *source != before;
        if source.publication != before.publication {
            source.epoch = Epoch(before.epoch.0 + 1);
            let epoch = source.epoch;
            self.epochs.insert(name.to_owned(), epoch);
            self.added.publications.remove(name);
        }
        Ok(changed(is_new))
    }

    pub(super) fn set_wal_guard(&mut self, name: &str, wish: WalWish) -> Result<Answer, Refusal> {
        self.source(name)?;
        let before = if wish == WalWish::default() {
            self.wal_wishes.remove(name)
        } else {
            self.wal_wishes.insert(name.to_owned(), wish)
        };
        Ok(changed(before.unwrap_or_default() != wish))
    }

    pub(super) fn set_reader(
        &mut self,
        name: String,
        reader: ReaderWish,
    ) -> Result<Answer, Refusal> {
        self.check_agreed(PROTOCOL_SEVENTH)?;
        self.source(&name)?;
        Ok(changed(
            self.added_seventh.readers.insert(name, reader) != Some(reader),
        ))
    }

    /// Returns who is to decode a source, where that was said of it.
    #[must_use]
    pub fn reader(&self, name: &str) -> Option<ReaderWish> {
        self.added_seventh.readers.get(name).copied()
    }

    /// Keeps how far a slot was let go; what was let go stays so.
    pub(super) fn let_slot_go(
        &mut self,
        name: &str,
        epoch: Epoch,
        let_go: LetGo,
    ) -> Result<Answer, Refusal> {
        self.source_at(name, epoch)?;
        let known = self.let_go.entry(name.to_owned()).or_default();
        let is_further = let_go.to > known.to;
        if is_further {
            *known = let_go;
        }
        Ok(changed(is_further))
    }

    /// Keeps how far all consumers of a stream have come, when one is about to be behind that.
    /// Returns whether that was news.
    pub(super) fn reach(&mut self, stream: &str, at: Checkpoint) -> bool {
        let is_news = self.is_further(stream, at);
        if is_news {
            self.reached.insert(stream.to_owned(), at);
        }
        is_news
    }

    /// Tells whether [`Self::reach`] would change something; a stream without a source has no slot.
    pub(super) fn is_further(&self, stream: &str, at: Checkpoint) -> bool {
        self.reached.get(stream).is_none_or(|known| *known < at)
            && self.source_of_stream(stream).is_some()
    }

    /// Returns the hole of a source that nobody has decided on: the newest one when its end is not known,
    /// unless the slot was let go beyond it since. An owner with another log declares it again, or closes
    /// it, under another beginning; the furthest says what a decision must reach beyond.
    #[must_use]
    pub fn open_gap(&self, name: &str) -> Option<&Gap> {
        let gaps = self.gaps.get(name)?;
        let newest = gaps.last()?;
        let open = gaps.iter().rev().take_while(|gap| gap.to.is_none());
        let furthest = open.map(|gap| gap.from).max()?;
        let let_go = self.let_go.get(name).map_or(Lsn::ZERO, |let_go| let_go.to);
        (let_go <= furthest).then_some(newest)
    }

    pub(super) fn keep_publication(
        &mut self,
        name: &str,
        epoch: Epoch,
        oid: u32,
    ) -> Result<Answer, Refusal> {
        self.source_at(name, epoch)?;
        self.check_agreed(PROTOCOL_SECOND)?;
        let before = self.added.publications.insert(name.to_owned(), oid);
        Ok(changed(before != Some(oid)))
    }

    pub(super) fn declare_gap(&mut self, name: &str, gap: Gap) -> Result<Answer, Refusal> {
        self.source(name)?;
        let gaps = self.gaps.entry(name.to_owned()).or_default();
        let is_known = |known: &&mut Gap| known.from == gap.from && known.reason == gap.reason;
        if let Some(known) = gaps.iter_mut().find(is_known) {
            // An end that is known stays known: the same hole may be told late.
            let is_new = gap.to.is_some() && known.to != gap.to;
            known.to = gap.to.or(known.to);
            return Ok(changed(is_new));
        }
        gaps.push(gap);
        if gaps.len() > GAPS_MAX {
            gaps.remove(0);
        }
        self.bound_gaps();
        Ok(Answer::Done)
    }

    /// Forgets a gap when one too many is kept.
    fn bound_gaps(&mut self) {
        let total: usize = self.gaps.values().map(Vec::len).sum();
        if total > GAPS_TOTAL_MAX
            && let Some(most) = self.gaps.values_mut().max_by_key(|gaps| gaps.len())
        {
            most.remove(0);
        }
    }

    /// Returns the history that a source is read from; `None` while nobody has looked.
    #[must_use]
    pub fn history(&self, name: &str) -> Option<&History> {
        self.added_third.histories.get(name)
    }

    pub(super) fn keep_history(
        &mut self,
        name: &str,
        epoch: Epoch,
        history: History,
    ) -> Result<Answer, Refusal> {
        self.source_at(name, epoch)?;
        self.check_agreed(PROTOCOL_THIRD)?;
        let histories = &mut self.added_third.histories;
        let is_new = histories.get(name) != Some(&history);
        if is_new {
            histories.insert(name.to_owned(), history);
        }
        Ok(changed(is_new))
    }
}

#[cfg(test)]
mod tests;
