//! Everything that an agent must know before it takes a slot, in one round trip.
//!
//! A take-over stands between the death of one agent and the next change, so its questions go to the
//! server together. Each answer has a letter in front that says which question it belongs to.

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

/// What a look at a source has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceLook {
    /// `minimal`, `replica`, `logical`.
    pub wal_level: String,
    /// Where WAL is written and safe; on a standby, replayed.
    pub flush_lsn: Lsn,
    /// Made with the server's data directory, and kept by every copy of it.
    pub system_identifier: u64,
    /// The timeline that is written; 0 on a standby.
    pub timeline: u32,
    /// Identity of the publication; `None` when there is none of that name.
    pub publication_oid: Option<u32>,
    /// Its comment, which may say who reads the slot.
    pub publication_comment: Option<String>,
    /// The slot; `None` when there is none of that name.
    pub slot: Option<SlotState>,
    /// Everyone who reads it.
    pub holders: Vec<SlotHolder>,
    /// Whom commits wait for.
    pub standbys: Standbys,
}

/// Looks at a source.
///
/// # Errors
///
/// A lost connection.
pub async fn look(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<SourceLook, PgError> {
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
    let mut found = SourceLook::default();
    for mut row in connection.query(&questions.join("; ")).await? {
        if row.is_empty() {
            continue;
        }
        let letter = row.remove(0);
        found.take(letter.as_deref(), &row);
    }
    Ok(found)
}

impl SourceLook {
    fn take(&mut self, letter: Option<&str>, row: &Row) {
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
            Some("n") => self.standbys.take(row),
            _ => self.holders.push(slots::holder(row)),
        }
    }
}

/// What is watched while slots of a database are read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Watched {
    /// Version of the server, as a number.
    pub version: u32,
    /// Identity of every publication, by name.
    pub publications: BTreeMap<String, u32>,
    /// Every slot of the database, by name.
    pub slots: BTreeMap<String, SlotState>,
    /// Whom commits wait for.
    pub standbys: Standbys,
    /// Changes when tables or publications do; see [`super::tables_mark`]. `None`: not known yet.
    pub tables_mark: Option<Arc<str>>,
}

/// Looks at all slots and publications of a database. Ask from time to time while a slot is read: a
/// publication that vanished, or has another identity than before, means a gap (PGC-S33).
///
/// # Errors
///
/// A lost connection.
pub async fn watched(connection: &mut Connection) -> Result<Watched, PgError> {
    let version = connection.server_version();
    let slots = slots::query(version, "database = current_database()");
    let sql = format!(
        "SELECT 'p', pubname, oid FROM pg_publication; SELECT 's', a.* FROM ({slots}) a; \
         SELECT 'n', a.* FROM ({}) a",
        standbys::QUERY
    );
    let mut watched = Watched {
        version,
        ..Watched::default()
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
            Some("n") => watched.standbys.take(&row),
            _ => {
                let slot = slots::state(&row);
                watched.slots.insert(slot.name.clone(), slot);
            }
        }
    }
    Ok(watched)
}
