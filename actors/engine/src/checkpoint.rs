//! Checkpoints, which totally order the changes of a source, and epochs.
//!
//! Checkpoints are ordered by commit LSN, then by sequence number within the transaction. Row LSNs
//! and transaction IDs are never used for ordering, because both interleave between concurrent
//! transactions.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::lsn::Lsn;

/// The position of one entry in a source's change log.
///
/// `seq` is 0 for Begin. It then counts every change that the server sent for the transaction from
/// 1, regardless of filters, so that decoding the same WAL again yields the same checkpoints.
/// Commit has the highest `seq`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Checkpoint {
    /// Commit LSN of the transaction.
    pub lsn: Lsn,
    /// Sequence number within the transaction.
    pub seq: u32,
}

impl Checkpoint {
    #[must_use]
    pub const fn new(lsn: Lsn, seq: u32) -> Self {
        Self { lsn, seq }
    }
}

/// Uses the format of a Pulsar message key: `16/B374D848|1f`, with `seq` in lower-case hexadecimal.
impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}|{:x}", self.lsn, self.seq)
    }
}

/// The text is not a checkpoint in the Pulsar message key format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{0}\" is not a checkpoint; expected an LSN and a sequence number, such as 16/B374D848|1f"
)]
pub struct ParseCheckpointError(pub String);

/// Parses the format that [`Display`](fmt::Display) writes.
impl FromStr for Checkpoint {
    type Err = ParseCheckpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('|').and_then(|(lsn, seq)| {
            let is_plain = seq.bytes().all(|byte| byte.is_ascii_hexdigit());
            let seq = u32::from_str_radix(seq, 16).ok().filter(|_| is_plain)?;
            Some(Self::new(lsn.parse().ok()?, seq))
        });
        parsed.ok_or_else(|| ParseCheckpointError(text.to_owned()))
    }
}

/// A monotonically increasing fencing token for a source's owner. It fences change log writes and
/// messages between nodes.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_order_by_commit_lsn_then_sequence() {
        let first = Checkpoint::new(Lsn(1), 9);
        let second = Checkpoint::new(Lsn(2), 0);
        assert!(first < second && second < Checkpoint::new(Lsn(2), 1));
    }

    #[test]
    fn prints_and_reads_the_topic_key() {
        let checkpoint = Checkpoint::new(Lsn(0x16_B374_D848), 31);
        assert_eq!(checkpoint.to_string(), "16/B374D848|1f");
        assert_eq!("16/B374D848|1f".parse(), Ok(checkpoint));
        for text in ["", "|", "16/1", "16/1|", "16/1|+1", "1|1", "16/1|123456789"] {
            assert!(text.parse::<Checkpoint>().is_err(), "{text}");
        }
    }
}
