//! Handlers for Raft RPCs from other members, called by `pgcapture_server::rpc::raft`.
//!
//! Requests are rejected if they come from another cluster, use an unsupported protocol version, or
//! are addressed to another node. This happens when addresses are reassigned to other machines or
//! data directories are copied.

use std::{
    fs,
    io::{self, Write as _},
    path::PathBuf,
};

use openraft::{
    async_runtime::watch::WatchReceiver as _,
    raft::{AppendEntriesRequest, TransferLeaderRequest},
};
use pgcapture_engine::{
    cluster::{Outcome, Request},
    codes::{self, ErrorCode},
};
use pgcapture_proto::{peer::v1::Envelope, status::status};
use tonic::Status;

use super::{
    RaftConsensus,
    messages::{AppendRange, AppendResponse, CandidateRequest},
    snapshot::{Snapshot, SnapshotFile, Snapshots},
    types::{SnapshotMeta, Types, Vote, cluster_of, from_bytes, to_bytes},
    wire::{self, WireMessage},
};
use crate::store::ClusterId;

/// An RPC whose body is an openraft message.
#[derive(Clone, Copy, Debug)]
pub enum Call {
    /// AppendEntries.
    Append,
    /// RequestVote.
    Vote,
    /// Asks whether a vote would be granted.
    PreVote,
    /// A leadership transfer.
    Transfer,
}

/// A snapshot that is being received.
pub struct Incoming {
    vote: Vote,
    meta: SnapshotMeta,
    /// The protocol version that the sender uses.
    protocol: u32,
    file: fs::File,
    path: PathBuf,
    snapshots: Snapshots,
    bytes: u64,
}

/// The maximum size of a snapshot, which is more than the largest possible replicated state.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;

impl RaftConsensus {
    /// Rejects a request with the wrong protocol version, cluster or recipient.
    pub fn admit(&self, envelope: Option<&Envelope>) -> Result<(), Status> {
        let envelope =
            envelope.ok_or_else(|| Status::invalid_argument("the request has no envelope"))?;
        let identity = &self.inner.identity;
        let versions = self.inner.network.versions();
        if !versions.contains(envelope.protocol) {
            let what = format!(
                "node {} supports protocol version {versions}, but the caller uses {}",
                identity.name, envelope.protocol
            );
            return Err(rejection(&codes::cluster::OTHER_PROTOCOL, &what));
        }
        let cluster = cluster_of(&envelope.cluster);
        self.reject_former_cluster(cluster)?;
        if cluster != Some(identity.cluster) {
            let what = format!(
                "node {} belongs to cluster {}",
                identity.name, identity.cluster
            );
            return Err(rejection(&codes::cluster::OTHER_CLUSTER, &what));
        }
        if envelope.to != identity.id {
            let what = format!(
                "node {} received a request addressed to a different node",
                identity.name
            );
            return Err(Status::unavailable(what));
        }
        Ok(())
    }

    /// Rejects a node whose data is from before the cluster was recovered.
    pub fn reject_former_cluster(&self, cluster: Option<ClusterId>) -> Result<(), Status> {
        if !cluster.is_some_and(|cluster| self.inner.former_cluster_ids.contains(&cluster)) {
            return Ok(());
        }
        let name = &self.inner.identity.name;
        let what = format!("node {name} and its cluster were recovered without this node");
        Err(rejection(&codes::cluster::RECOVERED, &what))
    }

    /// Like [`Self::admit`], and also rejects a node that was removed.
    pub fn admit_member(&self, envelope: Option<&Envelope>) -> Result<(), Status> {
        self.admit(envelope)?;
        let from = envelope.map_or(0, |envelope| envelope.from);
        let state = self.inner.store.state();
        let is_known = state.borrow().nodes.values().any(|node| node.id == from);
        if is_known {
            return Ok(());
        }
        Err(rejection(
            &codes::cluster::REMOVED,
            &format!("node id {from} is not a cluster member"),
        ))
    }

    /// Passes an RPC to openraft, and encodes the response in the request's protocol version.
    pub async fn call(&self, call: Call, protocol: u32, body: &[u8]) -> Result<Vec<u8>, Status> {
        let raft = &self.inner.raft;
        let own_vote = || raft.server_metrics().borrow_watched().vote;
        match call {
            Call::Append => {
                let rpc: AppendEntriesRequest<Types> = read(body)?;
                let range = AppendRange::of(&rpc);
                let result = raft.append_entries(rpc).await;
                encode_response(result.map(|it| AppendResponse::new(&it, range)), protocol)
            }
            Call::Vote => {
                let mut rpc: CandidateRequest = read(body)?;
                // If this node knows that the leader is down, it can vote without waiting for the
                // leader's lease to expire.
                rpc.is_transfer |= self.has_lost_leader();
                encode_response(raft.vote(rpc.into_request(own_vote())).await, protocol)
            }
            Call::PreVote => {
                let rpc: CandidateRequest = read(body)?;
                encode_response(raft.pre_vote(rpc.into_request(own_vote())).await, protocol)
            }
            Call::Transfer => {
                let rpc: TransferLeaderRequest<Types> = read(body)?;
                encode_response(raft.handle_transfer_leader(rpc).await, protocol)
            }
        }
    }

    /// Proposes a forwarded request. Returns `None` if this node is not the leader.
    pub async fn propose_bytes(
        &self,
        request: &[u8],
    ) -> Result<Result<Option<(Vec<u8>, u64)>, String>, Status> {
        let request: Request = from_bytes(request).map_err(|error| unreadable(&error))?;
        match self.propose_here(request).await {
            Ok(None) => Ok(Ok(None)),
            Ok(Some((outcome, index))) => {
                let outcome = to_bytes::<Outcome>(&outcome).map_err(broken)?;
                Ok(Ok(Some((outcome, index))))
            }
            Err(error) => Ok(Err(error.to_string())),
        }
    }

    /// Returns the leader's address, or an empty string if it is unknown.
    pub fn leader_address(&self) -> String {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let leader = metrics.current_leader.and_then(|id| members.get_node(&id));
        leader.map(|peer| peer.address.clone()).unwrap_or_default()
    }

    /// Returns the last log id, encoded for the given protocol version. Empty if the Raft log has
    /// no entry.
    pub fn last_log_id(&self, protocol: u32) -> Vec<u8> {
        let last = self.inner.log.last_log_id().ok().flatten();
        let bytes = last.map(|last| wire::write(&last, protocol));
        bytes.and_then(Result::ok).unwrap_or_default()
    }

    /// Starts receiving a snapshot.
    pub fn receive(&self, protocol: u32, head: &[u8]) -> Result<Incoming, Status> {
        let (vote, meta) = read(head)?;
        let (file, path) = self.inner.snapshots.receive().map_err(broken)?;
        Ok(Incoming {
            vote,
            meta,
            protocol,
            file,
            path,
            snapshots: self.inner.snapshots.clone(),
            bytes: 0,
        })
    }

    /// Validates and installs a fully received snapshot.
    pub async fn install(&self, incoming: Incoming) -> Result<Vec<u8>, Status> {
        let protocol = incoming.protocol;
        let checked = tokio::task::spawn_blocking(move || incoming.finish()).await;
        let (vote, snapshot) = checked.map_err(|error| Status::internal(error.to_string()))??;
        let installed = self.inner.raft.install_full_snapshot(vote, snapshot).await;
        encode_response(installed, protocol)
    }
}

impl Incoming {
    /// Appends a chunk. Blocks, but only for a write to the page cache.
    pub fn add(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.bytes += bytes.len() as u64;
        if self.bytes > SNAPSHOT_BYTES_MAX {
            return Err(Status::resource_exhausted("the snapshot is too large"));
        }
        self.file.write_all(bytes).map_err(broken)
    }

    /// Checks that the snapshot is complete, belongs to this cluster and matches its announced
    /// metadata.
    fn finish(self) -> Result<(Vote, Snapshot), Status> {
        let file = self.file.try_clone().map_err(broken)?;
        let snapshot = SnapshotFile::of(file);
        let meta = self.snapshots.check(&snapshot).map_err(|error| {
            rejection(
                &codes::cluster::OTHER_CLUSTER,
                &format!("the snapshot was rejected: {error}"),
            )
        })?;
        if meta.signature() != self.meta.signature() {
            return Err(Status::invalid_argument(
                "the snapshot does not match its announced metadata",
            ));
        }
        let meta = self.meta.clone();
        Ok((self.vote, Snapshot { meta, snapshot }))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        // The open file stays readable after it is unlinked. If the removal fails, the next start
        // removes the file.
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(%error, file = %self.path.display(), "cannot remove the temporary file of a \
                 received snapshot");
        }
    }
}

/// Builds the status that rejects a peer's request. The request must not be retried unchanged.
pub fn rejection(error_code: &'static ErrorCode, what: &str) -> Status {
    let coded = status(error_code.code, what, error_code.next);
    let mut rejected = Status::failed_precondition(coded.message());
    *rejected.metadata_mut() = coded.metadata().clone();
    rejected
}

fn read<T: WireMessage>(bytes: &[u8]) -> Result<T, Status> {
    wire::read(bytes).map_err(|error| unreadable(&error))
}

fn unreadable(error: &io::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

fn encode_response<T: WireMessage, E: std::fmt::Display>(
    response: Result<T, E>,
    protocol: u32,
) -> Result<Vec<u8>, Status> {
    let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
    wire::write(&response, protocol).map_err(broken)
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "map_err passes the error by value"
)]
fn broken(error: io::Error) -> Status {
    Status::internal(error.to_string())
}
