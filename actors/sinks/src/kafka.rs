//! The Kafka sink: one topic per table, with Debezium's names, keys and partitions.
//!
//! # Invariants
//!
//! - A batch and its stamp are committed in one Kafka transaction.
//! - The transactional ID depends only on the prefix, so a prefix has one writer at a time, even
//!   across a takeover.
//! - The stamp is read before fencing, so that a writer without the right to the prefix does not
//!   disturb the running one. It is read again after fencing, and only that position counts.
//! - After any failure the producer is discarded. The next one reads whether the commit happened.
//! - Every call of librdkafka, including the destruction of a client, runs on a dedicated thread.

mod check;
mod client;
mod cluster;
mod config;
mod errors;
mod names;
mod position;
mod producer;
mod queue;
mod reader;
mod records;
mod repair;
mod routes;
mod session;
mod stale;
#[cfg(test)]
mod tests;
mod worker;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_engine::sink::{error::SinkError, event::Batching, settings::Format, table::Table};

use self::config::Config;
use crate::sink::{Connector, Kind, Opened, Repairs};

pub(crate) const KIND: Kind = Kind {
    name: "kafka",
    schemes: &["kafka"],
    formats: &[Format::Debezium, Format::Json],
    has_debezium_schema: true,
    options: config::OPTIONS,
    batching: Batching {
        // Nothing is sent while a transaction commits, so a backlog needs large ones.
        rows: 40_000,
        bytes: 8 << 20,
        flush_interval: Duration::ZERO,
    },
    follows_schemas: false,
    fills_unchanged: false,
    configure: |target| Ok(Box::new(Kafka(Arc::new(Config::parse(target)?)))),
};

struct Kafka(Arc<Config>);

#[async_trait]
impl Connector for Kafka {
    async fn check(&self, tables: &[Arc<Table>]) -> Result<Vec<String>, SinkError> {
        worker::check(Arc::clone(&self.0), tables.to_vec()).await
    }

    async fn open(&self, repairs: Arc<dyn Repairs>) -> Result<Opened, SinkError> {
        worker::open(Arc::clone(&self.0), repairs).await
    }
}
