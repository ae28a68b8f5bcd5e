//! Reads an identifier of a statement that PostgreSQL has accepted.

use super::ddl::{Kind, Token};

/// PostgreSQL truncates longer names.
const NAME_BYTES_MAX: usize = 63;

/// Removes an identifier from the start of `rest`, which has no whitespace tokens. Returns the name
/// as the catalog stores it.
pub(crate) fn identifier(rest: &mut &[Token<'_>]) -> Option<String> {
    let mut name = match *rest {
        [prefix, sign, after @ ..] if prefix.text.eq_ignore_ascii_case("u") && sign.text == "&" => {
            *rest = after;
            let escaped = quoted(rest)?;
            unescape(&escaped, escape_character(rest)?)?
        }
        [word, after @ ..] if word.kind == Kind::Word => {
            *rest = after;
            word.text.to_ascii_lowercase() + &escaped_bytes(rest)
        }
        [sign, ..] if sign.text == "\\" => escaped_bytes(rest),
        _ => quoted(rest)?,
    };
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    Some(name)
}

/// Consumes and returns the rest of an unquoted name, starting at its first non-UTF-8 byte, which is
/// escaped as in `\xE9`.
fn escaped_bytes(rest: &mut &[Token<'_>]) -> String {
    let mut name = String::new();
    while let [sign, word, after @ ..] = *rest
        && sign.text == "\\"
        && let Some((byte, letters)) = word.text.split_at_checked("xE9".len())
    {
        name.extend([sign.text, byte, &letters.to_ascii_lowercase()]);
        *rest = after;
    }
    name
}

fn quoted(rest: &mut &[Token<'_>]) -> Option<String> {
    let mut last = rest.split_off_first()?;
    let mut parts = vec![unquoted(last)?];
    // A doubled quote ends one token and starts the next. With whitespace between them, the tokens are two names.
    while let [next, after @ ..] = *rest
        && last.text.as_bytes().as_ptr_range().end == next.text.as_ptr()
        && let Some(part) = unquoted(next)
    {
        parts.push(part);
        (last, *rest) = (next, after);
    }
    Some(parts.join("\""))
}

fn unquoted<'a>(token: &Token<'a>) -> Option<&'a str> {
    token.text.strip_prefix('"')?.strip_suffix('"')
}

/// Removes an optional `UESCAPE '!'`.
fn escape_character(rest: &mut &[Token<'_>]) -> Option<char> {
    match *rest {
        [word, literal, after @ ..] if word.text.eq_ignore_ascii_case("uescape") => {
            *rest = after;
            literal.text.strip_suffix('\'')?.chars().next_back()
        }
        _ => Some('\\'),
    }
}

/// Decodes `\XXXX` and `\+XXXXXX`. Two escapes can form a UTF-16 surrogate pair.
fn unescape(mut text: &str, escape: char) -> Option<String> {
    let mut units = Vec::new();
    while let Some((plain, after)) = text.split_once(escape) {
        units.extend(plain.encode_utf16());
        let code;
        (code, text) = match (after.strip_prefix(escape), after.strip_prefix('+')) {
            (Some(after), _) => (u32::from(escape), after),
            (None, Some(after)) => hexadecimal(after, 6)?,
            (None, None) => hexadecimal(after, 4)?,
        };
        match u16::try_from(code) {
            Ok(unit) => units.push(unit),
            Err(_) => units.extend_from_slice(char::from_u32(code)?.encode_utf16(&mut [0; 2])),
        }
    }
    units.extend(text.encode_utf16());
    String::from_utf16(&units).ok()
}

fn hexadecimal(text: &str, length: usize) -> Option<(u32, &str)> {
    let (digits, rest) = text.split_at_checked(length)?;
    Some((u32::from_str_radix(digits, 16).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::ddl::Tokens;

    #[test]
    fn a_name_is_read_as_the_catalog_stores_it() {
        for (text, expected) in [
            ("U", "u"),
            (r"Caf\xE9S\xE9", r"caf\xE9s\xE9"),
            (r"\xC9Te", r"\xC9te"),
            (r#""A""\0061""#, r#"A"\0061"#),
            (r#"U&"d\0061t\+000061""\\""#, "data\"\\"),
            (r#"u&"!D83D!DE00!+01F600\" UESCAPE '!'"#, "😀😀\\"),
            (&"ü".repeat(40), &"ü".repeat(31)),
        ] {
            let tokens: Vec<_> = Tokens(text).filter(|it| it.kind != Kind::Space).collect();
            let mut rest = tokens.as_slice();
            assert_eq!(identifier(&mut rest).as_deref(), Some(expected));
            assert!(rest.is_empty(), "{text}");
        }
    }
}
