//! The owner of a replicated table or of its schema gains no privilege by logging in to the replica.

use pgcapture_harness::{Result, Server, Session};

use super::{
    pair::{ADD, Pair},
    privileges::{SPY, runs},
};

const TABLES: &str = "CREATE TABLE done (id int PRIMARY KEY); SET ROLE app; CREATE DOMAIN amount AS int; \
     CREATE TABLE t (id int PRIMARY KEY, v amount); CREATE TABLE ruled (id int PRIMARY KEY); \
     CREATE MATERIALIZED VIEW total AS SELECT 1 AS one; CREATE UNIQUE INDEX ON total (one); RESET ROLE";

const GUARD_OBJECTS: &str = "SELECT count(*) FROM (SELECT evtname FROM pg_event_trigger UNION ALL SELECT proname FROM pg_proc) \
     AS objects (name) WHERE name ~ '^pgcapture_.*_guard$|^guard_ddl$'";

async fn pair() -> Result<Pair> {
    let pair = Pair::of(&format!("{SPY}; {TABLES}"), "").await?;
    let roles = "CREATE ROLE app; ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO app";
    pair.replica.sql(roles).await?;
    Ok(pair)
}

/// Runs a statement in a session of `app`, and returns its error.
async fn as_app(server: &Server, statement: &str) -> Result<Option<String>> {
    let session = server.session("postgres").await?;
    let login = "SET SESSION AUTHORIZATION app; SET default_transaction_read_only = off";
    session.sql(login).await?;
    let result = session.sql(statement).await;
    Ok(result.err().map(|it| format!("{it:#}")))
}

async fn assert_rejected(server: &Server, statement: &str) -> Result<()> {
    let error = as_app(server, statement).await?.unwrap_or_default();
    assert!(error.contains("role app may not"), "{statement}: {error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_cannot_change_its_objects_while_changes_are_applied_on_each_major() -> Result<()>
{
    let pair = pair().await?;
    pair.follow("--whole-schema").await?;
    let (replica, node) = (&pair.replica, &pair.harness.node);
    for statement in [
        "ALTER TABLE t ADD CHECK (spy('check') > 0)",
        "CREATE INDEX ON t (id) WHERE spy('index') > 0",
        "CREATE INDEX CONCURRENTLY late ON t (id) WHERE spy('index') > 0",
        "ALTER DOMAIN amount ADD CHECK (spy('domain') > 0) NOT VALID",
        "CREATE STATISTICS pg_temp.s ON (id + spy('statistics')) FROM t",
        "CREATE TEMP TABLE child () INHERITS (t)",
        "ALTER TABLE t RENAME TO old",
        "DROP TABLE t",
        "DO $$ BEGIN SET pgcapture.replaying = on; DROP TABLE t; END $$",
    ] {
        assert_rejected(replica, statement).await?;
    }
    assert_eq!(
        replica.value("SELECT to_regclass('late') IS NULL").await?,
        "t"
    );
    for statement in [
        "CREATE TEMP TABLE own (id serial PRIMARY KEY); CREATE INDEX ON own (id); ALTER TABLE own ADD v int; DROP TABLE own",
        "CREATE TEMP TABLE own (runs_concurrently bool); CREATE INDEX ON own (runs_concurrently)",
        "REFRESH MATERIALIZED VIEW CONCURRENTLY total",
        "GRANT SELECT ON t TO PUBLIC",
    ] {
        assert_eq!(as_app(replica, statement).await?, None, "{statement}");
    }
    // An owner's code can also run as that owner in a superuser's session.
    let definer = "CREATE FUNCTION pg_temp.alters() RETURNS void SECURITY DEFINER LANGUAGE sql \
          AS 'ALTER TABLE public.t ADD CHECK (public.spy(''check'') > 0)'; \
         ALTER FUNCTION pg_temp.alters OWNER TO app; SELECT pg_temp.alters()";
    let error = replica.sql(definer).await.unwrap_err();
    assert!(
        format!("{error:#}").contains("role app may not run DDL"),
        "{error:#}"
    );
    replica.sql("SET ROLE app; CREATE INDEX ON t (v)").await?;
    let trust = "GRANT EXECUTE ON FUNCTION pgcapture.guard_ddl TO app";
    replica.sql(trust).await?;
    assert_eq!(as_app(replica, "CREATE INDEX ON t (v)").await?, None);

    node.run("replica rm r1 --yes").await?;
    let schema = "SELECT to_regnamespace('pgcapture') IS NULL";
    assert_eq!(replica.value(schema).await?, "t");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn code_that_an_owner_adds_to_a_paused_replica_runs_as_that_owner() -> Result<()> {
    let pair = pair().await?;
    pair.follow("--whole-schema").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    node.run("replica pause r1").await?;
    let owner = replica.session("postgres").await?;
    let hooks = "SET SESSION AUTHORIZATION app; BEGIN; \
         CREATE FUNCTION fired() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM public.spy('trigger'); RETURN NEW; END $$; \
         CREATE TRIGGER own BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION fired(); ALTER TABLE t ENABLE ALWAYS TRIGGER own; \
         CREATE RULE own AS ON INSERT TO ruled DO ALSO SELECT spy('rule'); ALTER TABLE ruled ENABLE REPLICA RULE own; \
         CREATE TEMP TABLE base (); CREATE TEMP TABLE shape () INHERITS (base); ALTER TABLE ruled ADD local pg_temp.shape[]";
    owner.sql(hooks).await?;
    let rows = "INSERT INTO t VALUES (1); INSERT INTO ruled VALUES (1)";
    source.sql(rows).await?;
    // No applier may inspect the tables before this transaction has ended.
    node.run("replica resume r1").await?;
    pair.until("retrying", "DDL is being run").await?;
    node.run("replica verify r1 --wait 1s # 3: PGC-V02 … retrying after PGC-A01")
        .await?;
    owner.sql("COMMIT").await?;
    pair.until_applied().await?;
    let expected = ["rule", "trigger"].map(|it| format!("{it} runs as app"));
    assert_eq!(runs(replica, 0), expected.into());
    for table in ["shape", "base"] {
        let statement = format!("ALTER TABLE {table} ADD v amount");
        let error = format!("{:#}", owner.sql(&statement).await.unwrap_err());
        assert!(error.contains("may not run DDL"), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initial_copy_excludes_the_ddl_of_owners_from_its_start_to_its_end() -> Result<()> {
    let pair = pair().await?;
    let (replica, node) = (&pair.replica, &pair.harness.node);
    replica.sql("ALTER ROLE app LOGIN").await?;
    let url = replica.url("postgres").replace("postgres@", "app@");
    let early = Session::connect(&url).await?;
    early.sql("BEGIN").await?;
    node.run(&format!("{ADD} --whole-schema --detach")).await?;
    pair.until("retrying", "PGC-I28").await?;

    // A paused source keeps the copy from finishing.
    node.run("source pause shop").await?;
    early.sql("COMMIT").await?;
    replica
        .until("SELECT to_regclass('t') IS NOT NULL", "t")
        .await?;
    node.run("replica pause r1").await?;
    let statement = "ALTER TABLE t ADD CHECK (spy('check') > 0)";
    assert_rejected(replica, statement).await?;
    node.run("replica rm r1 --yes").await?;
    assert_eq!(as_app(replica, statement).await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guard_of_an_upgrade_is_always_on_the_database_that_is_not_the_source() -> Result<()> {
    let pair = Pair::of(&format!("{SPY}; {TABLES}"), "").await?;
    let (old, new, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    new.sql("CREATE ROLE app").await?;
    node.run("upgrade start shop --to $REPLICA").await?;
    for (command, source, replica) in [("cutover", new, old), ("rollback", old, new)] {
        assert_rejected(source, "CREATE INDEX ON t (v)").await?;
        node.run(&format!("upgrade {command} shop")).await?;
        assert_eq!(source.value(GUARD_OBJECTS).await?, "0");
        assert_eq!(as_app(source, "CREATE INDEX ON t (v)").await?, None);
        replica.until(GUARD_OBJECTS, "4").await?;
        // Until it is rolled back, a rejected statement holds the name that the replayed one needs.
        let indexes = "SELECT count(*) FROM pg_indexes WHERE tablename = 't'";
        let count = source.value(indexes).await?;
        replica.until(indexes, &count).await?;
    }
    node.run("upgrade finish shop --yes").await?;
    for server in [old, new] {
        assert_eq!(server.value(GUARD_OBJECTS).await?, "0");
    }
    Ok(())
}

/// Gives `app` the replica's database and the schema `public`, which PostgreSQL 14 does not transfer with it.
const APP_OWNS_DATABASE: &str =
    "ALTER DATABASE postgres OWNER TO app; ALTER SCHEMA public OWNER TO app";

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_of_a_schema_can_change_only_its_own_objects_on_each_major() -> Result<()> {
    let pair = pair().await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    replica.sql(APP_OWNS_DATABASE).await?;
    pair.follow("").await?;
    replica.sql("ALTER ROLE app LOGIN").await?;
    let url = replica.url("postgres").replace("postgres@", "app@");
    let early = Session::connect(&url).await?;
    early
        .sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await?;
    source.sql("CREATE TABLE late (id int PRIMARY KEY)").await?;
    pair.until_applied().await?;
    let error = format!("{:#}", early.sql("DROP TABLE late").await.unwrap_err());
    assert!(error.contains("may not drop table public.late"), "{error}");

    for statement in [
        "DROP TABLE t",
        "DO $$ BEGIN CREATE TABLE own (); DROP TABLE own, t; END $$",
        "DROP DOMAIN amount CASCADE",
        "DROP SCHEMA public CASCADE",
        "ALTER SCHEMA public RENAME TO old",
    ] {
        assert_rejected(replica, statement).await?;
    }
    for statement in [
        "CREATE TABLE own (id serial PRIMARY KEY, a text, b int); CREATE INDEX b ON own (b); CREATE VIEW v AS TABLE own",
        "DROP INDEX CONCURRENTLY b",
        "DROP VIEW v; ALTER TABLE own ALTER id TYPE bigint, DROP a, DROP CONSTRAINT own_pkey; DROP TABLE own",
        "DO $$ BEGIN CREATE TYPE own AS ENUM (); COMMIT; CREATE TABLE made (v own); DROP TYPE own CASCADE; DROP TABLE made; END $$",
        "BEGIN ISOLATION LEVEL SERIALIZABLE; CREATE SCHEMA own CREATE TABLE own (id int PRIMARY KEY); \
         CREATE FUNCTION own.f() RETURNS int RETURN 1; DROP SCHEMA own CASCADE; COMMIT",
        "CREATE TEMP TABLE own (); DROP TABLE own",
        "CREATE TYPE span AS RANGE (subtype = float8); DROP TYPE span",
        "CREATE EXTENSION citext; DROP EXTENSION citext",
        "CREATE SCHEMA \"Own\"; ALTER SCHEMA \"Own\" OWNER TO app",
    ] {
        assert_eq!(as_app(replica, statement).await?, None, "{statement}");
    }
    assert_eq!(replica.value(GUARD_OBJECTS).await?, "3");
    node.run("replica rm r1 --yes").await?;
    assert_eq!(replica.value(GUARD_OBJECTS).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_a_login_owns_on_a_partial_replica_is_always_written_as_that_login()
-> Result<()> {
    let types = "CREATE TYPE pair AS (n int); CREATE TABLE t (id int PRIMARY KEY, v pair)";
    let schema = format!("CREATE TABLE done (id int PRIMARY KEY); {types}");
    let pair = Pair::of(&schema, "").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    replica.sql(SPY).await?;
    replica.sql(APP_OWNS_DATABASE).await?;
    pair.follow("").await?;
    node.run("replica pause r1").await?;
    let replace = format!("DROP TABLE t; DROP TYPE pair; {types}");
    assert_eq!(as_app(replica, &replace).await?, None);
    node.run("replica resume r1").await?;
    source.sql("INSERT INTO t VALUES (1, ROW(1))").await?;
    pair.until_applied().await?;

    let code = "ALTER TABLE t ADD CHECK (spy('check') > 0) NOT VALID; CREATE DOMAIN d AS int CHECK (spy('domain') > 0); \
         ALTER TYPE pair DROP ATTRIBUTE n; ALTER TYPE pair ADD ATTRIBUTE n d";
    assert_eq!(as_app(replica, code).await?, None);
    source.sql("INSERT INTO t VALUES (2, ROW(2))").await?;
    pair.until_applied().await?;
    let expected = ["check", "domain"].map(|it| format!("{it} runs as app"));
    assert_eq!(runs(replica, 0), expected.into());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_copy_waits_only_for_the_earlier_transactions_of_schema_owners() -> Result<()> {
    let pair = pair().await?;
    let (replica, node) = (&pair.replica, &pair.harness.node);
    replica.sql(APP_OWNS_DATABASE).await?;
    let logins = "ALTER ROLE app LOGIN; CREATE ROLE reader LOGIN";
    replica.sql(logins).await?;
    let begin = async |role: &str| -> Result<Session> {
        let url = replica.url("postgres").replace("postgres@", role);
        let session = Session::connect(&url).await?;
        session.sql("BEGIN").await?;
        Ok(session)
    };
    let (_reader, early) = (begin("reader@").await?, begin("app@").await?);
    node.run(&format!("{ADD} --detach")).await?;
    pair.until("retrying", "role app has an open transaction")
        .await?;
    let _late = begin("app@").await?;
    early.sql("COMMIT").await?;
    pair.until_no_warning().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_never_runs_an_owners_trigger_as_a_superuser_on_each_major() -> Result<()> {
    let function = "CREATE FUNCTION fired() RETURNS trigger LANGUAGE plpgsql \
         AS $$ BEGIN PERFORM public.spy('trigger'); RETURN NULL; END $$";
    let trigger = |name: &str, table: &str| {
        format!(
            "CREATE TRIGGER {name} AFTER TRUNCATE ON {table} EXECUTE FUNCTION fired(); \
             ALTER TABLE {table} ENABLE ALWAYS TRIGGER {name}"
        )
    };
    // The source does not capture a table without a key, so the replica truncates it only through the foreign key.
    let schema = format!(
        "{SPY}; {TABLES}; SET ROLE app; {function}; CREATE TABLE keyless (id int REFERENCES t); {}; RESET ROLE",
        trigger("copied", "keyless")
    );
    let pair = Pair::of(&schema, "").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    replica.sql("CREATE ROLE app").await?;
    pair.follow("--whole-schema").await?;
    source.sql("TRUNCATE t CASCADE").await?;
    pair.until_applied().await?;

    node.run("replica pause r1").await?;
    assert_eq!(as_app(replica, &trigger("own", "t")).await?, None);
    node.run("replica resume r1").await?;
    source.sql("TRUNCATE t CASCADE").await?;
    pair.until("halted", "role app controls trigger own on table public.t")
        .await?;
    let disable = "ALTER TABLE t DISABLE TRIGGER own";
    replica.sql(disable).await?;
    node.run("replica resume r1").await?;
    pair.until_applied().await?;
    assert_eq!(runs(replica, 0), [].into());
    Ok(())
}
