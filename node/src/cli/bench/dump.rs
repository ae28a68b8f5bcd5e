//! `bench dump`: the existing rows of a table from a standby to one consumer in another process,
//! beside `COPY (SELECT * …) TO STDOUT (FORMAT binary)` of the same rows to `/dev/null`.
//!
//! Our time is taken from the order until the consumer has the last row and has sent its
//! answer: planning, the snapshots and the splice are in it. With `--instances` the workers are processes, the
//! servers several, and consumers and COPYs as many as workers. With `--latency` it measures instead how old the changes of
//! another consumer are when they arrive, without a dump and beside one.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use pgcapture_engine::cluster::DumpOptions;
use pgcapture_proto::admin::v1::{
    Dump, ReplicaDefinition, StartDumpRequest, WatchDumpRequest, dumps_client::DumpsClient,
};
use pgcapture_world::{Node, Server, until_within};
use tokio::process::Command;
use tonic::transport::Channel;

use super::{
    child::Child,
    consumer::{ClientKind, Done, Order, Wants},
    context::{Bench, rounds},
    database::{Database, start_server},
    latency::{Latency, paced},
    log::Delivery,
    measure::{Cost, Meter, Whose, with_memory},
    node_side::STREAM,
    nodes::Nodes,
    peer,
    report::{Figures, Report, word},
    workload::{PUBLICATION, SCHEMA, Table},
};
use crate::cli::orders;

/// Name of the peer in the results.
const PEER: &str = "COPY";

/// Each is a process with some 40 MiB.
const NODES_MAX: usize = 9;

/// Time for the first copy of a follower.
const COPY_MAX: Duration = Duration::from_secs(1_800);

/// Rows of a transaction while the table is filled.
const FILL_ROWS: u64 = 100_000;

/// A disk that writes the zeros of a new WAL segment, of the standby's as well, must not have everybody wait
/// for a sync.
const SETTINGS: [(&str, &str); 1] = [("wal_init_zero", "off")];

/// Longest that a dump may take to end once its rows are acknowledged: the last sweep reads the table.
const END_WITHIN: Duration = Duration::from_secs(120);

/// Where rows are read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ReadFrom {
    /// A physical standby.
    Standby,
    /// The source itself.
    Source,
    /// Replicas that follow.
    Follower,
}

/// Arguments of `bench dump`.
#[derive(Args, Debug)]
pub(super) struct DumpArgs {
    /// How the consumer gets its rows.
    #[arg(long, value_enum, default_value_t = Delivery::Batch)]
    delivery: Delivery,
    /// What the consumer is made of.
    #[arg(long, value_enum, default_value_t = ClientKind::Raw)]
    client: ClientKind,
    /// The table.
    #[arg(long, value_enum, default_value_t = Table::Narrow)]
    table: Table,
    /// Rows of the table; near 600 MiB when not given.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    rows: Option<u64>,
    /// Ranges that are read at a time; with --instances, worker processes.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    workers: u32,
    /// Measure worker processes: as many nodes of one cluster as --workers says read from so many standbys, and
    /// each has a consumer that gets the whole table. The peer is as many COPYs at once.
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["latency", "from"],
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    instances: Option<u32>,
    /// Where rows are read from.
    #[arg(long, value_enum, default_value_t = ReadFrom::Standby)]
    from: ReadFrom,
    /// With --from follower: so many share the table; give as many --workers. The peer is one COPY from one of them.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=8))]
    followers: Option<u32>,
    /// Rounds; the result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Measure the latency of another consumer, without a dump and beside one.
    #[arg(long)]
    latency: bool,
    /// With --latency: one-row transactions a second.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// With --latency: seconds that are measured, after 2 seconds that are not.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Read no faster than so many MiB a second; 0 for as fast as it goes.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..1 << 20))]
    limit_mib: u64,
    /// Directory of initdb, postgres and psql.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
}

impl DumpArgs {
    fn rows(&self) -> u64 {
        self.rows.unwrap_or_else(|| self.table.rows_of_a_gibibyte())
    }

    /// Ranges that a dump reads at once; 0 for as many as when nothing is said.
    const fn parallel(&self) -> u32 {
        if self.instances.is_some() {
            0
        } else {
            self.workers
        }
    }
}

/// The table that is dumped.
fn dumped() -> String {
    format!("{SCHEMA}.rows")
}

/// The table that the paced writer writes to; empty in the beginning.
fn live() -> String {
    format!("{SCHEMA}.t")
}

pub(super) async fn run(args: &DumpArgs, bench: &Bench) -> anyhow::Result<Report> {
    bench.step(format!("writing {} rows", args.rows()));
    let mut site = Site::start(args, bench).await?;
    site.register().await?;
    // The consumer of each node gets the whole table.
    let rows = args.rows().saturating_mul(site.nodes.all.len() as u64);
    let (benchmark, figures) = if args.latency {
        ("dump latency", site.latencies().await?)
    } else {
        ("dump", site.rates(rows).await?)
    };
    let stopped = try_join_all(site.nodes.all.iter_mut().map(Node::stop)).await;
    stopped.context("a node did not stop cleanly")?;
    let limit = Some(args.limit_mib).filter(|limit| args.latency && *limit > 0);
    let report = Report::new(benchmark)
        .what("delivery", word(args.delivery))
        .what("client", word(args.client))
        .what("table", word(args.table))
        .what("rows", rows)
        .what("written_rate", args.latency.then_some(f64::from(args.rate)))
        .what("seconds", args.latency.then_some(args.seconds))
        .what("workers", args.workers)
        .what("instances", args.instances)
        .what("followers", args.followers)
        .what("limit_mib", limit)
        .what("from", word(args.from));
    Ok(site.source.tell(report, args.runs).figures(&figures))
}

/// What a dump is measured in: a throw-away server, its standbys, and nodes that are processes of their own.
///
/// One node reads so many ranges at a time as there are workers. With `--instances` the workers are the nodes
/// of a cluster: each has a consumer with a dump of the whole table, a range is read by the node of its
/// consumer, or another one when that has much to read, from whichever standby is read least, and its rows go
/// straight to the consumer's node.
#[derive(Debug)]
struct Site<'a> {
    args: &'a DumpArgs,
    bench: &'a Bench,
    // End before the servers that they read.
    nodes: Nodes,
    replicas: Vec<Server>,
    source: Database,
}

/// What a dump cost.
#[derive(Debug)]
struct Dumped {
    nodes: Cost,
    consumers: Cost,
    /// Those that are read.
    servers: Cost,
    /// Memory of the largest node before.
    rss_before_mib: f64,
    /// The most that one had meanwhile.
    rss_mib: f64,
}

impl<'a> Site<'a> {
    /// Starts everything and fills the table.
    async fn start(args: &'a DumpArgs, bench: &'a Bench) -> anyhow::Result<Self> {
        let cluster = args.instances.map(|_| args.workers as usize);
        ensure!(
            cluster.is_none_or(|count| count <= NODES_MAX),
            "there are at most {NODES_MAX} worker processes"
        );
        ensure!(
            args.followers.is_none() || args.from == ReadFrom::Follower,
            "--followers needs --from follower"
        );
        let source = Database::start(args.pg_bin.as_deref(), &SETTINGS).await?;
        let (rows, dumped, live) = (args.rows(), dumped(), live());
        let mut statements = args.table.setup();
        statements.extend([
            // The node makes one of its own.
            format!("DROP PUBLICATION {PUBLICATION}"),
            format!("CALL {SCHEMA}.load(0, {rows}, {FILL_ROWS}, false)"),
            format!("ALTER TABLE {live} RENAME TO rows"),
            format!("CREATE TABLE {live} (LIKE {dumped} INCLUDING ALL)"),
            // Otherwise the first reader pays for all others.
            format!("VACUUM (ANALYZE) {dumped}"),
            "CHECKPOINT".to_owned(),
        ]);
        source.run(&statements).await?;
        let mut replicas = Vec::new();
        if args.from == ReadFrom::Standby {
            let primary = source.own()?;
            for _ in 0..args.instances.unwrap_or(1) {
                let standby = primary.standby().await?;
                standby.caught_up(primary).await?;
                replicas.push(standby);
            }
        }
        if args.from == ReadFrom::Follower {
            for _ in 0..args.followers.unwrap_or(1) {
                replicas.push(start_server(args.pg_bin.as_deref(), &SETTINGS).await?);
            }
        }
        let nodes = Nodes::start(bench, cluster).await?;
        Ok(Self {
            args,
            bench,
            nodes,
            replicas,
            source,
        })
    }

    /// Declares source and replicas, as an operator would.
    async fn register(&self) -> anyhow::Result<()> {
        let (args, node) = (self.args, self.nodes.first()?);
        let first = node.address();
        orders::add_source(&first, self.source.source(STREAM, &["rows", "t"])).await?;
        for (number, server) in (1..).zip(self.servers()) {
            let replica = ReplicaDefinition {
                name: format!("r{number}"),
                source: STREAM.to_owned(),
                url: server.url("postgres"),
                kind: word(args.from),
                // With several nodes it shall not be what bounds anything.
                max_ranges: match args.parallel() {
                    0 => args.workers * DumpOptions::DEFAULT_PARALLEL,
                    ranges => ranges,
                },
                ..ReplicaDefinition::default()
            };
            orders::add_replica(&first, replica).await?;
            if args.from == ReadFrom::Follower {
                let show = format!("replica show r{number}");
                until_within("the first copy", COPY_MAX, async || {
                    let shown = node.json(&show).await.map_err(|error| error.to_string())?;
                    let follows = shown.get("state").is_some_and(|it| it == "following");
                    follows.then_some(()).ok_or_else(|| shown.to_string())
                })
                .await?;
                let vacuum = format!("VACUUM (ANALYZE) {}", dumped());
                server.sql(&vacuum).await?;
                server.sql("CHECKPOINT").await?;
            }
        }
        Ok(())
    }

    /// Those that rows are read from.
    fn servers(&self) -> Vec<&Server> {
        match &self.replicas[..] {
            [] => self.source.server.iter().collect(),
            replicas => replicas.iter().collect(),
        }
    }

    fn servers_meter(&self) -> Meter {
        let servers = self.servers().into_iter();
        Whose::Servers(servers.filter_map(Server::process).collect()).meter()
    }

    /// The peer and we, in alternation; each brings so many rows.
    async fn rates(&self, rows: u64) -> anyhow::Result<Figures> {
        let bench = self.bench;
        if self.args.instances.is_some() {
            // Every node has to know of every server, and the servers of the table.
            bench.step("warming up");
            self.dump("rows-0").await?;
        }
        let mut figures = Figures::beside(PEER);
        for (number, round) in rounds(self.args.runs) {
            bench.step(format!("{round}: {PEER}"));
            let (peer, peer_servers) = self.copy().await?;
            bench.step(format!("{round}: ours"));
            let ours = self.dump(&format!("rows-{number}")).await?;
            let (rate, peer_rate) = (ours.nodes.rate(rows), peer.rate(rows));
            bench.result(&format!(
                "{rate:.0} rows/s, {PEER} {peer_rate:.0}, memory {:.0} to {:.0} MiB",
                ours.rss_before_mib, ours.rss_mib
            ));
            figures.ours.push(rate);
            figures.theirs.push(peer_rate);
            for (name, cost) in [
                ("cpu_seconds_per_million", ours.nodes),
                ("consumer_cpu_seconds_per_million", ours.consumers),
                ("server_cpu_seconds_per_million", ours.servers),
                ("peer_cpu_seconds_per_million", peer),
                ("peer_server_cpu_seconds_per_million", peer_servers),
            ] {
                figures.note(name, cost.per_million(rows));
            }
            let busy = ours.nodes.busy() + ours.consumers.busy() + ours.servers.busy();
            figures.note("processors_busy", busy);
            figures.note("peer_processors_busy", peer.busy() + peer_servers.busy());
            figures.note("rss_before_mib", ours.rss_before_mib);
            figures.note("rss_mib", ours.rss_mib);
        }
        Ok(figures)
    }

    /// The peer: `COPY (SELECT * …) TO STDOUT (FORMAT binary)` of the whole table through psql, as many at once as
    /// there are nodes, from the same servers through the same kind of socket. Returns what clients and servers took.
    async fn copy(&self) -> anyhow::Result<(Cost, Cost)> {
        let copy = format!(
            "COPY (SELECT * FROM {}) TO STDOUT (FORMAT binary)",
            dumped()
        );
        let servers = self.servers();
        let each = servers.iter().cycle().take(self.nodes.all.len());
        let copies = each.map(|server| {
            let mut command = Command::new(server.programs().join("psql"));
            command.args(["-X", "-q", "-d", &server.url("postgres"), "-c", &copy]);
            peer::run(command)
        });
        let (servers, clients) = (self.servers_meter(), Whose::Children.meter());
        try_join_all(copies).await?;
        let clients = clients.read();
        Ok((clients, clients.with_cpu(servers.read().cpu_seconds)))
    }

    /// Ours, to a fresh consumer at each node.
    async fn dump(&self, name: &str) -> anyhow::Result<Dumped> {
        let mut takers = Vec::new();
        for (number, node) in (1..).zip(&self.nodes.all) {
            takers.push(Taker::start(self.args, node, &format!("{name}-{number}")).await?);
        }
        let rss_before_mib = self.nodes.memory();
        let (servers, nodes) = (self.servers_meter(), self.nodes.meter());
        let taking = try_join_all(takers.iter_mut().map(Taker::take));
        let (done, rss_mib) = with_memory(|| self.nodes.memory(), taking).await?;
        let nodes = nodes.read();
        let servers = nodes.with_cpu(servers.read().cpu_seconds);
        let consumers = nodes.with_cpu(done.iter().map(|it| it.cost.cpu_seconds).sum());
        for taker in takers {
            taker.end(self.args.rows()).await?;
        }
        Ok(Dumped {
            nodes,
            consumers,
            servers,
            rss_before_mib,
            rss_mib,
        })
    }

    /// How old changes are when they reach another consumer, without a dump and beside one.
    ///
    /// A round is three measurements: without, beside, without. What the machine does to the figures shows
    /// in the two without a dump: their ratio is the noise that the ratio of interest has to be read with.
    /// The same processes at the same priority in all three, but for the dump and its consumer.
    async fn latencies(&self) -> anyhow::Result<Figures> {
        let (bench, mut figures) = (self.bench, Figures::default());
        for (number, round) in rounds(self.args.runs) {
            bench.step(format!("{round}: without a dump"));
            let [p50_before, p99_before, _] = self.latency("before", number).await?.ms;
            bench.step(format!("{round}: beside a dump"));
            let meter = self.nodes.meter();
            let beside = tokio::select! {
                beside = self.latency("beside", number) => beside?,
                error = self.dump_for_ever(number) => return Err(error),
            };
            figures.note("processors_busy", meter.read().busy());
            bench.step(format!("{round}: without a dump"));
            let [p50_after, p99_after, _] = self.latency("after", number).await?.ms;
            let p50_alone = f64::midpoint(p50_before, p50_after);
            let p99_alone = f64::midpoint(p99_before, p99_after);
            let [p50, p99, max] = beside.ms;
            bench.result(&format!(
                "beside a dump p50 {p50:.2} ms, p99 {p99:.2} ms, max {max:.2} ms; without p50 {p50_alone:.2} ms, \
                 p99 {p99_before:.2} and {p99_after:.2} ms"
            ));
            beside.note(&mut figures);
            figures.note("p50_alone_ms", p50_alone);
            figures.note("p99_alone_ms", p99_alone);
            figures.note("p50_ratio", p50 / p50_alone);
            figures.note("p99_ratio", p99 / p99_alone);
            figures.note("p99_noise", p99_after / p99_before);
        }
        Ok(figures)
    }

    /// Dumps to one consumer after the other; returns only when one fails.
    async fn dump_for_ever(&self, round: u32) -> anyhow::Error {
        for number in 1_u32.. {
            let name = format!("rows-{round}-{number}");
            if let Err(error) = self.dump(&name).await {
                return error.context("the dump beside failed");
            }
        }
        anyhow::anyhow!("more dumps than numbers")
    }

    /// One paced writer and a fresh consumer of its changes.
    async fn latency(&self, name: &str, round: u32) -> anyhow::Result<Latency> {
        self.source.run(&[format!("TRUNCATE {}", live())]).await?;
        let uri = format!("{STREAM}/{name}-{round}");
        let mut order = Order::new(&self.nodes.first()?.address(), &uri, 0);
        order.wants = Wants::Live(live());
        paced(&self.source, order, self.args.rate, self.args.seconds).await
    }
}

/// One consumer of a dump, in a process of its own, and the dump that it gets.
#[derive(Debug)]
struct Taker {
    child: Child,
    dumps: DumpsClient<Channel>,
    request: StartDumpRequest,
    /// Of the dump, once it was started.
    id: String,
}

impl Taker {
    /// Connects a fresh consumer of this name to a node.
    async fn start(args: &DumpArgs, node: &Node, name: &str) -> anyhow::Result<Self> {
        let uri = format!("{STREAM}/{name}");
        let order = Order {
            batch: args.delivery.batch(),
            client: args.client,
            wants: Wants::Rows(dumped()),
            ..Order::new(&node.address(), &uri, args.rows())
        };
        let request = StartDumpRequest {
            uri,
            tables: vec![dumped()],
            parallel: args.parallel(),
            bytes_per_second: args.limit_mib << 20,
            ..StartDumpRequest::default()
        };
        Ok(Self {
            child: order.start().await?,
            dumps: DumpsClient::new(node.channel()?),
            request,
            id: String::new(),
        })
    }

    /// Starts the dump and waits until the consumer has acknowledged its last row.
    async fn take(&mut self) -> anyhow::Result<Done> {
        let request = self.request.clone();
        self.id = self.dumps.start_dump(request).await?.into_inner().id;
        self.child.answer().await
    }

    /// Waits for the end of the dump, which the next one must not meet, and checks what it counted.
    async fn end(mut self, rows: u64) -> anyhow::Result<()> {
        let id = self.id;
        let watch = self.dumps.watch_dump(WatchDumpRequest { id }).await?;
        let mut states = watch.into_inner();
        let last = async {
            let mut last = Dump::default();
            while let Some(dump) = states.message().await? {
                last = dump;
            }
            anyhow::Ok(last)
        };
        let last = tokio::time::timeout(END_WITHIN, last).await;
        let ended = last.context("the dump does not end")??;
        let counted = ended.progress.unwrap_or_default().row_count;
        ensure!(
            ended.state == "finished" && counted == rows,
            "the dump is {} with {counted} rows: {:?}",
            ended.state,
            ended.trouble
        );
        self.child.end().await
    }
}
