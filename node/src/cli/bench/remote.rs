//! `bench remote`: to one consumer on another node than the one that has the log, beside one on that node.
//!
//! Both nodes run in this process, with a real connection between them: what the peer API costs shows in
//! full, a network does not. No PostgreSQL is needed.

use std::{path::Path, sync::Arc, time::Duration};

use pgcapture_actors::log::ChangeLog;
use pgcapture_agreed::{
    logs::Logs,
    peer_log::readers::RemoteReaders,
    peers::Peers,
    routes::{Known, Routes},
};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Command, Node, State},
    lsn::PgTime,
};
use pgcapture_proto::peer::v1::peer_log_server::PeerLogServer;
use pgcapture_services::rpc::{capture::configure, peer_log::PeerLogService};
use pgcapture_settings::config::Config;
use pgcapture_world::Folder;
use tokio::sync::watch;
use tonic::transport::Server;

use super::{
    log::{LogArgs, Reads, fill, report},
    measure::resident_mib,
    node_side::{Listener, STREAM, Served, source},
    progress::Progress,
    report::Report,
};

/// The node that has the log.
const OWNER: &str = "owner";

/// The node that the consumer is connected to.
const OTHER: &str = "other";

/// What the result is compared with.
const PEER: &str = "the same on the agent's node";

/// The other node finds the log within this time.
const FOUND_WITHIN: Duration = Duration::from_secs(10);

pub(super) async fn run(
    args: &LogArgs,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    progress.step(format!("writing {} changes", args.rows));
    let folder = Folder::new(Some(data))?;
    let pair = Pair::start(folder.path()).await?;
    fill(pair.logs.open(STREAM)?.as_ref(), args.rows).await?;
    let here = pair.served(OWNER, folder.path()).await?;
    let there = pair.served(OTHER, folder.path()).await?;
    let (mut beside, mut ours) = (Reads::default(), Reads::default());
    for round in 1..=args.runs {
        progress.step(format!("round {round} of {}", args.runs));
        beside.add(&here, args, args.slow, data).await?;
        ours.add(&there, args, args.slow, data).await?;
        progress.result(&format!(
            "{:.0} changes/s, on the agent's node {:.0}",
            ours.last_rate(),
            beside.last_rate()
        ));
    }
    there.stop().await?;
    here.stop().await?;
    pair.listener.stop().await?;
    pair.logs.close().await;
    Ok(report("remote", args)
        .rates_beside(&ours.rates, PEER, &beside.rates)
        .figure("cpu_seconds_per_million", ours.cost())
        .figure("peer_cpu_seconds_per_million", beside.cost())
        .figure("rss_mib", resident_mib()))
}

/// Two nodes that agree on who has the log.
struct Pair {
    logs: Arc<Logs>,
    state: watch::Sender<Arc<State>>,
    peers: Peers,
    listener: Listener,
}

impl Pair {
    /// Starts the owner's listener.
    async fn start(directory: &Path) -> anyhow::Result<Self> {
        let config = Config::from_text("bench", "");
        let mut config = config.map_err(|error| anyhow::Error::msg(error.to_string()))?;
        config.node.data_dir = directory.to_owned();
        let logs = Arc::new(Logs::new(&config));
        let state = watch::Sender::<Arc<State>>::default();
        let listener = Listener::start(|address, stop| {
            state.send_replace(Arc::new(agreed(address)?));
            let service = PeerLogService {
                node: OWNER.to_owned(),
                cluster: String::new(),
                state: state.subscribe(),
                logs: Arc::clone(&logs),
                readers: RemoteReaders::default(),
                stop: stop.clone(),
            };
            Ok(configure(Server::builder()).add_service(PeerLogServer::new(service)))
        });
        Ok(Self {
            listener: listener.await?,
            logs,
            state,
            peers: Peers::new(&config)?,
        })
    }

    /// A gateway on one of the nodes.
    async fn served(&self, node: &str, directory: &Path) -> anyhow::Result<Served> {
        let routes = Routes::new(Known {
            node: node.to_owned(),
            cluster: String::new(),
            state: self.state.subscribe(),
            logs: Arc::clone(&self.logs),
            peers: self.peers.clone(),
            consensus: None,
        });
        let log = routes.log(STREAM);
        let ready = log.ready(FOUND_WITHIN).await;
        ready.map_err(anyhow::Error::msg)?;
        let log: Arc<dyn ChangeLog> = log;
        Served::start(log, &directory.join(node)).await
    }
}

/// What they agree on; both are at one address.
fn agreed(address: &str) -> anyhow::Result<State> {
    let mut state = State::default();
    state.apply(source())?;
    for (id, name) in [(1, OWNER), (2, OTHER)] {
        state.apply(Command::AddNode(Node {
            name: name.to_owned(),
            id,
            address: address.to_owned(),
            joined_at: PgTime(0),
        }))?;
    }
    state.apply(Command::Assign {
        name: STREAM.to_owned(),
        node: OWNER.to_owned(),
        after: Epoch(0),
    })?;
    Ok(state)
}
