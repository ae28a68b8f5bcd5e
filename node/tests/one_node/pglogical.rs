//! Slots that use `pglogical_output` yield the same changes as pgoutput, and the plugin's
//! limitations are reported up front.

use pgcapture_harness::{Consumer, Harness, Node, Result, Server, Stop, skip};
use pgcapture_proto::pgcapture::CaptureMessage;

use crate::{PROGRAM, T};

const ADD: &str = "source add other --url $URL --plugin pglogical_output";

pub(crate) const NODE: &str =
    "CREATE EXTENSION pglogical; SELECT pglogical.create_node('provider', 'dbname=postgres')";

const RESTRICTS_PLUGINS: &str =
    "SELECT current_setting('output_plugin_libraries', true) IS NOT NULL";

/// Makes a server preload pglogical. Returns `false` if it is not installed.
pub(crate) async fn preload(server: &mut Server) -> Result<bool> {
    let installed = "SELECT count(*) FROM pg_available_extensions WHERE name = 'pglogical'";
    if server.value(installed).await? == "0" {
        skip(&format!("PostgreSQL {} has no pglogical", server.major()))?;
        return Ok(false);
    }
    server
        .sql("ALTER SYSTEM SET shared_preload_libraries = pglogical")
        .await?;
    if server.value(RESTRICTS_PLUGINS).await? == "t" {
        let allow = "ALTER SYSTEM SET output_plugin_libraries = pgoutput, pglogical_output";
        server.sql(allow).await?;
    }
    server.restart(Stop::Fast).await?;
    Ok(true)
}

async fn start_harness() -> Result<Option<Harness>> {
    let mut server = Server::start().await?;
    if !preload(&mut server).await? {
        return Ok(None);
    }
    let sizes = "[agent]\ncatch_up_above = \"2MiB\"\nfollow_below = \"1MiB\"";
    let node = Node::setup(PROGRAM).config(sizes).start().await?;
    Harness::with(server, node).map(Some)
}

const SCHEMA: &str = r#"
    CREATE TYPE mood AS ENUM ('sad', 'glad');
    CREATE DOMAIN small AS int CHECK (VALUE < 10);
    CREATE TABLE zoo (id int PRIMARY KEY, gone int, n numeric, f float8, b bool, at timestamptz, u uuid, j jsonb,
        a text[], r int4range, m mood, d small, acl aclitem, big bytea, twice int GENERATED ALWAYS AS (id * 2) STORED);
    ALTER TABLE zoo DROP gone, ALTER big SET STORAGE EXTERNAL;
    CREATE TABLE "Zoë's ""list""" (v text, "ключ" int NOT NULL CONSTRAINT chosen UNIQUE);
    ALTER TABLE "Zoë's ""list""" REPLICA IDENTITY USING INDEX chosen;
    CREATE TABLE parted (id int PRIMARY KEY, v text) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF parted FOR VALUES FROM (0) TO (10);
    CREATE TABLE high (v text, id int NOT NULL);
    ALTER TABLE parted ATTACH PARTITION high FOR VALUES FROM (10) TO (20);
    CREATE TABLE whole (id int PRIMARY KEY, v text);
    CREATE SCHEMA unseen; CREATE TABLE unseen.rows (v text);
    SELECT pg_replication_origin_create('elsewhere')"#;

/// One transaction per line. The workload leaves the tables empty.
const WORKLOAD: &str = r#"
    INSERT INTO zoo VALUES (1, 1.50, 'NaN', true, now(), gen_random_uuid(), '{"a": [1]}', '{ä,NULL}', '[1,5)', 'glad', 7, '=r/postgres', repeat('x', 9000)::bytea)
    INSERT INTO zoo (id) VALUES (2); UPDATE zoo SET n = 2; UPDATE zoo SET id = 3 WHERE id = 1; DELETE FROM zoo
    INSERT INTO "Zoë's ""list""" VALUES ('', 1); UPDATE "Zoë's ""list""" SET "ключ" = 2; TRUNCATE "Zoë's ""list"""
    INSERT INTO parted VALUES (1, 'low'), (11, 'high'); UPDATE parted SET id = 12 WHERE id = 1; TRUNCATE low; TRUNCATE parted
    ALTER TABLE whole REPLICA IDENTITY FULL; INSERT INTO whole VALUES (1); UPDATE whole SET v = 'v'; DELETE FROM whole
    ALTER TABLE zoo ADD IF NOT EXISTS later date; INSERT INTO zoo (id, later) VALUES (4, 'today'); DELETE FROM zoo
    INSERT INTO unseen.rows SELECT repeat('x', 1000) FROM generate_series(1, 3000)
    SELECT pg_replication_origin_session_setup('elsewhere'); INSERT INTO zoo (id) VALUES (5); DELETE FROM zoo
    SELECT pg_replication_origin_session_reset()"#;

/// Returns the messages that a consumer received before row `id` of `t`. A row serves as the marker
/// because the plugin sends no logical messages.
async fn before_row(consumer: &Consumer, id: u32) -> Result<Vec<CaptureMessage>> {
    let id = Some(id.to_string());
    let found = consumer.until("a row of t", |all| {
        let end = all
            .iter()
            .position(|it| it.row("t").is_some_and(|row| row["id"] == id))?;
        Some(all[..end].iter().map(|it| it.message.clone()).collect())
    });
    found.await
}

#[tokio::test(flavor = "multi_thread")]
async fn both_plugins_produce_the_same_change_log() -> Result<()> {
    let Some(harness) = start_harness().await? else {
        return Ok(());
    };
    let (server, node) = (&harness.server, &harness.node);
    server.sql(&format!("{NODE}; {T}; {SCHEMA}")).await?;
    node.run(&format!("{ADD}\nsource add shop --url $URL"))
        .await?;
    let plugins = "SELECT string_agg(plugin, ' ' ORDER BY slot_name) FROM pg_replication_slots";
    assert_eq!(server.value(plugins).await?, "pglogical_output pgoutput");
    let open = async |uri| {
        let all = ["Boundaries", "CommitTime", "Ddl", "Truncate"].into_iter();
        let setup = all.fold(Consumer::of(uri), |setup, name| setup.parameter(name, true));
        setup.open(&[node]).await
    };
    let (usual, other) = (open("shop").await?, open("other").await?);
    let session = server.session("postgres").await?;
    // The first round is read through a walsender, the second as a backlog.
    for round in 1..=2 {
        for transaction in WORKLOAD.lines().skip(1) {
            session.sql(transaction).await?;
        }
        server
            .sql(&format!("INSERT INTO t VALUES ({round})"))
            .await?;
        node.run("source resume other").await?;
        let (wanted, got) = (
            before_row(&usual, round).await?,
            before_row(&other, round).await?,
        );
        for (wanted, got) in wanted.iter().zip(&got) {
            assert_eq!(got, wanted);
        }
        assert_eq!(got.len(), wanted.len());
        assert_eq!(other.rows("zoo").len(), 7 * round as usize);
        node.run("source pause other").await?;
    }
    let is_by_copy = |line: &str| line.contains("backlog by COPY") && line.contains("other");
    assert!(node.log().lines().any(is_by_copy), "{}", node.log());
    assert!(
        !node.log().contains("streaming the backlog instead"),
        "{}",
        node.log()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replication_set_tracks_the_source_and_omissions_are_reported() -> Result<()> {
    let Some(harness) = start_harness().await? else {
        return Ok(());
    };
    let (server, node) = (&harness.server, &harness.node);
    server.sql(T).await?;
    node.run(&format!(
        "{ADD} # 3: PGC-S95 … create_node\n{ADD}s # 2: PGC-N12"
    ))
    .await?;
    let whole = "CREATE TABLE whole (v text); ALTER TABLE whole REPLICA IDENTITY FULL";
    server.sql(&format!("{NODE}; {whole}")).await?;
    node.run(&format!(
        "{ADD} # 3: PGC-S96 … whole\n{ADD} --exclude public.whole"
    ))
    .await?;
    let consumer = Consumer::of("other").open(&[node]).await?;
    server.sql("CREATE DATABASE copy").await?;
    let follow = format!(
        "replica add copy --source other --follow --url '{}' # 3: PGC-S15",
        server.url("copy")
    );
    node.run(&follow).await?;
    let members = "SELECT string_agg(set_reloid::text, ' ' ORDER BY set_reloid::text) FROM pglogical.replication_set_table";
    server
        .sql("CREATE TABLE later (id int PRIMARY KEY)")
        .await?;
    server.until(members, "later pgcapture.ddl_logs t").await?;
    node.run("source set other --exclude public.later\nsource ddl remove other")
        .await?;
    assert_eq!(server.value(members).await?, "t");
    node.until_logged("cannot be added to the replication set: public.whole")
        .await?;

    // The catalog no longer has the column that a change was written with.
    node.run("source pause other").await?;
    server
        .sql("INSERT INTO t VALUES (1, 'kept'); ALTER TABLE t DROP v; INSERT INTO t VALUES (2)")
        .await?;
    node.run("source resume other").await?;
    let first = before_row(&consumer, 2)
        .await?
        .pop()
        .and_then(|it| it.change);
    let types: Vec<_> = first
        .unwrap_or_default()
        .new
        .iter()
        .map(|it| it.oid)
        .collect();
    assert_eq!(types, [20, 0]);
    node.until_logged("delivering values without their type")
        .await?;

    node.run("source rm other --yes").await?;
    // No pglogical object still depends on the table.
    server.sql("DROP TABLE t").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn renames_are_followed_and_a_late_partition_is_reported() -> Result<()> {
    let Some(harness) = start_harness().await? else {
        return Ok(());
    };
    let (server, node) = (&harness.server, &harness.node);
    server.sql(&format!("{NODE}; {T}; {SCHEMA}")).await?;
    if server.major() >= 15 {
        server
            .sql("CREATE PUBLICATION narrow FOR TABLE t (id)")
            .await?;
        node.run(&format!(
            "{ADD} --publication narrow # 3: PGC-S96 … column lists"
        ))
        .await?;
    }
    node.run(ADD).await?;
    let consumer = Consumer::of("other").open(&[node]).await?;
    server
        .sql("INSERT INTO parted VALUES (1); INSERT INTO t VALUES (1)")
        .await?;
    before_row(&consumer, 1).await?;
    server.sql("ALTER TABLE parted RENAME TO renamed; INSERT INTO renamed VALUES (2); INSERT INTO t VALUES (2)").await?;
    before_row(&consumer, 2).await?;
    assert_eq!(consumer.rows("renamed").len(), 1);

    server
        .sql("CREATE TABLE late PARTITION OF renamed DEFAULT; INSERT INTO renamed VALUES (20)")
        .await?;
    node.until_logged("lacks the earlier rows of public.late")
        .await?;
    node.run("source show other # PGC-S94").await?;

    let rejoin = "source pause other
                  source set other --tables public.renamed
                  source set other --tables public.renamed,public.t # earlier rows of public.t";
    node.run(rejoin).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_does_not_allow_the_plugin_names_the_setting() -> Result<()> {
    let Some(harness) = start_harness().await? else {
        return Ok(());
    };
    let server = &harness.server;
    if server.value(RESTRICTS_PLUGINS).await? != "t" {
        return skip("this minor version allows every output plugin");
    }
    server.sql(&format!("{T}; {NODE}")).await?;
    server
        .sql("ALTER SYSTEM RESET output_plugin_libraries")
        .await?;
    server.sql("SELECT pg_reload_conf()").await?;
    server
        .until("SHOW output_plugin_libraries", "pgoutput, test_decoding")
        .await?;
    let add = format!("{ADD} # 3: PGC-S95 … output_plugin_libraries");
    harness.node.run(&add).await.map(drop)
}
