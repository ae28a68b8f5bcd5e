//! Sessions on a replica: made ready once, kept between ranges.
//!
//! A session belongs to one range at a time and goes back to the pool only after a range that
//! ended well; after any error it is closed. So whatever an error left behind, a transaction or a
//! temporary slot, ends with it.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pgcapture_engine::{codes::existing_rows::LOGICAL_REPLICA, dump::DumpId, lsn::Lsn};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{ReadError, ReplicaKind, ReplicaOptions, options::ReadLimits};
use crate::postgres::{
    Connection, PgError, Replication,
    connection::wire::Wire,
    quote_literal,
    row::{Row, flag, parsed},
};

/// A session that was not used for this long is closed: dumps are rare.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The server looks after so many seconds of silence whether our host is still there: a range that
/// nobody reads on keeps its snapshot until its node is gone.
const KEEPALIVE_IDLE_SECONDS: u32 = 30;

/// First version with TID range scans.
const VERSION_MIN: u32 = 140_000;

/// Asks who the server is. A subscriber is known by its subscriptions, or by the table in which
/// appliers note where they are; not by `to_regclass`, which refuses whoever may not use the schema.
pub(super) const IDENTITY: &str = "SELECT system_identifier, pg_is_in_recovery(), \
     EXISTS (SELECT FROM pg_subscription) OR EXISTS (SELECT FROM pg_class c \
     JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = 'pgcapture' AND relname = 'sources') \
     FROM pg_control_system()";

/// The sessions of one replica.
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

/// The right to use a session, and the session.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) session: Session,
    /// It was used before: a first failure may only mean that it is stale.
    pub(super) is_reused: bool,
    permit: OwnedSemaphorePermit,
}

/// A lease whose wire is elsewhere.
#[derive(Debug)]
pub(super) struct LeaseRest {
    backend_pid: i32,
    application_name: String,
    permit: OwnedSemaphorePermit,
}

impl Lease {
    /// Takes the wire out.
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
    /// Puts the wire back.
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

    /// Waits until a session may be used, and takes an idle one or connects.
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

    /// Replaces a stale session, and forgets the others, which are as old.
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

    /// Takes back a session whose range ended well.
    pub(super) fn give_back(&self, lease: Lease) {
        let since = Instant::now();
        let Lease {
            session, permit, ..
        } = lease;
        self.lock().push(Idle { session, since });
        drop(permit);
    }

    /// Closes the sessions that nobody uses.
    pub(super) fn close_idle(&self) {
        self.lock().clear();
    }

    fn take_idle(&self) -> Option<Session> {
        let mut idle = self.lock();
        idle.retain(|idle| idle.since.elapsed() < IDLE_MAX);
        idle.pop().map(|idle| idle.session)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Idle>> {
        // A panic while pushing leaves a vector all the same.
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Session {
    /// Connects, checks what the server is, and sets what every range needs.
    pub(super) async fn connect(options: &ReplicaOptions) -> Result<Self, ReadError> {
        let application_name = "pgcapture/dump".to_owned();
        let config = options.config.clone();
        let config = config.with_application_name(application_name.as_str());
        let connected = Connection::connect(&config, protocol(options.kind)).await;
        let mut connection = connected.map_err(|source| unreachable(options, source))?;
        let version = connection.server_version();
        let settings = settings(version, options);
        let rows = connection.query(&settings).await;
        let rows = rows.map_err(|source| unreachable(options, source))?;
        identity(rows.first(), version, options)?;
        check_history(options).await?;
        let told = connection.end_with_us().await;
        told.map_err(|source| unreachable(options, source))?;
        let backend_pid = connection.backend_pid();
        let (wire, _session) = connection.into_parts();
        Ok(Self {
            wire,
            backend_pid,
            application_name,
        })
    }

    /// Returns the statement that names the dump in `pg_stat_activity`; empty when it is named so.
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

/// Sorts out servers that are not what the options say.
pub(super) fn identity(
    row: Option<&Row>,
    version: u32,
    options: &ReplicaOptions,
) -> Result<(), ReadError> {
    let target = options.config.redacted();
    let found = row.and_then(|row| parsed(row, 0)).unwrap_or_default();
    let in_recovery = row.is_some_and(|row| flag(row, 1));
    let is_subscriber = row.is_some_and(|row| flag(row, 2));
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

/// After a failover a standby may still follow the primary that was left, or have replayed what was undone:
/// its rows are not those of the source. It tells by the timeline that it is on.
///
/// Refuses a standby that went on where its source's timeline had ended. One that does not say where it
/// is, because its role may not replicate, is read all the same.
pub(super) async fn check_history(options: &ReplicaOptions) -> Result<(), ReadError> {
    let server = options.server.as_ref();
    let switched = server.filter(|server| !server.switches.is_empty());
    let Some(server) = switched.filter(|_| options.kind == ReplicaKind::Standby) else {
        return Ok(());
    };
    let (timeline, at) = match place(options).await {
        Ok(place) => place,
        Err(error) => {
            tracing::debug!(%error, "a standby does not say which timeline it is on");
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

async fn place(options: &ReplicaOptions) -> Result<(u32, Lsn), PgError> {
    let config = options
        .config
        .clone()
        .with_application_name("pgcapture/dump");
    let mut connection = Connection::connect(&config, Replication::Database).await?;
    let rows = connection.query("IDENTIFY_SYSTEM").await?;
    let row = rows.first().cloned().unwrap_or_default();
    let place = parsed(&row, 1).zip(parsed(&row, 2));
    place.ok_or_else(|| PgError::Protocol("an answer without row".to_owned()))
}

/// A snapshot with a known position takes a walsender on the source.
const fn protocol(kind: ReplicaKind) -> Replication {
    match kind {
        ReplicaKind::Standby | ReplicaKind::Logical => Replication::Off,
        ReplicaKind::Source => Replication::Database,
    }
}

fn settings(version: u32, options: &ReplicaOptions) -> String {
    let ReadLimits {
        idle_transaction_max,
        lock_max,
        snapshot_max,
        ..
    } = options.limits;
    // A snapshot on the source waits for transactions by their locks.
    let lock_timeout = match options.kind {
        ReplicaKind::Standby | ReplicaKind::Logical => lock_max,
        ReplicaKind::Source => snapshot_max,
    };
    let mut settings = format!(
        "SET tcp_keepalives_idle = {KEEPALIVE_IDLE_SECONDS}; SET tcp_keepalives_interval = 10; \
         SET tcp_keepalives_count = 3; \
         SET statement_timeout = 0; SET lock_timeout = {}; SET idle_session_timeout = 0; \
         SET idle_in_transaction_session_timeout = {}; \
         SET row_security = off; SET enable_tidscan = on; SET jit = off; \
         SET max_parallel_workers_per_gather = 0; ",
        lock_timeout.as_millis().max(1),
        idle_transaction_max.as_millis().max(1)
    );
    if version >= 170_000 {
        settings.push_str("SET transaction_timeout = 0; ");
    }
    settings.push_str(&super::facts::preparation(version, options));
    settings.push_str(IDENTITY);
    settings
}

pub(super) fn unreachable(options: &ReplicaOptions, source: PgError) -> ReadError {
    if source.explanation() == &LOGICAL_REPLICA {
        return ReadError::NotApplied(source);
    }
    let target = options.config.redacted();
    ReadError::Unreachable { target, source }
}
