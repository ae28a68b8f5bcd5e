//! Scenarios for schema changes.

use std::sync::{Arc, atomic::Ordering};

use anyhow::Result;
use pgcapture_engine::sink::{
    event::Operation,
    table::{Column, Exactness, Table},
};
use pgcapture_harness::targets::clickhouse::{ClickHouse, Fault};

use super::fixture::{Fixture, cells, insert, schema};
use crate::testing::{column, name, orders, row, table};

fn arc(table: &Table) -> Arc<Table> {
    Arc::new(table.clone())
}

pub(super) async fn columns(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "columns").await?;
    let mut t = table(
        "t",
        vec![column("id", 1, 23), column("a", 2, 25), column("b", 3, 25)],
    );
    t.columns[1].is_not_null = true;
    it.write([schema(1, &t)]).await?;
    assert_eq!(it.view("t").await?, "id,a,b");
    it.write([insert(2, &arc(&t), &["1", "A", "B"])]).await?;

    for (column, name) in t.columns.iter_mut().zip(["c2", "b`\\'.", "_version"]) {
        name.clone_into(&mut column.name);
    }
    it.write([schema(3, &t)]).await?;
    assert_eq!(it.view("t").await?, "c2,b`\\'.,_version 1,A,B");

    let existing_rows_value = Some("7".to_owned());
    t.columns[1] = column("a", 2, 25);
    t.columns[2] = Column {
        existing_rows_value,
        ..column("n", 4, 23)
    };
    it.write([schema(4, &t)]).await?;
    it.write([insert(5, &arc(&t), &["2", "NULL", "NULL"])])
        .await?;
    assert_eq!(
        (it.view("t").await?, it.requested()),
        ("c2,a,n 1,A,7 2,NULL,NULL".into(), "".into())
    );

    (t.columns[1], t.columns[2]) = (column("a", 2, 16), column("n", 4, 20));
    it.resyncs.fails.store(true, Ordering::Relaxed);
    assert_eq!(it.failure([schema(6, &t)]).await, "PGC-K15");
    assert_eq!(
        it.view("t").await?,
        "c2,a,n 1,A,7 2,NULL,NULL",
        "changed before the request"
    );
    it.resyncs.fails.store(false, Ordering::Relaxed);
    it.write([schema(6, &t)]).await?;
    it.write([insert(7, &arc(&t), &["2", "t", "5000000000"])])
        .await?;
    assert_eq!(
        (it.view("t").await?, it.requested()),
        ("c2,a,n 1,NULL,7 2,true,5000000000".into(), "t".into())
    );

    for key in [vec![], vec![2, 0]] {
        t.key = key;
        it.write([schema(8, &t)]).await?;
    }
    it.write([
        insert(9, &arc(&t), &["2", "t", "1"]),
        insert(9, &arc(&t), &["2", "t", "1"]),
    ])
    .await?;
    assert_eq!(
        (it.view("t").await?, it.requested()),
        ("c2,a,n 2,true,1".into(), "t".into())
    );
    assert_eq!(it.tables().await?, "_pgcapture_t2 t");
    Ok(())
}

pub(super) async fn switchovers(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "switchovers").await?;
    let in_incarnation = |incarnation: u16| {
        Arc::new(Table {
            oid: 100 + u32::from(incarnation),
            incarnation,
            exactness: Exactness::Columns,
            ..Table::clone(&orders())
        })
    };
    it.write([insert(1, &in_incarnation(0), &["1", "a"])])
        .await?;
    it.write([insert(2, &in_incarnation(1), &["2", "b"])])
        .await?;
    assert_eq!(it.requested(), "orders");
    let dumped = row(3, &in_incarnation(2), Operation::Read, cells(&["2", "b"]));
    it.write([dumped]).await?;
    assert_eq!(it.requested(), "");
    assert_eq!(it.view("orders").await?, "id,note 1,a 2,b");
    Ok(())
}

pub(super) async fn tables(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "tables").await?;
    let named = |table, oid| Table {
        name: name(table),
        oid,
        ..Table::clone(&orders())
    };
    it.write([
        insert(1, &arc(&named("a", 1)), &["1", "first"]),
        insert(2, &arc(&named("b", 2)), &["2", "second"]),
    ])
    .await?;
    for (lsn, table, oid) in [(3, "spare", 1), (4, "a", 2), (5, "b", 1)] {
        it.write([schema(lsn, &named(table, oid))]).await?;
    }
    assert_eq!(
        [it.view("a").await?, it.view("b").await?],
        ["id,note 2,second", "id,note 1,first"]
    );

    it.write([schema(7, &named("a", 1))]).await?;
    assert_eq!(
        (it.view("a").await?, it.requested()),
        ("id,note 1,first".into(), "".into())
    );
    assert_eq!(it.tables().await?, "_pgcapture_t1 a");

    for table in ["keyless", "a"] {
        let renamed = Table {
            key: Vec::new(),
            is_renamed: true,
            ..named(table, 1)
        };
        it.write([schema(7, &renamed)]).await?;
        assert_eq!(it.view(table).await?, "id,note 1,first");
    }

    it.write([schema(8, &named("a", 3))]).await?;
    assert_eq!(
        (it.view("a").await?, it.requested()),
        ("id,note".into(), "a".into())
    );

    let mut other = named("b`'\\ é", 4);
    "sales".clone_into(&mut other.name.schema);
    it.write([insert(9, &arc(&other), &["4", "x"])]).await?;
    assert_eq!(it.view("sales__b`'\\ é").await?, "id,note 4,x");
    assert_eq!(
        it.failure([schema(10, &named("sales__b`'\\ é", 5))]).await,
        "PGC-K09"
    );
    Ok(())
}

pub(super) async fn inexact_schemas(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "inexact").await?;
    let price = |type_modifier| Column {
        type_modifier,
        is_not_null: true,
        ..column("price", 2, 1700)
    };
    let mut t = table("t", vec![column("id", 1, 23), price(0x3_0005)]);
    t.exactness = Exactness::Columns;
    it.write([insert(1, &arc(&t), &["1", "1.5"])]).await?;
    it.write([insert(2, &arc(&t), &["2", "NULL"])]).await?;
    assert_eq!(it.requested(), "");
    t.columns[1] = price(0x14_0007);
    it.write([insert(3, &arc(&t), &["3", "1000.125"])]).await?;
    assert_eq!(
        (it.view("t").await?, it.requested()),
        ("id,price 1,1.5 2,NULL 3,1000.125".into(), "t".into())
    );

    let delete = |lsn, key| {
        let partial = Table {
            exactness: Exactness::Key,
            ..table("t", vec![column(key, 0, 23)])
        };
        [row(
            lsn,
            &arc(&partial),
            Operation::Delete,
            cells(&[&(lsn - 3).to_string()]),
        )]
    };
    it.write(delete(4, "id")).await?;
    assert_eq!(it.requested(), "");
    it.write(delete(5, "renamed")).await?;
    assert_eq!(
        (it.view("t").await?, it.requested()),
        ("id,price 2,NULL 3,1000.125".into(), "t".into())
    );
    Ok(())
}

pub(super) async fn text_columns(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "text").await?;
    let mut t = table("t", vec![column("id", 1, 23), column("due", 2, 1082)]);
    t.exactness = Exactness::Columns;
    let infinite = [insert(1, &arc(&t), &["1", "infinity"])];
    assert_eq!(it.failure(infinite.clone()).await, "rejected");
    it.target
        .options
        .insert("text_columns".to_owned(), "public.t.due".to_owned());
    assert_eq!(it.reopen().await?, None);
    it.write(infinite).await?;
    assert_eq!(
        (it.view("t").await?, it.requested()),
        ("id,due 1,infinity".into(), "t".into())
    );
    Ok(())
}

pub(super) async fn widened_arrays(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "arrays").await?;
    let array = |type_oid, element| Column {
        type_oid,
        is_array: true,
        ..column("a", 2, element)
    };
    let mut t = table("t", vec![column("id", 1, 23), array(1007, 23)]);
    it.write([schema(1, &t), insert(2, &arc(&t), &["1", "{1}"])])
        .await?;
    t.columns[1] = array(1016, 20);
    it.write([schema(3, &t), insert(4, &arc(&t), &["2", "{5000000000}"])])
        .await?;
    assert_eq!(
        (it.view("t").await?, it.requested()),
        ("id,a 1,NULL 2,[5000000000]".into(), "t".into())
    );
    Ok(())
}

/// Fails each statement of a change that renames a table over another and alters its columns.
pub(super) async fn interrupted_changes(server: &ClickHouse) -> Result<()> {
    let before = Table {
        name: name("new"),
        oid: 1,
        ..Table::clone(&orders())
    };
    let mut after = Table {
        name: name("orders"),
        ..before.clone()
    };
    after.columns[1] = Column {
        existing_rows_value: Some("x".to_owned()),
        ..column("added", 3, 25)
    };
    let steps = [
        "ALTER TABLE",
        "CREATE OR REPLACE VIEW",
        "DROP VIEW",
        "DROP TABLE",
        "INSERT INTO",
    ];
    for (index, step) in steps.into_iter().enumerate() {
        let mut it = Fixture::open(server, &format!("interrupted{index}")).await?;
        it.write([
            insert(1, &arc(&before), &["1", "a"]),
            insert(2, &orders(), &["2", "b"]),
        ])
        .await?;
        server.fail_next(step, 210, Fault::After).await?;
        assert_eq!(it.failure([schema(3, &after)]).await, "PGC-K05", "{step}");
        it.reopen().await?;
        it.write([schema(3, &after)]).await?;
        assert_eq!(it.view("orders").await?, "id,added 1,x", "{step}");
        assert_eq!(
            (it.tables().await?, it.requested()),
            ("_pgcapture_t1 orders".into(), "".into()),
            "{step}"
        );
    }
    Ok(())
}
