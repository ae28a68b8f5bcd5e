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
async fn ddl_from_the_go_extension_without_a_login_role_halts_the_replica() -> Result<()> {
    let pair = Pair::of(&format!("{SCHEMA}; {LOGS}"), "--ddl off").await?;
    pair.follow("").await?;
    let anonymous = r#"INSERT INTO pgcapture.ddl_logs (query, tags, activity)
        VALUES ('DROP TABLE t', '{DROP TABLE}', '{"usename": null}')"#;
    pair.harness.server.sql(anonymous).await?;
    pair.until("halted", "did not record the statement's role")
        .await?;
    assert_eq!(pair.replica.value("TABLE t").await?, "1");
    Ok(())
}

/// Records a superuser's query string without running it on the source.
async fn record(pair: &Pair, message: &str) -> Result<()> {
    let row = format!(r#"$q${message}$q$, '{{ALTER TABLE}}', '{{"usename": "postgres"}}'"#);
    let insert = format!("INSERT INTO pgcapture.ddl_logs (query, tags, activity) VALUES ({row})");
    pair.harness.server.sql(&insert).await.map(drop)
}

const ONE_TABLE: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v varchar); \
     INSERT INTO t VALUES (1, 'a')";

#[tokio::test(flavor = "multi_thread")]
async fn a_superusers_ddl_from_the_go_extension_gives_the_replicas_other_roles_no_superuser_rights_on_each_major()
-> Result<()> {
    let pair = Pair::of(&format!("{ONE_TABLE}; {LOGS}"), "--ddl off").await?;
    let (replica, node) = (&pair.replica, &pair.harness.node);
    pair.follow("").await?;
    replica.sql(SPY).await?;
    let local = "GRANT CREATE ON DATABASE postgres TO app; SET ROLE app; \
         CREATE FUNCTION lower(varchar) RETURNS text IMMUTABLE RETURN spy('overload')::text; \
         CREATE DOMAIN email AS text CHECK (spy('domain') > 0); CREATE SCHEMA etl CREATE TABLE t (id int); \
         CREATE TABLE status (id int); CREATE SCHEMA postgres; GRANT ALL ON SCHEMA postgres TO PUBLIC";
    replica.sql(local).await?;
    for message in [
        "ALTER TABLE t ADD CHECK (lower(v) = 'a'), ADD status text",
        "SET search_path = public; ALTER TABLE t ADD n int",
        "CREATE TABLE made (); DROP TABLE public.made",
        "CREATE FUNCTION negated(int) RETURNS int LANGUAGE internal AS 'int4um'",
    ] {
        record(&pair, message).await?;
        pair.until_applied().await?;
    }
    let restored = "SELECT to_regprocedure('public.lower(varchar)') IS NOT NULL";
    assert_eq!(replica.value(restored).await?, "t");
    for (message, cause) in [
        (
            "ALTER TABLE t ADD e email DEFAULT 'x'",
            "type public.email of role app",
        ),
        (
            "ALTER TABLE t DROP n; DROP SCHEMA etl CASCADE",
            "schema etl of role app",
        ),
        ("DROP OWNED BY app", "not repeated as a superuser"),
        (
            "CREATE EXTENSION pg_buffercache",
            "not repeated as a superuser",
        ),
        ("DROP TABLE status", "table public.status of role app"),
        (
            "DO 'BEGIN DROP SCHEMA etl CASCADE; END'",
            "not repeated as a superuser",
        ),
    ] {
        record(&pair, message).await?;
        pair.until("halted", cause).await?;
        node.run("replica skip r1").await?;
        pair.until_applied().await?;
    }
    assert_eq!(runs(replica, 0), [].into());

    // The applier does not see the names in a body.
    record(&pair, "DO $$ BEGIN PERFORM 'x'::email; END $$").await?;
    pair.until_applied().await?;
    let expected = "domain runs as pgcapture_as_postgres".to_owned();
    assert_eq!(runs(replica, 0), [expected].into());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superusers_ddl_from_the_go_extension_can_alter_the_objects_of_all_owners() -> Result<()>
{
    let pair = Pair::of(&format!("{SCHEMA}; CREATE ROLE heir; {LOGS}"), "--ddl off").await?;
    pair.follow("").await?;
    let create =
        "CREATE SCHEMA s; CREATE TABLE s.made (id int REFERENCES t); ALTER TABLE t ADD n int";
    let elevated = "CREATE TABLE s.given (); ALTER TABLE s.given OWNER TO heir; CREATE EXTENSION pg_buffercache";
    for message in [create, elevated] {
        record(&pair, message).await?;
    }
    pair.until_applied().await?;
    let owners = "SELECT string_agg(tableowner, ' ' ORDER BY tablename) FROM pg_tables WHERE schemaname = 's'";
    assert_eq!(
        pair.replica.value(owners).await?,
        "pgcapture_as_heir pgcapture_as_postgres"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_can_drop_a_hidden_overload_or_rename_its_argument_type_on_each_major() -> Result<()> {
    let pair = Pair::of(&format!("{ONE_TABLE}; {LOGS}"), "--ddl off").await?;
    pair.follow("").await?;
    pair.replica.sql(SPY).await?;
    let overloads = "SET ROLE app; CREATE FUNCTION dropped(text) RETURNS bool RETURN (SELECT v > $1 FROM t); \
         CREATE OPERATOR ! (FUNCTION = dropped, RIGHTARG = text); \
         CREATE FUNCTION \"it's %s\"(t) RETURNS int RETURN 1; CREATE OPERATOR % (FUNCTION = \"it's %s\", RIGHTARG = t)";
    pair.replica.sql(overloads).await?;
    // The first statement contains the overloads' names, so they are hidden.
    let message = r#"CREATE TABLE dropped (); CREATE TABLE "it's %s" (n int DEFAULT 3 % 2 CHECK (n != 0));
        ALTER TABLE t DROP v CASCADE; ALTER TABLE t RENAME TO u"#;
    record(&pair, message).await?;
    pair.until_applied().await?;
    let left = "SELECT string_agg(name, ', ' ORDER BY name COLLATE \"C\") FROM (\
          SELECT oid::regprocedure::text, proowner FROM pg_proc UNION ALL SELECT oid::regoperator::text, oprowner FROM pg_operator\
         ) o (name, owner) WHERE owner = 'app'::regrole";
    assert_eq!(
        pair.replica.value(left).await?,
        "\"it's %s\"(u), %(NONE,u), spy(text)"
    );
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
