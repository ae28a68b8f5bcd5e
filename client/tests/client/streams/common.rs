//! Shared helpers for the stream tests.

use std::{future::Future, time::Duration};

use futures_util::FutureExt as _;
use pgcapture::{
    Change, Client, Debounced, Event, Events, Field, Row, Subscribe,
    testkit::{Gateway, TestRow, row},
};
use tokio::net::TcpSocket;

/// Longer than any of these tests takes. Makes a hanging test fail.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Row)]
#[pgcapture(table = "public.orders")]
pub(crate) struct Order {
    #[pgcapture(key)]
    pub(crate) id: i64,
    pub(crate) customer: Option<String>,
    pub(crate) note: Field<String>,
}

pub(crate) fn order(id: i64, customer: Option<&str>, note: Field<String>) -> Order {
    Order {
        id,
        customer: customer.map(str::to_owned),
        note,
    }
}

pub(crate) fn order_row(id: i64, customer: &str, note: &str) -> TestRow {
    row("public.orders")
        .set("id", id)
        .set("customer", customer)
        .set("note", note)
}

pub(crate) fn client(gateway: &Gateway) -> Client {
    Client::builder(gateway.endpoints())
        .build()
        .expect("the mock gateway serves")
}

pub(crate) fn id_of(event: &Event<Order>) -> i64 {
    match event.change() {
        Change::Insert(order) | Change::Snapshot(order) | Change::Update { new: order, .. } => {
            order.id
        }
        Change::Delete { key } => -key.get::<i64>("id").expect("the mock gateway serves"),
        Change::Truncate => 0,
    }
}

/// Subscribes to the `orders` stream with default options.
pub(crate) async fn orders(gateway: &Gateway) -> Events<Order> {
    subscribed(client(gateway).stream("orders")).await
}

pub(crate) async fn subscribed(stream: Subscribe) -> Events<Order> {
    stream.subscribe().await.expect("the mock gateway serves")
}

/// Subscribes to the `orders` stream as a named consumer, with ordered and batched delivery.
pub(crate) async fn in_batches(gateway: &Gateway, size: u32) -> Events<Order> {
    let stream = client(gateway).consumer("c").stream("orders");
    subscribed(stream.batch(size).ordered()).await
}

/// A gateway with one transaction that inserts these orders.
pub(crate) async fn gateway_with(ids: impl IntoIterator<Item = i64>) -> Gateway {
    let gateway = Gateway::start().await;
    for id in ids {
        gateway.insert(order_row(id, "ann", "x"));
    }
    gateway.commit();
    gateway
}

/// Returns an address that refuses connections until the socket is dropped. The socket is bound but
/// does not listen.
pub(crate) fn refusing_address() -> (String, TcpSocket) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket
        .bind(([127, 0, 0, 1], 0).into())
        .expect("a free port");
    (
        socket.local_addr().expect("it is bound").to_string(),
        socket,
    )
}

/// Returns the next event. Panics on a timeout, an error or the end of the stream.
pub(crate) async fn next(events: &mut Events<Order>) -> Event<Order> {
    let event = within(events.try_next())
        .await
        .expect("the mock gateway serves");
    event.expect("the stream has not ended")
}

/// Polls the debouncer with the clock paused, so that it buffers all changes that arrived when the
/// stream opened. No debounce interval can then expire between two of these changes, however slow
/// the machine is.
pub(crate) fn buffer_with_clock_paused(events: &mut Debounced<Order, i64>) {
    tokio::time::pause();
    let early = events.next().now_or_never();
    tokio::time::resume();
    assert!(early.is_none(), "delivered too early: {early:?}");
}

/// Receives and acknowledges `count` events, and returns their ids.
pub(crate) async fn ids(events: &mut Events<Order>, count: usize) -> Vec<i64> {
    let mut ids = Vec::new();
    for _ in 0..count {
        let event = next(events).await;
        ids.push(id_of(&event));
        event.ack().await.expect("the mock gateway serves");
    }
    ids
}

pub(crate) async fn within<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(TIMEOUT, future)
        .await
        .expect("the condition holds before the timeout")
}
