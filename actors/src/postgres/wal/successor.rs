//! Replaces a slot with a newer one of the same name, which costs the server almost no WAL reads.
//!
//! PostgreSQL cannot rename a slot. The slot is therefore dropped, and the temporary *successor* is
//! copied to its name. Meanwhile a persistent copy of the successor, the *stand-in*, covers a crash.
//!
//! # Invariants
//!
//! - The slot or its stand-in exists at all times.
//! - A stand-in is created only at a position that may be confirmed. Any node can therefore finish
//!   an interrupted replacement, without an entry in the cluster state.
//! - Only the session that holds the catch-up lock drops the slot, so a takeover prevents that step.

use std::time::Duration;

use pgcapture_engine::{codes::source::SLOT_MISSING, lsn::Lsn};

use crate::{
    failpoint,
    postgres::{
        Config, Connection, PgError, Replication, advance_slot,
        catalog::{self, enable_failover, stand_in_name},
        quote_literal,
        row::only,
        slot_copy::copy_prefix,
    },
};

/// Free slots required for a replacement: two for the replacement itself, and two as a margin for other clients.
const FREE_SLOTS_MIN: u32 = 4;

/// The longest name that PostgreSQL does not truncate.
const NAME_BYTES_MAX: usize = 63;

/// Timeout for creating a slot, which waits for open write transactions but blocks none of them.
const CREATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of marker slots to create. A transaction that overlaps the successor's creation can
/// keep the first marker from moving the restart LSN.
const MARKERS_MAX: u32 = 3;

/// Whether slot `s` is a failover slot. The row is read as JSON, because the column exists only from PostgreSQL 17 on.
const IS_FAILOVER: &str = "coalesce((to_jsonb(s) -> 'failover')::bool, false)";

fn successor_name(connection: &Connection, slot: &str) -> String {
    format!("{}{}_next", copy_prefix(slot), connection.backend_pid())
}

fn drop_sql(name: &str) -> String {
    format!("SELECT pg_drop_replication_slot({});", quote_literal(name))
}

fn copy_sql(from: &str, to: &str) -> String {
    let (from, to) = (quote_literal(from), quote_literal(to));
    format!("SELECT pg_copy_logical_replication_slot({from}, {to}, false);")
}

/// Returns whether the server allows a replacement.
///
/// Slot synchronization, `pg_failover_slots` and Patroni track slots by name, and would drop or
/// recreate one that is missing for a moment. A standby that keeps a copy needs a physical slot.
pub(super) async fn is_possible(connection: &mut Connection, slot: &str) -> Result<bool, PgError> {
    let sql = format!(
        "SELECT NOT pg_is_in_recovery() \
         AND current_setting('max_replication_slots')::int - count(*) FILTER (WHERE slot_name <> $2::name) >= {FREE_SLOTS_MIN} \
         AND count(*) FILTER (WHERE slot_type = 'physical' AND NOT temporary OR slot_name = $1::name) = 0 \
         AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name ILIKE 'patroni%') \
         FROM pg_replication_slots"
    );
    let stand_in = stand_in_name(slot);
    let successor = successor_name(connection, slot);
    Ok(stand_in.len() <= NAME_BYTES_MAX
        && connection
            .query_value(&sql, &[&stand_in, &successor])
            .await?)
}

/// Creates the successor and returns its position, or `None` if it was unusable. After an error the
/// server has dropped it.
///
/// A new slot must first restart at a later running-transactions record, for two reasons:
///
/// - It inherits the oldest `catalog_xmin` of all slots. VACUUM could never clean the catalogs again.
/// - Decoding from its first restart LSN can overlook a schema change that committed during its
///   creation, and then omits rows.
pub(super) async fn create(
    connection: &mut Connection,
    slot: &str,
) -> Result<Option<Lsn>, PgError> {
    let successor = successor_name(connection, slot);
    let created = create_temporary(connection, &successor).await?;
    for _ in 0..MARKERS_MAX {
        let marked = catalog::create_marker(connection, slot, CREATION_TIMEOUT).await?;
        let position = advance_slot(connection, &successor, marked).await?;
        let state = catalog::slot(connection, &successor).await?;
        if state.and_then(|it| it.restart_lsn) >= Some(created) {
            failpoint::reach("successor-created");
            return Ok(Some(position));
        }
    }
    discard(connection, slot).await?;
    Ok(None)
}

async fn create_temporary(connection: &mut Connection, name: &str) -> Result<Lsn, PgError> {
    let name = quote_literal(name);
    let sql = format!(
        "SET LOCAL statement_timeout = {}; SELECT lsn FROM pg_create_logical_replication_slot({name}, 'pgoutput', true)",
        CREATION_TIMEOUT.as_millis()
    );
    only(connection.simple_query(&sql).await?)?.value()
}

/// Drops the successor if it exists.
pub(super) async fn discard(connection: &mut Connection, slot: &str) -> Result<(), PgError> {
    let successor = successor_name(connection, slot);
    let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1::name";
    connection.execute(sql, &[&successor]).await
}

/// Replaces the slot with the successor, whose position must be safe to confirm. Returns `false` if the
/// server refused a step. A stand-in slot can remain only if this returns an error.
pub(super) async fn replace(
    config: &Config,
    connection: &mut Connection,
    slot: &str,
) -> Result<bool, PgError> {
    if !is_possible(connection, slot).await? {
        discard(connection, slot).await?;
        return Ok(false);
    }
    let swapped = swap(config, connection, slot).await;
    discard(connection, slot).await?;
    let Err(error) = swapped else {
        return Ok(true);
    };
    tracing::info!(slot, %error, "cannot replace the slot");
    if error.error_code() == &SLOT_MISSING {
        // Another client has dropped the stand-in or the slot. Drop the stand-in, so that a dropped
        // slot is not recreated from it.
        catalog::drop_slot(connection, &stand_in_name(slot), false).await?;
    }
    finish_replacement(config, connection, slot).await?;
    Ok(false)
}

async fn swap(config: &Config, connection: &mut Connection, slot: &str) -> Result<(), PgError> {
    let (successor, stand_in) = (successor_name(connection, slot), stand_in_name(slot));
    let persist = copy_sql(&successor, &stand_in);
    let swap = drop_sql(slot) + &copy_sql(&successor, slot);
    if is_failover(connection, slot).await? != Some(true) {
        // Send one request, to keep the time during which the slot does not exist short.
        let all = format!("{persist}{swap}{}", drop_sql(&stand_in));
        return connection.batch_execute(&all).await;
    }
    let mut walsender = Connection::connect(config, Replication::Database).await?;
    connection.batch_execute(&persist).await?;
    failpoint::reach("stand-in-created");
    enable_failover(&mut walsender, &stand_in).await?;
    failpoint::reach("stand-in-ready");
    connection.batch_execute(&swap).await?;
    failpoint::reach("slot-replaced");
    enable_failover(&mut walsender, slot).await?;
    failpoint::reach("slot-ready");
    connection.batch_execute(&drop_sql(&stand_in)).await
}

/// Completes or abandons an interrupted replacement, and returns whether there was one. No other
/// session may hold the slot.
pub async fn finish_replacement(
    config: &Config,
    connection: &mut Connection,
    slot: &str,
) -> Result<bool, PgError> {
    let stand_in = stand_in_name(slot);
    let Some(needs_failover) = is_failover(connection, &stand_in).await? else {
        return Ok(false);
    };
    tracing::info!(
        slot,
        stand_in,
        "finishing an interrupted replacement of the slot"
    );
    let found = catalog::slot(connection, slot).await?;
    // An invalidated stand-in cannot be copied. The caller then reports the slot as lost.
    if let Some(found) = found.filter(|it| it.invalidation_reason.is_none()) {
        if found.name != slot {
            connection.batch_execute(&copy_sql(&stand_in, slot)).await?;
        }
        if needs_failover {
            let mut walsender = Connection::connect(config, Replication::Database).await?;
            enable_failover(&mut walsender, slot).await?;
        }
    }
    connection.batch_execute(&drop_sql(&stand_in)).await?;
    Ok(true)
}

/// Returns `None` if this database has no such slot.
async fn is_failover(connection: &mut Connection, name: &str) -> Result<Option<bool>, PgError> {
    let sql = format!(
        "SELECT {IS_FAILOVER} FROM pg_replication_slots s \
         WHERE slot_name::text = $1 AND database = current_database()"
    );
    Ok(connection.query_column(&sql, &[&name]).await?.pop())
}
