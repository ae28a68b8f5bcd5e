//! The `migration` scenario: random migrations, role changes and concurrent transactions during an
//! upgrade.
//!
//! Each round runs random statements on a captured database and on a control database without
//! pgcapture, and checks that every statement has the same outcome on both. The round includes a
//! cutover and a rollback. After each of them, `pg_dump` must show the same schema and rows in the
//! old and the new database. With `--partial-replica`, a round checks a logical replica instead.
//!
//! Round `n` uses the run's seed plus `n`, so a round can be repeated alone. The first finding ends
//! the run.

mod clients;
mod deployment;
mod dump;
mod generator;
mod partial_replica;
mod script;
mod template;

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result};
use clap::Args;
use serde::Serialize;
use tokio::time::Instant;

use self::{
    clients::Outcome,
    deployment::Deployment,
    generator::Generator,
    script::{Message, Milestone, Step},
    template::Template,
};
use crate::{
    experiment::{Experiment, RunContext},
    run_result::Tally,
    schedule::parse_minutes,
};

/// The built-in statement templates.
const TEMPLATES: &str = include_str!("migration/templates.sql");

/// A round runs `--steps / EARLY_DIVISOR` steps before `source add`, and again before `upgrade start`.
const EARLY_DIVISOR: u32 = 4;

const CHECKS_PER_REPLICA: u32 = 4;

/// PostgreSQL rarely fails to decode a round. More such rounds than this fail the run.
const UNDECODABLE_MAX: usize = 2;

/// Options of the `migration` scenario.
#[derive(Debug, Args)]
pub struct Options {
    /// Duration in minutes; at least one round always runs.
    #[arg(long, default_value = "10", value_parser = parse_minutes)]
    minutes: Duration,
    /// Number of random steps before the cutover, and again before the rollback.
    #[arg(long, default_value_t = 120)]
    steps: u32,
    /// Directory with the binaries of the PostgreSQL version to upgrade to; defaults to the
    /// source's.
    #[arg(long, env = "PGCAPTURE_PG_NEWER_BIN")]
    pg_newer_bin: Option<PathBuf>,
    /// Check a replica without `--whole-schema` instead of an upgrade.
    #[arg(long)]
    partial_replica: bool,
    /// Give that replica a login with `CREATEROLE` instead of a superuser. Needs PostgreSQL 15 or later.
    #[arg(long, requires = "partial_replica")]
    managed_replica: bool,
    /// Let the node compare the schemas and the rows every second. A difference that it reports is a finding.
    #[arg(long)]
    periodic_checks: bool,
    /// Comma-separated kinds of statements to exclude.
    #[arg(long, value_delimiter = ',')]
    without: Vec<String>,
    /// Read the statement templates from this file instead of using the built-in ones.
    #[arg(long)]
    templates: Option<PathBuf>,
    /// Replay the script of a finding instead of generating statements.
    #[arg(long, conflicts_with_all = ["minutes", "steps", "without", "templates"])]
    script: Option<PathBuf>,
}

/// The counts and findings of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    rounds: u64,
    switchovers: u64,
    /// Checks that found a partial replica equal to its source.
    equal_replicas: u64,
    /// The diagnostics of partial replicas that halted because they need an object that their initial copy omitted.
    missing_objects: Vec<String>,
    /// Messages that succeeded on both databases.
    succeeded: u64,
    /// Messages that failed on both databases with the same error.
    failed: u64,
    /// Messages that waited for another transaction on both databases.
    blocked: u64,
    /// Statements that succeeded, by kind.
    kinds: BTreeMap<String, u64>,
    /// The seeds of rounds that were abandoned because PostgreSQL could not decode a transaction.
    undecodable: Vec<u64>,
    /// Violated guarantees.
    findings: Vec<String>,
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.findings.is_empty()
    }
}

impl Experiment for Options {
    type Tally = Report;

    async fn run(&self, stage: &RunContext, report: &mut Report) -> Result<()> {
        let templates = self.templates()?;
        let script = self.script.as_deref().map(script::read).transpose()?;
        let start = || {
            Box::pin(Deployment::start(
                stage,
                self.pg_newer_bin.as_deref(),
                self.managed_replica,
            ))
        };
        let mut deployment = start().await?;
        let deadline = Instant::now() + self.minutes;
        loop {
            let seed = stage.seed.wrapping_add(report.rounds);
            report.rounds += 1;
            let mut round = Round {
                deployment: &mut deployment,
                report,
                steps: Vec::new(),
                has_periodic_checks: self.periodic_checks,
            };
            let ended = match &script {
                Some(steps) => Box::pin(round.replay(steps)).await,
                None if self.partial_replica => {
                    let generator = Generator::new(&templates, seed);
                    Box::pin(round.generate_for_partial_replica(generator, self.steps)).await
                }
                None => {
                    let generator = Generator::new(&templates, seed);
                    Box::pin(round.generate(generator, self.steps)).await
                }
            };
            if let Err(error) = ended {
                let may_abandon =
                    script.is_none() && round.report.undecodable.len() < UNDECODABLE_MAX;
                if !may_abandon || !round.deployment.is_undecodable() {
                    return round.fail(stage, seed, error);
                }
                report.undecodable.push(seed);
                deployment = start().await?;
                continue;
            }
            if script.is_some() || Instant::now() >= deadline {
                return Ok(());
            }
            Box::pin(deployment.reset()).await?;
        }
    }
}

impl Options {
    fn templates(&self) -> Result<Vec<Template>> {
        let text = match &self.templates {
            Some(file) => fs::read_to_string(file).context("read the templates")?,
            None => TEMPLATES.to_owned(),
        };
        template::without(template::parse(&text)?, &self.without)
    }
}

struct Round<'a> {
    deployment: &'a mut Deployment,
    report: &'a mut Report,
    /// The steps executed so far.
    steps: Vec<Step>,
    /// See [`Options::periodic_checks`].
    has_periodic_checks: bool,
}

impl Round<'_> {
    async fn generate(&mut self, mut generator: Generator<'_>, steps: u32) -> Result<()> {
        for (count, milestone) in [
            (steps / EARLY_DIVISOR, Milestone::AddSource),
            (steps / EARLY_DIVISOR, Milestone::StartUpgrade),
            (steps, Milestone::Cutover),
            (steps, Milestone::Rollback),
        ] {
            self.send_random(&mut generator, count, milestone).await?;
            if milestone != Milestone::AddSource {
                for message in generator::identify_rows(self.deployment.control()).await? {
                    self.send(message).await?;
                }
            }
            self.reach(milestone).await?;
        }
        Ok(())
    }

    /// Checks a replica that has replayed the whole round, and then replicas that were copied during it.
    async fn generate_for_partial_replica(
        &mut self,
        mut generator: Generator<'_>,
        steps: u32,
    ) -> Result<()> {
        self.reach(Milestone::AddSource).await?;
        for _ in 0..2 {
            self.reach(Milestone::AddReplica).await?;
            for _ in 0..CHECKS_PER_REPLICA {
                let count = steps / CHECKS_PER_REPLICA;
                self.send_random(&mut generator, count, Milestone::CheckReplica)
                    .await?;
                self.reach(Milestone::CheckReplica).await?;
                if let Some(diagnostic) = self.deployment.missing_object.take() {
                    self.report.missing_objects.push(diagnostic);
                    self.reach(Milestone::AddReplica).await?;
                } else {
                    self.report.equal_replicas += 1;
                }
            }
        }
        Ok(())
    }

    /// Sends `count` random SQL messages that are allowed before `milestone`, and commits them.
    async fn send_random(
        &mut self,
        generator: &mut Generator<'_>,
        count: u32,
        milestone: Milestone,
    ) -> Result<()> {
        for _ in 0..count {
            let (message, kinds) = generator.next(self.deployment.control(), milestone).await?;
            if self.send_and_recover(generator, message).await? {
                for kind in kinds {
                    *self.report.kinds.entry(kind).or_default() += 1;
                }
            }
        }
        for commit in generator.commit_all() {
            self.send(commit).await?;
        }
        Ok(())
    }

    async fn replay(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            match step {
                Step::Send(message) => drop(self.send(message.clone()).await?),
                Step::Reach(milestone) => self.reach(*milestone).await?,
            }
        }
        Ok(())
    }

    /// Returns whether the message succeeded. A transaction in which it failed continues from its last savepoint.
    async fn send_and_recover(
        &mut self,
        generator: &Generator<'_>,
        message: Message,
    ) -> Result<bool> {
        let recovery = generator.recovery(message.session);
        let succeeded = matches!(self.send(message).await?, Outcome::Succeeded(_));
        if let Some(recovery) = recovery.filter(|_| !succeeded) {
            self.send(recovery).await?;
        }
        Ok(succeeded)
    }

    async fn send(&mut self, message: Message) -> Result<Outcome> {
        self.steps.push(Step::Send(message.clone()));
        let outcome = self.deployment.send(&message).await?;
        *match outcome {
            Outcome::Succeeded(_) => &mut self.report.succeeded,
            Outcome::Failed { .. } => &mut self.report.failed,
            Outcome::Blocked | Outcome::Hung => &mut self.report.blocked,
        } += 1;
        Ok(outcome)
    }

    async fn reach(&mut self, milestone: Milestone) -> Result<()> {
        self.steps.push(Step::Reach(milestone));
        Box::pin(self.deployment.reach(milestone)).await?;
        if self.has_periodic_checks {
            self.deployment.hasten_checks(milestone).await?;
            self.deployment.check_no_reported_difference()?;
        }
        let is_switchover = matches!(milestone, Milestone::Cutover | Milestone::Rollback);
        self.report.switchovers += u64::from(is_switchover);
        Ok(())
    }

    /// Prints and saves the script. Records `error` if it is a finding, and otherwise returns it as
    /// a harness failure.
    fn fail(self, stage: &RunContext, seed: u64, error: anyhow::Error) -> Result<()> {
        let (script, file) = (script::print(&self.steps), stage.dir.join("script.sql"));
        eprintln!("{script}-- The round with seed {seed} failed: {error:#}");
        eprintln!("-- Replay it with: migration --script {}", file.display());
        fs::write(&file, script).context("save the script")?;
        self.deployment.save_logs(&stage.dir)?;
        let finding: deployment::Finding = error.downcast()?;
        self.report.findings.push(format!("seed {seed}: {finding}"));
        Ok(())
    }
}
