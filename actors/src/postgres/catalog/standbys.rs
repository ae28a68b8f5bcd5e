//! Whom commits wait for, and readers of WAL: the settings, and how far the standbys are.

use pgcapture_engine::{
    fence::APPLICATION_PREFIX,
    lsn::Lsn,
    synchronous::{StandbyNames, SyncPart},
};

use crate::postgres::{
    Connection, PgError, quote_literal,
    row::{Row, first_parsed, owned, text},
};

/// First version with `synchronized_standby_slots`.
const FAILOVER_SINCE: u32 = 170_000;

/// The setting, and beside it every client that reads WAL; no client where commits wait for nobody, and
/// nothing on a standby, where none can. What a client does is shown to some roles only: one that may
/// stream counts.
pub(super) const QUERY: &str = "SELECT s.names, r.application_name \
     FROM (SELECT CASE WHEN pg_is_in_recovery() THEN '' \
     ELSE current_setting('synchronous_standby_names') END AS names) s \
     LEFT JOIN pg_stat_replication r \
     ON s.names <> '' AND coalesce(r.state, 'streaming') = 'streaming'";

/// Whom commits wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standbys {
    /// `synchronous_standby_names`.
    pub setting: String,
    /// What the clients call themselves that read WAL, ours left out.
    pub readers: Vec<String>,
}

/// Returns whom commits wait for.
///
/// # Errors
///
/// A lost connection.
pub async fn standbys(connection: &mut Connection) -> Result<Standbys, PgError> {
    let mut standbys = Standbys::default();
    for row in connection.query(QUERY).await? {
        standbys.take(&row);
    }
    Ok(standbys)
}

/// Has the server write a few bytes of WAL. A commit that waits is let go when a standby reports, and a
/// standby reports when it gets something: without this it may be ten seconds.
///
/// # Errors
///
/// A lost connection.
pub async fn wake_standbys(connection: &mut Connection) -> Result<(), PgError> {
    connection.query("SELECT txid_current()").await.map(|_| ())
}

impl Standbys {
    pub(super) fn take(&mut self, row: &Row) {
        self.setting = owned(row, 0);
        // Another agent is no standby either.
        let reader = text(row, 1).filter(|name| !name.starts_with(APPLICATION_PREFIX));
        self.readers.extend(reader.map(str::to_owned));
    }

    /// Says how the client `ours` answers.
    #[must_use]
    pub fn part(&self, ours: &str) -> SyncPart {
        let names = StandbyNames::parse(&self.setting);
        names.part(ours, self.readers.iter().map(String::as_str))
    }

    /// Returns the statements with which commits wait for the standbys alone.
    #[must_use]
    pub fn remedy(&self, ours: &str) -> String {
        let names = StandbyNames::parse(&self.setting);
        let names = names.without(ours, self.readers.iter().map(String::as_str));
        let names = quote_literal(&names);
        format!("ALTER SYSTEM SET synchronous_standby_names = {names}; SELECT pg_reload_conf();")
    }
}

/// Returns up to where every standby of `synchronized_standby_slots` has the WAL, if PostgreSQL makes
/// readers of this slot wait for them; `None` when it does not. A walsender waits by itself. A copy of
/// the slot is no failover slot, and whoever reads one must not see what a failover would undo.
///
/// # Errors
///
/// A lost connection.
pub async fn safe_on_standbys(
    connection: &mut Connection,
    slot: &str,
) -> Result<Option<Lsn>, PgError> {
    if connection.server_version() < FAILOVER_SINCE {
        return Ok(None);
    }
    // As the server judges: each name must be a physical slot that is of use.
    let sql = format!(
        "SELECT min(coalesce(p.restart_lsn, '0/0')) FROM unnest(string_to_array(\
         current_setting('synchronized_standby_slots'), ',')) w (name) \
         LEFT JOIN pg_replication_slots p ON p.slot_name = btrim(w.name, ' \"') \
         AND p.slot_type = 'physical' AND p.invalidation_reason IS NULL \
         WHERE NOT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_replication_slots s \
         WHERE s.slot_name = {} AND s.failover)",
        quote_literal(slot)
    );
    let rows = connection.query(&sql).await?;
    Ok(first_parsed(&rows, 0))
}
