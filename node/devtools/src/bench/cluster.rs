//! `bench cluster`: resource usage of three nodes, and their behavior with many sources.
//!
//! Uses three real nodes and one PostgreSQL server. Per-node figures are the operating system's
//! statistics for the process. There are three parts, each of which can run alone:
//!
//! - Idle, with no source and with one source.
//! - Many sources with many subscriptions, ending with one node being killed.
//! - The Raft proposal rate under increasing write load.

mod console;
mod costs;

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pgcapture_actors::{clock, postgres::Connection};
use pgcapture_harness::Node;
use pgcapture_proto::admin::v1::{
    GetClusterRequest, SourceDefinition, cluster_client::ClusterClient,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use self::{
    console::ConsoleCosts,
    costs::{Mark, Spans, measure_idle},
};
use super::{
    child::Child,
    consumer::{ClientKind, ConsumerSpec, Done},
    context::Bench,
    database::{Database, DatabaseArgs},
    hold,
    measure::processors,
    nodes::{self, Nodes},
    report::{AIMS, Report},
    workload::{SCHEMA, Table},
    writer::Pace,
};
use crate::admin_calls;

/// Three nodes tolerate one failure.
const NODES: usize = 3;

/// Prefix of slot and publication names.
const PREFIX: &str = "pgcapture_bench_s";

/// Connections needed in addition to the walsenders. Agents poll their slots, each node starts 16
/// agents at once, and a catch-up uses its own connection.
const EXTRA_CONNECTIONS: u32 = 400;

/// Extra slots for the temporary copies used during catch-up.
const EXTRA_SLOTS: u32 = 16;

/// Tables created per query.
const TABLES_PER_QUERY: usize = 100;

/// Time for startup costs, such as the first connections and pages, to subside.
const SETTLE_IDLE: Duration = Duration::from_secs(5);

/// Maximum number of sources added concurrently.
const ADDS_MAX: usize = 16;

/// Time within which every slot must have a reader, after it is added or its reader is killed.
const READ_MAX: Duration = Duration::from_secs(120);

/// Interval for polling which node reads which slot. The query takes a millisecond.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time for committed positions to be saved, subscription ownership to be released and caches to
/// fill.
const SETTLE_MANY: Duration = Duration::from_secs(10);

/// Maximum number of sessions opened concurrently. Each waits until its subscription owner is
/// committed.
const OPENS_MAX: usize = 256;

/// Attempts to open a session before the benchmark fails.
const OPEN_TRIES_MAX: u32 = 10;

/// Name of the source and stream in the `load` part.
const STREAM: &str = "pgcapture_bench_sload";

/// Transactions per second, the same at every change rate.
const TRANSACTIONS_PER_SECOND: u32 = 100;

/// Changes per message to the consumer.
const BATCH: u32 = 1_024;

/// The benchmark fails if the consumer has not received everything this long after the last commit.
const CATCH_UP_MAX: Duration = Duration::from_secs(120);

/// Arguments of `bench cluster`.
#[derive(Args, Debug)]
pub(super) struct ClusterArgs {
    /// Parts to run (default: all).
    #[arg(long = "part", value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Number of sources in the `sources` part, each with one table and one slot.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(3..=1_000))]
    sources: u32,
    /// Total number of subscriptions across all sources, each with a committed position.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(0..=50_000))]
    subscriptions: u32,
    /// Number of subscriptions that keep an idle session open (default: half).
    #[arg(long)]
    sessions: Option<u32>,
    /// Kill the node that is the Raft leader (by default, the killed node is never the leader).
    #[arg(long)]
    with_raft_leader: bool,
    /// Also measure the web console in the `idle` and `sources` parts.
    #[arg(long)]
    console: bool,
    /// Duration of each idle period and each load period, in seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Write rates for the `load` part in changes per second, run in sequence.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 10_000, 100_000],
          value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    rates: Vec<u32>,
    #[command(flatten)]
    database: DatabaseArgs,
}

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Memory and CPU time of idle nodes, with no source and with one source.
    Idle,
    /// Many sources and subscriptions, followed by a node failure.
    Sources,
    /// Raft proposals per second under write load.
    Load,
}

impl ClusterArgs {
    fn has(&self, part: Part) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }

    /// Returns the number of subscriptions that keep a session open.
    fn sessions(&self) -> u32 {
        let wanted = self.sessions.unwrap_or(self.subscriptions / 2);
        wanted.min(self.subscriptions)
    }
}

pub(super) async fn run(args: &ClusterArgs, bench: &Bench) -> anyhow::Result<Report> {
    bench.step("starting PostgreSQL");
    let is_large = args.has(Part::Sources);
    let database = open(&args.database, if is_large { args.sources } else { 1 }).await?;
    let mut report = Report::new("cluster")
        .param("nodes", NODES)
        .param("processors", processors())
        .param("server_version", database.version.as_str());
    report.third_column = AIMS;
    let mut deployment = ClusterBench {
        args,
        bench,
        database,
        report,
    };
    let measured = deployment.measure().await;
    // All nodes have stopped, so the objects they created on a user-supplied server can be dropped.
    match (measured, clean(deployment.database).await) {
        (Err(error), Err(left)) => {
            Err(error.context(format!("cleaning up the server also failed: {left:#}")))
        }
        (measured, cleaned) => cleaned.and(measured).map(|()| deployment.report),
    }
}

/// State shared by the parts. A single database holds a table, publication and slot for each
/// source, because the benchmark measures the nodes.
struct ClusterBench<'a> {
    args: &'a ClusterArgs,
    bench: &'a Bench,
    database: Database,
    report: Report,
}

impl ClusterBench<'_> {
    async fn measure(&mut self) -> anyhow::Result<()> {
        if self.args.has(Part::Idle) {
            let idle = self.idle().await?;
            self.report.field("idle", idle);
        }
        if self.args.has(Part::Sources) {
            let sources = self.many_sources().await?;
            self.report.field("sources", sources);
        }
        if self.args.has(Part::Load) {
            let load = self.load().await?;
            self.report.field("load", load);
        }
        Ok(())
    }

    async fn start_nodes(&self) -> anyhow::Result<Nodes> {
        self.bench.step("starting three nodes");
        Nodes::start(self.bench, Some(NODES)).await
    }

    /// Defines a source with one table. `ending` is the suffix of the slot and publication names.
    fn source(&self, name: &str, ending: &str, table: &str) -> SourceDefinition {
        SourceDefinition {
            slot: format!("{PREFIX}{ending}"),
            publication: format!("{PREFIX}{ending}"),
            ..self.database.source(name, &[table])
        }
    }

    /// Adds source `number` through `node` and returns the elapsed time.
    async fn add_source(&self, node: &Node, number: u32) -> anyhow::Result<Duration> {
        let (name, started) = (source_name(number), Instant::now());
        let source = self.source(&name, &number.to_string(), &name);
        admin_calls::add_source(&node.address(), source).await?;
        Ok(started.elapsed())
    }

    /// Creates an empty table for each source.
    async fn make_tables(&self, count: u32) -> anyhow::Result<()> {
        let make = |number| {
            let name = source_name(number);
            format!("CREATE TABLE {SCHEMA}.{name} (id bigint PRIMARY KEY)")
        };
        let tables: Vec<String> = (1..=count).map(make).collect();
        let tables = tables.chunks(TABLES_PER_QUERY).map(|some| some.join("; "));
        let schema = [
            format!("DROP SCHEMA IF EXISTS {SCHEMA} CASCADE"),
            format!("CREATE SCHEMA {SCHEMA}"),
        ];
        let statements: Vec<String> = schema.into_iter().chain(tables).collect();
        self.database.run(&statements).await
    }

    /// Measures idle nodes with no source and with one source.
    async fn idle(&mut self) -> anyhow::Result<Vec<Value>> {
        self.make_tables(1).await?;
        let nodes = self.start_nodes().await?;
        let mut measured = Vec::new();
        for sources in [0, 1] {
            if sources > 0 {
                self.add_source(nodes.first()?, sources).await?;
            }
            self.bench.step(format!("idle with {sources} sources"));
            sleep(SETTLE_IDLE).await;
            let window = measure_idle(&nodes, self.args.seconds).await?;
            let found = format!("{sources} sources: {}", window.text());
            self.bench.result(&found);
            let what = format!("idle, {sources} sources");
            window.add_to_report(&mut self.report, &what, "60 MiB, 1 %");
            measured.push(json!({
                "sources": sources,
                "nodes": window.nodes,
                "proposals_per_second": window.proposals_per_second,
                "state_bytes": window.state_bytes,
            }));
        }
        self.console(&nodes, "idle_console").await?;
        admin_calls::remove_source(&nodes.first()?.address(), &source_name(1)).await?;
        Ok(measured)
    }

    /// Measures the console if that was requested, and reports it under the JSON key `name`.
    async fn console(&mut self, nodes: &Nodes, name: &str) -> anyhow::Result<()> {
        if self.args.console {
            self.bench.step("measuring the console");
            let costs = ConsoleCosts::measure(nodes, self.args.seconds).await?;
            costs.add_to_report(&mut self.report);
            self.report.field(name, json!(costs));
        }
        Ok(())
    }

    /// Measures many sources with many subscriptions: adding them, idling, and a node failure.
    ///
    /// Every subscription acknowledges one change, so it has a committed position. Some keep an
    /// idle session open.
    async fn many_sources(&mut self) -> anyhow::Result<Value> {
        let (args, bench) = (self.args, self.bench);
        let (sources, subscriptions) = (args.sources, args.subscriptions);
        bench.step(format!("creating {sources} tables"));
        self.make_tables(sources).await?;
        let mut nodes = self.start_nodes().await?;
        bench.step(format!("adding {sources} sources"));
        let (adds, add_seconds) = self.add_all(&nodes).await?;
        let spent = format!("{sources} sources added in {add_seconds:.1} s");
        bench.result(&format!("{spent}: {}", adds.text()));
        let started = Instant::now();
        let subscribers = self.subscribe(&nodes).await?;
        let subscribe_seconds = started.elapsed().as_secs_f64();
        bench.result(&format!(
            "{subscriptions} subscriptions have a committed position after {subscribe_seconds:.1} s"
        ));
        bench.step(format!("idle for {} s", args.seconds));
        sleep(SETTLE_MANY).await;
        let server = self.database.meter();
        let idle = measure_idle(&nodes, args.seconds).await?;
        let server_cpu_percent = server.map(|meter| meter.read().busy() * 100.0);
        bench.result(&idle.text());

        let report = &mut self.report;
        report.line("source add, each", adds.text(), "");
        report.line("  all", format!("{add_seconds:.1} s"), "");
        report.line("subscriptions", format!("{subscribe_seconds:.1} s"), "");
        let sessions = args.sessions();
        let what = format!("{sources} sources, {subscriptions} subscriptions, {sessions} sessions");
        idle.add_to_report(report, &what, "");
        let state = format!("{:.0} KiB", idle.state_bytes as f64 / 1024.0);
        report.line("  cluster state", state, "");
        if let Some(cpu) = server_cpu_percent {
            report.line("  PostgreSQL", format!("{cpu:.1} % of a core"), "");
        }
        self.console(&nodes, "sources_console").await?;
        let take_over = self.kill(&mut nodes).await?;
        drop(subscribers);
        let mut fields = json!({
            "sources": sources,
            "subscriptions": subscriptions,
            "sessions": sessions,
            "add_seconds": add_seconds,
            "adds": adds,
            "subscribe_seconds": subscribe_seconds,
            "idle": idle,
            "take_over": take_over,
        });
        if let (Some(fields), Some(cpu)) = (fields.as_object_mut(), server_cpu_percent) {
            fields.insert("server_cpu_percent".to_owned(), cpu.into());
        }
        Ok(fields)
    }

    /// Adds all sources, round-robin across the nodes. Returns the time per source, and the total
    /// time until every slot has a reader.
    async fn add_all(&self, nodes: &Nodes) -> anyhow::Result<(Spans, f64)> {
        let (started, count) = (Instant::now(), self.args.sources);
        let adds = (1..=count).zip(nodes.all.iter().cycle());
        let adds = adds.map(|(number, node)| self.add_source(node, number));
        let adds = stream::iter(adds).buffer_unordered(ADDS_MAX);
        let adds: Vec<Duration> = adds.try_collect().await?;
        let mut connection = self.database.connect().await?;
        let all_read = async {
            while readers(&mut connection).await?.len() < usize::try_from(count)? {
                sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        let all_read = timeout(READ_MAX, all_read).await;
        all_read.context("timed out waiting for every slot to be read")??;
        Ok((Spans::of(adds), started.elapsed().as_secs_f64()))
    }

    /// Gives every subscription a committed position. The idle sessions stay open until the
    /// returned child is dropped.
    async fn subscribe(&self, nodes: &Nodes) -> anyhow::Result<Option<Child>> {
        let (args, bench) = (self.args, self.bench);
        if args.subscriptions == 0 {
            return Ok(None);
        }
        bench.step(format!("opening {} sessions", args.subscriptions));
        // Spread the subscriptions evenly across the sources.
        let source = |number: u32| source_name(number % args.sources + 1);
        let uris = (0..args.subscriptions).map(|number| format!("{}/c{number}", source(number)));
        let order = hold::HoldSpec {
            nodes: nodes.all.iter().map(Node::address).collect(),
            uris: uris.collect(),
            at_once: OPENS_MAX,
            tries: OPEN_TRIES_MAX,
            kept: Some(usize::try_from(args.sessions())?),
        };
        let (mut child, _) = order.start().await?;
        bench.step("sending one change to each subscription");
        // Use one query, and so one transaction. Every walsender decodes every commit in the
        // database, so one commit per source would have quadratic cost.
        let insert = |number| format!("INSERT INTO {SCHEMA}.{} VALUES (1)", source_name(number));
        let inserts: Vec<String> = (1..=args.sources).map(insert).collect();
        self.database.run(&[inserts.join("; ")]).await?;
        let _reached: usize = child.response().await?;
        Ok(Some(child))
    }

    /// Kills a node and waits until other nodes read all of its slots.
    ///
    /// Timing starts just before `kill -9`. For each slot it stops when the server shows another
    /// node reading that slot. The time at which the new owner was committed comes from the nodes'
    /// own events. Disconnected consumers do not reconnect.
    async fn kill(&mut self, nodes: &mut Nodes) -> anyhow::Result<Value> {
        let with_raft_leader = self.args.with_raft_leader;
        let mut cluster = ClusterClient::new(nodes.first()?.admin_channel()?);
        let status = cluster.get_cluster(GetClusterRequest {}).await?;
        let leader = status.into_inner().leader;
        let mut connection = self.database.connect().await?;
        // Kill the eligible node that reads the most slots. A node that was declared down earlier reads
        // none, because slots do not move back automatically.
        let mut missing: BTreeMap<String, String> = readers(&mut connection).await?;
        let slots = |name: &str| missing.values().filter(|node| *node == name).count();
        let victims = (0..).map(nodes::name).zip(&mut nodes.all);
        let victims = victims.filter(|(name, _)| (*name == leader) == with_raft_leader);
        let victim = victims.max_by_key(|(name, _)| slots(name));
        let (name, victim) = victim.context("no node to kill")?;
        missing.retain(|_, node| *node == name);
        let lost = missing.len();
        ensure!(lost > 0, "{name} reads no slot");
        let step = format!("killing {name} with {lost} sources");
        self.bench.step(step);
        let (started, killed_at) = (Instant::now(), clock::now().unix_micros());
        victim.kill().await?;
        let mut taken = Vec::new();
        while !missing.is_empty() {
            ensure!(
                started.elapsed() < READ_MAX,
                "{} slots have no reader: {missing:?}",
                missing.len()
            );
            let now = readers(&mut connection).await?;
            let took = started.elapsed();
            missing.retain(|slot, dead| {
                let is_dead = now.get(slot).is_none_or(|node| node == dead);
                taken.extend((!is_dead).then_some(took));
                is_dead
            });
            sleep(POLL_INTERVAL).await;
        }
        // Take the reassignment times from a surviving node's events.
        let alive = nodes.all.iter().find(|node| node.process().is_some());
        let events = alive.context("no node is up")?.events().await?;
        let events = events.into_iter();
        let events = events.filter(|event| event.kind == "assigned" && event.at >= killed_at);
        let owned = events.map(|event| Duration::from_micros(event.at.abs_diff(killed_at)));
        let (owned, times) = (Spans::of(owned.collect()), Spans::of(taken));
        let (output, read) = (owned.text(), times.text());
        self.bench.result(&format!(
            "killed {name}; its {lost} sources were reassigned: {output}; capture resumed: {read}"
        ));
        let report = &mut self.report;
        report.line(&format!("{lost} sources reassigned"), output, "3 s");
        report.line("  capture resumed", read, "");
        Ok(json!({
            "node": name,
            "with_raft_leader": with_raft_leader,
            "sources": lost,
            "owned": owned,
            "times": times,
        }))
    }

    /// Measures the Raft proposal rate at several write rates, while a consumer acknowledges every
    /// change. The data path makes no proposals itself, so the rate should stay flat.
    async fn load(&mut self) -> anyhow::Result<Vec<Value>> {
        self.database.run(&Table::Narrow.setup()).await?;
        let nodes = self.start_nodes().await?;
        let first = nodes.first()?.address();
        admin_calls::add_source(&first, self.source(STREAM, "load", "t")).await?;
        let transactions = self.args.seconds * u64::from(TRANSACTIONS_PER_SECOND);
        let (mut measured, mut written) = (Vec::new(), 0);
        for rate in &self.args.rates {
            self.bench.step(format!("{rate} changes/s"));
            let rows = u64::from(rate / TRANSACTIONS_PER_SECOND);
            let mut order = ConsumerSpec::new(&first, STREAM, rows * transactions);
            (order.batch, order.client) = (BATCH, ClientKind::Raw);
            let mut consumer = order.start().await?;
            let mut connection = self.database.connect().await?;
            let (mark, started) = (Mark::now(&nodes).await?, Instant::now());
            let pace = Pace {
                began: started,
                rate: TRANSACTIONS_PER_SECOND,
                rows,
                first: written,
            };
            for number in 0..transactions {
                pace.write(&mut connection, number).await?;
            }
            written += rows * transactions;
            let seconds = started.elapsed().as_secs_f64();
            let window = mark.window(&nodes).await?;
            let done = timeout(CATCH_UP_MAX, consumer.response::<Done>()).await;
            done.context("timed out waiting for the consumer to receive all changes")??;
            let behind = started.elapsed().as_secs_f64() - seconds;
            consumer.end().await?;
            let changes = format!("{:.0} changes/s", (rows * transactions) as f64 / seconds);
            let proposals = format!("{:.2} proposals/s", window.proposals_per_second);
            self.bench.result(&format!(
                "{changes}: {proposals}; the consumer finished {behind:.2} s after the last commit"
            ));
            self.report.line(&changes, proposals, "flat");
            measured.push(json!({
                "wanted_per_second": rate,
                "changes_per_second": (rows * transactions) as f64 / seconds,
                "proposals_per_second": window.proposals_per_second,
                "behind_seconds": behind,
                "nodes": window.nodes,
            }));
        }
        admin_calls::remove_source(&first, STREAM).await?;
        Ok(measured)
    }
}

/// Returns the name shared by a source, its stream and its table.
fn source_name(number: u32) -> String {
    format!("s{number}")
}

/// Starts a server with capacity for `slots` slots, or checks that the user-supplied server has it.
async fn open(args: &DatabaseArgs, slots: u32) -> anyhow::Result<Database> {
    let slots = slots + EXTRA_SLOTS;
    let (walsenders, connections) = (slots.to_string(), (slots + EXTRA_CONNECTIONS).to_string());
    let settings = [
        ("max_replication_slots", walsenders.as_str()),
        ("max_wal_senders", &walsenders),
        ("max_connections", &connections),
    ];
    let database = Database::open(args, &settings).await?;
    for (name, wanted) in settings {
        let query = format!("SELECT current_setting('{name}')");
        let found = database.value(&query).await?;
        ensure!(
            found.parse::<u32>()? >= wanted.parse()?,
            "the server's {name} is {found}; this benchmark needs {wanted}"
        );
    }
    Ok(database)
}

/// Drops the objects created on a user-supplied server. A server that we started is simply stopped.
async fn clean(database: Database) -> anyhow::Result<()> {
    if database.server.is_none() {
        let mut connection = database.connect().await?;
        let slots = "SELECT slot_name FROM pg_replication_slots WHERE starts_with(slot_name, $1)";
        let slots: Vec<String> = connection.query_column(slots, &[&PREFIX]).await?;
        for name in &slots {
            // The walsender of a killed node may still be running.
            database.drop_slot(name).await?;
        }
        let publications = "SELECT pubname FROM pg_publication WHERE starts_with(pubname, $1)";
        let publications: Vec<String> = connection.query_column(publications, &[&PREFIX]).await?;
        for name in &publications {
            let sql =
                pgcapture_actors::postgres::catalog::drop_publication_sql(&mut connection, name)
                    .await?;
            connection.batch_execute(&sql).await?;
        }
    }
    database.clean().await
}

/// Returns the reading node of every active slot. Only the server knows when reading has resumed.
async fn readers(connection: &mut Connection) -> anyhow::Result<BTreeMap<String, String>> {
    let sql = "SELECT s.slot_name, split_part(a.application_name, '/', 2) AS node \
         FROM pg_replication_slots s JOIN pg_stat_activity a ON a.pid = s.active_pid \
         WHERE starts_with(s.slot_name, $1) AND a.application_name IS NOT NULL";
    let rows = connection.query(sql, &[&PREFIX]).await?;
    rows.iter()
        .map(|row| Ok((row.get("slot_name")?, row.get("node")?)))
        .collect()
}
