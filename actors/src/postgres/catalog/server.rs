//! What server this is, and what the role may do.

use pgcapture_engine::{codes::source, lsn::Lsn};

use crate::postgres::{
    Config, Connection, PgError, Replication,
    row::{flag, only, owned, parsed},
};

/// First version that raises `wal_level` by itself with the first logical slot.
const RAISES_WAL_LEVEL_SINCE: u32 = 190_000;

/// Tells whether changes can be decoded with this `wal_level`, at once or as soon as there is a slot.
#[must_use]
pub fn can_decode(version: u32, wal_level: &str) -> bool {
    wal_level == "logical" || wal_level == "replica" && version >= RAISES_WAL_LEVEL_SINCE
}

/// What a server tells of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// As `server_version_num`: 150018.
    pub version: u32,
    /// Identity of the cluster; survives failover, differs after a rebuild.
    pub system_identifier: u64,
    /// Grows with each failover.
    pub timeline: u32,
    /// Whether it is a standby.
    pub in_recovery: bool,
    /// `minimal`, `replica`, `logical`.
    pub wal_level: String,
    /// Where WAL is written and safe; on a standby, replayed.
    pub flush_lsn: Lsn,
    /// `max_replication_slots`.
    pub slot_count_max: u32,
    /// Slots in use.
    pub slot_count: u32,
    /// `max_wal_senders`.
    pub walsender_count_max: u32,
    /// Walsenders at work.
    pub walsender_count: u32,
}

/// Asks the server about itself.
///
/// # Errors
///
/// A lost connection.
pub async fn server_info(connection: &mut Connection) -> Result<ServerInfo, PgError> {
    let version = connection.server_version();
    let sql = "SELECT s.system_identifier, c.timeline_id, pg_is_in_recovery(), \
               current_setting('wal_level'), \
               CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
               ELSE pg_current_wal_flush_lsn() END, \
               current_setting('max_replication_slots'), \
               (SELECT count(*) FROM pg_replication_slots), \
               current_setting('max_wal_senders'), \
               (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walsender') \
               FROM pg_control_system() s, pg_control_checkpoint() c";
    let row = only(connection.query(sql).await?)?;
    Ok(ServerInfo {
        version,
        system_identifier: parsed(&row, 0).unwrap_or_default(),
        timeline: parsed(&row, 1).unwrap_or_default(),
        in_recovery: flag(&row, 2),
        wal_level: owned(&row, 3),
        flush_lsn: parsed(&row, 4).unwrap_or_default(),
        slot_count_max: parsed(&row, 5).unwrap_or_default(),
        slot_count: parsed(&row, 6).unwrap_or_default(),
        walsender_count_max: parsed(&row, 7).unwrap_or_default(),
        walsender_count: parsed(&row, 8).unwrap_or_default(),
    })
}

/// What the connected role may do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Role {
    /// Its name.
    pub name: String,
    /// May read slots: REPLICATION, superuser, or a managed service's role for it.
    pub may_replicate: bool,
    /// May create publications in this database.
    pub may_create: bool,
}

/// Roles by which managed services give the right to replicate.
const MANAGED_ROLES: &str = "'rds_replication', 'rds_superuser', 'cloudsqlsuperuser', \
                             'azure_pg_admin', 'alloydbsuperuser'";

/// Asks what the connected role may do.
///
/// # Errors
///
/// A lost connection.
pub async fn role(connection: &mut Connection) -> Result<Role, PgError> {
    let sql = format!(
        "SELECT rolname, rolreplication OR rolsuper OR EXISTS (SELECT FROM pg_roles m \
         WHERE m.rolname IN ({MANAGED_ROLES}) AND pg_has_role(current_user, m.oid, 'MEMBER')), \
         has_database_privilege(current_database(), 'CREATE') \
         FROM pg_roles WHERE rolname = current_user"
    );
    let row = only(connection.query(&sql).await?)?;
    Ok(Role {
        name: owned(&row, 0),
        may_replicate: flag(&row, 1),
        may_create: flag(&row, 2),
    })
}

/// Opens one connection for replication, as whoever reads a slot will: to be done before a slot is made.
/// Plain SQL must have worked with the same configuration.
///
/// # Errors
///
/// That the address leads to a pooler, or what PostgreSQL has against it: no line of `pg_hba.conf`, no
/// right, no free walsender.
pub async fn try_replication(config: &Config) -> Result<(), PgError> {
    let asked = async {
        let mut connection = Connection::connect(config, Replication::Database).await?;
        connection.query("IDENTIFY_SYSTEM").await
    };
    match asked.await {
        Ok(_) => Ok(()),
        Err(error) if is_from_pooler(&error) => {
            let what = format!("{} refuses replication: {error}", config.redacted());
            Err(PgError::check(&source::POOLER, what))
        }
        Err(error) => Err(error),
    }
}

/// A pooler does not know the startup parameter, drops the connection, or takes the command for SQL.
/// PostgreSQL does nothing of this for a login that works without replication.
fn is_from_pooler(error: &PgError) -> bool {
    let is_cut = matches!(error, PgError::Closed | PgError::Protocol(_));
    let is_refused = ["08P01", "0A000", "42601"];
    is_cut || is_refused.iter().any(|state| error.has_sqlstate(state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_19_on_replica_is_enough() {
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
