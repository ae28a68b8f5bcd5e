//! Misbehaving consumers against the real binary: they violate the protocol, never read, or never
//! acknowledge.

use pgcapture_harness::{Capture, Harness, Result, id};
use pgcapture_proto::pgcapture::{
    CaptureAck, CaptureInit, CaptureRequest, Checkpoint, capture_request::Type,
    db_log_gateway_client::DbLogGatewayClient,
};
use serde_json::Value;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::{PROGRAM, T};

fn check(status: &Status, code: Code, expected_text: &str) {
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(expected_text), "{status}");
    assert!(status.message().contains("next: "), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_protocol_violation_ends_only_the_offending_session() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    let mut good = node.join("shop/good", &[]).await?;
    let mut misspelled = node.capture("shoop", &[]).await?;
    let end = misspelled.end().await?;
    check(&end, Code::NotFound, "known streams: shop");

    let mut silent = Capture::without_init(node.channel()?).await?;
    let end = silent.finish_and_wait().await?;
    check(&end, Code::InvalidArgument, "must be init");

    let mut twice = node.join("shop/twice", &[]).await?;
    twice.send(Type::Init(CaptureInit::default())).await?;
    let end = twice.end().await?;
    check(&end, Code::InvalidArgument, "second time");

    let regex = [("TableRegex", "(".into())];
    let mut broken = node.capture("shop/broken", &regex).await?;
    let end = broken.end().await?;
    check(&end, Code::InvalidArgument, "unclosed group");

    server.sql("INSERT INTO t VALUES (1)").await?;
    let mut unknown = node.join("shop/unknown", &[]).await?;
    let checkpoint = Checkpoint {
        lsn: 1 << 60,
        seq: 77,
        ..Checkpoint::default()
    };
    let ack = CaptureAck {
        checkpoint: Some(checkpoint),
        ..CaptureAck::default()
    };
    unknown.send(Type::Ack(ack)).await?;
    let rejected = unknown.end().await?;
    assert!(rejected.message().contains("next: "), "{rejected}");

    let large = "u".repeat(32 << 20);
    let rejected = node.capture(&large, &[]).await?.end().await?.code();
    let is_too_large = matches!(rejected, Code::OutOfRange | Code::ResourceExhausted);
    assert!(is_too_large, "{rejected:?}");

    let message = good.next().await?;
    for _ in 0..3 {
        good.ack(&message).await?;
    }
    server.sql("INSERT INTO t VALUES (2)").await?;
    let next = id(&good.next().await?);
    assert_eq!(next, 2, "a duplicate ack is harmless");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_consumers_block_no_others_and_use_bounded_memory() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    let never_reads = node.join("shop/never-reads", &[]).await?;
    let mut never_acks = node.join("shop/never-acks", &[]).await?;
    let mut good = node.join("shop/good", &[]).await?;
    let before = node.rss()?;
    let insert = "INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(1, 100000) i";
    server.sql(insert).await?;
    let mut got = 0;
    while got < 5_000 {
        got = id(&never_acks.next().await?);
    }
    assert_eq!(good.take_until(100_000).await?.len(), 100_000);
    let is_full = |status: &Value| status["unacked"].as_u64() >= Some(5_000);
    let status = node.until("consumer show shop/never-acks", is_full).await?;
    assert_eq!(
        status["unacked"], 5_000,
        "no more than the limit is delivered"
    );
    let grown = node.rss()?.saturating_sub(before) >> 20;
    assert!(grown < 128, "100 MB of rows, grown by {grown} MiB");
    drop(never_reads);
    Ok(())
}

/// The client's gRPC library has its default message size limit, so it fails on the same row in
/// every session. Neither the client nor the node sees the whole problem.
#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_stuck_on_a_large_row_is_reported() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    node.join("shop", &[]).await?.close().await?;
    let row = "INSERT INTO t VALUES (1, repeat('x', 5000000))";
    server.sql(row).await?;
    harness.caught_up().await?;
    let warned = "PGC-G21";
    for _ in 0..3 {
        assert!(
            !node.log().contains(warned),
            "the warning is not logged too early"
        );
        let url = format!("http://{}", node.address());
        let mut client = DbLogGatewayClient::connect(url).await?;
        let (requests, outbound) = tokio::sync::mpsc::channel(1);
        let init = CaptureInit {
            uri: "shop".to_owned(),
            ..CaptureInit::default()
        };
        let r#type = Some(Type::Init(init));
        requests.send(CaptureRequest { r#type }).await?;
        let stream = client.capture(ReceiverStream::new(outbound)).await?;
        let rejected = stream.into_inner().message().await;
        assert_eq!(rejected.unwrap_err().code(), Code::OutOfRange);
    }
    node.until_logged(warned).await.map(drop)
}
