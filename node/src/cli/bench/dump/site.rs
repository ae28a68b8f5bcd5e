//! What a dump is measured in: a throw-away server, its standbys, and nodes that are processes of their own.
//!
//! One node reads so many ranges at a time as there are workers. With `--instances` the workers are the nodes
//! of a cluster: each has a consumer with a dump of the whole table, a range is read by the node of its
//! consumer, or another one when that has much to read, from whichever standby is read least, and its rows go
//! straight to the consumer's node. The peer is as many COPYs of the whole table at once as there are nodes,
//! from the same servers.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use pgcapture_engine::cluster::DumpOptions;
use pgcapture_proto::admin::v1::{ReplicaDefinition, SourceDefinition};
use pgcapture_world::{Folder, Node, Server, until_within};
use tokio::process::Command;

use super::{
    args::{DumpArgs, ReadFrom, dumped, live},
    taker::Taker,
};
use crate::cli::{
    bench::{
        database::start_server,
        measure::{process_cpu, process_resident_mib, server_cpu, with_memory},
        node_side::STREAM,
        peer,
        workload::{PUBLICATION, SCHEMA},
    },
    orders,
};

/// Each is a process with some 40 MiB.
const NODES_MAX: usize = 9;

/// Time for the first copy of a follower.
const COPY_MAX: Duration = Duration::from_secs(1_800);

/// Rows of a transaction while the table is filled.
const FILL_ROWS: u64 = 100_000;

/// A disk that writes the zeros of a new WAL segment, of the standby's as well, must not have everybody wait
/// for a sync.
const SETTINGS: [(&str, &str); 1] = [("wal_init_zero", "off")];

/// What a dump or its peer cost.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    /// By the clock.
    pub(super) seconds: f64,
    /// Processor time of the nodes; of the peer's clients.
    pub(super) cpu_seconds: f64,
    /// Processor time of the consumers.
    pub(super) consumer_cpu_seconds: f64,
    /// Processor time of the servers that are read.
    pub(super) server_cpu_seconds: f64,
    /// Memory of the largest node before.
    pub(super) rss_before_mib: f64,
    /// The most that one had meanwhile.
    pub(super) rss_mib: f64,
}

impl Cost {
    /// How many processors were busy for it, on average.
    pub(super) fn processors_busy(&self) -> f64 {
        let sum = self.cpu_seconds + self.consumer_cpu_seconds + self.server_cpu_seconds;
        sum / self.seconds
    }
}

/// Nodes and servers.
#[derive(Debug)]
pub(super) struct Site {
    // End before the servers that they read.
    pub(super) nodes: Vec<Node>,
    replicas: Vec<Server>,
    pub(super) source: Server,
    /// Ranges that a dump reads at once; 0 for as many as when nothing is said.
    parallel: u32,
    _folder: Folder,
}

impl Site {
    /// Starts everything and fills the table.
    pub(super) async fn start(args: &DumpArgs, data: &Path) -> anyhow::Result<Self> {
        let is_single = args.instances.is_none();
        let count = if is_single { 1 } else { args.workers as usize };
        ensure!(
            count <= NODES_MAX,
            "there are at most {NODES_MAX} worker processes"
        );
        ensure!(
            args.followers.is_none() || args.from == ReadFrom::Follower,
            "--followers needs --from follower"
        );
        let source = start_server(args.pg_bin.as_deref(), &SETTINGS).await?;
        fill(args, &source).await?;
        let mut replicas = Vec::new();
        if args.from == ReadFrom::Standby {
            for _ in 0..args.instances.unwrap_or(1) {
                let standby = source.standby().await?;
                standby.caught_up(&source).await?;
                replicas.push(standby);
            }
        }
        if args.from == ReadFrom::Follower {
            for _ in 0..args.followers.unwrap_or(1) {
                replicas.push(start_server(args.pg_bin.as_deref(), &SETTINGS).await?);
            }
        }
        let folder = Folder::new(Some(data))?;
        let node = Node::setup(std::env::current_exe()?).within(folder.path());
        let site = Self {
            nodes: if is_single {
                vec![node.start().await?]
            } else {
                node.start_cluster(count).await?
            },
            replicas,
            source,
            parallel: if is_single { args.workers } else { 0 },
            _folder: folder,
        };
        site.register(args).await?;
        Ok(site)
    }

    /// Stops the nodes in order.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        let stopped = try_join_all(self.nodes.iter_mut().map(Node::stop)).await;
        stopped.map(drop).context("a node did not stop cleanly")
    }

    /// Declares source and replicas, as an operator would.
    async fn register(&self, args: &DumpArgs) -> anyhow::Result<()> {
        let node = self.nodes.first().context("a node")?;
        let first = node.address();
        let source = SourceDefinition {
            name: STREAM.to_owned(),
            url: self.source.url("postgres"),
            tables: vec![dumped(), live()],
            ..SourceDefinition::default()
        };
        orders::add_source(&first, source).await?;
        for (number, server) in (1..).zip(self.servers()) {
            let replica = ReplicaDefinition {
                name: format!("r{number}"),
                source: STREAM.to_owned(),
                url: server.url("postgres"),
                kind: args.from.as_str().to_owned(),
                // With several nodes it shall not be what bounds anything.
                max_ranges: match self.parallel {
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
                server
                    .sql(&format!("VACUUM (ANALYZE) {}", dumped()))
                    .await?;
                server.sql("CHECKPOINT").await?;
            }
        }
        Ok(())
    }

    /// `server_version` as the source says it.
    pub(super) async fn version(&self) -> anyhow::Result<String> {
        self.source.value("SHOW server_version").await
    }

    /// Those that rows are read from.
    fn servers(&self) -> Vec<&Server> {
        match &self.replicas[..] {
            [] => vec![&self.source],
            replicas => replicas.iter().collect(),
        }
    }

    fn servers_cpu(&self) -> Duration {
        let servers = self.servers().into_iter();
        servers.filter_map(Server::process).map(server_cpu).sum()
    }

    /// Processor time of the nodes.
    pub(super) fn cpu(&self) -> Duration {
        let processes = self.nodes.iter().filter_map(Node::process);
        processes.map(process_cpu).sum()
    }

    fn memory(&self) -> f64 {
        let processes = self.nodes.iter().filter_map(Node::process);
        processes.map(process_resident_mib).fold(0.0, f64::max)
    }

    /// The peer: `COPY (SELECT * …) TO STDOUT (FORMAT binary)` through psql, as many at once as there are
    /// nodes, through the same kind of socket.
    pub(super) async fn copy(&self) -> anyhow::Result<Cost> {
        let server_cpu = self.servers_cpu();
        let servers = self.servers();
        let each = servers.iter().cycle().take(self.nodes.len());
        let copies = each.map(|server| {
            let mut command = Command::new(server.programs().join("psql"));
            command.args(["-X", "-q", "-d", &server.url("postgres"), "-c"]);
            command.arg(format!(
                "COPY (SELECT * FROM {}) TO STDOUT (FORMAT binary)",
                dumped()
            ));
            peer::run(command)
        });
        let copies = async { try_join_all(copies).await.map(drop) };
        let cost = peer::measure(copies).await?;
        let server_cpu = self.servers_cpu().saturating_sub(server_cpu);
        Ok(Cost {
            seconds: cost.seconds,
            cpu_seconds: cost.cpu_seconds,
            server_cpu_seconds: server_cpu.as_secs_f64(),
            ..Cost::default()
        })
    }

    /// Ours, to a fresh consumer at each node.
    pub(super) async fn dump(&self, args: &DumpArgs, name: &str) -> anyhow::Result<Cost> {
        let mut takers = Vec::new();
        for (number, node) in (1..).zip(&self.nodes) {
            let name = format!("{name}-{number}");
            takers.push(Taker::start(args, node, &name, self.parallel).await?);
        }
        let memory = || self.memory();
        let rss_before_mib = memory();
        let (server_cpu, cpu) = (self.servers_cpu(), self.cpu());
        let began = std::time::Instant::now();
        let taking = try_join_all(takers.iter_mut().map(Taker::take));
        let (done, rss_mib) = with_memory(memory, taking).await?;
        let seconds = began.elapsed().as_secs_f64();
        let cpu = self.cpu().saturating_sub(cpu);
        let server_cpu = self.servers_cpu().saturating_sub(server_cpu);
        for taker in takers {
            taker.end().await?;
        }
        Ok(Cost {
            seconds,
            cpu_seconds: cpu.as_secs_f64(),
            consumer_cpu_seconds: done.iter().map(|done| done.cpu_seconds).sum(),
            server_cpu_seconds: server_cpu.as_secs_f64(),
            rss_before_mib,
            rss_mib,
        })
    }
}

async fn fill(args: &DumpArgs, server: &Server) -> anyhow::Result<()> {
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
    for statement in statements {
        server.sql(&statement).await?;
    }
    Ok(())
}
