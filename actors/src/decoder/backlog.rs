//! Measures a walsender's lag. A walsender reports only its own position, never the end of the WAL.

use std::time::Duration;

use pgcapture_engine::lsn::{Lsn, PgTime};
use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::{
    clock::seconds_since,
    decoder::restart_points::RestartPoints,
    postgres::{
        Config, Connection, PgError, Replication,
        catalog::{self, RestartState},
    },
};

/// The server is probed when commits arrive at least `LATE_SECS` old and `PASSED_BYTES_MIN` of WAL
/// has been read since the last probe. Clock skew only makes the probe happen earlier or later.
const LATE_SECS: f64 = 0.1;
const PASSED_BYTES_MIN: u64 = 2 << 20;

/// A probe delays changes, so the next one waits this many times as long as the last one took.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The session is closed after this time without a probe.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// Queries the end of the server's WAL when the reader appears to lag. `when` and `at` are the time and the reader's
/// position at the last probe.
pub(super) struct BacklogProbe {
    when: Instant,
    at: Lsn,
    pause: Duration,
    session: Option<Connection>,
    restart_points: RestartPoints,
}

impl BacklogProbe {
    pub(super) fn new(at: Lsn) -> Self {
        Self {
            when: Instant::now(),
            at,
            pause: PAUSE_MIN,
            session: None,
            restart_points: RestartPoints::default(),
        }
    }

    /// Returns whether to probe now, given the reader's position and the commit time of its current
    /// transaction.
    pub(super) fn is_due(&mut self, at: Lsn, commit_time: PgTime) -> bool {
        let elapsed = self.when.elapsed();
        self.session.take_if(|_| elapsed > IDLE_MAX);
        elapsed >= self.pause
            && at.bytes_since(self.at) >= PASSED_BYTES_MIN
            && seconds_since(commit_time) >= LATE_SECS
    }

    /// Returns `None` if the probe fails. Also writes a restart point if polling may start soon.
    pub(super) async fn probe(
        &mut self,
        config: &Config,
        slot: &str,
        at: Lsn,
        may_poll_soon: impl FnOnce(RestartState) -> bool,
    ) -> Option<RestartState> {
        let query = async {
            let mut session = match self.session.take() {
                Some(session) => session,
                None => Connection::connect(config, Replication::Off).await?,
            };
            let started = Instant::now();
            let state = catalog::restart_state(&mut session, slot).await?;
            if may_poll_soon(state) {
                self.restart_points.write(&mut session, slot, state).await?;
            }
            Ok::<_, PgError>((state, session, started.elapsed()))
        };
        let response = timeout(PROBE_TIMEOUT, query).await;
        (self.when, self.at, self.pause) = (Instant::now(), at, PAUSE_MAX);
        let Ok(Ok((state, session, took))) = response else {
            debug!("cannot query the server's current WAL position");
            return None;
        };
        self.session = Some(session);
        self.pause = (took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        Some(state)
    }
}
