//! The rate-limited benchmark writer. Each row carries its insertion time.

use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::try_join_all;
use pgcapture_actors::postgres::{Config, Connection, Replication, Secret};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    child::{self, Child},
    database::Database,
    workload::SCHEMA,
};

/// The `kind` of this child process's task.
pub(super) const KIND: &str = "write";

/// Sessions that write round-robin. At 3 ms per commit, 16 sessions reach 5,000 commits per second.
const SESSIONS: u32 = 16;

/// Time for all sessions to connect before the first transaction is due.
const LEAD: Duration = Duration::from_millis(500);

/// Starts a process that writes `count` single-row transactions over several sessions. It responds
/// with the seconds from the first commit to the last.
pub(super) async fn start(database: &Database, rate: u32, count: u64) -> anyhow::Result<Child> {
    let order = WriterSpec {
        url: database.url.clone(),
        password: database.password.as_ref().map(|it| it.expose().to_owned()),
        rate,
        count,
    };
    Child::start(KIND, serde_json::to_value(order)?).await
}

/// Parameters of the writer process.
#[derive(Serialize, Deserialize)]
pub(super) struct WriterSpec {
    /// The connection URL without the password.
    url: String,
    password: Option<String>,
    /// Transactions per second.
    rate: u32,
    /// Total number of transactions.
    count: u64,
}

/// A schedule of equally sized, evenly spaced transactions.
#[derive(Debug)]
pub(super) struct Pace {
    /// When the first transaction is due.
    pub(super) began: Instant,
    /// Transactions per second.
    pub(super) rate: u32,
    /// Rows per transaction.
    pub(super) rows: u64,
    /// Key of the first row.
    pub(super) first: u64,
}

impl Pace {
    /// Waits until transaction `number` is due and commits it.
    pub(super) async fn write(
        &self,
        connection: &mut Connection,
        number: u64,
    ) -> anyhow::Result<()> {
        let interval = Duration::from_secs(1) / self.rate.max(1);
        tokio::time::sleep_until(self.began + interval.mul_f64(number as f64)).await;
        let (id, rest) = (
            self.first + number * self.rows,
            "1, 7, clock_timestamp(), repeat('x', 80), 'v'",
        );
        let rows = match self.rows {
            1 => format!("VALUES ({id}, {rest})"),
            rows => format!(
                "SELECT i, {rest} FROM generate_series({id}, {}) i",
                id + rows - 1
            ),
        };
        connection
            .batch_execute(&format!("INSERT INTO {SCHEMA}.t {rows}"))
            .await?;
        Ok(())
    }
}

/// Entry point of the writer process.
pub(super) async fn run(order: WriterSpec) -> anyhow::Result<()> {
    let mut config = Config::parse(&order.url)?;
    if let Some(password) = order.password {
        config = config.with_password(Secret::new(password));
    }
    let pace = Pace {
        began: Instant::now() + LEAD,
        rate: order.rate,
        rows: 1,
        first: 0,
    };
    // Each session writes the ids that equal its own number modulo `SESSIONS`.
    let write = async |first: u32| {
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        for id in (u64::from(first)..order.count).step_by(usize::try_from(SESSIONS)?) {
            pace.write(&mut connection, id).await?;
        }
        anyhow::Ok(())
    };
    let written = try_join_all((0..SESSIONS).map(write)).await;
    written.context("a writer failed")?;
    child::respond(&pace.began.elapsed().as_secs_f64())
}
