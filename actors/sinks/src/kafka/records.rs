//! Converts events into Kafka records.

use pgcapture_engine::{
    checkpoint::Checkpoint,
    dump::TableName,
    lsn::PgTime,
    sink::{
        event::{Body, Event, Operation, Row},
        settings::Format,
    },
};
use pgcapture_values::json::write_string;
use serde::de::IgnoredAny;

use super::config::Config;
use crate::format::{self, Encoder, Output, Unencodable, json::write_version};

pub(super) const VERSION_HEADER: &str = "pgcapture.version";
const NEW_KEY_HEADER: &str = "__debezium.newkey";
const OLD_KEY_HEADER: &str = "__debezium.oldkey";

/// The prefix in the key of the message that ends a resync.
const RESYNC_PREFIX: &str = "pgcapture.resync";

/// The keys of a TRUNCATE in a compacted topic. Kafka Connect's JSON converter reads them as null.
const NULL_KEY: &str = "null";
const NULL_KEY_WITH_SCHEMA: &str = r#"{"schema":null,"payload":null}"#;

/// An upper bound for the framing of a batch with one record, and for the names of its headers.
const OVERHEAD_BYTES: usize = 160;

/// The most that each buffer keeps between batches.
const RETAINED_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Record<'a> {
    /// `None` selects the partition by the key's hash.
    pub(super) partition: Option<i32>,
    pub(super) key: Option<&'a [u8]>,
    /// `None` in a tombstone.
    pub(super) value: Option<&'a [u8]>,
    pub(super) version: Option<&'a str>,
    /// A header with the other key of a key change.
    pub(super) other_key: Option<(&'static str, &'a str)>,
    /// The number of bytes that were dropped from the fields because they exceed `max_record_bytes`.
    pub(super) dropped: usize,
}

impl Record<'_> {
    /// Returns an upper bound for the uncompressed size.
    pub(super) fn size(&self) -> usize {
        let body = self.key.map_or(0, <[u8]>::len) + self.value.map_or(0, <[u8]>::len);
        let headers = self.version.map_or(0, str::len) + self.other_key.map_or(0, |it| it.1.len());
        OVERHEAD_BYTES + body + headers + self.dropped
    }
}

/// Encodes one event at a time into buffers that it reuses.
pub(super) struct Records {
    encoder: Box<dyn Encoder>,
    null_key: &'static str,
    key: Output,
    other_key: Output,
    value: Output,
    version: String,
}

impl Records {
    pub(super) fn new(config: &Config) -> Self {
        let target = &config.target;
        let has_schema = target.format == Format::Debezium && target.has_debezium_schema;
        Self {
            encoder: format::encoder(target, config.prefix.as_str()),
            null_key: match has_schema {
                true => NULL_KEY_WITH_SCHEMA,
                false => NULL_KEY,
            },
            key: Output::limited(config.record_bytes_max),
            other_key: Output::limited(config.record_bytes_max),
            value: Output::limited(config.record_bytes_max),
            version: String::new(),
        }
    }

    /// Returns an event's record, without the tombstone of a delete or the copies of a TRUNCATE.
    pub(super) fn encode(
        &mut self,
        event: &Event,
        now: PgTime,
        needs_key: bool,
    ) -> Result<Record<'_>, Unencodable> {
        self.key.rewind(0);
        self.other_key.rewind(0);
        self.value.rewind(0);
        self.version.clear();
        write_version(event.version, &mut self.version);
        self.encoder.event(event, now, &mut self.value)?;
        let mut header = None;
        match &event.body {
            Body::Row(row) => header = self.encode_keys(row)?,
            Body::Message { prefix, .. } => self.encoder.message_key(prefix, &mut self.key),
            Body::DumpEnd(_) => self.encoder.message_key(RESYNC_PREFIX, &mut self.key),
            Body::Truncate(_) if needs_key => self.key.push_str(self.null_key),
            Body::Truncate(_) | Body::Schema(_) => {}
        }
        let has_key = !self.key.is_empty();
        Ok(Record {
            // One partition keeps the order of the rows of a table without a key.
            partition: (!has_key).then_some(0),
            key: has_key.then_some(self.key.as_bytes()),
            value: Some(self.value.as_bytes()),
            version: Some(&self.version),
            other_key: header.map(|name| (name, self.other_key.as_str())),
            dropped: self.key.dropped() + self.other_key.dropped() + self.value.dropped(),
        })
    }

    /// Frees the memory that a large event has taken.
    pub(super) fn shrink(&mut self) {
        for buffer in [&mut self.key, &mut self.other_key, &mut self.value] {
            buffer.rewind(0);
            buffer.shrink_to(RETAINED_BYTES_MAX);
        }
    }

    /// Returns the name of the header for `other_key`, if the row is half of a key change.
    fn encode_keys(&mut self, row: &Row) -> Result<Option<&'static str>, Unencodable> {
        self.encoder.key(&row.table, row.cells(), &mut self.key)?;
        if !row.is_key_change || self.key.is_empty() {
            return Ok(None);
        }
        let (header, cells) = match row.operation == Operation::Delete {
            true => (NEW_KEY_HEADER, &row.new),
            false => (OLD_KEY_HEADER, &row.old),
        };
        self.encoder.key(&row.table, cells, &mut self.other_key)?;
        Ok(Some(header))
    }
}

/// Returns the part of a key that identifies a row, which excludes Debezium's schema. The same row
/// gets another schema when the type of a key column changes. Returns `None` for a TRUNCATE's key.
pub(super) fn row_identity(key: &[u8]) -> Option<&[u8]> {
    const PAYLOAD: &str = r#","payload":"#;
    if key == NULL_KEY.as_bytes() || key == NULL_KEY_WITH_SCHEMA.as_bytes() {
        return None;
    }
    let payload = || {
        let rest = key.strip_prefix(br#"{"schema":{"type":"struct""#)?;
        let (_, payload) = str::from_utf8(rest).ok()?.split_once(PAYLOAD)?;
        payload.strip_suffix('}').map(str::as_bytes)
    };
    Some(payload().unwrap_or(key))
}

/// Returns the delete event of the JSON format for a record's key, if that is a JSON object.
pub(super) fn json_delete(table: &TableName, version: Checkpoint, key: &[u8]) -> Option<String> {
    let key = str::from_utf8(row_identity(key)?).ok()?;
    if !key.starts_with('{') || serde_json::from_str::<IgnoredAny>(key).is_err() {
        return None;
    }
    let mut json = r#"{"op":"delete","version":""#.to_owned();
    write_version(version, &mut json);
    json.push_str(r#"","schema":"#);
    write_string(&table.schema, &mut json);
    json.push_str(r#","table":"#);
    write_string(&table.table, &mut json);
    json.extend([r#","key":"#, key, r#","old":"#, key, "}"]);
    Some(json)
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::sink::cells::Cell;

    use super::*;
    use crate::{
        format::json::Json,
        testing::{int8, name, orders, row},
    };

    #[test]
    fn a_delete_from_a_key_equals_the_encoders_delete() {
        let mut event = row(9, &orders(), Operation::Delete, vec![int8(1), Cell::Absent]);
        event.commit_time = None;
        let mut expected = Output::default();
        Json::default().write(&event, &mut expected);
        let delete = |key| json_delete(&name("orders"), event.version, key);
        assert_eq!(delete(br#"{"id":1}"#), Some(expected.into_text()));
        assert_eq!(delete(br#"{"id":1},"op":"#), None);
    }

    #[test]
    fn a_keys_schema_is_not_part_of_the_rows_identity() {
        let key = br#"{"schema":{"type":"struct","fields":[]},"payload":{"id":1}}"#;
        assert_eq!(row_identity(key), Some(&br#"{"id":1}"#[..]));
        let columns = br#"{"schema":"a","payload":1}"#;
        assert_eq!(row_identity(columns), Some(&columns[..]));
    }
}
