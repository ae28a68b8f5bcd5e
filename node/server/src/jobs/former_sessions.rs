//! Removes the database sessions that a job's previous node has left behind.

use std::time::Duration;

use pgcapture_actors::postgres::{Config, former_sessions};
use pgcapture_engine::{backoff::Backoff, slot::fence::SessionOwner};

use super::retry::retry;
use crate::sources::SourceError;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Retries until the database is reachable. Run it beside the job.
pub(crate) async fn terminate_former_sessions(
    job: &str,
    owner: SessionOwner,
    config: impl Fn() -> Result<Config, SourceError>,
) {
    let attempt = || async {
        let config = config()?.on_primary();
        let count = Box::pin(former_sessions::terminate(&config, owner)).await?;
        if count > 0 {
            let database = config.redacted();
            tracing::warn!(
                job,
                database,
                count,
                "terminated the sessions of the job's previous node"
            );
        }
        Ok(())
    };
    let mut reported = None;
    let report = |error: SourceError| {
        let code = error.error_code().code;
        if reported.replace(code) != Some(code) {
            tracing::warn!(job, code, %error, "cannot terminate the sessions of a previous node; retrying");
        }
    };
    retry(BACKOFF, attempt, report).await;
}
