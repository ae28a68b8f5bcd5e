//! Runs all writers, pauses them periodically and counts their work.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use pgcapture_harness::Session;
use rand::{RngExt as _, SeedableRng, rngs::StdRng};
use tokio::{sync::watch, time::Instant};

use super::{
    bank,
    journal::{Outcome, read_journal},
    ledger::{self, Ledger},
};
use crate::{
    history::{event::Load, recorder::Lines},
    task_group::{Phase, PhaseSignal, TaskGroup},
};

/// Durations of the busy and idle phases. Idle phases are needed because an idle slot is confirmed
/// through a different code path than a busy one.
const BUSY_MS: std::ops::Range<u64> = 4_000..9_000;
const IDLE_MS: std::ops::Range<u64> = 400..1_200;

/// The parameters of the workload.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// Number of concurrent ledger writers.
    pub writers: u32,
    /// Target total rows per second.
    pub rows_per_second: u32,
    /// Rows in the occasional large transaction; 0 disables it.
    pub large_transaction_rows: u32,
    /// Whether the writers have idle phases.
    pub with_idle_phases: bool,
    /// Multiplies the pauses between transfers and between large transactions.
    pub pause_factor: u32,
}

/// Handle of the running writers.
#[derive(Debug)]
pub struct RunningLoad {
    pub writers: TaskGroup,
    ledger: Arc<Ledger>,
    journal: PathBuf,
}

impl RunningLoad {
    /// Creates the accounts and starts the writers. Call it once, after capture has started.
    pub async fn start(plan: &LoadPlan, dsn: String, seed: u64, journal: &Path) -> Result<Self> {
        bank::open_accounts(&Session::connect_with_retry(&dsn).await?).await?;
        let ledger = Arc::new(Ledger {
            dsn: dsn.clone(),
            journal: Lines::create(journal)?,
            done: watch::Sender::default(),
        });
        let mut writers = TaskGroup::default();
        let rate = f64::from(plan.rows_per_second) / f64::from(plan.writers.max(1));
        for writer in 1..=plan.writers {
            let rng = StdRng::seed_from_u64(seed.wrapping_add(writer.into()));
            let writer = i32::try_from(writer)?;
            writers.spawn(|shift| Arc::clone(&ledger).write(writer, rate, rng, shift));
        }
        let (rows, factor) = (plan.large_transaction_rows.into(), plan.pause_factor);
        if rows > 0 {
            writers.spawn(|shift| Arc::clone(&ledger).write_large(rows, factor, shift));
        }
        let rng = StdRng::seed_from_u64(seed ^ 0xBA4C);
        writers.spawn(|shift| bank::transfer(dsn, factor, rng, shift));
        let rng = StdRng::seed_from_u64(seed ^ 0xC0);
        writers.spawn(|shift| {
            alternate_phases(ledger.done.clone(), plan.with_idle_phases, rng, shift)
        });
        Ok(Self {
            writers,
            ledger,
            journal: journal.to_owned(),
        })
    }

    /// Stops the writers after their current transactions and returns the achieved load.
    ///
    /// # Errors
    ///
    /// Fails if a writer failed, which invalidates the run.
    pub async fn stop(&mut self) -> Result<Load> {
        self.writers.stop().await?;
        self.ledger.journal.finish()?;
        Ok(*self.ledger.done.borrow())
    }

    /// Queries the source for each transaction with an unknown outcome and journals the result.
    pub async fn resolve_unknown(self) -> Result<()> {
        let sql = Session::connect_with_retry(&self.ledger.dsn).await?;
        for transaction in read_journal(&self.journal)? {
            if transaction.outcome == Outcome::Unknown {
                let line = ledger::witness(&sql, transaction.writer, transaction.tx).await?;
                self.ledger.journal.append(|| line)?;
            }
        }
        self.ledger.journal.finish()
    }
}

/// Alternates busy and idle phases until stopped, and counts the busy milliseconds.
async fn alternate_phases(
    done: watch::Sender<Load>,
    with_rests: bool,
    mut rng: StdRng,
    shift: PhaseSignal,
) -> Result<()> {
    while shift.may_work().await {
        let busy = Duration::from_millis(rng.random_range(BUSY_MS));
        let idle = Duration::from_millis(rng.random_range(IDLE_MS));
        let started = Instant::now();
        shift.sleep(busy).await;
        let busy_ms = u64::try_from(started.elapsed().as_millis())?;
        done.send_modify(|done| done.busy_ms += busy_ms);
        if with_rests {
            shift.set(Phase::Idle);
            shift.sleep(idle).await;
            shift.set(Phase::Busy);
        }
    }
    Ok(())
}
