//! Validates a `VerifyReplica` request, and starts its comparison.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::supervise::{TaskKind, spawn};
use pgcapture_engine::{
    apply::verify::{PARALLEL_MAX, VerifyOptions, VerifyProgress},
    tables::pattern::TablePattern,
};
use pgcapture_proto::admin::v1::VerifyReplicaRequest;
use tokio::sync::watch;

use crate::{
    followers::Followers,
    rpc::verification::{self, VerifyStream},
    sources::SourceError,
};

/// Runs the comparison on this node.
pub(super) fn run(
    followers: Arc<Followers>,
    request: VerifyReplicaRequest,
) -> Result<VerifyStream, SourceError> {
    let options = options(&request).map_err(SourceError::invalid)?;
    let (progress_tx, progress) = watch::channel(VerifyProgress::default());
    // Use a task owned by the stream, so that a caller that stops reading does not leave the
    // replica paused.
    let task = spawn(TaskKind::Followers, "verify", async move {
        followers
            .verify_with_progress(&request.name, options, progress_tx)
            .await
    });
    Ok(verification::responses(task, progress))
}

fn options(request: &VerifyReplicaRequest) -> Result<VerifyOptions, String> {
    let parallel = request.parallel;
    if parallel > PARALLEL_MAX {
        return Err(format!(
            "the number of processes that scan a table must be 1 to {PARALLEL_MAX}, not {parallel}"
        ));
    }
    let tables = request.tables.iter().map(|text| TablePattern::parse(text));
    let tables: Result<_, _> = tables.collect();
    Ok(VerifyOptions {
        tables: tables.map_err(|error| error.to_string())?,
        repair: request.repair,
        parallel: parallel.max(1),
        reports_uncaptured: true,
        compares_schema: !request.rows_only,
        wait_max: match request.wait_micros {
            0 => VerifyOptions::default().wait_max,
            micros => Duration::from_micros(micros),
        },
    })
}
