//! Tests of reconnection against the mock gateway: lost connections, rejected calls and stopping a
//! stream.

use std::time::Duration;

use pgcapture::{Client, Code, Error, testkit::Gateway};

use super::common::{
    Order, client, gateway_with, ids, order_row, orders, refusing_address, subscribed, within,
};

#[tokio::test]
async fn after_a_disconnect_the_stream_resumes_after_the_last_ack() {
    let gateway = Gateway::start().await;
    for id in 1..=4 {
        gateway.insert(order_row(id, "ann", "x")).commit();
    }
    let stream = client(&gateway).consumer("c").stream("orders");
    let mut events = subscribed(stream).await;
    assert_eq!(ids(&mut events, 2).await, [1, 2]);
    gateway.wait_for_acks(2).await;
    let unanswered = events.try_next().await.unwrap().unwrap();
    gateway.disconnect();
    let mut seen = Vec::new();
    while !(seen.contains(&3) && seen.contains(&4)) {
        seen.extend(ids(&mut events, 1).await);
    }
    // The event's connection is closed. Acknowledging it is not an error, because the change was
    // redelivered.
    unanswered.ack().await.unwrap();
    assert!(gateway.inits().len() >= 2);
}

#[tokio::test]
async fn the_next_node_takes_over() {
    let gateway = Gateway::cluster(3).await;
    gateway.insert(order_row(1, "ann", "x")).commit();
    let mut events = orders(&gateway).await;
    assert_eq!(ids(&mut events, 1).await, [1]);
    gateway.wait_for_acks(1).await;
    gateway.stop_node(0).stop_node(2);
    gateway.insert(order_row(2, "ann", "x")).commit();
    assert_eq!(ids(&mut events, 1).await, [2]);
}

#[tokio::test]
async fn dedup_hides_changes_whose_acks_the_gateway_did_not_store() {
    let gateway = gateway_with([1]).await;
    let stream = client(&gateway).stream("orders").dedup(true);
    let mut events = subscribed(stream).await;
    let first = events.try_next().await.unwrap().unwrap();
    gateway.disconnect();
    // The first delivery is acknowledged after its connection has closed.
    let next = tokio::select! {
        biased;
        next = events.next() => next,
        () = gateway.wait_until(|gateway| gateway.inits().len() == 2) => None,
    };
    assert!(
        next.is_none(),
        "redelivered before the first copy was acknowledged or requeued: {next:?}"
    );
    first.ack().await.unwrap();
    gateway.insert(order_row(2, "ann", "x")).commit();
    assert_eq!(ids(&mut events, 1).await, [2]);
    gateway.wait_for_acks(2).await;
}

#[tokio::test]
async fn dedup_redelivers_changes_after_an_operator_rewinds_the_consumer() {
    let gateway = gateway_with([1]).await;
    let stream = client(&gateway).stream("orders").dedup(true);
    let mut events = subscribed(stream).await;
    assert_eq!(ids(&mut events, 1).await, [1]);
    gateway.wait_for_acks(1).await;
    gateway.reject(Code::Aborted, "the subscription was moved");
    gateway.forget_acks().disconnect();
    assert_eq!(ids(&mut events, 1).await, [1]);
}

#[tokio::test]
async fn permanent_errors_are_returned_and_others_are_retried() {
    let gateway = Gateway::start().await;
    gateway.reject(Code::NotFound, "no such stream");
    let stream = client(&gateway).stream("nope");
    let error = stream.subscribe::<Order>().await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound));
    assert!(!error.is_retryable() && error.to_string().contains("no such stream"));

    gateway.reject(Code::ResourceExhausted, "too many sessions");
    let stream = client(&gateway).stream("orders");
    let error = stream.subscribe::<Order>().await.unwrap_err();
    assert!(error.is_retryable());

    gateway.insert(order_row(1, "ann", "x")).commit();
    let mut events = orders(&gateway).await;
    assert_eq!(ids(&mut events, 1).await, [1]);
    gateway
        .reject(Code::Unavailable, "not yet")
        .reject(Code::OutOfRange, "earliest is 0/100");
    gateway.disconnect();
    let error = events.try_next().await.unwrap_err();
    assert_eq!(error.code(), Some(Code::OutOfRange));
    assert!(events.next().await.is_none());
}

#[tokio::test]
async fn a_stream_can_give_up() {
    let gateway = Gateway::start().await;
    let client = Client::builder(gateway.endpoints())
        .give_up_after(Duration::ZERO)
        .build()
        .unwrap();
    let mut events = client.stream("orders").subscribe::<Order>().await.unwrap();
    gateway.stop_node(0);
    let error = within(events.try_next()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::Unavailable));
}

#[tokio::test]
async fn connect_and_subscribe_fail_when_no_node_is_reachable() {
    let (address, _held) = refusing_address();
    let error = Client::builder(&address).connect().await.unwrap_err();
    assert!(matches!(&error, Error::Connect { endpoint, .. } if endpoint.contains(&address)));
    let client = Client::builder(&address).build().unwrap();
    let rejected = client.stream("orders").subscribe::<Order>().await;
    assert!(rejected.unwrap_err().is_retryable());
}

#[tokio::test]
async fn stop_sends_the_acknowledgements_first() {
    const CHANGES: i64 = 2_000;
    let gateway = gateway_with(0..CHANGES).await;
    let mut events = orders(&gateway).await;
    let late = events.try_next().await.unwrap().unwrap();
    ids(&mut events, CHANGES as usize - 1).await;
    within(events.stop()).await.unwrap();
    assert_eq!(gateway.acked(), CHANGES as usize - 1);
    assert!(matches!(late.ack().await, Err(Error::Closed)));
}
