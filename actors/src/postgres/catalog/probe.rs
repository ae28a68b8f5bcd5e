//! Probes a source in one round trip for everything that an agent needs before it takes a slot.
//!
//! Takeover time delays the next change after an agent dies, so the queries are sent together. Each
//! result row starts with a letter that identifies its query.

use std::{collections::BTreeMap, sync::Arc};

use pgcapture_engine::lsn::Lsn;

use super::{
    slots::{self, SlotHolder, SlotState},
    standbys::{self, Standbys},
};
use crate::postgres::{
    Connection, PgError, quote_literal,
    row::{Row, owned, parsed, text},
};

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
    let ask = |letter, sql: String| format!("SELECT '{letter}', a.* FROM ({sql}) a");
    let server = "SELECT current_setting('wal_level'), \
                  CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
                  ELSE pg_current_wal_flush_lsn() END, \
                  (SELECT system_identifier FROM pg_control_system()), \
                  CASE WHEN pg_is_in_recovery() THEN NULL \
                  ELSE substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8) END";
    let publications = format!(
        "SELECT oid, obj_description(oid, 'pg_publication') FROM pg_publication WHERE pubname = {}",
        quote_literal(publication)
    );
    let questions = [
        ask('w', server.to_owned()),
        ask('p', publications),
        ask('s', slots::query(version, &condition)),
        ask('h', slots::holders_query(slot)),
        ask('n', standbys::QUERY.to_owned()),
    ];
    let mut found = SourceProbe::default();
    for mut row in connection.query(&questions.join("; ")).await? {
        if row.is_empty() {
            continue;
        }
        let letter = row.remove(0);
        found.add_row(letter.as_deref(), &row);
    }
    Ok(found)
}

impl SourceProbe {
    fn add_row(&mut self, letter: Option<&str>, row: &Row) {
        match letter {
            Some("w") => {
                self.wal_level = owned(row, 0);
                self.flush_lsn = parsed(row, 1).unwrap_or_default();
                self.system_identifier = parsed(row, 2).unwrap_or_default();
                let timeline = text(row, 3).and_then(|name| u32::from_str_radix(name, 16).ok());
                self.timeline = timeline.unwrap_or_default();
            }
            Some("p") => {
                self.publication_oid = parsed(row, 0);
                self.publication_comment = text(row, 1).map(str::to_owned);
            }
            Some("s") => self.slot = Some(slots::state(row)),
            Some("n") => self.standbys.add_row(row),
            _ => self.holders.push(slots::holder(row)),
        }
    }
}

/// The database state that is polled while its slots are being read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseState {
    /// As in `server_version_num`.
    pub version: u32,
    /// Publication OIDs by name.
    pub publications: BTreeMap<String, u32>,
    /// Every slot of the database, by name.
    pub slots: BTreeMap<String, SlotState>,
    /// The synchronous replication state.
    pub standbys: Standbys,
    /// Changes whenever tables or publications change; see [`super::tables_fingerprint`]. `None` until it
    /// has been read.
    pub tables_fingerprint: Option<Arc<str>>,
}

/// Reads all slots and publications of a database. Poll this while a slot is being read: a
/// publication that is missing or has a new OID means a gap (PGC-S33).
pub async fn database_state(connection: &mut Connection) -> Result<DatabaseState, PgError> {
    let version = connection.server_version();
    let slots = slots::query(version, "database = current_database()");
    let sql = format!(
        "SELECT 'p', pubname, oid FROM pg_publication; SELECT 's', a.* FROM ({slots}) a; \
         SELECT 'n', a.* FROM ({}) a",
        standbys::QUERY
    );
    let mut watched = DatabaseState {
        version,
        ..DatabaseState::default()
    };
    for mut row in connection.query(&sql).await? {
        if row.is_empty() {
            continue;
        }
        match row.remove(0).as_deref() {
            Some("p") => {
                let oid = parsed(&row, 1).unwrap_or_default();
                watched.publications.insert(owned(&row, 0), oid);
            }
            Some("n") => watched.standbys.add_row(&row),
            _ => {
                let slot = slots::state(&row);
                watched.slots.insert(slot.name.clone(), slot);
            }
        }
    }
    Ok(watched)
}
