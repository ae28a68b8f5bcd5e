//! This node's membership in the leader's dump controller, and the task that maintains it.
//!
//! A request that gets no response may or may not have been executed. Neither side then knows which
//! ranges the other considers held, so the membership is ended: the leader gives up the member's
//! ranges, and this node joins again.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcapture_actors::{
    cursors::SubscriptionId,
    dump::{Delivered, DumpError, GiveUpReason, RangeSource, RangeTicket},
};
use pgcapture_engine::{backoff::Backoff, cluster::State};
use pgcapture_proto::peer::v1::{
    FinishRange, GiveUpRange, JoinRanges, PullRange, RangeFailure, RangesChanged, RangesMember,
    ReadRange, peer_ranges_client::PeerRangesClient,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{context::RangesContext, wire};
use crate::peers::PeerChannel;

/// A leader that does not respond within this time counts as unreachable, and the membership ends.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for finishing a range, which appends a Raft log entry that may have to wait for
/// another entry. It is more than twice the time that one entry may take, because ending the
/// membership makes every range of this node be read again.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// The initial back-off before rejoining the leader.
const JOIN_BACKOFF_MIN: Duration = Duration::from_millis(20);

/// The maximum back-off. A leader change interrupts the wait.
const JOIN_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// A membership in a dump controller. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Link {
    transport: Transport,
    /// Cancelled when the membership ends. Its ranges are then assigned again.
    pub(super) closed: CancellationToken,
}

/// Keeps this node a member of the current leader's dump controller.
#[derive(Debug)]
pub(super) struct LeaderTracker {
    pub(super) context: RangesContext,
    /// Incremented whenever a range may have become available.
    pub(super) changes: watch::Sender<u64>,
    /// The current membership, or `None` while there is no leader.
    pub(super) link: watch::Sender<Option<Link>>,
}

impl LeaderTracker {
    pub(super) fn new(context: RangesContext) -> Self {
        Self {
            context,
            changes: watch::Sender::default(),
            link: watch::Sender::default(),
        }
    }

    fn notify(&self) {
        self.changes.send_modify(|number| *number += 1);
    }

    fn set_link(&self, link: Option<Link>) {
        if let Some(before) = self.link.send_replace(link) {
            before.closed.cancel();
        }
        self.notify();
    }
}

/// How the controller is reached.
#[derive(Clone, Debug)]
enum Transport {
    /// This node is the leader.
    Local(Arc<dyn RangeSource>),
    /// Another node is the leader.
    Remote(Box<Member>),
}

/// A membership over the peer API.
#[derive(Clone, Debug)]
pub(super) struct Member {
    client: PeerRangesClient<PeerChannel>,
    member: RangesMember,
}

impl Link {
    fn new(transport: Transport) -> Self {
        let closed = CancellationToken::new();
        Self { transport, closed }
    }

    pub(super) async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        let Member { mut client, member } = match &self.transport {
            Transport::Local(local) => return local.pull(id).await,
            Transport::Remote(member) => Member::clone(member),
        };
        let request = PullRange {
            member: Some(member),
            stream: id.stream.clone(),
            consumer: id.consumer.clone(),
        };
        // A lost response ends the membership, because no session would hold a range assigned in
        // that response.
        let pulled = self
            .call_or_end_membership(CALL_TIMEOUT, client.pull(request))
            .await?
            .into_inner();
        check_failure(pulled.failure)?;
        let malformed = || wire::unavailable(wire::MALFORMED);
        let ticket = pulled
            .ticket
            .map(|ticket| wire::to_ticket(ticket).ok_or_else(malformed));
        ticket.transpose()
    }

    /// Notifies the controller that all rows of a range have been read from the server.
    pub(super) async fn was_read(&self, ticket: &RangeTicket) {
        let Member { mut client, member } = match &self.transport {
            Transport::Local(local) => return local.mark_read(ticket).await,
            Transport::Remote(member) => Member::clone(member),
        };
        let number = ticket.number;
        let request = ReadRange {
            member: Some(member),
            number,
        };
        if let Err(error) = with_timeout(CALL_TIMEOUT, client.was_read(request)).await {
            tracing::debug!(number, %error, "cannot notify the leader that a dump range was read");
        }
    }

    pub(super) async fn finish(
        &self,
        ticket: RangeTicket,
        delivered: Delivered,
    ) -> Result<(), DumpError> {
        if self.closed.is_cancelled() {
            // A remote leader gives up this node's ranges on its own. The local controller must be
            // notified: this node may become the leader again, and would then consider the range
            // still running.
            if let Transport::Local(local) = &self.transport {
                local.give_up(ticket, GiveUpReason::Disconnected).await;
            }
            return Err(wire::unavailable(
                "the range was assigned by a different leader",
            ));
        }
        let Member { mut client, member } = match &self.transport {
            Transport::Local(local) => return local.finish(ticket, delivered).await,
            Transport::Remote(member) => Member::clone(member),
        };
        let request = FinishRange {
            member: Some(member),
            number: ticket.number,
            row_count: delivered.row_count,
            bytes: delivered.bytes,
        };
        let finished = self
            .call_or_end_membership(FINISH_TIMEOUT, client.finish(request))
            .await?;
        check_failure(finished.into_inner().failure)
    }

    pub(super) async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        let Member { mut client, member } = match &self.transport {
            Transport::Local(local) => return local.give_up(ticket, reason).await,
            Transport::Remote(member) => Member::clone(member),
        };
        let number = ticket.number;
        let request = GiveUpRange {
            member: Some(member),
            number,
            reason: Some(wire::reason(reason)),
        };
        if let Err(error) = self
            .call_or_end_membership(CALL_TIMEOUT, client.give_up(request))
            .await
        {
            // The failure ended the membership, which gives up all its ranges anyway.
            tracing::debug!(number, %error, "cannot notify the leader that a dump range was released");
        }
    }

    /// Waits for the response to a request that changes which ranges the membership holds. Ends the
    /// membership if there is no response.
    async fn call_or_end_membership<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, DumpError> {
        let response = with_timeout(limit, call).await;
        if let Err(error) = &response
            && !self.closed.is_cancelled()
        {
            let code = error.error_code.code;
            tracing::warn!(code, %error, "call to the leader failed; this node's dump ranges will be retried");
            self.closed.cancel();
        }
        response
    }
}

fn check_failure(failure: Option<RangeFailure>) -> Result<(), DumpError> {
    failure.map_or(Ok(()), |failure| Err(wire::to_error(&failure)))
}

pub(super) fn leader_unreachable(status: &Status) -> DumpError {
    wire::unavailable(format!(
        "the leader is not responding: {}",
        status.message()
    ))
}

async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, DumpError> {
    match tokio::time::timeout(limit, call).await {
        Ok(response) => response.map_err(|status| leader_unreachable(&status)),
        Err(_) => Err(wire::unavailable(format!(
            "no response from the leader within {limit:?}"
        ))),
    }
}

/// The membership task: joins each new leader, and rejoins after a failure.
pub(super) async fn follow(follower: Arc<LeaderTracker>) {
    let mut leader = follower.context.leader.clone();
    let mut backoff = Backoff::new(JOIN_BACKOFF_MIN, JOIN_BACKOFF_MAX);
    loop {
        let now = leader.borrow_and_update().clone();
        let lead = async {
            match now {
                Some(address) if address == follower.context.address => {
                    run_local(&follower).await;
                }
                Some(address) => {
                    let (error, has_joined) = run_remote(&follower, &address).await;
                    tracing::debug!(%error, address, "this node is not a member of the leader's dump controller");
                    if has_joined {
                        backoff.reset();
                    }
                    follower.set_link(None);
                    tokio::time::sleep(backoff.next_delay(rand::random())).await;
                }
                None => {
                    follower.set_link(None);
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            () = lead => {}
            changed = leader.changed() => {
                follower.set_link(None);
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

async fn run_local(follower: &LeaderTracker) {
    let local = &follower.context.local;
    let mut changes = local.changes();
    follower.set_link(Some(Link::new(Transport::Local(Arc::clone(local)))));
    while changes.changed().await.is_ok() {
        follower.notify();
    }
    // The controller will offer no more ranges, so wait for a leader change.
    std::future::pending::<()>().await;
}

/// Joins a remote leader and runs until the membership ends. Returns the reason, and whether the
/// join had succeeded.
async fn run_remote(follower: &LeaderTracker, address: &str) -> (DumpError, bool) {
    let (member, mut changes) = match join(follower, address).await {
        Ok(joined) => joined,
        Err(error) => return (error, false),
    };
    let link = Link::new(Transport::Remote(Box::new(member)));
    let closed = link.closed.clone();
    follower.set_link(Some(link));
    loop {
        // Returning drops the stream, which notifies the leader that the membership has ended.
        let change = closed.run_until_cancelled(changes.message()).await;
        match change {
            Some(Ok(Some(_))) => follower.notify(),
            Some(Ok(None)) => {
                return (
                    wire::unavailable(
                        "the leader ended this node's membership in the dump \
                 controller",
                    ),
                    true,
                );
            }
            Some(Err(status)) => return (leader_unreachable(&status), true),
            None => {
                return (
                    wire::unavailable("the leader did not respond to a request"),
                    true,
                );
            }
        }
    }
}

async fn join(
    follower: &LeaderTracker,
    address: &str,
) -> Result<(Member, Streaming<RangesChanged>), DumpError> {
    let leadership = &follower.context;
    let channel = leadership.peers.channel(address);
    let channel = channel.map_err(|error| wire::unavailable(error.to_string()))?;
    let mut client = PeerRangesClient::new(channel);
    let request = JoinRanges {
        cluster: leadership.cluster.clone(),
        node: leadership.node.clone(),
    };
    let mut changes = with_timeout(CALL_TIMEOUT, client.join(request))
        .await?
        .into_inner();
    let first = with_timeout(CALL_TIMEOUT, changes.message()).await?;
    let member = first.and_then(|first| first.member);
    let member = member.ok_or_else(|| wire::unavailable(wire::MALFORMED))?;
    Ok((Member { client, member }, changes))
}

/// Wakes the sessions that pull ranges when a dump appears in this node's cluster state. The leader
/// learns of the dump first, and may have announced its ranges before any local session could pull
/// them.
pub(super) async fn watch_dumps(
    follower: Arc<LeaderTracker>,
    mut state: watch::Receiver<Arc<State>>,
) {
    let mut known = BTreeSet::new();
    loop {
        let open: BTreeSet<_> = {
            let state = state.borrow_and_update();
            let dumps = state.dumps.values().filter(|dump| !dump.has_ended());
            dumps.map(|dump| dump.id).collect()
        };
        if open != known {
            known = open;
            follower.notify();
        }
        if state.changed().await.is_err() {
            return;
        }
    }
}
