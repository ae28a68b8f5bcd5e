//! Writes JSON scalars with the same bytes as Jackson, the JSON library of Kafka Connect.

use std::fmt::{self, LowerExp, Write as _};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pgcapture_values::json;

use crate::format::output::Output;

pub(super) fn append(arguments: fmt::Arguments<'_>, out: &mut String) {
    out.write_fmt(arguments)
        .expect("writing to a String cannot fail");
}

pub(super) fn integer(number: impl itoa::Integer, out: &mut String) {
    out.push_str(itoa::Buffer::new().format(number));
}

pub(super) fn bytes(bytes: &[u8], out: &mut String) {
    out.push('"');
    STANDARD.encode_string(bytes, out);
    out.push('"');
}

pub(super) fn string(text: &str, out: &mut Output) {
    out.push('"');
    string_content(text, out);
    out.push('"');
}

/// Appends a string without its quotes.
pub(super) fn string_content(text: &str, out: &mut Output) {
    for piece in json::pieces(text) {
        escaped(piece, out);
        out.flush();
    }
}

/// Jackson's escapes have upper-case digits, and a character beyond U+FFFF becomes an escaped
/// surrogate pair.
fn escaped(text: &str, out: &mut String) {
    let needs_escape = |byte: u8| matches!(byte, ..b' ' | b'"' | b'\\' | 0xF0..);
    let mut rest = text;
    // Without an early exit, the compiler can test many bytes at once.
    let has_escapes = text
        .bytes()
        .fold(false, |found, byte| found | needs_escape(byte));
    while has_escapes && let Some(at) = rest.bytes().position(needs_escape) {
        let (plain, special) = rest.split_at(at);
        out.push_str(plain);
        let mut characters = special.chars();
        if let Some(character) = characters.next() {
            escape(character, out);
        }
        rest = characters.as_str();
    }
    out.push_str(rest);
}

pub(super) fn quoted(text: &str) -> String {
    let mut out = Output::default();
    string(text, &mut out);
    out.into_text()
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
        _ => {
            for unit in character.encode_utf16(&mut [0; 2]) {
                append(format_args!("\\u{unit:04X}"), out);
            }
        }
    }
}

/// Appends a float as `Double.toString` and `Float.toString` do since Java 19.
pub(super) fn float<F: Copy + Into<f64> + LowerExp + fmt::Debug>(number: F, out: &mut String) {
    let wide: f64 = number.into();
    if wide.is_nan() {
        out.push_str("\"NaN\"");
    } else if wide == f64::INFINITY {
        out.push_str("\"Infinity\"");
    } else if wide == f64::NEG_INFINITY {
        out.push_str("\"-Infinity\"");
    } else if wide == 0.0 || (1e-3..1e7).contains(&wide.abs()) {
        // In this range `Debug` has no exponent and at least one decimal.
        append(format_args!("{number:?}"), out);
    } else {
        let start = out.len();
        append(format_args!("{number:e}"), out);
        if !out.get(start..).is_some_and(|text| text.contains('.')) {
            // Java writes the closest two digits, such as 4.9E-324 for 5e-324.
            out.truncate(start);
            append(format_args!("{number:.1e}"), out);
        }
        if let Some(text) = out.get_mut(start..) {
            text.make_ascii_uppercase();
        }
    }
}
