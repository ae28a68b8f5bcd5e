//! In-process test cluster: two nodes with one change log each, a shared slot and a fake cluster
//! state, against a real PostgreSQL server.

use std::{
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use async_trait::async_trait;
use pgcapture_actors::{
    agent::{self, AgentHandle, AgentHost, AgentSpec, Durability, HostError, SlotContext},
    log::{ChangeLog, embedded::RealDisk},
    postgres::{Config, Connection, Replication, ReplicationOptions, ReplicationStream},
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{ForcedAdvance, Gap, SourceState},
    codes,
    lsn::Lsn,
    slot::{confirm::Origin, fence::ClusterId},
};
use tempfile::TempDir;
use tokio::sync::watch;

use super::world::{Harness, open};
use crate::support::{server::Address as _, wait::watch_for};

/// The test cluster's ID.
pub(crate) const CLUSTER_ID: ClusterId = ClusterId(0xC1);

/// The fake cluster state for one source.
#[derive(Debug)]
pub(crate) struct FakeClusterState {
    config: Config,
    attested: watch::Sender<(Epoch, Option<Origin>)>,
    behind: Mutex<SlotContext>,
    pub(crate) attest_count: AtomicUsize,
    pub(crate) low_watermark: watch::Sender<Option<Checkpoint>>,
    pub(crate) gaps: Mutex<Vec<Gap>>,
    /// The OID of the source's publication.
    pub(crate) publication: watch::Sender<Option<u32>>,
    /// Whether the cluster state supports storing the publication's OID.
    pub(crate) keeps_publication: AtomicBool,
    /// The number of upcoming attempts to store the publication's OID that will fail.
    pub(crate) keep_failures: AtomicUsize,
}

impl FakeClusterState {
    pub(crate) fn behind(&self) -> SlotContext {
        let behind = self
            .behind
            .lock()
            .expect("the lock is not poisoned")
            .clone();
        // Use the real cluster state's logic to find the open gap.
        let source = SourceState {
            gaps: self.declared(),
            forced_advance: behind.forced_advance.clone(),
            ..SourceState::default()
        };
        let open_gap = source.open_gap().cloned();
        SlotContext { open_gap, ..behind }
    }

    pub(crate) fn declared(&self) -> Vec<Gap> {
        self.gaps.lock().expect("the lock is not poisoned").clone()
    }

    /// Simulates a consumer that seeks backwards. Lowers the low watermark to `to`, and records the
    /// position that it had reached.
    pub(crate) fn seek(&self, to: Checkpoint) {
        let before = self.low_watermark.send_replace(Some(to));
        let mut behind = self.behind.lock().expect("the lock is not poisoned");
        behind.reached = behind.reached.max(before);
    }

    pub(crate) fn attested(&self) -> Option<Origin> {
        self.attested.borrow().1
    }
}

#[async_trait]
impl AgentHost for FakeClusterState {
    async fn connection(&self) -> Result<Config, HostError> {
        Ok(self.config.clone())
    }

    async fn record_gap(&self, gap: Gap) -> Result<(), HostError> {
        let mut gaps = self.gaps.lock().expect("the lock is not poisoned");
        let known = gaps.iter_mut().find(|known| known.from == gap.from);
        match known {
            Some(known) => known.to = gap.to.or(known.to),
            None => gaps.push(gap),
        }
        Ok(())
    }

    async fn attested(&self) -> Result<Option<Origin>, HostError> {
        Ok(Self::attested(self))
    }

    async fn attest(&self, epoch: Epoch, origin: Origin) -> Result<(), HostError> {
        if epoch < self.attested.borrow().0 {
            return Err(HostError {
                error_code: &codes::source::NOT_ATTESTED,
                text: format!("epoch {epoch} is over"),
            });
        }
        self.attested.send_replace((epoch, Some(origin)));
        self.attest_count.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn publication(&self) -> Result<Option<u32>, HostError> {
        Ok(*self.publication.borrow())
    }

    async fn save_publication(&self, _: Epoch, oid: u32) -> Result<bool, HostError> {
        let failures = &self.keep_failures;
        let fails = |left: usize| left.checked_sub(1);
        if failures
            .try_update(Ordering::SeqCst, Ordering::SeqCst, fails)
            .is_ok()
        {
            return Err(HostError {
                error_code: &codes::cluster::NO_QUORUM,
                text: "no quorum".to_owned(),
            });
        }
        let keeps_publication = self.keeps_publication.load(Ordering::SeqCst);
        if keeps_publication {
            self.publication.send_replace(Some(oid));
        }
        Ok(keeps_publication)
    }

    async fn slot_context(&self) -> Result<SlotContext, HostError> {
        Ok(Self::behind(self))
    }

    async fn force_advance(
        &self,
        _: Epoch,
        forced_advance: ForcedAdvance,
    ) -> Result<(), HostError> {
        let mut behind = self.behind.lock().expect("the lock is not poisoned");
        behind.forced_advance = Some(forced_advance);
        Ok(())
    }
}

/// Derefs to a [`Harness`], whose change log is that of the selected node.
pub(crate) struct Cluster {
    pub(crate) harness: Harness,
    pub(crate) state: Arc<FakeClusterState>,
    pub(crate) logs: [Arc<dyn ChangeLog>; 2],
    _directories: [TempDir; 2],
}

impl Deref for Cluster {
    type Target = Harness;

    fn deref(&self) -> &Harness {
        &self.harness
    }
}

impl Cluster {
    pub(crate) async fn new() -> Self {
        let harness = Harness::new().await;
        let cluster_state = FakeClusterState {
            config: harness.server.config("postgres"),
            attested: watch::Sender::default(),
            behind: Mutex::default(),
            attest_count: AtomicUsize::new(0),
            low_watermark: watch::Sender::new(None),
            gaps: Mutex::default(),
            publication: watch::Sender::new(None),
            keeps_publication: AtomicBool::new(true),
            keep_failures: AtomicUsize::new(0),
        };
        let directory = || tempfile::tempdir().expect("a temporary directory can be made");
        let directories = [directory(), directory()];
        let logs = directories.each_ref().map(|directory| {
            let log = open(directory.path(), Arc::new(RealDisk)).expect("a new log opens");
            log as Arc<dyn ChangeLog>
        });
        let mut cluster = Self {
            harness,
            state: Arc::new(cluster_state),
            logs,
            _directories: directories,
        };
        cluster.select_node(0);
        cluster
    }

    fn log(&self, node: usize) -> Arc<dyn ChangeLog> {
        Arc::clone(self.logs.get(node).expect("one of two nodes"))
    }

    /// Selects the node whose change log the harness inspects.
    pub(crate) fn select_node(&mut self, node: usize) {
        self.harness.log = self.log(node);
    }

    pub(crate) fn spec(&self, node: usize, epoch: u64) -> AgentSpec {
        AgentSpec {
            node: format!("n{node}"),
            epoch: Epoch(epoch),
            cluster: CLUSTER_ID,
            durability: Durability::Slot,
            low_watermark: self.state.low_watermark.subscribe(),
            ..Harness::spec()
        }
    }

    /// Captures row 1 on the first node, marks it as consumed, and drains the agent.
    pub(crate) async fn captured_one(&mut self) -> Checkpoint {
        let agent = self.start(0, 1);
        self.write("INSERT INTO t VALUES (1)").await;
        let cursor = self.consume_all();
        agent.drain().await;
        cursor
    }

    /// Starts a node's agent and selects its change log.
    pub(crate) fn start(&mut self, node: usize, epoch: u64) -> AgentHandle {
        self.start_with(node, self.spec(node, epoch))
    }

    pub(crate) fn start_with(&mut self, node: usize, spec: AgentSpec) -> AgentHandle {
        self.select_node(node);
        let host = Arc::<FakeClusterState>::clone(&self.state);
        agent::start(spec, host, self.log(node))
    }

    /// Marks everything in the change log as consumed by every consumer.
    pub(crate) fn consume_all(&self) -> Checkpoint {
        let last = self.log.tail().borrow().last.expect("an entry");
        self.state.low_watermark.send_replace(Some(last));
        last
    }

    /// Waits until the cluster state records that everything before some position after `lsn` has
    /// been consumed.
    pub(crate) async fn attested_beyond(&self, lsn: Lsn) {
        let is_beyond = |(_, origin): &(Epoch, Option<Origin>)| {
            origin.is_some_and(|origin| origin.resume_lsn > lsn)
        };
        watch_for(self.state.attested.subscribe(), is_beyond).await;
    }

    /// Simulates a hung client: streams the slot under `application_name` without reading.
    pub(crate) async fn hold_slot(&self, application_name: &str) -> ReplicationStream {
        let config = self.server.config("postgres");
        let config = config.with_application_name(application_name);
        let connection = Connection::connect(&config, Replication::Database).await;
        let connection = connection.expect("the server accepts connections");
        let options = ReplicationOptions::new("s", "p");
        let stream = connection.start_replication(&options).await;
        stream.expect("the slot is free")
    }

    /// Returns the `application_name` of the slot's reader.
    pub(crate) async fn holder(&self) -> Option<String> {
        let sql = "SELECT application_name FROM pg_replication_slots s \
                   JOIN pg_stat_activity a ON a.pid = s.active_pid WHERE slot_name = 's'";
        let rows = self.sql(sql).await;
        rows.into_iter().flatten().next().flatten()
    }
}
