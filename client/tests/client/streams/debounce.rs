//! Tests of debouncing against the mock gateway: which events are delivered, and when changes are
//! acknowledged.

use std::time::Duration;

use pgcapture::{
    Change, Debounced, Field,
    testkit::{Gateway, row},
};

use super::common::{
    Order, buffer_with_clock_paused, client, id_of, order_row, subscribed, within,
};

const INTERVAL: Duration = Duration::from_millis(30);

async fn debounced(gateway: &Gateway) -> Debounced<Order, i64> {
    let stream = client(gateway).consumer("c").stream("orders").truncates();
    let events = subscribed(stream).await;
    events.debounce(INTERVAL, |row| row.get("id"))
}

#[tokio::test]
async fn changes_of_a_key_merge_into_the_newest_and_keep_omitted_columns() {
    let gateway = Gateway::start().await;
    gateway
        .insert(order_row(1, "ann", "long"))
        .update(row("public.orders").set("id", 1_i64).set("customer", "bob"))
        .insert(order_row(2, "eve", "x"))
        .commit();
    let mut events = debounced(&gateway).await;
    buffer_with_clock_paused(&mut events);
    let event = within(events.try_next()).await.unwrap().unwrap();
    let Change::Update { new, .. } = event.change() else {
        panic!("{event:?}")
    };
    assert_eq!(new.customer.as_deref(), Some("bob"));
    assert_eq!(
        new.note,
        Field::Value("long".into()),
        "the inserted value is preserved"
    );
    assert_eq!(
        gateway.acked(),
        0,
        "nothing is acknowledged before the consumer says so"
    );
    event.ack().await.unwrap();
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert_eq!(id_of(&event), 2);
    event.ack().await.unwrap();
    events.stop().await.unwrap();
    assert_eq!(gateway.acked(), 3);
}

#[tokio::test]
async fn a_nacked_event_is_redelivered_merged_in_order_without_loss() {
    let gateway = Gateway::start().await;
    gateway
        .insert(order_row(1, "v1", "long"))
        .update(row("public.orders").set("id", 1_i64).set("customer", "v2"))
        .commit();
    let mut events = debounced(&gateway).await;
    let event = within(events.try_next()).await.unwrap().unwrap();
    gateway
        .update(row("public.orders").set("id", 1_i64).set("customer", "v3"))
        .commit();
    event.nack("not now").await.unwrap();
    let mut last = None;
    while gateway.acked() < 3 {
        let event = within(events.try_next()).await.unwrap().unwrap();
        let Change::Update { new, .. } = event.change() else {
            panic!("{event:?}")
        };
        assert_eq!(new.note, Field::Value("long".into()));
        let newest = new.customer.clone();
        assert!(newest >= last, "{newest:?} came after {last:?}");
        last = newest;
        event.ack().await.unwrap();
        if last.as_deref() == Some("v3") {
            break;
        }
    }
    assert_eq!(last.as_deref(), Some("v3"));
    events.stop().await.unwrap();
    assert_eq!(gateway.acked(), 3);
}

#[tokio::test]
async fn unacknowledged_changes_are_delivered_to_the_next_session() {
    let gateway = Gateway::start().await;
    gateway
        .insert(order_row(1, "ann", "x"))
        .update(order_row(1, "bob", "x"))
        .commit();
    let mut events = debounced(&gateway).await;
    let event = within(events.try_next()).await.unwrap().unwrap();
    drop(event);
    events.stop().await.unwrap();
    assert_eq!(gateway.acked(), 0);
    let mut events = debounced(&gateway).await;
    buffer_with_clock_paused(&mut events);
    let event = within(events.try_next()).await.unwrap().unwrap();
    event.ack().await.unwrap();
    events.stop().await.unwrap();
    assert_eq!(gateway.acked(), 2);
}

#[tokio::test]
async fn truncate_waits_for_earlier_changes() {
    let gateway = Gateway::start().await;
    gateway
        .insert(order_row(1, "ann", "x"))
        .truncate(&["public.orders"])
        .commit();
    let mut events = debounced(&gateway).await;
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert_eq!(id_of(&event), 1);
    event.ack().await.unwrap();
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert!(matches!(event.change(), Change::Truncate));
    event.ack().await.unwrap();
    gateway.wait_for_acks(2).await;
}

/// Returns the old and the new key of an event, which must be an update.
fn old_and_new_key(event: &pgcapture::Event<Order>) -> (i64, i64) {
    let Change::Update { new, old, .. } = event.change() else {
        panic!("a move: {event:?}")
    };
    (old.get("id").expect("the key it came from"), new.id)
}

/// A consumer that stores rows by key still has the row under its old key, so it needs to see the
/// key change.
#[tokio::test]
async fn a_delete_after_a_key_change_is_delivered_separately() {
    let gateway = Gateway::start().await;
    let key = |id: i64| row("public.orders").set("id", id);
    gateway
        .update_from(key(8), order_row(2, "ann", "x"))
        .update(key(2).set("customer", "bob"))
        .delete(key(2))
        .commit();
    let mut events = debounced(&gateway).await;
    buffer_with_clock_paused(&mut events);
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert_eq!(old_and_new_key(&event), (8, 2));
    event.nack("not now").await.unwrap();
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert_eq!(old_and_new_key(&event), (8, 2), "before the delete, again");
    event.ack().await.unwrap();
    gateway.wait_for_acks(2).await;
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert_eq!(id_of(&event), -2, "{event:?}");
    event.ack().await.unwrap();
    gateway.wait_for_acks(3).await;
}

#[tokio::test]
async fn two_rows_moved_to_one_key_report_both_old_keys() {
    let gateway = Gateway::start().await;
    let key = |id: i64| row("public.orders").set("id", id);
    gateway
        .update_from(key(8), order_row(2, "ann", "long"))
        .delete(key(2))
        .update_from(key(7), key(2).set("customer", "eve"))
        .commit();
    let mut events = debounced(&gateway).await;
    buffer_with_clock_paused(&mut events);
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert_eq!(old_and_new_key(&event), (8, 2));
    event.ack().await.unwrap();
    let event = within(events.try_next()).await.unwrap().unwrap();
    assert_eq!(old_and_new_key(&event), (7, 2));
    let Change::Update { new, .. } = event.change() else {
        panic!("{event:?}")
    };
    assert_eq!(
        new.note,
        Field::Unchanged,
        "nothing of the row that was there before"
    );
    event.ack().await.unwrap();
    gateway.wait_for_acks(3).await;
}

#[tokio::test]
async fn an_undecodable_row_ends_the_stream_and_stays_unacknowledged() {
    let gateway = Gateway::start().await;
    let mut events = debounced(&gateway).await;
    gateway
        .insert(row("public.orders").set("id", 2_i64).set("customer", 7_i64))
        .commit();
    let error = within(events.try_next()).await.unwrap_err();
    assert!(error.to_string().contains("customer (int8)"), "{error}");
    assert!(within(events.next()).await.is_none());
    events.stop().await.unwrap();
    assert_eq!(gateway.acked(), 0);
}
