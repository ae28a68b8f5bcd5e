//! DDL on a replica that has its own triggers, policies, roles or database name.

use pgcapture_harness::{Result, Server};

use super::pair::{ADD, Pair};

const SCHEMA: &str =
    "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, tenant int)";

#[tokio::test(flavor = "multi_thread")]
async fn the_replicas_own_triggers_and_policies_are_kept_on_each_major() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    let copied = "CREATE TRIGGER copied BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    source.sql(copied).await?;
    pair.follow("--whole-schema").await?;
    pair.until_applied().await?;
    let own = "CREATE TABLE audit (id int); CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql \
          AS 'BEGIN INSERT INTO public.audit VALUES (NEW.id); RETURN NULL; END'; \
         CREATE TRIGGER audit AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION audit(); \
         ALTER TABLE t ENABLE ALWAYS TRIGGER audit, ENABLE ALWAYS TRIGGER copied; \
         CREATE POLICY own ON t AS RESTRICTIVE USING (tenant = 1)";
    replica.sql(own).await?;
    for statements in [
        "ALTER TABLE t DISABLE TRIGGER USER; INSERT INTO t VALUES (1); ALTER TABLE t ENABLE TRIGGER ALL",
        "CREATE POLICY shared ON t; DROP POLICY shared ON t; INSERT INTO t VALUES (2)",
    ] {
        source.sql(statements).await?;
        pair.until_applied().await?;
    }
    assert_eq!(replica.value("SELECT sum(id) FROM audit").await?, "3");
    source.sql("ALTER TABLE t DROP tenant CASCADE").await?;
    pair.until("halted", "policy public.t.own").await
}

/// `json` is a keyword from PostgreSQL 17 on.
#[tokio::test(flavor = "multi_thread")]
async fn privileges_and_triggers_are_matched_although_only_the_replica_quotes_their_names()
-> Result<()> {
    let schema = r#"CREATE ROLE eve; CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE own (id int PRIMARY KEY);
        ALTER TABLE own OWNER TO eve; CREATE TABLE "json" (id int PRIMARY KEY); GRANT SELECT ON "json" TO eve"#;
    let pair = Pair::on(Server::setup(), Server::setup().newer(), schema, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    let may_read = r#"SELECT has_table_privilege('pgcapture_as_eve', '"json"', 'SELECT')"#;
    replica.until(may_read, "t").await?;

    let trigger = r#"CREATE TRIGGER "json" BEFORE UPDATE ON done FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"#;
    source.sql(trigger).await?;
    pair.until_applied().await?;
    let enable = r#"ALTER TABLE done ENABLE ALWAYS TRIGGER "json""#;
    replica.sql(enable).await?;
    source.sql("ALTER TABLE done DISABLE TRIGGER USER").await?;
    pair.until_applied().await?;
    let state = "SELECT tgenabled FROM pg_trigger WHERE tgname = 'json'";
    assert_eq!(replica.value(state).await?, "D");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_author_who_is_a_superuser_only_on_the_replica_halts_it() -> Result<()> {
    let pair = Pair::of(
        &format!("{SCHEMA}; CREATE ROLE app; GRANT SELECT ON t TO app"),
        "",
    )
    .await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica.sql("CREATE ROLE app SUPERUSER").await?;
    pair.follow("--whole-schema # PGC-I19 … ALTER ROLE app NOSUPERUSER;")
        .await?;
    source
        .sql("SET ROLE app; GRANT SELECT ON t TO public; RESET ROLE")
        .await?;
    pair.until("halted", "NOSUPERUSER").await?;
    replica.sql("ALTER ROLE app NOSUPERUSER").await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_applied().await?;
    let is_public = "SELECT has_table_privilege('public', 't', 'SELECT')";
    assert_eq!(replica.value(is_public).await?, "f");
    Ok(())
}

/// A source role can have the name of the replica's login, for example when a managed service's
/// role `postgres` is replicated to another server.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_with_the_name_of_the_replicas_login_must_be_trusted_first() -> Result<()> {
    let owner = "CREATE ROLE admin; ALTER TABLE t OWNER TO admin";
    let mut pair = Pair::of(&format!("{SCHEMA}; {owner}"), "").await?;
    let url = pair
        .replica
        .url("postgres")
        .replacen("postgres@", "admin@", 1);
    pair.harness.node.set("REPLICA", &url);
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    replica.sql("CREATE ROLE admin SUPERUSER LOGIN").await?;
    let trust = "ALTER ROLE admin SET pgcapture.replay_as_superuser = on";
    node.run(&format!("{ADD} --whole-schema # 3: PGC-I19 … {trust}"))
        .await?;
    replica.sql(trust).await?;
    pair.follow("--whole-schema").await?;
    source
        .sql("SET ROLE admin; ALTER TABLE t ADD a int")
        .await?;
    pair.until_applied().await?;

    replica.sql("ALTER ROLE admin RESET ALL").await?;
    source
        .sql("SET ROLE admin; ALTER TABLE t ADD b int")
        .await?;
    pair.until("halted", trust).await?;
    replica.sql(trust).await?;
    node.run("replica resume r1").await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT count(a + b) FROM t").await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_owner_gives_nothing_to_a_superuser_of_only_the_replica() -> Result<()> {
    let roles = "CREATE ROLE team; CREATE ROLE app IN ROLE team";
    let pair = Pair::of(
        &format!("{SCHEMA}; {roles}; ALTER TABLE t OWNER TO team"),
        "",
    )
    .await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica.sql(&format!("{roles} SUPERUSER")).await?;
    pair.follow("--whole-schema").await?;
    pair.until_applied().await?;
    source
        .sql("ALTER TABLE done OWNER TO postgres; ALTER TABLE done OWNER TO app")
        .await?;
    pair.until("halted", "ALTER TABLE: the new owner app is a superuser")
        .await?;
    pair.harness.node.run("replica skip r1").await?;
    pair.until_applied().await?;
    source
        .sql("SET ROLE app; REASSIGN OWNED BY team TO app")
        .await?;
    pair.until("halted", "REASSIGN OWNED: the new owner app is a superuser")
        .await?;
    let owner = "SELECT tableowner FROM pg_tables WHERE tablename = 't'";
    assert_eq!(replica.value(owner).await?, "team");
    replica.sql("ALTER ROLE app NOSUPERUSER").await?;
    pair.harness.node.run("replica resume r1").await?;
    replica.until(owner, "app").await
}

#[tokio::test(flavor = "multi_thread")]
async fn names_with_the_sources_database_work_in_another_database() -> Result<()> {
    let mut pair = Pair::of(SCHEMA, "").await?;
    pair.replica.sql("CREATE DATABASE copy").await?;
    pair.harness.node.set("REPLICA", &pair.replica.url("copy"));
    pair.follow("").await?;
    let statements = r#"ALTER TABLE postgres.public.t ADD v int; INSERT INTO t VALUES (1, 1, 7);
        CREATE VIEW "postgres"."public"."w" AS SELECT v FROM "postgres"."public"."t""#;
    pair.harness.server.sql(statements).await?;
    pair.harness
        .node
        .run("replica verify r1 --rows-only")
        .await?;
    let copy = pair.replica.session("copy").await?;
    assert_eq!(copy.value("TABLE w").await?, "7");
    Ok(())
}
