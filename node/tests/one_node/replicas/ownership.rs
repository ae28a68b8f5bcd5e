//! Objects that another role has created with the names that pgcapture uses are refused or reported.

use pgcapture_harness::{Result, Server};

use super::pair::{ADD, Pair};
use crate::T;

const APP: &str = "CREATE ROLE app; GRANT CREATE ON DATABASE postgres TO app; CREATE SCHEMA app AUTHORIZATION app; SET ROLE app; \
     CREATE FUNCTION app.who() RETURNS boolean LANGUAGE plpgsql \
      AS $$ BEGIN RAISE WARNING 'the code runs as %', current_user; RETURN true; END $$";

const POSITIONS: &str = "CREATE SCHEMA pgcapture; CREATE TABLE pgcapture.sources (id text PRIMARY KEY, commit pg_lsn, \
     seq int, commit_ts timestamptz, mid bytea, apply_ts timestamptz, CHECK (app.who())); \
     CREATE VIEW pgcapture.copies AS SELECT '{}'::oid[] AS catalogs, '{}'::oid[] AS objects WHERE app.who()";

fn assert_no_superuser_ran_code(server: &Server) {
    let log = server.log();
    assert!(!log.contains("the code runs as postgres"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_of_another_role_is_not_used_in_either_database_on_each_major() -> Result<()> {
    let patterns = "CREATE SCHEMA pgcapture; CREATE VIEW pgcapture.ddl_patterns AS SELECT 0::oid AS publication, \
         false AS is_excluded, '%' AS schema_like, '%' AS table_like WHERE app.who(); \
         CREATE VIEW pgcapture.ddl_state AS SELECT '' AS kind, 0::oid AS relation, '' AS value WHERE app.who(); \
         CREATE FUNCTION pgcapture.record_ddl() RETURNS void LANGUAGE sql AS ''";
    let pair = Pair::of(&format!("{T}; {APP}; {patterns}; RESET ROLE"), "").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    let replica = &pair.replica;
    replica
        .sql(&format!("{APP}; {POSITIONS}; RESET ROLE"))
        .await?;
    let refusal = "3: PGC-A20 … schema pgcapture belongs to role app";
    node.run(&format!(
        "upgrade plan shop --to $REPLICA # {refusal}\n{ADD} # {refusal}"
    ))
    .await?;

    replica.sql("DROP SCHEMA pgcapture CASCADE").await?;
    pair.follow("").await?;
    source.sql("INSERT INTO t VALUES (1)").await?;
    replica.until("SELECT count(*) FROM t", "1").await?;

    // Release 0.2 left `CREATE` on the schema to the roles in the default privileges.
    node.run("replica pause r1").await?;
    let hooks = "GRANT ALL ON SCHEMA pgcapture TO app; SET ROLE app; CREATE VIEW pgcapture.hooks AS \
         SELECT 0::oid AS classid, 0::oid AS objid, true AS is_of_source WHERE app.who(); RESET ROLE";
    replica.sql(hooks).await?;
    node.run("replica resume r1").await?;
    pair.until("retrying", "view pgcapture.hooks belongs to role app")
        .await?;
    node.run("replica recopy r1 t # 3: PGC-A20").await?;
    replica.sql("DROP VIEW pgcapture.hooks").await?;
    source.sql("INSERT INTO t VALUES (2)").await?;
    replica.until("SELECT count(*) FROM t", "2").await?;
    node.run("source ddl remove shop").await?;
    let function = "SELECT to_regproc('pgcapture.record_ddl')::text";
    assert_eq!(source.value(function).await?, "pgcapture.record_ddl");
    assert_no_superuser_ran_code(source);
    assert_no_superuser_ran_code(replica);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_name_other_writers_and_unpublished_operations_on_each_major() -> Result<()> {
    let schema = format!(
        "{T}; CREATE SCHEMA sales; CREATE TABLE sales.u (id int PRIMARY KEY); \
         CREATE PUBLICATION theirs FOR TABLE t, sales.u WITH (publish = 'insert, update')"
    );
    let pair = Pair::of(&schema, "--publication theirs --ddl off").await?;
    let (node, add) = (&pair.harness.node, format!("{ADD} --dry-run"));
    let stand_ins =
        "CREATE ROLE pgcapture_stand_ins; CREATE ROLE pgcapture_as_app IN ROLE pgcapture_stand_ins";
    pair.replica.sql(stand_ins).await?;
    let checks = node
        .run(&format!("{add} # PGC-I25 … DELETE, TRUNCATE"))
        .await?;
    assert!(!checks.stdout.contains("PGC-I27"), "{}", checks.stdout);

    let others = "CREATE ROLE other IN ROLE pgcapture_as_app; CREATE SCHEMA sales AUTHORIZATION other; \
         ALTER ROLE pgcapture_as_app LOGIN";
    pair.replica.sql(others).await?;
    let checks = node.run(&format!(
        "{add} # PGC-I27 … other belongs to pgcapture_as_app … other owns schema sales … pgcapture_as_app can log in"
    ))
    .await?;
    assert!(!checks.stdout.contains("PGC-I29"), "{}", checks.stdout);

    pair.replica.sql("CREATE TABLE sales.own ()").await?;
    node.run(&format!("{add} # PGC-I29 … own objects in schema sales"))
        .await
        .map(drop)
}
