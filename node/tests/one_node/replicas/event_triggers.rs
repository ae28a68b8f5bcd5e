//! The application's own event triggers, beside DDL capture and on a replica.

use pgcapture_harness::Result;

use super::pair::Pair;

const TABLES: &str =
    "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v int)";

/// Returns the statements that create an `ENABLE ALWAYS` trigger.
fn trigger(event: &str, body: &str) -> String {
    format!(
        "CREATE FUNCTION own() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN {body}; END $$; \
         CREATE EVENT TRIGGER own ON {event} EXECUTE FUNCTION own(); ALTER EVENT TRIGGER own ENABLE ALWAYS"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn our_own_tables_fire_no_event_trigger_on_the_replica() -> Result<()> {
    let pair = Pair::of(
        &format!("{TABLES}; CREATE TABLE audit (id serial PRIMARY KEY)"),
        "",
    )
    .await?;
    let audit = trigger("ddl_command_end", "INSERT INTO public.audit DEFAULT VALUES");
    pair.harness.server.sql(&audit).await?;
    pair.follow("--whole-schema").await?;
    pair.until_applied().await?;
    pair.harness
        .node
        .run("replica set r1 --on-conflict skip")
        .await?;
    let has_conflicts = "SELECT to_regclass('pgcapture.conflicts') IS NOT NULL";
    pair.replica.until(has_conflicts, "t").await?;
    assert_eq!(pair.row_differences().await?, [""; 0]);
    let state = "SELECT evtenabled FROM pg_event_trigger WHERE evtname = 'own'";
    assert_eq!(pair.replica.value(state).await?, "A");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_sessions_can_disable_an_event_trigger_at_once() -> Result<()> {
    let pair = Pair::of(TABLES, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    source.sql(&trigger("ddl_command_end", "NULL")).await?;
    pair.follow("--whole-schema").await?;
    pair.until_applied().await?;
    let other = replica.session("postgres").await?;
    let mute = "BEGIN; ALTER EVENT TRIGGER own DISABLE; ALTER EVENT TRIGGER own ENABLE ALWAYS";
    other.sql(mute).await?;
    source.sql("ALTER TABLE t ADD w int").await?;
    let is_waiting = "SELECT EXISTS (SELECT FROM pg_stat_activity \
         WHERE wait_event = 'transactionid' AND query ~ 'ALTER EVENT TRIGGER')";
    replica.until(is_waiting, "t").await?;
    other.sql("COMMIT").await?;
    pair.until_applied().await?;
    let log = replica.log();
    assert!(!log.contains("concurrently updated"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_of_a_trigger_that_our_statement_has_fired_is_recorded() -> Result<()> {
    let pair = Pair::of(TABLES, "").await?;
    pair.follow("--whole-schema").await?;
    let add_view = "IF to_regclass('public.u') IS NOT NULL AND to_regclass('public.w') IS NULL THEN \
         CREATE VIEW public.w AS TABLE public.u; END IF";
    let source = &pair.harness.server;
    source.sql(&trigger("ddl_command_end", add_view)).await?;
    source
        .sql("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (7)")
        .await?;
    pair.until_applied().await?;
    assert_eq!(pair.replica.value("TABLE w").await?, "7");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_halts_instead_of_dropping_a_view_that_a_trigger_has_created_again() -> Result<()>
{
    let pair = Pair::of(&format!("{TABLES}; CREATE VIEW w AS TABLE t"), "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    source
        .sql(&trigger(
            "sql_drop",
            "CREATE OR REPLACE VIEW public.w AS TABLE public.t",
        ))
        .await?;
    source.sql("ALTER TABLE t DROP v CASCADE").await?;
    pair.until("halted", "would drop").await
}
