//! The `replica` chaos scenario: faults hit the node, the source, the logical replica and the
//! network between them, during both the initial copy and apply. The schema changes throughout.
//!
//! The checker queries the two databases and never the node. At every poll the replica must be in a
//! state that the source has had. At the end it must equal the source row by row.
//!
//! Each round creates a new replica under load, injects one fault during the initial copy and every
//! fault during apply, and then compares. The first finding ends the run.

mod compare;
mod deployment;
mod load;

use std::{collections::BTreeMap, fs, ops::Range, time::Duration};

use anyhow::{Context as _, Result};
use clap::Args;
use pgcapture_harness::{SOURCE, Session, TIMEOUT, until_within};
use rand::{RngExt as _, rngs::StdRng, seq::SliceRandom as _};
use serde::Serialize;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use self::{
    compare::Content,
    deployment::{Deployment, Fault},
};
use crate::{
    experiment::{Experiment, RunContext},
    run_result::Tally,
    schedule::{chosen_or_all, parse_minutes},
    task_group::TaskGroup,
};

/// Number of writer connections.
const WRITERS: usize = 2;

/// Minimum number of commits between two faults.
const COMMITS_BETWEEN_FAULTS: u64 = 20;

/// Delay from a schema change to the fault, so that faults hit before, while and after the change
/// is applied.
const DELAY_MS: Range<u64> = 0..40;

/// A replica that makes no progress for this long is stuck. The initial copy backs off for at most
/// a minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

/// Options of the `replica` scenario.
#[derive(Debug, Args)]
pub struct Options {
    /// Duration in minutes; at least one round always runs.
    #[arg(long, default_value = "10", value_parser = parse_minutes)]
    minutes: Duration,
    /// Number of rows in each initial copy.
    #[arg(long, default_value_t = 200_000)]
    rows: u32,
    /// Comma-separated faults to inject, in this order for the initial copies; defaults to all.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
}

/// The counts and findings of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    rounds: usize,
    faults_in_copy: BTreeMap<Fault, u32>,
    faults_in_apply: BTreeMap<Fault, u32>,
    committed: u64,
    ddl: usize,
    rows_compared: u64,
    /// Rows missing from the replica. A row that differs counts both here and in `surplus`.
    lost: u64,
    surplus: u64,
    /// Violated guarantees.
    findings: Vec<String>,
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.findings.is_empty()
    }

    /// This scenario always prints `error`, as `null` if there is none.
    fn omits_error(_: &Option<String>) -> bool {
        false
    }
}

impl Experiment for Options {
    type Tally = Report;

    async fn run(&self, stage: &RunContext, report: &mut Report) -> Result<()> {
        let mut run = Run {
            deployment: Box::pin(Deployment::open(stage, self.rows)).await?,
            random: stage.random(),
            commits: watch::Sender::new(0),
            report,
        };
        let (faults, deadline) = (chosen_or_all(&self.faults), Instant::now() + self.minutes);
        for in_copy in faults.iter().cycle() {
            let played = Box::pin(run.round(*in_copy, faults.to_vec())).await;
            fs::copy(
                run.deployment.harness.node.log_file(),
                stage.dir.join("node.log"),
            )
            .context("save the node's log")?;
            played?;
            if run.report.has_findings() || Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }
}

struct Run<'a> {
    deployment: Deployment,
    random: StdRng,
    commits: watch::Sender<u64>,
    report: &'a mut Report,
}

impl Run<'_> {
    async fn round(&mut self, in_copy: Fault, faults: Vec<Fault>) -> Result<()> {
        self.report.rounds += 1;
        let mut writers = TaskGroup::default();
        for _ in 0..WRITERS {
            let (url, seed) = (
                self.deployment.harness.server.url("postgres"),
                self.random.random(),
            );
            writers.spawn(|shift| load::write(url, seed, self.commits.clone(), shift));
        }
        writers.run_alongside(self.copy(in_copy)).await?;
        writers.run_alongside(self.follow(faults)).await?;
        if self.report.has_findings() {
            return Ok(());
        }
        writers.stop().await?;
        (self.report.committed, self.report.ddl) =
            (*self.commits.borrow(), self.deployment.ddl_count);
        if self.check_progress().await? {
            self.compare().await?;
        }
        self.deployment
            .harness
            .node
            .run("replica rm r --yes")
            .await?;
        self.deployment
            .replica
            .sql("DROP DATABASE r WITH (FORCE)")
            .await?;
        self.deployment
            .harness
            .server
            .sql(load::RESET)
            .await
            .map(drop)
    }

    /// Adds a replica and injects a fault once its tables exist. A lock on its position table keeps
    /// the initial copy from finishing earlier.
    async fn copy(&mut self, fault: Fault) -> Result<()> {
        // Run this DDL now. Later it would wait for the initial copy, which waits for this
        // function.
        if self.deployment.alter_waits() {
            self.deployment.alter().await?;
        }
        self.deployment.replica.sql("CREATE DATABASE r").await?;
        let locker = self.deployment.replica.session("r").await?;
        let positions = "CREATE SCHEMA pgcapture; CREATE TABLE pgcapture.sources (id text PRIMARY KEY, \
             commit pg_lsn, seq int, commit_ts timestamptz, mid bytea, apply_ts timestamptz)";
        locker.sql(positions).await?;
        locker
            .sql("BEGIN; LOCK pgcapture.sources IN SHARE MODE")
            .await?;
        let url = self.deployment.link.url("r");
        let add = format!("replica add r --source {SOURCE} --follow --detach --url {url}");
        self.deployment.harness.node.run(&add).await?;
        self.until("SELECT to_regclass('accounts') IS NOT NULL")
            .await?;
        self.inject_fault(fault).await?;
        *self.report.faults_in_copy.entry(fault).or_default() += 1;
        Ok(())
    }

    /// Injects each fault while the replica applies changes, stopping at the first finding.
    async fn follow(&mut self, mut faults: Vec<Fault>) -> Result<()> {
        faults.shuffle(&mut self.random);
        for fault in faults {
            let mut commits = self.commits.subscribe();
            let wanted = *commits.borrow() + COMMITS_BETWEEN_FAULTS;
            let written = timeout(TIMEOUT, commits.wait_for(|count| *count >= wanted));
            written
                .await
                .map(drop)
                .context("timed out waiting for the writers to commit")?;
            if !self.check_progress().await? {
                break;
            }
            self.inject_fault(fault).await?;
            *self.report.faults_in_apply.entry(fault).or_default() += 1;
        }
        Ok(())
    }

    async fn inject_fault(&mut self, fault: Fault) -> Result<()> {
        eprintln!("round {}: {fault:?}", self.report.rounds);
        self.deployment.alter().await?;
        sleep(Duration::from_millis(self.random.random_range(DELAY_MS))).await;
        self.deployment.inject_fault(fault, &mut self.random).await
    }

    /// Polls the replica until the query returns true.
    async fn until(&self, question: &str) -> Result<Session> {
        let replica = self.deployment.replica.session("r").await?;
        until_within(question, RECOVERY_TIMEOUT, async || {
            match replica.value(question).await {
                Ok(response) if response == "t" => Ok(()),
                Ok(response) => Err(response),
                Err(error) => Err(format!("{error:#}")),
            }
        })
        .await?;
        Ok(replica)
    }

    /// Writes a marker to the source. Returns whether it reaches the replica and the replica is
    /// then in a state that the source has had.
    async fn check_progress(&mut self) -> Result<bool> {
        let mark: u64 = self.random.random();
        let write = format!("UPDATE accounts SET wide = '{mark}' WHERE id = 1");
        self.deployment.harness.server.sql(&write).await?;
        let arrived = format!(
            "SELECT wide = '{mark}' FROM accounts, pgcapture.sources WHERE accounts.id = 1"
        );
        let finding = match self.until(&arrived).await {
            Ok(replica) if replica.value(load::INVARIANT).await? == "t" => return Ok(true),
            Ok(_) => "atomic: the replica is in a state that the source never had".to_owned(),
            Err(error) => {
                let status = self
                    .deployment
                    .harness
                    .node
                    .output("replica show r -o ndjson")
                    .await?;
                format!("liveness: {error:#}; {}", status.stdout)
            }
        };
        self.report.findings.push(finding);
        Ok(false)
    }

    /// Compares the databases, reporting only a difference that persists. A table that is being
    /// copied again may get its rows after the marker.
    async fn compare(&mut self) -> Result<()> {
        let source =
            Content::read(&self.deployment.harness.server.session("postgres").await?).await?;
        self.report.rows_compared += source.count();
        let (session, deadline) = (
            self.deployment.replica.session("r").await?,
            Instant::now() + TIMEOUT,
        );
        loop {
            let replica = Content::read(&session).await?;
            let ((lost, lacks), (surplus, has)) =
                (source.surplus_over(&replica), replica.surplus_over(&source));
            if lost + surplus == 0 {
                return Ok(());
            }
            if Instant::now() >= deadline {
                (self.report.lost, self.report.surplus) = (lost, surplus);
                let finding = format!("rows: the replica lacks {lacks:?} and has {has:?}");
                self.report.findings.push(finding);
                return Ok(());
            }
        }
    }
}
