//! The `pulsar` chaos scenario: `pg2pulsar` writes a topic, from which a node and a `gateway` each
//! serve a consumer.
//!
//! Faults hit these three processes, the broker, the bookie and PostgreSQL in turn.
//!
//! The checkers read the change log directly from the broker's topic, not through a node.

mod removal;
mod topic;

use std::{ops::Range, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use pgcapture_harness::{Node, Port, Pulsar, SOURCE, Server};
use rand::{RngExt as _, rngs::StdRng};
use serde_json::{Value, json};
use tokio::time::sleep;

use self::removal::{Archive, path};
use crate::{
    consumer::Consumer,
    experiment::{Experiment, RunContext},
    history::{
        reader::Recording,
        recorder::{Recorder, read_lines},
        sampler::Durable,
    },
    nemesis::{Fault as Plain, Injection, Kind},
    report::Report,
    schedule::{Deck, Length, Pause, name_of},
    trial::{self, Deployment, Plan, Trial, URI},
    workload::{load::LoadPlan, schema::CREATE},
};

const NAME: &str = "pulsar";

/// Sampling interval for the slot. An hour still has thousands of samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(450);

/// Rows in the large transaction, which exceed one topic entry.
const LARGE_ROWS: u32 = 1_500;

/// Below this rate, transfers and large transactions also become less frequent.
const FULL_RATE: u32 = 400;

/// How long a node is down or frozen.
const DOWN_MS: Range<u64> = 0..5_000;

/// How long the bookie is frozen before and after the agent is killed. The sum is shorter than the
/// bookie's ZooKeeper session timeout.
const STALLED: Duration = Duration::from_millis(1_500);

/// Message size limits that reject most entries. The lowest also reject the smallest chunks that a
/// writer tries.
const LIMIT_BYTES: Range<u32> = 700..4_000;

/// How long the `RefuseEntries` fault keeps the message size limit in place.
const LIMITED_MS: Range<u64> = 1_000..4_000;

/// Options of the `pulsar` scenario.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    length: Length,
    /// Comma-separated faults to inject; defaults to all.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Target total rows written per second.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(10..))]
    rate: u32,
    /// Minimum and maximum pause between faults, in seconds.
    #[arg(long, default_value = "1-10")]
    seconds_between: Pause,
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
                writers: 2,
                rows_per_second: self.rate,
                large_transaction_rows: LARGE_ROWS,
                with_idle_phases: true,
                pause_factor: FULL_RATE.div_ceil(self.rate),
            },
            // Require only half: a JVM starts slowly, and a fault is skipped if there is no
            // walsender.
            faults_min: self.length.faults_min().div_ceil(2),
            rows_per_second_min: self.rate / 4,
            transactions_per_second_min: 1,
        };
        let deployment = Box::pin(PulsarDeployment::open(stage, deck(&self.faults))).await?;
        *report = Report::of(&trial::run(stage, plan, deployment).await?);
        Ok(())
    }
}

/// A fault of this scenario. "Agent" means `pg2pulsar`, and "node" means one of the two processes
/// that serve consumers.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Fault {
    /// SIGKILL to the broker.
    KillBroker,
    /// SIGTERM to the broker.
    RestartBroker,
    /// SIGKILL to the bookie.
    KillBookie,
    /// The broker unloads the topic and loads it again.
    Unload,
    /// The topic has a small message size limit for a while, so that the broker rejects entries.
    RefuseEntries,
    /// The broker removes the ledgers that all consumers have acknowledged.
    RemoveAcknowledged,
    /// The agent stops, and the broker empties the topic and its state topic once the consumers
    /// have caught up.
    RemoveEverything,
    /// The agent is killed and restarted while the bookie is frozen, so its in-flight entries are
    /// neither stored nor rejected.
    KillAgentInFlight,
    /// SIGKILL to the agent.
    KillAgent,
    /// SIGKILL to the agent, and again during its startup.
    KillAgentStarting,
    /// SIGTERM to the agent.
    RestartAgent,
    /// SIGSTOP to the agent for a while.
    FreezeAgent,
    /// SIGKILL to a node.
    KillNode,
    /// SIGTERM to a node.
    RestartNode,
    /// SIGSTOP to a node for a while.
    FreezeNode,
    /// SIGKILL to the walsender.
    KillWalsender,
    /// An immediate shutdown of PostgreSQL.
    CrashPostgres,
    /// A fast shutdown of PostgreSQL.
    RestartPostgres,
}

/// Returns a deck of the chosen faults. In the default deck, faults that restart a JVM are rarer,
/// because each takes as long as several other faults.
fn deck(chosen: &[Fault]) -> Deck<Fault> {
    if !chosen.is_empty() {
        return Deck::of(chosen);
    }
    let cards = Fault::value_variants().iter().flat_map(|kind| {
        let starts_jvm = matches!(
            kind,
            Fault::KillBroker | Fault::RestartBroker | Fault::KillBookie
        );
        vec![*kind; if starts_jvm { 1 } else { 3 }]
    });
    Deck::of(&Vec::from_iter(cards))
}

struct PulsarDeployment {
    server: Server,
    /// `pg2pulsar`.
    agent: Node,
    /// A node that follows the topic.
    node: Node,
    /// A second node, started with the Go implementation's `gateway` command.
    gateway: Node,
    /// The port on which the gateway serves clients.
    gateway_port: Port,
    /// Records the messages of the gateway's consumer in `gateway_history`.
    gateway_recorder: Arc<Recorder>,
    gateway_history: PathBuf,
    pulsar: Pulsar,
    archive: Archive,
    deck: Deck<Fault>,
}

impl PulsarDeployment {
    async fn open(stage: &RunContext, deck: Deck<Fault>) -> Result<Self> {
        let pulsar = Pulsar::setup().within(&stage.dir).start();
        let (server, pulsar) = tokio::try_join!(stage.server().start(), pulsar)?;
        let pulsar = pulsar
            .context("Apache Pulsar is not installed; run: deploy/quickstart install --test")?;
        let archive = Archive::create(&pulsar).await?;
        server.sql(CREATE).await?;
        let (url, service) = (server.url("postgres"), pulsar.url());
        let agent = stage.node().command(&format!(
            "pg2pulsar --PGConnURL {url} --PGReplURL {url} --PulsarURL {service} --PulsarTopic {SOURCE} \
             --Tables ledger,accounts,marker"
        ));
        let agent = agent.start().await?;
        agent.until_logged("starting the agent").await?;
        let node = stage.node().start().await?;
        let follow = format!("source add {SOURCE} --log follow:{}", pulsar.topic(SOURCE));
        node.run(&follow).await?;
        let uris = json!({URI: {"PulsarURL": service, "PulsarTopic": SOURCE, "PulsarSubscription": "gateway"}});
        let gateway_port = Port::reserve()?;
        let address = gateway_port.address();
        let gateway = stage.node().command(&format!(
            "gateway --ListenAddr {address} --ResolverConfig {uris}"
        ));
        let gateway_history = stage.dir.join("gateway.jsonl");
        Ok(Self {
            server,
            agent,
            node,
            gateway: gateway.start().await?,
            gateway_port,
            gateway_recorder: Arc::new(Recorder::create(&gateway_history)?),
            gateway_history,
            pulsar,
            archive,
            deck,
        })
    }

    async fn inject(&mut self, fault: Fault, rng: &mut StdRng) -> Result<Injection> {
        let (server, agent, pulsar) = (&mut self.server, &mut self.agent, &mut self.pulsar);
        match fault {
            Fault::KillBroker => {
                pulsar.kill_broker(0).await?;
                pulsar.start_broker(0).await?;
            }
            Fault::RestartBroker => {
                pulsar.stop_broker(0).await?;
                pulsar.start_broker(0).await?;
            }
            Fault::KillBookie => {
                pulsar.kill_bookie().await?;
                pulsar.start_bookie().await?;
            }
            Fault::Unload => drop(pulsar.put(&path("/unload"), Value::Null).await?),
            Fault::RefuseEntries => {
                let limit = path("/maxMessageSize");
                pulsar.post(&limit, rng.random_range(LIMIT_BYTES)).await?;
                sleep(Duration::from_millis(rng.random_range(LIMITED_MS))).await;
                pulsar.delete(&limit).await?;
            }
            Fault::RemoveAcknowledged => self.archive.remove_acknowledged(pulsar).await?,
            Fault::RemoveEverything => {
                agent.ready().await?;
                agent.stop().await?;
                self.archive.remove_everything(pulsar).await?;
                agent.start_again().await?;
            }
            Fault::KillAgentInFlight => {
                pulsar.freeze_bookie().await?;
                sleep(STALLED).await;
                agent.kill().await?;
                agent.launch()?;
                sleep(STALLED).await;
                pulsar.resume_bookie()?;
            }
            Fault::KillAgent => return Plain::KillNode.inject(server, agent, rng).await,
            Fault::KillAgentStarting => {
                return Plain::KillNodeStarting.inject(server, agent, rng).await;
            }
            Fault::RestartAgent => return Plain::RestartNode.inject(server, agent, rng).await,
            Fault::FreezeAgent => return Plain::FreezeNode.inject(server, agent, rng).await,
            Fault::KillNode => return self.inject_node_fault(Kind::Kill, rng).await,
            Fault::RestartNode => return self.inject_node_fault(Kind::Restart, rng).await,
            Fault::FreezeNode => return self.inject_node_fault(Kind::Freeze, rng).await,
            Fault::KillWalsender => return Plain::KillWalsender.inject(server, agent, rng).await,
            Fault::CrashPostgres => return Plain::CrashPostgres.inject(server, agent, rng).await,
            Fault::RestartPostgres => {
                return Plain::RestartPostgres.inject(server, agent, rng).await;
            }
        }
        Ok(Injection::default())
    }

    async fn inject_node_fault(&mut self, kind: Kind, rng: &mut StdRng) -> Result<Injection> {
        let node = match rng.random() {
            true => &mut self.node,
            false => &mut self.gateway,
        };
        let diagnostic = kind.inject(node, rng.random_range(DOWN_MS)).await?;
        Ok(Injection::with_violation("node/unclean_end", diagnostic))
    }
}

impl Deployment for PulsarDeployment {
    /// A restarted broker must first recover the topic's ledgers, and the agent may have just begun
    /// its longest back-off.
    const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
    const CATCH_UP_TIMEOUT: Duration = Self::RECOVERY_TIMEOUT;
    /// The topic can be read even if the nodes are down.
    const ABORTS_ON_NODE_FAILURE: bool = false;

    fn server(&self) -> &Server {
        &self.server
    }

    fn nodes(&mut self) -> Vec<(&'static str, &mut Node)> {
        vec![
            ("pg2pulsar", &mut self.agent),
            ("node", &mut self.node),
            ("gateway", &mut self.gateway),
        ]
    }

    fn observe(&self, trial: &mut Trial) {
        for (address, recorder) in [
            (self.node.address(), &trial.recorder),
            (self.gateway_port.address(), &self.gateway_recorder),
        ] {
            let manner = Recording::of_rows(recorder);
            trial.consumers.push(Consumer::start(address, URI, manner));
        }
        let durable = Durable::InLog(self.agent.metrics());
        trial.sample(&self.server, durable, SAMPLE_INTERVAL);
    }

    async fn inject_fault(&mut self, _: u32, rng: &mut StdRng) -> Result<(String, Injection)> {
        let fault = self.deck.deal(rng);
        let strike = self.inject(fault, rng).await;
        Ok((name_of(&fault), strike.context(name_of(&fault))?))
    }

    async fn conclude(&mut self, trial: &mut Trial) -> Result<()> {
        trial.catch_up(self).await?;
        trial.stop_nodes(self).await?;
        self.gateway_recorder.finish()?;
        let messages = self.archive.finish(&self.pulsar).await?;
        let of_gateway = read_lines(&self.gateway_history)?;
        topic::record(messages, of_gateway, &trial.recorder)
    }
}
