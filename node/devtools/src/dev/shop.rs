//! The sample shop of `dev`: tables with the types that make change capture interesting.
//!
//! The columns include jsonb, numeric, timestamptz, an array, an enum, and a TOASTed text that
//! shows how unchanged values are omitted. Some orders exist before capture starts, so only a dump
//! delivers them.
//!
//! The load generator writes at a fixed rate, with many new orders, fewer updates and few deletes.

use std::{fmt, str::FromStr, time::Duration};

use pgcapture_actors::{
    postgres::{Config, ConfigError, Connection, PgError, Replication},
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_cli::Failure;
use rand::RngExt as _;
use tokio_util::sync::CancellationToken;

/// The shop's schema on a user-supplied server.
const FOREIGN_SCHEMA: &str = "pgcapture_dev";

/// Deliberately not a pgcapture application name, so that an upgrade's fence treats the shop like
/// any other application.
const APPLICATION: &str = "sample shop";

/// The tables, created in the current schema. `EXTERNAL` storage keeps a long note out of line and
/// uncompressed.
const TABLES: &str = "
CREATE TYPE order_status AS ENUM ('placed', 'paid', 'shipped', 'returned');
CREATE TABLE customers (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name text NOT NULL,
    email text NOT NULL,
    tags text[] NOT NULL DEFAULT '{}',
    created_at timestamptz NOT NULL DEFAULT now()
);
CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer_id bigint NOT NULL REFERENCES customers,
    status order_status NOT NULL DEFAULT 'placed',
    total numeric(12, 2) NOT NULL,
    details jsonb NOT NULL DEFAULT '{}',
    note text,
    placed_at timestamptz NOT NULL DEFAULT now()
);
ALTER TABLE orders ALTER COLUMN note SET STORAGE EXTERNAL;
CREATE TABLE items (
    order_id bigint NOT NULL REFERENCES orders ON DELETE CASCADE,
    line int NOT NULL,
    sku text NOT NULL,
    quantity int NOT NULL,
    price numeric(10, 2) NOT NULL,
    PRIMARY KEY (order_id, line)
);
INSERT INTO customers (name, email, tags)
SELECT 'Customer ' || n, 'customer' || n || '@example.com', ARRAY['new', 'city' || n % 7]
FROM generate_series(1, 100) AS n;
INSERT INTO orders (customer_id, status, total, note)
SELECT 1 + n % 100, 'shipped', n % 500 + 0.99,
    CASE WHEN n % 20 = 0 THEN repeat('handle with care. ', 222) END
FROM generate_series(1, 5000) AS n;
INSERT INTO items SELECT id, 1, 'sku-' || id % 1000, 1, total FROM orders;
";

/// Interval between groups of writes: short enough to look smooth, with few wake-ups.
const TICK: Duration = Duration::from_millis(20);

/// Delay before the load generator reconnects.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// SQLSTATE with which a database fenced by an upgrade rejects writes.
const READ_ONLY: &str = "25006";

/// Maximum rate. Use `pgcapture bench` for higher rates.
const RATE_MAX: u32 = 100_000;

/// A note of this length is TOASTed.
const LONG_NOTE_BYTES: usize = 4_000;

/// Connection details of the sample shop.
#[derive(Clone, Debug)]
pub(super) struct Shop {
    config: Config,
    /// The connection URL without the password.
    pub(super) url: String,
    pub(super) schema: &'static str,
}

impl Shop {
    /// Creates the tables. On a user-supplied server they get their own schema.
    pub(super) async fn create(url: &str, is_foreign: bool) -> Result<Self, Failure> {
        let bad = |error: ConfigError| Failure::new(2, error.error_code(), error.to_string());
        let config = Config::parse(url).map_err(bad)?;
        let (url, _) = Config::split_password(url).map_err(bad)?;
        let shop = Self {
            config: config.with_application_name(APPLICATION),
            url,
            schema: if is_foreign { FOREIGN_SCHEMA } else { "public" },
        };
        let made = shop.make_tables().await;
        made.map_err(|error| Failure::new(1, error.error_code(), error.to_string()))?;
        Ok(shop)
    }

    /// Returns the same shop in another database, or `None` if `url` is invalid.
    pub(super) fn at(&self, url: &str) -> Option<Self> {
        let config = Config::parse(url).ok()?.with_application_name(APPLICATION);
        Some(Self {
            config,
            url: url.to_owned(),
            schema: self.schema,
        })
    }

    async fn make_tables(&self) -> Result<(), PgError> {
        let mut connection = self.connect().await?;
        let mut sql = String::from("BEGIN;");
        if self.schema == FOREIGN_SCHEMA {
            sql.push_str(&format!(
                "DROP SCHEMA IF EXISTS {0} CASCADE; CREATE SCHEMA {0}; SET LOCAL search_path = {0};",
                self.schema
            ));
        }
        sql.push_str(TABLES);
        sql.push_str("COMMIT;");
        connection.batch_execute(&sql).await
    }

    /// Drops the shop from a user-supplied server.
    pub(super) async fn drop(&self) -> Result<(), PgError> {
        let mut connection = self.connect().await?;
        let sql = format!("DROP SCHEMA IF EXISTS {} CASCADE", self.schema);
        connection.batch_execute(&sql).await
    }

    /// Opens a regular, non-replication connection.
    async fn connect(&self) -> Result<Connection, PgError> {
        let config = self.config.clone().with_default_search_path();
        Connection::connect(&config, Replication::Off).await
    }
}

/// The value of `--load`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    rows_per_second: u32,
}

impl FromStr for Load {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bad = || {
            format!(
                "\"{text}\" is not a valid load; write orders:500/s, at most orders:{RATE_MAX}/s"
            )
        };
        let (table, rate) = text.split_once(':').ok_or_else(bad)?;
        let rate = rate.strip_suffix("/s").unwrap_or(rate);
        let rows_per_second = rate.parse().map_err(|_| bad())?;
        if table != "orders" || !(1..=RATE_MAX).contains(&rows_per_second) {
            return Err(bad());
        }
        Ok(Self { rows_per_second })
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "orders:{}/s", self.rows_per_second)
    }
}

/// Writes to whichever shop accepts writes until `stop` is cancelled. Reconnects after a lost
/// connection.
pub(super) fn start_load(load: Load, shops: Vec<Shop>, stop: CancellationToken) -> Task<()> {
    spawn(TaskKind::Tool, "load", async move {
        let mut shops = shops.iter().cycle().peekable();
        while let Some(shop) = shops.peek() {
            match write_until(load, shop, &stop).await {
                Ok(()) => return,
                Err(error) if error.has_sqlstate(READ_ONLY) => {
                    shops.next();
                }
                Err(error) => tracing::warn!(%error, "the load was interrupted; restarting it"),
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_DELAY) => (),
                () = stop.cancelled() => return,
            }
        }
    })
}

async fn write_until(load: Load, shop: &Shop, stop: &CancellationToken) -> Result<(), PgError> {
    let mut connection = shop.connect().await?;
    let schema = shop.schema;
    let settings = format!("SET search_path = {schema}; SET synchronous_commit = off");
    connection.batch_execute(&settings).await?;
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let rows_per_tick = f64::from(load.rows_per_second) * TICK.as_secs_f64();
    let mut due = 0.0;
    loop {
        tokio::select! {
            _ = ticks.tick() => (),
            () = stop.cancelled() => return Ok(()),
        }
        due += rows_per_tick;
        let mut sql = String::new();
        while due >= 1.0 {
            due -= f64::from(push_statement(&mut sql));
        }
        if !sql.is_empty() {
            connection.batch_execute(&sql).await?;
        }
    }
}

/// Appends one statement and returns roughly how many rows it changes. Statements sent together
/// form one transaction.
fn push_statement(sql: &mut String) -> u32 {
    let mut random = rand::rng();
    let dice = random.random_range(0..100);
    match dice {
        0..50 => {
            let customer = random.random_range(1..=100);
            let (quantity, cents) = (random.random_range(1..5), random.random_range(100..50_000));
            let price = format!("{}.{:02}", cents / 100, cents % 100);
            let note = match dice {
                0..5 => format!("repeat('handle with care. ', {})", LONG_NOTE_BYTES / 18),
                5..20 => "'leave at the door'".to_owned(),
                _ => "NULL".to_owned(),
            };
            sql.push_str(&format!(
                "WITH placed AS (INSERT INTO orders (customer_id, total, details, note) VALUES \
                 ({customer}, {quantity} * {price}, \
                 '{{\"channel\": \"web\", \"gift\": {}}}', {note}) RETURNING id) \
                 INSERT INTO items SELECT id, 1, 'sku-{}', {quantity}, {price} FROM placed;\n",
                dice % 2 == 0,
                random.random_range(1..1_000),
            ));
            2
        }
        50..92 => {
            let status = if dice % 2 == 0 { "paid" } else { "shipped" };
            sql.push_str(&format!(
                "UPDATE orders SET status = '{status}' WHERE id = \
                 (SELECT max(id) FROM orders) - {};\n",
                random.random_range(0..50)
            ));
            1
        }
        92..96 => {
            sql.push_str(&format!(
                "UPDATE customers SET tags = array_append(tags[1:3], 'seen') WHERE id = {};\n",
                random.random_range(1..=100)
            ));
            1
        }
        _ => {
            // Delete the oldest orders so that the tables stay small however long the load runs.
            sql.push_str(
                "DELETE FROM orders WHERE id IN (SELECT id FROM orders ORDER BY id LIMIT 12);\n",
            );
            24
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_is_parsed_as_table_and_rate() {
        let load: Load = "orders:500/s".parse().unwrap();
        assert_eq!(
            load,
            Load {
                rows_per_second: 500
            }
        );
        assert_eq!(load.to_string().parse(), Ok(load));
        for bad in [
            "",
            "orders",
            "orders:0/s",
            "orders:-1/s",
            "other:5/s",
            "orders:999999999/s",
        ] {
            assert!(bad.parse::<Load>().is_err(), "{bad}");
        }
    }

    #[test]
    fn every_push_is_one_statement() {
        let mut sql = String::new();
        let rows: u32 = (0..200).map(|_| push_statement(&mut sql)).sum();
        assert!(rows >= 200);
        assert_eq!(sql.matches(";\n").count(), 200);
    }
}
