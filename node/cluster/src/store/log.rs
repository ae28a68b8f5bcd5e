//! Storage of this node's Raft log, vote and identity, as rows of bytes.
//!
//! `crate::raft` interprets the bytes. Each write call is one transaction, however much it writes,
//! and is on disk when the call returns.

use std::{fmt, sync::Arc};

use pgcapture_engine::cluster::{Node, State};
use redb::{Durability, ReadableDatabase, ReadableTable, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{
    MetaKey, Store, StoreError,
    error::failed,
    meta::{read_meta, write_meta},
    state_rows::StateRows,
    tables::{LOG, RAFT_META},
    value::{decode, encode},
};

/// A cluster's unique id, generated randomly when the cluster is created.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// Returns the 32-bit short form, which fits in connection names.
    #[must_use]
    pub fn short(self) -> pgcapture_engine::slot::fence::ClusterId {
        let [first, second, third, fourth, ..] = self.0.to_be_bytes();
        pgcapture_engine::slot::fence::ClusterId(u32::from_be_bytes([first, second, third, fourth]))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A node's identity, assigned once by its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cluster: ClusterId,
    /// The node's id within the cluster.
    pub id: u64,
    /// The node's name within the cluster.
    pub name: String,
}

/// A write to the Raft log storage.
#[derive(Debug)]
pub(crate) enum LogWrite {
    /// Appends entries after the last one.
    Append(Vec<(u64, Vec<u8>)>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to and including this index.
    Purge(u64),
    /// Sets a metadata value.
    Set(MetaKey, Vec<u8>),
}

impl Store {
    /// Performs all writes in one durable transaction. Blocking.
    pub(crate) fn write_log(&self, writes: &[LogWrite]) -> Result<(), StoreError> {
        self.inner.write(Durability::Immediate, |transaction| {
            for write in writes {
                write_one(transaction, write).map_err(failed)?;
            }
            Ok(())
        })
    }

    /// Reads a metadata value.
    pub(crate) fn meta(&self, mark: MetaKey) -> Result<Option<Vec<u8>>, StoreError> {
        let read = || read_meta(&self.inner.database.begin_read()?, mark);
        read().map_err(failed)
    }

    /// Returns this node's identity, or `None` if it does not belong to a cluster yet.
    pub fn identity(&self) -> Result<Option<Identity>, StoreError> {
        let bytes = self.meta(MetaKey::Identity)?;
        bytes.map(|bytes| decode(&bytes)).transpose()
    }

    /// Returns whether the store has no cluster state and no committed positions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let replicated = self.inner.replicated();
        replicated.state.as_ref() == &State::default() && replicated.cursors.iter().next().is_none()
    }

    /// Stores this node's identity and the initial metadata in one transaction. If `first` is set,
    /// this node becomes the first node of a new cluster, and the store's contents become that
    /// cluster's initial state.
    pub(crate) fn become_member(
        &self,
        identity: &Identity,
        first: Option<Node>,
        marks: &[(MetaKey, Vec<u8>)],
    ) -> Result<(), StoreError> {
        let mut marks = marks.to_vec();
        marks.push((MetaKey::Identity, encode(identity)?));
        let mut replicated = self.inner.replicated();
        let state = first.map(|node| {
            let mut state = State::clone(&replicated.state);
            state.last_node = node.id;
            state.nodes.insert(node.name.clone(), node);
            Arc::new(state)
        });
        let changes = |after| StateRows::between(&replicated.state, after);
        let rows = state.as_deref().map(changes).transpose()?;
        self.inner.write(Durability::Immediate, |transaction| {
            write_first(transaction, rows.as_ref(), &marks).map_err(failed)
        })?;
        if let Some(state) = state {
            replicated.state = Arc::clone(&state);
            self.inner.publish(state);
        }
        Ok(())
    }

    /// Makes this node the only member of its cluster. In one transaction, replaces the identity
    /// and the state, and purges the Raft log up to `last`.
    pub(crate) fn reset_as_sole_member(
        &self,
        identity: &Identity,
        state: State,
        last: u64,
        marks: &[(MetaKey, Vec<u8>)],
    ) -> Result<(), StoreError> {
        let mut marks = marks.to_vec();
        marks.push((MetaKey::Identity, encode(identity)?));
        let mut replicated = self.inner.replicated();
        let rows = StateRows::between(&replicated.state, &state)?;
        self.inner.write(Durability::Immediate, |transaction| {
            write_one(transaction, &LogWrite::Purge(last)).map_err(failed)?;
            write_first(transaction, Some(&rows), &marks).map_err(failed)
        })?;
        replicated.state = Arc::new(state);
        self.inner.publish(Arc::clone(&replicated.state));
        Ok(())
    }

    /// Reads the entries in `first..end`, up to `bytes_max`. Returns at least one entry if any
    /// exists.
    pub(crate) fn entries(
        &self,
        (first, end): (u64, u64),
        bytes_max: usize,
    ) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        let read = || {
            let table = self.inner.database.begin_read()?.open_table(LOG)?;
            let (mut rows, mut bytes) = (Vec::new(), 0);
            for row in table.range(first..end)? {
                let (index, value) = row?;
                let value = value.value();
                if !rows.is_empty() && bytes + value.len() > bytes_max {
                    break;
                }
                bytes += value.len();
                rows.push((index.value(), value.to_vec()));
            }
            Ok::<_, redb::Error>(rows)
        };
        read().map_err(failed)
    }

    /// Reads the last entry.
    pub(crate) fn last_entry(&self) -> Result<Option<(u64, Vec<u8>)>, StoreError> {
        let read = || {
            let table = self.inner.database.begin_read()?.open_table(LOG)?;
            let last = table.last()?;
            Ok::<_, redb::Error>(last.map(|(index, value)| (index.value(), value.value().to_vec())))
        };
        read().map_err(failed)
    }
}

fn write_first(
    transaction: &WriteTransaction,
    state: Option<&StateRows>,
    marks: &[(MetaKey, Vec<u8>)],
) -> Result<(), redb::Error> {
    if let Some(rows) = state {
        rows.write(transaction)?;
    }
    write_meta(transaction, marks)
}

fn write_one(transaction: &WriteTransaction, write: &LogWrite) -> Result<(), redb::Error> {
    match write {
        LogWrite::Append(entries) => {
            let mut table = transaction.open_table(LOG)?;
            for (index, bytes) in entries {
                table.insert(index, bytes.as_slice())?;
            }
            Ok(())
        }
        LogWrite::Truncate(first) => {
            let mut table = transaction.open_table(LOG)?;
            table.retain_in(*first.., |_, _| false)?;
            Ok(())
        }
        LogWrite::Purge(last) => {
            let mut table = transaction.open_table(LOG)?;
            table.retain_in(..=*last, |_, _| false)?;
            Ok(())
        }
        LogWrite::Set(mark, bytes) => {
            let mut table = transaction.open_table(RAFT_META)?;
            table.insert(mark.key(), bytes.as_slice())?;
            Ok(())
        }
    }
}
