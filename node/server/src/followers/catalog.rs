//! Syncs the source catalog data that dumps need into a logical replica. A failure here does not
//! affect applying changes.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_actors::postgres::dump::SourceCatalog;
use pgcapture_engine::{cluster::Follower, codes::existing_rows::REPLICA_UNREACHABLE};
use tokio::time::{Instant, sleep, timeout};

use super::wish::patterns;
use crate::sources::{Secrets, SourceError, Sources};

/// Minimum interval between polls of the source's catalog.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Poll interval until the initial copy has started writing to the replica.
const FIRST_LOOK_EVERY: Duration = Duration::from_millis(250);
/// The pause is this multiple of the poll's duration, which limits the time spent polling a large
/// catalog.
const LOOK_PART: u32 = 20;
/// Timeout of one poll, after which it is retried. Also the maximum pause between polls.
const LOOK_MAX: Duration = Duration::from_secs(30);

/// Syncs the catalog until the future is dropped.
pub(super) async fn keep(follower: Follower, sources: Arc<Sources>, secrets: Secrets) {
    let mut told = String::new();
    loop {
        let Err(error) = look_on(&follower, &sources, &secrets).await;
        let (replica, code, error) = (&follower.name, error.explanation().code, error.to_string());
        if error != told {
            tracing::warn!(
                replica,
                code,
                error,
                "cannot sync the source catalog to the replica; dumps from the replica do not see new tables \
                 and types for now"
            );
            told = error;
        }
        sleep(LOOK_EVERY).await;
    }
}

async fn look_on(
    follower: &Follower,
    sources: &Sources,
    secrets: &Secrets,
) -> Result<Infallible, SourceError> {
    let replica = secrets.connection_of(follower)?;
    let held = patterns(follower);
    loop {
        let source = sources.get(&follower.source)?;
        let mut catalog = SourceCatalog::open(&sources.connection_of(&source)?).await?;
        while sources.get(&follower.source)? == source {
            let began = Instant::now();
            let kept = timeout(LOOK_MAX, catalog.keep(&replica, &source.publication, &held)).await;
            let kept = kept.map_err(|_elapsed| SourceError::Postgres {
                explanation: &REPLICA_UNREACHABLE,
                text: format!("the source or the replica did not respond within {LOOK_MAX:?}"),
            })?;
            let pause = match kept? {
                true => (began.elapsed() * LOOK_PART).clamp(LOOK_EVERY, LOOK_MAX),
                false => FIRST_LOOK_EVERY,
            };
            sleep(pause).await;
        }
    }
}
