//! Runs the WAL reader's probes: pgoutput decodes one row on a temporary copy of the slot.

use std::time::Duration;

use pgcapture_engine::decode::wal::Probe;
use tokio::time::Instant;

use crate::postgres::{
    Config, Connection, PgError, Replication, advance_slot, catalog::current_slot, quote_ident,
    slot_copy::copy_prefix,
};

/// A probe reads the WAL from the slot's restart LSN. Probes may take this long in each
/// [`BUDGET_WINDOW`]. Beyond that, decoding through the slot is cheaper.
const BUDGET: Duration = Duration::from_secs(10);
const BUDGET_WINDOW: Duration = Duration::from_secs(30);

/// Selects the Relation messages of a table or of a root and its partition, and the row's header.
const MESSAGES: &str = "SELECT CASE WHEN kind = 'R' THEN data ELSE substr(data, 1, 5) END \
     FROM pg_logical_slot_peek_binary_changes($1::name, $2, NULL, 'proto_version', '1', 'binary', 'true', \
     'publication_names', $3) WITH ORDINALITY, chr(get_byte(data, 0)) kind \
     WHERE lsn >= $4 AND lsn < $5 AND kind IN ('R', 'I', 'U', 'D') ORDER BY ordinality LIMIT 3";

#[derive(Debug)]
pub(super) struct Prober {
    config: Config,
    window_start: Instant,
    used: Duration,
}

impl Prober {
    pub(super) fn new(config: &Config) -> Self {
        let timeout = BUDGET.as_millis().to_string();
        Self {
            config: config.clone().with_setting("statement_timeout", &timeout),
            window_start: Instant::now(),
            used: Duration::ZERO,
        }
    }

    /// Returns the messages, or `None` if the slot should decode the row instead.
    pub(super) async fn probe(
        &mut self,
        slot: &str,
        publication: &str,
        probe: &Probe,
    ) -> Option<Vec<Vec<u8>>> {
        if self.window_start.elapsed() > BUDGET_WINDOW {
            (self.window_start, self.used) = (Instant::now(), Duration::ZERO);
        }
        if self.used > BUDGET {
            return None;
        }
        let started = Instant::now();
        let messages = self.decode(slot, publication, probe).await;
        self.used += started.elapsed();
        let report = |error: &PgError| tracing::info!(slot, %error, "cannot look up a past table definition");
        messages.inspect_err(report).ok()
    }

    async fn decode(
        &self,
        slot: &str,
        publication: &str,
        probe: &Probe,
    ) -> Result<Vec<Vec<u8>>, PgError> {
        let mut connection = Connection::connect(&self.config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        let copy = format!("{}{}", copy_prefix(slot), connection.backend_pid());
        let sql = format!(
            "SELECT pg_copy_logical_replication_slot(slot_name, $1::name, true) FROM {}",
            current_slot(slot)
        );
        connection.execute(&sql, &[&copy]).await?;
        let Probe { commit, row, .. } = probe;
        // From any other position, a result without messages would not prove an unpublished row.
        let position = advance_slot(&mut connection, &copy, commit.start).await?;
        if position != commit.start {
            let what = format!(
                "the slot's copy is at {position} instead of {}",
                commit.start
            );
            return Err(PgError::Protocol(what));
        }
        let publication = quote_ident(publication);
        let messages = connection
            .query_column(
                MESSAGES,
                &[&copy, &commit.end, &publication, &row.start, &row.end],
            )
            .await?;
        connection
            .execute("SELECT pg_drop_replication_slot($1::name)", &[&copy])
            .await?;
        Ok(messages)
    }
}
