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

mod fault;
mod report;
mod site;

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use pgcapture_harness::{Load, Writer};
use rand::rngs::StdRng;
use tokio::time::{Instant, timeout};

pub use self::report::Report;
use self::{fault::Fault, report::Round, site::Site};
use crate::{
    experiment::{Experiment, Stage},
    schedule::{Deck, parse_minutes},
};

/// Minimum number of commits before and after each fault.
const AROUND: usize = 20;

/// A source that recovers automatically does so within this time. After it, the source may have
/// halted.
const HALTS_WITHIN: Duration = Duration::from_secs(15);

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
    async fn run(&self, stage: &Stage, report: &mut Report) -> Result<()> {
        let (mut random, mut deck) = (stage.random(), Deck::of(&self.faults));
        let mut site = Some(Site::open(stage).await?);
        // Start the clock after setup, so that a slow start does not shorten the run.
        let deadline = Instant::now() + self.minutes;
        while Instant::now() < deadline {
            let mut at = match site.take() {
                Some(site) => site,
                None => Site::open(stage).await?,
            };
            report.postgres = at.world.server.major();
            let fault = deck.deal(&mut random);
            let round = play(&mut at, fault, &mut random).await;
            let round = round.with_context(|| format!("at the fault {fault:?}"))?;
            if report.add(&round) {
                at.consumer.forget();
                site = Some(at);
                continue;
            }
            let log = format!("node-{}.log", report.findings.len());
            let kept = fs::copy(at.world.node.log_file(), stage.dir.join(log));
            kept.context("save the node's log")?;
        }
        Ok(())
    }
}

/// Runs one round: injects a fault under load and checks what the consumer received.
async fn play(site: &mut Site, fault: Fault, random: &mut StdRng) -> Result<Round> {
    let mut writer = Writer::start(&site.world.link.url("postgres"), Load::default());
    writer.commits(AROUND).await?;
    let is_node_killed = site.strike(fault, &writer, random).await?;
    let began = Instant::now();
    writer.commits(AROUND).await?;
    writer.stop().await?;
    let history = writer.history(&site.world.server).await?;
    let undone = history.undone().count();
    ensure!(
        fault.may_undo() || undone == 0,
        "the server lost {undone} confirmed commits"
    );
    // Before PostgreSQL 17, a promoted server's new slot lacks the changes that the node had not
    // yet read from the old server. The node reports the gap, and an operator resumes the source.
    let early = timeout(HALTS_WITHIN, site.consumer.caught_up(&site.world.server)).await;
    let is_loss_accepted = early.is_err() && site.accept_failover().await?;
    let caught_up = match early {
        Ok(caught_up) => caught_up,
        Err(_) => site.consumer.caught_up(&site.world.server).await,
    };
    let end = match caught_up {
        Ok(()) => Ok(began.elapsed()),
        Err(error) => Err(format!("{error:#}; {}", site.told().await)),
    };
    let received = site.consumer.received();
    let declared = received.iter().filter(|got| got.message.gap.is_some());
    let round = Round {
        fault,
        compared: site.consumer.judge(&history),
        declared: declared.count(),
        is_loss_accepted,
        is_node_killed,
        end,
    };
    // This round's rows are no longer needed and must not slow down the next round.
    site.world
        .server
        .sql("TRUNCATE world_rows, world_commits")
        .await?;
    Ok(round)
}
