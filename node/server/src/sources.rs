//! Source management: the databases that this node captures, and all operations on them.
//!
//! The cluster state lists the sources and their owners. `hosted` runs their agents as
//! jobs. `adding`, `changing`, `moving`, `operations` and `removal` implement
//! operator commands. `configured` applies the configuration file. `status` and `reach` report
//! status and reachability.

mod adding;
mod admission;
mod allowlist;
mod capture;
mod change;
mod changing;
mod configured;
mod credentials;
mod ddl;
mod definition;
mod error;
mod existing;
mod host;
mod hosted;
mod idle_wal;
mod inspect;
mod login;
mod logs;
mod moving;
mod objects;
mod operations;
mod options;
mod reach;
mod reader;
mod recheck;
mod removal;
mod running;
mod same_server;
mod secrets;
mod server_end;
mod setup;
mod setup_lock;
mod slot_waits;
mod spares;
mod status;
mod topic_capture;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use pgcapture_actors::{
    agent::{AgentLimits, Diagnostic},
    consensus::Consensus,
    postgres,
};
use pgcapture_cluster::{
    logs::Logs, low_watermarks::ConsumerProgress, peer_log::readers::RemoteReaders, routes::Routes,
};
use pgcapture_config::config::Config;
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{
        Command, Source, SourceRecord, SpecChange, State, UnfenceAttempts, liveness::NodeReport,
        protocol_for_log,
    },
    codes,
    log::backend::LogBackend,
    slot::{fence::ClusterId, history::History, mark::SlotMark, wal_guard::WalGuard},
};
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

use self::{
    allowlist::SecretAllowlist, host::Shared, idle_wal::IdleWal, running::Running,
    slot_waits::SlotWaits,
};
pub use self::{
    change::Change,
    changing::Changed,
    definition::{DdlMode, Definition},
    error::SourceError,
    setup::SourcePlan,
    topic_capture::{PLUGIN, TopicCapture},
};
pub(crate) use self::{
    error::{diagnostic, parse_optional},
    login::{connection, is_same_address, split_password},
    operations::FIRST_STATUS_TIMEOUT,
    secrets::Secrets,
    status::{lag, lag_bytes},
};
use crate::jobs::{JobTable, NamedLocks};
pub use pgcapture_cluster::low_watermarks::LowWatermarks;

/// Time to wait for a protocol version. A single node, or a cluster whose nodes all run one
/// version, commits it within a second or two.
const PROTOCOL_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Manages the sources on this node.
#[derive(Debug)]
pub struct Sources {
    consensus: Arc<dyn Consensus>,
    low_watermarks: Arc<dyn LowWatermarks>,
    readers: RemoteReaders,
    logs: Arc<Logs>,
    /// Routes for reading complete change logs, wherever their parts are stored.
    routes: OnceLock<Routes>,
    /// Per-source lock, held while the change log is being moved.
    moves: NamedLocks,
    /// Per-source lock, held while a new source is planned, set up or cleaned up.
    setups: NamedLocks,
    cluster: ClusterId,
    secrets: Secrets,
    /// The secrets and files that commands may reference.
    allowlist: SecretAllowlist,
    /// Where the last applied configuration of the sources is stored.
    configured: PathBuf,
    /// The sources in this node's configuration file.
    pub(crate) configured_names: Vec<String>,
    /// The transactions that block slot creation for sources being added.
    slot_waits: SlotWaits,
    /// Shared by the agents.
    shared: Shared,
    node: String,
    limits: AgentLimits,
    /// The retained WAL limit for sources that do not set their own.
    guard: WalGuard,
    running: JobTable<Running>,
    idle_wal: IdleWal,
    unfence_attempts: Mutex<UnfenceAttempts>,
    /// The error codes that have a warning gauge.
    warning_codes: Mutex<BTreeSet<&'static str>>,
    diagnostics: Mutex<BTreeMap<String, Diagnostic>>,
    /// Epochs that an agent has already used, including before this node restarted.
    used_epochs: Mutex<BTreeMap<String, Epoch>>,
    report: watch::Sender<NodeReport>,
    /// Cancelled to abandon the setups in progress.
    cancel_setups: CancellationToken,
}

impl Sources {
    /// No source runs until the node starts its jobs.
    #[must_use]
    pub fn new(
        config: &Config,
        consensus: Arc<dyn Consensus>,
        low_watermarks: Arc<dyn LowWatermarks>,
        cluster: ClusterId,
        logs: Arc<Logs>,
    ) -> Self {
        let agent = &config.agent;
        let used = consensus.state().borrow().epochs.clone();
        let (readers, memory) = (RemoteReaders::default(), logs.memory().clone());
        logs.follow_protocol(consensus.state());
        logs.set_consumers(Arc::new(ConsumerProgress {
            consensus: Arc::clone(&consensus),
            low_watermarks: Arc::clone(&low_watermarks),
            readers: readers.clone(),
        }));
        Self {
            consensus,
            low_watermarks,
            readers,
            cluster,
            logs,
            routes: OnceLock::new(),
            moves: NamedLocks::default(),
            setups: NamedLocks::default(),
            secrets: Secrets::of_sources(config),
            configured_names: config.source.keys().cloned().collect(),
            allowlist: SecretAllowlist::new(config),
            configured: config.node.data_dir.join("configured"),
            slot_waits: SlotWaits::default(),
            shared: Shared::new(Secrets::of_replicas(config)),
            node: config.node.name.clone(),
            limits: AgentLimits {
                row_bytes_max: config.limits.max_row.as_len(),
                memory,
                catch_up_above: agent.catch_up_above.0,
                follow_below: agent.follow_below.0,
                catch_up_chunk: agent.catch_up_chunk.0,
                reader: agent.reader,
                read_log_above: agent.read_log_above.0,
                reads_log_from_standby: agent.read_log_from_standby,
                spill_directory: Some(config.node.data_dir.clone()),
                verify_reader: agent.verify_reader.map(|every| every.0),
                probe_interval: agent.probe_interval.0,
                ..AgentLimits::default()
            },
            guard: agent.wal_guard.with_defaults(),
            running: JobTable::default(),
            idle_wal: IdleWal::new(),
            unfence_attempts: Mutex::default(),
            warning_codes: Mutex::default(),
            diagnostics: Mutex::default(),
            used_epochs: Mutex::new(used),
            report: watch::Sender::default(),
            cancel_setups: CancellationToken::new(),
        }
    }

    /// Returns the registry of remote readers of this node's change logs. The service that serves a
    /// reader registers it there.
    #[must_use]
    pub fn readers(&self) -> RemoteReaders {
        self.readers.clone()
    }

    /// The source passwords stored on this node.
    pub(crate) const fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Looks up a source in the cluster state.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::UnknownSource`](pgcapture_engine::cluster::Rejection::UnknownSource), which
    /// lists the existing sources.
    pub fn get(&self, name: &str) -> Result<Source, SourceError> {
        let state = Arc::clone(&self.consensus.state().borrow());
        Ok(state.source(name)?.clone())
    }

    /// Like [`Self::get`], with the source's incarnation in the same cluster state.
    pub(crate) fn with_incarnation(&self, name: &str) -> Result<(Source, u16), SourceError> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let incarnation = state.history(name).map_or(0, History::incarnation);
        Ok((state.source(name)?.clone(), incarnation))
    }

    /// Returns all sources with their settings.
    #[must_use]
    pub fn records(&self) -> Vec<SourceRecord> {
        self.consensus.state().borrow().records().collect()
    }

    /// Returns the connection settings of a source, including its password. They target the
    /// primary, which has the slot.
    pub(crate) fn connection_of(&self, source: &Source) -> Result<postgres::Config, SourceError> {
        if !source.has_database() {
            return Err(SourceError::Checks {
                error_code: &codes::node::CONFLICT,
                text: format!(
                    "source \"{}\" has no database in this cluster: another program writes its change log",
                    source.name
                ),
                next: "run the command on the installation that captures the source".to_owned(),
            });
        }
        let password = source.password.as_ref();
        let config = self
            .secrets
            .connection(&source.name, &source.url, password)?;
        Ok(config.on_primary())
    }

    /// Returns the effective retained WAL limit: the source's own settings, with the node's as
    /// defaults. `None` means no limit.
    #[must_use]
    pub fn guard_of(&self, state: &State, name: &str) -> Option<WalGuard> {
        let spec = state.sources.get(name).map(|it| it.wal_guard);
        spec.unwrap_or_default().or(self.guard)
    }

    /// Returns the mark that records that this installation owns, or has released, a slot.
    fn slot_mark(&self, slot: &str, is_released: bool) -> SlotMark {
        SlotMark {
            installation: self.cluster,
            slot: slot.to_owned(),
            is_released,
        }
    }

    fn owns(&self, state: &State, source: &Source) -> bool {
        state.owner(&source.name) == Some(self.node.as_str())
    }

    fn set_diagnostic(&self, name: &str, diagnostic: Diagnostic) {
        let before = self
            .diagnostics()
            .insert(name.to_owned(), diagnostic.clone());
        if before.as_ref() != Some(&diagnostic) {
            tracing::error!(
                source = name,
                code = diagnostic.code,
                next = diagnostic.next,
                "cannot capture: {}",
                diagnostic.text
            );
        }
    }

    fn prune_diagnostics(&self, state: &State) {
        self.diagnostics()
            .retain(|name, _| state.sources.contains_key(name));
    }

    /// Ignores lock poisoning: a panic leaves the map unchanged.
    fn diagnostics(&self) -> MutexGuard<'_, BTreeMap<String, Diagnostic>> {
        self.diagnostics
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the cluster's protocol version supports this change log backend.
    async fn wait_for_log(&self, log: &LogBackend) {
        if *log != LogBackend::Embedded {
            self.wait_for_protocol(protocol_for_log(log)).await;
        }
    }

    /// Waits briefly for the cluster to reach a protocol version.
    ///
    /// New or just-upgraded nodes commit their version shortly after they start. If older nodes
    /// remain, the caller's change is then rejected with an error.
    pub(crate) async fn wait_for_protocol(&self, version: u32) {
        let mut state = self.consensus.state();
        let activated = state.wait_for(|state| state.protocol() >= version);
        if timeout(PROTOCOL_WAIT_TIMEOUT, activated).await.is_err() {
            tracing::debug!("the cluster has not committed the newest protocol version yet");
        }
    }

    /// Commits `change`, if there is one.
    pub(crate) async fn change_spec(&self, change: Option<SpecChange>) -> Result<(), SourceError> {
        if let Some(change) = change {
            self.consensus.propose(Command::ChangeSpec(change)).await?;
        }
        Ok(())
    }

    fn unfence_attempts(&self) -> MutexGuard<'_, UnfenceAttempts> {
        self.unfence_attempts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
