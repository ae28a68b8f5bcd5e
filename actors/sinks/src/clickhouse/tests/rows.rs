//! Scenarios for rows: changes, removals, unchanged values and tables without a key.

use std::sync::{Arc, atomic::Ordering};

use anyhow::Result;
use pgcapture_engine::sink::{
    event::{Body, Event, Operation::*},
    table::Table,
};
use pgcapture_harness::targets::clickhouse::{ClickHouse, Fault};

use super::fixture::{Fixture, cells, insert, target};
use crate::testing::{at, column, event, key_change, name, orders, row, table};

/// `docs (id int8 PRIMARY KEY, title text, body text, tags text[])`.
fn docs() -> Arc<Table> {
    let mut tags = column("tags", 4, 1009);
    (tags.base_type_oid, tags.is_array) = (25, true);
    let columns = vec![
        column("id", 1, 20),
        column("title", 2, 25),
        column("body", 3, 25),
        tags,
    ];
    Arc::new(table("docs", columns))
}

fn update(lsn: u64, table: &Arc<Table>, texts: &[&str]) -> Event {
    row(lsn, table, Update, cells(texts))
}

pub(super) async fn changes_and_removals(server: &ClickHouse) -> Result<()> {
    let (mut it, t) = (Fixture::open(server, "changes").await?, orders());
    it.write(["1", "2", "3", "4"].map(|id| insert(10, &t, &[id, "a"])))
        .await?;
    let changes = [
        update(20, &t, &["1", "NULL"]),
        row(21, &t, Delete, cells(&["2", "?"])),
    ];
    let moved = key_change(22, &t, &cells(&["3", "?"]), &cells(&["5", "b"]));
    it.write(changes.into_iter().chain(moved)).await?;
    assert_eq!(it.view("orders").await?, "id,note 1,NULL 4,a 5,b");
    let by_key = "SELECT note FROM $.orders WHERE id = 4 SETTINGS force_primary_key = 1";
    assert_eq!(it.query(by_key).await?, "a");
    assert_eq!(it.reopen().await?, Some(at(22, 1)));

    it.write([
        row(30, &t, Read, cells(&["1", "dumped"])),
        insert(31, &t, &["6", "c"]),
    ])
    .await?;
    for _ in 0..2 {
        it.write([event(30, Body::DumpEnd(name("orders")))]).await?;
        assert_eq!(it.view("orders").await?, "id,note 1,dumped 6,c");
    }
    assert_eq!(it.query("SELECT count() FROM $._pgcapture_t1").await?, "2");

    let truncate = |table| event(40, Body::Truncate(name(table)));
    server.fail_next("DELETE WHERE", 241, Fault::Before).await?;
    assert_eq!(it.failure([truncate("orders")]).await, "PGC-K05");
    assert_eq!(it.view("orders").await?, "id,note");
    it.reopen().await?;
    it.write([truncate("orders"), truncate("unknown")]).await?;
    assert_eq!(it.query("SELECT count() FROM $._pgcapture_t1").await?, "0");
    assert_eq!(it.requested(), "");
    Ok(())
}

pub(super) async fn unchanged_values(server: &ClickHouse) -> Result<()> {
    let t = docs();
    let moved = |lsn, from, to| {
        key_change(
            lsn,
            &t,
            &cells(&[from, "?", "?", "?"]),
            &cells(&[to, "moved", "?", "?"]),
        )
    };
    let mut events = vec![
        update(20, &t, &["1", "b", "?", "?"]),
        update(21, &t, &["1", "c", "?", "{new}"]),
        insert(22, &t, &["3", "a", "three", "NULL"]),
        update(23, &t, &["3", "b", "?", "?"]),
    ];
    // The rows 1 and 2 swap their keys.
    events.extend(
        [
            moved(24, "1", "9"),
            moved(25, "2", "1"),
            moved(26, "9", "2"),
        ]
        .concat(),
    );
    events.push(update(27, &t, &["2", "last", "?", "?"]));
    let wanted = "id,title,body,tags 1,moved,two,['x',NULL] 2,last,one,['new'] 3,b,three,NULL";
    // After a crash, the target can have any part of the batch, and the repeat can end elsewhere.
    // With little memory, each event is inserted alone, and each row exceeds a step.
    for (written, bytes_max) in [
        (0, usize::MAX),
        (6, usize::MAX),
        (8, usize::MAX),
        (11, usize::MAX),
        (8, 16),
    ] {
        let mut it = Fixture::open(server, &format!("unchanged{written}_{bytes_max}")).await?;
        it.sink.limit_output(bytes_max);
        it.write([
            insert(10, &t, &["1", "a", "one", "{}"]),
            insert(11, &t, &["2", "a", "two", "{x,NULL}"]),
        ])
        .await?;
        it.write(events[..written].to_vec()).await?;
        it.query("OPTIMIZE TABLE $._pgcapture_t1 FINAL").await?;
        it.write(events[..6].to_vec()).await?;
        it.write(events[6..].to_vec()).await?;
        assert_eq!(
            (it.view("docs").await?.as_str(), it.requested().as_str()),
            (wanted, ""),
            "{written}"
        );
    }
    Ok(())
}

pub(super) async fn unchanged_values_beyond_one_step(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "large").await?;
    let t = Arc::new(Table {
        key: vec![1, 0],
        ..Table::clone(&docs())
    });
    let ids = Vec::from_iter((0..40).map(|id| id.to_string()));
    let body = |id: &str| id.to_owned() + &"x".repeat(900_000);
    it.write(
        ids.iter()
            .map(|id| insert(10, &t, &[id, "k", &body(id), "NULL"])),
    )
    .await?;
    it.write(ids.iter().map(|id| update(20, &t, &[id, "k", "?", "{}"])))
        .await?;
    let query = "SELECT count() FROM $.docs WHERE body = toString(id) || repeat('x', 900000) AND tags IS NOT NULL";
    assert_eq!(it.query(query).await?, "40");
    Ok(())
}

pub(super) async fn incomplete_rows(server: &ClickHouse) -> Result<()> {
    let (mut it, t) = (Fixture::open(server, "incomplete").await?, docs());
    let end = |lsn| [event(lsn, Body::DumpEnd(name("docs")))];
    it.write([update(10, &t, &["1", "a", "?", "NULL"])]).await?;
    assert_eq!(
        (it.view("docs").await?, it.requested()),
        ("id,title,body,tags".into(), "docs".into())
    );

    it.resyncs.is_pending.store(true, Ordering::Relaxed);
    it.write([
        update(21, &t, &["1", "b", "?", "NULL"]),
        update(22, &t, &["2", "b", "?", "NULL"]),
    ])
    .await?;
    it.write([
        row(30, &t, Read, cells(&["1", "b", "one", "NULL"])),
        update(31, &t, &["1", "c", "?", "NULL"]),
    ])
    .await?;
    assert_eq!(it.requested(), "");
    it.write(end(20)).await?;
    assert_eq!(it.requested(), "docs", "the dump lacked row 2");

    it.write([update(41, &t, &["2", "c", "?", "NULL"])]).await?;
    it.write(
        [["1", "c", "one", "NULL"], ["2", "c", "two", "NULL"]]
            .map(|it| row(50, &t, Read, cells(&it))),
    )
    .await?;
    it.write(end(40)).await?;
    assert_eq!(
        it.view("docs").await?,
        "id,title,body,tags 1,c,one,NULL 2,c,two,NULL"
    );
    assert_eq!(it.requested(), "");
    Ok(())
}

pub(super) async fn keyless_tables(server: &ClickHouse) -> Result<()> {
    let t = Arc::new(Table {
        key: Vec::new(),
        ..Table::clone(&orders())
    });
    let mut it = Fixture::open(server, "keyless").await?;
    assert_eq!(it.failure([insert(10, &t, &["1", "a"])]).await, "PGC-K09");

    let mut it = Fixture::of(server, target(server, "keyless", &[("keyless", "append")])).await?;
    it.write([(); 2].map(|()| row(10, &t, Read, cells(&["1", "a"]))))
        .await?;
    let mut changed = update(20, &t, &["1", "b"]);
    if let Body::Row(row) = &mut changed.body {
        row.old = cells(&["1", "a"]).into_iter().collect();
    }
    for _ in 0..2 {
        it.write([changed.clone(), row(21, &t, Delete, cells(&["1", "b"]))])
            .await?;
        it.write([event(22, Body::Truncate(name("orders")))])
            .await?;
    }
    let log = it
        .query("SELECT _pgcapture_operation, note FROM $.orders ORDER BY _pgcapture_version, 1")
        .await?;
    assert_eq!(
        log,
        "read,a read,a before_update,a update,b delete,b truncate,NULL"
    );
    assert_eq!(it.failure([update(30, &t, &["1", "?"])]).await, "rejected");
    Ok(())
}
