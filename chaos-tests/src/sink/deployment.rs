//! The deployment of the `sink` scenario and its faults: a source, one or three nodes and a target.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use pgcapture_harness::{Cluster, Node, SOURCE, Stop, until};
use rand::{RngExt as _, rngs::StdRng};
use rustix::process::Signal;
use tokio::time::sleep;

use super::{
    load::MARKS,
    status::{Dump, Sink},
    target::{Kind, Target},
};
use crate::experiment::RunContext;

const SINK: &str = "chaos";

/// How long killed processes stay down, and how long a replaced node stays frozen. In a cluster,
/// the longer outages move the source.
const OUTAGE_MS: Range<u64> = 0..2_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Fault {
    /// SIGKILL to the node that owns the source.
    KillNode,
    /// SIGKILL to the target.
    KillTarget,
    /// An immediate shutdown of PostgreSQL.
    CrashSource,
    /// SIGKILL to the node and the target.
    KillNodeAndTarget,
    /// The node, the target and PostgreSQL crash at once.
    CrashAll,
    /// SIGSTOP to the source's owner until another node has replaced it.
    FreezeNode,
}

impl Fault {
    pub(super) fn applies_to(self, target: Kind, nodes: usize) -> bool {
        match self {
            Self::KillNode | Self::CrashSource | Self::CrashAll => true,
            Self::KillTarget | Self::KillNodeAndTarget => target != Kind::Files,
            Self::FreezeNode => nodes > 1,
        }
    }
}

#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) target: Target,
    /// The node that gets the commands. In a cluster it is never the last fault's victim, whose
    /// view can be outdated.
    contact: usize,
}

impl Deployment {
    /// Starts all processes, and captures the tables that `schema` creates.
    pub(super) async fn open(
        context: &RunContext,
        kind: Kind,
        node_count: usize,
        schema: &str,
    ) -> Result<Self> {
        let target = Box::pin(Target::start(kind, &context.dir));
        let (target, server) = tokio::try_join!(target, context.server().start())?;
        let setup = context.node_with(&target.access().config);
        let mut nodes = match node_count {
            1 => vec![setup.start().await?],
            count => setup.start_cluster(count).await?,
        };
        for node in &mut nodes {
            node.set("URL", &server.url("postgres"));
        }
        let cluster = Cluster { server, nodes };
        cluster.captures(schema, "--tables 'public.*'").await?;
        Ok(Self {
            cluster,
            target,
            contact: 0,
        })
    }

    pub(super) async fn add_sink(&self) -> Result<()> {
        let arguments = self.target.access().arguments;
        let add = format!("sink add {SINK} --source {SOURCE} --dump --detach {arguments}");
        self.node().run(&add).await.map(drop)
    }

    /// Registers the source as its own dump source, or changes its rate limit.
    pub(super) async fn limit_dumps(&self, kib_per_second: Option<u32>) -> Result<()> {
        let rate = kib_per_second.map_or("none".to_owned(), |rate| format!("{rate}KiB/s"));
        let add = format!("replica add primary --source {SOURCE} --kind source --url $URL");
        self.command(&format!("{add} --rate {rate}")).await
    }

    pub(super) async fn resync(&self, table: &str) -> Result<()> {
        let resync = format!("sink resync {SINK} --tables public.{table} --detach");
        self.command(&resync).await
    }

    pub(super) async fn sink(&self) -> Result<Sink> {
        let shown = self
            .node()
            .output(&format!("sink show {SINK} -o json"))
            .await?;
        serde_json::from_str(&shown.stdout).with_context(|| format!("{shown:?}"))
    }

    /// Returns the dumps, including the ended ones.
    pub(super) async fn dumps(&self) -> Result<Vec<Dump>> {
        let rows = self.node().rows("dump ls").await?.into_iter();
        rows.map(|row| Ok(serde_json::from_value(row)?)).collect()
    }

    /// Commits a change, and returns an LSN between it and all earlier commits.
    pub(super) async fn mark(&self) -> Result<u64> {
        let mark = format!(
            "INSERT INTO {MARKS} DEFAULT VALUES RETURNING pg_current_wal_insert_lsn() - '0/0'"
        );
        Ok(self.cluster.server.value(&mark).await?.parse()?)
    }

    /// Fails if a node has exited on its own.
    pub(super) fn check_nodes(&mut self) -> Result<()> {
        for node in &mut self.cluster.nodes {
            if let Some(status) = node.status()? {
                bail!("a node exited with {status}; {}", node.log_tail());
            }
        }
        Ok(())
    }

    /// Returns the index of the node that runs the sink.
    pub(super) async fn owner(&self) -> Result<usize> {
        match self.cluster.nodes.len() {
            1 => Ok(0),
            _ => self.cluster.owner().await,
        }
    }

    /// Injects a fault and heals it.
    pub(super) async fn inject(
        &mut self,
        fault: Fault,
        owner: usize,
        random: &mut StdRng,
    ) -> Result<()> {
        let outage = Duration::from_millis(random.random_range(OUTAGE_MS));
        self.contact = (owner + 1) % self.cluster.nodes.len();
        let [hits_node, hits_target, hits_source] = match fault {
            Fault::KillNode => [true, false, false],
            Fault::KillTarget => [false, true, false],
            Fault::CrashSource => [false, false, true],
            Fault::KillNodeAndTarget => [true, true, false],
            Fault::CrashAll => [true, true, true],
            Fault::FreezeNode => return self.freeze(owner, outage).await,
        };
        let (Cluster { server, nodes }, target) = (&mut self.cluster, &mut self.target);
        let node = nodes.get_mut(owner).context("the owner is not a node")?;
        tokio::try_join!(
            only_if(hits_node, node.kill()),
            only_if(hits_target, target.kill()),
            only_if(hits_source, server.stop(Stop::Immediate)),
        )?;
        sleep(outage).await;
        tokio::try_join!(
            only_if(hits_node, node.start_again()),
            only_if(hits_target, target.restart()),
            only_if(hits_source, server.start_again()),
        )
        .map(drop)
    }

    /// Freezes the source's owner until another node has taken over. The old owner then resumes in
    /// the middle of its work, while the new owner writes to the target.
    async fn freeze(&self, owner: usize, outage: Duration) -> Result<()> {
        let node = self.cluster.node(owner);
        node.signal(Signal::STOP)?;
        self.cluster.owner_after(owner).await?;
        sleep(outage).await;
        node.signal(Signal::CONT)
    }

    /// Repeats an idempotent command until it succeeds, because the source may still be recovering.
    async fn command(&self, line: &str) -> Result<()> {
        until(line, async || {
            let ended = self.node().run(line).await;
            ended.map(drop).map_err(|error| format!("{error:#}"))
        })
        .await
    }

    fn node(&self) -> &Node {
        self.cluster.node(self.contact)
    }
}

async fn only_if(is_wanted: bool, step: impl Future<Output = Result<()>>) -> Result<()> {
    match is_wanted {
        true => Box::pin(step).await,
        false => Ok(()),
    }
}
