//! Finds out how far a walsender is behind: it tells only where it stands itself, never where the WAL ends.

use std::time::Duration;

use pgcapture_engine::lsn::{Lsn, PgTime};
use tokio::time::{Instant, timeout};
use tracing::debug;

use crate::{
    clock::seconds_since,
    postgres::{Config, Connection, Replication, catalog},
};

/// The server is asked when commits are this old on arrival and so much WAL has passed, at most once in this time. A clock
/// that is wrong makes that earlier or later, nothing else.
const LATE_SECS: f64 = 0.25;
const PASSED_BYTES_MIN: u64 = 4 << 20;
const ASK_EVERY: Duration = Duration::from_secs(1);

/// Changes do not wait longer for the answer.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// When and where the server was asked last.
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

    /// Tells whether to ask, for a reader that has come to a transaction of this time.
    pub(super) fn is_due(&mut self, at: Lsn, commit_time: PgTime) -> bool {
        if self.when.elapsed() < ASK_EVERY {
            return false;
        }
        let is_due =
            at.bytes_since(self.at) >= PASSED_BYTES_MIN && seconds_since(commit_time) >= LATE_SECS;
        self.session.take_if(|_| !is_due);
        is_due
    }

    /// Returns the end of the server's WAL; zero when it does not say.
    pub(super) async fn ask(&mut self, config: &Config, at: Lsn) -> Lsn {
        let ask = async {
            let mut session = match self.session.take() {
                Some(session) => session,
                None => Connection::connect(config, Replication::Off).await?,
            };
            catalog::server_info(&mut session)
                .await
                .map(|info| (info.flush_lsn, session))
        };
        let answer = timeout(ANSWER_MAX, ask).await;
        (self.when, self.at) = (Instant::now(), at);
        let Ok(Ok((end, session))) = answer else {
            debug!("the server does not say where its WAL ends");
            return Lsn::ZERO;
        };
        self.session = Some(session);
        end
    }
}
