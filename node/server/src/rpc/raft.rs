//! The `pgcapture.peer.v1.Raft` service: Raft and membership calls between nodes.
//!
//! Each method unpacks a message, passes it to the local Raft member, and maps the error. The
//! service also responds before that member exists. It then reports the cluster that this node's
//! store belongs to, or that the node is waiting.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _, stream};
use pgcapture_actors::consensus::ProposeError;
use pgcapture_cluster::raft::{
    Call, JoinOutcome, PeerEndpoint, RaftConsensus, cluster_of, rejection,
};
use pgcapture_engine::{
    cluster::{PROTOCOL_BASE, Rejection, RequestId, VersionRange, membership::PeerConfig},
    codes,
};
use pgcapture_proto::peer::v1::{
    AttendRequest, AttendResponse, Envelope, IdentifyRequest, IdentifyResponse, JoinRequest,
    JoinResponse, Joined, LeaderLostRequest, LeaderLostResponse, NotLeader, ProposeDone,
    ProposeRequest, ProposeResponse, RaftMessage, ReadIndexRequest, ReadIndexResponse,
    SnapshotPiece, TransferRequest, TransferResponse, join_response, propose_response,
    raft_server::Raft, read_index_response, transfer_response,
};
use tonic::{Request, Response, Status, Streaming};

use super::auth::Admitted;
pub(crate) use pgcapture_cluster::raft::MESSAGE_BYTES_MAX;

/// Service name for health checks.
pub const SERVICE_NAME: &str = "pgcapture.peer.v1.Raft";

/// The Raft gRPC service.
#[derive(Clone, Debug)]
pub struct RaftService {
    /// Provides this node's identity and, once it has started, its Raft member.
    pub raft_gate: PeerEndpoint,
}

impl RaftService {
    fn member(&self) -> Result<RaftConsensus, Status> {
        self.raft_gate.member().ok_or_else(|| {
            Status::unavailable("the node has not joined a cluster yet, or is stopping")
        })
    }

    async fn call(
        &self,
        call: Call,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        let member = self.member()?;
        let message = request.into_inner();
        member.admit(message.envelope.as_ref())?;
        let protocol = protocol_of(message.envelope.as_ref());
        let body = member.call(call, protocol, &message.body).await?;
        Ok(Response::new(RaftMessage {
            envelope: None,
            body: body.into(),
        }))
    }
}

/// Returns the protocol version of a message.
fn protocol_of(envelope: Option<&Envelope>) -> u32 {
    envelope.map_or(PROTOCOL_BASE, |envelope| envelope.protocol)
}

fn not_leader(member: &RaftConsensus) -> NotLeader {
    NotLeader {
        address: member.leader_address(),
    }
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn append_entries(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.call(Call::Append, request).await
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.call(Call::Vote, request).await
    }

    async fn pre_vote(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.call(Call::PreVote, request).await
    }

    async fn transfer_leader(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.call(Call::Transfer, request).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotPiece>>,
    ) -> Result<Response<RaftMessage>, Status> {
        let member = self.member()?;
        let mut pieces = request.into_inner();
        let first = pieces.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("the snapshot has no header"))?;
        member.admit(first.envelope.as_ref())?;
        let protocol = protocol_of(first.envelope.as_ref());
        let mut incoming = member.receive(protocol, &first.head)?;
        while let Some(piece) = pieces.message().await? {
            incoming.add(&piece.bytes)?;
        }
        let body = member.install(incoming).await?;
        Ok(Response::new(RaftMessage {
            envelope: None,
            body: body.into(),
        }))
    }

    async fn propose(
        &self,
        request: Request<ProposeRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        let member = self.member()?;
        let request = request.into_inner();
        member.admit_member(request.envelope.as_ref())?;
        let end = match member.propose_bytes(&request.request).await? {
            Ok(Some((outcome, index))) => propose_response::End::Done(ProposeDone {
                outcome: outcome.into(),
                index,
            }),
            Ok(None) => propose_response::End::NotLeader(not_leader(&member)),
            Err(reason) => propose_response::End::Failed(reason),
        };
        Ok(Response::new(ProposeResponse { end: Some(end) }))
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        let member = self.member()?;
        member.admit_member(request.into_inner().envelope.as_ref())?;
        let index = member.read_index_here().await;
        let index = index.map_err(|error| Status::unavailable(error.to_string()))?;
        let end = match index {
            Some(index) => read_index_response::End::Index(index),
            None => read_index_response::End::NotLeader(not_leader(&member)),
        };
        Ok(Response::new(ReadIndexResponse { end: Some(end) }))
    }

    async fn identify(
        &self,
        request: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        let PeerConfig { address, peers } = self.raft_gate.peer_config().clone();
        let mut response = IdentifyResponse {
            protocol: self.raft_gate.versions().oldest,
            newest: self.raft_gate.versions().newest,
            name: self.raft_gate.name().to_owned(),
            address,
            peers,
            ..IdentifyResponse::default()
        };
        // A starting node already belongs to a cluster before its Raft member runs.
        if let Some(cluster) = self.raft_gate.cluster() {
            response.cluster = cluster.0.to_be_bytes().to_vec().into();
        }
        if let Some(member) = self.raft_gate.member() {
            member.reject_former_cluster(cluster_of(&request.into_inner().cluster))?;
            response.leader = member.leader_address();
        }
        Ok(Response::new(response))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let member = self.member()?;
        let admitted = request.extensions().get::<Admitted>();
        let is_node = admitted.is_none_or(|admitted| admitted.is_node);
        let request = request.into_inner();
        // The token alone does not prove that the caller is a node, because clients have it too.
        if !is_node
            && !self
                .raft_gate
                .peer_config()
                .peers
                .contains(&request.address)
        {
            let what = format!(
                "{} is not listed in this node's [node] peers, and it authenticated only with a token",
                request.address
            );
            return Err(rejection(&codes::cluster::NOT_JOINED, &what));
        }
        let versions = VersionRange::from_reported(request.protocol, request.newest);
        let id = request.request.as_ref().try_into();
        let id = id.map_err(|_| Status::invalid_argument("the request has no valid ID"))?;
        let id = RequestId(u128::from_be_bytes(id));
        let end = match member
            .add_member(&request.name, &request.address, id, versions)
            .await
        {
            Ok(JoinOutcome::Joined(id)) => join_response::End::Joined(Joined {
                cluster: member.identity().cluster.0.to_be_bytes().to_vec().into(),
                id,
            }),
            Ok(JoinOutcome::Removed) => {
                let what = format!(
                    "node \"{}\" joined the cluster and was later removed",
                    request.name
                );
                return Err(rejection(&codes::cluster::REMOVED, &what));
            }
            Ok(JoinOutcome::OtherProtocol(active)) => {
                let name = &request.name;
                let what = format!(
                    "the cluster uses protocol version {active}, but node \"{name}\" supports {versions}"
                );
                return Err(rejection(&codes::cluster::OTHER_PROTOCOL, &what));
            }
            Ok(JoinOutcome::NotLeader) => join_response::End::NotLeader(not_leader(&member)),
            Err(ProposeError::Rejected(reason)) => return Err(join_rejected(&reason)),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        Ok(Response::new(JoinResponse { end: Some(end) }))
    }

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        let member = self.member()?;
        let request = request.into_inner();
        member.admit_member(request.envelope.as_ref())?;
        let end = if member.transfer_here(&request.name).await {
            transfer_response::End::Begun(true)
        } else {
            transfer_response::End::NotLeader(not_leader(&member))
        };
        Ok(Response::new(TransferResponse { end: Some(end) }))
    }

    type AttendStream = Pin<Box<dyn Stream<Item = Result<AttendResponse, Status>> + Send>>;

    async fn attend(
        &self,
        request: Request<AttendRequest>,
    ) -> Result<Response<Self::AttendStream>, Status> {
        let member = self.member()?;
        member.admit_member(request.into_inner().envelope.as_ref())?;
        let closed = self.raft_gate.clone().closed();
        let never = stream::once(closed).filter_map(|()| std::future::ready(None));
        Ok(Response::new(Box::pin(never)))
    }

    async fn leader_lost(
        &self,
        request: Request<LeaderLostRequest>,
    ) -> Result<Response<LeaderLostResponse>, Status> {
        let member = self.member()?;
        let request = request.into_inner();
        member.admit(request.envelope.as_ref())?;
        Ok(Response::new(LeaderLostResponse {
            lost: member.has_lost(request.leader, request.term),
            last_log_id: member
                .last_log_id(protocol_of(request.envelope.as_ref()))
                .into(),
        }))
    }
}

fn join_rejected(reason: &Rejection) -> Status {
    if let Rejection::NodeExists { name } = reason {
        let what = format!("{reason}; if its data is lost, run: pgcapture cluster remove {name}");
        return rejection(&codes::cluster::NAME_TAKEN, &what);
    }
    rejection(&codes::cluster::BAD_MEMBERSHIP_CHANGE, &reason.to_string())
}
