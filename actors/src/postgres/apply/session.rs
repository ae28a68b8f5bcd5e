//! The applier's pipelined session on a logical replica. Conflicts are recorded in
//! `pgcapture.conflicts`.
//!
//! Statements are sent without waiting for earlier responses. Responses are read while sending, so
//! that neither side blocks on the other. `Session::sync` waits for all responses and reports the
//! first unexpected one.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "all other message types say nothing about the outcome and are ignored"
)]

use std::{convert::Infallible, mem, pin::pin};

use fallible_iterator::FallibleIterator as _;
use pgcapture_engine::{
    apply::{
        conflict::Conflict,
        muting::Muting,
        planner::{RETAINED_BYTES_MAX, StatementSink},
        table::Table,
    },
    codes::apply as codes,
    dump::TableName,
    lsn::Lsn,
};
use postgres_protocol::message::backend::Message;

use super::{
    outbox::{Expected, Outbox},
    position::{self, Position, PositionError},
    tables,
};
use crate::postgres::{
    Config, Connection, PgError, Replication, ServerError,
    connection::wire::{parse, server_error},
    ddl_guard::{self, GuardedDdl},
    event_triggers::create_missing_sql,
    guard::{self, ConcurrentDdl, PreparedGuard},
    quote_literal,
};

/// The start of an applier's `application_name`. The applier's ID follows.
pub const APPLICATION_PREFIX: &str = "pgcapture applier ";

/// Session settings for applying changes. Triggers and foreign keys are off because they already
/// ran on the source. Asynchronous commit is safe: a crash loses the position together with the
/// rows it covers, and those rows are applied again. `track_counts` shows the tables that replayed DDL has
/// written to.
const APPLY_SETTINGS: &str = "SET session_replication_role = replica; SET synchronous_commit = off; \
     SET row_security = off; SET check_function_bodies = off; SET default_transaction_read_only = off; \
     SET statement_timeout = 0; SET lock_timeout = 0; SET idle_in_transaction_session_timeout = 0; \
     SET search_path = pg_catalog, pg_temp; SET pgcapture.replaying = on; \
     SELECT set_config('track_counts', 'on', false) WHERE current_setting('is_superuser')::boolean";

/// Planner settings that force key lookups, even if a table was small when the statement was
/// planned.
const PLANNER_SETTINGS: [(&str, &str); 6] = [
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("max_parallel_workers_per_gather", "0"),
];

/// Builds a statement that reapplies the settings changed in this session since login.
const CHANGED_SETTINGS: &str = "SELECT 'SELECT ' || concat(string_agg(\
     format('pg_catalog.set_config(%L, %L, false)', name, setting), ', ')) AS settings_sql, \
     current_setting('is_superuser')::boolean AS is_superuser FROM pg_catalog.pg_settings WHERE source = 'session'";

/// Maximum number of conflict records. The oldest are deleted first.
const CONFLICT_RECORDS_MAX: u32 = 100_000;

const CONFLICTS: &str = "CREATE TABLE IF NOT EXISTS pgcapture.conflicts (\
     id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, at timestamptz NOT NULL DEFAULT now(), \
     source text, commit pg_lsn, seq bigint, action text, table_name text, key text, code text, message text)";

/// A connection to the database that changes are applied to.
#[derive(Debug)]
pub struct Session {
    pub(super) connection: Connection,
    outbox: Outbox,
    /// The first unexpected response since the last call to `sync`.
    first_error: Option<PipelineError>,
    /// The last data row received.
    row: Vec<Option<String>>,
    is_superuser: bool,
    /// Restores the settings that were changed between login and [`Self::set_up`].
    settings_sql: String,
    pub(super) muting: Muting,
    /// Whether objects have the same owners as on the source. If not, a superuser session transfers
    /// guarded tables to the `pgcapture_replay` role.
    pub(crate) has_owners: bool,
    concurrent_ddl: ConcurrentDdl,
}

/// Why the pipelined statements did not complete.
#[derive(Debug, thiserror::Error)]
pub enum PipelineError {
    /// The connection failed.
    #[error(transparent)]
    Connection(#[from] PgError),
    /// The server rejected a statement.
    #[error("PostgreSQL: {0}")]
    Rejected(Box<ServerError>),
    /// A statement affected an unexpected number of rows.
    #[error("{found} rows instead of {expected}")]
    RowCountMismatch { expected: u64, found: u64 },
}

impl Session {
    /// Connects, takes the database's apply lock and configures the session.
    ///
    /// `former` is the backend PID of the previous session. That backend is terminated if it still
    /// holds the lock, because the server may not have noticed that its connection was lost.
    ///
    /// # Errors
    ///
    /// Also fails if the role lacks the privileges to apply changes.
    pub async fn open(
        config: &Config,
        id: &str,
        former: Option<i32>,
    ) -> Result<Self, PositionError> {
        let name = format!("{APPLICATION_PREFIX}{id}");
        let config = config.clone().with_application_name(name).on_primary();
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        position::reclaim_lock(&mut connection, former).await?;
        position::prepare(&mut connection).await?;
        let found = connection.query_one(CHANGED_SETTINGS, &[]).await?;
        let mut session = Self {
            connection,
            outbox: Outbox::default(),
            first_error: None,
            row: Vec::new(),
            is_superuser: found.get("is_superuser")?,
            settings_sql: found.get("settings_sql")?,
            muting: Muting::default(),
            has_owners: true,
            concurrent_ddl: ConcurrentDdl::ByLogins,
        };
        match session.set_up().await {
            Err(error) if error.is_insufficient_privilege() => {
                let what = format!(
                    "role \"{}\" may not set session_replication_role",
                    config.user()
                );
                return Err(PgError::check(&codes::NO_PRIVILEGE, what).into());
            }
            result => result?,
        }
        session.mark_origin(id).await?;
        Ok(session)
    }

    pub(super) async fn set_up(&mut self) -> Result<(), PgError> {
        let plans = PLANNER_SETTINGS.map(|(name, value)| format!("SET {name} = {value}"));
        let sql = format!(
            "{}; {APPLY_SETTINGS}; {}",
            self.settings_sql,
            plans.join("; ")
        );
        self.connection.batch_execute(&sql).await
    }

    /// Keeps untrusted roles from changing the tables after this session has inspected them.
    pub(crate) async fn guard_ddl(&mut self, is_whole: bool) -> Result<(), PgError> {
        let ddl = GuardedDdl::of_replica(is_whole);
        ddl_guard::install_for_applier(&mut self.connection, ddl).await?;
        self.concurrent_ddl = ConcurrentDdl::on_replica(is_whole);
        Ok(())
    }

    /// Returns statements that restore default query planning until the next [`Self::set_up`].
    pub(super) fn default_plans_sql() -> String {
        PLANNER_SETTINGS
            .map(|(name, _)| format!("RESET {name}; "))
            .concat()
            + "RESET row_security"
    }

    /// Runs the statements immediately, outside the pipeline. No statements may be in flight.
    pub(super) async fn run_all(&mut self, statements: &[String]) -> Result<(), PgError> {
        if !statements.is_empty() {
            self.connection
                .batch_execute(&statements.join("; "))
                .await?;
        }
        Ok(())
    }

    #[must_use]
    pub const fn is_superuser(&self) -> bool {
        self.is_superuser
    }

    /// Sets a replication origin, so that readers of this database can filter out the applied
    /// changes. Changes are still applied if the role lacks the privilege or the server has no room
    /// for another origin.
    async fn mark_origin(&mut self, id: &str) -> Result<(), PgError> {
        // Both statements run in one transaction, so a new origin is rolled back if the session cannot use it.
        let origin = quote_literal(&format!("pgcapture_{id}"));
        let sql = format!(
            "SELECT pg_replication_origin_create({origin}) WHERE pg_replication_origin_oid({origin}) IS NULL; \
             SELECT pg_replication_origin_session_setup({origin})"
        );
        match self.connection.batch_execute(&sql).await {
            Err(error)
                if ["42501", "53400", "55000"]
                    .iter()
                    .any(|it| error.has_sqlstate(it)) =>
            {
                tracing::warn!(
                    log = id,
                    %error,
                    "cannot set a replication origin; any client that captures the replica also receives the \
                     applied changes"
                );
                Ok(())
            }
            result => result,
        }
    }

    #[must_use]
    pub const fn backend_pid(&self) -> i32 {
        self.connection.backend_pid()
    }

    /// Returns the applied position of change log `id`.
    pub async fn position(&mut self, id: &str) -> Result<Option<Position>, PgError> {
        position::read(&mut self.connection, id).await
    }

    /// Stores the first position of change log `id`. No statements may be in flight.
    pub async fn start_at(&mut self, id: &str, start: &Position) -> Result<(), PgError> {
        position::write(&mut self.connection, id, start).await
    }

    /// Returns the statement queue, which [`Self::send`] and [`Self::sync`] flush.
    pub fn statements(&mut self) -> &mut impl StatementSink {
        &mut self.outbox
    }

    /// Queues `BEGIN`.
    pub fn begin(&mut self) {
        let sql = "BEGIN ISOLATION LEVEL READ COMMITTED";
        self.outbox.query(sql, &[Expected::Done]);
    }

    /// Queues the position update. It fails with a row count mismatch unless the stored position has the LSN `expected`.
    pub fn advance(&mut self, id: &str, expected: Lsn, position: &Position) {
        self.end_pipeline();
        let sql = position::advance_sql(id, expected, position);
        self.outbox.query(&sql, &[Expected::Rows(1)]);
    }

    /// Queues `COMMIT`.
    pub fn commit(&mut self) {
        for statement in self.muting.restore() {
            self.run(&statement);
        }
        self.outbox.query("COMMIT", &[Expected::Commit]);
    }

    /// Queues a sync point if necessary. After an error, the server ignores all messages before it.
    fn end_pipeline(&mut self) {
        let last = self.outbox.expected.back();
        if last.is_some_and(|last| *last != Expected::Ready) {
            self.outbox.sync();
        }
    }

    /// Returns the server's WAL insert LSN and flush LSN. No statements may be in flight.
    pub async fn wal(&mut self) -> Result<(Lsn, Lsn), PgError> {
        let sql =
            "SELECT pg_current_wal_insert_lsn() AS inserted, pg_current_wal_flush_lsn() AS flushed";
        let row = self.connection.query_one(sql, &[]).await?;
        Ok((row.get("inserted")?, row.get("flushed")?))
    }

    /// Waits until the server closes the session, and returns the reason as an error.
    /// Cancellation-safe. No statements may be in flight.
    pub async fn wait_closed(&mut self) -> Result<Infallible, PgError> {
        loop {
            self.read_response().await?;
        }
    }

    /// Queues a statement whose result is checked only for success.
    pub fn run(&mut self, sql: &str) {
        self.outbox.query(sql, &[Expected::Done]);
    }

    /// Sends the queued statements, and reads the responses that arrive meanwhile.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost. A rejected statement is reported later, by `sync`.
    pub async fn send(&mut self) -> Result<(), PgError> {
        let mut bytes = mem::take(&mut self.outbox.bytes);
        let transport = self.connection.wire.transport.clone();
        {
            let mut written = pin!(transport.write_all(&bytes));
            loop {
                tokio::select! {
                    result = &mut written => break result.map_err(PgError::Io)?,
                    response = self.read_response() => response?,
                }
            }
        }
        bytes.clear();
        bytes.shrink_to(RETAINED_BYTES_MAX);
        self.outbox.bytes = bytes;
        Ok(())
    }

    /// Sends the queued statements and waits for all responses.
    ///
    /// # Errors
    ///
    /// Returns the first unexpected response as a [`PipelineError`].
    pub async fn sync(&mut self) -> Result<(), PipelineError> {
        self.end_pipeline();
        self.send().await?;
        while !self.outbox.expected.is_empty() {
            self.read_response().await?;
        }
        self.first_error.take().map_or(Ok(()), Err)
    }

    /// Reads and handles one server message. Cancellation-safe.
    async fn read_response(&mut self) -> Result<(), PgError> {
        let frame = self.connection.wire.frame().await?;
        // Rows are written by the thousand, so parse only the messages that carry a result.
        if !matches!(frame.tag, b'C' | b'D' | b'E' | b'Z') {
            return Ok(());
        }
        let fault = match parse(frame)? {
            Message::ErrorResponse(body) => match server_error(&body) {
                // The server is closing the session.
                PgError::Server(error) if error.severity != "ERROR" => {
                    return Err(PgError::Server(error));
                }
                PgError::Server(error) => Some(PipelineError::Rejected(error)),
                error => return Err(error),
            },
            Message::ReadyForQuery(_) => {
                // After an error, the server skips all statements up to this sync point.
                while let Some(expected) = self.outbox.expected.pop_front() {
                    if expected == Expected::Ready {
                        break;
                    }
                }
                None
            }
            Message::DataRow(body) => {
                let ranges = body.ranges().map(|range| {
                    let bytes = range.and_then(|range| body.buffer().get(range));
                    Ok(bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned()))
                });
                self.row = ranges.collect().map_err(PgError::Io)?;
                None
            }
            Message::CommandComplete(body) => {
                let tag = body.tag().map_err(PgError::Io)?;
                match self.outbox.expected.pop_front() {
                    Some(Expected::Rows(expected)) => {
                        let found = tag.rsplit(' ').next().and_then(|count| count.parse().ok());
                        let found = found.unwrap_or(0);
                        (found != expected)
                            .then_some(PipelineError::RowCountMismatch { expected, found })
                    }
                    Some(Expected::Commit) if tag != "COMMIT" => {
                        let what = "a transaction was rolled back instead of committed";
                        return Err(PgError::Protocol(what.to_owned()));
                    }
                    _ => None,
                }
            }
            _ => None,
        };
        if self.first_error.is_none() {
            self.first_error = fault;
        }
        Ok(())
    }

    /// Rolls back the transaction, including any queued or failed statements.
    pub async fn roll_back(&mut self) -> Result<(), PgError> {
        match self.sync().await {
            Err(PipelineError::Connection(error)) => Err(error),
            Ok(()) | Err(PipelineError::Rejected(_) | PipelineError::RowCountMismatch { .. }) => {
                self.connection.batch_execute("ROLLBACK").await?;
                // Statements that were queued for preparation after an error were never prepared.
                self.deallocate_prepared().await
            }
        }
    }

    /// Describes a table, or returns `None` if it does not exist. No statements may be in flight.
    pub async fn describe(&mut self, schema: &str, name: &str) -> Result<Option<Table>, PgError> {
        tables::describe(&mut self.connection, schema, name).await
    }

    /// Describes a table like [`Self::describe`], with a guard if it needs one. With `uses_defaults`, inserted rows may lack
    /// any column. The description is valid until a rollback or DDL.
    pub(crate) async fn describe_for_writing(
        &mut self,
        schema: &str,
        name: &str,
        uses_defaults: bool,
    ) -> Result<Option<Table>, PgError> {
        let Some(mut table) = self.describe(schema, name).await? else {
            return Ok(None);
        };
        let name = TableName {
            schema: schema.to_owned(),
            table: name.to_owned(),
        };
        let prepared = self.prepare_guard(&name, |_| uses_defaults).await?;
        if prepared.guard.is_some() {
            tables::use_bound_types(&mut self.connection, &self.muting, &mut table.columns).await?;
        }
        table.guard = prepared.guard;
        table.unsafe_defaults = prepared.unsafe_defaults;
        Ok(Some(table))
    }

    /// Transfers a guarded table to the `pgcapture_replay` role if necessary, because PostgreSQL
    /// rebuilds the indexes as the table's owner.
    pub(crate) async fn before_truncate(&mut self, name: &TableName) -> Result<(), PgError> {
        if self.has_owners || !self.is_superuser {
            return Ok(());
        }
        self.prepare_guard(name, |_| false).await.map(drop)
    }

    pub(super) async fn prepare_guard(
        &mut self,
        name: &TableName,
        is_omitted: impl Fn(&str) -> bool,
    ) -> Result<PreparedGuard, PgError> {
        let (connection, muting) = (&mut self.connection, &self.muting);
        let options = guard::GuardOptions {
            has_owners: self.has_owners,
            concurrent_ddl: self.concurrent_ddl,
        };
        guard::prepare(connection, muting, name, is_omitted, options).await
    }

    /// Converts length-prefixed `values` to text. No statements may be in flight.
    ///
    /// # Errors
    ///
    /// [`PipelineError::Rejected`] if the values are not of the given types.
    pub async fn texts(
        &mut self,
        types: &[u32],
        values: &[u8],
    ) -> Result<Vec<Option<String>>, PipelineError> {
        self.row.clear();
        self.outbox.query_texts(types, values);
        self.sync().await?;
        Ok(mem::take(&mut self.row))
    }

    /// Deallocates the session's prepared statements. No statements may be in flight.
    pub async fn deallocate_prepared(&mut self) -> Result<(), PgError> {
        self.outbox.forget_prepared();
        self.connection.batch_execute("DEALLOCATE ALL").await
    }
}

/// Conflicting changes are recorded in `pgcapture.conflicts`, in the same transaction that skips
/// them.
impl Session {
    /// Creates the conflicts table if it is missing. No statements may be in flight.
    pub async fn prepare_conflicts(&mut self) -> Result<(), PgError> {
        self.connection
            .batch_execute(&create_missing_sql("conflicts", CONFLICTS))
            .await
    }

    /// Queues an insert that records a conflict from change log `id`.
    pub fn record(&mut self, id: &str, conflict: &Conflict) {
        let Conflict {
            at,
            action,
            table,
            key,
            ..
        } = conflict;
        let message = conflict.to_string();
        let texts: [&str; 6] = [id, action, table, key, conflict.error_code().code, &message];
        self.run(&format!(
            "WITH new AS (INSERT INTO pgcapture.conflicts (commit, seq, source, action, table_name, key, code, message) \
             VALUES ('{}', {}, {}) RETURNING id) \
             DELETE FROM pgcapture.conflicts WHERE id <= (SELECT id - {CONFLICT_RECORDS_MAX} FROM new)",
            at.lsn, at.seq, texts.map(quote_literal).join(", ")
        ));
    }
}
