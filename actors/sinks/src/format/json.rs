//! pgcapture's own JSON events. Values are written as by `pgcapture tail`.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    lsn::PgTime,
    sink::{
        cells::{Cell, Cells},
        event::{Body, Event, Operation, Row},
        table::Table,
    },
};
use pgcapture_values::{
    Types, Value,
    json::{self, write_string},
};

use super::{
    encoder::{Encoder, Unencodable},
    output::Output,
};

#[derive(Debug, Default)]
pub(crate) struct Json {
    /// The last commit time and its JSON, which all rows of a transaction share.
    time: (Option<PgTime>, String),
}

/// Appends a version as 24 hexadecimal digits, which sort like the versions.
pub(crate) fn write_version(version: Checkpoint, out: &mut String) {
    let number = u128::from(version.lsn.0) << 32 | u128::from(version.seq);
    let digits: [u8; 24] = std::array::from_fn(|at| {
        let four = (number >> (92 - 4 * at)) as u8 & 0xF;
        four + if four < 10 { b'0' } else { b'a' - 10 }
    });
    out.push_str(str::from_utf8(&digits).unwrap_or_default());
}

/// Returns the value of `op` for an event.
pub(crate) const fn operation_name(body: &Body) -> &'static str {
    match body {
        Body::Row(row) => match row.operation {
            Operation::Insert => "insert",
            Operation::Update => "update",
            Operation::Delete => "delete",
            Operation::Read => "read",
        },
        Body::Message { .. } => "message",
        Body::Truncate(_) => "truncate",
        Body::Schema(_) => "schema",
        Body::DumpEnd(_) => "resync",
    }
}

/// Appends an object with these columns, without those whose value is absent.
fn write_object(table: &Table, cells: &Cells, at: impl Iterator<Item = usize>, out: &mut Output) {
    let mut separator = "";
    out.push('{');
    for (column, cell) in at.filter_map(|at| table.columns.get(at).zip(cells.get(at))) {
        if let Some(value) = table.value(column, cell) {
            out.push_str(separator);
            write_string(&column.name, out);
            out.push(':');
            out.push_value(&table.types, value);
            separator = ",";
        }
    }
    out.push('}');
}

fn write_row(row: &Row, out: &mut Output) {
    let table = &*row.table;
    if !table.key.is_empty() {
        out.push_str(",\"key\":");
        write_object(table, row.cells(), table.key.iter().copied(), out);
    }
    if !row.old.is_empty() {
        out.push_str(",\"old\":");
        write_object(table, &row.old, 0..row.old.len(), out);
    }
    if row.operation == Operation::Delete {
        return;
    }
    out.push_str(",\"new\":");
    write_object(table, &row.new, 0..row.new.len(), out);
    if row.new.has_absent() {
        let mut separator = ",\"unchanged\":[";
        for (column, _) in table
            .columns
            .iter()
            .zip(row.new.iter())
            .filter(|it| it.1 == Cell::Absent)
        {
            out.push_str(separator);
            write_string(&column.name, out);
            separator = ",";
        }
        out.push(']');
    }
}

impl Json {
    /// Appends an event. Unlike other formats, this one can represent every value.
    pub(crate) fn write(&mut self, event: &Event, out: &mut Output) {
        if matches!(event.body, Body::Schema(_)) {
            return;
        }
        out.push_str("{\"op\":\"");
        out.push_str(operation_name(&event.body));
        out.push_str("\",\"version\":\"");
        write_version(event.version, out);
        out.push('"');
        if let Some(time) = event.commit_time {
            if self.time.0.replace(time) != Some(time) {
                self.time.1.clear();
                json::write(
                    &Types::default(),
                    Value::TimestampTz(time.0),
                    &mut self.time.1,
                );
            }
            out.push_str(",\"commit_time\":");
            out.push_str(&self.time.1);
        }
        if let Some(name) = event.table() {
            out.push_str(",\"schema\":");
            write_string(&name.schema, out);
            out.push_str(",\"table\":");
            write_string(&name.table, out);
        }
        match &event.body {
            Body::Row(row) => write_row(row, out),
            Body::Message { prefix, content } => {
                out.push_str(",\"prefix\":");
                out.push_quoted(prefix);
                out.push_str(",\"content\":\"");
                STANDARD.encode_string(content, out);
                out.push('"');
            }
            Body::Truncate(_) | Body::Schema(_) | Body::DumpEnd(_) => {}
        }
        out.push('}');
    }
}

impl Encoder for Json {
    fn event(&mut self, event: &Event, _: PgTime, out: &mut Output) -> Result<(), Unencodable> {
        self.write(event, out);
        Ok(())
    }

    fn key(
        &mut self,
        table: &Arc<Table>,
        cells: &Cells,
        out: &mut Output,
    ) -> Result<(), Unencodable> {
        if !table.key.is_empty() {
            write_object(table, cells, table.key.iter().copied(), out);
        }
        Ok(())
    }

    fn message_key(&mut self, prefix: &str, out: &mut Output) {
        out.push_str("{\"prefix\":");
        out.push_quoted(prefix);
        out.push('}');
    }
}
