//! Tasks that work beside the faults until they are told to stop: writers, and what watches them.
//!
//! One that loses its connection comes back by itself. Any other failure is a failure of the harness and voids the run.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::{sync::watch, task::JoinSet, time::timeout};

/// What a crew should do now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Busy,
    Idle,
    /// Finish the transaction at hand and return.
    Stop,
}

/// The tasks; they end with this value.
#[derive(Debug, Default)]
pub struct Crew {
    shift: Shift,
    tasks: JoinSet<Result<()>>,
}

impl Crew {
    pub(crate) fn spawn<Work>(&mut self, work: impl FnOnce(Shift) -> Work)
    where
        Work: Future<Output = Result<()>> + Send + 'static,
    {
        self.tasks.spawn(work(self.shift.clone()));
    }

    /// Does something while the crew works.
    ///
    /// # Errors
    ///
    /// When that fails, and as soon as a task has ended.
    pub async fn beside<T>(&mut self, other: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            done = other => done,
            Some(ended) = self.tasks.join_next() => {
                ended?.context("a task of the harness failed")?;
                bail!("a task of the harness ended by itself")
            }
        }
    }

    /// Lets every task finish what it is at.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.shift.turn_to(Phase::Stop);
        while let Some(ended) = self.tasks.join_next().await {
            ended?.context("a task of the harness failed")?;
        }
        Ok(())
    }
}

/// Tells a task when to work.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shift(watch::Sender<Phase>);

impl Shift {
    /// Waits while the crew rests; returns false when the task should return.
    pub(crate) async fn may_work(&self) -> bool {
        let mut phase = self.0.subscribe();
        let turn = phase.wait_for(|phase| *phase != Phase::Idle).await;
        turn.is_ok_and(|phase| *phase == Phase::Busy)
    }

    /// Waits for so long; returns false at once when the task should return.
    pub(crate) async fn lasts(&self, time: Duration) -> bool {
        let mut phase = self.0.subscribe();
        let stop = phase.wait_for(|phase| *phase == Phase::Stop);
        timeout(time, stop).await.is_err()
    }

    /// Tells the whole crew. It may have been told to stop in the meantime: that word stays.
    pub(crate) fn turn_to(&self, turn: Phase) {
        self.0.send_modify(|phase| {
            if *phase != Phase::Stop {
                *phase = turn;
            }
        });
    }
}
