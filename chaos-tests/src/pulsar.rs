//! The experiment `pulsar`: `pg2pulsar` writes a topic, a node and a `gateway` each serve a consumer from it, and all
//! of them, the broker, the bookie and PostgreSQL are struck in turn.
//!
//! The log that the judges see is the topic as the broker has it, not what a node makes of it.

mod removal;
mod topic;

use std::{ops::Range, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use pgcapture_world::{Node, Port, Pulsar, SOURCE, Server};
use rand::{Rng as _, rngs::StdRng};
use serde_json::{Value, json};
use tokio::time::sleep;

use self::removal::{Archive, path};
use crate::{
    consumer::Consumer,
    experiment::{Experiment, Stage},
    history::{
        reader::Recording,
        recorder::{Recorder, read_lines},
        sampler::Durable,
    },
    nemesis::{Fault as Plain, Kind, Strike},
    report::Report,
    schedule::{Deck, Length, Pause, name_of},
    trial::{self, Plan, Site, Trial, URI},
    workload::{load::LoadPlan, schema::CREATE},
};

const NAME: &str = "pulsar";

/// Pause between two looks at the slot: an hour has thousands all the same.
const SAMPLE_PAUSE: Duration = Duration::from_millis(450);

/// Rows of the large transaction: more than one entry of the topic holds.
const LARGE_ROWS: u32 = 1_500;

/// Below this rate transfers and large transactions come more rarely too.
const FULL_RATE: u32 = 400;

/// How long a node is away or frozen.
const AWAY_MS: Range<u64> = 0..5_000;

/// How long the bookie is frozen before and after the agent's death: together less than its session with ZooKeeper.
const STALLED: Duration = Duration::from_millis(1_500);

/// Message size limits that refuse most entries. The lowest also refuse the smallest pieces that a writer tries.
const LIMIT_BYTES: Range<u32> = 700..4_000;

/// How long such a limit applies.
const LIMITED_MS: Range<u64> = 1_000..4_000;

/// What to run.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    length: Length,
    /// Only these faults, separated by commas; otherwise all.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Rows a second that the writers aim at together.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(10..))]
    rate: u32,
    /// Shortest and longest pause between two faults, in seconds.
    #[arg(long, default_value = "1-10")]
    seconds_between: Pause,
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
                writers: 2,
                rows_per_second: self.rate,
                large_transaction_rows: LARGE_ROWS,
                with_rests: true,
                pause_factor: FULL_RATE.div_ceil(self.rate),
            },
            // The start of a JVM takes its time, and a fault may find no walsender.
            faults_min: self.length.faults_min().div_ceil(2),
            rows_per_second_min: self.rate / 4,
            transactions_per_second_min: 1,
        };
        let site = Box::pin(AroundTopic::open(stage, deck(&self.faults))).await?;
        *report = Report::of(&trial::run(stage, plan, site).await?);
        Ok(())
    }
}

/// One fault. The agent is `pg2pulsar`; a node is one of the two that serve consumers.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Fault {
    /// SIGKILL to the broker.
    KillBroker,
    /// SIGTERM to the broker.
    RestartBroker,
    /// SIGKILL to the bookie.
    KillBookie,
    /// The broker gives the topic up and loads it again.
    Unload,
    /// The topic has a small message size limit for a while, so that the broker refuses entries.
    RefuseEntries,
    /// The broker removes the ledgers that all consumers have acknowledged.
    RemoveAcknowledged,
    /// The agent stops, and the broker empties the topic and its state topic once the consumers have everything.
    RemoveEverything,
    /// The agent is killed and started while the bookie is frozen: what it had sent is neither stored nor refused.
    KillAgentInFlight,
    /// SIGKILL to the agent.
    KillAgent,
    /// The same, and again while it starts.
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
    /// A fast one.
    RestartPostgres,
}

/// Returns a deck of the faults that were chosen. Of all kinds some come more rarely: the start of a JVM takes as long
/// as several others.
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

struct AroundTopic {
    server: Server,
    /// `pg2pulsar`.
    agent: Node,
    /// A node that follows the topic.
    node: Node,
    /// Another, with the command of the Go program.
    gateway: Node,
    /// Where that one serves its clients.
    gateway_port: Port,
    /// What its consumer is given, and the file of that.
    of_gateway: Arc<Recorder>,
    gateway_history: PathBuf,
    pulsar: Pulsar,
    archive: Archive,
    deck: Deck<Fault>,
}

impl AroundTopic {
    async fn open(stage: &Stage, deck: Deck<Fault>) -> Result<Self> {
        let pulsar = Pulsar::setup().within(&stage.dir).start();
        let (server, pulsar) = tokio::try_join!(stage.server().start(), pulsar)?;
        let pulsar =
            pulsar.context("there is no Apache Pulsar: deploy/quickstart install --test")?;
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
            of_gateway: Arc::new(Recorder::create(&gateway_history)?),
            gateway_history,
            pulsar,
            archive,
            deck,
        })
    }

    async fn bring_about(&mut self, fault: Fault, rng: &mut StdRng) -> Result<Strike> {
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
            Fault::KillAgent => return Plain::KillNode.strike(server, agent, rng).await,
            Fault::KillAgentStarting => {
                return Plain::KillNodeStarting.strike(server, agent, rng).await;
            }
            Fault::RestartAgent => return Plain::RestartNode.strike(server, agent, rng).await,
            Fault::FreezeAgent => return Plain::FreezeNode.strike(server, agent, rng).await,
            Fault::KillNode => return self.strike_node(Kind::Kill, rng).await,
            Fault::RestartNode => return self.strike_node(Kind::Restart, rng).await,
            Fault::FreezeNode => return self.strike_node(Kind::Freeze, rng).await,
            Fault::KillWalsender => return Plain::KillWalsender.strike(server, agent, rng).await,
            Fault::CrashPostgres => return Plain::CrashPostgres.strike(server, agent, rng).await,
            Fault::RestartPostgres => {
                return Plain::RestartPostgres.strike(server, agent, rng).await;
            }
        }
        Ok(Strike::default())
    }

    async fn strike_node(&mut self, kind: Kind, rng: &mut StdRng) -> Result<Strike> {
        let node = match rng.random() {
            true => &mut self.node,
            false => &mut self.gateway,
        };
        let trouble = kind.strike(node, rng.random_range(AWAY_MS)).await?;
        Ok(Strike::showing("node/unclean_end", trouble))
    }
}

impl Site for AroundTopic {
    /// A broker that has started has yet to recover the topic's ledgers, and the agent may just have begun its longest
    /// pause.
    const RECOVERED_WITHIN: Duration = Duration::from_secs(120);
    const CAUGHT_UP_WITHIN: Duration = Self::RECOVERED_WITHIN;
    /// The topic is there without the nodes.
    const GIVES_UP: bool = false;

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
            (self.gateway_port.address(), &self.of_gateway),
        ] {
            let manner = Recording::of_rows(recorder);
            trial.consumers.push(Consumer::start(address, URI, manner));
        }
        let durable = Durable::InLog(self.agent.metrics());
        trial.sample(&self.server, durable, SAMPLE_PAUSE);
    }

    async fn strike(&mut self, _: u32, rng: &mut StdRng) -> Result<(String, Strike)> {
        let fault = self.deck.deal(rng);
        let strike = self.bring_about(fault, rng).await;
        Ok((name_of(&fault), strike.context(name_of(&fault))?))
    }

    async fn conclude(&mut self, trial: &mut Trial) -> Result<()> {
        trial.catch_up(self).await?;
        trial.end_nodes(self).await?;
        self.of_gateway.finish()?;
        let messages = self.archive.finish(&self.pulsar).await?;
        let of_gateway = read_lines(&self.gateway_history)?;
        topic::record(messages, of_gateway, &trial.recorder)
    }
}
