//! Operator requests to an applier: skip the change at which it halted, or copy a table again.
//!
//! Requests are stored as rows in the replica's database, so they reach whichever node runs the
//! applier next.

use pgcapture_engine::{apply::conflict::Conflict, checkpoint::Checkpoint, dump::TableName};

use super::{Session, stale};
use crate::postgres::{
    Config, Connection, PgError, Replication, quote_literal,
    row::{first_flag, first_text, parsed},
};

/// Holds one row for the conflict at which an applier halted, and one for each earlier conflict in
/// the same transaction that must be skipped.
const SKIPS: &str = "CREATE TABLE IF NOT EXISTS pgcapture.skips (source text, commit pg_lsn, seq bigint, \
     message text NOT NULL, is_requested boolean NOT NULL, PRIMARY KEY (source, commit, seq))";

async fn connect(config: &Config) -> Result<Connection, PgError> {
    let config = config.clone().with_application_name("pgcapture/repair");
    let mut connection = Connection::connect(&config.on_primary(), Replication::Off).await?;
    connection.query("SET lock_timeout = '10s'").await?;
    Ok(connection)
}

async fn has_table(connection: &mut Connection, name: &str) -> Result<bool, PgError> {
    let sql = format!("SELECT to_regclass('{name}') IS NOT NULL");
    Ok(first_flag(&connection.query(&sql).await?, 0))
}

/// Asks the applier `name` to skip the statement or change at which it halted. The request takes
/// effect when the applier restarts.
///
/// Returns a description of the conflict, or `None` if the applier has not halted at one.
pub async fn request_skip(config: &Config, name: &str) -> Result<Option<String>, PgError> {
    let mut connection = connect(config).await?;
    if !has_table(&mut connection, "pgcapture.skips").await? {
        return Ok(None);
    }
    let sql = format!(
        "UPDATE pgcapture.skips SET is_requested = true WHERE source = {} AND NOT is_requested RETURNING message",
        quote_literal(name)
    );
    let rows = connection.query(&sql).await?;
    Ok(first_text(&rows, 0).map(str::to_owned))
}

/// Asks the applier `name` to copy a table again, and returns whether the replica has that table.
/// Conflicting changes to the table are skipped until it has been copied.
pub async fn request_recopy(
    config: &Config,
    name: &str,
    schema: &str,
    table: &str,
) -> Result<bool, PgError> {
    let mut connection = connect(config).await?;
    if !has_table(&mut connection, "pgcapture.stale_tables").await?
        || super::position::read(&mut connection, name)
            .await?
            .is_none()
    {
        return Ok(false);
    }
    let table = TableName {
        schema: schema.to_owned(),
        table: table.to_owned(),
    };
    let marked = connection.query(&stale::mark_sql(&table, true)).await?;
    Ok(!marked.is_empty())
}

/// These methods require a session with no statements in flight and no open transaction.
impl Session {
    /// Returns the checkpoints after `applied` that must be skipped in change log `id`, and deletes
    /// that log's other rows.
    pub(crate) async fn skips(
        &mut self,
        id: &str,
        applied: Checkpoint,
    ) -> Result<Vec<Checkpoint>, PgError> {
        if !self.has_table("pgcapture.skips").await? {
            return Ok(Vec::new());
        }
        let id = quote_literal(id);
        let sql = format!(
            "DELETE FROM pgcapture.skips WHERE source = {id} AND (NOT is_requested OR commit <= '{}'); \
             SELECT commit, seq FROM pgcapture.skips WHERE source = {id}",
            applied.lsn
        );
        let rows = self.wire.query(&sql).await?;
        let skips = rows.iter();
        let skips = skips.filter_map(|row| Some(Checkpoint::new(parsed(row, 0)?, parsed(row, 1)?)));
        Ok(skips.collect())
    }

    /// Records the conflict at which the applier of change log `id` halts, for [`request_skip`].
    pub(crate) async fn record_halt(
        &mut self,
        id: &str,
        conflict: &Conflict,
    ) -> Result<(), PgError> {
        let sql = format!(
            "{SKIPS}; INSERT INTO pgcapture.skips VALUES ({}, '{}', {}, {}, false) ON CONFLICT DO NOTHING",
            quote_literal(id),
            conflict.at.lsn,
            conflict.at.seq,
            quote_literal(&conflict.to_string())
        );
        self.wire.query(&sql).await.map(drop)
    }
}
