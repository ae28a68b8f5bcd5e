//! The `postgres` chaos scenario: standby promotions, restored data directories, and server and
//! network failures under load.
//!
//! No row of the surviving history may be lost or duplicated, and commits that the server lost must
//! be reported to the consumer.
//!
//! The scenario uses `pgcapture_harness`. It compares what the writer wrote, what the surviving
//! server has and what the consumer received.
//!
//! Each round starts a new load, injects one fault, continues the load and then compares. Rounds
//! are checked independently, so memory use does not grow with the duration. Changes of earlier
//! rounds must not be redelivered. After a finding the deployment is recreated, so that one product
//! bug does not hide the next.

mod deployment;
mod fault;
mod report;

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use pgcapture_harness::{Load, Writer};
use rand::rngs::StdRng;
use tokio::time::{Instant, timeout};

pub use self::report::Report;
use self::{deployment::Deployment, fault::Fault, report::Round};
use crate::{
    experiment::{Experiment, RunContext},
    schedule::{Deck, parse_minutes},
};

/// Minimum number of commits before and after each fault.
const COMMITS_AROUND_FAULT: usize = 20;

/// A source that recovers automatically does so within this time. After it, the source may have
/// halted.
const AUTO_RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// Options of the `postgres` scenario.
#[derive(Debug, Args)]
pub struct Options {
    /// Duration in minutes.
    #[arg(long, default_value = "10", value_parser = parse_minutes)]
    minutes: Duration,
    /// Comma-separated faults to inject; defaults to all.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
}

impl Experiment for Options {
    type Tally = Report;

    /// The only files kept are the node's logs of the rounds with a finding.
    async fn run(&self, stage: &RunContext, report: &mut Report) -> Result<()> {
        let (mut random, mut deck) = (stage.random(), Deck::of(&self.faults));
        let mut deployment = Some(Deployment::open(stage).await?);
        // Start the clock after setup, so that a slow start does not shorten the run.
        let deadline = Instant::now() + self.minutes;
        while Instant::now() < deadline {
            let mut at = match deployment.take() {
                Some(deployment) => deployment,
                None => Deployment::open(stage).await?,
            };
            report.postgres = at.harness.server.major();
            let fault = deck.deal(&mut random);
            let round = run_round(&mut at, fault, &mut random).await;
            let round = round.with_context(|| format!("at the fault {fault:?}"))?;
            if report.add(&round) {
                at.consumer.clear();
                deployment = Some(at);
                continue;
            }
            let log = format!("node-{}.log", report.findings.len());
            let copied = fs::copy(at.harness.node.log_file(), stage.dir.join(log));
            copied.context("save the node's log")?;
        }
        Ok(())
    }
}

/// Runs one round: injects a fault under load and checks what the consumer received.
async fn run_round(
    deployment: &mut Deployment,
    fault: Fault,
    random: &mut StdRng,
) -> Result<Round> {
    let mut writer = Writer::start(&deployment.harness.link.url("postgres"), Load::default());
    writer.commits(COMMITS_AROUND_FAULT).await?;
    let is_node_killed = deployment.inject_fault(fault, &writer, random).await?;
    let started = Instant::now();
    writer.commits(COMMITS_AROUND_FAULT).await?;
    writer.stop().await?;
    let history = writer.history(&deployment.harness.server).await?;
    let undone = history.undone().count();
    ensure!(
        fault.may_undo() || undone == 0,
        "the server lost {undone} confirmed commits"
    );
    // Before PostgreSQL 17, a promoted server's new slot lacks the changes that the node had not
    // yet read from the old server. The node reports the gap, and an operator resumes the source.
    let early = timeout(
        AUTO_RECOVERY_TIMEOUT,
        deployment.consumer.caught_up(&deployment.harness.server),
    )
    .await;
    let is_loss_accepted = early.is_err() && deployment.accept_failover().await?;
    let caught_up = match early {
        Ok(caught_up) => caught_up,
        Err(_) => {
            deployment
                .consumer
                .caught_up(&deployment.harness.server)
                .await
        }
    };
    let end = match caught_up {
        Ok(()) => Ok(started.elapsed()),
        Err(error) => Err(format!("{error:#}; {}", deployment.describe_status().await)),
    };
    let received = deployment.consumer.received();
    let declared = received.iter().filter(|got| got.message.gap.is_some());
    let round = Round {
        fault,
        compared: deployment.consumer.check(&history),
        declared: declared.count(),
        is_loss_accepted,
        is_node_killed,
        end,
    };
    // This round's rows are no longer needed and must not slow down the next round.
    deployment
        .harness
        .server
        .sql("TRUNCATE world_rows, world_commits")
        .await?;
    Ok(round)
}
