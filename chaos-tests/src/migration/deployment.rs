//! The servers and the node of the `migration` scenario, and the checks on them.
//!
//! Each major version has two servers: one for the captured database and one for the control
//! database. Roles are server-wide, so the two databases cannot share a server.

use std::{fmt, fs, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use pgcapture_harness::{CommandOutput, Node, SOURCE, Server, ServerSetup, TIMEOUT};
use tokio::time::{Instant, sleep};

use super::{
    clients::{Clients, DATABASE, Outcome},
    dump::Dump,
    partial_replica::PartialReplica,
    script::{Message, Milestone},
};
use crate::experiment::RunContext;

const ROLES: &str =
    "CREATE ROLE staff; CREATE ROLE alice IN ROLE staff; CREATE ROLE bob IN ROLE staff";

/// The schema that every round starts with.
const SCHEMA: &str = include_str!("schema.sql");

/// Generates statements that restore the current names of the partitions' foreign keys, parents
/// first. `pg_dump` omits these names, but they become visible when a partition is detached.
const KEY_NAMES: &str = "SELECT format('UPDATE pg_constraint c SET conname = %L FROM pg_constraint p \
      WHERE p.oid = c.conparentid AND c.conrelid = %L::regclass AND p.conrelid = %L::regclass AND p.conname = %L', \
      c.conname, c.conrelid::regclass, p.conrelid::regclass, p.conname) \
     FROM pg_constraint c JOIN pg_constraint p ON p.oid = c.conparentid AND p.conrelid <> c.conrelid \
     WHERE c.contype = 'f' ORDER BY (SELECT count(*) FROM pg_partition_ancestors(c.conrelid))";

/// Generates statements that mark the keys of former partitions as inheritable, a flag that
/// `pg_dump` omits. PostgreSQL cannot drop an inheritable key once its table has a child.
const INHERITABLE_KEYS: &str = "SELECT format('UPDATE pg_constraint SET connoinherit = false \
      WHERE conrelid = %L::regclass AND conname = %L', conrelid::regclass, conname) \
     FROM pg_constraint WHERE contype IN ('p', 'u', 'f') AND NOT connoinherit";

/// Generates statements that drop the column defaults that a restored table wrongly inherits from its grandparent.
const DROPPED_DEFAULTS: &str = "SELECT format('ALTER TABLE ONLY %s ALTER %I DROP DEFAULT', attrelid::regclass, attname) \
     FROM pg_attribute JOIN pg_class ON oid = attrelid WHERE relkind = 'r' AND relpersistence <> 't' \
      AND NOT relispartition AND attinhcount > 0 AND NOT (atthasdef OR attisdropped) AND attidentity = ''";

/// Initial delay before retrying a rejected switchover. A switchover is aborted if the node
/// publishes a table concurrently.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A switchover replays the whole backlog of a round and then compares both databases, so its duration depends on the
/// machine's load. It limits each of its own waits, and a stalled one fails with [`STALLED`]. This timeout is longer than
/// those limits, and only ends a hung test.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(10);

/// The error of a switchover that has exceeded one of its own time limits. A warning can have the same code.
const STALLED: &str = "Error PGC-U07";

/// The error codes of the periodic checks. Constant DDL can keep the row check from comparing a table, so `PGC-A24` is absent.
const CHECK_WARNINGS: [&str; 3] = ["PGC-A21", "PGC-A22", "PGC-A23"];

/// pgcapture may briefly wait for a lock with a short timeout. A message that still waits after
/// this time is blocked permanently.
const LOCK_GRACE: Duration = Duration::from_secs(5);

/// A violated product guarantee. Every other error is a harness failure.
#[derive(Debug)]
pub(super) struct Finding(pub(super) String);

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Finding {}

/// The two servers of one major version.
#[derive(Debug)]
struct Major {
    captured: Server,
    control: Server,
}

impl Major {
    async fn start(setup: ServerSetup) -> Result<Self> {
        let (captured, control) = tokio::try_join!(setup.clone().start(), setup.start())?;
        tokio::try_join!(captured.sql(ROLES), control.sql(ROLES))?;
        Ok(Self { captured, control })
    }

    async fn recreate_databases(&self) -> Result<()> {
        for sql in [
            format!("DROP DATABASE IF EXISTS {DATABASE} WITH (FORCE)"),
            format!("CREATE DATABASE {DATABASE}"),
        ] {
            tokio::try_join!(self.captured.sql(&sql), self.control.sql(&sql))?;
        }
        Ok(())
    }

    async fn copy_lost_details(&self) -> Result<()> {
        let captured = self.captured.session(DATABASE).await?;
        let control = self.control.session(DATABASE).await?;
        for query in [KEY_NAMES, INHERITABLE_KEYS, DROPPED_DEFAULTS] {
            for statement in captured.sql(query).await?.into_iter().flatten().flatten() {
                control.sql(&statement).await?;
            }
        }
        Ok(())
    }

    /// Returns the sessions of the captured database and of the control database.
    async fn connect(&self) -> Result<(Clients, Clients)> {
        tokio::try_join!(
            Clients::connect(&self.captured),
            Clients::connect(&self.control)
        )
    }
}

#[derive(Debug)]
pub(super) struct Deployment {
    node: Node,
    old: Major,
    new: Major,
    captured: Clients,
    control: Clients,
    /// The number of partial replicas that this round has added.
    replica_count: u32,
    /// See [`PartialReplica::is_managed`].
    is_managed: bool,
    /// Why the partial replica has halted, if that is a documented limit.
    pub(super) missing_object: Option<String>,
}

impl Deployment {
    pub(super) async fn start(
        stage: &RunContext,
        newer_bin: Option<&Path>,
        is_managed: bool,
    ) -> Result<Self> {
        // Autovacuum takes locks at unpredictable times. JIT compilation only slows the catalog queries down.
        let setup = stage
            .temp_server()
            .settings(&[("autovacuum", "off"), ("jit", "off")]);
        let newer = match newer_bin {
            Some(bin) => setup.clone().programs(bin),
            None => setup.clone(),
        };
        let (old, new) = tokio::try_join!(Major::start(setup), Major::start(newer))?;
        let programs = new.captured.programs().to_string_lossy();
        let node = stage.node().environment("PGCAPTURE_PG_BIN", &programs);
        let node = node.start().await?;
        let (captured, control) = begin_round(&old, &new).await?;
        Ok(Self {
            node,
            old,
            new,
            captured,
            control,
            replica_count: 0,
            is_managed,
            missing_object: None,
        })
    }

    /// Ends a round and prepares the next one.
    pub(super) async fn reset(&mut self) -> Result<()> {
        if std::mem::take(&mut self.replica_count) > 0 {
            self.partial_replica().remove().await?;
        } else {
            self.node
                .run(&format!("upgrade finish {SOURCE} --yes"))
                .await?;
        }
        self.node.run(&format!("source rm {SOURCE} --yes")).await?;
        (self.captured, self.control) = begin_round(&self.old, &self.new).await?;
        Ok(())
    }

    pub(super) const fn control(&self) -> &Clients {
        &self.control
    }

    /// Sends a message to both databases, and checks that it has the same outcome.
    pub(super) async fn send(&self, message: &Message) -> Result<Outcome> {
        let expected = self.control.send(message, Duration::ZERO).await?;
        let undone = Message::new(message.session, format!("{}; SELECT 1 / 0", message.sql));
        let actual = match &expected {
            // The message was blocked and cancelled in the control database. It need not block in
            // the captured database, so `undone` appends an error that rolls it back there too.
            Outcome::Blocked => match self.captured.send(&undone, Duration::ZERO).await? {
                Outcome::Failed { .. } => Outcome::Blocked,
                other @ (Outcome::Succeeded(_) | Outcome::Blocked | Outcome::Hung) => other,
            },
            // An open transaction can still have a replaced role in its catalog cache. The event triggers
            // refresh that cache, so the message may succeed. It must be rolled back as well.
            Outcome::Failed { .. } if expected.to_string().contains("was concurrently dropped") => {
                match self.captured.send(&undone, LOCK_GRACE).await? {
                    Outcome::Failed { .. } => return Ok(expected),
                    other @ (Outcome::Succeeded(_) | Outcome::Blocked | Outcome::Hung) => other,
                }
            }
            Outcome::Succeeded(_) | Outcome::Failed { .. } | Outcome::Hung => {
                self.captured.send(message, LOCK_GRACE).await?
            }
        };
        if actual.matches(&expected) {
            return Ok(actual);
        }
        let sql = &message.sql;
        let finding = format!("outcome: with pgcapture it {actual}, without it {expected}: {sql}");
        Err(Finding(finding).into())
    }

    pub(super) async fn reach(&mut self, milestone: Milestone) -> Result<()> {
        let command = format!("{} {SOURCE}", milestone.command());
        match milestone {
            Milestone::AddSource => {
                let url = self.old.captured.url(DATABASE);
                let options = format!("--url {url} --tables '*.*' --ddl require");
                self.run(&format!("{command} {options}")).await
            }
            Milestone::StartUpgrade => {
                let url = self.new.captured.url(DATABASE);
                self.run(&format!("{command} --to {url}")).await
            }
            Milestone::Cutover => {
                self.switch_over(&command).await?;
                // Seed the control from the new database. It equals the old one, plus details that
                // only the newer version records.
                let control = Dump::take(&self.new.control, &self.new.captured, DATABASE).await?;
                let control = control.with_key_order(&self.new.captured, DATABASE).await?;
                control.restore(&self.new.control, DATABASE).await?;
                self.new.copy_lost_details().await?;
                (self.captured, self.control) = self.new.connect().await?;
                Ok(())
            }
            Milestone::Rollback => self.switch_over(&command).await,
            Milestone::AddReplica => {
                if self.replica_count > 0 {
                    self.partial_replica().remove().await?;
                }
                self.replica_count += 1;
                self.partial_replica().add().await
            }
            Milestone::CheckReplica => {
                // The first replica is added before any random statement runs, so it must not lack an object.
                self.missing_object = self.partial_replica().check(self.replica_count > 1).await?;
                Ok(())
            }
        }
    }

    const fn partial_replica(&self) -> PartialReplica<'_> {
        PartialReplica {
            node: &self.node,
            source: &self.old.captured,
            server: &self.new.captured,
            is_managed: self.is_managed,
        }
    }

    async fn switch_over(&self, command: &str) -> Result<()> {
        tokio::try_join!(self.captured.discard(), self.control.discard())?;
        self.run(&format!("{command} --max-downtime 50s")).await?;
        let differences = self.differences().await?;
        if differences.is_empty() {
            return Ok(());
        }
        let finding = format!("difference: after {command}: {}", differences.join("\n"));
        Err(Finding(finding).into())
    }

    /// Runs a command until it succeeds. A halted replica, a stall or a command that keeps failing is a finding.
    async fn run(&self, command: &str) -> Result<()> {
        let mut first_failure = None;
        loop {
            let ended = CommandOutput::within(COMMAND_TIMEOUT, self.node.command(command));
            let (has_stalled, failure) = match ended.await {
                Ok(ended) if ended.is_success() => return Ok(()),
                Ok(ended) => (ended.stderr.contains(STALLED), ended.stderr),
                Err(error) => (true, format!("{error:#}")),
            };
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            ensure!(!self.is_undecodable(), "{command}: {failure}");
            let show = format!("replica show {SOURCE}-upgrade -o json");
            // There is no replica before the upgrade has started.
            let replica = self.node.output(&show).await?.json().unwrap_or_default();
            let diagnostic = replica.get("trouble").cloned().unwrap_or_default();
            if replica.get("state").is_some_and(|state| state == "halted") {
                return Err(Finding(format!("halted: {diagnostic}")).into());
            }
            if has_stalled || failing_for >= TIMEOUT {
                let differences = self.differences().await?.join("\n");
                let finding = format!("refused: {command}: {failure}{diagnostic}\n{differences}");
                return Err(Finding(finding).into());
            }
            sleep(RETRY_INTERVAL.max(failing_for / 4)).await;
        }
    }

    async fn differences(&self) -> Result<Vec<String>> {
        let newest = &self.new.control;
        let (old, new) = tokio::try_join!(
            Dump::take(newest, &self.old.captured, DATABASE),
            Dump::take(newest, &self.new.captured, DATABASE)
        )?;
        if Dump::differences(&old, &new).is_empty() {
            return Ok(Vec::new());
        }
        let (old, new) = (old.round_trip(newest).await?, new.round_trip(newest).await?);
        Ok(Dump::differences(&old, &new))
    }

    /// Makes the node compare the schemas and the rows every second, once `milestone` has added a replica.
    pub(super) async fn hasten_checks(&self, milestone: Milestone) -> Result<()> {
        let replica = match milestone {
            Milestone::StartUpgrade => format!("{SOURCE}-upgrade"),
            Milestone::AddReplica => "partial".to_owned(),
            Milestone::AddSource
            | Milestone::Cutover
            | Milestone::Rollback
            | Milestone::CheckReplica => return Ok(()),
        };
        let set = format!("replica set {replica} --schema-check 1s --row-check 1s");
        self.node.run(&set).await.map(drop)
    }

    /// Fails if a periodic check has ever warned.
    pub(super) fn check_no_reported_difference(&self) -> Result<()> {
        let log = self.node.log();
        let is_warning = |line: &&str| CHECK_WARNINGS.iter().any(|code| line.contains(code));
        match log.lines().find(is_warning) {
            Some(line) => Err(Finding(format!("warning: {line}")).into()),
            None => Ok(()),
        }
    }

    /// Returns whether PostgreSQL's own logical decoding has failed, which halts the source.
    pub(super) fn is_undecodable(&self) -> bool {
        self.node.log().contains("PGC-S39")
    }

    pub(super) fn save_logs(&self, folder: &Path) -> Result<()> {
        for (name, log) in [
            ("node.log", self.node.log()),
            ("old.log", self.old.captured.log()),
            ("new.log", self.new.captured.log()),
        ] {
            fs::write(folder.join(name), log).with_context(|| format!("save {name}"))?;
        }
        Ok(())
    }
}

async fn begin_round(old: &Major, new: &Major) -> Result<(Clients, Clients)> {
    tokio::try_join!(old.recreate_databases(), new.recreate_databases())?;
    let (captured, control) = old.connect().await?;
    captured.session(0)?.sql(SCHEMA).await?;
    control.session(0)?.sql(SCHEMA).await?;
    Ok((captured, control))
}
