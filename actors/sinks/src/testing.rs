//! Builders of tables, events and targets for the tests of this crate.
#![allow(dead_code, reason = "each cargo feature uses only some of these")]

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    dump::TableName,
    lsn::{Lsn, PgTime},
    sink::{
        cells::{Cell, Cells},
        error::SinkError,
        event::{Batch, Body, Event, Operation, Row},
        settings::Format,
        stamp::Writer,
        table::{Column, Exactness, Table},
    },
};

use crate::sink::{Names, Repairs, Secrets, Target};

/// 2030-01-31T08:00:00Z, the commit time of every change.
pub(crate) const COMMIT_TIME: PgTime = PgTime::from_unix_micros(1_896_076_800_000_000);

pub(crate) fn name(table: &str) -> TableName {
    TableName {
        schema: "public".to_owned(),
        table: table.to_owned(),
    }
}

/// A nullable column of a built-in type that is not an array.
pub(crate) fn column(name: &str, number: u32, type_oid: u32) -> Column {
    Column {
        name: name.to_owned(),
        number,
        type_oid,
        base_type_oid: type_oid,
        type_modifier: -1,
        ..Column::default()
    }
}

/// A table whose first column is the key.
pub(crate) fn table(table: &str, columns: Vec<Column>) -> Table {
    Table {
        name: name(table),
        oid: 20_000,
        incarnation: 0,
        is_renamed: false,
        last_number: columns.iter().map(|it| it.number).max().unwrap_or(0),
        columns,
        key: vec![0],
        has_full_identity: false,
        exactness: Exactness::Exact,
        types: Arc::default(),
    }
}

/// `public.orders (id int8 PRIMARY KEY, note text)`.
pub(crate) fn orders() -> Arc<Table> {
    let mut id = column("id", 1, 20);
    id.is_not_null = true;
    Arc::new(table("orders", vec![id, column("note", 2, 25)]))
}

pub(crate) fn int8(value: i64) -> Cell<'static> {
    Cell::Binary(value.to_be_bytes().to_vec().leak())
}

pub(crate) fn text(value: &str) -> Cell<'static> {
    Cell::Binary(value.as_bytes().to_vec().leak())
}

pub(crate) const fn at(lsn: u64, seq: u32) -> Checkpoint {
    Checkpoint::new(Lsn(lsn), seq)
}

pub(crate) fn event(lsn: u64, body: Body) -> Event {
    let is_dumped = matches!(
        &body,
        Body::DumpEnd(_)
            | Body::Row(Row {
                operation: Operation::Read,
                ..
            })
    );
    Event {
        version: at(lsn, u32::from(!is_dumped)),
        commit_time: (!is_dumped).then_some(COMMIT_TIME),
        transaction_id: (!is_dumped).then_some(700),
        body,
    }
}

/// A row event. The `cells` of a delete are its old row.
pub(crate) fn row(lsn: u64, table: &Arc<Table>, operation: Operation, cells: Vec<Cell>) -> Event {
    let (new, old) = match operation {
        Operation::Delete => (Cells::default(), Cells::from_iter(cells)),
        Operation::Insert | Operation::Update | Operation::Read => {
            (Cells::from_iter(cells), Cells::default())
        }
    };
    let table = Arc::clone(table);
    event(
        lsn,
        Body::Row(Row {
            table,
            operation,
            new,
            old,
            is_key_change: false,
        }),
    )
}

/// The two halves of an update of the key.
pub(crate) fn key_change(
    lsn: u64,
    table: &Arc<Table>,
    old: &[Cell<'_>],
    new: &[Cell<'_>],
) -> [Event; 2] {
    [Operation::Delete, Operation::Insert].map(|operation| {
        let table = Arc::clone(table);
        let [new, old] = [new, old].map(|cells| cells.iter().copied().collect());
        event(
            lsn,
            Body::Row(Row {
                table,
                operation,
                new,
                old,
                is_key_change: true,
            }),
        )
    })
}

/// A batch whose position is its last change.
pub(crate) fn batch(events: impl IntoIterator<Item = Event>) -> Arc<Batch> {
    let events: Vec<_> = events.into_iter().collect();
    let changes = events.iter().filter(|event| event.commit_time.is_some());
    let position = changes.map(|event| event.version).max();
    Arc::new(Batch { events, position })
}

/// The target of the sink `events` of the source `shop`, at epoch 1.
pub(crate) fn target(url: &str, format: Format, options: &[(&str, &str)]) -> Target {
    let options = options
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Target {
        url: url.parse().expect("a URL"),
        format,
        has_debezium_schema: false,
        options: options.collect(),
        secrets: Secrets::default(),
        names: Names {
            sink: "events".to_owned(),
            source: "shop".to_owned(),
            database: "shop".to_owned(),
        },
        writer: Writer {
            id: "events/shop/1".to_owned(),
            epoch: Epoch(1),
            takes_over: false,
        },
    }
}

/// Records resync requests as `(table, reason)`.
#[derive(Debug, Default)]
pub(crate) struct RecordedRepairs(pub(crate) Mutex<Vec<(TableName, String)>>);

#[async_trait]
impl Repairs for RecordedRepairs {
    async fn request(&self, table: &TableName, reason: &str, _: Lsn) -> Result<(), SinkError> {
        self.0
            .lock()
            .expect("a lock")
            .push((table.clone(), reason.to_owned()));
        Ok(())
    }

    async fn request_all(&self, reason: &str, after: Lsn) -> Result<(), SinkError> {
        self.request(&name("*"), reason, after).await
    }

    fn is_pending(&self, _: &TableName, _: &str) -> bool {
        false
    }
}
