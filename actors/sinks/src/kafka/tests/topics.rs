//! The records that consumers find in the topics.

use std::{collections::BTreeMap, sync::Arc};

use pgcapture_engine::sink::{
    cells::Cell,
    event::{Body, Event, Operation},
    settings::Format,
    table::Table,
};
use pgcapture_harness::targets::kafka::{Kafka, Record};

use super::fixture::{
    assert_error, committed, connector, id, insert, inserts, open, operation, target,
};
use crate::testing::{RecordedRepairs, batch, event, int8, key_change, name, orders, row, text};

/// From `BuiltInPartitioner.partitionForKey` of Kafka 4.4, for `{"id":1}` and up, in 7 partitions.
const JAVA_PARTITIONS: [i64; 16] = [3, 5, 4, 2, 2, 0, 0, 2, 4, 4, 1, 5, 5, 1, 2, 1];

fn renamed(table: &str, key: &[usize]) -> Arc<Table> {
    Arc::new(Table {
        name: name(table),
        key: key.to_vec(),
        ..Table::clone(&orders())
    })
}

fn change(lsn: u64, table: &Arc<Table>, operation: Operation, id: i64) -> Event {
    row(lsn, table, operation, vec![int8(id), Cell::Null])
}

/// Returns `PARTITION OPERATION ID` for each record.
fn summary(records: &[Record]) -> Vec<String> {
    let line = |it| {
        let id = id(it).map_or("-".to_owned(), |id| id.to_string());
        format!("{} {} {id}", it.partition, operation(it))
    };
    records.iter().map(line).collect()
}

pub(super) async fn partitions_are_those_of_the_java_client(kafka: &Kafka) {
    let mut opened = open(&target(kafka, "java", &[("partitions", "7")])).await;
    opened.sink.write(&inserts(1..=16)).await.unwrap();
    let mut records = committed(kafka, "java.public.orders", 16).await;
    records.sort_by_key(id);
    let partitions: Vec<_> = records.iter().map(|it| it.partition).collect();
    assert_eq!(partitions, JAVA_PARTITIONS);

    let keyless = renamed("log", &[]);
    let rows = (20..30).map(|lsn| change(lsn, &keyless, Operation::Insert, 1));
    let delete = change(30, &keyless, Operation::Delete, 1);
    let written = opened.sink.write(&batch(rows.chain([delete]))).await;
    written.unwrap();
    let records = committed(kafka, "java.public.log", 11).await;
    let expected = [["0 insert -"; 10].as_slice(), &["0 delete -"]].concat();
    assert_eq!(summary(&records), expected);
    assert!(records.is_sorted_by_key(|it| it.headers["pgcapture.version"].clone()));
}

pub(super) async fn deletes_and_key_changes_are_written_as_by_debezium(kafka: &Kafka) {
    let mut opened = open(&target(kafka, "keys", &[("compression", "gzip")])).await;
    let (old, new) = ([int8(1), text("a")], [int8(2), text("a")]);
    let [delete, create] = key_change(0x10, &orders(), &old, &new);
    let message = Body::Message {
        prefix: "audit".to_owned(),
        content: "x".into(),
    };
    let last = change(0x20, &orders(), Operation::Delete, 2);
    let events = [delete, create, last, event(0x30, message)];
    opened.sink.write(&batch(events)).await.unwrap();

    let records = committed(kafka, "keys.public.orders", 5).await;
    let expected = [
        "0 delete 1",
        "0 tombstone 1",
        "0 insert 2",
        "0 delete 2",
        "0 tombstone 2",
    ];
    assert_eq!(summary(&records), expected);
    let first = ("pgcapture.version", "000000000000001000000001");
    let second = ("pgcapture.version", "000000000000002000000001");
    let new_key = ("__debezium.newkey", r#"{"id":2}"#);
    let old_key = ("__debezium.oldkey", r#"{"id":1}"#);
    let expected: [&[_]; 5] = [
        &[new_key, first],
        &[new_key, first],
        &[old_key, first],
        &[second],
        &[second],
    ];
    for (record, expected) in records.iter().zip(expected) {
        let expected = expected.iter().map(|it| (it.0.into(), it.1.into()));
        assert_eq!(record.headers, expected.collect::<BTreeMap<_, _>>());
    }
    let messages = committed(kafka, "keys.message", 1).await;
    assert_eq!(messages[0].key.as_deref(), Some(r#"{"prefix":"audit"}"#));
}

pub(super) async fn a_truncate_reaches_every_partition(kafka: &Kafka) {
    let mut opened = open(&target(kafka, "truncate", &[("partitions", "3")])).await;
    let truncate = batch([event(5, Body::Truncate(name("orders")))]);
    opened.sink.write(&truncate).await.unwrap();
    let records = committed(kafka, "truncate.public.orders", 3).await;
    let expected = ["0 truncate -", "1 truncate -", "2 truncate -"];
    assert_eq!(summary(&records), expected);
    assert!(records.iter().all(|it| it.key.is_none()));
}

pub(super) async fn a_compacted_topic_gets_no_record_without_a_key(kafka: &Kafka) {
    let (target, topic) = (target(kafka, "compact", &[]), "compact.public.orders");
    let policy = [("cleanup.policy", "compact")];
    kafka.create_topic(topic, 2, &policy).await.unwrap();
    let mut opened = open(&target).await;
    let truncate = batch([event(5, Body::Truncate(name("orders")))]);
    opened.sink.write(&truncate).await.unwrap();
    let records = committed(kafka, topic, 2).await;
    assert_eq!(summary(&records), ["0 truncate -", "1 truncate -"]);
    assert_eq!(records[0].key.as_deref(), Some("null"));

    let keyless = renamed("orders", &[]);
    let rows = batch([change(6, &keyless, Operation::Insert, 1)]);
    assert_error(opened.sink.write(&rows).await, "PGC-K09", "has no key");
    let checked = connector(&target).check(&[keyless]).await;
    assert_error(checked, "PGC-K09", "has no key");
}

pub(super) async fn two_tables_cannot_share_a_topic(kafka: &Kafka) {
    let target = target(kafka, "clash", &[]);
    let tables = [renamed("a b", &[0]), renamed("a?b", &[0])];
    let checked = connector(&target).check(&tables).await;
    assert_error(checked, "PGC-K09", "clash.public.a_b");

    let rows = |lsn, table| batch([change(lsn, table, Operation::Insert, 1)]);
    let mut opened = open(&target).await;
    opened.sink.write(&rows(1, &tables[0])).await.unwrap();
    let mut opened = open(&target).await;
    let written = opened.sink.write(&rows(2, &tables[1])).await;
    assert_error(written, "PGC-K09", "clash.public.a_b");
}

pub(super) async fn a_deleted_topic_needs_a_resync(kafka: &Kafka) {
    let (target, topic) = (target(kafka, "deleted", &[]), "deleted.public.orders");
    let repairs = Arc::new(RecordedRepairs::default());
    for (key, request_count) in [(1, 0), (2, 0), (3, 1)] {
        if request_count == 1 {
            kafka.delete_topic(topic).await.unwrap();
        }
        let mut opened = connector(&target)
            .open(Arc::<RecordedRepairs>::clone(&repairs))
            .await
            .unwrap();
        opened.sink.write(&inserts(key..=key)).await.unwrap();
        assert_eq!(repairs.0.lock().unwrap().len(), request_count);
    }
    assert_eq!(id(&committed(kafka, topic, 1).await[0]), Some(3));

    let opened = connector(&target)
        .open(Arc::<RecordedRepairs>::clone(&repairs))
        .await;
    let mut sink = opened.unwrap().sink;
    sink.write(&inserts(4..=4)).await.unwrap();
    kafka.delete_topic(topic).await.unwrap();
    let end = batch([event(100, Body::DumpEnd(name("orders")))]);
    sink.write(&end).await.unwrap();
    assert_eq!(
        repairs.0.lock().unwrap().len(),
        2,
        "the dumped rows are gone"
    );
}

pub(super) async fn a_topic_that_was_created_again_needs_a_resync(kafka: &Kafka) {
    let (target, topic) = (target(kafka, "again", &[]), "again.public.orders");
    let repairs = Arc::new(RecordedRepairs::default());
    let open = async || {
        let opened = connector(&target)
            .open(Arc::<RecordedRepairs>::clone(&repairs))
            .await;
        opened.unwrap().sink
    };
    let recreate = async || {
        kafka.delete_topic(topic).await.unwrap();
        kafka.create_topic(topic, 1, &[]).await.unwrap();
    };
    open().await.write(&inserts(1..=1)).await.unwrap();
    recreate().await;
    let mut sink = open().await;
    for key in [2, 3] {
        sink.write(&inserts(key..=key)).await.unwrap();
        assert_eq!(repairs.0.lock().unwrap().len(), 1, "between two sessions");
    }
    recreate().await;
    for _ in 0..2 {
        sink.write(&batch([])).await.unwrap();
        assert_eq!(repairs.0.lock().unwrap().len(), 2, "during a session");
    }
    open().await.write(&inserts(4..=4)).await.unwrap();
    assert_eq!(repairs.0.lock().unwrap().len(), 2, "the new ID is stored");
}

pub(super) async fn a_resync_deletes_the_keys_that_it_has_not_written(kafka: &Kafka) {
    let (target, topic) = (target(kafka, "resync", &[]), "resync.public.orders");
    kafka.create_topic(topic, 7, &[]).await.unwrap();
    // Another producer wrote these, without versions and to other partitions.
    for key in [r#"{"id":1}"#, r#"{"id":9}"#] {
        let produced = kafka.produce(topic, 6, key, r#"{"op":"foreign"}"#);
        produced.await.unwrap();
    }
    let mut opened = open(&target).await;
    let events = [
        insert(1, "dumped again"),
        insert(2, "stale"),
        insert(3, "deleted"),
        change(4, &orders(), Operation::Delete, 3),
        change(100, &orders(), Operation::Read, 1),
        change(101, &orders(), Operation::Insert, 6),
    ];
    opened.sink.write(&batch(events)).await.unwrap();
    let end = batch([event(100, Body::DumpEnd(name("orders")))]);
    for _ in 0..2 {
        opened.sink.write(&end).await.unwrap();
    }

    let messages = committed(kafka, "resync.message", 2).await;
    assert_eq!(summary(&messages), ["0 resync -"; 2]);
    let records = kafka.read(topic).await.unwrap();
    let expected = "0 insert 6, 3 insert 1, 3 read 1, 4 insert 3, 4 delete 3, 4 tombstone 3, \
                    5 insert 2, 5 delete 2, 5 tombstone 2, \
                    6 foreign 1, 6 foreign 9, 6 delete 9, 6 tombstone 9";
    assert_eq!(summary(&records).join(", "), expected);
    let version = &records.last().unwrap().headers["pgcapture.version"];
    assert_eq!(version, "000000000000006400000000");
    assert_eq!(open(&target).await.position.map(|it| it.lsn.0), Some(101));
}

pub(super) async fn a_resync_keeps_a_row_whose_key_schema_has_changed(kafka: &Kafka) {
    let (mut target, topic) = (target(kafka, "schema", &[]), "schema.public.orders");
    (target.format, target.has_debezium_schema) = (Format::Debezium, true);
    kafka.create_topic(topic, 1, &[]).await.unwrap();
    let old_key = |id| format!(r#"{{"schema":{{"type":"struct"}},"payload":{{"id":{id}}}}}"#);
    for id in [1, 2] {
        kafka.produce(topic, 0, &old_key(id), "{}").await.unwrap();
    }
    let mut opened = open(&target).await;
    let dumped = batch([change(100, &orders(), Operation::Read, 1)]);
    opened.sink.write(&dumped).await.unwrap();
    let end = batch([event(100, Body::DumpEnd(name("orders")))]);
    opened.sink.write(&end).await.unwrap();

    committed(kafka, "schema.message", 1).await;
    let records = kafka.read(topic).await.unwrap();
    let added: Vec<_> = records[3..].iter().map(|it| (&it.key, &it.value)).collect();
    assert_eq!(added, [(&Some(old_key(2)), &None)]);
}
