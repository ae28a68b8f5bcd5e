//! Cluster state of a source's capture: its definition, publication, server history, gaps and
//! forced slot advances.
//!
//! A publication that is dropped and recreated has the same name but a new OID. Changes written in
//! between are lost, and PostgreSQL 18 does not report that. The OID is therefore stored in the
//! cluster state, as are declared gaps. The next owner must see both, regardless of what its own
//! change log holds.
//!
//! A slot follows the slowest consumer of its stream. It can legitimately be ahead of a consumer in
//! two cases:
//!
//! - The consumer seeks back, or starts, at a position that all other consumers have passed.
//! - The slot was force-advanced, because an operator accepted a gap or retained WAL reached its
//!   limit.
//!
//! Both cases are recorded, so that the next owner can distinguish them from changes that another
//! client consumed.
//!
//! Whichever node connects to a promoted or restored server compares it with the stored history.
//! See [`crate::slot::history`].

use serde::{Deserialize, Serialize};

use super::{
    protocol::{PROTOCOL_PUBLICATION_OID, PROTOCOL_READER_MODE, PROTOCOL_SERVER_HISTORY},
    rejection::{Rejection, SOURCES_MAX},
    source::{OnGap, SecretRef, Source, check_name},
    source_state::{ForcedAdvance, Gap, SourceState},
    state::{CommandResponse, State, changed},
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    slot::{history::History, reader_choice::ReaderMode, wal_guard::WalGuardOptions},
};

/// Maximum declared gaps per source. The oldest are dropped first. Every gap is a serious incident,
/// so with a thousand of them only the newest matter.
pub const GAPS_MAX: usize = 1_000;

/// Maximum gaps across all sources. At about 50 bytes each, the state stays far below the size
/// limits of a store value and a snapshot row. Above this limit, the source with the most gaps
/// loses its oldest.
pub const GAPS_TOTAL_MAX: usize = 20_000;

/// A partial update of a source. Fields that are `None` stay unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceChange {
    /// Patterns of captured tables.
    pub tables: Option<Vec<String>>,
    /// Patterns of excluded tables.
    pub exclude: Option<Vec<String>>,
    pub publication: Option<NewPublication>,
    /// What to do when changes are lost.
    pub on_gap: Option<OnGap>,
}

/// A replacement for a source's publication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPublication {
    pub name: String,
    /// Whether pgcapture created the publication, and therefore drops it when the source is
    /// removed.
    pub is_ours: bool,
}

impl State {
    pub(super) fn add_source(&mut self, mut source: Source) -> Result<CommandResponse, Rejection> {
        check_name("source", &source.name)?;
        check_name("stream", &source.stream)?;
        source.epoch = self.epochs.get(&source.name).copied().unwrap_or_default();
        if let Some(existing) = self.sources.get(&source.name) {
            return if existing.is_same_capture(&source) {
                Ok(CommandResponse::Unchanged)
            } else {
                Err(Rejection::SourceExists { name: source.name })
            };
        }
        if let Some(other) = self.source_of_stream(&source.stream) {
            return Err(Rejection::StreamTaken {
                stream: source.stream,
                source_name: other.name.clone(),
            });
        }
        let same_slot = |other: &&Source| other.url == source.url && other.slot == source.slot;
        let other = self.definitions().find(same_slot);
        if let Some(other) = other.filter(|_| source.has_database()) {
            return Err(Rejection::SlotTaken {
                slot: source.slot,
                source_name: other.name.clone(),
            });
        }
        if self.sources.len() >= SOURCES_MAX {
            return Err(Rejection::TooManySources);
        }
        let state = SourceState {
            added_in: Some(source.epoch),
            definition: source,
            ..SourceState::default()
        };
        self.sources.insert(state.name.clone(), state);
        Ok(CommandResponse::Done)
    }

    pub(super) fn remove_source(&mut self, name: &str) -> Result<CommandResponse, Rejection> {
        let source = self
            .sources
            .remove(name)
            .ok_or_else(|| self.unknown(name))?;
        self.epochs.insert(source.name.clone(), source.epoch);
        self.followers.retain(|_, follower| follower.source != name);
        self.specs.retain(|_, spec| spec.source != name);
        self.reached.remove(&source.stream);
        self.replicas.retain(|_, replica| replica.source != name);
        let (rates, replicas) = (&mut self.replica_rates, &self.replicas);
        rates.retain(|replica, _| replicas.contains_key(replica));
        self.dumps.retain(|_, dump| dump.source != name);
        self.subscription_owners
            .retain(|id, _| id.stream != source.stream);
        Ok(CommandResponse::Done)
    }

    pub(super) fn set_paused(
        &mut self,
        name: &str,
        paused: bool,
    ) -> Result<CommandResponse, Rejection> {
        let before = std::mem::replace(&mut self.source_mut(name)?.definition.paused, paused);
        Ok(changed(before != paused))
    }

    pub(super) fn set_connection(
        &mut self,
        name: &str,
        url: String,
        password: Option<SecretRef>,
    ) -> Result<CommandResponse, Rejection> {
        let source = &mut self.source_mut(name)?.definition;
        let is_new = source.url != url || source.password != password;
        (source.url, source.password) = (url, password);
        Ok(changed(is_new))
    }

    /// Changing the publication starts a new epoch. Otherwise the old agent could still record the
    /// old publication's OID, and the new publication would appear to have been dropped and
    /// recreated.
    pub(super) fn change_source(
        &mut self,
        name: &str,
        change: SourceChange,
    ) -> Result<CommandResponse, Rejection> {
        self.require_protocol(PROTOCOL_SERVER_HISTORY)?;
        let source = &mut self.source_mut(name)?.definition;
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
            self.next_epoch(name)?;
            self.source_mut(name)?.publication_oid = None;
        }
        Ok(changed(is_new))
    }

    pub(super) fn set_wal_guard(
        &mut self,
        name: &str,
        wal: WalGuardOptions,
    ) -> Result<CommandResponse, Rejection> {
        let before = std::mem::replace(&mut self.source_mut(name)?.wal_guard, wal);
        Ok(changed(before != wal))
    }

    pub(super) fn set_reader(
        &mut self,
        name: &str,
        reader: ReaderMode,
    ) -> Result<CommandResponse, Rejection> {
        self.require_protocol(PROTOCOL_READER_MODE)?;
        let before = self.source_mut(name)?.reader.replace(reader);
        Ok(changed(before != Some(reader)))
    }

    /// Records a forced slot advance. The recorded position never moves back.
    pub(super) fn record_forced_advance(
        &mut self,
        name: &str,
        epoch: Epoch,
        forced_advance: ForcedAdvance,
    ) -> Result<CommandResponse, Rejection> {
        self.source_at(name, epoch)?;
        let known = self
            .source_mut(name)?
            .forced_advance
            .get_or_insert_default();
        let is_further = forced_advance.to > known.to;
        if is_further {
            *known = forced_advance;
        }
        Ok(changed(is_further))
    }

    /// Records that all consumers of a stream have reached `at`, before a consumer moves below that
    /// position. Returns whether the state changed.
    pub(super) fn record_reached(&mut self, stream: &str, at: Checkpoint) -> bool {
        let is_news = self.is_past_reached(stream, at);
        if is_news {
            self.reached.insert(stream.to_owned(), at);
        }
        is_news
    }

    /// Returns whether [`Self::record_reached`] would change the state. A stream without a source has no
    /// slot, so nothing is recorded for it.
    pub(super) fn is_past_reached(&self, stream: &str, at: Checkpoint) -> bool {
        self.reached.get(stream).is_none_or(|known| *known < at)
            && self.source_of_stream(stream).is_some()
    }

    /// Returns a source's unresolved gap: the newest gap, if its end is unknown and the slot has
    /// not been force-advanced past it.
    ///
    /// An owner with a different change log may declare or close the same gap with a different
    /// start. A forced advance must pass the highest of those starts.
    #[must_use]
    pub fn open_gap(&self, name: &str) -> Option<&Gap> {
        self.sources.get(name)?.open_gap()
    }

    pub(super) fn record_publication(
        &mut self,
        name: &str,
        epoch: Epoch,
        oid: u32,
    ) -> Result<CommandResponse, Rejection> {
        self.source_at(name, epoch)?;
        self.require_protocol(PROTOCOL_PUBLICATION_OID)?;
        let before = self.source_mut(name)?.publication_oid.replace(oid);
        Ok(changed(before != Some(oid)))
    }

    pub(super) fn declare_gap(
        &mut self,
        name: &str,
        gap: Gap,
    ) -> Result<CommandResponse, Rejection> {
        let gaps = &mut self.source_mut(name)?.gaps;
        let is_known = |known: &&mut Gap| known.from == gap.from && known.reason == gap.reason;
        if let Some(known) = gaps.iter_mut().find(is_known) {
            // Never clear a known end, because a declaration of the same gap may arrive late.
            let is_new = gap.to.is_some() && known.to != gap.to;
            known.to = gap.to.or(known.to);
            return Ok(changed(is_new));
        }
        gaps.push(gap);
        if gaps.len() > GAPS_MAX {
            gaps.remove(0);
        }
        self.bound_gaps();
        Ok(CommandResponse::Done)
    }

    /// If all sources together have more than `GAPS_TOTAL_MAX` gaps, drops the oldest gap of the
    /// source that has the most.
    fn bound_gaps(&mut self) {
        let total: usize = self.sources.values().map(|it| it.gaps.len()).sum();
        if total > GAPS_TOTAL_MAX
            && let Some(most) = self.sources.values_mut().max_by_key(|it| it.gaps.len())
        {
            most.gaps.remove(0);
        }
    }

    /// Returns the server history that a source is read from. `None` until an agent has recorded
    /// it.
    #[must_use]
    pub fn history(&self, name: &str) -> Option<&History> {
        self.sources.get(name)?.history.as_ref()
    }

    pub(super) fn record_history(
        &mut self,
        name: &str,
        epoch: Epoch,
        history: History,
    ) -> Result<CommandResponse, Rejection> {
        self.source_at(name, epoch)?;
        self.require_protocol(PROTOCOL_SERVER_HISTORY)?;
        let stored = &mut self.source_mut(name)?.history;
        let is_new = stored.as_ref() != Some(&history);
        *stored = Some(history);
        Ok(changed(is_new))
    }
}

#[cfg(test)]
mod tests;
