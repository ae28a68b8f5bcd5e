//! Whether the log of a server can be read, and the way to it.

use pgcapture_engine::wal::Format;

use super::error::WalError;
use crate::postgres::{
    Config, Connection, PgError, Replication,
    catalog::{only, parsed, text},
    history::{Place, place},
};

/// A server whose log is understood.
#[derive(Debug)]
pub(super) struct WalServer {
    pub(super) format: Format,
    pub(super) place: Place,
    /// System identifier and timeline.
    identity: (Option<u64>, Option<u32>),
    config: Config,
}

impl WalServer {
    pub(super) async fn look(config: &Config, control: &mut Connection) -> Result<Self, WalError> {
        let version = control.server_version();
        let unknown = || {
            let (major, minor) = (version / 10_000, version % 10_000);
            WalError::unfit(format!(
                "it reads PostgreSQL from 14.18, 15.13, 16.9 and 17.5 up to 19, not {major}.{minor}"
            ))
        };
        let format = Format::of(version).ok_or_else(unknown)?;
        let row = only(control.query("SHOW server_encoding").await?)?;
        if text(&row, 0) != Some("UTF8") {
            return Err(WalError::unfit("the database's encoding is not UTF8"));
        }
        Ok(Self {
            format,
            place: place(control).await?,
            identity: identity(control).await?,
            config: config.clone(),
        })
    }

    /// Opens a physical walsender. One of a database would send the log too, but an administrator who has written no
    /// `replication` line into `pg_hba.conf` has not agreed that other databases leave the server.
    pub(super) async fn connect(&self) -> Result<Connection, WalError> {
        let mut walsender = Connection::connect(&self.config, Replication::Physical).await?;
        let row = only(walsender.query("IDENTIFY_SYSTEM").await?)?;
        if (parsed(&row, 0), parsed(&row, 1)) != self.identity {
            return Err(WalError::unfit("the address leads to more than one server"));
        }
        Ok(walsender)
    }
}

/// Returns the system identifier and the timeline of a primary.
///
/// # Errors
///
/// A lost connection.
pub async fn identity(control: &mut Connection) -> Result<(Option<u64>, Option<u32>), PgError> {
    // The last checkpoint may still be one of the timeline before.
    let sql = "SELECT system_identifier, ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int8 \
               FROM pg_control_system()";
    let row = only(control.query(sql).await?)?;
    Ok((parsed(&row, 0).map(i64::cast_unsigned), parsed(&row, 1)))
}

/// Tries whether the log of a server can be read.
///
/// # Errors
///
/// What is missing for that.
pub async fn try_wal(config: &Config, control: &mut Connection) -> Result<(), WalError> {
    WalServer::look(config, control)
        .await?
        .connect()
        .await
        .map(drop)
}
