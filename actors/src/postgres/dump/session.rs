//! The session pool of a dump source. Sessions are set up once and reused between ranges.
//!
//! A session serves one range at a time. It returns to the pool only after a successful range, and
//! is closed after any error. Closing it also removes any transaction or temporary slot that the
//! error left behind.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pgcapture_engine::{codes::dump_source::LOGICAL_REPLICA, dump::DumpId, lsn::Lsn};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{ReadError, ReplicaKind, ReplicaOptions, options::ReadLimits};
use crate::postgres::{
    Connection, PgError, Replication, Row, connection::wire::Wire, quote_literal, read_guard,
    row::only,
};

/// Sessions are closed after this much idle time, because dumps are rare.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// First version with TID range scans.
const VERSION_MIN: u32 = 140_000;

/// Identifies the server. A logical replica is recognized by its subscriptions or by the appliers'
/// position table. `to_regclass` is avoided because it fails for a role that may not use the
/// schema.
pub(super) const IDENTITY: &str = "SELECT system_identifier, pg_is_in_recovery() AS in_recovery, \
     EXISTS (SELECT FROM pg_subscription) OR EXISTS (SELECT FROM pg_class c \
     JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = 'pgcapture' AND relname = 'sources') \
     AS is_subscriber FROM pg_control_system()";

#[derive(Debug)]
pub(super) struct Pool {
    permits: Arc<Semaphore>,
    idle: Mutex<Vec<Idle>>,
}

#[derive(Debug)]
struct Idle {
    session: Session,
    since: Instant,
}

/// A session that is ready for a range.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) wire: Wire,
    pub(super) backend_pid: i32,
    application_name: String,
}

/// A session with its pool permit.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) session: Session,
    /// The session was used before, so a first failure may only mean that it is stale.
    pub(super) is_reused: bool,
    permit: OwnedSemaphorePermit,
}

/// A lease whose wire has been split off.
#[derive(Debug)]
pub(super) struct LeaseRest {
    backend_pid: i32,
    application_name: String,
    permit: OwnedSemaphorePermit,
}

impl Lease {
    pub(super) fn split(self) -> (Wire, LeaseRest) {
        let Self {
            session, permit, ..
        } = self;
        let rest = LeaseRest {
            backend_pid: session.backend_pid,
            application_name: session.application_name,
            permit,
        };
        (session.wire, rest)
    }
}

impl LeaseRest {
    pub(super) fn join(self, wire: Wire) -> Lease {
        Lease {
            session: Session {
                wire,
                backend_pid: self.backend_pid,
                application_name: self.application_name,
            },
            is_reused: true,
            permit: self.permit,
        }
    }
}

impl Pool {
    pub(super) fn new(sessions_max: u32) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(sessions_max.max(1) as usize)),
            idle: Mutex::new(Vec::new()),
        }
    }

    /// Waits for a permit, then takes an idle session or connects.
    pub(super) async fn lease(&self, options: &ReplicaOptions) -> Result<Lease, ReadError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(|_closed| unreachable(options, PgError::Closed))?;
        if let Some(session) = self.take_idle() {
            return Ok(Lease {
                session,
                is_reused: true,
                permit,
            });
        }
        self.connect(options, permit).await
    }

    /// Replaces a stale session, and closes the idle ones, which are just as old.
    pub(super) async fn renew(
        &self,
        options: &ReplicaOptions,
        stale: Lease,
    ) -> Result<Lease, ReadError> {
        self.close_idle();
        self.connect(options, stale.permit).await
    }

    async fn connect(
        &self,
        options: &ReplicaOptions,
        permit: OwnedSemaphorePermit,
    ) -> Result<Lease, ReadError> {
        Ok(Lease {
            session: Session::connect(options).await?,
            is_reused: false,
            permit,
        })
    }

    /// Returns a session to the pool after a successful range.
    pub(super) fn release(&self, lease: Lease) {
        let since = Instant::now();
        let Lease {
            session, permit, ..
        } = lease;
        self.lock().push(Idle { session, since });
        drop(permit);
    }

    pub(super) fn close_idle(&self) {
        self.lock().clear();
    }

    fn take_idle(&self) -> Option<Session> {
        let mut idle = self.lock();
        idle.retain(|idle| idle.since.elapsed() < POOL_IDLE_TIMEOUT);
        idle.pop().map(|idle| idle.session)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Idle>> {
        // The vector is still valid after a panic, so ignore poisoning.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Session {
    /// Connects, verifies the server's identity, and applies the settings that every range needs.
    pub(super) async fn connect(options: &ReplicaOptions) -> Result<Self, ReadError> {
        let application_name = "pgcapture/dump".to_owned();
        let config = options.config.clone();
        let config = config.with_application_name(application_name.as_str());
        let connected = Connection::connect(&config, protocol(options.kind)).await;
        let mut connection = connected.map_err(|source| unreachable(options, source))?;
        let version = connection.server_version();
        let settings = settings(version, options);
        let row = connection.simple_query(&settings).await.and_then(only);
        let row = row.map_err(|source| unreachable(options, source))?;
        identity(&row, version, options)?;
        check_history(options).await?;
        let reported = connection.enable_disconnect_check().await;
        reported.map_err(|source| unreachable(options, source))?;
        let backend_pid = connection.backend_pid();
        let (wire, _session) = connection.into_parts();
        Ok(Self {
            wire,
            backend_pid,
            application_name,
        })
    }

    /// Returns the statement that shows the dump's ID in `pg_stat_activity`; empty if it is already
    /// shown.
    pub(super) fn name_for(&mut self, dump: DumpId) -> String {
        let name = format!("pgcapture/dump/{dump}");
        if name == self.application_name {
            return String::new();
        }
        let statement = format!("SET application_name = {}; ", quote_literal(&name));
        self.application_name = name;
        statement
    }
}

/// Rejects a server that does not match the options.
pub(super) fn identity(row: &Row, version: u32, options: &ReplicaOptions) -> Result<(), ReadError> {
    let target = options.config.redacted();
    let malformed = |source| unreachable(options, source);
    let found: i64 = row.get("system_identifier").map_err(malformed)?;
    let found = found.cast_unsigned();
    let in_recovery: bool = row.get("in_recovery").map_err(malformed)?;
    let is_subscriber: bool = row.get("is_subscriber").map_err(malformed)?;
    if version < VERSION_MIN {
        let major = version / 10_000;
        return Err(ReadError::TooOld { target, major });
    }
    let expected = options.system_identifier;
    if found != expected && options.kind != ReplicaKind::Logical {
        return Err(if is_subscriber && !in_recovery {
            ReadError::LogicalReplica { target }
        } else {
            ReadError::OtherSystem {
                target,
                found,
                expected,
            }
        });
    }
    match options.kind {
        ReplicaKind::Standby if !in_recovery => Err(ReadError::NotAStandby { target }),
        ReplicaKind::Source if in_recovery => Err(ReadError::NotTheSource { target }),
        ReplicaKind::Standby | ReplicaKind::Source | ReplicaKind::Logical => Ok(()),
    }
}

/// Rejects a standby that continued on a timeline past the point where the source left it. After a
/// failover, a standby may still follow the old primary or have replayed WAL that was rolled back,
/// so its rows differ from the source's.
///
/// A standby whose timeline cannot be read, because the role lacks the replication privilege, is
/// accepted.
pub(super) async fn check_history(options: &ReplicaOptions) -> Result<(), ReadError> {
    let server = options.server.as_ref();
    let switched = server.filter(|server| !server.switches.is_empty());
    let Some(server) = switched.filter(|_| options.kind == ReplicaKind::Standby) else {
        return Ok(());
    };
    let (timeline, at) = match timeline_and_lsn(options).await {
        Ok(position) => position,
        Err(error) => {
            tracing::debug!(%error, "cannot determine a standby's timeline");
            return Ok(());
        }
    };
    let expected = server.timeline_at(Lsn(at.0.saturating_sub(1)));
    if timeline >= expected {
        return Ok(());
    }
    Err(ReadError::OtherHistory {
        target: options.config.redacted(),
        timeline,
        expected,
        at,
    })
}

async fn timeline_and_lsn(options: &ReplicaOptions) -> Result<(u32, Lsn), PgError> {
    let config = options
        .config
        .clone()
        .with_application_name("pgcapture/dump");
    let mut connection = Connection::connect(&config, Replication::Database).await?;
    let row = only(connection.simple_query("IDENTIFY_SYSTEM").await?)?;
    Ok((row.get("timeline")?, row.get("xlogpos")?))
}

/// On the source, a snapshot with a known position requires a walsender.
const fn protocol(kind: ReplicaKind) -> Replication {
    match kind {
        ReplicaKind::Standby | ReplicaKind::Logical => Replication::Off,
        ReplicaKind::Source => Replication::Database,
    }
}

fn settings(version: u32, options: &ReplicaOptions) -> String {
    let ReadLimits {
        idle_transaction_timeout,
        lock_timeout: lock_max,
        snapshot_timeout,
        ..
    } = options.limits;
    // A snapshot on the source waits for open transactions through their locks.
    let lock_timeout = match options.kind {
        ReplicaKind::Standby | ReplicaKind::Logical => lock_max,
        ReplicaKind::Source => snapshot_timeout,
    };
    let mut settings = format!(
        "SET statement_timeout = 0; SET lock_timeout = {}; SET idle_session_timeout = 0; \
         SET idle_in_transaction_session_timeout = {}; \
         SET row_security = off; SET enable_tidscan = on; \
         SET max_parallel_workers_per_gather = 0; ",
        lock_timeout.as_millis().max(1),
        idle_transaction_timeout.as_millis().max(1)
    );
    if version >= 170_000 {
        settings.push_str("SET transaction_timeout = 0; ");
    }
    settings.push_str(&super::facts::preparation(version, options));
    settings.push_str(&read_guard::prepare_sql());
    settings.push_str(IDENTITY);
    settings
}

pub(super) fn unreachable(options: &ReplicaOptions, source: PgError) -> ReadError {
    if source.error_code() == &LOGICAL_REPLICA {
        return ReadError::NotApplied(source);
    }
    let target = options.config.redacted();
    ReadError::Unreachable { target, source }
}
