//! Encodes the row events of one table for its storage table.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    sink::{
        cells::{Cell, Cells},
        event::{Body, Event, Operation, Row},
        table::Table,
        verify::StoredRow,
    },
};

use super::{
    layout::Layout,
    reconcile::is_same_column,
    sql,
    types::{Type, put_length, put_string},
    value::{ValueEncoder, Years},
};

/// Limits a single row that is read from the target. One of PostgreSQL's values can have 1 GiB.
pub(super) const ROW_BYTES_MAX: usize = 2 << 30;

/// The buffer for a table's rows is sized from this many of them, so that it need not grow repeatedly.
const SAMPLE_ROWS: usize = 64;
const ESTIMATE_BYTES_MAX: usize = 32 << 20;

/// How the rows of one schema map to a storage table.
#[derive(Debug)]
pub(super) struct Binding {
    pub(super) table: Arc<Table>,
    pub(super) layout: Layout,
    /// In the order of an encoded row.
    pub(super) fields: Vec<Field>,
    /// The names and types with which an insert starts, so that the server checks them.
    pub(super) header: Vec<u8>,
    /// Whether any row so far had an unchanged value.
    has_seen_unchanged: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    slot: u32,
    pub(super) target: Type,
    /// The index of the source's column. `None` if the schema comes from deletes and lacks the column.
    column: Option<usize>,
}

/// The encoded rows of one table.
#[derive(Debug, Default)]
pub(super) struct Encoded {
    /// The header, and then the rows.
    pub(super) bytes: Vec<u8>,
    /// Filled only for a table with a key, and only if a row has an unchanged value.
    pub(super) rows: Vec<EncodedRow>,
    /// The indexes of the fields that hold a placeholder for an unchanged value.
    pub(super) unchanged: Vec<usize>,
    /// The events that the table cannot hold, with the reasons.
    pub(super) rejected: Vec<(usize, String)>,
    /// The slots that got NULL and are not nullable. If there are any, `bytes` is invalid.
    pub(super) null_slots: BTreeSet<u32>,
    /// The number of events in each part whose encoding was discarded to save memory. `bytes` has only
    /// the rows after these parts.
    pub(super) dropped_parts: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct EncodedRow {
    pub(super) bytes: Range<usize>,
    pub(super) key_length: usize,
    /// This row's part of [`Encoded::unchanged`].
    pub(super) unchanged: Range<usize>,
    pub(super) version: Checkpoint,
    /// The row before this one deletes its old key.
    pub(super) has_moved: bool,
}

pub(super) fn version_number(version: Checkpoint) -> u128 {
    u128::from(version.lsn.0) << 64 | u128::from(version.seq)
}

/// Returns the start of an insert into a storage table.
fn header(layout: &Layout) -> Vec<u8> {
    let (mut out, columns) = (Vec::new(), sql::columns(layout));
    put_length(columns.len(), &mut out);
    let (names, types): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
    names
        .iter()
        .chain(&types)
        .for_each(|it| put_string(it.as_bytes(), &mut out));
    out
}

fn put_log_columns(version: Checkpoint, ordinal: u64, operation: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(&version_number(version).to_le_bytes());
    out.extend_from_slice(&ordinal.to_le_bytes());
    put_string(operation.as_bytes(), out);
}

/// Returns the insert data for an entry without values, such as a truncation, in the log of a keyless table.
pub(super) fn log_mark(layout: &Layout, version: Checkpoint, operation: &str) -> Vec<u8> {
    let mut out = header(layout);
    layout
        .row_slots()
        .for_each(|slot| slot.target.put_default(&mut out));
    put_log_columns(version, u64::MAX, operation, &mut out);
    out
}

impl Binding {
    pub(super) fn new(table: Arc<Table>, layout: Layout) -> Self {
        let fields = layout.row_slots().map(|slot| Field {
            slot: slot.id,
            target: slot.target,
            column: table.columns.iter().position(|it| is_same_column(slot, it)),
        });
        Self {
            fields: fields.collect(),
            header: header(&layout),
            has_seen_unchanged: AtomicBool::new(false),
            table,
            layout,
        }
    }

    /// Encodes the events at `indexes`. `nonce` must be random. Whenever the rows exceed `bytes_max`,
    /// drops them as one of [`Encoded::dropped_parts`].
    pub(super) fn encode(
        &self,
        events: &[Event],
        indexes: &[usize],
        years: Years,
        nonce: u64,
        bytes_max: usize,
    ) -> Encoded {
        let encode = |lists_rows| {
            RowEncoder::new(self, years, lists_rows).encode(events, indexes, nonce, bytes_max)
        };
        // Few tables have unchanged values, and the list of rows can be half as large as the rows.
        if !self.has_seen_unchanged.load(Ordering::Relaxed) {
            let unlisted = encode(false);
            if unlisted.unchanged.is_empty() {
                return unlisted;
            }
            self.has_seen_unchanged.store(true, Ordering::Relaxed);
        }
        encode(true)
    }

    /// Passes each row to `each`, together with the form in which the storage table would return it.
    pub(super) fn encode_each(
        &self,
        rows: &[Row],
        years: Years,
        each: &mut dyn FnMut(&Row, StoredRow<'_>),
    ) {
        let mut encoder = RowEncoder::new(self, years, false);
        let (key, others) = self.fields.split_at(self.layout.key.len());
        for row in rows {
            encoder.out.bytes.clear();
            encoder.out.null_slots.clear();
            let key_length = encoder.exact_fields(key, &row.new);
            let length = key_length.and_then(|_| encoder.exact_fields(others, &row.new));
            let (key, values) = encoder.out.bytes.split_at(key_length.unwrap_or(0));
            each(
                row,
                StoredRow {
                    key,
                    values: length.map(|_| values),
                },
            );
        }
    }
}

struct RowEncoder<'a> {
    binding: &'a Binding,
    values: ValueEncoder,
    /// Whether to fill [`Encoded::rows`].
    lists_rows: bool,
    out: Encoded,
}

impl<'a> RowEncoder<'a> {
    fn new(binding: &'a Binding, years: Years, lists_rows: bool) -> Self {
        Self {
            binding,
            values: ValueEncoder::new(years),
            lists_rows,
            out: Encoded::default(),
        }
    }

    /// See [`Binding::encode`]. Without `lists_rows`, stops after the first row that has an unchanged value.
    fn encode(
        mut self,
        events: &[Event],
        indexes: &[usize],
        nonce: u64,
        bytes_max: usize,
    ) -> Encoded {
        self.out.bytes.clone_from(&self.binding.header);
        let (header_length, mut part_start) = (self.out.bytes.len(), 0);
        for (position, &index) in indexes.iter().enumerate() {
            if position == SAMPLE_ROWS {
                let row_bytes = (self.out.bytes.len() - header_length) / SAMPLE_ROWS;
                let estimate = (row_bytes + row_bytes / 8).saturating_mul(indexes.len() - position);
                self.out
                    .bytes
                    .reserve(estimate.min(bytes_max).min(ESTIMATE_BYTES_MAX));
            }
            let Some(Event {
                version,
                body: Body::Row(row),
                ..
            }) = events.get(index)
            else {
                continue;
            };
            let continues_key_change = row.is_key_change && row.operation != Operation::Delete;
            if self.out.bytes.len() - header_length > bytes_max && !continues_key_change {
                self.out.dropped_parts.push(position - part_start);
                self.out.bytes.truncate(header_length);
                self.out.rows.clear();
                self.out.unchanged.clear();
                part_start = position;
            }
            let lengths = (self.out.bytes.len(), self.out.unchanged.len());
            let result = match self.binding.layout.is_log() {
                true => self.log_entries(row, *version, nonce.wrapping_add(index as u64)),
                false => self.row(row, *version),
            };
            if let Err(reason) = result {
                self.out.bytes.truncate(lengths.0);
                self.out.unchanged.truncate(lengths.1);
                self.out.rejected.push((index, reason));
            }
            if !self.lists_rows && !self.out.unchanged.is_empty() {
                break;
            }
        }
        if self.out.unchanged.is_empty() {
            self.out.rows = Vec::new();
        }
        // The memory limit counts the length, which is far below the estimate if the first rows were the largest.
        self.out.bytes.shrink_to(2 * self.out.bytes.len());
        self.out
    }

    fn row(&mut self, row: &Row, version: Checkpoint) -> Result<(), String> {
        let (start, first_unchanged) = (self.out.bytes.len(), self.out.unchanged.len());
        let (cells, is_delete) = (row.cells(), row.operation == Operation::Delete);
        let (key_count, mut key_length) = (self.binding.layout.key.len(), 0);
        for (index, field) in self.binding.fields.iter().enumerate() {
            if index < key_count {
                if !self.field(field, cells)? || self.out.null_slots.remove(&field.slot) {
                    return Err("a column of its key has no value".to_owned());
                }
                key_length = self.out.bytes.len() - start;
            } else if is_delete {
                field.target.put_default(&mut self.out.bytes);
            } else if !self.field(field, cells)? {
                self.out.unchanged.push(index);
            }
        }
        self.out
            .bytes
            .extend_from_slice(&version_number(version).to_le_bytes());
        self.out.bytes.extend_from_slice(&[is_delete.into(), 0]);
        if !self.lists_rows {
            return Ok(());
        }
        let follows_delete = self.out.rows.last().is_some_and(|it| {
            let before = self.out.bytes.get(it.bytes.clone());
            it.version == version && before.is_some_and(|bytes| bytes.ends_with(&[1, 0]))
        });
        self.out.rows.push(EncodedRow {
            bytes: start..self.out.bytes.len(),
            key_length,
            unchanged: first_unchanged..self.out.unchanged.len(),
            version,
            has_moved: row.is_key_change && !is_delete && follows_delete,
        });
        Ok(())
    }

    /// Appends fields, and returns the length so far. Returns `None` if a column cannot hold its value.
    fn exact_fields(&mut self, fields: &[Field], cells: &Cells) -> Option<usize> {
        let are_written = fields
            .iter()
            .all(|field| self.field(field, cells) == Ok(true));
        (are_written && self.out.null_slots.is_empty()).then_some(self.out.bytes.len())
    }

    /// `unique` separates the rows of a dump, which share a version and can be equal.
    fn log_entries(&mut self, row: &Row, version: Checkpoint, unique: u64) -> Result<(), String> {
        let (operation, ordinal) = match row.operation {
            Operation::Insert => ("insert", 0),
            Operation::Delete => ("delete", 0),
            Operation::Read => ("read", unique),
            Operation::Update => ("update", 1),
        };
        if row.operation == Operation::Update && !row.old.is_empty() {
            self.log_entry(&row.old)?;
            put_log_columns(version, 0, "before_update", &mut self.out.bytes);
        }
        self.log_entry(row.cells())?;
        put_log_columns(version, ordinal, operation, &mut self.out.bytes);
        Ok(())
    }

    fn log_entry(&mut self, cells: &Cells) -> Result<(), String> {
        let mut unwritten = cells.iter().filter(|cell| *cell != Cell::Null).count();
        for field in &self.binding.fields {
            let cell = field.column.and_then(|index| cells.get(index));
            let has_value = self.field(field, cells)? && cell != Some(Cell::Null);
            unwritten -= usize::from(has_value);
        }
        match unwritten {
            0 => Ok(()),
            _ => {
                Err("it has an unchanged TOASTed value, or a column that the log lacks".to_owned())
            }
        }
    }

    /// Appends a field. Returns false if the row does not have it, and appends a placeholder.
    #[inline]
    fn field(&mut self, field: &Field, cells: &Cells) -> Result<bool, String> {
        let (table, out) = (&*self.binding.table, &mut self.out.bytes);
        match field
            .column
            .and_then(|it| table.columns.get(it).zip(cells.get(it)))
        {
            None | Some((_, Cell::Absent)) => {
                field.target.put_default(out);
                return Ok(false);
            }
            Some((_, Cell::Null)) if field.target.is_nullable => field.target.put_default(out),
            Some((_, Cell::Null)) => drop(self.out.null_slots.insert(field.slot)),
            Some((column, cell)) => {
                if field.target.is_nullable {
                    out.push(0);
                }
                let result = self
                    .values
                    .put(&table.types, column, field.target, cell, out);
                result.map_err(|unfit| {
                    format!(
                        "the column \"{}\" has {unfit}, which the ClickHouse type {} cannot hold; \
                         add {}.{0} to the option text_columns, and keep its other entries",
                        column.name, field.target, table.name
                    )
                })?;
            }
        }
        Ok(true)
    }
}
