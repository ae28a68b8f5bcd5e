//! PostgreSQL's quoting rules for values that are nested in other values.

use crate::{
    buffer::{escape_since, since},
    reader::Reader,
};

/// Formats an `hstore` such as `"k"=>"v", "none"=>NULL`.
pub(crate) fn hstore(bytes: &[u8], out: &mut String) -> Option<()> {
    let mut bytes = Reader(bytes);
    let quoted = |text: &[u8], out: &mut String| {
        let start = out.len();
        out.push_str(str::from_utf8(text).ok()?);
        quote(out, start, '\\');
        Some(())
    };
    for at in 0..bytes.u32()? {
        out.push_str(if at == 0 { "" } else { ", " });
        quoted(bytes.length_prefixed()??, out)?;
        out.push_str("=>");
        match bytes.length_prefixed()? {
            Some(value) => quoted(value, out)?,
            None => out.push_str("NULL"),
        }
    }
    bytes.end()
}

/// Quotes the array element that begins at `start`, if necessary.
pub(crate) fn quote_element(out: &mut String, start: usize, delimiter: char) {
    let text = since(out, start);
    if needs_quotes(text, "\"\\{}") || text.contains(delimiter) || text.eq_ignore_ascii_case("null")
    {
        quote(out, start, '\\');
    }
}

/// Quotes the composite member or range bound that begins at `start`, if necessary.
pub(crate) fn quote_member(out: &mut String, start: usize, special: &str) {
    if needs_quotes(since(out, start), special) {
        quote(out, start, '"');
    }
}

fn needs_quotes(text: &str, special: &str) -> bool {
    // PostgreSQL treats these characters as whitespace in every locale.
    text.is_empty() || text.contains(|c| matches!(c, ' ' | '\t'..='\r') || special.contains(c))
}

/// Quotes the text from `start` on. Doubles each backslash and puts `escape` before each quote.
fn quote(out: &mut String, start: usize, escape: char) {
    escape_since(out, start, |character, out| {
        match character {
            '\\' => out.push('\\'),
            '"' => out.push(escape),
            _ => {}
        }
        out.push(character);
    });
    out.insert(start, '"');
    out.push('"');
}
