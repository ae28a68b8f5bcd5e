//! Failures of PostgreSQL, its processes and the network under load. A consumer receives every row
//! at least once, and the change log holds every row exactly once.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use pgcapture_harness::{Harness, Numbers, Result, SOURCE, Stop};
use pgcapture_proto::admin::v1::SourceStatus;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::{PROGRAM, T, support::setups::without_source};

#[tokio::test(flavor = "multi_thread")]
async fn a_server_restart_under_load_causes_no_loss_or_duplicates() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
    for stop in [Stop::Fast, Stop::Immediate] {
        harness.server.restart(stop).await?;
        writer.commits(50).await?;
    }
    writer.stop().await?;
    consumer.compare(&writer, &harness.server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn server_failures_cause_no_loss_or_duplicates() -> Result<()> {
    let mut harness = Harness::of(PROGRAM, T).await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    let mut writer = Numbers::start(&harness.link.url("postgres"));
    writer.more().await?;
    let end_walsender = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    harness.server.sql(end_walsender).await?;
    let mut rebuilds = wait_for_recovery(&harness, &mut writer, 0).await?;
    for stop in [Stop::Fast, Stop::Immediate] {
        harness.server.restart(stop).await?;
        rebuilds = wait_for_recovery(&harness, &mut writer, rebuilds).await?;
    }
    // Killing a backend makes the server run crash recovery.
    let walsender = "SELECT pid FROM pg_stat_replication";
    let walsender = Pid::from_raw(harness.server.value(walsender).await?.parse()?);
    kill_process(walsender.expect("a walsender"), Signal::KILL)?;
    rebuilds = wait_for_recovery(&harness, &mut writer, rebuilds).await?;
    harness.server.restart(Stop::Kill).await?;
    wait_for_recovery(&harness, &mut writer, rebuilds).await?;
    let last = writer.stop().await?;
    let mut seen = consumer.take_until(last).await?;
    seen.sort_unstable();
    seen.dedup();
    assert!(
        seen.into_iter().eq(1..=last),
        "the consumer got each at least once"
    );
    let logged = harness.logged_ids().await?;
    assert!(
        logged.into_iter().eq(1..=last),
        "the log has each once, in order"
    );
    Ok(())
}

/// Waits until a fault has restarted the pipeline, the source is being read again and more rows are
/// written. Takes the previous rebuild count and returns the new one, because one fault may cause
/// several rebuilds.
async fn wait_for_recovery(harness: &Harness, writer: &mut Numbers, before: u64) -> Result<u64> {
    let has_recovered =
        |status: &SourceStatus| status.rebuild_count > before && status.state == "following";
    let what = format!("the source to be read after more than {before} rebuilds");
    let status = harness
        .node
        .until_source(SOURCE, &what, has_recovered)
        .await?;
    writer.more().await?;
    Ok(status.rebuild_count)
}

/// A TCP proxy that cuts a connection whenever the total bytes received from the server reach one
/// of `CUTS`.
struct CuttingProxy {
    port: u16,
    cut_count: Arc<AtomicUsize>,
    _passing: JoinSet<()>,
}

/// Byte offsets that fall in small and large messages, both early and late.
const CUTS: [usize; 5] = [100_003, 1_000_007, 2_500_001, 2_600_500, 6_000_013];

impl CuttingProxy {
    async fn start(server: u16) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let port = listener.local_addr()?.port();
        let cut_count = Arc::new(AtomicUsize::new(0));
        let (passed, cuts) = (Arc::new(AtomicUsize::new(0)), Arc::clone(&cut_count));
        let mut passing = JoinSet::new();
        passing.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let (passed, cuts) = (Arc::clone(&passed), Arc::clone(&cuts));
                connections.spawn(pass(client, server, passed, cuts));
            }
        });
        Ok(Self {
            port,
            cut_count,
            _passing: passing,
        })
    }
}

async fn pass(
    mut client: TcpStream,
    server: u16,
    passed: Arc<AtomicUsize>,
    cuts: Arc<AtomicUsize>,
) {
    let Ok(server) = TcpStream::connect(("127.0.0.1", server)).await else {
        return;
    };
    let (mut from_server, mut to_server) = server.into_split();
    let (mut from_client, mut to_client) = client.split();
    let down = async {
        let mut buffer = vec![0; 16 << 10];
        while let Ok(count @ 1..) = from_server.read(&mut buffer).await {
            let before = passed.fetch_add(count, Ordering::SeqCst);
            // If the client closes this connection during the write, the cut is made on a later connection instead.
            let done = cuts.load(Ordering::SeqCst);
            let cut = CUTS.get(done).filter(|cut| **cut < before + count);
            let forwarded = cut.map_or(count, |cut| cut.checked_sub(before).unwrap_or(count / 2));
            if to_client.write_all(&buffer[..forwarded]).await.is_err() {
                return;
            }
            if cut.is_some() {
                cuts.fetch_max(done + 1, Ordering::SeqCst);
                return;
            }
        }
    };
    tokio::select! {
        () = down => (),
        copied = tokio::io::copy(&mut from_client, &mut to_server) => drop(copied),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_cut_mid_message_causes_no_loss_or_duplicates() -> Result<()> {
    let harness = without_source().await?;
    let proxy = CuttingProxy::start(harness.server.port()).await?;
    harness.link.redirect(proxy.port).await?;
    harness.captures(T, "").await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    for rows in ["1, 5000", "5001, 10000"] {
        let insert =
            format!("INSERT INTO t SELECT i, repeat('x', 700) FROM generate_series({rows}) i");
        harness.server.sql(&insert).await?;
    }
    let large = "INSERT INTO t VALUES (10001, repeat('y', 3000000))";
    harness.server.sql(large).await?;
    let mut seen = consumer.take_until(10_001).await?;
    seen.sort_unstable();
    seen.dedup();
    assert!(seen.into_iter().eq(1..=10_001));
    assert!(harness.logged_ids().await?.into_iter().eq(1..=10_001));
    assert_eq!(proxy.cut_count.load(Ordering::SeqCst), CUTS.len());
    Ok(())
}
