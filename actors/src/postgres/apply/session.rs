//! A session that changes are written through; those that do not fit it records in `pgcapture.conflicts`.
//!
//! Statements go out without waiting for each other's answers; the answers are read meanwhile, so that neither side
//! waits for the other to read, and are compared with what was expected when the session is settled.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a message that says nothing about the outcome is passed over, whichever of the thirty it is"
)]

use std::{convert::Infallible, mem, pin::pin};

use fallible_iterator::FallibleIterator as _;
use pgcapture_engine::{
    apply::{conflict::Conflict, muting::Muting, planner::Statements, table::Table},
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
    connection::wire::{Wire, parse, server_error},
    guard::{self, Prepared},
    quote_literal,
    row::{Row, first_flag, first_parsed, first_text},
};

/// Triggers and foreign keys have done their work on the source. A commit need not wait for the disk: the position
/// is lost together with the rows that it tells of, and they are applied again.
const ROLE: &str = "SET session_replication_role = replica; SET synchronous_commit = off; \
     SET row_security = off; SET check_function_bodies = off; SET default_transaction_read_only = off; \
     SET statement_timeout = 0; SET lock_timeout = 0; SET idle_in_transaction_session_timeout = 0; SET jit = off; \
     SET xmloption = content; SET search_path = pg_catalog, pg_temp; SET pgcapture.replaying = on";

/// Rows are found by their keys, however small a table was when a statement was planned.
const PLANS: [(&str, &str); 6] = [
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("enable_bitmapscan", "off"),
    ("enable_hashjoin", "off"),
    ("enable_mergejoin", "off"),
    ("max_parallel_workers_per_gather", "0"),
];

/// The settings that the session has changed since its login, as a statement that changes them again.
const CHANGED_SETTINGS: &str = "SELECT 'SELECT ' || concat(string_agg(\
     format('pg_catalog.set_config(%L, %L, false)', name, setting), ', ')), \
     current_setting('is_superuser')::boolean FROM pg_catalog.pg_settings WHERE source = 'session'";

/// Records of conflicts that stay; the oldest go first.
const CONFLICTS_KEPT_MAX: u32 = 100_000;

const CONFLICTS: &str = "CREATE TABLE IF NOT EXISTS pgcapture.conflicts (\
     id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, at timestamptz NOT NULL DEFAULT now(), \
     source text, commit pg_lsn, seq bigint, action text, table_name text, key text, code text, message text)";

/// Returns a SQL array of texts.
pub(super) fn array_sql(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let texts = texts.into_iter().map(|it| quote_literal(it.as_ref()));
    format!("ARRAY[{}]::text[]", Vec::from_iter(texts).join(", "))
}

/// The database that is applied to.
#[derive(Debug)]
pub struct Session {
    pub(super) wire: Wire,
    outbox: Outbox,
    backend_pid: i32,
    /// The first thing that did not go as expected since the session was settled.
    fault: Option<Fault>,
    /// The last row that came.
    row: Row,
    is_superuser: bool,
    /// Restores what was set between login and [`Self::set_up`].
    settings_sql: String,
    pub(super) muting: Muting,
    /// The database has the source's owners. Otherwise a superuser gives guarded tables to the stand-in.
    pub(crate) has_owners: bool,
}

/// Why what was sent is not done.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The way to the server.
    #[error(transparent)]
    Lost(#[from] PgError),
    /// The server refused a statement.
    #[error("PostgreSQL: {0}")]
    Refused(Box<ServerError>),
    /// A statement found another number of rows.
    #[error("{found} rows instead of {expected}")]
    Rows {
        /// How many there should be.
        expected: u64,
        /// How many there were.
        found: u64,
    },
}

impl Session {
    /// Connects, takes the right to apply to the database, and makes the session ready. `former` is the server's
    /// process of the session before, which ends if it still holds that right: its connection may have been lost
    /// without the server's knowledge.
    ///
    /// # Errors
    ///
    /// [`PositionError`], also for a role that may not apply.
    pub async fn open(
        config: &Config,
        id: &str,
        former: Option<i32>,
    ) -> Result<Self, PositionError> {
        let name = format!("pgcapture applier {id}");
        let config = config.clone().with_application_name(name).on_primary();
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        connection.end_with_us().await?;
        match position::lock(&mut connection).await {
            Err(PositionError::Held { backend_pid, .. }) if Some(backend_pid) == former => {
                connection.end_sessions(&[backend_pid]).await?;
                position::lock(&mut connection).await?;
            }
            result => result?,
        }
        position::prepare(&mut connection).await?;
        let found = connection.query(CHANGED_SETTINGS).await?;
        let backend_pid = connection.backend_pid();
        let (wire, _) = connection.into_parts();
        let mut session = Self {
            wire,
            outbox: Outbox::default(),
            backend_pid,
            fault: None,
            row: Vec::new(),
            is_superuser: first_flag(&found, 1),
            settings_sql: first_text(&found, 0).unwrap_or_default().to_owned(),
            muting: Muting::default(),
            has_owners: true,
        };
        match session.set_up().await {
            Err(error) if error.has_sqlstate("42501") => {
                let what = format!(
                    "role \"{}\" may not set session_replication_role",
                    config.user()
                );
                return Err(PgError::check(&codes::NO_RIGHT, what).into());
            }
            result => result?,
        }
        session.mark_origin(id).await?;
        Ok(session)
    }

    pub(super) async fn set_up(&mut self) -> Result<(), PgError> {
        let plans = PLANS.map(|(name, value)| format!("SET {name} = {value}"));
        let sql = format!("{}; {ROLE}; {}", self.settings_sql, plans.join("; "));
        self.wire.query(&sql).await.map(drop)
    }

    /// Returns the statements after which queries are planned as in any session, until [`Self::set_up`].
    pub(super) fn usual_plans_sql() -> String {
        PLANS.map(|(name, _)| format!("RESET {name}; ")).concat() + "RESET row_security"
    }

    /// Runs statements at once. The session must be settled.
    pub(super) async fn run_all(&mut self, statements: &[String]) -> Result<(), PgError> {
        if !statements.is_empty() {
            self.wire.query(&statements.join("; ")).await?;
        }
        Ok(())
    }

    /// Tells whether the session's role is a superuser.
    #[must_use]
    pub const fn is_superuser(&self) -> bool {
        self.is_superuser
    }

    /// Marks what is written as replicated, so that whoever reads this database can leave it out. Without the right
    /// to it, or room for it on the server, changes are applied all the same.
    async fn mark_origin(&mut self, id: &str) -> Result<(), PgError> {
        let origin = quote_literal(&format!("pgcapture_{id}"));
        let sql = format!(
            "SELECT pg_replication_origin_create({origin}) WHERE pg_replication_origin_oid({origin}) IS NULL; \
             SELECT pg_replication_origin_session_setup({origin})"
        );
        match self.wire.query(&sql).await {
            Err(error)
                if ["42501", "53400", "55000"]
                    .iter()
                    .any(|it| error.has_sqlstate(it)) =>
            {
                tracing::warn!(
                    log = id,
                    %error,
                    "cannot set a replication origin: whoever captures the replica gets the applied \
                     changes as well"
                );
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Returns the server's process.
    #[must_use]
    pub const fn backend_pid(&self) -> i32 {
        self.backend_pid
    }

    /// Returns where the log `id` stands.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn position(&mut self, id: &str) -> Result<Option<Position>, PgError> {
        position::read_by(&mut self.wire, id).await
    }

    /// Returns where statements are put. They go out with [`Self::send`] and [`Self::settle`].
    pub fn statements(&mut self) -> &mut impl Statements {
        &mut self.outbox
    }

    /// Puts the begin of a transaction.
    pub fn begin(&mut self) {
        let sql = "BEGIN ISOLATION LEVEL READ COMMITTED";
        self.outbox.query(sql, &[Expected::Done]);
    }

    /// Puts a position and the end of the transaction.
    pub fn commit(&mut self, id: &str, position: &Position) {
        for statement in self.muting.restore() {
            self.run(&statement);
        }
        let sql = format!("{}; COMMIT", position::write_sql(id, position));
        self.outbox
            .query(&sql, &[Expected::Rows(1), Expected::Commit]);
    }

    /// Returns where the server's WAL ends, and up to where it is on disk. The session must be settled.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn wal(&mut self) -> Result<(Lsn, Lsn), PgError> {
        let sql = "SELECT pg_current_wal_insert_lsn(), pg_current_wal_flush_lsn()";
        let rows = self.wire.query(sql).await?;
        let lsn = |at| first_parsed(&rows, at).unwrap_or_default();
        Ok((lsn(0), lsn(1)))
    }

    /// Waits until the server ends the session. Cancellation-safe; the session must be settled.
    ///
    /// # Errors
    ///
    /// Always: why it has ended.
    pub async fn ended(&mut self) -> Result<Infallible, PgError> {
        loop {
            self.answer().await?;
        }
    }

    /// Puts a statement of which only the success matters.
    pub fn run(&mut self, sql: &str) {
        self.outbox.query(sql, &[Expected::Done]);
    }

    /// Sends what was put, and reads the answers that come meanwhile.
    ///
    /// # Errors
    ///
    /// A lost connection. What the server refuses shows when the session is settled.
    pub async fn send(&mut self) -> Result<(), PgError> {
        let mut bytes = mem::take(&mut self.outbox.bytes);
        let transport = self.wire.transport.clone();
        {
            let mut written = pin!(transport.write_all(&bytes));
            loop {
                tokio::select! {
                    result = &mut written => break result.map_err(PgError::Io)?,
                    answer = self.answer() => answer?,
                }
            }
        }
        bytes.clear();
        self.outbox.bytes = bytes;
        Ok(())
    }

    /// Sends what was put and waits for all answers.
    ///
    /// # Errors
    ///
    /// [`Fault`]: the first thing that did not go as expected.
    pub async fn settle(&mut self) -> Result<(), Fault> {
        if self
            .outbox
            .expected
            .back()
            .is_some_and(|last| *last != Expected::Ready)
        {
            self.outbox.sync();
        }
        self.send().await?;
        while !self.outbox.expected.is_empty() {
            self.answer().await?;
        }
        self.fault.take().map_or(Ok(()), Err)
    }

    /// Takes one message of the server. Cancellation-safe.
    async fn answer(&mut self) -> Result<(), PgError> {
        let frame = self.wire.frame().await?;
        // Rows are written by the thousand: only these three say how it went.
        if !matches!(frame.tag, b'C' | b'D' | b'E' | b'Z') {
            return Ok(());
        }
        let fault = match parse(frame)? {
            Message::ErrorResponse(body) => match server_error(&body) {
                // The server ends the session.
                PgError::Server(error) if error.severity != "ERROR" => {
                    return Err(PgError::Server(error));
                }
                PgError::Server(error) => Some(Fault::Refused(error)),
                error => return Err(error),
            },
            Message::ReadyForQuery(_) => {
                // After an error the statements up to here have no answer.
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
                        (found != expected).then_some(Fault::Rows { expected, found })
                    }
                    Some(Expected::Commit) if tag != "COMMIT" => {
                        let what = "a transaction was rolled back that was to be committed";
                        return Err(PgError::Protocol(what.to_owned()));
                    }
                    _ => None,
                }
            }
            _ => None,
        };
        if self.fault.is_none() {
            self.fault = fault;
        }
        Ok(())
    }

    /// Rolls the transaction back, whatever was put or failed in it.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn roll_back(&mut self) -> Result<(), PgError> {
        match self.settle().await {
            Err(Fault::Lost(error)) => Err(error),
            Ok(()) | Err(Fault::Refused(_) | Fault::Rows { .. }) => {
                self.wire.query("ROLLBACK").await?;
                // What was to be prepared behind an error is not.
                self.forget_prepared().await
            }
        }
    }

    /// Returns what a table is; `None` when there is none of that name. The session must be settled.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn describe(&mut self, schema: &str, name: &str) -> Result<Option<Table>, PgError> {
        tables::describe(&mut self.wire, schema, name).await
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
            tables::use_bound_types(&mut self.wire, &self.muting, &mut table.columns).await?;
        }
        table.guard = prepared.guard;
        table.unsafe_defaults = prepared.unsafe_defaults;
        Ok(Some(table))
    }

    /// Gives a guarded table to the stand-in if that is due. PostgreSQL rebuilds the indexes as the table's owner.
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
    ) -> Result<Prepared, PgError> {
        let (wire, muting) = (&mut self.wire, &self.muting);
        guard::prepare(wire, muting, name, is_omitted, self.has_owners).await
    }

    /// Returns values as text; each has its length before it. The session must be settled.
    ///
    /// # Errors
    ///
    /// [`Fault::Refused`] when they are not of these types.
    pub async fn texts(&mut self, types: &[u32], values: &[u8]) -> Result<Row, Fault> {
        self.row.clear();
        self.outbox.ask_texts(types, values);
        self.settle().await?;
        Ok(mem::take(&mut self.row))
    }

    /// Lets go of the statements that the session has prepared. It must be settled.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn forget_prepared(&mut self) -> Result<(), PgError> {
        self.outbox.forget_prepared();
        self.wire.query("DEALLOCATE ALL").await.map(drop)
    }
}

/// The record of changes that did not fit: `pgcapture.conflicts`, written in the transaction that goes on without them.
impl Session {
    /// Makes the table where it is not. The session must be settled.
    ///
    /// # Errors
    ///
    /// What the server refuses.
    pub async fn prepare_conflicts(&mut self) -> Result<(), PgError> {
        self.wire.query(CONFLICTS).await.map(drop)
    }

    /// Puts the record of a conflict of the log `id`.
    pub fn record(&mut self, id: &str, conflict: &Conflict) {
        let Conflict {
            at,
            action,
            table,
            key,
            ..
        } = conflict;
        let message = conflict.to_string();
        let texts: [&str; 6] = [
            id,
            action,
            table,
            key,
            conflict.explanation().code,
            &message,
        ];
        self.run(&format!(
            "WITH new AS (INSERT INTO pgcapture.conflicts (commit, seq, source, action, table_name, key, code, message) \
             VALUES ('{}', {}, {}) RETURNING id) \
             DELETE FROM pgcapture.conflicts WHERE id <= (SELECT id - {CONFLICTS_KEPT_MAX} FROM new)",
            at.lsn, at.seq, texts.map(quote_literal).join(", ")
        ));
    }
}
