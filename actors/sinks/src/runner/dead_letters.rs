//! Converts rejected events into rows of the table `pgcapture.dead_letters`.

use std::sync::Arc;

use pgcapture_engine::{
    dump::TableName,
    sink::{
        cells::{Cell, Cells},
        error::SinkError,
        event::{Batch, Body, DeadLetter, Event, Operation, Row},
        table::{Column, Exactness, Table},
    },
};
use pgcapture_values::oid;

use crate::format::{Output, json::Json};

/// Enough for the names of all columns of a row, and for the rest of its event.
const FRAMING_BYTES_MAX: usize = 1 << 20;

pub(super) fn table() -> Arc<Table> {
    let columns = [
        ("sink", oid::TEXT, "text"),
        ("reason", oid::TEXT, "text"),
        ("event", oid::JSON, "json"),
    ];
    let columns = columns
        .into_iter()
        .zip(1..)
        .map(|((name, oid, type_name), number)| Column {
            name: name.to_owned(),
            number,
            type_oid: oid,
            type_name: type_name.to_owned(),
            base_type_oid: oid,
            type_modifier: -1,
            ..Column::default()
        });
    Arc::new(Table {
        name: TableName {
            schema: "pgcapture".to_owned(),
            table: "dead_letters".to_owned(),
        },
        oid: 0,
        incarnation: 0,
        is_renamed: false,
        last_number: 0,
        columns: columns.collect(),
        key: Vec::new(),
        has_full_identity: false,
        exactness: Exactness::Exact,
        types: Arc::default(),
    })
}

/// Returns the total size of an event's values.
fn value_bytes(event: &Event) -> usize {
    let length = |cell: Cell<'_>| match cell {
        Cell::Binary(bytes) | Cell::Text(bytes) => bytes.len(),
        Cell::Absent | Cell::Null => 0,
    };
    match &event.body {
        Body::Row(row) => row.old.iter().chain(row.new.iter()).map(length).sum(),
        Body::Message { prefix, content } => prefix.len() + content.len(),
        Body::Truncate(_) | Body::Schema(_) | Body::DumpEnd(_) => 0,
    }
}

/// Returns the JSON of a rejected event. It may exceed `bytes_max` only if it is at most twice as
/// large as the event, as with `bytea`, because the node reserves memory by the event's size.
fn event_json(letter: &DeadLetter, bytes_max: usize) -> Result<String, SinkError> {
    let allowed = bytes_max.max(2 * value_bytes(&letter.event) + FRAMING_BYTES_MAX);
    let mut json = Output::limited(allowed);
    Json::default().write(&letter.event, &mut json);
    if json.size() <= allowed {
        return Ok(json.into_text());
    }
    let (mut error, size) = (letter.to_error(), json.size());
    error.message = format!(
        "{}; its dead letter of {size} bytes does not fit in memory; make `limits.memory` {} times as \
         large, and restart the node",
        error.message,
        size.div_ceil(bytes_max.max(1))
    );
    Err(error)
}

/// Returns a batch of the leading `letters`, which ends once it has half of `bytes_max`. It has no
/// position, so that its destination never skips it.
pub(super) fn batch(
    table: &Arc<Table>,
    sink: &str,
    letters: &[DeadLetter],
    bytes_max: usize,
) -> Result<Batch, SinkError> {
    let (mut batch, mut bytes) = (Batch::default(), 0);
    for letter in letters {
        let cells = [sink, &letter.reason, &event_json(letter, bytes_max)?];
        bytes += cells.iter().map(|it| it.len()).sum::<usize>();
        batch.events.push(Event {
            body: Body::Row(Row {
                table: Arc::clone(table),
                operation: Operation::Insert,
                new: cells.iter().map(|it| Cell::Binary(it.as_bytes())).collect(),
                old: Cells::default(),
                is_key_change: false,
            }),
            ..letter.event
        });
        if bytes >= bytes_max / 2 {
            break;
        }
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{int8, orders, row};

    fn letters(note: &str) -> Vec<DeadLetter> {
        let cells = vec![int8(1), Cell::Binary(note.as_bytes())];
        let letter = DeadLetter {
            event: row(1, &orders(), Operation::Insert, cells),
            reason: "too large".to_owned(),
        };
        vec![letter; 3]
    }

    #[test]
    fn a_batch_and_a_dead_letter_stay_within_the_memory_limit() {
        let count = |note: &str, bytes_max| {
            let batch = batch(&table(), "lake", &letters(&note.repeat(1 << 20)), bytes_max);
            batch.map(|batch| batch.events.len())
        };
        assert_eq!(count("x", usize::MAX), Ok(3));
        assert_eq!(count("x", 4 << 20), Ok(2));
        assert_eq!(count("x", 1_000), Ok(1));
        assert_eq!(count("\u{1}", 7 << 20), Ok(1));
        let error = count("\u{1}", 4 << 20).unwrap_err();
        assert_eq!(error.code.code, "PGC-K12");
        assert!(error.message.contains("` 2 times as large"), "{error}");
    }
}
