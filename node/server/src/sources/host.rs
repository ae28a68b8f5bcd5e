//! The node's implementation of `AgentHost`, which gives an agent its PostgreSQL connection
//! settings and access to the cluster state.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use async_trait::async_trait;
use pgcapture_actors::{
    agent::{AgentHost, CaptureSpec, HostError, Probes, SlotContext},
    consensus::Consensus,
    postgres,
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{
        Command, ForcedAdvance, Gap, PROTOCOL_JOB_SPECS, PROTOCOL_MISSING_RANGES,
        PROTOCOL_PUBLICATION_OID, PROTOCOL_SERVER_HISTORY, Reading, Replica, ReplicaKind,
        SecretRef, Source,
    },
    slot::{
        confirm::Origin,
        history::{DeliveryBound, History},
    },
    tables::{coverage::TableSpec, watch::Baseline},
};

use super::{login::connection, secrets::Secrets};

/// Queue capacity. The queue is drained every second. On overflow, the oldest entry is dropped.
const AGENT_EVENTS_MAX: usize = 1_000;

/// Queue of actions that agents took automatically, each with its source, until the event history
/// collects them. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct AgentEvents {
    queue: Arc<Mutex<VecDeque<(String, String)>>>,
}

impl AgentEvents {
    pub(super) fn push(&self, source: &str, text: String) {
        let mut reported = self.lock();
        if reported.len() >= AGENT_EVENTS_MAX {
            reported.pop_front();
        }
        reported.push_back((source.to_owned(), text));
    }

    /// Drains the queue, oldest first.
    pub(super) fn take(&self) -> Vec<(String, String)> {
        self.lock().drain(..).collect()
    }

    /// Ignores lock poisoning: the queue is still readable after a panic.
    fn lock(&self) -> std::sync::MutexGuard<'_, VecDeque<(String, String)>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// State shared by all agents of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Shared {
    /// Server probes shared between agents.
    pub(super) probes: Probes,
    /// Actions that agents took automatically.
    pub(super) events: AgentEvents,
    replica_secrets: Secrets,
}

impl Shared {
    pub(super) fn new(replica_secrets: Secrets) -> Self {
        Self {
            probes: Probes::default(),
            events: AgentEvents::default(),
            replica_secrets,
        }
    }
}

/// The host of one source's agent.
#[derive(Debug)]
pub(super) struct SourceHost {
    consensus: Arc<dyn Consensus>,
    node: String,
    name: String,
    stream: String,
    url: String,
    password: Option<SecretRef>,
    owns_publication: bool,
    shared: Shared,
}

impl SourceHost {
    /// Creates the host. `password` is the resolved location of the source's password.
    pub(super) fn new(
        consensus: Arc<dyn Consensus>,
        shared: Shared,
        node: &str,
        source: &Source,
        password: Option<SecretRef>,
    ) -> Self {
        Self {
            consensus,
            shared,
            node: node.to_owned(),
            name: source.name.clone(),
            stream: source.stream.clone(),
            url: source.url.clone(),
            password,
            owns_publication: source.owns_publication,
        }
    }

    async fn commit(&self, what: &str, command: Command) -> Result<(), HostError> {
        match self.consensus.propose(command).await {
            Ok(_) => Ok(()),
            Err(error) => Err(HostError {
                error_code: error.error_code(),
                text: format!("cannot record {what}: {}", error.text()),
            }),
        }
    }
}

#[async_trait]
impl AgentHost for SourceHost {
    async fn connection(&self) -> Result<postgres::Config, HostError> {
        connection(&self.url, None, self.password.as_ref())
    }

    fn standbys(&self) -> Vec<(String, Result<postgres::Config, HostError>)> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let is_ours = |it: &&Replica| it.source == self.name && it.kind == ReplicaKind::Standby;
        let way = |it: &Replica| {
            let secrets = &self.shared.replica_secrets;
            let config = secrets.connection(&it.name, &it.url, it.password.as_ref());
            (it.name.clone(), config)
        };
        state.replicas.values().filter(is_ours).map(way).collect()
    }

    fn probes(&self) -> Probes {
        self.shared.probes.clone()
    }

    fn capture_spec(&self) -> Option<CaptureSpec> {
        let state = self.consensus.state();
        let state = state.borrow();
        let source = state.sources.get(&self.name)?;
        let mut followers = state.followers.values();
        Some(CaptureSpec {
            has_replicas: followers.any(|it| it.source == self.name),
            is_ddl_required: state.is_ddl_required(&self.name),
            selection: TableSpec::new(&source.tables, &source.exclude),
            owns_publication: source.owns_publication,
            stream: source.stream.clone(),
        })
    }

    fn report_tables(&self, text: String) {
        self.shared.events.push(&self.name, text);
    }

    fn baseline(&self) -> Option<Baseline> {
        self.consensus
            .state()
            .borrow()
            .publication_baseline(&self.name)
    }

    async fn save_baseline(&self, baseline: &Baseline) -> Result<(), HostError> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let Some(change) = state.baseline_change(&self.name, baseline) else {
            return Ok(());
        };
        self.commit("the publication's baseline", Command::ChangeSpec(change))
            .await?;
        if self.baseline().is_some_and(|stored| stored != *baseline) {
            tracing::warn!(
                source = self.name,
                "the cluster state has no room for the source's list of tables, so a change of the publication's \
                 tables is not reported if it is made while the source is not running"
            );
        }
        Ok(())
    }

    fn owns_publication(&self) -> bool {
        self.owns_publication
    }

    async fn record_gap(&self, gap: Gap) -> Result<(), HostError> {
        let name = self.name.clone();
        self.commit("a gap", Command::DeclareGap { name, gap })
            .await
    }

    /// A local read is sufficient: this node's state contains the assignment of the agent's epoch,
    /// and therefore every earlier entry.
    async fn attested(&self) -> Result<Option<Origin>, HostError> {
        let state = self.consensus.state();
        let attested = state
            .borrow()
            .sources
            .get(&self.name)
            .and_then(|it| it.attested);
        Ok(attested)
    }

    async fn attest(&self, epoch: Epoch, origin: Origin) -> Result<(), HostError> {
        let attest = Command::Attest {
            name: self.name.clone(),
            epoch,
            origin,
        };
        self.commit("the consumed position", attest).await
    }

    async fn slot_context(&self) -> Result<SlotContext, HostError> {
        let state = self.consensus.state();
        let state = state.borrow();
        Ok(SlotContext {
            reached: state.reached.get(&self.stream).copied(),
            forced_advance: state
                .sources
                .get(&self.name)
                .and_then(|it| it.forced_advance.clone()),
            open_gap: state.open_gap(&self.name).cloned(),
            captured_to: state.captured_to(&self.name),
            cutover_point: state
                .sources
                .get(&self.name)
                .and_then(|it| it.cutover_point),
            // A single node has no peer from which to fetch missing ranges.
            stores_missing_ranges: state.protocol() >= PROTOCOL_MISSING_RANGES
                && state.nodes.len() > 1,
        })
    }

    fn supports_slot_replacement(&self) -> bool {
        self.consensus.state().borrow().protocol() >= PROTOCOL_JOB_SPECS
    }

    async fn publication(&self) -> Result<Option<u32>, HostError> {
        let state = self.consensus.state();
        let oid = state
            .borrow()
            .sources
            .get(&self.name)
            .and_then(|it| it.publication_oid);
        Ok(oid)
    }

    async fn save_publication(&self, epoch: Epoch, oid: u32) -> Result<bool, HostError> {
        // Nodes of the previous version could not decode this command.
        if self.consensus.state().borrow().protocol() < PROTOCOL_PUBLICATION_OID {
            return Ok(false);
        }
        let name = self.name.clone();
        let command = Command::KeepPublication { name, epoch, oid };
        self.commit("the publication", command).await.map(|()| true)
    }

    async fn history(&self) -> Result<Option<History>, HostError> {
        Ok(self.consensus.state().borrow().history(&self.name).cloned())
    }

    async fn save_history(&self, epoch: Epoch, history: &History) -> Result<bool, HostError> {
        if self.consensus.state().borrow().protocol() < PROTOCOL_SERVER_HISTORY {
            return Ok(false);
        }
        let command = Command::KeepHistory {
            name: self.name.clone(),
            epoch,
            history: Box::new(history.clone()),
        };
        let what = "the server's history";
        self.commit(what, command).await.map(|()| true)
    }

    fn delivery_bound(&self, has_log: bool) -> DeliveryBound {
        let node = has_log.then_some(self.node.as_str());
        self.consensus
            .state()
            .borrow()
            .delivery_bound(&self.name, node)
    }

    async fn record_reading(&self, reading: Reading) -> Result<(), HostError> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let Some(change) = state.reading_change(&self.name, &self.node, reading) else {
            return Ok(());
        };
        let command = Command::ChangeSpec(change);
        self.commit("which node reads the slot", command).await
    }

    async fn record_missing_range(
        &self,
        epoch: Epoch,
        until: Checkpoint,
        reason: Option<String>,
    ) -> Result<bool, HostError> {
        if self.consensus.state().borrow().protocol() < PROTOCOL_MISSING_RANGES {
            return Ok(false);
        }
        let command = Command::RecordMissingRange {
            name: self.name.clone(),
            epoch,
            until,
            reason,
        };
        let what = "the missing range in this node's change log";
        self.commit(what, command).await.map(|()| true)
    }

    async fn force_advance(
        &self,
        epoch: Epoch,
        forced_advance: ForcedAdvance,
    ) -> Result<(), HostError> {
        let command = Command::ForceAdvance {
            name: self.name.clone(),
            epoch,
            forced_advance,
        };
        self.commit("the forced slot advance", command).await
    }
}
