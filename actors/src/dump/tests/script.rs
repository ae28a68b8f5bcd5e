//! Test doubles: a scripted row reader and an in-memory cluster state.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{
        Command, CommandResponse, CutoverPoint, OnGap, Origin, Replica, ReplicaKind, Source, State,
        TableLayout,
    },
    dump::{Extent, Heap, ReplicaFacts, TableName},
    lsn::{Lsn, PgTime},
};
use tokio::sync::{Notify, watch};

use super::super::{
    DumpError, OpenedRows, RangeSpec, ReadTarget, ResolvedTable, ResolvedTables, RowBatch,
    RowReader, RowSource,
};
use crate::consensus::{Consensus, Leadership, ProposeError};

/// A fault to inject into the next range that is opened.
#[derive(Debug)]
pub(super) enum Fault {
    /// Opening fails.
    Open(DumpError),
    /// The read fails after the first row.
    Midway(DumpError),
    /// The reader panics while opening.
    PanicOpening,
    /// The reader panics after the first row.
    PanicMidway,
    /// Opening never completes.
    Hang,
    /// The range opens but never produces an event.
    Silence,
}

/// A scripted dump source with one table, `public.orders`, that has one row per page.
#[derive(Debug)]
pub(super) struct Script {
    pub(super) tables: Mutex<Vec<ResolvedTable>>,
    pub(super) problems: Mutex<Vec<DumpError>>,
    pub(super) faults: Mutex<VecDeque<Fault>>,
    /// Errors to return from table lookups, by dump source.
    pub(super) lookup_errors: Mutex<BTreeMap<String, DumpError>>,
    /// The health probe result for every dump source.
    pub(super) health: Mutex<Result<ReplicaFacts, DumpError>>,
    orders: Mutex<Vec<RangeSpec>>,
    /// Number of reads in progress.
    reading: Arc<AtomicUsize>,
    ended: Arc<Notify>,
}

pub(super) fn orders_name() -> TableName {
    TableName {
        schema: "public".to_owned(),
        table: "orders".to_owned(),
    }
}

pub(super) fn copy(error: &DumpError) -> DumpError {
    DumpError {
        error_code: error.error_code,
        message: error.message.clone(),
        retry_policy: error.retry_policy,
    }
}

pub(super) fn resolved_table(oid: u32, filenode: u32, pages_end: u32) -> ResolvedTable {
    ResolvedTable {
        heap: Heap {
            name: orders_name(),
            label: orders_name(),
            oid,
            filenode,
        },
        layout: TableLayout {
            filenode,
            pages_end,
            bytes: u64::from(pages_end) * 8_192,
            row_estimate: u64::from(pages_end),
            since_xid: 700,
            planned_at: Lsn(50),
        },
        needs_sweep: true,
        sharing: Default::default(),
    }
}

impl Script {
    pub(super) fn new(pages_end: u32) -> Self {
        Self {
            tables: Mutex::new(vec![resolved_table(1, 1, pages_end)]),
            problems: Mutex::default(),
            faults: Mutex::default(),
            lookup_errors: Mutex::default(),
            health: Mutex::new(Ok(ReplicaFacts::default())),
            orders: Mutex::default(),
            reading: Arc::default(),
            ended: Arc::default(),
        }
    }

    pub(super) fn add(&self, fault: Fault) {
        self.faults.lock().unwrap().push_back(fault);
    }

    pub(super) fn orders(&self) -> Vec<RangeSpec> {
        self.orders.lock().unwrap().clone()
    }

    /// Waits until no read is in progress.
    pub(super) async fn wait_until_idle(&self) {
        loop {
            let ended = self.ended.notified();
            if self.reading.load(Ordering::SeqCst) == 0 {
                return;
            }
            ended.await;
        }
    }
}

/// Counts a read as in progress until dropped.
#[derive(Debug)]
struct ReadGuard(Arc<AtomicUsize>, Arc<Notify>);

impl Drop for ReadGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
        self.1.notify_waiters();
    }
}

#[async_trait]
impl RowReader for Script {
    async fn resolve_tables(
        &self,
        target: &ReadTarget,
        names: &[String],
    ) -> Result<ResolvedTables, DumpError> {
        if let Some(error) = self.lookup_errors.lock().unwrap().get(&target.replica.name) {
            return Err(copy(error));
        }
        let is_requested = names.iter().any(|name| name == "public.orders");
        let tables = self.tables.lock().unwrap().clone();
        let problems = self.problems.lock().unwrap();
        Ok(ResolvedTables {
            tables: if is_requested { tables } else { Vec::new() },
            problems: problems.iter().map(copy).collect(),
        })
    }

    async fn open(&self, _: &ReadTarget, order: &RangeSpec) -> Result<OpenedRows, DumpError> {
        self.reading.fetch_add(1, Ordering::SeqCst);
        let reading = ReadGuard(Arc::clone(&self.reading), Arc::clone(&self.ended));
        self.orders.lock().unwrap().push(order.clone());
        let fault = self.faults.lock().unwrap().pop_front();
        match fault {
            Some(Fault::Open(error)) => return Err(error),
            Some(Fault::PanicOpening) => panic!("on purpose"),
            Some(Fault::Hang) => std::future::pending().await,
            _ => {}
        }
        let end = self
            .tables
            .lock()
            .unwrap()
            .first()
            .map_or(0, |table| table.layout.pages_end);
        let row_count = match order.extent {
            Extent::Pages(pages) => {
                pages.last.min(end.saturating_sub(1)) + 1 - pages.first.min(end)
            }
            Extent::Sweep { .. } => 0,
        };
        Ok(OpenedRows {
            at: order.at_least,
            rows: Box::new(ScriptedRows {
                left: row_count,
                fault,
                _reading: reading,
            }),
        })
    }

    async fn health(&self, _: &ReadTarget) -> Result<ReplicaFacts, DumpError> {
        self.health.lock().unwrap().as_ref().copied().map_err(copy)
    }
}

#[derive(Debug)]
struct ScriptedRows {
    left: u32,
    fault: Option<Fault>,
    _reading: ReadGuard,
}

#[async_trait]
impl RowSource for ScriptedRows {
    async fn next(&mut self) -> Result<Option<RowBatch>, DumpError> {
        if matches!(self.fault, Some(Fault::Silence)) {
            std::future::pending::<()>().await;
        }
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        match self.fault.take() {
            Some(Fault::Midway(error)) => return Err(error),
            Some(Fault::PanicMidway) => panic!("on purpose"),
            _ => {}
        }
        Ok(Some(RowBatch {
            bytes: Bytes::from_static(b"row"),
            rows: vec![(0, 3)],
        }))
    }
}

/// An in-memory cluster state.
#[derive(Debug)]
pub(super) struct MemoryConsensus {
    state: watch::Sender<Arc<State>>,
    /// If set, every proposal fails with this store error.
    pub(super) broken: Mutex<Option<String>>,
    proposals: AtomicUsize,
}

impl MemoryConsensus {
    pub(super) fn new(replicas: &[&str]) -> Self {
        let mut state = State::default();
        let source = Source {
            name: "shop".to_owned(),
            stream: "shop".to_owned(),
            url: "postgres://pgcapture@db/shop".to_owned(),
            password: None,
            slot: "shop_pgcapture".to_owned(),
            publication: "pgcapture_shop".to_owned(),
            tables: vec!["public.*".to_owned()],
            exclude: Vec::new(),
            paused: false,
            epoch: Epoch(0),
            created_at: PgTime(7),
            on_gap: OnGap::Halt,
            origin: Origin::Command,
            owns_publication: true,
        };
        state.apply(Command::AddSource(Box::new(source))).unwrap();
        for name in replicas {
            let replica = Box::new(replica(name));
            state.apply(Command::AddReplica(replica)).unwrap();
        }
        Self {
            state: watch::Sender::new(Arc::new(state)),
            broken: Mutex::default(),
            proposals: AtomicUsize::new(0),
        }
    }

    pub(super) fn proposal_count(&self) -> usize {
        self.proposals.load(Ordering::SeqCst)
    }

    pub(super) fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    /// Records a cutover of the source to its next incarnation.
    pub(super) fn switch_over(&self) {
        self.state.send_modify(|state| {
            let (from, to) = (Lsn(100), Lsn(10).in_incarnation(1));
            let source = Arc::make_mut(state).sources.get_mut("shop").unwrap();
            source.cutover_point = Some(CutoverPoint { from, to });
        });
    }

    pub(super) fn apply(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        let mut state = State::clone(&self.state.borrow());
        let response = state.apply(command)?;
        self.state.send_replace(Arc::new(state));
        Ok(response)
    }
}

pub(super) fn replica(name: &str) -> Replica {
    Replica {
        name: name.to_owned(),
        source: "shop".to_owned(),
        url: format!("postgres://pgcapture@{name}/shop"),
        password: None,
        kind: ReplicaKind::Standby,
        system_identifier: 7,
        ranges_max: 2,
        lag_max: std::time::Duration::from_secs(30),
        created_at: PgTime(1),
    }
}

#[async_trait]
impl Consensus for MemoryConsensus {
    async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        self.proposals.fetch_add(1, Ordering::SeqCst);
        // Yield like a real disk write, so that other tasks run meanwhile.
        tokio::task::yield_now().await;
        if let Some(reason) = self.broken.lock().unwrap().clone() {
            return Err(ProposeError::Store { reason });
        }
        self.apply(command)
    }

    fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        watch::channel(Leadership::single_node("n1")).1
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        Ok(())
    }
}
