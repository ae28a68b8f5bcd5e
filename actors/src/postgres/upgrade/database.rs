//! One database of a switchover, what makes it a source or a replica, and its fence.

use std::time::Duration;

use pgcapture_engine::{codes::upgrade as codes, history::Server, lsn::Lsn, upgrade::Inventory};
use tokio::time::{Instant, sleep};

use super::inventory::{NAME, RELATIONS, ask, left_behind};
use crate::postgres::{
    Config, Connection, PgError, Replication,
    apply::position::{self, Position, PositionError},
    catalog,
    ddl::{self, DdlRecorder},
    history::switches,
    quote_ident, quote_literal,
    row::{first_column, first_flag},
};

/// How often a server is asked for what it tells nobody, while the application waits.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// The two keys of the advisory lock of a switchover: "pgcu", and 1.
const LOCK: &str = "1885823861, 1";

/// The prefix of the logical message that marks how far a replica must be.
const MARK: &str = "pgcapture.switchover";

/// As a replica our DDL fires no event trigger, so it is not repeated on the other side. Commits reach the disk, and
/// wait for standbys only where the application's do.
const SESSION: &str = "SET session_replication_role = replica; SET search_path = ''; SET jit = off; \
     SELECT set_config('synchronous_commit', 'local', false) WHERE current_setting('synchronous_commit') = 'off'";

/// Time for transactions that have written to commit: whoever is cut off in a commit does not learn its outcome.
const GRACE: Duration = Duration::from_millis(250);

/// How long each attempt waits for a table, in milliseconds; the application waits behind it. The last is longer than
/// the usual `deadlock_timeout`, after which autovacuum gives way.
const LOCK_WAITS: [u64; 5] = [50, 50, 200, 200, 1_500];

/// Finds a row while the database is fenced.
const FENCED: &str = "SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
     WHERE datname = current_database() AND setrole = 0 AND 'default_transaction_read_only=on' = ANY (setconfig)";

/// The sessions of the application. A role that may not see the kind of a session tells a walsender by its slot.
const SESSIONS: &str = "FROM pg_stat_activity WHERE datname = current_database() AND usesysid IS NOT NULL \
     AND NOT (usename = session_user AND application_name ~ '^pgcapture') \
     AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid)";

/// Sessions that are logging in: they may have read the settings, and not be in `pg_stat_activity` yet.
const STARTING: &str = "FROM pg_locks JOIN pg_database d ON d.oid = objid WHERE datname = current_database() \
     AND classid = 'pg_database'::regclass AND locktype = 'object' AND mode = 'RowExclusiveLock' AND pid IS NOT NULL";

/// The one session that may fence and open a database. Its calls wait without a limit: the caller has one.
#[derive(Debug)]
pub struct Database {
    connection: Connection,
    config: Config,
}

/// What a source captures, and what it leaves out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capture {
    /// Makes its publication.
    statement: String,
    has_ddl: bool,
    left_behind: Inventory,
}

impl Database {
    /// Connects, and ends the session that had the database before: a node that was frozen in a switchover wakes up
    /// without its connection.
    ///
    /// # Errors
    ///
    /// Here and in all other calls: what the server refuses, or a lost connection.
    pub async fn take(config: &Config) -> Result<Self, PgError> {
        let config = config.clone().with_application_name("pgcapture/upgrade");
        let config = config.on_primary();
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        connection.end_with_us().await?;
        let take = format!(
            "{SESSION}; SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_database d ON d.oid = database \
             WHERE datname = current_database() AND locktype = 'advisory' \
             AND (classid, objid, objsubid) = ({LOCK}, 2); SELECT pg_advisory_lock({LOCK})"
        );
        connection.query(&take).await?;
        Ok(Self { connection, config })
    }

    async fn run(&mut self, sql: &str) -> Result<(), PgError> {
        self.connection.query(sql).await.map(drop)
    }

    /// Returns the first column of an answer.
    async fn column(&mut self, sql: &str) -> Result<Vec<String>, PgError> {
        let rows = self.connection.query(sql).await?;
        Ok(first_column(&rows))
    }

    async fn exists(&mut self, rows: &str) -> Result<bool, PgError> {
        let sql = format!("SELECT EXISTS ({rows})");
        let rows = self.connection.query(&sql).await?;
        Ok(first_flag(&rows, 0))
    }

    /// Looks into a table of the applier, which a database need not have.
    async fn has_row(&mut self, table: &str, condition: &str) -> Result<bool, PgError> {
        let is_there = format!("SELECT WHERE to_regclass('{table}') IS NOT NULL");
        let rows = format!("SELECT FROM {table} WHERE {condition}");
        Ok(self.exists(&is_there).await? && self.exists(&rows).await?)
    }

    /// Reads what a publication captures.
    pub async fn capture(&mut self, publication: &str) -> Result<Capture, PgError> {
        let version = self.connection.server_version();
        let statement = self.column(&publication_sql(version, publication)).await?;
        let connection = &mut self.connection;
        let recorded = ddl::ddl_capture(connection, publication).await?;
        Ok(Capture {
            statement: statement.concat(),
            has_ddl: recorded.captured_by() != DdlRecorder::Nobody,
            left_behind: ask(connection, left_behind(version, publication)).await?,
        })
    }

    /// Makes everything but the slot, so that the same is captured here; returns the OID of the publication.
    pub async fn publish(&mut self, publication: &str, capture: &Capture) -> Result<u32, PgError> {
        let recorded = ddl::ddl_capture(&mut self.connection, publication).await?;
        if capture.has_ddl && recorded.recorder == DdlRecorder::Nobody {
            self.run(&ddl::install_with_source()).await?;
        }
        if self.capture(publication).await?.statement != capture.statement {
            self.unpublish(publication).await?;
            self.run(&capture.statement).await?;
        }
        let identity = catalog::database_identity(&mut self.connection, publication).await?;
        let missing = || PgError::Protocol("a publication that was made is not there".to_owned());
        identity.publication.ok_or_else(missing)
    }

    /// Drops a publication, if it is there.
    pub async fn unpublish(&mut self, publication: &str) -> Result<(), PgError> {
        let drop = format!("DROP PUBLICATION IF EXISTS {}", quote_ident(publication));
        self.run(&drop).await
    }

    /// Gathers statistics where there are none: the application's first queries would be planned blind.
    pub async fn analyze(&mut self) -> Result<(), PgError> {
        let tables = format!(
            "SELECT {NAME} FROM {RELATIONS} WHERE relkind IN ('r', 'p', 'm') AND coalesce(\
             pg_stat_get_last_analyze_time(c.oid), pg_stat_get_last_autoanalyze_time(c.oid)) IS NULL"
        );
        for table in self.column(&tables).await? {
            self.run(&format!("ANALYZE {table}")).await?;
        }
        Ok(())
    }

    /// Commits a transaction that every replica gets. Whatever commits at the returned LSN or later comes after all
    /// that was committed before, also asynchronously.
    pub async fn mark(&mut self) -> Result<Lsn, PgError> {
        let mark = format!("SELECT pg_logical_emit_message(true, '{MARK}', '')");
        let lsn = self.column(&mark).await?.concat().parse();
        lsn.map_err(|_| PgError::Protocol("a message without a position".to_owned()))
    }

    /// Waits until a transaction was applied here that commits at a position of the log, or later, and no table
    /// is being copied again.
    pub async fn applied(&mut self, log: &str, at: Lsn) -> Result<Position, PgError> {
        loop {
            let applied = position::read(&mut self.connection, log).await?;
            match applied.filter(|applied| applied.checkpoint.lsn >= at) {
                Some(applied) if !self.has_row("pgcapture.stale_tables", "is_due").await? => {
                    return Ok(applied);
                }
                Some(_) | None => sleep(LOOK_EVERY).await,
            }
        }
    }

    /// Says from where an applier goes on here.
    pub async fn follow_from(&mut self, log: &str, at: &Position) -> Result<(), PgError> {
        position::write(&mut self.connection, log, at).await
    }

    /// Ends the applier that is still here, and takes its position away: a source must never get its own changes.
    pub async fn stop_following(&mut self, log: &str) -> Result<(), PgError> {
        let is_it = format!("id = {}", quote_literal(log));
        if !self.has_row("pgcapture.sources", &is_it).await? {
            return Ok(());
        }
        loop {
            match position::lock(&mut self.connection).await {
                Ok(()) => return position::forget(&mut self.connection, log).await,
                Err(PositionError::Postgres(error)) => return Err(error),
                Err(PositionError::Held { backend_pid, .. }) => {
                    let end = format!("SELECT pg_terminate_backend({backend_pid})");
                    self.run(&end).await?;
                    sleep(LOOK_EVERY).await;
                }
            }
        }
    }

    /// Returns the session, for what is done between two databases.
    pub const fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// Tells which history the server has.
    pub async fn server(&mut self) -> Result<Server, PgError> {
        let look = catalog::look(&mut self.connection, "", "").await?;
        // Also the proof that an agent will be let in.
        let mut walsender = Connection::connect(&self.config, Replication::Database).await?;
        Ok(Server {
            system_identifier: look.system_identifier,
            timeline: look.timeline,
            switches: match look.timeline {
                0 | 1 => Vec::new(),
                timeline => switches(&mut walsender, timeline).await?,
            },
        })
    }

    /// Makes the slot behind everything that was applied, with all of that on disk. One that was made earlier and
    /// advanced would fall back in a crash, and bring the applier's rows as new changes.
    pub async fn create_slot(&mut self, slot: &str) -> Result<Lsn, PgError> {
        self.mark().await?;
        catalog::create_slot(&mut self.connection, slot).await
    }

    /// Drops this database's slot of that name, if there is one.
    pub async fn drop_slot(&mut self, slot: &str) -> Result<(), PgError> {
        let found = catalog::slot(&mut self.connection, slot).await?;
        if found.and_then(|slot| slot.database).as_deref() != Some(self.config.database()) {
            return Ok(());
        }
        catalog::drop_slot(&mut self.connection, slot, true).await
    }
}

/// Asks for the statement that makes a publication as it is.
fn publication_sql(version: u32, publication: &str) -> String {
    let (filters, schemas) = match version {
        ..150_000 => ("NULL", "NULL"),
        _ => (
            "(SELECT ' (' || string_agg(quote_ident(attname), ', ' ORDER BY attnum) || ')' FROM pg_attribute \
             WHERE attrelid = prrelid AND attnum = ANY (prattrs)), ' WHERE (' || pg_get_expr(prqual, prrelid) || ')'",
            "(SELECT 'TABLES IN SCHEMA ' || string_agg(name, ', ' ORDER BY name COLLATE \"C\") \
             FROM pg_publication_namespace, CAST(pnnspid::regnamespace AS text) name WHERE pnpubid = p.oid)",
        ),
    };
    format!(
        "SELECT concat('CREATE PUBLICATION ', quote_ident(pubname), ' FOR ' || CASE \
         WHEN puballtables THEN concat('ALL TABLES', ' EXCEPT (' || tables || ')') \
         ELSE nullif(concat_ws(', ', tables, {schemas}), '') END, \
         format(' WITH (publish = %L, publish_via_partition_root = %s%s)', concat_ws(', ', \
         CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END, \
         CASE WHEN pubdelete THEN 'delete' END, CASE WHEN pubtruncate THEN 'truncate' END), pubviaroot::text, \
         CASE to_jsonb(p)->>'pubgencols' WHEN 's' THEN ', publish_generated_columns = stored' END)) \
         FROM pg_publication p, LATERAL (SELECT 'TABLE ' || string_agg(concat('ONLY ', prrelid::regclass, {filters}), \
         ', ' ORDER BY prrelid::regclass::text COLLATE \"C\") FROM pg_publication_rel WHERE prpubid = p.oid) t (tables) \
         WHERE pubname = {}",
        quote_literal(publication)
    )
}

/// Keeps the application from writing to a database, and lets it again.
///
/// The fence is the database's `default_transaction_read_only`, by which drivers also find the one of several hosts
/// that takes writes. That is only a default, and some drivers begin every transaction `READ WRITE`. So each table has
/// a trigger that refuses statements while the database has the setting. Appliers fire no triggers.
impl Database {
    /// Gives every table its trigger, which does nothing until the database is fenced.
    pub async fn guard(&mut self) -> Result<(), PgError> {
        position::prepare(&mut self.connection).await?;
        let function = format!(
            "CREATE OR REPLACE FUNCTION pgcapture.refuse_writes() RETURNS trigger LANGUAGE plpgsql \
             SET search_path = pg_catalog, pg_temp AS $$ BEGIN IF EXISTS ({FENCED}) THEN \
             RAISE read_only_sql_transaction USING MESSAGE = 'this database takes no writes during its upgrade', \
             HINT = 'Connect to the one that pgcapture upgrade status names.'; END IF; RETURN NULL; END $$"
        );
        self.run(&function).await?;
        // A statement fires the triggers of the table that it names, so partitions need their own.
        self.alter_each(&format!(
            "SELECT 'CREATE TRIGGER pgcapture_fence BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ' || {NAME} \
             || ' EXECUTE FUNCTION pgcapture.refuse_writes()' FROM {RELATIONS} WHERE relkind IN ('r', 'p') \
             AND pg_has_role(relowner, 'USAGE') \
             AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'pgcapture_fence')"
        ))
        .await
    }

    /// Takes the triggers away.
    pub async fn unguard(&mut self) -> Result<(), PgError> {
        let triggers = "SELECT 'DROP TRIGGER IF EXISTS pgcapture_fence ON ' || tgrelid::regclass \
                        FROM pg_trigger WHERE tgname = 'pgcapture_fence'";
        self.alter_each(triggers).await?;
        self.run("DROP FUNCTION IF EXISTS pgcapture.refuse_writes()")
            .await
    }

    /// Runs the statements that a query returns, each for itself: whoever holds one table and waits for another
    /// deadlocks with the application.
    async fn alter_each(&mut self, statements: &str) -> Result<(), PgError> {
        'statements: for statement in self.column(statements).await? {
            for wait in LOCK_WAITS {
                let limited = format!(
                    "SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = {wait}; {statement}"
                );
                match self.run(&limited).await {
                    Ok(()) => continue 'statements,
                    Err(error) if error.has_sqlstate("55P03") => {
                        sleep(Duration::from_millis(wait)).await;
                    }
                    Err(error) => return Err(error),
                }
            }
            let what = format!("a long transaction holds the table: {statement}");
            return Err(PgError::check(&codes::GIVEN_UP, what));
        }
        Ok(())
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
            "SELECT pid, pg_terminate_backend(pid) {SESSIONS} AND coalesce(backend_start <= {}, true)",
            quote_literal(before)
        );
        let ended = self.column(&end).await?;
        self.until_gone(SESSIONS, &ended).await
    }

    async fn until_gone(&mut self, from: &str, pids: &[String]) -> Result<(), PgError> {
        let left = format!("SELECT {from} AND pid IN ({})", pids.join(", "));
        while !pids.is_empty() && self.exists(&left).await? {
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }
}
