//! A write workload that records its transactions.
//!
//! Several connections, called lanes, each insert, update and delete their own rows in transactions
//! of various sizes. Each transaction also inserts its id into a table. After a crash, a promotion
//! or a restore, that table shows exactly which transactions the server has.

mod lane;
mod numbers;
mod plan;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use tokio::{sync::watch, task::JoinSet, time::timeout};

use self::lane::Lane;
pub use self::numbers::Numbers;
use crate::{
    history::{History, IDS_PER_LANE, Outcome, Transaction},
    server::Server,
    wait::TIMEOUT,
};

/// The writer's tables. They must exist before a source is added.
pub(crate) const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS world_rows \
     (id bigint PRIMARY KEY, txn bigint NOT NULL, filler text); \
     CREATE TABLE IF NOT EXISTS world_commits (id bigint PRIMARY KEY)";

/// Lane numbers are unique within the process, so that several writers can share a server.
static LANES: AtomicI64 = AtomicI64::new(1);

/// The intensity of a workload.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of concurrent connections.
    pub lanes: usize,
    /// How long a lane sleeps after each transaction.
    pub pause: Duration,
    /// Whether each large transaction makes the next one less likely. Otherwise a test that a busy
    /// machine delays builds up a backlog, which delays it further.
    pub tapers_off: bool,
}

impl Load {
    /// For a workload that runs during a slow operation, such as a broker start. The default
    /// workload would build up a backlog of millions of rows.
    pub const LIGHT: Self = Self {
        lanes: 2,
        pause: Duration::from_millis(80),
        tapers_off: true,
    };
}

impl Default for Load {
    /// Heavy enough that every fault hits transactions in progress, and light enough for a busy
    /// machine.
    fn default() -> Self {
        Self {
            lanes: 3,
            pause: Duration::from_millis(5),
            tapers_off: false,
        }
    }
}

/// A workload that runs until it is stopped.
#[derive(Debug)]
pub struct Writer {
    record: Arc<watch::Sender<WriteRecord>>,
    stop: watch::Sender<bool>,
    lanes: JoinSet<Result<()>>,
}

/// The record of transactions that all lanes share.
#[derive(Debug, Default)]
struct WriteRecord {
    transactions: Vec<Transaction>,
    confirmed: usize,
    /// The most recent transaction or connection error.
    last_error: String,
}

impl Writer {
    /// Creates the writer's tables.
    pub async fn create_tables(server: &Server) -> Result<()> {
        server.sql(SCHEMA).await?;
        Ok(())
    }

    /// Starts a workload against `url`. Use the URL of a [`Server`], or of a [`crate::Link`] if the
    /// workload must follow a change of server.
    #[must_use]
    pub fn start(url: &str, load: Load) -> Self {
        let record = Arc::new(watch::Sender::new(WriteRecord::default()));
        let stop = watch::Sender::new(false);
        let mut lanes = JoinSet::new();
        for _ in 0..load.lanes {
            let number = LANES.fetch_add(1, Ordering::Relaxed);
            let lane = Lane::new(number, url, load, Arc::clone(&record));
            lanes.spawn(lane.write(stop.subscribe()));
        }
        Self {
            record,
            stop,
            lanes,
        }
    }

    /// Waits until `count` more transactions are confirmed.
    ///
    /// # Errors
    ///
    /// Fails on a timeout, with the most recent error.
    pub async fn commits(&self, count: usize) -> Result<()> {
        let mut memory = self.record.subscribe();
        let wanted = memory.borrow_and_update().confirmed + count;
        let reached = memory.wait_for(|memory| memory.confirmed >= wanted);
        let is_reached = timeout(TIMEOUT, reached).await.is_ok();
        let memory = self.record.borrow();
        let (confirmed, diagnostic) = (memory.confirmed, &memory.last_error);
        ensure!(
            is_reached,
            "timed out after {TIMEOUT:?} waiting for {wanted} confirmed transactions, got {confirmed}; last \
             error: {diagnostic}"
        );
        Ok(())
    }

    /// Stops the workload. Each lane finishes its current transaction.
    ///
    /// # Errors
    ///
    /// Fails if a lane observed an impossible result, such as a wrong row count.
    pub async fn stop(&mut self) -> Result<()> {
        self.stop.send_replace(true);
        while let Some(ended) = self.lanes.join_next().await {
            ended.context("a lane's task failed")??;
        }
        Ok(())
    }

    /// Returns the number of transactions with this outcome.
    #[must_use]
    pub fn count(&self, outcome: Outcome) -> usize {
        let memory = self.record.borrow();
        let transactions = memory.transactions.iter();
        transactions.filter(|one| one.outcome == outcome).count()
    }

    /// Builds the history from the recorded transactions and the contents of `server`.
    ///
    /// # Errors
    ///
    /// Fails if the workload is still running, or if the server's contents contradict the recorded
    /// transactions.
    pub async fn history(&self, server: &Server) -> Result<History> {
        ensure!(self.lanes.is_empty(), "the workload is still running");
        let session = server.session("postgres").await?;
        let commits = numbers(session.sql("SELECT id, id FROM world_commits").await?)?;
        let rows = numbers(session.sql("SELECT id, txn FROM world_rows").await?)?;
        let transactions = self.record.borrow().transactions.clone();
        let history = History::new(transactions, commits.into_keys());
        let rows = rows.into_iter();
        let rows = rows
            .filter(|(key, _)| history.has_lane(key / IDS_PER_LANE))
            .collect();
        let contradictions = history.contradictions();
        ensure!(contradictions.is_empty(), "{contradictions:?}");
        let is_whole = history.table() == rows;
        ensure!(
            is_whole,
            "the table's contents do not match the recorded transactions"
        );
        Ok(history)
    }
}

/// Parses rows of two integers into a map.
fn numbers(rows: crate::Rows) -> Result<HashMap<i64, i64>> {
    let pairs = rows.into_iter().map(|row| {
        let mut values = row.into_iter().flatten().map(|value| value.parse::<i64>());
        let (first, second) = (values.next(), values.next());
        let pair = first.zip(second).context("expected two integers")?;
        Ok((pair.0?, pair.1?))
    });
    pairs.collect()
}
