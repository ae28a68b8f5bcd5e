//! Sessions of one subscription on several nodes share a single ledger on the subscription owner.

use std::collections::BTreeSet;

use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::{Command, OwnershipClaim, OwnershipCommand},
    lsn::Lsn,
};
use pgcapture_harness::until;
use pgcapture_proto::{
    pgcapture::{CaptureMessage, capture_request},
    status::CODE_KEY,
};
use tonic::Code;

use super::{
    harness::{Consumer, earliest, id, position},
    members::Members,
};
use crate::runtime::on_node_runtime;

/// Receives `count` messages and acknowledges each.
async fn take(consumer: &mut Consumer, count: usize) -> BTreeSet<(u64, u32)> {
    let mut seen = BTreeSet::new();
    for _ in 0..count {
        let message = consumer.take().await;
        assert!(seen.insert(position(&message)), "delivered once");
    }
    seen
}

/// Publishes until the second consumer receives a message. The first consumer acknowledges its
/// messages, and this waits until they are saved, because a new owner would otherwise redeliver
/// them.
async fn second_gets(
    members: &mut Members,
    first: &mut Consumer,
    second: &mut Consumer,
) -> CaptureMessage {
    for lsn in 100.. {
        members.writer().publish(lsn, &["t"]).await;
        tokio::select! {
            message = first.next() => first.ack(&message).await,
            message = second.next() => return message,
        }
        until("the cursor", async || {
            let low_watermark = members.node("a").cursors.of_shop().low_watermark;
            let is_saved = low_watermark >= Checkpoint::new(Lsn(lsn), 1);
            is_saved.then_some(()).ok_or(format!("{low_watermark:?}"))
        })
        .await
        .unwrap();
    }
    unreachable!("the consumer never received a message")
}

#[test]
fn sessions_on_two_nodes_share_one_ledger() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        let mut first = members.node("a").join("shop", &[earliest()]).await;
        members.until_owner(Some("a")).await;
        let second = members.node("b").open("shop", &[earliest()]).await;
        members.node("a").until_sessions("shop", 2).await;
        let elsewhere = members.node("b").status("shop").await;
        assert_eq!(elsewhere.map_or(0, |status| status.session_count), 0);
        let tables = vec!["t"; 400];
        for lsn in 1..=3 {
            members.writer().publish(lsn, &tables).await;
        }
        let mut second = second;
        let (mut here, mut there) = (BTreeSet::new(), BTreeSet::new());
        while here.len() + there.len() < 1_200 {
            tokio::select! {
                message = first.next() => {
                    first.ack(&message).await;
                    assert!(here.insert(position(&message)));
                }
                message = second.next() => {
                    second.ack(&message).await;
                    assert!(there.insert(position(&message)));
                }
            }
        }
        assert!(here.is_disjoint(&there));
        assert!(!here.is_empty() && !there.is_empty(), "both took part");
        let all_done = |status: &pgcapture_actors::gateway::SubscriptionStatus| status.unacked == 0;
        members.node("a").status_when("shop", all_done).await;
        // A requeued message is redelivered to either session.
        let message = second_gets(&mut members, &mut first, &mut second).await;
        let wanted = position(&message);
        second.respond(&message, "busy", false).await;
        let again = tokio::select! {
            message = first.next() => message,
            message = second.next() => message,
        };
        assert_eq!(position(&again), wanted);
    });
}

#[test]
fn a_forwarded_consumer_gets_the_same_messages_as_a_local_one() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        let _on_owner = members.node("a").join("shop/x", &[earliest()]).await;
        members.until_owner(Some("a")).await;
        drop(_on_owner);
        let mut consumer = members.node("b").open("shop/x", &[earliest()]).await;
        members.writer().publish(1, &["t", "u"]).await;
        let seen = take(&mut consumer, 2).await;
        assert_eq!(seen, BTreeSet::from([(1, 1), (1, 2)]));
        // A forwarded session gets the same errors.
        consumer.ack_at((77, 7)).await;
        let status = consumer.end().await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G05");
        // It also closes cleanly in the same way, with all acknowledgements preserved.
        let mut consumer = members.node("b").open("shop/x", &[earliest()]).await;
        members.writer().publish(2, &["t"]).await;
        let seen = take(&mut consumer, 1).await;
        assert_eq!(
            seen,
            BTreeSet::from([(2, 1)]),
            "acknowledged messages are not redelivered"
        );
        assert_eq!(consumer.close().await.code(), Code::Ok);
        // An invalid request is rejected by whichever node receives it.
        let bad = [("Mode", "both".into())];
        let status = members.node("b").open("shop/x", &bad).await.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G04");
        let status = members.node("b").open("none", &[]).await.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G01");
    });
}

#[test]
fn ownership_is_released_and_the_position_saved_after_the_last_session() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        members.writer().publish(1, &["t", "u"]).await;
        let mut consumer = members.node("a").open("shop", &[earliest()]).await;
        take(&mut consumer, 2).await;
        members.until_owner(Some("a")).await;
        assert_eq!(consumer.close().await.code(), Code::Ok);
        members.until_owner(None).await;
        assert!(members.node("a").cursors.of_shop().low_watermark.lsn.0 >= 1);
        let status = members.node("a").status("shop").await;
        assert_eq!(status.map(|s| s.session_count), Some(0));
        // The next session opens on another node and resumes where this one ended.
        members.writer().publish(2, &["t"]).await;
        let mut consumer = members.node("b").open("shop", &[earliest()]).await;
        assert_eq!(take(&mut consumer, 1).await, BTreeSet::from([(2, 1)]));
        members.until_owner(Some("b")).await;
        // Ownership moves back correctly, although the first node has served the subscription
        // before.
        assert_eq!(consumer.close().await.code(), Code::Ok);
        members.until_owner(None).await;
        members.writer().publish(3, &["t"]).await;
        let mut consumer = members.node("a").open("shop", &[earliest()]).await;
        assert_eq!(take(&mut consumer, 1).await, BTreeSet::from([(3, 1)]));
    });
}

#[test]
fn an_owner_that_fails_before_delivery_is_replaced_transparently() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        let _on_owner = members.node("a").join("shop", &[]).await;
        members.until_owner(Some("a")).await;
        let mut waiting = members.node("b").open("shop", &[]).await;
        members.node("a").until_sessions("shop", 2).await;
        members.cut_off("a").await;
        members.until_owner(Some("b")).await;
        members.node("b").until_sessions("shop", 1).await;
        members.writer().publish(5, &["t"]).await;
        assert_eq!(take(&mut waiting, 1).await, BTreeSet::from([(5, 1)]));
    });
}

#[test]
fn an_owner_that_fails_after_delivery_ends_the_stream_with_a_next_step() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        let mut on_owner = members.node("a").join("shop", &[]).await;
        members.until_owner(Some("a")).await;
        let mut consumer = members.node("b").open("shop", &[]).await;
        members.node("a").until_sessions("shop", 2).await;
        let unanswered = second_gets(&mut members, &mut on_owner, &mut consumer).await;
        members.cut_off("a").await;
        let status = consumer.end().await;
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G19");
        assert!(status.message().contains("next: reconnect"), "{status}");
        // The next attempt finds the owner down and takes over.
        let mut again = members.node("b").open("shop", &[]).await;
        let message = again.next().await;
        assert_eq!(position(&message), position(&unanswered));
        members.until_owner(Some("b")).await;
        // The old owner, which is still running, closes its sessions.
        let status = on_owner.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G18");
        assert_eq!(status.code(), Code::Unavailable);
    });
}

#[test]
fn shutdown_ends_forwarded_sessions_and_releases_subscriptions() {
    on_node_runtime(async {
        let members = Members::start(&["a", "b"]).await;
        let mut local = members.node("a").join("shop", &[]).await;
        members.until_owner(Some("a")).await;
        let mut forwarded = members.node("b").open("shop", &[]).await;
        members.node("a").until_sessions("shop", 2).await;
        members.owners["b"].stop().cancel();
        let status = forwarded.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G09");
        members.owners["a"].stop().cancel();
        members.node("a").gateway.drain().await.unwrap();
        assert_eq!(
            local.end().await.metadata().get(CODE_KEY).unwrap(),
            "PGC-G09"
        );
        members.owners["a"].drain().await.unwrap();
        members.until_owner(None).await;
    });
}

#[test]
fn a_consumer_that_connects_during_owner_shutdown_is_served_by_the_next_owner() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        members.writer().publish(1, &["t"]).await;
        let mut local = members.node("a").join("shop", &[earliest()]).await;
        members.until_owner(Some("a")).await;
        members.owners["a"].stop().cancel();
        members.node("a").gateway.drain().await.unwrap();
        local.end().await;
        // A consumer that connects to the stopping node is rejected and does not make it the owner.
        let mut late = members.node("a").open("shop", &[earliest()]).await;
        let status = late.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G09");
        // A consumer that connects to another node waits, with its stream open, until ownership is
        // released.
        let mut consumer = members.node("b").open("shop", &[earliest()]).await;
        let (message, drained) = tokio::join!(consumer.next(), members.owners["a"].drain());
        drained.unwrap();
        assert_eq!(position(&message), (1, 1));
        members.until_owner(Some("b")).await;
    });
}

/// Simulates a node that resumes after a pause: meanwhile another node took ownership, moved the
/// committed position and released ownership.
#[test]
fn a_stale_owner_resumes_from_the_position_that_other_nodes_saved() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        members.writer().publish(1, &["t"]).await;
        let mut consumer = members.node("a").open("shop", &[earliest()]).await;
        take(&mut consumer, 1).await;
        members.until_owner(Some("a")).await;
        let id = id("shop", "shop");
        until("the acknowledged position to be saved", async || {
            let cursors = members.node("a").cursors.cursors.lock().unwrap();
            let low_watermark = cursors.get(&id).map(|cursor| cursor.low_watermark);
            let is_saved = low_watermark >= Some(Checkpoint::new(Lsn(1), 1));
            is_saved
                .then_some(())
                .ok_or_else(|| format!("{low_watermark:?}"))
        })
        .await
        .unwrap();
        let low_watermark = Checkpoint::new(Lsn(2), 2);
        let moved = members.node("a").cursors.move_shop(low_watermark);
        let node = || "b".to_owned();
        let claim = OwnershipClaim {
            id: id.clone(),
            instead_of: Some("a".to_owned()),
        };
        let claimed = OwnershipCommand::Claim {
            node: node(),
            claims: vec![claim],
        };
        let released = OwnershipCommand::Release {
            node: node(),
            ids: vec![id.clone()],
        };
        let commands = [claimed, released].map(Command::Ownership);
        members.consensus.apply_all(commands);
        let status = consumer.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G18");
        assert_eq!(members.node("a").cursors.of_shop(), moved);
        members.writer().publish(2, &["t", "u"]).await;
        members.writer().publish(3, &["t"]).await;
        let mut again = members.node("a").open("shop", &[earliest()]).await;
        assert_eq!(again.positions(1).await, [(3, 1)]);
    });
}

#[test]
fn sessions_end_everywhere_when_their_source_is_removed() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        members.writer().publish(1, &["t"]).await;
        let mut consumer = members.node("b").open("shop", &[earliest()]).await;
        take(&mut consumer, 1).await;
        members.until_owner(Some("b")).await;
        let name = "shop".to_owned();
        let removal = Command::RemoveSource { name };
        members.consensus.apply_all([removal]);
        let status = consumer.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G18");
        members.until_owner(None).await;
    });
}

#[test]
fn a_peek_needs_no_subscription_owner() {
    on_node_runtime(async {
        let mut members = Members::start(&["a", "b"]).await;
        members.writer().publish(1, &["t"]).await;
        let peek = ("Peek", true.into());
        let mut consumer = members.node("b").open("shop", &[earliest(), peek]).await;
        assert_eq!(consumer.positions(1).await, [(1, 1)]);
        members.until_owner(None).await;
        let mut bare = members.node("b").open_bare().await;
        bare.send(capture_request::Type::Credit(Default::default()))
            .await;
        let status = bare.end().await;
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G02");
    });
}
