//! The events of Debezium's PostgreSQL connector with its default settings, as Kafka Connect's
//! `JsonConverter` writes them. `docs/sink-formats.md` lists the intended differences.
//!
//! Kafka chooses a partition from the bytes of the key. Every byte of a key must therefore match
//! Debezium's, including the schema part.

mod decimal;
mod defaults;
mod envelope;
mod jackson;
mod kind;
mod layout;
mod problem;
mod temporal;
#[cfg(test)]
mod tests;
mod value;

use std::sync::Arc;

use pgcapture_engine::{
    dump::TableName,
    lsn::PgTime,
    sink::{
        cells::Cells,
        event::{Body, Event, Operation, Row},
        table::Table,
    },
};

use self::{
    envelope::Envelope,
    layout::{Layouts, Part},
    value::Values,
};
use super::{
    encoder::{Encoder, Unencodable},
    json::write_version,
    output::Output,
};
use crate::sink::Target;

/// The prefix of the message that ends a table's resync.
const RESYNC_PREFIX: &str = "pgcapture.resync";

pub(super) struct Debezium {
    has_schema: bool,
    layouts: Layouts,
    envelope: Envelope,
    values: Values,
}

impl Debezium {
    pub(super) fn new(target: &Target, prefix: &str) -> Self {
        Self {
            has_schema: target.has_debezium_schema,
            layouts: Layouts::new(prefix, target.has_debezium_schema),
            envelope: Envelope::new(prefix, &target.names.database),
            values: Values::default(),
        }
    }

    fn row(&mut self, row: &Row, seq: u32, out: &mut Output) -> Result<(), Unencodable> {
        let none = &Cells::default();
        let (op, before, after) = match row.operation {
            Operation::Insert => ('c', none, &row.new),
            Operation::Read => ('r', none, &row.new),
            Operation::Update => ('u', &row.old, &row.new),
            Operation::Delete => ('d', &row.old, none),
        };
        let layout = self.layouts.get(&row.table);
        out.push_str(layout.value_start(before, after));
        out.push_str("{\"before\":");
        layout.write_row(&mut self.values, before, Part::Before, out)?;
        out.push_str(",\"after\":");
        layout.write_row(&mut self.values, after, Part::After, out)?;
        self.envelope.end_change(&layout.source_names, seq, op, out);
        Ok(())
    }

    fn truncate(&self, table: &TableName, seq: u32, out: &mut String) {
        self.layouts.write_truncate_start(table, out);
        out.push_str("{\"before\":null,\"after\":null");
        let names = envelope::source_names(&table.schema, &table.table);
        self.envelope.end_change(&names, seq, 't', out);
    }

    fn message(&self, prefix: &str, content: &[u8], seq: u32, out: &mut Output) {
        if self.has_schema {
            out.push_str(envelope::MESSAGE_START);
        }
        self.envelope.write_message(prefix, content, seq, out);
    }

    /// Closes the object that holds the schema and the payload.
    fn end(&self, out: &mut String) {
        if self.has_schema {
            out.push('}');
        }
    }
}

fn resync_content(table: &TableName, event: &Event) -> String {
    let names = envelope::source_names(&table.schema, &table.table);
    let mut content = format!("{{{names},\"version\":\"");
    write_version(event.version, &mut content);
    content + "\"}"
}

impl Encoder for Debezium {
    fn event(&mut self, event: &Event, now: PgTime, out: &mut Output) -> Result<(), Unencodable> {
        self.envelope.prepare(event, now);
        let seq = event.version.seq;
        match &event.body {
            Body::Schema(_) => return Ok(()),
            Body::Row(row) => self.row(row, seq, out)?,
            Body::Truncate(table) => self.truncate(table, seq, out),
            Body::Message { prefix, content } => self.message(prefix, content, seq, out),
            Body::DumpEnd(table) => {
                let content = resync_content(table, event);
                self.message(RESYNC_PREFIX, content.as_bytes(), seq, out);
            }
        }
        self.end(out);
        Ok(())
    }

    fn key(
        &mut self,
        table: &Arc<Table>,
        cells: &Cells,
        out: &mut Output,
    ) -> Result<(), Unencodable> {
        if !table.key.is_empty() {
            let layout = self.layouts.get(table);
            layout.write_key(&mut self.values, cells, out)?;
            self.end(out);
        }
        Ok(())
    }

    fn message_key(&mut self, prefix: &str, out: &mut Output) {
        if self.has_schema {
            out.push_str(envelope::MESSAGE_KEY_START);
        }
        out.push_str("{\"prefix\":");
        jackson::string(prefix, out);
        out.push('}');
        self.end(out);
    }
}
