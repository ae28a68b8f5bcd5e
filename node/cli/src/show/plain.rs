//! Escapes terminal control characters in command output.
//!
//! Names, values and statements come from databases, so they may be written by someone other than
//! the user. On a terminal, some characters move the cursor, clear the screen or reverse the text
//! direction, and a newline splits one line into two. All command output passes through this
//! module.

use std::borrow::Cow;

/// Escapes every terminal control character in JSON string syntax, including newlines and tabs.
pub fn plain(text: &str) -> Cow<'_, str> {
    escape(text, |_| false)
}

/// Like `plain`, but keeps newlines and tabs. For multi-line text.
pub(crate) fn plain_lines(text: &str) -> Cow<'_, str> {
    escape(text, |character| matches!(character, '\n' | '\t'))
}

fn escape(text: &str, is_kept: impl Fn(char) -> bool) -> Cow<'_, str> {
    let acts = |character: char| is_terminal_control(character) && !is_kept(character);
    // Fast path: values of tens of megabytes are usually printable ASCII.
    let is_harmless = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if is_harmless || !text.contains(acts) {
        return Cow::Borrowed(text);
    }
    let mut plain = String::with_capacity(text.len() + text.len() / 8);
    for character in text.chars() {
        match character {
            _ if !acts(character) => plain.push(character),
            '\n' => plain.push_str("\\n"),
            '\r' => plain.push_str("\\r"),
            '\t' => plain.push_str("\\t"),
            // Every escaped code point fits in four hex digits.
            _ => plain.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    Cow::Owned(plain)
}

/// Matches C0 and C1 control characters, Unicode line separators and bidirectional controls.
const fn is_terminal_control(character: char) -> bool {
    matches!(
        character,
        '\0'..='\u{1f}'
            | '\u{7f}'..='\u{9f}'
            | '\u{61c}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}'
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_control_characters_are_escaped() {
        for (text, expected) in [
            ("straße \"日本\" \\n", "straße \"日本\" \\n"),
            ("\u{1b}[2J", "\\u001b[2J"),
            ("a\nb\r\tc", "a\\nb\\r\\tc"),
            ("\u{9b}31m\u{7f}", "\\u009b31m\\u007f"),
            ("\u{202e}gpj.exe\u{2028}", "\\u202egpj.exe\\u2028"),
        ] {
            assert_eq!(plain(text), expected);
        }
        assert_eq!(plain_lines("a\tb\n\u{1b}"), "a\tb\n\\u001b");
    }

    #[test]
    fn escaping_preserves_the_json_value() {
        let value = serde_json::json!({"\u{202e}k": "\u{9b}31m\u{1b}\n"});
        let text = serde_json::to_string_pretty(&value).unwrap();
        let plain = plain_lines(&text);
        assert!(!plain.contains(['\u{9b}', '\u{202e}']));
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&plain).unwrap(),
            value
        );
    }
}
