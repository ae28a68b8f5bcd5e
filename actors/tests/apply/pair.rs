//! Test harness for the applier: a captured source database and a target database on one server.

use std::sync::Arc;

use pgcapture_actors::{
    agent::AgentHandle,
    apply::{Applier, ApplyOptions, ApplyState, ApplyStatus},
    postgres::{Connection, apply::position::Position},
};

use crate::{
    agent::world::Harness,
    support::{
        server::{Address as _, Sql as _},
        wait::watch_for,
    },
};

/// Name under which the target stores its position in the change log.
pub(crate) const LOG: &str = "shop";

pub(crate) struct Pair {
    pub(crate) harness: Harness,
    pub(crate) source: Connection,
    pub(crate) target: Connection,
    _agent: AgentHandle,
}

impl Pair {
    /// Creates both databases with the same tables.
    pub(crate) async fn new(tables: &str) -> Self {
        let harness = Harness::new().await;
        harness.sql("CREATE DATABASE replica").await;
        harness.sql("DROP PUBLICATION p").await;
        harness.sql("CREATE PUBLICATION p FOR ALL TABLES").await;
        let mut source = harness.server.connect("postgres").await;
        let mut target = harness.server.connect("replica").await;
        for connection in [&mut source, &mut target] {
            connection.run(tables).await;
        }
        let agent = harness.start(Harness::spec());
        Self {
            harness,
            source,
            target,
            _agent: agent,
        }
    }

    /// Reconnects after a server crash.
    pub(crate) async fn reconnect(&mut self) {
        self.source = self.harness.server.connect("postgres").await;
        self.target = self.harness.server.connect("replica").await;
    }

    /// Options for an empty target.
    pub(crate) fn options(&self) -> ApplyOptions {
        let target = self.harness.server.config("replica");
        let mut options = ApplyOptions::new(Arc::clone(&self.harness.log), target, LOG);
        options.start = Some(Position::default());
        options
    }

    pub(crate) fn apply(&self) -> Applier {
        Applier::start(self.options())
    }

    pub(crate) async fn run(&mut self, sql: &str) {
        self.source.run(sql).await;
    }

    /// Waits until all transactions committed so far are applied.
    pub(crate) async fn applied(&self, applier: &Applier) -> ApplyStatus {
        self.harness.caught_up().await;
        let last = self.harness.log.tail().borrow().last;
        let has_ended = |it: &ApplyStatus| it.applied >= last || it.state == ApplyState::Halted;
        let status = watch_for(applier.status(), has_ended).await;
        assert!(status.applied >= last, "wanted {last:?}, got {status:?}");
        status
    }

    /// Asserts that a query returns the same rows in both databases.
    pub(crate) async fn assert_same(&mut self, query: &str) {
        let sql = format!("SELECT q::text FROM ({query}) q ORDER BY 1");
        let wanted = self.source.run(&sql).await;
        let found = self.target.run(&sql).await;
        assert_eq!(found, wanted, "{query}");
    }
}

pub(crate) async fn wait_for(applier: &Applier, state: ApplyState) -> ApplyStatus {
    watch_for(applier.status(), |status| status.state == state).await
}
