//! The parts of an event around its rows: the `source` block, the times, and their schemas.

use pgcapture_engine::{
    lsn::{Lsn, PgTime},
    sink::event::{Body, Event, Operation},
};

use super::jackson::{self, quoted};
use crate::format::output::Output;

/// The release of Debezium whose format this is. Consumers find it in `source.version`.
pub(super) const DEBEZIUM_VERSION: &str = "3.8.0.Final";

/// The schemas of the fields `source` and `transaction`.
macro_rules! source_fields {
    () => {
        concat!(
            r#"{"type":"struct","fields":[{"type":"string","optional":false,"field":"version"},"#,
            r#"{"type":"string","optional":false,"field":"connector"},"#,
            r#"{"type":"string","optional":false,"field":"name"},"#,
            r#"{"type":"int64","optional":false,"field":"ts_ms"},"#,
            r#"{"type":"string","optional":true,"name":"io.debezium.data.Enum","version":1,"#,
            r#""parameters":{"allowed":"true,first,first_in_data_collection,"#,
            r#"last_in_data_collection,last,false,incremental"},"#,
            r#""default":"false","field":"snapshot"},"#,
            r#"{"type":"string","optional":false,"field":"db"},"#,
            r#"{"type":"string","optional":true,"field":"sequence"},"#,
            r#"{"type":"int64","optional":true,"field":"ts_us"},"#,
            r#"{"type":"int64","optional":true,"field":"ts_ns"},"#,
            r#"{"type":"string","optional":false,"field":"schema"},"#,
            r#"{"type":"string","optional":false,"field":"table"},"#,
            r#"{"type":"int64","optional":true,"field":"txId"},"#,
            r#"{"type":"int64","optional":true,"field":"lsn"},"#,
            r#"{"type":"int64","optional":true,"field":"xmin"},"#,
            r#"{"type":"string","optional":true,"field":"origin"},"#,
            r#"{"type":"int64","optional":true,"field":"origin_lsn"}],"optional":false,"#,
            r#""name":"io.debezium.connector.postgresql.Source","version":1,"field":"source"},"#,
            r#"{"type":"struct","fields":[{"type":"string","optional":false,"field":"id"},"#,
            r#"{"type":"int64","optional":false,"field":"total_order"},"#,
            r#"{"type":"int64","optional":false,"field":"data_collection_order"}],"#,
            r#""optional":true,"name":"event.block","version":1,"field":"transaction"}"#,
        )
    };
}

/// The schemas of the fields that follow `after`.
const CHANGE_FIELDS: &str = concat!(
    source_fields!(),
    r#",{"type":"string","optional":false,"field":"op"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_ms"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_us"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_ns"}"#,
);

/// The text before the payload of a message.
pub(super) const MESSAGE_START: &str = concat!(
    r#"{"schema":{"type":"struct","fields":[{"type":"string","optional":false,"field":"op"},"#,
    r#"{"type":"int64","optional":true,"field":"ts_ms"},"#,
    source_fields!(),
    r#",{"type":"struct","fields":[{"type":"string","optional":true,"field":"prefix"},"#,
    r#"{"type":"bytes","optional":true,"field":"content"}],"optional":false,"#,
    r#""name":"io.debezium.connector.postgresql.Message","version":1,"field":"message"}],"#,
    r#""optional":false,"name":"io.debezium.connector.postgresql.MessageValue","version":1},"#,
    r#""payload":"#,
);

/// The text before the payload of a message's key.
pub(super) const MESSAGE_KEY_START: &str = concat!(
    r#"{"schema":{"type":"struct","fields":[{"type":"string","optional":true,"field":"prefix"}],"#,
    r#""optional":false,"name":"io.debezium.connector.postgresql.MessageKey","version":1},"#,
    r#""payload":"#,
);

/// Returns the text before the payload of a change. `fields` are the schemas of the columns.
pub(super) fn change_start(name: &str, fields: &str) -> String {
    let row =
        format!(r#""type":"struct","fields":[{fields}],"optional":true,"name":"{name}.Value""#);
    let fields = format!(r#"{{{row},"field":"before"}},{{{row},"field":"after"}},{CHANGE_FIELDS}"#);
    let end = format!(r#""optional":false,"name":"{name}.Envelope","version":2"#);
    format!(r#"{{"schema":{{"type":"struct","fields":[{fields}],{end}}},"payload":"#)
}

/// Returns the text before the payload of a key.
pub(super) fn key_start(name: &str, fields: &str) -> String {
    let end = format!(r#""optional":false,"name":"{name}.Key""#);
    format!(r#"{{"schema":{{"type":"struct","fields":[{fields}],{end}}},"payload":"#)
}

/// Returns the members `schema` and `table` of the `source` block.
pub(super) fn source_names(schema: &str, table: &str) -> String {
    format!(r#""schema":{},"table":{}"#, quoted(schema), quoted(table))
}

/// The values that the events of one transaction, or of one range of a dump, share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Transaction {
    lsn: Lsn,
    time: PgTime,
    id: Option<u32>,
    is_snapshot: bool,
}

/// Caches the text that consecutive events share.
#[derive(Debug, Default)]
pub(super) struct Envelope {
    /// The constant start of the `source` block.
    connector: String,
    database: String,
    transaction: Option<Transaction>,
    /// The `source` block up to the sequence number, from there to the table's names, and the rest.
    source: [String; 3],
    now: Option<PgTime>,
    /// The times that end a change.
    times: String,
}

impl Envelope {
    pub(super) fn new(prefix: &str, database: &str) -> Self {
        let (version, name) = (DEBEZIUM_VERSION, quoted(prefix));
        Self {
            connector: format!(
                r#","source":{{"version":"{version}","connector":"postgresql","name":{name}"#
            ),
            database: quoted(database),
            ..Self::default()
        }
    }

    /// Call this before writing each event.
    pub(super) fn prepare(&mut self, event: &Event, now: PgTime) {
        if self.now.replace(now) != Some(now) {
            self.times.clear();
            write_millis(now, &mut self.times);
            write_micros_and_nanos(now, &mut self.times);
        }
        let transaction = Transaction {
            lsn: event.version.lsn,
            time: event.commit_time.unwrap_or(now),
            id: event.transaction_id,
            is_snapshot: matches!(&event.body, Body::Row(row) if row.operation == Operation::Read),
        };
        if self.transaction.replace(transaction) != Some(transaction) {
            self.cache_source(transaction);
        }
    }

    fn cache_source(&mut self, transaction: Transaction) {
        self.source.iter_mut().for_each(String::clear);
        let [start, middle, end] = &mut self.source;
        start.push_str(&self.connector);
        write_millis(transaction.time, start);
        start.push_str(match transaction.is_snapshot {
            true => r#","snapshot":"true","db":"#,
            false => r#","snapshot":"false","db":"#,
        });
        start.push_str(&self.database);
        start.push_str(r#","sequence":"[\""#);
        jackson::integer(transaction.lsn.0, start);
        start.push_str(r#"\",\""#);

        middle.push_str(r#"\"]""#);
        write_micros_and_nanos(transaction.time, middle);
        middle.push(',');

        end.push_str(r#","txId":"#);
        match transaction.id {
            Some(id) => jackson::integer(id, end),
            None => end.push_str("null"),
        }
        end.push_str(r#","lsn":"#);
        jackson::integer(transaction.lsn.0, end);
        end.push_str(r#","xmin":null,"origin":null,"origin_lsn":null},"transaction":null"#);
    }

    fn write_source(&self, names: &str, seq: u32, out: &mut String) {
        let [start, middle, end] = &self.source;
        out.push_str(start);
        jackson::integer(seq, out);
        out.push_str(middle);
        out.push_str(names);
        out.push_str(end);
    }

    /// Appends the part of a change's payload that follows `after`.
    pub(super) fn end_change(&self, names: &str, seq: u32, op: char, out: &mut String) {
        self.write_source(names, seq, out);
        out.push_str(r#","op":""#);
        out.push(op);
        out.push('"');
        out.push_str(&self.times);
        out.push('}');
    }

    /// Appends the payload of a message.
    pub(super) fn write_message(&self, prefix: &str, content: &[u8], seq: u32, out: &mut Output) {
        out.push_str(r#"{"op":"m""#);
        if let Some(now) = self.now {
            write_millis(now, out);
        }
        self.write_source(r#""schema":"","table":"""#, seq, out);
        out.push_str(r#","message":{"prefix":"#);
        jackson::string(prefix, out);
        out.push_str(r#","content":"#);
        jackson::bytes(content, out);
        out.push_str("}}");
    }
}

fn write_millis(time: PgTime, out: &mut String) {
    out.push_str(r#","ts_ms":"#);
    jackson::integer(time.unix_micros().div_euclid(1_000), out);
}

fn write_micros_and_nanos(time: PgTime, out: &mut String) {
    out.push_str(r#","ts_us":"#);
    jackson::integer(time.unix_micros(), out);
    out.push_str(r#","ts_ns":"#);
    jackson::integer(time.unix_micros().saturating_mul(1_000), out);
}
