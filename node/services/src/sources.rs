//! The sources of this node: what it captures, and everything that can be done with it.
//!
//! The state that the nodes agree on says which sources there are and which node has each. `reconciler` and
//! `hosted` start and stop agents as that state wants; `adding`, `changing`, `moving`, `operations` and `removal` are
//! what an operator asks for, `configured` what the node's own file does; `status` and `reach` tell how it goes.

mod adding;
mod again;
mod capture;
mod change;
mod changing;
mod configured;
mod credentials;
mod ddl;
mod definition;
mod error;
mod host;
mod hosted;
mod login;
mod logs;
mod moving;
mod named;
mod of_topic;
mod operations;
mod reach;
mod reader;
mod reconciler;
mod removal;
mod running;
mod same_server;
mod secrets;
mod setup;
mod slot_waits;
mod status;
mod turns;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use pgcapture_actors::{
    agent::{AgentLimits, Trouble},
    consensus::Consensus,
    postgres,
};
use pgcapture_agreed::{
    floors::Done, logs::Logs, peer_log::readers::RemoteReaders, routes::Routes,
};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Source, SourceRecord, State, liveness::NodeReport, protocol_for_log},
    codes,
    fence::ClusterId,
    log_place::LogPlace,
    slot_mark::SlotMark,
    wal_guard::WalGuard,
};
use pgcapture_settings::config::Config;
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

pub use self::{
    change::Change,
    changing::Changed,
    definition::{DdlWish, Definition},
    error::SourceError,
    of_topic::{PLUGIN, TopicCapture},
    setup::SourcePlan,
};
pub(crate) use self::{
    error::{trouble, word},
    login::{connection, is_same_address, split_password},
    operations::FIRST_STATUS_MAX,
    secrets::Secrets,
    status::{lag, lag_bytes},
};
use self::{host::Shared, named::Named, running::Running, slot_waits::SlotWaits, turns::Turns};
pub use pgcapture_agreed::floors::Floors;

/// Nodes that are alone, or all of one version, agree on it within a second or two.
const AGREED_MAX: Duration = Duration::from_secs(10);

/// The sources of this node.
#[derive(Debug)]
pub struct Sources {
    consensus: Arc<dyn Consensus>,
    floors: Arc<dyn Floors>,
    readers: RemoteReaders,
    logs: Arc<Logs>,
    /// The ways to whole logs.
    routes: OnceLock<Routes>,
    /// Held while the log of a source is moved.
    moves: Turns,
    /// Held while its agent is started, or must not be.
    starts: Turns,
    cluster: ClusterId,
    secrets: Secrets,
    /// What commands may name.
    named: Named,
    /// Where it is kept what the configuration said last.
    configured: PathBuf,
    /// What PostgreSQL waits for while sources are added.
    slot_waits: SlotWaits,
    /// Shared by the agents.
    shared: Shared,
    node: String,
    limits: AgentLimits,
    /// How much WAL a source may keep that does not say otherwise.
    guard: WalGuard,
    running: watch::Sender<BTreeMap<String, Running>>,
    troubles: Mutex<BTreeMap<String, Trouble>>,
    /// Epochs that an agent has had, here or in an earlier life of this node.
    used: Mutex<BTreeMap<String, Epoch>>,
    report: watch::Sender<NodeReport>,
    /// Cancelled when what is being set up is given up.
    leaving: CancellationToken,
}

impl Sources {
    /// Makes the sources of a node; nothing runs before [`Self::start`].
    #[must_use]
    pub fn new(
        config: &Config,
        consensus: Arc<dyn Consensus>,
        floors: Arc<dyn Floors>,
        cluster: ClusterId,
        logs: Arc<Logs>,
    ) -> Self {
        let agent = &config.agent;
        let used = consensus.state().borrow().epochs.clone();
        let readers = RemoteReaders::default();
        logs.follow_protocol(consensus.state());
        logs.ask_of_consumers(Arc::new(Done {
            consensus: Arc::clone(&consensus),
            floors: Arc::clone(&floors),
            readers: readers.clone(),
        }));
        Self {
            consensus,
            floors,
            readers,
            cluster,
            logs,
            routes: OnceLock::new(),
            moves: Turns::default(),
            starts: Turns::default(),
            secrets: Secrets::new(config.node.data_dir.join("secrets")),
            named: Named::new(config),
            configured: config.node.data_dir.join("configured"),
            slot_waits: SlotWaits::default(),
            shared: Shared::new(Secrets::of_replicas(config)),
            node: config.node.name.clone(),
            limits: AgentLimits {
                row_bytes_max: config.limits.max_row.as_len(),
                catch_up_above: agent.catch_up_above.0,
                follow_below: agent.follow_below.0,
                catch_up_chunk: agent.catch_up_chunk.0,
                reader: agent.reader,
                read_log_above: agent.read_log_above.0,
                reads_log_from_standby: agent.read_log_from_standby,
                verify_reader: agent.verify_reader.map(|every| every.0),
                ..AgentLimits::default()
            },
            guard: agent.wal_guard.of_node(),
            running: watch::Sender::default(),
            troubles: Mutex::default(),
            used: Mutex::new(used),
            report: watch::Sender::default(),
            leaving: CancellationToken::new(),
        }
    }

    /// Who reads the logs of this node elsewhere: they are entered here by whoever serves them.
    #[must_use]
    pub fn readers(&self) -> RemoteReaders {
        self.readers.clone()
    }

    /// The passwords that this node keeps for them.
    pub(crate) const fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Returns a source of the agreed state.
    ///
    /// # Errors
    ///
    /// [`Refusal::UnknownSource`](pgcapture_engine::cluster::Refusal::UnknownSource), which names those that exist.
    pub fn get(&self, name: &str) -> Result<Source, SourceError> {
        let state = Arc::clone(&self.consensus.state().borrow());
        Ok(state.source(name)?.clone())
    }

    /// Returns all sources with what was said of each.
    #[must_use]
    pub fn records(&self) -> Vec<SourceRecord> {
        self.consensus.state().borrow().records().collect()
    }

    /// Returns where a source connects to, with its password: to the server that has its slot.
    pub(crate) fn connection_of(&self, source: &Source) -> Result<postgres::Config, SourceError> {
        if !source.has_database() {
            return Err(SourceError::Checks {
                explanation: &codes::node::CONFLICT,
                text: format!(
                    "source \"{}\" has no database here: somebody else writes its log",
                    source.name
                ),
                next: "ask where it is captured".to_owned(),
            });
        }
        let password = source.password.as_ref();
        let config = self
            .secrets
            .connection(&source.name, &source.url, password)?;
        Ok(config.on_primary())
    }

    /// How much WAL a source may keep, of what was said about it and of what the node says; `None`: no
    /// limit.
    #[must_use]
    pub fn guard_of(&self, state: &State, name: &str) -> Option<WalGuard> {
        let wish = state.wal_wishes.get(name).copied();
        wish.unwrap_or_default().or(self.guard)
    }

    /// Returns the mark with which this installation has a slot, or leaves it.
    fn slot_mark(&self, slot: &str, is_left: bool) -> SlotMark {
        SlotMark {
            installation: self.cluster,
            slot: slot.to_owned(),
            is_left,
        }
    }

    fn owns(&self, state: &State, source: &Source) -> bool {
        state.owner(&source.name) == Some(self.node.as_str())
    }

    fn set_trouble(&self, name: &str, trouble: Trouble) {
        let before = self.troubles().insert(name.to_owned(), trouble.clone());
        if before.as_ref() != Some(&trouble) {
            tracing::error!(
                source = name,
                code = trouble.code,
                next = trouble.next,
                "cannot capture: {}",
                trouble.text
            );
        }
    }

    fn keep_troubles_of(&self, state: &State) {
        self.troubles()
            .retain(|name, _| state.sources.contains_key(name));
    }

    /// A panic under the lock leaves the map as it was: go on.
    fn troubles(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Trouble>> {
        self.troubles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the nodes can agree on where a log is.
    async fn wait_for_log(&self, log: &LogPlace) {
        if *log != LogPlace::Embedded {
            self.wait_for_protocol(protocol_for_log(log)).await;
        }
    }

    /// Waits until the nodes can agree on what a file says: nodes that have just begun, or were
    /// upgraded, agree on their version a moment later. With older nodes beside them the change is refused,
    /// and said.
    pub(crate) async fn wait_for_protocol(&self, version: u32) {
        let mut state = self.consensus.state();
        let agreed = state.wait_for(|state| state.protocol() >= version);
        if timeout(AGREED_MAX, agreed).await.is_err() {
            tracing::debug!("the nodes have not agreed on the newest version yet");
        }
    }
}

#[cfg(test)]
mod tests;
