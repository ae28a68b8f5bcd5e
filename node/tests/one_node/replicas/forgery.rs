//! A role on the source cannot choose what is recorded, or as which role its code runs on a logical replica.

use pgcapture_harness::{Result, Server};

use super::pair::Pair;

const SCHEMA: &str = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; CREATE TABLE done (id int PRIMARY KEY); \
     SET ROLE app; CREATE FUNCTION who() RETURNS boolean LANGUAGE plpgsql \
      AS $$ BEGIN RAISE WARNING 'the code runs as %', current_user; RETURN true; END $$; RESET ROLE";

async fn following(schema: &str) -> Result<Pair> {
    follow(Pair::of(&format!("{SCHEMA}; {schema}"), "").await?).await
}

async fn follow(pair: Pair) -> Result<Pair> {
    let role = "CREATE ROLE app; GRANT CREATE ON DATABASE postgres TO app";
    pair.replica.sql(role).await?;
    pair.follow("--whole-schema").await?;
    Ok(pair)
}

async fn as_app(pair: &Pair, sql: &str) -> Result<()> {
    let session = pair.harness.server.session("postgres").await?;
    session.sql("SET SESSION AUTHORIZATION app").await?;
    session.sql(sql).await.map(drop)
}

fn assert_no_superuser_ran_code(replica: &Server) {
    let log = replica.log();
    assert!(!log.contains("the code runs as postgres"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitions_trigger_stays_muted_when_its_parents_is_disabled_on_each_major() -> Result<()>
{
    let pair = following("").await?;
    let triggered = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE p1 PARTITION OF p DEFAULT; \
         CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.who(); RETURN NULL; END'; \
         CREATE TRIGGER fire AFTER INSERT ON p FOR EACH ROW EXECUTE FUNCTION fire(); ALTER TABLE p ENABLE ALWAYS TRIGGER fire";
    as_app(&pair, triggered).await?;
    pair.until_applied().await?;
    as_app(
        &pair,
        "ALTER TABLE ONLY p DISABLE TRIGGER fire; INSERT INTO p VALUES (1)",
    )
    .await?;
    pair.until_applied().await?;
    assert_eq!(pair.replica.value("TABLE p").await?, "1");
    assert_no_superuser_ran_code(&pair.replica);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trigger_that_defers_itself_again_halts_the_replica() -> Result<()> {
    let schema = "SET ROLE app; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE UNLOGGED TABLE queue (n int); \
         CREATE FUNCTION enqueue(n int) RETURNS boolean LANGUAGE plpgsql \
          AS 'BEGIN SET CONSTRAINTS ALL DEFERRED; INSERT INTO public.queue VALUES (n); RETURN true; END'; \
         CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql \
          AS 'BEGIN PERFORM public.who(); PERFORM public.enqueue(NEW.n - 1) WHERE NEW.n > 1; RETURN NULL; END'; \
         CREATE CONSTRAINT TRIGGER fire AFTER INSERT ON queue INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fire(); \
         ALTER TABLE queue ENABLE ALWAYS TRIGGER fire; RESET ROLE";
    let pair = following(schema).await?;
    as_app(&pair, "ALTER TABLE t ADD CHECK (public.enqueue(1))").await?;
    pair.until_applied().await?;
    as_app(&pair, "ALTER TABLE t ADD CHECK (public.enqueue(2))").await?;
    pair.until("halted", "was deferred again").await?;
    assert_no_superuser_ran_code(&pair.replica);

    pair.replica
        .sql("ALTER TABLE queue DISABLE TRIGGER fire")
        .await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_applied().await
}

#[tokio::test(flavor = "multi_thread")]
async fn comparing_definitions_runs_no_domain_check() -> Result<()> {
    // PostgreSQL 16 and later omit table names when printing a view, so the two servers print different text.
    let (Some(old), Some(new)) = (
        Server::setup().with_major(..16)?,
        Server::setup().with_major(16..)?,
    ) else {
        return Ok(());
    };
    let schema = format!(
        "{SCHEMA}; SET ROLE app; CREATE DOMAIN checked AS int CHECK (public.who()); \
         CREATE TABLE t (id int PRIMARY KEY); CREATE VIEW v AS SELECT id, '{{1}}'::checked[] AS a FROM t"
    );
    let pair = follow(Pair::on(old, new, &schema, "").await?).await?;
    pair.harness
        .node
        .run("replica verify r1 # all equal")
        .await?;
    assert_no_superuser_ran_code(&pair.replica);
    let checks = "SELECT count(*) FROM pg_constraint WHERE contypid = 'checked'::regtype";
    assert_eq!(pair.replica.value(checks).await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_do_not_change_what_is_recorded_for_a_superuser_on_each_major() -> Result<()> {
    let schema = "GRANT CREATE ON DATABASE postgres TO app; CREATE TABLE events (tenant text PRIMARY KEY) PARTITION BY LIST (tenant); \
         CREATE OPERATOR === (LEFTARG = int, RIGHTARG = int, FUNCTION = int4eq); \
         CREATE FUNCTION partition_sql(tenant text) RETURNS text LANGUAGE sql \
          RETURN format('CREATE TABLE public.first PARTITION OF public.events FOR VALUES IN (%L)', tenant); \
         CREATE FUNCTION add_tenant(tenant text) RETURNS void LANGUAGE plpgsql SECURITY DEFINER \
          AS 'BEGIN EXECUTE public.partition_sql(tenant); END'; \
         CREATE FUNCTION seal() RETURNS void LANGUAGE plpgsql SECURITY DEFINER \
          AS 'BEGIN ALTER TABLE public.events ENABLE ROW LEVEL SECURITY; END'";
    let pair = following(schema).await?;
    let point_inside =
        "PERFORM set_config('pgcapture.place_' || md5(sql), (strpos(sql, ';') + 1)::text, true)";
    let argument = format!(
        "DO $$ DECLARE tenant text := '; CREATE TABLE public.first PARTITION OF public.events FOR VALUES IN (public.who());'; \
         sql text := partition_sql(tenant); BEGIN {point_inside}; PERFORM add_tenant(tenant); END $$"
    );
    let extension = format!(
        "DO $$ DECLARE sql text := 'CREATE EXTENSION hstore /* ; DROP OPERATOR IF EXISTS public.=== (int, int); */'; \
         BEGIN {point_inside}; EXECUTE sql; END $$"
    );
    let hidden = "SET pgcapture.own_statement = 'hidden'; SET pgcapture.own_line = 'SQL'; \
         DO $$ BEGIN EXECUTE 'SELECT seal() /* pgcapture.run_own( */'; END $$";
    for forgery in [&argument, &extension, hidden] {
        as_app(&pair, forgery).await?;
    }
    pair.until_applied().await?;
    assert_no_superuser_ran_code(&pair.replica);
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}
