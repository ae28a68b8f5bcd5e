//! A load that knows what it wrote.
//!
//! Several connections, the lanes, write rows of their own: inserts, updates and deletes in transactions
//! of various sizes. Each transaction leaves its id in a table, so that afterwards the server itself says
//! which of them it has: after a crash, a promotion or a restore there is no doubt about any.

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
    history::{History, OF_LANE, Outcome, Transaction},
    server::Server,
    wait::PATIENCE,
};

/// Its tables. They must be there before a source is added.
pub(crate) const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS world_rows \
     (id bigint PRIMARY KEY, txn bigint NOT NULL, filler text); \
     CREATE TABLE IF NOT EXISTS world_commits (id bigint PRIMARY KEY)";

/// Lanes are counted through the whole process, so that several writers may share a server.
static LANES: AtomicI64 = AtomicI64::new(1);

/// What a load is to be.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Connections that write at a time.
    pub lanes: usize,
    /// Pause of a lane after each transaction.
    pub pause: Duration,
}

impl Load {
    /// For a load that runs beside something slow, such as the start of a broker: the usual one would leave a
    /// backlog of millions of rows.
    pub const LIGHT: Self = Self {
        lanes: 2,
        pause: Duration::from_millis(80),
    };
}

impl Default for Load {
    /// Enough that every fault meets transactions under way, and little enough for a busy machine.
    fn default() -> Self {
        Self {
            lanes: 3,
            pause: Duration::from_millis(5),
        }
    }
}

/// A load that runs until it is stopped.
#[derive(Debug)]
pub struct Writer {
    memory: Arc<watch::Sender<Memory>>,
    stop: watch::Sender<bool>,
    lanes: JoinSet<Result<()>>,
}

/// What all lanes remember together.
#[derive(Debug, Default)]
struct Memory {
    transactions: Vec<Transaction>,
    confirmed: usize,
    /// Why a transaction or a connection failed last.
    trouble: String,
}

impl Writer {
    /// Makes the tables.
    ///
    /// # Errors
    ///
    /// What the server says.
    pub async fn make_tables(server: &Server) -> Result<()> {
        server.sql(SCHEMA).await?;
        Ok(())
    }

    /// Starts a load at an address: that of a [`Server`], or of a [`crate::Link`] when it must find the
    /// server wherever that goes.
    #[must_use]
    pub fn start(url: &str, load: Load) -> Self {
        let memory = Arc::new(watch::Sender::new(Memory::default()));
        let stop = watch::Sender::new(false);
        let mut lanes = JoinSet::new();
        for _ in 0..load.lanes {
            let number = LANES.fetch_add(1, Ordering::Relaxed);
            let lane = Lane::new(number, url, load.pause, Arc::clone(&memory));
            lanes.spawn(lane.write(stop.subscribe()));
        }
        Self {
            memory,
            stop,
            lanes,
        }
    }

    /// Waits until so many more transactions are confirmed.
    ///
    /// # Errors
    ///
    /// When they are not in time; shows why the last one failed.
    pub async fn commits(&self, count: usize) -> Result<()> {
        let mut memory = self.memory.subscribe();
        let wanted = memory.borrow_and_update().confirmed + count;
        let reached = memory.wait_for(|memory| memory.confirmed >= wanted);
        let is_reached = timeout(PATIENCE, reached).await.is_ok();
        let memory = self.memory.borrow();
        let (confirmed, trouble) = (memory.confirmed, &memory.trouble);
        ensure!(
            is_reached,
            "waited {PATIENCE:?} for {wanted} confirmed transactions, there are {confirmed}; \
             last trouble: {trouble}"
        );
        Ok(())
    }

    /// Ends the load, each lane after the transaction that it is at.
    ///
    /// # Errors
    ///
    /// When a lane found what cannot be.
    pub async fn stop(&mut self) -> Result<()> {
        self.stop.send_replace(true);
        while let Some(ended) = self.lanes.join_next().await {
            ended.context("a lane ended")??;
        }
        Ok(())
    }

    /// How many transactions ended so.
    #[must_use]
    pub fn count(&self, outcome: Outcome) -> usize {
        let memory = self.memory.borrow();
        let transactions = memory.transactions.iter();
        transactions.filter(|one| one.outcome == outcome).count()
    }

    /// Puts what was written beside what a server has of it, once the load is stopped.
    ///
    /// # Errors
    ///
    /// When the load still runs, the server does not answer, or has what it cannot have.
    pub async fn history(&self, server: &Server) -> Result<History> {
        ensure!(self.lanes.is_empty(), "the load still runs");
        let session = server.session("postgres").await?;
        let commits = numbers(session.sql("SELECT id, id FROM world_commits").await?)?;
        let rows = numbers(session.sql("SELECT id, txn FROM world_rows").await?)?;
        let transactions = self.memory.borrow().transactions.clone();
        let history = History::new(transactions, commits.into_keys());
        let rows = rows.into_iter();
        let rows = rows
            .filter(|(key, _)| history.has_lane(key / OF_LANE))
            .collect();
        let contradictions = history.contradictions();
        ensure!(contradictions.is_empty(), "{contradictions:?}");
        let is_whole = history.table() == rows;
        ensure!(
            is_whole,
            "the table differs from what its transactions wrote"
        );
        Ok(history)
    }
}

/// Rows of two numbers.
fn numbers(rows: crate::Rows) -> Result<HashMap<i64, i64>> {
    let pairs = rows.into_iter().map(|row| {
        let mut values = row.into_iter().flatten().map(|value| value.parse::<i64>());
        let (first, second) = (values.next(), values.next());
        let pair = first.zip(second).context("two numbers")?;
        Ok((pair.0?, pair.1?))
    });
    pairs.collect()
}
