//! A session in one of the two databases of an upgrade. Runs DDL and the steps that turn the
//! database into a source or a replica.

use std::time::Duration;

use pgcapture_engine::{codes::upgrade as codes, lsn::Lsn, slot::history::Server};
use tokio::time::sleep;

use crate::postgres::{
    Config, Connection, Parameter, PgError, Replication,
    apply::{
        hooks,
        position::{self, Position, PositionError},
        readers::REVOKE_DEFAULT_WRITES,
    },
    catalog, ddl_guard,
    event_triggers::{FIRES_ON_REPLICA, scripts_query},
    history::switches,
    ownership::check_owners,
    quote_literal,
};

/// The application's relations, as `c` in schema `n`. Excludes those that belong to PostgreSQL,
/// pgcapture or an extension.
pub(super) const RELATIONS: &str = "pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
     AND n.nspname !~ '^(pg_.*|information_schema|pgcapture)$' \
     AND NOT EXISTS (SELECT FROM pg_depend d JOIN pg_extension e ON e.oid = d.refobjid \
         WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e' \
         AND c.oid <> ALL (coalesce(e.extconfig, '{}')))";

/// The qualified name of a relation from `RELATIONS`.
pub(super) const NAME: &str = "format('%I.%I', n.nspname, c.relname)";

/// Selects the grants that our tables lack. A repeated grant would rewrite the catalog row, and could make a concurrent one fail.
///
/// `pg_dump` fails unless its role may read these tables, so everyone may read those that hold only positions and catalog
/// entries. Conflicts show the keys of rows, and are for the database's owner. DDL capture manages the grants of its own tables.
const MISSING_GRANTS: &str = "SELECT 'GRANT USAGE ON SCHEMA pgcapture TO PUBLIC;' FROM pg_namespace \
     WHERE nspname = 'pgcapture' AND pg_has_role(nspowner, 'USAGE') AND NOT has_schema_privilege('public', oid, 'USAGE') \
     UNION ALL SELECT format('GRANT SELECT ON %s TO %s;', oid::regclass, reader) FROM pg_class, \
     LATERAL (SELECT CASE WHEN relname IN ('sources', 'upgrade_identities', 'copies', 'copied_pieces', 'stale_tables', \
      'hooks', 'renames', 'source_catalog') THEN 'public' ELSE 'pg_database_owner' END::name) r (reader) \
     WHERE relnamespace = 'pgcapture'::regnamespace AND relkind IN ('r', 'S') AND relname !~ '^ddl_' \
     AND pg_has_role(relowner, 'USAGE') AND NOT has_table_privilege(reader, oid, 'SELECT')";

/// Poll interval for server state that has no notification. It is short because the application is
/// waiting.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(2);

const APPLIER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The two keys of the switchover's advisory lock: "pgcu" and 1.
const LOCK: &str = "1885823861, 1";

/// Prefix of the logical message that marks the position a replica must reach.
const MARK: &str = "pgcapture.switchover";

/// Session settings. Our DDL is not recorded, so it is not replayed on the other database. Commits
/// are flushed to disk, but wait for standbys only if the application's commits do.
const SESSION: &str = "SET pgcapture.replaying = on; SET search_path = ''; SET DateStyle = ISO; \
     SELECT set_config('synchronous_commit', 'local', false) WHERE current_setting('synchronous_commit') = 'off'";

/// The lock timeout of each attempt, in milliseconds. The application queues behind the waiting
/// request. The last one exceeds the default `deadlock_timeout`, after which autovacuum yields.
const LOCK_TIMEOUTS_MS: [u64; 5] = [50, 50, 200, 200, 1_500];

/// Maximum attempts of a transaction that conflicts with other catalog changes, such as the agent's update of the event
/// triggers. An attempt fails only after the other transaction has committed, so the next one needs no delay.
const CONFLICT_ATTEMPTS_MAX: u32 = 5;

pub(super) const TABLE_LOCKED: &str = "a long-running transaction holds a lock on the table";

/// Maximum number of times to generate a list of statements, if tables are renamed or dropped while it runs.
const ALTER_ROUNDS_MAX: usize = 10;

#[derive(Clone, Copy, Debug)]
pub(super) enum Altered {
    Done,
    /// The application has dropped or renamed the table meanwhile.
    Missing,
    /// Every attempt to lock the table has timed out.
    Locked,
}

/// Returns a statement that raises `undefined_table` if `name` no longer refers to the table `oid`.
fn same_table_check(oid: u32, name: &str) -> String {
    let block = format!(
        "BEGIN IF to_regclass({}) IS DISTINCT FROM {oid}::oid THEN RAISE undefined_table; END IF; END",
        quote_literal(name)
    );
    format!("DO {}", quote_literal(&block))
}

/// A session in one database. Its calls have no timeout, so the caller must apply one.
#[derive(Debug)]
pub struct Database {
    pub(super) connection: Connection,
    pub(super) config: Config,
    /// Whether the role may set `session_replication_role`.
    pub(super) is_replica_role: bool,
}

/// Disables the application's event triggers, which could reject or log our own DDL. `begin` and
/// `end` run in one transaction, so no other session sees the triggers disabled.
#[derive(Debug)]
pub(super) struct Mute {
    pub(super) begin: String,
    pub(super) end: String,
}

impl Mute {
    pub(super) fn around(&self, sql: &str) -> String {
        format!("{}{sql}\n;{}", self.begin, self.end)
    }
}

impl Database {
    /// Connects without interfering with a running switchover.
    pub async fn connect(config: &Config) -> Result<Self, PgError> {
        let config = config.clone().with_application_name("pgcapture/upgrade");
        let config = config.on_primary();
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        connection.batch_execute(SESSION).await?;
        let is_replica_role = match connection
            .batch_execute("SET session_replication_role = replica")
            .await
        {
            Ok(()) => true,
            Err(error) if error.is_insufficient_privilege() => false,
            Err(error) => return Err(error),
        };
        Ok(Self {
            connection,
            config,
            is_replica_role,
        })
    }

    /// Connects as the only session that may fence and unfence the database, and terminates the
    /// previous one. A node that was frozen during a switchover thus resumes without its
    /// connection.
    pub async fn connect_exclusive(config: &Config) -> Result<Self, PgError> {
        let mut database = Self::connect(config).await?;
        let take = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_database d ON d.oid = database \
             WHERE datname = current_database() AND locktype = 'advisory' \
             AND (classid, objid, objsubid) = ({LOCK}, 2); SELECT pg_advisory_lock({LOCK})"
        );
        database.run(&take).await?;
        Ok(database)
    }

    pub(super) async fn run(&mut self, sql: &str) -> Result<(), PgError> {
        self.connection.batch_execute(sql).await
    }

    /// Runs statements as one transaction, and repeats it after a catalog conflict.
    pub(super) async fn run_repeating(&mut self, sql: &str) -> Result<(), PgError> {
        for _ in 1..CONFLICT_ATTEMPTS_MAX {
            match self.run(sql).await {
                Err(error) if error.is_catalog_conflict() => {}
                result => return result,
            }
        }
        self.run(sql).await
    }

    /// Runs a query that returns one text column.
    pub(super) async fn column(
        &mut self,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<Vec<String>, PgError> {
        self.connection.query_column(sql, parameters).await
    }

    pub(super) async fn exists(
        &mut self,
        rows: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<bool, PgError> {
        let sql = format!("SELECT EXISTS ({rows})");
        self.connection.query_value(&sql, parameters).await
    }

    pub(super) async fn current_database(&mut self) -> Result<String, PgError> {
        let sql = "SELECT current_database()";
        self.connection.query_value(sql, &[]).await
    }

    /// Returns whether one of the applier's tables has a matching row. The table may not exist.
    pub(super) async fn has_row(
        &mut self,
        table: &str,
        condition: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<bool, PgError> {
        let rows = format!("SELECT FROM pgcapture.{table} WHERE {condition}");
        Ok(self.has_table(table).await? && self.exists(&rows, parameters).await?)
    }

    /// Returns whether the `pgcapture` schema has a table, and fails if that table cannot be trusted.
    /// `to_regclass` would fail for a role that may not use the schema.
    pub(super) async fn has_table(&mut self, table: &str) -> Result<bool, PgError> {
        let rows = "SELECT FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE nspname = 'pgcapture' AND relname = $1::name";
        let exists = self.exists(rows, &[&table]).await?;
        if exists {
            check_owners(&mut self.connection).await?;
        }
        Ok(exists)
    }

    pub(super) async fn mute(&mut self) -> Result<Mute, PgError> {
        let sql = scripts_query(FIRES_ON_REPLICA);
        let row = self.connection.query_one(&sql, &[]).await?;
        Ok(Mute {
            begin: row.get("disable")?,
            end: row.get("enable")?,
        })
    }

    /// Runs DDL in one transaction without firing event triggers.
    pub(super) async fn run_ddl(&mut self, sql: &str) -> Result<(), PgError> {
        let muted = self.mute().await?.around(sql);
        self.run_repeating(&muted).await
    }

    /// Runs the statements that a query generates, each in its own transaction. A session that
    /// locks one table and waits for another could deadlock with the application.
    ///
    /// The query selects each table's OID and statement. It must skip the tables that are done, because it runs again if a
    /// table was renamed or dropped meanwhile.
    pub(super) async fn alter_each(&mut self, statements: &str) -> Result<(), PgError> {
        self.alter_each_with("", statements, &[]).await
    }

    /// Like [`Self::alter_each`], with `SET LOCAL` statements for each transaction.
    pub(super) async fn alter_each_with(
        &mut self,
        settings: &str,
        statements: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<(), PgError> {
        let mute = self.mute().await?;
        let query = format!(
            "SELECT id::oid, id::regclass::text AS name, statement FROM ({statements}) generated (id, statement)"
        );
        for _ in 0..ALTER_ROUNDS_MAX {
            let mut is_outdated = false;
            for row in self.connection.query(&query, parameters).await? {
                let statement: String = row.get("statement")?;
                let check = same_table_check(row.get("id")?, &row.get::<String>("name")?);
                let sql = format!("{settings}{}{check}", mute.around(&statement));
                match self.try_alter(&sql).await? {
                    Altered::Done => {}
                    Altered::Missing => is_outdated = true,
                    Altered::Locked => {
                        let what = format!("{TABLE_LOCKED}: {statement}");
                        return Err(PgError::check(&codes::ABORTED, what));
                    }
                }
            }
            if !is_outdated {
                return Ok(());
            }
        }
        Err(PgError::check(
            &codes::ABORTED,
            "the application keeps dropping or renaming tables",
        ))
    }

    /// Alters one table in one transaction.
    pub(super) async fn try_alter(&mut self, sql: &str) -> Result<Altered, PgError> {
        for wait in LOCK_TIMEOUTS_MS {
            let limited = format!(
                "SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = {wait}; {sql}"
            );
            match self.run_repeating(&limited).await {
                Ok(()) => return Ok(Altered::Done),
                Err(error) if error.has_sqlstate("42P01") => return Ok(Altered::Missing),
                Err(error) if error.is_lock_conflict() => {
                    sleep(Duration::from_millis(wait)).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Altered::Locked)
    }

    /// Creates the `pgcapture` schema with the position table, then runs `ddl` and `insert` in the
    /// same transaction. Repeats the transaction after a catalog conflict.
    pub(super) async fn create_pgcapture_objects(
        &mut self,
        ddl: &str,
        insert: Option<(&str, &[&dyn Parameter])>,
    ) -> Result<(), PgError> {
        for _ in 1..CONFLICT_ATTEMPTS_MAX {
            match self.try_create_objects(ddl, insert).await {
                Err(error) if error.is_catalog_conflict() => {}
                result => return result,
            }
        }
        self.try_create_objects(ddl, insert).await
    }

    async fn try_create_objects(
        &mut self,
        ddl: &str,
        insert: Option<(&str, &[&dyn Parameter])>,
    ) -> Result<(), PgError> {
        let mute = self.mute().await?;
        let created = async {
            self.run(&format!("BEGIN; {}", mute.begin)).await?;
            position::prepare(&mut self.connection).await?;
            self.run(ddl).await?;
            let grants = self.column(MISSING_GRANTS, &[]).await?.concat();
            self.run(&format!("{grants}{REVOKE_DEFAULT_WRITES}; {}", mute.end))
                .await?;
            // Run `insert` after the event triggers are re-enabled, because it may read their state.
            if let Some((sql, parameters)) = insert {
                self.connection.execute(sql, parameters).await?;
            }
            self.run("COMMIT").await
        };
        let created = created.await;
        if matches!(created, Err(PgError::Server(_) | PgError::Check { .. })) {
            self.run("ROLLBACK").await?;
        }
        created
    }

    /// Waits until no applier has a session in this database.
    pub async fn wait_for_applier_exit(&mut self) -> Result<(), PgError> {
        while position::is_locked(&mut self.connection).await? {
            sleep(APPLIER_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Records which of this database's triggers and rules came from `next_source`. They are matched by name, so call this
    /// before `next_source` accepts a migration.
    pub async fn classify_hooks(&mut self, next_source: &mut Self) -> Result<(), PgError> {
        let of_source = hooks::hooks_of_source(&mut next_source.connection).await?;
        if of_source.is_empty() && !hooks::has_unknown_hooks(&mut self.connection).await? {
            return Ok(());
        }
        let (insert, parameters): (_, &[&dyn Parameter]) = (hooks::reclassify_sql(), &[&of_source]);
        self.create_pgcapture_objects(hooks::TABLE, Some((insert.as_str(), parameters)))
            .await
    }

    /// Analyzes the tables that have no statistics, so that the application's first queries get
    /// good plans. Skips the parents of foreign tables, whose servers may not respond. A table that
    /// fails is left to autovacuum.
    pub async fn analyze(&mut self) -> Result<(), PgError> {
        let tables = format!(
            "WITH RECURSIVE remote (oid) AS (SELECT ftrelid FROM pg_foreign_table \
                 UNION SELECT inhparent FROM remote JOIN pg_inherits ON inhrelid = remote.oid) \
             SELECT {NAME} FROM {RELATIONS} WHERE relkind IN ('r', 'p', 'm') AND c.oid NOT IN (TABLE remote) \
             AND coalesce(pg_stat_get_last_analyze_time(c.oid), pg_stat_get_last_autoanalyze_time(c.oid)) IS NULL"
        );
        for table in self.column(&tables, &[]).await? {
            match self.run(&format!("ANALYZE {table}")).await {
                Err(PgError::Server(error)) => {
                    tracing::warn!(table, %error, "cannot analyze a table");
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Commits a marker transaction that every replica receives. A commit at or after the returned
    /// LSN follows all earlier commits, including asynchronous ones.
    pub async fn mark(&mut self) -> Result<Lsn, PgError> {
        let mark = "SELECT pg_logical_emit_message(true, $1, '')";
        self.connection.query_value(mark, &[&MARK]).await
    }

    /// Waits until this database has applied a transaction that committed at or after change log
    /// position `at`, and no table is being copied again.
    pub async fn wait_applied(&mut self, log: &str, at: Lsn) -> Result<Position, PgError> {
        loop {
            let applied = position::read(&mut self.connection, log).await?;
            match applied.filter(|applied| applied.checkpoint.lsn >= at) {
                Some(applied) if !self.has_row("stale_tables", "is_due", &[]).await? => {
                    return Ok(applied);
                }
                Some(_) | None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Sets the position from which an applier resumes in this database.
    pub async fn follow_from(&mut self, log: &str, at: &Position) -> Result<(), PgError> {
        position::write(&mut self.connection, log, at).await
    }

    /// Terminates any remaining applier and deletes its position, because a source must never
    /// receive its own changes. Also removes the DDL guard, which is safe only before the application can write.
    pub async fn stop_following(&mut self, log: &str) -> Result<(), PgError> {
        if !self.has_row("sources", "id = $1", &[&log]).await? {
            return Ok(());
        }
        loop {
            match position::lock(&mut self.connection).await {
                Ok(()) => {
                    self.run_repeating(&ddl_guard::remove_sql()).await?;
                    return position::delete(&mut self.connection, log).await;
                }
                Err(PositionError::Postgres(error)) => return Err(error),
                Err(PositionError::Held { backend_pid, .. }) => {
                    let end = "SELECT pg_terminate_backend($1)";
                    self.connection.execute(end, &[&backend_pid]).await?;
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Returns the connection, for operations that involve both databases.
    pub const fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// Returns the server's identity and timeline history.
    pub async fn server(&mut self) -> Result<Server, PgError> {
        let probe = catalog::probe_source(&mut self.connection, "", "").await?;
        // This also verifies that an agent will be able to connect.
        let mut walsender = Connection::connect(&self.config, Replication::Database).await?;
        Ok(Server {
            system_identifier: probe.system_identifier,
            timeline: probe.timeline,
            switches: match probe.timeline {
                0 | 1 => Vec::new(),
                timeline => switches(&mut walsender, timeline).await?,
            },
        })
    }

    /// Flushes all applied changes to disk, then creates the slot after them. A slot that was
    /// created earlier and then advanced could move back after a crash, and would deliver the
    /// applier's rows as new changes.
    pub async fn create_slot(&mut self, slot: &str) -> Result<Lsn, PgError> {
        self.mark().await?;
        catalog::create_slot(&self.config, &mut self.connection, slot).await
    }

    /// Drops the slot if it exists and belongs to this database.
    pub async fn drop_slot(&mut self, slot: &str) -> Result<(), PgError> {
        if !self.has_slot(slot).await? {
            return Ok(());
        }
        catalog::drop_slot(&mut self.connection, slot, true).await
    }

    /// Returns whether the slot exists and belongs to this database.
    pub async fn has_slot(&mut self, slot: &str) -> Result<bool, PgError> {
        let found = catalog::slot(&mut self.connection, slot).await?;
        Ok(found.and_then(|slot| slot.database).as_deref() == Some(self.config.database()))
    }
}
