//! Reads the evidence of slot ownership: the publication's comment, and whether the slot has ever
//! decoded anything. The engine's `slot::mark` module evaluates both.

use pgcapture_engine::slot::mark::{SlotHistory, SlotMark};

use crate::postgres::{
    Connection, PgError, quote_ident, quote_literal,
    row::{flag, only, parsed, text},
};

/// Returns the database's evidence of earlier readers of a slot.
pub async fn slot_history(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<SlotHistory, PgError> {
    let sql = format!(
        "SELECT (SELECT obj_description(oid, 'pg_publication') FROM pg_publication \
         WHERE pubname = {publication}), \
         EXISTS (SELECT FROM pg_stat_replication_slots WHERE slot_name = {slot} AND total_txns > 0)",
        publication = quote_literal(publication),
        slot = quote_literal(slot),
    );
    let rows = connection.query(&sql).await?;
    let row = rows.first();
    Ok(SlotHistory {
        comment: row.and_then(|row| text(row, 0)).map(str::to_owned),
        was_read: row.is_some_and(|row| flag(row, 1)),
        is_known_here: false,
    })
}

/// Returns the statement that records the slot's reader in the publication's comment.
#[must_use]
pub fn mark_slot_sql(publication: &str, mark: &SlotMark) -> String {
    let (publication, mark) = (quote_ident(publication), mark.to_string());
    format!(
        "COMMENT ON PUBLICATION {publication} IS {}",
        quote_literal(&mark)
    )
}

/// Identifies a database regardless of the address used to reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseIdentity {
    /// Assigned once by initdb, and the same on the server's standbys.
    pub system_identifier: u64,
    /// The database's OID.
    pub database: u32,
    /// The publication's OID; `None` if the publication does not exist.
    pub publication: Option<u32>,
}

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
