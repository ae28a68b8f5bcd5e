//! One run: round after round a fresh replica under load, one fault in its copy, every fault while it follows, and
//! then the comparison. The first finding ends the run.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use pgcapture_world::{PATIENCE, SOURCE, Session, until_within};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde::Serialize;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

pub use super::site::Fault;
use super::{judge::Content, load, site::Site};

/// Connections that write.
const WRITERS: usize = 2;

/// Commits between two faults, at least.
const BETWEEN: u64 = 20;

/// From a change of the schema to the fault, so that it strikes before, while and after that is applied.
const DELAY_MS: Range<u64> = 0..40;

/// A replica that does not get on for so long never will: a copy pauses for a minute at most.
const RECOVERY_MAX: Duration = Duration::from_secs(150);

/// What to run.
#[derive(Clone, Debug)]
pub struct ReplicaPlan {
    /// No round begins after this time, but for the first.
    pub time: Duration,
    /// Seed of all random choices.
    pub seed: u64,
    /// Only these faults; all when there are none. They strike the copies in this order.
    pub faults: Vec<Fault>,
    /// Rows that each copy brings.
    pub rows: u32,
    /// The built node.
    pub binary: PathBuf,
    /// PostgreSQL's programs; looked for when not given.
    pub pg_bin: Option<PathBuf>,
}

/// What a run has done and found.
#[derive(Debug, Default, Serialize)]
pub struct Tally {
    rounds: usize,
    faults_in_copy: BTreeMap<Fault, u32>,
    faults_in_apply: BTreeMap<Fault, u32>,
    committed: u64,
    ddl: usize,
    rows_compared: u64,
    /// Rows that the replica lacks; a different one counts here and as surplus.
    lost: u64,
    surplus: u64,
    /// Broken promises.
    pub findings: Vec<String>,
}

/// Runs and judges. The node's log is left in `dir`.
///
/// # Errors
///
/// When the harness fails; what the product does wrong is a finding.
pub async fn run(plan: &ReplicaPlan, dir: &Path, tally: &mut Tally) -> Result<()> {
    let site = Site::open(&plan.binary, plan.pg_bin.as_deref(), dir, plan.rows);
    let mut run = Run {
        site: Box::pin(site).await?,
        random: StdRng::seed_from_u64(plan.seed),
        commits: watch::Sender::new(0),
        tally,
    };
    let faults = match plan.faults.as_slice() {
        [] => Fault::value_variants(),
        faults => faults,
    };
    let deadline = Instant::now() + plan.time;
    for in_copy in faults.iter().cycle() {
        let played = Box::pin(run.round(*in_copy, faults.to_vec())).await;
        fs::copy(run.site.world.node.log_file(), dir.join("node.log"))
            .context("keep the node's log")?;
        played?;
        if !run.tally.findings.is_empty() || Instant::now() >= deadline {
            break;
        }
    }
    Ok(())
}

struct Run<'a> {
    site: Site,
    random: StdRng,
    commits: watch::Sender<u64>,
    tally: &'a mut Tally,
}

impl Run<'_> {
    async fn round(&mut self, in_copy: Fault, mut faults: Vec<Fault>) -> Result<()> {
        self.tally.rounds += 1;
        let (stop, mut writers) = (watch::Sender::new(false), JoinSet::new());
        for _ in 0..WRITERS {
            let url = self.site.world.server.url("postgres");
            writers.spawn(load::write(
                url,
                self.random.random(),
                self.commits.clone(),
                stop.subscribe(),
            ));
        }
        self.copy(in_copy).await?;
        faults.shuffle(&mut self.random);
        for fault in faults {
            let mut commits = self.commits.subscribe();
            let wanted = *commits.borrow() + BETWEEN;
            let written = timeout(PATIENCE, commits.wait_for(|count| *count >= wanted))
                .await
                .map(drop);
            written
                .with_context(|| format!("nothing is written: {:?}", writers.try_join_next()))?;
            if !self.gets_on().await? {
                return Ok(());
            }
            self.strike(fault).await?;
            *self.tally.faults_in_apply.entry(fault).or_default() += 1;
        }
        stop.send_replace(true);
        while let Some(ended) = writers.join_next().await {
            ended??;
        }
        (self.tally.committed, self.tally.ddl) = (*self.commits.borrow(), self.site.ddl_count);
        if self.gets_on().await? {
            self.compare().await?;
        }
        self.site.world.node.run("replica rm r --yes").await?;
        self.site
            .replica
            .sql("DROP DATABASE r WITH (FORCE)")
            .await?;
        self.site.world.server.sql(load::RESET).await.map(drop)
    }

    /// Adds a replica, and strikes once its tables are there. A lock on its position keeps the copy from ending before.
    async fn copy(&mut self, fault: Fault) -> Result<()> {
        // It would wait for the copy, which waits for this function.
        if self.site.alter_waits() {
            self.site.alter().await?;
        }
        self.site.replica.sql("CREATE DATABASE r").await?;
        let locker = self.site.replica.session("r").await?;
        let positions = "CREATE SCHEMA pgcapture; CREATE TABLE pgcapture.sources (id text PRIMARY KEY, \
             commit pg_lsn, seq int, commit_ts timestamptz, mid bytea, apply_ts timestamptz)";
        locker.sql(positions).await?;
        locker
            .sql("BEGIN; LOCK pgcapture.sources IN SHARE MODE")
            .await?;
        let url = self.site.link.url("r");
        let add = format!("replica add r --source {SOURCE} --follow --detach --url {url}");
        self.site.world.node.run(&add).await?;
        self.until("SELECT to_regclass('accounts') IS NOT NULL")
            .await?;
        self.strike(fault).await?;
        *self.tally.faults_in_copy.entry(fault).or_default() += 1;
        Ok(())
    }

    async fn strike(&mut self, fault: Fault) -> Result<()> {
        eprintln!("round {}: {fault:?}", self.tally.rounds);
        self.site.alter().await?;
        sleep(Duration::from_millis(self.random.random_range(DELAY_MS))).await;
        self.site.strike(fault, &mut self.random).await
    }

    /// Waits until a question is answered with yes on the replica.
    async fn until(&self, question: &str) -> Result<Session> {
        let replica = self.site.replica.session("r").await?;
        until_within(question, RECOVERY_MAX, async || {
            match replica.value(question).await {
                Ok(answer) if answer == "t" => Ok(()),
                Ok(answer) => Err(answer),
                Err(error) => Err(format!("{error:#}")),
            }
        })
        .await?;
        Ok(replica)
    }

    /// Tells whether a mark that is written now arrives, and the replica is then in a state that the source has had.
    async fn gets_on(&mut self) -> Result<bool> {
        let mark: u64 = self.random.random();
        let write = format!("UPDATE accounts SET wide = '{mark}' WHERE id = 1");
        self.site.world.server.sql(&write).await?;
        let arrived = format!(
            "SELECT wide = '{mark}' FROM accounts, pgcapture.sources WHERE accounts.id = 1"
        );
        let finding = match self.until(&arrived).await {
            Ok(replica) if replica.value(load::INVARIANT).await? == "t" => return Ok(true),
            Ok(_) => "atomic: the replica is in a state that the source never had".to_owned(),
            Err(error) => {
                let shown = self.site.world.node.ask("replica show r -o ndjson").await?;
                format!("liveness: {error:#}; {}", shown.data)
            }
        };
        self.tally.findings.push(finding);
        Ok(false)
    }

    /// A table that is copied again may get its rows after the mark has come: a difference is one that stays.
    async fn compare(&mut self) -> Result<()> {
        let source = Content::read(&self.site.world.server.session("postgres").await?).await?;
        self.tally.rows_compared += source.count();
        let (session, deadline) = (
            self.site.replica.session("r").await?,
            Instant::now() + PATIENCE,
        );
        loop {
            let replica = Content::read(&session).await?;
            let ((lost, lacks), (surplus, has)) =
                (source.beyond(&replica), replica.beyond(&source));
            if lost + surplus == 0 {
                return Ok(());
            }
            if Instant::now() >= deadline {
                (self.tally.lost, self.tally.surplus) = (lost, surplus);
                let finding = format!("rows: the replica lacks {lacks:?} and has {has:?}");
                self.tally.findings.push(finding);
                return Ok(());
            }
        }
    }
}
