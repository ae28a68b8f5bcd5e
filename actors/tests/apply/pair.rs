//! A source whose changes are captured, and a database that they are applied to, on one server.

use std::sync::Arc;

use pgcapture_actors::{
    agent::AgentHandle,
    apply::{Applier, ApplyOptions, ApplyState, ApplyStatus},
    postgres::{Connection, Replication, apply::position::Position},
};

use crate::address::Address as _;
use crate::world::{PATIENCE, World};

/// Name of the log in the target.
pub(crate) const LOG: &str = "shop";

pub(crate) struct Pair {
    pub(crate) world: World,
    pub(crate) source: Connection,
    pub(crate) target: Connection,
    _agent: AgentHandle,
}

impl Pair {
    /// Makes both databases with the same tables.
    pub(crate) async fn new(tables: &str) -> Self {
        let world = World::new().await;
        world.sql("CREATE DATABASE replica").await;
        world.sql("DROP PUBLICATION p").await;
        world.sql("CREATE PUBLICATION p FOR ALL TABLES").await;
        let mut source = connect(&world, "postgres").await;
        let mut target = connect(&world, "replica").await;
        for connection in [&mut source, &mut target] {
            connection
                .query(tables)
                .await
                .expect("the tables can be made");
        }
        let agent = world.start(World::spec());
        Self {
            world,
            source,
            target,
            _agent: agent,
        }
    }

    /// Connects again, after a crash of the server.
    pub(crate) async fn reconnect(&mut self) {
        self.source = connect(&self.world, "postgres").await;
        self.target = connect(&self.world, "replica").await;
    }

    /// Options for an empty target.
    pub(crate) fn options(&self) -> ApplyOptions {
        let target = self.world.server.config("replica");
        let mut options = ApplyOptions::new(Arc::clone(&self.world.log), target, LOG);
        options.start = Some(Position::default());
        options
    }

    pub(crate) fn apply(&self) -> Applier {
        Applier::start(self.options())
    }

    pub(crate) async fn run(&mut self, sql: &str) {
        self.source.query(sql).await.expect("the statement runs");
    }

    /// Waits until everything that is committed now is applied.
    pub(crate) async fn applied(&self, applier: &Applier) -> ApplyStatus {
        self.world.caught_up().await;
        let last = self.world.log.tail().borrow().last;
        let mut status = applier.status();
        let reached =
            status.wait_for(|status| status.applied >= last || status.state == ApplyState::Halted);
        let reached = tokio::time::timeout(PATIENCE, reached).await;
        let status = reached.map(|status| status.expect("it lives").clone());
        match status {
            Ok(status) if status.applied >= last => status,
            other => panic!(
                "wanted {last:?}, got {other:?} {:?}",
                applier.status().borrow()
            ),
        }
    }

    /// Compares all rows of a query in both databases.
    pub(crate) async fn assert_same(&mut self, query: &str) {
        let sql = format!("SELECT q::text FROM ({query}) q ORDER BY 1");
        let wanted = self.source.query(&sql).await.expect("it runs");
        let found = self.target.query(&sql).await.expect("it runs");
        assert_eq!(found, wanted, "{query}");
    }
}

/// Waits until an applier is in a state.
pub(crate) async fn wait_for(applier: &Applier, state: ApplyState) -> ApplyStatus {
    let mut status = applier.status();
    let reached = status.wait_for(|status| status.state == state);
    match tokio::time::timeout(PATIENCE, reached).await {
        Ok(Ok(status)) => status.clone(),
        _ => panic!("wanted {state:?}, got {:?}", applier.status().borrow()),
    }
}

async fn connect(world: &World, database: &str) -> Connection {
    let config = world.server.config(database);
    let connection = Connection::connect(&config, Replication::Off).await;
    connection.expect("the server takes sessions")
}
