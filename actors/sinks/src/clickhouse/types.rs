//! The ClickHouse types that the sink uses, and their layout in the format `RowBinary`.

use std::fmt;

use pgcapture_engine::sink::table::Column;
use pgcapture_values::oid;
use serde::{Deserialize, Serialize};

const DECIMAL_DIGITS_MAX: u32 = 76;

/// The discriminator of NULL in a `Variant`.
const VARIANT_NULL: u8 = 255;

/// The type of a single value. Stored in layouts, so variants may only be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Scalar {
    Bool,
    Int16,
    Int32,
    Int64,
    UInt32,
    Float32,
    Float64,
    /// Precision and scale.
    Decimal(u32, u32),
    Date,
    Timestamp,
    Uuid,
    /// A `String` with the bytes of a `bytea`.
    Bytes,
    /// An enum's label.
    Label,
    /// A `String` in PostgreSQL's text format.
    Text,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Type {
    pub(super) scalar: Scalar,
    /// An array of one dimension, whose elements can be NULL.
    pub(super) is_array: bool,
    pub(super) is_nullable: bool,
}

impl Scalar {
    fn of(column: &Column) -> Self {
        match column.base_type_oid {
            oid::BOOL => Self::Bool,
            oid::BYTEA => Self::Bytes,
            oid::INT8 => Self::Int64,
            oid::INT2 => Self::Int16,
            oid::INT4 => Self::Int32,
            oid::OID => Self::UInt32,
            oid::FLOAT4 => Self::Float32,
            oid::FLOAT8 => Self::Float64,
            oid::DATE => Self::Date,
            oid::TIMESTAMP | oid::TIMESTAMPTZ => Self::Timestamp,
            oid::NUMERIC => column
                .numeric_precision()
                .map_or(Self::Text, |(precision, scale)| {
                    let whole = precision.saturating_add_signed(-scale);
                    Self::decimal(whole, scale.max(0).cast_unsigned())
                }),
            oid::UUID => Self::Uuid,
            _ if !column.enum_labels.is_empty() => Self::Label,
            _ => Self::Text,
        }
    }

    /// Returns the type for numbers with these digits before and after the point.
    pub(super) const fn decimal(whole: u32, scale: u32) -> Self {
        match whole + scale {
            precision @ 1..=DECIMAL_DIGITS_MAX => Self::Decimal(precision, scale),
            _ => Self::Text,
        }
    }

    /// Returns whether ClickHouse converts every value of `other` to this type without a change.
    pub(super) fn holds(self, other: Self) -> bool {
        match (other, self) {
            (Self::Int16, Self::Int32 | Self::Int64) | (Self::Int32, Self::Int64) => true,
            (Self::Decimal(precision, scale), Self::Decimal(wider, finer)) => {
                scale <= finer && precision - scale <= wider - finer
            }
            _ => self == other,
        }
    }

    /// Returns the size of a value, or `None` for a string, which has a length prefix.
    pub(super) const fn width(self) -> Option<usize> {
        Some(match self {
            Self::Bool => 1,
            Self::Int16 => 2,
            Self::Int32 | Self::UInt32 | Self::Float32 | Self::Date | Self::Decimal(..=9, _) => 4,
            Self::Int64 | Self::Float64 | Self::Timestamp | Self::Decimal(10..=18, _) => 8,
            Self::Uuid | Self::Decimal(19..=38, _) => 16,
            Self::Decimal(..) => 32,
            Self::Bytes | Self::Label | Self::Text => return None,
        })
    }

    /// Removes a value from the start of `input`, and returns it without a length prefix.
    pub(super) fn take<'a>(self, input: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = self.width().or_else(|| take_length(input))?;
        input.split_off(..length)
    }

    fn name(self, is_nullable: bool) -> String {
        let name = match self {
            Self::Bool => "Bool",
            Self::Int16 => "Int16",
            Self::Int32 => "Int32",
            Self::Int64 => "Int64",
            Self::UInt32 => "UInt32",
            Self::Float32 => "Float32",
            Self::Float64 => "Float64",
            Self::Decimal(precision, scale) => &format!("Decimal({precision}, {scale})"),
            Self::Date => "Date32",
            Self::Timestamp => "DateTime64(6, 'UTC')",
            Self::Uuid => "UUID",
            Self::Bytes | Self::Label | Self::Text => "String",
        };
        match (self == Self::Label, is_nullable) {
            (false, false) => name.to_owned(),
            (false, true) => format!("Nullable({name})"),
            (true, false) => format!("LowCardinality({name})"),
            (true, true) => format!("LowCardinality(Nullable({name}))"),
        }
    }
}

impl Type {
    /// Returns the type for a column. `is_text` is set if the user wants it stored as text.
    pub(super) fn of(column: &Column, is_key: bool, is_text: bool) -> Self {
        // A sorting key cannot contain nullable elements. The text format of an array of `box` has
        // another delimiter.
        let is_text = is_text || (column.is_array && (is_key || column.base_type_oid == oid::BOX));
        Self {
            scalar: if is_text {
                Scalar::Text
            } else {
                Scalar::of(column)
            },
            is_array: column.is_array && !is_text,
            is_nullable: !is_key && !column.is_not_null,
        }
    }

    /// Appends NULL, or the type's zero if it has no NULL.
    pub(super) fn put_default(self, out: &mut Vec<u8>) {
        match (self.is_nullable, self.is_array) {
            (true, true) => out.push(VARIANT_NULL),
            (true, false) => out.push(1),
            (false, true) => out.push(0),
            (false, false) => out.resize(out.len() + self.scalar.width().unwrap_or(1), 0),
        }
    }

    /// Removes a value from the start of `input`, and returns its whole encoding.
    pub(super) fn take<'a>(self, input: &mut &'a [u8]) -> Option<&'a [u8]> {
        let all = *input;
        if !self.is_nullable || *input.split_off_first()? == 0 {
            if self.is_array {
                for _ in 0..take_length(input)? {
                    if *input.split_off_first()? == 0 {
                        self.scalar.take(input)?;
                    }
                }
            } else {
                self.scalar.take(input)?;
            }
        }
        all.get(..all.len() - input.len())
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scalar = self.scalar.name(self.is_array || self.is_nullable);
        match (self.is_array, self.is_nullable) {
            (false, _) => f.write_str(&scalar),
            (true, false) => write!(f, "Array({scalar})"),
            // `Nullable` cannot contain an array, but every `Variant` can be NULL.
            (true, true) => write!(f, "Variant(Array({scalar}))"),
        }
    }
}

/// Appends a length as an unsigned LEB128.
#[inline]
pub(super) fn put_length(mut length: usize, out: &mut Vec<u8>) {
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
}

#[inline]
pub(super) fn put_string(bytes: &[u8], out: &mut Vec<u8>) {
    put_length(bytes.len(), out);
    out.extend_from_slice(bytes);
}

pub(super) fn take_length(input: &mut &[u8]) -> Option<usize> {
    let mut length = 0;
    for shift in (0..usize::BITS).step_by(7) {
        let byte = *input.split_off_first()?;
        length |= usize::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(length);
        }
    }
    None
}
