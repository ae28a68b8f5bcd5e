//! Zero-copy parsing of row changes for the applier. All values borrow from the change log's bytes.

use std::borrow::Cow;

use prost::encoding::decode_varint;

use crate::{
    decode::{charset::escape_invalid_utf8, relations::Operation},
    log::batch::MalformedBatch,
};

/// An INSERT, UPDATE or DELETE of one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    pub operation: Operation,
    pub schema: &'a str,
    pub table: &'a str,
    /// The row after the change, without the columns listed in `unchanged`.
    pub new: Vec<Field<'a>>,
    /// The row's key before the change, or the whole old row. NULL columns are omitted.
    pub old: Vec<Field<'a>>,
    /// Columns that an UPDATE left unchanged and that are omitted from `new`.
    pub unchanged: Vec<&'a str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field<'a> {
    pub name: &'a str,
    /// OID of the column's type on the source.
    pub type_oid: u32,
    pub is_key: bool,
    pub value: Value<'a>,
}

/// A column value in the format that PostgreSQL sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Null,
    /// The type's binary format.
    Binary(&'a [u8]),
    /// Text format, used for types that have no binary format.
    Text(&'a [u8]),
}

impl<'a> Change<'a> {
    /// Returns whether this INSERT lacks TOASTed values. pgoutput sends one for an UPDATE that moves a row
    /// into the publication's row filter.
    #[must_use]
    pub fn is_incomplete_insert(&self) -> bool {
        self.operation == Operation::Insert && !self.unchanged.is_empty()
    }

    /// Parses a protobuf-encoded `Change`.
    ///
    /// # Errors
    ///
    /// Returns [`MalformedBatch`] if `bytes` is not a valid `Change`.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, MalformedBatch> {
        let mut change = Self {
            operation: Operation::Insert,
            schema: "",
            table: "",
            new: Vec::with_capacity(16),
            old: Vec::new(),
            unchanged: Vec::new(),
        };
        let mut rest = bytes;
        while !rest.is_empty() {
            match next(&mut rest)? {
                (1, WireValue::Number(0)) => change.operation = Operation::Insert,
                (1, WireValue::Number(1)) => change.operation = Operation::Update,
                (1, WireValue::Number(2)) => change.operation = Operation::Delete,
                (1, _) => return Err(MalformedBatch),
                (2, WireValue::Bytes(schema)) => change.schema = text(schema)?,
                (3, WireValue::Bytes(table)) => change.table = text(table)?,
                (4, WireValue::Bytes(field)) => change.new.push(Field::parse(field)?),
                (5, WireValue::Bytes(field)) => change.old.push(Field::parse(field)?),
                (6, WireValue::Bytes(name)) => change.unchanged.push(text(name)?),
                _ => {}
            }
        }
        Ok(change)
    }

    /// Returns a text column of the new row; `None` when it is NULL or absent. Bytes that are not
    /// UTF-8 are escaped as in the names of the stream, so the text may differ from the original.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<Cow<'a, str>> {
        self.bytes(name).map(escape_invalid_utf8)
    }

    /// Returns whether [`Self::text`] would have to escape a byte.
    #[must_use]
    pub fn has_invalid_text(&self, name: &str) -> bool {
        self.bytes(name)
            .is_some_and(|bytes| str::from_utf8(bytes).is_err())
    }

    fn bytes(&self, name: &str) -> Option<&'a [u8]> {
        let field = self.new.iter().find(|field| field.name == name)?;
        match field.value {
            Value::Null => None,
            Value::Binary(bytes) | Value::Text(bytes) => Some(bytes),
        }
    }
}

impl<'a> Field<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, MalformedBatch> {
        let mut field = Self {
            name: "",
            type_oid: 0,
            is_key: false,
            value: Value::Null,
        };
        let mut rest = bytes;
        while !rest.is_empty() {
            match next(&mut rest)? {
                (1, WireValue::Bytes(name)) => field.name = text(name)?,
                (2, WireValue::Number(oid)) => {
                    field.type_oid = u32::try_from(oid).map_err(|_| MalformedBatch)?;
                }
                (3, WireValue::Bytes(value)) => field.value = Value::Binary(value),
                (4, WireValue::Bytes(value)) => field.value = Value::Text(value),
                (5, WireValue::Number(is_key)) => field.is_key = is_key != 0,
                _ => {}
            }
        }
        Ok(field)
    }
}

/// The value of a protobuf field.
pub(crate) enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Consumes the next protobuf field. Only the varint and length-delimited wire types occur.
#[expect(
    clippy::inline_always,
    reason = "it runs several times per value, and is otherwise not inlined"
)]
#[inline(always)]
pub(crate) fn next<'a>(rest: &mut &'a [u8]) -> Result<(u64, WireValue<'a>), MalformedBatch> {
    let tag = number(rest)?;
    let value = number(rest)?;
    let part = match tag & 7 {
        0 => WireValue::Number(value),
        2 => {
            let length = usize::try_from(value).map_err(|_| MalformedBatch)?;
            let (bytes, after) = rest.split_at_checked(length).ok_or(MalformedBatch)?;
            *rest = after;
            WireValue::Bytes(bytes)
        }
        _ => return Err(MalformedBatch),
    };
    Ok((tag >> 3, part))
}

/// Decodes a varint, with a fast path for tags and for the lengths of ordinary rows.
#[expect(clippy::inline_always, reason = "see `next`")]
#[inline(always)]
fn number(rest: &mut &[u8]) -> Result<u64, MalformedBatch> {
    let number;
    (number, *rest) = match *rest {
        [byte @ ..0x80, after @ ..] => (u64::from(*byte), after),
        [low, high @ ..0x80, after @ ..] => (u64::from(low & 0x7F) | u64::from(*high) << 7, after),
        bytes => long_number(bytes)?,
    };
    Ok(number)
}

/// Takes and returns the slice by value, so that the caller can keep it in registers.
fn long_number(mut bytes: &[u8]) -> Result<(u64, &[u8]), MalformedBatch> {
    let number = decode_varint(&mut bytes).map_err(|_| MalformedBatch)?;
    Ok((number, bytes))
}

fn text(bytes: &[u8]) -> Result<&str, MalformedBatch> {
    std::str::from_utf8(bytes).map_err(|_| MalformedBatch)
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::pgcapture::{Change as Written, Field as Column, field};
    use prost::Message as _;

    use super::*;

    fn column(name: &str, oid: u32, key: bool, value: Option<field::Value>) -> Column {
        Column {
            name: name.to_owned(),
            oid,
            key,
            value,
        }
    }

    #[test]
    fn parses_changes_encoded_by_prost() {
        let long = vec![7; 300];
        let written = Written {
            op: 1,
            schema: "shop".to_owned(),
            table: "orders".to_owned(),
            new: vec![
                column(
                    "id",
                    20,
                    true,
                    Some(field::Value::Binary(vec![0; 8].into())),
                ),
                column(
                    "v",
                    70_000,
                    false,
                    Some(field::Value::Binary(long.clone().into())),
                ),
                column(
                    "t",
                    1_033,
                    false,
                    Some(field::Value::Text("a=r/b".to_owned())),
                ),
                column("n", 25, false, None),
            ],
            old: vec![column(
                "id",
                20,
                true,
                Some(field::Value::Binary(vec![1; 8].into())),
            )],
            unchanged: vec!["big".to_owned()],
        };
        let bytes = written.encode_to_vec();
        let read = Change::parse(&bytes).unwrap();
        assert_eq!(read.operation, Operation::Update);
        assert_eq!((read.schema, read.table), ("shop", "orders"));
        let values = read
            .new
            .iter()
            .map(|it| (it.name, it.type_oid, it.is_key, it.value));
        let values: Vec<_> = values.collect();
        assert_eq!(
            values,
            [
                ("id", 20, true, Value::Binary(&[0; 8])),
                ("v", 70_000, false, Value::Binary(&long)),
                ("t", 1_033, false, Value::Text(b"a=r/b")),
                ("n", 25, false, Value::Null),
            ]
        );
        assert_eq!(read.old.first().unwrap().value, Value::Binary(&[1; 8]));
        assert_eq!(read.unchanged, ["big"]);
        for length in [1, 5, bytes.len() - 1] {
            assert_eq!(
                Change::parse(&bytes[..length]),
                Err(MalformedBatch),
                "{length}"
            );
        }
    }
}
