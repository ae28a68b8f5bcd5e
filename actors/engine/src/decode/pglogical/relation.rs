//! A pglogical relation description, completed from the catalog to match pgoutput's Relation
//! message.
//!
//! The catalog shows the current schema, but the change may be older. A column that is no longer in
//! the catalog keeps the type from its last description. A column is sent without a type if no
//! earlier type is known, or if a value cannot be of the current type.

use crate::{decode::transcode::byte_reader::ByteReader, tables::coverage::OWN_SCHEMA};

/// The type OID of a column whose type is unknown.
const UNTYPED: u32 = 0;

/// The catalog's definition of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogTable {
    /// Schema and name of the partitioned table under which this table's rows are published.
    pub root: Option<(String, String)>,
    /// Whether the table has `REPLICA IDENTITY FULL`.
    pub is_whole_row: bool,
    /// The columns, in the order of `root` if there is one.
    pub columns: Vec<CatalogColumn>,
}

/// The catalog's definition of a column.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogColumn {
    pub name: String,
    pub type_oid: u32,
    /// The fixed size in bytes of a value in binary format, if known.
    pub width: Option<usize>,
    /// pgoutput omits generated columns.
    pub is_generated: bool,
}

/// How the rows of a relation are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Captured,
    /// Rows of `pglogical.queue`, which report TRUNCATE.
    Queue,
    /// Internal tables of pglogical or of an applier. A plugin build without a table filter sends
    /// these too.
    Ignored,
}

#[derive(Debug)]
pub(super) struct Relation {
    schema: String,
    table: String,
    pub(super) role: Role,
    pub(super) is_whole_row: bool,
    /// The number of values in each tuple that pglogical sends.
    pub(super) sent_count: usize,
    /// The columns to emit, in output order.
    pub(super) columns: Vec<Column>,
}

#[derive(Debug)]
pub(super) struct Column {
    /// The index of the column's value in a tuple that pglogical sends.
    pub(super) index: usize,
    is_key: bool,
    definition: CatalogColumn,
}

impl Column {
    /// Clears the type if a binary value of `length` bytes cannot be of that type. Returns whether
    /// the type was cleared.
    pub(super) fn clear_mismatched_type(&mut self, length: usize) -> bool {
        let is_other = self
            .definition
            .width
            .take_if(|width| *width != length)
            .is_some();
        if is_other {
            self.definition.type_oid = UNTYPED;
        }
        is_other
    }
}

impl Relation {
    /// Parses a pglogical Relation message. Returns `None` if it is malformed.
    pub(super) fn read(
        message: &[u8],
        catalog: Option<&CatalogTable>,
        before: Option<&Self>,
    ) -> Option<Self> {
        // Skip the message kind, the flags and the relation ID.
        let mut pieces = ByteReader(message.get(6..)?);
        let own_name = (name(&mut pieces, 1)?, name(&mut pieces, 1)?);
        pieces.take(1).filter(|tag| tag == b"A")?;
        let sent_count = usize::from(pieces.u16()?);
        let today = catalog.map_or(&[][..], |table| &table.columns);
        let earlier = before.map_or(&[][..], |relation| &relation.columns);
        let mut columns = Vec::new();
        for index in 0..sent_count {
            let [b'C', flags, b'N'] = *pieces.take(3)? else {
                return None;
            };
            let name = name(&mut pieces, 2)?;
            let mut known = today.iter().chain(earlier.iter().map(|it| &it.definition));
            let known = known.find(|column| column.name == name);
            let definition = CatalogColumn {
                name,
                ..known.cloned().unwrap_or_default()
            };
            let is_key = flags & 1 != 0;
            columns.push(Column {
                index,
                is_key,
                definition,
            });
        }
        // With `REPLICA IDENTITY FULL`, pglogical flags no column as a key.
        let is_whole_row = columns.iter().all(|column| !column.is_key)
            && catalog.is_none_or(|table| table.is_whole_row);
        columns.retain(|column| !column.definition.is_generated);
        let root = catalog.and_then(|table| table.root.clone());
        if root.is_some() {
            let index = |name: &str| today.iter().position(|column| column.name == name);
            columns.sort_by_cached_key(|it| index(&it.definition.name).unwrap_or(usize::MAX));
        }
        let (schema, table) = root.unwrap_or(own_name);
        let role = match (schema.as_str(), table.as_str()) {
            ("pglogical", "queue") => Role::Queue,
            ("pglogical", _) | (OWN_SCHEMA, "sources") => Role::Ignored,
            _ => Role::Captured,
        };
        pieces.0.is_empty().then_some(Self {
            schema,
            table,
            role,
            is_whole_row,
            sent_count,
            columns,
        })
    }

    /// Writes the pgoutput Relation message.
    pub(super) fn put(&self, id: u32, out: &mut Vec<u8>) -> Option<()> {
        let identity = if self.is_whole_row { b'f' } else { b'd' };
        let count = u16::try_from(self.columns.len()).ok()?;
        put_head(out, id, &self.schema, &self.table, identity, count);
        for column in &self.columns {
            out.push(u8::from(column.is_key || self.is_whole_row));
            put_name(out, &column.definition.name);
            out.extend_from_slice(&column.definition.type_oid.to_be_bytes());
            // The change log does not store type modifiers.
            out.extend_from_slice(&(-1_i32).to_be_bytes());
        }
        Some(())
    }

    pub(super) fn index_of(&self, name: &str) -> Option<usize> {
        let column = self.columns.iter().find(|it| it.definition.name == name);
        column.map(|column| column.index)
    }

    /// Returns the qualified names of the columns whose type is unknown.
    pub(super) fn untyped(&self) -> Vec<String> {
        let untyped = self
            .columns
            .iter()
            .filter(|it| it.definition.type_oid == UNTYPED);
        let name = |it: &Column| format!("{}.{}.{}", self.schema, self.table, it.definition.name);
        untyped.map(name).collect()
    }
}

/// Writes the part of a pgoutput Relation message that precedes the columns.
pub(super) fn put_head(
    out: &mut Vec<u8>,
    id: u32,
    schema: &str,
    table: &str,
    identity: u8,
    count: u16,
) {
    out.push(b'R');
    out.extend_from_slice(&id.to_be_bytes());
    put_name(out, schema);
    put_name(out, table);
    out.push(identity);
    out.extend_from_slice(&count.to_be_bytes());
}

fn put_name(out: &mut Vec<u8>, name: &str) {
    out.extend_from_slice(name.as_bytes());
    out.push(0);
}

/// Reads a length prefix of `length_bytes` bytes and then a name. The length includes the name's
/// NUL terminator.
fn name(pieces: &mut ByteReader<'_>, length_bytes: usize) -> Option<String> {
    let digits = pieces.take(length_bytes)?.iter();
    let length = digits.fold(0, |length, digit| length << 8 | usize::from(*digit));
    let name = pieces.take(length)?.strip_suffix(b"\0")?;
    String::from_utf8(name.to_vec()).ok()
}
