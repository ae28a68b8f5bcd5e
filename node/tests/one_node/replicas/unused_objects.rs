//! A replica without `--whole-schema` gets the extensions, enums, sequences and routines that no captured table uses yet.

use pgcapture_harness::Result;

use super::pair::{ADD, Pair};

const SCHEMA: &str = "CREATE ROLE app; GRANT CREATE ON DATABASE postgres TO app; GRANT CREATE ON SCHEMA public TO app; \
     SET ROLE app; CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v text); \
     INSERT INTO t VALUES (1, 'x'); CREATE TYPE mood AS ENUM ('ok'); CREATE SEQUENCE tickets; SELECT setval('tickets', 41); \
     CREATE SCHEMA extensions; CREATE EXTENSION pgcrypto SCHEMA extensions; CREATE EXTENSION pg_trgm; \
     CREATE EXTENSION hstore VERSION '1.6'; CREATE EXTENSION ltree; \
     CREATE FUNCTION helper(text) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT length($1) > 0'; \
     CREATE FUNCTION is_valid(text) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.helper($1); END'; \
     ALTER TABLE t ADD CHECK (is_valid(v)); \
     CREATE FUNCTION score(mood[], hstore, t) RETURNS int LANGUAGE sql AS 'SELECT 1'; \
     CREATE SEQUENCE adopted; CREATE VIEW v AS TABLE t; CREATE FUNCTION of_view(v) RETURNS int LANGUAGE sql AS 'SELECT 1'; \
     CREATE FUNCTION of_view(int) RETURNS int LANGUAGE sql AS 'SELECT 2'; RESET ROLE";

async fn follows_a_migration_that_first_uses_them(pair: &Pair) -> Result<()> {
    let added = pair.harness.node.run(ADD).await?;
    let output = added.stdout + &added.stderr;
    assert!(!output.contains("PGC-I30"), "{output}");
    let value = "SELECT last_value FROM tickets";
    pair.replica.until(value, "41").await?;
    for statement in [
        "ALTER TYPE mood ADD VALUE 'good'",
        "ALTER TABLE t ADD m mood DEFAULT 'good', ADD n int DEFAULT nextval('tickets')",
        "CREATE EXTENSION IF NOT EXISTS pg_trgm; CREATE INDEX ON t USING gin (v gin_trgm_ops)",
        "ALTER TABLE t ADD hash bytea GENERATED ALWAYS AS (extensions.digest(v, 'sha256')) STORED",
        "ALTER TABLE t ALTER n SET DEFAULT score('{ok}', '', NULL)",
        "CREATE OR REPLACE FUNCTION score(mood[], hstore, t) RETURNS int LANGUAGE sql AS 'SELECT id FROM v'",
        "ALTER EXTENSION hstore UPDATE TO '1.7'",
        "ALTER EXTENSION hstore UPDATE",
        "DROP EXTENSION ltree",
        "ALTER SEQUENCE adopted OWNED BY v.id;",
        "ALTER SCHEMA extensions RENAME TO moved",
        "ALTER FUNCTION of_view(v) STABLE",
    ] {
        let session = pair.harness.server.session("postgres").await?;
        session.sql(&format!("SET ROLE app; {statement}")).await?;
        pair.until_applied().await?;
    }
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_can_use_them_on_each_major() -> Result<()> {
    follows_a_migration_that_first_uses_them(&Pair::of(SCHEMA, "").await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_can_use_them_on_a_managed_server() -> Result<()> {
    match Pair::managed(SCHEMA, "").await? {
        Some(pair) => follows_a_migration_that_first_uses_them(&pair).await,
        None => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn those_that_the_replica_could_reject_are_named_and_do_not_fail_the_copy() -> Result<()> {
    let more = "CREATE EXTENSION intarray; CREATE EXTENSION bloom; CREATE EXTENSION pg_buffercache; \
         CREATE SCHEMA other; CREATE TYPE other.secret AS ENUM ()";
    let pair = Pair::of(&format!("{SCHEMA}; {more}"), "").await?;
    let own = "CREATE TABLE mood (); CREATE SCHEMA extensions CREATE TABLE own (); \
         CREATE FUNCTION show_trgm(text) RETURNS int RETURN 1";
    pair.replica.sql(own).await?;
    let added = pair.harness.node.run(&format!("{ADD} -o json")).await?;
    let output = added.stdout + &added.stderr;
    for omitted in [
        "type public.mood (the replica has its own public.mood)",
        "extension pgcrypto (schema extensions is private",
        "extension pg_trgm (the replica has its own public.show_trgm)",
        "extension intarray (an administrator",
        "extension bloom (an administrator",
    ] {
        assert!(output.contains(omitted), "{omitted}: {output}");
    }
    assert!(!output.contains("pg_buffercache"), "{output}");
    let copied = "SELECT concat(string_agg(extname, ' ' ORDER BY extname), to_regnamespace('other')) FROM pg_extension";
    assert_eq!(pair.replica.value(copied).await?, "hstore ltree plpgsql");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copy_omits_them_all_if_the_replica_rejects_one() -> Result<()> {
    // Imitates a built-in function that only the source's major version has.
    let only_on_source = "CREATE FUNCTION pg_catalog.newer() RETURNS int RETURN 1; \
         CREATE FUNCTION f(a int DEFAULT newer()) RETURNS int LANGUAGE sql AS 'SELECT a'; \
         DELETE FROM pg_depend WHERE refobjid = 'newer'::regproc";
    let pair = Pair::of(&format!("{SCHEMA}; {only_on_source}"), "").await?;
    // This constraint would fail without the unused function that it calls.
    let drop = "ALTER TABLE t DROP CONSTRAINT t_v_check";
    pair.harness.server.sql(drop).await?;
    pair.follow("").await?;
    pair.until_equal().await?;
    assert_eq!(pair.replica.value("SELECT to_regtype('mood')").await?, "");
    let warning = pair.harness.node.until_logged("omits all objects").await?;
    assert!(warning.to_string().contains("newer()"), "{warning}");
    Ok(())
}
