//! Failures on a logical replica are reported and lose no data.

use pgcapture_harness::{Disk, Folder, Link, Result};

use super::pair::{ADD, Pair};
use crate::T;

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_halts_on_a_missing_object_until_it_is_created() -> Result<()> {
    let schema = format!(
        "{T}; CREATE EXTENSION citext; CREATE TABLE apart (id int PRIMARY KEY); \
         INSERT INTO apart VALUES (1); ALTER TABLE t ADD a int REFERENCES apart"
    );
    let pair = Pair::of(&schema, "--tables public.t").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    node.run(&format!(
        "{ADD} --whole-schema # 3: PGC-I14 … public.t to public.apart"
    ))
    .await?;
    // Both servers use the same installation, so rename an extension to make it missing on the
    // replica.
    source.sql("ALTER TABLE t DROP a; UPDATE pg_extension SET extname = 'rare' WHERE extname = 'citext'").await?;
    node.run(&format!("{ADD} --whole-schema # 3: PGC-I07 … rare"))
        .await?;
    source.sql("DROP EXTENSION rare").await?;
    pair.follow("--whole-schema").await?;
    assert_eq!(replica.value("SELECT count(*) FROM apart").await?, "0");

    source
        .sql("CREATE ROLE newcomer; GRANT SELECT ON t TO newcomer; INSERT INTO t VALUES (1)")
        .await?;
    pair.until("halted", "newcomer").await?;
    replica.sql("CREATE ROLE newcomer").await?;
    node.run("replica resume r1\nsource set shop --tables public.*")
        .await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_gets_every_row_once_after_a_restore_or_a_full_disk() -> Result<()> {
    let folder = Folder::new(None)?;
    let disk = Disk::mount(folder.path(), "8m")?;
    let mut pair = Pair::of(
        "CREATE TABLE t (v text); ALTER TABLE t REPLICA IDENTITY FULL",
        "",
    )
    .await?;
    let more = "INSERT INTO t SELECT random() FROM generate_series(1, 2000)";
    pair.follow("").await?;
    let backup = pair.replica.copy_data().await?;
    pair.harness.server.sql(more).await?;
    pair.until_equal().await?;
    pair.replica.restore(&backup).await?;
    pair.until_equal().await?;

    let location = folder.path().join("space");
    let location = location.display();
    pair.replica
        .sql(&format!(
            "COPY (SELECT WHERE false) TO PROGRAM 'mkdir {location}'"
        ))
        .await?;
    pair.replica
        .sql(&format!("CREATE TABLESPACE small LOCATION '{location}'"))
        .await?;
    pair.replica
        .sql("ALTER TABLE t SET TABLESPACE small")
        .await?;
    disk.fill()?;
    pair.harness.server.sql(more).await?;
    pair.until("retrying", "No space left").await?;
    disk.empty()?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_rejected_as_a_logical_replica_until_it_is_promoted() -> Result<()> {
    let mut pair = Pair::of(T, "").await?;
    let standby = pair.replica.standby().await?;
    let link = Link::to(standby.port())?;
    pair.harness.node.set("REPLICA", &link.url("postgres"));
    pair.harness
        .node
        .run(&format!("{ADD} # 3: PGC-I06"))
        .await?;
    link.redirect(pair.replica.port()).await?;
    pair.follow("").await?;
    standby.caught_up(&pair.replica).await?;
    standby.promote().await?;
    pair.harness.server.sql("INSERT INTO t VALUES (1)").await?;
    pair.until_equal().await?;
    link.redirect(standby.port()).await?;
    pair.replica = standby;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_change_leaves_one_record_and_a_foreign_position_halts() -> Result<()> {
    let pair = Pair::of(T, "").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("--on-conflict skip").await?;
    replica.sql("INSERT INTO t VALUES (1, 'newer')").await?;
    replica
        .sql("SELECT pg_create_logical_replication_slot('seen', 'test_decoding')")
        .await?;
    source
        .sql("INSERT INTO t VALUES (1, 'a'), (2, 'b'); UPDATE t SET v = 'c' WHERE id = 2")
        .await?;
    replica
        .until("SELECT string_agg(v, ' ' ORDER BY id) FROM t", "newer c")
        .await?;
    let records = "SELECT string_agg(concat_ws(' ', code, action, table_name, key), ',') FROM pgcapture.conflicts";
    assert_eq!(
        replica.value(records).await?,
        "PGC-A07 INSERT public.t id=1"
    );
    // Applied changes carry a replication origin, so a reader of the replica can filter them out.
    for (only_local, count) in [(false, "2"), (true, "0")] {
        let changes = format!(
            "SELECT count(*) FROM pg_logical_slot_peek_changes('seen', NULL, NULL, \
             'only-local', '{only_local}') WHERE data LIKE 'table public.t:%'"
        );
        replica.until(&changes, count).await?;
    }

    node.run("replica pause r1").await?;
    replica
        .sql("UPDATE pgcapture.sources SET commit = 'FF/0', commit_ts = now() - interval '1 day'")
        .await?;
    node.run("replica resume r1").await?;
    pair.until("halted", "PGC-A11").await
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_replica_names_the_lock_that_blocks_it() -> Result<()> {
    let pair = Pair::of(T, "").await?;
    let holder = pair.harness.server.session("postgres").await?;
    holder.sql("BEGIN; LOCK t").await?;
    let blocked = format!("{ADD} --timeout 2m # 3: public.t (process");
    pair.harness.node.run(&blocked).await?;
    holder.sql("COMMIT").await?;
    pair.follow("").await
}
