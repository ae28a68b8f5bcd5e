//! Helpers to connect our own PostgreSQL client to a harness server.

use std::time::Instant;

use pgcapture_actors::postgres::{Config, Connection, PgError, Replication, Row};
use pgcapture_harness::{Rows, Server, Stop, until};

/// First version with column lists and row filters in publications, and with forced flushing of
/// statistics.
pub(crate) const V15: u32 = 150_000;
/// First version that can publish generated columns. It requires publishing those that are part of
/// the replica identity.
pub(crate) const V18: u32 = 180_000;

pub(crate) trait Address {
    /// Connection settings for TCP.
    fn config(&self, database: &str) -> Config;
    /// Connection settings for the Unix socket.
    fn unix_config(&self, database: &str) -> Config;
    /// Connection settings for TCP with a role other than the superuser.
    fn config_as(&self, role: &str, database: &str) -> Config;
    /// Opens a session over TCP.
    async fn connect(&self, database: &str) -> Connection;
}

impl Address for Server {
    fn config(&self, database: &str) -> Config {
        Config::parse(&self.url(database)).unwrap()
    }

    fn unix_config(&self, database: &str) -> Config {
        Config::parse(&self.unix_url(database)).unwrap()
    }

    fn config_as(&self, role: &str, database: &str) -> Config {
        let url = self.url(database).replace("postgres@", &format!("{role}@"));
        Config::parse(&url).unwrap()
    }

    async fn connect(&self, database: &str) -> Connection {
        connect(&self.config(database)).await
    }
}

/// Opens a SQL session with the default search path, as an application would.
pub(crate) async fn connect(config: &Config) -> Connection {
    let config = config.clone().with_default_search_path();
    Connection::connect(&config, Replication::Off)
        .await
        .unwrap()
}

/// Attempts a connection that must fail and returns the error.
pub(crate) async fn connect_error(config: &Config, protocol: Replication) -> PgError {
    Connection::connect(config, protocol).await.unwrap_err()
}

/// Helpers that run SQL and panic on errors.
pub(crate) trait Sql {
    async fn run(&mut self, sql: &str) -> Rows;

    /// Returns the first column, with NULL as an empty string.
    async fn column(&mut self, sql: &str) -> Vec<String> {
        let rows = self.run(sql).await.into_iter();
        let values = rows.map(|mut row| row.swap_remove(0));
        values.map(Option::unwrap_or_default).collect()
    }

    /// Returns the first column of the first row.
    async fn value(&mut self, sql: &str) -> String {
        self.column(sql).await.swap_remove(0)
    }

    /// Polls until the query's first value equals `wanted`.
    async fn until(&mut self, sql: &str, wanted: &str) {
        let probe = async || match self.value(sql).await {
            value if value == wanted => Ok(()),
            other => Err(other),
        };
        until(&format!("{sql} = {wanted}"), probe).await.unwrap();
    }
}

impl Sql for Connection {
    async fn run(&mut self, sql: &str) -> Rows {
        let rows = self.simple_query(sql).await;
        let rows = rows.and_then(|rows| rows.iter().map(Row::values).collect());
        rows.unwrap_or_else(|error| panic!("{sql}: {error}"))
    }
}

/// Stops the server and asserts that its walsender did not delay the shutdown.
pub(crate) async fn assert_stops_promptly(server: &mut Server) {
    let started = Instant::now();
    server.stop(Stop::Fast).await.expect("it stops");
    let took = started.elapsed();
    assert!(
        took.as_secs() < 30,
        "the default wal_sender_timeout is 60 s; it took {took:?}"
    );
}
