//! Keeps other roles from changing a logical replica's objects while a superuser writes to them.
//!
//! [`super::guard`] inspects a table once, and then relies on the result. An owner that can log in to the replica could
//! add a constraint or a trigger afterwards, whose code would run as the superuser. A schema's owner could replace the whole
//! table. Event triggers therefore reject such DDL while a session holds the database's apply lock. The next session
//! inspects the tables again.

use std::time::Duration;

use pgcapture_engine::{apply::stand_ins::ROLE_PATTERN, codes::initial_copy::OPEN_TRANSACTION};
use tokio::time::{Instant, sleep};

use super::{
    Connection, PgError, apply::position::LOCK_KEY, event_triggers::without_triggers_sql,
    private_function::make_private_sql, quote_literal, read_only::FENCED,
};

/// The guard's function, if it is installed and the session's role may alter it.
const OURS: &str = "FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace \
     WHERE nspname = 'pgcapture' AND proname = 'guard_ddl' AND pg_has_role(proowner, 'USAGE')";

/// A role is trusted if it may execute the function, which superusers always may. It stays trusted after `SET ROLE`, but not
/// when it runs an owner's code as that owner, as autovacuum does. A cast to `regproc` would need `USAGE` on the schema.
const IS_TRUSTED: &str = "(SELECT has_function_privilege(f.oid, 'EXECUTE') \
      OR current_setting('role') = current_user::text AND has_function_privilege(session_user, f.oid, 'EXECUTE') \
     FROM pg_proc f JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = 'pgcapture' AND proname = 'guard_ddl')";

/// The function's setting that holds a time at which the guard was already committed.
const ACTIVE_SINCE: &str = "pgcapture.active_since";

const DROP: &str = "DROP FUNCTION pgcapture.guard_ddl CASCADE";

/// How long an initial copy waits for the older transactions.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The statements that the guard rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuardedDdl {
    /// For a whole schema, whose owners are roles of the replica's server.
    All,
    /// Only statements with which a schema's owner could replace an object. The database may have other users.
    Replacements,
}

impl GuardedDdl {
    pub(super) const fn of_replica(is_whole: bool) -> Self {
        if is_whole {
            Self::All
        } else {
            Self::Replacements
        }
    }

    fn install_sql(self) -> String {
        let script = match self {
            Self::All => include_str!("ddl_guard/all_ddl.sql"),
            Self::Replacements => include_str!("ddl_guard/replacements.sql"),
        };
        script
            .replace("/* is trusted */", IS_TRUSTED)
            .replace("/* lock key */", LOCK_KEY)
            .replace("/* stand-in pattern */", &quote_literal(ROLE_PATTERN))
            + &make_private_sql("pgcapture.guard_ddl")
    }

    /// The `provolatile` of the function, which tells the two scripts apart.
    const fn volatility(self) -> char {
        match self {
            Self::All => 'v',
            Self::Replacements => 's',
        }
    }

    /// Returns the condition that `role` could run a statement that the guard rejects.
    fn affects_sql(self, role: &str) -> String {
        let untrusted =
            format!("NOT has_function_privilege({role}, 'pgcapture.guard_ddl()', 'EXECUTE')");
        match self {
            Self::All => untrusted,
            Self::Replacements => format!(
                "{untrusted} AND EXISTS (SELECT FROM pg_roles r WHERE pg_has_role({role}, r.oid, 'MEMBER') \
                 AND (has_database_privilege(r.oid, current_database(), 'CREATE') \
                 OR r.oid IN (SELECT nspowner FROM pg_namespace)))"
            ),
        }
    }

    /// Selects the open transactions that began before the time `$1`, which may not fire the new event triggers.
    fn older_transactions_sql(self) -> String {
        format!(
            "FROM pg_stat_activity WHERE datname = current_database() AND xact_start <= $1::timestamptz AND {}",
            self.affects_sql("usesysid")
        )
    }
}

/// Installs the guard for an initial copy, if the session's role is a superuser. The session must hold the apply lock.
///
/// # Errors
///
/// [`OPEN_TRANSACTION`] if a transaction that the guard may have missed does not end.
pub(super) async fn install_for_copy(
    connection: &mut Connection,
    ddl: GuardedDdl,
) -> Result<(), PgError> {
    install(connection, ddl).await?;
    let Some(since) = active_since(connection).await? else {
        return Ok(());
    };
    let deadline = Instant::now() + WAIT_MAX;
    let sql = format!(
        "SELECT format('role %I has an open transaction in process %s', usename, pid) {} \
         UNION ALL SELECT format('role %I has prepared transaction %L', owner, gid) FROM pg_prepared_xacts \
         WHERE database = current_database() AND {} LIMIT 1",
        ddl.older_transactions_sql(),
        ddl.affects_sql("owner"),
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
pub(super) async fn install_for_applier(
    connection: &mut Connection,
    ddl: GuardedDdl,
) -> Result<(), PgError> {
    if !install(connection, ddl).await? || connection.query(FENCED, &[]).await?.is_empty() {
        return Ok(());
    }
    let (since, sql) = (
        now(connection).await?,
        format!("SELECT pid {}", ddl.older_transactions_sql()),
    );
    let older: Vec<i32> = connection.query_column(&sql, &[&since]).await?;
    connection.terminate_sessions(&older).await
}

/// Returns whether it has created the guard. It replaces a guard of the other kind, which an earlier replica can have left.
async fn install(connection: &mut Connection, ddl: GuardedDdl) -> Result<bool, PgError> {
    let is_needed = format!(
        "SELECT current_setting('is_superuser')::boolean AND NOT EXISTS (SELECT {OURS} AND provolatile = '{}')",
        ddl.volatility()
    );
    let is_needed: bool = connection.query_value(&is_needed, &[]).await?;
    if is_needed {
        let install = without_triggers_sql("true", &ddl.install_sql());
        let sql = format!("{}; {install}", remove_sql());
        connection.batch_execute(&sql).await?;
    }
    Ok(is_needed)
}

/// Returns a time after the guard's installation, or `None` if there is no guard. The time is stored, so that a repeated
/// attempt does not wait for newer transactions.
async fn active_since(connection: &mut Connection) -> Result<Option<String>, PgError> {
    let sql = format!(
        "SELECT (SELECT split_part(setting, '=', 2) FROM unnest(proconfig) setting \
         WHERE starts_with(setting, '{ACTIVE_SINCE}=')) {OURS}"
    );
    let stored: Vec<Option<String>> = connection.query_column(&sql, &[]).await?;
    match stored.into_iter().next() {
        None => Ok(None),
        Some(Some(since)) => Ok(Some(since)),
        Some(None) => {
            let since = now(connection).await?;
            let store = set_sql(ACTIVE_SINCE, &quote_literal(&since));
            connection.batch_execute(&store).await?;
            Ok(Some(since))
        }
    }
}

async fn now(connection: &mut Connection) -> Result<String, PgError> {
    connection.query_value("SELECT now()::text", &[]).await
}

/// Returns a statement that tells an installed guard whether a copy is unfinished. The guard then also rejects DDL between
/// the copy's attempts, because a resumed copy does not inspect the objects that it has created.
pub(super) fn set_copying_sql(is_copying: bool) -> String {
    set_sql("pgcapture.is_copying", &is_copying.to_string())
}

fn set_sql(setting: &str, value: &str) -> String {
    let alter = format!("ALTER FUNCTION pgcapture.guard_ddl SET {setting} = {value}");
    without_triggers_sql(&format!("EXISTS (SELECT {OURS})"), &alter)
}

/// Returns a statement that removes the guard, if it is installed.
pub(super) fn remove_sql() -> String {
    without_triggers_sql(&format!("EXISTS (SELECT {OURS})"), DROP)
}
