//! `replica skip`, `replica recopy` and `replica set` recover a halted replica, including during an
//! upgrade.

use pgcapture_harness::{Node, Result};

use super::pair::Pair;
use crate::support::{advice::printed, assertions::has_metrics};

const TABLES: &str = "CREATE TABLE a (id int PRIMARY KEY, v text); CREATE TABLE \"b's\" (LIKE a INCLUDING ALL); \
     INSERT INTO a VALUES (1, 'one'), (2, 'two'); INSERT INTO \"b's\" TABLE a";

const A: &str = "SELECT string_agg(a::text, '' ORDER BY id) FROM a";

async fn until_halted(node: &Node, replica: &str, words: &str) -> Result<String> {
    let show = format!("replica show {replica}");
    let status = node.until(&show, |it| {
        it["state"] == "halted" && it["trouble"].to_string().contains(words)
    });
    let status = status.await?;
    Ok(status["trouble"]["next"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn skip_leaves_out_one_statement_or_change_and_nothing_else() -> Result<()> {
    let pair = Pair::of(TABLES, "").await?;
    pair.follow("").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    let rejected = "replica skip r1 # 7: nothing to skip … following
                   replica skip r2 # 4: r1";
    node.run(rejected).await?;

    let damage = "CREATE INDEX taken ON a (v); DELETE FROM a WHERE id = 1";
    pair.replica.sql(damage).await?;
    let transaction = "INSERT INTO a VALUES (3, 'three'); CREATE INDEX taken ON a (id); \
         UPDATE a SET v = 'lost' WHERE id = 1; INSERT INTO a VALUES (4, 'four')";
    source.sql(transaction).await?;
    let advice = until_halted(node, "r1", "PGC-A10").await?;
    let skip = printed(&advice, "replica skip")?;
    node.run("cluster health # 3: replica r1 is halted … PGC-A10")
        .await?;
    let halted = "pgcapture_replica_state{replica=\"r1\",source=\"shop\",state=\"halted\"} 1";
    has_metrics(node, &[halted]).await?;
    node.run(&format!("{skip} # skipped … taken")).await?;

    let advice = until_halted(node, "r1", "PGC-A06").await?;
    assert!(advice.contains("replica recopy r1 TABLE"), "{advice}");
    assert_eq!(pair.replica.value(A).await?, "(2,two)");
    let skipped = node.json("replica skip r1").await?;
    assert!(skipped["skipped"].is_string(), "{skipped}");
    pair.replica.until(A, "(2,two)(3,three)(4,four)").await?;
    let recorded = "SELECT string_agg(code, ' ' ORDER BY id) FROM pgcapture.conflicts";
    assert_eq!(pair.replica.value(recorded).await?, "PGC-A10 PGC-A06");
    pair.until("following", "a row change was skipped").await?;

    source.sql("DELETE FROM a WHERE id = 1").await?;
    until_halted(node, "r1", "PGC-A06").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_returns_after_the_appliers_session_has_ended() -> Result<()> {
    let pair = Pair::of(TABLES, "").await?;
    pair.follow("").await?;
    // A session that waits for a lock notices its client's disconnect only at its next check.
    let blocker = pair.replica.session("postgres").await?;
    blocker.sql("BEGIN; LOCK a").await?;
    pair.harness.server.sql("UPDATE a SET v = 'new'").await?;
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    pair.replica.until(waiting, "1").await?;
    pair.harness.node.run("replica pause r1").await?;
    assert_eq!(blocker.value(waiting).await?, "0");
    blocker.sql("COMMIT").await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn recopy_replaces_the_rows_of_a_running_a_halted_and_a_paused_replica() -> Result<()> {
    let pair = Pair::of(TABLES, "").await?;
    pair.follow("").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    let damage = "DELETE FROM a WHERE id = 1; UPDATE \"b's\" SET v = 'wrong'";
    pair.replica.sql(damage).await?;
    let running = "replica recopy r1 a typo # 4: PGC-V04 … typo
                   replica recopy r1 'pgcapture.*' # 4: PGC-V04
                   replica recopy r1 '\"' # 2: not a table pattern
                   replica recopy r1 \"b's\" # b's
                   replica show r1 --until healthy
                   replica verify r1 --tables \"b's\" # all equal";
    node.run(running).await?;
    assert_eq!(pair.replica.value(A).await?, "(2,two)");

    source.sql("UPDATE a SET v = 'new'").await?;
    until_halted(node, "r1", "PGC-A06").await?;
    node.run("replica recopy r1 public.a").await?;
    pair.until_equal().await?;

    node.run("replica pause r1").await?;
    pair.replica.sql(damage).await?;
    let marked = node.json("replica recopy r1 'public.*'").await?;
    assert_eq!(marked["tables"].as_array().map(Vec::len), Some(2));
    node.run("replica show r1 # paused\nreplica resume r1")
        .await?;
    pair.until_equal().await?;

    pair.replica.sql("DROP TABLE a").await?;
    let absent = "replica recopy r1 a # 4: has no table public.a";
    node.run(absent).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrite_is_not_advised_for_a_conflict_that_it_has_not_resolved() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, name text UNIQUE)";
    let pair = Pair::of(schema, "").await?;
    let node = &pair.harness.node;
    pair.follow("--on-conflict overwrite").await?;
    pair.replica.sql("INSERT INTO t VALUES (99, 'x')").await?;
    pair.harness
        .server
        .sql("INSERT INTO t VALUES (1, 'x')")
        .await?;
    until_halted(node, "r1", "PGC-A07").await?;
    let advice = node.json("replica show r1").await?["trouble"].to_string();
    assert!(advice.contains("replica recopy r1"), "{advice}");
    assert!(!advice.contains("overwrite"), "{advice}");
    node.run("replica recopy r1 t").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replica_of_an_upgrade_is_repaired_before_and_after_the_cutover() -> Result<()> {
    let mut pair = Pair::of(TABLES, "").await?;
    let (old, new) = (&pair.harness.server, &pair.replica);
    let node = &mut pair.harness.node;
    node.run("upgrade start shop --to $REPLICA").await?;
    let behind_fence = |sql: &str| {
        format!("BEGIN READ WRITE; SET LOCAL session_replication_role = replica; {sql}; COMMIT")
    };
    new.sql(&behind_fence("DELETE FROM a")).await?;
    old.sql("UPDATE a SET v = 'new'").await?;
    until_halted(node, "shop-upgrade", "PGC-A06").await?;
    let set = "replica set shop-upgrade --on-conflict overwrite";
    node.run(set).await?;
    new.until(A, "(1,new)(2,new)").await?;
    node.crash().await?;
    let cutover = "replica show shop-upgrade --until healthy # overwrite
                   replica set shop-upgrade --on-conflict halt # halt
                   replica show shop-upgrade --until healthy
                   upgrade cutover shop --max-downtime 60s";
    node.run(cutover).await?;

    old.sql(&behind_fence("DELETE FROM a")).await?;
    new.sql("UPDATE a SET v = 'newer' WHERE id = 1").await?;
    until_halted(node, "shop-upgrade", "PGC-A06").await?;
    let repair = "replica skip shop-upgrade
                  replica recopy shop-upgrade a
                  replica show shop-upgrade --until healthy
                  upgrade rollback shop --max-downtime 60s";
    node.run(repair).await?;
    assert_eq!(old.value(A).await?, "(1,newer)(2,new)");
    Ok(())
}
