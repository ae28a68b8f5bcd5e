//! Checkpoints: the positions of delivered messages.
//!
//! A checkpoint is opaque to a consumer and is echoed to the gateway unmodified. Checkpoints are
//! ordered by LSN and then by position within the transaction. Dumped rows have LSN 0 and share the
//! number of their range, so a checkpoint does not identify a single dumped row.

use std::{cmp::Ordering, fmt};

use bytes::Bytes;
use pgcapture_proto::pgcapture as proto;

use crate::lsn::Lsn;

/// The position of a message in its source's change stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Checkpoint {
    lsn: Lsn,
    seq: u32,
    data: Bytes,
}

impl Checkpoint {
    pub(crate) fn new(lsn: Lsn, seq: u32, data: Bytes) -> Self {
        Self { lsn, seq, data }
    }

    /// The commit LSN of the transaction, or 0 for a dumped row.
    #[must_use]
    pub fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// The position within the transaction, or the range number for a dumped row.
    #[must_use]
    pub fn seq(&self) -> u32 {
        self.seq
    }

    /// The change log's own position, as opaque bytes.
    #[must_use]
    pub fn data(&self) -> &[u8] {
        &self.data
    }

    /// Whether this is the checkpoint of a dumped row.
    #[must_use]
    pub fn is_dump(&self) -> bool {
        self.lsn == Lsn::default()
    }

    pub(crate) fn to_proto(&self) -> proto::Checkpoint {
        proto::Checkpoint {
            lsn: self.lsn.get(),
            seq: self.seq,
            data: self.data.clone(),
        }
    }
}

impl PartialOrd for Checkpoint {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Checkpoint {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.lsn, self.seq, &self.data).cmp(&(other.lsn, other.seq, &other.data))
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}|{:x}", self.lsn, self.seq)
    }
}
