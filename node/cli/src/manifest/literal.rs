//! Formats keys and values as TOML, for exports and plans.

use pgcapture_engine::manifest::{
    object::{Kind, Value},
    query::redact,
};

use crate::show::plain::plain;

/// Returns the value for display. A sink's URL is shown without its query string, which may contain a secret.
pub(super) fn printable(kind: Kind, key: &str, value: &Value) -> Value {
    match value {
        Value::Text(text) if kind == Kind::Sink => Value::Text(redact(key, text)),
        Value::Text(_) | Value::List(_) | Value::Flag(_) | Value::Number(_) => value.clone(),
    }
}

pub(super) fn value(value: &Value) -> String {
    match value {
        Value::Text(text) => string(text),
        Value::List(items) => {
            let items: Vec<_> = items.iter().map(|item| string(item)).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Flag(flag) => flag.to_string(),
        Value::Number(number) => number.to_string(),
    }
}

/// Quotes one segment of a dotted key, if necessary.
pub(super) fn key(name: &str) -> String {
    let is_bare = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    match !name.is_empty() && name.bytes().all(is_bare) {
        true => name.to_owned(),
        false => string(name),
    }
}

/// Quotes `text` as a TOML string. Terminal control characters are escaped, so the result can be printed unchanged.
fn string(text: &str) -> String {
    if text.contains('"') && !text.contains('\'') && plain(text) == text {
        return format!("'{text}'");
    }
    // JSON string escapes, including those that `plain` adds, are also valid in TOML.
    plain(&serde_json::Value::from(text).to_string()).into_owned()
}
