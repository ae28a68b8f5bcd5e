//! Untyped changes and rows, whose columns are accessed by name and decoded on demand.
//!
//! A row holds offsets into the received message. Keeping a row therefore keeps the message's
//! buffer alive; `RawRow::to_owned_row` makes an independent copy.
//!
//! Invariant: every span lies inside the row's buffer, and the spans of names and text values are
//! valid UTF-8.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

/// A byte range in the row's buffer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Span {
    pub(crate) start: u32,
    pub(crate) len: u32,
}

/// The wire format of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CellKind {
    #[default]
    Null,
    Binary,
    Text,
}

/// One column of a row.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cell {
    pub(crate) name: Span,
    pub(crate) value: Span,
    pub(crate) oid: u32,
    pub(crate) kind: CellKind,
}

/// The kind of change to a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// A new row.
    Insert,
    /// An updated row, or a dumped row.
    Update,
    /// A deleted row.
    Delete,
}

/// A column value in its wire format.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Value<'a> {
    /// SQL NULL.
    Null,
    /// A value in PostgreSQL's binary format.
    Binary {
        /// The OID of the column's type.
        oid: u32,
        /// The value.
        bytes: &'a [u8],
    },
    /// A value in PostgreSQL's text format, used for a type that has no binary format.
    Text {
        /// The OID of the column's type.
        oid: u32,
        /// The value.
        text: &'a str,
    },
}

impl fmt::Debug for Value<'_> {
    /// Shows only the format and the length, because values may be sensitive.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("Null"),
            Self::Binary { oid, bytes } => write!(f, "Binary({} bytes of type {oid})", bytes.len()),
            Self::Text { oid, text } => write!(f, "Text({} bytes of type {oid})", text.len()),
        }
    }
}

/// The columns of one row image, by name.
#[derive(Clone)]
pub struct RawRow {
    buf: Bytes,
    schema: Span,
    table: Span,
    cells: Vec<Cell>,
}

impl RawRow {
    pub(crate) fn new(buf: Bytes, schema: Span, table: Span, cells: Vec<Cell>) -> Self {
        Self {
            buf,
            schema,
            table,
            cells,
        }
    }

    fn bytes(&self, span: Span) -> &[u8] {
        let start = span.start as usize;
        self.buf
            .get(start..start + span.len as usize)
            .unwrap_or_default()
    }

    fn text(&self, span: Span) -> &str {
        std::str::from_utf8(self.bytes(span)).unwrap_or_default()
    }

    /// The schema of the row's table.
    #[must_use]
    pub fn schema(&self) -> &str {
        self.text(self.schema)
    }

    /// The name of the row's table, without its schema.
    #[must_use]
    pub fn table(&self) -> &str {
        self.text(self.table)
    }

    pub(crate) fn is_of(&self, schema: &str, table: &str) -> bool {
        self.bytes(self.table) == table.as_bytes() && self.bytes(self.schema) == schema.as_bytes()
    }

    /// Whether the image has no columns.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// The number of columns in the image.
    #[must_use]
    pub fn len(&self) -> usize {
        self.cells.len()
    }

    /// Iterates over the columns in table order.
    pub fn columns(&self) -> impl Iterator<Item = (&str, Value<'_>)> {
        self.cells
            .iter()
            .map(|cell| (self.text(cell.name), self.value_of(cell)))
    }

    /// Returns a column's value, or `None` if the image does not contain the column.
    #[must_use]
    pub fn value(&self, column: &str) -> Option<Value<'_>> {
        self.find(0, column).map(|(_, value)| value)
    }

    /// Finds a column and returns its index and value. Tries the index `hint` first.
    pub(crate) fn find(&self, hint: usize, column: &str) -> Option<(usize, Value<'_>)> {
        let matches = |cell: &Cell| self.bytes(cell.name) == column.as_bytes();
        let at = match self.cells.get(hint) {
            Some(cell) if matches(cell) => hint,
            _ => self.cells.iter().position(matches)?,
        };
        self.cells.get(at).map(|cell| (at, self.value_of(cell)))
    }

    fn value_of(&self, cell: &Cell) -> Value<'_> {
        match cell.kind {
            CellKind::Null => Value::Null,
            CellKind::Binary => Value::Binary {
                oid: cell.oid,
                bytes: self.bytes(cell.value),
            },
            CellKind::Text => Value::Text {
                oid: cell.oid,
                text: self.text(cell.value),
            },
        }
    }

    /// Copies the row into a buffer of its own, so that the received message can be freed.
    #[must_use]
    pub fn to_owned_row(&self) -> Self {
        Self {
            buf: Bytes::copy_from_slice(&self.buf),
            ..self.clone()
        }
    }

    /// Returns this row extended with the columns that only `older` has.
    pub(crate) fn filled_from(&self, older: &Self) -> Self {
        let missing: Vec<&Cell> = older
            .cells
            .iter()
            .filter(|cell| self.value(older.text(cell.name)).is_none())
            .collect();
        if missing.is_empty() {
            return self.clone();
        }
        let mut buf = BytesMut::from(&self.buf[..]);
        let mut cells = self.cells.clone();
        for cell in missing {
            let mut copy = |span: Span| {
                let start = buf.len() as u32;
                buf.put_slice(older.bytes(span));
                Span {
                    start,
                    len: span.len,
                }
            };
            cells.push(Cell {
                name: copy(cell.name),
                value: copy(cell.value),
                ..*cell
            });
        }
        Self {
            buf: buf.freeze(),
            schema: self.schema,
            table: self.table,
            cells,
        }
    }
}

impl fmt::Debug for RawRow {
    /// Shows the names of the columns, not their values.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.columns()).finish()
    }
}

/// One change of one row, undecoded.
#[derive(Clone, Debug)]
pub struct RawChange {
    op: Operation,
    new: RawRow,
    old: RawRow,
}

impl RawChange {
    pub(crate) fn new(op: Operation, new: RawRow, old: RawRow) -> Self {
        Self { op, new, old }
    }

    /// The kind of change.
    #[must_use]
    pub fn operation(&self) -> Operation {
        self.op
    }

    /// The schema of the table.
    #[must_use]
    pub fn schema(&self) -> &str {
        self.new.schema()
    }

    /// The name of the table, without its schema.
    #[must_use]
    pub fn table(&self) -> &str {
        self.new.table()
    }

    /// The row after the change, without unchanged TOAST columns; empty for a delete.
    #[must_use]
    pub fn new_row(&self) -> &RawRow {
        &self.new
    }

    /// The key before the change, or the whole old row under `REPLICA IDENTITY FULL`. NULL columns
    /// are omitted.
    #[must_use]
    pub fn old_row(&self) -> &RawRow {
        &self.old
    }

    /// The image that identifies the row: the old image for a delete, and otherwise the new one.
    #[must_use]
    pub fn identity(&self) -> &RawRow {
        match self.op {
            Operation::Insert | Operation::Update => &self.new,
            Operation::Delete => &self.old,
        }
    }

    /// Merges this change over an older change of the same row. Omitted columns are filled in from
    /// `older`. If `older` changed the key, its old key is kept.
    pub(crate) fn merged_over(&self, older: &Self) -> Self {
        if self.op == Operation::Update && older.op != Operation::Delete {
            let new = self.new.filled_from(&older.new);
            let first = if older.old.is_empty() { self } else { older };
            return Self {
                op: self.op,
                new,
                old: first.old.clone(),
            };
        }
        self.clone()
    }

    pub(crate) fn into_rows(self) -> (Operation, RawRow, RawRow) {
        (self.op, self.new, self.old)
    }
}
