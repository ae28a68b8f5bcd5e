//! Polls the source's catalog for a logical replica: syncs the data that dumps need into the replica, notices periods without
//! DDL capture, and finds the tables that an upgrade would leave behind. A failure here does not affect applying changes.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_actors::{
    consensus::Consensus,
    postgres::{catalog_poll::CatalogPoll, dump::SourceCatalog},
};
use pgcapture_engine::{
    backoff::Backoff, cluster::Follower, codes::dump_source::REPLICA_UNREACHABLE, dump::TableName,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::spec::patterns;
use crate::{
    jobs::retry,
    sources::{Secrets, SourceError, Sources},
};

/// Minimum interval between polls of the source's catalog.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Poll interval until the initial copy has started writing to the replica.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause is this multiple of the poll's duration, which limits the time spent polling a large
/// catalog.
const PAUSE_FACTOR: u32 = 20;
/// Timeout of one poll, after which it is retried. Also the maximum pause between polls.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF: Backoff = Backoff::new(POLL_INTERVAL, POLL_INTERVAL);

pub(super) struct CatalogPoller {
    pub(super) follower: Follower,
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) sources: Arc<Sources>,
    pub(super) secrets: Secrets,
    /// The tables that the replica's upgrade needs, but that the source does not capture.
    pub(super) uncaptured: watch::Sender<Vec<TableName>>,
}

impl CatalogPoller {
    /// Polls until the future is dropped.
    pub(super) async fn run(self) {
        let mut reported = String::new();
        let report = |error: SourceError| {
            let (replica, code, error) = (
                &self.follower.name,
                error.error_code().code,
                error.to_string(),
            );
            if error != reported {
                tracing::warn!(
                    replica,
                    code,
                    error,
                    "cannot sync the source catalog to the replica; dumps from the replica do not see new tables \
                     and types for now"
                );
                reported = error;
            }
        };
        match retry(BACKOFF, || self.poll_until_error(), report).await {}
    }

    async fn poll_until_error(&self) -> Result<Infallible, SourceError> {
        let Self {
            follower, sources, ..
        } = self;
        let replica = self.secrets.connection_of(follower)?;
        let held = patterns(follower);
        loop {
            let polled = sources.with_incarnation(&follower.source)?;
            let (source, incarnation) = &polled;
            let mut catalog = CatalogPoll::open(&sources.connection_of(source)?).await?;
            let mut copy = SourceCatalog::new(*incarnation);
            while sources.with_incarnation(&follower.source)? == polled {
                let started = Instant::now();
                let poll = async {
                    let is_captured = catalog.captures_ddl(&source.publication).await?;
                    // Discard the result if the source has changed: after a switchover it may describe the other database.
                    if sources.get(&follower.source)? == *source {
                        sources
                            .observe_ddl_capture(&follower.name, is_captured)
                            .await?;
                    }
                    let publication = &source.publication;
                    let fingerprint = catalog.fingerprint(publication).await?;
                    self.find_uncaptured(&mut catalog, publication, &fingerprint)
                        .await?;
                    let synced = copy.sync(&mut catalog, &replica, publication, &held, fingerprint);
                    Ok::<_, SourceError>(synced.await?)
                };
                let synced = timeout(POLL_TIMEOUT, Box::pin(poll)).await;
                let synced = synced.map_err(|_elapsed| SourceError::Postgres {
                    error_code: &REPLICA_UNREACHABLE,
                    text: format!(
                        "the source or the replica did not respond within {POLL_TIMEOUT:?}"
                    ),
                })?;
                let pause = match synced? {
                    true => (started.elapsed() * PAUSE_FACTOR).clamp(POLL_INTERVAL, POLL_TIMEOUT),
                    false => INITIAL_POLL_INTERVAL,
                };
                sleep(pause).await;
            }
        }
    }

    async fn find_uncaptured(
        &self,
        catalog: &mut CatalogPoll,
        publication: &str,
        fingerprint: &str,
    ) -> Result<(), SourceError> {
        let is_needed = self
            .consensus
            .state()
            .borrow()
            .needs_all_tables(&self.follower);
        self.uncaptured.send_replace(match is_needed {
            true => catalog.uncaptured_tables(publication, fingerprint).await?,
            false => Vec::new(),
        });
        Ok(())
    }
}
