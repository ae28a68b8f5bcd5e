//! Runs the WAL reader's probes: pgoutput decodes one row on a temporary copy of the slot.

use std::{ops::Range, sync::LazyLock, time::Duration};

use pgcapture_engine::{decode::wal::Probe, lsn::Lsn};
use tokio::time::Instant;

use crate::postgres::{
    Config, Connection, PgError, Replication, advance_slot,
    catalog::{current_slot, publication_names},
    row::FromField,
    slot_copy::copy_prefix,
};

/// A probe reads the WAL from the slot's restart LSN. Probes may take this long in each
/// [`BUDGET_WINDOW`]. Beyond that, decoding through the slot is cheaper.
const BUDGET: Duration = Duration::from_secs(10);
const BUDGET_WINDOW: Duration = Duration::from_secs(30);

/// The Relation and row messages in a range of WAL.
static MESSAGES: LazyLock<String> = LazyLock::new(|| {
    format!(
        "pg_logical_slot_peek_binary_changes($1::name, $2, NULL, 'proto_version', '1', 'binary', 'true', \
         'publication_names', {}) WITH ORDINALITY, chr(get_byte(data, 0)) kind \
         WHERE lsn >= $4 AND lsn < $5 AND kind IN ('R', 'I', 'U', 'D')",
        publication_names("$3::name")
    )
});

#[derive(Debug)]
pub(super) struct Prober {
    config: Config,
    slot: String,
    publication: String,
    window_start: Instant,
    used: Duration,
}

impl Prober {
    pub(super) fn new(config: &Config, slot: &str, publication: &str) -> Self {
        let timeout = BUDGET.as_millis().to_string();
        Self {
            config: config.clone().with_setting("statement_timeout", &timeout),
            slot: slot.to_owned(),
            publication: publication.to_owned(),
            window_start: Instant::now(),
            used: Duration::ZERO,
        }
    }

    /// Returns pgoutput's messages for the probe's row: the Relation messages of its table (or of a
    /// root and its partition), and the first five bytes of the row message.
    pub(super) async fn messages(&mut self, probe: &Probe) -> Option<Vec<Vec<u8>>> {
        let query = format!(
            "SELECT CASE WHEN kind = 'R' THEN data ELSE substr(data, 1, 5) END FROM {} ORDER BY ordinality LIMIT 3",
            *MESSAGES
        );
        self.run(&query, &probe.commit, &probe.row).await
    }

    /// Returns the start of the first published row that is not before the probe's row. If there is
    /// none, returns the start of the commit record.
    pub(super) async fn next_row(&mut self, probe: &Probe) -> Option<Lsn> {
        let query = format!("SELECT coalesce(min(lsn), $5) FROM {}", *MESSAGES);
        let rest = probe.row.start..probe.commit.start;
        self.run(&query, &probe.commit, &rest).await?.pop()
    }

    /// Runs a probe within the time budget. Returns `None` if the slot reader should decode the row instead.
    async fn run<T: FromField>(
        &mut self,
        query: &str,
        commit: &Range<Lsn>,
        rows: &Range<Lsn>,
    ) -> Option<Vec<T>> {
        if self.window_start.elapsed() > BUDGET_WINDOW {
            (self.window_start, self.used) = (Instant::now(), Duration::ZERO);
        }
        if self.used > BUDGET {
            return None;
        }
        let started = Instant::now();
        let messages = self.decode(query, commit, rows).await;
        self.used += started.elapsed();
        let report = |error: &PgError| tracing::info!(slot = self.slot, %error, "cannot look up a past table definition");
        messages.inspect_err(report).ok()
    }

    async fn decode<T: FromField>(
        &self,
        query: &str,
        commit: &Range<Lsn>,
        rows: &Range<Lsn>,
    ) -> Result<Vec<T>, PgError> {
        let slot = &self.slot;
        let mut connection = Connection::connect(&self.config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        let copy = format!("{}{}", copy_prefix(slot), connection.backend_pid());
        let sql = format!(
            "SELECT pg_copy_logical_replication_slot(slot_name, $1::name, true) FROM {}",
            current_slot(slot)
        );
        connection.execute(&sql, &[&copy]).await?;
        // The copy must be exactly at the commit. Otherwise an empty result would not prove that the
        // row is unpublished.
        let position = advance_slot(&mut connection, &copy, commit.start).await?;
        if position != commit.start {
            let what = format!(
                "the slot's copy is at {position} instead of {}",
                commit.start
            );
            return Err(PgError::Protocol(what));
        }
        let messages = connection
            .query_column(
                query,
                &[
                    &copy,
                    &commit.end,
                    &self.publication,
                    &rows.start,
                    &rows.end,
                ],
            )
            .await?;
        connection
            .execute("SELECT pg_drop_replication_slot($1::name)", &[&copy])
            .await?;
        Ok(messages)
    }
}
