//! Checks whether a server's WAL can be read, and opens physical walsenders on it.

use std::time::Duration;

use pgcapture_engine::{decode::wal::Format, lsn::Lsn};

use super::error::WalError;
use crate::postgres::{
    Config, Connection, PgError, Replication, ReplicationEvent,
    catalog::TIMELINE,
    history::{WalInfo, wal_info},
    row::only,
};

/// How much of the end of a standby's WAL is compared with the primary's. It covers dozens of
/// records, with their timestamps and checksums.
const COMPARED_BYTES: usize = 8 << 10;

/// Even a standby that keeps up is slightly behind the reader, so poll it this many times, with the
/// following pause.
const STANDBY_POLLS_MAX: u32 = 10;
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A server whose WAL format is supported.
#[derive(Debug)]
pub(super) struct WalServer {
    pub(super) format: Format,
    pub(super) info: WalInfo,
    /// System identifier and timeline.
    identity: (Option<u64>, Option<u32>),
    config: Config,
}

impl WalServer {
    pub(super) async fn probe(config: &Config, control: &mut Connection) -> Result<Self, WalError> {
        let version = control.server_version();
        let unknown = || {
            let (major, minor) = (version / 10_000, version % 10_000);
            WalError::unsupported(format!(
                "the WAL reader supports PostgreSQL from 14.18, 15.13, 16.9 and 17.5 up to 19, not \
                 {major}.{minor}"
            ))
        };
        let format = Format::of(version).ok_or_else(unknown)?;
        let sql = "SELECT current_setting('server_encoding')";
        if control.query_value::<String>(sql, &[]).await? != "UTF8" {
            return Err(WalError::unsupported("the database's encoding is not UTF8"));
        }
        Ok(Self {
            format,
            info: wal_info(control).await?,
            identity: identity(control).await?,
            config: config.clone(),
        })
    }

    /// Opens a physical walsender. A database walsender could also send the WAL, but the WAL
    /// includes other databases. An administrator who has not added a `replication` line to
    /// `pg_hba.conf` has not agreed to expose those.
    pub(super) async fn connect(&self, standby: Option<&Config>) -> Result<Connection, WalError> {
        Ok(self.identified(standby).await?.0)
    }

    /// Like `connect`, but also returns the end of that server's WAL.
    async fn identified(&self, standby: Option<&Config>) -> Result<(Connection, Lsn), WalError> {
        let mut walsender =
            Connection::connect(standby.unwrap_or(&self.config), Replication::Physical).await?;
        let row = only(walsender.simple_query("IDENTIFY_SYSTEM").await?)?;
        let found: (Option<u64>, Option<u32>) = (row.get("systemid")?, row.get("timeline")?);
        if found != self.identity {
            return Err(WalError::unsupported(
                "the address points to a different server or timeline than the slot's",
            ));
        }
        if standby.is_some() && !walsender.is_standby().await? {
            return Err(WalError::unsupported("the server is not a standby"));
        }
        Ok((walsender, row.get("xlogpos")?))
    }

    /// Checks that a standby has this server's WAL up to `wanted`. The bytes are compared, because
    /// the standby of a cloned server has the same system identifier and timeline.
    pub(super) async fn check_standby(
        &self,
        standby: &Config,
        slot: &str,
        wanted: Lsn,
    ) -> Result<(), WalError> {
        let (mut theirs, mut end) = self.identified(Some(standby)).await?;
        for _ in 0..STANDBY_POLLS_MAX {
            if end < wanted {
                tokio::time::sleep(STANDBY_POLL_INTERVAL).await;
                end = only(theirs.simple_query("IDENTIFY_SYSTEM").await?)?.get("xlogpos")?;
            }
        }
        let (ours, our_end) = self.identified(None).await?;
        if end <= our_end {
            let (theirs, ours) = tokio::try_join!(
                bytes_before(theirs, slot, end),
                bytes_before(ours, slot, end)
            )?;
            // The zero-filled remainder of a segment proves nothing.
            if theirs == ours && ours.iter().any(|byte| *byte != 0) {
                return (end >= wanted)
                    .then_some(())
                    .ok_or_else(|| WalError::unsupported("the standby is lagging"));
            }
        }
        Err(WalError::unsupported(format!(
            "cannot verify that the standby's WAL before {end} matches the primary's"
        )))
    }
}

async fn bytes_before(walsender: Connection, slot: &str, end: Lsn) -> Result<Vec<u8>, PgError> {
    let from = Lsn(end.0.saturating_sub(COMPARED_BYTES as u64));
    let (mut stream, mut bytes) = (walsender.start_physical(slot, from).await?, Vec::new());
    while bytes.len() < COMPARED_BYTES {
        for event in stream.receive().await? {
            if let ReplicationEvent::Data { payload, .. } = event {
                bytes.extend_from_slice(payload);
            }
        }
    }
    bytes.truncate(COMPARED_BYTES);
    Ok(bytes)
}

/// Returns the system identifier and the timeline of a primary.
pub async fn identity(control: &mut Connection) -> Result<(Option<u64>, Option<u32>), PgError> {
    let sql = format!("SELECT system_identifier, {TIMELINE} FROM pg_control_system()");
    let row = control.query_one(&sql, &[]).await?;
    let system_identifier: Option<i64> = row.get("system_identifier")?;
    Ok((
        system_identifier.map(i64::cast_unsigned),
        row.get("timeline")?,
    ))
}

/// Tests whether a server's WAL can be read. The error names the missing requirement.
pub async fn try_wal(config: &Config, control: &mut Connection) -> Result<(), WalError> {
    WalServer::probe(config, control)
        .await?
        .connect(None)
        .await
        .map(drop)
}
