//! The experiment `cluster`: three nodes, two of which are killed, restarted and frozen in turn while
//! writers write; what a consumer of the third is given on one stream, which it never leaves, must be
//! what the writers committed.
//!
//! The stream stands in the place of the log: in a cluster a node's log may start anew, so that no log need hold
//! everything; the stream must.

mod fault;
pub mod report;

use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use pgcapture_world::{Cluster, Node, Server};
use rand::rngs::StdRng;

use self::{fault::Fault, report::Report};
use crate::{
    consumer::Consumer,
    experiment::{Experiment, Stage},
    history::{
        reader::Recording,
        sampler::{self, Durable},
    },
    nemesis::{Strike, trouble_of},
    schedule::{Length, Pause},
    trial::{self, Plan, Site, Trial, URI},
    workload::{load::LoadPlan, schema::CREATE},
};

const NAME: &str = "cluster";

/// Rows of a writer's transaction, on average: half have one, half two to twelve.
const ROWS_PER_TRANSACTION: u32 = 4;

/// The node that is never struck: the consumer's.
const READER: usize = 2;

/// How long a move may take, until the server sees the other node.
const MOVED_WITHIN: Duration = Duration::from_secs(30);

/// What to run.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    length: Length,
    /// Shortest and longest pause between two faults, in seconds.
    #[arg(long, default_value = "0.5-6")]
    seconds_between: Pause,
    /// Concurrent writers.
    #[arg(long, default_value_t = 8)]
    writers: u32,
    /// Transactions a second that they aim at together, of four rows on average.
    #[arg(long, default_value_t = 500)]
    rate: u32,
    /// Transactions a second below which the run is not a pass.
    #[arg(long, default_value_t = 250)]
    min_rate: u32,
    /// Rows of the large transaction that is written now and then; 0 for none.
    #[arg(long, default_value_t = 3_000)]
    large: u32,
}

impl Experiment for Options {
    type Tally = Report;

    fn name(&self) -> Option<String> {
        Some(NAME.to_owned())
    }

    async fn run(&self, stage: &Stage, report: &mut Report) -> Result<()> {
        let plan = Plan {
            name: NAME.to_owned(),
            length: self.length,
            pause: self.seconds_between,
            load: LoadPlan {
                writers: self.writers,
                rows_per_second: self.rate * ROWS_PER_TRANSACTION,
                large_transaction_rows: self.large,
                with_rests: false,
                pause_factor: 1,
            },
            faults_min: self.length.faults_min(),
            // What is aimed at are transactions.
            rows_per_second_min: 0,
            transactions_per_second_min: self.min_rate,
        };
        let cluster = Cluster::start(stage.server(), vec![stage.node(); READER + 1]).await?;
        cluster.captures(CREATE, "--tables public.*").await?;
        *report = Report::of(&trial::run(stage, plan, cluster).await?);
        Ok(())
    }
}

impl Site for Cluster {
    fn server(&self) -> &Server {
        &self.server
    }

    fn nodes(&mut self) -> Vec<(&'static str, &mut Node)> {
        let names = ["n1", "n2", "n3"].into_iter();
        names.zip(&mut self.nodes).rev().collect()
    }

    fn observe(&self, trial: &mut Trial) {
        let manner = Recording::of_transactions(&trial.recorder);
        let consumer = Consumer::start(self.node(READER).address(), URI, manner);
        // The slot may not pass what the consumer has.
        let durable = Durable::Consumed(consumer.progress.clone());
        trial.consumers.push(consumer);
        trial.sample(&self.server, durable, sampler::OFTEN);
    }

    async fn strike(&mut self, number: u32, rng: &mut StdRng) -> Result<(String, Strike)> {
        let fault = Fault::draw(number, rng);
        let mut not_moved = None;
        if fault.with_source {
            let what = format!("the source to go to n{}", fault.victim + 1);
            let moved = self.move_source(READER, fault.victim);
            not_moved = trouble_of(MOVED_WITHIN, &what, moved).await;
        }
        let mut strike = Strike::showing("liveness/not_moved", not_moved);
        let name = fault.name(self.owner_now().await? == Some(fault.victim));
        let victim = self.nodes.get_mut(fault.victim).context("one of three")?;
        if let Some(what) = fault.kind.strike(victim, fault.lasts_ms).await? {
            strike.troubles.push(("node/ended_badly", what));
        }
        Ok((name, strike))
    }

    async fn conclude(&mut self, trial: &mut Trial) -> Result<()> {
        trial.catch_up(self).await?;
        trial.end_nodes(self).await
    }
}
