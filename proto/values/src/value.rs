//! A typed value that borrows from PostgreSQL's binary format.

use pgcapture_proto::{
    admin::v1::TypeLayout,
    pgcapture::{Field, field},
};

use crate::{
    array::{Array, Item},
    builtin,
    numeric::Numeric,
    oid,
    types::{Types, range_subtype},
};

/// A column value. Dates and timestamps use their type's maximum and minimum for the infinities.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int2(i16),
    Int4(i32),
    Int8(i64),
    Oid(u32),
    Float4(f32),
    Float8(f64),
    Numeric(Numeric<'a>),
    /// A built-in string type, or any value that PostgreSQL sent in text format.
    Text(&'a str),
    /// The text of a `json` or `jsonb` document, not validated.
    Json(&'a str),
    Bytea(&'a [u8]),
    Uuid(&'a [u8; 16]),
    /// Days since 2000-01-01.
    Date(i32),
    /// Microseconds since midnight.
    Time(i64),
    /// Microseconds since 2000-01-01 00:00.
    Timestamp(i64),
    /// Microseconds since 2000-01-01 00:00 UTC.
    TimestampTz(i64),
    Array(Array<'a>),
    /// A value of any other type, or a malformed value. For a domain, `oid` is the base type.
    Other {
        oid: u32,
        bytes: &'a [u8],
    },
}

impl<'a> Value<'a> {
    /// Decodes the value of a column.
    #[must_use]
    pub fn from_field(types: &Types, field: &'a Field) -> Self {
        match &field.value {
            None => Self::Null,
            Some(field::Value::Text(text)) => Self::Text(text),
            Some(field::Value::Binary(bytes)) => Self::decode(types, field.oid, bytes),
        }
    }

    /// Decodes a value in binary format. Never fails: a malformed value is [`Self::Other`].
    #[must_use]
    pub fn decode(types: &Types, oid: u32, bytes: &'a [u8]) -> Self {
        let oid = types.base(oid);
        // Composites, enums, ranges and types such as `hstore` are never arrays, even if their bytes look like one.
        let may_be_array =
            |it: &TypeLayout| it.kind == "b" && matches!(it.send.as_str(), "" | "array_send");
        if !types.layout(oid).is_none_or(may_be_array) {
            return Self::Other { oid, bytes };
        }
        Self::typed(oid, bytes).unwrap_or(Self::Other { oid, bytes })
    }

    /// Decodes the outermost dimension of `array`. The items of a multidimensional array are arrays.
    pub fn items(types: &Types, array: Array<'a>) -> impl Iterator<Item = Self> {
        array.raw_items().map(move |item| match item {
            Item::Null => Self::Null,
            Item::Element { oid, bytes } => Self::decode(types, oid, bytes),
            Item::Array(array) => Self::Array(array),
        })
    }

    fn typed(oid: u32, bytes: &'a [u8]) -> Option<Self> {
        let int8 = || bytes.try_into().ok().map(i64::from_be_bytes);
        Some(match oid {
            oid::BOOL => Self::Bool(*bytes.first()? != 0),
            oid::BYTEA => Self::Bytea(bytes),
            oid::INT2 => Self::Int2(i16::from_be_bytes(bytes.try_into().ok()?)),
            oid::INT4 => Self::Int4(i32::from_be_bytes(bytes.try_into().ok()?)),
            oid::INT8 => Self::Int8(int8()?),
            oid::OID => Self::Oid(u32::from_be_bytes(bytes.try_into().ok()?)),
            oid::FLOAT4 => Self::Float4(f32::from_be_bytes(bytes.try_into().ok()?)),
            oid::FLOAT8 => Self::Float8(f64::from_be_bytes(bytes.try_into().ok()?)),
            oid::NAME | oid::TEXT | oid::XML | oid::BPCHAR | oid::VARCHAR | oid::REFCURSOR => {
                Self::Text(str::from_utf8(bytes).ok()?)
            }
            oid::JSON => Self::Json(str::from_utf8(bytes).ok()?),
            oid::JSONB => Self::Json(str::from_utf8(bytes.strip_prefix(&[1])?).ok()?),
            oid::DATE => Self::Date(i32::from_be_bytes(bytes.try_into().ok()?)),
            oid::TIME => Self::Time(int8().filter(|micros| *micros >= 0)?),
            oid::TIMESTAMP => Self::Timestamp(int8()?),
            oid::TIMESTAMPTZ => Self::TimestampTz(int8()?),
            oid::NUMERIC => Self::Numeric(Numeric::normalized(bytes)?),
            oid::UUID => Self::Uuid(bytes.try_into().ok()?),
            // These types have only a text form.
            oid::CHAR | oid::INT2VECTOR | oid::OIDVECTOR => return None,
            _ if Types::is_oid_alias(oid) || range_subtype(oid).is_some() => return None,
            _ => {
                // Array types are recognized by their layout, which a value of another
                // built-in type can match by chance.
                let array = Array::parse(bytes)?;
                if builtin::write(oid, bytes, &mut String::new()).is_some() {
                    return None;
                }
                Self::Array(array)
            }
        })
    }
}
