//! End-to-end test of a dump as a user runs it: `pgcapture dev --replicas 1`, a consumer and
//! `dump start`.

use std::collections::BTreeSet;

use pgcapture_harness::{Capture, Result, id};
use rustix::process::Signal;
use tonic::transport::Endpoint;

use crate::{DEV, serve, shell};

/// The last order that exists in the sample shop before capture starts.
const LAST_OLD_ORDER: i64 = 5_000;

/// Consumes `orders` as a legacy client until all existing orders have arrived, interleaved with
/// changes. Returns the stream, which must stay open until the dump is reported as finished.
async fn consume(endpoint: &str) -> Result<Capture> {
    let channel = Endpoint::from_shared(format!("http://{endpoint}"))?;
    let mut stream = Capture::open(channel.connect().await?, "orders/search", &[]).await?;
    let (mut rows, mut has_changes, mut is_last) = (BTreeSet::new(), false, false);
    while !is_last || !has_changes {
        let message = stream.take().await?;
        let checkpoint = message.checkpoint.clone().unwrap_or_default();
        if checkpoint.lsn == 0 {
            rows.insert(id(&message));
            is_last |= !checkpoint.data.is_empty();
        } else {
            has_changes = true;
        }
    }
    // The load appends new orders and deletes the oldest, so the ids in a snapshot are contiguous.
    let (first, last) = (*rows.first().expect("rows"), *rows.last().expect("rows"));
    let has_old = first < LAST_OLD_ORDER && LAST_OLD_ORDER <= last;
    assert!(has_old, "{first} to {last}");
    assert!(rows.into_iter().eq(first..=last));
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn dumped_rows_are_interleaved_with_live_changes() -> Result<()> {
    let mut shell = shell()?;
    let start = "dev --port 0 --data $DATA --replicas 1 --load orders:200/s";
    let mut dev = serve(&mut shell, start, DEV).await?;
    let advice = "r1 on : … pgcapture dump start orders --table public.orders";
    dev.until_output(advice).await?;
    let ready = "replica ls --until healthy -o json # \"kind\": \"standby\"";
    shell.run(ready).await?;

    let dump = shell.start("dump start orders --table public.orders --consumer search")?;
    dump.until_output("waiting for a consumer of orders/search")
        .await?;
    let endpoint = crate::address(&dev.output()).expect("an address");
    let stream = consume(&endpoint).await?;
    let ended = "dump d-1  orders/search … dump d-1 finished in ";
    dump.until_output(ended).await?;
    drop(stream);
    shell.run("dump ls --until done # 100 %").await?;
    assert_eq!(dev.terminate(Signal::TERM).await?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_watcher_leaves_the_dump_running() -> Result<()> {
    let mut shell = shell()?;
    let words = format!("the source itself … {DEV}");
    let mut dev = serve(&mut shell, "dev --port 0 --data $DATA", &words).await?;
    let mut dump = shell.start("dump start orders --table public.orders")?;
    dump.until_output("waiting for a consumer of orders")
        .await?;
    assert_eq!(dump.terminate(Signal::INT).await?, Some(130));
    let advice = "pgcapture dump watch d-1 … pgcapture dump cancel d-1 --yes";
    dump.until_output(advice).await?;
    shell
        .run(
            "dump show d-1 -o json # \"state\": \"active\"
             dump cancel d-1 --yes",
        )
        .await?;
    assert_eq!(dev.terminate(Signal::TERM).await?, Some(0));
    Ok(())
}
