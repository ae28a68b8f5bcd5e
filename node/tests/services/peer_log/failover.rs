//! When the owner changes or dies, a reader on another node continues with the next entry on the
//! new owner.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::log::{ChangeLog as _, LogHealth, LogReader, Start};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    log::batch::BatchBuilder,
    lsn::{Lsn, PgTime},
};
use pgcapture_harness::TIMEOUT;

use super::{
    cluster::{Cluster, SOURCE},
    rows::{append_all, checkpoints, collect, commit_lsn, commit_time, transaction},
};
use crate::wait::{watch_for, with_timeout};

async fn read_until(reader: &mut Box<dyn LogReader>, seen: &mut Vec<Checkpoint>, count: usize) {
    let read = async {
        while seen.len() < count {
            collect(&reader.next().await.unwrap(), seen);
        }
    };
    with_timeout("the entries", read).await;
}

#[tokio::test]
async fn a_reader_follows_the_owner_through_every_kind_of_change() {
    let cluster = Cluster::start(&["a", "b", "c"]).await;
    let mut writer = cluster.writer("a").await;
    append_all(&mut writer, 1..=20, 3).await;
    let routed = cluster.node("b").routes.log(SOURCE);
    routed.ready(TIMEOUT).await.unwrap();
    let mut reader = routed.open_reader(Start::Earliest).await.unwrap();
    let mut seen = Vec::new();
    read_until(&mut reader, &mut seen, checkpoints(1..=20, 3).len()).await;
    // Each new owner decodes some transactions again and briefly lags the reader.
    for (step, owner) in (1..).zip(["c", "b", "a", "b", "c"]) {
        let begin = seen.last().unwrap().lsn.0 / 100;
        cluster.assign(owner);
        let log = cluster.log(owner);
        let held = log.extent().tail.last.map_or(0, |last| last.lsn.0 / 100);
        let mut writer = cluster.writer(owner).await;
        let from = (held + 1).max(if held == 0 { begin - 5 } else { 0 });
        append_all(&mut writer, from..=20 + step * 10, 3).await;
        let wanted = checkpoints(1..=20 + step * 10, 3);
        read_until(&mut reader, &mut seen, wanted.len()).await;
        assert_eq!(seen, wanted, "at {owner}");
    }
}

#[tokio::test]
async fn a_reader_resumes_after_the_owner_fails_mid_transaction() {
    let mut cluster = Cluster::start(&["a", "b", "c"]).await;
    let mut old = cluster.writer("a").await;
    append_all(&mut old, 1..=3, 3).await;
    // Only part of the fourth transaction becomes durable.
    let whole = transaction(4, 50);
    let mut half = BatchBuilder::default();
    for entry in whole.iter().map(Result::unwrap).take(20) {
        half.push(entry.checkpoint, entry.kind, entry.payload);
    }
    old.append(half.finish(commit_lsn(4), commit_time(4)))
        .await
        .unwrap();
    old.flush().await.unwrap();
    let routed = cluster.node("b").routes.log(SOURCE);
    let mut reader = routed.open_reader(Start::Earliest).await.unwrap();
    let mut seen = Vec::new();
    read_until(&mut reader, &mut seen, checkpoints(1..=3, 3).len() + 20).await;
    let tail = *routed.tail().borrow();
    cluster.kill("a");
    let is_blocked = |health: &LogHealth| matches!(health, LogHealth::Blocked { .. });
    let blocked = format!("{:?}", watch_for(routed.health(), is_blocked).await);
    assert!(blocked.contains("PGC-L09"), "{blocked}");
    assert_eq!(*routed.tail().borrow(), tail, "the known tail is unchanged");
    // The next owner decodes from the slot's confirmed position.
    cluster.assign("c");
    let mut new = cluster.writer("c").await;
    append_all(&mut new, 2..=3, 3).await;
    new.append(whole).await.unwrap();
    append_all(&mut new, 5..=9, 3).await;
    let mut wanted = checkpoints(1..=3, 3);
    wanted.extend(checkpoints([4], 50));
    wanted.extend(checkpoints(5..=9, 3));
    read_until(&mut reader, &mut seen, wanted.len()).await;
    assert_eq!(seen, wanted);
    watch_for(routed.health(), |health| *health == LogHealth::Writable).await;
}

#[tokio::test]
async fn a_slow_reader_blocks_no_other_on_the_same_connection() {
    let cluster = Cluster::start(&["a", "b"]).await;
    let mut writer = cluster.writer("a").await;
    let remote = cluster.remote("b", "a", 1).await.unwrap();
    let mut slow = Vec::new();
    for _ in 0..4 {
        slow.push(remote.open_reader(Start::Earliest).await.unwrap());
    }
    // Write more than a reader's flow-control window, so that every slow reader's window is full.
    let numbers = 1..=200_u64;
    append_all(&mut writer, numbers.clone(), 100).await;
    let mut fast = remote.open_reader(Start::Earliest).await.unwrap();
    let (mut seen, wanted) = (Vec::new(), checkpoints(numbers, 100));
    read_until(&mut fast, &mut seen, wanted.len()).await;
    assert_eq!(seen, wanted);
    for reader in &mut slow {
        let mut seen = Vec::new();
        read_until(reader, &mut seen, wanted.len()).await;
        assert_eq!(seen, wanted);
    }
}

#[tokio::test]
async fn a_progress_request_is_forwarded_to_the_source_owner() {
    let cluster = Cluster::start(&["a", "b"]).await;
    let log = cluster.log("a");
    let routed = cluster.node("b").routes.log(SOURCE);
    routed.ready(TIMEOUT).await.unwrap();
    routed.request_progress(Lsn(77));
    watch_for(log.requested_progress().unwrap(), |at| *at == Lsn(77)).await;
}

#[tokio::test]
async fn a_routed_log_is_shared_while_in_use() {
    let cluster = Cluster::start(&["a", "b"]).await;
    cluster.log("a");
    let routes = &cluster.node("b").routes;
    let (first, second) = (routes.log(SOURCE), routes.log(SOURCE));
    assert!(Arc::ptr_eq(&first, &second));
    let unknown = routes.log("none");
    let reason = unknown.ready(Duration::from_millis(1)).await.unwrap_err();
    assert!(
        reason.contains("removed") || reason.contains("still being located"),
        "{reason}"
    );
    let batch = pgcapture_engine::log::batch::Batch::progress(Lsn(900), PgTime(1));
    let mut writer = cluster.writer("a").await;
    writer.append(batch).await.unwrap();
    watch_for(first.tail(), |tail| tail.resume_lsn == Lsn(900)).await;
}
