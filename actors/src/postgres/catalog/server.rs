//! Queries the server's identity and settings, and the connected role's privileges.

use pgcapture_engine::{
    codes::source,
    lsn::{Lsn, PgTime},
};

use crate::postgres::{Config, Connection, PgError, Replication, Row};

/// First version that raises `wal_level` automatically when the first logical slot is created.
const RAISES_WAL_LEVEL_SINCE: u32 = 190_000;

/// Returns whether this `wal_level` allows logical decoding, either now or once a slot exists.
#[must_use]
pub fn can_decode(version: u32, wal_level: &str) -> bool {
    wal_level == "logical" || wal_level == "replica" && version >= RAISES_WAL_LEVEL_SINCE
}

/// Reads the clock that gives transactions their commit times.
pub async fn server_time(connection: &mut Connection) -> Result<PgTime, PgError> {
    let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::int8";
    let micros = connection.query_value(sql, &[]).await?;
    Ok(PgTime::from_unix_micros(micros))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// As in `server_version_num`, for example 150018.
    pub version: u32,
    /// Identifies the PostgreSQL cluster. Survives a failover, but changes after a rebuild.
    pub system_identifier: u64,
    /// Increases with each failover.
    pub timeline: u32,
    /// Whether the server is a standby.
    pub in_recovery: bool,
    /// The `wal_level` setting: `minimal`, `replica` or `logical`.
    pub wal_level: String,
    /// The WAL flush LSN; on a standby, the replay LSN.
    pub flush_lsn: Lsn,
    /// `max_replication_slots`.
    pub slot_count_max: u32,
    /// Slots in use.
    pub slot_count: u32,
    /// `max_wal_senders`.
    pub walsender_count_max: u32,
    /// Active walsenders.
    pub walsender_count: u32,
}

pub async fn server_info(connection: &mut Connection) -> Result<ServerInfo, PgError> {
    let version = connection.server_version();
    let sql = format!(
        "SELECT s.system_identifier, c.timeline_id, pg_is_in_recovery() AS in_recovery, \
         current_setting('wal_level') AS wal_level, {FLUSH_LSN}, \
         current_setting('max_replication_slots')::int AS slot_count_max, \
         (SELECT count(*) FROM pg_replication_slots) AS slot_count, \
         current_setting('max_wal_senders')::int AS walsender_count_max, \
         (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walsender') AS walsender_count \
         FROM pg_control_system() s, pg_control_checkpoint() c"
    );
    let row = connection.query_one(&sql, &[]).await?;
    Ok(ServerInfo {
        version,
        system_identifier: system_identifier(&row)?,
        timeline: row.get("timeline_id")?,
        in_recovery: row.get("in_recovery")?,
        wal_level: row.get("wal_level")?,
        flush_lsn: flush_lsn(&row)?,
        slot_count_max: row.get("slot_count_max")?,
        slot_count: row.get("slot_count")?,
        walsender_count_max: row.get("walsender_count_max")?,
        walsender_count: row.get("walsender_count")?,
    })
}

/// The result column that [`flush_lsn`] reads.
pub(super) const FLUSH_LSN: &str = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
     ELSE pg_current_wal_flush_lsn() END AS flush_lsn";

/// Queries the WAL flush LSN, or the replay LSN on a standby.
pub async fn current_flush_lsn(connection: &mut Connection) -> Result<Lsn, PgError> {
    let sql = format!("SELECT {FLUSH_LSN}");
    flush_lsn(&connection.query_one(&sql, &[]).await?)
}

/// Returns the WAL flush LSN. On a standby, returns the replay LSN, or zero if there is none yet.
pub(super) fn flush_lsn(row: &Row) -> Result<Lsn, PgError> {
    Ok(row.get::<Option<Lsn>>("flush_lsn")?.unwrap_or_default())
}

/// The result column `timeline`, which is NULL on a standby. It comes from the name of the WAL file, because after a
/// promotion the control file has the old timeline until the next checkpoint.
pub(in crate::postgres) const TIMELINE: &str = "CASE WHEN NOT pg_is_in_recovery() \
     THEN ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int8 END AS timeline";

/// The identifier is unsigned, but `pg_control_system()` returns it as an `int8`.
pub(super) fn system_identifier(row: &Row) -> Result<u64, PgError> {
    row.get("system_identifier").map(i64::cast_unsigned)
}

/// The privileges of the connected role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    pub name: String,
    /// May read slots: has REPLICATION, is a superuser, or has a managed service's equivalent.
    pub may_replicate: bool,
    /// May create publications in this database.
    pub may_create: bool,
}

/// RDS and Aurora grant the replication privilege through this role, and leave the attribute unset.
const RDS_REPLICATION_ROLE: &str = "rds_replication";

/// Fails only if the role may not use slots. PostgreSQL checks the privilege first, and then rejects
/// the invalid LSN before it looks for the slot.
const SLOT_PRIVILEGE_PROBE: &str = "DO $$ BEGIN \
     PERFORM pg_catalog.pg_replication_slot_advance('pgcapture_probe', '0/0'); \
     EXCEPTION WHEN invalid_parameter_value THEN NULL; END $$";

/// Returns the privileges of the connected role. The connection must not be in a transaction.
pub async fn role(connection: &mut Connection) -> Result<Role, PgError> {
    let sql = "SELECT rolname, rolreplication OR rolsuper OR EXISTS (SELECT FROM pg_roles m \
               WHERE m.rolname = $1::name AND pg_has_role(current_user, m.oid, 'MEMBER')) AS is_granted, \
               has_database_privilege(current_database(), 'CREATE') AS may_create \
               FROM pg_roles WHERE rolname = current_user";
    let row = connection.query_one(sql, &[&RDS_REPLICATION_ROLE]).await?;
    Ok(Role {
        name: row.get("rolname")?,
        may_replicate: row.get("is_granted")? || may_use_slots(connection).await?,
        may_create: row.get("may_create")?,
    })
}

/// Tests the slot privilege by trying it, because a managed service can grant it in a way that the
/// catalog does not show.
///
/// Membership in the service's administrator role is no proof: Azure also requires the `REPLICATION` attribute.
async fn may_use_slots(connection: &mut Connection) -> Result<bool, PgError> {
    match connection.batch_execute(SLOT_PRIVILEGE_PROBE).await {
        Ok(()) => Ok(true),
        Err(error) if error.is_insufficient_privilege() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Tests that a replication connection can be opened. Call this before creating a slot, and only
/// after a plain SQL connection has succeeded with the same configuration.
///
/// # Errors
///
/// Fails if the address leads to a connection pooler, or if PostgreSQL rejects the connection
/// because of `pg_hba.conf`, a missing privilege or no free walsender.
pub async fn try_replication(config: &Config) -> Result<(), PgError> {
    let query = async {
        let mut connection = Connection::connect(config, Replication::Database).await?;
        connection.batch_execute("IDENTIFY_SYSTEM").await
    };
    match query.await {
        Ok(()) => Ok(()),
        Err(error) if is_from_pooler(&error) => {
            let what = format!(
                "{} rejects replication connections: {error}",
                config.redacted()
            );
            Err(PgError::check(&source::POOLER, what))
        }
        Err(error) => Err(error),
    }
}

/// A pooler rejects the startup parameter, drops the connection, or parses the command as SQL.
/// PostgreSQL does none of these for a login that works without replication.
fn is_from_pooler(error: &PgError) -> bool {
    let is_cut = matches!(error, PgError::Closed | PgError::Protocol(_));
    let is_refused = ["08P01", "0A000", "42601"];
    is_cut || is_refused.iter().any(|state| error.has_sqlstate(state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_level_replica_is_sufficient_from_postgres_19() {
        for (version, wal_level, enough) in [
            (180_006, "replica", false),
            (180_006, "logical", true),
            (190_000, "replica", true),
            (190_000, "logical", true),
            (190_000, "minimal", false),
        ] {
            assert_eq!(
                can_decode(version, wal_level),
                enough,
                "{version} {wal_level}"
            );
        }
    }
}
