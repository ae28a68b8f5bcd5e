//! Ten thousand idle consumers on one node.
//!
//! Each has a uri of its own, so each makes a durable cursor; then ten workers of one service share
//! a subscription.

use futures_util::future::{join_all, select_all, try_join_all};
use pgcapture_proto::admin::v1::{ListConsumersRequest, admin_client::AdminClient};
use pgcapture_world::{Capture, Node, Result, World, id, until};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::time::Instant;

use crate::{PROGRAM, T};

const SESSIONS: usize = 10_000;

/// Streams of one connection; HTTP/2 allows some hundreds.
const STREAMS: usize = 200;

/// Sessions that open at the same time. A debug build on a busy machine may take longer over all at once than its
/// store waits for a write.
const WAVE: usize = 2_000;

/// Sessions that share one subscription.
const SHARING: usize = 10;

/// What one idle session may cost, its subscription included: 25 KiB, so that 10,000 stay below
/// 250 MiB.
const BYTES_PER_SESSION_MAX: u64 = 25 << 10;

/// Consumers that work at the same time.
const WORKING: usize = 500;

/// Rows that each of them takes, and how long one is.
const ROWS: i64 = 100;
const ROW_BYTES: usize = 8_000;

/// What may stay once they are gone: what the log keeps in memory, code that has run, and pages that are partly used.
/// At work they take 25 to 65 MiB.
const LEFT_BYTES_MAX: u64 = 16 << 20;

/// Opens streams and waits until the node holds them all.
async fn open_all(node: &Node, uris: Vec<String>) -> Result<Vec<Capture>> {
    let mut opened = Vec::new();
    for wave in uris.chunks(WAVE) {
        // One connection after the other: a node ends a call whose first message a busy client sends too late.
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

/// Waits until so many sessions have their subscription.
async fn until_held(node: &Node, wanted: usize) -> Result<()> {
    let mut admin = AdminClient::new(node.channel()?);
    until("all sessions", async || {
        let request = ListConsumersRequest::default();
        let shown = admin.list_consumers(request).await;
        let shown = shown.map_err(|status| status.to_string())?.into_inner();
        let counts = shown.consumers.iter().map(|it| it.session_count);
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
    let world = World::of(PROGRAM, T).await?;
    let World { server, node, .. } = &world;
    let before = node.rss()?;
    let began = Instant::now();
    let uris = (SHARING..SESSIONS).map(|number| format!("shop/idle-{number}"));
    let workers = (0..SHARING).map(|_| "shop/workers".to_owned());
    let mut consumers = open_all(node, workers.chain(uris).collect()).await?;
    let took = began.elapsed();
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
async fn what_consumers_took_while_they_worked_is_given_back() -> Result<()> {
    let world = World::of(PROGRAM, T).await?;
    let World { server, node, .. } = &world;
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
async fn a_consumer_that_hangs_holds_up_no_stop() -> Result<()> {
    let mut world = World::of(PROGRAM, T).await?;
    let address = format!("http://{}", world.node.address());
    let (opened, is_open) = tokio::sync::oneshot::channel();
    let (_thaw, thawed) = std::sync::mpsc::channel::<()>();
    // As a frozen process: the system keeps its connection, and nobody reads or answers.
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
    world.node.until_joined("shop").await?;
    world.server.sql("INSERT INTO t VALUES (1)").await?;
    is_open.await?;
    // A stop that waits for it runs into `drain_timeout`, and ends with a failure.
    world.node.stop().await?;
    Ok(())
}
