//! Reads the synchronous replication settings and the standbys' progress, which commits and
//! walsenders wait for.

use pgcapture_engine::{
    lsn::Lsn,
    slot::{
        fence::APPLICATION_PREFIX,
        synchronous::{StandbyNames, SyncRole},
    },
};

use crate::postgres::{Connection, PgError, quote_literal};

/// First version with `synchronized_standby_slots`.
const FAILOVER_SINCE: u32 = 170_000;

/// Selects `synchronous_standby_names`. On a standby, where no commit can wait, the setting is
/// reported as empty.
pub(super) const SETTING_QUERY: &str = "SELECT CASE WHEN pg_is_in_recovery() THEN '' \
     ELSE current_setting('synchronous_standby_names') END AS standby_names";

/// Only some roles can see a client's state, so a client with a hidden state counts as streaming.
const READERS_QUERY: &str = "SELECT application_name FROM pg_stat_replication \
     WHERE coalesce(state, 'streaming') = 'streaming' AND application_name IS NOT NULL";

/// The synchronous replication setting and the clients that it may match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standbys {
    /// `synchronous_standby_names`.
    pub setting: String,
    /// The `application_name` of each streaming client, excluding pgcapture's own.
    pub readers: Vec<String>,
}

pub async fn standbys(connection: &mut Connection) -> Result<Standbys, PgError> {
    let mut standbys = Standbys {
        setting: connection.query_value(SETTING_QUERY, &[]).await?,
        readers: Vec::new(),
    };
    standbys.add_readers(connection).await?;
    Ok(standbys)
}

/// Makes the server write a few bytes of WAL. A waiting commit is released when a standby reports
/// its position, and a standby reports when it receives WAL. Without this write, the report can
/// take ten seconds.
pub async fn wake_standbys(connection: &mut Connection) -> Result<(), PgError> {
    connection.execute("SELECT txid_current()", &[]).await
}

impl Standbys {
    /// Lists the streaming clients, unless the setting is empty.
    pub(super) async fn add_readers(&mut self, connection: &mut Connection) -> Result<(), PgError> {
        if !self.setting.is_empty() {
            self.readers = connection.query_column(READERS_QUERY, &[]).await?;
            // Other pgcapture agents are not standbys either.
            self.readers
                .retain(|name| !name.starts_with(APPLICATION_PREFIX));
        }
        Ok(())
    }

    /// Returns the part that the client named `ours` plays in synchronous replication.
    #[must_use]
    pub fn part(&self, ours: &str) -> SyncRole {
        let names = StandbyNames::parse(&self.setting);
        names.role(ours, self.readers.iter().map(String::as_str))
    }

    /// Returns the statements that make commits wait only for real standbys, not for `ours`.
    #[must_use]
    pub fn fix_sql(&self, ours: &str) -> String {
        let names = StandbyNames::parse(&self.setting);
        let names = names.without(ours, self.readers.iter().map(String::as_str));
        let names = quote_literal(&names);
        format!("ALTER SYSTEM SET synchronous_standby_names = {names}; SELECT pg_reload_conf();")
    }
}

/// Returns the LSN up to which every standby in `synchronized_standby_slots` has the WAL, or `None`
/// if PostgreSQL does not make this slot's readers wait for those standbys.
///
/// A walsender waits automatically. A copy of the slot is not a failover slot, so its reader must
/// apply this limit to avoid changes that a failover would undo.
pub async fn safe_on_standbys(
    connection: &mut Connection,
    slot: &str,
) -> Result<Option<Lsn>, PgError> {
    if connection.server_version() < FAILOVER_SINCE {
        return Ok(None);
    }
    // Same rule as the server's: each name must be a valid physical slot.
    let sql = "SELECT min(coalesce(p.restart_lsn, '0/0')) FROM unnest(string_to_array(\
               current_setting('synchronized_standby_slots'), ',')) w (name) \
               LEFT JOIN pg_replication_slots p ON p.slot_name = btrim(w.name, ' \"') \
               AND p.slot_type = 'physical' AND p.invalidation_reason IS NULL \
               WHERE NOT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_replication_slots s \
               WHERE s.slot_name = $1::name AND s.failover)";
    connection.query_value(sql, &[&slot]).await
}
