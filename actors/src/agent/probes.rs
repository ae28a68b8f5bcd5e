//! Shared server probes for all agents of a node that watch slots on the same database.
//!
//! Each probe costs the server a backend process and a login. Separate probes for 500 slots would
//! cost more than their changes. One probe therefore fetches all slots and publications of a
//! database, and its result is reused for one second.
//!
//! A result is never given to an agent that started watching after the probe began, because that
//! agent has already seen newer state.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use pgcapture_engine::duty_cycle::DutyCycle;
use tokio::time::Instant;
use tracing::debug;

use crate::postgres::{
    Config, Connection, Host, PgError, Replication,
    catalog::{self, DatabaseState, OldestTransaction},
};

/// How long a probe result is reused. Together with an agent's probe interval, this stays below the
/// five seconds within which a dropped publication must be detected.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// Timeout of a probe. All agents that watch the server wait for the same probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Fingerprinting the tables takes at most 1/N of the time, regardless of their number. 10,000
/// tables take 14 ms.
const FINGERPRINT_DUTY_DIVISOR: u32 = 100;

/// Maximum interval between table fingerprints.
const FINGERPRINT_PAUSE_MAX: Duration = Duration::from_secs(30);

/// All agents of a node together spend at most 1/N of the time on repeated table comparisons. One
/// new table triggers a comparison for each of possibly 500 sources.
const COMPARE_DUTY_DIVISOR: u32 = 10;

/// Maximum pause between two agents' table comparisons.
const COMPARE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The shared probes of a node, by database. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Probes {
    servers: Arc<Mutex<BTreeMap<DatabaseKey, Weak<ServerProbe>>>>,
}

/// Identifies a database and the user that connects to it. With several hosts, `read_write`
/// determines which one is chosen.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DatabaseKey {
    hosts: Vec<Host>,
    read_write: bool,
    database: String,
    user: String,
}

/// The shared probe of one database. It is dropped with the last agent that watches the database.
#[derive(Debug, Default)]
pub struct ServerProbe {
    /// The last result. The lock is held during a probe, so concurrent callers wait for it.
    last: tokio::sync::Mutex<Option<CachedProbe>>,
    /// When the server was last asked to log its running transactions.
    running_logged_at: Mutex<Option<Instant>>,
    /// Serializes the agents' table comparisons. Holds the earliest start time of the next repeated
    /// comparison.
    turn: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Clone, Debug)]
struct CachedProbe {
    began: Instant,
    /// `None` if the probe failed.
    result: Option<Arc<DatabaseState>>,
    tables: Option<TablesFingerprint>,
    oldest: OldestTransaction,
}

/// The last fingerprint of a database's tables.
#[derive(Clone, Debug)]
struct TablesFingerprint {
    value: Arc<str>,
    read_at: Instant,
    /// The time from `read_at` until the fingerprint may be read again.
    pause: Duration,
    duty_cycle: DutyCycle,
}

impl Probes {
    /// Returns the shared probe for the database that `config` connects to.
    #[must_use]
    pub fn of(&self, config: &Config) -> Arc<ServerProbe> {
        let key = DatabaseKey {
            hosts: config.hosts().to_vec(),
            read_write: config.read_write(),
            database: config.database().to_owned(),
            user: config.user().to_owned(),
        };
        // A panic under the lock leaves the map consistent, so ignore poisoning.
        let mut servers = self.servers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(probes) = servers.get(&key).and_then(Weak::upgrade) {
            return probes;
        }
        servers.retain(|_, probes| probes.strong_count() > 0);
        let probes = Arc::new(ServerProbe::default());
        servers.insert(key, Arc::downgrade(&probes));
        probes
    }
}

impl ServerProbe {
    /// Returns a recent result from a probe that began at or after `since`, or runs a new probe.
    /// Returns `None` if the server cannot be probed now.
    pub async fn probe(&self, config: &Config, since: Instant) -> Option<Arc<DatabaseState>> {
        // Measure freshness from before the lock, so that a caller that waits for a probe uses its
        // result however long it takes.
        let requested_at = Instant::now();
        let since = requested_at
            .checked_sub(FRESH_FOR)
            .map_or(since, |at| since.max(at));
        let mut last = self.last.lock().await;
        if let Some(probe) = last.as_ref().filter(|probe| probe.began >= since) {
            return probe.result.clone();
        }
        let started = Instant::now();
        let mut tables = last.as_ref().and_then(|probe| probe.tables.clone());
        let mut oldest = last.as_ref().map(|probe| probe.oldest).unwrap_or_default();
        let probing = probe_server(config, &mut tables, &mut oldest);
        let found = match tokio::time::timeout(PROBE_TIMEOUT, probing).await {
            Ok(Ok(found)) => Some(Arc::new(found)),
            Ok(Err(error)) => {
                debug!(%error, "cannot query the server's slots");
                None
            }
            Err(_) => {
                debug!("querying the server's slots timed out after {PROBE_TIMEOUT:?}");
                None
            }
        };
        *last = Some(CachedProbe {
            began: started,
            result: found.clone(),
            tables,
            oldest,
        });
        found
    }

    /// Waits until no other agent of the node is comparing its tables in this database. A table
    /// change would otherwise trigger all of them at once.
    ///
    /// A repeated comparison (`again`) also waits for a pause after the previous one, to limit the
    /// server's load.
    pub(super) async fn turn(&self, again: bool) -> ComparePermit<'_> {
        let next_start = self.turn.lock().await;
        if let Some(next_start) = next_start.filter(|_| again) {
            tokio::time::sleep_until(next_start).await;
        }
        ComparePermit {
            next_start,
            began: Instant::now(),
        }
    }

    /// Makes the server log its running transactions, unless that was just requested.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost.
    pub(super) async fn log_running_transactions(
        &self,
        config: &Config,
        watched: &DatabaseState,
    ) -> Result<(), PgError> {
        if watched.version < catalog::LOG_STANDBY_SNAPSHOT_SINCE || !self.is_running_log_due() {
            return Ok(());
        }
        let mut connection = Connection::connect(config, Replication::Off).await?;
        catalog::log_running_transactions(&mut connection).await
    }

    /// Returns whether no agent has tried recently. Failed attempts count, so that not every agent
    /// retries a server that refuses connections.
    fn is_running_log_due(&self) -> bool {
        let mut noted = self
            .running_logged_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_due = noted.is_none_or(|at| at.elapsed() >= FRESH_FOR);
        if is_due {
            *noted = Some(Instant::now());
        }
        is_due
    }
}

/// Permission to compare tables, held until it is dropped.
#[derive(Debug)]
pub(super) struct ComparePermit<'a> {
    next_start: tokio::sync::MutexGuard<'a, Option<Instant>>,
    began: Instant,
}

impl Drop for ComparePermit<'_> {
    fn drop(&mut self) {
        let pause = COMPARE_PAUSE_MAX.min(self.began.elapsed() * COMPARE_DUTY_DIVISOR);
        *self.next_start = Some(Instant::now() + pause);
    }
}

async fn probe_server(
    config: &Config,
    tables: &mut Option<TablesFingerprint>,
    oldest: &mut OldestTransaction,
) -> Result<DatabaseState, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let mut watched = catalog::database_state(&mut connection).await?;
    let started = Instant::now();
    let last = tables.as_ref();
    if last.is_none_or(|it| started >= it.read_at + it.pause) {
        let value = catalog::tables_fingerprint(&mut connection).await?.into();
        let fresh = DutyCycle::new(FINGERPRINT_DUTY_DIVISOR, FINGERPRINT_PAUSE_MAX);
        let mut duty_cycle = last.map_or(fresh, |it| it.duty_cycle);
        let interval = last.map_or(Duration::ZERO, |it| started - it.read_at);
        let pause = duty_cycle.record(interval, started.elapsed());
        *tables = Some(TablesFingerprint {
            value,
            read_at: started,
            pause,
            duty_cycle,
        });
    }
    watched.tables_fingerprint = tables.as_ref().map(|it| Arc::clone(&it.value));
    // Finding the oldest transaction is only diagnostic, so a failure must not fail the whole probe.
    match oldest.probe(&mut connection).await {
        Ok(found) => watched.oldest_transaction = found.map(Arc::new),
        Err(error) => debug!(%error, "cannot find the server's oldest transaction"),
    }
    Ok(watched)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(url: &str) -> Config {
        Config::parse(url).unwrap()
    }

    #[test]
    fn agents_on_the_same_database_share_one_probe() {
        let probes = Probes::default();
        let first = probes.of(&config("postgres://me@h:1/a"));
        let again = probes.of(&config("postgres://me@h:1/a").with_application_name("x"));
        assert!(Arc::ptr_eq(&first, &again));
        for other in [
            "postgres://me@h:1/b",
            "postgres://me@h:2/a",
            "postgres://you@h:1/a",
            "postgres://me@h:1/a?target_session_attrs=read-write",
        ] {
            assert!(!Arc::ptr_eq(&first, &probes.of(&config(other))), "{other}");
        }
        drop((first, again));
        let _other = probes.of(&config("postgres://me@h:3/a"));
        assert_eq!(
            probes.servers.lock().unwrap().len(),
            1,
            "probes without users must be removed"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_probe_is_shared_by_all_callers() {
        // A missing Unix socket fails without waiting. Any wait would make the paused clock jump.
        let empty = tempfile::tempdir().unwrap();
        let config = config(&format!("postgres://me@/a?host={}", empty.path().display()));
        let probes = Probes::default().of(&config);
        let since = Instant::now();
        assert!(probes.probe(&config, since).await.is_none());
        let started = probes.last.lock().await.as_ref().unwrap().began;
        tokio::time::advance(FRESH_FOR / 2).await;
        assert!(probes.probe(&config, since).await.is_none());
        assert_eq!(probes.last.lock().await.as_ref().unwrap().began, started);
        tokio::time::advance(FRESH_FOR * 2).await;
        assert!(probes.probe(&config, since).await.is_none());
        assert_ne!(probes.last.lock().await.as_ref().unwrap().began, started);
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_comparisons_are_throttled() {
        let probes = ServerProbe::default();
        let compare = async |again| {
            let requested_at = Instant::now();
            let turn = probes.turn(again).await;
            tokio::time::advance(Duration::from_millis(20)).await;
            drop(turn);
            requested_at.elapsed()
        };
        let took = Duration::from_millis(20);
        assert_eq!(
            compare(true).await,
            took,
            "the first comparison must not wait"
        );
        assert_eq!(
            compare(false).await,
            took,
            "an agent's initial comparison must not wait"
        );
        assert!(compare(true).await >= took * (1 + COMPARE_DUTY_DIVISOR));
    }

    /// A probe of this server takes longer than a result stays fresh.
    #[tokio::test(start_paused = true)]
    async fn concurrent_probes_of_an_unresponsive_server_are_coalesced() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = silent.local_addr().unwrap().port();
        let config = config(&format!("postgres://me@127.0.0.1:{port}/a"));
        let probes = Probes::default().of(&config);
        let since = Instant::now();
        let results = futures_util::future::join_all((0..50).map(|_| probes.probe(&config, since)));
        assert!(results.await.iter().all(Option::is_none));
        assert!(since.elapsed() > FRESH_FOR && since.elapsed() <= PROBE_TIMEOUT * 2);
    }
}
