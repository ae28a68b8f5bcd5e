//! Ten thousand idle consumers on one node.
//!
//! Each has its own URI and therefore its own durable committed position. In addition, ten workers
//! of one service share a subscription.

mod memory;

use futures_util::future::{join_all, select_all, try_join_all};
use pgcapture_harness::{Capture, Harness, Node, Result, id, until};
use pgcapture_proto::admin::v1::{ListConsumersRequest, admin_client::AdminClient};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::time::Instant;

use crate::{PROGRAM, T};

const SESSIONS: usize = 10_000;

/// Streams per connection. HTTP/2 allows a few hundred.
const STREAMS: usize = 200;

/// Sessions opened concurrently. Opening all at once could exceed the store's write timeout in a
/// debug build on a busy machine.
const WAVE: usize = 2_000;

/// Sessions that share one subscription.
const SHARING: usize = 10;

/// Memory limit per idle session, including its subscription. At 25 KiB, 10,000 sessions stay below
/// 250 MiB.
const BYTES_PER_SESSION_MAX: u64 = 25 << 10;

/// Number of concurrently active consumers.
const WORKING: usize = 500;

/// Rows that each active consumer reads, and the size of a row.
const ROWS: i64 = 100;
const ROW_BYTES: usize = 8_000;

/// Memory that may remain in use after the active consumers disconnect: the change log's in-memory data, code pages and
/// partially used heap pages. While connected, these consumers use 25 to 65 MiB.
const LEFT_BYTES_MAX: u64 = 16 << 20;

/// Opens the streams and waits until the node has registered all of them.
async fn open_all(node: &Node, uris: Vec<String>) -> Result<Vec<Capture>> {
    let mut opened = Vec::new();
    for wave in uris.chunks(WAVE) {
        // Open one connection at a time, because a node cancels a call if a busy client sends the
        // first message too late.
        for uris in wave.chunks(STREAMS) {
            let channel = node.channel()?;
            let opening = uris
                .iter()
                .map(|uri| Capture::open(channel.clone(), uri, &[]));
            opened.extend(try_join_all(opening).await?);
        }
        until_held(node, opened.len()).await?;
    }
    Ok(opened)
}

/// Waits until `wanted` sessions have joined their subscriptions.
async fn until_held(node: &Node, wanted: usize) -> Result<()> {
    let mut admin = AdminClient::new(node.channel()?);
    until("all sessions", async || {
        let request = ListConsumersRequest::default();
        let listed = admin.list_consumers(request).await;
        let listed = listed.map_err(|status| status.to_string())?.into_inner();
        let counts = listed.consumers.iter().map(|it| it.session_count);
        let count: u32 = counts.sum();
        let is_reached = count as usize == wanted;
        is_reached.then_some(()).ok_or(format!("{count} sessions"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_idle_sessions_are_held_and_served() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    let before = node.rss()?;
    let started = Instant::now();
    let uris = (SHARING..SESSIONS).map(|number| format!("shop/idle-{number}"));
    let workers = (0..SHARING).map(|_| "shop/workers".to_owned());
    let mut consumers = open_all(node, workers.chain(uris).collect()).await?;
    let took = started.elapsed();
    let held = node.rss()?;
    let each = held.saturating_sub(before) / SESSIONS as u64;
    let [before, held] = [before, held].map(|bytes| bytes >> 20);
    println!(
        "{SESSIONS} sessions in {took:?}: {before} MiB before, {held} MiB held, {each} bytes each"
    );
    assert!(each < BYTES_PER_SESSION_MAX, "{each} bytes a session");
    server.sql("INSERT INTO t VALUES (42)").await?;
    let (workers, idle) = consumers.split_at_mut(SHARING);
    let waiting = workers.iter_mut().map(|worker| Box::pin(worker.next()));
    let (message, ..) = select_all(waiting).await;
    assert_eq!(id(&message?), 42);
    for consumer in idle.iter_mut().step_by(97) {
        assert_eq!(id(&consumer.next().await?), 42);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_is_released_when_consumers_become_idle() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    let uris = (0..WORKING).map(|number| format!("shop/w{number}"));
    let mut consumers = open_all(node, uris.collect()).await?;
    let before = node.rss()?;
    for round in 0..3 {
        let (first, last) = (round * ROWS + 1, (round + 1) * ROWS);
        let rows = format!("generate_series({first}, {last}) i");
        let insert = format!("INSERT INTO t SELECT i, repeat('x', {ROW_BYTES}) FROM {rows}");
        server.sql(&insert).await?;
        let taken = consumers.iter_mut().map(|it| it.take_until(last));
        for taken in join_all(taken).await {
            taken?;
        }
        println!("round {round}: {} MiB", node.rss()? >> 20);
    }
    let working = node.rss()?;
    drop(consumers);
    until_held(node, 0).await?;
    let left = until("the memory", async || {
        let left = node.rss().map_err(|error| format!("{error:#}"))?;
        let is_little = left < before + LEFT_BYTES_MAX;
        is_little
            .then_some(left)
            .ok_or(format!("{} MiB", left >> 20))
    });
    let [before, working, left] = [before, working, left.await?].map(|bytes| bytes >> 20);
    println!("{WORKING} consumers: {before} MiB before, {working} MiB at work, {left} MiB after");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_consumer_does_not_block_shutdown() -> Result<()> {
    let mut harness = Harness::of(PROGRAM, T).await?;
    let address = format!("http://{}", harness.node.address());
    let (opened, is_open) = tokio::sync::oneshot::channel();
    let (_thaw, thawed) = std::sync::mpsc::channel::<()>();
    // Simulate a paused process: the kernel keeps the connection open, but nothing reads or
    // responds.
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let consuming = async {
            let endpoint = tonic::transport::Endpoint::from_shared(address)?;
            let mut consumer = Capture::open(endpoint.connect().await?, "shop", &[]).await?;
            consumer.next().await?;
            anyhow::Ok(consumer)
        };
        let runtime = runtime.expect("a runtime");
        let _consumer = runtime.block_on(consuming).expect("a row comes");
        opened.send(()).expect("the test waits");
        thawed.recv().unwrap_err();
    });
    harness.node.until_joined("shop").await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    is_open.await?;
    // A shutdown that waited for this consumer would exceed `drain_timeout` and fail.
    harness.node.stop().await?;
    Ok(())
}
