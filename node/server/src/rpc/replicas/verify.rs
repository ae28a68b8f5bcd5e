//! The `VerifyReplica` response stream: progress updates, then the report.

use std::{sync::Arc, time::Duration};

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use pgcapture_actors::supervise::{TaskKind, spawn};
use pgcapture_engine::{
    apply::verify::{
        PARALLEL_MAX, SchemaReport, TableReport, Verification, VerifyOptions, VerifyProgress,
    },
    codes,
    tables::pattern::TablePattern,
};
use pgcapture_proto::admin::v1::{
    DifferingRow, SchemaDifference, VerifiedSchema, VerifiedTable, VerifyReplicaRequest,
    VerifyReplicaResponse, VerifyReport,
};
use tokio::{sync::watch, time::timeout};
use tonic::Status;

use crate::{followers::Followers, rpc::coded, sources::SourceError};

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The response stream.
pub(super) type VerifyStream = BoxStream<'static, Result<VerifyReplicaResponse, Status>>;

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
    let responses = stream::unfold(Some((task, progress)), |running| async move {
        let (mut task, progress) = running?;
        let last = match timeout(PROGRESS_INTERVAL, task.join()).await {
            Ok(Ok(found)) => found.map(report).map_err(Status::from),
            Ok(Err(end)) => Err(coded(
                &codes::node::STORE_FAILED,
                format!("the comparison {end}"),
            )),
            Err(_elapsed) => {
                let now = progress.borrow().clone();
                let reported = VerifyReplicaResponse {
                    doing: now.step,
                    bytes: now.bytes,
                    bytes_done: now.bytes_done,
                    report: None,
                };
                return Some((Ok(reported), Some((task, progress))));
            }
        };
        Some((last, None))
    });
    Ok(responses.boxed())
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

fn report(found: Verification) -> VerifyReplicaResponse {
    VerifyReplicaResponse {
        report: Some(VerifyReport {
            equal: found.is_equal(),
            lsn: found.at.0,
            summary: found.summary(),
            tables: found.tables.into_iter().map(table).collect(),
            schema: found.schema.map(schema),
        }),
        ..VerifyReplicaResponse::default()
    }
}

fn schema(report: SchemaReport) -> VerifiedSchema {
    let equal = report.is_equal();
    let differences = report.differences.into_iter().map(|it| SchemaDifference {
        kind: it.kind.as_str().to_owned(),
        text: it.text,
        allowed: it.is_allowed,
    });
    VerifiedSchema {
        equal,
        count: report.count,
        differences: differences.collect(),
        problem: report.problem.unwrap_or_default(),
    }
}

fn table(table: TableReport) -> VerifiedTable {
    let rows = table.keys.into_iter().map(|(kind, key)| DifferingRow {
        kind: kind.as_str().to_owned(),
        key,
    });
    VerifiedTable {
        name: table.name.to_string(),
        verdict: table.result.as_str().to_owned(),
        lsn: table.at.0,
        source_rows: table.source_rows,
        replica_rows: table.replica_rows,
        missing: table.missing,
        extra: table.extra,
        changed: table.changed,
        rows: rows.collect(),
        problem: table.problem.unwrap_or_default(),
    }
}
