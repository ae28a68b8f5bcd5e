//! The `pgcapture.admin.v1.Cluster` service: membership, leadership and source placement.
//!
//! Requests that need the leader's knowledge are forwarded to the leader. If the leader does not
//! respond to a status request, this node returns its own view and marks it as stale. Raft and the
//! engine make all decisions.

mod backup;
mod response;

use std::collections::BTreeMap;

use pgcapture_actors::consensus::Consensus;
use pgcapture_cluster::{
    liveness::LivenessTable,
    raft::{RaftConsensus, RaftError},
};
use pgcapture_engine::{
    cluster::{Command, CommandResponse, State, liveness::NodeLiveness, placement},
    codes,
};
use pgcapture_proto::admin::v1::{
    BackupRequest, ClusterStatus, GetClusterRequest, GetHashRequest, GetHashResponse,
    ListEventsRequest, ListEventsResponse, MoveSourceRequest, MoveSourceResponse, NodeHash,
    RebalanceRequest, RebalanceResponse, RemoveNodeRequest, RemoveNodeResponse, SourceMove,
    TransferLeadershipRequest, TransferLeadershipResponse, cluster_server::Cluster,
};
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};

use super::{
    IntoStatus as _,
    auth::Guard,
    coded,
    forward::{Forward, Part, Target, is_forwarded, part},
    run_operation,
};
use crate::{events::Events, sources::SourceError};

/// Service name for health checks and reflection.
pub const SERVICE_NAME: &str = "pgcapture.admin.v1.Cluster";

/// The cluster gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClusterService {
    pub raft: RaftConsensus,
    /// Liveness of the nodes, maintained while this node is the leader.
    pub liveness: LivenessTable,
    pub forward: Forward,
    pub events: Events,
    /// Operations in progress. Shutdown waits for them.
    pub operations: TaskTracker,
    /// Provides expiry warnings for the certificates that peers presented.
    pub(crate) guard: Guard,
}

impl ClusterService {
    /// Returns the leader if it is another node and the request has not been forwarded already.
    fn leader<T>(&self, request: &Request<T>) -> Option<Target> {
        if is_forwarded(request) {
            return None;
        }
        let leader = self.raft.status().leader?;
        self.forward.target_in(&self.forward.state(), &leader)
    }

    /// Returns the liveness of each node by name, or `None` unless this node is the leader.
    fn node_liveness(&self, state: &State) -> Option<BTreeMap<String, NodeLiveness>> {
        self.liveness.read(|liveness, now| {
            let entry = |node: &String| (node.clone(), liveness.node_liveness(node, now));
            state.nodes.keys().map(entry).collect()
        })
    }

    fn status(&self) -> ClusterStatus {
        let (node, state) = (&self.forward.node, self.forward.state());
        let (group, by_node) = (self.raft.status(), self.node_liveness(&state));
        let full = self.liveness.read(|liveness, _| liveness.disk_full_nodes());
        let full = full.unwrap_or_default();
        ClusterStatus {
            cluster: self.raft.identity().cluster.to_string(),
            warnings: self.guard.warnings(),
            ..response::status(node, &state, group, by_node.as_ref(), &full)
        }
    }

    /// Sets the gauges of the leader and the members.
    pub(crate) fn report_metrics(&self) {
        let status = self.status();
        // Count the live voters, because a leader does not step down when it loses its quorum.
        let alive = NodeLiveness::Alive.as_str();
        let voters = || status.members.iter().filter(|it| it.role == "voter");
        let has_quorum = 2 * voters().filter(|it| it.state == alive).count() > voters().count();
        let has_leader = !status.leader.is_empty() && (status.stale || has_quorum);
        metrics::gauge!("pgcapture_raft_has_leader").set(u8::from(has_leader));
        metrics::gauge!("pgcapture_raft_is_leader")
            .set(u8::from(has_leader && status.leader == status.answered_by));
        metrics::gauge!("pgcapture_raft_term").set(status.term as f64);
        for member in status.members.into_iter().filter(|_| !status.stale) {
            let is_up = member.state == alive;
            metrics::gauge!("pgcapture_cluster_member_up", "member" => member.name, "role" => member.role).set(u8::from(is_up));
        }
    }

    async fn own_hash(&self) -> NodeHash {
        let node = self.forward.node.clone();
        match self.raft.hash().await {
            Ok(hash) => NodeHash {
                node,
                applied_index: hash.applied,
                hash: hex::encode(hash.sum),
                error: String::new(),
            },
            Err(error) => NodeHash {
                node,
                error: error.text(),
                ..NodeHash::default()
            },
        }
    }

    async fn move_here(&self, request: MoveSourceRequest) -> Result<MoveSourceResponse, Status> {
        let state = self.forward.state();
        let source = state.source(&request.source).map_err(SourceError::from)?;
        let owner = state.owner(&source.name).unwrap_or_default();
        if !state.nodes.is_empty() && !state.nodes.contains_key(&request.node) {
            let known: Vec<&str> = state.nodes.keys().map(String::as_str).collect();
            let known = known.join(", ");
            let what = format!("unknown node \"{}\"; known nodes: {known}", request.node);
            return Err(coded(&codes::node::NOT_FOUND, what));
        }
        let liveness = self.node_liveness(&state).unwrap_or_default();
        if let Some(node_state) = liveness
            .get(&request.node)
            .filter(|node_state| **node_state != NodeLiveness::Alive)
        {
            let what = format!("node {} is {}", request.node, node_state.as_str());
            return Err(coded(&codes::node::CONFLICT, what));
        }
        if owner == request.node {
            return Ok(MoveSourceResponse {
                from: owner.to_owned(),
                epoch: source.epoch.0,
                changed: false,
            });
        }
        let assign = Command::Assign {
            name: source.name.clone(),
            node: request.node,
            after: source.epoch,
        };
        Ok(MoveSourceResponse {
            from: owner.to_owned(),
            epoch: propose_assignment(&self.raft, assign).await?,
            changed: true,
        })
    }

    async fn rebalance_here(&self, is_dry: bool) -> Result<RebalanceResponse, Status> {
        let state = self.forward.state();
        let commands = self
            .liveness
            .read(|liveness, now| placement::rebalance(&state, liveness, now));
        let commands =
            commands.ok_or_else(|| coded(&codes::node::OWNER_UNREACHABLE, "no leader is known"))?;
        let mut moves = Vec::new();
        for command in commands {
            let Command::Assign { name, node, .. } = &command else {
                continue;
            };
            moves.push(SourceMove {
                source: name.clone(),
                from: state.owner(name).unwrap_or_default().to_owned(),
                to: node.clone(),
            });
            if !is_dry {
                propose_assignment(&self.raft, command).await?;
            }
        }
        Ok(RebalanceResponse { moves })
    }
}

/// Converts another node's response to its hash or an error text.
fn peer_hash((node, response): Part<GetHashResponse>) -> NodeHash {
    let error = match response.map(|response| response.nodes.into_iter().next()) {
        Ok(Some(hash)) => return hash,
        Ok(None) => "the node's response has no hash".to_owned(),
        Err(status) => status.message().to_owned(),
    };
    NodeHash {
        node,
        error,
        ..NodeHash::default()
    }
}

/// Proposes an assignment and returns the new epoch.
async fn propose_assignment(consensus: &dyn Consensus, assign: Command) -> Result<u64, Status> {
    match consensus.propose(assign).await {
        Ok(CommandResponse::Assigned(epoch)) => Ok(epoch.0),
        Ok(
            CommandResponse::Done | CommandResponse::Unchanged | CommandResponse::DumpCreated(_),
        ) => {
            let what = "unexpected response to a source assignment".to_owned();
            Err(coded(&codes::node::STORE_FAILED, what))
        }
        Err(error) => Err(SourceError::from(error).into()),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn get_cluster(
        &self,
        request: Request<GetClusterRequest>,
    ) -> Result<Response<ClusterStatus>, Status> {
        // Another leader may be elected while the first one does not respond. Its failure must not be blamed on the new one.
        let mut asked = None;
        for _ in 0..2 {
            let leader = self.leader(&request);
            let Some(leader) = leader.filter(|it| asked.as_ref() != Some(it)) else {
                break;
            };
            let forwarded = part(GetClusterRequest {});
            match self
                .forward
                .send(&leader, "Cluster/GetCluster", &forwarded)
                .await
            {
                Ok(response) => return Ok(response),
                Err(status) => {
                    tracing::debug!(leader = leader.name, %status, "the leader is not responding");
                }
            }
            asked = Some(leader);
        }
        Ok(Response::new(self.status()))
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<RemoveNodeResponse>, Status> {
        let RemoveNodeRequest { name, dry_run } = request.into_inner();
        let state = self.forward.state();
        let actions = response::removal(&state, &self.raft.status(), &name);
        let mut actions = actions.map_err(RaftError::into_status)?;
        actions.extend(response::removal_warnings(&state, &self.raft, &name));
        if !dry_run {
            let raft = self.raft.clone();
            run_operation(&self.operations, async move { raft.remove(&name).await }).await?;
        }
        Ok(Response::new(RemoveNodeResponse { actions }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let (raft, name) = (self.raft.clone(), request.into_inner().name);
        run_operation(&self.operations, async move { raft.transfer(&name).await }).await?;
        Ok(Response::new(TransferLeadershipResponse {}))
    }

    async fn get_hash(
        &self,
        request: Request<GetHashRequest>,
    ) -> Result<Response<GetHashResponse>, Status> {
        let mut nodes = vec![self.own_hash().await];
        if !is_forwarded(&request) {
            let others = self.forward.others();
            let forwarded = self
                .forward
                .send_all(&others, "Cluster/GetHash", GetHashRequest {});
            nodes.extend(forwarded.await.into_iter().map(peer_hash));
            nodes.sort_by(|one, other| one.node.cmp(&other.node));
        }
        Ok(Response::new(GetHashResponse { nodes }))
    }

    async fn move_source(
        &self,
        request: Request<MoveSourceRequest>,
    ) -> Result<Response<MoveSourceResponse>, Status> {
        if let Some(leader) = self.leader(&request) {
            let forwarded = self.forward.send(&leader, "Cluster/MoveSource", &request);
            return forwarded.await;
        }
        let (service, request) = (self.clone(), request.into_inner());
        let moved = async move { service.move_here(request).await };
        run_operation(&self.operations, moved)
            .await
            .map(Response::new)
    }

    async fn rebalance(
        &self,
        request: Request<RebalanceRequest>,
    ) -> Result<Response<RebalanceResponse>, Status> {
        if let Some(leader) = self.leader(&request) {
            let forwarded = self.forward.send(&leader, "Cluster/Rebalance", &request);
            return forwarded.await;
        }
        let (service, is_dry) = (self.clone(), request.into_inner().dry_run);
        let moved = async move { service.rebalance_here(is_dry).await };
        run_operation(&self.operations, moved)
            .await
            .map(Response::new)
    }

    type BackupStream = backup::BackupStream;

    async fn backup(
        &self,
        request: Request<BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let stream = backup::stream(&self.raft, request.get_ref().allow_stale).await;
        stream.map(Response::new)
    }

    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> Result<Response<ListEventsResponse>, Status> {
        let is_part = is_forwarded(&request);
        let ListEventsRequest { limit } = request.into_inner();
        let mut events = response::events(&self.forward.node, self.events.list());
        let mut unreachable = Vec::new();
        if !is_part {
            let others = self.forward.others();
            let forwarded =
                self.forward
                    .send_all(&others, "Cluster/ListEvents", ListEventsRequest { limit });
            for (node, response) in forwarded.await {
                match response {
                    Ok(ListEventsResponse { events: theirs, .. }) => events.extend(theirs),
                    Err(_) => unreachable.push(node),
                }
            }
        }
        let events = response::merged(events, limit);
        Ok(Response::new(ListEventsResponse {
            events,
            unreachable,
        }))
    }
}

#[cfg(test)]
mod tests;
