//! A server with a database `shop` that has a publication `p`, and empty ones to copy it to.

use pgcapture_actors::{
    copy::{CopyError, CopyOptions, Scope, copy},
    postgres::{Connection, Replication, apply::position::Position},
};
use pgcapture_engine::copy::CopyProgress;
use pgcapture_world::Server;
use tokio::sync::watch;

use crate::address::Address as _;

pub(crate) struct World {
    pub(crate) server: Server,
    pub(crate) shop: Connection,
}

impl World {
    pub(crate) async fn start(schema: &str) -> Self {
        let server = Server::start().await;
        let server = server.unwrap();
        let mut admin = connect(&server, "postgres").await;
        admin.query("CREATE DATABASE shop").await.unwrap();
        let mut shop = connect(&server, "shop").await;
        shop.query(schema).await.unwrap();
        Self { server, shop }
    }

    /// Makes an empty database.
    pub(crate) async fn replica(&self, name: &str) -> Connection {
        let mut admin = connect(&self.server, "postgres").await;
        let create = format!("CREATE DATABASE {name}");
        admin.query(&create).await.unwrap();
        connect(&self.server, name).await
    }

    pub(crate) fn options(&self, replica: &str) -> CopyOptions {
        CopyOptions {
            source: self.server.config("shop"),
            target: self.server.config(replica),
            scope: scope(),
            piece_bytes: 1 << 20,
            id: "shop".to_owned(),
            streams_max: 2,
        }
    }

    pub(crate) async fn copy(&self, replica: &str) -> Result<Position, CopyError> {
        let (progress, _) = watch::channel(CopyProgress::default());
        copy(&self.options(replica), &progress, async |at| Ok(at)).await
    }
}

pub(crate) fn scope() -> Scope {
    Scope {
        publication: "p".to_owned(),
        ..Scope::default()
    }
}

pub(crate) async fn connect(server: &Server, database: &str) -> Connection {
    let config = server.config(database);
    let connection = Connection::connect(&config, Replication::Off).await;
    connection.unwrap()
}

/// Returns the first column.
pub(crate) async fn column(connection: &mut Connection, sql: &str) -> Vec<String> {
    let rows = connection.query(sql).await.unwrap();
    let values = rows.into_iter().map(|mut row| row.swap_remove(0));
    values.map(Option::unwrap_or_default).collect()
}

/// Returns every row of a table as text, sorted.
pub(crate) async fn rows(connection: &mut Connection, table: &str) -> Vec<String> {
    column(
        connection,
        &format!("SELECT t::text FROM {table} t ORDER BY 1"),
    )
    .await
}
