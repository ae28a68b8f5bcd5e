//! Faults of a node and of its source: how each is brought about and healed.
//!
//! The caller looks after the health of everything before and after; a fault that found nothing to break is *skipped*,
//! never counted.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use pgcapture_world::{Node, Server, Stop};
use rand::{Rng as _, rngs::StdRng};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep, timeout};

/// Longest that we may hold up a fast shutdown. The promise is 2 seconds; the rest is for the
/// server's own checkpoint on a busy machine.
const SHUTDOWN_WITHIN: Duration = Duration::from_secs(8);

/// How long a polite end may take; a node gives itself 15 seconds.
const END_WITHIN: Duration = Duration::from_secs(30);

/// How far into its start a node is killed again.
const STARTING_MS: Range<u64> = 0..400;

/// How long a node is frozen.
const FROZEN_MS: Range<u64> = 500..8_000;

/// What became of a fault.
#[derive(Debug, Default)]
pub(crate) struct Strike {
    /// There was nothing to break.
    pub(crate) is_skipped: bool,
    /// What was seen that must not happen: the property, and what.
    pub(crate) troubles: Vec<(&'static str, String)>,
}

impl Strike {
    /// It took place, and may have shown a property broken.
    pub(crate) fn showing(property: &'static str, trouble: Option<String>) -> Self {
        Self {
            is_skipped: false,
            troubles: Vec::from_iter(trouble.map(|what| (property, what))),
        }
    }
}

/// What can be broken of a node and its source; the names of the node's deaths begin with `kill-node`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Fault {
    /// SIGKILL to the node while it works.
    KillNode,
    /// SIGKILL to the node while it works, and again while it starts.
    KillNodeStarting,
    /// SIGTERM to the node, then a start.
    RestartNode,
    /// SIGSTOP to the node for a while.
    FreezeNode,
    /// SIGKILL to the walsender: PostgreSQL restarts all of its backends.
    KillWalsender,
    /// SIGKILL to the postmaster, then a start.
    KillPostmaster,
    /// Immediate shutdown, then a start.
    CrashPostgres,
    /// Fast shutdown, then a start.
    RestartPostgres,
}

impl Fault {
    /// Brings it about and heals it: when this returns, every process runs again.
    pub(crate) async fn strike(
        self,
        server: &mut Server,
        node: &mut Node,
        rng: &mut StdRng,
    ) -> Result<Strike> {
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
        let trouble = kind.strike(node, lasts_ms).await?;
        Ok(Strike::showing(property, trouble))
    }
}

/// Kills one walsender; the postmaster then restarts all of its backends.
async fn kill_walsender(server: &Server) -> Result<Strike> {
    let first = "SELECT min(pid) FROM pg_stat_replication";
    let walsender = server.value(first).await?.parse().ok();
    if let Some(walsender) = walsender {
        let walsender = Pid::from_raw(walsender).context("a process id")?;
        kill_process(walsender, Signal::KILL).context("kill a walsender")?;
    }
    Ok(Strike {
        is_skipped: walsender.is_none(),
        troubles: Vec::new(),
    })
}

/// Stops the server and starts it again; a fast shutdown waits for walsenders.
async fn restart(server: &mut Server, stop: Stop) -> Result<Strike> {
    let began = Instant::now();
    server.stop(stop).await?;
    let took = began.elapsed();
    server.start_again().await?;
    let is_held_up = stop == Stop::Fast && took > SHUTDOWN_WITHIN;
    let trouble = is_held_up.then(|| format!("a fast shutdown took {took:?}"));
    Ok(Strike::showing("source/shutdown_held_up", trouble))
}

/// A fault of any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, ValueEnum)]
pub(crate) enum Kind {
    /// SIGKILL, a while later a start.
    Kill,
    /// The same, and SIGKILL again while it starts.
    KillStarting,
    /// SIGTERM, then a start.
    Restart,
    /// SIGSTOP, a while later SIGCONT.
    Freeze,
}

impl Kind {
    /// Does it, and lets the node run again; it need not be ready yet. `lasts_ms` is how long it is away, frozen
    /// or starting. Returns what was seen that must not happen.
    pub(crate) async fn strike(self, node: &mut Node, lasts_ms: u64) -> Result<Option<String>> {
        let lasts = Duration::from_millis(lasts_ms);
        let mut trouble = None;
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
                trouble = ended.map(|status| format!("it ended with {status} while starting"));
            }
            Self::Restart => trouble = end_politely(node).await,
            Self::Freeze => {
                node.signal(Signal::STOP)?;
                sleep(lasts).await;
                node.signal(Signal::CONT)?;
                return Ok(None);
            }
        }
        node.launch()?;
        Ok(trouble)
    }
}

/// Asks a node to end, kills it when it does not, and returns what was wrong with how it ended.
pub(crate) async fn end_politely(node: &mut Node) -> Option<String> {
    trouble_of(END_WITHIN, "an end after SIGTERM", node.stop()).await
}

/// Waits for what the product must do; says why it has not done it in time.
pub(crate) async fn trouble_of<T>(
    within: Duration,
    what: &str,
    done: impl Future<Output = Result<T>>,
) -> Option<String> {
    match timeout(within, done).await {
        Ok(done) => done.err().map(|error| format!("{error:#}")),
        Err(_) => Some(format!("waited {within:?} for {what}")),
    }
}

/// Starts a node again that has ended by itself, so that the run can go on; says how it ended.
pub(crate) fn revive(node: &mut Node) -> Result<Option<String>> {
    let Some(status) = node.status()? else {
        return Ok(None);
    };
    node.launch()?;
    Ok(Some(format!("it ended with {status} by itself")))
}
