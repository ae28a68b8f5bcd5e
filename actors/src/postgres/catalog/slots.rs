//! Inspects, drops and takes over replication slots.

use std::time::Duration;

use pgcapture_engine::{codes::source, decode::plugin::Plugin, lsn::Lsn};
use tokio::time::Instant;

use crate::postgres::{
    Connection, PgError, Row, quote_literal,
    slot_copy::{copy_prefix, holder_query, lock_key},
};

/// Time allowed for a terminated walsender to release its slot. Measured: 30 to 62 ms.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval while waiting for the release, because PostgreSQL sends no notification. Each poll
/// costs the server a millisecond, which is acceptable for a single operator command.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A slot as reported by `pg_replication_slots`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotState {
    pub name: String,
    /// Output plugin; `None` for a physical slot.
    pub plugin: Option<String>,
    /// Database; `None` for a physical slot.
    pub database: Option<String>,
    /// The backend that is reading the slot.
    pub active_pid: Option<i32>,
    /// WAL is retained from this LSN.
    pub restart_lsn: Option<Lsn>,
    /// All changes before this LSN have been confirmed.
    pub confirmed_flush_lsn: Option<Lsn>,
    /// Bytes of WAL until the slot may be lost; `None` when there is no limit.
    pub safe_wal_size: Option<i64>,
    /// Why the slot was invalidated. PostgreSQL 17 and later report the reason; on older versions a
    /// lost slot gets `wal_removed`.
    pub invalidation_reason: Option<String>,
    /// WAL retained for the slot, in bytes.
    pub retained_bytes: u64,
    /// Whether the slot's readers get only changes that the standbys in `synchronized_standby_slots` have.
    pub waits_for_standbys: bool,
}

pub(in crate::postgres) const STAND_IN_SUFFIX: &str = "_pgcapture_next";

/// Returns the name of a slot's *stand-in*: the slot that holds its position while the WAL reader replaces it.
pub(in crate::postgres) fn stand_in_name(slot: &str) -> String {
    format!("{slot}{STAND_IN_SUFFIX}")
}

/// Returns a `FROM` item with a slot's row of `pg_replication_slots`, or with its stand-in's row
/// while the slot is being replaced.
pub(in crate::postgres) fn current_slot(slot: &str) -> String {
    format!(
        "(SELECT * FROM pg_replication_slots WHERE {} \
         ORDER BY confirmed_flush_lsn IS NULL, slot_name LIMIT 1) current_slot",
        is_slot_or_stand_in(slot)
    )
}

/// Returns a condition on `pg_replication_slots` that matches the slot and its stand-in slot.
pub(super) fn is_slot_or_stand_in(slot: &str) -> String {
    let (stand_in, slot) = (quote_literal(&stand_in_name(slot)), quote_literal(slot));
    format!(
        "slot_name = {slot}::name OR slot_name::text = {stand_in} AND database = current_database()"
    )
}

pub(super) fn query(version: u32, condition: &str) -> String {
    query_from(version, &format!("pg_replication_slots WHERE {condition}"))
}

fn query_from(version: u32, slots: &str) -> String {
    let newer = if version >= 170_000 {
        "invalidation_reason"
    } else if version >= 160_000 {
        "CASE WHEN conflicting THEN 'conflicting' END"
    } else {
        "NULL"
    };
    let waits = if version >= 170_000 {
        "failover AND current_setting('synchronized_standby_slots') <> ''"
    } else {
        "false"
    };
    let end = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
               ELSE pg_current_wal_lsn() END";
    format!(
        "SELECT slot_name, plugin, database, active_pid, restart_lsn, \
         confirmed_flush_lsn, wal_status, safe_wal_size, \
         greatest(0, ({end}) - restart_lsn)::int8 AS retained_bytes, {newer} AS invalidation_reason, \
         {waits} AS waits_for_standbys FROM {slots} ORDER BY slot_name"
    )
}

pub(super) fn state(row: &Row) -> Result<SlotState, PgError> {
    let is_lost = row.get::<Option<String>>("wal_status")?.as_deref() == Some("lost");
    let reason: Option<String> = row.get("invalidation_reason")?;
    Ok(SlotState {
        name: row.get("slot_name")?,
        plugin: row.get("plugin")?,
        database: row.get("database")?,
        active_pid: row.get("active_pid")?,
        restart_lsn: row.get("restart_lsn")?,
        confirmed_flush_lsn: row.get("confirmed_flush_lsn")?,
        safe_wal_size: row.get("safe_wal_size")?,
        invalidation_reason: reason.or_else(|| is_lost.then(|| "wal_removed".to_owned())),
        retained_bytes: row.get("retained_bytes")?,
        waits_for_standbys: row.get("waits_for_standbys")?,
    })
}

/// Returns a slot, or its stand-in during a replacement. Returns `None` if neither exists.
pub async fn slot(connection: &mut Connection, name: &str) -> Result<Option<SlotState>, PgError> {
    let sql = query_from(connection.server_version(), &current_slot(name));
    let row = connection.query_opt(&sql, &[]).await?;
    row.as_ref().map(state).transpose()
}

/// Returns whether one of the named slots belongs to the connection's database.
pub async fn has_any_slot(connection: &mut Connection, names: &[String]) -> Result<bool, PgError> {
    let sql = "SELECT EXISTS (SELECT FROM pg_replication_slots \
         WHERE database = current_database() AND slot_name::text = ANY ($1))";
    connection.query_value(sql, &[&names]).await
}

/// Returns all slots of the server.
pub async fn slots(connection: &mut Connection) -> Result<Vec<SlotState>, PgError> {
    let sql = query(connection.server_version(), "true");
    let rows = connection.query(&sql, &[]).await?;
    rows.iter().map(state).collect()
}

impl SlotState {
    /// Returns the bytes of WAL until the server may invalidate the slot, or `None` if it has no limit.
    #[must_use]
    pub fn safe_bytes(&self) -> Option<u64> {
        // A negative value means that the server may invalidate the slot at its next checkpoint.
        self.safe_wal_size
            .map(|safe| u64::try_from(safe).unwrap_or(0))
    }

    /// Returns the slot's output plugin, if it is supported.
    #[must_use]
    pub fn known_plugin(&self) -> Option<Plugin> {
        self.plugin.as_deref()?.parse().ok()
    }

    /// Checks that pgcapture can read the slot from `database`.
    ///
    /// # Errors
    ///
    /// [`PgError::Check`] if the slot uses an unsupported plugin, belongs to another database, or
    /// is invalidated.
    pub fn check(&self, database: &str) -> Result<(), PgError> {
        let name = &self.name;
        match self.plugin.as_deref() {
            Some(_) if self.known_plugin().is_some() => {}
            Some(plugin) => {
                let what = format!("slot \"{name}\" uses plugin {plugin}, not pgoutput");
                return Err(PgError::check(&source::SLOT_OTHER_PLUGIN, what));
            }
            None => {
                let what = format!("slot \"{name}\" is physical, not logical");
                return Err(PgError::check(&source::SLOT_OTHER_PLUGIN, what));
            }
        }
        self.check_database(database)?;
        match &self.invalidation_reason {
            Some(reason) => {
                let what = format!("slot \"{name}\" was invalidated ({reason})");
                Err(PgError::check(&source::SLOT_INVALIDATED, what))
            }
            None => Ok(()),
        }
    }

    /// # Errors
    ///
    /// [`PgError::Check`] if the slot belongs to another database.
    pub fn check_database(&self, database: &str) -> Result<(), PgError> {
        let Some(other) = self.database.as_deref().filter(|other| *other != database) else {
            return Ok(());
        };
        let name = &self.name;
        let what = format!("slot \"{name}\" belongs to database \"{other}\", not \"{database}\"");
        Err(PgError::check(&source::SLOT_OTHER_DATABASE, what))
    }
}

/// Drops a slot and its stand-in, if they exist. With `terminate`, its walsender is terminated first.
///
/// # Errors
///
/// [`PgError::Server`], for example if the slot is in use and `terminate` is false.
pub async fn drop_slot(
    connection: &mut Connection,
    name: &str,
    terminate: bool,
) -> Result<(), PgError> {
    if terminate {
        terminate_walsender(connection, name).await?;
    }
    let sql = "SELECT pg_drop_replication_slot($1::name)";
    match connection.execute(sql, &[&name]).await {
        Err(error) if error.error_code() == &source::SLOT_MISSING => {}
        Err(error) if error.has_sqlstate("55006") => {
            return Err(in_use(connection, name, error).await);
        }
        result => result?,
    }
    let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
               WHERE slot_name::text = $1 AND database = current_database()";
    connection.execute(sql, &[&stand_in_name(name)]).await
}

async fn in_use(connection: &mut Connection, name: &str, error: PgError) -> PgError {
    match slot_holder(connection, name).await {
        Ok(Some(holder)) => slot_in_use_error(name, &holder),
        Ok(None) | Err(_) => error,
    }
}

/// A session that is reading a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotHolder {
    pub pid: i32,
    pub application_name: String,
    /// The client's address; `None` for a Unix socket, or if the role may not see it.
    pub client: Option<String>,
    /// The session is catching up with COPY rather than streaming from a walsender.
    pub is_catching_up: bool,
    /// The session ended during the query, so the server no longer reports its identity.
    pub is_ending: bool,
}

/// Returns the slot's reader, which is a walsender or a catch-up session.
pub async fn slot_holder(
    connection: &mut Connection,
    name: &str,
) -> Result<Option<SlotHolder>, PgError> {
    Ok(slot_holders(connection, name).await?.into_iter().next())
}

/// Returns all readers of the slot: its walsender, the session that holds the catch-up lock, and
/// the sessions that read its temporary copies.
pub async fn slot_holders(
    connection: &mut Connection,
    name: &str,
) -> Result<Vec<SlotHolder>, PgError> {
    let rows = connection.query(&holders_query(name), &[]).await?;
    rows.iter().map(holder).collect()
}

/// The query has no parameters, so that the probe can send it together with others.
pub(super) fn holders_query(name: &str) -> String {
    // Slot names have type `name` and may be truncated, but the prefix is short enough to survive.
    // Call pg_stat_get_activity per holder, because the pg_stat_activity view would build a row for
    // every backend.
    format!(
        "SELECT h.pid, a.application_name, host(a.client_addr) AS client, \
         h.copies AS is_catching_up, a.pid IS NULL AS is_ending FROM (\
         SELECT active_pid AS pid, slot_name <> {name} AS copies FROM pg_replication_slots \
         WHERE active_pid IS NOT NULL AND (slot_name = {name} \
         OR temporary AND starts_with(slot_name::text, {prefix})) \
         UNION SELECT pid, true FROM ({lock}) l\
         ) h LEFT JOIN LATERAL pg_stat_get_activity(h.pid) a ON true ORDER BY h.copies",
        name = quote_literal(name),
        prefix = quote_literal(&copy_prefix(name)),
        lock = holder_query(name),
    )
}

pub(super) fn holder(row: &Row) -> Result<SlotHolder, PgError> {
    let application_name: Option<String> = row.get("application_name")?;
    Ok(SlotHolder {
        // A prepared transaction can hold the lock, and has no PID.
        pid: row.get::<Option<i32>>("pid")?.unwrap_or_default(),
        application_name: application_name.unwrap_or_default(),
        client: row.get("client")?,
        is_catching_up: row.get("is_catching_up")?,
        is_ending: row.get("is_ending")?,
    })
}

/// Terminates a slot holder, unless its PID now belongs to another client.
///
/// # Errors
///
/// [`PgError::Server`] if the role may not terminate the backend.
pub async fn terminate_holder(
    connection: &mut Connection,
    holder: &SlotHolder,
) -> Result<(), PgError> {
    let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
               WHERE pid = $1 AND application_name = $2";
    connection
        .execute(sql, &[&holder.pid, &holder.application_name])
        .await
}

/// Builds an error that names the slot's holder.
#[must_use]
pub fn slot_in_use_error(name: &str, holder: &SlotHolder) -> PgError {
    let SlotHolder {
        pid,
        application_name,
        ..
    } = holder;
    let what = format!("slot \"{name}\" is in use by process {pid} (\"{application_name}\")");
    PgError::check(&source::SLOT_IN_USE, what)
}

/// Terminates the slot's reader (a walsender or catch-up session) and waits until the slot is free.
/// Returns that reader, or `None` if the slot was already free.
///
/// # Errors
///
/// [`PgError::Server`] if the role may not terminate the reader. [`PgError::Check`] if the slot is
/// not released in time.
pub async fn terminate_walsender(
    connection: &mut Connection,
    name: &str,
) -> Result<Option<SlotHolder>, PgError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let mut first = None;
    while let Some(holder) = slot_holder(connection, name).await? {
        if Instant::now() > deadline {
            return Err(slot_in_use_error(name, &holder));
        }
        // Terminate on every iteration, in case the client reconnects.
        connection
            .execute("SELECT pg_terminate_backend($1)", &[&holder.pid])
            .await?;
        first.get_or_insert(holder);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tracing::debug!(slot = name, lock = ?lock_key(name), "the slot is free");
    Ok(first)
}
