//! Replaces a slot with a newer one of the same name, which costs the server almost no WAL reads.
//!
//! PostgreSQL cannot rename a slot. The temporary *successor* is therefore copied to a persistent
//! *stand-in*, the slot is dropped, the stand-in is copied to the slot's name, and the stand-in is
//! dropped.
//!
//! # Invariants
//!
//! - The slot or its stand-in exists at all times.
//! - A stand-in is created only at a position that may be confirmed. Any node can therefore finish
//!   an interrupted replacement, without an entry in the cluster state.
//! - The steps run in the session that holds the catch-up lock, so a takeover ends them.

use pgcapture_engine::lsn::Lsn;

use crate::{
    failpoint,
    postgres::{
        Config, Connection, PgError, Replication, advance_slot,
        catalog::{self, stand_in_name},
        quote_ident, quote_literal,
        row::only,
        slot_copy::copy_prefix,
    },
};

/// A replacement needs two slots, and leaves two more to other clients.
const FREE_SLOTS_MIN: u32 = 4;

/// The longest name that PostgreSQL does not truncate.
const NAME_BYTES_MAX: usize = 63;

/// Creating a slot waits for the transactions that have written. It blocks none of them.
const CREATION_TIMEOUT: &str = "SET LOCAL statement_timeout = '3s'";

/// The column exists from PostgreSQL 17 on.
const IS_FAILOVER: &str = "coalesce((to_jsonb(s) -> 'failover')::bool, false)";

fn temporary_name(connection: &Connection, slot: &str, role: &str) -> String {
    format!("{}{}_{role}", copy_prefix(slot), connection.backend_pid())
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
         AND current_setting('max_replication_slots')::int - count(*) >= {FREE_SLOTS_MIN} \
         AND count(*) FILTER (WHERE slot_type = 'physical' AND NOT temporary OR slot_name = $1::name) = 0 \
         AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name ILIKE 'patroni%') \
         FROM pg_replication_slots"
    );
    let stand_in = stand_in_name(slot);
    Ok(stand_in.len() <= NAME_BYTES_MAX && connection.query_value(&sql, &[&stand_in]).await?)
}

/// Creates the successor and returns its position. After an error the server has dropped it.
pub(super) async fn create(connection: &mut Connection, slot: &str) -> Result<Lsn, PgError> {
    let [successor, marker] = ["next", "mark"].map(|role| temporary_name(connection, slot, role));
    // A new slot inherits the oldest `catalog_xmin` of all slots, and raises it only at a later
    // running-transactions record. Without one, VACUUM could never clean the catalogs again. Creating
    // a second slot writes such a record on every version, and needs no further privilege.
    let mut position = Lsn::ZERO;
    for name in [&successor, &marker] {
        let sql = format!(
            "{CREATION_TIMEOUT}; SELECT lsn FROM pg_create_logical_replication_slot({}, 'pgoutput', true)",
            quote_literal(name)
        );
        position = only(connection.simple_query(&sql).await?)?.value()?;
    }
    connection.batch_execute(&drop_sql(&marker)).await?;
    let position = advance_slot(connection, &successor, position).await?;
    failpoint::reach("successor-created");
    Ok(position)
}

/// Drops the successor if it exists.
pub(super) async fn discard(connection: &mut Connection, slot: &str) -> Result<(), PgError> {
    let successor = temporary_name(connection, slot, "next");
    let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1::name";
    connection.execute(sql, &[&successor]).await
}

/// Replaces the slot with the successor, whose position must be confirmable. After an error, call
/// [`finish_replacement`].
pub(super) async fn replace(
    config: &Config,
    connection: &mut Connection,
    slot: &str,
) -> Result<(), PgError> {
    let (successor, stand_in) = (
        temporary_name(connection, slot, "next"),
        stand_in_name(slot),
    );
    let persist = copy_sql(&successor, &stand_in) + &drop_sql(&successor);
    let swap = drop_sql(slot) + &copy_sql(&stand_in, slot);
    if is_failover(connection, slot).await? != Some(true) {
        // The server completes one request even if this node fails.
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

/// A copy of a failover slot is no failover slot, and only a walsender can change that.
async fn enable_failover(walsender: &mut Connection, name: &str) -> Result<(), PgError> {
    let command = format!(
        "ALTER_REPLICATION_SLOT {} (FAILOVER true)",
        quote_ident(name)
    );
    walsender.simple_query(&command).await.map(drop)
}
