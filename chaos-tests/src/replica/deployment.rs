//! The deployment of the `replica` scenario and its faults: a source, a server for the replicas,
//! and a node with a proxy link to each.

use std::{ops::Range, time::Duration};

use anyhow::{Result, bail};
use clap::ValueEnum;
use pgcapture_harness::{Harness, Link, Server, Stop};
use rand::{RngExt as _, rngs::StdRng};
use serde::Serialize;
use tokio::time::sleep;

use super::load::{self, DDL};
use crate::experiment::RunContext;

/// How long a network link is down.
const OUTAGE_MS: Range<u64> = 50..1_500;

/// A fault of the `replica` scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Fault {
    /// SIGKILL to the node.
    KillNode,
    /// Crash and restart the source.
    CrashSource,
    /// Crash and restart the replica, which loses its last commits.
    CrashReplica,
    /// Crash the node, the source and the replica at once.
    CrashAll,
    /// Close the node's connections to the source and briefly refuse new ones.
    CutSource,
    /// Close the node's connections to the replica and briefly refuse new ones.
    CutReplica,
    /// Make the replica briefly unresponsive, without closing connections.
    SilenceReplica,
}

#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) harness: Harness,
    pub(super) replica: Server,
    pub(super) link: Link,
    /// Number of schema changes so far.
    pub(super) ddl_count: usize,
}

impl Deployment {
    pub(super) async fn open(stage: &RunContext, rows: u32) -> Result<Self> {
        let harness = Harness::bare(stage.server(), stage.node());
        let (harness, replica) = tokio::try_join!(harness, stage.server().start())?;
        harness.captures(&load::schema(rows), "").await?;
        let link = Link::to(replica.port())?;
        Ok(Self {
            harness,
            replica,
            link,
            ddl_count: 0,
        })
    }

    /// Whether the next schema change waits for all older snapshots, including that of an initial
    /// copy.
    pub(super) fn alter_waits(&self) -> bool {
        let ddl = DDL.get(self.ddl_count % DDL.len());
        ddl.is_some_and(|ddl| ddl.contains("CONCURRENTLY"))
    }

    /// Runs the next schema change.
    pub(super) async fn alter(&mut self) -> Result<()> {
        let ddl = DDL.get(self.ddl_count % DDL.len()).unwrap_or(&"");
        self.ddl_count += 1;
        self.harness.server.sql(ddl).await.map(drop)
    }

    /// Injects a fault and heals it.
    pub(super) async fn inject_fault(&mut self, fault: Fault, random: &mut StdRng) -> Result<()> {
        let Harness { server, link, node } = &mut self.harness;
        if let Some(status) = node.status()? {
            bail!("the node exited unexpectedly with {status}");
        }
        let link = match fault {
            Fault::KillNode => return node.crash().await,
            Fault::CrashSource => return server.restart(Stop::Immediate).await,
            Fault::CrashReplica => return self.replica.restart(Stop::Immediate).await,
            Fault::CrashAll => {
                let replica = self.replica.restart(Stop::Immediate);
                return tokio::try_join!(node.crash(), server.restart(Stop::Immediate), replica)
                    .map(drop);
            }
            Fault::CutSource => &*link,
            Fault::CutReplica | Fault::SilenceReplica => &self.link,
        };
        match fault == Fault::SilenceReplica {
            true => link.silence().await?,
            false => link.refuse().await?,
        }
        sleep(Duration::from_millis(random.random_range(OUTAGE_MS))).await;
        link.heal().await
    }
}
