//! Measures how much the numbers in a value grow as text, without writing the text.
//!
//! A `numeric` does not store the zeros at its ends. The number `1e100000` has 10 bytes, and its text
//! has 100 kB.

use crate::{
    reader::Reader,
    text::{EMPTY, NO_LOWER, NO_UPPER},
    types::{Types, range_subtype},
    value::Value,
};

/// The zeros of each number that are not counted. With these, its text is at most twice as large as
/// the number is in an array.
const ORDINARY_ZEROS: usize = 24;

/// Returns whether a value of this type can contain a `numeric`.
#[must_use]
pub fn is_possible(oid: u32) -> bool {
    // `numeric`, its range, its multirange, their arrays, and any type that is not built in.
    matches!(oid, 1700 | 3906 | 4532 | 1231 | 3907 | 6151 | 10_000..)
}

/// Returns how many zeros the numbers in `value` have only in their text, beyond 24 per number.
#[must_use]
pub fn of(types: &Types, value: Value<'_>) -> usize {
    if let Value::Numeric(number) = value {
        number.implied_zeros().saturating_sub(ORDINARY_ZEROS)
    } else if let Value::Array(array) = value {
        let items = Value::items(types, array);
        items.map(|item| of(types, item)).sum()
    } else if let Value::Other { oid, bytes } = value {
        let mut total = 0;
        // The text of a malformed value is written up to the error, so its first members count.
        let _complete = members(types, oid, bytes, &mut |oid, bytes| {
            total += of(types, Value::decode(types, oid, bytes));
        });
        total
    } else {
        0
    }
}

/// Visits the members of a composite, or the bounds of a range or multirange.
fn members(types: &Types, oid: u32, bytes: &[u8], visit: &mut dyn FnMut(u32, &[u8])) -> Option<()> {
    let (kind, subtype) = match (oid, types.layout(oid)) {
        (_, Some(layout)) => (&*layout.kind, layout.made_of),
        (3906, None) => ("r", range_subtype(oid)?),
        (4532, None) => ("m", range_subtype(oid)?),
        (_, None) => return Some(()),
    };
    let mut reader = Reader(bytes);
    match kind {
        "c" => (0..reader.u32()?).try_for_each(|_| {
            let oid = reader.u32()?;
            if let Some(member) = reader.length_prefixed()? {
                visit(oid, member);
            }
            Some(())
        }),
        "r" => bounds(subtype, bytes, visit),
        "m" => {
            (0..reader.u32()?).try_for_each(|_| bounds(subtype, reader.length_prefixed()??, visit))
        }
        _ => Some(()),
    }
}

fn bounds(subtype: u32, range: &[u8], visit: &mut dyn FnMut(u32, &[u8])) -> Option<()> {
    let mut reader = Reader(range);
    let [flags] = reader.array()?;
    for missing in [NO_LOWER, NO_UPPER] {
        if flags & (EMPTY | missing) == 0 {
            visit(subtype, reader.length_prefixed()??);
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::TypeLayout;

    use super::*;
    use crate::{buffer::written, text};

    const COMPOSITE: u32 = 20_000;

    /// The number 1 with the given weight and scale.
    fn number(weight: i16, scale: i16) -> Vec<u8> {
        [1, weight, 0, scale, 1].map(i16::to_be_bytes).concat()
    }

    fn words(words: &[u32]) -> Vec<u8> {
        words.iter().flat_map(|it| it.to_be_bytes()).collect()
    }

    fn counted(value: &[u8]) -> Vec<u8> {
        [&words(&[value.len().try_into().unwrap()]), value].concat()
    }

    #[test]
    fn ordinary_numbers_do_not_grow() {
        let (types, not_a_number) = (Types::default(), [0, 0, 0x7f, 0, 0xC0, 0, 0, 0]);
        for bytes in [
            &number(0, 0)[..],
            &number(1, 18),
            &number(-5, 20),
            &not_a_number,
        ] {
            assert_eq!(of(&types, Value::decode(&types, 1700, bytes)), 0);
        }
    }

    #[test]
    fn the_growth_is_nearly_the_length_of_the_text() {
        let mut types = Types::default();
        types.add_layouts([TypeLayout {
            oid: COMPOSITE,
            kind: "c".to_owned(),
            ..TypeLayout::default()
        }]);
        let large = counted(&number(2_500, 0));
        let range = [&[0][..], &large, &large].concat();
        let array = [
            words(&[1, 1, 1700, 3, 1]),
            large.repeat(2),
            words(&[u32::MAX]),
        ]
        .concat();
        let members = [
            words(&[3, 1231]),
            counted(&array),
            words(&[25, u32::MAX, 3906]),
            counted(&range),
        ];
        for (oid, bytes) in [
            (1700, number(2_500, 0)),
            (1700, number(-2_500, 10_000)),
            (1700, number(0, 10_000)),
            (1231, array),
            (3906, [&[NO_LOWER][..], &large].concat()),
            (4532, [words(&[2]), counted(&range).repeat(2)].concat()),
            (COMPOSITE, members.concat()),
        ] {
            let value = Value::decode(&types, oid, &bytes);
            let length = written(|out| text::write(&types, value, out)).len();
            let growth = of(&types, value);
            assert!(is_possible(oid) && length >= 10_000, "{oid}");
            assert!((length * 99 / 100..length).contains(&growth), "{oid}");
        }
    }
}
