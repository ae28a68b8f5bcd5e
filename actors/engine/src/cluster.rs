//! What a cluster has agreed on: its sources, their epochs, the declared gaps, its replicas and dumps.
//!
//! [`State::apply`] is the only way to change it and is deterministic: the same commands in the
//! same order make the same state on every node, and Raft gives them that order.
//! Times and names come in with the command. It never reaches PostgreSQL, a file or a clock.
//!
//! # Invariants
//!
//! - The epoch of a source name only grows, even when the source is removed and added again.
//! - No two sources share a stream, a topic, nor a slot on the same server.

mod source;

mod record;

mod replica;

mod follower;

mod upgrade;

mod dump;

mod cursor;

mod protocol;

mod refusal;

mod state;

mod capture;

mod hole;

mod node;

mod home;

mod route;

mod answered;

mod agreed;

pub mod liveness;

pub mod placement;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use self::{
    agreed::{Agreed, Outcome, Request, Touched},
    answered::{ANSWERED_MAX, Answered, RequestId},
    capture::{GAPS_MAX, GAPS_TOTAL_MAX, NewPublication, SourceChange},
    cursor::{ACKED_RUNS_MAX, Cursor, CursorCommand, CursorTable, SubscriptionId},
    dump::{
        COOL_DOWN_MAX, COOL_DOWNS_MAX, DUMP_RANGES_MAX, DUMP_TABLES_MAX, DUMPS_KEPT_MAX,
        DUMPS_OPEN_MAX, Dump, DumpAction, DumpCommand, DumpOptions, DumpRefusal, DumpRule,
        DumpState, DumpTable, FinishedRange, NewDump, NewLayout, Pin, PlannedTable, REPLANS_MAX,
        TableFailure, TableLayout, WantedPages,
    },
    follower::{ConflictRule, FOLLOWERS_MAX, Follower, FollowerAction, UnknownConflictRule},
    hole::HOLES_MAX,
    home::{Home, HomeClaim, HomeCommand},
    node::RECOVERY_EPOCHS,
    protocol::{
        PROTOCOL_CONFLICT_RULE, PROTOCOL_FIFTH, PROTOCOL_FIRST, PROTOCOL_FOURTH, PROTOCOL_SECOND,
        PROTOCOL_SEVENTH, PROTOCOL_SIXTH, PROTOCOL_STATE_TOPIC, PROTOCOL_THIRD, Spoken,
        next_protocol,
    },
    record::{SourceRecord, protocol_for_log},
    refusal::{NODES_MAX, Refusal, SOURCES_MAX},
    replica::{
        DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, RANGES_MAX_LIMIT, REPLICAS_MAX, Replica, ReplicaKind,
        ReplicaRefusal,
    },
    route::Route,
    source::{
        InvalidName, NotAReference, OnGap, Origin, SecretRef, Source, UnknownOnGap, check_name,
    },
    state::{
        Added, AddedFifth, AddedFourth, AddedSeventh, AddedSixth, AddedThird, Answer, Gap, Hole,
        Homes, LetGo, Node, State,
    },
    upgrade::{
        Exchange, Phase, Pooler, Remark, Seam, Switchover, SwitchoverKind, SwitchoverStep, Upgrade,
        UpgradeCommand, UpgradeRefusal,
    },
};
use crate::{
    checkpoint::{Checkpoint, Epoch},
    confirm,
    history::History,
    log_place::LogPlace,
    reader_choice::ReaderWish,
    wal_guard::WalWish,
};

/// A wish to change the state. Applied whole or refused whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Adds a source. The same source again is accepted and changes nothing.
    AddSource(Box<Source>),
    /// Removes a source, its gaps, replicas, dumps and consumers included. Its epoch is remembered.
    RemoveSource {
        /// Which.
        name: String,
    },
    /// Pauses a source or lets it go on. Idempotent.
    SetPaused {
        /// Which.
        name: String,
        /// Whether it shall rest.
        paused: bool,
    },
    /// Begins a new epoch of a source: the right of one node to run its agent. Refused when the
    /// epoch has moved meanwhile, so that two who act on the same knowledge do not both succeed.
    Assign {
        /// Which.
        name: String,
        /// To which node.
        node: String,
        /// The epoch that the proposer knows.
        after: Epoch,
    },
    /// Replaces where a source connects to; the answer to a moved server or a new password.
    SetConnection {
        /// Which.
        name: String,
        /// New address, without a password.
        url: String,
        /// Where the password is.
        password: Option<SecretRef>,
    },
    /// Declares a hole. The same hole again changes nothing.
    DeclareGap {
        /// In which source.
        name: String,
        /// The hole.
        gap: Gap,
    },
    /// Adds a replica. The same replica again is accepted and changes nothing.
    AddReplica(Box<Replica>),
    /// Removes a replica; ranges are read from it no more.
    RemoveReplica {
        /// Which.
        name: String,
    },
    /// Records that all subscriptions of a source have consumed everything before a place. Refused
    /// for another epoch than the newest: an agent that was replaced attests nothing.
    Attest {
        /// Of which source.
        name: String,
        /// The agent's epoch.
        epoch: Epoch,
        /// The place.
        origin: confirm::Origin,
    },
    /// Does something about dumps.
    Dump(DumpCommand),
    /// Adds a node, or changes where it is reached. The same node again changes nothing. A new one is
    /// refused unless it has the number after the newest.
    AddNode(Node),
    /// Forgets a node. The second time changes nothing.
    RemoveNode {
        /// Which.
        name: String,
    },
    /// Gives subscriptions a home, or takes it.
    Home(HomeCommand),
    /// Adds a source together with what is said about its WAL. The same again changes nothing.
    AddGuardedSource {
        /// The source.
        source: Box<Source>,
        /// What is said.
        wish: WalWish,
    },
    /// Says how much WAL may be kept for a source. Idempotent.
    SetWalGuard {
        /// Which.
        name: String,
        /// What is said; nothing leaves it to the node.
        wish: WalWish,
    },
    /// Records that the slot of a source is let go up to a place by a decision, whatever consumers
    /// lack: the next owner declares to them what it cannot give and goes on. Refused for another epoch
    /// than the newest.
    LetGo {
        /// Of which source.
        name: String,
        /// The agent's epoch.
        epoch: Epoch,
        /// How far and why.
        let_go: LetGo,
    },
    /// Raises the version of the protocol between nodes by one. Refused when there is a node that was
    /// not asked. Idempotent.
    RaiseProtocol {
        /// The next version.
        to: u32,
        /// The numbers of all nodes, every one of which speaks it.
        nodes: BTreeSet<u64>,
    },
    /// Records which publication a source is captured with. Refused for another epoch than the newest,
    /// and before version 2 of the protocol. Idempotent.
    KeepPublication {
        /// Of which source.
        name: String,
        /// The agent's epoch.
        epoch: Epoch,
        /// Its OID: one that was dropped and made anew has another.
        oid: u32,
    },
    /// Limits what all dumps together may read from a replica a second. Refused for a replica that is not
    /// there, and before version 2 of the protocol. Idempotent.
    SetReplicaRate {
        /// The replica's name.
        name: String,
        /// Bytes of rows; `None` takes the limit away.
        rate: Option<u64>,
    },
    /// Records which history of its server a source is read from. Refused for another epoch than the
    /// newest, and before version 3 of the protocol. Idempotent.
    KeepHistory {
        /// Of which source.
        name: String,
        /// The agent's epoch.
        epoch: Epoch,
        /// The whole history.
        history: Box<History>,
    },
    /// Changes what a source captures, or what happens at a gap. Refused before version 3 of the protocol.
    /// Idempotent.
    ChangeSource {
        /// Which.
        name: String,
        /// What changes.
        change: SourceChange,
    },
    /// Records that the log of a source's owner lacks what other nodes may hold: see [`Hole`]. Refused for
    /// another epoch than the newest, and before version 4 of the protocol. Idempotent.
    NoteHole {
        /// Of which source.
        name: String,
        /// The agent's epoch.
        epoch: Epoch,
        /// The gap that stands for it.
        until: Checkpoint,
        /// The word of that gap; `None`: who lacks it went back to it.
        reason: Option<String>,
    },
    /// Adds a source with everything that is said of it, where its log is included. Refused before version 5 of
    /// the protocol. The same again changes nothing.
    AddRecord(Box<SourceRecord>),
    /// Adds a replica that follows. Refused before version 6 of the protocol. The same definition again changes
    /// nothing.
    AddFollower(Box<Follower>),
    /// Removes one, and the subscription that has kept the log for it.
    RemoveFollower {
        /// Which.
        name: String,
    },
    /// Does something to one.
    ActOnFollower {
        /// Which.
        name: String,
        /// What.
        action: FollowerAction,
    },
    /// Gives the log of a source another place, to which its owner has copied it, and begins a new epoch. Refused for
    /// another epoch than the newest, and before version 6 of the protocol.
    MoveLog {
        /// Of which source.
        name: String,
        /// The epoch under which the copy was ended.
        epoch: Epoch,
        /// The place.
        to: LogPlace,
        /// Where the copy ends.
        end: confirm::Origin,
    },
    /// Does something about the upgrade of a source. Refused before version 6 of the protocol.
    Upgrade {
        /// Which source.
        name: String,
        /// What.
        command: UpgradeCommand,
    },
    /// Says who decodes a source. Refused before version 7 of the protocol. Idempotent.
    SetReader {
        /// Which source.
        name: String,
        /// Who.
        reader: ReaderWish,
    },
}

/// What nodes agree on, one after the other: an entry of their common log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proposal {
    /// Changes the state.
    State(Command),
    /// Moves cursors.
    Cursors(CursorCommand),
}

impl Command {
    /// Returns the command that adds a source: the oldest one that says all of it, so that it can be agreed on
    /// beside nodes of older versions.
    #[must_use]
    pub fn add(record: SourceRecord) -> Self {
        match record.log {
            LogPlace::Embedded => Self::AddGuardedSource {
                source: Box::new(record.source),
                wish: record.wal,
            },
            LogPlace::Pulsar(_) | LogPlace::Followed(_) => Self::AddRecord(Box::new(record)),
        }
    }

    /// Returns the version of the protocol that must be agreed on before this may be proposed: nodes of an
    /// older one could not read it.
    #[must_use]
    pub fn since(&self) -> u32 {
        match self {
            Self::RaiseProtocol { to, .. } => to.saturating_sub(1),
            Self::KeepPublication { .. } | Self::SetReplicaRate { .. } => PROTOCOL_SECOND,
            Self::KeepHistory { .. } | Self::ChangeSource { .. } => PROTOCOL_THIRD,
            Self::NoteHole { .. } => PROTOCOL_FOURTH,
            Self::AddRecord(record) => PROTOCOL_FIFTH.max(protocol_for_log(&record.log)),
            Self::MoveLog { to, .. } => PROTOCOL_SIXTH.max(protocol_for_log(to)),
            Self::AddReplica(replica) if replica.is_logical() => PROTOCOL_SIXTH,
            Self::Dump(command) if command.is_about_pins() => PROTOCOL_SIXTH,
            Self::ActOnFollower {
                action: FollowerAction::SetConflictRule(_),
                ..
            } => PROTOCOL_CONFLICT_RULE,
            Self::Upgrade { .. }
            | Self::AddFollower(_)
            | Self::RemoveFollower { .. }
            | Self::ActOnFollower { .. } => PROTOCOL_SIXTH,
            Self::SetReader { .. } => PROTOCOL_SEVENTH,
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
            | Self::Home(_)
            | Self::AddGuardedSource { .. }
            | Self::SetWalGuard { .. }
            | Self::LetGo { .. } => PROTOCOL_FIRST,
        }
    }
}

impl State {
    /// Applies a command.
    ///
    /// # Errors
    ///
    /// [`Refusal`]; the state is then as it was.
    pub fn apply(&mut self, command: Command) -> Result<Answer, Refusal> {
        match command {
            Command::AddSource(source) => self.add_record(SourceRecord {
                source: *source,
                wal: WalWish::default(),
                log: LogPlace::Embedded,
            }),
            Command::AddGuardedSource { source, wish } => self.add_record(SourceRecord {
                source: *source,
                wal: wish,
                log: LogPlace::Embedded,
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
            Command::Home(command) => Ok(self.apply_home(command)),
            Command::SetWalGuard { name, wish } => self.set_wal_guard(&name, wish),
            Command::LetGo {
                name,
                epoch,
                let_go,
            } => self.let_slot_go(&name, epoch, let_go),
            Command::RaiseProtocol { to, nodes } => self.raise_protocol(to, &nodes),
            Command::KeepPublication { name, epoch, oid } => {
                self.keep_publication(&name, epoch, oid)
            }
            Command::SetReplicaRate { name, rate } => self.set_replica_rate(&name, rate),
            Command::KeepHistory {
                name,
                epoch,
                history,
            } => self.keep_history(&name, epoch, *history),
            Command::ChangeSource { name, change } => self.change_source(&name, change),
            Command::NoteHole {
                name,
                epoch,
                until,
                reason,
            } => self.note_hole(&name, epoch, until, reason),
            Command::Upgrade { name, command } => self.apply_upgrade(&name, command),
            Command::SetReader { name, reader } => self.set_reader(name, reader),
            Command::AddFollower(follower) => self.add_follower(*follower),
            Command::RemoveFollower { name } => self.remove_follower(&name),
            Command::ActOnFollower { name, action } => self.act_on_follower(&name, &action),
        }
    }

    /// Tells whether every node can read a proposal.
    ///
    /// # Errors
    ///
    /// [`Refusal::Protocol`].
    pub fn check_readable(&self, proposal: &Proposal) -> Result<(), Refusal> {
        self.check_agreed(match proposal {
            Proposal::State(command) => command.since(),
            Proposal::Cursors(_) => PROTOCOL_FIRST,
        })
    }
}

#[cfg(test)]
pub(crate) mod fixtures;

#[cfg(test)]
mod tests;
