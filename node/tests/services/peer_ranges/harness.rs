//! Harness with a scripted node that acts as leader or reader, and a member that calls it.

use std::{net::SocketAddr, sync::Arc};

use pgcapture_actors::{
    cursors::SubscriptionId,
    dump::{
        OpenedRange, RangeReader, RangeSource, RangeTicket, RowBatch, RowEvent,
        scripted::{RangeOutcome, Script, ScriptedRanges, script},
    },
    memory::MemoryBudget,
    supervise::Task,
};
use pgcapture_engine::{cluster::State, lsn::Lsn};
use pgcapture_node::{
    config::Config,
    peer_ranges::{PeerRanges, RangesContext},
    peers::Peers,
    rpc::peer_ranges::{Controller, PeerRangesService, RangesServer},
};
use pgcapture_proto::peer::v1::peer_ranges_server::PeerRangesServer;
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::transport::{Server, server::Router};

use crate::{
    support::{listen, serve_on},
    wait::with_timeout,
};

pub(crate) fn id() -> SubscriptionId {
    SubscriptionId {
        stream: "shop".to_owned(),
        consumer: "x".to_owned(),
    }
}

/// A node with a controller and a reader whose responses the test scripts.
pub(crate) struct Leader {
    pub(crate) script: Script,
    pub(crate) address: SocketAddr,
    pub(crate) stop: CancellationToken,
    _server: Task<()>,
}

impl Leader {
    pub(crate) async fn start(leader: &watch::Sender<Option<String>>) -> Self {
        let script = script();
        let ranges = Arc::clone(&script.ranges) as Arc<dyn RangeSource>;
        Self::start_with(leader, script, ranges).await
    }

    /// Starts a node that sends rows as the previous version does.
    pub(crate) async fn start_old(leader: &watch::Sender<Option<String>>) -> Self {
        let script = script();
        let ranges = Arc::clone(&script.ranges) as Arc<dyn RangeSource>;
        let routes = |service| Server::builder().add_service(PeerRangesServer::new(service));
        Self::serve(leader, script, ranges, routes).await
    }

    /// Like `start`, with a custom controller in front of the script.
    pub(crate) async fn start_with(
        leader: &watch::Sender<Option<String>>,
        script: Script,
        ranges: Arc<dyn RangeSource>,
    ) -> Self {
        let routes = |service| Server::builder().add_service(RangesServer::new(service));
        Self::serve(leader, script, ranges, routes).await
    }

    async fn serve(
        leader: &watch::Sender<Option<String>>,
        script: Script,
        ranges: Arc<dyn RangeSource>,
        routes: fn(PeerRangesService) -> Router,
    ) -> Self {
        let (listener, stop) = (listen().await, CancellationToken::new());
        let address = listener.local_addr().unwrap();
        let service = PeerRangesService::new(Controller {
            cluster: "c1".to_owned(),
            address: address.to_string(),
            leader: leader.subscribe(),
            ranges,
            reader: Arc::clone(&script.ranges) as Arc<dyn RangeReader>,
            operations: TaskTracker::new(),
            stop: stop.clone(),
        });
        let (_, server) = serve_on(listener, routes(service)).await;
        Self {
            script,
            address,
            stop,
            _server: server,
        }
    }

    /// Schedules a range that this node reads itself.
    pub(crate) fn schedule(&mut self) {
        let address = self.address.to_string();
        self.script.schedule_on(&id(), "a", &address);
    }

    /// Schedules a range that another node reads.
    pub(crate) fn schedule_on(&mut self, worker: &Self) {
        let address = worker.address.to_string();
        self.script.schedule_on(&id(), "w", &address);
    }

    /// Opens the next range assigned to this node, with a snapshot at `at`.
    pub(crate) async fn open(&mut self, at: u64) -> mpsc::Sender<RowEvent> {
        let opening = with_timeout("opening", self.script.opening()).await;
        opening.unwrap().at(Lsn(at))
    }

    /// Opens a range for a member that requires a snapshot at or after `at_least`. The controller
    /// responds with LSN 30.
    pub(crate) async fn opens(
        &mut self,
        ranges: &PeerRanges,
        ticket: &RangeTicket,
        at_least: Lsn,
    ) -> (OpenedRange, mpsc::Sender<RowEvent>) {
        let opened = async {
            let opening = with_timeout("opening", self.script.opening())
                .await
                .unwrap();
            assert_eq!(opening.at_least, at_least);
            opening.at(Lsn(30))
        };
        let (range, rows) = tokio::join!(ranges.open(ticket, at_least), opened);
        (range.unwrap(), rows)
    }

    pub(crate) async fn ended(&mut self) -> RangeOutcome {
        with_timeout("the end", self.script.ended()).await.unwrap()
    }
}

pub(crate) fn member(leader: &watch::Sender<Option<String>>, address: &str) -> PeerRanges {
    member_with(leader, address, &script().ranges)
}

pub(crate) fn member_with(
    leader: &watch::Sender<Option<String>>,
    address: &str,
    own: &Arc<ScriptedRanges>,
) -> PeerRanges {
    member_knowing(leader, address, own, None)
}

pub(crate) fn member_knowing(
    leader: &watch::Sender<Option<String>>,
    address: &str,
    own: &Arc<ScriptedRanges>,
    state: Option<watch::Receiver<Arc<State>>>,
) -> PeerRanges {
    let config = Config::from_text("test.toml", "").unwrap();
    PeerRanges::start(RangesContext {
        node: "b".to_owned(),
        address: address.to_owned(),
        cluster: "c1".to_owned(),
        leader: leader.subscribe(),
        local: Arc::clone(own) as Arc<dyn RangeSource>,
        reader: Arc::clone(own) as Arc<dyn RangeReader>,
        peers: Peers::new(&config).unwrap(),
        memory: MemoryBudget::default(),
        state,
    })
}

/// Pulls until a range is available.
pub(crate) async fn pull(ranges: &PeerRanges) -> RangeTicket {
    let mut changes = ranges.changes();
    with_timeout("a range", async {
        loop {
            changes.borrow_and_update();
            if let Some(ticket) = ranges.pull(&id()).await.unwrap() {
                return ticket;
            }
            changes.changed().await.unwrap();
        }
    })
    .await
}

pub(crate) fn batch(length: usize) -> RowEvent {
    RowEvent::Rows(RowBatch {
        bytes: vec![7; length].into(),
        rows: vec![(0, u32::try_from(length).unwrap())],
    })
}
