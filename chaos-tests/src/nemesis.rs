//! Injects and heals faults of a node and its source.
//!
//! The caller checks the health of all processes before and after. A fault that has no target is
//! *skipped* and not counted.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use pgcapture_harness::{Node, Server, Stop};
use rand::{RngExt as _, rngs::StdRng};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep, timeout};

/// Time limit for a fast shutdown of PostgreSQL. pgcapture guarantees a delay of at most 2 seconds.
/// The rest allows for the server's own checkpoint on a busy machine.
const FAST_SHUTDOWN_LIMIT: Duration = Duration::from_secs(8);

/// Timeout for a graceful shutdown. The node's own limit is 15 seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// How long after its start a node is killed again.
const STARTING_MS: Range<u64> = 0..400;

/// How long a node is frozen.
const FROZEN_MS: Range<u64> = 500..8_000;

/// The outcome of a fault injection.
#[derive(Debug, Default)]
pub(crate) struct Injection {
    /// The fault had no target.
    pub(crate) is_skipped: bool,
    /// Observed violations, each as a property and a description.
    pub(crate) violations: Vec<(&'static str, String)>,
}

impl Injection {
    /// The outcome of an injected fault that violated `property` if `diagnostic` is set.
    pub(crate) fn with_violation(property: &'static str, diagnostic: Option<String>) -> Self {
        Self {
            is_skipped: false,
            violations: Vec::from_iter(diagnostic.map(|what| (property, what))),
        }
    }
}

/// Faults of a node and its source. The names of the faults that kill the node start with
/// `kill-node`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL to the running node.
    KillNode,
    /// SIGKILL to the running node, and again during its startup.
    KillNodeStarting,
    /// SIGTERM to the node, then a start.
    RestartNode,
    /// SIGSTOP to the node, then SIGCONT after a delay.
    FreezeNode,
    /// SIGKILL to the walsender, which makes PostgreSQL restart all backends.
    KillWalsender,
    /// SIGKILL to the postmaster, then a start.
    KillPostmaster,
    /// Immediate shutdown, then a start.
    CrashPostgres,
    /// Fast shutdown, then a start.
    RestartPostgres,
}

impl Fault {
    /// Injects the fault and heals it. On return, all processes are running again.
    pub(crate) async fn inject(
        self,
        server: &mut Server,
        node: &mut Node,
        rng: &mut StdRng,
    ) -> Result<Injection> {
        let (kind, lasts_ms) = match self {
            Self::KillNode => (Kind::Kill, 0),
            Self::KillNodeStarting => (Kind::KillStarting, rng.random_range(STARTING_MS)),
            Self::RestartNode => (Kind::Restart, 0),
            Self::FreezeNode => (Kind::Freeze, rng.random_range(FROZEN_MS)),
            Self::KillWalsender => return kill_walsender(server).await,
            Self::KillPostmaster => return restart(server, Stop::Kill).await,
            Self::CrashPostgres => return restart(server, Stop::Immediate).await,
            Self::RestartPostgres => return restart(server, Stop::Fast).await,
        };
        let property = match kind {
            Kind::Restart => "node/unclean_end",
            Kind::Kill | Kind::KillStarting | Kind::Freeze => "node/died",
        };
        let diagnostic = kind.inject(node, lasts_ms).await?;
        Ok(Injection::with_violation(property, diagnostic))
    }
}

/// Kills one walsender; the postmaster then restarts all of its backends.
async fn kill_walsender(server: &Server) -> Result<Injection> {
    let first = "SELECT min(pid) FROM pg_stat_replication";
    let walsender = server.value(first).await?.parse().ok();
    if let Some(walsender) = walsender {
        let walsender = Pid::from_raw(walsender).context("invalid process id")?;
        kill_process(walsender, Signal::KILL).context("kill a walsender")?;
    }
    Ok(Injection {
        is_skipped: walsender.is_none(),
        violations: Vec::new(),
    })
}

/// Restarts the server. A fast shutdown waits for walsenders, so it is a violation if one takes too
/// long.
async fn restart(server: &mut Server, stop: Stop) -> Result<Injection> {
    let started = Instant::now();
    server.stop(stop).await?;
    let took = started.elapsed();
    server.start_again().await?;
    let is_held_up = stop == Stop::Fast && took > FAST_SHUTDOWN_LIMIT;
    let diagnostic = is_held_up.then(|| format!("a fast shutdown took {took:?}"));
    Ok(Injection::with_violation(
        "source/shutdown_held_up",
        diagnostic,
    ))
}

/// A fault that applies to any node process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub(crate) enum Kind {
    /// SIGKILL, then a start after a delay.
    Kill,
    /// SIGKILL, and another SIGKILL during startup.
    KillStarting,
    /// SIGTERM, then a start.
    Restart,
    /// SIGSTOP, then SIGCONT after a delay.
    Freeze,
}

impl Kind {
    /// Injects the fault and lets the node run again, without waiting for readiness. `duration_ms` is
    /// how long the node is down, frozen or starting. Returns the observed violation, if any.
    pub(crate) async fn inject(self, node: &mut Node, lasts_ms: u64) -> Result<Option<String>> {
        let lasts = Duration::from_millis(lasts_ms);
        let mut diagnostic = None;
        match self {
            Self::Kill => {
                node.kill().await?;
                sleep(lasts).await;
            }
            Self::KillStarting => {
                node.kill().await?;
                node.launch()?;
                sleep(lasts).await;
                let ended = node.status()?;
                if ended.is_none() {
                    node.kill().await?;
                }
                diagnostic =
                    ended.map(|status| format!("the process exited with {status} during startup"));
            }
            Self::Restart => diagnostic = stop_gracefully(node).await,
            Self::Freeze => {
                node.signal(Signal::STOP)?;
                sleep(lasts).await;
                node.signal(Signal::CONT)?;
                return Ok(None);
            }
        }
        node.launch()?;
        Ok(diagnostic)
    }
}

/// Stops a node gracefully and kills it if it does not exit. Returns a description if the shutdown
/// was not clean.
pub(crate) async fn stop_gracefully(node: &mut Node) -> Option<String> {
    failure_of(STOP_TIMEOUT, "the node to exit after SIGTERM", node.stop()).await
}

/// Awaits an operation that the product must complete. Returns a description if it fails or times
/// out.
pub(crate) async fn failure_of<T>(
    within: Duration,
    what: &str,
    done: impl Future<Output = Result<T>>,
) -> Option<String> {
    match timeout(within, done).await {
        Ok(done) => done.err().map(|error| format!("{error:#}")),
        Err(_) => Some(format!("timed out after {within:?} waiting for {what}")),
    }
}

/// Restarts a node that exited unexpectedly, so that the run can continue. Returns a description of
/// the exit.
pub(crate) fn restart_if_exited(node: &mut Node) -> Result<Option<String>> {
    let Some(status) = node.status()? else {
        return Ok(None);
    };
    node.launch()?;
    Ok(Some(format!(
        "the process exited unexpectedly with {status}"
    )))
}
