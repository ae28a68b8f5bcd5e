//! `bench dump`: dumps a table from a standby to one consumer in another process.
//!
//! The baseline is `COPY (SELECT * …) TO STDOUT (FORMAT binary)` of the same rows to `/dev/null`. Our
//! timing runs from the request until the consumer has received the last row and responded. It includes
//! planning, snapshots and merging the rows into the change stream.
//!
//! With `--instances`, the workers are processes, there are several servers, and each worker has
//! one consumer and one baseline COPY. With `--latency`, the benchmark instead measures another
//! consumer's change latency with and without a concurrent dump.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use pgcapture_engine::cluster::DumpOptions;
use pgcapture_harness::{Node, Server, until_within};
use pgcapture_proto::admin::v1::{
    Dump, ReplicaDefinition, StartDumpRequest, WatchDumpRequest, dumps_client::DumpsClient,
};
use tokio::process::Command;
use tonic::transport::Channel;

use super::{
    child::Child,
    consumer::{ClientKind, ConsumerSpec, Done, Selection},
    context::{Bench, rounds},
    database::{Database, start_server},
    latency::{Latency, paced},
    log::Delivery,
    measure::{Cost, CpuScope, Meter, with_memory},
    node_side::STREAM,
    nodes::Nodes,
    peer,
    report::{Figures, Report, value_name},
    workload::{PUBLICATION, SCHEMA, Table},
};
use crate::admin_calls;

/// Name of the baseline in the results.
const PEER: &str = "COPY";

/// Each node is a process that uses about 40 MiB.
const NODES_MAX: usize = 9;

/// Timeout for the initial copy of a logical replica.
const COPY_MAX: Duration = Duration::from_secs(1_800);

/// Rows per transaction while filling the table.
const FILL_ROWS: u64 = 100_000;

/// Zero-filling a new WAL segment, on the primary or the standby, would stall every sync on the
/// disk.
const SETTINGS: [(&str, &str); 1] = [("wal_init_zero", "off")];

/// Timeout for a dump to finish after its rows are acknowledged. The dump still has to scan the table for
/// rows that moved between ranges.
const FINISH_TIMEOUT: Duration = Duration::from_secs(120);

/// The kind of dump source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ReadFrom {
    /// A physical standby.
    Standby,
    /// The source itself.
    Source,
    /// Logical replicas written by pgcapture.
    Follower,
}

/// Arguments of `bench dump`.
#[derive(Args, Debug)]
pub(super) struct DumpArgs {
    /// How rows are delivered to the consumer.
    #[arg(long, value_enum, default_value_t = Delivery::Batch)]
    delivery: Delivery,
    /// Client implementation of the consumer.
    #[arg(long, value_enum, default_value_t = ClientKind::Raw)]
    client: ClientKind,
    /// Table layout to use.
    #[arg(long, value_enum, default_value_t = Table::Narrow)]
    table: Table,
    /// Number of rows in the table (default: about 600 MiB of rows).
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    rows: Option<u64>,
    /// Number of ranges read concurrently, or of worker processes with --instances.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    workers: u32,
    /// Measure worker processes that read from N standbys.
    ///
    /// Starts a cluster of --workers nodes, each with a consumer that receives the whole table. The
    /// baseline is the same number of concurrent COPYs.
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["latency", "from"],
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    instances: Option<u32>,
    /// Kind of server that rows are read from.
    #[arg(long, value_enum, default_value_t = ReadFrom::Standby)]
    from: ReadFrom,
    /// With --from follower, the number of logical replicas that share the dump.
    ///
    /// Set --workers to the same number. The baseline is one COPY from one of the replicas.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=8))]
    followers: Option<u32>,
    /// Number of rounds, of which the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Measure the latency of another consumer with and without a concurrent dump.
    #[arg(long)]
    latency: bool,
    /// With --latency, the number of single-row transactions per second.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// With --latency, the seconds to measure after a 2-second warm-up.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Read rate limit in MiB per second; 0 means unlimited.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..1 << 20))]
    limit_mib: u64,
    /// Directory that contains initdb, postgres and psql.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
}

impl DumpArgs {
    fn rows(&self) -> u64 {
        self.rows.unwrap_or_else(|| self.table.rows_of_a_gibibyte())
    }

    /// Returns the number of ranges that a dump reads concurrently; 0 selects the default.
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

/// The table that the rate-limited writer writes to. It starts empty.
fn live() -> String {
    format!("{SCHEMA}.t")
}

pub(super) async fn run(args: &DumpArgs, bench: &Bench) -> anyhow::Result<Report> {
    bench.step(format!("writing {} rows", args.rows()));
    let mut deployment = DumpBench::start(args, bench).await?;
    deployment.register().await?;
    // Each node's consumer receives the whole table.
    let rows = args
        .rows()
        .saturating_mul(deployment.nodes.all.len() as u64);
    let (benchmark, figures) = if args.latency {
        ("dump latency", deployment.latencies().await?)
    } else {
        ("dump", deployment.rates(rows).await?)
    };
    let stopped = try_join_all(deployment.nodes.all.iter_mut().map(Node::stop)).await;
    stopped.context("a node did not stop cleanly")?;
    let limit = Some(args.limit_mib).filter(|limit| args.latency && *limit > 0);
    let report = Report::new(benchmark)
        .param("delivery", value_name(args.delivery))
        .param("client", value_name(args.client))
        .param("table", value_name(args.table))
        .param("rows", rows)
        .param("written_rate", args.latency.then_some(f64::from(args.rate)))
        .param("seconds", args.latency.then_some(args.seconds))
        .param("workers", args.workers)
        .param("instances", args.instances)
        .param("followers", args.followers)
        .param("limit_mib", limit)
        .param("from", value_name(args.from));
    Ok(deployment
        .source
        .add_to_report(report, args.runs)
        .figures(&figures))
}

/// The environment of the dump benchmark: a temporary server, its standbys, and node processes.
///
/// By default a single node reads `--workers` ranges at a time. With `--instances`, each worker is
/// a cluster node with a consumer that dumps the whole table. A range is read by its consumer's
/// node, or by another node if that one is busy, from the least loaded standby. The rows go
/// directly to the consumer's node.
#[derive(Debug)]
struct DumpBench<'a> {
    args: &'a DumpArgs,
    bench: &'a Bench,
    // Declared first so that the nodes stop before the servers they read from.
    nodes: Nodes,
    replicas: Vec<Server>,
    source: Database,
}

/// The resource usage of one dump.
#[derive(Debug)]
struct DumpCost {
    nodes: Cost,
    consumers: Cost,
    /// The dump sources.
    servers: Cost,
    /// Resident memory of the largest node before the dump.
    rss_before_mib: f64,
    /// Peak resident memory of any node during the dump.
    rss_mib: f64,
}

impl<'a> DumpBench<'a> {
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
            // The node creates its own publication.
            format!("DROP PUBLICATION {PUBLICATION}"),
            format!("CALL {SCHEMA}.load(0, {rows}, {FILL_ROWS}, false)"),
            format!("ALTER TABLE {live} RENAME TO rows"),
            format!("CREATE TABLE {live} (LIKE {dumped} INCLUDING ALL)"),
            // Vacuum now, or the first timed reader would pay for setting hint bits and later readers would not.
            format!("VACUUM (ANALYZE) {dumped}"),
            "CHECKPOINT".to_owned(),
        ]);
        source.run(&statements).await?;
        let mut replicas = Vec::new();
        if args.from == ReadFrom::Standby {
            let primary = source.temporary_server()?;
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

    /// Adds the source and the replicas, as an operator would.
    async fn register(&self) -> anyhow::Result<()> {
        let (args, node) = (self.args, self.nodes.first()?);
        let first = node.address();
        admin_calls::add_source(&first, self.source.source(STREAM, &["rows", "t"])).await?;
        for (number, server) in (1..).zip(self.servers()) {
            let replica = ReplicaDefinition {
                name: format!("r{number}"),
                source: STREAM.to_owned(),
                url: server.url("postgres"),
                kind: value_name(args.from),
                // With several nodes, this limit must not be the bottleneck.
                max_ranges: match args.parallel() {
                    0 => args.workers * DumpOptions::DEFAULT_PARALLEL,
                    ranges => ranges,
                },
                ..ReplicaDefinition::default()
            };
            admin_calls::add_replica(&first, replica).await?;
            if args.from == ReadFrom::Follower {
                let show = format!("replica show r{number}");
                until_within("the initial copy", COPY_MAX, async || {
                    let status = node.json(&show).await.map_err(|error| error.to_string())?;
                    let follows = status.get("state").is_some_and(|it| it == "following");
                    follows.then_some(()).ok_or_else(|| status.to_string())
                })
                .await?;
                let vacuum = format!("VACUUM (ANALYZE) {}", dumped());
                server.sql(&vacuum).await?;
                server.sql("CHECKPOINT").await?;
            }
        }
        Ok(())
    }

    /// Returns the dump sources.
    fn servers(&self) -> Vec<&Server> {
        match &self.replicas[..] {
            [] => self.source.server.iter().collect(),
            replicas => replicas.iter().collect(),
        }
    }

    fn servers_meter(&self) -> Meter {
        let servers = self.servers().into_iter();
        CpuScope::Servers(servers.filter_map(Server::process).collect()).meter()
    }

    /// Runs the baseline and pgcapture alternately. Each run transfers `rows` rows.
    async fn rates(&self, rows: u64) -> anyhow::Result<Figures> {
        let bench = self.bench;
        if self.args.instances.is_some() {
            // Warm up, so that every node has seen every server and the servers have read the
            // table.
            bench.step("warming up");
            self.dump("rows-0").await?;
        }
        let mut figures = Figures::with_baseline(PEER);
        for (number, round) in rounds(self.args.runs) {
            bench.step(format!("{round}: {PEER}"));
            let (peer, peer_servers) = self.copy().await?;
            bench.step(format!("{round}: pgcapture"));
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
                figures.record(name, cost.per_million(rows));
            }
            let busy = ours.nodes.busy() + ours.consumers.busy() + ours.servers.busy();
            figures.record("processors_busy", busy);
            figures.record("peer_processors_busy", peer.busy() + peer_servers.busy());
            figures.record("rss_before_mib", ours.rss_before_mib);
            figures.record("rss_mib", ours.rss_mib);
        }
        Ok(figures)
    }

    /// Runs the baseline: `COPY (SELECT * …) TO STDOUT (FORMAT binary)` of the whole table through
    /// psql.
    ///
    /// Runs one concurrent COPY per node, against the same servers and over the same socket type.
    /// Returns the cost of the clients and of the servers.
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
        let (servers, clients) = (self.servers_meter(), CpuScope::Children.meter());
        try_join_all(copies).await?;
        let clients = clients.read();
        Ok((clients, clients.with_cpu(servers.read().cpu_seconds)))
    }

    /// Runs a pgcapture dump to a new consumer on each node.
    async fn dump(&self, name: &str) -> anyhow::Result<DumpCost> {
        let mut takers = Vec::new();
        for (number, node) in (1..).zip(&self.nodes.all) {
            takers.push(DumpConsumer::start(self.args, node, &format!("{name}-{number}")).await?);
        }
        let rss_before_mib = self.nodes.memory();
        let (servers, nodes) = (self.servers_meter(), self.nodes.meter());
        let taking = try_join_all(takers.iter_mut().map(DumpConsumer::take));
        let (done, rss_mib) = with_memory(|| self.nodes.memory(), taking).await?;
        let nodes = nodes.read();
        let servers = nodes.with_cpu(servers.read().cpu_seconds);
        let consumers = nodes.with_cpu(done.iter().map(|it| it.cost.cpu_seconds).sum());
        for taker in takers {
            taker.end(self.args.rows()).await?;
        }
        Ok(DumpCost {
            nodes,
            consumers,
            servers,
            rss_before_mib,
            rss_mib,
        })
    }

    /// Measures another consumer's change latency with and without a concurrent dump.
    ///
    /// A round has three measurements: without, with, without. The ratio of the two measurements
    /// without a dump shows the machine's noise, against which the with/without ratio must be
    /// judged. Apart from the dump and its consumer, all three run the same processes at the same
    /// priority.
    async fn latencies(&self) -> anyhow::Result<Figures> {
        let (bench, mut figures) = (self.bench, Figures::default());
        for (number, round) in rounds(self.args.runs) {
            bench.step(format!("{round}: without a dump"));
            let [p50_before, p99_before, _] = self.latency("before", number).await?.ms;
            bench.step(format!("{round}: during a dump"));
            let meter = self.nodes.meter();
            let beside = tokio::select! {
                beside = self.latency("beside", number) => beside?,
                error = self.dump_for_ever(number) => return Err(error),
            };
            figures.record("processors_busy", meter.read().busy());
            bench.step(format!("{round}: without a dump"));
            let [p50_after, p99_after, _] = self.latency("after", number).await?.ms;
            let p50_alone = f64::midpoint(p50_before, p50_after);
            let p99_alone = f64::midpoint(p99_before, p99_after);
            let [p50, p99, max] = beside.ms;
            bench.result(&format!(
                "during a dump p50 {p50:.2} ms, p99 {p99:.2} ms, max {max:.2} ms; without p50 {p50_alone:.2} \
                 ms, p99 {p99_before:.2} and {p99_after:.2} ms"
            ));
            beside.record(&mut figures);
            figures.record("p50_alone_ms", p50_alone);
            figures.record("p99_alone_ms", p99_alone);
            figures.record("p50_ratio", p50 / p50_alone);
            figures.record("p99_ratio", p99 / p99_alone);
            figures.record("p99_noise", p99_after / p99_before);
        }
        Ok(figures)
    }

    /// Runs dumps back to back. Returns only when one fails.
    async fn dump_for_ever(&self, round: u32) -> anyhow::Error {
        for number in 1_u32.. {
            let name = format!("rows-{round}-{number}");
            if let Err(error) = self.dump(&name).await {
                return error.context("the concurrent dump failed");
            }
        }
        anyhow::anyhow!("the dump counter overflowed")
    }

    /// Measures latency with one rate-limited writer and a new consumer.
    async fn latency(&self, name: &str, round: u32) -> anyhow::Result<Latency> {
        self.source.run(&[format!("TRUNCATE {}", live())]).await?;
        let uri = format!("{STREAM}/{name}-{round}");
        let mut order = ConsumerSpec::new(&self.nodes.first()?.address(), &uri, 0);
        order.wants = Selection::Live(live());
        paced(&self.source, order, self.args.rate, self.args.seconds).await
    }
}

/// A consumer process and the dump that it receives.
#[derive(Debug)]
struct DumpConsumer {
    child: Child,
    dumps: DumpsClient<Channel>,
    request: StartDumpRequest,
    /// The dump's id, set once the dump has started.
    id: String,
}

impl DumpConsumer {
    /// Connects a new consumer called `name` to a node.
    async fn start(args: &DumpArgs, node: &Node, name: &str) -> anyhow::Result<Self> {
        let uri = format!("{STREAM}/{name}");
        let order = ConsumerSpec {
            batch: args.delivery.batch(),
            client: args.client,
            wants: Selection::Rows(dumped()),
            ..ConsumerSpec::new(&node.address(), &uri, args.rows())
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
        self.child.response().await
    }

    /// Waits for the dump to finish, so that it cannot overlap with the next one, and checks its
    /// row count.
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
        let last = tokio::time::timeout(FINISH_TIMEOUT, last).await;
        let ended = last.context("timed out waiting for the dump to end")??;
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
