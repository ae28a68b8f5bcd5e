//! Measures a walsender's lag. A walsender reports only its own position, never the end of the WAL.

use std::time::Duration;

use pgcapture_engine::lsn::{Lsn, PgTime};
use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::{
    clock::seconds_since,
    postgres::{Config, Connection, Replication, catalog},
};

/// The server is probed when commits arrive at least `LATE_SECS` old and `PASSED_BYTES_MIN` of WAL
/// has been read, at most once per `PROBE_INTERVAL`. Clock skew only makes the probe happen earlier or
/// later.
const LATE_SECS: f64 = 0.25;
const PASSED_BYTES_MIN: u64 = 4 << 20;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a probe, which delays changes while it runs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Holds the time and the reader position of the last probe.
pub(super) struct BacklogProbe {
    when: Instant,
    at: Lsn,
    session: Option<Connection>,
}

impl BacklogProbe {
    pub(super) fn new(at: Lsn) -> Self {
        Self {
            when: Instant::now(),
            at,
            session: None,
        }
    }

    /// Returns whether to probe now, given the reader's position and the commit time of its current
    /// transaction.
    pub(super) fn is_due(&mut self, at: Lsn, commit_time: PgTime) -> bool {
        if self.when.elapsed() < PROBE_INTERVAL {
            return false;
        }
        let is_due =
            at.bytes_since(self.at) >= PASSED_BYTES_MIN && seconds_since(commit_time) >= LATE_SECS;
        self.session.take_if(|_| !is_due);
        is_due
    }

    /// Returns the end of the server's WAL, or zero if the probe fails.
    pub(super) async fn probe(&mut self, config: &Config, at: Lsn) -> Lsn {
        let query = async {
            let mut session = match self.session.take() {
                Some(session) => session,
                None => Connection::connect(config, Replication::Off).await?,
            };
            catalog::server_info(&mut session)
                .await
                .map(|info| (info.flush_lsn, session))
        };
        let response = timeout(PROBE_TIMEOUT, query).await;
        (self.when, self.at) = (Instant::now(), at);
        let Ok(Ok((end, session))) = response else {
            debug!("cannot query the server's current WAL position");
            return Lsn::ZERO;
        };
        self.session = Some(session);
        end
    }
}
