//! The applier: carries the changes of a log into another PostgreSQL database, each exactly once.
//!
//! An [`Applier`] owns one task. It takes the database's lock, reads how far the database is, reads the log from
//! there, and commits whole transactions of the source together with the new position. Whatever fails,
//! everything is torn down and begun again from the position in the database; nothing is resent from memory.

mod options;

mod status;

mod error;

mod writer;

mod careful;

mod stale;

mod replay;

mod schema;

mod attempt;

use std::time::Duration;

use pgcapture_engine::backoff::Backoff;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

pub use pgcapture_engine::apply::{
    OnConflict,
    conflict::{Conflict, Found},
};

pub use self::{
    error::ApplyError,
    options::{ApplyOptions, Upstream},
    status::{ApplyState, ApplyStatus},
};
use crate::{
    postgres::Remedy,
    supervise::{Task, TaskEnd, TaskKind, spawn},
};

/// First pause after an attempt has failed: a server that restarts is back within this.
const RETRY_FIRST: Duration = Duration::from_millis(100);
/// Longest pause after passing troubles.
const RETRY_MAX: Duration = Duration::from_secs(5);

/// A running applier. It ends when it is dropped, without harm: what was not committed is not there.
#[derive(Debug)]
pub struct Applier {
    status: watch::Receiver<ApplyStatus>,
    stop: CancellationToken,
    task: Task<Result<(), ApplyError>>,
}

impl Applier {
    /// Starts to apply, on the current runtime.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    #[must_use]
    pub fn start(options: ApplyOptions) -> Self {
        let (status_tx, status) = watch::channel(ApplyStatus::default());
        let stop = CancellationToken::new();
        let name = options.id.clone();
        let task = run(options, status_tx, stop.clone());
        Self {
            status,
            stop,
            task: spawn(TaskKind::Applier, &name, task),
        }
    }

    /// Watches what the applier does.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<ApplyStatus> {
        self.status.clone()
    }

    /// Asks the applier to end. What it has begun to apply is rolled back and comes again at the next start.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits for the end. Cancellation-safe; not to be called again after it has returned.
    ///
    /// # Errors
    ///
    /// What halted the applier, or the end of its task by a panic.
    pub async fn join(&mut self) -> Result<Result<(), ApplyError>, TaskEnd> {
        self.task.join().await
    }
}

/// A type that changes on the source after the snapshot makes a copy fail too, but not the next one.
const RECOPY_ATTEMPTS_MAX: u32 = 3;

/// Tries until it is stopped or must not go on.
async fn run(
    options: ApplyOptions,
    status: watch::Sender<ApplyStatus>,
    stop: CancellationToken,
) -> Result<(), ApplyError> {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    let mut former = None;
    let mut refusal_count = 0;
    let id = options.id.as_str();
    loop {
        let attempt = attempt::run(&options, &status, &mut backoff, &mut former);
        let ended = tokio::select! {
            () = stop.cancelled() => Ok(()),
            Err(error) = attempt => Err(error),
        };
        let Err(error) = ended else {
            status.send_modify(|status| status.state = ApplyState::Stopped);
            info!(log = id, "the applier has stopped");
            return Ok(());
        };
        let trouble = error.trouble();
        let (code, text, next) = (trouble.code, trouble.text.clone(), trouble.next.clone());
        let is_known = status.borrow().trouble.as_ref() == Some(&trouble);
        refusal_count = match error.is_recopy_refused() {
            true if backoff.failure_count() > 0 => refusal_count + 1,
            is_refused => u32::from(is_refused),
        };
        let halts = error.remedy() == Remedy::Halt || refusal_count >= RECOPY_ATTEMPTS_MAX;
        status.send_modify(|status| {
            status.trouble = Some(trouble);
            status.state = match halts {
                true => ApplyState::Halted,
                false => ApplyState::Retrying,
            };
        });
        if halts {
            error!(log = id, code, error = text, next, "the applier has halted");
            return Err(error);
        }
        if !is_known {
            warn!(
                log = id,
                code,
                error = text,
                next,
                "the applier begins again"
            );
        }
        let pause = match error.remedy() {
            Remedy::AskOperator | Remedy::Halt => RETRY_MAX,
            Remedy::Retry | Remedy::Rebuild => backoff.next_delay(rand::random()),
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}
