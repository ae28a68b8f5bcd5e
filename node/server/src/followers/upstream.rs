//! Data that a replica reads directly from its source rather than the change log: rows of stale
//! tables and sequence values.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    apply::Upstream,
    causes::with_causes,
    consensus::Consensus,
    postgres::{Config, PgError, sequences::advance_sequences},
};
use pgcapture_engine::{codes::upgrade::NOT_FENCED, lsn::Lsn, slot::fence::SessionOwner};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::status::{FollowerState, FollowerStatus};
use crate::sources::Sources;

/// Interval between polls of the source's sequences.
const SEQUENCE_SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of one round of sequence sync.
const SEQUENCE_SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// A source whose definition is looked up in the current cluster state on each use.
#[derive(Debug)]
pub(super) struct FollowedSource {
    pub(super) name: String,
    /// The source's publication when the worker started. Used only as a fallback after the source is removed.
    pub(super) publication: String,
    pub(super) owner: SessionOwner,
    pub(super) sources: Arc<Sources>,
    pub(super) consensus: Arc<dyn Consensus>,
}

impl Upstream for FollowedSource {
    fn config(&self) -> Result<Config, PgError> {
        let config = self
            .sources
            .get(&self.name)
            .and_then(|source| self.sources.connection_of(&source));
        let config = config.map(|config| config.with_owner(self.owner));
        config.map_err(|error| PgError::check(error.error_code(), error.to_string()))
    }

    fn publication(&self) -> String {
        let source = self.sources.get(&self.name);
        source.map_or_else(
            |_removed| self.publication.clone(),
            |source| source.publication,
        )
    }

    fn position(&self, at: Lsn) -> Lsn {
        let history = self.consensus.state().borrow().history(&self.name).cloned();
        history.unwrap_or_default().position(at)
    }
}

impl FollowedSource {
    /// Keeps the replica's sequences close to the source's. Never returns.
    pub(super) async fn sync_sequences(
        self: Arc<Self>,
        replica: String,
        target: Config,
        status: watch::Receiver<FollowerStatus>,
    ) {
        let mut reported = None;
        loop {
            sleep(SEQUENCE_SYNC_INTERVAL).await;
            // Skip a replica that lags by more than one interval, because a name there may refer to a different
            // sequence than on the source.
            let FollowerStatus { state, lag, .. } = *status.borrow();
            let diagnostic = status.borrow().diagnostic.as_ref().map(|it| it.code);
            let is_applying =
                state == FollowerState::Following || diagnostic == Some(NOT_FENCED.code);
            if !is_applying || lag > SEQUENCE_SYNC_INTERVAL {
                continue;
            }
            let round = Box::pin(async { advance_sequences(&self.config()?, &target).await });
            let done = timeout(SEQUENCE_SYNC_TIMEOUT, round).await;
            let failure = done
                .unwrap_or(Err(PgError::IdleTimeout {
                    waited: SEQUENCE_SYNC_TIMEOUT,
                }))
                .err();
            let code = failure.as_ref().map(PgError::code);
            if let Some(error) = failure.filter(|_| code != reported) {
                tracing::warn!(
                    replica,
                    code,
                    next = error.next_step(),
                    "cannot advance the sequences of a replica: {}",
                    with_causes(&error)
                );
            }
            reported = code;
        }
    }
}
