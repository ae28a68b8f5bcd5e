//! Creates a source's replication slot.
//!
//! PostgreSQL can overlook a schema change that committed while the creation waited for open
//! transactions. Decoding from the slot's first restart LSN then silently omits rows. Such a slot must
//! never be left under the source's name, because a later run could not tell it from a sound one.

use std::time::Duration;

use pgcapture_engine::{codes::source::NO_FREE_SLOT, decode::plugin::Plugin, lsn::Lsn};

use super::{
    restart_points::create_marker,
    slots::{drop_slot, slot},
};
use crate::postgres::{
    Config, Connection, PgError, Replication, advance_slot, quote_ident, quote_literal, row::only,
    slot_copy::copy_prefix,
};

/// Maximum distance from `restart_lsn` to `confirmed_flush_lsn` of a new slot whose creation did not
/// wait for a transaction: one WAL record, and perhaps a page header.
const IMMEDIATE_BYTES_MAX: u64 = 128;

const ATTEMPTS_MAX: u32 = 5;

/// Maximum number of marker slots to create in order to move a restart LSN. Creating a marker waits for
/// the transactions that were open before it, so two are normally enough.
const MARKERS_MAX: u32 = 8;

/// Creating a slot by copy needs two free slots: the temporary slot, and one for a marker or the final copy.
const HAS_TWO_FREE_SLOTS: &str = "SELECT current_setting('max_replication_slots')::int - count(*) >= 2 FROM pg_replication_slots";

/// The catalog rows that decoding reads, without those of temporary objects.
const DECODED_ROWS: [&str; 9] = [
    "pg_class WHERE relpersistence <> 't'",
    "pg_attribute WHERE attrelid IN (SELECT oid FROM pg_class WHERE relpersistence <> 't')",
    "pg_index WHERE indrelid IN (SELECT oid FROM pg_class WHERE relpersistence <> 't')",
    "pg_type WHERE typnamespace IN (SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_')",
    "pg_namespace WHERE nspname !~ '^pg_'",
    "pg_inherits",
    "pg_enum",
    "pg_publication",
    "pg_publication_rel",
];

/// First version with `pg_publication_namespace`.
const SCHEMAS_SINCE: u32 = 150_000;
const FAILOVER_SINCE: u32 = 170_000;

const QUERY_CANCELED: &str = "57014";

/// Creates a pgoutput slot and returns its start LSN. On PostgreSQL 17 and later, it is a failover
/// slot (`FAILOVER`). `connection` must be a session of `config`.
///
/// # Errors
///
/// [`PgError::Server`] if no slot is free, a privilege is missing, `wal_level` is too low, or the
/// name is taken. [`PgError::Check`] if DDL overlaps every attempt.
pub async fn create_slot(
    config: &Config,
    connection: &mut Connection,
    name: &str,
) -> Result<Lsn, PgError> {
    create_plugin_slot(config, connection, name, Plugin::Pgoutput).await
}

/// Like [`create_slot`], for any output plugin.
pub async fn create_plugin_slot(
    config: &Config,
    connection: &mut Connection,
    name: &str,
    plugin: Plugin,
) -> Result<Lsn, PgError> {
    for _ in 0..ATTEMPTS_MAX {
        if let Some(start) = create_without_ddl(connection, name, plugin).await? {
            return Ok(start);
        }
        tracing::info!(
            slot = name,
            "DDL committed during the creation of the slot; recreating it"
        );
        if connection
            .query_value::<bool>(HAS_TWO_FREE_SLOTS, &[])
            .await?
            && let Some(start) = create_by_copy(config, connection, name, plugin).await?
        {
            return Ok(start);
        }
    }
    let what = format!(
        "DDL committed during each of {ATTEMPTS_MAX} attempts to create slot \"{name}\", which could then omit \
         rows; pause the DDL, or free a second slot"
    );
    Err(PgError::check(&NO_FREE_SLOT, what))
}

/// The name is a literal, because [`super::slot_waits_for`] finds the session by its query text.
pub(super) fn create_slot_sql(version: u32, name: &str, plugin: Plugin) -> String {
    let (name, plugin) = (quote_literal(name), plugin.as_str());
    let failover = if version >= FAILOVER_SINCE {
        ", failover => true"
    } else {
        ""
    };
    format!("SELECT lsn FROM pg_create_logical_replication_slot({name}, '{plugin}'{failover})")
}

/// Returns an expression whose value changes with every schema change that affects decoding.
fn fingerprint_sql(version: u32) -> String {
    let schemas = (version >= SCHEMAS_SINCE).then_some("pg_publication_namespace");
    let sums = DECODED_ROWS.into_iter().chain(schemas);
    let sums = sums
        .map(|rows| format!("(SELECT concat(count(*), ':', sum(xmin::text::int8)) FROM {rows})"));
    format!("concat_ws(' ', {})", Vec::from_iter(sums).join(", "))
}

/// Creates the slot, but drops it again and returns `None` if DDL committed meanwhile. One request
/// does both, so the server completes it even if this node dies.
async fn create_without_ddl(
    connection: &mut Connection,
    name: &str,
    plugin: Plugin,
) -> Result<Option<Lsn>, PgError> {
    let version = connection.server_version();
    let fingerprint = fingerprint_sql(version);
    let before = format!("SELECT {fingerprint}");
    let before: String = only(connection.simple_query(&before).await?)?.value()?;
    let sql = format!(
        "{}; SET LOCAL client_connection_check_interval = 0; \
         SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = {}::name \
         AND CASE WHEN confirmed_flush_lsn - restart_lsn > {IMMEDIATE_BYTES_MAX} THEN {fingerprint} <> {} END",
        create_slot_sql(version, name, plugin),
        quote_literal(name),
        quote_literal(&before)
    );
    match connection.simple_query(&sql).await {
        Ok(rows) => match rows.as_slice() {
            [created] => created.get("lsn").map(Some),
            _ => Ok(None),
        },
        Err(error) if error.has_sqlstate(QUERY_CANCELED) => {
            drop_slot(connection, name, false).await?;
            Err(error)
        }
        Err(error) => Err(error),
    }
}

/// Advances a temporary slot until it restarts after its own creation, and then copies it. This works
/// under continuous DDL. A temporary slot does not wait for standbys, and the server drops it after
/// an error or a crash. Returns `None` if its restart LSN does not move.
async fn create_by_copy(
    config: &Config,
    connection: &mut Connection,
    name: &str,
    plugin: Plugin,
) -> Result<Option<Lsn>, PgError> {
    let temporary = format!("{}{}_new", copy_prefix(name), connection.backend_pid());
    // The alias puts the slot's name into the query text, where `slot_waits_for` looks for it.
    let create = format!(
        "SELECT lsn FROM pg_create_logical_replication_slot($1::name, $2::name, true) AS {}",
        quote_ident(name)
    );
    let created: Lsn = connection
        .query_value(&create, &[&temporary, &plugin.as_str()])
        .await?;
    let mut start = None;
    for _ in 0..MARKERS_MAX {
        let marked = create_marker(connection, name, Duration::ZERO).await?;
        let position = advance_slot(connection, &temporary, marked).await?;
        let state = slot(connection, &temporary).await?;
        if state.and_then(|it| it.restart_lsn) >= Some(created) {
            persist(config, connection, &temporary, name).await?;
            start = Some(position);
            break;
        }
    }
    drop_slot(connection, &temporary, false).await?;
    Ok(start)
}

async fn persist(
    config: &Config,
    connection: &mut Connection,
    temporary: &str,
    name: &str,
) -> Result<(), PgError> {
    let copy = "SELECT FROM pg_copy_logical_replication_slot($1::name, $2::name, false)";
    connection.execute(copy, &[&temporary, &name]).await?;
    if connection.server_version() < FAILOVER_SINCE {
        return Ok(());
    }
    let enabled = async {
        let mut walsender = Connection::connect(config, Replication::Database).await?;
        enable_failover(&mut walsender, name).await
    };
    let enabled = enabled.await;
    if enabled.is_err() {
        drop_slot(connection, name, false).await?;
    }
    enabled
}

/// Sets `FAILOVER` on a slot. A copied slot does not inherit the option, and only a walsender can set it.
pub(in crate::postgres) async fn enable_failover(
    walsender: &mut Connection,
    name: &str,
) -> Result<(), PgError> {
    let command = format!(
        "ALTER_REPLICATION_SLOT {} (FAILOVER true)",
        quote_ident(name)
    );
    walsender.simple_query(&command).await.map(drop)
}
