//! Prepares a manifest's text for error messages, which quote lines.
//!
//! A file may contain a secret by mistake, also under a misspelled key. A value is therefore quoted
//! only if its key is known to be harmless.

use pgcapture_config::config::SourceText;
use pgcapture_engine::manifest::object::{Kind, key};

use super::keys;

const MASK: &str = " ***";

/// Returns the text with every possible secret masked. Byte offsets stay the same.
pub(super) fn masked(name: &str, text: &str) -> SourceText {
    let lines: Vec<_> = text.split('\n').map(masked_line).collect();
    SourceText {
        name: name.to_owned(),
        text: lines.join("\n"),
    }
}

fn masked_line(line: &str) -> String {
    let code = line.split('#').next().unwrap_or_default();
    let may_have_url = |text: &str| text.contains([':', '@', '{', '=']);
    let is_in_key = |byte: u8| matches!(byte, b'a'..=b'z' | b'_' | b'-' | b'.');
    let shown = match code.split_once('=') {
        None if code.trim_start().starts_with('[') && !may_have_url(code) => code.to_owned(),
        None if code.trim().is_empty() => String::new(),
        Some((name, value)) if is_harmless(name.trim()) && !may_have_url(value) => code.to_owned(),
        Some((name, _)) if name.trim().bytes().all(is_in_key) => {
            format!("{name}={MASK}")
        }
        _ => MASK.to_owned(),
    };
    // Cut to the original length. Any excess is part of the ASCII mask, so the cut cannot split a character.
    let shown = shown.get(..line.len()).unwrap_or(&shown);
    format!("{shown}{}", " ".repeat(line.len() - shown.len()))
}

fn is_harmless(name: &str) -> bool {
    let mut known = Kind::ALL.into_iter().flat_map(keys::names);
    ![key::URL, key::PASSWORD, key::TO, key::LOG].contains(&name) && known.any(|it| it == name)
}
