//! Compares the estimates with the texts that are really written.

use pgcapture_proto::admin::v1::TypeLayout;
use proptest::prelude::*;

use super::*;
use crate::buffer::written;

const COMPOSITE: u32 = 20_000;
const RANGE: u32 = 20_001;
const MULTIRANGE: u32 = 20_002;
const HSTORE: u32 = 20_003;
const ARRAY: u32 = 20_004;
const UNKNOWN: u32 = 20_005;

/// A type and a binary value.
type Typed = (u32, Vec<u8>);

fn types() -> Types {
    let layout = |oid, kind: &str, send: &str| TypeLayout {
        oid,
        kind: kind.to_owned(),
        send: send.to_owned(),
        made_of: 25,
    };
    let mut types = Types::default();
    types.add_layouts([
        layout(COMPOSITE, "c", ""),
        layout(RANGE, "r", ""),
        layout(MULTIRANGE, "m", ""),
        layout(HSTORE, "b", "hstore_send"),
        layout(UNKNOWN, "b", "vector_send"),
    ]);
    types
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|it| it.to_be_bytes()).collect()
}

fn count(length: usize) -> u32 {
    length.try_into().unwrap()
}

fn counted(value: &[u8]) -> Vec<u8> {
    [&words(&[count(value.len())]), value].concat()
}

/// The number 1 with the given weight and scale.
fn number(weight: i16, scale: i16) -> Typed {
    (
        1700,
        [1, weight, 0, scale, 1].map(i16::to_be_bytes).concat(),
    )
}

fn bits(bytes: usize) -> Typed {
    (
        1562,
        [words(&[count(8 * bytes)]), vec![0xa5; bytes]].concat(),
    )
}

fn polygon(points: usize, coordinate: f64) -> Typed {
    let coordinates = coordinate.to_be_bytes().repeat(2 * points);
    (604, [words(&[count(points)]), coordinates].concat())
}

fn composite(members: &[Typed]) -> Typed {
    let mut bytes = words(&[count(members.len() + 1), 25, u32::MAX]);
    for (oid, member) in members {
        bytes.extend([words(&[*oid]), counted(member)].concat());
    }
    (COMPOSITE, bytes)
}

/// An array of one NULL and `length` copies of `element`.
fn array((oid, element): &Typed, length: usize, first: u32) -> Typed {
    let header = words(&[1, 1, *oid, count(length + 1), first, u32::MAX]);
    (ARRAY, [header, counted(element).repeat(length)].concat())
}

fn range(bound: &[u8]) -> Vec<u8> {
    [vec![0], counted(bound).repeat(2)].concat()
}

fn multirange(bound: &[u8]) -> Vec<u8> {
    [words(&[2]), counted(&range(bound)).repeat(2)].concat()
}

fn nested(depth: usize) -> Typed {
    (0..depth).fold((25, b"\"".to_vec()), |inner, _| composite(&[inner]))
}

fn growth((oid, bytes): &Typed) -> usize {
    of(&types(), *oid, bytes)
}

fn text_of((oid, bytes): &Typed) -> String {
    let types = types();
    written(|out| text::write(&types, Value::decode(&types, *oid, bytes), out))
}

#[test]
fn ordinary_values_do_not_grow() {
    let text = (25, b"a \"b\" ".repeat(1_000));
    for value in [
        number(0, 0),
        number(1, 18),
        number(-5, 20),
        (1700, vec![0, 0, 0x7f, 0, 0xC0, 0, 0, 0]),
        bits(8),
        array(&number(1, 2), 1_000, 1),
        composite(&[text.clone(), number(0, 2), (17, vec![7; 20])]),
        (UNKNOWN, vec![b'"'; 10_000]),
        text,
    ] {
        assert_eq!(growth(&value), 0, "{}", text_of(&value));
    }
}

#[test]
fn the_estimate_is_close_to_the_length_of_a_long_text() {
    let large = number(2_500, 0);
    for value in [
        number(-2_500, 10_000),
        number(0, 10_000),
        array(&large, 2, 1),
        (3906, range(&large.1)),
        (4532, multirange(&large.1)),
        composite(&[array(&large, 2, 0), (3906, range(&large.1))]),
        bits(10_000),
        array(&bits(32), 1_000, 1),
        polygon(1_000, -f64::MIN_POSITIVE),
        nested(16),
        large,
    ] {
        let length = text_of(&value).len();
        let estimate = growth(&value) + 2 * value.1.len() + ORDINARY_BYTES;
        assert!(growth(&value) > 9_000, "{}", value.0);
        let close = length..length * 101 / 100;
        assert!(close.contains(&estimate), "{}: {estimate}", value.0);
    }
}

#[test]
fn the_estimate_of_a_deeply_nested_value_saturates() {
    assert!(growth(&nested(30)) > 1 << 30);
    for depth in [70, 5_000] {
        assert!(growth(&nested(depth)) > usize::MAX / 2);
    }
}

fn scalar() -> impl Strategy<Value = Typed> {
    let text = || "[a\"\\\\ ,(']{0,80}|null|[a1.]{1,5}".prop_map(String::into_bytes);
    let pairs = |text: Vec<u8>| [words(&[3]), counted(&text).repeat(6)].concat();
    let lexemes = |text: Vec<u8>| [words(&[1]), text, vec![0, 0, 40], vec![0xff; 80]].concat();
    let oids = [23, 701, 1184, 1186, 790, 17, 604, COMPOSITE, RANGE, UNKNOWN];
    let lengths = prop_oneof![Just(4), Just(8), Just(16), 0..100_usize];
    let bytes = lengths.prop_flat_map(|length| prop::collection::vec(any::<u8>(), length));
    prop_oneof![
        text().prop_map(|text| (25, text)),
        text().prop_map(|text| (RANGE, range(&text))),
        text().prop_map(|text| (MULTIRANGE, multirange(&text))),
        text().prop_map(move |text| (HSTORE, pairs(text))),
        text().prop_map(move |text| (3614, lexemes(text))),
        (-50..50_i16, 0..300_i16).prop_map(|(weight, scale)| number(weight, scale)),
        (0..100_usize).prop_map(bits),
        (0..9_usize, any::<f64>()).prop_map(|(points, at)| polygon(points, at)),
        (prop::sample::select(oids.to_vec()), bytes),
    ]
}

fn any_value() -> impl Strategy<Value = Typed> {
    scalar().prop_recursive(5, 30, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(|members| composite(&members)),
            (inner, 0..4_usize, 0..2_u32).prop_map(|(it, length, first)| array(&it, length, first)),
        ]
    })
}

proptest! {
    #[test]
    fn no_text_exceeds_its_estimate(value in any_value()) {
        let (types, text) = (types(), text_of(&value));
        let size = Measure::new(&types).value(Value::decode(&types, value.0, &value.1), 0);
        prop_assert!(text.len() <= size.bytes, "{text}");
        prop_assert!(count_escapes(text.as_bytes()) <= size.escapes, "{text}");
    }
}

#[test]
fn an_hstore_whose_bytes_look_like_an_array_is_not_one() {
    let word = i32::to_be_bytes;
    let bytes = [
        word(2),
        word(4),
        *b"name",
        word(0),
        word(4),
        *b"type",
        word(-1),
    ]
    .concat();
    let (types, mut out) = (types(), String::new());
    crate::text::write(
        &types,
        crate::Value::decode(&types, HSTORE, &bytes),
        &mut out,
    );
    assert_eq!(out, r#""name"=>"", "type"=>NULL"#);
}
