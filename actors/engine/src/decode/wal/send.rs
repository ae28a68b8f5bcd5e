//! Converts stored values to binary format, as the send functions of their types do.
//!
//! This module handles the container types and delegates the scalar types. `None` always means that
//! only the server can convert the value.

mod extension;
mod jsonb;
mod numeric;
mod postgis;
mod scalar;

use std::{collections::BTreeMap, sync::Arc};

use bytes::BufMut as _;

use self::scalar::Scalar;
use super::{
    catalog_rows::{Attribute, CatalogRows, Storage, Type},
    fields::{Fields, words},
    toast::{VALUE_BYTES_MAX, decompress},
    tuple::{Data, Datum, Tuple, has_value},
};

/// Maximum nesting depth of types. Deeper types fall back to the slot.
const DEPTH_MAX: usize = 32;

/// Offsets inside a value include the varlena header, which [`Datum`] has already stripped.
const VARLENA_HEADER_BYTES: usize = 4;

/// The bytes of a stored composite before its `t_infomask2`.
const COMPOSITE_HEADER_BYTES: usize = 14;

/// The range flags that mean no lower bound and no upper bound, respectively.
const WITHOUT_BOUND: [u8; 2] = [0x01 | 0x08 | 0x20, 0x01 | 0x10 | 0x40];

/// The equivalent of a type's send function.
#[derive(Clone, Debug)]
enum Sender {
    Scalar(Scalar),
    Enum(Arc<BTreeMap<u32, String>>),
    Array(Arc<Element>),
    Range(Arc<Element>),
    Multirange(Arc<Element>),
    Composite(Arc<Vec<Column>>),
    Unknown,
}

#[derive(Debug)]
struct Element {
    storage: Storage,
    sender: Sender,
}

/// A column of a table or composite type.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) storage: Storage,
    type_oid: u32,
    missing: Missing,
    sender: Sender,
}

/// A column's value in rows that predate the column.
#[derive(Debug)]
enum Missing {
    Null,
    Value(Vec<u8>),
    Unknown,
}

/// Builds and caches the `Sender` of each type.
pub(super) struct Senders<'a> {
    facts: &'a CatalogRows,
    /// Maps a type OID to its binary encoder (`Sender`) and to the IDs of the transactions that wrote the catalog
    /// rows of the type or of its component types.
    cache: BTreeMap<u32, (Sender, Vec<u32>)>,
    /// Decides whether an enum label may be used, given the transactions that wrote its catalog row. A value with a
    /// rejected label cannot be converted.
    has_label: &'a dyn Fn(&[u32]) -> bool,
    depth: usize,
}

impl<'a> Senders<'a> {
    pub(super) const fn new(facts: &'a CatalogRows) -> Self {
        Self::with_labels(facts, &|_| true)
    }

    pub(super) const fn with_labels(
        facts: &'a CatalogRows,
        has_label: &'a dyn Fn(&[u32]) -> bool,
    ) -> Self {
        Self {
            facts,
            has_label,
            cache: BTreeMap::new(),
            depth: 0,
        }
    }

    /// Returns the columns of a relation. Adds the writers of all catalog rows that they depend on
    /// to `writers`.
    pub(super) fn columns(&mut self, class: u32, writers: &mut Vec<u32>) -> Vec<Column> {
        let attributes = self.facts.attributes.get(&class).into_iter().flatten();
        let column = |attribute: &Attribute| {
            writers.extend(&attribute.writers);
            self.column(attribute, writers)
        };
        let columns = attributes.map(column).collect();
        writers.sort_unstable();
        writers.dedup();
        columns
    }

    /// Adds the writers of the column's type to `writers`.
    pub(super) fn column(&mut self, attribute: &Attribute, writers: &mut Vec<u32>) -> Column {
        let sender = self.of(attribute.type_oid, writers);
        let missing = match &attribute.missing {
            None => Missing::Null,
            // The server encoded the default with its latest catalog, which may be newer than the
            // loaded snapshot.
            Some(_) if sender.reads_catalog() => Missing::Unknown,
            Some(value) => Missing::Value(value.clone()),
        };
        Column {
            name: attribute.name.clone(),
            storage: attribute.storage,
            type_oid: attribute.type_oid,
            missing,
            sender,
        }
    }

    fn of(&mut self, oid: u32, writers: &mut Vec<u32>) -> Sender {
        if let Some((sender, own)) = self.cache.get(&oid) {
            writers.extend(own);
            return sender.clone();
        }
        let Some(found) = self
            .facts
            .types
            .get(&oid)
            .filter(|_| self.depth < DEPTH_MAX)
        else {
            return Sender::Unknown;
        };
        let mut own = found.writers.clone();
        self.depth += 1;
        let sender = self.make(found, &mut own).unwrap_or(Sender::Unknown);
        self.depth -= 1;
        writers.extend(&own);
        self.cache.insert(oid, (sender.clone(), own));
        sender
    }

    fn make(&mut self, of: &Type, writers: &mut Vec<u32>) -> Option<Sender> {
        if let Some(function) = &of.extension_send {
            return extension::scalar(function).map(Sender::Scalar);
        }
        Some(match of.send.as_str() {
            "domain" => self.of(of.inner?, writers),
            "enum_send" => {
                let labels = of
                    .labels
                    .iter()
                    .filter(|(_, it)| (self.has_label)(&it.writers));
                writers.extend(labels.clone().flat_map(|(_, it)| &it.writers));
                Sender::Enum(Arc::new(
                    labels.map(|(oid, it)| (*oid, it.text.clone())).collect(),
                ))
            }
            "array_send" | "int2vectorsend" | "oidvectorsend" => {
                Sender::Array(self.element(of.inner?, writers)?)
            }
            "range_send" => Sender::Range(self.element(of.inner?, writers)?),
            "multirange_send" => Sender::Multirange(self.element(of.inner?, writers)?),
            "record_send" => Sender::Composite(Arc::new(self.columns(of.class?, writers))),
            function => Sender::Scalar(Scalar::of(function)?),
        })
    }

    /// Returns `None` for an unsupported element type, because the server rejects even an empty
    /// array of a type that it cannot send.
    fn element(&mut self, oid: u32, writers: &mut Vec<u32>) -> Option<Arc<Element>> {
        let (storage, sender) = (self.facts.types.get(&oid)?.storage, self.of(oid, writers));
        (!matches!(sender, Sender::Unknown)).then(|| Arc::new(Element { storage, sender }))
    }
}

impl Column {
    /// Returns a column whose values are only skipped.
    pub(super) const fn unsent(storage: Storage) -> Self {
        Self {
            name: String::new(),
            storage,
            type_oid: 0,
            missing: Missing::Null,
            sender: Sender::Unknown,
        }
    }

    /// Marks the column's value in older rows as unknown, so that rows that predate the column fall back to the slot.
    pub(super) fn forget_missing(&mut self) {
        self.missing = Missing::Unknown;
    }

    pub(super) const fn has_missing(&self) -> bool {
        !matches!(self.missing, Missing::Null)
    }

    #[inline]
    pub(super) const fn is_null(&self, datum: Datum<'_>) -> bool {
        matches!(
            (datum, &self.missing),
            (Datum::Null, _) | (Datum::Missing, Missing::Null)
        )
    }

    /// Fast path: writes a plain number or byte string with pgoutput's kind byte and length.
    /// Returns `false` without writing for any other value.
    #[inline(always)]
    pub(super) fn put_fast(&self, datum: Datum<'_>, out: &mut Vec<u8>) -> bool {
        let (Datum::Plain(bytes), Sender::Scalar(scalar)) = (datum, &self.sender) else {
            return false;
        };
        match (scalar, bytes) {
            (Scalar::Number, &[a, b, c, d]) => {
                out.extend_from_slice(&[b'b', 0, 0, 0, 4, d, c, b, a]);
            }
            (Scalar::Number, &[a, b, c, d, e, f, g, h]) => {
                out.extend_from_slice(&[b'b', 0, 0, 0, 8, h, g, f, e, d, c, b, a]);
            }
            (Scalar::Bytes, &[byte]) => out.extend_from_slice(&[b'b', 0, 0, 0, 1, byte]),
            (Scalar::Bytes, _) => {
                let [a, b, c, d] = (bytes.len() as u32).to_be_bytes();
                out.extend_from_slice(&[b'b', a, b, c, d]);
                out.extend_from_slice(bytes);
            }
            (Scalar::Number | Scalar::Other(_), _) => return false,
        }
        true
    }

    /// Writes a length-prefixed value.
    #[inline]
    pub(super) fn put(&self, datum: Datum<'_>, out: &mut Vec<u8>) -> Option<()> {
        match (datum, &self.missing) {
            (Datum::Missing, Missing::Unknown) => None,
            (Datum::Missing, Missing::Value(value)) => Scalar::Bytes.put(value, out),
            _ => self.sender.put(datum, out),
        }
    }
}

impl Sender {
    /// Returns whether DDL can change the binary format of a stored value.
    fn reads_catalog(&self) -> bool {
        match self {
            Self::Scalar(_) => false,
            Self::Array(element) | Self::Range(element) | Self::Multirange(element) => {
                element.sender.reads_catalog()
            }
            Self::Enum(_) | Self::Composite(_) | Self::Unknown => true,
        }
    }

    #[inline]
    fn put(&self, datum: Datum<'_>, out: &mut Vec<u8>) -> Option<()> {
        match (datum, self) {
            (Datum::Plain(bytes), Self::Scalar(scalar)) => scalar.put(bytes, out),
            (Datum::Plain(bytes), _) => self.put_plain(bytes, out),
            (Datum::Compressed(_), _) if out.len() > VALUE_BYTES_MAX => None,
            (Datum::Compressed(bytes), _) => self.put_plain(&decompress(bytes)?, out),
            (Datum::Null | Datum::Missing, _) => {
                out.put_i32(-1);
                Some(())
            }
            (Datum::External(_), _) => None,
        }
    }

    #[inline(never)]
    fn put_plain(&self, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
        use scalar::with_length;
        match self {
            Self::Scalar(scalar) => scalar.put(bytes, out),
            Self::Enum(labels) => {
                Scalar::Bytes.put(labels.get(&Fields(bytes).u32()?)?.as_bytes(), out)
            }
            Self::Array(element) => with_length(out, |out| element.array(bytes, out)),
            Self::Range(element) => {
                let (flags, bounds) = bytes.get(4..)?.split_last()?;
                element.range(*flags, &mut Data::new(bounds), out)
            }
            Self::Multirange(element) => with_length(out, |out| element.multirange(bytes, out)),
            Self::Composite(columns) => with_length(out, |out| composite(columns, bytes, out)),
            Self::Unknown => None,
        }
    }
}

impl Element {
    fn array(&self, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let mut fields = Fields(bytes);
        let (rank, offset, type_oid) = (fields.u32()?, fields.u32()? as usize, fields.u32()?);
        let (sizes, lowest) = (
            fields.take(4 * rank as usize)?,
            fields.take(4 * rank as usize)?,
        );
        let (nulls, mut data) = match offset.checked_sub(VARLENA_HEADER_BYTES) {
            None => (None, Data::new(fields.0)),
            Some(offset) => (Some(fields.0), Data::new(bytes.get(offset..)?)),
        };
        out.put_u32(rank);
        out.put_u32(u32::from(nulls.is_some()));
        out.put_u32(type_oid);
        let mut count = usize::from(rank > 0);
        for (size, lowest) in words(sizes).zip(words(lowest)) {
            out.put_u32(size);
            out.put_u32(lowest);
            count = count.checked_mul(size as usize)?;
        }
        (0..count).try_for_each(|index| {
            data.align(self.storage);
            let datum = if has_value(nulls, index)? {
                data.next(self.storage)?
            } else {
                Datum::Null
            };
            self.sender.put(datum, out)
        })
    }

    fn range(&self, flags: u8, bounds: &mut Data<'_>, out: &mut Vec<u8>) -> Option<()> {
        scalar::with_length(out, |out| {
            out.push(flags);
            let mut present = WITHOUT_BOUND
                .iter()
                .filter(|without| flags & **without == 0);
            present.try_for_each(|_| self.sender.put(bounds.next(self.storage)?, out))
        })
    }

    /// A stored multirange holds the offsets of all ranges but the first, the flags of all ranges,
    /// and then their bounds. Each pair of bounds is aligned.
    fn multirange(&self, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let mut fields = Fields(bytes);
        let count = fields.skip(4)?.u32()? as usize;
        let flags = fields.skip(4 * count.saturating_sub(1))?.take(count)?;
        let used = VARLENA_HEADER_BYTES + bytes.len() - fields.0.len();
        let padding = used.checked_next_multiple_of(self.storage.alignment.into())? - used;
        let mut bounds = Data::new(fields.0.get(padding..).unwrap_or_default());
        out.put_u32(count as u32);
        flags.iter().try_for_each(|flags| {
            bounds.align(self.storage);
            self.range(*flags, &mut bounds, out)
        })
    }
}

fn composite(columns: &[Column], bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut tuple = Tuple::new(bytes.get(COMPOSITE_HEADER_BYTES..)?)?;
    out.put_u32(columns.iter().filter(|it| it.type_oid != 0).count() as u32);
    for column in columns {
        let datum = tuple.next(column.storage)?;
        if column.type_oid != 0 {
            out.put_u32(column.type_oid);
            column.put(datum, out)?;
        }
    }
    Some(())
}
