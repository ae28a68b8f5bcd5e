//! The `run` chaos scenario, which injects faults into a single node and its source.
//!
//! At the end the change log is scanned once through the API. Both the log and the messages that a
//! legacy consumer received must match what the writers committed.

use anyhow::Result;
use clap::{Args, ValueEnum};
use pgcapture_harness::{Node, SOURCE, Server};
use rand::{RngExt as _, rngs::StdRng};

use crate::{
    consumer::Consumer,
    experiment::{Experiment, RunContext},
    history::{
        reader::{Recording, scan},
        sampler::{self, Durable},
    },
    nemesis::{Fault, Injection},
    report::Report,
    schedule::{Length, Pause, name_of},
    trial::{self, Deployment, LAST_MARKER, Plan, Trial, URI},
    workload::{load::LoadPlan, schema::CREATE},
};

/// Minimum transactions per second for a run to pass.
const TRANSACTIONS_PER_SECOND_MIN: u32 = 5;

/// Options of the `run` scenario.
#[derive(Debug, Args)]
pub struct Options {
    /// Which faults to inject.
    #[arg(long, value_enum, default_value = "kill-node")]
    scenario: FaultSet,
    /// Number of faults to inject.
    #[arg(long, default_value_t = 50)]
    kills: u32,
    /// Minimum and maximum pause between faults, in seconds.
    #[arg(long, default_value = "0.1-2.5")]
    seconds_between: Pause,
    /// Number of concurrent writers.
    #[arg(long, default_value_t = 4)]
    writers: u32,
    /// Target total rows written per second.
    #[arg(long, default_value_t = 1500)]
    rate: u32,
    /// Rows in the occasional large transaction; 0 disables it.
    #[arg(long, default_value_t = 20_000)]
    large: u32,
    /// Minimum rows written per second for the run to pass.
    #[arg(long, default_value_t = 500)]
    min_rate: u32,
}

impl Experiment for Options {
    type Tally = Report;

    fn name(&self) -> Option<String> {
        Some(name_of(&self.scenario))
    }

    async fn run(&self, stage: &RunContext, report: &mut Report) -> Result<()> {
        let plan = Plan {
            name: name_of(&self.scenario),
            length: Length::faults(self.kills),
            pause: self.seconds_between,
            load: LoadPlan {
                writers: self.writers,
                rows_per_second: self.rate,
                large_transaction_rows: self.large,
                with_idle_phases: true,
                pause_factor: 1,
            },
            faults_min: self.kills,
            rows_per_second_min: self.min_rate,
            transactions_per_second_min: TRANSACTIONS_PER_SECOND_MIN,
        };
        let server = stage.server().start().await?;
        server.sql(CREATE).await?;
        let deployment = OneNode {
            node: stage.node_of(&server).await?,
            server,
            faults: self.scenario,
        };
        *report = Report::of(&trial::run(stage, plan, deployment).await?);
        Ok(())
    }
}

/// The set of faults that a run draws from.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum FaultSet {
    /// Kill the node, and one time in five kill it again during startup.
    KillNode,
    /// Kill, crash and restart PostgreSQL.
    Postgres,
    /// Inject all kinds of faults.
    Mixed,
}

impl FaultSet {
    fn choose(self, rng: &mut StdRng) -> Fault {
        let (of_node, of_postgres) = match rng.random_range(0..4) {
            0 => (Fault::KillNode, Fault::KillWalsender),
            1 => (Fault::KillNodeStarting, Fault::KillPostmaster),
            2 => (Fault::RestartNode, Fault::CrashPostgres),
            _ => (Fault::FreezeNode, Fault::RestartPostgres),
        };
        match self {
            Self::KillNode if rng.random_bool(0.2) => Fault::KillNodeStarting,
            Self::KillNode => Fault::KillNode,
            Self::Postgres => of_postgres,
            Self::Mixed if rng.random_bool(0.5) => of_postgres,
            Self::Mixed => of_node,
        }
    }
}

struct OneNode {
    server: Server,
    node: Node,
    faults: FaultSet,
}

impl Deployment for OneNode {
    fn server(&self) -> &Server {
        &self.server
    }

    fn nodes(&mut self) -> Vec<(&'static str, &mut Node)> {
        vec![("the node", &mut self.node)]
    }

    fn observe(&self, trial: &mut Trial) {
        let manner = Recording::of_rows(&trial.recorder);
        let consumer = Consumer::start(self.node.address(), URI, manner);
        trial.consumers.push(consumer);
        let durable = Durable::InLog(self.node.metrics());
        trial.sample(&self.server, durable, sampler::DEFAULT_INTERVAL);
    }

    async fn inject_fault(&mut self, _: u32, rng: &mut StdRng) -> Result<(String, Injection)> {
        let fault = self.faults.choose(rng);
        let strike = fault.inject(&mut self.server, &mut self.node, rng).await?;
        Ok((name_of(&fault), strike))
    }

    async fn conclude(&mut self, trial: &mut Trial) -> Result<()> {
        if trial.is_aborted {
            // No node is running, so the change log cannot be read.
            return trial.stop_observers().await;
        }
        trial.catch_up(self).await?;
        let (address, recorder) = (self.node.address(), &trial.recorder);
        if let Err(error) = scan(&address, SOURCE, recorder, LAST_MARKER).await {
            recorder.record_violation("liveness/log_unreadable", format!("{error:#}"))?;
        }
        trial.stop_nodes(self).await
    }
}
