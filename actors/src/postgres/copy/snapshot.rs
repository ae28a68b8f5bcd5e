//! An exported snapshot of the source, with its position in the change stream.
//!
//! On a primary, only the initial snapshot of a logical slot corresponds to a prefix of the stream:
//! it contains exactly the transactions committed before the slot's consistent point. A session
//! therefore creates a temporary slot, adopts its snapshot and exports it. The slot is dropped
//! immediately, so that it retains no WAL while rows are copied. The session must stay open,
//! because other sessions can join the snapshot only while it exists.

use std::time::Duration;

use pgcapture_engine::{codes::initial_copy as codes, lsn::Lsn};
use tokio::time::timeout;

use super::{CopyError, session};
use crate::postgres::{
    Config, Connection, PgError, Replication,
    catalog::{TIMELINE, slot_waits_for},
    quote_ident, quote_literal,
    row::only,
};

/// How long to wait for open write transactions. After this time they are reported and the copy is
/// retried.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot that other sessions can join.
#[derive(Debug)]
pub struct Snapshot {
    _keeper: Connection,
    config: Config,
    at: Lsn,
    name: String,
    /// The snapshot's `xmin`: all earlier transactions had ended.
    pub(super) horizon: u64,
}

/// Identifies a primary server between two restarts or failovers. Only a restart or a failover can undo
/// transactions that a snapshot has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRun {
    /// `None` on a standby.
    pub timeline: Option<u32>,
    started_at: String,
}

impl ServerRun {
    /// # Errors
    ///
    /// Fails if the connection is lost.
    pub async fn of(source: &mut Connection) -> Result<Self, CopyError> {
        let sql = format!(
            "SELECT {TIMELINE}, extract(epoch FROM pg_postmaster_start_time())::text AS started_at"
        );
        let run = async {
            let row = source.query_one(&sql, &[]).await?;
            Ok(Self {
                timeline: row.get("timeline")?,
                started_at: row.get("started_at")?,
            })
        };
        run.await
            .map_err(CopyError::on_source("identify the server"))
    }

    /// Fails if the source's server has restarted or failed over since this value was read.
    ///
    /// # Errors
    ///
    /// Also fails if the source is unreachable.
    pub async fn check_current(&self, config: &Config) -> Result<(), CopyError> {
        let source = session::connect(config).await;
        if Self::of(&mut source.map_err(CopyError::on_source("connect"))?).await? == *self {
            return Ok(());
        }
        let what = "the source's server has restarted or failed over since the snapshot";
        Err(CopyError::check(&codes::SNAPSHOT_UNCERTAIN, what))
    }
}

impl Snapshot {
    /// Takes a snapshot of the source.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot create a slot, or if transactions stay open too long. The error
    /// names those transactions.
    pub async fn take(config: &Config) -> Result<Self, CopyError> {
        let doing = "take a snapshot";
        let config = config
            .clone()
            .with_application_name(session::APPLICATION_NAME);
        let keeper = Connection::connect(&config, Replication::Database).await;
        let mut keeper = keeper.map_err(CopyError::on_source("connect"))?;
        // A temporary slot's name only needs to be unique on this server while the slot exists.
        let slot = format!("pgcapture_copy_{}", keeper.backend_pid());
        match timeout(SNAPSHOT_TIMEOUT, export_slot_snapshot(&mut keeper, &slot)).await {
            Ok(Ok((at, name, horizon))) => Ok(Self {
                horizon,
                _keeper: keeper,
                config,
                at,
                name,
            }),
            Ok(Err(error)) => Err(CopyError::on_source(doing)(error)),
            Err(_elapsed) => Err(blocked_error(&config, &slot).await),
        }
    }

    /// Returns the slot's consistent point. The snapshot contains exactly the transactions
    /// committed before it.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.at
    }

    /// Returns the identifier that other sessions use to join the snapshot.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the statements that begin a transaction in this snapshot. In that transaction, a
    /// query fails if row security would hide rows.
    #[must_use]
    pub fn begin_sql(&self) -> String {
        format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET TRANSACTION SNAPSHOT {}; \
             SET LOCAL search_path = ''; SET LOCAL row_security = off",
            quote_literal(&self.name)
        )
    }

    /// Opens a session on the source that does not join the snapshot.
    pub(in crate::postgres) async fn connect(&self) -> Result<Connection, CopyError> {
        let connection = Connection::connect(&self.config, Replication::Off).await;
        connection.map_err(CopyError::on_source("connect"))
    }

    /// Connects to the source and begins a transaction in this snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the source is unreachable or the snapshot no longer exists.
    pub async fn join(&self, config: &Config) -> Result<Connection, CopyError> {
        let connection = session::connect(config).await;
        let mut connection = connection.map_err(CopyError::on_source("connect"))?;
        let joined = connection.batch_execute(&self.begin_sql()).await;
        joined.map_err(CopyError::on_source("import the snapshot"))?;
        Ok(connection)
    }
}

/// `keeper` is a walsender, which supports only simple queries.
async fn export_slot_snapshot(
    keeper: &mut Connection,
    slot: &str,
) -> Result<(Lsn, String, u64), PgError> {
    keeper.enable_disconnect_check().await?;
    let slot = quote_ident(slot);
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
    let create = format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT");
    // Each replication command must be sent as a separate query.
    keeper.batch_execute(begin).await?;
    let created = only(keeper.simple_query(&create).await?)?;
    keeper
        .batch_execute(&format!("DROP_REPLICATION_SLOT {slot}"))
        .await?;
    let export =
        "SELECT pg_export_snapshot() AS name, pg_snapshot_xmin(pg_current_snapshot()) AS horizon";
    let exported = only(keeper.simple_query(export).await?)?;
    Ok((
        created.get("consistent_point")?,
        exported.get("name")?,
        exported.get("horizon")?,
    ))
}

/// Builds an error that names the transactions blocking the snapshot.
async fn blocked_error(config: &Config, slot: &str) -> CopyError {
    let query = async {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        slot_waits_for(&mut connection, slot).await
    };
    let open = match query.await {
        Ok(open) => open,
        Err(error) => {
            return CopyError::on_source("find the transactions that block the snapshot")(error);
        }
    };
    let named: Vec<_> = open.iter().map(ToString::to_string).collect();
    let named = if named.is_empty() {
        "they could not be identified".to_owned()
    } else {
        named.join("; ")
    };
    CopyError::check(
        &codes::SNAPSHOT_WAITS,
        format!(
            "timed out after {} s waiting for a snapshot, blocked by open transactions: {named}",
            SNAPSHOT_TIMEOUT.as_secs()
        ),
    )
}
