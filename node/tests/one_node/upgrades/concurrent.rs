//! The administrator's other work beside a switchover.

use pgcapture_harness::{Result, Server, Session};

use super::{LONG_DOWNTIME, TICKET, block_switchover, upgraded, without_source};

/// Makes a session compile the event triggers. That speeds up its later DDL, which must finish
/// while the node is still retrying its lock.
const COMPILE_TRIGGERS: &str =
    "BEGIN; CREATE TABLE warm (); ALTER TABLE warm RENAME TO warmed; ROLLBACK";

#[tokio::test(flavor = "multi_thread")]
async fn refreshes_and_role_changes_after_the_first_checks_are_reported() -> Result<()> {
    let (harness, _new) = upgraded().await?;
    let (node, old) = (&harness.node, &harness.server);
    old.sql("CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM tickets WITH NO DATA")
        .await?;
    for (change, outcome) in [
        ("", "aborted … populated or emptied … total"),
        (
            "CREATE ROLE late; CREATE UNLOGGED TABLE scratch ()",
            "done … role late … scratch … older rows … total",
        ),
    ] {
        // The switchover waits for this lock when it adds its triggers, after it has refreshed the views.
        let holder = old.session("postgres").await?;
        let rehearsal = format!("upgrade rehearse shop --no-verify {LONG_DOWNTIME}");
        holder.sql(COMPILE_TRIGGERS).await?;
        holder
            .sql("BEGIN; LOCK all_tickets IN ROW EXCLUSIVE MODE")
            .await?;
        let rehearsal = node.start(&rehearsal)?;
        let waiting = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND relation = 'all_tickets'::regclass)";
        holder
            .sql(&format!(
                "DO $$ BEGIN WHILE NOT ({waiting}) LOOP PERFORM pg_sleep(0.005); END LOOP; END $$; \
             REFRESH MATERIALIZED VIEW total; {change}; COMMIT"
            ))
            .await?;
        rehearsal.until_output("total").await?;
        node.run(&format!("upgrade status shop --until done # {outcome}"))
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_view_that_is_being_refreshed_in_the_source_is_reported() -> Result<()> {
    let (harness, new) = upgraded().await?;
    let (node, old) = (&harness.node, &harness.server);
    let view = "CREATE MATERIALIZED VIEW v AS SELECT 1 AS n WHERE current_setting('app.region', true) = 'eu'";
    old.sql(view).await?;
    new.until("SELECT to_regclass('v')", "v").await?;
    // The switchover refreshes the view after it has compared the definitions.
    let gate = new.session("postgres").await?;
    gate.sql("BEGIN READ WRITE; SET LOCAL session_replication_role = replica; COMMENT ON MATERIALIZED VIEW v IS NULL")
        .await?;
    let rehearsal = node.start(&format!(
        "upgrade rehearse shop --no-verify {LONG_DOWNTIME}"
    ))?;
    let is_blocked =
        "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND relation = 'v'::regclass)";
    new.until(is_blocked, "t").await?;
    let refresher = old.session("postgres").await?;
    refresher
        .sql("BEGIN; SET LOCAL app.region = 'eu'; REFRESH MATERIALIZED VIEW v")
        .await?;
    drop(gate);
    rehearsal.until_output("is locked in the source").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_change_that_the_new_source_would_lack_aborts_the_cutover() -> Result<()> {
    const TABLE: &str = "CREATE TABLE rebuilt (id int PRIMARY KEY)";
    const IS_BLOCKED: &str = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND \
         (relation = 'pg_db_role_setting'::regclass OR locktype = 'transactionid'))";
    let (harness, new) = upgraded().await?;
    let (node, old) = (&harness.node, &harness.server);
    old.sql(TABLE).await?;
    let abort = async |holder, blocked: &Server, change: &str| {
        let cutover = node.start(&format!("upgrade cutover shop --no-verify {LONG_DOWNTIME}"))?;
        blocked.until(IS_BLOCKED, "t").await?;
        old.sql(change).await?;
        drop::<Session>(holder);
        cutover.until_output("dropped or published").await?;
        node.run("upgrade status shop --until done # aborted … PGC-U08")
            .await
    };
    // The fence waits for this lock.
    let holder = old.session("template1").await?;
    holder
        .sql("BEGIN; LOCK pg_db_role_setting IN SHARE MODE")
        .await?;
    abort(holder, old, &format!("DROP TABLE rebuilt; {TABLE}")).await?;

    let large_object = "BEGIN READ WRITE; SELECT lo_create(0); COMMIT";
    abort(block_switchover(&new).await?, &new, large_object).await?;
    assert_eq!(old.value(TICKET).await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn finish_alters_the_right_table_after_a_migration_has_swapped_two() -> Result<()> {
    // Swaps two tables as soon as the node waits for its lock. That wait is short, so poll inside the server.
    const SWAP: &str = "DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND relation = 'log'::regclass) \
         LOOP PERFORM pg_sleep(0.002); END LOOP; END $$; \
         ALTER TABLE log RENAME TO old_log; ALTER TABLE new_log RENAME TO log; COMMIT";
    let (mut harness, new) = tokio::try_join!(without_source(), Server::setup().newer().start())?;
    let tables = "CREATE TABLE log (id int); CREATE TABLE new_log (id int PRIMARY KEY)";
    harness.captures(tables, "").await?;
    harness.node.set("NEW", &new.url("postgres"));
    let (node, old) = (&harness.node, &harness.server);
    node.run("upgrade start shop --to $NEW --replica-identity-full")
        .await?;
    let migration = old.session("postgres").await?;
    migration.sql(COMPILE_TRIGGERS).await?;
    // The first check for locks skips a session with this name, as if it had taken its lock later.
    migration.sql("SET application_name = 'pgcapture/test'; BEGIN; SET statement_timeout = '1min'; LOCK log IN ROW EXCLUSIVE MODE")
        .await?;
    tokio::try_join!(node.run("upgrade finish shop --yes"), migration.sql(SWAP))?;
    let published =
        "SELECT string_agg(tablename, ',') FROM pg_publication_tables WHERE schemaname = 'public'";
    assert_eq!(old.value(published).await?, "log");
    let identity = "SELECT relreplident FROM pg_class WHERE relname = 'old_log'";
    assert_eq!(old.value(identity).await?, "d");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_repeats_a_statement_whose_catalog_row_was_changed_concurrently() -> Result<()>
{
    let (harness, new) = upgraded().await?;
    let rehearse = format!("upgrade rehearse shop --no-verify {LONG_DOWNTIME}");
    harness.node.run(&rehearse).await?;
    // Hold a lock as an update of the event triggers would, which alters every function in the schema `pgcapture`.
    let holder = new.session("postgres").await?;
    holder
        .sql("BEGIN READ WRITE; ALTER FUNCTION pgcapture.refuse_writes SET jit = off")
        .await?;
    let rehearsal = harness.node.start(&rehearse)?;
    let is_waiting = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid' AND query ~ 'refuse_writes')";
    new.until(is_waiting, "t").await?;
    holder.sql("COMMIT").await?;
    rehearsal.until_output("rehearsal, done").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_that_is_prepared_as_documented_survives_every_switchover() -> Result<()> {
    let ((harness, new), subscriber) = tokio::try_join!(upgraded(), Server::start())?;
    let (node, old) = (&harness.node, &harness.server);
    old.sql("CREATE PUBLICATION everything FOR ALL TABLES")
        .await?;
    let manual = [
        include_str!("../../../../docs/ddl.md"),
        include_str!("../../../../docs/upgrades.md"),
    ];
    for page in manual {
        let mut blocks = page.split("```").filter_map(|it| it.strip_prefix("sql\n"));
        let tables = blocks.find(|it| it.contains("CREATE TABLE pgcapture."));
        subscriber.sql(tables.unwrap()).await?;
    }
    pgcapture_harness::Writer::create_tables(&subscriber).await?;
    subscriber
        .sql("CREATE TABLE all_tickets (id int PRIMARY KEY, mood text)")
        .await?;
    let url = old.url("postgres");
    subscriber.sql(&format!("CREATE SUBSCRIPTION own CONNECTION '{url}' PUBLICATION everything WITH (copy_data = false)")).await?;
    node.run(&format!("upgrade plan shop --to $NEW # PGC-U11 … stop unless they have pgcapture's tables … everything
         upgrade cutover shop {LONG_DOWNTIME}")).await?;
    new.sql(&format!("CREATE INDEX ON tickets (mood); {TICKET}"))
        .await?;
    node.run("replica recopy shop-upgrade public.tickets")
        .await?;

    // The documented CREATE TABLE statements must cover all of pgcapture's columns, including those
    // of tables that this test has not written to.
    let columns = "SELECT format('%s.%s', table_name, column_name) FROM information_schema.columns \
                   WHERE table_schema = 'pgcapture' AND table_name <> 'ddl_state'";
    let documented = subscriber.sql(columns).await?;
    for column in [old.sql(columns).await?, new.sql(columns).await?].concat() {
        assert!(documented.contains(&column), "{column:?}");
    }
    node.run(&format!(
        "upgrade rollback shop {LONG_DOWNTIME}\nupgrade finish shop --yes"
    ))
    .await?;
    old.sql(TICKET).await?;
    subscriber
        .until("SELECT count(*) FROM all_tickets", "2")
        .await
}
