//! The `cluster` chaos scenario: two of three nodes are killed, restarted and frozen in turn under
//! write load.
//!
//! A consumer keeps a single stream open on the third node and must receive exactly what the
//! writers committed.
//!
//! The checkers use this stream in place of the change log. In a cluster a node's log may be reset,
//! so no single log has to be complete, but the stream does.

mod fault;
pub mod report;

use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use pgcapture_harness::{Cluster, Node, Server};
use rand::rngs::StdRng;

use self::{fault::Fault, report::Report};
use crate::{
    consumer::Consumer,
    experiment::{Experiment, RunContext},
    history::{
        reader::Recording,
        sampler::{self, Durable},
    },
    nemesis::{Injection, failure_of},
    schedule::{Length, Pause},
    trial::{self, Deployment, Plan, Trial, URI},
    workload::{load::LoadPlan, schema::CREATE},
};

const NAME: &str = "cluster";

/// Average rows per writer transaction: half have one row, and half have two to twelve.
const ROWS_PER_TRANSACTION: u32 = 4;

/// Index of the consumer's node, which never gets a fault.
const READER: usize = 2;

/// Timeout for moving the source, until PostgreSQL shows the new node.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Options of the `cluster` scenario.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    length: Length,
    /// Minimum and maximum pause between faults, in seconds.
    #[arg(long, default_value = "0.5-6")]
    seconds_between: Pause,
    /// Number of concurrent writers.
    #[arg(long, default_value_t = 8)]
    writers: u32,
    /// Target total transactions per second, with four rows each on average.
    #[arg(long, default_value_t = 500)]
    rate: u32,
    /// Minimum transactions per second for the run to pass.
    #[arg(long, default_value_t = 250)]
    min_rate: u32,
    /// Rows in the occasional large transaction; 0 disables it.
    #[arg(long, default_value_t = 3_000)]
    large: u32,
}

impl Experiment for Options {
    type Tally = Report;

    fn name(&self) -> Option<String> {
        Some(NAME.to_owned())
    }

    async fn run(&self, stage: &RunContext, report: &mut Report) -> Result<()> {
        let plan = Plan {
            name: NAME.to_owned(),
            length: self.length,
            pause: self.seconds_between,
            load: LoadPlan {
                writers: self.writers,
                rows_per_second: self.rate * ROWS_PER_TRANSACTION,
                large_transaction_rows: self.large,
                with_idle_phases: false,
                pause_factor: 1,
            },
            faults_min: self.length.faults_min(),
            // This scenario's load is specified in transactions, not rows.
            rows_per_second_min: 0,
            transactions_per_second_min: self.min_rate,
        };
        let cluster = Cluster::start(stage.server(), vec![stage.node(); READER + 1]).await?;
        cluster.captures(CREATE, "--tables public.*").await?;
        *report = Report::of(&trial::run(stage, plan, cluster).await?);
        Ok(())
    }
}

impl Deployment for Cluster {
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
        // The slot must not advance past what the consumer has received.
        let durable = Durable::Consumed(consumer.progress.clone());
        trial.consumers.push(consumer);
        trial.sample(&self.server, durable, sampler::DEFAULT_INTERVAL);
    }

    async fn inject_fault(&mut self, number: u32, rng: &mut StdRng) -> Result<(String, Injection)> {
        let fault = Fault::draw(number, rng);
        let mut not_moved = None;
        if fault.with_source {
            let what = format!("the source to move to n{}", fault.victim + 1);
            let moved = self.move_source(READER, fault.victim);
            not_moved = failure_of(MOVE_TIMEOUT, &what, moved).await;
        }
        let mut strike = Injection::with_violation("liveness/not_moved", not_moved);
        let name = fault.name(self.owner_now().await? == Some(fault.victim));
        let victim = self.nodes.get_mut(fault.victim).context(
            "the fault's target must be one of the three \
             nodes",
        )?;
        if let Some(what) = fault.kind.inject(victim, fault.duration_ms).await? {
            strike.violations.push(("node/ended_badly", what));
        }
        Ok((name, strike))
    }

    async fn conclude(&mut self, trial: &mut Trial) -> Result<()> {
        trial.catch_up(self).await?;
        trial.stop_nodes(self).await
    }
}
