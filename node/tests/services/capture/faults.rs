//! Bad input and component failures produce a clear status, lose nothing and affect no other
//! session.

use std::{sync::atomic::Ordering, time::Duration};

use async_trait::async_trait;
use futures_util::StreamExt as _;
use pgcapture_actors::gateway::{
    CaptureError, GatewayLimits, RequestError, RequestSource, SessionRequest,
};
use pgcapture_engine::{checkpoint::Checkpoint, delivery::ledger::Ack, lsn::Lsn};
use pgcapture_proto::{
    pgcapture::{CaptureInit, capture_request},
    status::CODE_KEY,
};
use tonic::{Code, Status};

use super::harness::{Node, consuming, earliest, node, node_with, position};
use crate::runtime::on_node_runtime;

fn assert_status(status: &Status, code: Code, stable: &str, expected_text: &str) {
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(expected_text), "{status}");
    assert!(status.message().contains("; next: "), "{status}");
    assert_eq!(status.metadata().get(CODE_KEY).unwrap(), stable);
}

async fn is_served(node: &mut Node, lsn: u64) {
    node.publish(lsn, &["t"]).await;
    let uri = format!("shop/witness-{lsn}");
    let mut witness = node.open(&uri, &[earliest()]).await;
    assert_eq!(witness.positions(1).await.len(), 1);
}

#[test]
fn an_unknown_uri_is_not_found_and_names_the_known_ones() {
    on_node_runtime(async {
        let node = node().await;
        for uri in ["shoop", "", "shoop/a"] {
            let status = node.open(uri, &[]).await.end().await;
            assert_status(&status, Code::NotFound, "PGC-G01", "known streams: shop");
        }
    });
}

#[test]
fn bad_parameters_are_refused_with_the_reason() {
    on_node_runtime(async {
        let node = node().await;
        for (name, value, expected_text) in [
            ("TableRegex", "(", "unclosed group"),
            ("Start", "yesterday", "earliest"),
            ("Mode", "both", "neither"),
        ] {
            let status = node.open("shop", &[(name, value.into())]).await.end().await;
            assert_status(&status, Code::InvalidArgument, "PGC-G04", expected_text);
        }
        assert_eq!(node.gateway.subscriptions().await.unwrap(), []);
    });
}

#[test]
fn init_must_be_sent_first_and_only_once() {
    on_node_runtime(async {
        let node = node().await;
        let mut consumer = node.open_bare().await;
        consumer.ack_at((1, 1)).await;
        let status = consumer.end().await;
        assert_status(&status, Code::InvalidArgument, "PGC-G02", "must be init");

        let mut consumer = node.open_bare().await;
        let status = consumer.close().await;
        assert_status(&status, Code::InvalidArgument, "PGC-G02", "must be init");

        let mut consumer = node.open("shop", &[]).await;
        let init = CaptureInit {
            uri: "shop".to_owned(),
            parameters: None,
        };
        consumer.send(capture_request::Type::Init(init)).await;
        let status = consumer.end().await;
        assert_status(&status, Code::InvalidArgument, "PGC-G03", "second time");
    });
}

#[test]
fn a_client_that_sends_no_init_times_out() {
    on_node_runtime(async {
        let node = node_with(GatewayLimits {
            init_deadline: Duration::from_millis(20),
            ..GatewayLimits::default()
        })
        .await;
        let status = node.open_bare().await.end().await;
        assert_status(
            &status,
            Code::InvalidArgument,
            "PGC-G02",
            "waiting for init",
        );
    });
}

#[test]
fn an_ack_of_an_unknown_checkpoint_ends_only_its_session() {
    on_node_runtime(async {
        let mut node = node().await;
        node.publish(1, &["a", "b"]).await;
        for foreign in [(1, 9), (2, 1), (u64::MAX, u32::MAX)] {
            let mut consumer = node.open("shop", &[earliest()]).await;
            assert_eq!(consumer.positions(2).await, [(1, 1), (1, 2)]);
            consumer.ack_at(foreign).await;
            let status = consumer.end().await;
            assert_status(
                &status,
                Code::InvalidArgument,
                "PGC-G05",
                "was not delivered",
            );
        }
        let mut consumer = node.open("shop", &[]).await;
        assert_eq!(consumer.positions(2).await, [(1, 1), (1, 2)]);
    });
}

#[test]
fn an_oversized_request_is_refused() {
    on_node_runtime(async {
        let mut node = node().await;
        let uri = "x".repeat(2 << 20);
        let status = node.open(&uri, &[]).await.end().await;
        assert_status(
            &status,
            Code::ResourceExhausted,
            "PGC-G07",
            "larger than the limit",
        );
        is_served(&mut node, 1).await;
    });
}

#[test]
fn a_position_that_retention_removed_is_out_of_range_with_the_earliest_one() {
    on_node_runtime(async {
        let mut node = node().await;
        node.publish(1, &["a"]).await;
        drop(node.join("shop/slow", &[earliest()]).await);
        node.until_sessions("shop/slow", 0).await;
        for lsn in 2..=5 {
            node.publish(lsn, &["b"]).await;
        }
        node.log.retain(2);
        let status = node.open("shop/slow", &[]).await.end().await;
        assert_status(
            &status,
            Code::OutOfRange,
            "PGC-G06",
            "the earliest position is 0/4|0",
        );
        let status = node
            .open("shop/new", &[("Start", "0/1".into())])
            .await
            .end()
            .await;
        assert_status(&status, Code::OutOfRange, "PGC-G06", "0/4");
        let mut consumer = node.open("shop/other", &[earliest()]).await;
        assert_eq!(consumer.positions(2).await, [(4, 1), (5, 1)]);
    });
}

#[test]
fn exceeding_a_node_limit_is_reported() {
    on_node_runtime(async {
        let node = node_with(GatewayLimits {
            sessions_max: 2,
            subscriptions_max: 1,
            ..GatewayLimits::default()
        })
        .await;
        let _first = node.join("shop/a", &[]).await;
        let status = node.open("shop/b", &[]).await.end().await;
        assert_status(
            &status,
            Code::ResourceExhausted,
            "PGC-G08",
            "1 subscriptions",
        );
        let _second = node.join("shop/a", &[]).await;
        let rejected = node.refuses().await;
        assert_status(&rejected, Code::ResourceExhausted, "PGC-G08", "2 sessions");
    });
}

#[test]
fn acknowledgements_do_not_count_while_the_store_fails() {
    on_node_runtime(async {
        let (node, mut consumer) = consuming(&["a", "b"], &[]).await;
        let first = consumer.next().await;
        node.cursors.is_failing.store(true, Ordering::SeqCst);
        consumer.ack(&first).await;
        let status = node.status_when("shop", |status| status.unacked == 1).await;
        assert!(status.durable_low_watermark.unwrap() < status.low_watermark);
        let rejected = node.open("shop/new", &[]).await.end().await;
        assert_status(&rejected, Code::Unavailable, "PGC-G13", "the disk is full");
        node.cursors.is_failing.store(false, Ordering::SeqCst);
        node.status_when("shop", |status| {
            status.durable_low_watermark == Some(status.low_watermark)
        })
        .await;
    });
}

#[test]
fn a_session_closes_only_after_its_acks_are_durable() {
    on_node_runtime(async {
        let mut node = node().await;
        for lsn in 1..=20 {
            node.publish(lsn, &["a"]).await;
            let mut consumer = node.open("shop", &[earliest()]).await;
            let message = consumer.next().await;
            assert_eq!(position(&message), (lsn, 1), "nothing is redelivered");
            consumer.ack(&message).await;
            let reported = consumer.close().await;
            let cursor = node.cursors.of_shop();
            assert_eq!(reported.code(), Code::Ok);
            assert!(
                cursor.low_watermark >= Checkpoint::new(Lsn(lsn), 1),
                "{cursor:?}"
            );
        }
    });
}

#[test]
fn closing_a_session_fails_if_its_acks_cannot_be_saved() {
    on_node_runtime(async {
        let (node, mut consumer) = consuming(&["a"], &[]).await;
        let message = consumer.next().await;
        node.cursors.is_failing.store(true, Ordering::SeqCst);
        consumer.ack(&message).await;
        let reported = consumer.close().await;
        assert_status(&reported, Code::Unavailable, "PGC-G13", "the disk is full");
    });
}

#[test]
fn a_log_that_fails_ends_its_sessions_with_unavailable() {
    on_node_runtime(async {
        let node = node().await;
        let mut consumer = node.join("shop", &[]).await;
        node.log.fail("a disk that lies");
        let status = consumer.end().await;
        assert_status(&status, Code::Unavailable, "PGC-G10", "a disk that lies");
    });
}

/// A request source that opens a stream and then panics.
#[derive(Default)]
struct Defective {
    is_open: bool,
}

#[async_trait]
impl RequestSource for Defective {
    async fn next(&mut self, _: &mut Vec<Ack>) -> Result<SessionRequest, RequestError> {
        assert!(!std::mem::replace(&mut self.is_open, true), "on purpose");
        let uri = "shop".to_owned();
        Ok(SessionRequest::Init(CaptureInit {
            uri,
            parameters: None,
        }))
    }
}

#[test]
fn a_session_panic_is_reported_to_its_client_and_affects_no_other_session() {
    on_node_runtime(async {
        let mut node = node().await;
        let mut healthy = node.join("shop", &[]).await;
        let defective = Box::<Defective>::default();
        let mut deliveries = node.gateway.capture(defective).await.unwrap();
        let end = loop {
            match deliveries.next().await {
                Some(Ok(_)) => {}
                other => break other,
            }
        };
        assert!(matches!(end, Some(Err(CaptureError::Failed))), "{end:?}");
        node.publish(1, &["a"]).await;
        assert_eq!(healthy.positions(1).await, [(1, 1)]);
        node.until_sessions("shop", 1).await;
    });
}

#[test]
fn acks_are_not_reported_durable_when_another_node_owns_the_subscription() {
    on_node_runtime(async {
        let (node, mut consumer) = consuming(&["t"], &[]).await;
        let message = consumer.next().await;
        node.cursors.reject_shop();
        consumer.ack(&message).await;
        let status = consumer.close().await;
        assert_status(&status, Code::Unavailable, "PGC-G18", "another node");
        node.cursors.rejected.lock().unwrap().clear();
        // This node also remembers that the acknowledgement was not saved.
        let mut again = node.open("shop", &[earliest()]).await;
        assert_eq!(position(&again.next().await), position(&message));
    });
}

#[test]
fn sessions_end_when_another_node_moves_their_committed_position() {
    on_node_runtime(async {
        let (mut node, mut consumer) = consuming(&["t", "u"], &[]).await;
        let message = consumer.next().await;
        node.cursors.reject_shop();
        // A rejected save is retried, and the session stays open until the committed position has
        // been moved.
        consumer.ack(&message).await;
        let moved = node.cursors.move_shop(Checkpoint::new(Lsn(1), 2));
        let status = consumer.end().await;
        assert_status(&status, Code::Unavailable, "PGC-G18", "another node");
        assert_eq!(node.cursors.of_shop(), moved);
        // A new session resumes from the moved position.
        node.cursors.rejected.lock().unwrap().clear();
        node.publish(2, &["t"]).await;
        let mut again = node.open("shop", &[earliest()]).await;
        assert_eq!(again.positions(1).await, [(2, 1)]);
    });
}
