//! Reads a `pglogical_output` slot, querying the catalog for the information that the plugin omits.
//!
//! The engine translates the messages ([`pgcapture_engine::decode::pglogical`]). This module owns one
//! session, which it queries once per relation message and once per TRUNCATE, never per row.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{
    codes::source as codes,
    decode::pglogical::{Translated, Translator, described_relation},
};
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::{
    agent::spec::AgentSpec,
    postgres::{
        Config, Connection, PgError, Replication,
        catalog::pglogical::{self as catalog, Selection},
    },
};

/// Timeout for a committed transaction to become visible. The commit may be waiting for us as its
/// synchronous standby.
const VISIBLE_MAX: Duration = Duration::from_secs(5);

/// Poll interval while waiting for visibility.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct Pglogical {
    spec: Arc<AgentSpec>,
    config: Config,
    control: Connection,
    pub(super) selection: Selection,
    translator: Translator,
    /// The last transaction that was waited for.
    awaited: Option<u32>,
}

impl Pglogical {
    /// Returns `None` if the slot now uses another plugin. A lost slot is recreated with pgoutput.
    pub(crate) async fn open(
        spec: &Arc<AgentSpec>,
        config: &Config,
    ) -> Result<Option<Box<Self>>, PgError> {
        let mut control = Connection::connect(config, Replication::Off).await?;
        let Some(selection) = catalog::selection_of_slot(&mut control, &spec.slot).await? else {
            return Ok(None);
        };
        let tables = selection
            .set
            .as_deref()
            .unwrap_or("all tables in the database");
        info!(source = %spec.source, tables, "the slot is read with pglogical_output");
        Ok(Some(Box::new(Self {
            spec: Arc::clone(spec),
            config: config.clone(),
            control,
            selection,
            translator: Translator::default(),
            awaited: None,
        })))
    }

    /// Translates a message into pgoutput messages.
    pub(super) async fn translate(
        &mut self,
        message: &[u8],
        out: &mut Translated,
    ) -> Result<(), PgError> {
        let mut table = None;
        if let Some(relation) = described_relation(message) {
            Box::pin(self.wait_until_visible()).await?;
            table = catalog::table(&mut self.control, &self.spec.publication, relation).await?;
        }
        let translated = self.translator.translate(message, table.as_ref(), out);
        translated.map_err(|error| PgError::Protocol(error.to_string()))?;
        if let Some(table) = &out.truncated {
            Box::pin(self.wait_until_visible()).await?;
            if !catalog::has_root(&mut self.control, &self.spec.publication, table).await? {
                out.emit_truncate();
            }
        }
        if !out.untyped.is_empty() {
            let (code, next) = (codes::TYPE_UNKNOWN.code, codes::TYPE_UNKNOWN.next);
            warn!(source = %self.spec.source, code, next, columns = ?out.untyped, "delivering values without their type, \
                 which is unknown");
        }
        Ok(())
    }

    /// Waits until the current transaction's catalog changes are visible.
    async fn wait_until_visible(&mut self) -> Result<(), PgError> {
        let xid = self.translator.xid();
        if self.awaited.replace(xid) == Some(xid) {
            return Ok(());
        }
        match catalog::is_running(&mut self.control, xid).await {
            Ok(false) => return Ok(()),
            Ok(true) => {}
            Err(error) => {
                debug!(source = %self.spec.source, %error, "an idle session was closed; reconnecting");
                self.control = Connection::connect(&self.config, Replication::Off).await?;
            }
        }
        let deadline = Instant::now() + VISIBLE_MAX;
        while catalog::is_running(&mut self.control, xid).await? && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
