//! Decodes PostgreSQL binary values for display in `tail`.
//!
//! Values use PostgreSQL's text output format, or a native JSON type where one exists. A value of
//! an unknown type is shown as `\x…`, because bytes that look like text may not be text. Decoding
//! never fails: a malformed value is also shown in hexadecimal.

mod builtin;
mod nested;
mod times;

use pgcapture_proto::pgcapture::{Field, field};

use self::builtin::Bytes;
use super::{display_value::DisplayValue, types::Types};

/// Maximum number of array dimensions in PostgreSQL.
const DIMENSIONS_MAX: usize = 6;

/// Decodes the value of a column.
pub(super) fn value(types: &Types, field: &Field) -> DisplayValue {
    match &field.value {
        None => DisplayValue::Null,
        Some(field::Value::Text(text)) => DisplayValue::Text(text.clone()),
        Some(field::Value::Binary(bytes)) => binary(types, field.oid, bytes),
    }
}

fn binary(types: &Types, oid: u32, bytes: &[u8]) -> DisplayValue {
    let base = types.base(oid);
    built_in(types, base, bytes)
        .or_else(|| user_defined(types, base, bytes))
        .unwrap_or_else(|| DisplayValue::Bytes(hex(bytes)))
}

/// Decodes a value of a user-defined or extension type.
fn user_defined(types: &Types, oid: u32, bytes: &[u8]) -> Option<DisplayValue> {
    let layout = types.layout(oid)?;
    let text = match (&*layout.kind, &*layout.send) {
        ("c", _) => composite(types, bytes)?,
        ("r", _) => range(types, layout.made_of, bytes)?,
        ("m", _) => multirange(types, layout.made_of, bytes)?,
        (_, "array_send") => return array(types, bytes),
        (_, "hstore_send") => nested::hstore(bytes)?,
        (_, "ltree_send" | "lquery_send" | "ltxtq_send") => text(bytes.strip_prefix(&[1])?)?,
        ("e", _) | (_, "textsend" | "varcharsend" | "bpcharsend" | "citextsend") => text(bytes)?,
        _ => return None,
    };
    Some(DisplayValue::Text(text))
}

fn built_in(types: &Types, oid: u32, bytes: &[u8]) -> Option<DisplayValue> {
    Some(match oid {
        16 => DisplayValue::Bool(*bytes.first()? != 0),
        17 => DisplayValue::Bytes(hex(bytes)),
        21 => DisplayValue::number(i16::from_be_bytes(bytes.try_into().ok()?)),
        23 => DisplayValue::number(i32::from_be_bytes(bytes.try_into().ok()?)),
        20 => DisplayValue::number(i64::from_be_bytes(bytes.try_into().ok()?)),
        26 => DisplayValue::number(u32::from_be_bytes(bytes.try_into().ok()?)),
        700 => {
            let number = f32::from_be_bytes(bytes.try_into().ok()?);
            DisplayValue::float(number.is_finite(), builtin::single(number))
        }
        701 => {
            let number = f64::from_be_bytes(bytes.try_into().ok()?);
            DisplayValue::float(number.is_finite(), builtin::double(number))
        }
        18 => DisplayValue::Text(builtin::character(bytes)?),
        19 | 25 | 142 | 1042 | 1043 | 1790 => DisplayValue::Text(text(bytes)?),
        114 => DisplayValue::Document(text(bytes)?),
        3802 => DisplayValue::Document(text(bytes.strip_prefix(&[1])?)?),
        1082 => DisplayValue::Timestamp(times::date(i32::from_be_bytes(bytes.try_into().ok()?))),
        1083 => DisplayValue::Text(times::time(i64::from_be_bytes(bytes.try_into().ok()?))?),
        1114 | 1184 => {
            let micros = i64::from_be_bytes(bytes.try_into().ok()?);
            DisplayValue::Timestamp(times::timestamp(micros, oid == 1184))
        }
        1700 => DisplayValue::Text(builtin::numeric(bytes)?),
        2950 => DisplayValue::Text(builtin::uuid(bytes)?),
        24 | 2202..=2206 | 3734 | 3769 | 4089 | 4096 | 4191 => {
            let object = u32::from_be_bytes(bytes.try_into().ok()?);
            let name = types.name(oid, object);
            DisplayValue::Text(name.map_or_else(|| object.to_string(), str::to_owned))
        }
        22 | 30 => {
            let DisplayValue::List(items) = array(types, bytes)? else {
                return None;
            };
            DisplayValue::Text(nested::vector(&items))
        }
        3904 | 3906 | 3908 | 3910 | 3912 | 3926 => {
            DisplayValue::Text(range(types, range_subtype(oid)?, bytes)?)
        }
        4451 | 4532..=4536 => DisplayValue::Text(multirange(types, range_subtype(oid)?, bytes)?),
        _ => match builtin::text(oid, bytes) {
            Some(text) => DisplayValue::Text(text),
            None => return array(types, bytes),
        },
    })
}

/// Returns the subtype OID of a built-in range or multirange type.
const fn range_subtype(range: u32) -> Option<u32> {
    Some(match range {
        3904 | 4451 => 23,
        3906 | 4532 => 1700,
        3908 | 4533 => 1114,
        3910 | 4534 => 1184,
        3912 | 4535 => 1082,
        3926 | 4536 => 20,
        _ => return None,
    })
}

fn text(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Hex-encodes `bytes`. Must be fast, because values can be tens of megabytes.
fn hex(bytes: &[u8]) -> String {
    let digit = |four: u8| HEX_DIGITS.get(usize::from(four)).copied().unwrap_or(b'?');
    let mut digits = Vec::with_capacity(bytes.len() * 2);
    for byte in bytes {
        digits.extend_from_slice(&[digit(byte >> 4), digit(byte & 15)]);
    }
    String::from_utf8(digits).unwrap_or_default()
}

/// Decodes an array: `ndim, flags, element OID`, the length and lower bound of each dimension, then
/// the elements.
fn array(types: &Types, bytes: &[u8]) -> Option<DisplayValue> {
    let mut rest = bytes;
    let dimensions = usize::try_from(take_i32(&mut rest)?).ok()?;
    let _flags = take_i32(&mut rest)?;
    let oid = take_i32(&mut rest)?.cast_unsigned();
    if dimensions > DIMENSIONS_MAX {
        return None;
    }
    let mut lengths = Vec::with_capacity(dimensions);
    for _ in 0..dimensions {
        lengths.push(usize::try_from(take_i32(&mut rest)?).ok()?);
        let _lower_bound = take_i32(&mut rest)?;
    }
    if lengths.is_empty() {
        return rest.is_empty().then(|| DisplayValue::List(Vec::new()));
    }
    let value = array_level(types, &mut rest, oid, &lengths)?;
    rest.is_empty().then_some(value)
}

fn array_level(
    types: &Types,
    rest: &mut &[u8],
    oid: u32,
    lengths: &[usize],
) -> Option<DisplayValue> {
    let (length, inner) = lengths.split_first()?;
    // Each element takes at least four bytes, so a length above the remaining size is corrupt.
    if *length > rest.len() {
        return None;
    }
    let mut items = Vec::with_capacity(*length);
    for _ in 0..*length {
        if !inner.is_empty() {
            items.push(array_level(types, rest, oid, inner)?);
            continue;
        }
        match usize::try_from(take_i32(rest)?) {
            Err(_) => items.push(DisplayValue::Null),
            Ok(length) => {
                let (element, after) = rest.split_at_checked(length)?;
                *rest = after;
                items.push(binary(types, oid, element));
            }
        }
    }
    Some(DisplayValue::List(items))
}

fn take_i32(rest: &mut &[u8]) -> Option<i32> {
    let (head, after) = rest.split_first_chunk::<4>()?;
    *rest = after;
    Some(i32::from_be_bytes(*head))
}

/// Flag bits in the first byte of a range.
const EMPTY: u8 = 0x01;
const LOWER_INCLUDED: u8 = 0x02;
const UPPER_INCLUDED: u8 = 0x04;
const NO_LOWER: u8 = 0x08;
const NO_UPPER: u8 = 0x10;

/// Formats a composite such as `(7,"a b",)`. A NULL member is empty.
fn composite(types: &Types, bytes: &[u8]) -> Option<String> {
    let mut bytes = Bytes(bytes);
    let mut members = Vec::new();
    for _ in 0..bytes.u32()? {
        let oid = bytes.u32()?;
        let member = bytes.length_prefixed()?;
        members.push(member.map_or_else(String::new, |member| {
            nested::quoted(&text_inside(types, oid, member), |c| "\"\\(),".contains(c))
        }));
    }
    bytes
        .0
        .is_empty()
        .then(|| format!("({})", members.join(",")))
}

/// Formats a range such as `[1,5)` whose subtype is `oid`.
fn range(types: &Types, oid: u32, bytes: &[u8]) -> Option<String> {
    let mut bytes = Bytes(bytes);
    let [flags] = bytes.array()?;
    let has = |flag| flags & flag != 0;
    if has(EMPTY) {
        return Some("empty".to_owned());
    }
    let mut bound = |is_missing: bool| {
        if is_missing {
            return Some(String::new());
        }
        let bound = text_inside(types, oid, bytes.length_prefixed()??);
        Some(nested::quoted(&bound, |c| "\"\\()[],".contains(c)))
    };
    let (lower, upper) = (bound(has(NO_LOWER))?, bound(has(NO_UPPER))?);
    let open = if has(LOWER_INCLUDED) { '[' } else { '(' };
    let close = if has(UPPER_INCLUDED) { ']' } else { ')' };
    Some(format!("{open}{lower},{upper}{close}"))
}

/// Formats a multirange such as `{[1,3),[7,9)}`.
fn multirange(types: &Types, oid: u32, bytes: &[u8]) -> Option<String> {
    let mut bytes = Bytes(bytes);
    let ranges = (0..bytes.u32()?).map(|_| range(types, oid, bytes.length_prefixed()??));
    let ranges = ranges.collect::<Option<Vec<_>>>()?;
    Some(format!("{{{}}}", ranges.join(",")))
}

/// Formats a value that is nested in another value.
fn text_inside(types: &Types, oid: u32, bytes: &[u8]) -> String {
    nested::inner(&binary(types, oid, bytes))
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::TypeLayout;
    use serde_json::{Value, json};

    use super::*;

    /// Decodes a value and parses its JSON output.
    fn read(types: &Types, oid: u32, bytes: &[u8]) -> Value {
        let mut out = String::new();
        binary(types, oid, bytes).write(&mut out);
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{out}: {error}"))
    }

    #[test]
    fn common_types_are_readable() {
        for (oid, bytes, wanted) in [
            (16, vec![1], json!(true)),
            (17, vec![0xDE, 0xAD], json!("\\xdead")),
            (18, vec![0x80], json!("\\200")),
            (21, vec![0xFF, 0xFE], json!(-2)),
            (23, vec![0, 0, 1, 0], json!(256)),
            (20, vec![0, 0, 0, 0, 0, 0, 0, 7], json!(7)),
            (700, 0.1_f32.to_be_bytes().to_vec(), json!(0.1)),
            (701, f64::NAN.to_be_bytes().to_vec(), json!("NaN")),
            (25, b"caf\xc3\xa9".to_vec(), json!("café")),
            (114, b"{\"b\":1,\"a\":2}".to_vec(), json!({"b": 1, "a": 2})),
            (3802, b"\x01[1]".to_vec(), json!([1])),
            (114, b"1e400".to_vec(), json!("1e400")),
            (1082, 0_i32.to_be_bytes().to_vec(), json!("2000-01-01")),
            (1082, i32::MAX.to_be_bytes().to_vec(), json!("infinity")),
            (
                1083,
                86_400_000_000_i64.to_be_bytes().to_vec(),
                json!("24:00:00"),
            ),
            (
                1114,
                1_500_000_i64.to_be_bytes().to_vec(),
                json!("2000-01-01T00:00:01.5"),
            ),
            (
                1184,
                0_i64.to_be_bytes().to_vec(),
                json!("2000-01-01T00:00:00Z"),
            ),
            (
                2950,
                (0..16).collect(),
                json!("00010203-0405-0607-0809-0a0b0c0d0e0f"),
            ),
        ] {
            assert_eq!(read(&Types::default(), oid, &bytes), wanted, "{oid}");
        }
    }

    #[test]
    fn letters_are_shown_where_the_type_has_letters() {
        let layout = |oid, kind: &str, made_of| TypeLayout {
            oid,
            kind: kind.to_owned(),
            made_of,
            ..TypeLayout::default()
        };
        let types = Types::of([layout(99_998, "e", 0), layout(99_997, "d", 23)]);
        for (oid, wanted) in [
            (99_998, json!("code")),
            (99_997, json!(1_668_244_581)),
            (99_999, json!("\\x636f6465")),
        ] {
            assert_eq!(read(&types, oid, b"code"), wanted);
        }
    }

    #[test]
    fn tens_of_megabytes_are_written_whole() {
        let mut out = String::new();
        binary(&Types::default(), 17, &vec![0xAB; 32 << 20]).write(&mut out);
        assert_eq!(out.len(), (64 << 20) + 5);
    }

    #[test]
    fn arrays_nest_and_hold_nulls() {
        let mut bytes = Vec::new();
        for word in [1_i32, 1, 23, 2, 1, 4, 5, -1] {
            bytes.extend(word.to_be_bytes());
        }
        assert_eq!(read(&Types::default(), 1007, &bytes), json!([5, null]));
        let mut bytes = Vec::new();
        for word in [2_i32, 0, 23, 1, 1, 2, 1, 4, 5, 4, 6] {
            bytes.extend(word.to_be_bytes());
        }
        assert_eq!(read(&Types::default(), 1007, &bytes), json!([[5, 6]]));
        let empty: Vec<u8> = [0_i32, 0, 25]
            .iter()
            .flat_map(|w| w.to_be_bytes())
            .collect();
        assert_eq!(read(&Types::default(), 1009, &empty), json!([]));
    }

    fn counted(value: &[u8]) -> Vec<u8> {
        [&u32::try_from(value.len()).unwrap().to_be_bytes(), value].concat()
    }

    #[test]
    fn what_is_made_of_others_reads_as_in_psql() {
        let types = Types::default();
        let one = counted(&[0, 0, 0, 1]);
        let pair = [
            &[0, 0, 0, 3, 0, 0, 0, 23][..],
            &one,
            &[0, 0, 0, 25],
            &counted(b"a \"b"),
            &[0, 0, 0, 25, 0xff, 0xff, 0xff, 0xff],
        ];
        let shown = composite(&types, &pair.concat());
        assert_eq!(shown.as_deref(), Some("(1,\"a \"\"b\",)"));
        let from_one = [&[LOWER_INCLUDED | NO_UPPER][..], &one].concat();
        assert_eq!(range(&types, 23, &from_one).as_deref(), Some("[1,)"));
        let both = [&[0, 0, 0, 1][..], &counted(&from_one)].concat();
        assert_eq!(multirange(&types, 23, &both).as_deref(), Some("{[1,)}"));
        let pairs = [&[0, 0, 0, 1][..], &counted(b"k"), &[0xff; 4]].concat();
        assert_eq!(nested::hstore(&pairs).as_deref(), Some("\"k\"=>NULL"));
    }

    proptest::proptest! {
        #[test]
        fn no_bytes_make_it_panic(oid in 0_u32..4_000, bytes in proptest::collection::vec(0_u8..=255, 0..64)) {
            read(&Types::default(), oid, &bytes);
        }
    }
}
