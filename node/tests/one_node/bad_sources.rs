//! Databases that cannot be captured as configured. They are rejected with an error code and a next
//! step, nothing is left behind, and capture works once the problem is fixed.

use pgcapture_harness::{Harness, Node, Port, Result, Server};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{PROGRAM, T, support::setups::with_tables};

const ADD: &str = "source add shop --url $URL";

/// Starts a server with one extra setting and the test table, and a node with no source.
async fn with_setting(name: &str, value: &str) -> Result<Harness> {
    let server = Server::setup().setting(name, value);
    let harness = Harness::bare(server, Node::setup(PROGRAM)).await?;
    harness.server.sql(T).await?;
    Ok(harness)
}

/// Checks that the server has no publication or slot of ours, and that the node has no source.
async fn assert_nothing_created(harness: &Harness) -> Result<()> {
    let left = "SELECT 1 FROM pg_publication UNION ALL \
                SELECT 2 FROM pg_replication_slots WHERE slot_name = 'shop_pgcapture' \
                AND plugin = 'pgoutput' AND database = 'postgres'";
    assert!(harness.server.sql(left).await?.is_empty());
    harness.node.run("source show shop # 4").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_level_replica_is_refused() -> Result<()> {
    let harness = with_setting("wal_level", "replica").await?;
    // PostgreSQL 19 and later raise the WAL level automatically when the first logical slot is
    // created.
    if harness.server.major() >= 19 {
        harness.node.run(ADD).await?;
        return Ok(());
    }
    let rejected = format!("{ADD} # 3: PGC-S07 … ALTER SYSTEM SET wal_level = logical");
    harness.node.run(&rejected).await?;
    assert_nothing_created(&harness).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_privilege_database_table_or_server_is_rejected() -> Result<()> {
    let mut harness = with_tables(T).await?;
    harness.server.sql("CREATE ROLE plain LOGIN").await?;
    let plain = harness
        .server
        .url("postgres")
        .replace("postgres@", "plain@");
    harness.node.set("PLAIN", &plain);
    let unused_port = Port::reserve()?;
    harness.node.set("GONE", &unused_port.address());
    harness.node.set("NOWHERE", &harness.server.url("nowhere"));
    harness
        .node
        .run(
            "source add shop --url $PLAIN # 3: PGC-S08 … REPLICATION
             source add shop --url $NOWHERE # 3: PGC-S05
             source add shop --url $URL --tables none.* # 3: no table matches
             source add shop --url postgres://postgres@$GONE/postgres # 3: PGC-S02
             source add shop --url mysql://$GONE/shop # 3: PGC-S01",
        )
        .await?;
    assert_nothing_created(&harness).await
}

#[tokio::test(flavor = "multi_thread")]
async fn incompatible_existing_slots_are_rejected() -> Result<()> {
    let harness = with_setting("max_replication_slots", "1").await?;
    let Harness { server, node, .. } = &harness;
    let slot = |plugin: &str| {
        format!("SELECT pg_create_logical_replication_slot('shop_pgcapture', '{plugin}')")
    };
    server.sql(&slot("test_decoding")).await?;
    node.run(
        "source add shop --url $URL # 3: PGC-S15 … Choose another slot name
         source add shop --url $URL --slot free_name # 3: PGC-S10 … max_replication_slots",
    )
    .await?;
    let free = "SELECT pg_drop_replication_slot('shop_pgcapture')";
    server.sql(free).await?;
    server.sql("CREATE DATABASE other").await?;
    server
        .session("other")
        .await?
        .sql(&slot("pgoutput"))
        .await?;
    node.run(&format!("{ADD} # 3: PGC-S16 … database")).await?;
    assert_nothing_created(&harness).await
}

/// Opens a replication connection as an unrelated client and sends `command`, unless it is empty.
async fn foreign_client(server: &Server, command: &str) -> Result<TcpStream> {
    let ready = [b'Z', 0, 0, 0, 5, b'I'];
    let mut stream = TcpStream::connect(("127.0.0.1", server.port())).await?;
    let who =
        "user\0postgres\0database\0postgres\0replication\0database\0application_name\0somebody\0\0";
    stream.write_u32(8 + u32::try_from(who.len())?).await?;
    stream.write_u32(3 << 16).await?;
    stream.write_all(who.as_bytes()).await?;
    let mut output = Vec::new();
    while !output.ends_with(&ready) {
        anyhow::ensure!(stream.read_buf(&mut output).await? > 0, "{output:?}");
    }
    if !command.is_empty() {
        stream.write_u8(b'Q').await?;
        stream.write_u32(5 + u32::try_from(command.len())?).await?;
        stream.write_all(command.as_bytes()).await?;
        stream.write_u8(0).await?;
    }
    Ok(stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_in_use_by_another_client_is_acquired_only_after_release() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let Harness { server, node, .. } = &harness;
    node.run("source pause shop").await?;
    let read = "START_REPLICATION SLOT shop_pgcapture LOGICAL 0/0 \
                (proto_version '1', publication_names 'pgcapture_shop')";
    let foreign = foreign_client(server, read).await?;
    let holder = "SELECT application_name FROM pg_replication_slots \
                  JOIN pg_stat_replication ON pid = active_pid";
    server.until(holder, "somebody").await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    node.run("source resume shop").await?;
    let diagnostic = node.until_diagnostic("shop", "PGC-S12").await?;
    assert!(diagnostic.text.contains("somebody"), "{diagnostic:?}");
    node.run("source show shop # PGC-S12 … next: ").await?;
    let ready = node.page("/readyz").await?;
    assert!(ready.contains("PGC-S12"), "{ready}");
    assert_eq!(server.value(holder).await?, "somebody");
    drop(foreign);
    node.until_state("shop", "following").await?;
    assert_eq!(harness.logged_ids().await?, [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_free_walsender_the_source_waits_for_one() -> Result<()> {
    let harness = with_setting("max_wal_senders", "1").await?;
    let Harness { server, node, .. } = &harness;
    let taken = foreign_client(server, "").await?;
    let added = node.output(ADD).await?;
    assert!((added.stderr + &added.stdout).contains("PGC-S11"));
    drop(taken);
    let theirs = "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'somebody'";
    server.until(theirs, "0").await?;
    if !node.output("source show shop").await?.is_success() {
        node.run(ADD).await?;
    }
    node.until_state("shop", "following").await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(harness.logged_ids().await?, [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_without_replica_identity_is_left_out_and_stays_usable() -> Result<()> {
    let harness = with_tables(T).await?;
    let Harness { server, node, .. } = &harness;
    server.sql("CREATE TABLE bare (id int)").await?;
    let added = format!("{ADD} # PGC-S19 … bare … REPLICA IDENTITY FULL");
    node.run(&added).await?;
    for statement in [
        "INSERT INTO bare VALUES (1)",
        "UPDATE bare SET id = 2",
        "DELETE FROM bare",
        "INSERT INTO t VALUES (1)",
    ] {
        server.sql(statement).await?;
    }
    assert_eq!(harness.logged_ids().await?, [1]);
    assert_eq!(harness.tail().await?.len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_that_breaks_updates_of_the_application_is_refused() -> Result<()> {
    let harness = with_tables(T).await?;
    let Harness { server, node, .. } = &harness;
    server.sql("CREATE TABLE bare (id int)").await?;
    let publish = "CREATE PUBLICATION mine FOR TABLE t, bare";
    server.sql(publish).await?;
    let add = "source add shop --url $URL --publication mine";
    node.run(&format!("{add} # 3: PGC-S19 … bare")).await?;
    let inserts = "ALTER PUBLICATION mine SET (publish = 'insert')";
    server.sql(inserts).await?;
    node.run(&format!(
        "{add} # PGC-S81 … mine omits UPDATE, DELETE, TRUNCATE"
    ))
    .await?;
    node.until_state("shop", "following").await?;
    node.run("source rm shop --yes").await?;
    let left = "SELECT string_agg(pubname, ' ') FROM pg_publication";
    assert_eq!(
        server.value(left).await?,
        "mine",
        "the user's publication is not dropped"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_setup_keeps_a_publication_that_was_created_concurrently() -> Result<()> {
    let harness = with_tables(T).await?;
    let Harness { server, node, .. } = &harness;
    let other = server.session("postgres").await?;
    other
        .sql("BEGIN; CREATE PUBLICATION pgcapture_shop")
        .await?;
    let commit = async {
        let waiting = "SELECT count(*) FROM pg_stat_activity \
                       WHERE wait_event_type = 'Lock' AND query LIKE 'CREATE PUBLICATION%'";
        server.until(waiting, "1").await?;
        other.sql("COMMIT").await
    };
    let add = node.output("source add shop --url $URL --ddl off");
    let (added, _) = tokio::try_join!(add, commit)?;
    assert!(!added.is_success(), "{added:?}");
    let left = "SELECT string_agg(pubname, ' ') FROM pg_publication";
    assert_eq!(server.value(left).await?, "pgcapture_shop");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_older_than_its_publication_never_loses_silently() -> Result<()> {
    let harness = with_tables(T).await?;
    let Harness { server, node, .. } = &harness;
    let make = "SELECT pg_create_logical_replication_slot('shop_pgcapture', 'pgoutput')";
    server.sql(make).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    node.run(&format!("{ADD} # 3: PGC-S18 … shop_pgcapture"))
        .await?;
    let left = server.sql("SELECT pubname FROM pg_publication").await?;
    assert!(left.is_empty(), "{left:?}");
    let free = "SELECT pg_drop_replication_slot('shop_pgcapture')";
    server.sql(free).await?;
    node.run(ADD).await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    assert_eq!(harness.logged_ids().await?, [2]);
    Ok(())
}
