//! DDL capture in plain SQL. Event triggers write every statement to `pgcapture.ddl_logs`, whose
//! rows are captured like any other change.
//!
//! The SQL files in `ddl/` are the whole implementation, and run in the database whether or not a
//! node is up. This module installs, updates, removes and detects it. A database with the
//! `pgcapture` extension records its DDL through the extension and is left unchanged.

use std::{ops::RangeInclusive, sync::LazyLock};

use pgcapture_engine::{
    apply::effects::STALE_PREFIX,
    dump::TableName,
    lsn::{Lsn, PgTime},
    tables::coverage::TableSpec,
};
use serde_json::{Value, json};

use super::{
    Connection, PgError, Row,
    catalog::{SCHEMAS, stand_in_name},
    ownership::find_untrusted,
    quote_ident, quote_literal,
    row::only,
};

/// The query for object fingerprints, run on both the source and the replica.
pub(super) const FACTS: &str = include_str!("ddl/facts.sql");

/// The query for objects and their owners, run on both the source and the replica.
pub(super) const OWNED: &str = include_str!("ddl/owned.sql");

/// The query for objects by their names, run on both the source and the replica.
pub(super) const NAMED: &str = include_str!("ddl/named.sql");

/// The query for a role's default privileges, run on both the source and the replica.
pub(super) const DEFAULTS: &str = include_str!("ddl/defaults.sql");

/// The query for the objects on which roles have privileges, run on both the source and the replica.
pub(super) const SECURABLES: &str = include_str!("ddl/securables.sql");

/// The query for the privileges of roles, run on the source by the event triggers and by the applier.
pub(super) const PRIVILEGES: &str = include_str!("ddl/privileges.sql");

/// The query for the version of the source's roles, run by the event triggers and by the applier.
pub(super) const ROLES_VERSION: &str = include_str!("ddl/roles_version.sql");

/// The body of a `DO` block, run before replayed statements and at the end of the initial copy.
pub(super) const NOT_NULL_NAMES: &str = include_str!("ddl/not_null_names.sql");

/// Selects the statement that locks our tables. Event triggers lock them in varying orders.
const LOCK_TABLES: &str =
    "SELECT 'LOCK TABLE ' || string_agg(c.oid::regclass::text, ', ' ORDER BY relname DESC)
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE nspname = 'pgcapture' AND relname IN ('ddl_state', 'ddl_patterns', 'ddl_logs')";

/// Replaces a script's placeholders for locking our tables and for dropping the event triggers.
fn with_shared_blocks(script: &str) -> String {
    let lock = format!(
        "DO $do$\n{}$do$;",
        super::lock_waits::lock_block(LOCK_TABLES)
    );
    script
        .replace(
            "/* drop_triggers.sql */",
            include_str!("ddl/drop_triggers.sql").trim_end(),
        )
        .replace("/* lock */", &lock)
}

/// The script that installs DDL capture, or upgrades an older version, in one transaction.
pub static INSTALL: LazyLock<String> = LazyLock::new(|| {
    let parts = [
        include_str!("ddl/install.sql"),
        include_str!("ddl/record.sql"),
        include_str!("ddl/corrections.sql"),
        include_str!("ddl/resolution.sql"),
        include_str!("ddl/authors.sql"),
        include_str!("ddl/owners.sql"),
        include_str!("ddl/grantees.sql"),
        include_str!("ddl/spares.sql"),
        include_str!("ddl/waits.sql"),
        include_str!("ddl/writers.sql"),
        include_str!("ddl/losses.sql"),
        include_str!("ddl/partitions.sql"),
        include_str!("ddl/filters.sql"),
        include_str!("ddl/dependents.sql"),
        include_str!("ddl/tables.sql"),
        include_str!("ddl/access.sql"),
        include_str!("ddl/triggers.sql"),
    ];
    with_shared_blocks(&parts.join("\n"))
        .replace("/* facts.sql */", FACTS.trim_end())
        .replace("/* schemas.sql */", SCHEMAS.trim_end())
        .replace("/* defaults.sql */", DEFAULTS.trim_end())
        .replace("/* not_null_names.sql */", NOT_NULL_NAMES.trim_end())
        .replace("/* named.sql */", NAMED.trim_end())
        .replace("/* owned.sql */", OWNED.trim_end())
        .replace("/* roles_version.sql */", ROLES_VERSION.trim_end())
        .replace("/* securables.sql */", SECURABLES.trim_end())
        .replace("/* privileges.sql */", PRIVILEGES.trim_end())
});

/// The version of the event triggers, as given by a comment in `record_ddl`. Version 1 has no such
/// comment.
const VERSION: u32 = 26;

/// The number of event triggers that `ddl/triggers.sql` creates.
const TRIGGER_COUNT: usize = 9;

/// The scripts that remove DDL capture. Each must run in its own transaction.
pub static REMOVE: LazyLock<[String; 2]> = LazyLock::new(|| {
    [include_str!("ddl/stop.sql"), include_str!("ddl/remove.sql")].map(with_shared_blocks)
});

/// Creates the Go implementation's extension, which records DDL instead of the event triggers.
pub const CREATE_EXTENSION: &str = "CREATE EXTENSION IF NOT EXISTS pgcapture";

/// The comment on the DDL table if it was installed with a source. It is then removed with the last
/// source.
const INSTALLED_WITH_SOURCE_COMMENT: &str =
    "pgcapture: made with a source, removed with the last one";

/// Selects the DDL table's OID. `to_regclass` would fail for a role that may not use the schema.
const TABLE: &str = "(SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
                     WHERE nspname = 'pgcapture' AND relname = 'ddl_logs')";

/// Lock timeout. It is short because other sessions queue behind a waiting lock request.
const LOCK_TIMEOUT: &str = "2s";

/// The mechanism that records a database's DDL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DdlRecorder {
    /// DDL is not recorded.
    #[default]
    Disabled,
    /// The event triggers of `ddl/install.sql`.
    Triggers,
    /// The `pgcapture` extension.
    Extension,
}

impl DdlRecorder {
    /// Returns the stable name used in output; empty if DDL is not recorded.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Disabled => "",
            Self::Triggers => "triggers",
            Self::Extension => "extension",
        }
    }
}

/// The DDL capture status of a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DdlCapture {
    pub recorder: DdlRecorder,
    /// Whether the source's publication includes the DDL table.
    pub is_published: bool,
    /// Whether another publication includes the DDL table.
    pub is_shared: bool,
    /// Whether DDL capture was installed together with a source.
    pub is_installed_with_source: bool,
    /// Whether the functions of the event triggers exist. An interrupted removal leaves them without the triggers.
    pub has_functions: bool,
    /// Whether the event triggers are from an earlier release.
    pub is_outdated: bool,
}

impl DdlCapture {
    /// Returns the recorder whose DDL reaches the change stream.
    #[must_use]
    pub const fn captured_by(self) -> DdlRecorder {
        if self.is_published {
            self.recorder
        } else {
            DdlRecorder::Disabled
        }
    }

    /// Returns whether the change stream carries DDL from up-to-date event triggers.
    #[must_use]
    pub fn is_current(self) -> bool {
        self.captured_by() == DdlRecorder::Triggers && !self.is_outdated
    }

    /// Returns whether DDL capture should be removed with the source: it was installed with a
    /// source, and no other publication uses it.
    #[must_use]
    pub fn is_removed_with_source(self) -> bool {
        self.has_functions && self.is_installed_with_source && !self.is_shared
    }
}

/// Returns the DDL capture status for a publication.
pub async fn ddl_capture(
    connection: &mut Connection,
    publication: &str,
) -> Result<DdlCapture, PgError> {
    let published = |names: &str| {
        format!(
            "EXISTS (SELECT FROM pg_publication p WHERE pubname {names} $1::name AND (puballtables OR \
             EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = {TABLE})))"
        )
    };
    // Three events are recorded, each by its own trigger.
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pg_extension WHERE extname = 'pgcapture') AS has_extension, \
         (SELECT count(*) = 3 FROM pg_event_trigger JOIN pg_proc f ON f.oid = evtfoid \
         JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = 'pgcapture' \
         AND proname = 'record_ddl' AND evtenabled IN ('O', 'A')) AS has_triggers, \
         {} AS is_published, {} AS is_shared, \
         coalesce(obj_description({TABLE}, 'pg_class') = $2, false) AS is_installed_with_source, \
         (SELECT coalesce(substring(prosrc FROM 'DDL capture, version ([0-9]+)')::int, 1) < {VERSION} FROM pg_proc \
         JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = 'pgcapture' AND proname = 'record_ddl' LIMIT 1) \
         AS is_outdated",
        published("="),
        published("<>"),
    );
    let row = connection
        .query_one(&sql, &[&publication, &INSTALLED_WITH_SOURCE_COMMENT])
        .await?;
    let recorder = match (row.get("has_extension")?, row.get("has_triggers")?) {
        (true, _) => DdlRecorder::Extension,
        (false, true) => DdlRecorder::Triggers,
        (false, false) => DdlRecorder::Disabled,
    };
    let is_outdated: Option<bool> = row.get("is_outdated")?;
    let has_functions = match recorder {
        DdlRecorder::Extension => false,
        DdlRecorder::Triggers => true,
        // Any role could have created functions with our names, which the removal scripts would call.
        DdlRecorder::Disabled => {
            is_outdated.is_some() && find_untrusted(connection, "ddl_").await?.is_none()
        }
    };
    Ok(DdlCapture {
        recorder,
        is_published: row.get("is_published")?,
        is_shared: row.get("is_shared")?,
        is_installed_with_source: row.get("is_installed_with_source")?,
        has_functions,
        is_outdated: recorder == DdlRecorder::Triggers && is_outdated == Some(true),
    })
}

/// Atomically runs the statements that install or remove DDL capture.
///
/// # Errors
///
/// Fails if the role lacks the privilege, or if a concurrent schema change holds a lock.
pub async fn change_ddl_capture(connection: &mut Connection, sql: &str) -> Result<(), PgError> {
    let limit = format!("SET lock_timeout = '{LOCK_TIMEOUT}'");
    connection.batch_execute(&limit).await?;
    // Statements sent in one simple query run in one transaction.
    connection.batch_execute(sql).await
}

/// Returns whether the `pgcapture` extension is available on the server, can be created by this
/// role, and would work.
pub async fn can_create_extension(connection: &mut Connection) -> Result<bool, PgError> {
    let available = "SELECT EXISTS (SELECT FROM pg_available_extensions WHERE name = 'pgcapture')";
    if !connection.query_value::<bool>(available, &[]).await?
        || find_untrusted(connection, "ddl_").await?.is_some()
    {
        return Ok(false);
    }
    // Recent builds of the extension record NULL for every statement unless they are preloaded. Such a
    // build is recognized by `current_query()` returning NULL.
    let works = format!(
        "{CREATE_EXTENSION}; SELECT pgcapture.current_query() IS NOT NULL OR concat(\
         current_setting('session_preload_libraries'), current_setting('shared_preload_libraries')) ~ 'pgcapture'"
    );
    match roll_back_after(connection, &works).await? {
        Ok(rows) => only(rows)?.value(),
        Err(_rejection) => Ok(false),
    }
}

/// Runs statements in a transaction that is rolled back, and returns the server's error message if
/// they fail.
pub async fn dry_run(connection: &mut Connection, sql: &str) -> Result<Option<String>, PgError> {
    let rejection = roll_back_after(connection, sql).await?.err();
    Ok(rejection.and_then(|error| Some(error.server_error()?.message.clone())))
}

/// Runs statements in a transaction that is rolled back. The inner error is always a [`PgError::Server`].
pub(super) async fn roll_back_after(
    connection: &mut Connection,
    sql: &str,
) -> Result<Result<Vec<Row>, PgError>, PgError> {
    let begin = format!("BEGIN; SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'");
    connection.batch_execute(&begin).await?;
    let tried = connection.simple_query(sql).await;
    connection.batch_execute("ROLLBACK").await?;
    match tried {
        Ok(rows) => Ok(Ok(rows)),
        Err(error @ PgError::Server(_)) => Ok(Err(error)),
        Err(error) => Err(error),
    }
}

/// Wraps a `COMMENT ON PUBLICATION` so that the `pgcapture` extension does not record it. An
/// applier would fail on the statement, because its database has no such publication. Only a
/// superuser can bypass the extension.
pub async fn unrecorded(connection: &mut Connection, sql: String) -> Result<String, PgError> {
    let can_bypass = "SELECT current_setting('is_superuser')::boolean \
         AND EXISTS (SELECT FROM pg_extension WHERE extname = 'pgcapture')";
    Ok(match connection.query_value(can_bypass, &[]).await? {
        true => format!("SET LOCAL session_replication_role = replica; {sql}"),
        false => sql,
    })
}

/// Returns another `FOR ALL TABLES` publication that another slot may be reading. That publication
/// would also send pgcapture's tables, and a PostgreSQL subscription stops at a table that it does
/// not have.
pub async fn exposed_publication(
    connection: &mut Connection,
    publication: &str,
    slot: &str,
) -> Result<Option<String>, PgError> {
    let sql = "SELECT min(pubname::text) FROM pg_publication WHERE puballtables AND pubname <> $1::name AND EXISTS (\
         SELECT FROM pg_replication_slots WHERE database = current_database() AND plugin = 'pgoutput' \
         AND NOT temporary AND slot_name NOT IN ($2::name, $3::name))";
    connection
        .query_value(sql, &[&publication, &slot, &stand_in_name(slot)])
        .await
}

/// Returns the statements that undo `event_triggers = off`, where it applies to sessions of this
/// database. PostgreSQL 17 introduced the setting.
pub async fn trigger_setting_resets(connection: &mut Connection) -> Result<Vec<String>, PgError> {
    let sql = "SELECT concat('ALTER ROLE ', coalesce(nullif(setrole, 0)::regrole::text, 'ALL'), \
         ' IN DATABASE ' || quote_ident(datname), ' RESET event_triggers;') \
         FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting \
         WHERE setting ~* '^event_triggers=(of|f|n|0)' AND (setdatabase = 0 OR datname = current_database()) \
         UNION SELECT 'ALTER SYSTEM SET event_triggers = on; SELECT pg_reload_conf();' FROM pg_settings \
         WHERE name = 'event_triggers' AND reset_val = 'off' AND source = 'configuration file' ORDER BY 1";
    match connection.server_version() {
        ..170_000 => Ok(Vec::new()),
        _ => connection.query_column(sql, &[]).await,
    }
}

/// Returns whether `pgcapture.invalidate_pgoutput()` can be relied on. Its statement needs the privilege `CREATE` on the
/// database, and an event trigger of the application that sees the statement can reject it.
pub async fn can_invalidate_pgoutput(connection: &mut Connection) -> Result<bool, PgError> {
    let sql = "SELECT EXISTS (SELECT FROM pg_proc f JOIN pg_namespace n ON n.oid = pronamespace \
         JOIN pg_roles owner ON owner.oid = proowner \
         WHERE nspname = 'pgcapture' AND proname = 'invalidate_pgoutput' \
         AND has_database_privilege(proowner, current_database(), 'CREATE') \
         AND NOT EXISTS (SELECT FROM pg_event_trigger JOIN pg_proc other ON other.oid = evtfoid \
           WHERE other.pronamespace <> n.oid AND (evtenabled IN ('A', 'R') OR evtenabled = 'O' AND NOT rolsuper)))";
    connection.query_value(sql, &[]).await
}

/// Returns whether one of the event triggers is missing or disabled, or may have been disabled since its installation.
/// Returns `false` if the database has none of the triggers.
///
/// `ALTER EVENT TRIGGER` rewrites a trigger's catalog row, so its `xmin` then differs from that of its
/// `pg_depend` row. There are two exceptions. After `REASSIGN OWNED`, the trigger and its function share an
/// `xmin`. After a restore, the `pg_depend` rows have different `xmin` values.
pub async fn are_triggers_altered(connection: &mut Connection) -> Result<bool, PgError> {
    let sql = format!(
        "SELECT (bool_or(evtenabled <> 'A') OR count(*) BETWEEN 1 AND {TRIGGER_COUNT} - 1 \
          OR count(DISTINCT d.xmin::text) = 1 AND bool_or(e.xmin <> d.xmin AND e.xmin <> f.xmin)) IS TRUE \
         FROM pg_event_trigger e JOIN pg_proc f ON f.oid = evtfoid JOIN pg_namespace n ON n.oid = pronamespace \
         JOIN pg_depend d ON (classid, objid, deptype) = (e.tableoid, e.oid, 'n') WHERE nspname = 'pgcapture' \
         AND proname IN ('note_caller', 'before_ddl', 'record_ddl', 'watch_tables')"
    );
    connection.query_value(&sql, &[]).await
}

/// Returns the login roles whose `pg_dump` would fail once DDL capture is installed.
pub async fn roles_losing_backups(connection: &mut Connection) -> Result<Vec<String>, PgError> {
    connection
        .query_column(include_str!("ddl/backup_roles.sql"), &[])
        .await
}

/// Returns the statements that install DDL capture together with a source.
#[must_use]
pub fn install_with_source() -> String {
    format!(
        "{}\nCOMMENT ON TABLE pgcapture.ddl_logs IS {}",
        *INSTALL,
        quote_literal(INSTALLED_WITH_SOURCE_COMMENT)
    )
}

/// Returns the statement that adds the DDL table to a publication.
#[must_use]
pub fn publish_ddl(publication: &str) -> String {
    format!(
        "ALTER PUBLICATION {} ADD TABLE ONLY pgcapture.ddl_logs",
        quote_ident(publication)
    )
}

/// Removes the DDL table from a publication, if the publication lists it and the role may alter the publication.
pub async fn unpublish_ddl(connection: &mut Connection, publication: &str) -> Result<(), PgError> {
    let is_listed = format!(
        "SELECT EXISTS (SELECT FROM pg_publication p JOIN pg_publication_rel ON prpubid = p.oid \
         WHERE pubname = $1::name AND prrelid = {TABLE} AND pg_has_role(pubowner, 'USAGE'))"
    );
    if !connection
        .query_value::<bool>(&is_listed, &[&publication])
        .await?
    {
        return Ok(());
    }
    let name = quote_ident(publication);
    let sql = format!("ALTER PUBLICATION {name} DROP TABLE ONLY pgcapture.ddl_logs");
    change_ddl_capture(connection, &sql).await
}

/// Replaces the event triggers of an earlier release. The lock timeout is short, because the
/// application's DDL queues behind this update.
///
/// # Errors
///
/// Fails if the role lacks the privilege, or if the application is changing the schema.
pub async fn update_ddl_capture(connection: &mut Connection) -> Result<(), PgError> {
    let sql = format!("SET LOCAL lock_timeout = '100ms'; {}", *INSTALL);
    connection.batch_execute(&sql).await
}

/// Returns the statement that stores the table patterns for the event triggers. The triggers add
/// each matching new table to the publication in the transaction that creates it. If `spec` is
/// `None`, no tables are added. The triggers must be [current](DdlCapture::is_current).
#[must_use]
pub fn set_patterns_sql(publication: &str, spec: Option<&TableSpec>) -> String {
    let lists = spec
        .iter()
        .flat_map(|spec| [(false, &spec.tables), (true, &spec.excludes)]);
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

/// Returns the OIDs of the tables that the event triggers failed to publish. The triggers must be
/// [current](DdlCapture::is_current).
pub async fn waiting_tables(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<u32>, PgError> {
    let sql = "SELECT pgcapture.waiting_tables($1) WHERE NOT pg_is_in_recovery()";
    connection.query_column(sql, &[&publication]).await
}

/// Moves tables from the spare publications into the publication, and returns whether none is left. The triggers must be
/// [current](DdlCapture::is_current).
pub async fn empty_spares(connection: &mut Connection, publication: &str) -> Result<bool, PgError> {
    let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN true ELSE pgcapture.empty_spares($1) END";
    connection.query_value(sql, &[&publication]).await
}

/// Returns whether the source may have truncated a partition without reporting it before the given
/// time. The change stream itself does not show such a truncation.
pub async fn may_have_truncated(
    connection: &mut Connection,
    publication: &str,
    PgTime(micros): PgTime,
) -> Result<bool, PgError> {
    if !ddl_capture(connection, publication).await?.is_current() {
        return Ok(false);
    }
    // Allow 60 seconds, because a report commits some time after it is written.
    let sql = "SELECT pgcapture.may_have_truncated(extract(epoch FROM timestamptz '2000-01-01 UTC') + $1 / 1e6 - 60) \
         WHERE NOT pg_is_in_recovery()";
    let row = connection.query_opt(sql, &[&micros]).await?;
    row.map_or(Ok(false), |row| row.value())
}

/// Makes DDL capture catch up on events that fire no event trigger: `REASSIGN OWNED`, new readers
/// of the database and, if there are replicas, the `TRUNCATE` of a partition. Does nothing without
/// current triggers, or on a standby. Returns `false` if work remains because of a lock.
///
/// # Errors
///
/// Fails if the application holds a conflicting lock.
pub async fn maintain_ddl_capture(
    connection: &mut Connection,
    publication: &str,
    has_replicas: bool,
) -> Result<bool, PgError> {
    if !ddl_capture(connection, publication).await?.is_current() {
        return Ok(true);
    }
    let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN true ELSE (\
               SELECT current_setting('pgcapture.postponed', true) IS DISTINCT FROM 'on' \
               FROM pgcapture.maintain($1, $2)) END";
    connection
        .query_value(sql, &[&publication, &has_replicas])
        .await
}

/// Replaces the state of the event triggers if a crash or failover has lost it. Call this before the slot advances. Does
/// nothing without current triggers, or on a standby.
pub async fn recover_ddl_state(
    connection: &mut Connection,
    publication: &str,
) -> Result<(), PgError> {
    if !ddl_capture(connection, publication).await?.is_current() {
        return Ok(());
    }
    // The agent may itself be the synchronous standby.
    let sql = "SET LOCAL synchronous_commit = off; SELECT pgcapture.recover_state() WHERE NOT pg_is_in_recovery()";
    connection.batch_execute(sql).await
}

/// Prepares the event triggers of the database that takes over in a switchover, so that they
/// protect its tables from the first statement.
pub async fn hand_over_ddl_capture(
    from: &mut Connection,
    to: &mut Connection,
    publication: &str,
    spec: Option<&TableSpec>,
) -> Result<(), PgError> {
    if !ddl_capture(to, publication).await?.is_current() {
        return Ok(());
    }
    let mut identities: Option<String> = None;
    if ddl_capture(from, publication).await?.is_current() {
        let sql = "SELECT jsonb_object_agg(relation, value)::text FROM pgcapture.ddl_state WHERE kind = 'identity'";
        identities = from.query_value(sql, &[]).await?;
    }
    let sql = format!(
        "SELECT pgcapture.take_over({}::text, {}::jsonb); {}",
        quote_literal(publication),
        quote_literal(identities.as_deref().unwrap_or("{}")),
        set_patterns_sql(publication, spec)
    );
    to.batch_execute(&sql).await
}

/// Returns the server LSNs, up to the current one, at which the event triggers have written notices for replicas, or
/// `None` if they write none.
pub async fn notice_period(
    connection: &mut Connection,
    publication: &str,
) -> Result<Option<RangeInclusive<Lsn>>, PgError> {
    let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END";
    let now: Lsn = connection.query_value(sql, &[]).await?;
    if !ddl_capture(connection, publication).await?.is_current() {
        return Ok(None);
    }
    let sql = "SELECT obj_description('pgcapture.write_notice'::regproc, 'pg_proc')";
    let comment: Option<String> = connection.query_value(sql, &[]).await?;
    Ok(comment.and_then(|since| Some(since.parse().ok()?..=now)))
}

/// Returns a statement that emits a message for each table, saying that the change stream lacks its earlier
/// rows. The event triggers, if installed, emit this message themselves. `tables` must not be empty.
#[must_use]
pub fn report_stale_sql(tables: &[TableName], publication: &str) -> String {
    let row = |it: &TableName| {
        format!(
            "({}, {})",
            quote_literal(&it.schema),
            quote_literal(&it.table)
        )
    };
    let parts =
        ["s", "t", &quote_literal(publication)].map(|part| format!("convert_to({part}, 'UTF8')"));
    format!(
        "SELECT pg_logical_emit_message(true, '{STALE_PREFIX}', {}) FROM (VALUES {}) stale (s, t)",
        parts.join(" || decode('00', 'hex') || "),
        Vec::from_iter(tables.iter().map(row)).join(", ")
    )
}

/// Returns a token for a table's current membership in a publication.
///
/// The token changes if the table is removed and added again, if it is detached and attached again, or
/// if the publication's options change. Returns `None` if pgcapture's event triggers capture the
/// publication's DDL, or if the table is not a member.
pub async fn unwatched_membership(
    connection: &mut Connection,
    publication: &str,
    table: &TableName,
) -> Result<Option<String>, PgError> {
    if ddl_capture(connection, publication).await?.captured_by() == DdlRecorder::Triggers {
        return Ok(None);
    }
    let by_schema = match connection.server_version() {
        ..150_000 => "",
        _ => {
            "UNION ALL SELECT pnpubid, t.typrelid, s.oid, t.xmin FROM pg_publication_namespace s \
              JOIN pg_type t ON typnamespace = pnnspid"
        }
    };
    let sql = format!(
        "SELECT c.oid || ' ' || string_agg(concat_ws('/', r.id, r.version, p.xmin), ' ' ORDER BY r.id, prrelid) \
         || ARRAY(SELECT xmin::text FROM pg_inherits WHERE inhrelid IN (SELECT pg_partition_ancestors(c.oid)) ORDER BY inhrelid)::text \
         FROM pg_class c \
         JOIN pg_namespace n ON n.oid = relnamespace \
         JOIN (SELECT prpubid, prrelid, oid AS id, xmin AS version FROM pg_publication_rel {by_schema}) r \
           ON prrelid = ANY (c.oid || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid))) \
         JOIN pg_publication p ON p.oid = prpubid \
         WHERE pubname = $1::name AND nspname = $2::name AND relname = $3::name GROUP BY c.oid"
    );
    let row = connection
        .query_opt(&sql, &[&publication, &table.schema, &table.table])
        .await?;
    row.map(|row| row.value()).transpose()
}

/// Returns whether `role`, the author of a DDL statement, is currently a superuser.
pub async fn is_superuser(connection: &mut Connection, role: &str) -> Result<bool, PgError> {
    let sql = "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = $1::name AND rolsuper)";
    connection.query_value(sql, &[&role]).await
}
