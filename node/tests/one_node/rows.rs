//! End-to-end delivery of all kinds of rows, from SQL to `tail` and to consumers.

use pgcapture_harness::{Harness, Node, Result, id};
use pgcapture_proto::pgcapture::{CaptureMessage, field::Value};
use serde_json::json;

use crate::{PROGRAM, T, support::setups::captured_by};

/// A row that exceeds the test's size limit and does not compress.
const LARGE_ROW: &str = "INSERT INTO t SELECT 2, string_agg(md5(i::text), '') \
                         FROM generate_series(1, 60000) i";

#[tokio::test(flavor = "multi_thread")]
async fn values_of_common_types_are_delivered_unchanged() -> Result<()> {
    let kinds = "CREATE TYPE mood AS ENUM ('sad', 'happy'); \
         CREATE TABLE kinds (id bigint PRIMARY KEY, n numeric, j jsonb, a int[], m mood, \
         at timestamptz, b bytea, f boolean, u uuid, d date, missing text, large text); \
         ALTER TABLE kinds ALTER large SET STORAGE EXTERNAL";
    let harness = Harness::of(PROGRAM, kinds).await?;
    for statement in [
        "INSERT INTO kinds VALUES (1, 12345678901234567890.000123, '{\"k\": [1, null]}', \
         '{1,NULL,3}', 'happy', '2026-01-31 08:00:00.123456+00', '\\x00ff', true, \
         'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', '2026-02-28', NULL, repeat('x', 100000))",
        "UPDATE kinds SET f = false",
        "ALTER TABLE kinds REPLICA IDENTITY FULL",
        "UPDATE kinds SET n = 'NaN'",
    ] {
        harness.server.sql(statement).await?;
    }
    harness.caught_up().await?;
    let lines = harness.tail().await?;
    let new = &lines[0]["new"];
    let number = new["n"].to_string();
    assert_eq!(number.trim_matches('"'), "12345678901234567890.000123");
    for (column, wanted) in [
        ("id", json!(1)),
        ("j", json!({"k": [1, null]})),
        ("a", json!([1, null, 3])),
        ("m", json!("happy")),
        ("f", json!(true)),
        ("u", json!("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11")),
        ("d", json!("2026-02-28")),
        ("missing", json!(null)),
    ] {
        assert_eq!(new[column], wanted, "{column}: {new}");
    }
    let at = new["at"].as_str().unwrap_or_default();
    let is_moment = at.starts_with("2026-01-31") && at.contains("08:00:00.123456");
    assert!(is_moment, "{at}");
    let bytes = new["b"].as_str();
    assert!(bytes.is_some_and(|bytes| bytes.ends_with("00ff")), "{new}");
    assert_eq!(new["large"].as_str().map(str::len), Some(100_000));
    assert_eq!(lines[1]["op"], "UPDATE");
    let sent = &lines[1]["new"]["large"];
    assert_ne!(sent, &new["large"], "it is unchanged and was not sent");
    for image in ["new", "old"] {
        let filled = &lines[2][image]["large"];
        assert_eq!(filled, &new["large"], "filled from the old row");
    }
    Ok(())
}

fn value(message: &CaptureMessage, index: usize) -> Option<Value> {
    message.change.as_ref()?.new.get(index)?.value.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_type_without_a_binary_format_is_delivered_as_text() -> Result<()> {
    let table = "CREATE TABLE t (id bigint PRIMARY KEY, acl aclitem, more aclitem[])";
    let harness = Harness::of(PROGRAM, table).await?;
    let Harness { server, node, .. } = &harness;
    let mut consumer = node.join("shop", &[]).await?;
    let row = "INSERT INTO t VALUES (7, 'postgres=r/postgres', '{postgres=r/postgres}')";
    server.sql(row).await?;
    let number = |number: i64| Some(Value::Binary(number.to_be_bytes().to_vec().into()));
    let message = consumer.next().await?;
    assert_eq!(value(&message, 0), number(7));
    let text = Some(Value::Text("{postgres=r/postgres}".to_owned()));
    assert_eq!(value(&message, 2), text);
    node.run("source show shop # PGC-S20 … public.t.more aclitem[]")
        .await?;

    // The same applies to a column added while the source is being read.
    let less = "ALTER TABLE t DROP COLUMN acl, DROP COLUMN more";
    server.sql(less).await?;
    node.run("source pause shop\nsource resume shop").await?;
    node.until_state("shop", "following").await?;
    server
        .sql("ALTER TABLE t ADD COLUMN late aclitem[]")
        .await?;
    let row = "INSERT INTO t VALUES (8, '{postgres=r/postgres}')";
    server.sql(row).await?;
    assert_eq!(value(&consumer.next().await?, 0), number(8));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn boundaries_truncates_and_logical_messages_are_opt_in() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    let all = ["Boundaries", "Truncate", "LogicalMessages"].map(|name| (name, true.into()));
    let all = [&all[..], &[("Start", "earliest".into())]].concat();
    let mut curious = node.capture("shop/curious", &all).await?;
    let mut old = node.join("shop/old", &[]).await?;
    let transaction = "BEGIN; INSERT INTO t VALUES (1); \
         SELECT pg_logical_emit_message(true, 'app', 'hello'); TRUNCATE t; COMMIT";
    server.sql(transaction).await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    let (mut kinds, mut output) = (Vec::new(), None);
    while !(kinds.contains(&"change") && kinds.ends_with(&["commit"])) {
        let message = curious.take().await?;
        kinds.push(if message.begin.is_some() {
            "begin"
        } else if message.commit.is_some() {
            "commit"
        } else if message.truncate.is_some() {
            "truncate"
        } else if message.logical.is_some() {
            "logical"
        } else {
            "change"
        });
        output = output.or(message.logical);
    }
    let wanted = ["begin", "change", "logical", "truncate", "commit"];
    assert!(kinds.ends_with(&wanted), "{kinds:?}");
    let output = output.unwrap_or_default();
    let output = (output.prefix.as_str(), output.content.as_ref());
    assert_eq!(output, ("app", &b"hello"[..]));
    let ids = [id(&old.next().await?), id(&old.next().await?)];
    assert_eq!(ids, [1, 2], "an old client sees changes only");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_row_halts_the_source_until_the_limit_is_raised() -> Result<()> {
    let node = Node::setup(PROGRAM).config("[limits]\nmax_row = \"1MiB\"");
    let mut harness = captured_by(node).await?;
    for row in [
        "INSERT INTO t VALUES (1)",
        LARGE_ROW,
        "INSERT INTO t VALUES (3)",
    ] {
        harness.server.sql(row).await?;
    }
    let status = harness.node.until_state("shop", "halted").await?;
    let diagnostic = status.trouble.unwrap_or_default();
    let names_limit = diagnostic.text.contains("1048576") || diagnostic.text.contains("1 MiB");
    assert!(
        names_limit && diagnostic.text.contains("public.t"),
        "{diagnostic:?}"
    );
    assert!(diagnostic.next.contains("limits.max_row"), "{diagnostic:?}");
    let raised = harness.node.configuration()?.replace("1MiB", "4MiB");
    harness.node.configure(&raised)?;
    harness.node.crash().await?;
    harness.node.until_state("shop", "following").await?;
    assert_eq!(harness.logged_ids().await?, [1, 2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_huge_transaction_is_delivered_with_bounded_memory() -> Result<()> {
    let rows = std::env::var("PGCAPTURE_TEST_TX_ROWS");
    let rows: i64 = rows.map_or(Ok(1_000_000), |text| text.parse())?;
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    let parameters = [("BatchSize", 1_000.0.into()), ("Start", "earliest".into())];
    let mut consumer = node.capture("shop", &parameters).await?;
    server.sql("INSERT INTO t VALUES (0)").await?;
    let first = consumer.next().await?.batch;
    assert_eq!(first.map(|batch| batch.messages.len()), Some(1));
    let before = node.rss()?;
    let insert = format!("INSERT INTO t SELECT i, 'row ' || i FROM generate_series(1, {rows}) i");
    server.sql(&insert).await?;
    let (mut count, mut most) = (0, before);
    while count < rows {
        let batch = consumer.next().await?.batch.expect("a batch");
        for change in &batch.messages {
            count += 1;
            assert_eq!(id(change), count);
        }
        let last = batch.messages.last().expect("a message");
        consumer.ack_up_to(last).await?;
        if count % 50_000 < 1_000 {
            most = most.max(node.rss()?);
        }
    }
    let [before, most] = [before, most].map(|bytes| bytes >> 20);
    println!("{rows} rows: {before} MiB before, {most} MiB at most");
    assert!(
        most.saturating_sub(before) < 192,
        "from {before} to {most} MiB"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn common_values_keep_their_bytes_after_a_fallback_to_the_text_format() -> Result<()> {
    let values = r#"'-1234.56'::money AS price, '{1.5,NULL}'::money[] AS prices, '{{1,2},{3,NULL}}'::int[] AS grid,
         '{}'::int8[] AS empty, ARRAY['', 'NULL', 'a "b" \ {c},', 'é'] AS texts, ARRAY['{"a": [1]}'::jsonb] AS documents,
         '{1.50,NaN}'::numeric[] AS numbers, ARRAY[now()] AS times, ARRAY[gen_random_uuid()] AS ids, '{"\\x00ff"}'::bytea[] AS bytes,
         tstzrange(now(), NULL) AS since, '(1,5]'::int4range AS span, 'empty'::numrange AS nothing"#;
    let schema = format!(
        "ALTER DATABASE postgres SET TimeZone = 'Asia/Kolkata'; \
         CREATE TABLE t AS SELECT 0 AS id, NULL::aclitem[] AS acl, '[0:0]={{2030-01-01Z}}'::timestamptz[] AS shifted, {values}; \
         ALTER TABLE t REPLICA IDENTITY FULL"
    );
    let harness = Harness::of(PROGRAM, &schema).await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    harness.server.sql("UPDATE t SET id = 1").await?;
    let binary = consumer.next().await?;
    harness.server.sql("UPDATE t SET acl = '{}'").await?;
    let converted = consumer.next().await?;
    assert_eq!(
        value(&converted, 2),
        Some(Value::Text(
            r#"[0:0]={"2030-01-01 00:00:00+00"}"#.to_owned()
        ))
    );
    let columns = |message: CaptureMessage| message.change.map(|mut it| it.new.split_off(3));
    assert_eq!(columns(converted), columns(binary));
    Ok(())
}
