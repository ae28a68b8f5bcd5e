//! The deployment of the `postgres` scenario (current primary, proxy link, node and consumer), and
//! fault injection for it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use pgcapture_harness::{Consumer, Node, SOURCE, Stop, World, Writer};
use rand::{Rng as _, rngs::StdRng};
use tokio::time::sleep;

use super::fault::Fault;
use crate::experiment::Stage;

/// The slot of the source.
const SLOT: &str = "shop_pgcapture";

/// First major version in which a promoted standby has the slot.
const FAILOVER_SLOTS_SINCE: u32 = 17;

/// Minimum number of commits that a lagging standby or an old copy lacks.
const LACKING: usize = 30;

/// Outage duration in milliseconds. The range covers values below and above the node's own
/// timeouts.
const OUTAGE_MS: std::ops::Range<u64> = 100..4_000;

/// In one of this many faults the node is also killed, and restarted afterwards.
const NODE_KILLED_ONE_IN: u32 = 4;

/// The processes that persist across rounds.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) world: World,
    pub(super) consumer: Consumer,
    /// Whether `decisive_moment` should kill the node.
    is_condemned: bool,
}

impl Site {
    pub(super) async fn open(stage: &Stage) -> Result<Self> {
        let world = World::bare(stage.passing_server(), Node::setup(&stage.binary)).await?;
        Writer::make_tables(&world.server).await?;
        world.captures("", "").await?;
        Ok(Self {
            consumer: world.consumer().await?,
            world,
            is_condemned: false,
        })
    }

    /// Injects a fault under write load and returns once the address points to a writable server.
    ///
    /// Returns whether the node was also killed. In that case it must detect the fault from its
    /// persisted state.
    pub(super) async fn strike(
        &mut self,
        fault: Fault,
        writer: &Writer,
        random: &mut StdRng,
    ) -> Result<bool> {
        let is_killed = random.random_ratio(1, NODE_KILLED_ONE_IN);
        self.is_condemned = is_killed;
        self.strike_server(fault, writer, random).await?;
        if is_killed {
            self.world.node.start_again().await?;
        }
        Ok(is_killed)
    }

    /// Kills the node if that was scheduled. Called just before the server is replaced or becomes
    /// unavailable.
    async fn decisive_moment(&mut self) -> Result<()> {
        if std::mem::take(&mut self.is_condemned) {
            self.world.node.kill().await?;
        }
        Ok(())
    }

    async fn strike_server(
        &mut self,
        fault: Fault,
        writer: &Writer,
        random: &mut StdRng,
    ) -> Result<()> {
        let outage = Duration::from_millis(random.random_range(OUTAGE_MS));
        if !fault.takes_preparation() {
            self.decisive_moment().await?;
        }
        match fault {
            Fault::RestartFast => self.world.server.restart(Stop::Fast).await,
            Fault::RestartImmediate => self.world.server.restart(Stop::Immediate).await,
            Fault::EndWalsender => {
                let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
                self.world.server.sql(end).await.map(drop)
            }
            Fault::Refuse => {
                self.world.link.refuse().await?;
                sleep(outage).await;
                self.world.link.heal().await
            }
            Fault::Silence => {
                self.world.link.silence().await?;
                sleep(outage).await;
                self.world.link.heal().await
            }
            Fault::Wander => {
                let standby = self.world.server.standby().await?;
                self.decisive_moment().await?;
                self.world.link.lead_to(standby.port()).await?;
                sleep(outage).await;
                self.world.link.lead_to(self.world.server.port()).await?;
                self.world.server.dismiss(standby).await
            }
            Fault::SwitchOver | Fault::FailOver | Fault::FailOverLagging | Fault::SplitBrain => {
                self.fail_over(fault, writer, random).await
            }
            Fault::Restore => {
                let old = self.world.server.copy_data().await?;
                self.commit_more(writer, random).await?;
                self.decisive_moment().await?;
                self.world.server.restore(&old).await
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
        let standby = self.world.server.standby().await?;
        let has_slots = self.world.server.major() >= FAILOVER_SLOTS_SINCE;
        if has_slots {
            standby.has_slot(SLOT, &self.world.server).await?;
        }
        if fault == Fault::FailOverLagging {
            standby.hold().await?;
            self.commit_more(writer, random).await?;
        }
        if fault == Fault::SplitBrain {
            standby.promote().await?;
            self.commit_more(writer, random).await?;
            self.decisive_moment().await?;
        } else {
            self.decisive_moment().await?;
            let stop = if fault == Fault::SwitchOver {
                Stop::Fast
            } else {
                Stop::Immediate
            };
            self.world.server.stop(stop).await?;
            standby.promote().await?;
        }
        if !has_slots {
            // Create the slot before any writes, as operators of PostgreSQL 14 to 16 do.
            let make = format!("SELECT pg_create_logical_replication_slot('{SLOT}', 'pgoutput')");
            standby.sql(&make).await?;
        }
        self.world.link.lead_to(standby.port()).await?;
        self.world.server = standby;
        Ok(())
    }

    /// Waits for commits that the fault will lose. In half of the cases, also waits until the
    /// consumer has received all of them.
    async fn commit_more(&self, writer: &Writer, random: &mut StdRng) -> Result<()> {
        writer.commits(LACKING).await?;
        if random.random() {
            self.consumer.caught_up(&self.world.server).await?;
        }
        Ok(())
    }

    /// Resumes the source if it halted because a promoted server had no slot. Returns whether it
    /// had halted.
    pub(super) async fn accept_failover(&self) -> Result<bool> {
        let status = self
            .world
            .node
            .source(SOURCE)
            .await?
            .status
            .context("the source has no status")?;
        let trouble = status.trouble.unwrap_or_default();
        let has_halted = status.state == "halted" && trouble.text.contains("promoted without slot");
        if has_halted {
            let accept = format!("source resume {SOURCE} --accept-gap");
            self.world.node.run(&accept).await?;
        }
        Ok(has_halted)
    }

    /// Describes the source's status for a finding.
    pub(super) async fn told(&self) -> String {
        let status = self.world.node.source(SOURCE).await;
        let status = status.and_then(|source| source.status.context("the source has no status"));
        match status {
            Ok(status) => format!("the source is {}: {:?}", status.state, status.trouble),
            Err(error) => format!("{error:#}"),
        }
    }
}
