//! The paced writer: transactions at a rate, each row with the time of its insertion.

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

/// Work of a child.
pub(super) const KIND: &str = "write";

/// Sessions that write in turn: 16 of them commit 5,000 times a second when each takes 3 ms.
const SESSIONS: u32 = 16;

/// Time for all sessions to connect before the first is due.
const LEAD: Duration = Duration::from_millis(500);

/// Starts a process that writes so many one-row transactions, over several sessions. It answers with the seconds
/// from the first to the last commit.
pub(super) async fn start(database: &Database, rate: u32, count: u64) -> anyhow::Result<Child> {
    let order = Order {
        url: database.url.clone(),
        password: database.password.as_ref().map(|it| it.expose().to_owned()),
        rate,
        count,
    };
    Child::start(KIND, serde_json::to_value(order)?).await
}

/// What to write.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    /// Where, without a password.
    url: String,
    /// The password.
    password: Option<String>,
    /// Transactions a second.
    rate: u32,
    /// Transactions altogether.
    count: u64,
}

/// Transactions of one size, at even distances.
#[derive(Debug)]
pub(super) struct Pace {
    /// When the first is due.
    pub(super) began: Instant,
    /// Transactions a second.
    pub(super) rate: u32,
    /// Rows of each.
    pub(super) rows: u64,
    /// Key of the first row.
    pub(super) first: u64,
}

impl Pace {
    /// Commits the transaction of this number, once it is due.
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
            .query(&format!("INSERT INTO {SCHEMA}.t {rows}"))
            .await?;
        Ok(())
    }
}

/// Writes as ordered: the work of the child.
pub(super) async fn run(order: Order) -> anyhow::Result<()> {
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
    // Each writes the rows whose number is its own beyond a multiple of the number of sessions.
    let write = async |first: u32| {
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        for id in (u64::from(first)..order.count).step_by(usize::try_from(SESSIONS)?) {
            pace.write(&mut connection, id).await?;
        }
        anyhow::Ok(())
    };
    let written = try_join_all((0..SESSIONS).map(write)).await;
    written.context("a writer ended")?;
    child::answer(&pace.began.elapsed().as_secs_f64())
}
