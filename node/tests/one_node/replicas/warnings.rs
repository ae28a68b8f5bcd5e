//! A source or a replica warns when an administrator's action keeps changes from reaching the replica, or undoes them.

use pgcapture_harness::{Link, Result, Server};

use super::pair::{ADD, Pair};
use crate::T;

#[tokio::test(flavor = "multi_thread")]
async fn an_unlogged_table_a_partition_identity_and_a_disabled_trigger_are_reported() -> Result<()>
{
    let schema = format!("{T}; CREATE UNLOGGED TABLE cache (id int PRIMARY KEY)");
    let pair = Pair::of(&schema, "").await?;
    pair.follow("").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let until_warnings = async |codes: &[&str]| {
        node.until_source("shop", &format!("the warnings {codes:?}"), |status| {
            status
                .warnings
                .iter()
                .map(|it| it.code.as_str())
                .eq(codes.iter().copied())
        })
        .await
    };

    server.sql("ALTER TABLE t SET UNLOGGED").await?;
    let warned = until_warnings(&["PGC-S80"]).await?;
    let fix = &warned.warnings[0].next;
    assert!(!fix.contains("cache"), "{fix}");
    server.sql(fix).await?;

    let partitioned = "CREATE TABLE p (id int PRIMARY KEY, code int NOT NULL, UNIQUE (id, code)) PARTITION BY LIST (id); \
         CREATE TABLE leaf PARTITION OF p DEFAULT; ALTER TABLE p REPLICA IDENTITY USING INDEX p_id_code_key";
    server.sql(partitioned).await?;
    let warned = until_warnings(&["PGC-S88"]).await?;
    server.sql(&warned.warnings[0].next).await?;

    let alter = r#"ALTER EVENT TRIGGER "!pgcapture_end_record""#;
    server
        .sql(&format!(
            "{alter} DISABLE; CREATE INDEX ON t (id); {alter} ENABLE ALWAYS"
        ))
        .await?;
    until_warnings(&["PGC-S87"]).await?;
    node.run("source ddl install shop").await?;
    until_warnings(&[]).await?;

    node.run(
        "source ddl remove shop # no longer receives DDL
         source ddl install shop # replica verify
         cluster health # PGC-A19 … DDL was not captured",
    )
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_conflict_is_reported_until_it_is_repaired_or_accepted() -> Result<()> {
    let schema = format!("{T}; CREATE TABLE done (id int PRIMARY KEY)");
    let pair = Pair::of(&schema, "").await?;
    pair.follow("--on-conflict skip").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let conflict = async |id: u32| -> Result<()> {
        server.sql(&format!("INSERT INTO t VALUES ({id})")).await?;
        pair.until_applied().await?;
        pair.replica
            .sql(&format!("DELETE FROM t WHERE id = {id}"))
            .await?;
        server
            .sql(&format!("UPDATE t SET id = id WHERE id = {id}"))
            .await?;
        pair.until_applied().await
    };
    for (id, remedy) in [
        (1, "replica verify r1 --repair"),
        (2, "replica set r1 --row-check off"),
    ] {
        conflict(id).await?;
        pair.until("following", "a conflicting change was skipped")
            .await?;
        node.run(&format!("cluster health # PGC-A19\n{remedy}"))
            .await?;
        pair.until_no_warning().await?;
    }
    let before = node.until("replica show r1", |_| true).await?;
    conflict(3).await?;
    // The node stores the warning before it reports the conflict's count.
    let is_counted =
        |it: &serde_json::Value| it["follower"]["conflicts"] != before["follower"]["conflicts"];
    let shown = node.until("replica show r1", is_counted).await?;
    assert!(shown["trouble"].is_null(), "{shown}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_warns_if_it_starts_without_checking_the_state_of_the_triggers() -> Result<()> {
    let pair = Pair::of(T, "").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let restart_until = async |is_warned: bool| {
        node.run("source pause shop").await?;
        node.run("source resume shop").await?;
        node.until_source("shop", "the warning to change", |status| {
            status.warnings.iter().any(|it| it.code == "PGC-S47") == is_warned
        })
        .await
    };
    let holder = server.session("postgres").await?;
    holder.sql("BEGIN; LOCK pgcapture.ddl_state").await?;
    restart_until(true).await?;
    holder.sql("COMMIT").await?;
    restart_until(false).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_name_another_locale_unpublished_data_and_missing_privileges() -> Result<()> {
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let schema = "CREATE TABLE p (name text PRIMARY KEY) PARTITION BY RANGE (name); CREATE TABLE p1 PARTITION OF p DEFAULT; \
         CREATE TABLE t (id serial PRIMARY KEY, is_admin bool DEFAULT false); CREATE TABLE u (id int PRIMARY KEY REFERENCES t); \
         CREATE PUBLICATION some_rows FOR TABLE p, t (id) WHERE (id > 0), u; ALTER TABLE u ENABLE ROW LEVEL SECURITY; \
         CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader";
    let mut pair = Pair::on(
        setup.clone(),
        setup,
        schema,
        "--publication some_rows --ddl off",
    )
    .await?;
    let create = "CREATE DATABASE other TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'sv'";
    pair.replica.sql(create).await?;
    let node = &mut pair.harness.node;
    node.set("REPLICA", &pair.replica.url("other"));
    node.set(
        "READER",
        &pair
            .harness
            .server
            .url("postgres")
            .replace("postgres@", "reader@"),
    );
    node.run(&format!(
        "{ADD} --dry-run # PGC-I25 … public.t.is_admin … u_id_fkey … PGC-I24 … other partitions in: public.p
         source set shop --url $READER"
    ))
    .await?;
    let checks = node.run(&format!("{ADD} --dry-run # 3")).await?.stdout;
    for error in [
        "PGC-E29 row security hides rows from the source's role: public.u",
        "sequences: public.t_id_seq",
    ] {
        assert!(checks.contains(error), "{checks}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_warns_when_a_failover_has_undone_a_repair() -> Result<()> {
    let schema = format!("{T}; INSERT INTO t VALUES (1, 'right')");
    let mut pair = Pair::of(&schema, "").await?;
    let link = Link::to(pair.replica.port())?;
    pair.harness.node.set("REPLICA", &link.url("postgres"));
    pair.follow("").await?;
    pair.replica.sql("UPDATE t SET v = 'wrong'").await?;
    let standby = pair.replica.standby().await?;
    standby.caught_up(&pair.replica).await?;
    standby.promote().await?;

    let (source, node) = (&pair.harness.server, &pair.harness.node);
    node.run("replica verify r1 --repair # repaired").await?;
    let before = node.json("consumer show shop/replica:r1").await?["floor"].clone();
    source.sql("INSERT INTO t VALUES (2)").await?;
    node.until("consumer show shop/replica:r1", |it| it["floor"] != before)
        .await?;
    assert!(node.json("replica show r1").await?["trouble"].is_null());

    link.redirect(standby.port()).await?;
    pair.until("following", "may have undone a recopy or repair")
        .await?;
    node.run("replica verify r1 --repair # repaired").await?;
    assert!(node.json("replica show r1").await?["trouble"].is_null());
    Ok(())
}
