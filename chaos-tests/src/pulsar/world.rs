//! The processes of the scenario, and how each fault is brought about and healed.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result};
use pgcapture_world::{Node, Port, Pulsar, SOURCE};
use rand::{Rng as _, rngs::StdRng};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fault::Fault;
use crate::{
    nemesis::{self, Fault as Plain, Strike, node::Kind},
    scenario::URI,
    workload::schema::CREATE,
};

/// How long a node is away or frozen.
const AWAY_MS: std::ops::Range<u64> = 0..5_000;

/// How long the bookie is frozen before and after the agent's death: together less than its session with ZooKeeper.
const STALLED: Duration = Duration::from_millis(1_500);

/// See the module.
#[derive(Debug)]
pub struct World {
    /// PostgreSQL, and `pg2pulsar` as its node.
    pub capture: nemesis::World,
    /// A node that follows the topic.
    pub node: Node,
    /// Another, with the command of the Go program.
    pub gateway: Node,
    /// Where that one serves its clients.
    pub gateway_port: Port,
    /// The broker and what it needs.
    pub pulsar: Pulsar,
}

impl World {
    /// Starts everything and makes the tables.
    ///
    /// # Errors
    ///
    /// When something does not start, or Pulsar is not installed.
    pub async fn set_up(dir: &Path, binary: &Path, pg_bin: Option<&Path>) -> Result<Self> {
        let server = nemesis::server(pg_bin, dir).start();
        let (server, pulsar) = tokio::try_join!(server, Pulsar::setup().within(dir).start())?;
        let pulsar =
            pulsar.context("there is no Apache Pulsar: deploy/quickstart install --test")?;
        pulsar.keep_everything("public/default").await?;
        server.sql(CREATE).await?;
        let (url, service) = (server.url("postgres"), pulsar.url());
        let setup = || nemesis::node(binary, dir);
        let agent = setup().command(&format!(
            "pg2pulsar --PGConnURL {url} --PGReplURL {url} --PulsarURL {service} --PulsarTopic {SOURCE} \
             --Tables ledger,accounts,marker"
        ));
        let agent = agent.start().await?;
        agent.until_logged("starting the agent").await?;
        let node = setup().start().await?;
        let follow = format!("source add {SOURCE} --log follow:{}", pulsar.topic(SOURCE));
        node.run(&follow).await?;
        let uris = json!({URI: {"PulsarURL": service, "PulsarTopic": SOURCE, "PulsarSubscription": "gateway"}});
        let gateway_port = Port::reserve()?;
        let address = gateway_port.address();
        let gateway = setup().command(&format!(
            "gateway --ListenAddr {address} --ResolverConfig {uris}"
        ));
        Ok(Self {
            capture: nemesis::World {
                server,
                node: agent,
            },
            node,
            gateway: gateway.start().await?,
            gateway_port,
            pulsar,
        })
    }

    /// Returns the processes of the product with their names.
    pub const fn programs(&mut self) -> [(&'static str, &mut Node); 3] {
        [
            ("pg2pulsar", &mut self.capture.node),
            ("node", &mut self.node),
            ("gateway", &mut self.gateway),
        ]
    }

    /// Brings a fault about and heals it: when this returns, every process runs again.
    ///
    /// # Errors
    ///
    /// When the world itself broke: a process cannot be signalled, or does not start.
    pub async fn strike(&mut self, fault: Fault, rng: &mut StdRng) -> Result<Strike> {
        let (capture, pulsar) = (&mut self.capture, &mut self.pulsar);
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
            Fault::Unload => {
                let unload = format!("/admin/v2/persistent/public/default/{SOURCE}/unload");
                pulsar.put(&unload, Value::Null).await?;
            }
            Fault::KillAgentInFlight => {
                pulsar.signal_bookie(Signal::STOP)?;
                sleep(STALLED).await;
                capture.node.kill().await?;
                capture.node.launch()?;
                sleep(STALLED).await;
                pulsar.signal_bookie(Signal::CONT)?;
            }
            Fault::KillAgent => return Plain::KillNode.strike(capture, rng).await,
            Fault::KillAgentStarting => return Plain::KillNodeStarting.strike(capture, rng).await,
            Fault::RestartAgent => return Plain::RestartNode.strike(capture, rng).await,
            Fault::FreezeAgent => return Plain::FreezeNode.strike(capture, rng).await,
            Fault::KillNode => return self.strike_node(Kind::Kill, rng).await,
            Fault::RestartNode => return self.strike_node(Kind::Restart, rng).await,
            Fault::FreezeNode => return self.strike_node(Kind::Freeze, rng).await,
            Fault::KillWalsender => return Plain::KillWalsender.strike(capture, rng).await,
            Fault::CrashPostgres => return Plain::CrashPostgres.strike(capture, rng).await,
            Fault::RestartPostgres => return Plain::RestartPostgres.strike(capture, rng).await,
        }
        Ok(Strike::INSTALLED)
    }

    async fn strike_node(&mut self, kind: Kind, rng: &mut StdRng) -> Result<Strike> {
        let node = if rng.random() {
            &mut self.node
        } else {
            &mut self.gateway
        };
        let lasts = Duration::from_millis(rng.random_range(AWAY_MS));
        let trouble = kind.strike(node, lasts).await?;
        Ok(trouble.map_or(Strike::INSTALLED, |what| {
            Strike::with_trouble("node/unclean_end", what)
        }))
    }
}
