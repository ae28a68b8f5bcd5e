//! Decides which LSN to confirm to a slot, and where the change log starts when another node takes
//! over the slot.
//!
//! On a single node the change log is the source of truth, so everything durable in it may be
//! confirmed. In a cluster a node's change log is a cache, and the slot is the source of truth.
//! PostgreSQL may then discard only WAL that every subscription has consumed, so that the next
//! owner can decode the rest again into an empty change log.
//!
//! A subscription's cursor refers to an entry, not to a WAL position. A cursor at `(lsn, seq)`
//! means that every transaction committed before `lsn` is consumed, and that the transaction at
//! `lsn` may be partly consumed. The slot may therefore advance only to `lsn`. Once every cursor is
//! at or past the last durable entry, the slot may advance to the durable end of the change log,
//! however far that is past the entry. Otherwise an idle source would retain its WAL forever.
//!
//! A slot that we advanced past the cursors over WAL without changes looks the same as a slot that
//! another client advanced. Such an advance is therefore *attested* first: an [`Origin`] is
//! committed to the cluster state before the LSN is confirmed. A new owner that finds the slot at
//! or before the attested position or the cursors knows that nothing is missing.
//!
//! The slot can legitimately be ahead of a consumer in two cases:
//!
//! - The consumer sought back, or started, at a position that all others have passed. It reads from
//!   the owner's change log.
//! - The slot was force-advanced, by an operator or by the limit on retained WAL.
//!
//! The cluster state records both cases (see [`SlotPositions`]). A new owner lacks those changes but does
//! not halt. Its change log gets a missing range (`cluster::MissingRange`), which is read from the earlier
//! owner.
//!
//! # Invariants
//!
//! - The confirmed LSN never decreases and never passes the durable end of the change log. Every
//!   entry before it is consumed, except after a forced advance.
//! - A change log that is reset records the last entry before its new start. A reader that needs an
//!   earlier entry is rejected. It is never silently started at a later position.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{checkpoint::Checkpoint, lsn::Lsn};

/// Minimum distance past the cursors that justifies a Raft entry. PostgreSQL retains and removes
/// WAL in 16 MiB segments, so a smaller advance gains little.
const ATTEST_BYTES: u64 = 1 << 20;

/// Minimum interval between attestations. An idle source with traffic on unpublished tables then
/// costs one Raft entry of a few tens of bytes per second.
const ATTEST_INTERVAL: Duration = Duration::from_secs(1);

/// A smaller distance is attested once the confirmed LSN has not moved for this long.
///
/// A confirmation moves a slot's restart LSN only to the first running-transactions record after the
/// previous confirmation. For each later record up to the confirmed LSN, the next walsender rewrites
/// and syncs the slot's file. A quiet server writes such a record every 15 seconds, so
/// `ATTEST_BYTES` of its WAL can hold thousands, which would delay a failover by seconds.
/// A shorter time would burden the Raft log of a cluster with hundreds of sources.
pub const STANDSTILL_MAX: Duration = Duration::from_mins(1);

/// Sorts after every entry with the same LSN, including declared gaps.
const SEQ_LAST: u32 = u32::MAX;

/// A position at which a change log can end or start. There are no entries between `previous` and
/// `resume_lsn`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The last entry before this position. `None` if there has never been one.
    pub previous: Option<Checkpoint>,
    /// The LSN at which replication resumes.
    pub resume_lsn: Lsn,
}

/// Returns the LSN up to which all durable entries are consumed. `low_watermark` is `None` if there are no
/// subscriptions to wait for.
#[must_use]
pub fn consumed(durable: Origin, low_watermark: Option<Checkpoint>) -> Lsn {
    match low_watermark {
        Some(_) if low_watermark < durable.previous => proved_by_cursors(durable, low_watermark),
        Some(_) | None => durable.resume_lsn,
    }
}

/// Returns the LSN that the cursors alone prove to be consumed. It can be confirmed without an
/// attestation.
///
/// A logical replica's first cursor can be past the last durable entry, but the result is capped at that entry. A new
/// consumer starts there, and only an attestation can show a later owner that this consumer has missed nothing.
#[must_use]
pub fn proved_by_cursors(durable: Origin, low_watermark: Option<Checkpoint>) -> Lsn {
    let low_watermark = low_watermark.min(durable.previous);
    low_watermark.map_or(Lsn::ZERO, |low_watermark| {
        low_watermark.lsn.min(durable.resume_lsn)
    })
}

/// Tracks the LSN that is confirmed to PostgreSQL.
#[derive(Clone, Debug)]
pub struct Confirmation {
    confirmed: Lsn,
    /// The last attested LSN. `None` if the change log is the source of truth.
    attested: Option<Lsn>,
    last_attested: Option<Duration>,
    /// The confirmed LSN that `attest` last saw, and when it first saw it.
    standstill: Option<(Lsn, Duration)>,
    standstill_max: Duration,
    /// The slot may advance to this LSN even if consumers have not acknowledged the changes before it.
    force_advance: Lsn,
}

impl Origin {
    /// An attestation that records only that the source has been captured before.
    pub const CAPTURED: Self = Self {
        previous: Some(Checkpoint::new(Lsn::ZERO, 0)),
        resume_lsn: Lsn::ZERO,
    };
}

impl Confirmation {
    /// For a node whose change log is the source of truth and is durable up to `at`.
    #[must_use]
    pub const fn by_log(at: Lsn) -> Self {
        Self {
            confirmed: at,
            attested: None,
            last_attested: None,
            standstill: None,
            standstill_max: STANDSTILL_MAX,
            force_advance: Lsn::ZERO,
        }
    }

    /// For a cluster in which the slot is the source of truth. `at` is the slot's position, and
    /// `attested` is the attested LSN in the cluster state.
    #[must_use]
    pub const fn by_slot(at: Lsn, attested: Lsn) -> Self {
        Self {
            confirmed: at,
            attested: Some(attested),
            last_attested: None,
            standstill: None,
            standstill_max: STANDSTILL_MAX,
            force_advance: Lsn::ZERO,
        }
    }

    /// Replaces [`STANDSTILL_MAX`].
    #[must_use]
    pub const fn with_standstill_max(mut self, time: Duration) -> Self {
        self.standstill_max = time;
        self
    }

    /// Returns the LSN that may be confirmed, given the change log's durable end and the low
    /// watermark.
    pub fn advance(&mut self, durable: Origin, low_watermark: Option<Checkpoint>) -> Lsn {
        let allowed = match self.attested {
            None => durable.resume_lsn,
            Some(attested) => {
                let proved = attested.max(proved_by_cursors(durable, low_watermark));
                let forced_advance = self.force_advance.min(durable.resume_lsn);
                consumed(durable, low_watermark)
                    .min(proved)
                    .max(forced_advance)
            }
        };
        self.confirmed = self.confirmed.max(allowed);
        self.confirmed
    }

    /// Returns the position to attest so that more can be confirmed. Returns `None` if the gain is
    /// too small or the last attestation is too recent. `now` is an offset from an arbitrary fixed
    /// instant.
    pub fn attest(
        &mut self,
        durable: Origin,
        low_watermark: Option<Checkpoint>,
        now: Duration,
    ) -> Option<Origin> {
        let consumed = consumed(durable, low_watermark);
        let proved = self
            .attested?
            .max(proved_by_cursors(durable, low_watermark));
        let is_due = self
            .last_attested
            .is_none_or(|last| now.saturating_sub(last) >= ATTEST_INTERVAL);
        let is_whole = consumed == durable.resume_lsn;
        // The slot can be past the proved position if the change log used to be the source of
        // truth. Always attest in that case, or another node would see a gap.
        let is_needed = proved < self.confirmed || consumed.bytes_since(proved) >= ATTEST_BYTES;
        // Without subscriptions, the last entries are unread. The slot retains up to `ATTEST_BYTES`
        // of their WAL for a first consumer, in case this node fails.
        let keeps_unread =
            low_watermark.is_none() && durable.previous.is_some_and(|last| last.lsn >= proved);
        let has_stood_still = self.standstill_at(now) >= self.standstill_max;
        let is_worth_it = is_needed || (has_stood_still && consumed > proved && !keeps_unread);
        if !is_due || !is_whole || !is_worth_it {
            return None;
        }
        self.last_attested = Some(now);
        Some(durable)
    }

    /// Returns how long the confirmed LSN has had its current value.
    fn standstill_at(&mut self, now: Duration) -> Duration {
        self.standstill.take_if(|(lsn, _)| *lsn != self.confirmed);
        let (_, since) = self.standstill.get_or_insert((self.confirmed, now));
        now.saturating_sub(*since)
    }

    /// Records that the attestation of `origin` was committed.
    pub fn attested(&mut self, origin: Origin) {
        if let Some(attested) = &mut self.attested {
            *attested = origin.resume_lsn.max(*attested);
        }
    }

    /// Applies a committed forced advance to `to`, capped at the change log's durable end. Has no
    /// effect if the change log is the source of truth.
    pub fn force_advance(&mut self, to: Lsn) {
        self.force_advance = self.force_advance.max(to);
    }

    #[must_use]
    pub const fn position(&self) -> Lsn {
        self.confirmed
    }
}

/// How a node's change log continues when the slot is the source of truth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStart {
    /// The change log is at or past the slot. Resume at its end.
    Resume,
    /// Another node owned the source in the meantime. Reset the change log to this origin. Nothing
    /// is missing.
    Reset(Origin),
    /// The slot has passed changes that a consumer has not received. If the change log ends before
    /// that consumer's cursor, it is first reset to the given origin, so that every consumer reads
    /// the gap.
    Gap(Option<Origin>),
    /// Like `Gap`, but caused by a forced advance. The gap is declared and does not need to be
    /// accepted again.
    ForcedAdvance(Option<Origin>),
}

/// The positions in the cluster state that can explain a slot's position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotPositions {
    /// The low watermark: the lowest committed position.
    pub low_watermark: Option<Checkpoint>,
    /// The latest attestation.
    pub attested: Option<Origin>,
    /// The low watermark before a consumer moved back or started below it.
    pub reached: Option<Checkpoint>,
    /// Target of the latest forced advance.
    pub forced_advance: Option<Lsn>,
}

impl SlotPositions {
    /// Returns whether all consumers had consumed everything before `slot` at some point. Any
    /// consumer that is behind it now has moved there deliberately.
    fn was_consumed(&self, slot: Lsn) -> bool {
        let Some(reached) = self.reached else {
            return false;
        };
        let was_void = |attested: Origin| {
            slot <= attested.resume_lsn && attested.previous.is_none_or(|last| last <= reached)
        };
        slot <= reached.lsn || self.attested.is_some_and(was_void)
    }
}

/// Decides how the change log continues. `tail` is the end of this node's change log, and `slot` is
/// the slot's confirmed LSN. A source with nothing attested, captured or consumed starts at the
/// slot.
#[must_use]
pub fn log_start(tail: Origin, slot: Lsn, known: &SlotPositions) -> LogStart {
    let SlotPositions {
        low_watermark,
        attested,
        forced_advance,
        ..
    } = *known;
    if slot <= tail.resume_lsn {
        return LogStart::Resume;
    }
    if attested.is_none() && tail == Origin::default() && low_watermark.is_none_or(is_beginning) {
        return LogStart::Reset(Origin {
            previous: None,
            resume_lsn: slot,
        });
    }
    let unknown = Some(Checkpoint::new(Lsn(slot.0 - 1), SEQ_LAST));
    let previous = match attested {
        Some(attested) if attested.resume_lsn >= slot => {
            let is_before = attested.previous.is_none_or(|last| last.lsn < slot);
            if is_before {
                attested.previous
            } else {
                unknown
            }
        }
        Some(_) | None => unknown,
    };
    if low_watermark.is_some() && low_watermark < previous && !known.was_consumed(slot) {
        let reset = before_gap(tail, low_watermark);
        let was_forced = forced_advance.is_some_and(|to| slot <= to);
        return if was_forced {
            LogStart::ForcedAdvance(reset)
        } else {
            LogStart::Gap(reset)
        };
    }
    LogStart::Reset(Origin {
        previous: previous.max(tail.previous),
        resume_lsn: slot,
    })
}

/// Like `log_start`, for a source that no other node has ever owned. This node's change log is the
/// only copy, so changes between its end and the slot are lost.
///
/// An empty change log counts as a fresh start only if the source `is_new` and nothing has been
/// consumed. Otherwise the change log was lost.
#[must_use]
pub fn single_node_log_start(
    tail: Origin,
    slot: Lsn,
    low_watermark: Option<Checkpoint>,
    is_new: bool,
) -> LogStart {
    if slot <= tail.resume_lsn {
        LogStart::Resume
    } else if is_new && low_watermark.is_none_or(is_beginning) {
        LogStart::Reset(Origin {
            previous: None,
            resume_lsn: slot,
        })
    } else {
        LogStart::Gap(before_gap(tail, low_watermark))
    }
}

/// Overrides `start` when there is an unresolved gap: an earlier owner declared one, or the
/// publication was recreated. The gap is also declared in this node's change log, after the entries
/// that every consumer has received. Nothing is read until an operator accepts it.
#[must_use]
pub fn at_open_gap(start: LogStart, tail: Origin, low_watermark: Option<Checkpoint>) -> LogStart {
    let before = before_gap(tail, low_watermark);
    LogStart::Gap(match start {
        LogStart::Resume => before,
        LogStart::Reset(origin) => before.or(Some(origin)),
        LogStart::Gap(reset) | LogStart::ForcedAdvance(reset) => reset,
    })
}

/// If the change log ends before the low watermark, returns the origin to reset it to before
/// declaring a gap. The gap then follows the entries that every consumer has received.
#[must_use]
pub fn before_gap(tail: Origin, low_watermark: Option<Checkpoint>) -> Option<Origin> {
    let cursor = low_watermark.filter(|_| tail.previous < low_watermark)?;
    // The cursor is at a declared gap. The next gap needs a different checkpoint.
    let after = if cursor.seq == SEQ_LAST {
        Lsn(cursor.lsn.0.saturating_add(1))
    } else {
        cursor.lsn
    };
    Some(Origin {
        previous: low_watermark,
        resume_lsn: after.max(tail.resume_lsn),
    })
}

/// Returns the LSN up to which consumers have every change, given that they have everything up to `start`.
///
/// `ends` are the ends of change logs. An end with no entry after `start.previous` proves that nothing is missing up to
/// its resume LSN. A checkpoint alone does not show whether its transaction has further entries.
#[must_use]
pub fn complete_until(start: Origin, ends: impl IntoIterator<Item = Origin>) -> Lsn {
    let reached = ends
        .into_iter()
        .filter(|end| end.previous <= start.previous);
    reached
        .map(|end| end.resume_lsn)
        .fold(start.resume_lsn, Lsn::max)
}

fn is_beginning(cursor: Checkpoint) -> bool {
    cursor == Checkpoint::default()
}

#[cfg(test)]
mod tests;
