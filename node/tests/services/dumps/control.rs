//! The controller API as used by legacy schedulers and external gateways.

use std::sync::atomic::Ordering;

use pgcapture_harness::TIMEOUT;
use pgcapture_proto::pgcapture::{
    DumpInfoRequest, DumpInfoResponse, ScheduleRequest, SetScheduleCoolDownRequest,
    StopScheduleRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::{admin::orders, harness::Node, reader::PAGES};
use crate::runtime::on_node_runtime;

fn info(page_begin: u32, page_end: u32) -> DumpInfoResponse {
    DumpInfoResponse {
        schema: "public".to_owned(),
        table: "orders".to_owned(),
        page_begin,
        page_end,
    }
}

impl Node {
    async fn schedule(&self, uri: &str, dumps: Vec<DumpInfoResponse>) -> Result<(), Status> {
        let uri = uri.to_owned();
        let request = ScheduleRequest { uri, dumps };
        self.control().schedule(request).await.map(drop)
    }

    async fn stop_schedule(&self, uri: &str) -> Result<(), Status> {
        let uri = uri.to_owned();
        self.control()
            .stop_schedule(StopScheduleRequest { uri })
            .await
            .map(drop)
    }

    async fn cool_down(&self, uri: &str, seconds: i64) -> Result<(), Status> {
        let request = SetScheduleCoolDownRequest {
            uri: uri.to_owned(),
            duration: Some(prost_types::Duration { seconds, nanos: 0 }),
        };
        self.control()
            .set_schedule_cool_down(request)
            .await
            .map(drop)
    }
}

/// An external gateway that pulls ranges.
struct Puller {
    requests: mpsc::Sender<DumpInfoRequest>,
    ranges: Streaming<DumpInfoResponse>,
}

impl Puller {
    async fn open(node: &Node, uri: &str) -> Self {
        let (requests, outbound) = mpsc::channel(4);
        let ranges = node
            .control()
            .pull_dump_info(ReceiverStream::new(outbound))
            .await;
        let puller = Self {
            requests,
            ranges: ranges.unwrap().into_inner(),
        };
        let uri = uri.to_owned();
        let first = DumpInfoRequest {
            uri,
            ..DumpInfoRequest::default()
        };
        puller.requests.send(first).await.unwrap();
        puller
    }

    async fn next(&mut self) -> Result<(u32, u32), Status> {
        let range = tokio::time::timeout(TIMEOUT, self.ranges.message()).await;
        let range = range.expect("a range arrives in time")?;
        let range = range.ok_or_else(|| Status::ok("the stream has ended"))?;
        assert_eq!(
            (range.schema.as_str(), range.table.as_str()),
            ("public", "orders")
        );
        Ok((range.page_begin, range.page_end))
    }

    /// Completes the previous range. An empty reason means success.
    async fn respond(&self, requeue_reason: &str) {
        let requeue_reason = requeue_reason.to_owned();
        let response = DumpInfoRequest {
            requeue_reason,
            ..DumpInfoRequest::default()
        };
        self.requests.send(response).await.unwrap();
    }
}

#[test]
fn a_schedule_is_handed_out_exactly_as_given() {
    on_node_runtime(async {
        let node = Node::start().await;
        let ranges = vec![info(10, 19), info(7, 7), info(90, 5_000)];
        node.schedule("shop", ranges.clone()).await.unwrap();
        let rejected = node.schedule("shop", ranges.clone()).await.unwrap_err();
        assert_eq!(rejected.code(), Code::AlreadyExists);
        // Another URI of the same stream has its own schedule.
        node.schedule("shop/search", vec![info(1, 2)])
            .await
            .unwrap();

        let mut puller = Puller::open(&node, "shop").await;
        let mut pulled = Vec::new();
        for _ in &ranges {
            pulled.push(puller.next().await.unwrap());
            puller.respond("").await;
        }
        pulled.sort_unstable();
        assert_eq!(pulled, [(7, 7), (10, 19), (90, 5_000)]);

        let mut watched = node.watch("d-1").await;
        let ended = watched.ended().await;
        assert_eq!(
            (ended.state.as_str(), ended.uri.as_str()),
            ("finished", "shop")
        );
        node.schedule("shop", ranges).await.unwrap();
        assert_eq!(puller.next().await.unwrap().0, 10, "the stream stays open");
    });
}

/// Legacy gateways use signed page numbers, and some request every page individually.
#[test]
fn an_open_ended_range_extends_past_the_last_page() {
    on_node_runtime(async {
        let node = Node::start().await;
        let end = 2 * PAGES + 1_024;
        node.start_dump(orders("shop")).await.unwrap();
        let mut puller = Puller::open(&node, "shop").await;
        assert_eq!(puller.next().await.unwrap(), (0, end));
        puller.respond("").await;
        let ended = node.watch("d-1").await.ended().await;
        assert_eq!(ended.state, "finished", "the range covered the whole table");
        let to_the_end = info(50, u32::MAX);
        node.schedule("shop", vec![to_the_end]).await.unwrap();
        assert_eq!(puller.next().await.unwrap(), (50, end));
    });
}

/// There is no sweep: rows that moved in the meantime reach the gateway's consumers as changes.
#[test]
fn a_range_is_handed_out_once() {
    on_node_runtime(async {
        let node = Node::start().await;
        node.reader.needs_sweep.store(true, Ordering::SeqCst);
        let ranges = [(0, 49), (50, 99)];
        let infos = ranges.map(|(first, last)| info(first, last));
        node.schedule("shop", infos.to_vec()).await.unwrap();
        let mut puller = Puller::open(&node, "shop").await;
        for range in ranges {
            assert_eq!(puller.next().await.unwrap(), range);
            puller.respond("").await;
        }
        assert_eq!(node.watch("d-1").await.ended().await.state, "finished");
        node.schedule("shop", vec![info(7, 8)]).await.unwrap();
        assert_eq!(puller.next().await.unwrap(), (7, 8));
    });
}

/// Go gateways retry with no back-off when they are rejected.
#[test]
fn a_gateway_waits_for_a_stream_that_is_created_later() {
    on_node_runtime(async {
        let node = Node::start().await;
        let mut puller = Puller::open(&node, "later/search").await;
        let before_it_is_there = node.schedule("later/search", vec![info(1, 2)]).await;
        assert_eq!(before_it_is_there.unwrap_err().code(), Code::NotFound);
        node.add_source("later").await;
        node.add_replica("r2", "later").await;
        node.schedule("later/search", vec![info(1, 2)])
            .await
            .unwrap();
        assert_eq!(puller.next().await.unwrap(), (1, 2));
    });
}

/// The Go implementation's schedulers set a cool-down after each schedule.
#[test]
fn a_cool_down_ends_with_its_schedule() {
    on_node_runtime(async {
        let node = Node::start().await;
        node.schedule("shop", vec![info(1, 2)]).await.unwrap();
        node.cool_down("shop", 3_600).await.unwrap();
        let mut puller = Puller::open(&node, "shop").await;
        puller.next().await.unwrap();
        puller.respond("").await;
        assert_eq!(node.watch("d-1").await.ended().await.state, "finished");
        let ranges = vec![info(10, 19), info(20, 29)];
        node.schedule("shop", ranges).await.unwrap();
        for first in [10, 20] {
            assert_eq!(puller.next().await.unwrap().0, first);
            puller.respond("").await;
        }
    });
}

#[test]
fn ranges_are_assigned_one_at_a_time_and_reassigned_when_released() {
    on_node_runtime(async {
        let node = Node::start().await;
        node.schedule("shop", vec![info(0, 9)]).await.unwrap();
        let mut first = Puller::open(&node, "shop").await;
        assert_eq!(first.next().await.unwrap(), (0, 9));
        let mut second = Puller::open(&node, "shop").await;
        // A closed stream releases its range immediately.
        drop(first);
        assert_eq!(second.next().await.unwrap(), (0, 9));
        // A requeued range is handed out again after a delay.
        second.respond("not now").await;
        assert_eq!(second.next().await.unwrap(), (0, 9));
        assert_eq!(node.dump("d-1").await.progress.unwrap().retry_count, 2);
        second.respond("").await;
        assert_eq!(node.watch("d-1").await.ended().await.state, "finished");
    });
}

#[test]
fn a_stopped_schedule_lets_its_running_range_end() {
    on_node_runtime(async {
        let node = Node::start().await;
        node.schedule("shop", vec![info(0, 9), info(10, 19)])
            .await
            .unwrap();
        let mut puller = Puller::open(&node, "shop").await;
        puller.next().await.unwrap();
        node.stop_schedule("shop").await.unwrap();
        node.stop_schedule("shop").await.unwrap();
        puller.respond("").await;
        assert_eq!(node.watch("d-1").await.ended().await.state, "cancelled");
        node.schedule("shop", vec![info(50, 59)]).await.unwrap();
        assert_eq!(
            puller.next().await.unwrap(),
            (50, 59),
            "the range belongs to the new dump"
        );
    });
}

#[test]
fn a_node_that_stops_ends_its_pulls() {
    on_node_runtime(async {
        let node = Node::start().await;
        let mut puller = Puller::open(&node, "shop").await;
        node.stop.cancel();
        assert_eq!(puller.next().await.unwrap_err().code(), Code::Unavailable);
    });
}

#[test]
fn an_invalid_schedule_is_rejected() {
    on_node_runtime(async {
        let node = Node::start().await;
        let nameless = DumpInfoResponse {
            page_end: 9,
            ..DumpInfoResponse::default()
        };
        for (uri, range, code, word) in [
            (
                "nope",
                info(0, 9),
                Code::NotFound,
                "unknown uri \"nope\"; known streams: shop",
            ),
            ("", info(0, 9), Code::NotFound, "unknown uri"),
            (
                "shop",
                info(9, 3),
                Code::InvalidArgument,
                "page range 9-3 of public.orders",
            ),
            (
                "shop",
                nameless,
                Code::InvalidArgument,
                "is not a valid table name",
            ),
        ] {
            let rejected = node.schedule(uri, vec![range]).await.unwrap_err();
            assert_eq!(rejected.code(), code, "{rejected:?}");
            assert!(rejected.message().contains(word), "{rejected:?}");
            assert!(rejected.message().contains("; next: "), "{rejected:?}");
        }
        let missing = DumpInfoResponse {
            table: "nope".to_owned(),
            ..info(0, 9)
        };
        let rejected = node.schedule("shop", vec![missing]).await.unwrap_err();
        assert_eq!(rejected.code(), Code::NotFound, "{rejected:?}");
        node.schedule("shop", Vec::new()).await.unwrap();

        node.stop_schedule("nope").await.unwrap();
        let rejected = node.cool_down("shop", -1).await.unwrap_err();
        assert_eq!(rejected.code(), Code::InvalidArgument);
        node.cool_down("nope", 1).await.unwrap();
        node.cool_down("shop", 3).await.unwrap();
        node.cool_down("shop", 0).await.unwrap();

        let mut early = Puller::open(&node, "shop").await;
        early.respond("").await;
        assert_eq!(
            early.next().await.unwrap_err().code(),
            Code::InvalidArgument
        );
    });
}
