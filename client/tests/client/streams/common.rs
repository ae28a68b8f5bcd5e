//! What the tests of streams share.

use std::{future::Future, time::Duration};

use futures_util::FutureExt as _;
use pgcapture::{
    Change, Client, Debounced, Event, Events, Field, Row, Subscribe,
    testkit::{Gateway, TestRow, row},
};
use tokio::net::TcpSocket;

/// Longer than anything here takes; a test that hangs fails.
const PATIENCE: Duration = Duration::from_secs(60);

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

/// A stream of orders as it comes.
pub(crate) async fn orders(gateway: &Gateway) -> Events<Order> {
    subscribed(client(gateway).stream("orders")).await
}

pub(crate) async fn subscribed(stream: Subscribe) -> Events<Order> {
    stream.subscribe().await.expect("the mock gateway serves")
}

/// The same with a name, in order and in batches.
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

/// An address that refuses connections for as long as its socket lives: that is bound and does not listen.
pub(crate) fn nobody() -> (String, TcpSocket) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket
        .bind(([127, 0, 0, 1], 0).into())
        .expect("a free port");
    (
        socket.local_addr().expect("it is bound").to_string(),
        socket,
    )
}

/// The next event, which must come.
pub(crate) async fn next(events: &mut Events<Order>) -> Event<Order> {
    let event = within(events.try_next())
        .await
        .expect("the mock gateway serves");
    event.expect("the stream goes on")
}

/// Has it take in what came with the opening of its stream while the clock stands: no interval ends between two of these
/// changes, however slow the machine is.
pub(crate) fn take_in_at_once(events: &mut Debounced<Order, i64>) {
    tokio::time::pause();
    let early = events.next().now_or_never();
    tokio::time::resume();
    assert!(early.is_none(), "before its time: {early:?}");
}

/// Takes and acknowledges so many events.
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
    tokio::time::timeout(PATIENCE, future)
        .await
        .expect("it happens in time")
}
