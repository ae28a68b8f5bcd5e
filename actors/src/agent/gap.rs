//! Gap entries: declare lost changes in the change log, visibly to every consumer, before capture
//! continues.
//!
//! A gap is written only once. Its checkpoint is after everything that the change log holds and
//! before everything that can follow. A change log that already ends with the gap does not get it
//! again.

use std::borrow::Cow;

use bytes::Bytes;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster,
    log::batch::{Batch, BatchBuilder, EntryKind},
    lsn::Lsn,
};
use pgcapture_proto::pgcapture::{self as wire, message};
use prost::Message as _;

use super::error::AgentError;
use crate::{
    clock,
    log::{ChangeLog, LogError, Start, Tail},
};

/// The `seq` of a gap, which sorts after every other entry with its LSN. No transaction has this
/// many changes.
const GAP_SEQ: u32 = u32::MAX;

/// The detail text of a gap whose changes were stored only by an earlier owner.
pub(super) const ON_ANOTHER_NODE: &str = "the changes were stored only on another node";

/// A range of possibly missing changes, after `from` and before `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gap {
    /// The end of the change log before the gap.
    pub(super) from: Lsn,
    /// The position at which reading resumes. `None` until it is known.
    pub(super) to: Option<Lsn>,
    /// A stable identifier, such as `slot_dropped`, `slot_invalidated`, `slot_ahead` or
    /// `publication_dropped`.
    pub(super) reason: Cow<'static, str>,
    /// A description for operators.
    pub(super) detail: String,
}

/// Returns whether the change log ends with an open gap, one whose end is unknown. Capture cannot
/// continue until the gap is accepted.
pub(super) fn is_open_at(tail: &Tail) -> bool {
    tail.last == Some(Checkpoint::new(tail.resume_lsn, GAP_SEQ))
}

/// Returns the gap, open or closed, that the change log ends with. Returns `None` if the last entry
/// is not a gap or retention has removed it.
pub(super) async fn find_last(log: &dyn ChangeLog, tail: &Tail) -> Result<Option<Gap>, AgentError> {
    let Some(last) = tail.last.filter(|last| last.seq == GAP_SEQ) else {
        return Ok(None);
    };
    let before = Checkpoint::new(last.lsn, GAP_SEQ - 1);
    let mut reader = match log.open_reader(Start::After(before)).await {
        Err(LogError::Removed { .. }) => return Ok(None),
        opened => opened?,
    };
    while let Some(batch) = reader.try_next().await? {
        for entry in &batch {
            let Ok(entry) = entry else { continue };
            let bytes = entry.inner().ok();
            let found = bytes.and_then(|bytes| wire::Gap::decode(bytes).ok());
            if entry.kind == EntryKind::Gap && entry.checkpoint == last {
                return Ok(found.map(Gap::of_wire));
            }
        }
    }
    Ok(None)
}

impl Gap {
    /// Returns the batch that declares the gap, or `None` if the change log already ends with it.
    ///
    /// For an open gap, `resume_lsn` stays at the end of the change log, so that the gap is
    /// detected again after a restart.
    pub(super) fn batch(&self, tail: &Tail) -> Option<Batch> {
        let checkpoint = self.checkpoint();
        if tail.last.is_some_and(|last| last >= checkpoint) {
            return None;
        }
        let message = wire::Message {
            r#type: Some(message::Type::Gap(self.to_wire())),
        };
        let mut builder = BatchBuilder::default();
        builder.push(
            checkpoint,
            EntryKind::Gap,
            &Bytes::from(message.encode_to_vec()),
        );
        Some(builder.finish(self.to.unwrap_or(tail.resume_lsn), tail.commit_time))
    }

    /// Returns the gap's checkpoint in the change log.
    ///
    /// No transaction commits between the last stored transaction and `to`. The LSN `to - 1` is
    /// therefore unused, and sorts before any entry at `(to, 0)`.
    pub(super) fn checkpoint(&self) -> Checkpoint {
        let lsn = self
            .to
            .map_or(self.from, |to| Lsn(to.0.saturating_sub(1)).max(self.from));
        Checkpoint::new(lsn, GAP_SEQ)
    }

    fn of_wire(gap: wire::Gap) -> Self {
        Self {
            from: Lsn(gap.from_lsn),
            to: (gap.to_lsn != 0).then_some(Lsn(gap.to_lsn)),
            reason: gap.reason.into(),
            detail: gap.detail,
        }
    }

    /// Returns the gap's record for the cluster state.
    pub(super) fn to_state(&self) -> cluster::Gap {
        cluster::Gap {
            from: self.from,
            to: self.to,
            reason: self.reason.clone().into_owned(),
            declared_at: clock::now(),
        }
    }

    fn to_wire(&self) -> wire::Gap {
        wire::Gap {
            from_lsn: self.from.0,
            to_lsn: self.to.map_or(0, |lsn| lsn.0),
            reason: self.reason.clone().into_owned(),
            detail: self.detail.clone(),
            undone_transactions: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(lsn: u64, seq: u32, resume_lsn: u64) -> Tail {
        Tail {
            last: Some(Checkpoint::new(Lsn(lsn), seq)),
            resume_lsn: Lsn(resume_lsn),
            ..Tail::default()
        }
    }

    fn gap(to: Option<u64>) -> Gap {
        let (reason, detail) = ("slot_dropped", String::new());
        Gap {
            from: Lsn(200),
            to: to.map(Lsn),
            reason: reason.into(),
            detail,
        }
    }

    #[test]
    fn an_open_gap_is_declared_once_and_found_again() {
        let before = tail(180, 3, 200);
        let batch = gap(None).batch(&before).unwrap();
        assert_eq!(
            batch.resume_lsn,
            Lsn(200),
            "a restart must detect the gap again"
        );
        let (_, last) = batch.span.unwrap();
        let after = Tail {
            last: Some(last),
            ..before
        };
        assert_eq!(gap(None).batch(&after), None);
        assert!(is_open_at(&after) && !is_open_at(&before));
    }

    #[test]
    fn a_closed_gap_is_ordered_between_earlier_and_later_entries() {
        let open = gap(None).batch(&tail(180, 3, 200)).unwrap();
        let (_, last) = open.span.unwrap();
        let closed = gap(Some(900))
            .batch(&Tail {
                last: Some(last),
                ..tail(180, 3, 200)
            })
            .unwrap();
        let (declared, _) = closed.span.unwrap();
        assert!(last < declared && declared < Checkpoint::new(Lsn(900), 0));
        assert_eq!(closed.resume_lsn, Lsn(900));
        assert!(!is_open_at(&tail(899, u32::MAX, 900)));
    }
}
