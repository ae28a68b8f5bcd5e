//! The Raft transport: outgoing calls to other members, from openraft and from this node's own
//! code.
//!
//! All calls to a node share its one connection (`crate::peers`) and have a deadline. A node of
//! another cluster or with an incompatible protocol version rejects the calls. The rejection is
//! logged, and the node counts as unreachable.

use std::{
    future::Future,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    RaftNetworkFactory,
    errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{RPCOption, RPCTypes, v2::RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use pgcapture_config::tls;
use pgcapture_engine::{
    cluster::{Outcome, State, VersionRange},
    codes,
};
use pgcapture_proto::peer::v1::{
    Envelope, NotLeader, ProposeRequest, RaftMessage, ReadIndexRequest, SnapshotPiece,
    propose_response, raft_client::RaftClient, read_index_response,
};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::{
    deadline::{timed_out, with_timeout},
    messages::{AppendRange, AppendResponse, CandidateRequest},
    snapshot::{Snapshot, SnapshotFile},
    types::{Peer, SnapshotMeta, Types, Vote, from_bytes},
    wire::{self, WireMessage},
};
use crate::{
    peers::{PeerChannel, Peers},
    store::{Identity, Store},
};

/// The maximum size of a message between nodes. It fits the entries of one append, of which at most
/// one can have the maximum entry size.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The size of a snapshot chunk.
const CHUNK_BYTES: usize = 512 << 10;

/// The maximum number of snapshot chunks queued for sending.
const CHUNKS_MAX: usize = 2;

/// Entries are resent if a follower has not written them to disk within this time.
const APPEND_TIMEOUT: Duration = Duration::from_secs(1);

/// openraft's network factory.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    identity: Identity,
    peers: Peers,
    versions: VersionRange,
    pub(super) proposal_timeout: Duration,
    /// The cluster state, which holds the committed protocol version.
    state: watch::Receiver<Arc<State>>,
}

impl Network {
    pub(super) fn new(
        identity: Identity,
        peers: Peers,
        versions: VersionRange,
        proposal_timeout: Duration,
        store: &Store,
    ) -> Self {
        Self {
            identity,
            peers,
            versions,
            proposal_timeout,
            state: store.state(),
        }
    }

    /// Returns a client for one member.
    pub(super) fn client(&self, target: u64, node: &Peer) -> Client {
        Client {
            to: target,
            address: node.address.clone(),
            network: self.clone(),
            is_logged: Arc::default(),
        }
    }

    /// Returns the protocol versions that this node accepts.
    pub(super) const fn versions(&self) -> VersionRange {
        self.versions
    }

    /// Returns the protocol version in which this node currently sends messages.
    pub(super) fn send_version(&self) -> u32 {
        self.versions.wire_version(self.state.borrow().protocol())
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node)
    }
}

/// A client for one member. It connects on the first call.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    to: u64,
    address: String,
    network: Network,
    /// Whether a rejection has already been logged.
    is_logged: Arc<AtomicBool>,
}

/// The result of a proposal that was forwarded to the leader.
pub(crate) enum Forwarded {
    /// The proposal was committed, and the state machine accepted or rejected it.
    Done {
        outcome: Outcome,
        /// The proposal's index in the Raft log.
        index: u64,
    },
    /// The called node is not the leader.
    NotLeader,
    /// The leader could not store the proposal.
    Failed(String),
}

impl Client {
    pub(super) fn rpc(&self) -> Result<RaftClient<PeerChannel>, Status> {
        let channel = self.network.peers.channel(&self.address);
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(RaftClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns the envelope for an outgoing message: protocol version, cluster, sender and
    /// recipient.
    pub(super) fn envelope(&self) -> Envelope {
        let identity = &self.network.identity;
        Envelope {
            protocol: self.network.send_version(),
            cluster: identity.cluster.0.to_be_bytes().to_vec().into(),
            from: identity.id,
            to: self.to,
        }
    }

    /// Forwards a proposal to the leader.
    pub(super) async fn propose(&self, request: &[u8]) -> Result<Forwarded, Status> {
        let request = ProposeRequest {
            envelope: Some(self.envelope()),
            request: request.to_vec().into(),
        };
        let mut rpc = self.rpc()?;
        let response = with_timeout(self.network.proposal_timeout, rpc.propose(request)).await?;
        match response.end {
            Some(propose_response::End::Done(done)) => Ok(Forwarded::Done {
                outcome: from_bytes(&done.outcome).map_err(unreadable)?,
                index: done.index,
            }),
            Some(propose_response::End::Failed(reason)) => Ok(Forwarded::Failed(reason)),
            Some(propose_response::End::NotLeader(NotLeader { .. })) | None => {
                Ok(Forwarded::NotLeader)
            }
        }
    }

    /// Asks the leader for the read index. Returns `None` if the called node is not the leader.
    pub(super) async fn read_index(&self) -> Result<Option<u64>, Status> {
        let request = ReadIndexRequest {
            envelope: Some(self.envelope()),
        };
        let mut rpc = self.rpc()?;
        let response = with_timeout(self.network.proposal_timeout, rpc.read_index(request)).await?;
        Ok(match response.end {
            Some(read_index_response::End::Index(index)) => Some(index),
            Some(read_index_response::End::NotLeader(_)) | None => None,
        })
    }

    fn message<T: WireMessage>(&self, body: &T) -> Result<RaftMessage, Status> {
        let envelope = self.envelope();
        let body = wire::write(body, envelope.protocol).map_err(unreadable)?;
        Ok(RaftMessage {
            envelope: Some(envelope),
            body: body.into(),
        })
    }

    /// Calls an RPC whose request and response bodies are openraft messages.
    async fn call<T, R, F>(
        &self,
        body: &T,
        limit: Duration,
        method: impl FnOnce(RaftClient<PeerChannel>, RaftMessage) -> F,
    ) -> Result<R, Status>
    where
        T: WireMessage,
        R: WireMessage,
        F: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let message = self.message(body)?;
        let response = with_timeout(limit, method(self.rpc()?, message)).await?;
        wire::read(&response.body).map_err(unreadable)
    }

    /// Like `call`, with errors converted to openraft's `RPCError`.
    async fn raft_rpc<T, R, F>(
        &self,
        body: &T,
        action: RPCTypes,
        limit: Duration,
        method: impl FnOnce(RaftClient<PeerChannel>, RaftMessage) -> F,
    ) -> Result<R, RPCError<Types>>
    where
        T: WireMessage,
        R: WireMessage,
        F: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let called = self.call(body, limit, method).await;
        called.map_err(|error| self.rpc_failed(&error, action, limit))
    }

    async fn send_snapshot(
        &self,
        head: &(Vote, SnapshotMeta),
        file: SnapshotFile,
    ) -> Result<SnapshotResponse<Types>, Status> {
        let envelope = self.envelope();
        let head = wire::write(head, envelope.protocol).map_err(unreadable)?;
        let (pieces, queue) = tokio::sync::mpsc::channel(CHUNKS_MAX);
        let read = async move {
            let first = SnapshotPiece {
                envelope: Some(envelope),
                head: head.into(),
                ..SnapshotPiece::default()
            };
            if pieces.send(first).await.is_err() {
                return Ok(());
            }
            let mut offset = 0;
            loop {
                let file = file.clone();
                let piece = move || file.read_chunk(offset, CHUNK_BYTES);
                let bytes = tokio::task::spawn_blocking(piece).await;
                let bytes = bytes.map_err(io::Error::other)??;
                offset += bytes.len() as u64;
                let piece = SnapshotPiece {
                    bytes: bytes.into(),
                    ..SnapshotPiece::default()
                };
                if piece.bytes.is_empty() || pieces.send(piece).await.is_err() {
                    return Ok::<_, io::Error>(());
                }
            }
        };
        let mut rpc = self.rpc()?;
        let stream = tokio_stream::wrappers::ReceiverStream::new(queue);
        let (sent, response) = tokio::join!(read, rpc.install_snapshot(Request::new(stream)));
        sent.map_err(unreadable)?;
        wire::read(&response?.into_inner().body).map_err(unreadable)
    }

    fn failed(&self, error: &Status) -> Unreachable<Types> {
        let rejected = matches!(
            error.code(),
            tonic::Code::FailedPrecondition | tonic::Code::Unauthenticated
        );
        let tls_rejection = tls::certificate_rejection(error);
        // Log only once, because the call is retried continuously.
        if let Some(reason) = &tls_rejection
            && !self.is_logged.swap(true, Ordering::Relaxed)
        {
            let (address, untrusted) = (&self.address, &codes::config::UNTRUSTED);
            tracing::error!(%address, code = untrusted.code, next = untrusted.next, reason, "TLS certificate verification failed \
                 between this node and a peer");
        }
        if rejected && !self.is_logged.swap(true, Ordering::Relaxed) {
            let (address, text) = (&self.address, error.message());
            tracing::error!(%address, "a peer rejected this node: {text}");
        }
        Unreachable::from_string(format!("{}: {}", self.address, error.message()))
    }

    fn rpc_failed(&self, error: &Status, action: RPCTypes, limit: Duration) -> RPCError<Types> {
        if error.code() == tonic::Code::DeadlineExceeded {
            return RPCError::Timeout(Timeout {
                action,
                id: self.network.identity.id,
                target: self.to,
                timeout: limit,
            });
        }
        RPCError::Unreachable(self.failed(error))
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        // A heartbeat may take almost until the election timeout (see `raft::heartbeat`). An append with entries must
        // also wait for the disk.
        let limit = if rpc.entries.is_empty() {
            option.soft_ttl()
        } else {
            option.soft_ttl().max(APPEND_TIMEOUT)
        };
        let response: AppendResponse = self
            .raft_rpc(
                &rpc,
                RPCTypes::AppendEntries,
                limit,
                |mut client, message| async move { client.append_entries(message).await },
            )
            .await?;
        response.into_result(AppendRange::of(&rpc)).ok_or_else(|| {
            let error = Status::internal("the node reported a conflict before the first entry");
            RPCError::Unreachable(self.failed(&error))
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.raft_rpc(
            &CandidateRequest::new(&rpc),
            RPCTypes::Vote,
            option.soft_ttl(),
            |mut client, message| async move { client.vote(message).await },
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.raft_rpc(
            &CandidateRequest::new(&rpc),
            RPCTypes::Vote,
            option.soft_ttl(),
            |mut client, message| async move { client.pre_vote(message).await },
        )
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + openraft::OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let head = (vote, snapshot.meta);
        let sent = self.send_snapshot(&head, snapshot.snapshot);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = tokio::time::timeout(option.soft_ttl(), sent) => {
                let sent = sent.unwrap_or_else(|_| Err(timed_out()));
                sent.map_err(|error| StreamingError::Unreachable(self.failed(&error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.raft_rpc(
            &request,
            RPCTypes::TransferLeader,
            option.soft_ttl(),
            |mut client, message| async move { client.transfer_leader(message).await },
        )
        .await
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "map_err passes the error by value"
)]
fn unreadable(error: io::Error) -> Status {
    Status::internal(error.to_string())
}
