//! Which tables are captured and under which names. The application keeps working whatever the
//! capture plan is.

use pgcapture_harness::{Consumer, Harness, Node, Result, Server};

use crate::{
    PROGRAM, T,
    support::{
        assertions::has_metrics,
        setups::{captured_with, with_tables},
    },
};

/// Changes and dumped rows of a partitioned table use the parent's name and columns, whichever
/// partition holds them and whenever it was created.
#[tokio::test(flavor = "multi_thread")]
async fn partition_rows_are_delivered_under_the_requested_table_name() -> Result<()> {
    let tables = "CREATE TABLE orders (id int PRIMARY KEY, v text) PARTITION BY RANGE (id); \
         CREATE TABLE low PARTITION OF orders FOR VALUES FROM (0) TO (10); \
         CREATE TABLE mixed (gone int, v text, id int PRIMARY KEY); ALTER TABLE mixed DROP COLUMN gone";
    let Harness { server, node, .. } = &with_tables(tables).await?;
    node.run(
        "source add shop --url $URL --tables public.orders
         replica add r1 --source shop --kind source --url $URL",
    )
    .await?;
    let consumer = Consumer::of("shop/search").open(&[node]).await?;
    let more = "ALTER TABLE orders ATTACH PARTITION mixed FOR VALUES FROM (10) TO (20); \
         CREATE TABLE high PARTITION OF orders FOR VALUES FROM (20) TO (30); \
         INSERT INTO orders VALUES (1, 'a'), (11, 'b'), (21, 'c')";
    server.sql(more).await?;
    consumer.caught_up(server).await?;
    let changes = consumer.rows("orders");
    assert_eq!(changes.len(), 3, "{:?}", consumer.received());
    let dump = "dump start shop --table public.orders --consumer search";
    node.run(dump).await?;
    consumer.caught_up(server).await?;
    let mut rows = consumer.rows("orders").split_off(3);
    rows.sort();
    assert_eq!(rows, changes, "{:?}", consumer.received());
    for partition in ["low", "mixed", "high"] {
        assert_eq!(consumer.rows(partition), []);
    }
    Ok(())
}

/// An externally managed publication is not modified. Its tables are captured and none are added.
#[tokio::test(flavor = "multi_thread")]
async fn an_externally_managed_publication_is_used_unchanged() -> Result<()> {
    let tables = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY); \
         CREATE TABLE bare (id int); CREATE PUBLICATION theirs FOR TABLE a; \
         CREATE PUBLICATION everything FOR ALL TABLES";
    let Harness { server, node, .. } = &with_tables(tables).await?;
    let held = "SELECT string_agg(prrelid::regclass::text, ' ') FROM pg_publication_rel";
    let add = "source add some --url $URL --publication theirs";
    for _ in 0..2 {
        node.run(add).await?;
        assert_eq!(server.value(held).await?, "a");
    }
    // The table without a key is reported, but does not prevent capturing the others.
    let all = "source add all --publication everything --url $URL # \"bare\"";
    node.run(all).await?;
    let some = Consumer::of("some").open(&[node]).await?;
    let all = Consumer::of("all").open(&[node]).await?;
    let rows = "INSERT INTO a VALUES (1); INSERT INTO b VALUES (1); INSERT INTO bare VALUES (1)";
    server.sql(rows).await?;
    some.caught_up(server).await?;
    all.caught_up(server).await?;
    let counts = |of: &Consumer| ["a", "b", "bare"].map(|table| of.rows(table).len());
    assert_eq!((counts(&some), counts(&all)), ([1, 0, 0], [1, 1, 1]));
    // Tables that are named explicitly are added.
    node.run(&format!("source rm some --yes\n{add} --tables b"))
        .await?;
    assert_eq!(server.value(held).await?, "a b");
    Ok(())
}

/// Every statement that `source add` suggests can be pasted verbatim. Running the command again
/// then captures the table.
#[tokio::test(flavor = "multi_thread")]
async fn the_advice_from_source_add_works_when_pasted() -> Result<()> {
    let tables = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE bare (id int); \
         CREATE TABLE late (id int PRIMARY KEY DEFERRABLE); \
         CREATE TABLE log (id int) PARTITION BY RANGE (id); \
         CREATE TABLE log_1 PARTITION OF log FOR VALUES FROM (0) TO (10)";
    let harness = with_tables(tables).await?;
    let Harness { server, node, .. } = &harness;
    let add = "source add shop --url $URL";
    let added = node.run(add).await?;
    let advice = added.stderr.lines().filter_map(|line| {
        let (statement, _) = line.trim().strip_prefix("next: ")?.split_once(';')?;
        Some(statement)
    });
    let advice: Vec<_> = advice.collect();
    assert_eq!(advice.len(), 3, "{added:?}");
    for statement in advice {
        server.sql(statement).await?;
    }
    node.run(add).await?;
    let consumer = harness.consumer().await?;
    for table in ["bare", "late", "log"] {
        let write = format!(
            "INSERT INTO {table} VALUES (1); UPDATE {table} SET id = 2; DELETE FROM {table}"
        );
        server.sql(&write).await?;
    }
    consumer.caught_up(server).await?;
    for table in ["bare", "late", "log_1"] {
        let (rows, all) = (consumer.rows(table), consumer.received());
        assert_eq!(rows.len(), 2, "{table}: {all:?}");
    }
    Ok(())
}

/// Table names in the binary's output are accepted as input, with or without quotes.
#[tokio::test(flavor = "multi_thread")]
async fn names_with_dots_are_found() -> Result<()> {
    let tables = "CREATE SCHEMA \"my.app\"; CREATE TABLE \"my.app\".\"a*b\" (id int PRIMARY KEY); \
         CREATE TABLE \"my.app\".orders (id int PRIMARY KEY); CREATE TABLE \"my.app\".other (id int PRIMARY KEY)";
    let harness = with_tables(tables).await?;
    let Harness { server, node, .. } = &harness;
    let add = "source add shop --url $URL --tables '\"my.app\".\"a*b\",my.app.orders'";
    node.run(add).await?;
    let rows =
        "INSERT INTO \"my.app\".\"a*b\" VALUES (1); INSERT INTO \"my.app\".orders VALUES (1)";
    server.sql(rows).await?;
    harness.consumer().await?.caught_up(server).await?;
    for table in [
        "\"my.app\".orders",
        "my.app.orders",
        "\"my.app\".\"a*b\"",
        "my.app.a*",
    ] {
        let tail = format!("tail shop --from earliest --exit-at-end --table '{table}'");
        let printed = node.rows(&tail).await?;
        assert_eq!(printed.len(), 1, "{table}: {printed:?}");
    }
    let rejected =
        "source add other --url $URL --tables '\"my.app.orders' # 3: is not a table pattern";
    node.run(rejected).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unlogged_partition_of_a_captured_table_is_reported() -> Result<()> {
    let tables = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE UNLOGGED TABLE early PARTITION OF p FOR VALUES IN (1); CREATE TABLE late PARTITION OF p DEFAULT";
    let harness = with_tables(tables).await?;
    let (server, node) = (&harness.server, &harness.node);
    node.run("source add shop --url $URL # unlogged partitions are not captured … early")
        .await?;
    for partition in ["early", "late"] {
        let text = format!("not captured: public.{partition} (it is an unlogged partition)");
        let status = node.until_source("shop", &text, |status| {
            status.warnings.iter().any(|it| it.text.ends_with(&text))
        });
        server.sql(&status.await?.warnings[0].next).await?;
        server.sql("ALTER TABLE late SET UNLOGGED").await?;
    }
    let exclude = "source set shop --exclude public.late # stops the capture of 1 table … late … partition by partition";
    let output = node.run(exclude).await?;
    assert!(!(output.stdout + &output.stderr).contains("also delivered"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cast_that_can_change_values_is_reported_on_each_major() -> Result<()> {
    let names = ["rounded", "whole", "copied", "widened"];
    let tables = names.map(|name| {
        format!("CREATE TABLE {name} (id int PRIMARY KEY, n int, v numeric); INSERT INTO {name} VALUES (1, 2, 1.55)")
    });
    let harness = captured_with(&tables.join(";"), "").await?;
    let casts = "ALTER TABLE rounded ALTER v TYPE numeric(5, 1); ALTER TABLE whole ALTER v TYPE int; \
         ALTER TABLE copied ALTER n TYPE bigint USING id; ALTER TABLE widened ALTER id TYPE bigint; \
         INSERT INTO widened VALUES (2)";
    harness.server.sql(casts).await?;
    let tail = harness.node.run("tail shop --from earliest -n 1").await?;
    let are_reported = names.map(|name| tail.stderr.contains(&format!("public.{name}")));
    assert_eq!(are_reported, [true, true, true, false], "{}", tail.stderr);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn event_triggers_that_a_setting_disables_are_reported() -> Result<()> {
    let Some(setup) = Server::setup().with_major(17..)? else {
        return Ok(());
    };
    let harness = Harness::bare(setup, Node::setup(PROGRAM)).await?;
    harness.captures(T, "").await?;
    let (server, node) = (&harness.server, &harness.node);
    let disable = "CREATE ROLE app; ALTER ROLE app SET event_triggers = false; \
                   ALTER DATABASE postgres SET event_triggers = off";
    server.sql(disable).await?;
    let warned = node
        .until_source("shop", "a warning", |status| !status.warnings.is_empty())
        .await?;
    assert_eq!(warned.warnings[0].code, "PGC-S84");
    let gauge = r#"pgcapture_source_warning{source="shop",code="PGC-S84"}"#;
    has_metrics(node, &[&format!("{gauge} 1")]).await?;
    server.sql(&warned.warnings[0].next).await?;
    assert_eq!(
        server
            .value("SELECT count(*) FROM pg_db_role_setting")
            .await?,
        "0"
    );
    node.until_source("shop", "no warning", |status| status.warnings.is_empty())
        .await?;
    has_metrics(node, &[&format!("{gauge} 0")]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn capture_waits_while_the_key_of_a_full_identity_cannot_be_read() -> Result<()> {
    let tables = format!("{T}; ALTER TABLE t REPLICA IDENTITY FULL");
    let harness = captured_with(&tables, "").await?;
    let (server, node) = (&harness.server, &harness.node);
    let consumer = harness.consumer().await?;
    consumer.caught_up(server).await?;
    let (writer, administrator) = (
        server.session("postgres").await?,
        server.session("template1").await?,
    );
    let allow = "ALTER DATABASE postgres ALLOW_CONNECTIONS";
    administrator.sql(&format!("{allow} false")).await?;
    writer.sql("INSERT INTO t VALUES (1)").await?;
    node.until_source("shop", "an error", |status| status.trouble.is_some())
        .await?;
    administrator.sql(&format!("{allow} true")).await?;
    consumer.caught_up(server).await?;
    let changes = consumer
        .received()
        .into_iter()
        .filter_map(|it| it.message.change);
    assert_eq!(Vec::from_iter(changes.map(|it| it.new[0].key)), [true]);
    Ok(())
}
