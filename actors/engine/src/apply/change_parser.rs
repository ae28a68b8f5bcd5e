//! Parses consecutive row changes.
//!
//! Each change repeats the names and types of its table and columns. Consecutive changes often
//! differ only in their values, so comparing the other bytes replaces parsing and validating them.

use super::change::{Change, Value, WireValue, next};
use crate::log::batch::MalformedBatch;

/// The protobuf field numbers of `Change.new` and `Change.old`.
const NEW: u64 = 4;
const OLD: u64 = 5;

/// The protobuf field numbers of `Field.binary` and `Field.text`.
const BINARY: u64 = 3;
const TEXT: u64 = 4;

/// Gives the same results as [`Change::parse`].
#[derive(Debug, Default)]
pub struct ChangeParser<'a> {
    last: Option<Change<'a>>,
    /// The shape of `last`, if it is known.
    shape: Option<Shape<'a>>,
}

/// A change that a [`ChangeParser`] has parsed.
#[derive(Clone, Copy, Debug)]
pub struct Parsed<'p, 'a> {
    pub change: &'p Change<'a>,
    /// If set, the change differs from the previous one only in its values.
    pub has_same_shape: bool,
}

impl<'a> ChangeParser<'a> {
    /// # Errors
    ///
    /// Returns [`MalformedBatch`] if `bytes` is not a valid `Change`.
    pub fn parse(&mut self, bytes: &'a [u8]) -> Result<Parsed<'_, 'a>, MalformedBatch> {
        let known = self.shape.as_ref().zip(self.last.as_mut());
        let has_same_shape = known.is_some_and(|(it, last)| it.read_values(bytes, last).is_some());
        if !has_same_shape {
            let change = Change::parse(bytes)?;
            // Record a shape only if the table and operation repeat, because it would otherwise go unused.
            let is_similar = |last: &Change<'_>| {
                (last.operation, last.table) == (change.operation, change.table)
            };
            let may_repeat = self.last.as_ref().is_some_and(is_similar);
            self.shape = may_repeat.then(|| Shape::of(bytes)).flatten();
            self.last = Some(change);
        }
        Ok(Parsed {
            change: self.last.as_ref().ok_or(MalformedBatch)?,
            has_same_shape,
        })
    }
}

/// The bytes of an encoded change that do not depend on its values.
#[derive(Debug)]
struct Shape<'a> {
    /// The bytes before the first column.
    head: &'a [u8],
    /// Each column's protobuf field number, and the bytes before its value.
    columns: Vec<(u64, &'a [u8])>,
}

/// Splits an encoded message before its first field that has one of these numbers.
fn split_before(bytes: &[u8], numbers: [u64; 2]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes;
    loop {
        let offset = bytes.len() - rest.len();
        if rest.is_empty() || numbers.contains(&next(&mut rest).ok()?.0) {
            return bytes.split_at_checked(offset);
        }
    }
}

/// Parses the value field that ends an encoded column. Empty `bytes` mean NULL. Returns `None` for anything else.
#[expect(
    clippy::inline_always,
    reason = "it runs for every value, and is otherwise not inlined"
)]
#[inline(always)]
fn value(mut bytes: &[u8]) -> Option<Value<'_>> {
    if bytes.is_empty() {
        return Some(Value::Null);
    }
    match next(&mut bytes).ok()? {
        (BINARY, WireValue::Bytes(value)) if bytes.is_empty() => Some(Value::Binary(value)),
        (TEXT, WireValue::Bytes(value)) if bytes.is_empty() => Some(Value::Text(value)),
        _ => None,
    }
}

/// Like `strip_prefix`. Most columns have a short name, for which two overlapping words are compared
/// faster than `memcmp` is called.
#[inline]
fn after_prefix<'a>(bytes: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    let (start, rest) = bytes.split_at_checked(prefix.len())?;
    let is_equal = match prefix.len() {
        8..=16 => {
            start.first_chunk::<8>()? == prefix.first_chunk()?
                && start.last_chunk::<8>()? == prefix.last_chunk()?
        }
        _ => start == prefix,
    };
    is_equal.then_some(rest)
}

impl<'a> Shape<'a> {
    /// Returns `None` unless the change ends with its new columns and then its old columns, and each
    /// column ends with its value. The decoder and the dumper write that order.
    fn of(bytes: &'a [u8]) -> Option<Self> {
        let (head, mut rest) = split_before(bytes, [NEW, OLD])?;
        let mut columns = Vec::new();
        while !rest.is_empty() {
            let (number @ (NEW | OLD), WireValue::Bytes(column)) = next(&mut rest).ok()? else {
                return None;
            };
            let (prefix, end) = split_before(column, [BINARY, TEXT])?;
            value(end)?;
            columns.push((number, prefix));
        }
        let is_ordered = columns.is_sorted_by_key(|(number, _)| *number);
        is_ordered.then_some(Self { head, columns })
    }

    /// Replaces the values of `change`, which must have this shape. Returns `None` if `bytes` has
    /// another shape. Some of the values may then have been replaced.
    fn read_values(&self, bytes: &'a [u8], change: &mut Change<'a>) -> Option<()> {
        let mut rest = bytes.strip_prefix(self.head)?;
        let fields = change.new.iter_mut().chain(&mut change.old);
        for (field, (expected, prefix)) in fields.zip(&self.columns) {
            field.value = match next(&mut rest).ok()? {
                (number, WireValue::Bytes(column)) if number == *expected => {
                    value(after_prefix(column, prefix)?)?
                }
                _ => return None,
            };
        }
        rest.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::pgcapture::{Change as Written, Field, field};
    use proptest::{collection::vec, prelude::*, sample::Index};
    use prost::Message as _;

    use super::*;

    fn column(name: &str, value: Option<field::Value>) -> Field {
        Field {
            name: name.to_owned(),
            oid: 25,
            key: false,
            value,
        }
    }

    fn update([a, b, old]: [Option<field::Value>; 3]) -> Written {
        Written {
            op: 1,
            schema: "shop".to_owned(),
            table: "orders".to_owned(),
            new: vec![column("a", a), column("b", b)],
            old: vec![column("a", old)],
            unchanged: Vec::new(),
        }
    }

    /// Generates encoded changes. Most have the same shape; the others differ from it in one detail or are corrupted.
    fn encoded() -> impl Strategy<Value = Vec<u8>> {
        let value = proptest::option::of(prop_oneof![
            vec(any::<u8>(), 0..200).prop_map(|it| field::Value::Binary(it.into())),
            Just(field::Value::Text("text".to_owned())),
        ]);
        let values = proptest::array::uniform3(value);
        (values, 0..30, any::<(Index, u8)>()).prop_map(|(values, difference, (at, byte))| {
            let mut change = update(values);
            match difference {
                0 => change.op = 0,
                1 => change.schema.push('2'),
                2 => change.new[1].name.push('2'),
                3 => change.new[1].oid = 0,
                4 => change.new[0].key = true,
                5 => change.old.clear(),
                6 => change.new.append(&mut change.old),
                7 => change.unchanged.push("c".to_owned()),
                _ => {}
            }
            let mut bytes = change.encode_to_vec();
            match difference {
                8 => *at.get_mut(&mut bytes) = byte,
                9 => bytes.truncate(at.index(bytes.len())),
                _ => {}
            }
            bytes
        })
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_earlier_changes(changes in vec(encoded(), 1..40)) {
            let mut parser = ChangeParser::default();
            for bytes in &changes {
                let parsed = parser.parse(bytes).map(|it| it.change.clone());
                prop_assert_eq!(parsed, Change::parse(bytes));
            }
        }
    }

    #[test]
    fn a_repeated_shape_is_recognized() {
        let text = Some(field::Value::Text("x".repeat(300)));
        let (nulls, mut other) = (update([None, None, None]), update([None, text, None]));
        let mut changes = vec![nulls.encode_to_vec(); 2];
        changes.push(other.encode_to_vec());
        other.new[1].oid = 1043;
        changes.push(other.encode_to_vec());
        let mut parser = ChangeParser::default();
        let repeats = changes
            .iter()
            .map(|it| parser.parse(it).unwrap().has_same_shape);
        assert_eq!(Vec::from_iter(repeats), [false, false, true, false]);
    }

    #[test]
    fn every_byte_of_a_prefix_is_compared() {
        let bytes = Vec::from_iter(1..=24);
        for length in 0..=bytes.len() {
            assert_eq!(
                after_prefix(&bytes, &bytes[..length]),
                Some(&bytes[length..])
            );
            for changed in 0..length {
                let mut prefix = bytes[..length].to_vec();
                prefix[changed] = 0;
                assert_eq!(after_prefix(&bytes, &prefix), None);
            }
        }
    }
}
