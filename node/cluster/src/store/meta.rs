//! Per-node metadata values: Raft's persistent state and the count of durable writes.

use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, WriteTransaction};

use super::{StoreError, error::failed, tables::RAFT_META};

/// The key of a per-node metadata value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetaKey {
    /// The request id that this node uses to join a cluster.
    Joining,
    /// This node's identity.
    Identity,
    /// This node's Raft vote.
    Vote,
    /// The id of the last purged Raft log entry.
    Purged,
    /// The id of the last applied Raft log entry.
    Applied,
    /// The membership as of the last applied entry.
    Membership,
    /// The ids that the cluster had before it was recovered.
    FormerClusterIds,
    /// The number of durable writes so far.
    Writes,
}

impl MetaKey {
    pub(super) const fn key(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Identity => "identity",
            Self::Vote => "vote",
            Self::Purged => "purged",
            Self::Applied => "applied",
            Self::Membership => "membership",
            Self::FormerClusterIds => "former",
            Self::Writes => "writes",
        }
    }
}

/// Reads a metadata value within a transaction.
pub(super) fn read_meta(
    transaction: &ReadTransaction,
    mark: MetaKey,
) -> Result<Option<Vec<u8>>, redb::Error> {
    let table = transaction.open_table(RAFT_META)?;
    let value = table.get(mark.key())?;
    Ok(value.map(|value| value.value().to_vec()))
}

/// Writes metadata values within a transaction.
pub(super) fn write_meta(
    transaction: &WriteTransaction,
    marks: &[(MetaKey, Vec<u8>)],
) -> Result<(), redb::Error> {
    let mut table = transaction.open_table(RAFT_META)?;
    for (mark, bytes) in marks {
        table.insert(mark.key(), bytes.as_slice())?;
    }
    Ok(())
}

/// Increments the count of durable writes within the write's transaction, and returns the write's
/// number.
pub(super) fn count_write(transaction: &WriteTransaction) -> Result<u64, StoreError> {
    let count = || {
        let mut table = transaction.open_table(RAFT_META)?;
        let before = table.get(MetaKey::Writes.key())?;
        let before = before.map(|value| value.value().to_vec());
        let number = number(before.as_deref()).map(|number| number + 1);
        if let Ok(number) = number {
            table.insert(MetaKey::Writes.key(), number.to_le_bytes().as_slice())?;
        }
        Ok::<_, redb::Error>(number)
    };
    count().map_err(failed)?
}

/// Returns the number of the last durable write, or 0 if the file has no count yet.
pub(super) fn writes(database: &Database) -> Result<u64, StoreError> {
    let read = || read_meta(&database.begin_read()?, MetaKey::Writes);
    number(read().map_err(failed)?.as_deref())
}

fn number(bytes: Option<&[u8]>) -> Result<u64, StoreError> {
    let Some(bytes) = bytes else {
        return Ok(0);
    };
    let bytes = bytes.try_into().map_err(|_| StoreError::Damaged {
        what: "the write counter is invalid".to_owned(),
    })?;
    Ok(u64::from_le_bytes(bytes))
}
