//! Requests of an operator to an applier: skip the change at which it has halted, or copy a table again.
//!
//! The requests are rows in the replica's database, so they reach whichever node runs the applier next.

use pgcapture_engine::{apply::conflict::Conflict, checkpoint::Checkpoint, dump::TableName};

use super::{Session, stale};
use crate::postgres::{
    Config, Connection, PgError, Replication, quote_literal,
    row::{first_flag, first_text, parsed},
};

/// One row for the conflict at which an applier has halted, and one for each earlier conflict of the same transaction
/// that is to be skipped.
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

/// Marks the statement or change at which the applier `name` has halted as to be skipped, and returns its
/// description; `None` when the applier has not halted at a conflict. It takes effect when the applier starts again.
///
/// # Errors
///
/// When the replica cannot be reached.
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

/// Has the applier `name` copy a table again, and returns whether the replica has such a table. Until then the
/// changes of the table that conflict are passed over.
///
/// # Errors
///
/// When the replica cannot be reached.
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

/// For both of these the session must be settled and outside a transaction.
impl Session {
    /// Returns the entries of the log `id` after `applied` that are to be skipped, and forgets all other rows.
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

    /// Notes the conflict at which the applier of the log `id` halts, for [`request_skip`].
    pub(crate) async fn note_halt(&mut self, id: &str, conflict: &Conflict) -> Result<(), PgError> {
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
