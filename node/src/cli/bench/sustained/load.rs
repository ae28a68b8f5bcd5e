//! Writes for a while, and watches a reader until it has all of it.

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
    reader::{Reader, Stage},
    search::{Limit, Trial},
};
use crate::cli::bench::{measure::processors, workload::append};

/// A rate holds while the lag stays below this.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Between two looks at a reader; a lag is overstated by this at most.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A reader that is so far behind, or takes so long to start, is broken.
const STUCK_AFTER: Duration = Duration::from_secs(120);

/// One call of a writer brings the changes of this time, but no more than this WAL or these transactions: the load is
/// even, and the server does not wait for its client.
const CALL_SECONDS: f64 = 0.02;
const CALL_WAL_BYTES_MAX: u64 = 2 << 20;
const CALL_TRANSACTIONS_MAX: u64 = 1_000;

/// More would only wait for each other at the end of the one table.
const WRITERS_MAX: usize = 4;

/// A probe is ahead of its reader by what that reads in this time, and by so many calls.
const AHEAD_SECONDS: f64 = 0.5;
const AHEAD_CALLS: u64 = 4;

/// Writing ends when the server's disk has less.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// Sessions that write.
pub(super) fn writers() -> usize {
    processors().min(WRITERS_MAX)
}

/// What is written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// Changes a second; may be infinite.
    pub(super) rate: f64,
    pub(super) time: Duration,
}

/// Estimates what a reader sustains. It always has work, but writers that ran away from it would take its processor.
pub(super) async fn probe(
    stage: &Stage<'_>,
    reader: &mut Reader,
    pace: Pace,
) -> anyhow::Result<f64> {
    let load = Load::run(stage, reader, pace, true).await?;
    let read = load.backlog.borrow().read;
    Ok(read as f64 / load.began.elapsed().as_secs_f64())
}

/// Writes at a rate, whatever the reader does, until the time is over or the lag too long.
pub(super) async fn trial(
    stage: &Stage<'_>,
    reader: &mut Reader,
    pace: Pace,
) -> anyhow::Result<Trial> {
    let load = Load::run(stage, reader, pace, false).await?;
    let (backlog, failed_by) = (load.backlog.borrow(), load.failed_by.get());
    let changes = backlog.committed as f64;
    // The last call stands for the time up to the next one.
    let seconds = backlog.committed_at.as_secs_f64().max(changes / pace.rate);
    let committed = match failed_by {
        // What there is room for.
        Some(Limit::Disk) => changes / pace.time.as_secs_f64(),
        _ => changes / seconds,
    };
    Ok(Trial {
        asked: pace.rate,
        committed,
        seconds,
        lag_seconds_max: backlog.lag_max.as_secs_f64(),
        failed_by,
    })
}

/// Waits until a reader has started: it shows that by reading one transaction.
pub(super) async fn greet(stage: &Stage<'_>, reader: &mut Reader) -> anyhow::Result<()> {
    let once = Pace {
        rate: 1.0,
        time: Duration::ZERO,
    };
    probe(stage, reader, once).await.map(drop)
}

/// What the writers and the one who watches share.
struct Load {
    pace: Pace,
    is_probe: bool,
    call_changes: u64,
    began: Instant,
    /// Changes that writers have taken upon them.
    claimed: Cell<u64>,
    writing: Cell<usize>,
    backlog: RefCell<Backlog>,
    failed_by: Cell<Option<Limit>>,
}

impl Load {
    async fn run(
        stage: &Stage<'_>,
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
                sleep(LOOK_EVERY).await;
                continue;
            }
            self.claimed.set(self.claimed.get() + self.call_changes);
            if due > Instant::now() {
                sleep_until(due).await;
            }
            let begins = session.query(call).await?.into_iter().flatten().next();
            let begins = begins
                .flatten()
                .context("PostgreSQL returned no position")?;
            let mut backlog = self.backlog.borrow_mut();
            backlog.commit(self.call_changes, begins.parse()?, self.began.elapsed());
        }
        self.writing.set(self.writing.get() - 1);
        Ok(())
    }

    /// When the next call is to be made; `None` at the end. There always is a first one.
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

    async fn watch(&self, stage: &Stage<'_>, reader: &mut Reader) -> anyhow::Result<()> {
        let may_lag = self.is_probe || matches!(reader, Reader::Nobody);
        while self.writing.get() > 0 || self.backlog.borrow().read < self.claimed.get() {
            sleep(LOOK_EVERY).await;
            let reached = reader.reached().await?;
            let mut backlog = self.backlog.borrow_mut();
            backlog.look(reached, self.began.elapsed());
            ensure!(
                backlog.lag_max < STUCK_AFTER,
                "it has not read a commit within {STUCK_AFTER:?}"
            );
            let disk = rustix::fs::statvfs(stage.server.data()).context("ask for free space")?;
            if backlog.lag_max >= LAG_MAX && !may_lag {
                self.failed_by.set(Some(Limit::Reader));
            } else if disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN {
                self.failed_by.set(Some(Limit::Disk));
            }
        }
        Ok(())
    }
}
