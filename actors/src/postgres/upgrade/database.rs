//! A session in one database of an upgrade: how it runs DDL, and the steps that make the database a source or a replica.

use std::time::Duration;

use pgcapture_engine::{codes::upgrade as codes, history::Server, lsn::Lsn};
use tokio::time::sleep;

use crate::postgres::{
    Config, Connection, PgError, Replication,
    apply::position::{self, Position, PositionError},
    catalog,
    copy::Refreshes,
    history::switches,
    quote_literal,
    row::{first_column, first_flag, owned},
};

/// The relations of the application, as `c` in schema `n`: not PostgreSQL's, ours, or an extension's own.
pub(super) const RELATIONS: &str = "pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
     AND n.nspname !~ '^(pg_.*|information_schema|pgcapture)$' \
     AND NOT EXISTS (SELECT FROM pg_depend d JOIN pg_extension e ON e.oid = d.refobjid \
         WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e' \
         AND c.oid <> ALL (coalesce(e.extconfig, '{}')))";

/// The name of one of them.
pub(super) const NAME: &str = "format('%I.%I', n.nspname, c.relname)";

/// The application's event triggers that fire with `session_replication_role = replica`.
pub(super) const FIRING_TRIGGERS: &str = "FROM pg_event_trigger WHERE evtenabled IN ('A', 'R') \
     AND evtfoid NOT IN (SELECT f.oid FROM pg_proc f JOIN pg_namespace n ON n.oid = pronamespace \
         WHERE nspname = 'pgcapture')";

/// How often a server is asked for what it tells nobody, while the application waits.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(2);

/// The two keys of the advisory lock of a switchover: "pgcu", and 1.
const LOCK: &str = "1885823861, 1";

/// The prefix of the logical message that marks how far a replica must be.
const MARK: &str = "pgcapture.switchover";

/// Our DDL is not recorded, so it is not repeated on the other side. Commits reach the disk, and wait for standbys only
/// where the application's do.
const SESSION: &str = "SET pgcapture.replaying = on; SET search_path = ''; SET jit = off; \
     SELECT set_config('synchronous_commit', 'local', false) WHERE current_setting('synchronous_commit') = 'off'";

/// How long each attempt waits for a table, in milliseconds; the application waits behind it. The last is longer than
/// the usual `deadlock_timeout`, after which autovacuum gives way.
const LOCK_WAITS: [u64; 5] = [50, 50, 200, 200, 1_500];

/// A session in a database. Its calls wait without a limit: the caller has one.
#[derive(Debug)]
pub struct Database {
    pub(super) connection: Connection,
    config: Config,
    /// The role may set `session_replication_role`.
    pub(super) is_replica_role: bool,
}

/// A materialized view that has rows in the source and could not be refreshed in the other database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRefresh {
    /// The view and the server's error.
    pub text: String,
    /// The view still has the rows of an earlier refresh, so queries of it work.
    pub has_rows: bool,
}

/// Disables the application's event triggers for our own DDL, which they could reject or log. Both halves run in one
/// transaction, so no other session sees the triggers disabled.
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
    /// Connects without disturbing a switchover.
    ///
    /// # Errors
    ///
    /// Here and in all other calls: what the server refuses, or a lost connection.
    pub async fn connect(config: &Config) -> Result<Self, PgError> {
        let config = config.clone().with_application_name("pgcapture/upgrade");
        let config = config.on_primary();
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        connection.end_with_us().await?;
        connection.query(SESSION).await?;
        let is_replica_role = match connection
            .query("SET session_replication_role = replica")
            .await
        {
            Ok(_) => true,
            Err(error) if error.has_sqlstate("42501") => false,
            Err(error) => return Err(error),
        };
        Ok(Self {
            connection,
            config,
            is_replica_role,
        })
    }

    /// Connects as the one session that may fence and open the database, and ends the previous one: a node that was
    /// frozen in a switchover wakes up without its connection.
    pub async fn take(config: &Config) -> Result<Self, PgError> {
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
        self.connection.query(sql).await.map(drop)
    }

    /// Returns the first column of an answer.
    pub(super) async fn column(&mut self, sql: &str) -> Result<Vec<String>, PgError> {
        let rows = self.connection.query(sql).await?;
        Ok(first_column(&rows))
    }

    pub(super) async fn exists(&mut self, rows: &str) -> Result<bool, PgError> {
        let sql = format!("SELECT EXISTS ({rows})");
        let rows = self.connection.query(&sql).await?;
        Ok(first_flag(&rows, 0))
    }

    /// Looks into a table of the applier, which a database need not have.
    pub(super) async fn has_row(&mut self, table: &str, condition: &str) -> Result<bool, PgError> {
        let rows = format!("SELECT FROM pgcapture.{table} WHERE {condition}");
        Ok(self.has_table(table).await? && self.exists(&rows).await?)
    }

    /// Tells whether schema `pgcapture` has a table. `to_regclass` would fail for a role that may not use the schema.
    pub(super) async fn has_table(&mut self, table: &str) -> Result<bool, PgError> {
        self.exists(&format!(
            "SELECT FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE nspname = 'pgcapture' AND relname = '{table}'"
        ))
        .await
    }

    pub(super) async fn mute(&mut self) -> Result<Mute, PgError> {
        let sql = format!(
            "SELECT format('ALTER EVENT TRIGGER %I DISABLE;', evtname), format('ALTER EVENT TRIGGER %I ENABLE %s;', \
             evtname, CASE evtenabled WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END) {FIRING_TRIGGERS} \
             AND pg_has_role(evtowner, 'USAGE') ORDER BY 1"
        );
        let rows = self.connection.query(&sql).await?;
        let column = |at| rows.iter().map(|row| owned(row, at)).collect();
        Ok(Mute {
            begin: column(0),
            end: column(1),
        })
    }

    /// Runs DDL in one transaction, unnoticed by event triggers.
    pub(super) async fn run_ddl(&mut self, sql: &str) -> Result<(), PgError> {
        let muted = self.mute().await?.around(sql);
        self.run(&muted).await
    }

    /// Runs the statements that a query returns, each in its own transaction: a session that holds one table and waits
    /// for another can deadlock with the application.
    pub(super) async fn alter_each(&mut self, statements: &str) -> Result<(), PgError> {
        self.alter_each_with("", statements).await
    }

    /// As [`Self::alter_each`], with `SET LOCAL` statements for each transaction.
    pub(super) async fn alter_each_with(
        &mut self,
        settings: &str,
        statements: &str,
    ) -> Result<(), PgError> {
        let mute = self.mute().await?;
        'statements: for statement in self.column(statements).await? {
            for wait in LOCK_WAITS {
                let limited = format!(
                    "SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = {wait}; {settings}{}",
                    mute.around(&statement)
                );
                match self.run(&limited).await {
                    Ok(()) => continue 'statements,
                    // The application has dropped the table meanwhile.
                    Err(error) if error.has_sqlstate("42P01") => continue 'statements,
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

    /// Creates schema `pgcapture` with the table of positions, then runs `sql`. The owner of the database may read
    /// the tables afterwards, because `pg_dump` fails otherwise. DDL capture manages the grants of its own tables.
    pub(super) async fn create_own(&mut self, sql: &str) -> Result<(), PgError> {
        let grants = "SELECT 'GRANT USAGE ON SCHEMA pgcapture TO pg_database_owner;' FROM pg_namespace \
             WHERE nspname = 'pgcapture' AND pg_has_role(nspowner, 'USAGE') \
             UNION ALL SELECT format('GRANT SELECT ON %s TO pg_database_owner;', oid::regclass) FROM pg_class \
             WHERE relnamespace = 'pgcapture'::regnamespace AND relkind IN ('r', 'S') AND relname !~ '^ddl_' \
             AND pg_has_role(relowner, 'USAGE')";
        let mute = self.mute().await?;
        let created = async {
            self.run(&format!("BEGIN; {}", mute.begin)).await?;
            position::prepare(&mut self.connection).await?;
            self.run(sql).await?;
            let grants = self.column(grants).await?.concat();
            self.run(&format!("{grants}{} COMMIT", mute.end)).await
        };
        let created = created.await;
        if matches!(created, Err(PgError::Server(_))) {
            self.run("ROLLBACK").await?;
        }
        created
    }

    /// Refreshes the materialized views that have rows in the source, and returns those that fail.
    pub async fn refresh(&mut self, views: &Refreshes) -> Result<Vec<FailedRefresh>, PgError> {
        let mut failed = Vec::new();
        for view in &views.views {
            match self.run_ddl(&views.statement(view)).await {
                Err(PgError::Server(error)) if view.is_populated => {
                    let name = quote_literal(&view.name);
                    let filled = format!(
                        "SELECT FROM pg_class WHERE oid = to_regclass({name}) AND relispopulated"
                    );
                    failed.push(FailedRefresh {
                        text: format!(
                            "materialized view {} cannot be refreshed: {error}",
                            view.name
                        ),
                        has_rows: self.exists(&filled).await?,
                    });
                }
                // The views that read this one fail in their turn.
                Ok(()) | Err(PgError::Server(_)) => {}
                Err(error) => return Err(error),
            }
        }
        for view in views.views.iter().filter(|view| !view.is_populated) {
            let empty = format!("REFRESH MATERIALIZED VIEW {} WITH NO DATA", view.name);
            self.run_ddl(&empty).await?;
        }
        Ok(failed)
    }

    /// Gathers statistics where there are none, so that the application's first queries get good plans. Leaves out the
    /// parents of foreign tables, whose servers may not answer. A table that fails is left to autovacuum.
    pub async fn analyze(&mut self) -> Result<(), PgError> {
        let tables = format!(
            "WITH RECURSIVE remote (oid) AS (SELECT ftrelid FROM pg_foreign_table \
                 UNION SELECT inhparent FROM remote JOIN pg_inherits ON inhrelid = remote.oid) \
             SELECT {NAME} FROM {RELATIONS} WHERE relkind IN ('r', 'p', 'm') AND c.oid NOT IN (TABLE remote) \
             AND coalesce(pg_stat_get_last_analyze_time(c.oid), pg_stat_get_last_autoanalyze_time(c.oid)) IS NULL"
        );
        for table in self.column(&tables).await? {
            match self.run(&format!("ANALYZE {table}")).await {
                Err(PgError::Server(error)) => {
                    tracing::warn!(table, %error, "cannot analyze a table");
                }
                result => result?,
            }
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
                Some(applied) if !self.has_row("stale_tables", "is_due").await? => {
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
        if !self.has_row("sources", &is_it).await? {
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
