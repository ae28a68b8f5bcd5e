//! One slice of the periodic row check. Unlike a verification, it ends as soon as another session waits for it.

use std::time::Duration;

use pgcapture_engine::{
    apply::verify::{
        TableReport, VerifyOptions,
        row_check::{Round, Slice},
    },
    codes::verify::POSITION_NOT_REACHED,
    dump::TableName,
};
use tokio::time::{Instant, timeout};

use super::Snapshots;
use crate::postgres::{
    copy::CopyError,
    verify::{Pair, Table, WaiterWatch},
};

/// Timeout for taking the snapshots, during which the replica applies no new changes.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// A slice starts no table after this time, because its snapshots keep VACUUM from removing rows.
const SLICE_TIME_MAX: Duration = Duration::from_mins(1);

/// Compares some of the tables that `round` still needs. `holds` selects the replica's tables among those of the publication.
///
/// # Errors
///
/// Fails if a connection is lost, or if the two sides cannot be brought to the same position in time.
pub async fn compare_slice(
    snapshots: &Snapshots<'_>,
    publication: &str,
    holds: impl Fn(&TableName) -> bool,
    round: &Round,
) -> Result<Slice, CopyError> {
    let mut watch = WaiterWatch::connect(&snapshots.source, &snapshots.target).await?;
    let mut pair = take_snapshots(snapshots).await?;
    let mut tables = pair.tables(publication).await?;
    tables.retain(|table| holds(&table.name));
    let names = tables.iter().map(|table| table.name.clone()).collect();
    let reports = compare(pair, round.pending(tables, |it| &it.name), &mut watch).await?;
    Ok(Slice {
        tables: names,
        reports,
    })
}

async fn take_snapshots(snapshots: &Snapshots<'_>) -> Result<Pair, CopyError> {
    // This option includes the stored generated columns.
    let options = VerifyOptions {
        compares_schema: true,
        ..VerifyOptions::default()
    };
    let taken = timeout(SNAPSHOT_TIMEOUT, Box::pin(snapshots.take(&options))).await;
    taken.map_err(|_elapsed| {
        let step = &snapshots.progress.borrow().step;
        let what = format!("timed out after {SNAPSHOT_TIMEOUT:?} while {step}");
        CopyError::check(&POSITION_NOT_REACHED, what)
    })?
}

/// Compares tables until the time is up, or until another session waits for the comparison.
async fn compare(
    mut pair: Pair,
    tables: Vec<Table>,
    watch: &mut WaiterWatch,
) -> Result<Vec<TableReport>, CopyError> {
    let (sessions, started) = (pair.backend_pids(), Instant::now());
    let mut reports = Vec::new();
    let comparisons = async {
        for table in tables {
            // The placeholder stays if the comparison is interrupted.
            reports.push(TableReport::new(table.name.clone(), pair.at()));
            let outcome = pair.compare(table).await?;
            reports.pop();
            reports.push(outcome.report);
            if started.elapsed() >= SLICE_TIME_MAX {
                break;
            }
        }
        Ok::<_, CopyError>(())
    };
    let waiter = tokio::select! {
        biased;
        done = Box::pin(comparisons) => done.map(|()| None)?,
        waiter = watch.until_waiter(sessions) => Some(waiter?),
    };
    if let (Some(waiter), Some(interrupted)) = (waiter, reports.last_mut()) {
        interrupted.problem = Some(format!("the comparison gave way to {waiter}"));
        watch.cancel(sessions).await?;
    }
    Ok(reports)
}
