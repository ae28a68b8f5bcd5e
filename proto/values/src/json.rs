//! Writes values as single-line JSON.
//!
//! Booleans, integers, finite floats, documents and arrays use their JSON types. Dates and
//! timestamps are ISO 8601 strings. Any other value is a string in PostgreSQL's text format.
//! Documents are copied, because parsing would lose the exact digits of numbers and duplicate keys.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::{
    buffer::{append, escape_since, hex, since},
    text,
    times::{self, Style},
    types::Types,
    value::Value,
};

/// The size of the pieces in which a long value is written, before it is escaped.
const PIECE_BYTES: usize = 32 << 10;

/// Appends `value` as JSON.
pub fn write(types: &Types, value: Value<'_>, out: &mut String) {
    write_in_pieces(types, value, out, &mut |_| ());
}

/// Like [`write()`], but calls `flush` after each element of an array and each piece of a long string.
/// `flush` may remove text from the buffer, which JSON can make many times larger than the value.
pub fn write_in_pieces(
    types: &Types,
    value: Value<'_>,
    out: &mut String,
    flush: &mut impl FnMut(&mut String),
) {
    if let Value::Text(text) = value {
        write_string_in_pieces(text, out, flush);
    } else if let Value::Bytea(bytes) = value {
        out.push_str("\"\\\\x");
        for piece in bytes.chunks(PIECE_BYTES) {
            hex(piece, out);
            flush(out);
        }
        out.push('"');
    } else if let Value::Array(array) = value {
        out.push('[');
        for (at, item) in Value::items(types, array).enumerate() {
            out.push_str(if at == 0 { "" } else { "," });
            write_in_pieces(types, item, out, flush);
            flush(out);
        }
        out.push(']');
    } else if let Value::Other { oid, bytes } = value {
        let (start, mut text) = (out.len(), String::new());
        let is_long = bytes.len() > PIECE_BYTES;
        if !text::write_other(types, oid, bytes, if is_long { &mut text } else { out }) {
            write_in_pieces(types, Value::Bytea(bytes), out, flush);
        } else if is_long {
            write_string_in_pieces(&text, out, flush);
        } else {
            quote_since(out, start);
        }
    } else {
        let start = out.len();
        write_unquoted(types, value, out);
        if is_string(value) {
            quote_since(out, start);
        }
    }
}

/// Like [`write()`], but a value that is a JSON string has no quotes and no escapes.
pub fn write_unquoted(types: &Types, value: Value<'_>, out: &mut String) {
    match value {
        Value::Null => out.push_str("null"),
        Value::Bool(value) => out.push_str(if value { "true" } else { "false" }),
        Value::Json(text) => write_document(text, out),
        Value::Date(days) => times::date(days, Style::Iso8601, out),
        Value::Timestamp(micros) => times::timestamp(micros, false, Style::Iso8601, out),
        Value::TimestampTz(micros) => times::timestamp(micros, true, Style::Iso8601, out),
        Value::Array(_) => write(types, value, out),
        Value::Int2(_)
        | Value::Int4(_)
        | Value::Int8(_)
        | Value::Oid(_)
        | Value::Float4(_)
        | Value::Float8(_)
        | Value::Numeric(_)
        | Value::Text(_)
        | Value::Bytea(_)
        | Value::Uuid(_)
        | Value::Time(_)
        | Value::Other { .. } => text::write(types, value, out),
    }
}

const fn is_string(value: Value<'_>) -> bool {
    match value {
        // JSON has no numbers for infinity and NaN.
        Value::Float4(number) => !number.is_finite(),
        Value::Float8(number) => !number.is_finite(),
        Value::Null
        | Value::Bool(_)
        | Value::Int2(_)
        | Value::Int4(_)
        | Value::Int8(_)
        | Value::Oid(_)
        | Value::Json(_)
        | Value::Array(_) => false,
        Value::Numeric(_)
        | Value::Text(_)
        | Value::Bytea(_)
        | Value::Uuid(_)
        | Value::Date(_)
        | Value::Time(_)
        | Value::Timestamp(_)
        | Value::TimestampTz(_)
        | Value::Other { .. } => true,
    }
}

/// Appends `text` as a JSON string.
pub fn write_string(text: &str, out: &mut String) {
    out.push('"');
    write_escaped(text, out);
    out.push('"');
}

/// Like [`write_string`], but calls `flush` after each of the text's [`pieces`].
pub fn write_string_in_pieces(text: &str, out: &mut String, flush: &mut impl FnMut(&mut String)) {
    out.push('"');
    for piece in pieces(text) {
        write_escaped(piece, out);
        flush(out);
    }
    out.push('"');
}

/// Splits a text between characters into pieces of at most 32 KiB.
pub fn pieces(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (piece, rest) = text.split_at(text.floor_char_boundary(PIECE_BYTES));
        text = rest;
        (!piece.is_empty()).then_some(piece)
    })
}

fn write_escaped(text: &str, out: &mut String) {
    let mut rest = text;
    let is_plain = !has_escapes(text);
    while !is_plain && let Some(at) = rest.bytes().position(needs_escape) {
        let (before, after) = rest.split_at(at);
        let mut after = after.chars();
        out.push_str(before);
        if let Some(character) = after.next() {
            escape(character, out);
        }
        rest = after.as_str();
    }
    out.push_str(rest);
}

/// Turns the text from `start` on into a JSON string.
fn quote_since(out: &mut String, start: usize) {
    if has_escapes(since(out, start)) {
        escape_since(out, start, escape);
    }
    out.insert(start, '"');
    out.push('"');
}

/// Without an early exit, the compiler can test many bytes at once.
fn has_escapes(text: &str) -> bool {
    text.bytes()
        .fold(false, |found, byte| found | needs_escape(byte))
}

const fn needs_escape(byte: u8) -> bool {
    matches!(byte, ..b' ' | b'"' | b'\\')
}

fn escape(character: char, out: &mut String) {
    match character {
        '"' => out.push_str("\\\""),
        '\\' => out.push_str("\\\\"),
        '\u{8}' => out.push_str("\\b"),
        '\u{c}' => out.push_str("\\f"),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        ..' ' => append!(out, "\\u{:04x}", u32::from(character)),
        _ => out.push(character),
    }
}

/// Appends a document, or its text as a string if JSON parsers are likely to reject it. Many reject
/// deep nesting and numbers outside the floating-point range.
fn write_document(text: &str, out: &mut String) {
    if serde_json::from_str::<Validated>(text).is_err() {
        return write_string(text, out);
    }
    // In valid JSON these characters occur only between tokens, where a space is equivalent.
    for (at, part) in text.split(['\n', '\r', '\t']).enumerate() {
        out.push_str(if at == 0 { "" } else { " " });
        out.push_str(part);
    }
}

/// Parses a document without building it. `serde::de::IgnoredAny` would skip the checks of depth,
/// number range and surrogate pairs.
struct Validated;

impl<'de> Deserialize<'de> for Validated {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for Validated {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self, A::Error> {
        while entries.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::TypeLayout;
    use serde_json::json;

    use super::*;
    use crate::{buffer::written, from_text};

    /// Decodes a value and parses its JSON output.
    fn read(types: &Types, oid: u32, bytes: &[u8]) -> serde_json::Value {
        let mut out = String::new();
        write(types, Value::decode(types, oid, bytes), &mut out);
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
    fn a_composite_whose_bytes_look_like_an_array_is_a_composite() {
        let mut types = Types::default();
        types.add_layouts([TypeLayout {
            oid: 16_400,
            kind: "c".to_owned(),
            send: "record_send".to_owned(),
            made_of: 0,
        }]);
        // One member of type int8 with the value 5.
        let bytes = [1_u32, 20, 8, 0, 5].map(u32::to_be_bytes).concat();
        assert_eq!(read(&types, 16_400, &bytes), json!("(5)"));
    }

    #[test]
    fn bytes_are_shown_as_text_only_for_textual_types() {
        let layout = |oid, kind: &str, made_of| TypeLayout {
            oid,
            kind: kind.to_owned(),
            made_of,
            ..TypeLayout::default()
        };
        let mut types = Types::default();
        types.add_layouts([layout(99_998, "e", 0), layout(99_997, "d", 23)]);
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
        let types = Types::default();
        write(
            &types,
            Value::decode(&types, 17, &vec![0xAB; 32 << 20]),
            &mut out,
        );
        assert_eq!(out.len(), (64 << 20) + 5);
    }

    #[test]
    fn long_values_are_flushed_in_small_pieces() {
        let text = "\u{1}é€😀\"".repeat(100_000);
        let mut numbers: Vec<u8> = [1_i32, 0, 1700, 50, 1].map(i32::to_be_bytes).concat();
        for _ in 0..50 {
            // 1e40000, in 10 bytes.
            numbers.extend([0, 10, 1, 10_000, 0, 0, 1].map(u16::to_be_bytes).concat());
        }
        let mut types = Types::default();
        types.add_layouts([TypeLayout {
            oid: 16_400,
            kind: "c".to_owned(),
            ..TypeLayout::default()
        }]);
        let member = "\u{1}".repeat(200_000);
        let header = [1, 25, 200_000_u32].map(u32::to_be_bytes).concat();
        let number = format!("1{}", "0".repeat(40_000));
        for (oid, bytes, wanted) in [
            (25, text.clone().into_bytes(), json!(text)),
            (
                17,
                vec![0xAB; 500_000],
                json!(format!("\\x{}", "ab".repeat(500_000))),
            ),
            (1231, numbers, json!(vec![number; 50])),
            (
                16_400,
                [&header, member.as_bytes()].concat(),
                json!(format!("({member})")),
            ),
        ] {
            let (mut out, mut all) = (String::new(), String::new());
            let mut flush = |piece: &mut String| {
                assert!(piece.len() < 7 * PIECE_BYTES, "{oid}");
                all.push_str(piece);
                piece.clear();
            };
            let value = Value::decode(&types, oid, &bytes);
            write_in_pieces(&types, value, &mut out, &mut flush);
            flush(&mut out);
            let parsed: serde_json::Value = serde_json::from_str(&all).unwrap();
            assert!(parsed == wanted, "{oid}");
        }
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

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_never_cause_a_panic(oid in 0_u32..4_000, bytes in proptest::collection::vec(0_u8..=255, 0..64)) {
            read(&Types::default(), oid, &bytes);
        }
    }

    #[test]
    fn timestamps_are_formatted_as_iso_8601() {
        for (oid, moment, expected) in [
            (1184, "2026-01-31 08:00:00+00", "2026-01-31T08:00:00Z"),
            (1114, "12024-06-17 08:00:00", "12024-06-17T08:00:00"),
            (1082, "2026-01-31", "2026-01-31"),
            (1082, "0044-03-15 BC", "-0043-03-15"),
            (1184, "0001-12-31 00:00:00+00 BC", "0000-12-31T00:00:00Z"),
            (1114, "-infinity", "-infinity"),
        ] {
            let (types, mut bytes) = (Types::default(), Vec::new());
            from_text::put(oid, moment, &mut bytes).unwrap();
            let value = Value::decode(&types, oid, &bytes);
            assert_eq!(written(|out| write_unquoted(&types, value, out)), expected);
        }
    }

    #[test]
    fn json_documents_keep_their_content() {
        for (document, expected) in [
            (
                "{\"wei\": 123456789012345678901234, \"wei\": 1.10}",
                "{\"wei\": 123456789012345678901234, \"wei\": 1.10}",
            ),
            ("{\n\t\"a\":1}\r\n", "{  \"a\":1}  "),
            ("1e400", "\"1e400\""),
            ("\"\\ud800\"", "\"\\\"\\\\ud800\\\"\""),
        ] {
            let mut out = String::new();
            write(&Types::default(), Value::Json(document), &mut out);
            assert_eq!(out, expected);
        }
    }
}
