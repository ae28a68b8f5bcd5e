//! A replica does not bind a statement's names to objects that a concurrent transaction has created since the statement ran.

use pgcapture_harness::{Result, skip};

use super::pair::Pair;

const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE SCHEMA app; CREATE TYPE e AS ENUM (); \
     CREATE TABLE parent (id int PRIMARY KEY); CREATE FUNCTION f(numeric) RETURNS int IMMUTABLE RETURN 1";

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_halts_instead_of_using_a_newer_object_on_each_major() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let slow = source.session("postgres").await?;
    slow.sql("SET search_path = app, public").await?;
    for (statement, newer, object, manual) in [
        (
            "CREATE OR REPLACE VIEW public.a AS SELECT f(1)",
            "CREATE FUNCTION f(int) RETURNS int RETURN 2",
            "function public.f(integer)",
            "CREATE VIEW a AS SELECT f(1::numeric)",
        ),
        (
            "CREATE VIEW public.b AS SELECT lower('A'::varchar)",
            "CREATE FUNCTION lower(varchar) RETURNS text RETURN 'other'",
            "function public.lower(character varying)",
            "CREATE VIEW b AS SELECT lower('A'::varchar::text)",
        ),
        (
            "ALTER FUNCTION f(numeric) COST 5",
            "CREATE FUNCTION app.f(numeric) RETURNS int RETURN 3",
            "routine app.f",
            "ALTER FUNCTION public.f(numeric) COST 5",
        ),
        (
            "CREATE DOMAIN public.c e",
            "CREATE TYPE app.e AS ENUM ()",
            "type app.e",
            "CREATE DOMAIN c public.e",
        ),
        (
            "ALTER TABLE done ADD other int REFERENCES parent",
            "CREATE TABLE app.parent (id int PRIMARY KEY)",
            "relation app.parent",
            "ALTER TABLE done ADD other int REFERENCES public.parent",
        ),
    ] {
        slow.sql(&format!("BEGIN; {statement}")).await?;
        source.sql(newer).await?;
        slow.sql("COMMIT").await?;
        pair.until("halted", &format!("would use {object}")).await?;
        pair.replica.sql(manual).await?;
        pair.harness.node.run("replica skip r1").await?;
        pair.until_applied().await?;
    }
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ambiguous_name_that_means_the_same_object_is_replayed_on_each_major() -> Result<()> {
    let tables = "CREATE TABLE t (id int PRIMARY KEY, n numeric) PARTITION BY LIST (id); \
         CREATE TABLE t_1 PARTITION OF t FOR VALUES IN (1); CREATE INDEX ON t (public.f(n)); \
         CREATE TABLE u (id int PRIMARY KEY); CREATE TABLE child (id int PRIMARY KEY REFERENCES u)";
    let schema = format!(
        "{SCHEMA}; CREATE FUNCTION f(e) RETURNS int IMMUTABLE RETURN 2; {tables}; SET search_path = app; {tables}; RESET search_path"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    source
        .sql("CREATE INDEX CONCURRENTLY ON u (f(id::numeric))")
        .await?;
    let slow = source.session("postgres").await?;
    slow.sql(
        "BEGIN; CREATE VIEW v AS SELECT f(1), f(NULL::e) AS g FROM t; CREATE TABLE f (f int REFERENCES t CHECK (f > 1)); \
         ALTER TABLE t ADD CHECK (id >= 1); CREATE TABLE t_2 PARTITION OF t FOR VALUES IN (2); \
         ALTER TABLE u ALTER id TYPE bigint; ALTER TABLE child ADD EXCLUDE (f(id::numeric) WITH =)",
    )
    .await?;
    source.sql("ALTER TYPE e RENAME TO renamed").await?;
    slow.sql("COMMIT").await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_schema_does_not_join_the_search_path() -> Result<()> {
    for options in ["--whole-schema", ""] {
        let pair = Pair::of(SCHEMA, "").await?;
        pair.follow(options).await?;
        let source = &pair.harness.server;
        let slow = source.session("postgres").await?;
        slow.sql("BEGIN; SET search_path = later, public; CREATE TABLE t (id int PRIMARY KEY)")
            .await?;
        source
            .sql("CREATE SCHEMA later; CREATE TABLE later.other (id int PRIMARY KEY)")
            .await?;
        slow.sql("COMMIT").await?;
        pair.until_applied().await?;
        let schema = "SELECT schemaname FROM pg_tables WHERE tablename = 't'";
        assert_eq!(pair.replica.value(schema).await?, "public", "{options}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_function_does_not_replace_one_that_the_replica_lacks_on_each_major() -> Result<()>
{
    for change in ["RENAME TO old", "SET SCHEMA app"] {
        let pair = Pair::of(SCHEMA, "").await?;
        if pair.locks_used_objects().await? {
            return skip("in this minor version, the function's change waits for the statement");
        }
        pair.follow("").await?;
        let source = &pair.harness.server;
        let slow = source.session("postgres").await?;
        slow.sql("BEGIN; ALTER TABLE parent ADD g int GENERATED ALWAYS AS (f(id)) STORED")
            .await?;
        let replace = format!(
            "ALTER FUNCTION f {change}; CREATE FUNCTION f(numeric) RETURNS int IMMUTABLE RETURN 2"
        );
        source.sql(&replace).await?;
        slow.sql("COMMIT").await?;
        pair.until("halted", "function f(integer) does not exist")
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_on_a_field_of_a_composite_type_is_replayed() -> Result<()> {
    let schema = format!("{SCHEMA}; CREATE TYPE c AS (a int); ALTER TABLE parent ADD c c");
    let pair = Pair::of(&schema, "").await?;
    pair.follow("").await?;
    pair.harness
        .server
        .sql("CREATE INDEX field ON parent (((c).a))")
        .await?;
    pair.until_applied().await?;
    assert_eq!(
        pair.replica.value("SELECT to_regclass('field')").await?,
        "field"
    );
    Ok(())
}
