//! Fences and unfences a database against the application's writes.
//!
//! The fence is the database's `default_transaction_read_only` setting, which drivers also use to
//! find the writable host among several. It is only a default, and some drivers begin every
//! transaction as `READ WRITE`. Each table therefore also has a trigger that rejects writes while
//! the setting is on. Appliers fire no triggers.

use std::time::Duration;

use pgcapture_engine::apply::fence::FenceState;
use pgcapture_engine::codes::upgrade as codes;
use tokio::time::{Instant, sleep};

use super::database::{Database, POLL_INTERVAL, RELATIONS};
use crate::postgres::{
    PgError, apply::readers::REPLICA_TABLES, former_source, quote_ident, read_only::FENCED,
};

/// Grace period for write transactions to commit. A client that is terminated during its commit
/// does not learn the outcome.
const GRACE: Duration = Duration::from_millis(250);

/// How long to wait for the transactions of sessions that the role may not terminate.
const SUPERUSER_TIMEOUT: Duration = Duration::from_secs(2);

const LONG_TRANSACTION: Duration = Duration::from_secs(2);

/// Only a superuser may terminate a superuser's session.
const MAY_TERMINATE: &str = "(current_setting('is_superuser') = 'on' OR usesysid NOT IN (SELECT oid FROM pg_roles WHERE rolsuper))";

/// Lists the writers that the fence would not stop. A superuser's setting counts only if our role is a superuser too,
/// and so can reset it.
pub(super) const BYPASSES: &str = "SELECT format('subscription %I is enabled', subname) AS name FROM pg_subscription \
     JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database() AND subenabled \
     UNION SELECT format('role %I would ignore the fence until you run ALTER ROLE %1$I%s RESET default_transaction_read_only', \
      rolname, ' IN DATABASE ' || quote_ident(datname)) \
     FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase, \
      unnest(setconfig) setting \
     WHERE setting ~* '^default_transaction_read_only=(of|f|n|0)' AND (setdatabase = 0 OR datname = current_database()) \
     AND rolcanlogin AND rolname <> session_user AND (NOT rolsuper OR current_setting('is_superuser')::boolean) \
     AND has_database_privilege(r.oid, current_database(), 'CONNECT')";

/// The application's sessions. Walsenders are recognized by their slot, because the role may not be
/// able to see a session's backend type.
const SESSIONS: &str = "FROM pg_stat_activity WHERE datname = current_database() AND usesysid IS NOT NULL \
     AND NOT (usename = session_user AND application_name ~ '^pgcapture') \
     AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid)";

/// Sessions that are logging in. They may already have read the settings without appearing in
/// `pg_stat_activity`.
const STARTING: &str = "FROM pg_locks JOIN pg_database d ON d.oid = objid WHERE datname = current_database() \
     AND classid = 'pg_database'::regclass AND locktype = 'object' AND mode = 'RowExclusiveLock' AND pid IS NOT NULL";

impl Database {
    /// Adds the fence trigger to every table. The trigger does nothing until the database is fenced.
    ///
    /// The trigger ignores our own sessions, so that a login trigger that writes cannot keep us from
    /// removing the fence.
    pub async fn install_fence_triggers(&mut self) -> Result<(), PgError> {
        let function = format!(
            "CREATE OR REPLACE FUNCTION pgcapture.refuse_writes() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER \
             SET search_path = pg_catalog, pg_temp AS $$ BEGIN IF EXISTS ({FENCED}) \
             AND NOT (session_user = current_user AND current_setting('application_name') ~ '^pgcapture') THEN \
             RAISE read_only_sql_transaction USING MESSAGE = 'this database takes no writes during its upgrade', \
             HINT = 'Connect to the one that pgcapture upgrade status names.'; END IF; RETURN NULL; END $$"
        );
        self.create_pgcapture_objects(&function, None).await?;
        self.add_missing_fence_triggers().await
    }

    /// Marks this database as a former source, so that recopies keep the data outside `publication`
    /// once it is the replica. Call this after [`Self::install_fence_triggers`].
    pub async fn protect_unpublished(&mut self, publication: &str) -> Result<(), PgError> {
        self.run_ddl(&former_source::mark_sql(publication)).await
    }

    /// Adds the fence trigger to the tables that lack it. If no table lacks it, this must change
    /// nothing, because any catalog change makes a switchover compare the schemas again.
    pub async fn add_missing_fence_triggers(&mut self) -> Result<(), PgError> {
        // A statement fires only the triggers of the table that it names, so partitions need their
        // own. An extension's tables need one if they are published.
        self.alter_each(&format!(
            "SELECT oid, 'CREATE TRIGGER pgcapture_fence BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ' || oid::regclass \
             || ' EXECUTE FUNCTION pgcapture.refuse_writes()' FROM pg_class WHERE relkind IN ('r', 'p') \
             AND oid IN (SELECT c.oid FROM {RELATIONS} \
                 UNION SELECT relid FROM pg_publication, pg_get_publication_tables(pubname::text)) \
             AND relnamespace <> 'pgcapture'::regnamespace AND pg_has_role(relowner, 'USAGE') \
             AND oid NOT IN (SELECT tgrelid FROM pg_trigger WHERE tgname = 'pgcapture_fence')"
        ))
        .await
    }

    /// Describes a long transaction of the application whose lock would keep a trigger from being removed, or a
    /// replica identity from being restored.
    pub async fn fence_lock_holder(&mut self) -> Result<Option<String>, PgError> {
        let relations = "SELECT tgrelid FROM pg_trigger WHERE tgname = 'pgcapture_fence' \
             UNION ALL SELECT oid FROM pg_class WHERE relreplident = 'f'";
        self.lock_holder(relations).await
    }

    /// Describes a long transaction of the application whose lock would keep the source's replica identities from being
    /// restored, or the tables of an upgrade from being dropped there.
    pub async fn cleanup_lock_holder(&mut self) -> Result<Option<String>, PgError> {
        let names = Vec::from_iter(
            REPLICA_TABLES
                .iter()
                .map(|it| format!("to_regclass('pgcapture.{it}')")),
        );
        let mut relations = format!("SELECT unnest(ARRAY[{}])", names.join(", "));
        if self.has_table("upgrade_identities").await? {
            relations.push_str(" UNION ALL SELECT relation FROM pgcapture.upgrade_identities");
        }
        self.lock_holder(&relations).await
    }

    /// `relations` is a query for OIDs.
    async fn lock_holder(&mut self, relations: &str) -> Result<Option<String>, PgError> {
        let locks = format!(
            "FROM pg_locks WHERE granted AND mode <> 'SIReadLock' AND pid IN (SELECT pid {SESSIONS}) \
             AND relation IN ({relations})"
        );
        let holders = self
            .column(&format!("SELECT DISTINCT virtualtransaction {locks}"), &[])
            .await?;
        if holders.is_empty() {
            return Ok(None);
        }
        // Wait and check again, because our role might not see the `xact_start` of other roles.
        sleep(LONG_TRANSACTION).await;
        let remaining = format!(
            "SELECT format('process %s holds a lock on %s', pid, relation::regclass) {locks} \
             AND virtualtransaction = ANY ($1) LIMIT 1"
        );
        Ok(self.column(&remaining, &[&holders]).await?.pop())
    }

    /// Removes the triggers and their function.
    pub async fn remove_fence_triggers(&mut self) -> Result<(), PgError> {
        let function = "SELECT f.oid FROM pg_proc f JOIN pg_namespace n ON n.oid = pronamespace \
                        WHERE nspname = 'pgcapture' AND proname = 'refuse_writes'";
        if !self.exists(function, &[]).await? {
            return Ok(());
        }
        let triggers = format!(
            "SELECT tgrelid, format('DROP TRIGGER IF EXISTS %I ON %s', tgname, tgrelid::regclass) \
             FROM pg_trigger WHERE tgfoid IN ({function})"
        );
        self.alter_each(&triggers).await?;
        self.run_ddl("DROP FUNCTION IF EXISTS pgcapture.refuse_writes()")
            .await
    }

    pub async fn is_fenced(&mut self) -> Result<bool, PgError> {
        self.exists(FENCED, &[]).await
    }

    /// Describes each subscription and role setting whose writes the fence would not stop.
    pub async fn fence_bypasses(&mut self) -> Result<Vec<String>, PgError> {
        self.column(BYPASSES, &[]).await
    }

    pub async fn fence_state(&mut self, slot: &str) -> Result<FenceState, PgError> {
        Ok(FenceState {
            has_slot: self.has_slot(slot).await?,
            is_read_only: self.is_fenced().await?,
            bypasses: self.fence_bypasses().await?,
        })
    }

    /// Makes the database read-only. On return, no application transaction can commit a change.
    pub async fn fence(&mut self) -> Result<(), PgError> {
        let since = self
            .alter_database("SET default_transaction_read_only = on")
            .await?;
        let prepared = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
        let writers =
            format!("SELECT '' {SESSIONS} AND backend_xid IS NOT NULL UNION ALL {prepared}");
        let started = Instant::now();
        while started.elapsed() < GRACE && self.exists(&writers, &[]).await? {
            sleep(POLL_INTERVAL).await;
        }
        self.terminate_sessions(&since).await?;
        self.wait_for_superusers().await?;
        match self.column(prepared, &[]).await?.first() {
            Some(gid) => {
                let what = format!("transaction \"{gid}\" is prepared, and could commit later");
                Err(PgError::check(&codes::CANNOT_FENCE, what))
            }
            None => Ok(()),
        }
    }

    /// Makes the database writable. Terminates the sessions that started while it was fenced,
    /// because they would stay read-only.
    pub async fn unfence(&mut self) -> Result<(), PgError> {
        let since = self
            .alter_database("RESET default_transaction_read_only")
            .await?;
        self.terminate_sessions(&since).await
    }

    /// Alters a database setting, and returns the time from which new sessions have it.
    async fn alter_database(&mut self, action: &str) -> Result<String, PgError> {
        let name = self.current_database().await?;
        self.run_repeating(&format!("ALTER DATABASE {} {action}", quote_ident(&name)))
            .await?;
        self.connection.query_value("SELECT now()::text", &[]).await
    }

    /// Terminates every application session that may have started before `before`, and waits for
    /// them to exit.
    async fn terminate_sessions(&mut self, before: &str) -> Result<(), PgError> {
        let starting = format!("SELECT pid {STARTING}");
        let starting: Vec<i32> = self.connection.query_column(&starting, &[]).await?;
        self.until_gone(STARTING, &starting).await?;
        let end = format!(
            "SELECT pid, pg_terminate_backend(pid) {SESSIONS} AND {MAY_TERMINATE} \
             AND coalesce(backend_start <= $1::timestamptz, true)"
        );
        let ended = self.connection.query(&end, &[&before]).await?;
        let ended = ended.iter().map(|row| row.get("pid"));
        let ended = ended.collect::<Result<Vec<i32>, _>>()?;
        self.until_gone(SESSIONS, &ended).await
    }

    /// Waits until the sessions that the role may not terminate have no snapshot and no writes.
    /// After that, the triggers reject their writes.
    async fn wait_for_superusers(&mut self) -> Result<(), PgError> {
        let busy = format!(
            "SELECT format('process %s of superuser %I', pid, usename) {SESSIONS} AND NOT {MAY_TERMINATE} \
             AND (backend_xid IS NOT NULL OR backend_xmin IS NOT NULL)"
        );
        let started = Instant::now();
        while let Some(session) = self.column(&busy, &[]).await?.first() {
            if started.elapsed() > SUPERUSER_TIMEOUT {
                let what =
                    format!("{session} is in a transaction, and only a superuser may terminate it");
                return Err(PgError::check(&codes::CANNOT_FENCE, what));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn until_gone(&mut self, from: &str, pids: &[i32]) -> Result<(), PgError> {
        let left = format!("SELECT {from} AND pid = ANY ($1)");
        while !pids.is_empty() && self.exists(&left, &[&pids]).await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
