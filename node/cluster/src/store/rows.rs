//! The whole replicated state as rows in a fixed order, for snapshots and for comparing nodes.

use std::sync::Arc;

use redb::{Durability, ReadTransaction, ReadableDatabase, ReadableTable, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{
    MetaKey, Store, StoreError,
    error::failed,
    format, meta,
    state_rows::{BASE_KEY, VersionedRow, encode_base},
    tables::{CURSORS, DUMP_TABLES, DUMPS, RESPONSES, STATE},
};

/// A row of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Row {
    /// The cluster state without its dumps.
    State(Vec<u8>),
    /// A subscription's committed position: stream, consumer and value.
    Cursor(String, String, Vec<u8>),
    /// A dump without its tables.
    Dump(u64, Vec<u8>),
    /// One table of a dump.
    DumpTable((u64, u32), Vec<u8>),
    /// The stored response to a recent request, for deduplication.
    CachedResponse(u64, Vec<u8>),
    // The remaining variants correspond to those of `VersionedRow`.
    Publications(Vec<u8>),
    Histories(Vec<u8>),
    MissingRanges(Vec<u8>),
    Logs(Vec<u8>),
    Followers(Vec<u8>),
    Readers(Vec<u8>),
    Specs(Vec<u8>),
}

/// A consistent read view of the store, unaffected by later writes.
#[derive(Debug)]
pub(crate) struct View {
    transaction: ReadTransaction,
}

impl Store {
    /// Returns a consistent view of the current replicated state.
    pub(crate) fn view(&self) -> Result<View, StoreError> {
        let transaction = self.inner.database.begin_read();
        let transaction = transaction.map_err(|error| failed(error.into()))?;
        Ok(View { transaction })
    }

    /// Replaces the whole replicated state with `rows`, and writes the metadata `marks`, which record the state's
    /// position in the Raft log. Atomic, blocking, and durable on return.
    ///
    /// `version` is the store version of the rows, and must be at least
    /// `formats::STORE_IN_SNAPSHOTS_MIN`.
    pub(crate) fn replace(
        &self,
        rows: impl IntoIterator<Item = Result<Row, StoreError>>,
        version: u32,
        marks: &[(MetaKey, Vec<u8>)],
    ) -> Result<(), StoreError> {
        let rows = rows.into_iter().collect::<Result<Vec<_>, _>>()?;
        let replicated = self.inner.write(Durability::Immediate, |transaction| {
            write(transaction, &rows).map_err(failed)?;
            meta::write_meta(transaction, marks).map_err(failed)?;
            let state = format::read_state(transaction, version)?;
            let required = format::version_of(&state);
            if version != required {
                let bytes = encode_base(&state)?;
                write_state(transaction, &bytes).map_err(failed)?;
            }
            format::write_version(transaction, required).map_err(failed)?;
            format::read(transaction, state)
        })?;
        let state = Arc::clone(&replicated.state);
        self.inner.record_state_size(encode_base(&state)?.len());
        *self.inner.replicated() = replicated;
        self.inner.publish(state);
        self.inner.cursor_moves.send_modify(|number| *number += 1);
        Ok(())
    }
}

fn write_state(transaction: &WriteTransaction, bytes: &[u8]) -> Result<(), redb::Error> {
    transaction.open_table(STATE)?.insert(BASE_KEY, bytes)?;
    Ok(())
}

pub(super) fn write(transaction: &WriteTransaction, rows: &[Row]) -> Result<(), redb::Error> {
    let mut state = transaction.open_table(STATE)?;
    let mut cursors = transaction.open_table(CURSORS)?;
    let mut responses = transaction.open_table(RESPONSES)?;
    let mut dumps = transaction.open_table(DUMPS)?;
    let mut tables = transaction.open_table(DUMP_TABLES)?;
    state.retain(|_, _| false)?;
    cursors.retain(|_, _| false)?;
    responses.retain(|_, _| false)?;
    dumps.retain(|_, _| false)?;
    tables.retain(|_, _| false)?;
    for row in rows {
        match row {
            Row::State(bytes) => drop(state.insert(BASE_KEY, bytes.as_slice())?),
            Row::Cursor(stream, consumer, bytes) => {
                drop(cursors.insert((stream.as_str(), consumer.as_str()), bytes.as_slice())?);
            }
            Row::Dump(id, bytes) => drop(dumps.insert(id, bytes.as_slice())?),
            Row::DumpTable(key, bytes) => drop(tables.insert(key, bytes.as_slice())?),
            Row::CachedResponse(slot, bytes) => drop(responses.insert(slot, bytes.as_slice())?),
            Row::Publications(bytes) => {
                drop(state.insert(VersionedRow::Publications.key(), bytes.as_slice())?);
            }
            Row::Histories(bytes) => {
                drop(state.insert(VersionedRow::Histories.key(), bytes.as_slice())?);
            }
            Row::MissingRanges(bytes) => {
                drop(state.insert(VersionedRow::MissingRanges.key(), bytes.as_slice())?);
            }
            Row::Logs(bytes) => drop(state.insert(VersionedRow::Logs.key(), bytes.as_slice())?),
            Row::Followers(bytes) => {
                drop(state.insert(VersionedRow::Followers.key(), bytes.as_slice())?);
            }
            Row::Specs(bytes) => drop(state.insert(VersionedRow::Specs.key(), bytes.as_slice())?),
            Row::Readers(bytes) => {
                drop(state.insert(VersionedRow::Readers.key(), bytes.as_slice())?);
            }
        }
    }
    Ok(())
}

/// Wraps a value of the state table. An unknown key is an error, because a snapshot would carry the
/// value under a different key.
fn state_row(key: &str, bytes: Vec<u8>) -> Result<Row, StoreError> {
    if key == BASE_KEY {
        return Ok(Row::State(bytes));
    }
    let row = VersionedRow::ALL.into_iter().find(|row| row.key() == key);
    let row = row.ok_or_else(|| StoreError::Damaged {
        what: format!("the cluster state has an unknown row \"{key}\""),
    })?;
    Ok(match row {
        VersionedRow::Publications => Row::Publications(bytes),
        VersionedRow::Histories => Row::Histories(bytes),
        VersionedRow::MissingRanges => Row::MissingRanges(bytes),
        VersionedRow::Logs => Row::Logs(bytes),
        VersionedRow::Followers => Row::Followers(bytes),
        VersionedRow::Readers => Row::Readers(bytes),
        VersionedRow::Specs => Row::Specs(bytes),
    })
}

impl View {
    /// Reads a metadata value as of this view.
    pub(crate) fn meta(&self, mark: MetaKey) -> Result<Option<Vec<u8>>, StoreError> {
        meta::read_meta(&self.transaction, mark).map_err(failed)
    }

    /// Returns the store's format version as of this view.
    pub(crate) fn version(&self) -> Result<u32, StoreError> {
        format::version_at(&self.transaction).map_err(failed)
    }

    /// Calls `take` for every row, ordered by table and key.
    pub(crate) fn each<E: From<StoreError>>(
        &self,
        mut take: impl FnMut(Row) -> Result<(), E>,
    ) -> Result<(), E> {
        let fail = |error: redb::Error| E::from(failed(error));
        let transaction = &self.transaction;
        macro_rules! each_of {
            ($table:expr, |$key:ident, $value:ident| $row:expr) => {
                let table = transaction
                    .open_table($table)
                    .map_err(|it| fail(it.into()))?;
                for row in table.iter().map_err(|it| fail(it.into()))? {
                    let (key, value) = row.map_err(|it| fail(it.into()))?;
                    let ($key, $value) = (key.value(), value.value().to_vec());
                    take($row)?;
                }
            };
        }
        each_of!(STATE, |key, value| state_row(key, value)?);
        each_of!(CURSORS, |key, value| Row::Cursor(
            key.0.to_owned(),
            key.1.to_owned(),
            value
        ));
        each_of!(DUMPS, |key, value| Row::Dump(key, value));
        each_of!(DUMP_TABLES, |key, value| Row::DumpTable(key, value));
        each_of!(RESPONSES, |key, value| Row::CachedResponse(key, value));
        Ok(())
    }
}
