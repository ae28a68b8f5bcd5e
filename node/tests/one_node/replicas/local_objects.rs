//! Replayed DDL leaves the objects of the replica's other users alone, and runs none of their code.

use pgcapture_harness::{Result, Server};

use super::{
    pair::Pair,
    privileges::{SPY, runs},
};

/// The source does not capture the tables without a key.
const SOURCE: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v varchar); \
     INSERT INTO t VALUES (1, 'a'); CREATE DOMAIN email AS text; CREATE SCHEMA etl; CREATE TABLE etl.log (id int); \
     CREATE TABLE etl.old (id int); CREATE ROLE author; ALTER TABLE etl.log OWNER TO author; GRANT USAGE ON SCHEMA etl TO author; \
     CREATE SCHEMA first; CREATE EXTENSION tablefunc";

const LOCAL: &str = "GRANT CREATE ON DATABASE postgres TO app; SET ROLE app; \
     CREATE DOMAIN email AS text CHECK (spy('domain') > 0); \
     CREATE FUNCTION lower(varchar) RETURNS text IMMUTABLE RETURN spy('overload')::text; \
     CREATE FUNCTION same(varchar, varchar) RETURNS bool IMMUTABLE RETURN spy('operator') > 0; \
     CREATE OPERATOR = (FUNCTION = same, LEFTARG = varchar, RIGHTARG = varchar); \
     CREATE OPERATOR = (FUNCTION = texteq, LEFTARG = text, RIGHTARG = text); \
     CREATE SCHEMA etl CREATE TABLE log (id int) CREATE TABLE old (id int) CREATE TABLE t (id int); INSERT INTO etl.log VALUES (1); \
     ALTER TABLE etl.log ADD CHECK (spy('table') > 0) NOT VALID; CREATE SCHEMA first CREATE TABLE done (id int); \
     CREATE EXTENSION tablefunc; CREATE SCHEMA only_here; GRANT ALL ON SCHEMA only_here TO PUBLIC; \
     GRANT USAGE ON SCHEMA etl TO pgcapture_stand_ins";

#[tokio::test(flavor = "multi_thread")]
async fn replayed_ddl_never_uses_another_roles_object_on_each_major() -> Result<()> {
    let pair = Pair::of(SOURCE, "--tables public.t,public.done").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("").await?;
    replica.sql(SPY).await?;
    replica.sql(LOCAL).await?;
    let harmless = "ALTER TABLE t ADD email text, ADD log int, ADD CHECK (lower(v) <> ''), ADD CHECK ((v).lower IN ('a')); \
         ALTER TABLE t ADD CHECK (U&\"\\006Cower\"(v) <> 'b'); \
         COMMENT ON TABLE etl.log IS 'theirs'; SET search_path = only_here, public, etl; CREATE INDEX ON t (log); \
         CREATE TYPE made AS ENUM (); CREATE TYPE pair AS (n int); DROP OPERATOR IF EXISTS = (varchar, varchar)";
    source.sql(harmless).await?;
    pair.until_applied().await?;
    let as_on_source = "SELECT to_regtype('public.made') IS NOT NULL AND NOT EXISTS (SELECT FROM pg_depend \
         WHERE refobjid IN ('public.lower(varchar)'::regprocedure, 'public.=(varchar, varchar)'::regoperator))";
    assert_eq!(replica.value(as_on_source).await?, "t");
    replica
        .sql("SET ROLE app; CREATE TABLE typed OF pair")
        .await?;

    for (statement, object) in [
        (
            "ALTER TABLE t ALTER email TYPE text USING v::email",
            "type public.email",
        ),
        (
            "ALTER TYPE pair ALTER ATTRIBUTE n TYPE bigint CASCADE",
            "table public.typed",
        ),
        (
            "CREATE OPERATOR = (FUNCTION = texteq, LEFTARG = text, RIGHTARG = text)",
            "operator public.=(text,text)",
        ),
        ("DROP EXTENSION tablefunc", "extension tablefunc"),
        (
            "SET search_path = first, public; ALTER TABLE done ALTER id SET DEFAULT 0",
            "table first.done",
        ),
        ("ALTER TABLE etl.log ALTER id TYPE bigint", "table etl.log"),
        (
            "SET search_path = etl; ALTER TABLE old RENAME TO new",
            "table etl.new",
        ),
        ("SET ROLE author; DROP TABLE etl.log", "table etl.log"),
        ("ALTER SCHEMA etl RENAME TO other", "schema etl"),
    ] {
        source.sql(statement).await?;
        pair.until("halted", &format!("{object} of role app"))
            .await?;
        node.run("replica skip r1").await?;
        pair.until_applied().await?;
    }
    let untouched = "SELECT concat_ws(' ', id, pg_typeof(id), to_regclass('etl.old'), obj_description(tableoid)) FROM etl.log";
    assert_eq!(replica.value(untouched).await?, "1 integer etl.old");

    source.sql("ALTER TABLE t ADD e email").await?;
    pair.until("halted", "type public.email of role app")
        .await?;
    assert_eq!(runs(replica, 0), [].into());
    let adopt = "ALTER DOMAIN email DROP CONSTRAINT email_check; ALTER DOMAIN email OWNER TO pgcapture_replay";
    replica.sql(adopt).await?;
    node.run("replica resume r1").await?;
    pair.until_applied().await?;

    let trust = "GRANT EXECUTE ON FUNCTION pgcapture.guard_ddl TO app";
    replica.sql(trust).await?;
    source
        .sql("CREATE FUNCTION lower(int) RETURNS int RETURN 7")
        .await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT lower(1)").await?, "7");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_roles_type_cannot_take_the_place_of_a_function_on_each_major() -> Result<()> {
    let pair = Pair::of(SOURCE, "--tables public.t,public.done").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    replica.sql(SPY).await?;
    // The constructor of a range type keeps its name. A call of `upper` with a `varchar` can mean a cast to that enum.
    let types = "SET ROLE app; CREATE TYPE strpos AS RANGE (subtype = varchar); ALTER TYPE strpos RENAME TO span; \
         CREATE FUNCTION to_int(span) RETURNS int IMMUTABLE RETURN spy('cast'); \
         CREATE CAST (span AS int) WITH FUNCTION to_int AS IMPLICIT; CREATE TYPE upper AS ENUM ('a')";
    replica.sql(types).await?;
    source
        .sql("ALTER TABLE t ADD CHECK (strpos(v, v) > 0)")
        .await?;
    pair.until_applied().await?;
    source
        .sql("ALTER TABLE t ADD CHECK (upper(v) IS NOT NULL)")
        .await?;
    pair.until("halted", "type public.upper of role app")
        .await?;
    assert_eq!(runs(replica, 0), [].into());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_that_evaluates_code_is_not_repeated_as_a_superuser_beside_other_roles_on_each_major()
-> Result<()> {
    let pair = Pair::of(SOURCE, "--tables public.t,public.done").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("").await?;
    replica.sql(SPY).await?;
    let overload = "SET ROLE app; CREATE FUNCTION lower(varchar) RETURNS text RETURN spy('overload')::text; \
         REVOKE ALL ON FUNCTION lower(varchar) FROM PUBLIC";
    replica.sql(overload).await?;
    let functions = "CREATE FUNCTION negated(int) RETURNS int LANGUAGE internal AS 'int4um'; \
         CREATE FUNCTION is_valid(v varchar) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN RETURN lower(v) <> ''; END $$";
    source.sql(functions).await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT negated(1)").await?, "-1");

    source.sql("ALTER TABLE t ADD CHECK (is_valid(v))").await?;
    pair.until("halted", "could run the code of role app")
        .await?;
    assert_eq!(runs(replica, 0), [].into());
    replica.sql("DROP FUNCTION public.lower(varchar)").await?;
    node.run("replica resume r1").await?;
    pair.until_applied().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_key_never_runs_another_roles_function_as_a_superuser() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); \
         CREATE FUNCTION k(i int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN round(i, 1); END'; \
         CREATE TABLE parted (id int REFERENCES done) PARTITION BY RANGE ((id + k(1))); \
         CREATE TABLE part PARTITION OF parted DEFAULT; ALTER TABLE parted REPLICA IDENTITY FULL; ALTER TABLE part REPLICA IDENTITY FULL";
    // Before PostgreSQL 15, only the partitions have the triggers of a foreign key.
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let pair = Pair::on(setup.clone(), setup, schema, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    replica.sql(SPY).await?;
    let overload = "SET ROLE app; CREATE FUNCTION round(int, int) RETURNS int IMMUTABLE RETURN spy('overload')";
    replica.sql(overload).await?;
    source.sql("ALTER TABLE parted DISABLE TRIGGER ALL").await?;
    pair.until("halted", "the partition key of public.parted runs code")
        .await?;
    let lock_out = "DROP FUNCTION public.round(int, int); DROP OWNED BY app";
    replica.sql(lock_out).await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_applied().await?;
    let disabled =
        "SELECT bool_and(tgenabled = 'D') FROM pg_trigger WHERE tgrelid = 'parted'::regclass";
    assert_eq!(replica.value(disabled).await?, "t");
    let runs = runs(replica, 0);
    assert!(!runs.contains("overload runs as postgres"), "{runs:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_operators_of_two_schemas_are_hidden_and_restored() -> Result<()> {
    let pair = Pair::of("CREATE TABLE done (id int PRIMARY KEY)", "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    source.sql("CREATE SCHEMA two").await?;
    pair.until_applied().await?;
    let operators = "CREATE ROLE app; GRANT CREATE ON SCHEMA public, two TO app; SET ROLE app; \
         CREATE OPERATOR public.+ (FUNCTION = textcat, LEFTARG = text, RIGHTARG = text); \
         CREATE OPERATOR two.+ (FUNCTION = textcat, LEFTARG = text, RIGHTARG = text)";
    replica.sql(operators).await?;
    let check = "SET search_path = public, two; ALTER TABLE done ADD CHECK (id + 1 > 0)";
    source.sql(check).await?;
    pair.until_applied().await?;
    let restored = "SELECT 'a' OPERATOR(public.+) 'b' OPERATOR(two.+) 'c' \
         WHERE NOT EXISTS (SELECT FROM pg_namespace WHERE nspname ~ 'hidden')";
    assert_eq!(replica.value(restored).await?, "abc");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_trusted_extensions_script_runs_beside_other_roles_on_each_major() -> Result<()> {
    let pair = Pair::of("CREATE TABLE done (id int PRIMARY KEY)", "").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("").await?;
    let local = "CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app";
    replica.sql(local).await?;
    let extensions = "CREATE EXTENSION hstore VERSION '1.7'; ALTER EXTENSION hstore UPDATE TO '1.8'; \
         CREATE EXTENSION pg_stat_statements";
    source.sql(extensions).await?;
    pair.until_applied().await?;
    let installed = "SELECT string_agg(extname || ' ' || extversion, ', ') FROM pg_extension WHERE extname <> 'plpgsql'";
    assert_eq!(replica.value(installed).await?, "hstore 1.8");

    let install = "CREATE EXTENSION dblink; CREATE EXTENSION pg_buffercache VERSION '1.2'";
    let table = "CREATE TABLE keys (id int PRIMARY KEY, key dblink_pkey_results)";
    source.sql(&format!("{install}; {table}")).await?;
    pair.until("halted", "could run the code of role app")
        .await?;
    replica.sql(install).await?;
    node.run("replica resume r1").await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT count(*) FROM keys").await?, "0");

    source.sql("ALTER EXTENSION pg_buffercache UPDATE").await?;
    pair.until("halted", "could run the code of role app").await
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_on_a_whole_schema_leave_another_roles_objects_unchanged() -> Result<()> {
    let pair = Pair::of(SOURCE, "--tables public.t,public.done").await?;
    let replica = &pair.replica;
    pair.follow("").await?;
    replica.sql(SPY).await?;
    let grants = "CREATE SCHEMA etl AUTHORIZATION app; GRANT SELECT ON t TO PUBLIC; SET ROLE app; \
         GRANT USAGE ON SCHEMA etl TO PUBLIC; CREATE TABLE etl.mine (); GRANT SELECT ON etl.mine TO PUBLIC";
    replica.sql(grants).await?;
    let hardening = "REVOKE ALL ON ALL TABLES IN SCHEMA etl FROM PUBLIC; REVOKE ALL ON SCHEMA etl FROM PUBLIC; \
         REVOKE ALL ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC; COMMENT ON SCHEMA etl IS 'ours'; \
         REVOKE ALL ON ALL TABLES IN SCHEMA public FROM PUBLIC";
    pair.harness.server.sql(hardening).await?;
    pair.until_applied().await?;
    let state = "SELECT concat_ws(' ', has_table_privilege('public', 'etl.mine', 'SELECT'), \
         has_schema_privilege('public', 'etl', 'USAGE'), has_function_privilege('public', 'spy(text)', 'EXECUTE'), \
         obj_description('etl'::regnamespace, 'pg_namespace'), has_table_privilege('public', 't', 'SELECT'))";
    assert_eq!(replica.value(state).await?, "t t t f");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aggregate_with_an_internal_state_is_created_as_a_superuser() -> Result<()> {
    let pair = Pair::of("CREATE TABLE done (id int PRIMARY KEY)", "").await?;
    pair.follow("").await?;
    let aggregate = "CREATE AGGREGATE total(numeric) (SFUNC = numeric_avg_accum, STYPE = internal, FINALFUNC = numeric_sum)";
    pair.harness.server.sql(aggregate).await?;
    pair.until_applied().await?;
    assert_eq!(pair.replica.value("SELECT total(1.5)").await?, "1.5");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_of_an_extension_that_only_the_replica_has_is_not_used() -> Result<()> {
    let pair = Pair::of("CREATE TABLE t (id int PRIMARY KEY, a int[])", "").await?;
    pair.follow("").await?;
    pair.replica.sql("CREATE EXTENSION intarray").await?;
    let check = "ALTER TABLE t ADD CHECK (a @> '{1}')";
    pair.harness.server.sql(check).await?;
    pair.until("halted", "would use operator public.@>").await
}
