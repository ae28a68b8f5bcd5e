//! Decoded column values and their JSON output.
//!
//! The serializer is custom because parsing a JSON document would lose the exact digits of numbers
//! and any duplicate keys. The output is a single line of JSON with terminal control characters
//! escaped.

use std::fmt::Display;

use crate::show::plain::plain;

/// A decoded value in PostgreSQL's text format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DisplayValue {
    Null,
    Bool(bool),
    Number(String),
    /// A JSON document, exactly as stored.
    Document(String),
    Text(String),
    /// Hex digits, which never need escaping.
    Bytes(String),
    /// A date or timestamp such as `2026-01-31 08:00:00+00`. Written as ISO 8601 unless it is
    /// nested in the text of another value.
    Timestamp(String),
    List(Vec<Self>),
}

impl DisplayValue {
    pub(super) fn number(number: impl Display) -> Self {
        Self::Number(number.to_string())
    }

    /// Infinity and NaN become strings, because JSON has no numbers for them.
    pub(super) const fn float(is_finite: bool, text: String) -> Self {
        if is_finite {
            Self::Number(text)
        } else {
            Self::Text(text)
        }
    }

    /// Appends the value as JSON.
    pub(super) fn write(&self, out: &mut String) {
        match self {
            Self::Null => out.push_str("null"),
            Self::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
            Self::Number(number) => out.push_str(number),
            Self::Document(text) if is_readable(text) => {
                // In valid JSON these characters occur only between tokens, where a space is
                // equivalent.
                let line = text.replace(['\n', '\r', '\t'], " ");
                out.push_str(&plain(&line));
            }
            Self::Document(text) | Self::Text(text) => write_text(text, out),
            Self::Bytes(digits) => {
                out.push_str("\"\\\\x");
                out.push_str(digits);
                out.push('"');
            }
            Self::Timestamp(text) => write_text(&iso(text), out),
            Self::List(items) => {
                out.push('[');
                for (at, item) in items.iter().enumerate() {
                    out.push_str(if at == 0 { "" } else { "," });
                    item.write(out);
                }
                out.push(']');
            }
        }
    }

    /// Returns the value with no quotes around strings.
    pub(super) fn bare(&self) -> String {
        match self {
            Self::Text(text) => plain(text).into_owned(),
            Self::Bytes(digits) => format!("\\x{digits}"),
            Self::Timestamp(text) => iso(text),
            Self::Null | Self::Bool(_) | Self::Number(_) | Self::Document(_) | Self::List(_) => {
                let mut out = String::new();
                self.write(&mut out);
                out
            }
        }
    }
}

/// Appends `text` as a JSON string.
pub(super) fn write_text(text: &str, out: &mut String) {
    let quoted = serde_json::Value::from(text).to_string();
    out.push_str(&plain(&quoted));
}

/// Returns whether JSON parsers are likely to accept the document. Many reject deep nesting and
/// numbers outside the floating-point range.
fn is_readable(text: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(text).is_ok()
}

/// Converts to ISO 8601, such as `2026-01-31T08:00:00Z`. 1 BC is year 0000 and 2 BC is year -0001.
/// Infinity is left unchanged.
fn iso(text: &str) -> String {
    let (moment, is_before) = match text.strip_suffix(" BC") {
        Some(moment) => (moment, true),
        None => (text, false),
    };
    let (day, time) = match moment.split_once(' ') {
        Some((day, time)) => (day, Some(time)),
        None => (moment, None),
    };
    let mut iso = match day.split_once('-') {
        Some((year, rest)) if is_before => match year.parse::<u32>() {
            Ok(0 | 1) | Err(_) => format!("0000-{rest}"),
            Ok(year) => format!("-{:04}-{rest}", year - 1),
        },
        _ => day.to_owned(),
    };
    if let Some(time) = time {
        iso.push('T');
        iso.push_str(time.strip_suffix("+00").unwrap_or(time));
        if time.ends_with("+00") {
            iso.push('Z');
        }
    }
    iso
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_those_of_iso_8601() {
        for (moment, shown) in [
            ("2026-01-31 08:00:00+00", "2026-01-31T08:00:00Z"),
            ("12024-06-17 08:00:00", "12024-06-17T08:00:00"),
            ("2026-01-31", "2026-01-31"),
            ("0044-03-15 BC", "-0043-03-15"),
            ("0001-12-31 00:00:00+00 BC", "0000-12-31T00:00:00Z"),
            ("-infinity", "-infinity"),
        ] {
            assert_eq!(DisplayValue::Timestamp(moment.to_owned()).bare(), shown);
        }
    }

    #[test]
    fn documents_keep_what_they_have() {
        for (document, shown) in [
            (
                "{\"wei\": 123456789012345678901234, \"wei\": 1.10}",
                "{\"wei\": 123456789012345678901234, \"wei\": 1.10}",
            ),
            ("{\n\t\"a\":1}\r\n", "{  \"a\":1}  "),
            ("\"\u{202e}\u{9b}\"", "\"\\u202e\\u009b\""),
            ("1e400", "\"1e400\""),
            ("\"\\ud800\"", "\"\\\"\\\\ud800\\\"\""),
        ] {
            let mut out = String::new();
            DisplayValue::Document(document.to_owned()).write(&mut out);
            assert_eq!(out, shown);
        }
    }
}
