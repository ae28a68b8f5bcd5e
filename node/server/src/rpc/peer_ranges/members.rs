//! The nodes that have joined this leader for dumps, and the unfinished ranges of each.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pgcapture_actors::{
    cursors::SubscriptionId,
    dump::{Delivered, DumpError, GiveUpReason, RangeTicket},
};
use pgcapture_cluster::peer_ranges::wire;
use pgcapture_proto::peer::v1::{
    FinishRange, GiveUpRange, PullRange, RangesChanged, RangesMember, ReadRange,
};
use tokio::sync::watch;
use tonic::Status;

use super::controller::Controller;

/// The joined nodes, keyed by member number.
#[derive(Debug)]
pub(super) struct Members {
    controller: Arc<Controller>,
    by_number: Mutex<HashMap<u64, Member>>,
}

#[derive(Debug)]
struct Member {
    /// Name of the node.
    node: String,
    /// Tickets that the node has pulled and not yet finished or given up.
    taken: HashMap<u64, RangeTicket>,
}

impl Members {
    pub(super) fn new(controller: Arc<Controller>) -> Self {
        Self {
            controller,
            by_number: Mutex::default(),
        }
    }

    /// Ignores lock poisoning: a panic leaves the maps unchanged.
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Member>> {
        self.by_number
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn leads(&self) -> bool {
        self.controller.leader.borrow().as_ref() == Some(&self.controller.address)
    }

    /// Registers a node as a member until its stream ends.
    pub(super) fn join(self: &Arc<Self>, cluster: &str, node: String) -> Result<Joined, Status> {
        if cluster != self.controller.cluster {
            return Err(Status::failed_precondition(
                "this node belongs to a different cluster",
            ));
        }
        if !self.leads() {
            return Err(Status::unavailable("this node is not the leader"));
        }
        let mut members = self.lock();
        // Use a random number, so that a number from an earlier process is not mistaken for a
        // current member.
        let number = std::iter::repeat_with(rand::random::<u64>)
            .find(|number| !members.contains_key(number));
        let number = number.ok_or_else(|| Status::internal("no member number is available"))?;
        tracing::debug!(node, member = number, "node joined to take part in dumps");
        let taken = HashMap::new();
        members.insert(number, Member { node, taken });
        drop(members);
        Ok(Joined {
            membership: Membership {
                members: Arc::clone(self),
                number,
            },
            changes: self.controller.ranges.changes(),
            leader: self.controller.leader.clone(),
            sent_first: false,
        })
    }

    /// Records a ticket for a member. Returns false if the member has left.
    fn track(&self, member: u64, ticket: &RangeTicket) -> bool {
        let mut members = self.lock();
        let member = members.get_mut(&member);
        member.is_some_and(|member| {
            member.taken.insert(ticket.number, ticket.clone());
            true
        })
    }

    fn ticket(&self, member: Option<&RangesMember>, number: u64) -> Result<RangeTicket, DumpError> {
        let members = self.lock();
        let member = member.and_then(|member| members.get(&member.number));
        let ticket = member.and_then(|member| member.taken.get(&number)).cloned();
        ticket.ok_or_else(|| wire::unavailable("the range was already released"))
    }

    fn forget(&self, member: Option<&RangesMember>, number: u64) {
        let mut members = self.lock();
        let member = member.and_then(|member| members.get_mut(&member.number));
        if let Some(member) = member {
            member.taken.remove(&number);
        }
    }

    pub(super) async fn pull(&self, request: PullRange) -> Result<Option<RangeTicket>, DumpError> {
        let number = request.member.map_or(0, |member| member.number);
        let node = {
            let members = self.lock();
            let member = members.get(&number);
            member.map(|member| member.node.clone())
        };
        let node = node
            .ok_or_else(|| wire::unavailable("the calling node is not a registered dump member"))?;
        let id = SubscriptionId {
            stream: request.stream,
            consumer: request.consumer,
        };
        let ticket = self.controller.ranges.pull_for(&id, &node).await?;
        if let Some(ticket) = &ticket
            && !self.track(number, ticket)
        {
            let ranges = &self.controller.ranges;
            ranges
                .give_up(ticket.clone(), GiveUpReason::Disconnected)
                .await;
            return Err(wire::unavailable(
                "the calling node is no longer a dump member",
            ));
        }
        Ok(ticket)
    }

    pub(super) async fn was_read(&self, request: &ReadRange) -> Result<(), DumpError> {
        let ticket = self.ticket(request.member.as_ref(), request.number)?;
        self.controller.ranges.mark_read(&ticket).await;
        Ok(())
    }

    pub(super) async fn finish(&self, request: FinishRange) -> Result<(), DumpError> {
        let (member, number) = (request.member.as_ref(), request.number);
        let ticket = self.ticket(member, number)?;
        let delivered = Delivered {
            row_count: request.row_count,
            bytes: request.bytes,
        };
        let finished = self.controller.ranges.finish(ticket, delivered).await;
        // Drop the ticket even if the finish was rejected. The controller then hands the range out
        // again.
        self.forget(member, number);
        finished
    }

    pub(super) async fn give_up(&self, request: GiveUpRange) -> Result<(), DumpError> {
        let (member, number) = (request.member.as_ref(), request.number);
        let ticket = self.ticket(member, number)?;
        self.forget(member, number);
        let reason = wire::to_reason(request.reason);
        self.controller.ranges.give_up(ticket, reason).await;
        Ok(())
    }
}

/// Guard that removes the member and requeues its ranges when the stream closes.
struct Membership {
    members: Arc<Members>,
    number: u64,
}

impl Drop for Membership {
    fn drop(&mut self) {
        let member = self.members.lock().remove(&self.number);
        let controller = Arc::clone(&self.members.controller);
        let taken = member.map(|member| member.taken);
        let Some(taken) = taken.filter(|taken| !taken.is_empty()) else {
            return;
        };
        self.members.controller.operations.spawn(async move {
            for ticket in taken.into_values() {
                let ranges = &controller.ranges;
                ranges.give_up(ticket, GiveUpReason::Disconnected).await;
            }
        });
    }
}

/// State of a member's `Join` stream.
pub(super) struct Joined {
    membership: Membership,
    changes: watch::Receiver<u64>,
    leader: watch::Receiver<Option<String>>,
    sent_first: bool,
}

impl Joined {
    /// Returns the next notification, or `None` when the stream ends.
    pub(super) async fn next(mut self) -> Option<(RangesChanged, Self)> {
        let controller = &self.membership.members.controller;
        if self.sent_first {
            let me = &controller.address;
            let is_over = |leader: &Option<String>| leader.as_ref() != Some(me);
            let may_come = tokio::select! {
                changed = self.changes.changed() => changed.is_ok(),
                _ = self.leader.wait_for(is_over) => return None,
                () = controller.stop.cancelled() => return None,
            };
            if !may_come {
                // No range will ever become available while this node is the leader.
                drop(self.leader.wait_for(is_over).await);
                return None;
            }
        }
        self.sent_first = true;
        let member = RangesMember {
            cluster: controller.cluster.clone(),
            number: self.membership.number,
        };
        let changed = RangesChanged {
            member: Some(member),
        };
        Some((changed, self))
    }
}
