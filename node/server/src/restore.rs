//! `cluster restore`: builds the data directory of a new cluster's first node from a backup.
//!
//! No node runs meanwhile. `inspect` reads the databases that the backup names, the engine decides
//! how each source continues ([`pgcapture_engine::cluster::restore`]), and `report` describes the
//! decisions. Planning changes nothing, neither on disk nor in a database.

mod inspect;
mod passwords;
mod report;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use pgcapture_actors::{
    clock,
    postgres::{
        apply::position::{self, Position},
        upgrade::Database,
    },
};
use pgcapture_cluster::{
    raft::{Backup, BackupHeader, RaftError},
    store::existing_files,
};
use pgcapture_config::config::Config;
use pgcapture_engine::{
    cluster::{
        Follower, State,
        restore::{ReplicaOutcome, RestoreOptions, SourcePlan, UpgradeOutcome},
    },
    codes::{self, ErrorCode},
    lsn::Lsn,
};
use tokio::time::timeout;

pub(crate) use self::passwords::stored_passwords;
use self::{
    inspect::{DATABASE_TIMEOUT, Inspection, Inspector, SLOT_SUFFIX},
    passwords::Passwords,
};
use crate::{sinks, sources::SourceError};

/// The operator's choices.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Use the change logs that are in the data directory.
    pub keeps_logs: bool,
    /// Pause every source, logical replica and sink.
    pub pauses: bool,
    /// Declare a gap in every stream.
    pub declares_gap: bool,
}

/// A planned restore.
#[derive(Debug)]
pub struct Restore {
    /// The backup, whose state is already prepared for the new cluster.
    backup: Backup,
    sources: Vec<SourcePlan>,
    passwords: Passwords,
    data_dir: PathBuf,
    node: String,
    address: String,
    /// The name and address of each node of the old cluster.
    pub old_nodes: Vec<(String, String)>,
    /// The sessions of the old cluster that are reading a slot.
    pub old_sessions: Vec<String>,
    /// The databases that could not be inspected, each with the reason.
    pub unchecked: Vec<String>,
    /// The effects of the restore, one per line.
    pub actions: Vec<String>,
}

impl Restore {
    /// Reads a backup, inspects its databases and decides how to restore it.
    ///
    /// # Errors
    ///
    /// Fails if the file is unusable or the data directory is not empty.
    pub async fn plan(config: &Config, file: &Path, options: Options) -> Result<Self, SourceError> {
        let data_dir = config.node.data_dir.clone();
        let mut backup = Backup::read(file).map_err(|error| raft_failure(&error))?;
        let logs = check_empty(&data_dir, options.keeps_logs)?;
        let passwords = Passwords::new(&data_dir);
        let state = Arc::make_mut(&mut backup.replicated.state);
        let missing_passwords = passwords.relocate(state, &backup.header.stored_passwords);
        let nodes = state.nodes.values();
        let old_nodes = nodes.map(|it| (it.name.clone(), it.address.clone()));
        let old_nodes = old_nodes.collect();
        let installation = backup.header.cluster.short();
        let inspector = Inspector {
            state,
            passwords: &passwords,
            installation,
            logs: &logs,
        };
        let Inspection {
            findings,
            old_sessions,
            unreachable,
            unknown_slots,
        } = inspector.run().await;
        let decided = RestoreOptions {
            now: clock::now(),
            installation,
            pauses: options.pauses,
            declares_gap: options.declares_gap,
        };
        let sources = backup.replicated.restore(&findings, decided)?;
        if options.pauses {
            sinks::pause_all(Arc::make_mut(&mut backup.replicated.state));
        }
        let node = config.node.name.clone();
        let mut actions = report::actions(&backup, &node, &sources, &findings, &missing_passwords);
        actions.extend(unknown_slots.iter().map(report::unknown_slot));
        let state = Arc::make_mut(&mut backup.replicated.state);
        let unknown_logs = logs.iter().filter(|it| !state.sources.contains_key(*it));
        actions.extend(unknown_logs.map(|name| report::unknown_log(name)));
        let added = unknown_slots.iter();
        let added = added.filter_map(|(slot, _)| slot.strip_suffix(SLOT_SUFFIX));
        raise_unused_epochs(state, added, &logs);
        let unchecked = missing_passwords.iter().map(report::missing_password);
        let listen = || config.node.listen.to_string();
        Ok(Self {
            backup,
            sources,
            passwords,
            data_dir,
            node,
            address: config.node.advertise.clone().unwrap_or_else(listen),
            old_nodes,
            old_sessions,
            unchecked: unchecked.chain(unreachable).collect(),
            actions,
        })
    }

    #[must_use]
    pub const fn header(&self) -> &BackupHeader {
        &self.backup.header
    }

    /// Carries out the plan. The store is written last, so a failed restore can be repeated.
    ///
    /// # Errors
    ///
    /// Fails if a logical replica or the data directory cannot be written.
    pub async fn run(mut self) -> Result<(), SourceError> {
        let state = Arc::make_mut(&mut self.backup.replicated.state);
        for source in &self.sources {
            advance_replicas(state, source, &self.passwords).await?;
            if let Some(UpgradeOutcome::Switched { replica, .. }) = &source.upgrade {
                self.passwords.hand_over(state, &source.name, replica)?;
            }
        }
        let installed = self
            .backup
            .install(&self.data_dir, &self.node, &self.address);
        installed.map_err(|error| raft_failure(&error))
    }
}

/// Raises the epoch of unused source names to the highest restored epoch. These are the names of removed sources, and
/// of sources that were `added` after the backup.
///
/// Otherwise, a source that is added again under one of these names would be fenced by the higher epoch in its old
/// topic. Names in `logs` are skipped, because a node deletes a change log that is older than its name's epoch.
fn raise_unused_epochs<'a>(
    state: &mut State,
    added: impl Iterator<Item = &'a str>,
    logs: &BTreeSet<String>,
) {
    let restored = state.epochs.values().max().copied().unwrap_or_default();
    let known = state.epochs.keys().cloned();
    let names: Vec<String> = known.chain(added.map(str::to_owned)).collect();
    for name in names {
        if !state.sources.contains_key(&name) && !logs.contains(&name) {
            state.epochs.insert(name, restored);
        }
    }
}

/// Advances the logical replicas that have missed no commit to the slot's position, so that they do not halt at the
/// restore's gap.
async fn advance_replicas(
    state: &State,
    source: &SourcePlan,
    passwords: &Passwords,
) -> Result<(), SourceError> {
    for (name, outcome) in &source.replicas {
        if let ReplicaOutcome::Advances(slot) = outcome {
            let advanced = advance(state.follower(name)?, *slot, passwords);
            let late = || {
                failure(
                    &codes::source::UNREACHABLE,
                    format!("replica {name} timed out"),
                )
            };
            let advanced = timeout(DATABASE_TIMEOUT, Box::pin(advanced)).await;
            advanced.map_err(|_| late())??;
        }
    }
    Ok(())
}

async fn advance(replica: &Follower, slot: Lsn, passwords: &Passwords) -> Result<(), SourceError> {
    let mut database = Database::connect(&passwords.of_replica(replica)?).await?;
    let locked = position::lock(database.connection()).await;
    locked.map_err(|error| failure(error.error_code(), error.to_string()))?;
    let (id, before_slot) = (replica.log_id(), Position::before(slot));
    Ok(database.follow_from(&id, &before_slot).await?)
}

/// Fails if the directory has a store, or change logs that the operator did not ask to keep.
/// Returns the names of the sources that have a change log there.
fn check_empty(data_dir: &Path, keeps_logs: bool) -> Result<BTreeSet<String>, SourceError> {
    let mut logs = BTreeSet::new();
    let directory = data_dir.join("logs");
    if directory.exists() {
        let unreadable = |error| {
            let text = format!("cannot read {}: {error}", directory.display());
            failure(&codes::node::DATA_DIR_UNWRITABLE, text)
        };
        for entry in fs::read_dir(&directory).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            logs.insert(entry.file_name().to_string_lossy().into_owned());
        }
    }
    let mut existing = existing_files(data_dir);
    if !keeps_logs && !logs.is_empty() {
        existing.push(directory);
    }
    if existing.is_empty() {
        return Ok(logs);
    }
    let existing = existing.iter().map(|path| path.display().to_string());
    let existing = existing.collect::<Vec<_>>().join(", ");
    let text = format!("the data directory is not empty: it has {existing}");
    Err(failure(&codes::cluster::NOT_EMPTY, text))
}

fn raft_failure(error: &RaftError) -> SourceError {
    let cause = std::error::Error::source(error).map(|cause| format!(": {cause}"));
    failure(
        error.error_code(),
        error.text() + &cause.unwrap_or_default(),
    )
}

fn failure(error_code: &'static ErrorCode, text: String) -> SourceError {
    let next = error_code.next.to_owned();
    SourceError::Checks {
        error_code,
        text,
        next,
    }
}
