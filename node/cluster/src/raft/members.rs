//! Cluster membership: admitting and removing nodes, transferring leadership, and reporting the
//! group's status.
//!
//! A membership change is first committed as a change to the cluster state. The leader then
//! reconciles Raft's membership with that state, one step at a time (`engine::membership`). Any
//! node can therefore accept a membership change, and a leader that dies partway leaves no change
//! incomplete.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use openraft::{ChangeMembers, async_runtime::watch::WatchReceiver as _};
use pgcapture_actors::{
    clock,
    consensus::{Consensus as _, ProposeError},
};
use pgcapture_engine::{
    cluster::{
        Command, Node, Proposal, Rejection, Request, RequestId, VersionRange,
        membership::{CurrentMembers, Step, next_step},
    },
    codes,
};
use pgcapture_proto::peer::v1::{TransferRequest, transfer_response};
use sha2::{Digest as _, Sha256};

use super::{
    Inner, RaftConsensus, RaftError,
    deadline::with_timeout,
    types::{Peer, read_applied_state, to_bytes},
};
use crate::store::StoreError;

/// A node that lags by at most this many entries may become a voter, because it catches up within
/// milliseconds.
const CAUGHT_UP_LAG_MAX: u64 = 64;

/// How often the leader checks that Raft's membership matches the cluster state.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of attempts to assign a node id. A rejection reveals that another leader has
/// assigned the id in the meantime. That takes an election, so a few attempts are enough.
const NODE_ID_ATTEMPTS: usize = 5;

/// A membership step that does not finish within this time is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's record in the cluster state.
    pub node: Node,
    pub is_voter: bool,
    pub is_leader: bool,
    /// The number of Raft log entries that the node lacks. Known only on the leader.
    pub lag: Option<u64>,
}

/// The status of the Raft group, as seen by this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    pub term: u64,
    /// The leader's name, if known.
    pub leader: Option<String>,
    pub members: Vec<Member>,
    /// The index of the last entry in this node's Raft log.
    pub last_log: u64,
    /// The index up to which a quorum has all entries.
    pub committed: u64,
    /// The index up to which this node has applied all entries.
    pub applied: u64,
    /// The cluster's committed protocol version.
    pub protocol: u32,
    /// The nodes that do not support the next protocol version or have not reported their versions.
    /// Known only on the leader.
    pub holding_back: Vec<String>,
}

/// A hash of the replicated state at one Raft log index. It is the same on every node at that
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHash {
    /// The applied index that the hash covers.
    pub applied: u64,
    /// SHA-256.
    pub sum: [u8; 32],
}

/// The outcome of a join request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinOutcome {
    /// The node was admitted with this id.
    Joined(u64),
    /// The node was admitted earlier and has since been removed.
    Removed,
    /// The node does not support the cluster's protocol version, which is the value.
    OtherProtocol(u32),
    /// This node is not the leader.
    NotLeader,
}

impl RaftConsensus {
    /// Returns the members, as seen by this node.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.status().members
    }

    /// Returns the group's status, as seen by this node.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        let state = Arc::clone(&self.state().borrow());
        let nodes: Vec<Node> = state.nodes.values().cloned().collect();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last_log = metrics.last_log_index.unwrap_or(0);
        // Report a node as a voter only once both phases of the joint consensus change are
        // committed. Until then, losing a previous voter can stall the change.
        let committed = metrics.committed_membership_config.membership();
        let configs = committed.get_joint_config();
        let votes = |id: &u64| !configs.is_empty() && configs.iter().all(|it| it.contains(id));
        let member = |node: Node| {
            let known = metrics.replication.as_ref();
            let matched = known.and_then(|known| known.get(&node.id).copied());
            let lag = matched.map(|id| last_log.saturating_sub(id.map_or(0, |id| id.index())));
            Member {
                is_voter: votes(&node.id),
                is_leader: metrics.current_leader == Some(node.id),
                lag,
                node,
            }
        };
        let members: Vec<Member> = nodes.into_iter().map(member).collect();
        let leader = members.iter().find(|member| member.is_leader);
        GroupStatus {
            term: metrics.current_term,
            leader: leader.map(|member| member.node.name.clone()),
            last_log,
            committed: metrics.local_committed.map_or(0, |id| id.index()),
            applied: metrics.last_applied.map_or(0, |id| id.index()),
            members,
            protocol: state.protocol(),
            holding_back: self.inner.holding_back.borrow().clone(),
        }
    }

    /// Waits until the group's status on this node satisfies `is_so`.
    pub async fn wait_until(&self, mut is_so: impl FnMut(&GroupStatus) -> bool + Send) {
        let mut state = self.state();
        let mut metrics = self.inner.raft.metrics();
        while !is_so(&self.status()) {
            let is_over = tokio::select! {
                changed = metrics.changed() => changed.is_err(),
                changed = state.changed() => changed.is_err(),
            };
            if is_over {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Computes the hash of the replicated state. Reads the whole store.
    pub async fn hash(&self) -> Result<StateHash, RaftError> {
        let store = self.inner.store.clone();
        let hash = tokio::task::spawn_blocking(move || {
            let view = store.view()?;
            let (applied, _) =
                read_applied_state(|mark| view.meta(mark).map_err(std::io::Error::other))?;
            let mut hasher = Sha256::new();
            view.each(|row| {
                let bytes = to_bytes(&row).unwrap_or_default();
                hasher.update(bytes.len().to_le_bytes());
                hasher.update(bytes);
                Ok::<_, StoreError>(())
            })?;
            Ok(StateHash {
                applied: applied.map_or(0, |id| id.index()),
                sum: hasher.finalize().into(),
            })
        });
        hash.await.map_err(RaftError::broken)?
    }

    /// Removes a node. It loses everything it owns and its vote, and cannot rejoin with its old
    /// data. Idempotent.
    ///
    /// # Errors
    ///
    /// Fails if the node is the only voter, or if there is no quorum.
    pub async fn remove(&self, name: &str) -> Result<(), RaftError> {
        let members = self.members();
        let others = members
            .iter()
            .filter(|it| it.is_voter && it.node.name != name);
        if others.count() == 0 {
            let text = format!("node \"{name}\" is the only voter");
            return Err(bad_change(text));
        }
        let removal = Command::RemoveNode {
            name: name.to_owned(),
        };
        self.propose(removal).await.map(drop).map_err(propose_error)
    }

    /// Transfers leadership to the named node, and returns once that node is the leader.
    ///
    /// # Errors
    ///
    /// Fails if the node is not a voter or does not become the leader within a few seconds.
    pub async fn transfer(&self, name: &str) -> Result<(), RaftError> {
        let members = self.members();
        let successor = members
            .iter()
            .find(|it| it.node.name == name && it.is_voter);
        if successor.is_none() {
            return Err(bad_change(format!("node \"{name}\" is not a voter")));
        }
        let mut leadership = self.leadership();
        let transferred = self.with_quorum_timeout(async {
            loop {
                self.request_transfer(name).await;
                let leads = leadership.wait_for(|now| now.leader.as_deref() == Some(name));
                if tokio::time::timeout(POLL_INTERVAL, leads).await.is_ok() {
                    return;
                }
            }
        });
        transferred.await.ok_or_else(|| RaftError::Coded {
            error_code: &codes::cluster::NO_QUORUM,
            text: format!("timed out waiting for node \"{name}\" to become the leader"),
        })
    }

    /// Transfers leadership if this node is the leader and another node can take over. Used for
    /// graceful shutdown.
    pub async fn step_down(&self) {
        let members = self.members();
        let is_mine = self.leadership().borrow().is_me;
        let first = self.inner.transfer_candidates().first().copied();
        let successor = members.iter().find(|it| Some(it.node.id) == first);
        if let (true, Some(successor)) = (is_mine, successor)
            && let Err(error) = self.transfer(&successor.node.name).await
        {
            tracing::warn!(%error, "leadership transfer failed; the other nodes will detect the loss of the \
                 leader");
        }
    }

    /// Asks the current leader to transfer leadership to the named node.
    async fn request_transfer(&self, name: &str) {
        if self.transfer_here(name).await {
            return;
        }
        let Some((id, peer)) = self.leader_peer() else {
            return;
        };
        let client = self.inner.network.client(id, &peer);
        let request = TransferRequest {
            envelope: Some(client.envelope()),
            name: name.to_owned(),
        };
        if let Ok(mut rpc) = client.rpc()
            && let Ok(response) = with_timeout(POLL_INTERVAL, rpc.transfer(request)).await
            && !matches!(response.end, Some(transfer_response::End::Begun(true)))
        {
            tracing::debug!(%name, "the node that was asked to transfer leadership is not the leader");
        }
    }

    /// If this node is the leader, starts a transfer to the named node, provided that node is
    /// responsive. Returns whether this node is the leader.
    pub async fn transfer_here(&self, name: &str) -> bool {
        if !self.leadership().borrow().is_me {
            return false;
        }
        let (members, candidates) = (self.members(), self.inner.transfer_candidates());
        if let Some(successor) = members
            .iter()
            .find(|it| it.node.name == name && candidates.contains(&it.node.id))
            && let Err(error) = self
                .inner
                .raft
                .trigger()
                .transfer_leader(successor.node.id)
                .await
        {
            tracing::warn!(%error, "cannot transfer leadership");
        }
        true
    }

    /// Admits a node with the given name, address and supported protocol versions. The id `request`
    /// makes retries idempotent.
    pub async fn add_member(
        &self,
        name: &str,
        address: &str,
        request: RequestId,
        versions: VersionRange,
    ) -> Result<JoinOutcome, ProposeError> {
        // Admit one node at a time, because each needs a unique id.
        let _order = self.inner.joining.lock().await;
        if !self.leadership().borrow().is_me {
            return Ok(JoinOutcome::NotLeader);
        }
        // Catch up first: a protocol upgrade that timed out, or that the previous leader proposed,
        // may already be committed.
        self.catch_up().await?;
        let active = self.state().borrow().protocol();
        if !versions.contains(active) {
            return Ok(JoinOutcome::OtherProtocol(active));
        }
        let mut id = self.state().borrow().last_node + 1;
        for _ in 1..NODE_ID_ATTEMPTS {
            match self.add_member_with_id(id, name, address, request).await {
                Err(ProposeError::Rejected(Rejection::NodeNumber { next, .. })) => id = next,
                ended => return ended,
            }
        }
        self.add_member_with_id(id, name, address, request).await
    }

    /// Proposes adding the node with the given id.
    pub(super) async fn add_member_with_id(
        &self,
        id: u64,
        name: &str,
        address: &str,
        request: RequestId,
    ) -> Result<JoinOutcome, ProposeError> {
        let node = Node {
            name: name.to_owned(),
            id,
            address: address.to_owned(),
            joined_at: clock::now(),
        };
        let request = Request {
            id: request,
            proposal: Proposal::State(Command::AddNode(node)),
        };
        self.commit_request(request).await?;
        // An earlier attempt may have admitted the node with another id, so look it up. The id of a
        // removed node is never reused.
        let state = self.state();
        let node = state.borrow().nodes.get(name).map(|node| node.id);
        Ok(node.map_or(JoinOutcome::Removed, JoinOutcome::Joined))
    }

    /// Returns the leader, or `None` if the leader is this node or unknown.
    fn leader_peer(&self) -> Option<(u64, Peer)> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let id = metrics
            .current_leader
            .filter(|id| *id != self.inner.identity.id)?;
        let members = metrics.membership_config.membership();
        Some((id, members.get_node(&id)?.clone()))
    }
}

impl Inner {
    /// The task that reconciles Raft's membership with the cluster state while this node is the
    /// leader.
    pub(super) async fn reconcile_members(&self) {
        let mut state = self.store.state();
        loop {
            while let Some((wanted, present)) = self.poll_membership() {
                let addresses = wanted.iter().map(|(id, peer)| (*id, peer.address.clone()));
                let Some(step) = next_step(&addresses.collect(), &present) else {
                    break;
                };
                tracing::info!(?step, "changing the cluster membership");
                let taken =
                    tokio::time::timeout(STEP_TIMEOUT, self.apply_step(step, &wanted)).await;
                match taken {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "cannot change the cluster membership yet");
                        break;
                    }
                    Err(_) => break,
                }
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                changed = state.changed() => if changed.is_err() {
                    return;
                }
            }
        }
    }

    /// Returns the desired and the current membership. Returns `None` if this node is not the
    /// leader, or if the previous change is not committed yet, since no other change can start
    /// until then.
    fn poll_membership(&self) -> Option<(BTreeMap<u64, Peer>, CurrentMembers)> {
        let state = self.store.state();
        let peer = |node: &Node| Peer {
            name: node.name.clone(),
            address: node.address.clone(),
        };
        let wanted: BTreeMap<u64, Peer> = state
            .borrow()
            .nodes
            .values()
            .map(|node| (node.id, peer(node)))
            .collect();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != openraft::ServerState::Leader {
            return None;
        }
        if metrics.membership_config.log_id() != metrics.committed_membership_config.log_id() {
            return None;
        }
        let members = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let known = metrics.replication.iter().flatten();
        let caught_up = known.filter(|(_, matched)| {
            matched.is_some_and(|id| id.index() + CAUGHT_UP_LAG_MAX >= last)
        });
        let present = CurrentMembers {
            leader: self.identity.id,
            addresses: members
                .nodes()
                .map(|(id, it)| (*id, it.address.clone()))
                .collect(),
            voters: members.voter_ids().collect(),
            caught_up: caught_up.map(|(id, _)| *id).collect(),
            is_joint: members.get_joint_config().len() > 1,
        };
        Some((wanted, present))
    }

    async fn apply_step(&self, step: Step, wanted: &BTreeMap<u64, Peer>) -> Result<(), String> {
        let of = |id: u64| wanted.get(&id).map(|peer| [(id, peer.clone())].into());
        let (change, retain) = match step {
            Step::TransferLeadership { to } => {
                let handed = self.raft.trigger().transfer_leader(to).await;
                tokio::time::sleep(POLL_INTERVAL).await;
                return handed.map_err(|error| error.to_string());
            }
            Step::Demote(id) => (ChangeMembers::RemoveVoters([id].into()), false),
            Step::Remove(id) => (ChangeMembers::RemoveNodes([id].into()), false),
            Step::Promote(id) => (ChangeMembers::AddVoterIds([id].into()), true),
            Step::AddLearner(id) => (ChangeMembers::AddNodes(of(id).unwrap_or_default()), true),
            Step::UpdateAddress(id) => (ChangeMembers::SetNodes(of(id).unwrap_or_default()), true),
            // Adding no voters makes openraft complete the joint consensus change. The next step
            // removes any node that lost its vote.
            Step::LeaveJoint => (ChangeMembers::AddVoterIds([].into()), true),
        };
        let changed = self.raft.change_membership(change, retain).await;
        changed.map(drop).map_err(|error| error.to_string())
    }
}

fn bad_change(text: String) -> RaftError {
    RaftError::Coded {
        error_code: &codes::cluster::BAD_MEMBERSHIP_CHANGE,
        text,
    }
}

fn propose_error(error: ProposeError) -> RaftError {
    let error_code = match &error {
        ProposeError::Rejected(Rejection::NodeExists { .. }) => &codes::cluster::NAME_TAKEN,
        ProposeError::Rejected(_) => &codes::cluster::BAD_MEMBERSHIP_CHANGE,
        ProposeError::Unavailable { .. }
        | ProposeError::TooLarge { .. }
        | ProposeError::StateFull { .. }
        | ProposeError::Store { .. } => error.error_code(),
    };
    let text = error.to_string();
    let text = text.strip_prefix(error_code.code).unwrap_or(&text);
    let text = text.strip_prefix(": ").unwrap_or(text).to_owned();
    RaftError::Coded { error_code, text }
}
