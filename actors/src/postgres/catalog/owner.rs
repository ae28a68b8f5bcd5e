//! Whose a slot is, as far as the database tells: the comment of its publication, and whether anything was
//! ever decoded from it. The engine judges both (`slot_mark`).

use pgcapture_engine::slot_mark::{SlotMark, SlotPast};

use crate::postgres::{
    Connection, PgError, quote_ident, quote_literal,
    row::{flag, only, parsed, text},
};

/// Returns what the database knows of who has read a slot.
///
/// # Errors
///
/// A lost connection.
pub async fn slot_past(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<SlotPast, PgError> {
    let sql = format!(
        "SELECT (SELECT obj_description(oid, 'pg_publication') FROM pg_publication \
         WHERE pubname = {publication}), \
         EXISTS (SELECT FROM pg_stat_replication_slots WHERE slot_name = {slot} AND total_txns > 0)",
        publication = quote_literal(publication),
        slot = quote_literal(slot),
    );
    let rows = connection.query(&sql).await?;
    let row = rows.first();
    Ok(SlotPast {
        comment: row.and_then(|row| text(row, 0)).map(str::to_owned),
        was_read: row.is_some_and(|row| flag(row, 1)),
        is_known_here: false,
    })
}

/// Returns the statement that says in the database who reads a slot.
#[must_use]
pub fn mark_slot_sql(publication: &str, mark: &SlotMark) -> String {
    let (publication, mark) = (quote_ident(publication), mark.to_string());
    format!(
        "COMMENT ON PUBLICATION {publication} IS {}",
        quote_literal(&mark)
    )
}

/// What tells one database from another, however it is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseIdentity {
    /// Of the server: made once by initdb, and the same on its standbys.
    pub system_identifier: u64,
    /// Of the database in it.
    pub database: u32,
    /// Of the publication; `None` when there is none of that name.
    pub publication: Option<u32>,
}

/// Returns what tells this database from others.
///
/// # Errors
///
/// A lost connection.
pub async fn database_identity(
    connection: &mut Connection,
    publication: &str,
) -> Result<DatabaseIdentity, PgError> {
    let sql = format!(
        "SELECT (SELECT system_identifier FROM pg_control_system()), \
         (SELECT oid FROM pg_database WHERE datname = current_database()), \
         (SELECT oid FROM pg_publication WHERE pubname = {})",
        quote_literal(publication)
    );
    let row = only(connection.query(&sql).await?)?;
    Ok(DatabaseIdentity {
        system_identifier: parsed(&row, 0).unwrap_or_default(),
        database: parsed(&row, 1).unwrap_or_default(),
        publication: parsed(&row, 2),
    })
}
