//! Proposing Raft entries from any node. Also implements the cursor store, so acknowledgements
//! become durable here.
//!
//! The leader proposes locally. Any other node forwards the proposal to the current leader over the
//! peer API, and retries with the same request id until the deadline, even across leader changes.
//! When a proposal returns, this node has applied it.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::FutureExt as _;
use openraft::{
    ReadPolicy,
    async_runtime::watch::WatchReceiver as _,
    errors::{ClientWriteError, LinearizableReadError, RaftError as OpenraftError},
};
use pgcapture_actors::{
    consensus::{Consensus, Leadership, ProposeError},
    cursors::{
        ACKED_RUNS_MAX, CURSOR_SAVE_INTERVAL, Cursor, CursorError, CursorStore, SubscriptionId,
    },
};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{
        Command, CommandResponse, CursorCommand, Outcome, OwnershipCommand, Proposal, Request,
        RequestId, State,
    },
    codes,
};
use tokio::sync::watch;

use super::{
    RaftConsensus,
    network::Forwarded,
    types::{ENTRY_BYTES_MAX, Peer, to_bytes},
};
use crate::{
    low_watermarks::LowWatermarks,
    store::{Identity, VALUE_BYTES_MAX},
};

/// If a quorum does not confirm the leader within this time, it may have elected another one.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum delay before a retry while no leader is available.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// In a cluster, the interval for saving committed positions that no caller waits for. Every save
/// adds an entry to every node's Raft log.
const CLUSTER_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The approximate maximum size of the committed positions in one entry. More are split over
/// several entries.
const CURSOR_BYTES_MAX: usize = ENTRY_BYTES_MAX / 2;

/// Above this size, the cluster state accepts no more sources, replicas or subscription owners. The
/// remaining quarter of the store's value size limit is reserved for concurrent proposals, and for
/// gaps, epochs and attestations, which are never rejected for size.
pub(super) const STATE_BYTES_MAX: usize = VALUE_BYTES_MAX / 4 * 3;

/// The location of the leader.
enum Route {
    Local,
    Remote(u64, Peer),
    NoLeader,
}

impl RaftConsensus {
    /// Commits a proposal under a new request id.
    async fn commit(&self, proposal: Proposal) -> Result<CommandResponse, ProposeError> {
        let id = RequestId(rand::random());
        self.commit_request(Request { id, proposal }).await
    }

    /// Commits a request. It is applied only once, however often this is called with the same id.
    pub(super) async fn commit_request(
        &self,
        request: Request,
    ) -> Result<CommandResponse, ProposeError> {
        let broken = |error: std::io::Error| ProposeError::Store {
            reason: error.to_string(),
        };
        let bytes = to_bytes(&request).map_err(broken)?;
        if bytes.len() > ENTRY_BYTES_MAX {
            return Err(ProposeError::TooLarge {
                bytes: bytes.len(),
                bytes_max: ENTRY_BYTES_MAX,
            });
        }
        self.state().borrow().check_readable(&request.proposal)?;
        check_state_size(&request.proposal, self.inner.store.state_bytes())?;
        let mut seen = String::new();
        let driven = self.drive(&request, &bytes, &mut seen).boxed();
        match self.with_quorum_timeout(driven).await {
            Some(outcome) => Ok(outcome??),
            None => {
                self.reject_if_full()?;
                Err(ProposeError::Unavailable { reason: seen })
            }
        }
    }

    /// Awaits an operation that needs a quorum. Returns `None` on a timeout, or after `give_up` was
    /// called.
    pub(super) async fn with_quorum_timeout<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let work = tokio::time::timeout(self.inner.network.proposal_timeout, work);
        let done = self.inner.given_up.run_until_cancelled(work).await;
        done.and_then(Result::ok)
    }

    /// Fails if this node's store is waiting for disk space, because nothing can be committed then.
    fn reject_if_full(&self) -> Result<(), ProposeError> {
        if !self.inner.store.is_full() {
            return Ok(());
        }
        let code = codes::node::STORE_FAILED.code;
        Err(ProposeError::Store {
            reason: format!("{code}: the disk of the node's store is full"),
        })
    }

    /// Retries the proposal until it has an outcome.
    async fn drive(
        &self,
        request: &Request,
        bytes: &[u8],
        seen: &mut String,
    ) -> Result<Outcome, ProposeError> {
        loop {
            match self.route() {
                Route::Local => {
                    if let Some((outcome, _)) = self.propose_here(request.clone()).await? {
                        return Ok(outcome);
                    }
                }
                Route::Remote(id, peer) => {
                    let client = self.inner.network.client(id, &peer);
                    match client.propose(bytes).await {
                        Ok(Forwarded::Done { outcome, index }) => {
                            self.wait_applied(index).await?;
                            return Ok(outcome);
                        }
                        Ok(Forwarded::NotLeader) => {}
                        // A leader whose disk fails shuts down, so retry: the next leader may
                        // commit the proposal.
                        Ok(Forwarded::Failed(reason)) => {
                            *seen = format!("node {}: {reason}", peer.name);
                        }
                        Err(error) => *seen = format!("node {}: {error}", peer.name),
                    }
                }
                Route::NoLeader => "no leader is known".clone_into(seen),
            }
            self.wait_for_change().await;
        }
    }

    /// Proposes on this node. Returns `None` if this node is not the leader.
    pub(crate) async fn propose_here(
        &self,
        request: Request,
    ) -> Result<Option<(Outcome, u64)>, ProposeError> {
        self.reject_if_full()?;
        // Check again here, because the forwarding node may support a newer protocol version than
        // other nodes.
        self.state().borrow().check_readable(&request.proposal)?;
        match self.inner.raft.client_write(request).boxed().await {
            Ok(written) => {
                let index = written.log_id.index();
                let outcome = written.data.0;
                let outcome = outcome.ok_or_else(|| ProposeError::Store {
                    reason: "an entry was applied without an outcome".to_owned(),
                })?;
                Ok(Some((outcome, index)))
            }
            Err(OpenraftError::APIError(ClientWriteError::ForwardToLeader(_))) => Ok(None),
            Err(error) => Err(ProposeError::Store {
                reason: error.to_string(),
            }),
        }
    }

    /// Returns the read index, which covers everything committed before the call. Returns `None` if
    /// this node is not the leader.
    pub async fn read_index_here(&self) -> Result<Option<u64>, ProposeError> {
        let read = self.inner.raft.get_read_log_id(ReadPolicy::ReadIndex).await;
        match read {
            Ok((read, _)) => Ok(Some(read.index())),
            Err(OpenraftError::APIError(
                LinearizableReadError::ForwardToLeader(_)
                | LinearizableReadError::QuorumNotEnough(_),
            )) => Ok(None),
            Err(error) => Err(ProposeError::Store {
                reason: error.to_string(),
            }),
        }
    }

    /// Waits until this node has applied everything that was committed before the call.
    pub(super) async fn catch_up(&self) -> Result<(), ProposeError> {
        if self.is_alone() {
            return Ok(());
        }
        let attempt = self.with_quorum_timeout(async {
            loop {
                // Callers that arrive while a request is in flight share the next request.
                let read_index = self
                    .inner
                    .read_index
                    .call(|| self.request_read_index().boxed())
                    .await;
                let broken = |reason| ProposeError::Store { reason };
                if let Some(index) = read_index.map_err(broken)? {
                    return self.wait_applied(index).await;
                }
                self.wait_for_change().await;
            }
        });
        attempt.await.unwrap_or_else(|| {
            Err(ProposeError::Unavailable {
                reason: String::new(),
            })
        })
    }

    /// Asks the leader once for the read index. Returns `None` if no leader can provide it now.
    async fn request_read_index(&self) -> Result<Option<u64>, String> {
        Ok(match self.route() {
            Route::Local => self
                .read_index_here()
                .await
                .map_err(|error| error.to_string())?,
            Route::Remote(id, peer) => {
                let client = self.inner.network.client(id, &peer);
                client.read_index().await.ok().flatten()
            }
            Route::NoLeader => None,
        })
    }

    async fn wait_applied(&self, index: u64) -> Result<(), ProposeError> {
        let wait = self
            .inner
            .raft
            .wait(Some(self.inner.network.proposal_timeout));
        let applied = wait.applied_index_at_least(Some(index), "the entry is applied on this node");
        applied
            .await
            .map(drop)
            .map_err(|error| ProposeError::Unavailable {
                reason: error.to_string(),
            })
    }

    /// Returns this node's name in the cluster state. A node that has always been standalone may
    /// have been renamed.
    fn name_now(&self) -> String {
        let Identity { id, name, .. } = &self.inner.identity;
        let state = self.state();
        let state = state.borrow();
        let me = state.nodes.values().find(|node| node.id == *id);
        me.map_or(name, |node| &node.name).clone()
    }

    /// Proposes one entry, and returns the subscriptions whose position was rejected.
    async fn save_part(
        &self,
        cursors: Vec<(SubscriptionId, Cursor)>,
    ) -> Result<Vec<SubscriptionId>, CursorError> {
        let save = CursorCommand::Save {
            by: self.name_now(),
            cursors: cursors.clone(),
        };
        let replicated = self.commit(Proposal::Cursors(save)).await;
        replicated.map_err(cursor_error)?;
        Ok(self.rejected_cursors(cursors))
    }

    /// Returns the subscriptions whose stored position differs from the proposed one. This node
    /// must already have applied the entry.
    fn rejected_cursors(&self, cursors: Vec<(SubscriptionId, Cursor)>) -> Vec<SubscriptionId> {
        self.inner.store.with_cursors(|known| {
            let is_refused = |(id, cursor): &(SubscriptionId, Cursor)| {
                known.get(id).is_none_or(|known| **known != *cursor)
            };
            let rejected = cursors.into_iter().filter(is_refused);
            rejected.map(|(id, _)| id).collect()
        })
    }

    fn route(&self) -> Route {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let Some(id) = metrics.current_leader else {
            return Route::NoLeader;
        };
        if id == self.inner.identity.id {
            return Route::Local;
        }
        let members = metrics.membership_config.membership();
        members
            .get_node(&id)
            .map_or(Route::NoLeader, |peer| Route::Remote(id, peer.clone()))
    }

    /// Waits for a leadership change, for at most `RETRY_AFTER`.
    async fn wait_for_change(&self) {
        let mut leadership = self.inner.leadership.subscribe();
        leadership.mark_unchanged();
        // The result does not matter, because the next attempt looks up the leader again.
        let _woken = tokio::time::timeout(RETRY_AFTER, leadership.changed()).await;
    }
}

/// Checks whether a proposal is allowed when the encoded cluster state has `state_bytes` bytes.
///
/// Additions are rejected when the state is close to the size that a node can no longer read back.
/// Proposals that shrink the state, move existing items, or must always be recorded are allowed.
/// Claims are batched, and a batch is allowed as a whole if any of its claims replaces a failed
/// owner.
///
/// # Errors
///
/// Returns [`ProposeError::StateFull`] if the proposal is not allowed.
pub(super) fn check_state_size(
    proposal: &Proposal,
    state_bytes: usize,
) -> Result<(), ProposeError> {
    let adds = match proposal {
        Proposal::State(Command::Ownership(OwnershipCommand::Claim { claims, .. })) => {
            claims.iter().all(|claim| claim.instead_of.is_none())
        }
        Proposal::State(command) => matches!(
            command,
            Command::AddSource(_)
                | Command::AddGuardedSource { .. }
                | Command::AddRecord(_)
                | Command::AddReplica(_)
                | Command::AddFollower(_)
        ),
        Proposal::Cursors(_) => false,
    };
    if adds && state_bytes >= STATE_BYTES_MAX {
        return Err(ProposeError::StateFull {
            bytes: state_bytes,
            bytes_max: STATE_BYTES_MAX,
        });
    }
    Ok(())
}

#[async_trait]
impl Consensus for RaftConsensus {
    async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        self.commit(Proposal::State(command)).await
    }

    fn state(&self) -> watch::Receiver<std::sync::Arc<State>> {
        self.inner.store.state()
    }

    fn routes(&self) -> watch::Receiver<std::sync::Arc<State>> {
        self.inner.store.routes()
    }

    async fn wait_until_current(&self) -> Result<(), ProposeError> {
        self.catch_up().await
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        if self.inner.heartbeat.is_confirmed().await {
            return Ok(());
        }
        let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, self.read_index_here());
        match confirmed.await {
            Ok(read) => read?.map(drop).ok_or_else(|| ProposeError::Unavailable {
                reason: "this node is not the leader".to_owned(),
            }),
            Err(_) => Err(ProposeError::Unavailable {
                reason: "no quorum confirmed that this node is the leader".to_owned(),
            }),
        }
    }
}

impl LowWatermarks for RaftConsensus {
    fn low_watermark(&self, stream: &str) -> Option<Checkpoint> {
        self.inner
            .store
            .with_cursors(|cursors| cursors.low_watermark(stream))
    }

    fn cursors(&self, stream: &str) -> Vec<(String, Arc<Cursor>)> {
        let named = |(name, cursor): (&str, &Arc<Cursor>)| (name.to_owned(), Arc::clone(cursor));
        let store = &self.inner.store;
        store.with_cursors(|cursors| cursors.of_consumers(stream).map(named).collect())
    }

    fn moves(&self) -> watch::Receiver<u64> {
        self.inner.store.cursor_moves()
    }
}

#[async_trait]
impl CursorStore for RaftConsensus {
    async fn load(&self, id: &SubscriptionId) -> Result<Option<Cursor>, CursorError> {
        self.catch_up().await.map_err(cursor_error)?;
        let load = |cursor: &std::sync::Arc<Cursor>| Cursor::clone(cursor);
        Ok(self
            .inner
            .store
            .with_cursors(|cursors| cursors.get(id).map(load)))
    }

    async fn save(
        &self,
        cursors: Vec<(SubscriptionId, Cursor)>,
    ) -> Result<Vec<SubscriptionId>, CursorError> {
        let mut rejected = Vec::new();
        let mut part = Vec::new();
        let mut bytes = 0;
        for (id, mut cursor) in cursors {
            cursor.acked_above.truncate(ACKED_RUNS_MAX);
            let length = to_bytes(&(&id, &cursor)).map_or(0, |bytes| bytes.len());
            if bytes + length > CURSOR_BYTES_MAX && !part.is_empty() {
                rejected.extend(self.save_part(std::mem::take(&mut part)).await?);
                bytes = 0;
            }
            bytes += length;
            part.push((id, cursor));
        }
        rejected.extend(self.save_part(part).await?);
        Ok(rejected)
    }

    async fn seek(&self, id: &SubscriptionId, mut cursor: Cursor) -> Result<bool, CursorError> {
        cursor.acked_above.truncate(ACKED_RUNS_MAX);
        let cursors = vec![(id.clone(), cursor)];
        let seek = CursorCommand::Seek {
            by: self.name_now(),
            cursors: cursors.clone(),
        };
        let replicated = self.commit(Proposal::Cursors(seek)).await;
        replicated.map_err(cursor_error)?;
        Ok(self.rejected_cursors(cursors).is_empty())
    }

    async fn remove(&self, id: &SubscriptionId) -> Result<(), CursorError> {
        let remove = CursorCommand::Remove(id.clone());
        self.commit(Proposal::Cursors(remove))
            .await
            .map(drop)
            .map_err(cursor_error)
    }

    async fn list(&self) -> Result<Vec<(SubscriptionId, Cursor)>, CursorError> {
        self.catch_up().await.map_err(cursor_error)?;
        Ok(self.inner.store.with_cursors(|cursors| {
            let owned = |(id, cursor): (&SubscriptionId, &std::sync::Arc<Cursor>)| {
                (id.clone(), Cursor::clone(cursor))
            };
            cursors.iter().map(owned).collect()
        }))
    }

    fn local_positions(&self) -> Vec<(SubscriptionId, Checkpoint)> {
        self.inner.store.with_cursors(|cursors| {
            let low_watermark = |(id, cursor): (&SubscriptionId, &std::sync::Arc<Cursor>)| {
                (id.clone(), cursor.low_watermark)
            };
            cursors.iter().map(low_watermark).collect()
        })
    }

    fn save_interval(&self) -> Duration {
        if self.is_alone() {
            CURSOR_SAVE_INTERVAL
        } else {
            CLUSTER_SAVE_INTERVAL
        }
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "map_err passes the error by value"
)]
fn cursor_error(error: ProposeError) -> CursorError {
    let error_code = match error {
        ProposeError::Rejected(_) | ProposeError::Store { .. } => &codes::gateway::CURSOR_NOT_SAVED,
        ProposeError::Unavailable { .. }
        | ProposeError::TooLarge { .. }
        | ProposeError::StateFull { .. } => error.error_code(),
    };
    CursorError {
        error_code,
        reason: error.text(),
    }
}
