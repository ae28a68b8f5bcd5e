//! Probes a source in one round trip for everything that an agent needs before it takes a slot.
//!
//! Takeover time delays the next change after an agent dies, so the queries are sent together. This
//! needs the simple query protocol. A row's column names identify its query.

use std::{collections::BTreeMap, sync::Arc};

use pgcapture_engine::lsn::Lsn;

use super::{
    server::{FLUSH_LSN, flush_lsn, system_identifier},
    slots::{self, SlotHolder, SlotState},
    standbys::{self, Standbys},
};
use crate::postgres::{Connection, PgError, Row, quote_literal};

/// The result of probing a source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceProbe {
    /// The `wal_level` setting: `minimal`, `replica` or `logical`.
    pub wal_level: String,
    /// The WAL flush LSN; on a standby, the replay LSN.
    pub flush_lsn: Lsn,
    /// Assigned when the data directory is created, and shared by every copy of it.
    pub system_identifier: u64,
    /// The current timeline; 0 on a standby.
    pub timeline: u32,
    /// `None` if the publication does not exist.
    pub publication_oid: Option<u32>,
    /// The publication's comment, which may identify the slot's reader.
    pub publication_comment: Option<String>,
    /// `None` if the slot does not exist.
    pub slot: Option<SlotState>,
    /// Every session that is reading the slot.
    pub holders: Vec<SlotHolder>,
    /// The synchronous replication state.
    pub standbys: Standbys,
}

pub async fn probe_source(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<SourceProbe, PgError> {
    let version = connection.server_version();
    let condition = format!("slot_name = {}", quote_literal(slot));
    let server = format!(
        "SELECT current_setting('wal_level') AS wal_level, {FLUSH_LSN}, \
         (SELECT system_identifier FROM pg_control_system()) AS system_identifier, \
         CASE WHEN pg_is_in_recovery() THEN NULL \
         ELSE substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8) END AS timeline_hex"
    );
    let publications = format!(
        "SELECT oid AS publication_oid, obj_description(oid, 'pg_publication') AS comment \
         FROM pg_publication WHERE pubname = {}",
        quote_literal(publication)
    );
    let queries = [
        server,
        publications,
        slots::query(version, &condition),
        slots::holders_query(slot),
        standbys::QUERY.to_owned(),
    ];
    let mut found = SourceProbe::default();
    for row in connection.simple_query(&queries.join("; ")).await? {
        found.add_row(&row)?;
    }
    Ok(found)
}

impl SourceProbe {
    fn add_row(&mut self, row: &Row) -> Result<(), PgError> {
        if row.has("wal_level") {
            self.wal_level = row.get("wal_level")?;
            self.flush_lsn = flush_lsn(row)?;
            self.system_identifier = system_identifier(row)?;
            let timeline: Option<String> = row.get("timeline_hex")?;
            let timeline = timeline.and_then(|hex| u32::from_str_radix(&hex, 16).ok());
            self.timeline = timeline.unwrap_or_default();
        } else if row.has("publication_oid") {
            self.publication_oid = Some(row.get("publication_oid")?);
            self.publication_comment = row.get("comment")?;
        } else if row.has("slot_name") {
            self.slot = Some(slots::state(row)?);
        } else if row.has("standby_names") {
            self.standbys.add_row(row)?;
        } else {
            self.holders.push(slots::holder(row)?);
        }
        Ok(())
    }
}

/// The database state that is polled while its slots are being read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseState {
    /// As in `server_version_num`.
    pub version: u32,
    /// The WAL flush LSN.
    pub flush_lsn: Lsn,
    /// Publication OIDs by name.
    pub publications: BTreeMap<String, u32>,
    /// Every slot of the database, by name.
    pub slots: BTreeMap<String, SlotState>,
    /// The synchronous replication state.
    pub standbys: Standbys,
    /// Changes whenever tables or publications change; see [`super::tables_fingerprint`]. `None` until it
    /// has been read.
    pub tables_fingerprint: Option<Arc<str>>,
    /// Set by the caller, because it takes two probes to find; see [`super::OldestTransaction`].
    pub oldest_transaction: Option<Arc<super::LongTransaction>>,
}

/// Reads all slots and publications of a database. Poll this while a slot is being read: a
/// publication that is missing or has a new OID means a gap (PGC-S33).
pub async fn database_state(connection: &mut Connection) -> Result<DatabaseState, PgError> {
    let version = connection.server_version();
    let slots = slots::query(version, "database = current_database()");
    let sql = format!(
        "SELECT {FLUSH_LSN}; SELECT pubname, oid FROM pg_publication; {slots}; {}",
        standbys::QUERY
    );
    let mut watched = DatabaseState {
        version,
        ..DatabaseState::default()
    };
    for row in connection.simple_query(&sql).await? {
        if row.has("flush_lsn") {
            watched.flush_lsn = flush_lsn(&row)?;
        } else if row.has("pubname") {
            let (name, oid) = (row.get("pubname")?, row.get("oid")?);
            watched.publications.insert(name, oid);
        } else if row.has("standby_names") {
            watched.standbys.add_row(&row)?;
        } else {
            let slot = slots::state(&row)?;
            watched.slots.insert(slot.name.clone(), slot);
        }
    }
    Ok(watched)
}
