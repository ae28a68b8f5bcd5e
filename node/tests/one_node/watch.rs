//! Changes to tables, the publication and synchronous replication while a source is being read. The
//! node repairs what it can automatically, and reports the rest with a statement that fixes it.

use std::time::{Duration, Instant};

use pgcapture_harness::{Harness, Node, Result, SOURCE, Server, until};
use pgcapture_proto::admin::v1::{SourceStatus, Trouble};

use crate::PROGRAM;

/// Makes every WAL-streaming client eligible as a synchronous standby.
const ALL_SYNCHRONOUS: &str = "ALTER SYSTEM SET synchronous_standby_names = '*'";

/// Lists the clients that PostgreSQL treats as synchronous standbys, labelled as ours or not.
const SYNCHRONOUS: &str = "SELECT string_agg(CASE WHEN application_name LIKE 'pgcapture/%' \
     THEN 'ours' ELSE 'standby' END, ',') FROM pg_stat_replication WHERE sync_state <> 'async'";

/// Returns a query that counts these tables in the source's publication.
fn published(tables: &[&str]) -> String {
    let names: Vec<_> = tables.iter().map(|name| format!("'{name}'")).collect();
    let names = names.join(", ");
    format!("SELECT count(*) FROM pg_publication_tables WHERE tablename IN ({names})")
}

fn warning<'a>(status: &'a SourceStatus, code: &str) -> Option<&'a Trouble> {
    status.warnings.iter().find(|warning| warning.code == code)
}

/// Waits for an event whose text contains `words`.
async fn until_event(node: &Node, words: &str) -> Result<()> {
    until(&format!("an event with \"{words}\""), async || {
        let events = node.events().await.map_err(|error| format!("{error:#}"))?;
        let is_there = events.iter().any(|event| event.text.contains(words));
        is_there.then_some(()).ok_or_else(|| format!("{events:?}"))
    })
    .await
}

/// Waits until the warning that commits may wait for pgcapture appears or disappears.
async fn until_warned(harness: &Harness, is_warned: bool) -> Result<SourceStatus> {
    let is_so = |status: &SourceStatus| warning(status, "PGC-S82").is_some() == is_warned;
    let what = format!("PGC-S82: {is_warned}");
    harness.node.until_source(SOURCE, &what, is_so).await
}

async fn reload(server: &Server) -> Result<()> {
    server.sql("SELECT pg_reload_conf()").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_swapped_in_by_a_migration_are_captured_automatically() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    // Event triggers would publish the tables before the node does.
    harness.node.run("source ddl remove shop").await?;
    let (server, consumer) = (&harness.server, harness.consumer().await?);
    let both = published(&["orders", "users"]);
    for table in ["orders", "users"] {
        let make = format!("CREATE TABLE {table} (id int PRIMARY KEY)");
        server.sql(&make).await?;
    }
    server.until(&both, "2").await?;
    let advice = "pgcapture dump start shop --table 'public.orders'";
    until_event(&harness.node, advice).await?;
    server.sql("INSERT INTO orders VALUES (1)").await?;
    // One table is recreated and the other is swapped in by renames.
    for migration in [
        "DROP TABLE orders; CREATE TABLE orders (id int PRIMARY KEY)",
        "CREATE TABLE _users_gho (id int PRIMARY KEY); ALTER TABLE users RENAME TO _users_del; \
         ALTER TABLE _users_gho RENAME TO users",
    ] {
        server.sql(migration).await?;
    }
    server.until(&both, "2").await?;
    server.sql("INSERT INTO orders VALUES (2)").await?;
    server.sql("INSERT INTO users VALUES (2)").await?;
    consumer.caught_up(server).await?;
    for (table, ids) in [("orders", &["1", "2"][..]), ("users", &["2"])] {
        let rows = consumer.rows(table);
        let found: Vec<_> = rows.iter().filter_map(|row| row["id"].as_deref()).collect();
        assert_eq!(found, ids, "{table}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_dropped_from_the_publication_is_reported_until_it_is_fixed() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let server = &harness.server;
    server.sql("CREATE TABLE c (id int PRIMARY KEY)").await?;
    // The node detects that a table was removed from the publication only if it has seen that table
    // captured.
    let has_c = |status: &SourceStatus| {
        let mut captured = status.tables.iter().flat_map(|tables| &tables.captured);
        captured.any(|table| table == "public.c")
    };
    let what = "c to be captured";
    harness.node.until_source(SOURCE, what, has_c).await?;
    for statement in [
        "CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE keyless (id int)",
        "ALTER PUBLICATION pgcapture_shop DROP TABLE c",
        "ALTER PUBLICATION pgcapture_shop SET (publish = 'insert', publish_via_partition_root = false)",
    ] {
        server.sql(statement).await?;
    }
    let is_reported = |status: &SourceStatus| {
        let missing = warning(status, "PGC-S80").map_or("", |it| it.text.as_str());
        let is_partial = warning(status, "PGC-S81").is_some();
        let is_renamed = warning(status, "PGC-S83").is_some();
        is_partial
            && is_renamed
            && missing.contains("public.c ")
            && missing.contains("public.keyless ")
    };
    let what = "warnings of c, keyless, publish and the names of partitions";
    let status = harness.node.until_source(SOURCE, what, is_reported).await?;
    // The node has not re-added `c`, nor added `keyless`, whose UPDATEs would then fail.
    server.until(&published(&["c", "keyless"]), "0").await?;
    for warning in &status.warnings {
        server.sql(&warning.next).await?;
    }
    let is_settled = |status: &SourceStatus| status.warnings.is_empty();
    let what = "no warning once the statements ran";
    harness.node.until_source(SOURCE, what, is_settled).await?;
    until_event(&harness.node, "PGC-S81 is resolved").await?;
    server.until(&published(&["c", "keyless"]), "2").await?;
    let write = "INSERT INTO keyless VALUES (1); UPDATE keyless SET id = 2";
    server.sql(write).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_warns_of_tables_whose_changes_have_no_whole_key() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let (server, node) = (&harness.server, &harness.node);
    let setup = "CREATE TABLE p (id int) PARTITION BY LIST (id); CREATE TABLE leaf PARTITION OF p (PRIMARY KEY (id)) DEFAULT; \
         CREATE TABLE g (tenant int, n int NOT NULL, k int GENERATED ALWAYS AS (n) STORED, PRIMARY KEY (tenant, k)); \
         CREATE PUBLICATION theirs FOR TABLE p, g WITH (publish_via_partition_root)";
    server.sql(setup).await?;
    node.run("source set shop --publication theirs").await?;
    let is_warned = |it: &SourceStatus| {
        let names = |code, name| warning(it, code).is_some_and(|it| it.text.ends_with(name));
        names("PGC-S88", "leaf") && names("PGC-S91", "public.g") == (server.major() < 18)
    };
    node.until_source(SOURCE, "both warnings", is_warned)
        .await?;
    let fix = "ALTER TABLE leaf REPLICA IDENTITY FULL; CREATE UNIQUE INDEX plain ON g (tenant, n); \
         ALTER TABLE g REPLICA IDENTITY USING INDEX plain";
    server.sql(fix).await?;
    let is_fixed = |it: &SourceStatus| warning(it, "PGC-S88").or(warning(it, "PGC-S91")).is_none();
    node.until_source(SOURCE, "neither warning", is_fixed)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_warns_while_it_cannot_check_its_tables() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let (server, node) = (&harness.server, &harness.node);
    node.run("source ddl remove shop").await?;
    harness.caught_up().await?;
    let (owner, admin) = (
        server.session("postgres").await?,
        server.session("template1").await?,
    );
    let allow = "ALTER DATABASE postgres ALLOW_CONNECTIONS";
    admin.sql(&format!("{allow} false")).await?;
    owner.sql("CREATE TABLE late (id int PRIMARY KEY)").await?;
    let names_cause = |it: &SourceStatus| {
        warning(it, "PGC-S89").is_some_and(|it| it.text.contains("accepting connections"))
    };
    node.until_source(SOURCE, "PGC-S89", names_cause).await?;
    admin.sql(&format!("{allow} true")).await?;
    server.until(&published(&["late"]), "1").await?;
    node.until_source(SOURCE, "no warning", |it| it.warnings.is_empty())
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_do_not_wait_for_pgcapture_while_a_standby_is_connected() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let budget = "source add shop --url $URL --wal-budget 64MiB";
    harness.node.run(budget).await?;
    let server = &harness.server;
    let consumer = harness.consumer().await?;
    let _standby = server.standby().await?;
    server.sql(ALL_SYNCHRONOUS).await?;
    reload(server).await?;
    server.until(SYNCHRONOUS, "standby").await?;
    let status = until_warned(&harness, true).await?;
    // The slot still advances.
    let stands = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_type = 'logical'";
    let before = server.value(stands).await?;
    let table = "CREATE TABLE big (id int PRIMARY KEY, v text)";
    server.sql(table).await?;
    let write = "INSERT INTO big SELECT n, repeat('x', 1000) FROM generate_series(1, 12000) n";
    server.sql(write).await?;
    let moved = format!("SELECT ({stands}) > '{before}'::pg_lsn + 1000000");
    server.until(&moved, "t").await?;
    consumer.caught_up(server).await?;
    server.until(SYNCHRONOUS, "standby").await?;
    let next = warning(&status, "PGC-S82").map_or("", |it| it.next.as_str());
    for statement in next.split_inclusive(';') {
        server.sql(statement).await?;
    }
    until_warned(&harness, false).await?;
    server.until(SYNCHRONOUS, "standby").await
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_are_confirmed_promptly_when_pgcapture_is_the_only_sync_standby() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let server = &harness.server;
    server.sql("CREATE TABLE t (id int PRIMARY KEY)").await?;
    server.sql(ALL_SYNCHRONOUS).await?;
    reload(server).await?;
    until_warned(&harness, true).await?;
    let session = server.session("postgres").await?;
    let insert = "INSERT INTO t SELECT count(*) FROM t";
    // The node must report its position promptly. With only its two regular reports a second, ten commits could never
    // be this fast. Each commit waits for a sync of the change log, so some attempts may still be slow.
    until("ten commits in a row within three seconds", async || {
        let started = Instant::now();
        for _ in 0..10 {
            let written = session.sql(insert).await;
            written.map_err(|error| format!("{error:#}"))?;
        }
        let took = started.elapsed();
        let is_quick = took < Duration::from_secs(3);
        is_quick.then_some(()).ok_or_else(|| format!("{took:?}"))
    })
    .await
}
