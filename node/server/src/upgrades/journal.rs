//! The options and step history of a switchover, held in memory only on the node that runs it.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::{cluster::OperatorMessage, lsn::PgTime};
use tokio::time::Instant;

/// The warnings are stored in the cluster state, and there can be one for each table or view.
const WARNINGS_MAX: usize = 50;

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
        add_warning(&mut locked(&self.warnings), warning);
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

fn add_warning(warnings: &mut Vec<OperatorMessage>, warning: OperatorMessage) {
    if warnings.contains(&warning) {
        return;
    }
    if warnings.len() < WARNINGS_MAX {
        warnings.push(warning);
        return;
    }
    let OperatorMessage { code, text, next } = warning;
    tracing::warn!(code, next, "{text}");
    if warnings.len() == WARNINGS_MAX {
        warnings.push(OperatorMessage {
            code,
            text: format!("there are more than {WARNINGS_MAX} warnings"),
            next: "read the others in the log of the node that ran the switchover".to_owned(),
        });
    }
}

/// Ignores lock poisoning: a panic under the lock leaves the value intact.
fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::codes::upgrade::NOT_REPLICATED;

    use super::*;

    #[test]
    fn warnings_beyond_the_limit_are_replaced_by_one_notice() {
        let mut warnings = Vec::new();
        for number in 0..400 {
            let text = (number / 2).to_string();
            add_warning(&mut warnings, OperatorMessage::new(&NOT_REPLICATED, &text));
        }
        let last: Vec<_> = warnings.iter().skip(49).map(|it| &it.text).collect();
        assert_eq!(last, ["49", "there are more than 50 warnings"]);
    }
}
