//! Changes that PostgreSQL can no longer provide are declared as a gap to operators and consumers,
//! never silently skipped.

mod new_slot;
mod undecodable;

use pgcapture_harness::{Capture, Harness, Node, Pulsar, Result, Server, id, until};
use pgcapture_proto::pgcapture::Gap;
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    PROGRAM, T,
    support::{
        assertions::has_metrics,
        setups::{captured_with, topic_name},
    },
};

const ACCEPT: &str = "source resume shop --accept-gap";

async fn next_gap(consumer: &mut Capture) -> Result<Gap> {
    let message = consumer.take().await?;
    Ok(message
        .gap
        .clone()
        .unwrap_or_else(|| panic!("a gap, not {message:?}")))
}

/// Drops the slot while it is being read. Retries, because the reader may reacquire it first.
async fn drop_slot(harness: &Harness) -> Result<()> {
    let drop_it = "SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots \
                   WHERE active; SELECT pg_drop_replication_slot('shop_pgcapture')";
    until("the slot to be dropped", async || {
        let dropped = harness.server.sql(drop_it).await;
        dropped.map(drop).map_err(|error| format!("{error:#}"))
    })
    .await
}

/// Parses an LSN from command output.
fn lsn(value: &Value) -> Option<u64> {
    let (high, low) = value.as_str()?.split_once('/')?;
    let part = |digits| u64::from_str_radix(digits, 16).ok();
    Some(part(high)? << 32 | part(low)?)
}

/// Returns the gaps in `source show` as (from, to, reason).
async fn listed_gaps(harness: &Harness) -> Result<Vec<(Option<u64>, Option<u64>, String)>> {
    let status = harness.node.json("source show shop").await?;
    let gaps = status["gaps"].as_array().into_iter().flatten();
    let gaps = gaps.map(|gap| {
        let reason = gap["reason"].as_str().unwrap_or_default().to_owned();
        (lsn(&gap["from_lsn"]), lsn(&gap["to_lsn"]), reason)
    });
    Ok(gaps.collect())
}

/// Captures row 1, causes a loss with `lose`, accepts the gap and captures row 9.
async fn lost_and_accepted(
    mut harness: Harness,
    lose: impl AsyncFn(&Harness) -> Result<()>,
    code: &str,
    reason: &str,
) -> Result<()> {
    let mut old = harness.node.join("shop/old", &[]).await?;
    let parameters = [("Gaps", true.into()), ("Start", "earliest".into())];
    let mut watcher = harness.node.capture("shop/watcher", &parameters).await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(watcher.take_until(1).await?, [1]);
    // The counter exists beforehand, so that the first gap shows up as an increase.
    let counted = format!("pgcapture_gaps_total{{source=\"shop\",reason=\"{reason}\"}}");
    has_metrics(&harness.node, &[&format!("{counted} 0\n")]).await?;
    lose(&harness).await?;
    harness.node.until_state("shop", "halted").await?;
    let diagnostic = harness.node.until_diagnostic("shop", code).await?;
    let command = format!("pgcapture {ACCEPT}");
    assert!(diagnostic.next.contains(&command), "{diagnostic:?}");
    let script = format!("source show shop # halted … {command}");
    harness.node.run(&script).await?;
    let gap = next_gap(&mut watcher).await?;
    let reported = (gap.reason.as_str(), gap.to_lsn);
    assert_eq!(reported, (reason, 0), "the end of the gap is unknown");
    has_metrics(&harness.node, &[&format!("{counted} 1\n")]).await?;
    let (from, detail) = (Some(gap.from_lsn), gap.detail);
    let open = (from, None, reason.to_owned());
    assert_eq!(listed_gaps(&harness).await?, [open]);

    // A plain resume does not accept the gap, so the source stays halted.
    harness.node.run("source resume shop").await?;
    harness.node.until_state("shop", "halted").await?;
    harness.node.until_diagnostic("shop", code).await?;
    harness.node.run(ACCEPT).await?;
    harness.node.until_state("shop", "following").await?;
    harness.server.sql("INSERT INTO t VALUES (9)").await?;
    let gap = next_gap(&mut watcher).await?;
    assert!(gap.to_lsn > gap.from_lsn && gap.from_lsn > 0, "{gap:?}");
    assert_eq!(gap.detail, detail, "the gap's end repeats its cause");
    let closed = (from, Some(gap.to_lsn), reason.to_owned());
    assert_eq!(listed_gaps(&harness).await?, std::slice::from_ref(&closed));
    assert_eq!(watcher.take_until(9).await?, [9]);
    let mut seen = old.take_until(9).await?;
    seen.dedup();
    assert_eq!(
        seen,
        [1, 9],
        "legacy consumers continue without gap messages"
    );

    // Acceptance applies to one gap only. The next loss halts the source again, and a node restart
    // does not accept it.
    harness.node.crash().await?;
    harness.node.until_state("shop", "following").await?;
    assert_eq!(listed_gaps(&harness).await?, std::slice::from_ref(&closed));
    harness.server.sql("INSERT INTO t VALUES (10)").await?;
    harness.caught_up().await?;
    drop_slot(&harness).await?;
    harness.node.until_state("shop", "halted").await?;
    let gaps = listed_gaps(&harness).await?;
    let log = harness.node.log();
    assert_eq!(gaps.first(), Some(&closed), "{log}");
    assert_eq!(gaps.get(1).map(|gap| gap.1), Some(None), "{gaps:?} {log}");
    harness.node.crash().await?;
    let halted = harness.node.until_state("shop", "halted").await?;
    assert_eq!(halted.trouble.unwrap_or_default().code, "PGC-S13");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_dropped_while_running_halts_until_the_gap_is_accepted() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    lost_and_accepted(harness, drop_slot, "PGC-S13", "slot_dropped").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_dropped_while_running_halts_until_the_gap_is_accepted() -> Result<()> {
    let lose = async |harness: &Harness| {
        for statement in [
            "DROP PUBLICATION pgcapture_shop",
            "INSERT INTO t VALUES (2)",
            "CREATE PUBLICATION pgcapture_shop FOR TABLE t",
        ] {
            harness.server.sql(statement).await?;
        }
        Ok(())
    };
    let harness = Harness::of(PROGRAM, T).await?;
    lost_and_accepted(harness, lose, "PGC-S33", "publication_dropped").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_invalidated_while_running_halts_until_the_gap_is_accepted() -> Result<()> {
    let server = Server::setup().setting("max_slot_wal_keep_size", "1MB");
    let harness = Harness::bare(server, Node::setup(PROGRAM)).await?;
    harness.captures(T, "").await?;
    // A paused node confirms nothing while the WAL retained by its slot grows.
    let lose = async |harness: &Harness| {
        harness.node.signal(Signal::STOP)?;
        // None of this is captured, so the walsender has nothing to send and can be terminated.
        for number in 0..4 {
            let table = format!("CREATE TABLE other_{number} ()");
            harness.server.sql(&table).await?;
            harness.server.sql("SELECT pg_switch_wal()").await?;
        }
        harness.server.sql("CHECKPOINT").await?;
        let lost = "SELECT count(*) FROM pg_replication_slots WHERE wal_status = 'lost'";
        assert_eq!(harness.server.value(lost).await?, "1");
        harness.node.signal(Signal::CONT)
    };
    lost_and_accepted(harness, lose, "PGC-S14", "slot_invalidated").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_advanced_by_another_client_halts_until_the_gap_is_accepted() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    server.sql("INSERT INTO t VALUES (1)").await?;
    harness.caught_up().await?;
    node.run("source pause shop").await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    let read = "SELECT pg_replication_slot_advance('shop_pgcapture', pg_current_wal_flush_lsn())";
    server.sql(read).await?;
    node.run("source resume shop").await?;
    node.until_state("shop", "halted").await?;
    let diagnostic = node.until_diagnostic("shop", "PGC-S29").await?;
    // The source continues with the slot that it has.
    assert!(!diagnostic.next.contains("new slot"), "{diagnostic:?}");
    node.run(ACCEPT).await?;
    node.until_state("shop", "following").await?;
    let mut consumer = node.join("shop", &[]).await?;
    server.sql("INSERT INTO t VALUES (3)").await?;
    assert_eq!(id(&consumer.next().await?), 3);
    assert_eq!(harness.logged_ids().await?, [1, 3]);
    Ok(())
}

/// The slot has lost nothing, so capture continues. Only a consumer that needed the deleted
/// messages is rejected.
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_deleted_while_running_is_a_loss_for_lagging_consumers() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let topic = topic_name();
    let log = format!("--log {}", pulsar.topic(&topic));
    let harness = captured_with(T, &log).await?;
    let Harness { server, node, .. } = &harness;
    let parameters = [("Gaps", true.into())];
    let mut consumer = node.join("shop", &parameters).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(consumer.take_until(1).await?, [1]);
    consumer.close().await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    harness.caught_up().await?;
    let delete = format!("/admin/v2/persistent/public/default/{topic}?force=true");
    pulsar.delete(&delete).await?;
    server.sql("INSERT INTO t VALUES (9)").await?;
    harness.caught_up().await?;
    let rejected = async { node.capture("shop", &parameters).await?.take().await };
    let rejected = format!("{:#}", rejected.await.unwrap_err());
    assert!(rejected.contains("PGC-G06"), "{rejected}");
    let rows = node.rows("tail shop --from earliest --exit-at-end").await?;
    assert_eq!(rows.len(), 1, "{rows:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_log_that_was_moved_away_halts_until_the_gap_is_accepted() -> Result<()> {
    let mut harness = Harness::of(PROGRAM, T).await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(consumer.take_until(1).await?, [1]);
    consumer.close().await?;
    harness.server.sql("INSERT INTO t VALUES (2)").await?;
    harness.caught_up().await?;
    harness.node.stop().await?;
    let log = harness.node.data().join("logs/shop");
    for file in std::fs::read_dir(&log)? {
        let path = file?.path();
        if path.extension().is_some_and(|it| it == "segment") {
            std::fs::write(path, "damaged")?;
        }
    }
    harness.node.start_again().await?;
    let Harness { server, node, .. } = &harness;
    let diagnostic = node.until_diagnostic("shop", "PGC-N15").await?;
    assert!(diagnostic.next.contains("--accept-gap"), "{diagnostic:?}");
    std::fs::rename(&log, node.data().join("damaged"))?;
    node.until_state("shop", "halted").await?;
    node.until_diagnostic("shop", "PGC-S29").await?;
    server.sql("CREATE DATABASE copy").await?;
    let add = format!(
        "replica add r1 --source shop --follow --url {}",
        server.url("copy")
    );
    node.run(&format!("{add} # 3: PGC-A04 … --accept-gap"))
        .await?;
    node.run(ACCEPT).await?;
    node.until_state("shop", "following").await?;
    server.sql("INSERT INTO t VALUES (9)").await?;
    let mut consumer = node.capture("shop", &[("Gaps", true.into())]).await?;
    assert_eq!(next_gap(&mut consumer).await?.to_lsn, 0);
    let gap = next_gap(&mut consumer).await?;
    assert!(gap.to_lsn > gap.from_lsn && gap.from_lsn > 0, "{gap:?}");
    assert_eq!(consumer.take_until(9).await?, [9]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_takes_over_the_name_causes_no_gap() -> Result<()> {
    let harness = captured_with(T, "").await?;
    let (node, server) = (&harness.node, &harness.server);
    server.sql("INSERT INTO t VALUES (1)").await?;
    node.run("source show shop --until caught-up\nsource pause shop")
        .await?;
    let admin = server.session("template1").await?;
    let rename = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = 'postgres'; \
                  ALTER DATABASE postgres RENAME TO renamed";
    admin.sql(rename).await?;
    admin
        .sql("CREATE DATABASE postgres TEMPLATE template0")
        .await?;
    node.run("source resume shop").await?;
    node.until_diagnostic("shop", "PGC-S16").await?;

    server
        .session("renamed")
        .await?
        .sql("INSERT INTO t VALUES (2)")
        .await?;
    let url = server.url("renamed");
    node.run(&format!(
        "source set shop --url '{url}' --other-server\nsource show shop --until caught-up"
    ))
    .await?;
    assert_eq!(listed_gaps(&harness).await?, []);
    let rows = node.rows("tail shop --from earliest -n 2").await?;
    assert_eq!(rows.len(), 2, "{rows:?}");
    Ok(())
}
