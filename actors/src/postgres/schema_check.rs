//! The sessions of one periodic comparison of a logical replica's schema with its source's.
//!
//! Nobody has asked for this comparison, so it must not disturb a migration. Printing a view locks the view's tables until
//! the whole schema has been read. The read therefore stops as soon as another session waits for one of its locks.

use std::time::Duration;

use pgcapture_engine::{
    apply::schema::{Difference, Schema},
    checkpoint::Checkpoint,
    codes::apply::SCHEMA_UNCHECKED,
};
use tokio::time::sleep;

use super::{
    Config, Connection, PgError, Replication,
    apply::position,
    ownership::check_owners,
    schema::{self, Scope},
};

/// How often to look for a session that waits for the read.
const WAITER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Cancels the statement of process `$1` if it blocks another session, and then returns a row.
const CANCEL_IF_BLOCKING: &str = "SELECT pg_cancel_backend($1) FROM pg_locks \
     WHERE NOT granted AND $1 = ANY (pg_blocking_pids(pid)) LIMIT 1";

/// Returns whether printing all views, rules and routines would fill more than half of the server's lock table. Other
/// sessions fail while that table is full.
const NEEDS_TOO_MANY_LOCKS: &str = "SELECT count(DISTINCT refobjid) * 2 > current_setting('max_locks_per_transaction')::int8 \
       * (current_setting('max_connections')::int8 + current_setting('max_prepared_transactions')::int8) \
     FROM pg_depend WHERE classid IN ('pg_rewrite'::regclass, 'pg_proc'::regclass) \
       AND refclassid = 'pg_class'::regclass AND refobjid >= 16384";

/// A session on one of the two databases. Drop it after an error, because a statement may still be running.
#[derive(Debug)]
pub struct CheckSession {
    config: Config,
    connection: Connection,
    /// `source` or `replica`, for messages.
    side: &'static str,
}

impl CheckSession {
    pub async fn on_source(config: &Config) -> Result<Self, PgError> {
        Self::open(config.clone(), "source").await
    }

    pub async fn on_replica(config: &Config) -> Result<Self, PgError> {
        let mut session = Self::open(config.clone().on_primary(), "replica").await?;
        check_owners(&mut session.connection).await?;
        Ok(session)
    }

    async fn open(config: Config, side: &'static str) -> Result<Self, PgError> {
        let config = config.with_application_name("pgcapture/schema-check");
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        Ok(Self {
            config,
            connection,
            side,
        })
    }

    pub const fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// Returns the position of change log `id` in the replica.
    pub async fn applied(&mut self, id: &str) -> Result<Option<Checkpoint>, PgError> {
        let position = position::read(&mut self.connection, id).await?;
        Ok(position.map(|it| it.checkpoint))
    }

    /// Reads the schema.
    ///
    /// # Errors
    ///
    /// Fails if the read waits for a lock, blocks another session, or would need too many locks.
    pub async fn read(&mut self, scope: Scope<'_>) -> Result<Schema, PgError> {
        let (side, pid) = (self.side, self.connection.backend_pid());
        let failure = |text| Err(PgError::check(&SCHEMA_UNCHECKED, text));
        let mut watcher = Connection::connect(&self.config, Replication::Off).await?;
        if matches!(scope, Scope::Whole) && watcher.query_value(NEEDS_TOO_MANY_LOCKS, &[]).await? {
            return failure(format!(
                "the {side} has too many views for its max_locks_per_transaction"
            ));
        }
        let read = tokio::select! {
            read = schema::read(&mut self.connection, scope) => Some(read),
            cancelled = cancel_when_blocking(&mut watcher, pid) => cancelled.map(|()| None)?,
        };
        match read {
            Some(Err(error)) if error.is_lock_conflict() => {
                failure(format!("a table of the {side} is locked"))
            }
            Some(read) => read,
            None => failure(format!(
                "the check gave way to a statement that needed a lock on the {side}"
            )),
        }
    }

    /// Reads the replica's schema and compares it with `source`.
    pub async fn differences(
        &mut self,
        source: &Schema,
        scope: Scope<'_>,
    ) -> Result<Vec<Difference>, PgError> {
        let replica = self.read(scope).await?;
        schema::compare(source, &replica, &mut self.connection).await
    }
}

/// Returns once it has cancelled the statement of process `pid`.
async fn cancel_when_blocking(watcher: &mut Connection, pid: i32) -> Result<(), PgError> {
    loop {
        sleep(WAITER_POLL_INTERVAL).await;
        if watcher
            .query_opt(CANCEL_IF_BLOCKING, &[&pid])
            .await?
            .is_some()
        {
            return Ok(());
        }
    }
}
