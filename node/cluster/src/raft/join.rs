//! Cluster discovery: joins an existing cluster or bootstraps a new one.
//!
//! A node that has data or has no peers either is already a member or bootstraps its own cluster. A
//! node with an empty data directory and a peer list asks the peers to identify themselves. If one
//! of them belongs to a cluster, the node asks that cluster's leader to admit it.
//!
//! If no peer belongs to a cluster, the first node in the list bootstraps one, but only after every
//! other peer has responded that it is waiting too. An unreachable peer might belong to a cluster,
//! and there must never be two. Nodes with different peer lists also keep waiting.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcapture_actors::consensus::Consensus as _;
use pgcapture_config::tls;
use pgcapture_engine::{
    cluster::{Command, Node, VersionRange, membership::Difference},
    codes,
    lsn::PgTime,
};
use pgcapture_proto::peer::v1::{
    IdentifyResponse, JoinRequest, join_response, raft_client::RaftClient,
};
use tonic::{Code, Status};

use super::{
    PeerEndpoint, RaftConsensus, RaftError, bootstrap, compare,
    deadline::with_timeout,
    identify::{NodeSpec, identify},
    types::{cluster_of, from_bytes, to_bytes},
};
use crate::{
    peers::Peers,
    store::{Identity, LogWrite, MetaKey, Store, StoreError},
};

/// The delay between discovery rounds.
const DISCOVERY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for a member's response to a join request before asking the next member.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason for waiting is logged once per this many rounds.
const ROUNDS_PER_LOG: u32 = 50;

/// The result of a discovery round.
enum Discovery {
    /// A cluster exists. Holds the addresses of its leaders, then of members that may know the
    /// leader.
    Cluster(Vec<String>),
    /// All other peers are waiting for a cluster too.
    AllWait,
    /// No responding peer belongs to a cluster, but it is not yet safe to bootstrap one.
    NotYet {
        /// The peers that did not respond.
        silent: Vec<String>,
        /// The reason why one of those peers failed, if it is an authentication or certificate
        /// error.
        auth_error: Option<String>,
        /// The differences between the peers' configurations and this node's.
        differ: Vec<Difference>,
    },
}

/// Makes the store a member of its cluster, and publishes the cluster id through `endpoint`. Returns without waiting if
/// the store is already a member. Otherwise waits for the peers indefinitely.
///
/// # Errors
///
/// Fails if the cluster rejects this node, or if the store belongs to another node.
pub async fn join_or_bootstrap(
    store: &Store,
    spec: &NodeSpec,
    peers: &Peers,
    endpoint: &PeerEndpoint,
) -> Result<(), RaftError> {
    if let Some(identity) = store.identity()? {
        let identity = check_name(store, identity, spec)?;
        return check_recovered(store, &identity, spec, peers).await;
    }
    discover(store, spec, peers, endpoint).await?;
    if let Some(identity) = store.identity()? {
        endpoint.set_cluster(identity.cluster);
    }
    Ok(())
}

/// Joins or bootstraps a cluster, for a store that does not belong to one.
async fn discover(
    store: &Store,
    spec: &NodeSpec,
    peers: &Peers,
    endpoint: &PeerEndpoint,
) -> Result<(), RaftError> {
    let others: Vec<String> = spec
        .peers
        .iter()
        .filter(|it| **it != spec.address)
        .cloned()
        .collect();
    if others.is_empty() || !store.is_empty() {
        return bootstrap(store, &spec.name, &spec.address);
    }
    let is_first = spec.peers.first() == Some(&spec.address);
    let mut round = 0;
    loop {
        match identify_all(&others, spec, peers).await? {
            Discovery::Cluster(members) => {
                endpoint.set_waiting_for(format!(
                    "for {} to accept its join request",
                    members.join(" or ")
                ));
                if join(store, spec, peers, &members, endpoint.versions()).await? {
                    return Ok(());
                }
            }
            Discovery::AllWait if is_first => {
                tracing::info!("all peers are waiting; this node is bootstrapping the cluster");
                return bootstrap(store, &spec.name, &spec.address);
            }
            Discovery::AllWait => {
                let first = spec.peers.first().map_or("the first peer", String::as_str);
                endpoint.set_waiting_for(format!("for {first} to bootstrap the cluster"));
            }
            Discovery::NotYet {
                silent,
                auth_error,
                differ,
            } => {
                endpoint.set_waiting_for(if silent.is_empty() {
                    "for all nodes to have the same list of peers".to_owned()
                } else {
                    format!("for {} to respond", silent.join(", "))
                });
                if round % ROUNDS_PER_LOG == 0 {
                    compare::log_differences(&differ);
                    log_unreachable(&silent, auth_error.as_deref());
                }
            }
        }
        round += 1;
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
    }
}

fn log_unreachable(silent: &[String], auth_error: Option<&str>) {
    if silent.is_empty() {
        return;
    }
    let silent = silent.join(", ");
    if let Some(reason) = auth_error {
        let untrusted = &codes::config::UNTRUSTED;
        tracing::error!(code = untrusted.code, next = untrusted.next, %silent, reason, "TLS certificate verification failed \
             between this node and its peers");
    } else {
        let missing = &codes::cluster::NOT_JOINED;
        tracing::warn!(code = missing.code, next = missing.next, %silent, "waiting for peers");
    }
}

/// Checks the configured name against the stored one. Only a node that has always been standalone
/// may be renamed. The store's identity is updated even if the cluster state already has the new
/// name, because other nodes may have joined in the meantime.
fn check_name(store: &Store, identity: Identity, spec: &NodeSpec) -> Result<Identity, RaftError> {
    let state = Arc::clone(&store.state().borrow());
    let me = state.nodes.values().find(|node| node.id == identity.id);
    // Prefer the name in the cluster state, because the name in the store's identity may be older.
    let found = me.map_or_else(|| identity.name.clone(), |me| me.name.clone());
    let is_alone = state.last_node <= 1;
    if found != spec.name && !is_alone {
        return Err(RaftError::Store(StoreError::OtherNode {
            found,
            wanted: spec.name.clone(),
        }));
    }
    if identity.name == spec.name {
        return Ok(identity);
    }
    let renamed = Identity {
        name: spec.name.clone(),
        ..identity
    };
    store.become_member(&renamed, None, &[])?;
    Ok(renamed)
}

/// Asks the other nodes once at restart whether the cluster was recovered without this node. Peers that do not respond
/// are ignored.
///
/// Without this check, two nodes that the recovery dropped could form a quorum of the old cluster.
async fn check_recovered(
    store: &Store,
    identity: &Identity,
    spec: &NodeSpec,
    peers: &Peers,
) -> Result<(), RaftError> {
    let state = Arc::clone(&store.state().borrow());
    let known = state.nodes.values().filter(|node| node.id != identity.id);
    let mut others: BTreeSet<&str> = known.map(|node| node.address.as_str()).collect();
    others.extend(spec.peers.iter().map(String::as_str));
    others.remove(spec.address.as_str());
    let requests = others
        .into_iter()
        .map(|address| identify(address, spec, Some(identity), peers));
    let responses = join_all(requests).await;
    let mut rejections = responses
        .iter()
        .filter_map(|response| response.as_ref().err());
    let is_recovered =
        |error: &&Status| error.message().starts_with(codes::cluster::RECOVERED.code);
    rejections
        .find(is_recovered)
        .map_or(Ok(()), |error| Err(rejection_error(error)))
}

impl RaftConsensus {
    /// Updates this node's name and address in the cluster state if they have changed. If the
    /// proposal fails, logs a warning and continues.
    ///
    /// # Errors
    ///
    /// Fails if this node was removed from the cluster.
    pub async fn introduce(&self, spec: &NodeSpec) -> Result<(), RaftError> {
        let identity = self.identity();
        let state = self.state();
        let known = state
            .borrow()
            .nodes
            .values()
            .find(|node| node.id == identity.id)
            .cloned();
        if known.is_none() && !self.is_alone() {
            return Err(RaftError::Coded {
                error_code: &codes::cluster::REMOVED,
                text: format!("node \"{}\" was removed from its cluster", identity.name),
            });
        }
        let is_new = |node: &Node| node.name != spec.name || node.address != spec.address;
        if known.as_ref().is_some_and(|node| !is_new(node)) {
            return Ok(());
        }
        let mut commands = Vec::new();
        if let Some(old) = known.as_ref().filter(|node| node.name != spec.name) {
            let name = old.name.clone();
            commands.push(Command::RemoveNode { name });
        }
        let joined_at = known.map_or(PgTime(0), |node| node.joined_at);
        commands.push(Command::AddNode(Node {
            name: spec.name.clone(),
            id: identity.id,
            address: spec.address.clone(),
            joined_at,
        }));
        for command in commands {
            if let Err(error) = self.propose(command).await {
                tracing::warn!(%error, "cannot publish this node's address to the cluster yet");
            }
        }
        Ok(())
    }
}

async fn identify_all(
    others: &[String],
    spec: &NodeSpec,
    peers: &Peers,
) -> Result<Discovery, RaftError> {
    let requests = others
        .iter()
        .map(|address| identify(address, spec, None, peers));
    let responses = join_all(requests).await;
    evaluate(spec, others.iter().zip(responses))
}

/// Evaluates the responses of all other nodes in the peer list.
fn evaluate<'a>(
    spec: &NodeSpec,
    responses: impl Iterator<Item = (&'a String, Result<IdentifyResponse, Status>)>,
) -> Result<Discovery, RaftError> {
    let (mut members, mut silent, mut differ) = (Vec::new(), Vec::new(), Vec::new());
    let mut auth_error = None;
    for (address, response) in responses {
        match response {
            Ok(response) if !response.cluster.is_empty() => {
                if !response.leader.is_empty() {
                    members.insert(0, response.leader);
                }
                members.push(address.clone());
            }
            Ok(response) => differ.extend(compare::with(spec, address, response)),
            Err(error) if error.code() == Code::FailedPrecondition => {
                return Err(rejection_error(&error));
            }
            Err(error) => {
                silent.push(address.clone());
                auth_error = auth_error.or_else(|| auth_failure(&error));
            }
        }
    }
    Ok(if !members.is_empty() {
        Discovery::Cluster(members)
    } else if silent.is_empty() && differ.is_empty() {
        Discovery::AllWait
    } else {
        Discovery::NotYet {
            silent,
            auth_error,
            differ,
        }
    })
}

/// Returns the reason if the error is due to a certificate, a token or a role.
fn auth_failure(error: &Status) -> Option<String> {
    let is_denied = matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied);
    tls::certificate_rejection(error).or_else(|| is_denied.then(|| error.message().to_owned()))
}

/// Sends a join request to the members in turn, leaders first. Returns whether one of them admitted
/// this node.
async fn join(
    store: &Store,
    spec: &NodeSpec,
    peers: &Peers,
    members: &[String],
    versions: VersionRange,
) -> Result<bool, RaftError> {
    let request = join_request_id(store)?;
    let mut candidates = members.to_vec();
    while let Some(address) = (!candidates.is_empty()).then(|| candidates.remove(0)) {
        let request = JoinRequest {
            protocol: versions.oldest,
            name: spec.name.clone(),
            address: spec.address.clone(),
            request: request.to_vec().into(),
            newest: versions.newest,
        };
        let Ok(channel) = peers.channel(&address) else {
            continue;
        };
        let mut rpc = RaftClient::new(channel);
        match with_timeout(JOIN_TIMEOUT, rpc.join(request))
            .await
            .map(|response| response.end)
        {
            Ok(Some(join_response::End::Joined(joined))) => {
                let cluster = cluster_of(&joined.cluster);
                let identity = Identity {
                    cluster: cluster.ok_or_else(|| {
                        RaftError::broken("the join response has no valid cluster id")
                    })?,
                    id: joined.id,
                    name: spec.name.clone(),
                };
                store.become_member(&identity, None, &[])?;
                tracing::info!(cluster = %identity.cluster, id = identity.id, "joined");
                return Ok(true);
            }
            Err(error) if error.code() == Code::FailedPrecondition => {
                return Err(rejection_error(&error));
            }
            Ok(Some(join_response::End::NotLeader(_)) | None) => {}
            Err(error) => {
                tracing::debug!(%address, %error, "a member has not accepted this node's join request yet");
            }
        }
    }
    Ok(false)
}

/// Returns the request id that makes joining idempotent. It is persisted, so that it survives a
/// crash between being admitted and recording that.
fn join_request_id(store: &Store) -> Result<[u8; 16], RaftError> {
    if let Some(bytes) = store.meta(MetaKey::Joining)? {
        return Ok(from_bytes(&bytes)?);
    }
    let request: [u8; 16] = rand::random();
    store.write_log(&[LogWrite::Set(MetaKey::Joining, to_bytes(&request)?)])?;
    Ok(request)
}

/// Converts a peer's rejection to a `RaftError` with the peer's error code.
fn rejection_error(error: &Status) -> RaftError {
    let message = error.message();
    let coded = message.split_once(": ");
    let error_code = coded.and_then(|(code, _)| codes::find(code));
    let text = match (error_code, coded) {
        (Some(_), Some((_, text))) => text,
        _ => message,
    };
    let text = text.rsplit_once("; next: ").map_or(text, |(text, _)| text);
    RaftError::Coded {
        error_code: error_code.unwrap_or(&codes::cluster::NOT_JOINED),
        text: text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> NodeSpec {
        NodeSpec {
            name: "n1".to_owned(),
            address: "a:1".to_owned(),
            peers: vec!["a:1".to_owned(), "b:1".to_owned()],
        }
    }

    fn response(peers: &[&str]) -> IdentifyResponse {
        IdentifyResponse {
            address: "b:1".to_owned(),
            peers: peers.iter().map(|peer| (*peer).to_owned()).collect(),
            ..IdentifyResponse::default()
        }
    }

    fn evaluated(response: Result<IdentifyResponse, Status>) -> Discovery {
        evaluate(&spec(), std::iter::once((&"b:1".to_owned(), response))).unwrap()
    }

    #[test]
    fn a_cluster_bootstraps_only_when_all_nodes_wait_with_the_same_peer_list() {
        let same = evaluated(Ok(response(&["a:1", "b:1"])));
        assert!(matches!(same, Discovery::AllWait));
        // With the first of these lists, both nodes would bootstrap a cluster.
        for list in [&["b:1", "a:1"][..], &["a:1", "b:1", "c:1"], &[]] {
            let Discovery::NotYet { silent, differ, .. } = evaluated(Ok(response(list))) else {
                panic!("{list:?}")
            };
            assert_eq!((silent.len(), differ.len()), (0, 1));
        }
        let Discovery::NotYet { silent, .. } = evaluated(Err(Status::unavailable("away"))) else {
            panic!("expected NotYet, because no peer responds")
        };
        assert_eq!(silent, ["b:1"]);
    }

    #[test]
    fn an_existing_cluster_is_joined_regardless_of_its_peer_list() {
        let member = IdentifyResponse {
            cluster: vec![1; 16].into(),
            leader: "c:1".to_owned(),
            ..response(&["c:1"])
        };
        let Discovery::Cluster(members) = evaluated(Ok(member)) else {
            panic!("a member")
        };
        assert_eq!(members, ["c:1", "b:1"]);
    }
}
