//! The option `Schemas`: table schemas from the catalog and from recorded DDL.

use pgcapture_harness::{Capture, Harness, Result, Stop};
use pgcapture_proto::pgcapture::{CaptureMessage, ColumnSchema, TableSchema, table_schema::Origin};

use crate::{PROGRAM, support::setups::captured_with};

const ORDERS: &str = "CREATE TYPE mood AS ENUM ('sad', 'glad'); \
     CREATE DOMAIN price AS numeric(10, 2); \
     CREATE TABLE orders (line int, dropped int, id bigint, total price NOT NULL DEFAULT 1.5, \
     moods mood[], twice bigint GENERATED ALWAYS AS (id * 2) STORED, PRIMARY KEY (id, line)); \
     ALTER TABLE orders DROP COLUMN dropped; \
     CREATE TABLE other (id int PRIMARY KEY)";

async fn join(harness: &Harness, uri: &str, flags: &[&str]) -> Result<Capture> {
    let mut parameters = vec![
        ("Schemas", true.into()),
        ("Mode", "ordered".into()),
        ("ExcludeTables", "public.other".into()),
    ];
    parameters.extend(flags.iter().map(|flag| (*flag, true.into())));
    harness.node.join(uri, &parameters).await
}

/// Runs a statement and returns the next message.
async fn after(harness: &Harness, consumer: &mut Capture, sql: &str) -> Result<CaptureMessage> {
    harness.server.sql(sql).await?;
    consumer.take().await
}

fn only_schema(message: &CaptureMessage) -> &TableSchema {
    assert_eq!(message.schemas.len(), 1, "{message:?}");
    &message.schemas[0]
}

fn numbers(schema: &TableSchema) -> Vec<(&str, u32)> {
    let columns = schema.columns.iter();
    columns.map(|it| (it.name.as_str(), it.number)).collect()
}

/// Checks the schema of `orders` as [`ORDERS`] creates it.
fn assert_is_orders(schema: &TableSchema) {
    let expected = [("line", 1), ("id", 3), ("total", 4), ("moods", 5)];
    assert_eq!(numbers(schema), expected);
    let key: Vec<_> = schema.columns.iter().map(|it| it.key_position).collect();
    assert_eq!(key, [2, 1, 0, 0]);
    let (total, moods) = (&schema.columns[2], &schema.columns[3]);
    let expected = ColumnSchema {
        name: "total".to_owned(),
        number: 4,
        type_oid: total.type_oid,
        type_name: "public.price".to_owned(),
        base_type_oid: 1700,
        type_modifier: (10 << 16) + 2 + 4,
        not_null: true,
        default_expression: Some("1.5".to_owned()),
        ..ColumnSchema::default()
    };
    assert_eq!(*total, expected);
    assert_eq!(moods.enum_labels, ["sad", "glad"]);
    assert!(moods.array && !moods.not_null, "{moods:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn schemas_are_exact_at_each_statement_for_a_lagging_consumer_on_each_major() -> Result<()> {
    let harness = Harness::of(PROGRAM, ORDERS).await?;
    let mut consumer = join(&harness, "shop/olap", &[]).await?;
    let mut plain = harness.node.join("shop/plain", &[]).await?;
    let first = after(&harness, &mut consumer, "INSERT INTO orders VALUES (1, 1)").await?;
    let schema = only_schema(&first);
    assert_is_orders(schema);
    assert_eq!(schema.origin(), Origin::Catalog);
    // One transaction, so that the catalog is ahead of every message.
    let migration = "BEGIN; DELETE FROM orders; \
         ALTER TABLE orders RENAME total TO amount; \
         ALTER TABLE orders DROP amount, ADD amount text[] DEFAULT '{a,\"b c\"}'; \
         INSERT INTO orders VALUES (1, 2); \
         ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'; \
         ALTER TABLE other ADD note text; \
         ALTER TABLE orders RENAME TO sales; DROP TABLE sales; COMMIT";
    let delete = after(&harness, &mut consumer, migration).await?;
    assert!(delete.change.is_some() && delete.schemas.is_empty());

    let renamed = consumer.take().await?;
    assert_eq!(renamed.change, None, "DDL was not requested");
    assert_eq!(only_schema(&renamed).origin(), Origin::Ddl);
    assert_eq!(numbers(only_schema(&renamed))[2], ("amount", 4));

    let replaced = consumer.take().await?;
    let amount = &only_schema(&replaced).columns[3];
    assert_eq!((amount.name.as_str(), amount.number), ("amount", 7));
    assert_eq!(amount.existing_rows_value.as_deref(), Some("{a,\"b c\"}"));
    let insert = consumer.take().await?;
    assert!(insert.change.is_some() && insert.schemas.is_empty());

    let relabelled = consumer.take().await?;
    let labels = &only_schema(&relabelled).columns[2].enum_labels;
    assert_eq!(*labels, ["blue", "glad"]);
    assert_eq!(consumer.take().await?.schemas, [], "an excluded table");
    let moved = consumer.take().await?;
    let moved = only_schema(&moved);
    assert_eq!((moved.table.as_str(), moved.oid), ("sales", schema.oid));

    for _ in 0..3 {
        let message = plain.take().await?;
        assert!(message.change.is_some() && message.schemas.is_empty());
    }
    // A peek starts without a schema, and the catalog no longer has the table.
    let parameters = [
        ("Schemas", true.into()),
        ("Peek", true.into()),
        ("Start", "earliest".into()),
    ];
    let mut peek = harness.node.capture("shop", &parameters).await?;
    let unknown = peek.next().await?;
    let expected = [("line", 0), ("id", 0), ("total", 0), ("moods", 0)];
    assert_eq!(numbers(only_schema(&unknown)), expected);
    assert_eq!(only_schema(&unknown).oid, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tables_and_children_are_recorded_unless_the_record_would_be_inexact() -> Result<()> {
    let harness = Harness::of(PROGRAM, "CREATE TABLE base (id int PRIMARY KEY)").await?;
    let mut consumer = join(&harness, "shop/olap", &["Ddl"]).await?;
    let create = "CREATE TABLE child (PRIMARY KEY (id)) INHERITS (base)";
    let created = after(&harness, &mut consumer, create).await?;
    assert_eq!(numbers(only_schema(&created)), [("id", 1)]);
    assert_eq!(created.change.unwrap().table, "ddl_logs");

    let altered = after(&harness, &mut consumer, "ALTER TABLE base ADD a int").await?;
    let mut tables: Vec<_> = altered.schemas.iter().map(|it| &it.table).collect();
    tables.sort();
    assert_eq!(tables, ["base", "child"]);

    let only = "ALTER TABLE ONLY base ALTER a SET DEFAULT 1";
    let unlocked_child = after(&harness, &mut consumer, only).await?;
    assert_eq!(only_schema(&unlocked_child).table, "base");

    let old_snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; \
         ALTER TABLE base ALTER a SET NOT NULL; INSERT INTO child VALUES (1, 1); COMMIT";
    let statement = after(&harness, &mut consumer, old_snapshot).await?;
    assert_eq!(statement.schemas, []);
    let row = consumer.take().await?;
    assert_eq!(only_schema(&row).origin(), Origin::Catalog);
    assert!(only_schema(&row).columns[1].not_null);

    let statement = after(&harness, &mut consumer, "CREATE TABLE copy AS TABLE child").await?;
    assert!(statement.change.is_some());
    let made = consumer.take().await?;
    assert_eq!(made.change, None, "notices for replicas are not delivered");
    assert_eq!(numbers(only_schema(&made)), [("id", 1), ("a", 2)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_a_foreign_parent_brings_the_schemas_of_its_children() -> Result<()> {
    let schema = "CREATE FOREIGN DATA WRAPPER far; CREATE SERVER far FOREIGN DATA WRAPPER far; \
         CREATE FOREIGN TABLE base (id int) SERVER far; CREATE TABLE child (PRIMARY KEY (id)) INHERITS (base)";
    let harness = Harness::of(PROGRAM, schema).await?;
    let mut consumer = join(&harness, "shop/olap", &["Ddl"]).await?;
    for (change, column) in [("ADD a int", "a"), ("RENAME a TO b", "b")] {
        let alter = format!("ALTER FOREIGN TABLE base {change}");
        let altered = after(&harness, &mut consumer, &alter).await?;
        assert_eq!(numbers(only_schema(&altered)), [("id", 1), (column, 2)]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_enum_change_does_not_undo_a_new_column_of_a_partitioned_table() -> Result<()> {
    let schema = "CREATE TYPE mood AS ENUM ('sad'); \
         CREATE TABLE root (id int PRIMARY KEY, mood mood) PARTITION BY RANGE (id); \
         CREATE TABLE leaf PARTITION OF root DEFAULT";
    let harness = Harness::of(PROGRAM, schema).await?;
    let mut consumer = join(&harness, "shop/olap", &[]).await?;
    let slow = harness.server.session("postgres").await?;
    slow.sql("BEGIN; ALTER TYPE mood ADD VALUE 'glad'").await?;
    let add = "ALTER TABLE root ADD area box DEFAULT '(1,1),(0,0)'";
    let added = after(&harness, &mut consumer, add).await?;
    let mut expected = only_schema(&added).clone();
    let value = expected.columns[2].existing_rows_value.as_deref();
    assert_eq!(value, Some("(1,1),(0,0)"));
    slow.sql("COMMIT").await?;
    expected.columns[1].enum_labels.push("glad".to_owned());
    assert_eq!(consumer.take().await?.schemas, [expected]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_ddl_capture_a_schema_follows_the_rows() -> Result<()> {
    let mut harness = captured_with(ORDERS, "--ddl off").await?;
    let mut consumer = join(&harness, "shop/olap", &[]).await?;
    let first = after(&harness, &mut consumer, "INSERT INTO orders VALUES (1, 1)").await?;
    assert_is_orders(only_schema(&first));
    let rename = "ALTER TABLE orders RENAME total TO amount; UPDATE orders SET amount = 2";
    let update = after(&harness, &mut consumer, rename).await?;
    assert_eq!(numbers(only_schema(&update))[2], ("amount", 4));

    // The row stays unacknowledged when its schema cannot be read.
    let server = &mut harness.server;
    server.sql("INSERT INTO orders VALUES (1, 2)").await?;
    consumer.next().await?;
    consumer.close().await?;
    server.stop(Stop::Fast).await?;
    let parameters = [("Schemas", true.into()), ("Mode", "ordered".into())];
    let mut consumer = harness.node.capture("shop/olap", &parameters).await?;
    let status = consumer.end().await?;
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert!(status.message().starts_with("PGC-G22"), "{status:?}");
    let mut plain = harness.node.capture("shop/olap", &parameters[1..]).await?;
    assert!(plain.take().await?.change.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn schemas_are_read_again_after_a_gap() -> Result<()> {
    let harness = Harness::of(PROGRAM, "CREATE TABLE t (id int PRIMARY KEY, v text)").await?;
    let (server, node) = (&harness.server, &harness.node);
    let mut consumer = join(&harness, "shop/olap", &["Gaps"]).await?;
    after(&harness, &mut consumer, "INSERT INTO t VALUES (1)").await?;
    node.run("source pause shop").await?;
    server
        .until("SELECT active FROM pg_replication_slots", "f")
        .await?;
    server
        .sql("SELECT pg_drop_replication_slot('shop_pgcapture')")
        .await?;
    server.sql("ALTER TABLE t DROP v, ADD v text").await?;
    node.run("source resume shop --accept-gap").await?;
    node.until_state("shop", "following").await?;
    let mut row = after(&harness, &mut consumer, "INSERT INTO t VALUES (2)").await?;
    while row.gap.is_some() {
        row = consumer.take().await?;
    }
    assert_eq!(numbers(only_schema(&row)), [("id", 1), ("v", 3)]);
    Ok(())
}
