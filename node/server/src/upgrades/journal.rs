//! The options and step history of a switchover, held in memory only on the node that runs it.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::{cluster::OperatorMessage, lsn::PgTime};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
pub struct SwitchoverOptions {
    /// The switchover is aborted once writes have been blocked for this long.
    pub downtime_max: Duration,
    /// Compare the rows of both databases first.
    pub verifies: bool,
    /// Treat schema differences as warnings.
    pub accepts_differences: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The steps started so far. A finished step has its duration.
    pub steps: Vec<(&'static str, Option<Duration>)>,
    /// The error that currently prevents the switchover from ending.
    pub diagnostic: Option<OperatorMessage>,
}

#[derive(Debug)]
pub(super) struct Journal {
    pub(super) began_at: PgTime,
    options: Mutex<Option<SwitchoverOptions>>,
    progress: Mutex<Progress>,
    warnings: Mutex<Vec<OperatorMessage>>,
}

impl Journal {
    pub(super) fn new(began_at: PgTime, options: Option<SwitchoverOptions>) -> Self {
        Self {
            began_at,
            options: Mutex::new(options),
            progress: Mutex::default(),
            warnings: Mutex::default(),
        }
    }

    /// Returns the options once, and only on the node that received the request, so that a
    /// switchover never restarts unexpectedly.
    pub(super) fn take_options(&self) -> Option<SwitchoverOptions> {
        locked(&self.options).take()
    }

    pub(super) fn progress(&self) -> Progress {
        locked(&self.progress).clone()
    }

    /// Records a warning to report when the switchover ends. Duplicates are ignored.
    pub(super) fn warn(&self, warning: OperatorMessage) {
        let mut warnings = locked(&self.warnings);
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    pub(super) fn warnings(&self) -> Vec<OperatorMessage> {
        locked(&self.warnings).clone()
    }

    /// Returns the name of the latest step.
    pub(super) fn current(&self) -> &'static str {
        let progress = locked(&self.progress);
        progress.steps.last().map_or("", |(name, _)| *name)
    }

    /// Returns whether the value changed.
    pub(super) fn set_diagnostic(&self, diagnostic: Option<OperatorMessage>) -> bool {
        let mut progress = locked(&self.progress);
        std::mem::replace(&mut progress.diagnostic, diagnostic) != progress.diagnostic
    }

    /// Runs and times a step. A retried step is listed once.
    pub(super) async fn step<T, E>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if self.current() != name {
            locked(&self.progress).steps.push((name, None));
        }
        let started = Instant::now();
        let done = work.await?;
        if let Some((_, took)) = locked(&self.progress).steps.last_mut() {
            *took = Some(started.elapsed());
        }
        Ok(done)
    }
}

/// Ignores lock poisoning: a panic under the lock leaves the value intact.
fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}
