//! Messages from a source without our event triggers cannot escalate any role's privileges on the
//! replica.

use pgcapture_harness::Result;

use super::{
    pair::Pair,
    privileges::{SPY, runs},
};

const SCHEMA: &str = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; CREATE TABLE done (id int PRIMARY KEY); \
     CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO app; INSERT INTO t VALUES (1)";

/// The table of the Go implementation's extension.
const LOGS: &str = "CREATE SCHEMA pgcapture; \
     CREATE TABLE pgcapture.ddl_logs (id serial PRIMARY KEY, query text, tags text[], activity jsonb)";

#[tokio::test(flavor = "multi_thread")]
async fn ddl_from_the_go_extension_runs_with_the_privileges_of_its_login_role() -> Result<()> {
    for (options, role) in [("--whole-schema", "app"), ("", "pgcapture_as_app")] {
        let pair = Pair::of(&format!("{SCHEMA}; {LOGS}"), "--ddl off").await?;
        let (source, replica) = (&pair.harness.server, &pair.replica);
        replica.sql("CREATE ROLE app").await?;
        pair.follow(options).await?;
        let message = "ALTER TABLE t ADD who name DEFAULT current_user";
        let recorded = format!(
            r#"{message}; INSERT INTO pgcapture.ddl_logs (query, tags, activity)
               VALUES ('{message}', '{{ALTER TABLE}}', '{{"usename": "app"}}')"#
        );
        source.sql(&recorded).await?;
        pair.until_applied().await?;
        assert_eq!(replica.value("SELECT who FROM t").await?, role);

        let grant = r#"INSERT INTO pgcapture.ddl_logs (query, tags, activity)
            VALUES ('GRANT ALL ON done TO app', '{GRANT}', '{"usename": "postgres"}')"#;
        source.sql(grant).await?;
        pair.until_applied().await?;
        let may_read = replica.value("SELECT has_table_privilege('app', 'done', 'SELECT')");
        assert_eq!(may_read.await? == "t", options == "--whole-schema");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_from_the_go_extension_does_not_run_as_a_superuser_of_the_same_name() -> Result<()> {
    let pair = Pair::of(&format!("{SCHEMA}; {LOGS}"), "--ddl off").await?;
    pair.replica.sql("CREATE ROLE app").await?;
    pair.follow("--whole-schema").await?;
    pair.replica.sql("ALTER ROLE app SUPERUSER").await?;
    let grant = r#"INSERT INTO pgcapture.ddl_logs (query, tags, activity)
        VALUES ('GRANT ALL ON done TO public', '{GRANT}', '{"usename": "app"}')"#;
    pair.harness.server.sql(grant).await?;
    pair.until("halted", "ALTER ROLE app NOSUPERUSER").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superusers_ddl_from_the_go_extension_runs_no_code_of_the_replicas_other_roles()
-> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v varchar); \
         INSERT INTO t VALUES (1, 'a')";
    let pair = Pair::of(&format!("{schema}; {LOGS}"), "--ddl off").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("").await?;
    replica.sql(SPY).await?;
    let local = "GRANT CREATE ON DATABASE postgres TO app; SET ROLE app; \
         CREATE FUNCTION lower(varchar) RETURNS text IMMUTABLE RETURN spy('overload')::text; \
         CREATE DOMAIN email AS text CHECK (spy('domain') > 0); CREATE SCHEMA etl CREATE TABLE t (id int); \
         CREATE SCHEMA postgres CREATE TABLE shadow (id int)";
    replica.sql(local).await?;
    let record = async |message: &str| {
        let row = format!(r#"$${message}$$, '{{ALTER TABLE}}', '{{"usename": "postgres"}}'"#);
        let insert =
            format!("INSERT INTO pgcapture.ddl_logs (query, tags, activity) VALUES ({row})");
        source.sql(&insert).await
    };
    record("ALTER TABLE t ADD CHECK (lower(v) = 'a')").await?;
    pair.until_applied().await?;
    let restored = "SELECT to_regprocedure('public.lower(varchar)') IS NOT NULL";
    assert_eq!(replica.value(restored).await?, "t");
    for (message, object) in [
        ("ALTER TABLE t ADD e email DEFAULT 'x'", "type public.email"),
        ("ALTER TABLE shadow ADD n int", "table postgres.shadow"),
        (
            "SET search_path = 'etl'; ALTER TABLE t ADD n int",
            "table etl.t",
        ),
    ] {
        record(message).await?;
        pair.until("halted", &format!("{object} of role app"))
            .await?;
        node.run("replica skip r1").await?;
        pair.until_applied().await?;
    }
    assert_eq!(runs(replica, 0), [].into());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_messages_trigger_at_most_one_table_recopy() -> Result<()> {
    let pair = Pair::of(SCHEMA, "--ddl off").await?;
    pair.follow("").await?;
    let forged = r"SET ROLE app;
         SELECT pg_logical_emit_message(true, 'pgcapture.table_stale', 'public\000t\000'::bytea); RESET ROLE";
    let mut versions = Vec::new();
    for _ in 0..2 {
        pair.harness.server.sql(forged).await?;
        pair.until_applied().await?;
        versions.push(pair.replica.value("SELECT xmin FROM t").await?);
    }
    assert_eq!(versions[0], versions[1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_that_a_lock_keeps_from_being_recorded_halts_the_replica() -> Result<()> {
    let pair = Pair::of("CREATE TABLE done (id int PRIMARY KEY)", "").await?;
    let source = &pair.harness.server;
    pair.follow("").await?;
    pair.until_applied().await?;
    let holder = source.session("postgres").await?;
    holder
        .sql("BEGIN; LOCK pgcapture.ddl_logs IN EXCLUSIVE MODE")
        .await?;
    source
        .sql("SET lock_timeout = 50; ALTER TABLE done ADD v int")
        .await?;
    holder.sql("COMMIT").await?;
    pair.until("halted", "could not record").await
}
