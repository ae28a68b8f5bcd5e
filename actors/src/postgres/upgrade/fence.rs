//! Stops and allows the writes of the application.
//!
//! The fence is the database's `default_transaction_read_only`, by which drivers also find the one of several hosts
//! that takes writes. That is only a default, and some drivers begin every transaction `READ WRITE`. So each table has
//! a trigger that refuses statements while the database has the setting. Appliers fire no triggers.

use std::time::Duration;

use pgcapture_engine::codes::upgrade as codes;
use tokio::time::{Instant, sleep};

use super::database::{Database, LOOK_EVERY, RELATIONS};
use crate::postgres::{PgError, quote_ident, quote_literal};

/// Time for transactions that have written to commit: whoever is cut off in a commit does not learn its outcome.
const GRACE: Duration = Duration::from_millis(250);

/// Time for the transactions of sessions that the role may not end.
const SUPERUSER_WAIT_MAX: Duration = Duration::from_secs(2);

/// Only a superuser may end the session of a superuser.
const MAY_END: &str = "(current_setting('is_superuser') = 'on' OR usesysid NOT IN (SELECT oid FROM pg_roles WHERE rolsuper))";

/// Finds a row while the database is fenced.
pub(super) const FENCED: &str = "SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
     WHERE datname = current_database() AND setrole = 0 AND 'default_transaction_read_only=on' = ANY (setconfig)";

/// The sessions of the application. A role that may not see the kind of a session tells a walsender by its slot.
const SESSIONS: &str = "FROM pg_stat_activity WHERE datname = current_database() AND usesysid IS NOT NULL \
     AND NOT (usename = session_user AND application_name ~ '^pgcapture') \
     AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid)";

/// Sessions that are logging in: they may have read the settings, and not be in `pg_stat_activity` yet.
const STARTING: &str = "FROM pg_locks JOIN pg_database d ON d.oid = objid WHERE datname = current_database() \
     AND classid = 'pg_database'::regclass AND locktype = 'object' AND mode = 'RowExclusiveLock' AND pid IS NOT NULL";

impl Database {
    /// Gives every table its trigger, which does nothing until the database is fenced.
    pub async fn guard(&mut self) -> Result<(), PgError> {
        let function = format!(
            "CREATE OR REPLACE FUNCTION pgcapture.refuse_writes() RETURNS trigger LANGUAGE plpgsql \
             SET search_path = pg_catalog, pg_temp AS $$ BEGIN IF EXISTS ({FENCED}) THEN \
             RAISE read_only_sql_transaction USING MESSAGE = 'this database takes no writes during its upgrade', \
             HINT = 'Connect to the one that pgcapture upgrade status names.'; END IF; RETURN NULL; END $$"
        );
        self.create_own(&function).await?;
        // A statement fires the triggers of the table that it names, so partitions need their own. The tables of an
        // extension need one if they are published.
        self.alter_each(&format!(
            "SELECT 'CREATE TRIGGER pgcapture_fence BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ' || oid::regclass \
             || ' EXECUTE FUNCTION pgcapture.refuse_writes()' FROM pg_class WHERE relkind IN ('r', 'p') \
             AND oid IN (SELECT c.oid FROM {RELATIONS} \
                 UNION SELECT relid FROM pg_publication, pg_get_publication_tables(pubname::text)) \
             AND relnamespace <> 'pgcapture'::regnamespace AND pg_has_role(relowner, 'USAGE') \
             AND oid NOT IN (SELECT tgrelid FROM pg_trigger WHERE tgname = 'pgcapture_fence')"
        ))
        .await
    }

    /// Removes the triggers and their function.
    pub async fn unguard(&mut self) -> Result<(), PgError> {
        let function = "SELECT f.oid FROM pg_proc f JOIN pg_namespace n ON n.oid = pronamespace \
                        WHERE nspname = 'pgcapture' AND proname = 'refuse_writes'";
        if !self.exists(function).await? {
            return Ok(());
        }
        let triggers = format!(
            "SELECT format('DROP TRIGGER IF EXISTS %I ON %s', tgname, tgrelid::regclass) \
             FROM pg_trigger WHERE tgfoid IN ({function})"
        );
        self.alter_each(&triggers).await?;
        self.run_ddl("DROP FUNCTION IF EXISTS pgcapture.refuse_writes()")
            .await
    }

    /// Tells whether the database is read only.
    pub async fn is_fenced(&mut self) -> Result<bool, PgError> {
        self.exists(FENCED).await
    }

    /// Makes the database read only; on return no transaction of the application can commit a change any more.
    pub async fn fence(&mut self) -> Result<(), PgError> {
        let since = self
            .alter_database("SET default_transaction_read_only = on")
            .await?;
        let writers = format!("SELECT {SESSIONS} AND backend_xid IS NOT NULL");
        let began = Instant::now();
        while began.elapsed() < GRACE && self.exists(&writers).await? {
            sleep(LOOK_EVERY).await;
        }
        self.end_sessions(&since).await?;
        self.outwait_superusers().await?;
        let prepared = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
        match self.column(prepared).await?.first() {
            Some(gid) => {
                let what = format!("transaction \"{gid}\" is prepared, and could commit later");
                Err(PgError::check(&codes::CANNOT_FENCE, what))
            }
            None => Ok(()),
        }
    }

    /// Lets the database take writes. Sessions that began behind the fence would stay read only, and are ended.
    pub async fn unfence(&mut self) -> Result<(), PgError> {
        let since = self
            .alter_database("RESET default_transaction_read_only")
            .await?;
        self.end_sessions(&since).await
    }

    /// Returns since when new sessions have the setting.
    async fn alter_database(&mut self, action: &str) -> Result<String, PgError> {
        let name = self.column("SELECT current_database()").await?.concat();
        self.run(&format!("ALTER DATABASE {} {action}", quote_ident(&name)))
            .await?;
        Ok(self.column("SELECT now()").await?.concat())
    }

    /// Ends every session of the application that may have begun before a moment, and waits until they are gone.
    async fn end_sessions(&mut self, before: &str) -> Result<(), PgError> {
        let starting = self.column(&format!("SELECT pid {STARTING}")).await?;
        self.until_gone(STARTING, &starting).await?;
        let end = format!(
            "SELECT pid, pg_terminate_backend(pid) {SESSIONS} AND {MAY_END} \
             AND coalesce(backend_start <= {}, true)",
            quote_literal(before)
        );
        let ended = self.column(&end).await?;
        self.until_gone(SESSIONS, &ended).await
    }

    /// Waits until the sessions that the role may not end have no snapshot and no writes: from then on the triggers
    /// refuse their statements.
    async fn outwait_superusers(&mut self) -> Result<(), PgError> {
        let busy = format!(
            "SELECT format('process %s of superuser %I', pid, usename) {SESSIONS} AND NOT {MAY_END} \
             AND (backend_xid IS NOT NULL OR backend_xmin IS NOT NULL)"
        );
        let began = Instant::now();
        while let Some(session) = self.column(&busy).await?.first() {
            if began.elapsed() > SUPERUSER_WAIT_MAX {
                let what =
                    format!("{session} is in a transaction, and only a superuser may end it");
                return Err(PgError::check(&codes::CANNOT_FENCE, what));
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    async fn until_gone(&mut self, from: &str, pids: &[String]) -> Result<(), PgError> {
        let left = format!("SELECT {from} AND pid IN ({})", pids.join(", "));
        while !pids.is_empty() && self.exists(&left).await? {
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }
}
