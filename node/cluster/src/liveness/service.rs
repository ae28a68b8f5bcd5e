//! The gRPC service that receives heartbeats from other nodes while this node is the leader.
//!
//! The end of a heartbeat stream triggers a TCP probe. If no process listens at the node's address,
//! the node is down, and its sources can fail over without waiting for the heartbeat timeout.

use std::{collections::BTreeSet, pin::pin, sync::Arc};

use futures_util::{
    FutureExt as _,
    future::{Fuse, FusedFuture as _},
};
use pgcapture_actors::consensus::Consensus;
use pgcapture_engine::{
    cluster::liveness::{NodeReport, QUORUM_AGE_MAX},
    codes,
    dump::schedule::NodeReach,
};
use pgcapture_proto::{
    peer::v1::{self as proto, liveness_server::Liveness},
    status::status,
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Request, Response, Status, Streaming};

use crate::liveness::{Confirmations, LivenessTable, probe::probe_node};

/// The capacity of a stream's response queue. A node reads responses much faster than it sends
/// heartbeats.
const RESPONSES_WAITING_MAX: usize = 8;

/// Receives heartbeats.
#[derive(Clone, Debug)]
pub struct LivenessService {
    /// Provides the current leader and the node addresses.
    pub consensus: Arc<dyn Consensus>,
    /// Records the heartbeats.
    pub liveness: LivenessTable,
    /// Confirms this node's leadership before it responds.
    pub confirmations: Confirmations,
    /// Tracks the tasks that serve the streams.
    pub tasks: TaskTracker,
    /// Cancelled to end the streams.
    pub stop: CancellationToken,
}

#[tonic::async_trait]
impl Liveness for LivenessService {
    type ReportStream = ReceiverStream<Result<proto::ReportAnswer, Status>>;

    async fn report(
        &self,
        request: Request<Streaming<proto::NodeReport>>,
    ) -> Result<Response<Self::ReportStream>, Status> {
        let mut reports = request.into_inner();
        if !self.consensus.leadership().borrow().is_me {
            return Err(not_leading());
        }
        let (responses, outbound) = mpsc::channel(RESPONSES_WAITING_MAX);
        let (service, stop) = (self.clone(), self.stop.clone());
        self.tasks.spawn(async move {
            let mut node = None;
            tokio::select! {
                () = service.serve_stream(&mut reports, &responses, &mut node) => (),
                () = stop.cancelled() => return,
            }
            if let Some((node, false)) = node {
                probe_node(service.consensus.as_ref(), &service.liveness, &node).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(outbound)))
    }
}

impl LivenessService {
    /// Serves one node's heartbeats until the stream ends or this node is no longer the leader.
    /// Sets `node` to the sender's name and to whether the sender reported that it is draining.
    async fn serve_stream(
        &self,
        reports: &mut Streaming<proto::NodeReport>,
        responses: &mpsc::Sender<Result<proto::ReportAnswer, Status>>,
        node: &mut Option<(String, bool)>,
    ) {
        let mut unanswered = None;
        let mut responding = pin!(Fuse::terminated());
        loop {
            let response = tokio::select! {
                report = reports.message() => {
                    let Ok(Some(report)) = report else {
                        return;
                    };
                    *node = Some((report.node.clone(), report.draining));
                    unanswered = Some((report.node.clone(), report.number, Instant::now()));
                    // Record the heartbeat immediately, even if its response has to wait.
                    (!self.record(report)).then(|| Err(not_leading()))
                }
                response = &mut responding, if !responding.is_terminated() => Some(response),
            };
            if let Some(response) = response {
                let is_over = response.is_err();
                if responses.send(response).await.is_err() || is_over {
                    return;
                }
            }
            // Respond only to the newest heartbeat. The response also acknowledges the earlier
            // ones.
            if responding.is_terminated()
                && let Some((name, number, received)) = unanswered.take()
            {
                responding.set(self.respond(name, number, received).fuse());
            }
        }
    }

    /// Records a heartbeat in the liveness table. Returns `false` if this node is not the leader.
    fn record(&self, report: proto::NodeReport) -> bool {
        let node_report = NodeReport {
            is_draining: report.draining,
            is_full: report.full,
            unreachable: BTreeSet::from_iter(report.unreachable_sources),
            reach: NodeReach {
                ranges_max: report.dump_seats,
                replicas: BTreeSet::from_iter(report.readable_replicas),
            },
        };
        self.liveness.record(&report.node, node_report)
    }

    /// Builds the response to a heartbeat. The response renews the sender's lease, so a quorum must
    /// have confirmed this node's leadership first.
    async fn respond(
        &self,
        node: String,
        number: u64,
        received: Instant,
    ) -> Result<proto::ReportAnswer, Status> {
        let since = received.checked_sub(QUORUM_AGE_MAX).unwrap_or(received);
        let confirmed = self.confirmations.since(since).await;
        confirmed.map_err(|reason| {
            tracing::debug!(reason, "cannot confirm leadership; rejecting the heartbeat");
            not_leading()
        })?;
        let state = Arc::clone(&self.consensus.state().borrow());
        let stranded = self.liveness.is_stranded(&state, &node);
        Ok(proto::ReportAnswer { number, stranded })
    }
}

fn not_leading() -> Status {
    let error_code = &codes::cluster::NOT_LEADER;
    status(error_code.code, error_code.title, error_code.next)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use pgcapture_actors::supervise::{Task, TaskKind, spawn};
    use pgcapture_proto::peer::v1::{
        liveness_client::LivenessClient, liveness_server::LivenessServer,
    };

    use tonic::transport::{Server, server::TcpIncoming};

    use super::*;
    use crate::{liveness::tests::Group, testing::listening};

    type Reports = mpsc::Sender<proto::NodeReport>;

    /// Starts a leader's liveness service, and a client that has sent its first heartbeat.
    async fn reporting(
        group: &Arc<Group>,
    ) -> (
        LivenessTable,
        Reports,
        Streaming<proto::ReportAnswer>,
        Task<()>,
    ) {
        let entry = LivenessTable::default();
        entry.open();
        let service = LivenessService {
            consensus: Arc::<Group>::clone(group),
            liveness: entry.clone(),
            confirmations: Confirmations::new(Arc::<Group>::clone(group)),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        };
        let (listener, address) = listening();
        let server = Server::builder().add_service(LivenessServer::new(service));
        let serving = server.serve_with_incoming(TcpIncoming::from(listener));
        let task = spawn(TaskKind::Server, "liveness", async move {
            serving.await.unwrap();
        });
        let mut client = LivenessClient::connect(format!("http://{address}"))
            .await
            .unwrap();
        let (reports, waiting) = mpsc::channel(8);
        reports.send(report(1)).await.unwrap();
        let responses = client.report(ReceiverStream::new(waiting)).await;
        (entry, reports, responses.unwrap().into_inner(), task)
    }

    fn report(number: u64) -> proto::NodeReport {
        proto::NodeReport {
            node: "n2".to_owned(),
            number,
            ..proto::NodeReport::default()
        }
    }

    #[tokio::test]
    async fn a_leader_that_was_deposed_renews_no_lease() {
        let group = Arc::new(Group::of(&[("n2", "n2")]));
        let (_liveness, reports, mut responses, _server) = reporting(&group).await;
        assert_eq!(responses.message().await.unwrap().unwrap().number, 1);
        // The leader does not know yet that it was deposed. It may use a recent confirmation for at
        // most `QUORUM_AGE_MAX`.
        group.is_deposed.store(true, Ordering::SeqCst);
        let deposed = Instant::now();
        let ended = async {
            for number in 2.. {
                reports.send(report(number)).await.unwrap();
                let sent = Instant::now();
                match responses.message().await {
                    Ok(_) => assert!(sent < deposed + QUORUM_AGE_MAX, "renewed too late"),
                    Err(status) => return status,
                }
            }
            unreachable!("the report numbers never run out")
        };
        let status = tokio::time::timeout(QUORUM_AGE_MAX * 100, ended).await;
        let status = status.expect("a deposed leader must stop responding");
        assert!(status.message().starts_with("PGC-R"), "{status}");
    }

    #[tokio::test]
    async fn a_heartbeat_is_recorded_while_its_response_waits_for_quorum() {
        let mut group = Group::of(&[("n2", "n2")]);
        group.may_respond = tokio::sync::Semaphore::new(0);
        let group = Arc::new(group);
        let (entry, reports, mut responses, _server) = reporting(&group).await;
        let mut changes = entry.changes();
        let mut second = report(2);
        second.unreachable_sources = vec!["shop".to_owned()];
        reports.send(second).await.unwrap();
        let has_report = |liveness: &pgcapture_engine::cluster::liveness::Liveness, now| {
            liveness.is_candidate("n2", "other", now) && !liveness.is_candidate("n2", "shop", now)
        };
        while !entry.read(has_report).unwrap() {
            changes.changed().await.unwrap();
        }
        group.may_respond.add_permits(2);
        let mut last = 0;
        while last < 2 {
            last = responses.message().await.unwrap().unwrap().number;
        }
    }
}
