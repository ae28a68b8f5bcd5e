//! Replayed DDL stays out of the replica's private schemas, and drops only replicated objects.

use pgcapture_harness::Result;

use super::pair::Pair;

/// The replica's administrator creates objects with the same names. The source does not capture these tables.
const NAMESAKES: &str = "CREATE SCHEMA etl CREATE TABLE log (id int, v int) CREATE INDEX by_id ON log (id); \
     CREATE COLLATION etl.plain FROM \"C\"; CREATE TABLE report (id int); CREATE POLICY only_one ON report USING (id = 1); \
     CREATE RULE keep AS ON DELETE TO report DO INSTEAD NOTHING; CREATE FUNCTION total() RETURNS int RETURN 1";

async fn pair_with_namesakes() -> Result<Pair> {
    let schema = format!(
        "CREATE TABLE done (id int PRIMARY KEY); CREATE ROLE author; GRANT CREATE ON DATABASE postgres TO author; \
         GRANT CREATE ON SCHEMA public TO author; SET ROLE author; {NAMESAKES}"
    );
    let pair = Pair::of(&schema, "--tables public.done").await?;
    pair.follow("").await?;
    pair.replica.sql(NAMESAKES).await?;
    Ok(pair)
}

async fn halts_until_skipped(pair: &Pair, statement: &str, cause: &str) -> Result<()> {
    pair.harness.server.sql(statement).await?;
    pair.until("halted", cause).await?;
    pair.harness.node.run("replica skip r1").await?;
    pair.until_applied().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_schema_stays_closed_until_it_is_shared_on_each_major() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE ROLE author; GRANT CREATE ON DATABASE postgres TO author";
    let pair = Pair::of(schema, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    replica
        .sql("CREATE ROLE app; CREATE SCHEMA theirs AUTHORIZATION app; CREATE SCHEMA admins")
        .await?;
    let same_names = "SET ROLE author; CREATE SCHEMA IF NOT EXISTS theirs; CREATE SCHEMA IF NOT EXISTS admins; \
         CREATE TABLE theirs.a (id int PRIMARY KEY); CREATE EXTENSION citext SCHEMA admins; CREATE TABLE admins.b (id int PRIMARY KEY)";
    source.sql(same_names).await?;
    for (name, cause) in [
        ("theirs", "would change schema theirs, which is private"),
        ("admins", "would change schema admins, which is private"),
    ] {
        pair.until("halted", cause).await?;
        let is_private =
            format!("SELECT nspacl IS NULL FROM pg_namespace WHERE nspname = '{name}'");
        assert_eq!(replica.value(&is_private).await?, "t");
        let share = format!("GRANT USAGE ON SCHEMA {name} TO pgcapture_stand_ins");
        replica.sql(&share).await?;
        pair.harness.node.run("replica resume r1").await?;
    }
    pair.until_applied().await?;
    assert_eq!(
        replica
            .value("SELECT count(*) FROM theirs.a, admins.b")
            .await?,
        "0"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_author_changes_a_private_schema_on_each_major() -> Result<()> {
    let pair = pair_with_namesakes().await?;
    let omitted = "ALTER SCHEMA etl OWNER TO postgres; ALTER SCHEMA etl OWNER TO author; COMMENT ON TABLE etl.log IS 'theirs'";
    pair.harness.server.sql(omitted).await?;
    for statement in [
        "SET ROLE author; SET search_path = etl; DROP INDEX by_id",
        "ALTER COLLATION etl.plain RENAME TO other",
        "ALTER TABLE etl.log DROP v",
        "CREATE VIEW etl.added AS SELECT 1",
        "SET ROLE author; DROP TABLE etl.log",
        "ALTER SCHEMA etl RENAME TO moved",
    ] {
        halts_until_skipped(&pair, statement, "schema etl, which is private").await?;
    }
    let state = "SELECT concat_ws(' ', nspowner::regrole, nspacl, 'etl.by_id'::regclass, 'etl.plain'::regcollation, \
         (SELECT count(v) FROM etl.log), obj_description('etl.log'::regclass), to_regclass('etl.added')) \
         FROM pg_namespace WHERE nspname = 'etl'";
    assert_eq!(
        pair.replica.value(state).await?,
        "postgres etl.by_id etl.plain 0"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_is_dropped_only_if_a_stand_in_owns_it_on_each_major() -> Result<()> {
    let pair = pair_with_namesakes().await?;
    let replica = &pair.replica;
    replica
        .sql("GRANT USAGE ON SCHEMA etl TO pgcapture_stand_ins")
        .await?;
    for (statement, object) in [
        (
            "SET ROLE author; DROP POLICY only_one ON report",
            "table public.report",
        ),
        ("DROP RULE keep ON report", "table public.report"),
        ("DROP FUNCTION total", "function public.total()"),
        ("SET ROLE author; DROP SCHEMA etl CASCADE", "schema etl"),
    ] {
        halts_until_skipped(&pair, statement, &format!("{object} of role postgres")).await?;
    }
    let kept = "SELECT concat_ws(' ', polname, rulename, total(), 'etl.log'::regclass) \
         FROM pg_policy JOIN pg_rewrite ON ev_class = polrelid";
    assert_eq!(replica.value(kept).await?, "only_one keep 1 etl.log");

    pair.harness.server.sql("DROP OWNED BY author").await?;
    pair.until("halted", "table public.report of role postgres")
        .await?;
    replica
        .sql("DROP POLICY only_one ON report; ALTER TABLE report OWNER TO pgcapture_replay")
        .await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT to_regclass('report')").await?, "");
    Ok(())
}

const WITH_STATISTICS: &str = "CREATE ROLE author; GRANT CREATE ON DATABASE postgres TO author; \
     GRANT CREATE ON SCHEMA public TO author; SET ROLE author; CREATE TABLE done (id int PRIMARY KEY, n int); \
     CREATE STATISTICS copied ON id, n FROM done; CREATE STATISTICS computed ON (id + n) FROM done";

#[tokio::test(flavor = "multi_thread")]
async fn copied_statistics_and_range_types_are_replicated_objects_on_each_major() -> Result<()> {
    statistics_and_range_types_follow(&Pair::of(WITH_STATISTICS, "").await?).await
}

/// If the replica's role is not a superuser, it remains the owner of a range type's constructors.
#[tokio::test(flavor = "multi_thread")]
async fn statistics_and_range_types_follow_without_a_superuser_on_each_major() -> Result<()> {
    match Pair::managed(WITH_STATISTICS, "").await? {
        Some(pair) => statistics_and_range_types_follow(&pair).await,
        None => Ok(()),
    }
}

async fn statistics_and_range_types_follow(pair: &Pair) -> Result<()> {
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    let migration = "SET ROLE author; ALTER STATISTICS copied RENAME TO renamed; CREATE TYPE span AS RANGE (SUBTYPE = float8); \
         CREATE SCHEMA tenant; CREATE TYPE tenant.span AS RANGE (SUBTYPE = float8)";
    source.sql(migration).await?;
    pair.until_applied().await?;
    let owners = "SELECT string_agg(stxname || ' ' || stxowner::regrole, ', ' ORDER BY stxname) FROM pg_statistic_ext";
    assert_eq!(
        replica.value(owners).await?,
        "computed pgcapture_as_author, renamed pgcapture_as_author"
    );
    let drops = "SET ROLE author; DROP STATISTICS renamed, computed; DROP TYPE span";
    source.sql(drops).await?;
    pair.until_applied().await?;
    let left = "SELECT concat_ws(' ', count(*), to_regtype('public.span'), to_regtype('tenant.span')) FROM pg_statistic_ext";
    assert_eq!(replica.value(left).await?, "0 tenant.span");
    Ok(())
}
