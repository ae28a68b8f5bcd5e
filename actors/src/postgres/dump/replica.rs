//! A dump source: its options, session pool and health checks.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use pgcapture_engine::{
    decode::value_format::{FormatFailure, RequestedFormat},
    dump::ReplayStall,
    lsn::Lsn,
};

use super::{
    ReadError, ReplicaHealth, ReplicaKind, ReplicaOptions,
    applied::applied_position,
    session::{Pool, unreachable},
};
use crate::postgres::{Connection, PgError, Replication, Row};

/// The health query. Details of other sessions that the role may not see are NULL.
const HEALTH: &str = "WITH others AS (SELECT * FROM pg_stat_activity \
       WHERE pid <> pg_backend_pid() AND backend_type = 'client backend' \
       AND application_name NOT LIKE 'pgcapture/%'), \
     place AS (SELECT pg_is_in_recovery() AS standby, \
       CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
       ELSE pg_current_wal_flush_lsn() END AS replayed, \
       CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn() END AS received) \
     SELECT replayed, received, \
       CASE WHEN NOT standby OR received <= replayed THEN 0 \
       ELSE extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp())::float8 \
       END AS replay_delay_seconds, \
       CASE WHEN standby THEN pg_is_wal_replay_paused() ELSE false END AS is_replay_paused, \
       (SELECT count(*) FROM others WHERE state = 'active') AS active_count, \
       (SELECT count(*) FROM others WHERE wait_event_type = 'Lock') AS waiting_count, \
       (SELECT extract(epoch FROM max(clock_timestamp() - query_start))::float8 FROM others \
         WHERE state = 'active') AS longest_statement_seconds, \
       standby, \
       (SELECT setting::int8 FROM pg_settings WHERE name = 'max_standby_streaming_delay') \
         AS conflict_wait_millis FROM place";

/// Terminates the range sessions that are blocked on a slow reader. Limited to our own role,
/// because other roles' wait events are hidden.
const TERMINATE_BLOCKED: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
     WHERE application_name LIKE 'pgcapture/dump/%' AND usename = current_user \
     AND wait_event = 'ClientWrite'";

/// A PostgreSQL server that dumps read from. Connects lazily. Clones are cheap and share the
/// sessions.
#[derive(Clone, Debug)]
pub struct Replica {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    options: ReplicaOptions,
    pool: Pool,
    control: tokio::sync::Mutex<Option<Connection>>,
    /// Set once the server has failed to convert a text value to UTF-8.
    reads_as_stored: AtomicBool,
    began: Instant,
    replay_stall: Mutex<ReplayStall>,
}

impl Replica {
    /// Creates a dump source without connecting.
    #[must_use]
    pub fn new(mut options: ReplicaOptions) -> Self {
        if options.kind == ReplicaKind::Source {
            options.config = options.config.skipping_standbys();
        }
        let pool = Pool::new(options.connections_max);
        let control = tokio::sync::Mutex::new(None);
        Self {
            shared: Arc::new(Shared {
                options,
                pool,
                control,
                reads_as_stored: AtomicBool::new(false),
                began: Instant::now(),
                replay_stall: Mutex::default(),
            }),
        }
    }

    #[must_use]
    pub fn options(&self) -> &ReplicaOptions {
        &self.shared.options
    }

    /// Closes the connections that no range uses.
    pub fn close_idle(&self) {
        self.pool().close_idle();
    }

    /// Inspects the error that ended a range. After an encoding conversion error, later ranges read
    /// text as stored, because they would otherwise fail too.
    pub(super) fn observe_error(&self, error: &PgError) {
        let mut form = RequestedFormat {
            is_binary: true,
            is_converted: !self.reads_as_stored(),
        };
        let rejected = error
            .server_error()
            .and_then(|server| form.fall_back(&server.sqlstate));
        if rejected == Some(FormatFailure::Text) {
            self.shared.reads_as_stored.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether text is read as stored and converted on the client.
    pub(super) fn reads_as_stored(&self) -> bool {
        self.shared.reads_as_stored.load(Ordering::Relaxed)
    }

    /// Returns whether replay has been stalled for longer than the server's own limit.
    fn is_replay_overdue(&self, health: &ReplicaHealth) -> bool {
        // A panic under the lock leaves the last observation intact, so ignore poisoning.
        let mut stall = self
            .shared
            .replay_stall
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (replayed, received) = (health.replayed, health.received);
        !health.is_replay_paused
            && stall.is_overdue(
                replayed,
                received,
                health.conflict_wait,
                self.shared.began.elapsed(),
            )
    }

    pub(super) fn pool(&self) -> &Pool {
        &self.shared.pool
    }

    /// Checks the dump source's health over a dedicated, persistent connection.
    ///
    /// Also terminates any range that blocks replay while its consumer is not reading, because the
    /// server does not (see [`pgcapture_engine::dump::ReplayStall`]).
    ///
    /// # Errors
    ///
    /// Returns only errors about the dump source itself, including that a standby was promoted.
    pub async fn health(&self) -> Result<ReplicaHealth, ReadError> {
        self.with_control_connection(async |connection, options| {
            let health = health(connection, options).await?;
            if self.is_replay_overdue(&health) {
                let ended = connection.query(TERMINATE_BLOCKED, &[]).await;
                let ended = ended.map_err(|source| unreachable(options, source))?.len();
                if ended > 0 {
                    let replica = options.config.redacted();
                    tracing::warn!(
                        replica,
                        ended,
                        "terminated stalled dump ranges that were blocking WAL replay"
                    );
                }
            }
            Ok(health)
        })
        .await
    }

    /// Runs queries over the control connection, which is closed after an error.
    async fn with_control_connection<T>(
        &self,
        query: impl AsyncFnOnce(&mut Connection, &ReplicaOptions) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        let options = self.options();
        let mut control = self.shared.control.lock().await;
        // Take the connection out, so that a cancelled call does not leave a half-read response on
        // it.
        let mut connection = match control.take() {
            Some(connection) => connection,
            None => connect(options).await?,
        };
        let response = query(&mut connection, options).await?;
        *control = Some(connection);
        Ok(response)
    }
}

/// Opens a connection for catalog and health queries.
pub(super) async fn connect(options: &ReplicaOptions) -> Result<Connection, ReadError> {
    let config = options.config.clone();
    let config = config.with_application_name("pgcapture/dump");
    let connected = Connection::connect(&config, Replication::Off).await;
    connected.map_err(|source| unreachable(options, source))
}

async fn health(
    connection: &mut Connection,
    options: &ReplicaOptions,
) -> Result<ReplicaHealth, ReadError> {
    let failed = |source| unreachable(options, source);
    let row = connection.query_one(HEALTH, &[]).await.map_err(failed)?;
    let target = options.config.redacted();
    match (options.kind, row.get("standby").map_err(failed)?) {
        (ReplicaKind::Standby, false) => return Err(ReadError::NotAStandby { target }),
        (ReplicaKind::Source, true) => return Err(ReadError::NotTheSource { target }),
        _ => {}
    }
    let mut health = read_health(&row).map_err(failed)?;
    if let Some(applied) = &options.applied {
        let position = applied_position(connection, &applied.ids)
            .await
            .map_err(failed)?;
        health.replay_delay = Some(applied.lag(position).await.map_err(failed)?);
    }
    Ok(health)
}

fn read_health(row: &Row) -> Result<ReplicaHealth, PgError> {
    // Clocks may differ, so treat a negative delay as zero.
    let duration = |seconds: Option<f64>| {
        seconds.map(|seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default())
    };
    let conflict_wait: Option<i64> = row.get("conflict_wait_millis")?;
    Ok(ReplicaHealth {
        replayed: row.get::<Option<Lsn>>("replayed")?.unwrap_or_default(),
        received: row.get("received")?,
        replay_delay: duration(row.get("replay_delay_seconds")?),
        is_replay_paused: row.get("is_replay_paused")?,
        active_count: row.get("active_count")?,
        waiting_count: row.get("waiting_count")?,
        longest_statement: duration(row.get("longest_statement_seconds")?),
        conflict_wait: conflict_wait
            .and_then(|wait| u64::try_from(wait).ok().map(Duration::from_millis)),
    })
}
