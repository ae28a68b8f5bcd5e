//! A consumer reconnects to another node while its subscription owner shuts down. Whatever the
//! timing, it soon receives rows or a retryable status.

use std::time::Duration;

use pgcapture_harness::{Capture, Node, Numbers, Result, id};
use tokio::time::timeout;
use tonic::Code;

use crate::support::clusters::captured;

/// A stream that delivers nothing for this long while rows are being written is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(20);

/// Number of times that a subscription owner is stopped.
const ROUNDS: usize = 6;

/// Each round delays the reconnect by this many more rows. A row takes about 6 ms, and a
/// shutdown a few hundred milliseconds.
const ROWS_LATER: i64 = 10;

/// Reads and acknowledges rows until the stream ends with a status. Returns the last row's id.
async fn take_all(mut consumer: Capture) -> i64 {
    let mut last = 0;
    while let Ok(message) = consumer.try_next().await {
        last = id(&message);
        if consumer.ack(&message).await.is_err() {
            break;
        }
    }
    last
}

/// Reopens the URI until a row arrives, which must happen within `HANG_TIMEOUT`.
async fn reopen(node: &Node, uri: &str) -> Result<i64> {
    let first = async {
        loop {
            let mut consumer = node.capture(uri, &[]).await?;
            match consumer.try_next().await {
                Ok(message) => return Ok(id(&message)),
                Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
            }
        }
    };
    timeout(HANG_TIMEOUT, first).await?
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_reconnects_during_owner_shutdown_is_served_promptly() -> Result<()> {
    let (mut cluster, ..) = captured("").await?;
    let writer = Numbers::start(&cluster.server.url("postgres"));
    for round in 0..ROUNDS {
        let owner = round % 3;
        let next = (owner + 1 + round / 3) % 3;
        cluster
            .node(next)
            .run("cluster health --until healthy")
            .await?;
        if round % 2 == 0 {
            cluster.move_source(next, owner).await?;
        }
        let uri = format!("shop/c{round}");
        let mut consumer = cluster.node(owner).capture(&uri, &[]).await?;
        cluster.node(next).until_joined(&uri).await?;
        let acked = id(&consumer.take().await?);
        let mut rows = writer.written();
        let later = *rows.borrow() + ROWS_LATER * i64::try_from(round)?;
        let [owner, next] = cluster.nodes.get_disjoint_mut([owner, next])?;
        let reopened = async {
            // In even rounds the consumer stays until the node closes the session. In odd rounds it
            // leaves earlier.
            let last = if round % 2 == 0 {
                take_all(consumer).await
            } else {
                rows.wait_for(|row| *row >= later).await?;
                drop(consumer);
                acked
            };
            let first = reopen(next, &uri).await?;
            let is_next = first > 0 && first <= last.max(acked) + 1;
            assert!(is_next, "rows are missing after {last}: resumed at {first}");
            anyhow::Ok(())
        };
        let (log, ()) = tokio::try_join!(owner.stop(), reopened)?;
        assert!(log.contains("\"stopped\""), "{log}");
        owner.start_again().await?;
    }
    writer.stop().await?;
    Ok(())
}
