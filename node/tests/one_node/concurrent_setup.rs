//! Adding and removing sources and DDL capture, beside migrations and beside each other.

use std::collections::BTreeSet;

use pgcapture_harness::{Harness, Result, Server, until};
use rustix::process::Signal;

use crate::support::setups::with_tables;

const TABLES: &str = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY)";

/// Selects whether the database has any object of DDL capture.
const HAS_DDL_OBJECTS: &str = "SELECT EXISTS (SELECT FROM pg_event_trigger WHERE evtname ~ 'pgcapture') \
     OR to_regnamespace('pgcapture') IS NOT NULL";

async fn until_a_session_waits_for(server: &Server, event: &str) -> Result<()> {
    let query =
        format!("SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = '{event}')");
    server.until(&query, "t").await
}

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

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_source_add_waits_for_the_cleanup_of_the_interrupted_one() -> Result<()> {
    const ADD: &str = "source add shop --url $URL --tables public.a --ddl require";
    // The trigger holds the cleanup back for as long as the test holds the advisory lock.
    let gate = "CREATE FUNCTION gate() RETURNS event_trigger LANGUAGE plpgsql \
         AS $$BEGIN PERFORM pg_advisory_xact_lock(1); END$$; \
         CREATE EVENT TRIGGER gate ON ddl_command_start WHEN TAG IN ('DROP PUBLICATION') EXECUTE FUNCTION gate()";
    let Harness { server, node, .. } = &with_tables(&format!("{TABLES}; {gate}")).await?;
    let blocker = server.session("postgres").await?;
    blocker
        .sql("SELECT pg_advisory_lock(1); BEGIN; INSERT INTO b VALUES (1)")
        .await?;
    let mut first = node.start(ADD)?;
    until_a_session_waits_for(server, "transactionid").await?;
    first.terminate(Signal::INT).await?;
    until_a_session_waits_for(server, "advisory").await?;
    blocker.sql("COMMIT").await?;

    let second = node.start(ADD)?;
    let retries = "SELECT EXISTS (SELECT FROM pg_stat_activity a WHERE query ~ '^SELECT pg_try_advisory_lock' \
         AND NOT EXISTS (SELECT FROM pg_locks WHERE pid = a.pid AND locktype = 'advisory'))";
    let is_early = until("the second command to wait or end", async || {
        let is_waiting = server.value(retries).await.map_err(|it| it.to_string())? == "t";
        let output = second.output();
        let is_early = output.contains("is being captured");
        (is_waiting || is_early).then_some(is_early).ok_or(output)
    });
    assert!(!is_early.await?, "the source was added during the cleanup");
    blocker.sql("SELECT pg_advisory_unlock(1)").await?;
    second.until_output("is being captured").await?;
    server.sql("ALTER TABLE a ADD late int").await?;
    node.run("tail shop --from earliest -n 1 --ddl # ALTER TABLE a ADD late int")
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn required_ddl_capture_cannot_disappear_silently() -> Result<()> {
    const ADD: &str = "source add shop --url $URL --ddl require";
    const DROP: &str = "DROP EVENT TRIGGER \"!pgcapture_end_record\"";
    let Harness { server, node, .. } = &with_tables(TABLES).await?;
    let blocker = server.session("postgres").await?;
    blocker.sql("BEGIN; INSERT INTO b VALUES (1)").await?;
    let drop_during_setup = async {
        until_a_session_waits_for(server, "transactionid").await?;
        blocker.sql(&format!("{DROP}; COMMIT")).await
    };
    let rejected = format!("{ADD} # 3: PGC-S84 … during the setup");
    tokio::try_join!(node.run(&rejected), drop_during_setup)?;
    assert_eq!(server.value(HAS_DDL_OBJECTS).await?, "f");

    node.run(ADD).await?;
    let until_warnings = async |codes: &[&str]| {
        node.until_source("shop", "the warnings to change", |status| {
            let found = status.warnings.iter().map(|it| it.code.as_str());
            found.collect::<BTreeSet<_>>() == codes.iter().copied().collect()
        })
        .await
    };
    // These triggers do not record statements, so DDL still counts as captured.
    for damage in [
        "DROP EVENT TRIGGER pgcapture_rewrite_tables",
        "ALTER EVENT TRIGGER \"!pgcapture_end_tables\" DISABLE",
    ] {
        server.sql(damage).await?;
        until_warnings(&["PGC-S87"]).await?;
        node.run("source ddl install shop").await?;
        until_warnings(&[]).await?;
    }

    server.sql(DROP).await?;
    until_warnings(&["PGC-S84", "PGC-S87"]).await?;
    node.run("source ddl remove shop").await?;
    until_warnings(&[]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn source_rm_reports_locked_ddl_capture_and_can_be_repeated() -> Result<()> {
    let Harness { server, node, .. } = &with_tables(TABLES).await?;
    node.run("source add shop --url $URL").await?;
    let backup = server.session("postgres").await?;
    backup
        .sql("SET application_name = pg_dump; BEGIN; LOCK a, b, pgcapture.ddl_logs IN ACCESS SHARE MODE")
        .await?;
    node.run(
        "source rm shop --yes # 3: PGC-S46 … (pg_dump) holds a lock on pgcapture.ddl_logs … event triggers",
    )
    .await?;
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'shop_pgcapture'";
    assert_eq!(server.value(slots).await?, "0");
    node.run("source ddl remove shop --print # DROP EVENT TRIGGER")
        .await?;
    backup.sql("COMMIT").await?;
    node.run("source rm shop --yes").await?;
    assert_eq!(server.value(HAS_DDL_OBJECTS).await?, "f");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_event_triggers_are_reported_and_fire_rarely_in_checks_and_removals() -> Result<()> {
    // The sequence also counts the statements that are rolled back. Only the first 30 statements are slow.
    let slow = "CREATE SEQUENCE fired; CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql \
         AS $$BEGIN IF nextval('public.fired') <= 30 THEN PERFORM pg_sleep(0.03); END IF; END$$; \
         CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit()";
    let Harness { server, node, .. } = &with_tables(&format!("{TABLES}; {slow}")).await?;
    let fired = async || {
        Ok::<u32, anyhow::Error>(
            server
                .value("SELECT last_value FROM fired")
                .await?
                .parse()?,
        )
    };
    let added = node.run("source add shop --url $URL --ddl require # PGC-S45 … audit");
    added.await?;
    // One installation runs about 350 statements, which the estimate relies on. A full dry run would double that.
    let after_add = fired().await?;
    assert!((250..450).contains(&after_add), "{after_add}");
    node.run("source rm shop --yes").await?;
    let in_removal = fired().await? - after_add;
    assert!(in_removal < 20, "{in_removal}");
    assert_eq!(server.value(HAS_DDL_OBJECTS).await?, "f");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_event_triggers_leave_the_update_of_ddl_capture_to_the_user() -> Result<()> {
    let Harness { server, node, .. } = &with_tables(TABLES).await?;
    node.run("source add shop --url $URL").await?;
    let outdate = "CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.03); END'; \
         CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit(); \
         UPDATE pg_proc SET prosrc = regexp_replace(prosrc, 'capture, version [0-9]+', 'capture, version 2') \
         WHERE proname = 'record_ddl'";
    server.sql(outdate).await?;
    let is_reported = |text: &str| text.ends_with("because of the event triggers audit");
    node.until_source("shop", "the warning", |status| {
        status
            .warnings
            .iter()
            .any(|it| it.code == "PGC-S90" && is_reported(&it.text))
    })
    .await?;
    server.sql("DROP EVENT TRIGGER audit").await?;
    node.until_source("shop", "the update", |status| status.warnings.is_empty())
        .await
        .map(drop)
}
