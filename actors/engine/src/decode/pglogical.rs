//! Translates messages of the `pglogical_output` plugin (native protocol, version 1) into pgoutput
//! messages.
//!
//! Both plugins thus share one decoder and produce the same change log, at no cost to sources that
//! use pgoutput. pglogical sends column names without types, so the caller looks up the types when
//! [`described_relation`] returns a relation. pglogical reports TRUNCATE as a row of its `pglogical.queue`
//! table. No input causes a panic.

mod relation;

use std::{collections::HashMap, ops::Range};

use serde::Deserialize;

pub use self::relation::{CatalogColumn, CatalogTable};
use self::relation::{Relation, Role, put_head};
use crate::decode::{relations::RELATIONS_MAX, transcode::byte_reader::ByteReader};

/// The relation ID used for a truncated table. The queue row holds only the table's name, and no
/// real table has this OID.
const TRUNCATED: u32 = 0;

/// The message is not valid in the protocol, or a row does not match its relation's description.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("pglogical_output sent a message of kind {0:?} that cannot be decoded")]
pub struct Malformed(char);

/// The pgoutput messages for one pglogical message. The buffers are reused, so that a row needs no
/// allocation.
#[derive(Debug, Default)]
pub struct Translated {
    /// A Relation message to send first. Empty if none is needed.
    relation: Vec<u8>,
    message: Vec<u8>,
    /// Whether the message describes a partition under the name of its root.
    pub is_of_root: bool,
    /// Columns whose type is unknown from this message on, as `schema.table.column`.
    pub untyped: Vec<String>,
    /// The table that the message truncates. The TRUNCATE is emitted only if
    /// [`Self::emit_truncate`] is called.
    pub truncated: Option<Truncated>,
}

/// A truncated table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Truncated {
    pub schema_name: String,
    pub table_name: String,
}

impl Translated {
    /// Returns the pgoutput messages in order.
    pub fn messages(&self) -> impl Iterator<Item = &[u8]> {
        let both = [self.relation.as_slice(), self.message.as_slice()];
        let count = usize::from(!self.message.is_empty()) + 1;
        let first = usize::from(self.relation.is_empty());
        both.into_iter().take(count).skip(first)
    }

    /// Emits the TRUNCATE. To match pgoutput, the caller skips this for a partition whose rows are
    /// published under another name.
    pub fn emit_truncate(&mut self) {
        let Some(table) = self.truncated.take() else {
            return;
        };
        let (schema, name) = (table.schema_name.as_str(), table.table_name.as_str());
        put_head(&mut self.relation, TRUNCATED, schema, name, b'n', 0);
        // One relation, no options.
        self.message.extend_from_slice(b"T\0\0\0\x01\0");
        self.message.extend_from_slice(&TRUNCATED.to_be_bytes());
    }
}

/// Returns the relation ID if `message` is a Relation message.
#[must_use]
pub fn described_relation(message: &[u8]) -> Option<u32> {
    ByteReader(message.strip_prefix(b"R")?.get(1..)?).u32()
}

/// Translates the messages of one slot.
#[derive(Debug, Default)]
pub struct Translator {
    relations: HashMap<u32, Relation>,
    xid: u32,
    /// The kind and the byte range in the message of each value of the current tuple.
    values: Vec<(u8, Range<usize>)>,
}

impl Translator {
    /// Returns the transaction ID from the latest Begin message.
    #[must_use]
    pub const fn xid(&self) -> u32 {
        self.xid
    }

    /// Translates one message into `out`. For a Relation message, `catalog` is the table's catalog
    /// entry, if it has one.
    pub fn translate(
        &mut self,
        message: &[u8],
        catalog: Option<&CatalogTable>,
        out: &mut Translated,
    ) -> Result<(), Malformed> {
        out.relation.clear();
        out.message.clear();
        out.untyped.clear();
        out.truncated = None;
        out.is_of_root = catalog.is_some_and(|table| table.root.is_some());
        // pglogical sends an empty message for an origin whose name no longer exists.
        let kind = message.first().copied().unwrap_or(b'O');
        let written = match kind {
            b'I' | b'U' | b'D' => self.row(kind, message, out),
            b'B' => self.begin(message, out),
            b'C' => {
                out.message.extend_from_slice(message);
                Some(())
            }
            b'R' => self.describe(message, catalog, out),
            // The change log does not store origin and startup messages.
            b'O' | b'S' => Some(()),
            _ => None,
        };
        written.ok_or(Malformed(char::from(kind)))
    }

    fn begin(&mut self, message: &[u8], out: &mut Translated) -> Option<()> {
        self.xid = u32::from_be_bytes(*message.last_chunk()?);
        out.message.push(b'B');
        out.message.extend_from_slice(message.get(2..)?);
        Some(())
    }

    fn describe(
        &mut self,
        message: &[u8],
        catalog: Option<&CatalogTable>,
        out: &mut Translated,
    ) -> Option<()> {
        let id = described_relation(message)?;
        let relation = Relation::read(message, catalog, self.relations.get(&id))?;
        if relation.role == Role::Captured {
            relation.put(id, &mut out.relation)?;
            out.untyped = relation.untyped();
        }
        let has_room = self.relations.len() < RELATIONS_MAX || self.relations.contains_key(&id);
        has_room.then(|| drop(self.relations.insert(id, relation)))
    }

    fn row(&mut self, kind: u8, message: &[u8], out: &mut Translated) -> Option<()> {
        let mut pieces = ByteReader(message.get(2..)?);
        let id = pieces.u32()?;
        let relation = self.relations.get_mut(&id)?;
        if relation.role == Role::Ignored {
            return Some(());
        }
        out.message.push(kind);
        out.message.extend_from_slice(&id.to_be_bytes());
        let mut is_retyped = false;
        while !pieces.0.is_empty() {
            let tag = match pieces.take(2)? {
                b"NT" => b'N',
                b"KT" if relation.is_whole_row => b'O',
                b"KT" => b'K',
                _ => return None,
            };
            read_values(&mut pieces, message.len(), &mut self.values)?;
            if self.values.len() != relation.sent_count {
                return None;
            }
            out.message.push(tag);
            let count = u16::try_from(relation.columns.len()).ok()?;
            out.message.extend_from_slice(&count.to_be_bytes());
            for column in &mut relation.columns {
                let (kind, range) = self.values.get(column.index)?;
                is_retyped |= *kind == b'b' && column.clear_mismatched_type(range.len());
                put_value(&mut out.message, *kind, message.get(range.clone())?)?;
            }
        }
        if relation.role == Role::Queue {
            out.message.clear();
            let value = |name| message.get(self.values.get(relation.index_of(name)?)?.1.clone());
            if kind == b'I' && value("message_type")? == b"T" {
                out.truncated = Some(serde_json::from_slice(value("message")?).ok()?);
            }
        } else if is_retyped {
            relation.put(id, &mut out.relation)?;
            out.untyped = relation.untyped();
        }
        Some(())
    }
}

/// Locates the values of a tuple. `byte_reader` is the unread remainder of a message of `length` bytes.
fn read_values(
    pieces: &mut ByteReader<'_>,
    length: usize,
    values: &mut Vec<(u8, Range<usize>)>,
) -> Option<()> {
    values.clear();
    for _ in 0..pieces.u16()? {
        let kind = *pieces.take(1)?.first()?;
        let start = length - pieces.0.len() + size_of::<u32>();
        let range = match kind {
            b'n' | b'u' => 0..0,
            b'b' => start..start + pieces.length_prefixed()??.len(),
            b't' => start..start + pieces.length_prefixed()??.strip_suffix(b"\0")?.len(),
            _ => return None,
        };
        values.push((kind, range));
    }
    Some(())
}

fn put_value(out: &mut Vec<u8>, kind: u8, value: &[u8]) -> Option<()> {
    out.push(kind);
    if matches!(kind, b'b' | b't') {
        out.extend_from_slice(&u32::try_from(value.len()).ok()?.to_be_bytes());
        out.extend_from_slice(value);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::decode::pgoutput::Message;

    const RELATION: &[u8] = b"R\0\0\0\0\x07\x02s\0\x02t\0A\0\x02C\x01N\0\x03id\0C\0N\0\x02v\0";
    const INSERT: &[u8] = b"I\0\0\0\0\x07NT\0\x02b\0\0\0\x04\0\0\0\x01t\0\0\0\x02x\0";

    fn table(columns: &[(&str, u32, Option<usize>)]) -> CatalogTable {
        let column = |&(name, type_oid, width): &(&str, u32, Option<usize>)| CatalogColumn {
            name: name.to_owned(),
            type_oid,
            width,
            is_generated: false,
        };
        CatalogTable {
            columns: columns.iter().map(column).collect(),
            ..CatalogTable::default()
        }
    }

    fn types(out: &Translated) -> Vec<u32> {
        let Ok(Message::Relation(relation)) = Message::parse(&out.relation) else {
            panic!("no relation in {out:?}");
        };
        relation.columns().map(|column| column.type_oid).collect()
    }

    #[test]
    fn a_type_missing_from_the_catalog_is_remembered_or_reported_as_unknown() {
        let (mut translator, mut out) = (Translator::default(), Translated::default());
        let mut describe = |catalog: Option<CatalogTable>| {
            translator
                .translate(RELATION, catalog.as_ref(), &mut out)
                .unwrap();
            (types(&out), out.untyped.join(" "))
        };
        let (id, v) = (("id", 23, Some(4)), ("v", 25, None));
        assert_eq!(describe(Some(table(&[id]))), (vec![23, 0], "s.t.v".into()));
        assert_eq!(describe(Some(table(&[id, v]))), (vec![23, 25], "".into()));
        assert_eq!(describe(None), (vec![23, 25], "".into()));
    }

    #[test]
    fn a_value_of_another_width_is_not_labelled_with_the_new_type() {
        let (mut translator, mut out) = (Translator::default(), Translated::default());
        let widened = table(&[("id", 20, Some(8)), ("v", 25, None)]);
        translator
            .translate(RELATION, Some(&widened), &mut out)
            .unwrap();
        translator.translate(INSERT, None, &mut out).unwrap();
        assert_eq!(types(&out), [0, 25]);
        assert_eq!(out.untyped, ["s.t.id"]);
        translator.translate(INSERT, None, &mut out).unwrap();
        let row = b"I\0\0\0\x07N\0\x02b\0\0\0\x04\0\0\0\x01t\0\0\0\x01x";
        assert_eq!(out.messages().collect::<Vec<_>>(), [row]);
    }

    proptest! {
        #[test]
        fn a_truncated_message_is_never_accepted(is_row: bool, end in 1..INSERT.len()) {
            let (mut translator, mut out) = (Translator::default(), Translated::default());
            translator.translate(RELATION, None, &mut out).unwrap();
            let message = &(if is_row { INSERT } else { RELATION })[..end];
            let is_refused = translator.translate(message, None, &mut out).is_err();
            prop_assert!(is_refused || out.messages().any(|it| Message::parse(it).is_err()));
        }
    }
}
