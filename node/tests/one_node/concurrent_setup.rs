//! Adding and removing sources and DDL capture, beside migrations and beside each other.

use pgcapture_harness::{Harness, Result, Server};

use crate::support::setups::with_tables;

const TABLES: &str = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY)";

async fn until_waiting_for(server: &Server, relation: &str) -> Result<()> {
    let waiting = format!(
        "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND relation = '{relation}'::regclass)"
    );
    let wait =
        format!("DO $$ BEGIN WHILE NOT ({waiting}) LOOP PERFORM pg_sleep(0.005); END LOOP; END $$");
    server
        .sql(&format!("SET statement_timeout = '1min'; {wait}"))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_is_not_the_victim_of_a_deadlock_with_source_add() -> Result<()> {
    let Harness { server, node, .. } = &with_tables(TABLES).await?;
    let migration = server.session("postgres").await?;
    migration
        .sql("BEGIN; SET deadlock_timeout = '5s'; ALTER TABLE b ADD x int")
        .await?;
    let migrate = async {
        until_waiting_for(server, "b").await?;
        // PostgreSQL checks a waiting session for a deadlock only once, after a second. Sleep past
        // that check, so that a deadlock with `source add` would abort the migration.
        migration
            .sql("SELECT pg_sleep(1.1); ALTER TABLE a ADD x int; COMMIT")
            .await
    };
    tokio::try_join!(node.run("source add shop --url $URL"), migrate).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn source_add_can_be_repeated_after_a_table_was_dropped_while_it_waited() -> Result<()> {
    let Harness { server, node, .. } = &with_tables(TABLES).await?;
    let migration = server.session("postgres").await?;
    migration.sql("BEGIN; LOCK b").await?;
    let migrate = async {
        until_waiting_for(server, "b").await?;
        migration.sql("DROP TABLE b; COMMIT").await
    };
    let add = "source add shop --url $URL # 3: dropped or renamed … run the command again";
    tokio::try_join!(node.run(add), migrate)?;
    node.run("source add shop --url $URL").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_works_while_its_capture_is_installed_again_or_removed() -> Result<()> {
    let harness = with_tables(TABLES).await?;
    let Harness { server, node, .. } = &harness;
    node.run("source add shop --url $URL").await?;
    let recorded =
        "SELECT count(*) FROM pgcapture.ddl_logs WHERE query = 'ALTER TABLE a ADD install int'";
    for (command, held, (query, expected)) in [
        ("install", "pgcapture.ddl_logs", (recorded, "1")),
        (
            "remove",
            "pgcapture.ddl_place",
            ("SELECT to_regnamespace('pgcapture') IS NULL", "t"),
        ),
    ] {
        let script = node
            .run(&format!("source ddl {command} shop --print"))
            .await?
            .stdout;
        let holder = server.session("postgres").await?;
        holder.sql(&format!("BEGIN; SELECT FROM {held}")).await?;
        let migrate = async {
            until_waiting_for(server, held).await?;
            server
                .sql(&format!("ALTER TABLE a ADD {command} int"))
                .await?;
            holder.sql("COMMIT").await
        };
        tokio::try_join!(server.sql(&script), migrate)?;
        assert_eq!(server.value(query).await?, expected, "{command}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_commands_keep_ddl_capture_for_as_long_as_a_source_uses_it() -> Result<()> {
    let Harness { server, node, .. } = &with_tables(TABLES).await?;
    tokio::try_join!(
        node.run("source add one --url $URL --tables public.a --ddl require"),
        node.run("source add two --url $URL --tables public.b --ddl require"),
    )?;
    let has_triggers = "SELECT EXISTS (TABLE pg_event_trigger)";
    assert_eq!(server.value(has_triggers).await?, "t");
    tokio::try_join!(
        node.run("source rm one --yes"),
        node.run("source rm two --yes")
    )?;
    assert_eq!(server.value(has_triggers).await?, "f");
    Ok(())
}
