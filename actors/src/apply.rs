//! The applier: applies a change log to another PostgreSQL database, each change exactly once.
//!
//! An [`Applier`] owns one task. The task takes the database's apply lock, reads the position
//! stored in the database, and reads the change log from there. It commits whole source
//! transactions together with the new position.
//!
//! After any failure, the task tears everything down and restarts from the stored position. Nothing
//! is resent from memory.

mod options;

mod status;

mod error;

mod stand_ins;

mod writer;

mod row_by_row;

mod stale;

mod promotions;

mod statement;

mod savepoint;

mod renames;

mod bindings;

mod local_objects;

mod own_objects;

mod replay;

mod go_extension;

mod schema;

mod truncate;

mod attempt;

mod lock_watch;

use std::time::Duration;

use pgcapture_engine::{
    backoff::Backoff,
    codes::{
        apply::{BLOCKED, EVICTED},
        source::CONNECTION_LOST,
    },
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

pub use pgcapture_engine::apply::{
    OnConflict,
    conflict::{Conflict, ConflictKind},
};

pub use self::{
    error::ApplyError,
    options::{ApplyOptions, Upstream},
    status::{ApplyState, ApplyStatus},
};
use crate::{
    postgres::RetryPolicy,
    supervise::{Task, TaskEnd, TaskKind, spawn},
};

/// Back-off after the first failed attempt. A restarting server is back within this time.
const RETRY_FIRST: Duration = Duration::from_millis(100);
/// Maximum back-off after transient errors.
const RETRY_MAX: Duration = Duration::from_secs(5);

/// A running applier. Dropping it stops it safely, because uncommitted work is rolled back.
#[derive(Debug)]
pub struct Applier {
    status: watch::Receiver<ApplyStatus>,
    stop: CancellationToken,
    task: Task<Result<(), ApplyError>>,
}

impl Applier {
    /// Starts the applier on the current runtime.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn start(options: ApplyOptions) -> Self {
        let (status_tx, status) = watch::channel(ApplyStatus::default());
        let stop = CancellationToken::new();
        let name = options.id.clone();
        let stopped = stop.clone();
        let task = async move {
            tokio::select! {
                ended = run(&options, &status_tx, stopped) => ended,
                never = lock_watch::watch_locks(&options, &status_tx) => match never {},
            }
        };
        Self {
            status,
            stop,
            task: spawn(TaskKind::Applier, &name, task),
        }
    }

    /// Subscribes to the applier's status.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<ApplyStatus> {
        self.status.clone()
    }

    /// Asks the applier to stop. Uncommitted changes are rolled back and are applied again at the
    /// next start.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits for the applier to end. This is cancellation-safe, but must not be called again after
    /// it has returned.
    ///
    /// # Errors
    ///
    /// The inner error is the one that halted the applier. The outer error means that its task
    /// panicked.
    pub async fn join(&mut self) -> Result<Result<(), ApplyError>, TaskEnd> {
        self.task.join().await
    }
}

/// Maximum consecutive attempts to recopy a stale table that rejects the copied rows. A type change
/// on the source after the snapshot also causes that error, but only for one attempt.
const RECOPY_ATTEMPTS_MAX: u32 = 3;

/// Retries attempts until the applier is stopped or must halt.
async fn run(
    options: &ApplyOptions,
    status: &watch::Sender<ApplyStatus>,
    stop: CancellationToken,
) -> Result<(), ApplyError> {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    let mut former = None;
    let mut rejection_count = 0;
    let id = options.id.as_str();
    loop {
        let attempt = attempt::run(options, status, &mut backoff, &mut former);
        let ended = tokio::select! {
            () = stop.cancelled() => Ok(()),
            () = options.converter.evicted() => Err(ApplyError::Evicted),
            Err(error) = attempt => Err(error),
        };
        let Err(error) = ended else {
            status.send_modify(|status| status.state = ApplyState::Stopped);
            info!(log = id, "the applier has stopped");
            return Ok(());
        };
        let diagnostic = error.diagnostic();
        let (code, text, next) = (
            diagnostic.code,
            diagnostic.text.clone(),
            diagnostic.next.clone(),
        );
        let is_known = status.borrow().diagnostic.as_ref() == Some(&diagnostic);
        rejection_count = match error.is_recopy_rejected() {
            true if backoff.failure_count() > 0 => rejection_count + 1,
            is_refused => u32::from(is_refused),
        };
        let halts =
            error.retry_policy() == RetryPolicy::Halt || rejection_count >= RECOPY_ATTEMPTS_MAX;
        status.send_modify(|status| {
            // Keep the "blocked" diagnostic: a blocked server reads nothing, so a large row ends the connection.
            let is_blocked = status
                .diagnostic
                .as_ref()
                .is_some_and(|it| it.code == BLOCKED.code);
            if !(is_blocked && [EVICTED.code, CONNECTION_LOST.code].contains(&code)) {
                status.diagnostic = Some(diagnostic);
            }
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
                "the applier failed; retrying"
            );
        }
        let pause = match error.retry_policy() {
            RetryPolicy::AskOperator | RetryPolicy::Halt => RETRY_MAX,
            RetryPolicy::Retry | RetryPolicy::Rebuild => backoff.next_delay(rand::random()),
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}
