//! Capture of DDL in plain SQL: event triggers write every statement to `pgcapture.ddl_logs`, whose rows are
//! changes like all others.
//!
//! The files in `ddl/` are all of it and run in the database, with or without a node. Here it is installed, updated,
//! removed and looked for. A database that has the extension `pgcapture` records its DDL by that, and is left alone.

use std::sync::LazyLock;

use pgcapture_engine::{
    apply::effects::STALE_PREFIX,
    coverage::Wish,
    dump::TableName,
    lsn::{Lsn, PgTime},
};
use serde_json::{Value, json};

use super::{
    Connection, PgError, quote_ident, quote_literal,
    row::{Row, first_flag, first_parsed, first_text, parsed},
};

/// The query for the fingerprint of objects, which source and replica both run.
pub(super) const FACTS: &str = include_str!("ddl/facts.sql");

/// The query for objects and their owners, which source and replica both run.
pub(super) const OWNED: &str = include_str!("ddl/owned.sql");

/// The query for a role's default privileges, which source and replica both run.
pub(super) const DEFAULTS: &str = include_str!("ddl/defaults.sql");

/// What installs it, in one transaction; over an older one as well.
pub static INSTALL: LazyLock<String> = LazyLock::new(|| {
    let parts = [
        include_str!("ddl/install.sql"),
        include_str!("ddl/record.sql"),
        include_str!("ddl/owners.sql"),
        include_str!("ddl/tables.sql"),
        include_str!("ddl/access.sql"),
        include_str!("ddl/triggers.sql"),
    ];
    parts
        .join("\n")
        .replace("/* facts.sql */", FACTS.trim_end())
        .replace("/* defaults.sql */", DEFAULTS.trim_end())
        .replace("/* owned.sql */", OWNED.trim_end())
});

/// The version of the event triggers, as a comment in `record_ddl` names it. Those of version 1 have no such comment.
const VERSION: u32 = 3;

/// What removes it, in one transaction.
pub const REMOVE: &str = include_str!("ddl/remove.sql");

/// Creates the Go program's extension, which records DDL in place of the event triggers.
pub const CREATE_EXTENSION: &str = "CREATE EXTENSION IF NOT EXISTS pgcapture";

/// The comment of a table that came with a source, and goes with the last one.
const OF_SOURCES: &str = "pgcapture: made with a source, removed with the last one";

/// The number of the table; not by `to_regclass`, which refuses whoever may not use the schema.
const TABLE: &str = "(SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
                     WHERE nspname = 'pgcapture' AND relname = 'ddl_logs')";

/// Nobody waits for a lock that somebody else holds: whoever comes next would wait as well.
const LOCK_MAX: &str = "2s";

/// Who writes the DDL of a database down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DdlRecorder {
    /// Nobody.
    #[default]
    Nobody,
    /// The event triggers of `ddl/install.sql`.
    Triggers,
    /// The extension `pgcapture`.
    Extension,
}

impl DdlRecorder {
    /// Returns the stable word for output; empty for nobody.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Nobody => "",
            Self::Triggers => "triggers",
            Self::Extension => "extension",
        }
    }
}

/// Whether a source has the DDL of its database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DdlCapture {
    /// Who writes it down.
    pub recorder: DdlRecorder,
    /// Whether the publication brings it into the stream.
    pub is_published: bool,
    /// Whether another publication does so too.
    pub is_shared: bool,
    /// Whether it came with a source.
    pub is_of_sources: bool,
    /// Whether the event triggers are those of an earlier release.
    pub is_outdated: bool,
}

impl DdlCapture {
    /// Returns who records what the stream has.
    #[must_use]
    pub const fn captured_by(self) -> DdlRecorder {
        if self.is_published {
            self.recorder
        } else {
            DdlRecorder::Nobody
        }
    }

    /// Tells whether the stream has the rows of event triggers that are up to date.
    #[must_use]
    pub fn is_current(self) -> bool {
        self.captured_by() == DdlRecorder::Triggers && !self.is_outdated
    }

    /// Tells whether it goes with the source: it came with one, and no other has it.
    #[must_use]
    pub fn goes_with_source(self) -> bool {
        self.recorder == DdlRecorder::Triggers && self.is_of_sources && !self.is_shared
    }
}

/// Looks whether DDL is captured with a publication.
///
/// # Errors
///
/// A lost connection.
pub async fn ddl_capture(
    connection: &mut Connection,
    publication: &str,
) -> Result<DdlCapture, PgError> {
    let publication = quote_literal(publication);
    let published = |names: &str| {
        format!(
            "EXISTS (SELECT FROM pg_publication p WHERE pubname {names} {publication} AND (puballtables OR \
             EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = {TABLE})))"
        )
    };
    // Three events are recorded, and each has its trigger.
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pg_extension WHERE extname = 'pgcapture'), \
         (SELECT count(*) = 3 FROM pg_event_trigger JOIN pg_proc f ON f.oid = evtfoid \
         JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = 'pgcapture' \
         AND proname = 'record_ddl' AND evtenabled IN ('O', 'A')), {}, {}, \
         obj_description({TABLE}, 'pg_class') = {}, \
         (SELECT coalesce(substring(prosrc FROM 'DDL capture, version ([0-9]+)')::int, 1) < {VERSION} FROM pg_proc \
         JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = 'pgcapture' AND proname = 'record_ddl' LIMIT 1)",
        published("="),
        published("<>"),
        quote_literal(OF_SOURCES),
    );
    let rows = connection.query(&sql).await?;
    let is = |column| first_flag(&rows, column);
    Ok(DdlCapture {
        recorder: match (is(0), is(1)) {
            (true, _) => DdlRecorder::Extension,
            (false, true) => DdlRecorder::Triggers,
            (false, false) => DdlRecorder::Nobody,
        },
        is_published: is(2),
        is_shared: is(3),
        is_of_sources: is(4),
        is_outdated: !is(0) && is(1) && is(5),
    })
}

/// Runs statements that install or remove it, all or none.
///
/// # Errors
///
/// When the role may not, somebody changes the schema just now, or the connection is lost.
pub async fn change_ddl_capture(connection: &mut Connection, sql: &str) -> Result<(), PgError> {
    let limit = format!("SET lock_timeout = '{LOCK_MAX}'");
    connection.query(&limit).await?;
    // Several statements in one message are one transaction.
    connection.query(sql).await.map(drop)
}

/// Tries whether this role may install it, and leaves nothing behind. Returns what the server says against it: who
/// may make event triggers differs from one service to the next.
///
/// # Errors
///
/// A lost connection.
pub async fn refusal_of_ddl_capture(
    connection: &mut Connection,
) -> Result<Option<String>, PgError> {
    refusal_of(connection, &INSTALL).await
}

/// Tells whether the server has the files of the extension `pgcapture`, this role can create it, and it would work.
///
/// # Errors
///
/// A lost connection.
pub async fn can_create_extension(connection: &mut Connection) -> Result<bool, PgError> {
    let available = "SELECT true FROM pg_available_extensions WHERE name = 'pgcapture'";
    if !first_flag(&connection.query(available).await?, 0) {
        return Ok(false);
    }
    // Recent builds record NULL for every statement unless they are preloaded. Their `current_query()` is NULL here.
    let works = format!(
        "{CREATE_EXTENSION}; SELECT pgcapture.current_query() IS NOT NULL OR concat(\
         current_setting('session_preload_libraries'), current_setting('shared_preload_libraries')) ~ 'pgcapture'"
    );
    let tried = roll_back_after(connection, &works).await?;
    Ok(tried.is_ok_and(|rows| first_flag(&rows, 0)))
}

/// Runs statements in a transaction that is rolled back, and returns the server's error message if they fail.
///
/// # Errors
///
/// A lost connection.
pub async fn refusal_of(connection: &mut Connection, sql: &str) -> Result<Option<String>, PgError> {
    Ok(roll_back_after(connection, sql).await?.err())
}

async fn roll_back_after(
    connection: &mut Connection,
    sql: &str,
) -> Result<Result<Vec<Row>, String>, PgError> {
    let begin = format!("BEGIN; SET LOCAL lock_timeout = '{LOCK_MAX}'");
    connection.query(&begin).await?;
    let tried = connection.query(sql).await;
    connection.query("ROLLBACK").await?;
    match tried {
        Ok(rows) => Ok(Ok(rows)),
        Err(PgError::Server(error)) => Ok(Err(error.message.clone())),
        Err(error) => Err(error),
    }
}

/// Wraps a `COMMENT ON PUBLICATION` so that the extension `pgcapture` does not record it: an applier would fail on it,
/// because its database has no such publication. Only a superuser can bypass the extension.
///
/// # Errors
///
/// A lost connection.
pub async fn unrecorded(connection: &mut Connection, sql: String) -> Result<String, PgError> {
    let can_bypass = "SELECT current_setting('is_superuser')::boolean FROM pg_extension WHERE extname = 'pgcapture'";
    Ok(match first_flag(&connection.query(can_bypass).await?, 0) {
        true => format!("SET LOCAL session_replication_role = replica; {sql}"),
        false => sql,
    })
}

/// Returns another publication for all tables that another slot may be reading. It would send our tables too, and a
/// PostgreSQL subscription stops at a table that it does not have.
///
/// # Errors
///
/// A lost connection.
pub async fn exposed_publication(
    connection: &mut Connection,
    publication: &str,
    slot: &str,
) -> Result<Option<String>, PgError> {
    let sql = format!(
        "SELECT min(pubname::text) FROM pg_publication WHERE puballtables AND pubname <> {} AND EXISTS (\
         SELECT FROM pg_replication_slots WHERE database = current_database() AND plugin = 'pgoutput' \
         AND NOT temporary AND slot_name <> {})",
        quote_literal(publication),
        quote_literal(slot)
    );
    Ok(first_text(&connection.query(&sql).await?, 0).map(str::to_owned))
}

/// Returns the statements that install it together with a source.
#[must_use]
pub fn install_with_source() -> String {
    format!(
        "{}\nCOMMENT ON TABLE pgcapture.ddl_logs IS {}",
        *INSTALL,
        quote_literal(OF_SOURCES)
    )
}

/// Returns the statement that brings DDL into the stream of a publication.
#[must_use]
pub fn publish_ddl(publication: &str) -> String {
    format!(
        "ALTER PUBLICATION {} ADD TABLE ONLY pgcapture.ddl_logs",
        quote_ident(publication)
    )
}

/// Replaces the event triggers of an earlier release. The application's DDL queues behind this, so it gives up soon.
///
/// # Errors
///
/// When the role may not, the application changes the schema just now, or the connection is lost.
pub async fn update_ddl_capture(connection: &mut Connection) -> Result<(), PgError> {
    let sql = format!("SET LOCAL lock_timeout = '100ms'; {}", *INSTALL);
    connection.query(&sql).await.map(drop)
}

/// Returns the statement that tells the event triggers which new tables to add to a publication in the transaction
/// that creates them; none without a wish. The triggers must be [current](DdlCapture::is_current).
#[must_use]
pub fn set_patterns_sql(publication: &str, wish: Option<&Wish>) -> String {
    let lists = wish
        .iter()
        .flat_map(|wish| [(false, &wish.tables), (true, &wish.excludes)]);
    let patterns = lists.flat_map(|(is_excluded, patterns)| {
        let likes = patterns.iter().flat_map(|it| it.likes());
        likes.map(move |(schema, table)| json!([is_excluded, schema, table]))
    });
    format!(
        "SELECT pgcapture.set_patterns({}::text, {}::jsonb)",
        quote_literal(publication),
        quote_literal(&Value::from_iter(patterns).to_string())
    )
}

/// Returns the OIDs of the tables that the event triggers wanted to publish and could not. The triggers must be
/// [current](DdlCapture::is_current).
///
/// # Errors
///
/// A lost connection.
pub async fn waiting_tables(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<u32>, PgError> {
    let sql = format!(
        "SELECT pgcapture.waiting_tables({}::text) WHERE NOT pg_is_in_recovery()",
        quote_literal(publication)
    );
    let rows = connection.query(&sql).await?;
    Ok(rows.iter().filter_map(|row| parsed(row, 0)).collect())
}

/// Tells whether the source may have truncated a partition, which the stream does not show, without having reported that
/// before a time.
///
/// # Errors
///
/// A lost connection.
pub async fn may_have_truncated(
    connection: &mut Connection,
    publication: &str,
    PgTime(micros): PgTime,
) -> Result<bool, PgError> {
    if !ddl_capture(connection, publication).await?.is_current() {
        return Ok(false);
    }
    // A report commits some time after it is written.
    let sql = format!(
        "SELECT pgcapture.may_have_truncated(extract(epoch FROM timestamptz '2000-01-01 UTC') + {micros} / 1e6 - 60) \
         WHERE NOT pg_is_in_recovery()"
    );
    Ok(first_flag(&connection.query(&sql).await?, 0))
}

/// Has the event triggers catch up with what fires none of them: `REASSIGN OWNED`, new readers of the database and,
/// for replicas, the `TRUNCATE` of a partition. Does nothing without current triggers, or on a standby.
///
/// # Errors
///
/// A lost connection, or a lock that the application holds.
pub async fn maintain_ddl_capture(
    connection: &mut Connection,
    publication: &str,
    has_replicas: bool,
) -> Result<(), PgError> {
    if ddl_capture(connection, publication).await?.is_current() {
        let sql = format!(
            "SELECT pgcapture.maintain({}::text, {has_replicas}) WHERE NOT pg_is_in_recovery()",
            quote_literal(publication)
        );
        connection.query(&sql).await?;
    }
    Ok(())
}

/// Prepares the event triggers of the database that takes over in a switchover, so that they protect its tables from
/// the first statement on.
///
/// # Errors
///
/// What either server refuses, or a lost connection.
pub async fn hand_over_ddl_capture(
    (from, to): (&mut Connection, &mut Connection),
    publication: &str,
    wish: Option<&Wish>,
) -> Result<(), PgError> {
    if !ddl_capture(to, publication).await?.is_current() {
        return Ok(());
    }
    let mut identities = Vec::new();
    if ddl_capture(from, publication).await?.is_current() {
        let sql = "SELECT jsonb_object_agg(relation, value) FROM pgcapture.ddl_state WHERE kind = 'identity'";
        identities = from.query(sql).await?;
    }
    let sql = format!(
        "SELECT pgcapture.take_over({}::text, {}::jsonb); {}",
        quote_literal(publication),
        quote_literal(first_text(&identities, 0).unwrap_or("{}")),
        set_patterns_sql(publication, wish)
    );
    to.query(&sql).await.map(drop)
}

/// Returns the server's position from which the event triggers write notices for replicas; `None` when they do not.
///
/// # Errors
///
/// A lost connection.
pub async fn notices_since(
    connection: &mut Connection,
    publication: &str,
) -> Result<Option<Lsn>, PgError> {
    if !ddl_capture(connection, publication).await?.is_current() {
        return Ok(None);
    }
    let sql = "SELECT obj_description('pgcapture.write_notice'::regproc, 'pg_proc')";
    Ok(first_parsed(&connection.query(sql).await?, 0))
}

/// Returns the statement that says in the stream that it lacks the earlier rows of a table. Event triggers say so
/// themselves.
#[must_use]
pub fn report_stale_sql(table: &TableName, publication: &str) -> String {
    let parts = [table.schema.as_str(), &table.table, publication];
    let parts = parts.map(|part| format!("convert_to({}, 'UTF8')", quote_literal(part)));
    format!(
        "SELECT pg_logical_emit_message(true, '{STALE_PREFIX}', {})",
        parts.join(" || decode('00', 'hex') || ")
    )
}

/// Identifies a table's present membership in a publication by a text that differs once the table has joined again.
/// Returns `None` for a database with our event triggers, and for a table that is no member.
///
/// # Errors
///
/// A lost connection.
pub async fn unwatched_membership(
    connection: &mut Connection,
    publication: &str,
    table: &TableName,
) -> Result<Option<String>, PgError> {
    if ddl_capture(connection, publication).await?.recorder == DdlRecorder::Triggers {
        return Ok(None);
    }
    let sql = format!(
        "SELECT c.oid || ' ' || string_agg(r.oid || '/' || r.xmin, ' ' ORDER BY r.oid) FROM pg_class c \
         JOIN pg_namespace n ON n.oid = relnamespace \
         JOIN pg_publication_rel r ON prrelid = ANY (c.oid || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid))) \
         JOIN pg_publication p ON p.oid = prpubid WHERE pubname = {} AND nspname = {} AND relname = {} GROUP BY c.oid",
        quote_literal(publication),
        quote_literal(&table.schema),
        quote_literal(&table.table)
    );
    Ok(first_text(&connection.query(&sql).await?, 0).map(str::to_owned))
}

/// Tells whether the author of a statement is a superuser now.
///
/// # Errors
///
/// A lost connection.
pub async fn is_superuser(connection: &mut Connection, role: &str) -> Result<bool, PgError> {
    let sql = format!(
        "SELECT rolsuper FROM pg_roles WHERE rolname = {}",
        quote_literal(role)
    );
    Ok(first_flag(&connection.query(&sql).await?, 0))
}
