//! Starts and stops this node's agents to match the cluster state.
//!
//! For a source assigned to this node, the change log is opened and an agent is started. The agent
//! is drained when the source is paused, removed, reassigned, or given a new connection. A failure
//! is stored as the source's diagnostic and retried. This module never changes the desired state,
//! and never takes over a source assigned to another node.
//!
//! # Invariants
//!
//! - Each source has at most one agent and at most one reconciliation in progress. The running
//!   agent is drained before its replacement starts. No source waits for another source's drain.
//! - No two agents run under the same epoch. A restarted agent gets a new epoch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError},
    time::Duration,
};

use pgcapture_actors::agent::{self, AgentSpec, Diagnostic, Durability, Lease};
use pgcapture_cluster::low_watermarks::LowWatermark;
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Command, CommandResponse, OnGap, Source, State},
    codes,
    slot::wal_guard::WalGuard,
};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

use super::{
    Sources,
    error::{diagnostic, propose_diagnostic},
    host::SourceHost,
    logs::STARTS_MAX,
    reconciler::{Hosting, reconcile_until},
    running::Running,
};

/// An agent that has not drained within this time is dropped. Its epoch fences it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Additional inputs of an agent: the lease (`None` on a single node) and the retained WAL limit.
type AgentInputs = (Option<watch::Receiver<bool>>, Option<WalGuard>);

/// State of the reconciler for this node's sources.
struct Hosted<'a> {
    sources: &'a Sources,
    lease: watch::Receiver<bool>,
    stop: &'a CancellationToken,
    starts: Semaphore,
}

impl Hosted<'_> {
    /// Returns whether a running agent no longer matches the cluster state.
    fn is_unwanted(&self, name: &str, state: &State) -> bool {
        let running = self.sources.running.borrow();
        let source = state.definition(name);
        let source = source.filter(|source| self.sources.owns(state, source));
        running.get(name).is_some_and(|running| {
            let guard = self.sources.guard_of(state, name);
            let durability = durability(state, name);
            let fits = |source: &&Source| {
                running.matches(source, durability, guard) && running.reader == state.reader(name)
            };
            source.filter(fits).is_none() || !self.sources.logs.is_at(name, state.log_backend(name))
        })
    }
}

impl Hosting for Hosted<'_> {
    fn due(&self, state: &State) -> Vec<String> {
        self.sources.prune_diagnostics(state);
        let running: Vec<String> = self.sources.running.borrow().keys().cloned().collect();
        // Use sets: this runs after every state change and every start, and a node may have
        // hundreds of sources.
        let (unwanted, running): (BTreeSet<_>, BTreeSet<_>) = running
            .into_iter()
            .partition(|name| self.is_unwanted(name, state));
        // A source without an agent still needs its change log open for readers.
        let has_all = |source: &Source| {
            let name = &source.name;
            let has_log = || {
                let logs = &self.sources.logs;
                logs.is_usable(name) && logs.is_at(name, state.log_backend(name))
            };
            running.contains(name) || (!has_agent(source) && has_log())
        };
        let is_missing = |source: &&Source| {
            let is_ours = self.sources.owns(state, source);
            is_ours && !unwanted.contains(&source.name) && !has_all(source)
        };
        let missing = state.definitions().filter(is_missing);
        let missing: Vec<String> = missing.map(|source| source.name.clone()).collect();
        unwanted.into_iter().chain(missing).collect()
    }

    async fn reconcile(&self, name: &str) -> bool {
        let sources = self.sources;
        let _turn = sources.starts.lock(name).await;
        let newest = || Arc::clone(&sources.consensus.state().borrow());
        if self.is_unwanted(name, &newest()) {
            sources.drain(vec![name.to_owned()]).await;
        }
        let permit = self.starts.acquire().await;
        let state = newest();
        let source = state.definition(name);
        let source = source.filter(|source| sources.owns(&state, source));
        let (Some(source), Ok(_permit), false) = (source, permit, self.stop.is_cancelled()) else {
            return true;
        };
        // A running agent keeps the change log that it was started with, even if that log has
        // failed.
        if sources.running.borrow().contains_key(name) {
            return true;
        }
        let has_log = sources.open_log(name).await;
        if has_log && !has_agent(source) {
            sources.diagnostics().remove(name);
        }
        if !has_agent(source) || !has_log {
            return has_log;
        }
        let lease = (!is_alone(&state)).then(|| self.lease.clone());
        let guard = sources.guard_of(&state, name);
        sources.start_agent(source, (lease, guard)).await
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

/// Chooses where changes count as durable.
///
/// If another node may take over, only the slot counts. On a single node, or with a change log that
/// all nodes can reach, the change log counts.
fn durability(state: &State, name: &str) -> Durability {
    if is_alone(state) || state.log_backend(name).topic().is_some() {
        Durability::Log
    } else {
        Durability::Slot
    }
}

impl Sources {
    /// Starts the reconciler on the current arbiter. After `stop`, it drains every agent and ends.
    ///
    /// In a cluster, agents write only while the node holds its `lease`.
    ///
    /// # Panics
    ///
    /// Panics outside an actix `System`.
    pub fn start(
        self: &Arc<Self>,
        lease: watch::Receiver<bool>,
        stop: CancellationToken,
    ) -> JoinHandle<()> {
        let sources = Arc::clone(self);
        actix::spawn(async move {
            let hosted = Hosted {
                sources: &sources,
                lease,
                stop: &stop,
                starts: Semaphore::new(STARTS_MAX),
            };
            let reconciled = reconcile_until(&hosted, sources.consensus.state(), &stop);
            tokio::join!(reconciled, sources.sweep_until(&stop));
            let all: Vec<String> = sources.running.borrow().keys().cloned().collect();
            sources.drain(all).await;
        })
    }

    async fn start_agent(&self, source: &Source, given: AgentInputs) -> bool {
        match self.try_start_agent(source, given).await {
            Ok(()) => {
                self.diagnostics().remove(&source.name);
                true
            }
            Err(diagnostic) => {
                self.set_diagnostic(&source.name, diagnostic);
                false
            }
        }
    }

    async fn try_start_agent(
        &self,
        source: &Source,
        (lease, guard): AgentInputs,
    ) -> Result<(), Diagnostic> {
        let missing = || {
            let closed = &codes::node::STORE_FAILED;
            diagnostic(closed, "the source's change log is not open".to_owned())
        };
        let log = self.logs.get(&source.name).ok_or_else(missing)?;
        let epoch = self.claim_epoch(source).await?;
        let low_watermark = LowWatermark::follow(
            Arc::clone(&self.low_watermarks),
            self.readers.clone(),
            source,
        );
        let durability = durability(&self.consensus.state().borrow(), &source.name);
        let reader = self.consensus.state().borrow().reader(&source.name);
        let mut limits = self.limits.clone();
        limits.reader = reader.unwrap_or(limits.reader);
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
        let host = SourceHost::new(consensus, self.shared.clone(), source, password);
        let host = Arc::new(host);
        let running = Running {
            handle: agent::start(spec, host, log),
            epoch,
            durability,
            _low_watermark: Arc::new(low_watermark),
            guard,
            reader,
            source: source.clone(),
        };
        let name = source.name.clone();
        self.running
            .send_modify(|all| drop(all.insert(name, running)));
        Ok(())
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

    /// Drains the named agents concurrently and removes them.
    pub(super) async fn drain(&self, names: Vec<String>) {
        let drains = names.iter().filter_map(|name| {
            let running = self.running.borrow().get(name).cloned()?;
            Some(async move {
                tracing::info!(source = name.as_str(), "draining the agent of a source");
                let drained = tokio::time::timeout(DRAIN_TIMEOUT, running.handle.drain()).await;
                if drained.is_err() {
                    tracing::warn!(
                        source = name.as_str(),
                        "the agent did not drain in time and is being aborted; no durable data is lost"
                    );
                }
            })
        });
        futures_util::future::join_all(drains).await;
        if !names.is_empty() {
            self.running
                .send_modify(|all| all.retain(|name, _| !names.contains(name)));
        }
    }
}
