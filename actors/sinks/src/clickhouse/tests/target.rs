//! Scenarios for the target as a whole: checks, ownership and errors.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::Result;
use pgcapture_engine::{checkpoint::Epoch, sink::table::Table};
use pgcapture_harness::targets::clickhouse::{ClickHouse, Fault};

use super::fixture::{Fixture, Resyncs, insert, schema, target};
use crate::{
    clickhouse::{KIND, layout::Layout, sql},
    sink::Target,
    testing::{at, column, orders, table},
};

async fn check(target: &Target, table: &Table) -> Result<Vec<String>, &'static str> {
    let connector = (KIND.configure)(target.clone()).unwrap();
    connector
        .check(&[Arc::new(table.clone())])
        .await
        .map_err(|it| it.code.code)
}

pub(super) async fn checks(server: &ClickHouse) -> Result<()> {
    let mut to = target(server, "checks", &[]);
    let risky = table(
        "t",
        vec![
            column("id", 1, 20),
            column("at", 2, 1184),
            column("n", 3, 1700),
        ],
    );
    let warnings = check(&to, &risky).await.unwrap();
    assert!(
        matches!(&warnings[..], [a, b] if a.ends_with("public.t.at") && b.ends_with("public.t.n")),
        "{warnings:?}"
    );
    assert_eq!(
        check(
            &to,
            &Table {
                key: Vec::new(),
                ..risky
            }
        )
        .await,
        Err("PGC-K09")
    );
    assert!(
        server
            .query("SHOW DATABASES LIKE 'checks'")
            .await?
            .is_empty()
    );

    let mut it = Fixture::open(server, "checks").await?;
    it.query("CREATE TABLE $.orders ENGINE = MergeTree ORDER BY id AS SELECT 5 AS id")
        .await?;
    assert_eq!(check(&to, &orders()).await, Err("PGC-K09"));
    assert_eq!(
        it.failure([insert(1, &orders(), &["1", "a"])]).await,
        "PGC-K09"
    );
    assert_eq!(
        (it.view("orders").await?, it.tables().await?),
        ("id 5".into(), "orders".into())
    );

    to.secrets
        .0
        .insert("password".to_owned(), "wrong".to_owned());
    assert_eq!(check(&to, &orders()).await, Err("PGC-K06"));
    Ok(())
}

/// The server counts nine bytes for each of these characters, and four for the database's name.
pub(super) async fn long_names(server: &ClickHouse) -> Result<()> {
    let named = |suffix: &str| {
        let mut table = Table::clone(&orders());
        table.name.table = format!("{}{suffix}", "表".repeat(23));
        std::sync::Arc::new(table)
    };
    let (longest, too_long) = (named("ab"), named("abc"));
    let mut it = Fixture::open(server, "long").await?;
    assert_eq!(check(&it.target, &too_long).await, Err("PGC-K09"));
    let rejected = it.failure([insert(1, &too_long, &["1", "a"])]).await;
    assert_eq!(rejected, "PGC-K09");
    it.reopen().await?;
    it.write([insert(2, &longest, &["1", "a"])]).await?;
    let view = format!("SELECT note FROM $.`{}`", longest.name.table);
    assert!(it.query(&view).await?.ends_with('a'));
    Ok(())
}

pub(super) async fn ownership(server: &ClickHouse) -> Result<()> {
    let (mut old, t) = (Fixture::open(server, "owned").await?, orders());
    old.write([insert(100, &t, &["1", "a"])]).await?;
    let mut to = old.target.clone();
    to.writer.epoch = Epoch(2);
    let mut new = Fixture::of(server, to.clone()).await?;
    assert_eq!(old.failure([insert(101, &t, &["2", "b"])]).await, "PGC-K11");
    assert_eq!(old.reopen().await.unwrap_err().code.code, "PGC-K11");
    assert_eq!(
        (new.reopen().await?, new.view("orders").await?),
        (Some(at(100, 1)), "id,note 1,a".into())
    );

    "other".clone_into(&mut to.writer.id);
    assert_eq!(check(&to, &t).await, Err("PGC-K10"));
    let refused = (KIND.configure)(to.clone())?
        .open(Arc::new(Resyncs::default()))
        .await;
    assert_eq!(refused.err().map(|it| it.code.code), Some("PGC-K10"));
    to.writer.takes_over = true;
    let mut other = Fixture::of(server, to).await?;
    other
        .write([insert(5, &t, &["1", "lower version"])])
        .await?;
    assert_eq!(
        (other.view("orders").await?, other.requested()),
        ("id,note 1,lower version".into(), "orders".into())
    );
    assert_eq!(new.failure([insert(102, &t, &["3", "c"])]).await, "PGC-K10");
    Ok(())
}

pub(super) async fn errors(server: &mut ClickHouse) -> Result<()> {
    let (mut it, t) = (Fixture::open(server, "errors").await?, orders());
    it.write([insert(1, &t, &["1", "a"])]).await?;
    for (exception, fault, code) in [
        (243, Fault::Before, "PGC-K08"),
        (497, Fault::Before, "PGC-K06"),
        (252, Fault::InBody, "PGC-K05"),
    ] {
        server
            .fail_next("RowBinaryWithNamesAndTypes", exception, fault)
            .await?;
        assert_eq!(it.failure([insert(2, &t, &["2", "b"])]).await, code);
        assert_eq!(it.reopen().await?, Some(at(1, 1)));
    }
    it.write([insert(2, &t, &["2", "b"])]).await?;
    it.query("DROP TABLE $._pgcapture_t1").await?;
    assert_eq!(it.failure([insert(3, &t, &["3", "c"])]).await, "PGC-K07");
    it.reopen().await?;
    it.write([insert(3, &t, &["3", "c"])]).await?;
    assert_eq!(it.requested(), "orders");

    let to = it.target.clone();
    drop(it);
    server.kill().await?;
    assert_eq!(check(&to, &t).await, Err("PGC-K05"));
    server.restart().await?;
    let mut it = Fixture::of(server, to).await?;
    assert_eq!(
        (it.reopen().await?, it.view("orders").await?),
        (Some(at(3, 1)), "id,note 3,c".into())
    );
    Ok(())
}

pub(super) async fn late_statement(server: &ClickHouse) -> Result<()> {
    let mut it = Fixture::open(server, "late_statement").await?;
    let typed = |oid| table("t", vec![column("id", 1, 20), column("n", 2, oid)]);
    let layout = async |it: &Fixture<'_>| -> Result<Layout> {
        let stored = "SELECT comment FROM system.tables WHERE database = '$' AND engine = 'ReplacingMergeTree' \
                      AND name != '_pgcapture_position' FORMAT TSVRaw";
        Ok(serde_json::from_str(&it.query(stored).await?)?)
    };
    it.write([schema(1, &typed(21))]).await?;
    let small = layout(&it).await?;
    it.write([schema(2, &typed(23))]).await?;
    let late = sql::alter(
        "late_statement",
        (&small, &layout(&it).await?),
        &BTreeMap::new(),
        "",
    );
    let large = Arc::new(typed(20));
    it.write([schema(3, &large), insert(4, &large, &["1", "5000000001"])])
        .await?;
    let error = server.query(&late).await.unwrap_err();
    assert!(format!("{error:#}").contains("constraint"), "{error:#}");
    assert_eq!(it.view("t").await?, "id,n 1,5000000001");
    Ok(())
}
