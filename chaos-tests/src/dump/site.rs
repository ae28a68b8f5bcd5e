//! The processes of the experiment, and the faults that strike them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgcapture_world::{Node, SOURCE, Server, Session, Stop, until};
use rand::{Rng, rngs::StdRng};
use serde_json::Value;

use super::{
    consumer::Copying,
    report::Struck,
    table::{self, CREATE, TABLE},
};
use crate::{
    checkers::findings::Findings,
    consumer::Consumer,
    experiment::Stage,
    nemesis::{Kind, revive},
};

/// A table of fewer rows fits into few ranges of the usual size; a slow rate makes them small.
const MANY_ROWS: u64 = 2_000_000;

/// Rows of the table for each KiB a second of that rate: a range has two seconds of it, the table some
/// ten ranges.
const RATE_ROWS_PER_KIB: u64 = 64;

/// How long a node that was killed while it started had run.
const STARTING_MS: std::ops::Range<u64> = 5..400;

/// How long the standby stays away at most.
const AWAY_MS: std::ops::Range<u64> = 0..3_000;

/// A source, its standby, and a node that knows both.
#[derive(Debug)]
pub(super) struct Site {
    pub(super) server: Server,
    /// Its standby, or the server of its followers.
    standby: Server,
    pub(super) node: Node,
    /// Keys 1 to this number may be there.
    pub(super) keys: i64,
}

/// What the node says of a dump.
#[derive(Debug)]
pub(super) struct DumpSeen {
    pub(super) state: String,
    /// Ranges that are finished.
    pub(super) ranges: u64,
    /// Everything.
    pub(super) all: String,
}

impl Site {
    /// Starts everything, with a table of so many rows.
    pub(super) async fn open(stage: &Stage, rows: u64, followers: u32) -> Result<Self> {
        let server = stage.server().start().await?;
        let sql = server.session("postgres").await?;
        sql.sql(CREATE).await?;
        table::fill(&sql, rows).await?;
        Counters::settle(&server, sql).await?;
        eprintln!("{rows} rows are there");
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
            // A large copy takes longer than commands may.
            let added = node.command(&add).output().await?;
            ensure!(added.status.success(), "{add}: {added:?}");
        }
        // What the copies have read is counted once their sessions have ended.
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

    /// Asks for the table on a consumer's stream; returns the dump's id.
    pub(super) async fn start_dump(&self, consumer: &str, rows: u64) -> Result<String> {
        let mut start =
            format!("dump start {SOURCE} --table public.{TABLE} --consumer {consumer} --detach");
        if rows < MANY_ROWS {
            start += &format!(" --rate {}KiB/s", rows / RATE_ROWS_PER_KIB + 1);
        }
        let dump = self.node.json(&start).await?;
        let id = first(&dump).get("id").and_then(Value::as_str);
        id.map(str::to_owned).context("a dump has an id")
    }

    /// Returns what the node says of a dump, once it answers: it does not while it starts.
    pub(super) async fn dump(&self, id: &str) -> Result<DumpSeen> {
        let dump = until("the dump's state", async || {
            let dump = self.node.json(&format!("dump show {id}")).await;
            dump.map_err(|error| format!("{error:#}"))
        });
        let dump = dump.await?;
        let state = first(&dump).get("state").and_then(Value::as_str);
        let ranges = first(&dump).get("ranges_finished").and_then(Value::as_u64);
        Ok(DumpSeen {
            state: state.context("a dump has a state")?.to_owned(),
            ranges: ranges.context("a dump has ranges")?,
            all: dump.to_string(),
        })
    }

    /// Draws the next fault, counts it, brings it about and heals it. Returns a finding when the node died by itself.
    pub(super) async fn strike(
        &mut self,
        struck: &mut Struck,
        consumer: &Consumer<Copying>,
        rng: &mut StdRng,
    ) -> Result<Option<String>> {
        if let Some(died) = revive(&mut self.node)? {
            self.node.ready().await?;
            return Ok(Some(died));
        }
        // The first three of a run are of three kinds, so that a short run has each.
        let dice = match struck.total() {
            number @ 0..3 => number * 3,
            _ => rng.random_range(0..9),
        };
        let mut trouble = None;
        match dice {
            0..3 => {
                struck.node += 1;
                let (kind, lasts_ms) = match dice {
                    2 => (Kind::KillStarting, rng.random_range(STARTING_MS)),
                    _ => (Kind::Kill, 0),
                };
                trouble = kind.strike(&mut self.node, lasts_ms).await?;
                self.node.ready().await?;
            }
            3..6 => {
                struck.standby += 1;
                self.standby.stop(Stop::Kill).await?;
                tokio::time::sleep(Duration::from_millis(rng.random_range(AWAY_MS))).await;
                self.standby.start_again().await?;
            }
            _ => {
                struck.consumer += 1;
                consumer.cut();
            }
        }
        eprintln!("fault {}; so far {struck:?}", struck.total());
        Ok(trouble)
    }
}

/// What the source has counted for the table.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    /// Rows read otherwise than by an index.
    read: i64,
    updated: i64,
    /// Of these, in place.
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

    /// Ends a session that has read the table, and waits until it is gone: only then are its reads counted for sure, and
    /// later they would be taken for a dump's.
    pub(super) async fn settle(server: &Server, reader: Session) -> Result<()> {
        let process = reader.value("SELECT pg_backend_pid()").await?;
        drop(reader);
        let is_there = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {process}");
        server.until(&is_there, "0").await
    }

    /// A run without rows that move proves nothing; and a dump that reads a standby reads nothing of the source.
    pub(super) fn judge(self, before: Self, findings: &mut Findings) {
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
                format!("{read} rows without an index")
            });
        }
    }
}

/// The command line prints one thing as itself or as the only one of a list.
fn first(value: &Value) -> &Value {
    value.get(0).unwrap_or(value)
}
