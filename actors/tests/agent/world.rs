//! Test harness for the agent: one PostgreSQL server, one change log and one agent.

use std::{ops::RangeInclusive, path::Path, sync::Arc};

use pgcapture_actors::{
    agent::{
        self, AgentHandle, AgentHost, AgentLimits, AgentSpec, AgentState, AgentStatus, Durability,
        Lease,
    },
    log::{
        ChangeLog, LogError, Start,
        embedded::{Disk, EmbeddedLog, EmbeddedLogOptions, RealDisk},
        memory::MemoryLog,
    },
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::batch::{Batch, EntryKind},
    lsn::Lsn,
    slot::fence::ClusterId,
};
use pgcapture_harness::{Server, ServerSetup};
use pgcapture_proto::pgcapture::{Change, Gap, field};
use prost::Message;
use tempfile::TempDir;

use crate::support::{
    server::{Address as _, Sql as _},
    wait::watch_for,
};

pub(crate) struct Harness {
    pub(crate) server: Server,
    pub(crate) log: Arc<dyn ChangeLog>,
    directory: TempDir,
}

impl Harness {
    /// Starts a server with table `t`, publication `p` and slot `s`, and opens an empty embedded
    /// change log.
    pub(crate) async fn new() -> Self {
        Self::on(Arc::new(RealDisk)).await
    }

    /// Like `new`, with the change log on the given disk.
    pub(crate) async fn on(disk: Arc<dyn Disk>) -> Self {
        Self::of(Server::setup(), disk).await
    }

    /// Like `new`, with the given server setup.
    pub(crate) async fn with_server(setup: ServerSetup) -> Self {
        Self::of(setup, Arc::new(RealDisk)).await
    }

    async fn of(setup: ServerSetup, disk: Arc<dyn Disk>) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let log = open(directory.path(), disk).expect("a new log opens");
        let server = setup.start().await.expect("the agent starts");
        let harness = Self {
            server,
            log,
            directory,
        };
        harness
            .sql("CREATE TABLE t (id bigint PRIMARY KEY, v text)")
            .await;
        harness.sql("CREATE PUBLICATION p FOR TABLE t").await;
        harness
            .sql("SELECT pg_create_logical_replication_slot('s', 'pgoutput')")
            .await;
        harness
    }

    /// Like `new`, with an in-memory change log that the test can block.
    pub(crate) async fn in_memory() -> (Self, Arc<MemoryLog>) {
        let (mut harness, memory) = (Self::new().await, MemoryLog::new(Default::default()));
        harness.log = Arc::<MemoryLog>::clone(&memory);
        (harness, memory)
    }

    /// Reopens the change log on a working disk, as a restarted node would.
    pub(crate) async fn reopen(&mut self) {
        self.log = loop {
            match open(self.directory.path(), Arc::new(RealDisk)) {
                // The previous instance's thread has not exited yet.
                Err(LogError::InUse { .. }) => tokio::task::yield_now().await,
                opened => break opened.expect("the log's contents are intact"),
            }
        };
    }

    pub(crate) fn spec() -> AgentSpec {
        AgentSpec {
            source: "test".to_owned(),
            node: "n1".to_owned(),
            epoch: Epoch(1),
            slot: "s".to_owned(),
            publication: "p".to_owned(),
            is_binary: true,
            accepts_gap: false,
            cluster: ClusterId::default(),
            durability: Durability::Log,
            low_watermark: tokio::sync::watch::channel(None).1,
            lease: Lease::permanent(),
            wal_guard: None,
            limits: AgentLimits::default(),
        }
    }

    pub(crate) fn start(&self, spec: AgentSpec) -> AgentHandle {
        self.start_at(spec, Arc::new(self.server.config("postgres")))
    }

    pub(crate) fn start_at(&self, spec: AgentSpec, host: Arc<dyn AgentHost>) -> AgentHandle {
        agent::start(spec, host, Arc::clone(&self.log))
    }

    pub(crate) async fn sql(&self, sql: &str) -> Vec<Vec<Option<String>>> {
        self.server.connect("postgres").await.run(sql).await
    }

    /// Runs a statement and waits until its changes are in the change log.
    pub(crate) async fn write(&self, statement: &str) {
        self.sql(statement).await;
        self.caught_up().await;
    }

    /// Inserts rows in one transaction.
    pub(crate) async fn insert(&self, ids: RangeInclusive<i64>) {
        let (first, last) = ids.into_inner();
        let insert = format!("INSERT INTO t SELECT generate_series({first}, {last})");
        self.sql(&insert).await;
    }

    async fn lsn(&self, sql: &str) -> Lsn {
        let mut session = self.server.connect("postgres").await;
        session.value(sql).await.parse().expect("an LSN")
    }

    pub(crate) async fn wal_end(&self) -> Lsn {
        self.lsn("SELECT pg_current_wal_flush_lsn()").await
    }

    /// Returns the slot's confirmed flush LSN.
    pub(crate) async fn confirmed(&self) -> Lsn {
        let sql = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 's'";
        self.lsn(sql).await
    }

    /// Waits until all transactions committed so far are durable in the change log.
    pub(crate) async fn caught_up(&self) {
        self.sql("SELECT pg_logical_emit_message(true, 'mark', '')")
            .await;
        self.reached(self.wal_end().await).await;
    }

    /// Waits until the change log is durable up to `end`.
    pub(crate) async fn reached(&self, end: Lsn) {
        watch_for(self.log.tail(), |tail| tail.resume_lsn >= end).await;
    }

    /// Returns all entries of the change log.
    pub(crate) async fn entries(&self) -> Vec<(Checkpoint, EntryKind, Vec<u8>)> {
        let mut entries = Vec::new();
        let Some(last) = self.log.tail().borrow().last else {
            return entries;
        };
        let mut reader = self
            .log
            .open_reader(Start::Earliest)
            .await
            .expect("the log is readable");
        while entries
            .last()
            .is_none_or(|(checkpoint, ..)| *checkpoint < last)
        {
            let batch = reader.next().await.expect("the log is readable");
            for entry in &batch {
                let entry = entry.expect("well formed");
                let inner = entry.inner().expect("well formed").to_vec();
                entries.push((entry.checkpoint, entry.kind, inner));
            }
        }
        assert!(
            entries.is_sorted_by(|one, next| one.0 < next.0),
            "checkpoints grow"
        );
        entries
    }

    pub(crate) async fn changes(&self) -> Vec<Change> {
        self.decoded(EntryKind::Change).await
    }

    /// The ids of all inserted rows, in log order.
    pub(crate) async fn inserted_ids(&self) -> Vec<i64> {
        let changes = self.changes().await;
        changes.iter().filter(|it| it.op == 0).map(id).collect()
    }

    pub(crate) async fn gaps(&self) -> Vec<Gap> {
        self.decoded(EntryKind::Gap).await
    }

    async fn decoded<M: Message + Default>(&self, wanted: EntryKind) -> Vec<M> {
        let entries = self.entries().await.into_iter();
        let entries = entries.filter(|(_, kind, _)| *kind == wanted);
        let decoded = entries.map(|(.., bytes)| M::decode(&*bytes).expect("well formed"));
        decoded.collect()
    }

    /// Returns the next batch for a consumer whose committed position is `cursor`.
    pub(crate) async fn next_after(&self, cursor: Checkpoint) -> Batch {
        let reader = self.log.open_reader(Start::After(cursor)).await;
        let batch = reader.expect("nothing is missing").next().await;
        batch.expect("something follows")
    }

    /// Returns the kind of the first entry after `cursor`.
    pub(crate) async fn kind_after(&self, cursor: Checkpoint) -> EntryKind {
        let batch = self.next_after(cursor).await;
        let first = batch.iter().next().expect("an entry");
        first.expect("well formed").kind
    }
}

pub(crate) fn open(directory: &Path, disk: Arc<dyn Disk>) -> Result<Arc<EmbeddedLog>, LogError> {
    let options = EmbeddedLogOptions {
        segment_bytes: 1 << 20,
        disk,
        ..Default::default()
    };
    EmbeddedLog::open(directory, options)
}

fn id(change: &Change) -> i64 {
    let first = change.new.first().expect("a column");
    let Some(field::Value::Binary(bytes)) = &first.value else {
        panic!("a binary id")
    };
    i64::from_be_bytes(bytes.as_ref().try_into().expect("eight bytes"))
}

/// Waits until the agent reaches `state` and returns its status.
pub(crate) async fn wait_for(agent: &AgentHandle, state: AgentState) -> AgentStatus {
    watch_for(agent.status(), |status| status.state == state).await
}

/// Waits until the agent reaches `state` and returns the error code of its diagnostic.
pub(crate) async fn code_when(agent: &AgentHandle, state: AgentState) -> &'static str {
    wait_for(agent, state)
        .await
        .diagnostic
        .expect("a reason")
        .code
}

/// Waits until the agent reports a diagnostic with `code`, in any state, and returns its status.
pub(crate) async fn wait_for_code(agent: &AgentHandle, code: &str) -> AgentStatus {
    let is_reported =
        |status: &AgentStatus| status.diagnostic.as_ref().is_some_and(|it| it.code == code);
    watch_for(agent.status(), is_reported).await
}
