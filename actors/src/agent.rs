//! The agent of one source: a decoder and a publisher, always started and stopped together.
//!
//! [`start`] supervises the pipeline. The pipeline opens the change log under the agent's epoch,
//! reads the log's tail and takes over the slot. It then starts replication at the tail and drops
//! changes that the log already has.
//!
//! After any failure, the whole pipeline is torn down and rebuilt from the tail of the change log.
//! Nothing is ever resent from memory.

mod pipeline;

mod take_over;

mod slot_position;

pub(crate) mod free_slot;

mod history;

mod follow_history;

mod reading;

mod confirmer;

mod slot_watch;

mod ddl_maintenance;
mod keyless_tables;
mod table_poller;
mod table_warnings;

mod partition_watch;

mod warnings;

mod lost;

mod skip;

mod gap;

mod parts;

pub(crate) mod error;

pub(crate) mod status;

pub(crate) mod spec;

pub(crate) mod host;

mod probes;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use actix::Arbiter;
use pgcapture_engine::{
    backoff::Backoff,
    codes,
    decode::decoder::DecodeError,
    slot::{fence::AgentName, undecodable::Undecodable},
};
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

pub use self::{
    error::AgentError,
    host::{AgentHost, CaptureSpec, HostError, SlotContext},
    probes::{Probes, ServerProbe},
    spec::{AgentLimits, AgentSpec, Durability, Lease},
    status::{AgentState, AgentStatus, Diagnostic, ReaderStatus, TableLeftOut, TableList},
};
use self::{
    partition_watch::PartitionWatch,
    parts::{GapDecision, PipelineParts},
};
use crate::{
    log::ChangeLog,
    postgres::RetryPolicy,
    supervise::{Task, TaskKind, spawn},
};

/// Back-off after the first pipeline failure. A restarting server is back within this time.
const RETRY_FIRST: Duration = Duration::from_millis(100);

/// Maximum back-off after transient errors. It is short because a promoted server that lacks the
/// slot needs a new one quickly.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Retry interval for errors that an operator must fix. It detects the fix soon without loading the
/// server.
const OPERATOR_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A pipeline run that lasts this long resets the back-off. A persistent error fails sooner than
/// this, whereas a server that restarts several times gets the shortest back-off each time.
const HEALTHY_AFTER: Duration = Duration::from_secs(2);

/// Handle to a running agent. It is cheap to clone, and the agent ends when the last clone is
/// dropped.
#[derive(Clone, Debug)]
pub struct AgentHandle {
    status: watch::Receiver<AgentStatus>,
    drain: CancellationToken,
    decision: Arc<GapDecision>,
    _task: Arc<Task<()>>,
}

impl AgentHandle {
    /// Subscribes to the agent's status.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<AgentStatus> {
        self.status.clone()
    }

    /// Shuts the agent down gracefully and waits until it has stopped. The agent publishes and
    /// confirms the decoded changes, then releases the slot. A second call waits for the same
    /// shutdown.
    pub async fn drain(&self) {
        self.drain.cancel();
        let mut status = self.status.clone();
        // The sender is dropped only after the agent has stopped, so an error also means that it
        // has stopped.
        drop(
            status
                .wait_for(|status| status.state == AgentState::Stopped)
                .await,
        );
    }

    /// Makes a waiting agent retry immediately, because the cause of its error may be fixed. An
    /// agent that is reading continues to read.
    pub fn retry_now(&self) {
        self.decision.made.notify_one();
    }

    /// Lets an agent that has halted at a gap resume after it. The next gap halts the agent again.
    ///
    /// Returns whether the agent was halted at a gap. The call is idempotent.
    #[must_use]
    pub fn accept_gap(&self) -> bool {
        let status = self.status.borrow();
        let code = status
            .diagnostic
            .as_ref()
            .map_or("", |diagnostic| diagnostic.code);
        let is_at_gap = status.state == AgentState::Halted && codes::source::GAP.contains(&code);
        if is_at_gap {
            self.decision.is_accepted.store(true, Ordering::SeqCst);
            self.decision.made.notify_one();
        }
        is_at_gap
    }
}

/// Starts the agent of a source, which runs until it is drained. Its actors run on the calling
/// thread's arbiter, and its tasks on the current runtime.
///
/// # Panics
///
/// Panics if called outside an actix `System`.
#[must_use]
pub fn start(spec: AgentSpec, host: Arc<dyn AgentHost>, log: Arc<dyn ChangeLog>) -> AgentHandle {
    let (status_tx, status) = watch::channel(AgentStatus::default());
    let drain = CancellationToken::new();
    let decision = Arc::new(GapDecision::default());
    let source = spec.source.clone();
    let name = AgentName::new(&spec.node, spec.epoch, spec.cluster);
    let parts = PipelineParts {
        spec: Arc::new(spec),
        host,
        name: Arc::new(name),
        log,
        arbiter: Arbiter::current(),
        status: Arc::new(status_tx),
        drain: drain.clone(),
        decision: Arc::clone(&decision),
        suspected: AtomicU64::new(0),
        tables: Mutex::default(),
        partitions: PartitionWatch::default(),
        undecodable: Mutex::default(),
    };
    let task = spawn(TaskKind::Agent, &source, run(Arc::new(parts)));
    AgentHandle {
        status,
        drain,
        decision,
        _task: Arc::new(task),
    }
}

/// Runs the pipeline and rebuilds it after each failure, until the agent is drained.
async fn run(parts: Arc<PipelineParts>) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    while !parts.drain.is_cancelled() {
        tokio::select! {
            () = parts.drain.cancelled() => break,
            () = parts.spec.lease.held() => {}
        }
        let started = tokio::time::Instant::now();
        let error = match pipeline::run(&parts).await {
            Err(error) if !parts.drain.is_cancelled() => {
                error.or_failed_log(&parts.log.health().borrow())
            }
            Ok(()) | Err(_) => break,
        };
        if let AgentError::Decode {
            source: DecodeError::OtherHistory { lsn },
            ..
        } = &error
        {
            parts.suspected.store(lsn.0, Ordering::SeqCst);
        }
        reset_backoff_if_healthy(&mut backoff, started.elapsed());
        let pause = handle_failure(&parts, &error, &mut backoff);
        tokio::select! {
            () = parts.drain.cancelled() => {}
            () = parts.decision.made.notified() => {}
            () = pause_for(pause) => {}
        }
    }
    reading::record_stopped(&parts).await;
    parts
        .status
        .send_modify(|status| status.state = AgentState::Stopped);
    info!(source = %parts.spec.source, "the agent has stopped");
}

/// Resets the back-off if the pipeline ran long enough to count as healthy.
fn reset_backoff_if_healthy(backoff: &mut Backoff, life: Duration) {
    if life > HEALTHY_AFTER {
        backoff.reset();
    }
}

/// Logs the error, updates the status and returns the delay before the next attempt. `None` means
/// waiting indefinitely for an operator.
fn handle_failure(
    parts: &PipelineParts,
    error: &AgentError,
    backoff: &mut Backoff,
) -> Option<Duration> {
    let source = parts.spec.source.as_str();
    let (code, mut diagnostic) = (error.code(), error.diagnostic());
    diagnostic.next = diagnostic.next.replace(codes::source::NAME, source);
    let text = diagnostic.text.clone();
    let (state, pause) = match record_failure(parts, error) {
        RetryPolicy::Retry | RetryPolicy::Rebuild => {
            let pause = backoff.next_delay(rand::random());
            warn!(
                source,
                code,
                error = text,
                ?pause,
                "pipeline failed; restarting it"
            );
            (AgentState::Retrying, Some(pause))
        }
        RetryPolicy::AskOperator => {
            log_operator_error(parts, &diagnostic, "the source cannot be captured");
            (AgentState::Retrying, Some(OPERATOR_RETRY_INTERVAL))
        }
        // The source accepts gaps, so the next start resumes after this one.
        RetryPolicy::Halt if parts.spec.accepts_gap && matches!(error, AgentError::Gap { .. }) => {
            let pause = backoff.next_delay(rand::random());
            error!(
                source,
                code,
                error = text,
                "changes were lost; resuming after the gap"
            );
            (AgentState::Retrying, Some(pause))
        }
        // Keep retrying, because the address may soon lead to the right server again.
        RetryPolicy::Halt if matches!(error, AgentError::WrongServer { .. }) => {
            log_operator_error(
                parts,
                &diagnostic,
                "this is not the expected server; the source is not being read",
            );
            (AgentState::Halted, Some(OPERATOR_RETRY_INTERVAL))
        }
        RetryPolicy::Halt => {
            // An operator's acceptance of an earlier gap does not apply to this error.
            parts.decision.is_accepted.store(false, Ordering::SeqCst);
            error!(
                source,
                code,
                error = text,
                next = diagnostic.next,
                "the source has halted"
            );
            (AgentState::Halted, None)
        }
    };
    let source_label = source.to_owned();
    metrics::counter!("pgcapture_slot_reconnects_total", "source" => source_label, "reason" => code)
        .increment(1);
    parts.status.send_modify(|status| {
        status.state = state;
        status.rebuild_count += 1;
        status.diagnostic = Some(diagnostic);
    });
    pause
}

/// Records whether the run ended at an undecodable transaction, and returns the retry policy.
fn record_failure(parts: &PipelineParts, error: &AgentError) -> RetryPolicy {
    let mut undecodable = parts.undecodable();
    *undecodable = undecodable.after_run(error.is_undecodable());
    match *undecodable {
        Undecodable::Suspected => RetryPolicy::Rebuild,
        Undecodable::Confirmed if parts.spec.accepts_gap => RetryPolicy::Rebuild,
        Undecodable::Confirmed | Undecodable::No => error.retry_policy(),
    }
}

/// Logs an error that needs an operator. Repeats of the same error are logged at debug level.
fn log_operator_error(parts: &PipelineParts, diagnostic: &Diagnostic, what: &str) {
    let Diagnostic { code, text, next } = diagnostic;
    let source = parts.spec.source.as_str();
    if parts.status.borrow().diagnostic.as_ref() == Some(diagnostic) {
        debug!(source, code, "still waiting for an operator");
    } else {
        error!(source, code, error = text, next, "{what}");
    }
}

async fn pause_for(pause: Option<Duration>) {
    match pause {
        Some(pause) => sleep(pause).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_resets_between_repeated_server_restarts() {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
        for _ in 0..10 {
            reset_backoff_if_healthy(&mut backoff, Duration::from_secs(3));
            assert_eq!(backoff.next_delay(1.0), RETRY_FIRST);
            // The server refuses connections while it restarts.
            for _ in 0..5 {
                reset_backoff_if_healthy(&mut backoff, Duration::from_millis(5));
                assert!(backoff.next_delay(1.0) <= RETRY_MAX);
            }
        }
    }
}
