//! Derives the `webhook-id` of a request.
//!
//! A receiver drops a request whose ID it has seen, so reusing an ID would lose events. Versions
//! are not enough, because dump rows and the halves of a key change share them. The body is not
//! suitable either, because Debezium's format contains the time of writing. The ID is therefore a
//! hash of the sink and of the events' versions and contents.

use std::sync::Arc;

use pgcapture_engine::sink::{
    cells::Cell,
    event::{Body, Event, Row},
    settings::Format,
    table::Table,
};
use sha2::{Digest as _, Sha256};

use crate::{format::json::operation_name, sink::Target};

#[derive(Clone)]
pub(super) struct Ids(Sha256);

impl Ids {
    pub(super) fn new(target: &Target) -> Self {
        let mut hash = Self(Sha256::new());
        // The epoch is left out, so that a failover keeps the IDs.
        hash.bytes(target.writer.id.as_bytes());
        let is_debezium = target.format == Format::Debezium;
        hash.0
            .update([u8::from(is_debezium), u8::from(target.has_debezium_schema)]);
        hash
    }

    /// Returns the ID of a request with these events.
    ///
    /// `occurrence` identifies the request's place in the stream. It is used only for dump rows
    /// without a key, because different rows of that kind can be equal in version and content.
    pub(super) fn id(&self, events: &[Event], occurrence: u128) -> String {
        let mut hash = self.clone();
        let mut described = None;
        let mut is_ambiguous = false;
        for event in events {
            hash.0.update(event.version.lsn.0.to_le_bytes());
            hash.0.update(event.version.seq.to_le_bytes());
            hash.bytes(operation_name(&event.body).as_bytes());
            if let Some(name) = event.table() {
                hash.bytes(name.schema.as_bytes());
                hash.bytes(name.table.as_bytes());
            }
            match &event.body {
                Body::Row(row) => {
                    let table = Arc::as_ptr(&row.table);
                    let is_other_table = described.replace(table) != Some(table);
                    hash.columns(is_other_table.then_some(&*row.table));
                    hash.cells(row);
                    is_ambiguous |= event.commit_time.is_none() && row.table.key.is_empty();
                }
                Body::Message { prefix, content } => {
                    hash.bytes(prefix.as_bytes());
                    hash.bytes(content);
                }
                Body::Truncate(_) | Body::Schema(_) | Body::DumpEnd(_) => {}
            }
        }
        if is_ambiguous {
            hash.0.update(occurrence.to_le_bytes());
        }
        let digest = hash.0.finalize();
        let leading = digest.iter().take(16);
        let number = leading.fold(0, |number, byte| number << 8 | u128::from(*byte));
        format!("msg_{number:032x}")
    }

    fn count(&mut self, count: usize) {
        self.0.update((count as u64).to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.update(bytes);
    }

    /// `None` stands for the table of the preceding row.
    fn columns(&mut self, table: Option<&Table>) {
        let columns = table.map_or(&[][..], |table| &table.columns);
        self.count(columns.len());
        for column in columns {
            self.bytes(column.name.as_bytes());
            self.0.update(column.type_oid.to_le_bytes());
        }
    }

    fn cells(&mut self, row: &Row) {
        self.count(row.old.len());
        self.count(row.new.len());
        for cell in row.old.iter().chain(row.new.iter()) {
            let (tag, bytes) = match cell {
                Cell::Absent => (0, &[][..]),
                Cell::Null => (1, &[][..]),
                Cell::Binary(bytes) => (2, bytes),
                Cell::Text(bytes) => (3, bytes),
            };
            self.0.update([tag]);
            self.bytes(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pgcapture_engine::{checkpoint::Epoch, sink::event::Operation};

    use super::*;
    use crate::testing::{column, event, int8, key_change, name, orders, row, table, target, text};

    fn sink(format: Format) -> Target {
        target("http://127.0.0.1/", format, &[])
    }

    #[test]
    fn requests_with_other_content_have_other_ids() {
        let orders = orders();
        let renamed = vec![column("id", 1, 20), column("text", 2, 25)];
        let renamed = Arc::new(table("orders", renamed));
        let read = |table, id, note| row(5, table, Operation::Read, vec![int8(id), note]);
        let halves = key_change(5, &orders, &[int8(1), Cell::Null], &[int8(2), Cell::Null]);
        let mut events = vec![
            read(&orders, 1, Cell::Null),
            read(&orders, 2, Cell::Null),
            read(&orders, 1, Cell::Absent),
            read(&orders, 1, text("")),
            read(&renamed, 1, text("")),
            event(5, Body::Truncate(name("a"))),
            event(5, Body::Truncate(name("b"))),
            event(6, Body::Truncate(name("b"))),
            event(5, Body::DumpEnd(name("a"))),
        ];
        events.extend(halves);
        let mut other = sink(Format::Json);
        other.writer.id.push('2');
        let mut seen = BTreeSet::new();
        for target in [sink(Format::Json), sink(Format::Debezium), other] {
            for request in (1..=events.len()).flat_map(|length| events.windows(length)) {
                assert!(seen.insert(Ids::new(&target).id(request, 0)));
            }
        }
    }

    #[test]
    fn a_failover_keeps_the_id() {
        let insert = || row(5, &orders(), Operation::Insert, vec![int8(1), text("a")]);
        let mut successor = sink(Format::Debezium);
        successor.writer.epoch = Epoch(2);
        let mut repeated = insert();
        repeated.transaction_id = None;
        assert_eq!(
            Ids::new(&sink(Format::Debezium)).id(&[insert()], 1),
            Ids::new(&successor).id(&[repeated], 2)
        );
    }
}
