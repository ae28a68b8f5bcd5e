//! Tests that text is converted in every type that contains it, and that nothing else changes.

use super::*;

const TEXT: u32 = 25;
const INT4: u32 = 23;
const TEXTS: u32 = 1009;
const PAIR: u32 = 50_000;
const LABEL: u32 = 50_001;
const TSVECTOR: u32 = 3614;
const TSQUERY: u32 = 3615;
const HSTORE: u32 = 50_002;
const JSONB: u32 = 3802;
const TEXT_RANGE: u32 = 50_003;
const TEXT_RANGES: u32 = 50_004;
const ACLITEM: u32 = 1033;

fn shapes() -> Shapes {
    [
        (TEXT, Shape::of("b", "textsend", 0)),
        (INT4, Shape::of("b", "int4send", 0)),
        (ACLITEM, Shape::of("b", "", 0)),
        (TEXTS, Shape::of("b", "array_send", 0)),
        (PAIR, Shape::of("c", "record_send", 0)),
        (LABEL, Shape::of("d", "textsend", TEXT)),
        (TSVECTOR, Shape::of("b", "tsvectorsend", 0)),
        (TSQUERY, Shape::of("b", "tsquerysend", 0)),
        (HSTORE, Shape::of("b", "hstore_send", 0)),
        (JSONB, Shape::of("b", "jsonb_send", 0)),
        (TEXT_RANGE, Shape::of("r", "range_send", TEXT)),
        (TEXT_RANGES, Shape::of("m", "multirange_send", TEXT)),
    ]
    .into_iter()
    .collect()
}

fn counted(value: &[u8]) -> Vec<u8> {
    [&u32::try_from(value.len()).unwrap().to_be_bytes(), value].concat()
}

fn relation(types: &[u32]) -> Vec<u8> {
    let count = u16::try_from(types.len()).unwrap().to_be_bytes();
    let mut message = [b"R\0\0\0\x07s\0Stra\xdfe\0d", &count[..]].concat();
    for oid in types {
        message.extend([b"\0Gr\xf6\xdfe\0", &oid.to_be_bytes()[..], &[0xff; 4]].concat());
    }
    message
}

fn insert(values: &[(u8, &[u8])]) -> Vec<u8> {
    let count = u16::try_from(values.len()).unwrap().to_be_bytes();
    let mut message = [b"I\0\0\0\x07N", &count[..]].concat();
    for (kind, value) in values {
        message.push(*kind);
        message.extend(counted(value));
    }
    message
}

fn transcoder() -> Transcoder {
    Transcoder::new(Charset::of("WIN1252"), shapes())
}

/// Returns the binary format of each type with the text `e` embedded in it.
fn forms(e: &[u8]) -> Vec<(u32, Vec<u8>)> {
    let text = counted(e);
    let null = [0xff; 4];
    let zero = [0; 4];
    let one = [0, 0, 0, 1];
    let range = [&[2][..], &text, &text].concat();
    let words = [&one[..], e, &[0, 0, 1, 0, 7]].concat();
    let query = [&[0, 0, 0, 3, 2, 4, 0, 1, 1, 0, 0][..], e, &[0, 2, 1]].concat();
    let oid = u32::to_be_bytes;
    vec![
        (TEXT, e.to_vec()),
        (LABEL, e.to_vec()),
        (JSONB, [&[1][..], e].concat()),
        (
            TEXTS,
            [&one[..], &one, &oid(TEXT), &one, &one, &text, &null, &text].concat(),
        ),
        (
            PAIR,
            [
                &one[..],
                &oid(INT4),
                &counted(&[0xe9; 4]),
                &oid(TEXT),
                &text,
            ]
            .concat(),
        ),
        (TEXT_RANGE, range.clone()),
        (TEXT_RANGES, [&one[..], &counted(&range)].concat()),
        (HSTORE, [&one[..], &text, &null, &text, &text].concat()),
        (TSVECTOR, words),
        (TSQUERY, query),
        (TSQUERY, zero.to_vec()),
    ]
}

#[test]
fn text_is_transcoded_in_every_type_that_contains_it() {
    let (stored, sent) = (forms(b"\xe9"), forms("é".as_bytes()));
    for ((oid, stored), (_, sent)) in stored.iter().zip(&sent) {
        let mut transcoder = transcoder();
        transcoder
            .message(&relation(&[INT4, *oid, ACLITEM]))
            .unwrap();
        let number: (u8, &[u8]) = (b'b', &[0, 0, 0, 0xe9]);
        let message = insert(&[number, (b'b', stored), (b't', b"\x80")]);
        let expected = insert(&[number, (b'b', sent), (b't', "€".as_bytes())]);
        assert_eq!(
            transcoder.message(&message).unwrap(),
            expected,
            "type {oid}"
        );
    }
}

#[test]
fn common_types_received_as_text_are_converted_to_binary() {
    let mut transcoder = transcoder();
    let types = [INT4, LABEL, JSONB, TEXTS, INT4];
    transcoder.message(&relation(&types)).unwrap();
    let texts: [&[u8]; 5] = [b"7", b"\xe9", b"{}", b"{\xe9}", b"x"];
    let message = insert(&texts.map(|text| (b't', text)));
    let expected = insert(&[
        (b'b', &[0, 0, 0, 7]),
        (b'b', "é".as_bytes()),
        (b'b', b"\x01{}"),
        (b't', "{é}".as_bytes()),
        (b't', b"x"),
    ]);
    assert_eq!(transcoder.message(&message).unwrap(), expected);
}

#[test]
fn corrupt_values_and_messages_are_passed_through() {
    for (oid, value) in forms(b"\xe9") {
        for end in 0..value.len() {
            let mut transcoder = transcoder();
            transcoder.message(&relation(&[oid])).unwrap();
            let cut = insert(&[(b'b', &value[..end])]);
            let translated = transcoder.message(&cut).unwrap().to_vec();
            assert!(translated.len() >= cut.len(), "type {oid} cut at {end}");
            let message = insert(&[(b'b', &value)]);
            let half = &message[..message.len() - end - 1];
            assert_eq!(transcoder.message(half).unwrap(), half);
        }
    }
}

#[test]
fn names_are_transcoded_and_an_unknown_type_is_requested() {
    let mut transcoder = transcoder();
    let relation_of_text = relation(&[TEXT]);
    let described = transcoder.message(&relation_of_text).unwrap();
    let parsed = crate::decode::pgoutput::Message::parse(described).unwrap();
    let crate::decode::pgoutput::Message::Relation(parsed) = parsed else {
        panic!("{parsed:?}");
    };
    assert_eq!(parsed.table, "Straße");
    assert_eq!(parsed.columns().next().unwrap().name, "Größe");
    let unknown = relation(&[TEXT, 99_999]);
    assert_eq!(transcoder.message(&unknown), Err(UnknownType(99_999)));
    let message = b"M\x01\0\0\0\0\0\0\0\x09\xe9\0\0\0\0\x01\xe9";
    let expected = "M\x01\0\0\0\0\0\0\0\x09é\0\0\0\0\x01".as_bytes();
    let found = transcoder.message(message).unwrap();
    assert_eq!(found, [expected, &[0xe9]].concat(), "the content is bytes");
}
