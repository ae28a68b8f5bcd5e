//! Encodes the output of a binary COPY directly into `pgcapture.Message`s for dumps.
//!
//! Each row becomes a change with `op` UPDATE, the label's schema and table, and only `new`. Every
//! column has a field, and NULL is a field without a value. The bytes are identical to those that
//! [`crate::decode::encode`] writes for the same values. Columns whose type has no binary format arrive as
//! text in the same COPY, as indicated by their [`ValueForm`].
//!
//! Input chunks may be split anywhere. A row within one chunk is encoded in place. A row that spans
//! chunks is reassembled first.
//!
//! # Invariants
//!
//! - A batch has at most [`BATCH_ENTRIES_MAX`] rows and [`BATCH_BYTES_TARGET`] bytes. A larger row
//!   gets a batch of its own.
//! - Memory use is bounded by one batch plus one row.
//! - [`RowEncoder::is_done`] is true only after the trailer, which the server sends after the last
//!   row of a successful COPY.

mod scratch;

use bytes::{Bytes, BytesMut};
use prost::encoding::encoded_len_varint;

use self::scratch::{Scratch, padded};
use crate::{
    decode::{
        encode::{CHANGE_NEW, FIELD_BINARY, FIELD_TEXT, put_length, text_tag},
        relations::{Operation, change_head, field_prefix},
        transcode::Transcoder,
    },
    dump::TableName,
    log::batch::{BATCH_BYTES_TARGET, BATCH_ENTRIES_MAX, EntryKind},
};

/// The first bytes of a binary COPY.
const SIGNATURE: &[u8; 11] = b"PGCOPY\n\xff\r\n\0";
/// Size of the signature, the flags and the header extension length.
const FILE_HEADER_BYTES: usize = 11 + 4 + 4;
/// Flag bits that a reader must reject if it does not understand them.
const CRITICAL_FLAGS: u32 = 0xFFFF_0000;
/// The column count that marks the end of a COPY.
const TRAILER: i16 = -1;
/// The value length that marks NULL.
const NULL: i32 = -1;
/// Allocation size: one batch.
const BUFFER_BYTES: usize = BATCH_BYTES_TARGET;
/// Lengths below this encode as a one-byte varint.
const ONE_BYTE_LENGTH: usize = 0x80;

/// The format in which a column's values are read and delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ValueForm {
    /// The type's binary format.
    Binary,
    /// The type's text format, delivered as a text value, or as raw bytes if it is not UTF-8.
    Text,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowColumn {
    pub name: String,
    pub type_oid: u32,
    pub form: ValueForm,
    /// Whether the column is part of the replica identity key.
    pub is_key: bool,
}

/// A batch of encoded rows in one contiguous buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedRows {
    /// Concatenated encoded `pgcapture.Message`s.
    pub bytes: Bytes,
    /// Offset and length of each message in `bytes`.
    pub rows: Vec<(u32, u32)>,
}

/// An error in parsing COPY output. Never contains row data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CopyRowError {
    #[error("the data does not start with a binary COPY header")]
    Header,
    #[error("a row has {found} columns instead of {expected}")]
    ColumnCount { expected: usize, found: i16 },
    /// A value has an invalid length.
    #[error("a value of column \"{column}\" has invalid length {length}")]
    Length { column: String, length: i32 },
    #[error("a row of {bytes} bytes is larger than the limit of {limit}")]
    TooLarge {
        /// The row's size, or a lower bound if the row is incomplete.
        bytes: usize,
        limit: usize,
    },
    #[error("{bytes} unexpected bytes after the end of a COPY")]
    AfterTrailer { bytes: usize },
    /// The COPY ended without its trailer.
    #[error("the COPY ended before all rows were received")]
    Truncated,
}

/// Converts the output of one COPY into batches of encoded rows.
#[derive(Debug)]
pub struct RowEncoder {
    /// The encoded operation, schema and table, padded to whole blocks.
    head: Box<[u8]>,
    head_bytes: usize,
    columns: Box<[PreparedColumn]>,
    row_bytes_max: usize,
    stage: Stage,
    /// The start of a header or row that is not complete yet.
    carry: Vec<u8>,
    scratch: Scratch,
    buffer: BytesMut,
    /// Size of the previous batch, used as the size estimate for the next.
    last_bytes: usize,
    rows: Vec<(u32, u32)>,
    /// Set when the next row does not fit into the current batch.
    is_closed: bool,
    texts: Option<TextConversion>,
}

/// State for converting the rows' text values to UTF-8.
#[derive(Debug)]
struct TextConversion {
    transcoder: Transcoder,
    /// The type OID of each column. `None` for columns requested in text format.
    types: Box<[Option<u32>]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Header,
    Rows,
    Done,
}

/// The result of scanning the front of the input.
enum Scanned {
    /// A complete row. `size` is its size in the COPY, and `change` is its encoded size without tag
    /// and length.
    Row {
        size: usize,
        change: usize,
    },
    Trailer,
    /// At least this many more bytes are needed.
    More(usize),
}

impl RowEncoder {
    /// Creates an encoder for one COPY, whose rows are delivered under the table name `label`. A
    /// row whose message exceeds `row_bytes_max` is an error.
    #[must_use]
    pub fn new(label: &TableName, columns: &[RowColumn], row_bytes_max: usize) -> Self {
        let head = change_head(Operation::Update, &label.schema, &label.table);
        Self {
            head_bytes: head.len(),
            head: padded(&head),
            columns: columns.iter().map(PreparedColumn::new).collect(),
            row_bytes_max,
            stage: Stage::Header,
            carry: Vec::new(),
            scratch: Scratch::new(),
            buffer: BytesMut::new(),
            last_bytes: 0,
            rows: Vec::new(),
            is_closed: false,
            texts: None,
        }
    }

    /// Like [`Self::new`], for rows from a binary cursor. These have COPY's row format, but no
    /// header or trailer. The caller must signal the end with [`Self::end_rows`].
    #[must_use]
    pub fn of_rows(label: &TableName, columns: &[RowColumn], row_bytes_max: usize) -> Self {
        let stage = Stage::Rows;
        Self {
            stage,
            ..Self::new(label, columns, row_bytes_max)
        }
    }

    /// Enables conversion of text values from the database's encoding to UTF-8.
    #[must_use]
    pub fn with_transcoder(mut self, transcoder: Transcoder, columns: &[RowColumn]) -> Self {
        let type_of = |column: &RowColumn| match column.form {
            ValueForm::Binary => Some(column.type_oid),
            ValueForm::Text => None,
        };
        let types = columns.iter().map(type_of).collect();
        self.texts = Some(TextConversion { transcoder, types });
        self
    }

    /// Marks the end of rows that have no trailer.
    ///
    /// # Errors
    ///
    /// Returns [`CopyRowError::Truncated`] if the last row is incomplete.
    pub fn end_rows(&mut self) -> Result<(), CopyRowError> {
        if self.stage == Stage::Header || !self.carry.is_empty() {
            return Err(CopyRowError::Truncated);
        }
        self.stage = Stage::Done;
        Ok(())
    }

    /// Consumes bytes from `chunk` until it is exhausted or the batch is full, and returns the
    /// number consumed. If [`Self::is_full`], take the batch and then feed the rest.
    ///
    /// # Errors
    ///
    /// After an error, the rows encoded so far are valid, but no more input may be fed.
    pub fn feed(&mut self, chunk: &[u8]) -> Result<usize, CopyRowError> {
        let mut rest = chunk;
        while !rest.is_empty() && !self.is_full() {
            if self.stage == Stage::Rows && self.carry.is_empty() {
                rest = self.rows_in_place(rest)?;
            } else {
                rest = self.fill_carry(rest)?;
            }
        }
        Ok(chunk.len() - rest.len())
    }

    /// Returns whether the batch must be taken before more input is fed.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_closed
            || self.rows.len() >= BATCH_ENTRIES_MAX as usize
            || self.buffer.len() >= BATCH_BYTES_TARGET
    }

    /// Returns the rows encoded since the last call; `None` when there are none.
    pub fn take(&mut self) -> Option<EncodedRows> {
        self.is_closed = false;
        if self.rows.is_empty() {
            return None;
        }
        self.last_bytes = self.buffer.len();
        Some(EncodedRows {
            bytes: self.buffer.split().freeze(),
            rows: std::mem::take(&mut self.rows),
        })
    }

    /// Returns whether the trailer has arrived, which means that the COPY is complete.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.stage == Stage::Done
    }

    /// Returns [`CopyRowError::Truncated`] if the trailer has not arrived.
    pub fn finish(&self) -> Result<(), CopyRowError> {
        if self.is_done() {
            Ok(())
        } else {
            Err(CopyRowError::Truncated)
        }
    }

    /// Encodes the complete rows at the front of `rest`, and returns the unconsumed input. An
    /// incomplete last row is moved to `carry`.
    fn rows_in_place<'a>(&mut self, mut rest: &'a [u8]) -> Result<&'a [u8], CopyRowError> {
        while !rest.is_empty() && !self.is_full() {
            match self.scan(rest)? {
                Scanned::Row { size, change } => {
                    let Some((row, after)) = rest.split_at_checked(size) else {
                        break;
                    };
                    if !self.put_row(row, change)? {
                        break;
                    }
                    rest = after;
                }
                Scanned::Trailer => {
                    self.stage = Stage::Done;
                    return Ok(rest.get(2..).unwrap_or_default());
                }
                Scanned::More(_) => {
                    self.carry.extend_from_slice(rest);
                    return Ok(&[]);
                }
            }
        }
        Ok(rest)
    }

    /// Appends to `carry` the bytes that its header or row still needs, and encodes it once it is
    /// complete.
    fn fill_carry<'a>(&mut self, rest: &'a [u8]) -> Result<&'a [u8], CopyRowError> {
        if self.is_done() {
            let bytes = rest.len();
            return Err(CopyRowError::AfterTrailer { bytes });
        }
        let needed = self.flush_carry()?;
        self.check_size(self.carry.len().saturating_add(needed))?;
        let (front, after) = rest.split_at_checked(needed).unwrap_or((rest, &[]));
        self.carry.extend_from_slice(front);
        if after.is_empty() {
            // Encode a completed row now, because more input may never arrive.
            self.flush_carry()?;
        }
        Ok(after)
    }

    /// Encodes `carry` if it is complete. Returns the minimum number of bytes still needed, or 0 if
    /// it was consumed or must wait for the next batch.
    fn flush_carry(&mut self) -> Result<usize, CopyRowError> {
        let carry = std::mem::take(&mut self.carry);
        let needed = match self.stage {
            Stage::Header => self.header(&carry)?,
            Stage::Rows => match self.scan(&carry)? {
                Scanned::Row { change, .. } if self.put_row(&carry, change)? => return Ok(0),
                Scanned::Row { .. } => 0,
                Scanned::Trailer => {
                    self.stage = Stage::Done;
                    return Ok(0);
                }
                Scanned::More(needed) => needed,
            },
            Stage::Done => 0,
        };
        if self.stage != Stage::Rows || needed > 0 || self.is_closed {
            self.carry = carry;
        }
        Ok(needed)
    }

    /// Returns how many more bytes the header needs. 0 means that it is complete and rows follow.
    fn header(&mut self, bytes: &[u8]) -> Result<usize, CopyRowError> {
        if !SIGNATURE.starts_with(bytes) && !bytes.starts_with(SIGNATURE) {
            return Err(CopyRowError::Header);
        }
        let Some(fixed) = bytes.get(SIGNATURE.len()..FILE_HEADER_BYTES) else {
            return Ok(FILE_HEADER_BYTES - bytes.len());
        };
        let number = |at: usize| {
            let four = fixed.get(at..).and_then(<[u8]>::first_chunk::<4>);
            u32::from_be_bytes(four.copied().unwrap_or_default())
        };
        if number(0) & CRITICAL_FLAGS != 0 {
            return Err(CopyRowError::Header);
        }
        let whole = FILE_HEADER_BYTES.saturating_add(number(4) as usize);
        if bytes.len() == whole {
            self.stage = Stage::Rows;
        }
        Ok(whole - bytes.len())
    }

    /// First pass over the row at the front of `bytes`: validates it and computes its encoded size.
    #[inline]
    fn scan(&self, bytes: &[u8]) -> Result<Scanned, CopyRowError> {
        let Some((count, mut rest)) = bytes.split_first_chunk::<2>() else {
            return Ok(Scanned::More(2 - bytes.len()));
        };
        let count = i16::from_be_bytes(*count);
        if usize::try_from(count) != Ok(self.columns.len()) {
            return self.no_row(count);
        }
        let mut change = self.head_bytes;
        for column in &self.columns {
            let Some((length, after)) = rest.split_first_chunk::<4>() else {
                return Ok(Scanned::More(4 - rest.len()));
            };
            let length = i32::from_be_bytes(*length);
            let Ok(size) = usize::try_from(length) else {
                if length != NULL {
                    return Err(column.bad_length(length));
                }
                change += column.null_bytes();
                rest = after;
                continue;
            };
            let Some((_, after)) = after.split_at_checked(size) else {
                self.check_size(bytes.len() - after.len() + size)?;
                return Ok(Scanned::More(size - after.len()));
            };
            change += field_bytes(column, size);
            rest = after;
        }
        let size = bytes.len() - rest.len();
        Ok(Scanned::Row { size, change })
    }

    #[cold]
    fn no_row(&self, count: i16) -> Result<Scanned, CopyRowError> {
        if count == TRAILER {
            return Ok(Scanned::Trailer);
        }
        let expected = self.columns.len();
        let found = count;
        Err(CopyRowError::ColumnCount { expected, found })
    }

    fn check_size(&self, bytes: usize) -> Result<(), CopyRowError> {
        let limit = self.row_bytes_max;
        if bytes > limit {
            return Err(CopyRowError::TooLarge { bytes, limit });
        }
        Ok(())
    }

    /// Writes a row that [`Self::scan`] has validated, converting its text first if needed.
    /// Returns false and closes the batch if the row does not fit.
    #[inline]
    fn put_row(&mut self, row: &[u8], change: usize) -> Result<bool, CopyRowError> {
        match self.texts.take() {
            None => self.put(row, change),
            Some(texts) => self.put_translated(texts, row, change),
        }
    }

    #[cold]
    fn put_translated(
        &mut self,
        mut texts: TextConversion,
        row: &[u8],
        change: usize,
    ) -> Result<bool, CopyRowError> {
        let put = match texts.transcoder.copy_row(row, &texts.types) {
            Some(translated) => match self.scan(translated)? {
                Scanned::Row { change, .. } => self.put(translated, change),
                Scanned::Trailer | Scanned::More(_) => self.put(row, change),
            },
            None => self.put(row, change),
        };
        self.texts = Some(texts);
        put
    }

    /// Second pass: writes a row that [`Self::scan`] has validated. Returns false and closes the
    /// batch if the row does not fit.
    #[inline]
    fn put(&mut self, row: &[u8], change: usize) -> Result<bool, CopyRowError> {
        let message = 1 + encoded_len_varint(change as u64) + change;
        self.check_size(message)?;
        let start = self.buffer.len();
        if start + message > BATCH_BYTES_TARGET && start > 0 {
            self.is_closed = true;
            return Ok(false);
        }
        let mut room = message;
        if self.rows.is_empty() {
            self.rows.reserve_exact(BATCH_ENTRIES_MAX as usize);
            // Reserve the expected size now. Growing later would copy the batch.
            room = room.max(self.last_bytes.min(BUFFER_BYTES));
        }
        if self.buffer.capacity() - start < room {
            self.buffer.reserve(room.max(BUFFER_BYTES));
        }
        if Scratch::fits(message) {
            self.put_in_scratch(row, change);
        } else {
            self.put_large(row, change);
        }
        debug_assert_eq!(
            self.buffer.len(),
            start + message,
            "the encoded length must match the computed length"
        );
        // Both fit in u32: batches are far below 4 GiB, and PostgreSQL limits a row to 1 GiB.
        let span = (u32::try_from(start), u32::try_from(message));
        if let (Ok(start), Ok(message)) = span {
            self.rows.push((start, message));
        }
        Ok(true)
    }

    #[inline]
    fn put_in_scratch(&mut self, row: &[u8], change: usize) {
        let scratch = &mut self.scratch;
        scratch.begin();
        scratch.put_length(EntryKind::Change.tag(), change);
        scratch.put(&self.head, self.head_bytes);
        let mut rest = row.get(2..).unwrap_or_default();
        for column in &self.columns {
            let Some((length, after)) = rest.split_first_chunk::<4>() else {
                break;
            };
            let size = usize::try_from(i32::from_be_bytes(*length)).ok();
            column.put(size, after, scratch);
            rest = after.get(size.unwrap_or(0)..).unwrap_or_default();
        }
        self.buffer.extend_from_slice(scratch.row());
    }

    fn put_large(&mut self, row: &[u8], change: usize) {
        put_length(EntryKind::Change.tag(), change, &mut self.buffer);
        let head = self.head.get(..self.head_bytes);
        self.buffer.extend_from_slice(head.unwrap_or_default());
        let mut rest = row.get(2..).unwrap_or_default();
        for column in &self.columns {
            let Some((length, after)) = rest.split_first_chunk::<4>() else {
                break;
            };
            let value = usize::try_from(i32::from_be_bytes(*length)).ok();
            let value = value.and_then(|size| after.split_at_checked(size));
            rest = value.map_or(after, |(_, after)| after);
            column.put_large(value.map(|(value, _)| value), &mut self.buffer);
        }
    }
}

/// A column with the constant parts of its encoding precomputed.
#[derive(Debug)]
struct PreparedColumn {
    name: String,
    form: ValueForm,
    /// The complete encoded field for NULL: tag, length, name and type.
    null: Box<[u8]>,
    null_bytes: usize,
    /// Template for short values: field tag and length, name, type, value tag and length. It is
    /// copied in one step, and both lengths are then patched. Padded to whole blocks.
    short: Box<[u8]>,
    short_bytes: usize,
    /// Size of the name and type in `short`.
    prefix_bytes: usize,
}

/// Returns the encoded size of a non-NULL field, including its tag and length.
#[inline]
const fn field_bytes(column: &PreparedColumn, value_bytes: usize) -> usize {
    if column.prefix_bytes + 2 + value_bytes < ONE_BYTE_LENGTH {
        return 2 + column.prefix_bytes + 2 + value_bytes;
    }
    let inner = column.inner_bytes(value_bytes);
    1 + encoded_len_varint(inner as u64) + inner
}

impl PreparedColumn {
    fn new(column: &RowColumn) -> Self {
        let prefix = field_prefix(&column.name, column.type_oid, column.is_key);
        let tag = match column.form {
            ValueForm::Binary => FIELD_BINARY,
            ValueForm::Text => FIELD_TEXT,
        };
        let mut null = BytesMut::new();
        put_length(CHANGE_NEW, prefix.len(), &mut null);
        null.extend_from_slice(&prefix);
        let short = [&[CHANGE_NEW, 0][..], &prefix, &[tag, 0]].concat();
        Self {
            name: column.name.clone(),
            form: column.form,
            null_bytes: null.len(),
            null: padded(&null),
            short_bytes: short.len(),
            short: padded(&short),
            prefix_bytes: prefix.len(),
        }
    }

    const fn null_bytes(&self) -> usize {
        self.null_bytes
    }

    /// Returns the encoded size of a field, excluding its tag and length.
    const fn inner_bytes(&self, value_bytes: usize) -> usize {
        self.prefix_bytes + 1 + encoded_len_varint(value_bytes as u64) + value_bytes
    }

    /// Appends a field to the scratch buffer. The value is the first `size` bytes of `rest`, or
    /// NULL if `size` is `None`.
    #[inline]
    fn put(&self, size: Option<usize>, rest: &[u8], row: &mut Scratch) {
        let Some(size) = size else {
            return row.put(&self.null, self.null_bytes);
        };
        let inner = self.prefix_bytes + 2 + size;
        let lengths = (u8::try_from(inner), u8::try_from(size));
        if let (Ok(inner @ ..0x80), Ok(size_byte)) = lengths {
            let start = row.length();
            row.put(&self.short, self.short_bytes);
            row.set(start + 1, inner);
            if self.form == ValueForm::Text {
                row.set(start + self.short_bytes - 2, self.value_tag(size, rest));
            }
            row.set(start + self.short_bytes - 1, size_byte);
        } else {
            row.put_length(CHANGE_NEW, self.inner_bytes(size));
            let constant = self.short.get(2..).unwrap_or_default();
            row.put(constant, self.short_bytes - 4);
            row.put_length(self.value_tag(size, rest), size);
        }
        row.put(rest, size);
    }

    /// Appends a field of a row that is too large for the scratch buffer.
    fn put_large(&self, value: Option<&[u8]>, buffer: &mut BytesMut) {
        let Some(value) = value else {
            let null = self.null.get(..self.null_bytes);
            return buffer.extend_from_slice(null.unwrap_or_default());
        };
        put_length(CHANGE_NEW, self.inner_bytes(value.len()), buffer);
        let constant = self.short.get(2..self.short_bytes - 2);
        buffer.extend_from_slice(constant.unwrap_or_default());
        put_length(self.value_tag(value.len(), value), value.len(), buffer);
        buffer.extend_from_slice(value);
    }

    /// Returns the protobuf tag for the value in the first `size` bytes of `rest`.
    #[inline]
    fn value_tag(&self, size: usize, rest: &[u8]) -> u8 {
        match self.form {
            ValueForm::Binary => FIELD_BINARY,
            ValueForm::Text => text_tag(rest.get(..size).unwrap_or_default()),
        }
    }

    #[cold]
    fn bad_length(&self, length: i32) -> CopyRowError {
        let column = self.name.clone();
        CopyRowError::Length { column, length }
    }
}

#[cfg(test)]
mod tests;
