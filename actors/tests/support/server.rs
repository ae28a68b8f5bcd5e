//! A server of the test world, as our own client reaches it.

use std::time::Instant;

use pgcapture_actors::postgres::{Config, Connection, PgError, Replication};
use pgcapture_world::{Rows, Server, Stop, until};

/// From here on publications have column lists and row filters, and counters can be flushed.
pub(crate) const V15: u32 = 150_000;
/// From here on generated columns can be published, and must be where they belong to the identity.
pub(crate) const V18: u32 = 180_000;

pub(crate) trait Address {
    /// Over TCP.
    fn config(&self, database: &str) -> Config;
    /// Over its unix socket.
    fn unix_config(&self, database: &str) -> Config;
    /// Over TCP, as another role than the superuser.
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

/// Opens a session for SQL, with the search path of an application.
pub(crate) async fn connect(config: &Config) -> Connection {
    let config = config.clone().with_default_search_path();
    Connection::connect(&config, Replication::Off)
        .await
        .unwrap()
}

/// Returns why there is no such session.
pub(crate) async fn refusal(config: &Config, protocol: Replication) -> PgError {
    Connection::connect(config, protocol).await.unwrap_err()
}

/// Statements that must succeed.
pub(crate) trait Sql {
    async fn run(&mut self, sql: &str) -> Rows;

    /// The first column; NULL is empty.
    async fn column(&mut self, sql: &str) -> Vec<String> {
        let rows = self.run(sql).await.into_iter();
        let values = rows.map(|mut row| row.swap_remove(0));
        values.map(Option::unwrap_or_default).collect()
    }

    /// The first value.
    async fn value(&mut self, sql: &str) -> String {
        self.column(sql).await.swap_remove(0)
    }

    /// Waits until the first value is this one.
    async fn until(&mut self, sql: &str, wanted: &str) {
        let look = async || match self.value(sql).await {
            value if value == wanted => Ok(()),
            other => Err(other),
        };
        until(&format!("{sql} = {wanted}"), look).await.unwrap();
    }
}

impl Sql for Connection {
    async fn run(&mut self, sql: &str) -> Rows {
        let rows = self.query(sql).await;
        rows.unwrap_or_else(|error| panic!("{sql}: {error}"))
    }
}

/// Stops a server whose walsender must not hold it up.
pub(crate) async fn stops_at_once(server: &mut Server) {
    let began = Instant::now();
    server.stop(Stop::Fast).await.expect("it stops");
    let took = began.elapsed();
    assert!(
        took.as_secs() < 30,
        "the default wal_sender_timeout is 60 s; it took {took:?}"
    );
}
