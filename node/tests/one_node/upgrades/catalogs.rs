//! `upgrade plan` names the parts of a database that belong to its server or to an extension, or that the new
//! server rejects.

use pgcapture_harness::{Result, Server};

use super::{LONG_DOWNTIME, complete::servers};
use crate::T;

const CHANGES: &str = "ALTER FUNCTION unaccent(text) IMMUTABLE; \
     CREATE FUNCTION pg_catalog.mine() RETURNS int RETURN 1; \
     ALTER TEXT SEARCH CONFIGURATION english ALTER MAPPING FOR word WITH unaccent, english_stem; \
     ALTER TEXT SEARCH CONFIGURATION german DROP MAPPING FOR email; \
     ALTER TEXT SEARCH DICTIONARY french_stem (StopWords)";

#[tokio::test(flavor = "multi_thread")]
async fn changes_that_pg_dump_omits_are_named_until_they_are_repeated() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    let (old, node) = (&harness.server, &harness.node);
    let schema = "CREATE EXTENSION unaccent; CREATE EXTENSION citext; GRANT EXECUTE ON FUNCTION pg_reload_conf TO pg_monitor; \
         CREATE TABLE texts (v text PRIMARY KEY, words tsvector GENERATED ALWAYS AS (to_tsvector('german', v)) STORED); \
         CREATE TABLE units (n numeric PRIMARY KEY, squared numeric GENERATED ALWAYS AS (n ^ 2) STORED)";
    harness.captures(schema, "").await?;
    old.sql(CHANGES).await?;
    let plan =
        "upgrade plan shop --to $NEW # computed again … public.texts.words … public.units.squared";
    node.run(&format!(
        "{plan} … must repeat … mine() … unaccent(text) … english … german … french_stem"
    ))
    .await?;

    new.sql("CREATE EXTENSION unaccent").await?;
    new.sql(CHANGES).await?;
    let output = node.run(plan).await?;
    let output = output.stdout + &output.stderr;
    assert!(!output.contains("must repeat"), "{output}");
    node.run("upgrade start shop --to $NEW\nupgrade cutover shop --max-downtime 60s")
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_that_were_added_to_an_extension_are_named_until_they_are_detached() -> Result<()> {
    let (harness, _new) = servers(Server::setup(), Server::setup().newer()).await?;
    let members = "ALTER EXTENSION hstore ADD FUNCTION mine; ALTER EXTENSION hstore ADD VIEW v";
    let schema = format!(
        "{T}; CREATE EXTENSION hstore; CREATE FUNCTION mine() RETURNS int RETURN 1; CREATE VIEW v AS SELECT 1; {members}"
    );
    harness.captures(&schema, "").await?;
    let plan = "upgrade plan shop --to $NEW";
    harness
        .node
        .run(&format!(
            "{plan} # not copied: function mine of hstore, view v of hstore"
        ))
        .await?;
    harness.server.sql(&members.replace("ADD", "DROP")).await?;
    let output = harness.node.run(plan).await?;
    assert!(
        !output.stdout.contains("members of extensions"),
        "{output:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_on_a_routine_that_the_new_extension_lacks_fails_the_plan() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    let node = &harness.node;
    // Version 1.7 added parameters to this function.
    let extension = "CREATE EXTENSION pg_stat_statements VERSION '1.6'";
    let grant = "GRANT EXECUTE ON FUNCTION pg_stat_statements_reset TO pg_monitor";
    harness
        .captures(&format!("{T}; {extension}; {grant}"), "")
        .await?;
    let plan = node
        .run("upgrade plan shop --to $NEW # 3: 1 check(s) failed")
        .await?;
    let finding = "lacks these routines: pg_stat_statements_reset() of pg_stat_statements";
    assert!(plan.stdout.contains(finding), "{plan:?}");

    new.sql("CREATE SCHEMA pgcapture_trial").await?;
    // The trial restore still finds the grant.
    let plan = node
        .run("upgrade plan shop --to $NEW --timeout 2m # 3: 1 check(s) failed")
        .await?;
    for finding in [
        "trial installation failed",
        "already exists",
        "rejects GRANT",
    ] {
        assert!(plan.stdout.contains(finding), "{plan:?}");
    }
    new.sql("DROP SCHEMA pgcapture_trial").await?;

    new.sql(extension).await?;
    node.run("upgrade start shop --to $NEW\nupgrade cutover shop --max-downtime 60s")
        .await?;
    let may_reset =
        "SELECT has_function_privilege('pg_monitor', 'pg_stat_statements_reset()', 'EXECUTE')";
    assert_eq!(new.value(may_reset).await?, "t");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trial_restore_names_a_rejected_object_and_leaves_nothing() -> Result<()> {
    let (Some(old), Some(new)) = (
        Server::setup().with_major(..=14)?,
        Server::setup().with_major(18..)?,
    ) else {
        return Ok(());
    };
    let (harness, new) = servers(old, new).await?;
    let (old, node) = (&harness.server, &harness.node);
    // PostgreSQL 15 removed datlastsysoid and pg_is_in_backup().
    let schema = format!(
        "CREATE ROLE app; SET ROLE app; {T}; CREATE VIEW v AS SELECT datlastsysoid FROM pg_database; \
         CREATE POLICY p ON t USING (pg_is_in_backup()); \
         CREATE FUNCTION one() RETURNS int IMMUTABLE LANGUAGE plpgsql \
          AS $$ BEGIN ASSERT current_user = 'app'; RETURN 1; END $$; \
         ALTER TABLE t ADD g int GENERATED ALWAYS AS (one()) STORED; CREATE INDEX ON t ((id + one())); RESET ROLE"
    );
    harness.captures(&schema, "").await?;
    let plan = "upgrade plan shop --to $NEW --copy-roles --timeout 2m";
    for (object, fix) in [
        (r#"CREATE VIEW "public"."v""#, "DROP VIEW v"),
        (r#"CREATE POLICY "p""#, "DROP POLICY p ON t"),
    ] {
        let failed = node.run(&format!("{plan} # 3: 1 check(s) failed")).await?;
        assert!(failed.stdout.contains(object), "{failed:?}");
        old.sql(fix).await?;
    }

    node.run(&format!("{plan} # accepted the schema")).await?;
    let left = "SELECT concat(to_regrole('app'), to_regclass('t'), to_regnamespace('pgcapture'))";
    assert_eq!(new.value(left).await?, "");

    let exhaust = "CREATE FUNCTION exhaust() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE out_of_memory; END'; \
         CREATE EVENT TRIGGER exhaust ON ddl_command_start WHEN TAG IN ('CREATE INDEX') EXECUTE FUNCTION exhaust(); \
         ALTER EVENT TRIGGER exhaust ENABLE ALWAYS";
    new.sql(exhaust).await?;
    node.run(&format!("{plan} # did not finish … out_of_memory"))
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn system_types_and_a_generated_column_after_a_rehearsal_are_replicated_to_18() -> Result<()>
{
    let Some(new) = Server::setup().with_major(18..)? else {
        return Ok(());
    };
    let (harness, new) = servers(Server::setup(), new).await?;
    let (old, node) = (&harness.server, &harness.node);
    let schema = "CREATE TABLE t (name information_schema.sql_identifier PRIMARY KEY, n information_schema.cardinal_number, \
         answers information_schema.yes_or_no[]); ALTER TABLE t REPLICA IDENTITY FULL";
    harness.captures(schema, "").await?;
    node.run(&format!(
        "upgrade start shop --to $NEW\nupgrade rehearse shop {LONG_DOWNTIME}"
    ))
    .await?;
    old.sql("INSERT INTO t VALUES ('a', 1, '{YES}'); ALTER TABLE t ADD g int GENERATED ALWAYS AS (n * 2) STORED").await?;
    old.sql("UPDATE t SET n = 2").await?;
    new.until(
        "SELECT to_json(t) FROM t",
        r#"{"name":"a","n":2,"answers":["YES"],"g":4}"#,
    )
    .await?;
    node.run(&format!("upgrade cutover shop {LONG_DOWNTIME}"))
        .await?;
    new.sql("UPDATE t SET n = 3").await?;
    old.until("SELECT g FROM t", "6").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_trigger_that_writes_does_not_keep_the_source_fenced() -> Result<()> {
    let Some(setup) = Server::setup().with_major(17..)? else {
        return Ok(());
    };
    let (harness, _new) = servers(setup.clone(), setup).await?;
    let (old, node) = (&harness.server, &harness.node);
    harness.captures(T, "").await?;
    node.run("upgrade start shop --to $NEW").await?;
    let trigger = "CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN DELETE FROM public.t; END'; \
         CREATE EVENT TRIGGER audit ON login EXECUTE FUNCTION audit()";
    old.sql(trigger).await?;
    let rehearse = format!(
        "upgrade rehearse shop --accept-schema-differences {LONG_DOWNTIME} # login triggers … audit"
    );
    node.run(&rehearse).await?;
    old.sql("INSERT INTO t VALUES (1)").await.map(drop)
}
