//! `bench log` and `bench remote`: throughput from a prefilled change log to consumers in another
//! process. No PostgreSQL is needed.
//!
//! `remote` compares consumers on another node with consumers on the node that stores the change
//! log. Both nodes run in this process and use a real connection, so the result includes the full
//! cost of the peer API but not that of a network.

mod program;

use std::{path::Path, sync::Arc, time::Duration};

use clap::{Args, ValueEnum};
use pgcapture_actors::log::ChangeLog;
use pgcapture_cluster::{
    logs::Logs,
    peer_log::readers::RemoteReaders,
    peers::Peers,
    routes::{RouteContext, Routes},
};
use pgcapture_config::{config::Config, process::raise_open_files};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{Command, Node, State},
    log::batch::{BatchBuilder, EntryKind},
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{Change, Field, Message, field, message};
use pgcapture_server::rpc::{
    capture::configure,
    peer_log::{LogServer, PeerLogService},
};
use prost::Message as _;
use tokio::sync::watch;
use tonic::transport::Server;

use super::{
    consumer::{ClientKind, ConsumerSet, ConsumerSpec, Done},
    context::{Bench, rounds},
    measure::{Cost, CpuScope, resident_mib, with_memory},
    node_side::{GatewayServer, Listener, LogBackendArgs, LogFactory, STREAM, source},
    report::{Figures, Report, value_name},
};

/// Changes per transaction in the change log.
pub(super) const TRANSACTION_CHANGES: u64 = 1_000;

/// LSN distance between two transactions.
const TRANSACTION_WAL_BYTES: u64 = 256 << 10;

/// Changes per message in batched delivery.
const BATCH_SIZE: u32 = 1_000;

/// Maximum number of fast or slow consumers. Each needs a connection and leaves a subscription
/// behind in every round.
const CONSUMERS_MAX: i64 = 2_000;

/// The node that stores the change log.
const OWNER: &str = "owner";

/// The node that the consumer is connected to.
const OTHER: &str = "other";

/// Timeout for the other node to locate the change log.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// How changes are delivered to the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Delivery {
    /// One change per message, acknowledged individually, as legacy clients do.
    Single,
    /// Many changes per message, acknowledged together.
    Batch,
}

impl Delivery {
    /// Returns the changes per message; 0 disables batching.
    pub(super) const fn batch(self) -> u32 {
        match self {
            Self::Single => 0,
            Self::Batch => BATCH_SIZE,
        }
    }
}

/// Arguments of `bench log` and `bench remote`.
#[derive(Args, Debug)]
pub(super) struct LogArgs {
    /// How changes are delivered to the consumer.
    #[arg(long, value_enum, default_value_t = Delivery::Single)]
    delivery: Delivery,
    /// Client implementation of the consumer.
    #[arg(long, value_enum, default_value_t = ClientKind::Generated)]
    client: ClientKind,
    /// Number of concurrent consumers, each reading all changes; the reported rate is their sum.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=CONSUMERS_MAX))]
    consumers: u32,
    /// Number of additional slow consumers, which take 10 ms per change.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=CONSUMERS_MAX))]
    slow: u32,
    /// External consumer to measure, such as "python3 consumer.py".
    ///
    /// It receives the arguments ADDRESS STREAM/NAME and must print one line per change.
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["delivery", "client", "consumers"])]
    consumer: Option<String>,
    /// Changes per run.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    rows: u64,
    /// Number of rounds, of which the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
}

/// The result of reading the change log once.
#[derive(Debug)]
struct Read {
    /// Changes per second.
    rate: f64,
    /// CPU seconds of this process per million changes.
    cpu: f64,
    /// CPU seconds of the consumers per million changes.
    consumer_cpu: f64,
    /// Peak resident memory of this process.
    peak_mib: f64,
}

impl LogArgs {
    /// Runs one round, in which the consumers read the whole change log alongside `slow` slow
    /// consumers.
    async fn read(
        &self,
        served: &GatewayServer,
        round: u32,
        slow: u32,
        bench: &Bench,
    ) -> anyhow::Result<Read> {
        raise_open_files();
        let order = |number| {
            // A new subscription, which starts at the beginning of the change log.
            let uri = format!("{STREAM}/{}-{slow}-{number}", round - 1);
            ConsumerSpec {
                batch: self.delivery.batch(),
                client: self.client,
                ..ConsumerSpec::new(served.address(), &uri, self.rows)
            }
        };
        let mut children = Vec::new();
        if slow > 0 {
            let orders = (self.consumers..self.consumers + slow).map(order);
            children.push(ConsumerSet::Slow(orders.collect()).start().await?);
        }
        let read = async {
            if let Some(line) = &self.consumer {
                return program::run(line, &order(0), &bench.data).await;
            }
            let crowd = ConsumerSet::Fast((0..self.consumers).map(order).collect());
            let mut child = crowd.start().await?;
            let done: Done = child.response().await?;
            children.push(child);
            Ok(done.cost)
        };
        let meter = CpuScope::Own.meter();
        let (consumers, peak_mib): (Cost, f64) = with_memory(resident_mib, Box::pin(read)).await?;
        let own = meter.read();
        for child in children {
            child.end().await?;
        }
        let changes = self.rows.saturating_mul(self.consumers.into());
        Ok(Read {
            rate: consumers.rate(changes),
            cpu: own.per_million(changes),
            consumer_cpu: consumers.per_million(changes),
            peak_mib,
        })
    }

    /// Starts a report with the parameters that both benchmarks share.
    fn report(&self, benchmark: &str) -> Report {
        let is_ours = self.consumer.is_none();
        let client = self
            .consumer
            .clone()
            .unwrap_or_else(|| value_name(self.client));
        Report::new(benchmark)
            .param("delivery", is_ours.then(|| value_name(self.delivery)))
            .param("client", client)
            .param("consumers", self.consumers)
            .param("slow_consumers", self.slow)
            .param("rows", self.rows)
            .param("transaction_rows", TRANSACTION_CHANGES)
            .runs(self.runs)
    }
}

/// `bench log`.
pub(super) async fn local(
    args: &LogArgs,
    backend: &LogBackendArgs,
    bench: &Bench,
) -> anyhow::Result<Report> {
    let keeper = LogFactory::start(backend, bench).await?;
    bench.step(format!("writing {} changes", args.rows));
    let node = keeper.open(bench).await?;
    fill(node.log.as_ref(), args.rows).await?;
    let served = node.serve().await?;
    let mut figures = Figures::with_baseline("the same without slow ones");
    figures.record("rss_before_mib", resident_mib());
    for (number, round) in rounds(args.runs) {
        bench.step(round);
        if args.slow > 0 {
            let alone = args.read(&served, number, 0, bench).await?;
            figures.theirs.push(alone.rate);
        }
        let read = args.read(&served, number, args.slow, bench).await?;
        bench.result(&format!(
            "{:.0} changes/s, {:.2} s of CPU per 1 M changes, consumer {:.2}",
            read.rate, read.cpu, read.consumer_cpu
        ));
        figures.ours.push(read.rate);
        figures.record("cpu_seconds_per_million", read.cpu);
        figures.record("consumer_cpu_seconds_per_million", read.consumer_cpu);
        figures.record("rss_peak_mib", read.peak_mib);
    }
    served.stop().await?;
    node.close().await;
    figures.record("rss_mib", resident_mib());
    let report = args.report("log").param("log", keeper.as_str());
    Ok(report.figures(&figures))
}

/// `bench remote`.
pub(super) async fn remote(args: &LogArgs, bench: &Bench) -> anyhow::Result<Report> {
    bench.step(format!("writing {} changes", args.rows));
    let folder = bench.folder()?;
    let pair = Pair::start(folder.path()).await?;
    fill(pair.logs.open(STREAM)?.as_ref(), args.rows).await?;
    let here = pair.served(OWNER, folder.path()).await?;
    let there = pair.served(OTHER, folder.path()).await?;
    let mut figures = Figures::with_baseline("the same on the agent's node");
    for (number, round) in rounds(args.runs) {
        bench.step(round);
        let beside = args.read(&here, number, args.slow, bench).await?;
        let ours = args.read(&there, number, args.slow, bench).await?;
        bench.result(&format!(
            "{:.0} changes/s, on the agent's node {:.0}",
            ours.rate, beside.rate
        ));
        figures.ours.push(ours.rate);
        figures.theirs.push(beside.rate);
        figures.record("cpu_seconds_per_million", ours.cpu);
        figures.record("peer_cpu_seconds_per_million", beside.cpu);
    }
    there.stop().await?;
    here.stop().await?;
    pair.listener.stop().await?;
    pair.logs.close().await;
    figures.record("rss_mib", resident_mib());
    Ok(args.report("remote").figures(&figures))
}

/// Appends `count` inserts, each with six columns and about 150 bytes.
pub(super) async fn fill(log: &dyn ChangeLog, count: u64) -> anyhow::Result<()> {
    let mut writer = log.open_writer(Epoch(1)).await?;
    let field = |name: &str, oid, value: &[u8]| Field {
        name: name.to_owned(),
        oid,
        value: Some(field::Value::Binary(value.to_vec().into())),
        ..Field::default()
    };
    let mut builder = BatchBuilder::default();
    for index in 0..count {
        let number = index.to_be_bytes();
        let change = Change {
            schema: "public".to_owned(),
            table: "t".to_owned(),
            new: vec![
                field("id", 20, &number),
                field("branch", 23, &[0, 0, 0, 1]),
                field("balance", 23, &[0, 0, 0, 7]),
                field("changed_at", 1184, &number),
                field("filler", 25, &[b'x'; 80]),
                field("label", 1043, b"v1234567"),
            ],
            ..Change::default()
        };
        let payload = Message {
            r#type: Some(message::Type::Change(change)),
        };
        let lsn = Lsn((1 + index / TRANSACTION_CHANGES) * TRANSACTION_WAL_BYTES);
        let seq = u32::try_from(index % TRANSACTION_CHANGES)? + 1;
        let checkpoint = Checkpoint::new(lsn, seq);
        builder.push(checkpoint, EntryKind::Change, &payload.encode_to_vec());
        if builder.is_full() || index + 1 == count {
            writer.append(builder.finish(lsn, PgTime(1))).await?;
        }
    }
    writer.flush().await?;
    Ok(())
}

/// Two in-process nodes that share a cluster state.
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
            state.send_replace(Arc::new(cluster_state(address)?));
            let service = PeerLogService {
                node: OWNER.to_owned(),
                cluster: String::new(),
                state: state.subscribe(),
                logs: Arc::clone(&logs),
                readers: RemoteReaders::default(),
                stop: stop.clone(),
            };
            Ok(configure(Server::builder()).add_service(LogServer::new(service)))
        });
        Ok(Self {
            listener: listener.await?,
            logs,
            state,
            peers: Peers::new(&config)?,
        })
    }

    /// Starts a gateway on one of the nodes.
    async fn served(&self, node: &str, directory: &Path) -> anyhow::Result<GatewayServer> {
        let routes = Routes::new(RouteContext {
            node: node.to_owned(),
            cluster: String::new(),
            state: self.state.subscribe(),
            logs: Arc::clone(&self.logs),
            peers: self.peers.clone(),
            consensus: None,
        });
        let log = routes.log(STREAM);
        let ready = log.ready(READY_TIMEOUT).await;
        ready.map_err(anyhow::Error::msg)?;
        let log: Arc<dyn ChangeLog> = log;
        GatewayServer::start(log, &directory.join(node)).await
    }
}

/// Builds the shared cluster state. Both nodes have the same address.
fn cluster_state(address: &str) -> anyhow::Result<State> {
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
