//! The `sink` chaos scenario: faults hit the node, a sink's target and the source during dumps,
//! writes and schema changes. At the end, an independent client reads the target, and every table
//! must equal the source.
//!
//! The scenario repairs nothing. It requests a resync only to keep a dump running, and after the
//! schema changes for which the documentation asks for one. The node's status only decides when to
//! inject a fault and when to compare.

pub mod columns;
pub mod copy;
mod ddl;
mod deployment;
pub mod event;
mod load;
mod reader;
pub mod report;
pub mod rows;
pub mod sequence;
pub mod status;
mod target;

use std::{collections::BTreeSet, ops::Range, time::Duration};

use anyhow::{Result, bail, ensure};
use clap::Args;
use pgcapture_harness::{until, until_within};
use rand::{RngExt as _, rngs::StdRng};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use self::{
    ddl::Migrations,
    deployment::{Deployment, Fault},
    load::{ARCHIVE, NEVER_RESYNCED, WRITERS, Writer},
    report::Report,
    status::Sink,
    target::Kind,
};
use crate::{
    experiment::{Experiment, RunContext},
    run_result::Tally as _,
    schedule::{Deck, Length, Pause, chosen_or_all, name_of},
    task_group::TaskGroup,
};

/// Delay from a schema change to the fault, so that faults hit before, while and after the sink
/// writes the change.
const DELAY_MS: Range<u64> = 0..400;

/// A sink that makes no progress for this long is stuck. It backs off for at most 30 seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

/// The first dump gets a third of the required faults, up to this number.
const FIRST_DUMP_FAULTS_MAX: u32 = 6;

/// The rate limit at which a resync of `archive` takes several seconds. It also bounds the number
/// of dump rows in a long run.
const RESYNC_KIB_PER_SECOND: u32 = 40;

/// A rate-limited dump with this many pages left is still running when the next fault is injected.
const PAGES_LEFT_MIN: u64 = 12;

/// The first dump's rate limit in KiB/s is the row count of `accounts` divided by this number. The
/// dump then takes about a minute.
const ROWS_PER_KIB_PER_SECOND: u32 = 120;

/// Options of the `sink` scenario.
#[derive(Debug, Args)]
pub struct Options {
    /// The sink's target.
    #[arg(long, value_enum)]
    target: Kind,
    #[command(flatten)]
    length: Length,
    /// Comma-separated faults to inject; defaults to all that apply to the target and the nodes.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Number of nodes: 1 or 3.
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// Number of rows in the largest table of the first dump.
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    rows: u32,
    /// Maximum transactions per second.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds of load before each fault, as a number or a range.
    #[arg(long, default_value = "0.2-3")]
    seconds_between: Pause,
}

impl Options {
    fn faults(&self) -> Result<Vec<Fault>> {
        ensure!(matches!(self.nodes, 1 | 3), "--nodes must be 1 or 3");
        ensure!(
            self.length.faults_min() >= 2,
            "a run needs at least two faults or one minute"
        );
        let applies = |fault: &Fault| fault.applies_to(self.target, self.nodes);
        if let Some(fault) = self.faults.iter().find(|fault| !applies(fault)) {
            let fault = name_of(fault);
            bail!("{fault} does not apply to this target and number of nodes");
        }
        let faults = chosen_or_all(&self.faults).iter().copied();
        Ok(faults.filter(applies).collect())
    }
}

impl Experiment for Options {
    type Tally = Report;

    fn name(&self) -> Option<String> {
        Some(format!("sink-{}", name_of(&self.target)))
    }

    async fn run(&self, context: &RunContext, report: &mut Report) -> Result<()> {
        let faults = Deck::of(&self.faults()?);
        let (migrations, first_table) = Migrations::new();
        let schema = format!("{}; {first_table}", load::schema(self.rows));
        let deployment = Deployment::open(context, self.target, self.nodes, &schema);
        let mut run = Run {
            options: self,
            deployment: Box::pin(deployment).await?,
            random: context.random(),
            faults,
            changing: watch::Sender::new(migrations.table.clone()),
            migrations,
            commits: watch::Sender::new(0),
            dumps: BTreeSet::new(),
            is_first_dump: true,
            report,
        };
        let ended = Box::pin(run.play()).await;
        run.report.committed = *run.commits.borrow();
        if let Err(error) = run.deployment.check_nodes() {
            run.report
                .findings
                .add("node/died", || format!("{error:#}"));
        }
        match ended {
            Err(error) if error.is::<Stuck>() => Ok(()),
            ended => ended,
        }
    }
}

/// Ends a run whose sink has halted or made no progress. The report has the finding.
#[derive(Debug)]
struct Stuck;

impl std::fmt::Display for Stuck {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the sink is stuck")
    }
}

struct Run<'a> {
    options: &'a Options,
    deployment: Deployment,
    random: StdRng,
    faults: Deck<Fault>,
    migrations: Migrations,
    changing: watch::Sender<String>,
    commits: watch::Sender<u64>,
    /// The IDs of the dumps so far.
    dumps: BTreeSet<String>,
    is_first_dump: bool,
    report: &'a mut Report,
}

impl Run<'_> {
    async fn play(&mut self) -> Result<()> {
        let rate = self.options.rows / ROWS_PER_KIB_PER_SECOND;
        let rate = rate.max(RESYNC_KIB_PER_SECOND);
        self.deployment.limit_dumps(Some(rate)).await?;
        self.deployment.add_sink().await?;
        let mut writers = self.start_writers();
        writers
            .run_alongside(Box::pin(self.inject_faults()))
            .await?;
        writers.stop().await?;
        self.report.committed = *self.commits.borrow();
        self.deployment.limit_dumps(None).await?;
        // Twice, because the last changes can start a resync, and Kafka shows a transaction to
        // consumers shortly after its commit.
        for _ in 0..2 {
            self.until_written().await?;
            self.until_sink("the end of all resyncs", Sink::is_idle)
                .await?;
        }
        self.note_dumps().await?;
        self.note_memory()?;
        eprintln!("comparing the target with the source");
        let source = self.deployment.cluster.server.session("postgres").await?;
        reader::check(&source, &self.deployment.target, self.report).await?;
        if !self.report.has_findings() {
            self.report
                .check_soundness(self.options.length.faults_min());
        }
        Ok(())
    }

    fn start_writers(&mut self) -> TaskGroup {
        let mut writers = TaskGroup::default();
        for number in 0..WRITERS {
            let writer = Writer {
                number,
                url: self.deployment.cluster.server.url("postgres"),
                seed: self.random.random(),
                rows: self.options.rows,
                pause: Duration::from_secs(1) * WRITERS / self.options.rate,
                changing: self.changing.subscribe(),
                commits: self.commits.clone(),
            };
            writers.spawn(|phase| writer.run(phase));
        }
        writers
    }

    async fn inject_faults(&mut self) -> Result<()> {
        let (length, started) = (self.options.length, Instant::now());
        for number in 0..length.faults_min().div_ceil(3).min(FIRST_DUMP_FAULTS_MAX) {
            self.round(number == 0).await?;
        }
        self.deployment.limit_dumps(None).await?;
        let is_loaded = |sink: &Sink| !NEVER_RESYNCED.iter().any(|table| sink.is_stale(table));
        self.until_sink("the end of the first dump", is_loaded)
            .await?;
        self.note_dumps().await?;
        self.is_first_dump = false;
        let rate = Some(RESYNC_KIB_PER_SECOND);
        self.deployment.limit_dumps(rate).await?;
        loop {
            let is_due = self.report.faults_after_first_dump.is_multiple_of(3);
            self.round(is_due || self.report.faults_in_resync == 0)
                .await?;
            let count = self.report.fault_count();
            // Kafka and SeaweedFS restart slowly on a busy machine.
            let slowdown = if count < length.faults_min() { 2 } else { 1 };
            if !length.should_continue(count, count, started.elapsed() / slowdown) {
                return Ok(());
            }
        }
    }

    /// Changes a schema, injects a fault, and usually waits for the sink to recover.
    async fn round(&mut self, needs_dump: bool) -> Result<()> {
        sleep(self.options.seconds_between.draw(&mut self.random)).await;
        if needs_dump {
            self.until_dumping().await?;
        }
        self.deployment.check_nodes()?;
        let (fault, owner) = (
            self.faults.deal(&mut self.random),
            self.deployment.owner().await?,
        );
        let mut needs_resync = false;
        for change in self.migrations.next(&mut self.random) {
            eprintln!("{:.70}", change.sql);
            self.deployment.cluster.server.sql(&change.sql).await?;
            needs_resync |= self.options.target.needs_resync(&change);
            self.report.ddl += 1;
        }
        self.changing.send_replace(self.migrations.table.clone());
        sleep(Duration::from_millis(self.random.random_range(DELAY_MS))).await;
        let is_dumping = self.note_dumps().await?;
        self.note_memory()?;
        let (name, number) = (name_of(&fault), self.report.fault_count() + 1);
        eprintln!("fault {number}: {name}, n{}, dump: {is_dumping}", owner + 1);
        self.deployment
            .inject(fault, owner, &mut self.random)
            .await?;
        *self.report.faults_in_dump.entry(name.clone()).or_default() += u32::from(is_dumping);
        *self.report.faults.entry(name).or_default() += 1;
        if self.is_first_dump {
            self.report.faults_in_first_dump += u32::from(is_dumping);
        } else {
            self.report.faults_after_first_dump += 1;
            self.report.faults_in_resync += u32::from(is_dumping);
        }
        // Usually wait for the sink to recover. In the other rounds, the next fault can hit it during its recovery.
        if self.random.random_ratio(3, 4) {
            let healed = Instant::now();
            self.until_written().await?;
            let longest = &mut self.report.longest_recovery_ms;
            *longest = healed.elapsed().as_millis().max(*longest);
        }
        if needs_resync {
            self.deployment.resync(&self.migrations.table).await?;
        }
        Ok(())
    }

    /// Records the nodes' peak memory use. Must run before each fault, because the value is lost when a node is killed.
    fn note_memory(&mut self) -> Result<()> {
        for node in &self.deployment.cluster.nodes {
            let peak = &mut self.report.node_peak_rss_mib;
            *peak = (node.peak_rss()? >> 20).max(*peak);
        }
        Ok(())
    }

    /// Records the tables of new dumps, and returns whether a dump is in progress.
    async fn note_dumps(&mut self) -> Result<bool> {
        let dumps = until("the list of dumps", async || {
            let dumps = self.deployment.dumps().await;
            dumps.map_err(|error| format!("{error:#}"))
        });
        let dumps = dumps.await?;
        let is_dumping = dumps.iter().any(|dump| dump.pages_left() > 0);
        for dump in dumps {
            if self.dumps.insert(dump.id) && !self.is_first_dump {
                self.report.resynced.extend(dump.tables);
            }
        }
        self.report.dumps = self.dumps.len();
        Ok(is_dumping)
    }

    /// Waits until a dump is in progress, and requests one whenever none is pending.
    async fn until_dumping(&mut self) -> Result<()> {
        let archive = format!("public.{}", ARCHIVE.name);
        self.until("a dump in progress", async |deployment, sink| {
            if !sink.is_stale(&archive) {
                deployment.resync(ARCHIVE.name).await?;
            }
            let dumps = deployment.dumps().await?;
            Ok(dumps.iter().any(|dump| dump.pages_left() >= PAGES_LEFT_MIN))
        })
        .await
    }

    /// Waits until the sink has written all transactions that have committed so far.
    async fn until_written(&mut self) -> Result<()> {
        let lsn = self.deployment.mark().await?;
        let what = format!("a position after {:X}/{:X}", lsn >> 32, lsn & 0xFFFF_FFFF);
        self.until_sink(&what, |sink| sink.has_reached(lsn)).await
    }

    async fn until_sink(&mut self, what: &str, is_wanted: impl Fn(&Sink) -> bool) -> Result<()> {
        self.until(what, async |_, sink| Ok(is_wanted(sink))).await
    }

    /// Polls the sink. A halt or a timeout is a finding, and fails with [`Stuck`].
    async fn until(
        &mut self,
        what: &str,
        is_wanted: impl AsyncFn(&Deployment, &Sink) -> Result<bool>,
    ) -> Result<()> {
        let describe = |error| format!("{error:#}");
        let halt = until_within(what, RECOVERY_TIMEOUT, async || {
            let sink = self.deployment.sink().await.map_err(describe)?;
            if sink.state == "halted" {
                return Ok(Some(sink));
            }
            match is_wanted(&self.deployment, &sink).await.map_err(describe)? {
                true => Ok(None),
                false => Err(format!("{sink:?}")),
            }
        });
        let (kind, example) = match halt.await {
            Ok(None) => return Ok(()),
            Ok(Some(sink)) => ("liveness/halted", format!("{sink:?}")),
            Err(error) => ("liveness/stuck", describe(error)),
        };
        self.report.findings.add(kind, || example);
        bail!(Stuck)
    }
}
