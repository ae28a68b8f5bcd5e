//! Dump ranges that fail: consumers that disconnect, requeue, stall or send invalid
//! acknowledgements, and readers that die.

use std::time::Duration;

use pgcapture_actors::{
    dump::{
        GiveUpReason, RowEvent,
        scripted::{RangeOutcome, Script, failure},
    },
    gateway::GatewayLimits,
};
use pgcapture_engine::lsn::Lsn;
use pgcapture_harness::TIMEOUT;
use pgcapture_proto::status::CODE_KEY;

use super::{
    dumps::{dumping, ended, finished, open_whole, opening, rows, send},
    harness::{Node, earliest, id, list, node_with_ranges, position},
};
use crate::runtime::on_node_runtime;

async fn given_up(script: &mut Script) -> GiveUpReason {
    match ended(script).await {
        RangeOutcome::GivenUp(_, reason) => reason,
        RangeOutcome::Finished(number, _) => panic!("{number} was finished"),
        RangeOutcome::Read(number) => panic!("{number} was read elsewhere"),
    }
}

/// Returns a node whose stream `shop` has a change at LSN 10 and a scheduled range.
async fn due() -> (Node, Script) {
    let (mut node, mut script) = dumping().await;
    node.publish(10, &["a"]).await;
    script.schedule(&id("shop", "shop"));
    (node, script)
}

#[test]
fn a_range_is_reassigned_when_its_consumer_disconnects() {
    on_node_runtime(async {
        let (node, mut script) = due().await;
        let mut consumer = node.join("shop", &[]).await;
        let sender = opening(&mut script).await.at(Lsn(11));
        send(&sender, rows(&["t"; 5])).await;
        assert_eq!(consumer.positions(4).await, [(0, 1); 4]);
        drop(consumer);
        assert!(matches!(
            given_up(&mut script).await,
            GiveUpReason::Disconnected
        ));
        sender.closed().await;

        script.schedule(&id("shop", "shop"));
        let mut consumer = node.join("shop", &[]).await;
        open_whole(&mut script, 11, &["t"]).await;
        let row = consumer.next().await;
        assert_eq!(position(&row).0, 0);
        consumer.ack(&row).await;
        finished(&mut script).await;
    });
}

#[test]
fn a_range_being_opened_is_cancelled_when_all_consumers_disconnect() {
    on_node_runtime(async {
        let (node, mut script) = due().await;
        let consumer = node.join("shop", &[]).await;
        let mut opening = opening(&mut script).await;
        drop(consumer);
        assert!(matches!(
            given_up(&mut script).await,
            GiveUpReason::Disconnected
        ));
        opening.cancelled().await;
    });
}

#[test]
fn each_requeued_row_causes_its_range_to_be_redelivered() {
    on_node_runtime(async {
        let (mut node, mut script) = due().await;
        let mut consumer = node.join("shop", &[]).await;
        let mut at = 11;
        for number in 1..=4 {
            let sender = opening(&mut script).await.at(Lsn(at));
            send(&sender, rows(&["t"; 4])).await;
            let first = consumer.next().await;
            assert_eq!(position(&first), (0, number));
            let rest = [consumer.next().await, consumer.next().await];
            consumer.respond(&first, "poisoned", false).await;
            sender.closed().await;
            for message in &rest {
                consumer.ack(message).await;
            }
            let reason = given_up(&mut script).await;
            assert!(
                matches!(&reason, GiveUpReason::Requeued(why) if why == "poisoned"),
                "{reason:?}"
            );
            // A late acknowledgement is harmless, and changes continue.
            consumer.ack(&first).await;
            node.publish(at + 10, &["b"]).await;
            assert_eq!(consumer.positions(1).await, [(at + 10, 1)]);
            at += 11;
            script.schedule(&id("shop", "shop"));
        }
    });
}

#[test]
fn a_snapshot_that_is_too_old_is_not_delivered() {
    on_node_runtime(async {
        let (node, mut script) = due().await;
        let mut consumer = node.join("shop", &[]).await;
        let opening = opening(&mut script).await;
        assert_eq!(opening.at_least, Lsn(11));
        let sender = opening.at(Lsn(10));
        assert!(matches!(given_up(&mut script).await, GiveUpReason::TooOld));
        sender.closed().await;
        assert!(consumer.is_quiet().await);
    });
}

#[test]
fn a_range_that_needs_updates_is_not_sent_to_a_consumer_that_filters_them_out() {
    on_node_runtime(async {
        let (node, mut script) = dumping().await;
        script.needs_updates = true;
        script.schedule(&id("shop", "inserts"));
        let only = |operation| [("Operations", list(&[operation]))];
        let _consumer = node.join("shop/inserts", &only("INSERT")).await;
        let reason = given_up(&mut script).await;
        assert!(
            matches!(&reason, GiveUpReason::Failed(error) if error.error_code.code == "PGC-E19"),
            "{reason:?}"
        );
        script.schedule(&id("shop", "updates"));
        let _consumer = node.join("shop/updates", &only("UPDATE")).await;
        opening(&mut script).await;
    });
}

#[test]
fn a_consumer_that_never_acks_rows_pauses_at_its_limit_and_times_out() {
    on_node_runtime(async {
        let (mut node, mut script) = due().await;
        let parameters = [("MaxUnacked", 5.0.into())];
        let mut consumer = node.join("shop", &parameters).await;
        let sender = opening(&mut script).await.at(Lsn(11));
        send(&sender, rows(&["t"; 20])).await;
        assert_eq!(consumer.positions(5).await, [(0, 1); 5]);
        assert!(consumer.is_quiet().await);
        consumer.ack_at((0, 1)).await;
        assert_eq!(consumer.positions(1).await, [(0, 1)]);
        drop(consumer);
        assert!(matches!(
            given_up(&mut script).await,
            GiveUpReason::Disconnected
        ));

        script.schedule(&id("shop", "shop"));
        let parameters = [("AckTimeout", "1s".into())];
        let mut consumer = node.join("shop", &parameters).await;
        open_whole(&mut script, 11, &["t"; 2]).await;
        // Range numbers restart once a subscription has had no sessions.
        let rows = consumer.positions(2).await;
        assert!(rows.iter().all(|(lsn, _)| *lsn == 0), "{rows:?}");
        assert!(matches!(given_up(&mut script).await, GiveUpReason::Stalled));
        node.publish(20, &["b"]).await;
        assert_eq!(consumer.positions(1).await, [(20, 1)]);
    });
}

#[test]
fn acks_for_rows_that_were_never_sent_end_the_session() {
    for (seq, times) in [(0, 1), (2, 1), (1, 3)] {
        on_node_runtime(async move {
            let (node, mut script) = due().await;
            let mut consumer = node.join("shop", &[]).await;
            let sender = opening(&mut script).await.at(Lsn(11));
            send(&sender, rows(&["t"; 3])).await;
            assert_eq!(consumer.positions(2).await, [(0, 1); 2]);
            for _ in 0..times {
                consumer.ack_at((0, seq)).await;
            }
            let status = consumer.end().await;
            assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G05", "{seq}");
            assert!(matches!(
                given_up(&mut script).await,
                GiveUpReason::Disconnected
            ));
        });
    }
}

#[test]
fn a_range_is_retried_after_a_reader_failure_and_changes_continue() {
    on_node_runtime(async {
        let (mut node, mut script) = due().await;
        let mut consumer = node.join("shop", &[]).await;
        opening(&mut script).await.fail("the replica is away");
        let reason = given_up(&mut script).await;
        assert!(matches!(&reason, GiveUpReason::Failed(error) if error.message.contains("away")));

        script.schedule(&id("shop", "shop"));
        let sender = opening(&mut script).await.at(Lsn(11));
        send(&sender, rows(&["t"; 2])).await;
        let row = consumer.next().await;
        send(&sender, RowEvent::Failed(failure("cancelled"))).await;
        consumer.ack(&row).await;
        let reason = given_up(&mut script).await;
        assert!(matches!(&reason, GiveUpReason::Failed(error) if error.message == "cancelled"));

        script.schedule(&id("shop", "shop"));
        drop(opening(&mut script).await.at(Lsn(11)));
        let reason = given_up(&mut script).await;
        assert!(
            matches!(&reason, GiveUpReason::Failed(error) if error.error_code.code == "PGC-G17")
        );
        node.publish(20, &["b"]).await;
        assert_eq!(consumer.positions(1).await, [(20, 1)]);
    });
}

#[test]
fn dropping_a_stalled_consumer_releases_its_dump_reader() {
    on_node_runtime(async {
        let (mut node, mut script) = due().await;
        let mut stuck = node.join("shop", &[]).await;
        let mut other = node.join("shop/other", &[earliest()]).await;
        let sender = opening(&mut script).await.at(Lsn(11));
        let wide = "t".repeat(100_000);
        let mut sent = 0;
        // Send until back-pressure blocks the reader.
        while let Ok(permit) =
            tokio::time::timeout(Duration::from_millis(200), sender.reserve()).await
        {
            permit.unwrap().send(rows(&[wide.as_str(); 2]));
            sent += 1;
        }
        assert!(sent < 200, "in-flight data is bounded: {sent}");
        node.publish(20, &["b"]).await;
        assert_eq!(other.positions(2).await, [(10, 1), (20, 1)]);
        stuck.0.finish();
        assert!(matches!(
            given_up(&mut script).await,
            GiveUpReason::Disconnected
        ));
        sender.closed().await;
        assert!(stuck.0.try_next().await.is_ok());
    });
}

#[test]
fn a_drain_finishes_acknowledged_ranges_and_gives_up_the_rest() {
    on_node_runtime(async {
        let script = pgcapture_actors::dump::scripted::script();
        let limits = GatewayLimits {
            drain_grace: 2 * TIMEOUT,
            ..GatewayLimits::default()
        };
        let mut node = node_with_ranges(std::sync::Arc::clone(&script.ranges) as _, limits).await;
        let mut script = script;
        node.publish(10, &["a"]).await;
        let mut consumer = node.join("shop", &[]).await;
        script.schedule(&id("shop", "shop"));
        open_whole(&mut script, 11, &["t"]).await;
        let row = consumer.next().await;
        script.schedule(&id("shop", "shop"));
        let sender = opening(&mut script).await.at(Lsn(11));
        send(&sender, rows(&["t"; 3])).await;
        let rest = [consumer.next().await, consumer.next().await];
        assert_eq!(position(&rest[1]), (0, 2));
        let draining = node.gateway.clone();
        let drained = async { draining.drain().await.unwrap() };
        let responding = async {
            assert!(matches!(
                given_up(&mut script).await,
                GiveUpReason::Disconnected
            ));
            consumer.ack(&row).await;
            assert_eq!(finished(&mut script).await.0, 1);
        };
        tokio::join!(drained, responding);
        assert_eq!(consumer.end().await.code(), tonic::Code::Unavailable);
    });
}

#[test]
fn after_an_ordered_takeover_changes_come_first_and_rows_are_redelivered() {
    on_node_runtime(async {
        let (mut node, mut script) = dumping().await;
        node.publish(10, &["a"]).await;
        let ordered = [earliest(), ("Mode", "ordered".into())];
        let mut active = node.join("shop", &ordered).await;
        let mut standby = node.join("shop", &ordered).await;
        assert_eq!(active.positions(1).await, [(10, 1)]);
        script.schedule(&id("shop", "shop"));
        open_whole(&mut script, 11, &["t"]).await;
        let row = active.next().await;
        active.ack(&row).await;
        assert!(standby.is_quiet().await);
        drop(active);
        assert!(matches!(
            given_up(&mut script).await,
            GiveUpReason::Disconnected
        ));
        script.schedule(&id("shop", "shop"));
        open_whole(&mut script, 11, &["t"]).await;
        assert_eq!(standby.positions(2).await, [(10, 1), (0, 2)]);
        standby.ack_at((10, 1)).await;
        standby.ack_at((0, 2)).await;
        finished(&mut script).await;
    });
}
