//! Consumer options beyond the legacy contract.

use pgcapture_proto::pgcapture::{Gap, LogicalMessage, message};
use prost_types::{Value, value::Kind};

use super::harness::{consuming, earliest, list, node, position, truncate};
use crate::runtime::on_node_runtime;

const YES: Value = Value {
    kind: Some(Kind::BoolValue(true)),
};

#[test]
fn boundaries_and_other_message_types_are_opt_in() {
    on_node_runtime(async {
        let mut node = node().await;
        let messages = vec![
            truncate("orders"),
            message::Type::Logical(LogicalMessage::default()),
            message::Type::Gap(Gap::default()),
        ];
        node.publish_messages(7, messages).await;
        let parameters = [
            earliest(),
            ("Boundaries", YES),
            ("Truncate", YES),
            ("LogicalMessages", YES),
            ("Gaps", YES),
            ("CommitTime", YES),
        ];
        let mut consumer = node.open("shop", &parameters).await;
        let mut all = Vec::new();
        for seq in 0..5 {
            let message = consumer.next().await;
            assert_eq!(position(&message), (7, seq));
            assert_eq!(message.commit_time, 7_000_000);
            consumer.ack(&message).await;
            all.push(message);
        }
        assert!(all[0].begin.is_some() && all[4].commit.is_some());
        assert!(all[1].truncate.is_some());
        assert!(all[2].logical.is_some());
        assert!(all[3].gap.is_some());
        node.status_when("shop", |status| status.unacked == 0).await;
        node.publish_standalone_message(9).await;
        let message = consumer.next().await;
        assert_eq!((position(&message), message.commit_time), ((9, 1), 0));
    });
}

#[test]
fn tables_and_operations_narrow_the_stream() {
    on_node_runtime(async {
        let mut node = node().await;
        node.publish(1, &["shop.orders", "shop.audit", "hr.orders"])
            .await;
        let parameters = [
            earliest(),
            ("Tables", list(&["shop.*"])),
            ("ExcludeTables", list(&["*.audit"])),
            ("Operations", list(&["INSERT"])),
        ];
        let mut consumer = node.open("shop/a", &parameters).await;
        assert_eq!(consumer.positions(1).await, [(1, 1)]);
        assert!(consumer.is_quiet().await);
        let parameters = [earliest(), ("Operations", list(&["DELETE"]))];
        let mut consumer = node.open("shop/b", &parameters).await;
        assert!(consumer.is_quiet().await);
    });
}

#[test]
fn a_start_position_may_be_an_lsn_or_a_time() {
    on_node_runtime(async {
        let mut node = node().await;
        for lsn in 1..=4 {
            node.publish(lsn, &["t"]).await;
        }
        for (start, first) in [
            ("earliest", 1),
            ("0/3", 3),
            ("2000-01-01T00:00:02Z", 2),
            ("-1d", 5),
            ("latest", 5),
        ] {
            let uri = format!("shop/{}", start.replace(['/', ':'], "-"));
            let mut consumer = node.join(&uri, &[("Start", start.into())]).await;
            if first == 5 {
                assert!(consumer.is_quiet().await);
            } else {
                assert_eq!(consumer.positions(1).await, [(first, 1)], "{start}");
            }
        }
    });
}

#[test]
fn the_committed_position_overrides_the_start_position() {
    on_node_runtime(async {
        let (node, mut consumer) = consuming(&["a", "b"], &[]).await;
        consumer.take().await;
        node.status_when("shop", |status| status.low_watermark.seq == 1)
            .await;
        drop(consumer);
        let mut consumer = node.open("shop", &[earliest()]).await;
        assert_eq!(consumer.positions(1).await, [(1, 2)]);
    });
}

#[test]
fn credits_limit_the_number_of_delivered_messages() {
    on_node_runtime(async {
        let parameters = [("Credits", 3.0.into())];
        let (_node, mut consumer) = consuming(&["t"; 10], &parameters).await;
        assert_eq!(consumer.positions(3).await, [(1, 1), (1, 2), (1, 3)]);
        assert!(consumer.is_quiet().await);
        consumer.grant(2).await;
        assert_eq!(consumer.positions(2).await, [(1, 4), (1, 5)]);
        assert!(consumer.is_quiet().await);
    });
}

#[test]
fn batches_are_acknowledged_by_their_last_message() {
    on_node_runtime(async {
        let parameters = [("BatchSize", 100.0.into())];
        let (node, mut consumer) = consuming(&["t"; 250], &parameters).await;
        for expected in [100, 100, 50] {
            let batch = consumer.next().await.batch.unwrap();
            assert_eq!(batch.messages.len(), expected);
            let last = batch.messages.last().unwrap();
            consumer.respond(last, "", true).await;
        }
        let status = node
            .status_when("shop", |status| status.low_watermark.seq >= 250)
            .await;
        assert_eq!(status.unacked, 0);
    });
}

#[test]
fn a_peek_stores_no_state_and_can_end_at_the_tail() {
    on_node_runtime(async {
        let mut node = node().await;
        node.publish(1, &["a", "b"]).await;
        node.publish(2, &["c"]).await;
        let parameters = [earliest(), ("Peek", YES), ("End", "tail".into())];
        let mut consumer = node.open("shop", &parameters).await;
        assert_eq!(consumer.positions(3).await, [(1, 1), (1, 2), (2, 1)]);
        assert_eq!(consumer.end().await.code(), tonic::Code::Ok);

        let parameters = [earliest(), ("Peek", YES), ("End", "0/1".into())];
        let mut consumer = node.open("shop", &parameters).await;
        assert_eq!(consumer.positions(2).await, [(1, 1), (1, 2)]);
        assert_eq!(consumer.end().await.code(), tonic::Code::Ok);
        assert_eq!(node.gateway.subscriptions().await.unwrap(), []);
    });
}

#[test]
fn a_following_peek_receives_new_changes() {
    on_node_runtime(async {
        let parameters = [("Peek", YES), ("Credits", 2.0.into())];
        let (mut node, mut consumer) = consuming(&["a"], &parameters).await;
        assert_eq!(consumer.positions(1).await, [(1, 1)]);
        node.publish(2, &["b", "c"]).await;
        assert_eq!(consumer.positions(1).await, [(2, 1)]);
        assert!(consumer.is_quiet().await, "two were granted");
        consumer.grant(1).await;
        assert_eq!(consumer.positions(1).await, [(2, 2)]);
    });
}

#[test]
fn unknown_parameters_are_ignored() {
    on_node_runtime(async {
        let parameters = [("FancyNewThing", 1.0.into())];
        let (_node, mut consumer) = consuming(&["a"], &parameters).await;
        assert_eq!(consumer.positions(1).await, [(1, 1)]);
    });
}
