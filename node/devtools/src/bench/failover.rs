//! `bench failover`: how long a consumer waits when the node that reads its source fails.
//!
//! Uses three real nodes, one PostgreSQL server, a writer of single-row transactions, and a
//! consumer on a different node from the agent. Timing runs from just before the signal until the
//! first change written after it arrives. At the end, every row of the table must have been
//! delivered, and no row may appear twice in the change log.

use std::{
    collections::HashMap,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use pgcapture_harness::{Consumer, Message, Network, Node, Server, id, until};
use pgcapture_proto::{
    admin::v1::{GetClusterRequest, TransferLeadershipRequest, cluster_client::ClusterClient},
    pgcapture::CaptureMessage,
};
use serde_json::Value;

use super::{
    consumer::written_at,
    context::Bench,
    database::Database,
    measure::micros_as_ms,
    node_side::{LogBackendArgs, LogFactory},
    nodes::{self, name},
    report::{Report, value_name},
    workload::{SCHEMA, Table},
    writer,
};
use crate::admin_calls;

/// Name of the source, its stream and the consumer.
const STREAM: &str = "failover";

/// Three nodes tolerate one failure.
const NODES: usize = 3;

/// Seconds' worth of rows to receive before the first failure, to warm up connections, caches and
/// the first segments.
const WARM_UP_SECONDS: u32 = 2;

/// One day, so that the writer never finishes on its own.
const WRITER_SECONDS: u64 = 86_400;

/// Upper bound of the wait histogram: one minute.
const WAIT_MAX_MICROS: u64 = 60_000_000;

/// The cluster protocol version that new nodes must commit before a change log can be stored in a
/// topic.
const TOPICS_SINCE: u64 = 5;

/// Number of missing rows listed in an error.
const MISSING_ROWS_LISTED: usize = 5;

/// Arguments of `bench failover`.
#[derive(Args, Debug)]
pub(super) struct FailoverArgs {
    /// Number of failures to measure.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    kills: u32,
    /// Kind of failure to inject on the node that reads the source.
    #[arg(long, value_enum, default_value_t = FailureKind::Kill)]
    how: FailureKind,
    /// Make the failing node the Raft leader (by default it is never the leader).
    #[arg(long)]
    with_raft_leader: bool,
    /// Single-row transactions per second.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Directory that contains initdb and postgres.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
    #[command(flatten)]
    log: LogBackendArgs,
}

/// The kind of failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FailureKind {
    /// Kill the node with `kill -9`.
    Kill,
    /// Shut the node down gracefully.
    Stop,
    /// Leave the node running and move its source to another node.
    Move,
    /// Cut the node off from the other nodes in both directions.
    Partition,
}

impl FailureKind {
    /// Returns whether the old owner keeps running until it has handed the source over.
    const fn is_graceful(self) -> bool {
        matches!(self, Self::Stop | Self::Move)
    }
}

pub(super) async fn run(args: &FailoverArgs, bench: &Bench) -> Result<Report> {
    let keeper = LogFactory::start(&args.log, bench).await?;
    bench.step("starting PostgreSQL");
    let database = Database::start(args.pg_bin.as_deref(), &[]).await?;
    database.run(&Table::Narrow.setup()).await?;
    let folder = bench.folder()?;
    bench.step(format!("starting {NODES} nodes"));
    let network = Network::start(&vec![nodes::setup(&folder)?; NODES]).await?;
    let first = network.nodes.first().context("node not found")?;
    let is_settled =
        |status: &Value| status.get("protocol").and_then(Value::as_u64) >= Some(TOPICS_SINCE);
    first.until("cluster status", is_settled).await?;
    let mut source = database.source(STREAM, &["t"]);
    source.log = keeper
        .new_topic()
        .map_or_else(String::new, |it| it.to_string());
    admin_calls::add_source(&first.address(), source).await?;
    let consumer = Consumer::of(STREAM).open(&[first]).await?;
    let count = u64::from(args.rate) * WRITER_SECONDS;
    let writer = writer::start(&database, args.rate, count).await?;
    bench.step("warming up");
    let warm = usize::try_from(args.rate * WARM_UP_SECONDS)?;
    let is_warm = |messages: &[Message]| (messages.len() >= warm).then_some(());
    consumer.until("the first rows", is_warm).await?;

    let mut rounds = Rounds {
        args,
        network,
        ledger: Ledger::default(),
    };
    let (consumer, waits) = rounds.run(consumer, bench).await?;
    bench.step("checking for missing and duplicate rows");
    // Dropping kills the writer. Its last row may or may not be committed.
    drop(writer);
    let server = database.temporary_server()?;
    let table = settled_ids(server).await?;
    consumer.caught_up(server).await?;
    rounds.ledger.record_all(consumer.disconnect().await)?;
    rounds.ledger.check(&table)?;

    let report = Report::new("failover")
        .param("mode", value_name(args.how))
        .param("log", keeper.as_str())
        .param("table", value_name(Table::Narrow))
        .param("rows", table.len())
        .param("transaction_rows", 1)
        .param("written_rate", f64::from(args.rate))
        .param("with_raft_leader", args.with_raft_leader);
    let report = database.add_to_report(report, args.kills);
    Ok(report
        .figure("p50_ms", micros_as_ms(waits.value_at_quantile(0.5)))
        .figure("p99_ms", micros_as_ms(waits.value_at_quantile(0.99)))
        .figure("max_ms", micros_as_ms(waits.max()))
        .figure("redelivered", rounds.ledger.redelivered)
        .histogram(&waits))
}

/// Returns the keys of all rows, after waiting for the writer's sessions to end so that their last
/// commits are included.
async fn settled_ids(server: &Server) -> Result<Vec<i64>> {
    // This lock conflicts with every writer, so it is granted only after the last one has finished.
    let sql =
        format!("BEGIN; LOCK TABLE {SCHEMA}.t IN SHARE MODE; SELECT id FROM {SCHEMA}.t; COMMIT");
    let ids = server.sql(&sql).await?.into_iter().flatten().flatten();
    ids.map(|id| Ok(id.parse()?)).collect()
}

/// Runs the failures in sequence: wait for a healthy cluster, inject the failure, measure, recover.
#[derive(Debug)]
struct Rounds<'a> {
    args: &'a FailoverArgs,
    network: Network,
    ledger: Ledger,
}

/// The role of each node before a failure, as node indexes.
#[derive(Clone, Copy, Debug)]
struct Roles {
    owner: usize,
    /// The node that receives the source in a move.
    successor: usize,
    /// The node that the consumer connects to. Never the owner.
    consumer: usize,
}

impl Rounds<'_> {
    /// Runs all rounds. Returns the last consumer and a histogram of the waits.
    async fn run(
        &mut self,
        mut consumer: Consumer,
        bench: &Bench,
    ) -> Result<(Consumer, Histogram<u64>)> {
        let mut waits = Histogram::<u64>::new_with_max(WAIT_MAX_MICROS, 3)?;
        for number in 1..=self.args.kills {
            bench.step(format!("failure {number} of {}", self.args.kills));
            let roles = until("the cluster to be healthy", async || {
                let roles = self.roles().await;
                roles.map_err(|error| format!("{error:#}"))
            });
            let roles = roles.await?;
            self.ledger.record_all(consumer.disconnect().await)?;
            let there = self.node(roles.consumer)?;
            consumer = Consumer::of(STREAM).open(&[there]).await?;
            let wait = self.fail(roles, &consumer).await;
            let wait = wait.with_context(|| format!("failure {number}"))?;
            let what = match self.args.how.is_graceful() {
                true => "longest pause",
                false => "next change after",
            };
            let (owner, how, ms) = (
                name(roles.owner),
                value_name(self.args.how),
                wait.as_secs_f64() * 1e3,
            );
            bench.result(&format!("{number}: {owner} {how}: {what} {ms:.0} ms"));
            waits.saturating_record(u64::try_from(wait.as_micros())?);
        }
        Ok((consumer, waits))
    }

    fn node(&self, index: usize) -> Result<&Node> {
        self.network.nodes.get(index).context("node not found")
    }

    /// Injects a failure and recovers from it. Returns the consumer's wait after the signal or, for
    /// a graceful handover, its longest pause.
    async fn fail(&mut self, roles: Roles, consumer: &Consumer) -> Result<Duration> {
        // Receiving a new change proves that the consumer's session works.
        let settled = next_change(consumer).await;
        settled.context("before the failure")?;
        let started = Instant::now();
        // The change may arrive before the command returns.
        let (failed, arrived) = tokio::join!(self.inject_failure(roles), next_change(consumer));
        failed?;
        let mut waited = arrived?.saturating_duration_since(started);
        if self.args.how.is_graceful() {
            self.moved(roles).await?;
            next_change(consumer).await?;
            waited = longest_pause(&consumer.received(), started);
        }
        match self.args.how {
            FailureKind::Kill | FailureKind::Stop => self.network.start_again(roles.owner).await?,
            FailureKind::Partition => {
                self.network.groups.clear();
                self.network.update_links().await?;
            }
            FailureKind::Move => (),
        }
        Ok(waited)
    }

    async fn inject_failure(&mut self, roles: Roles) -> Result<()> {
        let nodes = &mut self.network.nodes;
        let owner = nodes.get_mut(roles.owner).context("node not found")?;
        match self.args.how {
            FailureKind::Kill => owner.kill().await?,
            FailureKind::Stop => drop(owner.stop().await?),
            FailureKind::Move => {
                let order = format!("slot move {STREAM} {}", name(roles.successor));
                self.node(roles.consumer)?.run(&order).await?;
            }
            FailureKind::Partition => {
                let others = [roles.successor, roles.consumer];
                self.network.groups = vec![[roles.owner].into(), others.into()];
            }
        }
        self.network.update_links().await
    }

    /// Waits until another node reads the source.
    async fn moved(&self, roles: Roles) -> Result<()> {
        let node = self.node(roles.consumer)?;
        until("another owner", async || {
            let source = node.source(STREAM).await;
            let source = source.map_err(|error| format!("{error:#}"))?;
            let state = source.status.unwrap_or_default().state;
            let is_there = source.owner != name(roles.owner) && state == "following";
            let seen = format!("{} is {state}", source.owner);
            is_there.then_some(()).ok_or(seen)
        })
        .await
    }

    /// Returns the roles if the cluster is healthy and the intended node is the Raft leader.
    async fn roles(&self) -> Result<Roles> {
        let first = self.node(0)?;
        let source = first.source(STREAM).await?;
        let state = source.status.unwrap_or_default().state;
        let is_read = matches!(state.as_str(), "following" | "catching_up");
        ensure!(is_read, "the source is {state}");
        let mut cluster = ClusterClient::new(first.admin_channel()?);
        let status = cluster
            .get_cluster(GetClusterRequest {})
            .await?
            .into_inner();
        let alive = status.members.iter().filter(|it| it.state == "alive");
        let is_whole = !status.stale && alive.count() == NODES;
        ensure!(is_whole, "not all nodes are up: {status:?}");
        let nodes = 0..NODES;
        let (owner, others): (Vec<_>, Vec<_>) = nodes.partition(|node| name(*node) == source.owner);
        let ([owner], [successor, consumer]) = (&owner[..], &others[..]) else {
            bail!("no node reads the source");
        };
        let leads = status.leader == source.owner;
        if leads != self.args.with_raft_leader {
            let name = name(if leads { *successor } else { *owner });
            let order = TransferLeadershipRequest { name };
            cluster.transfer_leadership(order).await?;
            bail!("leadership is being transferred to another node");
        }
        Ok(Roles {
            owner: *owner,
            successor: *successor,
            consumer: *consumer,
        })
    }
}

/// Waits for the first change written after this call and returns its arrival time.
async fn next_change(consumer: &Consumer) -> Result<Instant> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let is_newer = |message: &&Message| {
        let written = message.change("t").and_then(|row| written_at(row).ok());
        written.is_some_and(|written| written > now)
    };
    let mut seen = 0;
    let find = |messages: &[Message]| {
        let found = messages.iter().skip(seen).find(is_newer);
        seen = messages.len();
        found.map(|message| message.at)
    };
    consumer.until("the next change", find).await
}

/// Returns the longest interval between two consecutive messages after `since`.
fn longest_pause(messages: &[Message], since: Instant) -> Duration {
    let times = messages.iter().map(|message| message.at);
    let times: Vec<Instant> = times.filter(|at| *at >= since).collect();
    let pauses = times.iter().zip(times.iter().skip(1));
    let longest = pauses.map(|(before, after)| *after - *before).max();
    longest.unwrap_or_default()
}

/// Records the changes received across all failures, to check that each row is in the change log
/// exactly once.
///
/// A change that was delivered but not acknowledged when its node failed is redelivered with the
/// same checkpoint, which is allowed. The same row at two checkpoints is a duplicate in the change
/// log, which is never allowed.
#[derive(Debug, Default)]
struct Ledger {
    seen: HashMap<i64, (u64, u32)>,
    /// Number of changes received again with the same checkpoint.
    redelivered: u64,
}

impl Ledger {
    fn record_all(&mut self, messages: Vec<Message>) -> Result<()> {
        let mut messages = messages.into_iter();
        messages.try_for_each(|message| self.record(&message.message))
    }

    fn record(&mut self, message: &CaptureMessage) -> Result<()> {
        ensure!(message.gap.is_none(), "a gap: {:?}", message.gap);
        if message.change.is_none() {
            return Ok(());
        }
        let checkpoint = message.checkpoint.as_ref();
        let checkpoint = checkpoint.context("a message has no checkpoint")?;
        let (id, position) = (id(message), (checkpoint.lsn, checkpoint.seq));
        match self.seen.insert(id, position) {
            None => Ok(()),
            Some(before) if before == position => {
                self.redelivered += 1;
                Ok(())
            }
            Some(before) => {
                bail!("row {id} appears twice in the change log: at {before:?} and at {position:?}")
            }
        }
    }

    /// Checks that every row of the table was received, and nothing else.
    fn check(&self, table: &[i64]) -> Result<()> {
        let missing = table.iter().filter(|id| !self.seen.contains_key(id));
        let missing: Vec<&i64> = missing.collect();
        let examples: Vec<_> = missing.iter().take(MISSING_ROWS_LISTED).collect();
        let count = missing.len();
        ensure!(
            count == 0,
            "{count} rows were never received, such as {examples:?}"
        );
        let more = self.seen.len().saturating_sub(table.len());
        ensure!(
            more == 0,
            "received {more} rows that the table does not have"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::pgcapture::{Change, Checkpoint, Field, field};

    use super::*;

    fn row(id: i64, lsn: u64) -> CaptureMessage {
        let id = Field {
            oid: 20,
            value: Some(field::Value::Binary(id.to_be_bytes().to_vec().into())),
            ..Field::default()
        };
        CaptureMessage {
            checkpoint: Some(Checkpoint {
                lsn,
                ..Checkpoint::default()
            }),
            change: Some(Change {
                new: vec![id],
                ..Change::default()
            }),
            ..CaptureMessage::default()
        }
    }

    #[test]
    fn a_redelivery_is_counted_and_a_duplicate_is_rejected() -> Result<()> {
        let mut ledger = Ledger::default();
        ledger.record(&row(1, 10))?;
        ledger.record(&row(1, 10))?;
        assert_eq!((ledger.seen.len(), ledger.redelivered), (1, 1));
        let error = ledger.record(&row(1, 20)).unwrap_err();
        assert!(error.to_string().contains("twice"), "{error}");
        Ok(())
    }

    #[test]
    fn missing_and_unexpected_rows_are_detected() -> Result<()> {
        let mut ledger = Ledger::default();
        ledger.record(&row(1, 10))?;
        ledger.record(&row(3, 30))?;
        ledger.check(&[1, 3])?;
        let error = ledger.check(&[1, 2, 3]).unwrap_err();
        assert_eq!(error.to_string(), "1 rows were never received, such as [2]");
        let error = ledger.check(&[1]).unwrap_err();
        assert!(error.to_string().contains("does not have"), "{error}");
        Ok(())
    }
}
