//! Tests the parts of the `dump` scenario without the product: the table and its writers against a
//! real PostgreSQL with a standby, and the consumer against a scripted gateway.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use pgcapture_chaos_tests::{
    consumer::{Consumer, Progress},
    dump::{
        consumer::{Copying, CopyingOptions},
        copy::Copy,
        table::{self, Row},
        writers::{Plan, Writers},
    },
};
use pgcapture_harness::{Server, Session, Stop, TIMEOUT, until};
use pgcapture_proto::pgcapture::{CaptureMessage, Checkpoint};
use tokio::{sync::watch, time::timeout};

use crate::{
    bad_dumps::dumped_row,
    scripted::{Call, Gateway, row},
};

async fn all_rows(sql: &Session) -> BTreeMap<i64, Row> {
    let mut rows = BTreeMap::new();
    let count = table::read(sql, |row| {
        rows.insert(row.id, row);
    });
    assert_eq!(count.await.unwrap(), rows.len() as u64);
    rows
}

#[tokio::test]
async fn writers_rewrite_the_table_and_a_standby_follows() {
    let server = Server::start().await.unwrap();
    let sql = server.session("postgres").await.unwrap();
    sql.sql(table::CREATE).await.unwrap();
    table::fill(&sql, 4_000).await.unwrap();
    let mut standby = server.standby().await.unwrap();
    let before = all_rows(&sql).await;
    assert_eq!(before.len(), 3_800);

    let mut writers = Writers::start(&Plan {
        dsn: server.url("postgres"),
        seed: 5,
        writers: 3,
        rows_per_second: 5_000,
        keys: 4_000,
    });
    let counted = "SELECT n_tup_upd - n_tup_hot_upd > 200 AND n_tup_hot_upd > 200
        AND n_tup_del > 50 AND n_tup_ins > 4050
        FROM pg_stat_user_tables WHERE relname = 'dumped'";
    let busy = writers.tasks.run_alongside(server.until(counted, "t"));
    busy.await.unwrap();
    standby.stop(Stop::Kill).await.unwrap();
    standby.start_again().await.unwrap();
    let written = writers.stop().await.unwrap();
    assert!(written.rows > 500 && written.keys > 4_000, "{written:?}");

    let after = all_rows(&sql).await;
    assert_ne!(before, after);
    let follower = standby.session("postgres").await.unwrap();
    let same = until("the standby to catch up", async || {
        let rows = all_rows(&follower).await;
        let is_same = rows == after;
        is_same.then_some(()).ok_or(rows.len().to_string())
    });
    same.await.unwrap();
}

/// An acknowledgement: the range number, the checkpoint's data and the requeue reason.
type RecordedAck = (u32, Vec<u8>, String);

fn existing(id: i64, is_last: bool) -> CaptureMessage {
    let data = if is_last { vec![1] } else { vec![] };
    CaptureMessage {
        checkpoint: Some(Checkpoint {
            lsn: 0,
            seq: 9,
            data: data.into(),
        }),
        change: Some(dumped_row(id)),
        ..CaptureMessage::default()
    }
}

/// Delivers a range of two rows and a marker. A requeued row or a new session causes the range to
/// be delivered again.
async fn script(mut call: Call, responses: watch::Sender<Vec<RecordedAck>>) {
    let range = || [existing(1, false), existing(2, true)];
    for message in range().into_iter().chain([row(100, "marker", 5)]) {
        call.messages.send(Ok(message)).await.ok();
    }
    while let Some(ack) = call.acks.next().await {
        let checkpoint = ack.checkpoint.unwrap();
        let is_sent_back = !ack.requeue_reason.is_empty();
        let response = (checkpoint.seq, checkpoint.data.to_vec(), ack.requeue_reason);
        responses.send_modify(|responses| responses.push(response));
        for message in range().into_iter().filter(|_| is_sent_back) {
            call.messages.send(Ok(message)).await.ok();
        }
    }
}

#[tokio::test]
async fn the_consumer_echoes_checkpoints_requeues_and_reconnects_with_its_copy() {
    let (noted, mut responses) = watch::channel(Vec::new());
    let gateway = Gateway::start(move |call| script(call, noted.clone())).await;
    let mut wait_for_responses = async |count| {
        let enough = responses.wait_for(|responses| responses.len() >= count);
        timeout(TIMEOUT, enough).await.unwrap().unwrap().clone()
    };
    let manners = CopyingOptions {
        seed: 1,
        requeue_max: 1,
        requeue_one_in: 1,
        batch: 0,
        rows_per_second: 0,
    };
    let manner = Copying::new(manners, Copy::default());
    let mut consumer = Consumer::start(gateway.address.clone(), "shop/copy", manner);
    let has_twice = |now: &Progress| (now.marker, now.dumped_rows, now.requeued) == (5, 4, 1);
    consumer.wait_for(TIMEOUT, has_twice).await.unwrap();
    wait_for_responses(5).await;
    consumer.disconnect();
    let has_again = |now: &Progress| now.sessions == 2 && now.dumped_rows == 6;
    consumer.wait_for(TIMEOUT, has_again).await.unwrap();
    let responses = wait_for_responses(8).await;
    let (Copying { mut copy, .. }, _) = consumer.stop().await.unwrap();
    assert_eq!(gateway.sessions.load(Ordering::Relaxed), 2);
    assert_eq!(responses[0], (9, vec![], "chaos".to_owned()));
    let last = |response: &&RecordedAck| response.1 == [1] && response.2.is_empty();
    assert_eq!(responses.iter().filter(last).count(), 3, "{responses:?}");
    copy.finish_comparison();
    assert_eq!(copy.findings.kinds(), ["copy/row_too_many"]);
    assert_eq!(copy.findings.count("copy/row_too_many"), 2);
}
