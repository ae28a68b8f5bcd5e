//! Fixture for cluster dump tests: three nodes, tables with large rows, a standby to dump from, and
//! a consumer that the test advances explicitly.
//!
//! A range is larger than the in-flight limit, so its reader blocks whenever the consumer pauses. A
//! test can therefore take as long as it needs to inspect which node reads which range.

use std::collections::BTreeMap;

use pgcapture_harness::{Capture, Cluster, Node, Result, Server, id, until};
use pgcapture_proto::pgcapture::{CaptureMessage, field};
use serde_json::Value;

use crate::PROGRAM;

/// Number of tables. Each table is one range.
pub(crate) const TABLE_COUNT: usize = 16;

/// Rows per table. Each row has 256 KiB, which the server stores compressed.
const ROW_COUNT: i64 = 48;
const ROW_BYTES: usize = 256 << 10;

/// Number of ranges read concurrently.
pub(crate) const PARALLEL: usize = 4;

/// An in-flight limit far below the size of a range, so that the consumer blocks the reader.
pub(crate) const LIMITS: &str = "[limits]\nin_flight = \"1MiB\"";

/// One delivery of a range's rows.
#[derive(Debug)]
struct Delivery {
    table: String,
    range: u32,
    ids: Vec<i64>,
    is_complete: bool,
}

/// A running dump of all tables.
pub(crate) struct DumpFixture {
    pub(crate) cluster: Cluster,
    /// Index of the Raft leader at the start.
    pub(crate) leader: usize,
    /// Index of the node that the consumer is connected to.
    pub(crate) consumer_node: usize,
    consumer: Capture,
    /// The command that shows the dump.
    show: String,
    deliveries: Vec<Delivery>,
    _standby: Server,
}

fn names() -> impl Iterator<Item = String> {
    (1..=TABLE_COUNT).map(|number| format!("t{number:02}"))
}

/// Returns the expected body of row `id`.
fn body(id: i64) -> Vec<u8> {
    let letter = b'a' + u8::try_from(id % 26).expect("a letter");
    vec![letter; ROW_BYTES]
}

impl DumpFixture {
    pub(crate) async fn start() -> Result<Self> {
        let setup = Node::setup(PROGRAM).config(LIMITS);
        let cluster = Cluster::start(Server::setup(), vec![setup; 3]).await?;
        let tables = names().map(|name| {
            format!(
                "CREATE TABLE {name} (id bigint PRIMARY KEY, body text); \
                 INSERT INTO {name} SELECT n, repeat(chr(97 + n % 26), {ROW_BYTES}) \
                 FROM generate_series(1, {ROW_COUNT}) AS n; ANALYZE {name};"
            )
        });
        cluster.captures(&tables.collect::<String>(), "").await?;
        cluster.owner().await?;
        let standby = cluster.server.standby().await?;
        standby.caught_up(&cluster.server).await?;
        let (leader, _) = cluster.leader(0).await?;
        let consumer_node = (leader + 1) % 3;
        let node = cluster.node(consumer_node);
        let url = standby.url("postgres");
        let add = format!("replica add r1 --source shop --url {url}");
        node.run(&add).await?;
        let consumer = node.join("shop", &[]).await?;
        let mut work = Self {
            leader,
            consumer_node,
            consumer,
            show: String::new(),
            deliveries: Vec::new(),
            _standby: standby,
            cluster,
        };
        work.until_nodes(3).await?;
        let start = "dump start shop --detach --table public.t0* --table public.t1* --parallel";
        let start = format!("{start} {PARALLEL}");
        let started = work.cluster.node(consumer_node).json(&start).await?;
        let dump = started["id"].as_str().unwrap_or_default();
        work.show = format!("dump show {dump}");
        Ok(work)
    }

    /// Waits until the dump's status on the consumer's node satisfies `is_wanted`.
    async fn dump_when(&self, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        let node = self.cluster.node(self.consumer_node);
        node.until(&self.show, is_wanted).await
    }

    /// Consumes ranges until node `index` is in the middle of reading one.
    pub(crate) async fn until_read_by(&mut self, index: usize) -> Result<()> {
        let name = format!("n{}", index + 1);
        // The nodes of the ranges that are blocked on the consumer.
        let readers = |dump: &Value| {
            let reading = dump["reading"].as_array().into_iter().flatten();
            let reading = reading.filter(|range| range["is_read"] == false);
            let nodes = reading.map(|range| range["node"].clone());
            nodes.collect::<Vec<_>>()
        };
        // Enough rounds for every node to be assigned a range.
        for _ in 0..4 {
            let all_stand = |dump: &Value| readers(dump).len() == PARALLEL;
            let dump = self.dump_when(all_stand).await?;
            if readers(&dump).iter().any(|node| *node == *name) {
                return Ok(());
            }
            self.take_some(1).await?;
        }
        panic!("{name} has read nothing");
    }

    /// Reads and acknowledges rows until `count` more ranges have been delivered completely.
    pub(crate) async fn take_some(&mut self, count: usize) -> Result<()> {
        let mut left = count;
        while left > 0 {
            let message = self.consumer.next().await?;
            left -= usize::from(self.record(&message));
            self.consumer.ack(&message).await?;
        }
        Ok(())
    }

    /// Consumes the remaining ranges and returns the finished dump's status.
    pub(crate) async fn take_all(&mut self) -> Result<Value> {
        let left = names().filter(|name| self.complete(name) == 0).count();
        self.take_some(left).await?;
        self.dump_when(|dump| dump["state"] == "finished").await
    }

    /// Waits until the cluster state records every completely delivered range as finished.
    pub(crate) async fn until_recorded(&self) -> Result<()> {
        let whole = self.deliveries.iter().filter(|it| it.is_complete).count();
        let is_recorded = |dump: &Value| dump["ranges_finished"] == whole;
        self.dump_when(is_recorded).await?;
        Ok(())
    }

    /// Records a row and returns whether it was the last of its range.
    fn record(&mut self, message: &CaptureMessage) -> bool {
        let checkpoint = message.checkpoint.clone().unwrap_or_default();
        assert_eq!(checkpoint.lsn, 0, "an existing row: {checkpoint:?}");
        let change = message.change.as_ref().expect("a row");
        let Some(field::Value::Binary(bytes)) = &change.new[1].value else {
            panic!("no body: {:?}", change.new[1].name)
        };
        let (id, range) = (id(message), checkpoint.seq);
        assert!(*bytes == body(id), "row {id} has the wrong body");
        let is_last = !checkpoint.data.is_empty();
        match self.deliveries.last_mut() {
            Some(last) if last.range == range => {
                assert_eq!(last.table, change.table);
                last.ids.push(id);
                last.is_complete = is_last;
            }
            _ => self.deliveries.push(Delivery {
                table: change.table.clone(),
                range,
                ids: vec![id],
                is_complete: is_last,
            }),
        }
        is_last
    }

    /// Returns how many times a table was delivered completely.
    fn complete(&self, table: &str) -> usize {
        let all = self.deliveries.iter();
        all.filter(|it| it.is_complete && it.table == table).count()
    }

    /// Checks that every table was delivered completely exactly once, with each row once and
    /// intact, and that at most `in_flight` deliveries were abandoned.
    pub(crate) fn check(&self, ended: &Value, in_flight: usize) {
        let all = &self.deliveries;
        for whole in all.iter().filter(|it| it.is_complete) {
            let is_whole = whole.ids.iter().copied().eq(1..=ROW_COUNT);
            assert!(is_whole, "{whole:?}");
        }
        let counts: BTreeMap<_, _> = names().map(|name| (self.complete(&name), name)).collect();
        assert!(
            counts.keys().eq([&1]),
            "a finished range ran again: {all:?}"
        );
        let restarted = all.len() - TABLE_COUNT;
        assert!(
            restarted <= in_flight,
            "{restarted} reads were repeated: {all:?}"
        );
        assert_eq!(ended["ranges_finished"], TABLE_COUNT, "{ended}");
        let rows = names().map(|_| ROW_COUNT).sum::<i64>();
        assert_eq!(ended["rows"], rows, "{ended}");
    }

    /// Waits until the leader knows of `count` nodes that can read from the standby.
    pub(crate) async fn until_nodes(&self, count: usize) -> Result<()> {
        let wanted = format!("pgcapture_replica_nodes{{replica=\"r1\"}} {count}");
        until(
            "the expected number of nodes to read the replica",
            async || {
                let metrics = self.cluster.node(self.leader).page("/metrics").await;
                let metrics = metrics.map_err(|error| format!("{error:#}"))?;
                let lines = metrics
                    .lines()
                    .filter(|line| line.contains("replica_nodes"));
                let output: Vec<_> = lines.collect();
                let is_there = output.contains(&wanted.as_str());
                is_there.then_some(()).ok_or(output.join("; "))
            },
        )
        .await
    }
}
