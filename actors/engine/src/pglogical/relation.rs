//! A relation as pglogical describes it, completed from the catalog to what pgoutput would say.
//!
//! The catalog is today's, the change may be older. A column that it no longer has keeps the type that it had when
//! it was last described; where that is not known, or a value cannot be of today's type, it goes without one.

use crate::{coverage::OWN_SCHEMA, transcode::pieces::Pieces};

/// The type of a column of which none is known.
const UNTYPED: u32 = 0;

/// What the catalog has of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogTable {
    /// Schema and name of the partitioned table under whose name its rows are published.
    pub root: Option<(String, String)>,
    /// Whether its replica identity is the whole row.
    pub is_whole_row: bool,
    /// The columns, in the order of `root` if there is one.
    pub columns: Vec<CatalogColumn>,
}

/// What the catalog has of a column.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CatalogColumn {
    /// Name.
    pub name: String,
    /// Type OID.
    pub type_oid: u32,
    /// Bytes of every value in binary form, where that is known.
    pub width: Option<usize>,
    /// Whether it is computed from others: pgoutput leaves it out.
    pub is_generated: bool,
}

/// What becomes of the rows of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Captured,
    /// They tell of TRUNCATE.
    Queue,
    /// Bookkeeping of pglogical or of an applier, which a build without a filter sends too.
    Ignored,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Relation {
    schema: String,
    table: String,
    pub(super) role: Role,
    pub(super) is_whole_row: bool,
    /// Values in each tuple that is sent.
    pub(super) sent_count: usize,
    /// Those that are written, in their order.
    pub(super) columns: Vec<Column>,
}

#[derive(Debug)]
pub(super) struct Column {
    /// Where its value is in a tuple that is sent.
    pub(super) place: usize,
    is_key: bool,
    facts: CatalogColumn,
}

impl Column {
    /// Forgets the type when a binary value of this length cannot have it; tells whether it did.
    pub(super) fn loses_type(&mut self, length: usize) -> bool {
        let is_other = self.facts.width.take_if(|width| *width != length).is_some();
        if is_other {
            self.facts.type_oid = UNTYPED;
        }
        is_other
    }
}

impl Relation {
    /// Reads a description; `None` when it is damaged.
    pub(super) fn read(
        message: &[u8],
        catalog: Option<&CatalogTable>,
        before: Option<&Self>,
    ) -> Option<Self> {
        // After kind, flags and id.
        let mut pieces = Pieces(message.get(6..)?);
        let own_name = (name(&mut pieces, 1)?, name(&mut pieces, 1)?);
        pieces.take(1).filter(|tag| tag == b"A")?;
        let sent_count = usize::from(pieces.u16()?);
        let today = catalog.map_or(&[][..], |table| &table.columns);
        let earlier = before.map_or(&[][..], |relation| &relation.columns);
        let mut columns = Vec::new();
        for place in 0..sent_count {
            let [b'C', flags, b'N'] = *pieces.take(3)? else {
                return None;
            };
            let name = name(&mut pieces, 2)?;
            let mut known = today.iter().chain(earlier.iter().map(|it| &it.facts));
            let known = known.find(|column| column.name == name);
            let facts = CatalogColumn {
                name,
                ..known.cloned().unwrap_or_default()
            };
            let is_key = flags & 1 != 0;
            columns.push(Column {
                place,
                is_key,
                facts,
            });
        }
        // pglogical flags no column where the whole row is the identity.
        let is_whole_row = columns.iter().all(|column| !column.is_key)
            && catalog.is_none_or(|table| table.is_whole_row);
        columns.retain(|column| !column.facts.is_generated);
        let root = catalog.and_then(|table| table.root.clone());
        if root.is_some() {
            let place = |name: &str| today.iter().position(|column| column.name == name);
            columns.sort_by_cached_key(|it| place(&it.facts.name).unwrap_or(usize::MAX));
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

    /// Writes the description as pgoutput does.
    pub(super) fn put(&self, id: u32, out: &mut Vec<u8>) -> Option<()> {
        let identity = if self.is_whole_row { b'f' } else { b'd' };
        let count = u16::try_from(self.columns.len()).ok()?;
        put_head(out, id, (&self.schema, &self.table), identity, count);
        for column in &self.columns {
            out.push(u8::from(column.is_key || self.is_whole_row));
            put_name(out, &column.facts.name);
            out.extend_from_slice(&column.facts.type_oid.to_be_bytes());
            // The log has no place for a type modifier.
            out.extend_from_slice(&(-1_i32).to_be_bytes());
        }
        Some(())
    }

    pub(super) fn place_of(&self, name: &str) -> Option<usize> {
        let column = self.columns.iter().find(|it| it.facts.name == name);
        column.map(|column| column.place)
    }

    /// Names the columns without a type.
    pub(super) fn untyped(&self) -> Vec<String> {
        let untyped = self
            .columns
            .iter()
            .filter(|it| it.facts.type_oid == UNTYPED);
        let name = |it: &Column| format!("{}.{}.{}", self.schema, self.table, it.facts.name);
        untyped.map(name).collect()
    }
}

/// Writes what a description of pgoutput has before its columns.
pub(super) fn put_head(
    out: &mut Vec<u8>,
    id: u32,
    (schema, table): (&str, &str),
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

/// Takes a length of so many bytes, and a name of that length with its zero byte.
fn name(pieces: &mut Pieces<'_>, length_bytes: usize) -> Option<String> {
    let digits = pieces.take(length_bytes)?.iter();
    let length = digits.fold(0, |length, digit| length << 8 | usize::from(*digit));
    let name = pieces.take(length)?.strip_suffix(b"\0")?;
    String::from_utf8(name.to_vec()).ok()
}
