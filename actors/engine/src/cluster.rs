//! The cluster state machine: sources, their epochs, declared gaps, replicas and dumps.
//!
//! [`State::apply`] is the only way to change the state, and it is deterministic. The same commands
//! in the same order produce the same state on every node, and Raft provides that order. Timestamps
//! and names are part of the command. The state machine never accesses PostgreSQL, a file or a
//! clock.
//!
//! # Invariants
//!
//! - The epoch of a source name never decreases, even if the source is removed and added again.
//! - No two sources share a stream, a topic, or a slot on the same server.

pub mod membership;
mod source;

mod record;

mod replica;

mod follower;

mod check_setting;
mod origin_database;
mod publication_baseline;
mod readers;
mod replica_options;
mod required_ddl;
mod row_check;
mod schema_check;
mod switch_report;
mod unfencing;
mod unverified;
mod upgrade;

mod dump;

mod cursor;

mod protocol;

mod rejection;

mod source_state;

mod state;

mod capture;

mod spec;

mod missing_range;

mod node;

mod ownership;

mod route;

mod response_cache;

mod replicated;

pub mod liveness;

pub mod placement;

pub mod jobs;

pub mod restore;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use self::{
    capture::{GAPS_MAX, GAPS_TOTAL_MAX, NewPublication, SourceChange},
    check_setting::CheckSetting,
    cursor::{ACKED_RUNS_MAX, Cursor, CursorCommand, CursorTable, SubscriptionId},
    dump::{
        COOL_DOWN_MAX, COOL_DOWNS_MAX, DUMP_RANGES_MAX, DUMP_TABLES_MAX, DUMPS_OPEN_MAX,
        DUMPS_RETAINED_MAX, Dump, DumpAction, DumpCommand, DumpOptions, DumpRejection, DumpRule,
        DumpState, DumpTable, FinishedRange, NewDump, NewLayout, PageSelection, Pin, PlannedTable,
        REPLANS_MAX, TableFailure, TableLayout,
    },
    follower::{ConflictRule, FOLLOWERS_MAX, Follower, FollowerAction, UnknownConflictRule},
    missing_range::MISSING_RANGES_MAX,
    node::RECOVERY_EPOCHS,
    origin_database::OriginDatabase,
    ownership::{OwnershipClaim, OwnershipCommand, SubscriptionOwner},
    protocol::{
        PROTOCOL_BASE, PROTOCOL_COMPRESSED_LOG, PROTOCOL_CONFLICT_RULE, PROTOCOL_JOB_SPECS,
        PROTOCOL_LOGICAL_REPLICAS, PROTOCOL_MISSING_RANGES, PROTOCOL_PUBLICATION_OID,
        PROTOCOL_PULSAR_LOG, PROTOCOL_READER_MODE, PROTOCOL_SERVER_HISTORY,
        PROTOCOL_SPARE_PUBLICATIONS, PROTOCOL_STATE_TOPIC, VersionRange, next_protocol,
    },
    readers::Reading,
    record::{SourceRecord, protocol_for_log},
    rejection::{NODES_MAX, Rejection, SOURCES_MAX},
    replica::{
        DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, RANGES_MAX_LIMIT, REPLICAS_MAX, Replica, ReplicaKind,
        ReplicaRejection,
    },
    replicated::{Outcome, ReplicatedState, Request, StateDelta},
    response_cache::{
        CACHED_RESPONSES_MAX, PROPOSAL_TIMEOUT, PROPOSAL_TIMEOUT_MAX, RequestId, ResponseCache,
    },
    route::Route,
    source::{
        InvalidName, InvalidSecretRef, OnGap, Origin, SecretRef, Source, UnknownOnGap, check_name,
    },
    source_state::{ForcedAdvance, Gap, MissingRange, SourceState},
    spec::{
        OPTION_VALUE_BYTES_MAX, OptionChanges, Options, READER_OPTION, SOURCE_KIND, Spec,
        SpecChange, SpecId,
    },
    state::{CommandResponse, Node, State, SubscriptionOwners},
    switch_report::SwitchReport,
    unfencing::UnfenceAttempts,
    upgrade::{
        CutoverPoint, OperatorMessage, Phase, Pooler, RoleSwap, Switchover, SwitchoverKind,
        SwitchoverStep, Upgrade, UpgradeCommand, UpgradeRejection,
    },
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    log::backend::LogBackend,
    slot::{confirm, history::History, reader_choice::ReaderMode, wal_guard::WalGuardOptions},
};

/// A change to the cluster state. It is either applied atomically or rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Adds a source. Adding an identical source again is a no-op.
    AddSource(Box<Source>),
    /// Removes a source with its gaps, replicas, dumps and subscriptions. Its epoch is retained.
    RemoveSource {
        name: String,
    },
    /// Pauses or resumes a source. Idempotent.
    SetPaused {
        name: String,
        paused: bool,
    },
    /// Starts a new epoch in which `node` runs the source's agent. This is a compare-and-swap on
    /// the epoch, so only one of two proposals based on the same state succeeds.
    Assign {
        name: String,
        node: String,
        /// The current epoch, as the proposer last saw it.
        after: Epoch,
    },
    /// Replaces a source's connection settings, for example after the server moved or its password
    /// changed.
    SetConnection {
        name: String,
        /// The new URL, without a password.
        url: String,
        password: Option<SecretRef>,
    },
    /// Declares a gap in a source. Idempotent.
    DeclareGap {
        name: String,
        gap: Gap,
    },
    /// Adds a dump source. Adding an identical one again is a no-op.
    AddReplica(Box<Replica>),
    /// Removes a dump source. Dumps stop reading ranges from it.
    RemoveReplica {
        name: String,
    },
    /// Records that all subscriptions of a source have consumed everything before `origin`.
    /// Rejected for a stale epoch, so that a replaced agent cannot attest a position.
    Attest {
        name: String,
        epoch: Epoch,
        origin: confirm::Origin,
    },
    Dump(DumpCommand),
    /// Adds a node or changes its address. Idempotent. A new node is rejected unless it has the
    /// next node ID in sequence.
    AddNode(Node),
    /// Removes a node. Idempotent.
    RemoveNode {
        name: String,
    },
    /// Claims or releases ownership of subscriptions.
    Ownership(OwnershipCommand),
    /// Adds a source together with its WAL retention settings. Idempotent.
    AddGuardedSource {
        source: Box<Source>,
        wal: WalGuardOptions,
    },
    /// Sets how much WAL may be retained for a source. Idempotent.
    SetWalGuard {
        name: String,
        /// Unset values fall back to the node's configuration.
        wal: WalGuardOptions,
    },
    /// Records a deliberate advance of a source's slot, even past changes that consumers have not
    /// received. The next owner declares a gap for the changes that it cannot deliver, and
    /// continues. Rejected for a stale epoch.
    ForceAdvance {
        name: String,
        epoch: Epoch,
        forced_advance: ForcedAdvance,
    },
    /// Raises the cluster protocol version by one. Rejected if the cluster has a node that is not
    /// in `nodes`. Idempotent.
    RaiseProtocol {
        to: u32,
        /// The IDs of all nodes. Each must support version `to`.
        nodes: BTreeSet<u64>,
    },
    /// Records the publication that a source is captured with. Rejected for a stale epoch, and
    /// before protocol version 2. Idempotent.
    KeepPublication {
        name: String,
        epoch: Epoch,
        /// The publication's OID, which changes if it is dropped and recreated.
        oid: u32,
    },
    /// Limits the combined read rate of all dumps from a dump source. Rejected for an unknown dump
    /// source, and before protocol version 2. Idempotent.
    SetReplicaRate {
        name: String,
        /// Maximum bytes of row data per second, shared by all dumps from this dump source. `None` removes the limit.
        rate: Option<u64>,
    },
    /// Records the server history that a source is read from. Rejected for a stale epoch, and
    /// before protocol version 3. Idempotent.
    KeepHistory {
        name: String,
        epoch: Epoch,
        /// The complete history, which replaces the stored one.
        history: Box<History>,
    },
    /// Changes a source's captured tables, publication or gap policy. Rejected before protocol
    /// version 3. Idempotent.
    ChangeSource {
        name: String,
        change: SourceChange,
    },
    /// Records that the change log of a source's owner lacks changes that other nodes may hold (see
    /// [`MissingRange`]). Rejected for a stale epoch, and before protocol version 4. Idempotent.
    RecordMissingRange {
        name: String,
        epoch: Epoch,
        /// Checkpoint of the gap entry that marks the missing range.
        until: Checkpoint,
        /// The reason code of that gap. `None` if only consumers that seek backwards can reach the
        /// range.
        reason: Option<String>,
    },
    /// Adds a source with all its settings, including its change log backend. Rejected before
    /// protocol version 5. Idempotent.
    AddRecord(Box<SourceRecord>),
    /// Adds a logical replica. Rejected before protocol version 6. Adding an identical definition
    /// again is a no-op.
    AddFollower(Box<Follower>),
    /// Removes a logical replica, and the subscription that retained the change log for it.
    RemoveFollower {
        name: String,
    },
    /// Applies an action to a logical replica.
    ActOnFollower {
        name: String,
        action: FollowerAction,
    },
    /// Switches a source's change log to another backend and starts a new epoch. The owner must
    /// have copied the change log there first. Rejected for a stale epoch, and before protocol
    /// version 6.
    MoveLog {
        name: String,
        /// The epoch in which the copy finished.
        epoch: Epoch,
        to: LogBackend,
        /// The end position of the copy.
        end: confirm::Origin,
    },
    /// Updates the upgrade of a source. Rejected before protocol version 6.
    Upgrade {
        name: String,
        command: UpgradeCommand,
    },
    /// Sets whether a source is decoded by its slot or by the WAL reader. Rejected before protocol
    /// version 7. Idempotent.
    SetReader {
        name: String,
        reader: ReaderMode,
    },
    /// Sets and unsets options of a job. Rejected before protocol version 8. Idempotent.
    ChangeSpec(SpecChange),
}

/// The payload of a Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proposal {
    /// Changes the cluster state.
    State(Command),
    /// Changes the committed positions of subscriptions.
    Cursors(CursorCommand),
}

impl Command {
    /// Returns the command that adds a source. Uses the oldest variant that can express the whole
    /// record, so that clusters with older nodes can commit it.
    #[must_use]
    pub fn add(record: SourceRecord) -> Self {
        match record.log {
            LogBackend::Embedded => Self::AddGuardedSource {
                source: Box::new(record.source),
                wal: record.wal,
            },
            LogBackend::Pulsar(_) | LogBackend::Followed(_) => Self::AddRecord(Box::new(record)),
        }
    }

    /// Returns the minimum cluster protocol version for proposing this command. Nodes of an older
    /// version cannot decode it.
    #[must_use]
    pub fn min_protocol(&self) -> u32 {
        match self {
            Self::RaiseProtocol { to, .. } => to.saturating_sub(1),
            Self::KeepPublication { .. } | Self::SetReplicaRate { .. } => PROTOCOL_PUBLICATION_OID,
            Self::KeepHistory { .. } | Self::ChangeSource { .. } => PROTOCOL_SERVER_HISTORY,
            Self::RecordMissingRange { .. } => PROTOCOL_MISSING_RANGES,
            Self::AddRecord(record) => PROTOCOL_PULSAR_LOG.max(protocol_for_log(&record.log)),
            Self::MoveLog { to, .. } => PROTOCOL_LOGICAL_REPLICAS.max(protocol_for_log(to)),
            Self::AddReplica(replica) if replica.is_logical() => PROTOCOL_LOGICAL_REPLICAS,
            Self::Dump(command) if command.uses_pins() => PROTOCOL_LOGICAL_REPLICAS,
            Self::ActOnFollower {
                action: FollowerAction::SetConflictRule(_),
                ..
            } => PROTOCOL_CONFLICT_RULE,
            Self::Upgrade { .. }
            | Self::AddFollower(_)
            | Self::RemoveFollower { .. }
            | Self::ActOnFollower { .. } => PROTOCOL_LOGICAL_REPLICAS,
            Self::SetReader { .. } => PROTOCOL_READER_MODE,
            Self::ChangeSpec(_) => PROTOCOL_JOB_SPECS,
            Self::AddSource(_)
            | Self::RemoveSource { .. }
            | Self::SetPaused { .. }
            | Self::Assign { .. }
            | Self::SetConnection { .. }
            | Self::DeclareGap { .. }
            | Self::AddReplica(_)
            | Self::RemoveReplica { .. }
            | Self::Attest { .. }
            | Self::Dump(_)
            | Self::AddNode(_)
            | Self::RemoveNode { .. }
            | Self::Ownership(_)
            | Self::AddGuardedSource { .. }
            | Self::SetWalGuard { .. }
            | Self::ForceAdvance { .. } => PROTOCOL_BASE,
        }
    }
}

impl State {
    /// Applies a command. On a [`Rejection`], the state is unchanged.
    pub fn apply(&mut self, command: Command) -> Result<CommandResponse, Rejection> {
        match command {
            Command::AddSource(source) => self.add_record(SourceRecord {
                source: *source,
                wal: WalGuardOptions::default(),
                log: LogBackend::Embedded,
            }),
            Command::AddGuardedSource { source, wal } => self.add_record(SourceRecord {
                source: *source,
                wal,
                log: LogBackend::Embedded,
            }),
            Command::AddRecord(record) => self.add_record(*record),
            Command::MoveLog {
                name,
                epoch,
                to,
                end,
            } => self.move_log(&name, epoch, to, end),
            Command::RemoveSource { name } => self.remove_source(&name),
            Command::SetPaused { name, paused } => self.set_paused(&name, paused),
            Command::Assign { name, node, after } => self.assign(&name, node, after),
            Command::SetConnection {
                name,
                url,
                password,
            } => self.set_connection(&name, url, password),
            Command::DeclareGap { name, gap } => self.declare_gap(&name, gap),
            Command::AddReplica(replica) => self.add_replica(*replica),
            Command::RemoveReplica { name } => self.remove_replica(&name),
            Command::Attest {
                name,
                epoch,
                origin,
            } => self.attest(&name, epoch, origin),
            Command::Dump(command) => self.apply_dump(command),
            Command::AddNode(node) => self.add_node(node),
            Command::RemoveNode { name } => Ok(self.remove_node(&name)),
            Command::Ownership(command) => Ok(self.apply_ownership(command)),
            Command::SetWalGuard { name, wal } => self.set_wal_guard(&name, wal),
            Command::ForceAdvance {
                name,
                epoch,
                forced_advance,
            } => self.record_forced_advance(&name, epoch, forced_advance),
            Command::RaiseProtocol { to, nodes } => self.raise_protocol(to, &nodes),
            Command::KeepPublication { name, epoch, oid } => {
                self.record_publication(&name, epoch, oid)
            }
            Command::SetReplicaRate { name, rate } => self.set_replica_rate(&name, rate),
            Command::KeepHistory {
                name,
                epoch,
                history,
            } => self.record_history(&name, epoch, *history),
            Command::ChangeSource { name, change } => self.change_source(&name, change),
            Command::RecordMissingRange {
                name,
                epoch,
                until,
                reason,
            } => self.record_missing_range(&name, epoch, until, reason),
            Command::Upgrade { name, command } => self.apply_upgrade(&name, command),
            Command::SetReader { name, reader } => self.set_reader(&name, reader),
            Command::ChangeSpec(change) => self.change_spec(change),
            Command::AddFollower(follower) => self.add_follower(*follower),
            Command::RemoveFollower { name } => self.remove_follower(&name),
            Command::ActOnFollower { name, action } => self.act_on_follower(&name, &action),
        }
    }

    /// Checks that every node can decode `proposal`.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::Protocol`] if the proposal needs a newer cluster protocol version.
    pub fn check_readable(&self, proposal: &Proposal) -> Result<(), Rejection> {
        self.require_protocol(match proposal {
            Proposal::State(command) => command.min_protocol(),
            Proposal::Cursors(_) => PROTOCOL_BASE,
        })
    }
}

#[cfg(test)]
pub(crate) mod fixtures;

#[cfg(test)]
mod tests;
