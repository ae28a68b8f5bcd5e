//! No role of the source gains rights on a replica, or stops it.

use pgcapture_world::Result;

use super::pair::Pair;

const SCHEMA: &str = "CREATE ROLE app; CREATE ROLE guest; CREATE TABLE done (id int PRIMARY KEY); \
     REVOKE CREATE ON SCHEMA public FROM PUBLIC; GRANT CREATE ON SCHEMA public TO app; \
     CREATE VIEW report AS SELECT 1; CREATE EXTENSION citext; \
     SET ROLE app; CREATE TABLE t (id citext PRIMARY KEY, v varchar UNIQUE); INSERT INTO t VALUES ('a'); RESET ROLE";

/// A new column whose default tries to leave its role, and notes as whom it ends up.
const ESCAPE: &str = "SET SESSION AUTHORIZATION app; \
     CREATE FUNCTION who() RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN \
      BEGIN PERFORM set_config('role', 'none', true); EXCEPTION WHEN insufficient_privilege THEN NULL; END; \
      RAISE WARNING 'the default runs as %', current_user; RETURN 'x'; END $$; \
     ALTER TABLE t ADD who text DEFAULT who()";

#[tokio::test(flavor = "multi_thread")]
async fn ddl_runs_as_its_author_in_a_context_that_it_cannot_leave() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    let (source, replica) = (&pair.world.server, &pair.replica);
    replica.sql("CREATE ROLE app; CREATE ROLE guest").await?;
    pair.follow("--whole-schema").await?;
    source.sql(ESCAPE).await?;
    // A better match for the key than the operator of citext.
    let operator = "SET ROLE app; CREATE DOMAIN code AS citext; \
         CREATE FUNCTION same(code, code) RETURNS boolean LANGUAGE plpgsql \
          AS $$ BEGIN RAISE WARNING 'the operator runs'; RETURN true; END $$; \
         CREATE OPERATOR = (FUNCTION = same, LEFTARG = code, RIGHTARG = code); \
         CREATE TABLE coded (id code PRIMARY KEY, v int); INSERT INTO coded VALUES ('a'), ('b'); \
         UPDATE coded SET v = 1 WHERE id::text = 'a'";
    source.sql(operator).await?;
    pair.until_applied().await?;
    pair.until_equal().await?;
    let log = replica.log();
    assert!(log.contains("the default runs as app"), "{log}");
    assert!(!log.contains("runs as postgres"), "{log}");
    assert!(!log.contains("WARNING:  the operator runs"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_owners_an_unprivileged_role_replays_and_guests_control_nothing() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    let (source, replica) = (&pair.world.server, &pair.replica);
    pair.follow("").await?;
    source.sql(ESCAPE).await?;
    let of_superuser = "CREATE EXTENSION pg_buffercache; CREATE TABLE given (id int PRIMARY KEY); \
         ALTER TABLE given OWNER TO app; GRANT SELECT ON given TO guest; SET ROLE app; ALTER TABLE given ADD v int";
    source.sql(of_superuser).await?;
    pair.until_applied().await?;
    let log = replica.log();
    assert!(
        log.contains("the default runs as pgcapture_replay"),
        "{log}"
    );
    assert!(!log.contains("runs as postgres"), "{log}");

    let row_version = "SELECT xmin FROM t";
    let before = replica.value(row_version).await?;
    let forged = r"SET ROLE guest; CREATE TABLE IF NOT EXISTS report AS SELECT current_user AS who;
         SELECT pg_logical_emit_message(true, 'pgcapture.ddl_lost', 'forged');
         SELECT pg_logical_emit_message(true, 'pgcapture.table_stale', 'public\000t\000'::bytea);
         SELECT pg_logical_emit_message(true, 'pgcapture.table_stale', 'public\000none\000pgcapture_shop'::bytea);
         SELECT pg_logical_emit_message(true, 'pgcapture.table_made', 'public\000report\000CREATE TABLE report ()'::bytea)";
    source.sql(forged).await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT to_regclass('report')").await?, "");
    assert_eq!(
        replica.value(row_version).await?,
        before,
        "not copied again"
    );
    let recorded = "SELECT count(*) FROM pgcapture.ddl_logs WHERE role = 'guest'";
    assert_eq!(source.value(recorded).await?, "0");

    source.sql("GRANT pg_write_all_data TO guest").await?;
    let row =
        "SET ROLE guest; INSERT INTO pgcapture.ddl_logs (id, query) VALUES (-1, 'DROP TABLE t')";
    let refusal = format!("{:#}", source.sql(row).await.unwrap_err());
    assert!(refusal.contains("only pgcapture writes"), "{refusal}");

    source.sql("DROP OWNED BY app").await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT to_regclass('given')").await?, "");
    pair.until_equal().await
}
