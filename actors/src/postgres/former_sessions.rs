//! Terminates the sessions that an earlier owner of a job has left in a database.
//!
//! A node that is frozen or cut off does not close its connections. Its sessions would keep their locks, which block the
//! next applier on a replica and the application's migrations on a source.

use pgcapture_engine::slot::fence::SessionOwner;

use super::{Config, Connection, PgError, Replication};

const SESSIONS_OF_JOB: &str = "SELECT pid, objid::int AS epoch FROM pg_locks JOIN pg_stat_activity USING (pid) \
     WHERE locktype = 'advisory' AND mode = 'ShareLock' AND objsubid = 2 AND classid::int = $1 \
     AND datname = current_database() AND usename = session_user";

/// Terminates the sessions of the same job with a lower epoch than that of `owner`. Returns their number.
///
/// # Errors
///
/// Fails if the database is unreachable.
pub async fn terminate(config: &Config, owner: SessionOwner) -> Result<usize, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let mut former = Vec::new();
    for row in connection.query(SESSIONS_OF_JOB, &[&owner.job]).await? {
        if owner.supersedes(row.get("epoch")?) {
            former.push(row.get("pid")?);
        }
    }
    if !former.is_empty() {
        connection.terminate_sessions(&former).await?;
    }
    Ok(former.len())
}

/// Returns whether another session of our role works for the same job and epoch as this one.
pub(super) async fn has_same_owner(
    connection: &mut Connection,
    backend_pid: i32,
) -> Result<bool, PgError> {
    let sql = "SELECT count(DISTINCT pid) = 2 FROM pg_locks JOIN pg_stat_activity USING (pid) \
         WHERE locktype = 'advisory' AND mode = 'ShareLock' AND objsubid = 2 AND usename = session_user \
         AND pid IN ($1, pg_backend_pid()) GROUP BY classid, objid ORDER BY 1 DESC LIMIT 1";
    let found: Vec<bool> = connection.query_column(sql, &[&backend_pid]).await?;
    Ok(found == [true])
}
