//! Concurrent consumers: several on one URI, slow ones next to fast ones, and many at once.

use std::{collections::BTreeSet, time::Duration};

use pgcapture_actors::gateway::GatewayLimits;
use tokio::time::Instant;

use super::harness::{consuming, earliest, node, node_with};
use crate::{runtime::on_node_runtime, wait::with_timeout};

#[test]
fn sessions_of_one_uri_share_its_messages_without_duplicates() {
    on_node_runtime(async {
        let mut node = node().await;
        let mut first = node.join("shop", &[]).await;
        let mut second = node.join("shop", &[]).await;
        for lsn in 1..=4 {
            node.publish(lsn, &["t"; 500]).await;
        }
        let mut seen = BTreeSet::new();
        let mut counts = [0; 2];
        while seen.len() < 2_000 {
            let (index, message) = tokio::select! {
                message = first.next() => (0, message),
                message = second.next() => (1, message),
            };
            let position = super::harness::position(&message);
            assert!(seen.insert(position), "{position:?} came twice");
            counts[index] += 1;
            let consumer = if index == 0 { &first } else { &second };
            consumer.ack(&message).await;
        }
        assert!(counts.iter().all(|count| *count > 0), "{counts:?}");
        node.status_when("shop", |status| status.unacked == 0).await;
    });
}

#[test]
fn unacknowledged_messages_of_a_closed_session_go_to_other_sessions() {
    on_node_runtime(async {
        let mut node = node().await;
        let mut first = node.join("shop", &[]).await;
        node.publish(1, &["a", "b", "c"]).await;
        let all = first.positions(3).await;
        first.ack_at(all[1]).await;
        node.status_when("shop", |status| status.unacked == 2).await;
        let mut second = node.join("shop", &[]).await;
        assert!(second.is_quiet().await);
        drop(first);
        assert_eq!(second.positions(2).await, [(1, 1), (1, 3)]);
    });
}

#[test]
fn an_ordered_subscription_has_one_active_session_and_the_next_takes_over_in_order() {
    on_node_runtime(async {
        let mut node = node().await;
        let ordered = [("Mode", "ordered".into())];
        let mut active = node.join("shop", &ordered).await;
        let mut standby = node.join("shop", &ordered).await;
        node.publish(1, &["a", "b", "c"]).await;
        node.publish(2, &["d"]).await;
        let got = active.positions(4).await;
        assert_eq!(got, [(1, 1), (1, 2), (1, 3), (2, 1)]);
        assert!(standby.is_quiet().await);
        active.ack_at(got[0]).await;
        node.status_when("shop", |status| status.unacked == 3).await;
        drop(active);
        assert_eq!(standby.positions(3).await, got[1..]);
        node.publish(3, &["e"]).await;
        assert_eq!(standby.positions(1).await, [(3, 1)]);

        let mut other = node.open("shop", &[]).await;
        let status = other.end().await;
        assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
    });
}

#[test]
fn in_ordered_mode_a_requeue_redelivers_all_later_messages() {
    on_node_runtime(async {
        let parameters = [("Mode", "ordered".into())];
        let (_node, mut consumer) = consuming(&["a", "b", "c"], &parameters).await;
        let first = consumer.next().await;
        let second = consumer.next().await;
        let third = consumer.next().await;
        consumer.ack(&first).await;
        consumer.respond(&second, "not now", false).await;
        assert_eq!(consumer.next().await, second);
        assert_eq!(consumer.next().await, third);
    });
}

#[test]
fn unacknowledged_messages_are_redelivered_after_the_ack_timeout() {
    on_node_runtime(async {
        let parameters = [("AckTimeout", "2s".into())];
        let started = Instant::now();
        let (node, mut consumer) = consuming(&["a", "b"], &parameters).await;
        assert_eq!(consumer.positions(2).await, [(1, 1), (1, 2)]);
        consumer.ack_at((1, 1)).await;
        // If the acknowledgement itself is late, both messages have already been redelivered.
        let acked = node
            .status_when("shop", |it| it.low_watermark.seq >= 1)
            .await;
        let before = usize::try_from(acked.redelivered_count).unwrap();
        assert!(before == 0 || started.elapsed() >= Duration::from_secs(2));
        consumer.positions(before).await;
        assert_eq!(consumer.positions(2).await, [(1, 2), (1, 2)]);
        consumer.ack_at((1, 2)).await;
        node.status_when("shop", |status| status.unacked == 0).await;
    });
}

#[test]
fn a_consumer_that_never_acknowledges_pauses_at_its_limit() {
    on_node_runtime(async {
        let parameters = [("MaxUnacked", 5.0.into())];
        let (_node, mut consumer) = consuming(&["t"; 20], &parameters).await;
        let got = consumer.positions(5).await;
        assert!(consumer.is_quiet().await);
        consumer.ack_at(got[3]).await;
        assert_eq!(consumer.positions(1).await, [(1, 6)]);
        assert!(consumer.is_quiet().await);
    });
}

#[test]
fn a_stuck_consumer_blocks_no_others_and_uses_bounded_memory() {
    on_node_runtime(async {
        let limits = GatewayLimits {
            in_flight_bytes_max: 1 << 20,
            ..GatewayLimits::default()
        };
        let mut node = node_with(limits).await;
        let stuck = node.join("shop/stuck", &[]).await;
        let mut healthy = node.join("shop/healthy", &[]).await;
        for lsn in 1..=32 {
            node.publish_large(lsn, 64, 16 * 1024).await;
        }
        for _ in 0..32 * 64 {
            healthy.take().await;
        }
        node.status_when("shop/healthy", |status| status.unacked == 0)
            .await;
        let status = node.status("shop/stuck").await.unwrap();
        assert!(
            status.unacked > 0,
            "the stuck consumer has unacknowledged messages"
        );
        assert!(status.retained_bytes <= 2 << 20, "{status:?}");
        drop(stuck);
        let has_left = |status: &pgcapture_actors::gateway::SubscriptionStatus| {
            status.session_count == 0 && status.retained_bytes == 0
        };
        node.status_when("shop/stuck", has_left).await;
    });
}

#[test]
fn a_thousand_sessions_open_idle_and_are_served() {
    on_node_runtime(async {
        let mut node = node().await;
        let mut consumers = Vec::new();
        for index in 0..1_000 {
            let uri = format!("shop/{index}");
            consumers.push(node.open(&uri, &[earliest()]).await);
        }
        node.publish(1, &["t"]).await;
        for consumer in &mut consumers {
            consumer.take().await;
        }
        for index in [0, 499, 999] {
            node.status_when(&format!("shop/{index}"), |status| status.unacked == 0)
                .await;
        }
        with_timeout("a drain", node.gateway.drain()).await.unwrap();
    });
}
