//! `bench failover`: how long a consumer waits when the node that reads its source dies.
//!
//! Three real nodes and one PostgreSQL; a writer of one-row transactions; a consumer on another node
//! than the agent. Measured from just before the signal to the arrival of the first change that was
//! written after it. At the end every row of the table must have come, and none may stand twice in
//! the log.

use std::{
    collections::HashMap,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use pgcapture_proto::{
    admin::v1::{GetClusterRequest, TransferLeadershipRequest, cluster_client::ClusterClient},
    pgcapture::CaptureMessage,
};
use pgcapture_world::{Consumer, Message, Network, Node, Server, id, until};
use serde_json::Value;

use super::{
    consumer::written_at,
    context::Bench,
    database::Database,
    measure::micros_as_ms,
    node_side::{Keeper, LogPlaceArgs},
    nodes::{self, name},
    report::{Report, word},
    workload::{SCHEMA, Table},
    writer,
};
use crate::cli::orders;

/// Name of the source, of its stream, and of the consumer.
const STREAM: &str = "failover";

/// Nodes: one may die.
const NODES: usize = 3;

/// Rows that must have come before the first failure: connections, caches, first segments.
const WARM_UP_SECONDS: u32 = 2;

/// The writer never ends by itself: a day's worth.
const WRITER_SECONDS: u64 = 86_400;

/// Longest wait that is told apart, in microseconds: a minute.
const WAIT_MAX_MICROS: u64 = 60_000_000;

/// The version of their protocol that new nodes must have agreed on before a log can be in a topic.
const TOPICS_SINCE: u64 = 5;

/// Holes that an error names.
const HOLES_SHOWN: usize = 5;

/// Arguments of `bench failover`.
#[derive(Args, Debug)]
pub(super) struct FailoverArgs {
    /// Failures to measure.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    kills: u32,
    /// What happens to the node that reads the source.
    #[arg(long, value_enum, default_value_t = How::Kill)]
    how: How,
    /// The node leads the Raft group as well; without, it never does.
    #[arg(long)]
    with_raft_leader: bool,
    /// One-row transactions a second.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Directory of initdb and postgres.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
    #[command(flatten)]
    log: LogPlaceArgs,
}

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum How {
    /// `kill -9`.
    Kill,
    /// An ordered stop.
    Stop,
    /// Nothing: its source is given to another one.
    Move,
    /// The others do not reach it any more, nor it them.
    Partition,
}

impl How {
    /// Whether the old owner hands over, and goes on until it does.
    const fn is_orderly(self) -> bool {
        matches!(self, Self::Stop | Self::Move)
    }
}

pub(super) async fn run(args: &FailoverArgs, bench: &Bench) -> Result<Report> {
    let keeper = Keeper::start(&args.log, bench).await?;
    bench.step("starting PostgreSQL");
    let database = Database::start(args.pg_bin.as_deref(), &[]).await?;
    database.run(&Table::Narrow.setup()).await?;
    let folder = bench.folder()?;
    bench.step(format!("starting {NODES} nodes"));
    let network = Network::start(&vec![nodes::setup(&folder)?; NODES]).await?;
    let first = network.nodes.first().context("a node")?;
    let has_agreed =
        |status: &Value| status.get("protocol").and_then(Value::as_u64) >= Some(TOPICS_SINCE);
    first.until("cluster status", has_agreed).await?;
    let mut source = database.source(STREAM, &["t"]);
    source.log = keeper
        .new_topic()
        .map_or_else(String::new, |it| it.to_string());
    orders::add_source(&first.address(), source).await?;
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
    bench.step("looking for holes and doubles");
    // Killed by its drop: a row that it is writing is committed, or not.
    drop(writer);
    let server = database.own()?;
    let table = settled_ids(server).await?;
    consumer.caught_up(server).await?;
    rounds.ledger.record_all(consumer.leave().await)?;
    rounds.ledger.check(&table)?;

    let report = Report::new("failover")
        .what("mode", word(args.how))
        .what("log", keeper.as_str())
        .what("table", word(Table::Narrow))
        .what("rows", table.len())
        .what("transaction_rows", 1)
        .what("written_rate", f64::from(args.rate))
        .what("with_raft_leader", args.with_raft_leader);
    let report = database.tell(report, args.kills);
    Ok(report
        .figure("p50_ms", micros_as_ms(waits.value_at_quantile(0.5)))
        .figure("p99_ms", micros_as_ms(waits.value_at_quantile(0.99)))
        .figure("max_ms", micros_as_ms(waits.max()))
        .figure("redelivered", rounds.ledger.redelivered)
        .histogram(&waits))
}

/// The keys of all rows, once the writer's sessions are gone: what they commit last counts.
async fn settled_ids(server: &Server) -> Result<Vec<i64>> {
    // A lock that conflicts with every writer: it is given when the last one has ended.
    let sql =
        format!("BEGIN; LOCK TABLE {SCHEMA}.t IN SHARE MODE; SELECT id FROM {SCHEMA}.t; COMMIT");
    let ids = server.sql(&sql).await?.into_iter().flatten().flatten();
    ids.map(|id| Ok(id.parse()?)).collect()
}

/// One failure after another: make sure that all is well, do it, measure, make it well again.
#[derive(Debug)]
struct Rounds<'a> {
    args: &'a FailoverArgs,
    network: Network,
    ledger: Ledger,
}

/// Who does what before a failure.
#[derive(Clone, Copy, Debug)]
struct Roles {
    owner: usize,
    /// Who takes the source in a move.
    heir: usize,
    /// Where the consumer is: not the owner.
    consumer: usize,
}

impl Rounds<'_> {
    /// Runs them all; returns the last consumer and how long they waited.
    async fn run(
        &mut self,
        mut consumer: Consumer,
        bench: &Bench,
    ) -> Result<(Consumer, Histogram<u64>)> {
        let mut waits = Histogram::<u64>::new_with_max(WAIT_MAX_MICROS, 3)?;
        for number in 1..=self.args.kills {
            bench.step(format!("failure {number} of {}", self.args.kills));
            let roles = until("the cluster to be well", async || {
                let roles = self.roles().await;
                roles.map_err(|error| format!("{error:#}"))
            });
            let roles = roles.await?;
            self.ledger.record_all(consumer.leave().await)?;
            let there = self.node(roles.consumer)?;
            consumer = Consumer::of(STREAM).open(&[there]).await?;
            let wait = self.fail(roles, &consumer).await;
            let wait = wait.with_context(|| format!("failure {number}"))?;
            let what = match self.args.how.is_orderly() {
                true => "longest pause",
                false => "next change after",
            };
            let (owner, how, ms) = (
                name(roles.owner),
                word(self.args.how),
                wait.as_secs_f64() * 1e3,
            );
            bench.result(&format!("{number}: {owner} {how}: {what} {ms:.0} ms"));
            waits.saturating_record(u64::try_from(wait.as_micros())?);
        }
        Ok((consumer, waits))
    }

    fn node(&self, index: usize) -> Result<&Node> {
        self.network.nodes.get(index).context("a node")
    }

    /// Lets a node fail and mends it; returns how long the consumer waited: after the signal, or, where the
    /// old owner goes on for a while in good order, at most.
    async fn fail(&mut self, roles: Roles, consumer: &Consumer) -> Result<Duration> {
        // It consumes there when something new has come.
        let settled = next_change(consumer).await;
        settled.context("before the failure")?;
        let began = Instant::now();
        // The change may come before the order has been answered.
        let (failed, arrived) = tokio::join!(self.hit(roles), next_change(consumer));
        failed?;
        let mut waited = arrived?.saturating_duration_since(began);
        if self.args.how.is_orderly() {
            self.moved(roles).await?;
            next_change(consumer).await?;
            waited = longest_pause(&consumer.received(), began);
        }
        match self.args.how {
            How::Kill | How::Stop => self.network.start_again(roles.owner).await?,
            How::Partition => {
                self.network.groups.clear();
                self.network.arrange().await?;
            }
            How::Move => (),
        }
        Ok(waited)
    }

    async fn hit(&mut self, roles: Roles) -> Result<()> {
        let nodes = &mut self.network.nodes;
        let owner = nodes.get_mut(roles.owner).context("a node")?;
        match self.args.how {
            How::Kill => owner.kill().await?,
            How::Stop => drop(owner.stop().await?),
            How::Move => {
                let order = format!("slot move {STREAM} {}", name(roles.heir));
                self.node(roles.consumer)?.run(&order).await?;
            }
            How::Partition => {
                let others = [roles.heir, roles.consumer];
                self.network.groups = vec![[roles.owner].into(), others.into()];
            }
        }
        self.network.arrange().await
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

    /// Says who does what when all is well, with the leader where it shall be.
    async fn roles(&self) -> Result<Roles> {
        let first = self.node(0)?;
        let source = first.source(STREAM).await?;
        let state = source.status.unwrap_or_default().state;
        let is_read = matches!(state.as_str(), "following" | "catching_up");
        ensure!(is_read, "the source is {state}");
        let mut cluster = ClusterClient::new(first.questions()?);
        let status = cluster
            .get_cluster(GetClusterRequest {})
            .await?
            .into_inner();
        let alive = status.members.iter().filter(|it| it.state == "alive");
        let is_whole = !status.stale && alive.count() == NODES;
        ensure!(is_whole, "not everybody lives: {status:?}");
        let nodes = 0..NODES;
        let (owner, others): (Vec<_>, Vec<_>) = nodes.partition(|node| name(*node) == source.owner);
        let ([owner], [heir, consumer]) = (&owner[..], &others[..]) else {
            bail!("nobody reads the source");
        };
        let leads = status.leader == source.owner;
        if leads != self.args.with_raft_leader {
            let name = name(if leads { *heir } else { *owner });
            let order = TransferLeadershipRequest { name };
            cluster.transfer_leadership(order).await?;
            bail!("another node is to lead");
        }
        Ok(Roles {
            owner: *owner,
            heir: *heir,
            consumer: *consumer,
        })
    }
}

/// Waits for the first change that is written from now on; returns when it came.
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

/// The longest time between two messages since a moment.
fn longest_pause(messages: &[Message], since: Instant) -> Duration {
    let times = messages.iter().map(|message| message.at);
    let times: Vec<Instant> = times.filter(|at| *at >= since).collect();
    let pauses = times.iter().zip(times.iter().skip(1));
    let longest = pauses.map(|(before, after)| *after - *before).max();
    longest.unwrap_or_default()
}

/// What the consumers received through all failures, and whether that is everything, once.
///
/// A change that was delivered and not acknowledged when its node died comes again, with the same position:
/// that is a redelivery, and allowed. The same row under two positions would stand twice in the log: that is
/// a double, and never allowed.
#[derive(Debug, Default)]
struct Ledger {
    seen: HashMap<i64, (u64, u32)>,
    /// Changes that came more than once under their position.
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
        let checkpoint = checkpoint.context("a message without position")?;
        let (id, position) = (id(message), (checkpoint.lsn, checkpoint.seq));
        match self.seen.insert(id, position) {
            None => Ok(()),
            Some(before) if before == position => {
                self.redelivered += 1;
                Ok(())
            }
            Some(before) => {
                bail!("row {id} stands twice in the log: at {before:?} and at {position:?}")
            }
        }
    }

    /// Checks that every row of the table was received, and nothing else.
    fn check(&self, table: &[i64]) -> Result<()> {
        let missing = table.iter().filter(|id| !self.seen.contains_key(id));
        let missing: Vec<&i64> = missing.collect();
        let shown: Vec<_> = missing.iter().take(HOLES_SHOWN).collect();
        let count = missing.len();
        ensure!(count == 0, "{count} rows never came, such as {shown:?}");
        let more = self.seen.len().saturating_sub(table.len());
        ensure!(more == 0, "{more} rows came that the table does not have");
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
    fn a_redelivery_is_counted_and_a_double_refused() -> Result<()> {
        let mut ledger = Ledger::default();
        ledger.record(&row(1, 10))?;
        ledger.record(&row(1, 10))?;
        assert_eq!((ledger.seen.len(), ledger.redelivered), (1, 1));
        let error = ledger.record(&row(1, 20)).unwrap_err();
        assert!(error.to_string().contains("twice"), "{error}");
        Ok(())
    }

    #[test]
    fn a_hole_and_a_ghost_are_found() -> Result<()> {
        let mut ledger = Ledger::default();
        ledger.record(&row(1, 10))?;
        ledger.record(&row(3, 30))?;
        ledger.check(&[1, 3])?;
        let error = ledger.check(&[1, 2, 3]).unwrap_err();
        assert_eq!(error.to_string(), "1 rows never came, such as [2]");
        let error = ledger.check(&[1]).unwrap_err();
        assert!(error.to_string().contains("does not have"), "{error}");
        Ok(())
    }
}
