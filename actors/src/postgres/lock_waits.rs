//! Runs statements that lock several of the application's tables, and gives way to a migration that could deadlock with them.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Connection, PgError};

/// A deadlock aborts the session whose `deadlock_timeout` expires first. With this short lock timeout,
/// our wait usually ends before any session is aborted.
pub(super) const SHORT_WAITS: &str = "SET lock_timeout = '100ms'";

/// Sets the lock timeout to 1.5 times `deadlock_timeout`, because autovacuum yields only to a wait
/// longer than that setting.
///
/// If another session starts to wait after our own deadlock check, our wait still ends before that session's check.
const LONG_WAITS: &str = "SELECT set_config('lock_timeout', (setting::int8 * 3 / 2)::text, false) \
     FROM pg_settings WHERE name = 'deadlock_timeout'";

/// Every Nth attempt has [`LONG_WAITS`].
const LONG_ATTEMPT_INTERVAL: u32 = 20;

const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_TIME_MAX: Duration = Duration::from_secs(600);

/// Returns the body of a `DO` block that takes locks in short attempts, for a transaction that must keep them. `command` is an
/// expression or a query for the `LOCK` statement. If it is NULL, nothing is locked.
pub(super) fn lock_block(command: &str) -> String {
    include_str!("lock_waits.sql").replace("/* command */", command)
}

/// Runs `sql` as one transaction. If another session has locked a table, the transaction rolls back and is retried.
///
/// # Errors
///
/// SQLSTATE 55P03 if a table is still locked after 10 minutes.
pub async fn execute_yielding(connection: &mut Connection, sql: &str) -> Result<(), PgError> {
    let deadline = Instant::now() + RETRY_TIME_MAX;
    let mut attempt = 0_u32;
    let result = loop {
        attempt += 1;
        let is_long = attempt.is_multiple_of(LONG_ATTEMPT_INTERVAL);
        connection
            .batch_execute(if is_long { LONG_WAITS } else { SHORT_WAITS })
            .await?;
        match connection.batch_execute(sql).await {
            Err(error) if error.is_lock_conflict() && Instant::now() < deadline => {
                sleep(RETRY_DELAY).await;
            }
            result => break result,
        }
    };
    result.and(connection.batch_execute("SET lock_timeout = 0").await)
}
