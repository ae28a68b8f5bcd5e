//! Test harness for the initial copy: a server with a database `shop`, its publication `p`, and
//! empty target databases.

use pgcapture_actors::{
    copy::{CopyError, CopyOptions, Scope, copy},
    postgres::{Connection, apply::position::Position},
};
use pgcapture_engine::apply::initial_copy::CopyProgress;
use pgcapture_harness::Server;
use tokio::sync::watch;

use crate::support::server::{Address as _, Sql as _};

pub(crate) struct Harness {
    pub(crate) server: Server,
    pub(crate) shop: Connection,
}

impl Harness {
    pub(crate) async fn start(schema: &str) -> Self {
        let server = Server::start().await.unwrap();
        server.sql("CREATE DATABASE shop").await.unwrap();
        let mut shop = server.connect("shop").await;
        shop.run(schema).await;
        Self { server, shop }
    }

    /// Creates an empty database.
    pub(crate) async fn replica(&self, name: &str) -> Connection {
        let create = format!("CREATE DATABASE {name}");
        self.server.sql(&create).await.unwrap();
        self.server.connect(name).await
    }

    pub(crate) fn options(&self, replica: &str) -> CopyOptions {
        CopyOptions {
            source: self.server.config("shop"),
            target: self.server.config(replica),
            scope: scope(),
            piece_bytes: 1 << 20,
            id: "shop".to_owned(),
            streams_max: 2,
            log: None,
        }
    }

    pub(crate) async fn copy(&self, replica: &str) -> Result<Position, CopyError> {
        until_unlocked(&self.server).await;
        let (progress, _) = watch::channel(CopyProgress::default());
        copy(&self.options(replica), &progress, async |at| Ok(at)).await
    }
}

/// Waits until no advisory lock is held. A copy or a preflight check keeps the replica's lock until
/// the server notices that its session has closed.
pub(crate) async fn until_unlocked(server: &Server) {
    let locks = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
    server.until(locks, "0").await.unwrap();
}

pub(crate) fn scope() -> Scope {
    Scope {
        publication: "p".to_owned(),
        ..Scope::default()
    }
}

/// Returns every row of a table as text, sorted.
pub(crate) async fn rows(connection: &mut Connection, table: &str) -> Vec<String> {
    let sql = format!("SELECT t::text FROM {table} t ORDER BY 1");
    connection.column(&sql).await
}
