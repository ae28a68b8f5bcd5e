//! A session on the source or on the replica, in which equal values have equal text.

use pgcapture_engine::checkpoint::Checkpoint;

use crate::postgres::{
    Config, Connection, PgError, Replication,
    apply::position,
    copy::{CopyError, Snapshot},
    row::Row,
};

/// What decides the text of a value, or how it is read, beside what every login sets.
const CANONICAL: &str = "SET timezone = 'UTC'; SET lc_monetary = 'C'; SET search_path = ''; \
     SET quote_all_identifiers = off; SET xmloption = content; SET array_nulls = on";

/// A table that is locked for longer is being altered: it is compared in a later pass.
const LOCK_MAX: &str = "30s";

/// One of the two databases.
#[derive(Debug)]
pub(crate) struct Side {
    pub(super) connection: Connection,
    is_source: bool,
}

impl Side {
    /// Joins a snapshot of the source; `parallel` processes may scan a table.
    pub(crate) async fn source(
        config: &Config,
        snapshot: &Snapshot,
        parallel: u32,
    ) -> Result<Self, CopyError> {
        Self::prepare(snapshot.join(config).await?, true, parallel).await
    }

    /// Connects to the replica.
    pub(crate) async fn replica(config: &Config, parallel: u32) -> Result<Self, CopyError> {
        let connected = Connection::connect(&config.clone().on_primary(), Replication::Off).await;
        let connection = connected.map_err(failed(false, "connect"))?;
        Self::prepare(connection, false, parallel).await
    }

    async fn prepare(
        connection: Connection,
        is_source: bool,
        parallel: u32,
    ) -> Result<Self, CopyError> {
        let mut side = Self {
            connection,
            is_source,
        };
        // The planner takes every hash for a group of its own, and would sort the table for them.
        let sql = format!(
            "SET application_name = 'pgcapture/verify'; {CANONICAL}; SET row_security = off; \
             SET client_min_messages = error; SET lock_timeout = '{LOCK_MAX}'; SET jit = off; \
             SET enable_sort = off; SET enable_hashagg = on; SET enable_tidscan = on; \
             SET parallel_tuple_cost = 0; SET max_parallel_workers_per_gather = {}",
            parallel.saturating_sub(1)
        );
        side.ask("connect", &sql).await?;
        let told = side.connection.end_with_us().await;
        told.map_err(side.failed("connect"))?;
        Ok(side)
    }

    /// Begins a new snapshot on the replica, and returns the position of log `id` in it.
    pub(crate) async fn snapshot(&mut self, id: &str) -> Result<Option<Checkpoint>, CopyError> {
        let doing = "read its position";
        self.ask(doing, "BEGIN ISOLATION LEVEL REPEATABLE READ")
            .await?;
        let position = position::read(&mut self.connection, id).await;
        let position = position.map_err(self.failed(doing))?;
        Ok(position.map(|position| position.checkpoint))
    }

    /// Tells whether, in the replica's snapshot, a table waits to be copied again.
    pub(crate) async fn has_stale_tables(&mut self) -> Result<bool, CopyError> {
        // The list is made by the first applier, a moment after the copy.
        for sql in [
            "SELECT 1 WHERE to_regclass('pgcapture.stale_tables') IS NOT NULL",
            "SELECT 1 FROM pgcapture.stale_tables WHERE is_due LIMIT 1",
        ] {
            if self.ask("read its position", sql).await?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Ends the transaction.
    pub(crate) async fn commit(&mut self) -> Result<(), CopyError> {
        self.ask("commit", "COMMIT").await.map(drop)
    }

    pub(super) async fn ask(
        &mut self,
        doing: &'static str,
        sql: &str,
    ) -> Result<Vec<Row>, CopyError> {
        let rows = self.connection.query(sql).await;
        rows.map_err(self.failed(doing))
    }

    pub(super) fn failed(&self, doing: &'static str) -> impl Fn(PgError) -> CopyError + use<> {
        failed(self.is_source, doing)
    }

    /// Makes the error of an answer that is not what was asked for.
    pub(super) fn malformed(&self) -> CopyError {
        self.failed("read hashes")(PgError::Protocol("a row that holds no hash".to_owned()))
    }
}

fn failed(is_source: bool, doing: &'static str) -> impl Fn(PgError) -> CopyError {
    move |source| {
        let doing = doing.to_owned();
        match is_source {
            true => CopyError::Source { doing, source },
            false => CopyError::Target { doing, source },
        }
    }
}
