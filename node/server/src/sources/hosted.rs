//! The job that runs a source's agent.
//!
//! For a source assigned to this node, the change log is opened and an agent is started. The agent
//! is drained when the source is paused, removed, reassigned, or given new settings. A failure is
//! stored as the source's diagnostic and retried. This module never changes the desired state, and
//! never takes over a source assigned to another node.
//!
//! # Invariants
//!
//! - No two agents run under the same epoch. A restarted agent gets a new epoch.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use pgcapture_actors::agent::{self, AgentSpec, Diagnostic, Durability, Lease};
use pgcapture_cluster::low_watermarks::LowWatermark;
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{
        Command, CommandResponse, OnGap, Source, State,
        jobs::{Job, Policy},
    },
    codes,
};
use tokio::{sync::watch, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use super::{
    Sources,
    error::{diagnostic, propose_diagnostic},
    host::SourceHost,
    idle_wal::IdleSource,
    running::Running,
};
use crate::jobs::{JobKind, JobTable, Runner, Started};

/// An agent that has not drained within this time is dropped. Its epoch fences it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The agents of this node's sources.
struct Agents<'a> {
    sources: &'a Sources,
    lease: &'a watch::Receiver<bool>,
}

impl JobKind for Agents<'_> {
    type Running = Running;

    /// An agent watches the lease itself, and stops writing without a restart.
    const POLICY: Policy = Policy {
        needs_lease: false,
        finishes_at_shutdown: false,
    };

    fn table(&self) -> &JobTable<Running> {
        &self.sources.running
    }

    fn jobs<'a>(&self, state: &'a State) -> impl Iterator<Item = Job<'a>> {
        let logs = &self.sources.logs;
        let has_log = move |name| logs.is_usable(name) && logs.is_at(name, state.log_backend(name));
        state.sources.iter().map(move |(name, source)| Job {
            name,
            source: name,
            // A source without an agent still needs its change log open for readers.
            is_paused: !has_agent(source) && has_log(name.as_str()),
        })
    }

    /// A running agent keeps the change log that it was started with, even if that log has failed.
    fn is_current(&self, name: &str, running: &Running, state: &State) -> bool {
        let guard = self.sources.guard_of(state, name);
        let matches = |source| running.matches(source, durability(state, name), guard);
        state.definition(name).is_some_and(matches)
            && running.options == state.source_options(name)
            && self.sources.logs.is_at(name, state.log_backend(name))
    }

    async fn start(&self, name: &str, state: &State) -> Started<Running> {
        let sources = self.sources;
        if !sources.open_log(name).await {
            return Started::Failed;
        }
        let started = match state.definition(name).filter(|source| has_agent(source)) {
            Some(source) => match sources.start_agent(source, state, self.lease).await {
                Ok(running) => Started::Running(running),
                Err(diagnostic) => {
                    sources.set_diagnostic(name, diagnostic);
                    return Started::Failed;
                }
            },
            None => Started::Done,
        };
        sources.diagnostics().remove(name);
        started
    }

    async fn drain(&self, name: &str) {
        self.sources.drain_agent(name).await;
    }

    fn prune(&self, state: &State) {
        self.sources.prune_diagnostics(state);
    }
}

/// A paused source has no agent, nor does a source whose change log another process writes.
const fn has_agent(source: &Source) -> bool {
    source.has_database() && !source.paused
}

/// Returns whether this is a single node, which has no failover and needs no quorum.
fn is_alone(state: &State) -> bool {
    state.nodes.len() <= 1
}

/// Chooses whether the slot or the change log is the durable copy of unacknowledged changes.
///
/// If another node may take over, it must decode the changes from the slot again. On a single node, or with a change
/// log that all nodes can reach, the change log is sufficient.
fn durability(state: &State, name: &str) -> Durability {
    if is_alone(state) || state.log_backend(name).topic().is_some() {
        Durability::Log
    } else {
        Durability::Slot
    }
}

impl Sources {
    /// Runs the agents on the current arbiter. At shutdown, the task drains every agent and ends.
    ///
    /// In a cluster, agents write only while the node holds its lease.
    ///
    /// # Panics
    ///
    /// Panics outside an actix `System`.
    pub(crate) fn start(self: &Arc<Self>, runner: Runner) -> JoinHandle<()> {
        let sources = Arc::clone(self);
        actix::spawn(async move {
            let agents = Agents {
                sources: &sources,
                lease: &runner.lease,
            };
            tokio::join!(
                runner.run(&agents),
                sources.sweep_until(&runner.stop),
                sources.measure_idle_until(&runner.stop),
            );
        })
    }

    /// Measures the retained WAL of this node's idle sources at every probe interval.
    async fn measure_idle_until(&self, stop: &CancellationToken) {
        let round = async || {
            tokio::time::sleep(self.limits.probe_interval).await;
            let idle = self.idle_sources();
            self.idle_wal.measure(&idle, &self.shared.probes).await;
        };
        while stop.run_until_cancelled(Box::pin(round())).await.is_some() {}
    }

    fn idle_sources(&self) -> Vec<IdleSource> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let is_idle = |it: &&Source| it.has_database() && self.owns(&state, it) && self.is_idle(it);
        let idle = state.definitions().filter(is_idle);
        let idle = idle.map(|source| IdleSource {
            name: source.name.clone(),
            slot: source.slot.clone(),
            config: self.connection_of(source),
            guard: self.guard_of(&state, &source.name),
            is_paused: source.paused,
        });
        idle.collect()
    }

    async fn start_agent(
        &self,
        source: &Source,
        state: &State,
        lease: &watch::Receiver<bool>,
    ) -> Result<Running, Diagnostic> {
        let missing = || {
            let closed = &codes::node::STORE_FAILED;
            diagnostic(closed, "the source's change log is not open".to_owned())
        };
        let log = self.logs.get(&source.name).ok_or_else(missing)?;
        let options = state.source_options(&source.name);
        let limits = self.agent_limits(&options)?;
        let epoch = self.claim_epoch(source).await?;
        let low_watermark = LowWatermark::follow(
            Arc::clone(&self.low_watermarks),
            self.readers.clone(),
            source,
        );
        let durability = durability(state, &source.name);
        let guard = self.guard_of(state, &source.name);
        let lease = (!is_alone(state)).then(|| lease.clone());
        let spec = AgentSpec {
            source: source.name.clone(),
            node: self.node.clone(),
            epoch,
            slot: source.slot.clone(),
            publication: source.publication.clone(),
            is_binary: true,
            accepts_gap: source.on_gap == OnGap::Continue,
            cluster: self.cluster,
            durability,
            low_watermark: low_watermark.current.clone(),
            lease: lease.map_or_else(Lease::permanent, Lease::watched),
            wal_guard: guard,
            limits,
        };
        tracing::info!(
            source = source.name,
            slot = source.slot,
            epoch = epoch.0,
            "starting the agent of a source"
        );
        let consensus = Arc::clone(&self.consensus);
        let password = self.secrets.locate(&source.name, source.password.as_ref());
        let host = SourceHost::new(consensus, self.shared.clone(), &self.node, source, password);
        let host = Arc::new(host);
        Ok(Running {
            handle: agent::start(spec, host, log),
            epoch,
            durability,
            _low_watermark: Arc::new(low_watermark),
            guard,
            options,
            source: source.clone(),
        })
    }

    /// Returns the epoch for a new agent: the epoch of the current assignment, or a new one if an
    /// agent has already used that epoch.
    pub(super) async fn claim_epoch(&self, source: &Source) -> Result<Epoch, Diagnostic> {
        let used = self.used().get(&source.name).copied();
        let epoch = if used.is_none_or(|used| used < source.epoch) {
            source.epoch
        } else {
            let assign = Command::Assign {
                name: source.name.clone(),
                node: self.node.clone(),
                after: source.epoch,
            };
            match self.consensus.propose(assign).await {
                Ok(CommandResponse::Assigned(epoch)) => epoch,
                Ok(
                    CommandResponse::Done
                    | CommandResponse::Unchanged
                    | CommandResponse::DumpCreated(_),
                ) => {
                    let text = "unexpected response to a source assignment".to_owned();
                    return Err(diagnostic(&codes::node::STORE_FAILED, text));
                }
                Err(error) => return Err(propose_diagnostic(&error)),
            }
        };
        self.used().insert(source.name.clone(), epoch);
        Ok(epoch)
    }

    /// Ignores lock poisoning: a panic leaves the map unchanged.
    fn used(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Epoch>> {
        self.used_epochs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Drains the source's agent, if it has one.
    pub(super) async fn drain_agent(&self, name: &str) {
        let Some(running) = self.running.borrow().get(name).cloned() else {
            return;
        };
        tracing::info!(source = name, "draining the agent of a source");
        let drained = tokio::time::timeout(DRAIN_TIMEOUT, running.handle.drain()).await;
        if drained.is_err() {
            tracing::warn!(
                source = name,
                "the agent did not drain in time and is being aborted; no durable data is lost"
            );
        }
    }
}
