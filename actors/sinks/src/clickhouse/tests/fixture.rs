//! A sink with its own database, and a reader of that database.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use anyhow::{Result, anyhow};
use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    dump::TableName,
    lsn::Lsn,
    sink::{
        cells::Cell,
        error::SinkError,
        event::{Body, Event, Operation},
        settings::Format,
        table::Table,
    },
};
use pgcapture_harness::targets::clickhouse::{ClickHouse, PASSWORD};

use crate::{
    clickhouse::{KIND, sql},
    sink::{Repairs, Sink, Target, WriteError},
    testing,
};

#[derive(Default)]
pub(super) struct Resyncs {
    tables: Mutex<Vec<String>>,
    pub(super) is_pending: AtomicBool,
    pub(super) fails: AtomicBool,
}

#[async_trait]
impl Repairs for Resyncs {
    async fn request(&self, table: &TableName, _: &str, _: Lsn) -> Result<(), SinkError> {
        if self.fails.load(Ordering::Relaxed) {
            return Err(SinkError::new(
                &pgcapture_engine::codes::sink::NO_STREAM,
                "no quorum",
            ));
        }
        self.tables.lock().unwrap().push(table.table.clone());
        Ok(())
    }

    async fn request_all(&self, reason: &str, _: Lsn) -> Result<(), SinkError> {
        panic!("unexpected resync of all tables: {reason}")
    }

    fn is_pending(&self, _: &TableName, _: &str) -> bool {
        self.is_pending.load(Ordering::Relaxed)
    }
}

pub(super) struct Fixture<'a> {
    server: &'a ClickHouse,
    database: String,
    pub(super) target: Target,
    pub(super) resyncs: Arc<Resyncs>,
    pub(super) sink: Box<dyn Sink>,
}

pub(super) fn target(server: &ClickHouse, database: &str, options: &[(&str, &str)]) -> Target {
    let mut target = testing::target(&server.url(database), Format::Json, options);
    target
        .secrets
        .0
        .insert("password".to_owned(), PASSWORD.to_owned());
    target
}

/// Cells in text format. `?` is an absent value.
pub(super) fn cells<'a>(texts: &[&'a str]) -> Vec<Cell<'a>> {
    let cell = |text: &&'a str| match *text {
        "?" => Cell::Absent,
        "NULL" => Cell::Null,
        text => Cell::Text(text.as_bytes()),
    };
    texts.iter().map(cell).collect()
}

pub(super) fn insert(lsn: u64, table: &Arc<Table>, texts: &[&str]) -> Event {
    testing::row(lsn, table, Operation::Insert, cells(texts))
}

pub(super) fn schema(lsn: u64, table: &Table) -> Event {
    testing::event(lsn, Body::Schema(Arc::new(table.clone())))
}

impl<'a> Fixture<'a> {
    pub(super) async fn open(server: &'a ClickHouse, database: &str) -> Result<Self> {
        Self::of(server, target(server, database, &[])).await
    }

    pub(super) async fn of(server: &'a ClickHouse, target: Target) -> Result<Self> {
        let resyncs = Arc::new(Resyncs::default());
        let opened = (KIND.configure)(target.clone())?
            .open(Arc::<Resyncs>::clone(&resyncs))
            .await?;
        let database = target.url.path().trim_matches('/').to_owned();
        Ok(Self {
            server,
            database,
            target,
            resyncs,
            sink: opened.sink,
        })
    }

    pub(super) async fn reopen(&mut self) -> Result<Option<Checkpoint>, SinkError> {
        let connector = (KIND.configure)(self.target.clone())?;
        let opened = connector.open(Arc::<Resyncs>::clone(&self.resyncs)).await?;
        self.sink = opened.sink;
        Ok(opened.position)
    }

    pub(super) async fn write(&mut self, events: impl IntoIterator<Item = Event>) -> Result<()> {
        let result = self.sink.write(&testing::batch(events)).await;
        result.map_err(|error| anyhow!("{}: {error:?}", self.database))
    }

    /// Returns the code with which a write fails.
    pub(super) async fn failure(
        &mut self,
        events: impl IntoIterator<Item = Event>,
    ) -> &'static str {
        match self.sink.write(&testing::batch(events)).await {
            Err(WriteError::Failed(error)) => error.code.code,
            Err(WriteError::Rejected { .. }) => "rejected",
            Ok(()) => "none",
        }
    }

    /// Returns the tables whose resync was requested since the last call.
    pub(super) fn requested(&self) -> String {
        std::mem::take(&mut *self.resyncs.tables.lock().unwrap()).join(" ")
    }

    /// Returns rows as `a,b c,d`. `$` stands for the database.
    pub(super) async fn query(&self, query: &str) -> Result<String> {
        let rows = self
            .server
            .query(&query.replace('$', &self.database))
            .await?;
        let line = |row: Vec<Option<String>>| {
            Vec::from_iter(row.into_iter().map(|it| it.unwrap_or("NULL".to_owned()))).join(",")
        };
        Ok(Vec::from_iter(rows.into_iter().map(line)).join(" "))
    }

    /// Returns a view's column names, and then its rows.
    pub(super) async fn view(&self, name: &str) -> Result<String> {
        let name = sql::identifier(name);
        self.query(&format!(
            "SELECT * FROM $.{name} ORDER BY 1 FORMAT TSVWithNames"
        ))
        .await
    }

    pub(super) async fn tables(&self) -> Result<String> {
        self.query("SELECT name FROM system.tables WHERE database = '$' AND name != '_pgcapture_position' ORDER BY 1").await
    }
}
