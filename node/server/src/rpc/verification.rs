//! The response stream of a verification: progress updates, then the report.

use std::time::Duration;

use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use pgcapture_actors::supervise::Task;
use pgcapture_engine::{
    apply::verify::{SchemaReport, TableReport, Verification, VerifyProgress},
    codes,
};
use pgcapture_proto::admin::v1::{
    DifferingRow, SchemaDifference, VerifiedSchema, VerifiedTable, VerifyReplicaResponse,
    VerifyReport,
};
use tokio::{sync::watch, time::timeout};
use tonic::Status;

use super::coded;

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Large enough for the report of several hundred thousand tables.
pub(super) const REPORT_BYTES_MAX: usize = 64 << 20;

pub(super) type VerifyStream = BoxStream<'static, Result<VerifyReplicaResponse, Status>>;

/// Streams the progress of `task`, which ends when the stream is dropped.
pub(super) fn responses<E: Into<Status> + Send + 'static>(
    task: Task<Result<Verification, E>>,
    progress: watch::Receiver<VerifyProgress>,
) -> VerifyStream {
    let responses = stream::unfold(Some((task, progress)), |running| async move {
        let (mut task, progress) = running?;
        let last = match timeout(PROGRESS_INTERVAL, task.join()).await {
            Ok(Ok(found)) => found.map(report).map_err(Into::into),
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
    responses.boxed()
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
