//! The `dump` chaos scenario: a table is dumped while writers rewrite it and processes are killed.
//!
//! A consumer builds a copy from its stream alone, and the copy must equal the table at the end.
//! Each run uses a new consumer and a new dump. All runs share the same servers and node.
//!
//! [`table`] defines the table and [`writers`] rewrite it. [`consumer`] reads the stream into a
//! [`copy`]. [`digest`] hashes column values from both the stream and the table.

pub mod consumer;
pub mod copy;
mod deployment;
pub mod digest;
mod report;
pub mod table;
pub mod writers;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use pgcapture_harness::{SOURCE, Session};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::time::{Instant, sleep};

pub use self::report::Report;
use self::{
    consumer::{Copying, CopyingOptions},
    copy::Copy,
    deployment::{Counters, Deployment},
    report::FaultCounts,
    writers::Writers,
};
use crate::{
    checkers::findings::Findings,
    consumer::{Consumer, Progress, write_marker},
    experiment::{Experiment, RunContext},
    run_result::RunResult,
    schedule::Pause,
};

/// How often the dump's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for the consumer to catch up after the last write.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the writers run before the dump starts.
const HEAD_START: Duration = Duration::from_millis(800);

/// Minimum number of ranges. A dump with a single snapshot would not exercise splicing and
/// sweeping.
const RANGES_MIN: u64 = 5;

/// Messages per batch, for a consumer that requests batches.
const BATCH: u32 = 500;

/// Options of the `dump` scenario.
#[derive(Debug, Args)]
pub struct Options {
    /// Number of rows in the table.
    #[arg(long, default_value_t = 20_000_000)]
    rows: u64,
    /// Number of logical replicas to dump from; 0 uses a physical standby.
    #[arg(long, default_value_t = 0)]
    followers: u32,
    /// Number of consecutive dumps, each with a new consumer and the next seed.
    #[arg(long, default_value_t = 1)]
    runs: u32,
    /// Number of times the node, the standby or the consumer is killed during each dump.
    #[arg(long, default_value_t = 10)]
    kills: u32,
    /// Minimum and maximum pause between faults, in seconds.
    #[arg(long, default_value = "0.5-6")]
    seconds_between: Pause,
    /// Number of concurrent writers.
    #[arg(long, default_value_t = 4)]
    writers: u32,
    /// Target total rows written per second.
    #[arg(long, default_value_t = 2000)]
    rate: u32,
    /// Minimum rows written per second for a run to pass.
    #[arg(long, default_value_t = 500)]
    min_rate: u32,
    /// Maximum dumped rows per second that the consumer reads; 0 for no limit.
    #[arg(long, default_value_t = 0)]
    pace: u64,
    /// Timeout for each dump, in seconds.
    #[arg(long, default_value_t = 1800)]
    within: u64,
}

impl Experiment for Options {
    type Tally = Report;

    fn name(&self) -> Option<String> {
        Some("dump".to_owned())
    }

    async fn run(&self, stage: &RunContext, all: &mut Report) -> Result<()> {
        ensure!(self.runs > 0, "--runs 0 proves nothing");
        let mut deployment = Box::pin(Deployment::open(stage, self.rows, self.followers)).await?;
        for number in 0..self.runs {
            let seed = stage.seed.wrapping_add(u64::from(number));
            let run = Box::pin(self.run_once(&mut deployment, number, seed)).await;
            let run = run.with_context(|| format!("the node: {}\n", deployment.node.log_tail()))?;
            let run = RunResult::new(self.name(), seed, run, Ok(()));
            eprintln!("{}", run.to_line()?);
            all.add(run.tally);
        }
        Ok(())
    }
}

impl Options {
    async fn run_once(
        &self,
        deployment: &mut Deployment,
        number: u32,
        seed: u64,
    ) -> Result<Report> {
        let manners = CopyingOptions {
            seed,
            requeue_max: 3,
            requeue_one_in: u32::try_from(self.rows / 2).unwrap_or(u32::MAX),
            // Alternate between a legacy consumer and a batching one.
            batch: if seed.is_multiple_of(2) { 0 } else { BATCH },
            rows_per_second: self.pace,
        };
        let start = |name: &str, copy| {
            let (address, uri) = (deployment.node.address(), format!("{SOURCE}/{name}"));
            Consumer::start(address, &uri, Copying::new(manners, copy))
        };
        let name = format!("copy-{number}");
        let mut consumer = start(&name, Copy::default());
        let bystander = start(&format!("bystander-{number}"), Copy::bystander());
        let sql = Session::connect_with_retry(&deployment.server.url("postgres")).await?;
        consumer.subscribe(&sql).await?;
        let before = Counters::read(&sql).await?;
        let mut writers = Writers::start(&writers::Plan {
            dsn: deployment.server.url("postgres"),
            seed,
            writers: self.writers,
            rows_per_second: self.rate,
            keys: deployment.keys,
        });
        sleep(HEAD_START).await;
        let (started, mut findings) = (Instant::now(), Findings::default());
        let dump = deployment.start_dump(&name, self.rows).await?;
        let faults = self.inject_faults(deployment, &dump, &consumer, seed, &mut findings);
        let kills = writers.tasks.run_alongside(faults).await?;
        let dump_seconds = started.elapsed().as_secs();
        let written = writers.stop().await?;
        // The next run's writers start above these keys.
        deployment.keys = deployment.keys.max(written.keys);
        self.check_soundness(written.rows_per_second, kills, &mut findings);
        Counters::read(&sql).await?.check(before, &mut findings);

        let last = write_marker(&sql).await?;
        let has_all = |now: &Progress| now.marker >= last;
        if let Err(what) = consumer.wait_for(CATCH_UP_TIMEOUT, has_all).await {
            findings.add("liveness/never_caught_up", || what);
        }
        let (Copying { mut copy, .. }, progress) = consumer.stop().await?;
        let (other, _) = bystander.stop().await?;
        // Writes have stopped, so the copy must equal the table.
        let rows_compared = table::read(&sql, |row| copy.compare(&row)).await?;
        Counters::settle(&deployment.server, sql).await?;
        copy.finish_comparison();
        let all = [&findings, &copy.findings, &other.copy.findings];
        Ok(Report {
            rows_compared,
            kills,
            existing_rows: copy.dumped_rows,
            sent_back: progress.requeued,
            changes: copy.changes,
            sessions: progress.sessions,
            written: written.rows,
            dump_seconds,
            ..Report::of_run(all.iter().flat_map(|some| some.violations()).collect())
        })
    }

    /// Injects faults until the dump has ended.
    async fn inject_faults(
        &self,
        deployment: &mut Deployment,
        dump: &str,
        consumer: &Consumer<Copying>,
        seed: u64,
        findings: &mut Findings,
    ) -> Result<FaultCounts> {
        let deadline = Instant::now() + Duration::from_secs(self.within);
        let (mut struck, mut rng) = (FaultCounts::default(), StdRng::seed_from_u64(seed));
        let mut next = Instant::now() + self.seconds_between.draw(&mut rng);
        loop {
            sleep(POLL_INTERVAL).await;
            let seen = deployment.dump(dump).await?;
            let finding = match seen.state.as_str() {
                "finished" if seen.ranges >= RANGES_MIN => return Ok(struck),
                "finished" => Some("sound/too_few_ranges"),
                "failed" | "cancelled" => Some("dump/failed"),
                _ => (Instant::now() > deadline).then_some("liveness/dump_never_finished"),
            };
            if let Some(kind) = finding {
                findings.add(kind, || seen.json);
                return Ok(struck);
            }
            if struck.total() < self.kills && Instant::now() >= next {
                if let Some(what) = deployment
                    .inject_fault(&mut struck, consumer, &mut rng)
                    .await?
                {
                    findings.add("node/died", || what);
                }
                next = Instant::now() + self.seconds_between.draw(&mut rng);
            }
        }
    }

    /// A run with too little load or too few faults proves nothing.
    fn check_soundness(&self, rate: u64, struck: FaultCounts, findings: &mut Findings) {
        if rate < u64::from(self.min_rate) {
            findings.add("sound/too_little_load", || format!("{rate} rows/s"));
        }
        if struck.total() < self.kills {
            findings.add("sound/too_few_faults", || {
                format!("{struck:?}: the dump finished before enough faults were injected")
            });
        }
    }
}
