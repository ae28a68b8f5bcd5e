//! Keeps the owners of a logical replica's objects from changing them while a superuser writes to them.
//!
//! [`super::guard`] inspects a table once, and then relies on the result. An owner that can log in to the replica could
//! add a constraint or a trigger afterwards, whose code would run as the superuser. The event triggers of `ddl_guard.sql`
//! therefore reject its DDL while a session holds the database's apply lock. The next session inspects the tables again.

use std::time::Duration;

use pgcapture_engine::codes::initial_copy::OPEN_TRANSACTION;
use tokio::time::{Instant, sleep};

use super::{
    Connection, PgError, apply::position::LOCK_KEY, event_triggers::without_triggers_sql,
    private_function::make_private_sql, read_only::FENCED,
};

const INSTALL: &str = include_str!("ddl_guard.sql");

/// Returns a row if the guard is installed, and the session's role may alter it.
const OURS: &str = "SELECT FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace \
     WHERE nspname = 'pgcapture' AND proname = 'guard_ddl' AND pg_has_role(proowner, 'USAGE')";

/// The open transactions of untrusted roles that began before the time `$1`. They may not fire new event triggers.
const OLDER_TRANSACTIONS: &str = "FROM pg_stat_activity WHERE datname = current_database() AND xact_start <= $1::timestamptz \
     AND NOT has_function_privilege(usesysid, 'pgcapture.guard_ddl()', 'EXECUTE')";

const PREPARED_TRANSACTIONS: &str = "SELECT format('role %I has prepared transaction %L', owner, gid) FROM pg_prepared_xacts \
     WHERE database = current_database() AND NOT has_function_privilege(owner, 'pgcapture.guard_ddl()', 'EXECUTE')";

/// How long an initial copy waits for the older transactions.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Installs the guard for an initial copy, if the session's role is a superuser. The session must hold the apply lock.
///
/// # Errors
///
/// [`OPEN_TRANSACTION`] if a transaction that the guard may have missed does not end.
pub(super) async fn install_for_copy(connection: &mut Connection) -> Result<(), PgError> {
    install(connection).await?;
    if connection.query(OURS, &[]).await?.is_empty() {
        return Ok(());
    }
    let (since, deadline) = (now(connection).await?, Instant::now() + WAIT_MAX);
    let sql = format!(
        "SELECT format('role %I has an open transaction in process %s', usename, pid) {OLDER_TRANSACTIONS} \
         UNION ALL {PREPARED_TRANSACTIONS} LIMIT 1"
    );
    loop {
        let open: Vec<String> = connection.query_column(&sql, &[&since]).await?;
        match open.into_iter().next() {
            None => return Ok(()),
            Some(text) if Instant::now() >= deadline => {
                return Err(PgError::check(&OPEN_TRANSACTION, text));
            }
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Installs the guard for an applier, if the session's role is a superuser. The session must hold the apply lock.
///
/// The application reconnects to a former source right after a switchover. In such a read-only database, this terminates
/// the transactions that the guard may have missed.
pub(super) async fn install_for_applier(connection: &mut Connection) -> Result<(), PgError> {
    if !install(connection).await? || connection.query(FENCED, &[]).await?.is_empty() {
        return Ok(());
    }
    let (since, sql) = (
        now(connection).await?,
        format!("SELECT pid {OLDER_TRANSACTIONS}"),
    );
    let older: Vec<i32> = connection.query_column(&sql, &[&since]).await?;
    connection.terminate_sessions(&older).await
}

/// Returns whether it has created the guard.
async fn install(connection: &mut Connection) -> Result<bool, PgError> {
    let is_needed =
        format!("SELECT current_setting('is_superuser')::boolean AND NOT EXISTS ({OURS})");
    let is_needed: bool = connection.query_value(&is_needed, &[]).await?;
    if is_needed {
        let install =
            INSTALL.replace("/* lock key */", LOCK_KEY) + &make_private_sql("pgcapture.guard_ddl");
        let sql = without_triggers_sql("true", &install);
        connection.batch_execute(&sql).await?;
    }
    Ok(is_needed)
}

async fn now(connection: &mut Connection) -> Result<String, PgError> {
    connection.query_value("SELECT now()::text", &[]).await
}

/// Returns a statement that tells an installed guard whether a copy is unfinished. The guard then also rejects DDL between
/// the copy's attempts, because a resumed copy does not inspect the objects that it has created.
pub(super) fn set_copying_sql(is_copying: bool) -> String {
    let alter =
        format!("ALTER FUNCTION pgcapture.guard_ddl SET pgcapture.is_copying = {is_copying}");
    without_triggers_sql(&format!("EXISTS ({OURS})"), &alter)
}

/// Returns a statement that removes the guard, if it is installed.
pub(super) fn remove_sql() -> String {
    let drop = "DROP FUNCTION pgcapture.guard_ddl CASCADE";
    without_triggers_sql(&format!("EXISTS ({OURS})"), drop)
}
