//! Sends heartbeats (node reports) to the leader and maintains this node's lease.
//!
//! A node's agents may write only while it holds the lease. Each response from the leader renews
//! the lease, counted from the time the heartbeat was sent. The leader renews its own lease only
//! after a quorum has confirmed its leadership. [`ReportSource`] supplies the contents of the
//! heartbeats.

use std::{collections::VecDeque, fmt::Debug, sync::Arc, time::Duration};

use pgcapture_actors::{
    consensus::Consensus,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::cluster::liveness::{HEARTBEAT_INTERVAL, Lease, NodeReport};
use pgcapture_proto::peer::v1::{self as proto, liveness_client::LivenessClient};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::{Confirmations, LivenessTable};
use crate::peers::Peers;

/// The maximum number of queued or unanswered heartbeats. A leader that lags further behind counts
/// as unresponsive.
const REPORTS_WAITING_MAX: usize = 8;

/// The source of this node's heartbeat contents.
pub trait ReportSource: Debug + Send + Sync {
    /// Watches the contents of the next heartbeat.
    fn report(&self) -> watch::Receiver<NodeReport>;
}

/// Sends one node's heartbeats.
#[derive(Debug)]
pub struct Reporter {
    node: String,
    consensus: Arc<dyn Consensus>,
    peers: Peers,
    liveness: LivenessTable,
    confirmations: Confirmations,
    report: watch::Receiver<NodeReport>,
    lease: watch::Sender<Option<Instant>>,
    stranded: watch::Sender<bool>,
}

/// This node's status, as derived from the responses to its heartbeats.
#[derive(Clone, Debug)]
pub struct LeaseStatus {
    /// Whether this node holds its lease.
    pub lease: watch::Receiver<bool>,
    /// Whether no other node could take over what this node owns.
    pub stranded: watch::Receiver<bool>,
}

/// The reason why sending heartbeats to a leader stopped.
enum StopReason {
    /// The leader changed.
    LeaderChanged,
    /// The connection failed, or the peer responded that it is not the leader.
    Broken(String),
}

impl Reporter {
    /// Creates a reporter. It does nothing until [`Self::start`] is called.
    #[must_use]
    pub fn new(
        node: String,
        consensus: Arc<dyn Consensus>,
        peers: Peers,
        liveness: LivenessTable,
        confirmations: Confirmations,
        reachable: &dyn ReportSource,
    ) -> Self {
        Self {
            node,
            consensus,
            peers,
            liveness,
            confirmations,
            report: reachable.report(),
            lease: watch::Sender::new(None),
            stranded: watch::Sender::new(false),
        }
    }

    /// Sends heartbeats until `stop` is cancelled. Returns watches of the resulting status, and the
    /// tasks. Each acknowledged heartbeat renews the lease for `lease_duration`.
    #[must_use]
    pub fn start(
        self,
        lease_duration: Duration,
        stop: CancellationToken,
    ) -> (LeaseStatus, [Task<()>; 2]) {
        let (held_tx, lease) = watch::channel(false);
        let lease_status = LeaseStatus {
            lease,
            stranded: self.stranded.subscribe(),
        };
        let lease_task = spawn(
            TaskKind::Liveness,
            "lease",
            keep_lease(Lease::new(lease_duration), self.lease.subscribe(), held_tx),
        );
        let reporter = spawn(TaskKind::Liveness, "reporter", async move {
            tokio::select! {
                () = self.run() => (),
                () = stop.cancelled() => (),
            }
        });
        (lease_status, [lease_task, reporter])
    }

    async fn run(mut self) {
        let mut leadership = self.consensus.leadership();
        loop {
            let now = leadership.borrow_and_update().clone();
            let ended = match now.leader {
                Some(_) if now.is_me => self.report_to_self(&mut leadership).await,
                Some(leader) => self.report_to(&leader, &mut leadership).await,
                None => {
                    if leadership.changed().await.is_err() {
                        return;
                    }
                    StopReason::LeaderChanged
                }
            };
            if let StopReason::Broken(reason) = ended {
                tracing::debug!(reason, "cannot send heartbeats to the leader");
                tokio::select! {
                    () = sleep(HEARTBEAT_INTERVAL) => (),
                    changed = leadership.changed() => if changed.is_err() { return },
                }
            }
        }
    }

    /// Runs while this node is the leader. Records its own heartbeats, and renews its lease each
    /// time a quorum confirms its leadership.
    async fn report_to_self(
        &mut self,
        leadership: &mut watch::Receiver<pgcapture_actors::consensus::Leadership>,
    ) -> StopReason {
        loop {
            let sent = Instant::now();
            let report = self.report.borrow_and_update().clone();
            self.liveness.record(&self.node, report);
            let state = Arc::clone(&self.consensus.state().borrow());
            self.set_stranded(self.liveness.is_stranded(&state, &self.node));
            match self.confirmations.since(sent).await {
                Ok(()) => self.renew(sent),
                Err(reason) => return StopReason::Broken(reason),
            }
            tokio::select! {
                () = sleep_until(sent + HEARTBEAT_INTERVAL) => (),
                changed = self.report.changed() => if changed.is_err() {
                    sleep_until(sent + HEARTBEAT_INTERVAL).await;
                },
                changed = leadership.changed() => {
                    if changed.is_err() || !leadership.borrow().is_me {
                        return StopReason::LeaderChanged;
                    }
                }
            }
        }
    }

    /// Sends heartbeats to another node as long as that node is the leader.
    async fn report_to(
        &mut self,
        leader: &str,
        leadership: &mut watch::Receiver<pgcapture_actors::consensus::Leadership>,
    ) -> StopReason {
        let address = {
            let state = self.consensus.state();
            let state = state.borrow();
            state.nodes.get(leader).map(|node| node.address.clone())
        };
        let Some(address) = address else {
            return StopReason::Broken(format!("the address of node {leader} is not known yet"));
        };
        let channel = match self.peers.channel(&address) {
            Ok(channel) => channel,
            Err(error) => return StopReason::Broken(error.to_string()),
        };
        let (reports, waiting) = mpsc::channel(REPORTS_WAITING_MAX);
        let mut number = 0;
        let mut sent = VecDeque::with_capacity(REPORTS_WAITING_MAX);
        // Queue the first heartbeat before opening the stream, because the response headers arrive
        // with its response.
        self.send(&reports, &mut number, &mut sent);
        let call = LivenessClient::new(channel);
        let mut call = call;
        let opened = tokio::select! {
            opened = call.report(ReceiverStream::new(waiting)) => opened,
            _ = leadership.changed() => return StopReason::LeaderChanged,
        };
        let mut responses = match opened {
            Ok(opened) => opened.into_inner(),
            Err(status) => return StopReason::Broken(status.to_string()),
        };
        let mut tick = interval(HEARTBEAT_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        tick.reset();
        loop {
            tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => {
                        self.set_stranded(response.stranded);
                        self.on_response(response.number, &mut sent);
                    }
                    Ok(None) => return StopReason::Broken("the stream has ended".to_owned()),
                    Err(status) => return StopReason::Broken(status.to_string()),
                },
                _ = tick.tick() => self.send(&reports, &mut number, &mut sent),
                changed = self.report.changed() => {
                    if changed.is_err() {
                        return StopReason::LeaderChanged;
                    }
                    self.send(&reports, &mut number, &mut sent);
                }
                changed = leadership.changed() => {
                    let is_same = leadership.borrow().leader.as_deref() == Some(leader);
                    if changed.is_err() || !is_same {
                        return StopReason::LeaderChanged;
                    }
                }
            }
        }
    }

    /// Sends a heartbeat, unless too many are unanswered. In that case a later tick sends a newer
    /// one.
    fn send(
        &mut self,
        reports: &mpsc::Sender<proto::NodeReport>,
        number: &mut u64,
        sent: &mut VecDeque<(u64, Instant)>,
    ) {
        if sent.len() >= REPORTS_WAITING_MAX {
            return;
        }
        *number += 1;
        let report = self.report.borrow_and_update().clone();
        let report = proto::NodeReport {
            node: self.node.clone(),
            number: *number,
            draining: report.is_draining,
            full: report.is_full,
            unreachable_sources: report.unreachable.into_iter().collect(),
            readable_replicas: report.reach.replicas.into_iter().collect(),
            dump_seats: report.reach.ranges_max,
        };
        let at = Instant::now();
        if reports.try_send(report).is_ok() {
            sent.push_back((*number, at));
        }
    }

    /// Handles a response, which also acknowledges all earlier heartbeats.
    fn on_response(&self, number: u64, sent: &mut VecDeque<(u64, Instant)>) {
        while let Some((oldest, at)) = sent.front().copied() {
            if oldest > number {
                break;
            }
            sent.pop_front();
            if oldest == number {
                self.renew(at);
            }
        }
    }

    fn set_stranded(&self, is_stranded: bool) {
        self.stranded
            .send_if_modified(|before| std::mem::replace(before, is_stranded) != is_stranded);
    }

    fn renew(&self, sent: Instant) {
        self.lease.send_if_modified(|renewed| {
            let is_newer = renewed.is_none_or(|before| before < sent);
            if is_newer {
                *renewed = Some(sent);
            }
            is_newer
        });
    }
}

/// Publishes whether the lease is held, based on the send time of the last acknowledged heartbeat.
async fn keep_lease(
    mut lease: Lease,
    mut renewed: watch::Receiver<Option<Instant>>,
    held: watch::Sender<bool>,
) {
    let started = Instant::now();
    loop {
        if let Some(sent) = *renewed.borrow_and_update() {
            lease.renewed(sent.saturating_duration_since(started));
        }
        let is_held = lease.is_held(started.elapsed());
        held.send_if_modified(|before| std::mem::replace(before, is_held) != is_held);
        tokio::select! {
            changed = renewed.changed() => if changed.is_err() {
                held.send_replace(false);
                return;
            },
            () = sleep_until(started + lease.until()), if is_held => {}
        }
    }
}
