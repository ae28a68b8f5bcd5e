//! Probes a source for everything that an agent needs before it takes a slot. That takes one round
//! trip, or two with synchronous replication.
//!
//! Takeover time delays the next change after an agent dies, so the queries are sent together. This
//! needs the simple query protocol. A row's column names identify its query.
//!
//! A new session spends most of the time on loading the definitions of the views and functions that
//! it uses. The queries therefore use few of them.

use std::{collections::BTreeMap, sync::Arc};

use pgcapture_engine::{
    lsn::Lsn,
    tables::spares::{spare_names, spares_among},
};

use super::{
    server::{FLUSH_LSN, TIMELINE, flush_lsn, system_identifier},
    slots::{self, SlotHolder, SlotState},
    standbys::{self, Standbys},
};
use crate::postgres::{Connection, PgError, Row, quote_ident, quote_literal};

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
    /// The publications that are named like one of the source's spare publications, by OID.
    spare_candidates: BTreeMap<u32, String>,
    /// `None` if the slot does not exist.
    pub slot: Option<SlotState>,
    /// Whether a replacement of the slot has begun and not ended.
    pub has_stand_in: bool,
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
    let (stand_in, spares) = (slots::stand_in_name(slot), spare_names(publication));
    let server = format!(
        "SELECT current_setting('wal_level') AS wal_level, {FLUSH_LSN}, \
         (SELECT system_identifier FROM pg_control_system()) AS system_identifier, {TIMELINE}"
    );
    let names = std::iter::once(publication).chain(spares.iter().map(String::as_str));
    let publications = format!(
        "SELECT oid AS publication_oid, pubname, \
         (SELECT description FROM pg_description WHERE objoid = p.oid AND classoid = p.tableoid) AS comment \
         FROM pg_publication p WHERE pubname IN ({})",
        Vec::from_iter(names.map(quote_literal)).join(", ")
    );
    // Query the processes that use the slot before its state. If there are none, the state can no longer change.
    let queries = [
        server,
        publications,
        slots::holders_query(slot),
        slots::query(version, &slots::is_slot_or_stand_in(slot)),
        standbys::SETTING_QUERY.to_owned(),
    ];
    let mut found = SourceProbe::default();
    for row in connection.simple_query(&queries.join("; ")).await? {
        found.add_row(&row, &stand_in, &spares)?;
    }
    found.standbys.add_readers(connection).await?;
    Ok(found)
}

impl SourceProbe {
    /// Returns pgoutput's option `publication_names`: the publication and its spares.
    #[must_use]
    pub fn publication_names(&self, publication: &str) -> String {
        let spares = spares_among(
            &self.spare_candidates,
            self.publication_oid.unwrap_or_default(),
        );
        let names = std::iter::once(publication).chain(spares);
        Vec::from_iter(names.map(quote_ident)).join(",")
    }

    fn add_row(&mut self, row: &Row, stand_in: &str, spares: &[String]) -> Result<(), PgError> {
        if row.has("wal_level") {
            self.wal_level = row.get("wal_level")?;
            self.flush_lsn = flush_lsn(row)?;
            self.system_identifier = system_identifier(row)?;
            self.timeline = row.get::<Option<u32>>("timeline")?.unwrap_or_default();
        } else if row.has("publication_oid") {
            let (oid, name) = (row.get("publication_oid")?, row.get("pubname")?);
            if spares.contains(&name) {
                self.spare_candidates.insert(oid, name);
            } else {
                self.publication_oid = Some(oid);
                self.publication_comment = row.get("comment")?;
            }
        } else if row.has("slot_name") {
            match slots::state(row)? {
                slot if slot.name == stand_in => self.has_stand_in = true,
                slot => self.slot = Some(slot),
            }
        } else if row.has("standby_names") {
            self.standbys.setting = row.get("standby_names")?;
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
    /// The oldest write transaction. Set by the caller, because it takes two probes; see [`super::OldestTransaction`].
    pub oldest_transaction: Option<Arc<super::LongTransaction>>,
}

/// Reads all slots and publications of a database. Poll this while a slot is being read: a
/// publication that is missing or has a new OID means a gap (PGC-S33).
pub async fn database_state(connection: &mut Connection) -> Result<DatabaseState, PgError> {
    let version = connection.server_version();
    let slots = slots::query(version, "database = current_database()");
    let sql = format!(
        "SELECT {FLUSH_LSN}; SELECT pubname, oid FROM pg_publication; {slots}; {}",
        standbys::SETTING_QUERY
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
            watched.standbys.setting = row.get("standby_names")?;
        } else {
            let slot = slots::state(&row)?;
            watched.slots.insert(slot.name.clone(), slot);
        }
    }
    watched.standbys.add_readers(connection).await?;
    Ok(watched)
}
