//! Tests of client-requested dumps against the mock gateway.

use std::time::Duration;

use pgcapture::{Client, Code, DumpState, Error, testkit::Gateway};

use super::common::{Order, client, ids, order_row, refusing_address, within};

async fn gateway_with_rows() -> Gateway {
    let gateway = Gateway::start().await;
    gateway.existing((1..=3).map(|id| order_row(id, "old", "x")));
    gateway
}

#[tokio::test]
async fn a_dump_reaches_only_its_target_consumer() {
    let gateway = gateway_with_rows().await;
    let client = client(&gateway);
    let stream = |name: &str| client.consumer(name).stream("orders");
    let mut other = stream("other").subscribe::<Order>().await.unwrap();
    let mut events = stream("search").subscribe::<Order>().await.unwrap();
    let dump = client
        .dump("orders")
        .table::<Order>()
        .into("search")
        .parallel(2)
        .bytes_per_second(1 << 20)
        .priority(-1)
        .cool_down(Duration::from_millis(5))
        .start()
        .await
        .unwrap();
    assert_eq!(dump.id(), "d-1");
    let mut progress = dump.progress();
    let first = within(progress.try_next()).await.unwrap().unwrap();
    assert_eq!((first.state, first.rows), (DumpState::Active, 0));
    assert_eq!(first.row_estimate, Some(3));
    assert_eq!(ids(&mut events, 3).await, [1, 2, 3]);
    let last = tokio::select! {
        last = within(dump.wait()) => last.unwrap(),
        event = events.next() => panic!("unexpected event: {event:?}"),
    };
    assert_eq!((last.state, last.rows), (DumpState::Finished, 3));
    while let Some(now) = within(progress.try_next()).await.unwrap() {
        assert!(now.rows == 0 || now.state.has_ended());
    }
    assert!(progress.next().await.is_none());
    gateway.insert(order_row(9, "new", "x")).commit();
    assert_eq!(
        ids(&mut other, 1).await,
        [9],
        "another consumer does not receive the dump's rows"
    );
}

#[tokio::test]
async fn progress_updates_resume_after_a_disconnect() {
    let gateway = gateway_with_rows().await;
    let client = client(&gateway);
    let started = client.dump("orders").tables(["public.orders"]).start();
    let dump = started.await.unwrap();
    let mut progress = dump.progress();
    let first = within(progress.try_next()).await.unwrap().unwrap();
    assert_eq!(first.state, DumpState::Active);
    gateway.disconnect();
    let again = within(progress.try_next()).await.unwrap().unwrap();
    assert_eq!(again.state, DumpState::Active);
    let mut events = client.stream("orders").subscribe::<Order>().await.unwrap();
    assert_eq!(ids(&mut events, 3).await, [1, 2, 3]);
    events.stop().await.unwrap();
    let last = within(progress.try_next()).await.unwrap().unwrap();
    assert_eq!(last.state, DumpState::Finished);
}

#[tokio::test]
async fn a_dump_is_paused_resumed_and_cancelled_by_its_id() {
    let gateway = gateway_with_rows().await;
    let client = client(&gateway);
    let started = client.dump("orders").tables(["public.orders"]).start();
    let dump = client.find_dump(started.await.unwrap().id());
    assert_eq!(dump.pause().await.unwrap().state, DumpState::Paused);
    assert_eq!(dump.resume().await.unwrap().state, DumpState::Active);
    assert_eq!(dump.retry().await.unwrap().state, DumpState::Active);
    assert_eq!(dump.cancel().await.unwrap().state, DumpState::Cancelled);
    assert_eq!(dump.get().await.unwrap().state, DumpState::Cancelled);
    assert_eq!(dump.wait().await.unwrap().state, DumpState::Cancelled);
}

#[tokio::test]
async fn invalid_dump_requests_fail_immediately() {
    let gateway = Gateway::start().await;
    let client = client(&gateway);
    let unknown = client.find_dump("d-7");
    let error = within(unknown.wait()).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound));
    let nothing = client.dump("orders").tables(["public.nothing"]).start();
    assert_eq!(nothing.await.unwrap_err().code(), Some(Code::NotFound));
    let no_table = client.dump("orders").start().await.unwrap_err();
    assert!(matches!(no_table, Error::Config(_)), "{no_table}");
    let no_stream = client.dump("").tables(["t"]).start().await.unwrap_err();
    assert!(matches!(no_stream, Error::Config(_)), "{no_stream}");
    let (address, _held) = refusing_address();
    let nowhere = Client::builder(format!("http://{address}"))
        .build()
        .unwrap();
    let error = nowhere.find_dump("d-1").get().await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
}
