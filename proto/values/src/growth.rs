//! Estimates how much a value grows as text, without writing the whole text.
//!
//! Most values at most double. Some grow far more:
//!
//! - A `numeric` does not store the zeros at its ends, so `1e100000` has 10 bytes.
//! - A `bit varying` grows eightfold, and a `polygon` about threefold.
//! - Each level of nested composites doubles the quotes inside it, so 30 levels need a gigabyte.

use crate::{
    array::{Array, Item},
    compound::{self, Compound, Range},
    oid, text,
    types::Types,
    value::Value,
};

/// Values up to this size are measured by writing them, unless they are numbers or contain other values.
const SMALL_BYTES_MAX: usize = 64;

/// A value's text may exceed twice its binary size by this many bytes before that counts as growth.
const ORDINARY_BYTES: usize = 64;

/// Maximum nesting depth that is measured. The text of a more deeply nested value has at least 2^64 quotes.
const DEPTH_MAX: usize = 64;

/// The maximum length of an array's bounds prefix, such as `[0:1][-5:5]=`.
const BOUNDS_BYTES_MAX: usize = 6 * "[-2147483648:-2147483648]".len() + 1;

/// Returns whether the values of this built-in type, and of its arrays, never need to be measured.
/// Their text has at most about three times their size, and a sink writes their arrays in pieces.
#[must_use]
pub const fn is_ordinary(oid: u32) -> bool {
    matches!(
        oid,
        oid::BOOL
            | oid::BYTEA
            | oid::NAME
            | oid::INT8
            | oid::INT2
            | oid::INT4
            | oid::TEXT
            | oid::OID
            | oid::JSON
            | oid::XML
            | oid::FLOAT4
            | oid::FLOAT8
            | oid::BPCHAR
            | oid::VARCHAR
            | oid::DATE
            | oid::TIME
            | oid::TIMESTAMP
            | oid::TIMESTAMPTZ
            | oid::UUID
            | oid::JSONB
    )
}

/// Returns by how much the text of a binary value can exceed twice its size. The result saturates.
#[must_use]
pub fn of(types: &Types, oid: u32, bytes: &[u8]) -> usize {
    let value = Value::decode(types, oid, bytes);
    let can_grow = if let Value::Other { oid, .. } = value {
        let is_long_built_in = bytes.len() > SMALL_BYTES_MAX && types.layout(oid).is_none();
        is_long_built_in || Compound::of(types, oid).is_some()
    } else {
        matches!(value, Value::Numeric(_) | Value::Array(_))
    };
    if !can_grow {
        return 0;
    }
    let size = Measure::new(types).value(value, 0);
    size.bytes.saturating_sub(2 * bytes.len() + ORDINARY_BYTES)
}

/// An upper bound of a text's size.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    bytes: usize,
    /// The number of quotes and backslashes.
    escapes: usize,
    /// Whether the text is certain to stay unquoted inside another value.
    is_plain: bool,
}

fn count_escapes(bytes: &[u8]) -> usize {
    bytes.iter().filter(|it| matches!(it, b'"' | b'\\')).count()
}

impl Size {
    const fn new(bytes: usize, escapes: usize) -> Self {
        Self {
            bytes,
            escapes,
            is_plain: false,
        }
    }

    fn of_text(text: &str) -> Self {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-+".contains(&byte);
        Self {
            is_plain: !text.is_empty()
                && !text.eq_ignore_ascii_case("null")
                && text.bytes().all(is_plain),
            ..Self::new(text.len(), count_escapes(text.as_bytes()))
        }
    }

    /// Returns the size of the text after it is quoted and escaped as a member of another value.
    const fn quoted(self) -> Self {
        if self.is_plain {
            return self;
        }
        let added = self.escapes.saturating_add(2);
        Self::new(
            self.bytes.saturating_add(added),
            self.escapes.saturating_add(added),
        )
    }

    /// Adds a member and its separator.
    const fn push(&mut self, member: Self) {
        self.bytes = self.bytes.saturating_add(member.bytes).saturating_add(1);
        self.escapes = self.escapes.saturating_add(member.escapes);
    }
}

struct Measure<'t> {
    types: &'t Types,
    scratch: String,
}

impl<'t> Measure<'t> {
    const fn new(types: &'t Types) -> Self {
        Self {
            types,
            scratch: String::new(),
        }
    }

    fn value(&mut self, value: Value<'_>, depth: usize) -> Size {
        if depth > DEPTH_MAX {
            Size::new(usize::MAX, usize::MAX)
        } else if let Value::Numeric(number) = value {
            Size {
                is_plain: true,
                ..Size::new(number.text_bytes_max(), 0)
            }
        } else if let Value::Text(text) | Value::Json(text) = value {
            Size::of_text(text)
        } else if let Value::Bytea(bytes) = value {
            Size::new(2 * bytes.len() + 2, 1)
        } else if let Value::Array(array) = value {
            let mut size = self.dimension(array, depth);
            if array.index_ranges().any(|(first, _)| first != 1) {
                size.push(Size::new(BOUNDS_BYTES_MAX, 0));
            }
            size
        } else if let Value::Other { oid, bytes } = value {
            self.other(oid, bytes, depth)
        } else {
            self.written(value)
        }
    }

    fn written(&mut self, value: Value<'_>) -> Size {
        self.scratch.clear();
        text::write(self.types, value, &mut self.scratch);
        Size::of_text(&self.scratch)
    }

    fn member(&mut self, oid: u32, bytes: Option<&[u8]>, depth: usize) -> Size {
        bytes.map_or_else(Size::default, |bytes| {
            let value = Value::decode(self.types, oid, bytes);
            self.value(value, depth + 1).quoted()
        })
    }

    fn dimension(&mut self, array: Array<'_>, depth: usize) -> Size {
        let mut size = Size::new("{}".len(), 0);
        for item in array.raw_items() {
            size.push(match item {
                Item::Null => Size::new("NULL".len(), 0),
                Item::Array(inner) => self.dimension(inner, depth),
                Item::Element { oid, bytes } => self.member(oid, Some(bytes), depth),
            });
        }
        size
    }

    fn range(&mut self, subtype: u32, range: Range<'_>, depth: usize) -> Size {
        let mut size = Size::new("empty".len() - 2, 0);
        for bound in [range.lower, range.upper] {
            size.push(self.member(subtype, bound, depth));
        }
        size
    }

    fn other(&mut self, oid: u32, bytes: &[u8], depth: usize) -> Size {
        let mut size = Size::new("()".len(), 0);
        let complete = match Compound::of(self.types, oid) {
            Some(Compound::Composite) => compound::members(bytes, |_, oid, member| {
                size.push(self.member(oid, member, depth));
            }),
            Some(Compound::Range(subtype)) => {
                Range::parse(bytes).map(|range| size = self.range(subtype, range, depth))
            }
            Some(Compound::Multirange(subtype)) => compound::ranges(bytes, |_, range| {
                size.push(self.range(subtype, range, depth));
            }),
            None if bytes.len() <= SMALL_BYTES_MAX => {
                return self.written(Value::Other { oid, bytes });
            }
            None => return self.long_scalar(oid, bytes),
        };
        // A malformed value is written up to its error, and then again in hexadecimal.
        if complete.is_none() {
            size.push(self.value(Value::Bytea(bytes), depth));
        }
        size
    }

    fn long_scalar(&self, oid: u32, bytes: &[u8]) -> Size {
        let (length, layout) = (bytes.len(), self.types.layout(oid));
        let escapes = || 2 * count_escapes(bytes) + 1;
        match oid {
            oid::BIT | oid::VARBIT => Size::new(8 * length, 1),
            // A point of a `path` or `polygon` has 16 bytes, and its text at most 52.
            oid::PATH | oid::POLYGON => Size::new(length / 4 * 13 + 13, 1),
            oid::TXID_SNAPSHOT | oid::PG_SNAPSHOT | oid::TSVECTOR | oid::TSQUERY => {
                Size::new(4 * length, escapes())
            }
            // Each key and each value has two quotes, and a length of 4 bytes.
            _ if layout.is_some_and(|it| it.send == "hstore_send") => {
                Size::new(2 * length + 2, escapes() + length / 2)
            }
            _ => Size::new(2 * length + 2, escapes()),
        }
    }
}

#[cfg(test)]
mod tests;
