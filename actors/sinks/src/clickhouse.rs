//! The ClickHouse sink, which keeps a copy of each table.
//!
//! A source table has a *storage table*, which holds versions of its rows, and a view with the
//! source's names. Storage tables and their columns are numbered, so a rename changes only the view.
//!
//! # Invariants
//!
//! - A database has one writer. Its position is stored after the rows that it covers.
//! - A storage table's comment holds its layout, and changes in the same statement as its columns.
//!   The views follow from the layouts, and are corrected when the sink opens.
//! - A resync is requested before the change that needs it.
//! - Writing an event again changes nothing, because each row has its event's version.

mod catalog;
mod check;
mod client;
mod config;
mod insert;
mod layout;
mod position;
mod reconcile;
mod rows;
mod snapshot;
mod sql;
mod types;
mod unchanged;
mod value;
mod writer;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_engine::sink::{error::SinkError, event::Batching, table::Table};

use self::{client::Client, config::Config};
use crate::{
    http::TLS_CA,
    sink::{Connector, Kind, Opened, OptionKind, Repairs, Target},
    verify::Inspector,
};

pub(crate) const KIND: Kind = Kind {
    name: "clickhouse",
    schemes: &["clickhouse", "clickhouses"],
    formats: &[],
    has_debezium_schema: false,
    options: &[
        (config::KEYLESS, OptionKind::Plain),
        (config::PASSWORD, OptionKind::Secret),
        (config::TEXT_COLUMNS, OptionKind::Plain),
        (TLS_CA, OptionKind::Secret),
    ],
    batching: Batching {
        rows: 100_000,
        bytes: 32 << 20,
        flush_interval: Duration::from_secs(1),
    },
    follows_schemas: true,
    fills_unchanged: true,
    configure,
};

struct ClickHouse {
    client: Client,
    config: Config,
}

fn configure(target: Target) -> Result<Box<dyn Connector>, SinkError> {
    let config = Config::parse(&target)?;
    let client = Client::new(&config, &target.secrets)?;
    Ok(Box::new(ClickHouse { client, config }))
}

#[async_trait]
impl Connector for ClickHouse {
    async fn check(&self, tables: &[Arc<Table>]) -> Result<Vec<String>, SinkError> {
        check::check(&self.client, &self.config, tables).await
    }

    async fn open(&self, repairs: Arc<dyn Repairs>) -> Result<Opened, SinkError> {
        writer::open(self.client.clone(), self.config.clone(), repairs).await
    }

    fn inspector(&self) -> Option<Box<dyn Inspector>> {
        let (client, config) = (self.client.clone(), self.config.clone());
        Some(Box::new(snapshot::Snapshots::new(client, config)))
    }
}

#[cfg(test)]
mod tests;
