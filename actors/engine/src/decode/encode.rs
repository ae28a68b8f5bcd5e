//! Encodes a borrowed pgoutput row directly into a `pgcapture.Message` for the change log.
//!
//! Typical rows are written in one pass ([`RowChange::write_small`]). Larger rows take two passes
//! over the columns: the first computes the exact length, and the second writes. The parts that do
//! not depend on the row are precomputed per relation. The output has the same length as prost's
//! encoding of the same values, and prost decodes it to those values.
//!
//! # Contents of a change
//!
//! - `new` omits unchanged TOAST columns and lists their names separately. Under REPLICA IDENTITY
//!   FULL they are filled in from the old row instead.
//! - In `new`, NULL is a field without a value.
//! - `old` is the key or the whole old row, and omits NULL columns.
//! - A text value that is not UTF-8 goes into the binary field as raw bytes, because protobuf
//!   strings must be UTF-8.

mod small;

use bytes::BytesMut;
use prost::encoding::{encode_varint, encoded_len_varint};

pub use small::RowScratch;

use crate::{
    decode::{
        pgoutput::{ColumnValue, OldTuple, Tuple},
        relations::{Column, Operation, Relation},
    },
    log::batch::EntryKind,
};

/// Protobuf tags of the length-delimited fields in a row.
pub(crate) const CHANGE_NEW: u8 = 4 << 3 | 2;
const CHANGE_OLD: u8 = 5 << 3 | 2;
const CHANGE_UNCHANGED: u8 = 6 << 3 | 2;
pub(crate) const FIELD_BINARY: u8 = 3 << 3 | 2;
pub(crate) const FIELD_TEXT: u8 = 4 << 3 | 2;

/// A borrowed change to one row.
#[derive(Clone, Copy, Debug)]
pub struct RowChange<'a> {
    /// The relation, as of its latest Relation message.
    pub relation: &'a Relation,
    pub operation: Operation,
    /// The new row of an INSERT or UPDATE.
    pub new: Option<Tuple<'a>>,
    /// The old row or its key, if the server sent one.
    pub old: Option<OldTuple<'a>>,
}

/// The exact length of an encoded change, known before it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeLength {
    change: usize,
}

impl ChangeLength {
    /// Returns the length of an already encoded `pgcapture.Change`.
    #[must_use]
    #[inline]
    pub const fn of(change: &[u8]) -> Self {
        Self {
            change: change.len(),
        }
    }

    /// Returns the size of the enclosing `pgcapture.Message`.
    #[must_use]
    #[inline]
    pub const fn message(self) -> usize {
        1 + encoded_len_varint(self.change as u64) + self.change
    }
}

/// A row that does not match its relation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    #[error("the row has {found} columns, but the relation has {expected}")]
    ColumnCount { expected: usize, found: usize },
}

impl<'a> RowChange<'a> {
    /// Validates the row against its relation, and returns the length that [`Self::write`] will
    /// write.
    #[inline]
    pub fn length(&self) -> Result<ChangeLength, RowError> {
        let mut change = self.relation.change_head(self.operation).len();
        if let Some(new) = self.new {
            self.check_count(new)?;
            for (column, value) in self.new_fields(new) {
                change += field_length(column, value);
            }
        }
        if let Some(old) = self.old {
            self.check_count(old.tuple())?;
            for (column, value) in self.old_fields(old) {
                change += field_length(column, value);
            }
        }
        Ok(ChangeLength { change })
    }

    /// Appends the encoded `pgcapture.Message`. `length` must come from [`Self::length`].
    #[inline]
    pub fn write(&self, length: ChangeLength, buffer: &mut BytesMut) {
        put_length(EntryKind::Change.tag(), length.change, buffer);
        buffer.extend_from_slice(self.relation.change_head(self.operation));
        if let Some(new) = self.new {
            for (column, value) in self.new_fields(new) {
                put_field(CHANGE_NEW, column, value, buffer);
            }
        }
        if let Some(old) = self.old {
            for (column, value) in self.old_fields(old) {
                put_field(CHANGE_OLD, column, value, buffer);
            }
        }
    }

    fn check_count(&self, tuple: Tuple<'_>) -> Result<(), RowError> {
        let expected = self.relation.columns.len();
        let found = usize::from(tuple.column_count());
        if expected == found {
            return Ok(());
        }
        Err(RowError::ColumnCount { expected, found })
    }

    /// Iterates over the new row's columns. Unchanged TOAST values are taken from the old row if
    /// the full old row was sent.
    #[inline]
    fn new_fields(&self, new: Tuple<'a>) -> impl Iterator<Item = (&'a Column, ColumnValue<'a>)> {
        let mut full = match self.old {
            Some(OldTuple::Full(old)) => Some(old.columns()),
            Some(OldTuple::Key(_)) | None => None,
        };
        let fields = self.relation.columns.iter().zip(new.columns());
        fields.map(move |(column, value)| {
            let old = full.as_mut().and_then(Iterator::next);
            match (value, old) {
                // An old NULL means that the value was not sent: pgoutput labels a partition's old key as a
                // full row if the root has REPLICA IDENTITY FULL.
                (
                    ColumnValue::Unchanged,
                    Some(old @ (ColumnValue::Text(_) | ColumnValue::Binary(_))),
                ) => (column, old),
                (value, _) => (column, value),
            }
        })
    }

    #[inline]
    fn old_fields(&self, old: OldTuple<'a>) -> impl Iterator<Item = (&'a Column, ColumnValue<'a>)> {
        let fields = self.relation.columns.iter().zip(old.tuple().columns());
        fields.filter(|(_, value)| matches!(value, ColumnValue::Text(_) | ColumnValue::Binary(_)))
    }
}

/// Wraps an encoded `pgcapture.Change` in a `pgcapture.Message` and appends it.
#[inline]
pub fn put_change(change: &[u8], buffer: &mut BytesMut) {
    put_length(EntryKind::Change.tag(), change.len(), buffer);
    buffer.extend_from_slice(change);
}

/// Returns the encoded size of a column, including its tag and length.
#[inline]
fn field_length(column: &Column, value: ColumnValue<'_>) -> usize {
    let length = match value {
        ColumnValue::Unchanged => column.name.len(),
        ColumnValue::Null | ColumnValue::Text(_) | ColumnValue::Binary(_) => {
            inner_length(column, value)
        }
    };
    1 + encoded_len_varint(length as u64) + length
}

/// Returns the tag for a value in text format. Text that is not UTF-8 gets the binary tag.
#[inline]
pub(crate) fn text_tag(text: &[u8]) -> u8 {
    match std::str::from_utf8(text) {
        Ok(_) => FIELD_TEXT,
        Err(_) => FIELD_BINARY,
    }
}

/// Returns the encoded size of a field, excluding its tag and length.
#[inline]
fn inner_length(column: &Column, value: ColumnValue<'_>) -> usize {
    match value {
        ColumnValue::Null | ColumnValue::Unchanged => column.prefix.len(),
        ColumnValue::Text(bytes) | ColumnValue::Binary(bytes) => {
            column.prefix.len() + 1 + encoded_len_varint(bytes.len() as u64) + bytes.len()
        }
    }
}

#[inline]
fn put_field(tag: u8, column: &Column, value: ColumnValue<'_>, buffer: &mut BytesMut) {
    if matches!(value, ColumnValue::Unchanged) {
        put_length(CHANGE_UNCHANGED, column.name.len(), buffer);
        buffer.extend_from_slice(column.name.as_bytes());
        return;
    }
    put_length(tag, inner_length(column, value), buffer);
    buffer.extend_from_slice(&column.prefix);
    let (tag, bytes) = match value {
        ColumnValue::Null | ColumnValue::Unchanged => return,
        ColumnValue::Text(bytes) => (text_tag(bytes), bytes),
        ColumnValue::Binary(bytes) => (FIELD_BINARY, bytes),
    };
    put_length(tag, bytes.len(), buffer);
    buffer.extend_from_slice(bytes);
}

/// Appends a tag and a varint length, with a fast path for one-byte lengths.
#[inline]
pub(crate) fn put_length(tag: u8, length: usize, buffer: &mut BytesMut) {
    match u8::try_from(length) {
        Ok(short @ ..0x80) => buffer.extend_from_slice(&[tag, short]),
        Ok(_) | Err(_) => {
            buffer.extend_from_slice(&[tag]);
            encode_varint(length as u64, buffer);
        }
    }
}
