//! One moment of the source, and its position among the changes.
//!
//! On a primary only the snapshot with which a logical slot begins is a prefix of the stream: it holds exactly what
//! commits before the slot's consistent point. So a temporary slot is made, its snapshot is taken over by the
//! session that made it and offered to others, and the slot is dropped at once: it keeps no WAL while rows are
//! copied. The session must stay: others can join the snapshot as long as it lives.

use std::time::Duration;

use pgcapture_engine::{codes::initial_copy as codes, lsn::Lsn};
use tokio::time::timeout;

use super::CopyError;
use crate::postgres::{
    Config, Connection, PgError, Replication,
    catalog::slot_waits_for,
    quote_ident, quote_literal,
    row::{Row, first_parsed, owned, parsed},
};

/// Time that a snapshot waits for the transactions that are writing. Then it is said which are open, and the copy
/// is tried again.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A snapshot that others can join.
#[derive(Debug)]
pub struct Snapshot {
    _keeper: Connection,
    at: Lsn,
    name: String,
    /// Every transaction before this one had ended.
    pub(super) horizon: u64,
}

impl Snapshot {
    /// Takes a snapshot of the source as it is now.
    ///
    /// # Errors
    ///
    /// When the server refuses a slot, or transactions stay open too long; these are named.
    pub async fn take(config: &Config) -> Result<Self, CopyError> {
        let doing = "take a snapshot";
        let config = config.clone().with_application_name("pgcapture/copy");
        let keeper = Connection::connect(&config, Replication::Database).await;
        let mut keeper = keeper.map_err(CopyError::on_source("connect"))?;
        // The name of a temporary slot only has to be unique on this server, now.
        let slot = format!("pgcapture_copy_{}", keeper.backend_pid());
        match timeout(WAIT_MAX, make(&mut keeper, &slot)).await {
            Ok(Ok((at, name, horizon))) => Ok(Self {
                horizon,
                _keeper: keeper,
                at,
                name,
            }),
            Ok(Err(error)) => Err(CopyError::on_source(doing)(error)),
            Err(_elapsed) => Err(waits(&config, &slot).await),
        }
    }

    /// Returns the slot's consistent point: the snapshot holds what commits before it, and nothing else.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.at
    }

    /// Returns the name under which others join.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the statements that begin a transaction in it. What row security would hide is an error there.
    #[must_use]
    pub fn begin_sql(&self) -> String {
        format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET TRANSACTION SNAPSHOT {}; \
             SET LOCAL search_path = ''; SET LOCAL row_security = off",
            quote_literal(&self.name)
        )
    }

    /// Connects to the source and begins a transaction in the snapshot.
    ///
    /// # Errors
    ///
    /// When the source cannot be reached, or the snapshot is gone.
    pub async fn join(&self, config: &Config) -> Result<Connection, CopyError> {
        let config = config.clone().with_application_name("pgcapture/copy");
        let connection = Connection::connect(&config, Replication::Off).await;
        let mut connection = connection.map_err(CopyError::on_source("connect"))?;
        let joined = connection.query(&self.begin_sql()).await;
        joined.map_err(CopyError::on_source("join the snapshot"))?;
        Ok(connection)
    }
}

async fn make(keeper: &mut Connection, slot: &str) -> Result<(Lsn, String, u64), PgError> {
    keeper.end_with_us().await?;
    let slot = quote_ident(slot);
    let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
    let create = format!("CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT");
    // One by one: each command of replication is a message of its own.
    keeper.query(begin).await?;
    let created = keeper.query(&create).await?;
    keeper
        .query(&format!("DROP_REPLICATION_SLOT {slot}"))
        .await?;
    let exported = keeper
        .query("SELECT pg_export_snapshot(), pg_snapshot_xmin(pg_current_snapshot())")
        .await?;
    let at = first_parsed(&created, 1);
    let name = |row: &Row| Some((owned(row, 0), parsed(row, 1)?));
    match (at, exported.first().and_then(name)) {
        (Some(at), Some((name, horizon))) => Ok((at, name, horizon)),
        _ => Err(PgError::Protocol("a slot without a position".to_owned())),
    }
}

/// Says what holds the snapshot up.
async fn waits(config: &Config, slot: &str) -> CopyError {
    let asked = async {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        slot_waits_for(&mut connection, slot).await
    };
    let open = match asked.await {
        Ok(open) => open,
        Err(error) => return CopyError::on_source("see what the snapshot waits for")(error),
    };
    let named: Vec<_> = open.iter().map(ToString::to_string).collect();
    let named = if named.is_empty() {
        "it is not known which".to_owned()
    } else {
        named.join("; ")
    };
    CopyError::check(
        &codes::SNAPSHOT_WAITS,
        format!(
            "no snapshot within {} s for open transactions: {named}",
            WAIT_MAX.as_secs()
        ),
    )
}
