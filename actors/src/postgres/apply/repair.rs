//! Operator requests to an applier: skip the change at which it halted, or copy a table again.
//!
//! Requests are stored as rows in the replica's database, so they reach whichever node runs the
//! applier next.

use pgcapture_engine::{apply::conflict::Conflict, checkpoint::Checkpoint, dump::TableName};

use super::{Session, readers::grant_to_owner_sql, stale, tables::has_table};
use crate::postgres::{Config, Connection, PgError, Replication, Row, ownership::check_owners};

/// Holds one row for the conflict at which an applier halted, and one for each earlier conflict in
/// the same transaction that must be skipped.
const SKIPS: &str = "CREATE TABLE IF NOT EXISTS pgcapture.skips (source text, commit pg_lsn, seq bigint, \
     message text NOT NULL, is_requested boolean NOT NULL, PRIMARY KEY (source, commit, seq))";

/// A request that the command has confirmed must survive a crash of the replica.
const SETTINGS: &str = "SET lock_timeout = '10s'; \
     SELECT set_config('synchronous_commit', 'local', false) WHERE current_setting('synchronous_commit') = 'off'";

async fn connect(config: &Config) -> Result<Connection, PgError> {
    let config = config.clone().with_application_name("pgcapture/repair");
    let mut connection = Connection::connect(&config.on_primary(), Replication::Off).await?;
    connection.batch_execute(SETTINGS).await?;
    check_owners(&mut connection).await?;
    Ok(connection)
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
    let sql = "UPDATE pgcapture.skips SET is_requested = true WHERE source = $1 AND NOT is_requested RETURNING message";
    let messages: Vec<String> = connection.query_column(sql, &[&name]).await?;
    Ok(messages.into_iter().next())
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
    stale::mark(&mut connection, &table, true).await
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
        if !has_table(&mut self.connection, "pgcapture.skips").await? {
            return Ok(Vec::new());
        }
        let sql = "WITH deleted AS (DELETE FROM pgcapture.skips WHERE source = $1 AND (NOT is_requested OR commit <= $2)) \
                   SELECT commit, seq FROM pgcapture.skips WHERE source = $1 AND is_requested AND commit > $2";
        let rows = self.connection.query(sql, &[&id, &applied.lsn]).await?;
        let checkpoint = |row: &Row| Ok(Checkpoint::new(row.get("commit")?, row.get("seq")?));
        rows.iter().map(checkpoint).collect()
    }

    /// Records the conflict at which the applier of change log `id` halts, for [`request_skip`].
    pub(crate) async fn record_halt(
        &mut self,
        id: &str,
        conflict: &Conflict,
    ) -> Result<(), PgError> {
        let create = vec![SKIPS.to_owned(), grant_to_owner_sql(&["skips"])];
        self.run_own_ddl(create).await?;
        let sql =
            "INSERT INTO pgcapture.skips VALUES ($1, $2, $3, $4, false) ON CONFLICT DO NOTHING";
        let (seq, message) = (i64::from(conflict.at.seq), conflict.to_string());
        self.connection
            .execute(sql, &[&id, &conflict.at.lsn, &seq, &message])
            .await
    }
}
