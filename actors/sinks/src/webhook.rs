//! The webhook sink: POSTs JSON arrays of events, signed as Standard Webhooks specifies.
//!
//! Requests are sent in stream order, one at a time. The receiver stores no position, so delivery
//! is at least once.

mod config;
mod delivery;
mod id;
mod progress;
mod request;
mod signature;
mod status;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_engine::sink::{error::SinkError, event::Batching, settings::Format, table::Table};
use reqwest::Client;

use self::{config::Config, delivery::Delivery, request::Builder};
use crate::{
    blocking::blocking,
    http,
    sink::{Connector, Kind, Opened, Repairs, Target},
};

pub(crate) const KIND: Kind = Kind {
    name: "webhook",
    schemes: &["https", "http"],
    formats: &[Format::Json, Format::Debezium],
    has_debezium_schema: false,
    options: config::OPTIONS,
    batching: Batching {
        rows: 1_000,
        bytes: 1 << 20,
        flush_interval: Duration::ZERO,
    },
    follows_schemas: false,
    fills_unchanged: false,
    configure,
};

struct Webhook {
    target: Target,
    config: Arc<Config>,
}

fn configure(target: Target) -> Result<Box<dyn Connector>, SinkError> {
    let config = Arc::new(Config::parse(&target)?);
    Ok(Box::new(Webhook { target, config }))
}

impl Webhook {
    async fn client(&self) -> Result<Client, SinkError> {
        let (secrets, timeout) = (self.target.secrets.clone(), self.config.timeout);
        // Loading the system's CAs reads files.
        blocking(move || http::client(&secrets, timeout)).await?
    }
}

#[async_trait]
impl Connector for Webhook {
    /// Sends an unsigned HEAD request. Most receivers accept only POST, so any status passes.
    async fn check(&self, _: &[Arc<Table>]) -> Result<Vec<String>, SinkError> {
        let request = self.client().await?.head(self.config.url.clone());
        let response = request.send().await.map_err(http::unavailable)?;
        let warnings = [
            config::plaintext_warning(&self.config.url),
            status::check_warning(response.status()),
        ];
        Ok(warnings.into_iter().flatten().collect())
    }

    async fn open(&self, _: Arc<dyn Repairs>) -> Result<Opened, SinkError> {
        let builder = Builder::new(&self.target, Arc::clone(&self.config));
        let delivery = Delivery::new(self.client().await?, Arc::clone(&self.config), builder);
        Ok(Opened {
            sink: Box::new(delivery),
            position: None,
            stores_position: false,
        })
    }
}
