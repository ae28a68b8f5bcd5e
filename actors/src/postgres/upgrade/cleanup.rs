//! Removes pgcapture's objects from a database that is no longer a replica, or no longer part of an
//! upgrade.
//!
//! The database may also be a source, or the replica of another change log. Objects needed for
//! those roles are kept.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::database::Database;
use crate::postgres::{
    PgError,
    apply::{
        position::{self, PositionError},
        readers::REPLICA_TABLES,
    },
    ddl, ddl_guard,
};

/// How long to wait for a stopped applier's session to end.
const APPLIER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running `pg_dump` holds locks on our tables, and other sessions queue behind a waiting `DROP`.
const LOCK_TIMEOUT_SQL: &str = "SET LOCAL lock_timeout = '2s'";

impl Database {
    /// Removes the position and the replication origin of a change log whose applier has been
    /// stopped, then calls [`Self::remove_unused`].
    pub async fn remove_replica(&mut self, log: &str) -> Result<(), PgError> {
        let deadline = Instant::now() + APPLIER_EXIT_TIMEOUT;
        // An applier that still holds the lock at the deadline serves another change log.
        while !self.try_applier_lock().await? && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        if self.has_table("sources").await? {
            position::delete(&mut self.connection, log).await?;
        }
        let origin = format!("pgcapture_{log}");
        let has_origin = "SELECT FROM pg_replication_origin WHERE roname = $1";
        let drop = "SELECT pg_replication_origin_drop($1)";
        while self.exists(has_origin, &[&origin]).await? {
            match self.connection.execute(drop, &[&origin]).await {
                // Retry: an exiting session releases its locks before it releases its replication origin.
                Err(error) if error.has_sqlstate("55006") && Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await;
                }
                result => result?,
            }
        }
        self.remove_unused().await
    }

    async fn try_applier_lock(&mut self) -> Result<bool, PgError> {
        match position::lock(&mut self.connection).await {
            Ok(()) => Ok(true),
            Err(PositionError::Held { .. }) => Ok(false),
            Err(PositionError::Postgres(error)) => Err(error),
        }
    }

    /// Returns whether an initial copy was interrupted. Its progress tables are kept, so that the
    /// next copy can replace the copied tables.
    pub async fn has_unfinished_copy(&mut self) -> Result<bool, PgError> {
        self.has_row("copies", "true", &[]).await
    }

    /// Drops the replica's bookkeeping tables and its DDL guard, unless a change log is still applied here. Then
    /// drops the `pgcapture` schema if it is empty.
    pub async fn remove_unused(&mut self) -> Result<(), PgError> {
        let schema = "SELECT oid FROM pg_namespace WHERE nspname = 'pgcapture' AND pg_has_role(nspowner, 'USAGE')";
        let tables = "SELECT c.oid::regclass::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE nspname = 'pgcapture' AND relname = ANY ($1::name[]) AND pg_has_role(relowner, 'USAGE') \
             AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')";
        let tables = self.column(tables, &[&REPLICA_TABLES]).await?;
        if !tables.is_empty()
            && self.try_applier_lock().await?
            && !self.has_row("sources", "true", &[]).await?
        {
            self.run_repeating(&ddl_guard::remove_sql()).await?;
            if !self.has_unfinished_copy().await? {
                let drop = format!("{LOCK_TIMEOUT_SQL}; DROP TABLE {}", tables.join(", "));
                self.run_ddl(&drop).await?;
            }
        }
        let is_empty = format!(
            "{schema} AND NOT EXISTS (SELECT FROM pg_depend WHERE deptype <> 'a' AND \
             (refclassid, refobjid) = (pg_namespace.tableoid, pg_namespace.oid) \
             OR (classid, objid) = (pg_namespace.tableoid, pg_namespace.oid))"
        );
        if self.exists(&is_empty, &[]).await? {
            self.run_ddl(&format!("{LOCK_TIMEOUT_SQL}; DROP SCHEMA pgcapture"))
                .await?;
        }
        Ok(())
    }

    /// Removes the event triggers that record DDL, unless a publication other than `publication`
    /// publishes their rows. Returns false if they remain because they belong to another role.
    pub async fn remove_ddl_capture(&mut self, publication: &str) -> Result<bool, PgError> {
        let found = ddl::ddl_capture(&mut self.connection, publication).await?;
        if !found.has_functions || found.is_shared {
            return Ok(true);
        }
        let of_another_role = "SELECT FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace \
             WHERE nspname = 'pgcapture' AND proname = 'record_ddl' AND NOT pg_has_role(proowner, 'USAGE')";
        if self.exists(of_another_role, &[]).await? {
            return Ok(false);
        }
        for script in &*ddl::REMOVE {
            self.run_ddl(&format!("{LOCK_TIMEOUT_SQL}; {script}"))
                .await?;
        }
        Ok(true)
    }
}
