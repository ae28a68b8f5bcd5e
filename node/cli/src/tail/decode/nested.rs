//! Formats values nested in other values, using PostgreSQL's quoting rules.

use super::{DisplayValue, builtin::Bytes};

/// Formats an `hstore` such as `"k"=>"v", "none"=>NULL`.
pub(super) fn hstore(bytes: &[u8]) -> Option<String> {
    let mut bytes = Bytes(bytes);
    let quote = |text: &[u8]| {
        let text = std::str::from_utf8(text).ok()?;
        Some(format!(
            "\"{}\"",
            text.replace('\\', "\\\\").replace('"', "\\\"")
        ))
    };
    let mut pairs = Vec::new();
    for _ in 0..bytes.u32()? {
        let key = quote(bytes.length_prefixed()??)?;
        let value = match bytes.length_prefixed()? {
            Some(value) => quote(value)?,
            None => "NULL".to_owned(),
        };
        pairs.push(format!("{key}=>{value}"));
    }
    bytes.0.is_empty().then(|| pairs.join(", "))
}

/// Returns the unquoted text of a nested value.
pub(super) fn inner(value: &DisplayValue) -> String {
    match value {
        DisplayValue::Null => String::new(),
        DisplayValue::Bool(value) => if *value { "t" } else { "f" }.to_owned(),
        DisplayValue::Number(text)
        | DisplayValue::Document(text)
        | DisplayValue::Text(text)
        | DisplayValue::Timestamp(text) => text.clone(),
        DisplayValue::Bytes(digits) => format!("\\x{digits}"),
        DisplayValue::List(items) => array(items),
    }
}

/// Formats an array such as `{1,NULL,"a b"}`.
fn array(items: &[DisplayValue]) -> String {
    let items = items.iter().map(|item| match item {
        DisplayValue::Null => "NULL".to_owned(),
        DisplayValue::List(items) => array(items),
        DisplayValue::Bool(_)
        | DisplayValue::Number(_)
        | DisplayValue::Document(_)
        | DisplayValue::Text(_)
        | DisplayValue::Bytes(_)
        | DisplayValue::Timestamp(_) => {
            let text = inner(item);
            let is_special = |c: char| "\"\\{},".contains(c) || is_blank(c);
            let is_word = text.eq_ignore_ascii_case("null");
            if !text.is_empty() && !is_word && !text.contains(is_special) {
                return text;
            }
            format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
        }
    });
    format!("{{{}}}", items.collect::<Vec<_>>().join(","))
}

/// Formats an `int2vector` or `oidvector` such as `1 2 3`.
pub(super) fn vector(items: &[DisplayValue]) -> String {
    items.iter().map(inner).collect::<Vec<_>>().join(" ")
}

/// Matches the characters that PostgreSQL treats as whitespace in every locale.
const fn is_blank(character: char) -> bool {
    matches!(character, ' ' | '\t'..='\r')
}

/// Quotes `text` if necessary, doubling any quotes and backslashes in it.
pub(super) fn quoted(text: &str, is_special: impl Fn(char) -> bool) -> String {
    let is_special = |c: char| is_special(c) || is_blank(c);
    if !text.is_empty() && !text.contains(is_special) {
        return text.to_owned();
    }
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\"\""))
}
