//! What only the node of a switchover knows of it: how it was asked for, and its steps.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::{cluster::Remark, lsn::PgTime};
use tokio::time::Instant;

/// How a switchover is done.
#[derive(Clone, Copy, Debug)]
pub struct SwitchoverOptions {
    /// It is given up when writes were refused for so long.
    pub downtime_max: Duration,
    /// The rows of both databases are compared first.
    pub verifies: bool,
    /// Differences between the schemas are warnings.
    pub accepts_differences: bool,
}

/// How far a switchover is.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Its steps so far, each with its time once it is done.
    pub steps: Vec<(&'static str, Option<Duration>)>,
    /// What keeps it from its end.
    pub trouble: Option<Remark>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Journal {
    pub(super) began_at: PgTime,
    options: Mutex<Option<SwitchoverOptions>>,
    progress: Mutex<Progress>,
    warnings: Mutex<Vec<Remark>>,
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

    /// Returns them once, and only where it was asked for: no switchover begins again when nobody expects it.
    pub(super) fn take_options(&self) -> Option<SwitchoverOptions> {
        locked(&self.options).take()
    }

    pub(super) fn progress(&self) -> Progress {
        locked(&self.progress).clone()
    }

    /// Notes a warning for the end of the switchover, unless it is noted already.
    pub(super) fn warn(&self, warning: Remark) {
        let mut warnings = locked(&self.warnings);
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    pub(super) fn warnings(&self) -> Vec<Remark> {
        locked(&self.warnings).clone()
    }

    /// Returns the name of the newest step.
    pub(super) fn current(&self) -> &'static str {
        let progress = locked(&self.progress);
        progress.steps.last().map_or("", |(name, _)| *name)
    }

    /// Tells whether that is news.
    pub(super) fn set_trouble(&self, trouble: Option<Remark>) -> bool {
        let mut progress = locked(&self.progress);
        std::mem::replace(&mut progress.trouble, trouble) != progress.trouble
    }

    /// Takes a step; one that is tried again stands once.
    pub(super) async fn step<T, E>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if self.current() != name {
            locked(&self.progress).steps.push((name, None));
        }
        let began = Instant::now();
        let done = work.await?;
        if let Some((_, took)) = locked(&self.progress).steps.last_mut() {
            *took = Some(began.elapsed());
        }
        Ok(done)
    }
}

/// A panic under the lock leaves the value as it was: go on.
fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}
