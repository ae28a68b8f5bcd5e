//! Reduces Debezium's or pgcapture's records to named pieces of text (*facts*), which the fixtures store.
//!
//! The text is cut out of the records and never serialized again, so comparisons are byte for byte.

use std::collections::{BTreeMap, HashMap};

pub(super) type Facts = BTreeMap<String, String>;

/// A key and a value. A missing key is empty.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) key: String,
    pub(super) value: String,
}

/// Tables whose envelopes are stored in full. The empty name stands for messages.
const DETAILED: [&str; 3] = ["orders", "odd näme-𝄞.$", ""];

const STRUCT_START: &str = r#"{"type":"struct","fields":["#;

#[derive(Debug, Default)]
pub(super) struct Collector {
    pub(super) facts: Facts,
    counts: HashMap<String, usize>,
}

/// Splits `{"schema":…,"payload":…}`, and checks the payload against the form without a schema.
fn split<'a>(whole: &'a str, bare: &str) -> (&'a str, &'a str) {
    if whole.is_empty() {
        assert_eq!(bare, "");
        return ("", "");
    }
    let inner = whole.strip_prefix("{\"schema\":").unwrap();
    let inner = inner.strip_suffix('}').unwrap();
    let (schema, payload) = inner.split_once(",\"payload\":").unwrap();
    assert_eq!(masked(payload), masked(bare));
    (schema, payload)
}

/// Replaces times and positions with `_`, and shortens long repetitions.
fn masked(payload: &str) -> String {
    let mut text = payload.to_owned();
    for name in ["ts_ms", "ts_us", "ts_ns", "txId", "lsn", "sequence"] {
        let label = format!("\"{name}\":");
        let mut parts = text.split(&label);
        let mut result = parts.next().unwrap().to_owned();
        for part in parts {
            let end = match name {
                "sequence" => part.find("]\"").unwrap() + 2,
                _ => part.find([',', '}']).unwrap(),
            };
            result += &format!("{label}_{}", &part[end..]);
        }
        text = result;
    }
    let uuid = "\"d41d8cd9-8f00-b204-e980-0998ecf8427e\",";
    for unit in ["x", "eHh4", "1,", "1.0,", uuid] {
        text = text.replace(&unit.repeat(100), "…");
    }
    text
}

impl Collector {
    /// Adds one event, in the forms with and without the schema part.
    pub(super) fn add(&mut self, whole: &Record, bare: &Record) {
        let (key_schema, key) = split(&whole.key, &bare.key);
        let (schema, payload) = split(&whole.value, &bare.value);
        let parsed: serde_json::Value = serde_json::from_str(payload).unwrap();
        let table = parsed["source"]["table"].as_str().unwrap();
        let name = self.next_name(table);
        if !key.is_empty() {
            self.constant(format!("{table}/key schema"), key_schema);
            self.facts.insert(format!("{name} key"), key.to_owned());
        }
        let payload = masked(payload);
        if DETAILED.contains(&table) {
            self.constant(format!("{table}/schema"), schema);
            self.facts.insert(name, payload);
        } else {
            let (fields, _) = schema.split_once(",\"field\":\"before\"}").unwrap();
            let fields = fields.strip_prefix(&STRUCT_START.repeat(2)).unwrap();
            let (fields, _) = fields.rsplit_once("],\"optional\":true").unwrap();
            self.constant(format!("{table}/fields"), &format!("[{fields}]"));
            let (rows, _) = payload.split_once(",\"source\":").unwrap();
            let op = parsed["op"].as_str().unwrap();
            self.facts.insert(name, format!("{op} {}", &rows[1..]));
        }
    }

    pub(super) fn add_rejection(&mut self, table: &str, reason: &str) {
        let name = self.next_name(table);
        self.facts.insert(name, format!("rejected: {reason}"));
    }

    fn next_name(&mut self, table: &str) -> String {
        let count = self.counts.entry(table.to_owned()).or_default();
        *count += 1;
        format!("{table}/{count:02}")
    }

    fn constant(&mut self, name: String, text: &str) {
        let known = self.facts.entry(name).or_insert_with(|| text.to_owned());
        assert_eq!(known, text);
    }
}

/// Parses lines of a name, a tab and a text. Lines that begin with `#` are comments.
pub(super) fn parse(file: &str) -> Facts {
    let lines = file.lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let pairs = lines.map(|line| line.split_once('\t').unwrap());
    pairs
        .map(|(name, text)| (name.to_owned(), text.to_owned()))
        .collect()
}
