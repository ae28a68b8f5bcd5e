//! Reads the evidence of slot ownership: the publication's comment, and whether the slot has ever
//! decoded anything. The engine's `slot::mark` module evaluates both.

use pgcapture_engine::slot::mark::{SlotHistory, SlotMark};

use super::server::system_identifier;
use crate::postgres::{Connection, PgError, quote_ident, quote_literal};

/// Returns whether the publication `other` may belong, or have belonged, to the source that reads
/// `publication`. That is the case if both have the same comment, or if either no longer exists.
pub async fn may_share_source(
    connection: &mut Connection,
    publication: &str,
    other: &str,
) -> Result<bool, PgError> {
    let sql = "SELECT NOT EXISTS (SELECT FROM pg_publication p, pg_publication other WHERE p.pubname = $1::name \
               AND other.pubname = $2::name \
               AND (obj_description(p.oid, 'pg_publication') = obj_description(other.oid, 'pg_publication')) IS NOT TRUE)";
    connection.query_value(sql, &[&publication, &other]).await
}

/// Returns the database's evidence of earlier readers of a slot.
pub async fn slot_history(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<SlotHistory, PgError> {
    let sql = "SELECT (SELECT obj_description(oid, 'pg_publication') FROM pg_publication \
               WHERE pubname = $1::name) AS comment, \
               EXISTS (SELECT FROM pg_stat_replication_slots \
               WHERE slot_name = $2 AND total_txns > 0) AS was_read";
    let row = connection.query_one(sql, &[&publication, &slot]).await?;
    Ok(SlotHistory {
        comment: row.get("comment")?,
        was_read: row.get("was_read")?,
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
    let sql = "SELECT (SELECT system_identifier FROM pg_control_system()) AS system_identifier, \
               (SELECT oid FROM pg_database WHERE datname = current_database()) AS database, \
               (SELECT oid FROM pg_publication WHERE pubname = $1::name) AS publication";
    let row = connection.query_one(sql, &[&publication]).await?;
    Ok(DatabaseIdentity {
        system_identifier: system_identifier(&row)?,
        database: row.get("database")?,
        publication: row.get("publication")?,
    })
}
