//! The additional messages of a slot created with `two_phase`.
//!
//! Such a slot sends a prepared transaction at its PREPARE, enclosed in dedicated messages. It
//! later sends only the outcome, possibly after days and restarts. The plugin sends these messages
//! regardless of the reader's options.
//!
//! Consumers must see transactions at commit. The reader therefore skips a prepared transaction,
//! and reads it from a copy of the slot once it has committed. A copy is never two-phase, and the
//! server retains the transaction's WAL until the commit.

use crate::lsn::Lsn;

/// A message of a two-phase slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TwoPhase {
    /// Begin Prepare: the changes of a prepared, uncommitted transaction follow.
    BeginPrepare,
    /// Prepare: the end of those changes.
    Prepare,
    /// A prepared transaction was committed. Holds the end LSN of the commit record.
    Committed(Lsn),
    /// A prepared transaction was rolled back.
    RolledBack,
}

/// Length of the kind, flags and commit LSN that precede the end LSN.
const BEFORE_END: usize = 1 + 1 + 8;

impl TwoPhase {
    /// Parses a two-phase message. Returns `None` for any other message or a malformed one.
    #[must_use]
    pub fn read(message: &[u8]) -> Option<Self> {
        match message.first()? {
            b'b' => Some(Self::BeginPrepare),
            b'P' => Some(Self::Prepare),
            b'r' => Some(Self::RolledBack),
            b'K' => {
                let end = message.get(BEFORE_END..)?.first_chunk()?;
                Some(Self::Committed(Lsn(u64::from_be_bytes(*end))))
            }
            _ => None,
        }
    }
}

/// Returns whether `message` is a Relation message. It is needed even inside a skipped prepared
/// transaction, because the server describes a relation only once.
#[must_use]
pub fn is_relation_message(message: &[u8]) -> bool {
    message.first() == Some(&b'R')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_phase_messages_are_parsed_with_the_commit_end_lsn() {
        let commit = b"K\0\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\0\0\0\0\x01gid\0";
        assert_eq!(TwoPhase::read(commit), Some(TwoPhase::Committed(Lsn(9))));
        assert_eq!(TwoPhase::read(&commit[..17]), None);
        assert_eq!(TwoPhase::read(b"b"), Some(TwoPhase::BeginPrepare));
        assert_eq!(TwoPhase::read(b"I"), None);
        assert_eq!(TwoPhase::read(b""), None);
    }
}
