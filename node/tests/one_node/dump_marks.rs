//! The option `DumpMarks`: positions on dump rows, and the marks around each table's dump.

use std::collections::BTreeMap;

use pgcapture_harness::{Capture, Harness, Result, id};
use pgcapture_proto::pgcapture::{CaptureMessage, DumpMark, dump_mark::Kind};
use prost_types::Value;

use super::dumps::{finished, ranges, start_dump};
use crate::PROGRAM;

/// A consumer's copy of one table: the position of each row, by ID.
type Versions = BTreeMap<i64, (u64, u32)>;

async fn harness(schema: &str) -> Result<Harness> {
    let harness = Harness::of(PROGRAM, schema).await?;
    let url = harness.server.url("postgres");
    let add = format!("replica add r1 --source shop --kind source --url {url}");
    harness.node.json(&add).await?;
    Ok(harness)
}

async fn join(harness: &Harness, batch_size: u32) -> Result<Capture> {
    let parameters = [
        ("DumpMarks", true.into()),
        ("Schemas", true.into()),
        ("Mode", "ordered".into()),
        (
            "Operations",
            vec![Value::from("INSERT"), "UPDATE".into()].into(),
        ),
        ("BatchSize", batch_size.into()),
    ];
    harness.node.join("shop/olap", &parameters).await
}

async fn next_mark(consumer: &mut Capture, kind: Kind) -> Result<DumpMark> {
    let message = consumer.next().await?;
    assert_eq!(message.checkpoint, None, "{message:?}");
    let mark = *message.dump_mark.expect("a mark");
    assert_eq!(mark.kind(), kind, "{mark:?}");
    Ok(mark)
}

/// Reads and acknowledges batches until an end mark arrives. Returns their messages and the mark.
async fn until_end(consumer: &mut Capture) -> Result<(Vec<CaptureMessage>, DumpMark)> {
    let mut messages = Vec::new();
    loop {
        let message = consumer.next().await?;
        if let Some(mark) = message.dump_mark {
            assert_eq!(mark.kind(), Kind::End);
            return Ok((messages, *mark));
        }
        messages.extend(message.batch.expect("a batch").messages);
        consumer.ack_up_to(messages.last().expect("a row")).await?;
    }
}

fn apply(versions: &mut Versions, message: &CaptureMessage) {
    let checkpoint = message.checkpoint.as_ref().expect("a checkpoint");
    assert_eq!(checkpoint.lsn == 0, message.dump_position != 0);
    let version = match checkpoint.lsn {
        0 => (message.dump_position, 0),
        lsn => (lsn, checkpoint.seq),
    };
    let before = versions.insert(id(message), version);
    assert!(before <= Some(version), "{before:?} precedes {message:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_mark_identifies_rows_whose_delete_was_missed() -> Result<()> {
    let harness = harness(&ranges(&["a"])).await?;
    let mut consumer = join(&harness, 7).await?;
    let mut versions = Versions::new();
    // Simulate a missed delete: the consumer applies only the insert.
    let missed = "INSERT INTO a VALUES (21); DELETE FROM a WHERE id = 21";
    harness.server.sql(missed).await?;
    let insert = consumer.next().await?.batch.unwrap().messages.remove(0);
    consumer.ack(&insert).await?;
    apply(&mut versions, &insert);

    let dump = start_dump(&harness, "--table public.a --consumer olap").await?;
    let begin = next_mark(&mut consumer, Kind::Begin).await?;
    assert_eq!((&begin.dump_id, begin.table.as_str()), (&dump, "a"));
    let (rows, end) = until_end(&mut consumer).await?;
    assert_eq!((&end.dump_id, end.complete), (&dump, true));
    assert_eq!((rows[0].schemas.len(), rows[1].schemas.len()), (1, 0));
    rows.iter().for_each(|row| apply(&mut versions, row));
    harness
        .server
        .sql("UPDATE a SET id = 3 WHERE id = 3")
        .await?;
    let update = consumer.next().await?.batch.unwrap().messages.remove(0);
    consumer.ack(&update).await?;
    apply(&mut versions, &update);
    versions.retain(|_, (lsn, _)| *lsn >= end.position);
    assert!(versions.into_keys().eq(1..=20));

    consumer.close().await?;
    let mut consumer = join(&harness, 0).await?;
    assert_eq!(next_mark(&mut consumer, Kind::End).await?, end);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_tables_have_marks_and_partial_dumps_are_not_complete() -> Result<()> {
    let schema = "CREATE TABLE empty (id bigint PRIMARY KEY); \
         CREATE TABLE root (id bigint PRIMARY KEY) PARTITION BY RANGE (id); \
         CREATE TABLE low PARTITION OF root FOR VALUES FROM (0) TO (10); \
         CREATE TABLE high PARTITION OF root FOR VALUES FROM (10) TO (20); \
         INSERT INTO root VALUES (1), (11)";
    let harness = harness(schema).await?;
    let mut consumer = join(&harness, 0).await?;
    let dump = start_dump(&harness, "--table public.empty --consumer olap").await?;
    assert_eq!(next_mark(&mut consumer, Kind::Begin).await?.table, "empty");
    assert!(next_mark(&mut consumer, Kind::End).await?.complete);
    finished(&harness, &dump, 0).await?;

    start_dump(&harness, "--table public.low --consumer olap").await?;
    assert_eq!(next_mark(&mut consumer, Kind::Begin).await?.table, "root");
    let row = consumer.take().await?;
    assert_eq!((id(&row), row.schemas[0].table.as_str()), (1, "root"));
    let end = next_mark(&mut consumer, Kind::End).await?;
    assert!(
        row.dump_position >= end.position && !end.complete,
        "{end:?}"
    );
    let partitions: Vec<_> = end.partitions.iter().map(|it| &it.table).collect();
    assert_eq!(partitions, ["low"]);
    Ok(())
}
