//! The processes of the `dump` scenario, and fault injection for them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgcapture_harness::{Node, SOURCE, Server, Session, Stop, until};
use rand::{RngExt as _, rngs::StdRng};
use serde_json::Value;

use super::{
    consumer::Copying,
    report::FaultCounts,
    table::{self, CREATE, TABLE},
};
use crate::{
    checkers::findings::Findings,
    consumer::Consumer,
    experiment::RunContext,
    nemesis::{Kind, restart_if_exited},
};

/// Below this row count, a table has too few ranges of the default size. A low dump rate then makes
/// the ranges smaller.
const MANY_ROWS: u64 = 2_000_000;

/// A table with fewer than `MANY_ROWS` rows is dumped at 1 KiB/s for every this many rows. A range holds the data
/// of two seconds at that rate, so the dump has about ten ranges.
const RATE_ROWS_PER_KIB: u64 = 64;

/// How long after its start a node is killed again.
const STARTING_MS: std::ops::Range<u64> = 5..400;

/// How long the standby stays down.
const DOWN_MS: std::ops::Range<u64> = 0..3_000;

/// A source, its standby, and a node configured with both.
#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) server: Server,
    /// The standby, or the server that hosts the logical replicas.
    standby: Server,
    pub(super) node: Node,
    /// The table may contain keys from 1 to this value.
    pub(super) keys: i64,
}

/// A dump's status as reported by the node.
#[derive(Debug)]
pub(super) struct DumpStatus {
    pub(super) state: String,
    /// Number of finished ranges.
    pub(super) ranges: u64,
    /// The complete JSON output.
    pub(super) json: String,
}

impl Deployment {
    /// Starts all processes and creates a table with `rows` rows.
    pub(super) async fn open(stage: &RunContext, rows: u64, followers: u32) -> Result<Self> {
        let server = stage.server().start().await?;
        let sql = server.session("postgres").await?;
        sql.sql(CREATE).await?;
        table::fill(&sql, rows).await?;
        Counters::settle(&server, sql).await?;
        eprintln!("loaded {rows} rows");
        let standby = match followers {
            0 => server.standby().await?,
            _ => stage.server().start().await?,
        };
        let node = stage.node_of(&server).await?;
        if followers == 0 {
            let url = standby.url("postgres");
            let add = format!("replica add standby --source {SOURCE} --url {url}");
            node.run(&add).await?;
        }
        for number in 1..=followers {
            let name = format!("f{number}");
            standby.sql(&format!("CREATE DATABASE {name}")).await?;
            let url = standby.url(&name);
            let add = format!("replica add {name} --source {SOURCE} --follow --url {url} --quiet");
            // A large initial copy exceeds the usual command timeout.
            let added = node.command(&add).output().await?;
            ensure!(added.status.success(), "{add}: {added:?}");
        }
        // The statistics include the initial copies' reads only after their sessions have ended.
        let copying =
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgcapture/copy'";
        server.until(copying, "0").await?;
        Ok(Self {
            server,
            standby,
            node,
            keys: i64::try_from(rows)?,
        })
    }

    /// Starts a dump of the table to `consumer` and returns the dump's id.
    pub(super) async fn start_dump(&self, consumer: &str, rows: u64) -> Result<String> {
        let mut start =
            format!("dump start {SOURCE} --table public.{TABLE} --consumer {consumer} --detach");
        if rows < MANY_ROWS {
            start += &format!(" --rate {}KiB/s", rows / RATE_ROWS_PER_KIB + 1);
        }
        let dump = self.node.json(&start).await?;
        let id = first(&dump).get("id").and_then(Value::as_str);
        id.map(str::to_owned).context("the dump has no id")
    }

    /// Returns a dump's status. Retries, because the node does not respond while it starts.
    pub(super) async fn dump(&self, id: &str) -> Result<DumpStatus> {
        let dump = until("the dump's state", async || {
            let dump = self.node.json(&format!("dump show {id}")).await;
            dump.map_err(|error| format!("{error:#}"))
        });
        let dump = dump.await?;
        let state = first(&dump).get("state").and_then(Value::as_str);
        let ranges = first(&dump).get("ranges_finished").and_then(Value::as_u64);
        Ok(DumpStatus {
            state: state.context("the dump has no state")?.to_owned(),
            ranges: ranges.context("the dump has no range count")?,
            json: dump.to_string(),
        })
    }

    /// Draws the next fault, counts it, injects it and heals it. Returns a violation if the node
    /// died unexpectedly.
    pub(super) async fn inject_fault(
        &mut self,
        struck: &mut FaultCounts,
        consumer: &Consumer<Copying>,
        rng: &mut StdRng,
    ) -> Result<Option<String>> {
        if let Some(died) = restart_if_exited(&mut self.node)? {
            self.node.ready().await?;
            return Ok(Some(died));
        }
        // The first three faults have one target each, so that even a short run covers all targets.
        let dice = match struck.total() {
            number @ 0..3 => number * 3,
            _ => rng.random_range(0..9),
        };
        let mut diagnostic = None;
        match dice {
            0..3 => {
                struck.node += 1;
                let (kind, lasts_ms) = match dice {
                    2 => (Kind::KillStarting, rng.random_range(STARTING_MS)),
                    _ => (Kind::Kill, 0),
                };
                diagnostic = kind.inject(&mut self.node, lasts_ms).await?;
                self.node.ready().await?;
            }
            3..6 => {
                struck.standby += 1;
                self.standby.stop(Stop::Kill).await?;
                tokio::time::sleep(Duration::from_millis(rng.random_range(DOWN_MS))).await;
                self.standby.start_again().await?;
            }
            _ => {
                struck.consumer += 1;
                consumer.disconnect();
            }
        }
        eprintln!("fault {}; so far {struck:?}", struck.total());
        Ok(diagnostic)
    }
}

/// The source's statistics for the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    /// Rows read without an index.
    read: i64,
    updated: i64,
    /// HOT updates among `updated`.
    updated_hot: i64,
    deleted: i64,
}

impl Counters {
    pub(super) async fn read(sql: &Session) -> Result<Self> {
        let statement = "SELECT seq_tup_read, n_tup_upd, n_tup_hot_upd, n_tup_del
            FROM pg_stat_user_tables WHERE relid = 'public.dumped'::regclass";
        let row = sql.client.query_one(statement, &[]).await?;
        Ok(Self {
            read: row.try_get(0)?,
            updated: row.try_get(1)?,
            updated_hot: row.try_get(2)?,
            deleted: row.try_get(3)?,
        })
    }

    /// Closes a session that has read the table and waits for its backend to exit. Only then are
    /// its reads certain to be counted. If they were counted later, they would be attributed to a
    /// dump.
    pub(super) async fn settle(server: &Server, reader: Session) -> Result<()> {
        let process = reader.value("SELECT pg_backend_pid()").await?;
        drop(reader);
        let is_there = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {process}");
        server.until(&is_there, "0").await
    }

    /// Checks that rows moved, because the run proves nothing otherwise. Also checks that a dump
    /// from a standby did not read the source.
    pub(super) fn check(self, before: Self, findings: &mut Findings) {
        let hot = self.updated_hot - before.updated_hot;
        let moved = self.updated - before.updated - hot;
        let deleted = self.deleted - before.deleted;
        if hot < 1 || moved < 1 || deleted < 1 {
            findings.add("sound/nothing_moved", || {
                format!("{hot} updated in place, {moved} moved, {deleted} deleted")
            });
        }
        let read = self.read - before.read;
        if read > 0 {
            findings.add("isolation/source_was_read", || {
                format!("{read} rows read without an index")
            });
        }
    }
}

/// The CLI prints a single item either directly or as a one-element list.
fn first(value: &Value) -> &Value {
    value.get(0).unwrap_or(value)
}
