//! Removes secrets and row values from the JSON that goes into a support bundle.
//!
//! Error messages quote rows, filters contain values, and URLs contain credentials. No pattern finds
//! all of these, so a string is kept only if its key is known to hold a name or a setting. A field
//! that is added later is therefore omitted until it is listed here.

use serde_json::Value;

use crate::codes;

pub const OMITTED: &str = "[omitted]";

/// Keys whose strings are names, states, positions, times, versions or local paths.
#[rustfmt::skip]
const KEPT: &[&str] = &[
    "address", "advertise", "answered_by", "applied", "at", "captured_tables", "cluster", "code", "commit",
    "compression", "confirmed_lsn", "created_at", "data_dir", "ddl", "dump", "durable_lsn", "earliest",
    "earliest_time", "ended_at", "exclude", "exclude_tables", "failing_since", "floor", "format", "from",
    "from_lsn", "health", "holding_back", "id", "kind", "last", "last_seen", "last_time", "leader", "level",
    "listen", "metrics", "mode", "name", "node", "on_conflict", "on_gap", "open_dumps", "owner", "peers",
    "plain_listen", "policy", "position", "publication", "reader", "received_lsn", "replica", "replicas",
    "resync", "role", "row_check", "rows_checked_at", "schema_check", "server_end_lsn", "serves", "slot", "source",
    "sources", "state", "step", "stream", "subject", "sweep", "table", "tables", "to_lsn", "truncate",
    "unchanged", "uri", "version",
];

/// Keys whose strings are URLs. Only the scheme and the hosts are kept.
const URLS: &[&str] = &[
    "admin",
    "dead_letter",
    "destination",
    "log",
    "oauth2_issuer",
    "to",
    "url",
];

/// The units of sizes, durations and shares. A number with one of these is a setting.
const UNITS: &[&str] = &[
    "B", "KiB", "MiB", "GiB", "TiB", "us", "ms", "s", "m", "h", "d", "%",
];

/// Replaces every string in `value` that could hold a secret or a row value.
pub fn redact(value: &mut Value) {
    redact_under("", value);
}

fn redact_under(key: &str, value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                redact_under(key, value);
            }
        }
        Value::Array(items) => {
            for item in items {
                redact_under(key, item);
            }
        }
        Value::String(text) if is_kept(key, text) => {}
        Value::String(text) if URLS.contains(&key) => {
            *text = origin(text).unwrap_or_else(|| OMITTED.to_owned());
        }
        Value::String(text) => *text = omitted(text),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn is_kept(key: &str, text: &str) -> bool {
    let unit = text.trim_start_matches(|it: char| it.is_ascii_digit());
    let is_quantity = unit.len() < text.len() && UNITS.contains(&unit);
    text.is_empty() || is_quantity || KEPT.contains(&key) || (key, text) == ("log", "embedded")
}

/// Returns the placeholder for a text, followed by the first error code that the text mentions.
#[must_use]
pub fn omitted(text: &str) -> String {
    let mut words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '-');
    let code = words.find_map(|word| word.starts_with("PGC-").then(|| codes::find(word))?);
    match code {
        Some(code) => format!("{OMITTED} {}", code.code),
        None => OMITTED.to_owned(),
    }
}

/// Returns the scheme and the hosts of a URL, or `None` if they are not certain. A URL parser does
/// not fit here, because PostgreSQL and Kafka allow several hosts.
fn origin(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let (authority, after) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // An unescaped password can contain the characters that end the authority.
    if after.contains('@') {
        return None;
    }
    let hosts = authority.rsplit('@').next()?;
    let is_plain = |text: &str| {
        let mut characters = text.chars();
        characters.all(|it| it.is_ascii_alphanumeric() || "+-_.,:[]".contains(it))
    };
    (is_plain(scheme) && is_plain(hosts)).then(|| format!("{scheme}://{hosts}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_scheme_and_hosts_of_a_url_are_kept() {
        for (url, kept) in [
            (
                "postgres://u:secret@a:1,b:2/db?sslpassword=secret",
                "postgres://a:1,b:2",
            ),
            (
                "https://hooks.example/T1/secret#secret",
                "https://hooks.example",
            ),
            ("https://u:sec@ret@example", "https://example"),
            ("https://secret:1/et@example", OMITTED),
            ("https://example?token=a@secret", OMITTED),
            ("host=a password=secret://secret", OMITTED),
        ] {
            let mut value = json!({"url": url});
            redact(&mut value);
            assert_eq!(value["url"], kept, "{url}");
        }
    }

    #[test]
    fn a_string_under_an_unknown_key_keeps_only_its_error_code() {
        let mut value = json!({
            "name": "shop", "rows": 7, "lease": "4s", "pin": "1234",
            "options": {"filter": "email = 'secret'"},
            "added_later": ["PGC-S19: Key (id)=(secret)", "PGC-secret"],
        });
        redact(&mut value);
        let expected = json!({
            "name": "shop", "rows": 7, "lease": "4s", "pin": OMITTED,
            "options": {"filter": OMITTED},
            "added_later": ["[omitted] PGC-S19", OMITTED],
        });
        assert_eq!(value, expected);
    }
}
