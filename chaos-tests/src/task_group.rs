//! A group of background tasks, such as writers and monitors, that run during fault injection until
//! they are stopped.
//!
//! A task that loses its connection reconnects. Any other failure is a harness failure and
//! invalidates the run.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::{sync::watch, task::JoinSet, time::timeout};

/// What the tasks should currently do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Busy,
    Idle,
    /// Finish the current transaction and return.
    Stop,
}

/// A group of tasks, which are aborted when it is dropped.
#[derive(Debug, Default)]
pub struct TaskGroup {
    phase: PhaseSignal,
    tasks: JoinSet<Result<()>>,
}

impl TaskGroup {
    pub(crate) fn spawn<Work>(&mut self, work: impl FnOnce(PhaseSignal) -> Work)
    where
        Work: Future<Output = Result<()>> + Send + 'static,
    {
        self.tasks.spawn(work(self.phase.clone()));
    }

    /// Runs `other` while watching the tasks.
    ///
    /// # Errors
    ///
    /// Fails if `other` fails, or as soon as any task exits.
    pub async fn run_alongside<T>(&mut self, other: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            done = other => done,
            Some(ended) = self.tasks.join_next() => {
                ended?.context("a harness task failed")?;
                bail!("a harness task exited unexpectedly")
            }
        }
    }

    /// Signals the tasks to stop and waits for them to finish their current work.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.phase.set(Phase::Stop);
        while let Some(ended) = self.tasks.join_next().await {
            ended?.context("a harness task failed")?;
        }
        Ok(())
    }
}

/// Broadcasts the current `Phase` to the tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct PhaseSignal(watch::Sender<Phase>);

impl PhaseSignal {
    /// Waits while the phase is `Idle`. Returns false if the task should stop.
    pub(crate) async fn may_work(&self) -> bool {
        let mut phase = self.0.subscribe();
        let turn = phase.wait_for(|phase| *phase != Phase::Idle).await;
        turn.is_ok_and(|phase| *phase == Phase::Busy)
    }

    /// Sleeps for `time`. Returns false immediately if the task should stop.
    pub(crate) async fn sleep(&self, time: Duration) -> bool {
        let mut phase = self.0.subscribe();
        let stop = phase.wait_for(|phase| *phase == Phase::Stop);
        timeout(time, stop).await.is_err()
    }

    /// Sets the phase of all tasks. `Stop` is final and is never overwritten.
    pub(crate) fn set(&self, turn: Phase) {
        self.0.send_modify(|phase| {
            if *phase != Phase::Stop {
                *phase = turn;
            }
        });
    }
}
