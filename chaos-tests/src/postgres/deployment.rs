//! The deployment of the `postgres` scenario (current primary, proxy link, node and consumer), and
//! fault injection for it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use pgcapture_harness::{Consumer, Harness, Node, SOURCE, Stop, Writer};
use rand::{RngExt as _, rngs::StdRng};
use tokio::time::sleep;

use super::fault::Fault;
use crate::experiment::RunContext;

/// The slot of the source.
const SLOT: &str = "shop_pgcapture";

/// First major version in which a promoted standby has the slot.
const FAILOVER_SLOTS_SINCE: u32 = 17;

/// Minimum number of commits that a lagging standby or an old copy lacks.
const LOST_COMMITS_MIN: usize = 30;

/// Outage duration in milliseconds. The range covers values below and above the node's own
/// timeouts.
const OUTAGE_MS: std::ops::Range<u64> = 100..4_000;

/// In one of this many faults the node is also killed, and restarted afterwards.
const NODE_KILLED_ONE_IN: u32 = 4;

/// The processes that persist across rounds.
#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) harness: Harness,
    pub(super) consumer: Consumer,
    /// Whether `kill_node_if_scheduled` should kill the node.
    should_kill_node: bool,
}

impl Deployment {
    pub(super) async fn open(stage: &RunContext) -> Result<Self> {
        let harness = Harness::bare(stage.temp_server(), Node::setup(&stage.binary)).await?;
        Writer::create_tables(&harness.server).await?;
        harness.captures("", "").await?;
        Ok(Self {
            consumer: harness.consumer().await?,
            harness,
            should_kill_node: false,
        })
    }

    /// Injects a fault under write load and returns once the address points to a writable server.
    ///
    /// Returns whether the node was also killed. In that case it must detect the fault from its
    /// persisted state.
    pub(super) async fn inject_fault(
        &mut self,
        fault: Fault,
        writer: &Writer,
        random: &mut StdRng,
    ) -> Result<bool> {
        let is_killed = random.random_ratio(1, NODE_KILLED_ONE_IN);
        self.should_kill_node = is_killed;
        self.inject_server_fault(fault, writer, random).await?;
        if is_killed {
            self.harness.node.start_again().await?;
        }
        Ok(is_killed)
    }

    /// Kills the node if that was scheduled. Called just before the server is replaced or becomes
    /// unavailable.
    async fn kill_node_if_scheduled(&mut self) -> Result<()> {
        if std::mem::take(&mut self.should_kill_node) {
            self.harness.node.kill().await?;
        }
        Ok(())
    }

    async fn inject_server_fault(
        &mut self,
        fault: Fault,
        writer: &Writer,
        random: &mut StdRng,
    ) -> Result<()> {
        let outage = Duration::from_millis(random.random_range(OUTAGE_MS));
        if !fault.takes_preparation() {
            self.kill_node_if_scheduled().await?;
        }
        match fault {
            Fault::RestartFast => self.harness.server.restart(Stop::Fast).await,
            Fault::RestartImmediate => self.harness.server.restart(Stop::Immediate).await,
            Fault::EndWalsender => {
                let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
                self.harness.server.sql(end).await.map(drop)
            }
            Fault::Refuse => {
                self.harness.link.refuse().await?;
                sleep(outage).await;
                self.harness.link.heal().await
            }
            Fault::Silence => {
                self.harness.link.silence().await?;
                sleep(outage).await;
                self.harness.link.heal().await
            }
            Fault::Wander => {
                let standby = self.harness.server.standby().await?;
                self.kill_node_if_scheduled().await?;
                self.harness.link.redirect(standby.port()).await?;
                sleep(outage).await;
                self.harness
                    .link
                    .redirect(self.harness.server.port())
                    .await?;
                self.harness.server.remove_standby(standby).await
            }
            Fault::SwitchOver | Fault::FailOver | Fault::FailOverLagging | Fault::SplitBrain => {
                self.fail_over(fault, writer, random).await
            }
            Fault::Restore => {
                let old = self.harness.server.copy_data().await?;
                self.commit_more(writer, random).await?;
                self.kill_node_if_scheduled().await?;
                self.harness.server.restore(&old).await
            }
        }
    }

    /// Replaces the primary with a standby.
    async fn fail_over(
        &mut self,
        fault: Fault,
        writer: &Writer,
        random: &mut StdRng,
    ) -> Result<()> {
        let standby = self.harness.server.standby().await?;
        let has_slots = self.harness.server.major() >= FAILOVER_SLOTS_SINCE;
        if has_slots {
            standby.has_slot(SLOT, &self.harness.server).await?;
        }
        if fault == Fault::FailOverLagging {
            standby.stop_streaming().await?;
            self.commit_more(writer, random).await?;
        }
        if fault == Fault::SplitBrain {
            standby.promote().await?;
            self.commit_more(writer, random).await?;
            self.kill_node_if_scheduled().await?;
        } else {
            self.kill_node_if_scheduled().await?;
            let stop = if fault == Fault::SwitchOver {
                Stop::Fast
            } else {
                Stop::Immediate
            };
            self.harness.server.stop(stop).await?;
            standby.promote().await?;
        }
        if !has_slots {
            // Create the slot before any writes, as operators of PostgreSQL 14 to 16 do.
            let make = format!("SELECT pg_create_logical_replication_slot('{SLOT}', 'pgoutput')");
            standby.sql(&make).await?;
        }
        self.harness.link.redirect(standby.port()).await?;
        self.harness.server = standby;
        Ok(())
    }

    /// Waits for commits that the fault will lose. In half of the cases, also waits until the
    /// consumer has received all of them.
    async fn commit_more(&self, writer: &Writer, random: &mut StdRng) -> Result<()> {
        writer.commits(LOST_COMMITS_MIN).await?;
        if random.random() {
            self.consumer.caught_up(&self.harness.server).await?;
        }
        Ok(())
    }

    /// Resumes the source if it halted because a promoted server had no slot. Returns whether it
    /// had halted.
    pub(super) async fn accept_failover(&self) -> Result<bool> {
        let status = self
            .harness
            .node
            .source(SOURCE)
            .await?
            .status
            .context("the source has no status")?;
        let diagnostic = status.trouble.unwrap_or_default();
        let has_halted =
            status.state == "halted" && diagnostic.text.contains("promoted without slot");
        if has_halted {
            let accept = format!("source resume {SOURCE} --accept-gap");
            self.harness.node.run(&accept).await?;
        }
        Ok(has_halted)
    }

    /// Describes the source's status for a finding.
    pub(super) async fn describe_status(&self) -> String {
        let status = self.harness.node.source(SOURCE).await;
        let status = status.and_then(|source| source.status.context("the source has no status"));
        match status {
            Ok(status) => format!("the source is {}: {:?}", status.state, status.trouble),
            Err(error) => format!("{error:#}"),
        }
    }
}
