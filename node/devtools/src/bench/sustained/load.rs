//! Generates write load for a fixed time, and polls a reader until it has read everything.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use pgcapture_actors::postgres::Connection;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    backlog::Backlog,
    reader::{Environment, Reader},
    search::{Limit, Trial},
};
use crate::bench::{measure::processors, workload::append};

/// A rate is sustained if the lag stays below this.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Interval for polling a reader. The lag is overstated by at most this much.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A reader that lags this much, or takes this long to start, is considered broken.
const STUCK_AFTER: Duration = Duration::from_secs(120);

/// One writer call covers `CALL_SECONDS` of changes, capped by WAL size and transaction count. This
/// keeps the load even without making the server wait for its client.
const CALL_SECONDS: f64 = 0.02;
const CALL_WAL_BYTES_MAX: u64 = 2 << 20;
const CALL_TRANSACTIONS_MAX: u64 = 1_000;

/// More writers would only contend for the end of the single table.
const WRITERS_MAX: usize = 4;

/// In a probe, the writers may lead the reader by the changes it reads in `AHEAD_SECONDS`, plus
/// `AHEAD_CALLS` calls.
const AHEAD_SECONDS: f64 = 0.5;
const AHEAD_CALLS: u64 = 4;

/// Writing stops when the server's disk has less free space than this.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// Returns the number of writer sessions.
pub(super) fn writers() -> usize {
    processors().min(WRITERS_MAX)
}

/// The target rate and duration of a load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Changes per second; may be infinite.
    pub(super) rate: f64,
    pub(super) time: Duration,
}

/// Estimates the rate that a reader can sustain. The writers keep it busy but stay only slightly
/// ahead, so that they do not take its CPU.
pub(super) async fn probe(
    stage: &Environment<'_>,
    reader: &mut Reader,
    pace: Pace,
) -> anyhow::Result<f64> {
    let load = Load::run(stage, reader, pace, true).await?;
    let read = load.backlog.borrow().read;
    Ok(read as f64 / load.began.elapsed().as_secs_f64())
}

/// Writes at a fixed rate regardless of the reader, until the time is up or the lag exceeds the
/// limit.
pub(super) async fn trial(
    stage: &Environment<'_>,
    reader: &mut Reader,
    pace: Pace,
) -> anyhow::Result<Trial> {
    let load = Load::run(stage, reader, pace, false).await?;
    let (backlog, failed_by) = (load.backlog.borrow(), load.failed_by.get());
    let changes = backlog.committed as f64;
    // Count the last call as lasting until the next one would have been due.
    let seconds = backlog.committed_at.as_secs_f64().max(changes / pace.rate);
    let committed = match failed_by {
        // Report the rate at which the available disk space would last for a whole trial.
        Some(Limit::Disk) => changes / pace.time.as_secs_f64(),
        _ => changes / seconds,
    };
    Ok(Trial {
        target_rate: pace.rate,
        committed,
        seconds,
        lag_seconds_max: backlog.lag_max.as_secs_f64(),
        failed_by,
    })
}

/// Waits until a reader has started, which it proves by reading one transaction.
pub(super) async fn wait_until_ready(
    stage: &Environment<'_>,
    reader: &mut Reader,
) -> anyhow::Result<()> {
    let once = Pace {
        rate: 1.0,
        time: Duration::ZERO,
    };
    probe(stage, reader, once).await.map(drop)
}

/// State shared by the writers and the lag monitor.
struct Load {
    pace: Pace,
    is_probe: bool,
    call_changes: u64,
    began: Instant,
    /// Changes that the writers have claimed, whether or not they are committed yet.
    claimed: Cell<u64>,
    writing: Cell<usize>,
    backlog: RefCell<Backlog>,
    failed_by: Cell<Option<Limit>>,
}

impl Load {
    async fn run(
        stage: &Environment<'_>,
        reader: &mut Reader,
        pace: Pace,
        is_probe: bool,
    ) -> anyhow::Result<Self> {
        let sessions = try_join_all((0..writers()).map(|_| stage.database.connect())).await?;
        let changes_max = (stage.table.rows_of_a_gibibyte() * CALL_WAL_BYTES_MAX) >> 30;
        let changes = changes_max.min((pace.rate * CALL_SECONDS) as u64);
        let transactions = (changes / stage.transaction_rows).clamp(1, CALL_TRANSACTIONS_MAX);
        let load = Self {
            pace,
            is_probe,
            call_changes: transactions * stage.transaction_rows,
            began: Instant::now(),
            claimed: Cell::new(0),
            writing: Cell::new(sessions.len()),
            backlog: RefCell::default(),
            failed_by: Cell::new(None),
        };
        let call = append(transactions);
        let writing = sessions
            .into_iter()
            .map(|session| load.write(session, &call));
        tokio::try_join!(try_join_all(writing), load.watch(stage, reader))?;
        reader.settle(load.claimed.get())?;
        Ok(load)
    }

    async fn write(&self, mut session: Connection, call: &str) -> anyhow::Result<()> {
        while let Some(due) = self.due() {
            if self.is_probe && self.is_far_ahead() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            self.claimed.set(self.claimed.get() + self.call_changes);
            if due > Instant::now() {
                sleep_until(due).await;
            }
            let begins = session.query_value(call, &[]).await?;
            let mut backlog = self.backlog.borrow_mut();
            backlog.commit(self.call_changes, begins, self.began.elapsed());
        }
        self.writing.set(self.writing.get() - 1);
        Ok(())
    }

    /// Returns when the next call is due, or `None` at the end. At least one call is always made.
    fn due(&self) -> Option<Instant> {
        let claimed = self.claimed.get();
        let due = Duration::try_from_secs_f64(claimed as f64 / self.pace.rate).ok()?;
        let goes_on =
            due.max(self.began.elapsed()) < self.pace.time && self.failed_by.get().is_none();
        (goes_on || claimed == 0).then(|| self.began + due)
    }

    fn is_far_ahead(&self) -> bool {
        let read = self.backlog.borrow().read;
        let by_time = read as f64 / self.began.elapsed().as_secs_f64() * AHEAD_SECONDS;
        self.claimed.get() - read > by_time as u64 + AHEAD_CALLS * self.call_changes
    }

    async fn watch(&self, stage: &Environment<'_>, reader: &mut Reader) -> anyhow::Result<()> {
        let may_lag = self.is_probe || matches!(reader, Reader::Nobody);
        while self.writing.get() > 0 || self.backlog.borrow().read < self.claimed.get() {
            sleep(POLL_INTERVAL).await;
            let reached = reader.reached().await?;
            let mut backlog = self.backlog.borrow_mut();
            backlog.observe(reached, self.began.elapsed());
            ensure!(
                backlog.lag_max < STUCK_AFTER,
                "the reader has not read a commit within {STUCK_AFTER:?}"
            );
            let disk = rustix::fs::statvfs(stage.server.data()).context("check free space")?;
            if backlog.lag_max >= LAG_MAX && !may_lag {
                self.failed_by.set(Some(Limit::Reader));
            } else if disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN {
                self.failed_by.set(Some(Limit::Disk));
            }
        }
        Ok(())
    }
}
