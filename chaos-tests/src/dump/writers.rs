//! Writers that rewrite the table during the dump.
//!
//! Each writer owns the keys of one residue class, so a key's versions increase in commit order.
//!
//! The workload has HOT and non-HOT updates, updates that set, clear or keep wide columns, deletes,
//! inserts, reinserts of old keys, key changes, updates of adjacent keys, and rollbacks. A separate
//! task runs VACUUM, so that rows move to pages that were already dumped.

use std::time::Duration;

use anyhow::{Context, Result};
use pgcapture_harness::Session;
use rand::{RngExt as _, SeedableRng, rngs::StdRng};
use tokio::{sync::watch, time::Instant};

use crate::task_group::{PhaseSignal, TaskGroup};

/// Number of statements per transaction.
const STATEMENTS: std::ops::RangeInclusive<u32> = 1..=12;

/// Pause between two vacuums.
const VACUUM_INTERVAL: Duration = Duration::from_secs(2);

/// Length of a key range that one statement updates.
const RUN: i64 = 400;

const HOT: &str = "UPDATE public.dumped
    SET n = n + 1, at = now(), version = nextval('public.versions') WHERE id = $1";
const NOT_HOT: &str = "UPDATE public.dumped
    SET tag = 'tag ' || $2::bigint, amount = amount + 0.01, version = nextval('public.versions')
    WHERE id = $1";
const WIDE: &str = "UPDATE public.dumped
    SET doc = public.wide($2), version = nextval('public.versions') WHERE id = $1";
const WIDE_DATA: &str =
    "UPDATE public.dumped SET data = jsonb_build_object('w', public.wide($2::bigint)),
    tags = ARRAY[$2::bigint % 9, 1]::int[], version = nextval('public.versions') WHERE id = $1";
const SHORT: &str = "UPDATE public.dumped SET doc = NULL, data = to_jsonb($2::bigint),
    version = nextval('public.versions') WHERE id = $1";
const REWRITE: &str = "UPDATE public.dumped
    SET tag = 'run ' || id % 13, version = nextval('public.versions')
    WHERE id BETWEEN $1 AND $1 + $2::bigint AND id % $3::bigint = $4";
const DELETE: &str = "DELETE FROM public.dumped WHERE id = $1";
const INSERT: &str = "INSERT INTO public.dumped (id, version, n, doc, tag, data)
    VALUES ($1, nextval('public.versions'), 1,
        CASE WHEN $2::bigint % 4 = 0 THEN public.wide($2::bigint) END,
        'tag ' || $2::bigint, to_jsonb($2::bigint))
    ON CONFLICT DO NOTHING";
const MOVE: &str = "UPDATE public.dumped
    SET id = $2, version = nextval('public.versions') WHERE id = $1";

/// The write workload.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Connection string of the source.
    pub dsn: String,
    /// Seed for all random choices.
    pub seed: u64,
    /// Number of writers.
    pub writers: u32,
    /// Target total rows per second.
    pub rows_per_second: u32,
    /// Keys from 1 to this value exist, or have existed, when the writers start.
    pub keys: i64,
}

/// Handle of the running writers.
#[derive(Debug)]
pub struct Writers {
    pub tasks: TaskGroup,
    written: watch::Sender<WriteStats>,
    began: Instant,
}

/// Statistics of the writers.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteStats {
    /// Committed rows.
    pub rows: u64,
    pub rows_per_second: u64,
    /// Upper bound of all keys.
    pub keys: i64,
}

struct Writer {
    number: i64,
    writer_count: i64,
    plan: Plan,
    rng: StdRng,
    written: watch::Sender<WriteStats>,
    next_key: i64,
}

impl Writers {
    #[must_use]
    pub fn start(plan: &Plan) -> Self {
        let (mut tasks, written) = (TaskGroup::default(), watch::Sender::default());
        let writer_count = i64::from(plan.writers.max(1));
        for number in 0..writer_count {
            let writer = Writer {
                number,
                writer_count,
                plan: plan.clone(),
                rng: StdRng::seed_from_u64(plan.seed.wrapping_add(number.unsigned_abs())),
                written: written.clone(),
                next_key: plan.keys - plan.keys % writer_count + writer_count + number,
            };
            tasks.spawn(|shift| writer.run(shift));
        }
        tasks.spawn(|shift| vacuum_loop(plan.dsn.clone(), shift));
        Self {
            tasks,
            written,
            began: Instant::now(),
        }
    }

    /// Stops the writers after their current transactions.
    ///
    /// # Errors
    ///
    /// Fails if a writer failed, which invalidates the run.
    pub async fn stop(mut self) -> Result<WriteStats> {
        let seconds = self.began.elapsed().as_secs_f64().max(0.001);
        let rows = self.written.borrow().rows;
        self.tasks.stop().await?;
        Ok(WriteStats {
            rows_per_second: (rows as f64 / seconds) as u64,
            ..*self.written.borrow()
        })
    }
}

impl Writer {
    async fn run(mut self, shift: PhaseSignal) -> Result<()> {
        let sql = Session::connect_with_retry(&self.plan.dsn).await?;
        // Force index scans, because any other read of the table on the source counts as a
        // violation.
        let settings = "SET enable_seqscan = off; SET enable_bitmapscan = off";
        sql.client.batch_execute(settings).await?;
        let per_second = f64::from(self.plan.rows_per_second) / self.writer_count as f64;
        let started = Instant::now();
        let mut written = 0;
        while shift.may_work().await {
            written += self.transaction(&sql).await?;
            let due = started + Duration::from_secs_f64(written as f64 / per_second.max(1.0));
            tokio::time::sleep_until(due.min(Instant::now() + Duration::from_secs(1))).await;
        }
        Ok(())
    }

    async fn transaction(&mut self, sql: &Session) -> Result<u64> {
        sql.client.batch_execute("BEGIN").await?;
        let mut rows = 0;
        for _ in 0..self.rng.random_range(STATEMENTS) {
            rows += self.statement(sql).await?;
        }
        if self.rng.random_bool(0.08) {
            sql.client.batch_execute("ROLLBACK").await?;
            return Ok(rows);
        }
        sql.client.batch_execute("COMMIT").await?;
        self.written.send_modify(|all| all.rows += rows);
        Ok(rows)
    }

    async fn statement(&mut self, sql: &Session) -> Result<u64> {
        let (key, word) = (self.key(), self.rng.random_range(0..1_000_000_i64));
        let done = match self.rng.random_range(0..100_u32) {
            0..30 => sql.execute(HOT, &[&key]).await,
            30..52 => sql.execute(NOT_HOT, &[&key, &word]).await,
            52..60 => sql.execute(WIDE, &[&key, &word]).await,
            60..65 => sql.execute(WIDE_DATA, &[&key, &word]).await,
            65..69 => sql.execute(SHORT, &[&key, &word]).await,
            69..80 => sql.execute(DELETE, &[&key]).await,
            80..86 => sql.execute(INSERT, &[&key, &word]).await,
            86..92 => {
                let new = self.new_key();
                sql.execute(INSERT, &[&new, &word]).await
            }
            92..98 => {
                let new = self.new_key();
                sql.execute(MOVE, &[&key, &new]).await
            }
            _ => {
                let run = [RUN, self.writer_count, self.number];
                sql.execute(REWRITE, &[&key, &run[0], &run[1], &run[2]])
                    .await
            }
        };
        done.context("write")
    }

    /// Picks one of this writer's keys, which may have no row. The choice is biased toward a small
    /// set of hot keys.
    fn key(&mut self) -> i64 {
        let top = self.next_key / self.writer_count;
        let among = if self.rng.random_bool(0.3) {
            top.min(2_000)
        } else {
            top
        };
        self.rng.random_range(0..among.max(1)) * self.writer_count + self.number
    }

    fn new_key(&mut self) -> i64 {
        let key = self.next_key;
        self.next_key += self.writer_count;
        self.written.send_modify(|all| all.keys = all.keys.max(key));
        key
    }
}

async fn vacuum_loop(dsn: String, shift: PhaseSignal) -> Result<()> {
    let sql = Session::connect_with_retry(&dsn).await?;
    while shift.sleep(VACUUM_INTERVAL).await {
        sql.sql("VACUUM public.dumped").await?;
    }
    Ok(())
}
