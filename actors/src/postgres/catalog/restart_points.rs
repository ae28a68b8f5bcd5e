//! Asks the server for running-transactions records, the only points at which decoding can restart.
//!
//! Every call of a slot function, and every new walsender, reads the WAL again from such a record.

use std::time::Duration;

use pgcapture_engine::{lsn::Lsn, slot::polling};

use super::server::{FLUSH_LSN, flush_lsn};
use crate::postgres::{
    Connection, PgError, quote_ident, quote_literal, row::only, slot_copy::copy_prefix,
};

/// First version that can log running transactions on request.
pub const LOG_STANDBY_SNAPSHOT_SINCE: u32 = 160_000;

/// Asks the server to write a running-transactions record to the WAL (PostgreSQL 16 and later, if
/// the role is allowed to). A slot's restart LSN advances only to such records, and the server
/// otherwise writes one every 15 seconds.
pub async fn log_running_transactions(connection: &mut Connection) -> Result<(), PgError> {
    if connection.server_version() < LOG_STANDBY_SNAPSHOT_SINCE {
        return Ok(());
    }
    let sql = "SELECT pg_log_standby_snapshot() \
               WHERE has_function_privilege('pg_log_standby_snapshot()', 'EXECUTE') \
               AND NOT pg_is_in_recovery()";
    connection.execute(sql, &[]).await
}

/// Creates and drops a temporary *marker* slot, and returns its position. That writes a
/// running-transactions record on every version, and needs no further privilege.
///
/// It waits for the transactions that have written, but blocks none of them. A zero `timeout` means
/// no limit. After an error the server has dropped all temporary slots of the session.
pub async fn create_marker(
    connection: &mut Connection,
    slot: &str,
    timeout: Duration,
) -> Result<Lsn, PgError> {
    let marker = quote_literal(&format!(
        "{}{}_mark",
        copy_prefix(slot),
        connection.backend_pid()
    ));
    // The alias puts the slot's name into the query text, where `slot_waits_for` looks for it.
    let sql = format!(
        "SET LOCAL statement_timeout = {}; SELECT lsn, pg_drop_replication_slot(slot_name) \
         FROM pg_create_logical_replication_slot({marker}, 'pgoutput', true) AS {}",
        timeout.as_millis(),
        quote_ident(slot)
    );
    only(connection.simple_query(&sql).await?)?.get("lsn")
}

/// Where decoding of a slot would restart, and how a later point can be written.
#[derive(Clone, Copy, Debug)]
pub struct RestartState {
    pub flush_lsn: Lsn,
    pub restart_lsn: Lsn,
    pub confirmed_lsn: Lsn,
    /// Whether [`log_running_transactions`] has an effect on this server and for this role.
    pub can_log: bool,
    pub supports_polling: bool,
}

pub async fn restart_state(
    connection: &mut Connection,
    slot: &str,
) -> Result<RestartState, PgError> {
    // The slot's own temporary copies count as free.
    let sql = format!(
        "SELECT {FLUSH_LSN}, NOT pg_is_in_recovery() AS is_primary, \
         coalesce(max(restart_lsn) FILTER (WHERE slot_name = $1::name), '0/0') AS restart_lsn, \
         coalesce(max(confirmed_flush_lsn) FILTER (WHERE slot_name = $1::name), '0/0') AS confirmed_lsn, \
         has_function_privilege(to_regprocedure('pg_log_standby_snapshot()'), 'EXECUTE') IS TRUE AS can_log, \
         current_setting('max_replication_slots')::int \
         - count(*) FILTER (WHERE NOT starts_with(slot_name::text, $2)) AS free_slots FROM pg_replication_slots"
    );
    let row = connection
        .query_one(&sql, &[&slot, &copy_prefix(slot)])
        .await?;
    let is_supported = polling::is_supported(connection.server_version(), row.get("free_slots")?);
    Ok(RestartState {
        flush_lsn: flush_lsn(&row)?,
        restart_lsn: row.get("restart_lsn")?,
        confirmed_lsn: row.get("confirmed_lsn")?,
        can_log: row.get("can_log")?,
        supports_polling: is_supported && row.get("is_primary")?,
    })
}
