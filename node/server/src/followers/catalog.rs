//! Polls the source's catalog for a logical replica: syncs the data that dumps need into the replica, and notices periods without
//! DDL capture. A failure here does not affect applying changes.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_actors::postgres::dump::SourceCatalog;
use pgcapture_engine::{
    backoff::Backoff, cluster::Follower, codes::dump_source::REPLICA_UNREACHABLE,
};
use tokio::time::{Instant, sleep, timeout};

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

/// Syncs the catalog until the future is dropped.
pub(super) async fn sync(follower: Follower, sources: Arc<Sources>, secrets: Secrets) {
    let mut reported = String::new();
    let report = |error: SourceError| {
        let (replica, code, error) = (&follower.name, error.error_code().code, error.to_string());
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
    let poll = || poll_until_error(&follower, &sources, &secrets);
    match retry(BACKOFF, poll, report).await {}
}

async fn poll_until_error(
    follower: &Follower,
    sources: &Sources,
    secrets: &Secrets,
) -> Result<Infallible, SourceError> {
    let replica = secrets.connection_of(follower)?;
    let held = patterns(follower);
    loop {
        let polled = sources.with_incarnation(&follower.source)?;
        let (source, incarnation) = &polled;
        let mut catalog =
            SourceCatalog::open(&sources.connection_of(source)?, *incarnation).await?;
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
                Ok::<_, SourceError>(catalog.sync(&replica, &source.publication, &held).await?)
            };
            let synced = timeout(POLL_TIMEOUT, Box::pin(poll)).await;
            let synced = synced.map_err(|_elapsed| SourceError::Postgres {
                error_code: &REPLICA_UNREACHABLE,
                text: format!("the source or the replica did not respond within {POLL_TIMEOUT:?}"),
            })?;
            let pause = match synced? {
                true => (started.elapsed() * PAUSE_FACTOR).clamp(POLL_INTERVAL, POLL_TIMEOUT),
                false => INITIAL_POLL_INTERVAL,
            };
            sleep(pause).await;
        }
    }
}
