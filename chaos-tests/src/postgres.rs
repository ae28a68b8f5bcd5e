//! An experiment on PostgreSQL itself: standbys are promoted, data directories restored, servers and the
//! way to them break, all under load. No row of the history that survives may be lost or doubled, and
//! what was undone must be declared.
//!
//! Built on `pgcapture_world`: its writer knows what it wrote, the surviving server says what it has, its
//! consumer knows what came.
//!
//! Round after round a fresh load, one fault, more load, and then the comparison. A round is judged by itself, so an
//! hour needs no more memory than a minute; changes of earlier rounds must not come again. After a finding everything is
//! made anew, so that one fault of the product does not hide the next.

mod fault;
mod report;
mod site;

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use pgcapture_world::{Load, Writer};
use rand::rngs::StdRng;
use tokio::time::{Instant, timeout};

pub use self::report::Report;
use self::{fault::Fault, report::Round, site::Site};
use crate::{
    experiment::{Experiment, Stage},
    schedule::{Deck, parse_minutes},
};

/// Commits before and after each fault, at least.
const AROUND: usize = 20;

/// A source that goes on by itself has done so by then.
const HALTS_WITHIN: Duration = Duration::from_secs(15);

/// What to run.
#[derive(Debug, Args)]
pub struct Options {
    /// How long, in minutes.
    #[arg(long, default_value = "10", value_parser = parse_minutes)]
    minutes: Duration,
    /// Only these faults, separated by commas; otherwise all.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
}

impl Experiment for Options {
    type Tally = Report;

    /// Of all files only the node's log of each round with a finding stays.
    async fn run(&self, stage: &Stage, report: &mut Report) -> Result<()> {
        let (mut random, mut deck) = (stage.random(), Deck::of(&self.faults));
        let mut site = Some(Site::open(stage).await?);
        // A slow start takes nothing from the time of the faults.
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
            kept.context("keep the node's log")?;
        }
        Ok(())
    }
}

/// One fault under load, and what the consumer got.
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
    // Before 17 the new slot of a promoted server lacks what the node had not got from the old one: that is
    // declared, and an operator lets the source go on.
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
    // The rows of this round are not changed any more, and must not slow down the next.
    site.world
        .server
        .sql("TRUNCATE world_rows, world_commits")
        .await?;
    Ok(round)
}
