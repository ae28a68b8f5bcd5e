//! PostgreSQL upgrades: moves a source to another database, with the option to roll back.
//!
//! `start`, `operations` and `finish` implement the operator commands. `checks` finds problems in
//! advance, and `schemas` compares the two schemas.
//!
//! A switchover has two phases. `attempt` may fail or be interrupted at any point. `opening` is
//! then run to completion by whichever node owns the source. `hosted` runs both according to the
//! cluster state.

mod attempt;
mod checks;
mod finish;
mod hosted;
mod journal;
mod opening;
mod operations;
mod outdated;
mod pool;
mod rechecks;
mod schemas;
mod start;
mod trial;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pgcapture_actors::{
    consensus::Consensus,
    postgres::{
        self,
        upgrade::{Database, PgBouncer},
    },
};
use pgcapture_config::config::Config;
use pgcapture_engine::{
    apply::{late_refreshes::ViewFiles, schema::Difference},
    cluster::{
        Command, Follower, OperatorMessage, Pooler, Source, State, Switchover, SwitchoverStep,
        Upgrade, UpgradeCommand,
    },
    codes::source::{CONNECTION_LOST, UNREACHABLE},
    codes::{ErrorCode, upgrade::WRONG_STATE},
};

use self::journal::Journal;
pub use self::{
    checks::StartOptions,
    journal::{Progress, SwitchoverOptions},
};
use crate::{
    followers::Followers,
    sources::{Secrets, SourceError, Sources},
};

/// Manages the upgrades of this node's sources.
#[derive(Debug)]
pub struct Upgrades {
    consensus: Arc<dyn Consensus>,
    sources: Arc<Sources>,
    followers: Arc<Followers>,
    /// Pooler passwords, stored for the duration of a switchover.
    secrets: Secrets,
    /// This node's journal of the latest switchover of each source.
    journals: Mutex<BTreeMap<String, Arc<Journal>>>,
    /// Held while the start of a switchover is being committed.
    beginning: tokio::sync::Mutex<()>,
}

/// A snapshot of an upgrade and its two databases from the cluster state.
#[derive(Clone, Debug)]
pub struct Pair {
    pub upgrade: Upgrade,
    /// The database that accepts writes.
    pub source: Source,
    /// The other database, which replicates the source.
    pub replica: Follower,
}

impl Pair {
    /// Returns the addresses of the old database and of the new one.
    #[must_use]
    pub fn urls(&self) -> (&str, &str) {
        match self.upgrade.is_cut_over {
            true => (&self.replica.url, &self.source.url),
            false => (&self.source.url, &self.replica.url),
        }
    }
}

impl Upgrades {
    /// No switchover runs until the node starts its jobs.
    #[must_use]
    pub fn new(
        config: &Config,
        consensus: &Arc<dyn Consensus>,
        sources: &Arc<Sources>,
        followers: &Arc<Followers>,
    ) -> Self {
        Self {
            consensus: Arc::clone(consensus),
            sources: Arc::clone(sources),
            followers: Arc::clone(followers),
            secrets: Secrets::new(config.node.data_dir.join("pooler_secrets")),
            journals: Mutex::default(),
            beginning: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the upgrade of a source.
    ///
    /// # Errors
    ///
    /// Fails if the source has no upgrade.
    pub fn pair(&self, name: &str) -> Result<Pair, SourceError> {
        let state = self.state();
        let upgrade = state.upgrade(name)?.clone();
        Ok(Pair {
            source: state.source(name)?.clone(),
            replica: state.follower(&upgrade.replica)?.clone(),
            upgrade,
        })
    }

    /// Returns the progress that this node has made on a switchover.
    #[must_use]
    pub fn progress(&self, name: &str, switchover: &Switchover) -> Progress {
        let journal = self.journal(name, switchover);
        journal.map(|it| it.progress()).unwrap_or_default()
    }

    fn journal(&self, name: &str, switchover: &Switchover) -> Option<Arc<Journal>> {
        let newest = self.journals().get(name).cloned();
        newest.filter(|journal| journal.began_at == switchover.began_at)
    }

    /// Ignores lock poisoning: a panic leaves the map unchanged.
    fn journals(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Journal>>> {
        self.journals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    async fn commit(&self, name: &str, command: UpgradeCommand) -> Result<(), SourceError> {
        let name = name.to_owned();
        let command = Command::Upgrade { name, command };
        Ok(self.consensus.propose(command).await.map(drop)?)
    }

    async fn advance(
        &self,
        name: &str,
        switchover: &Switchover,
        step: SwitchoverStep,
    ) -> Result<(), SourceError> {
        let began_at = switchover.began_at;
        self.commit(name, UpgradeCommand::Advance { began_at, step })
            .await
    }

    /// Returns the connection settings of the source and the replica, including their passwords.
    fn configs(&self, pair: &Pair) -> Result<(postgres::Config, postgres::Config), SourceError> {
        Ok((
            self.sources.connection_of(&pair.source)?,
            self.followers.connection_of(&pair.replica)?,
        ))
    }

    async fn console(&self, name: &str, pooler: &Pooler) -> Result<PgBouncer, SourceError> {
        let password = pooler.password.as_ref();
        let config = self.secrets.connection(name, &pooler.url, password)?;
        Ok(PgBouncer::connect(&config).await?)
    }
}

/// A running switchover, on the node that owns its source.
struct Run {
    upgrades: Arc<Upgrades>,
    /// Name of the source.
    name: String,
    /// The switchover as of the time this node started running it.
    switchover: Switchover,
    journal: Arc<Journal>,
}

/// The database sessions of a switchover.
struct Sides {
    pair: Pair,
    /// Session on the source.
    from: Database,
    /// Session on the replica.
    to: Database,
    /// The fingerprints of both catalogs when their schemas were last compared.
    compared: Option<(String, String)>,
    /// The differences that were last found while the source's catalog was changing.
    differed: Vec<Difference>,
    /// The source's materialized views before the replica's were refreshed.
    views: ViewFiles,
}

impl Run {
    async fn advance(&self, step: SwitchoverStep) -> Result<(), SourceError> {
        let advanced = self.upgrades.advance(&self.name, &self.switchover, step);
        advanced.await
    }
}

fn failure(error_code: &'static ErrorCode, text: impl Into<String>) -> SourceError {
    let text = text.into();
    SourceError::Postgres { error_code, text }
}

fn wrong_state(text: impl Into<String>, next: impl Into<String>) -> SourceError {
    SourceError::Checks {
        error_code: &WRONG_STATE,
        text: text.into(),
        next: next.into(),
    }
}

/// Converts an error to the reason for aborting a switchover. Replaces the advice for a failed connection, which
/// assumes an agent that reconnects automatically.
fn abort_reason(error: &SourceError) -> OperatorMessage {
    let mut reason = remark(error);
    if [UNREACHABLE.code, CONNECTION_LOST.code].contains(&reason.code.as_str()) {
        "check that the source's node can reach both databases, then run the command again"
            .clone_into(&mut reason.next);
    }
    reason
}

fn remark(error: &SourceError) -> OperatorMessage {
    OperatorMessage {
        next: error.next().to_owned(),
        ..OperatorMessage::new(error.error_code(), &error.to_string())
    }
}
