//! `upgrade plan` names the parts of a database that belong to its server or to an extension.

use pgcapture_harness::{Result, Server};

use super::complete::servers;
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
         CREATE TABLE texts (v text PRIMARY KEY, words tsvector GENERATED ALWAYS AS (to_tsvector('german', v)) STORED)";
    harness.captures(schema, "").await?;
    old.sql(CHANGES).await?;
    let plan = "upgrade plan shop --to $NEW # computed again … public.texts.words";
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
    node.run("upgrade plan shop --to $NEW # trial installation failed … already exists")
        .await?;
    new.sql("DROP SCHEMA pgcapture_trial").await?;

    new.sql(extension).await?;
    node.run("upgrade start shop --to $NEW\nupgrade cutover shop --max-downtime 60s")
        .await?;
    let may_reset =
        "SELECT has_function_privilege('pg_monitor', 'pg_stat_statements_reset()', 'EXECUTE')";
    assert_eq!(new.value(may_reset).await?, "t");
    Ok(())
}
