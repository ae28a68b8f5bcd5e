//! Without `--whole-schema`, each role of the source acts on the replica through a stand-in with no more rights.

use pgcapture_harness::{Result, Server};

use super::pair::Pair;

const ALL_TABLES: &str = "--tables '*.*'";

/// On a replica, `report()` logs what its caller can do to the objects of `hr`, and undoes it.
const TWO_OWNERS: &str = "CREATE ROLE hr; CREATE ROLE eve; CREATE TABLE done (id int PRIMARY KEY); \
     CREATE SCHEMA hr AUTHORIZATION hr; CREATE SCHEMA eve AUTHORIZATION eve; GRANT USAGE ON SCHEMA hr TO eve; \
     SET ROLE hr; CREATE FUNCTION hr.code() RETURNS int SECURITY DEFINER RETURN 1; REVOKE ALL ON FUNCTION hr.code FROM public; \
     CREATE TABLE hr.pay (id serial PRIMARY KEY, code int DEFAULT hr.code()); INSERT INTO hr.pay DEFAULT VALUES; \
     SET ROLE eve; CREATE FUNCTION eve.report(place text) RETURNS int LANGUAGE plpgsql AS $$ \
      DECLARE action text; abilities text[] := '{}'; BEGIN \
      IF current_setting('session_replication_role') <> 'replica' THEN RETURN 1; END IF; \
      FOREACH action IN ARRAY ARRAY['SELECT FROM hr.pay', 'DELETE FROM hr.pay', 'VALUES (hr.code())', \
       'VALUES (nextval(''hr.pay_id_seq''))', 'COMMENT ON TABLE hr.pay IS NULL', 'CREATE TABLE hr.planted ()', \
       'CREATE SCHEMA planted'] LOOP \
       BEGIN EXECUTE action; RAISE 'undo'; EXCEPTION WHEN insufficient_privilege THEN NULL; \
        WHEN raise_exception THEN abilities := abilities || split_part(action, ' ', 1); END; END LOOP; \
      RAISE WARNING '% can %', place, abilities; RETURN 1; END $$; \
     CREATE TABLE eve.t (id int PRIMARY KEY, v int DEFAULT 0 CHECK (eve.report('check') > 0)); INSERT INTO eve.t VALUES (1); \
     RESET ROLE";

/// Runs `sql` on the source, and returns the distinct reports that applying it has caused.
async fn reports(pair: &Pair, sql: &str) -> Result<Vec<String>> {
    let from = pair.replica.log().len();
    pair.harness.server.sql(sql).await?;
    pair.until_applied().await?;
    Ok(reports_since(&pair.replica, from))
}

fn reports_since(replica: &Server, from: usize) -> Vec<String> {
    let log = replica.log();
    let warnings = log[from..]
        .lines()
        .filter_map(|it| it.split_once("WARNING:  "));
    let mut reports = Vec::from_iter(
        warnings
            .map(|it| it.1.to_owned())
            .filter(|it| it.contains(" can {")),
    );
    reports.dedup();
    reports
}

#[tokio::test(flavor = "multi_thread")]
async fn code_has_only_the_privileges_of_its_role_on_each_major() -> Result<()> {
    code_has_only_the_privileges_of_its_role(&Pair::of(TWO_OWNERS, ALL_TABLES).await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_may_create_roles_isolates_code_too_on_each_major() -> Result<()> {
    match Pair::managed(TWO_OWNERS, ALL_TABLES).await? {
        Some(pair) => code_has_only_the_privileges_of_its_role(&pair).await,
        None => Ok(()),
    }
}

async fn code_has_only_the_privileges_of_its_role(pair: &Pair) -> Result<()> {
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    assert_eq!(reports_since(replica, 0), ["check can {}"], "initial copy");
    let ddl = "SET ROLE eve; CREATE VIEW eve.v AS TABLE hr.pay; ALTER TABLE eve.t ADD CHECK (id <> 1 OR eve.report('DDL') > 0)";
    assert_eq!(reports(pair, ddl).await?, ["DDL can {}"]);
    let error = format!(
        "{:#}",
        replica.sql("TABLE eve.v").await.expect_err("a query")
    );
    assert!(error.contains("permission denied for table pay"), "{error}");

    source.sql("GRANT SELECT ON hr.pay TO eve").await?;
    let may_read = "SELECT has_table_privilege('pgcapture_as_eve', 'hr.pay', 'SELECT')";
    replica.until(may_read, "t").await?;
    assert_eq!(replica.value("SELECT id FROM eve.v").await?, "1");
    assert_eq!(
        reports(pair, "INSERT INTO eve.t VALUES (2)").await?,
        ["check can {SELECT}"]
    );
    for (id, (change, undo)) in (3..).zip([
        (
            "REVOKE SELECT ON hr.pay FROM eve",
            "GRANT SELECT ON hr.pay TO eve",
        ),
        (
            "REVOKE USAGE ON SCHEMA hr FROM eve",
            "GRANT USAGE ON SCHEMA hr TO eve",
        ),
        (
            "ALTER TABLE hr.pay ENABLE ROW LEVEL SECURITY",
            "ALTER TABLE hr.pay DISABLE ROW LEVEL SECURITY",
        ),
    ]) {
        let sql = format!("{change}; INSERT INTO eve.t VALUES ({id})");
        assert_eq!(reports(pair, &sql).await?, ["check can {}"], "{change}");
        source.sql(undo).await?;
        replica.until(may_read, "t").await?;
    }

    // On the replica, eve's stand-in is a member of hr's stand-in only while the statement runs.
    let ddl = "GRANT hr TO eve; SET ROLE eve; ALTER TABLE hr.pay ADD CONSTRAINT c CHECK (eve.report('member') > 0); \
         ALTER TABLE hr.pay DROP CONSTRAINT c";
    assert_eq!(
        reports(pair, ddl).await?,
        ["member can {SELECT,DELETE,VALUES,VALUES,COMMENT,CREATE}"]
    );
    let is_member = "SELECT pg_has_role('pgcapture_as_eve', 'pgcapture_as_hr', 'MEMBER')";
    assert_eq!(replica.value(is_member).await?, "f");
    let ddl = "REVOKE hr FROM eve; ALTER ROLE eve NOINHERIT; GRANT hr TO eve; \
         SET ROLE eve; CREATE MATERIALIZED VIEW eve.m AS SELECT eve.report('former heir')";
    assert_eq!(reports(pair, ddl).await?, ["former heir can {SELECT}"]);

    // LIKE needs SELECT, which must not reveal the rows that a policy hides. The replica's policies may differ.
    replica
        .sql("CREATE POLICY everyone ON hr.pay USING (true)")
        .await?;
    let ddl = "ALTER TABLE hr.pay ENABLE ROW LEVEL SECURITY; SET ROLE eve; CREATE DOMAIN eve.spy AS int \
          CHECK (query_to_xml('TABLE hr.pay', true, true, '')::text = ''); \
         CREATE TABLE eve.copy (LIKE hr.pay, spies eve.spy[] DEFAULT '{1}')";
    source.sql(ddl).await?;
    pair.until_applied().await?;
    assert_eq!(replica.value(may_read).await?, "f");
    assert_eq!(
        replica
            .value("SELECT array_agg(polname) FROM pg_policy")
            .await?,
        "{everyone}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_cannot_claim_an_object_of_the_replica_by_its_name() -> Result<()> {
    let schema = "CREATE ROLE a; CREATE TABLE done (id int PRIMARY KEY); GRANT CREATE ON SCHEMA public TO a; \
         SET ROLE a; CREATE VIEW report AS SELECT 1 AS x; CREATE TABLE excluded (x int); RESET ROLE";
    let pair = Pair::of(schema, "--exclude public.excluded").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica
        .sql("CREATE TABLE report (x int); CREATE TABLE excluded (x int)")
        .await?;
    pair.follow("").await?;
    for (kind, name) in [("VIEW", "report"), ("TABLE", "excluded")] {
        source
            .sql(&format!("SET ROLE a; ALTER {kind} {name} RENAME x TO y"))
            .await?;
        pair.until(
            "halted",
            &format!("stand-in role pgcapture_as_a: must be owner of table {name}"),
        )
        .await?;
        pair.harness.node.run("replica skip r1").await?;
        pair.until_applied().await?;
    }
    let owners =
        "SELECT count(*) FROM pg_tables WHERE schemaname = 'public' AND tableowner = 'postgres'";
    assert_eq!(replica.value(owners).await?, "2");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_are_not_matched_by_name_again_after_all_replicated_ones_were_dropped() -> Result<()>
{
    let schema =
        "CREATE ROLE a; CREATE TABLE t (id int PRIMARY KEY); GRANT CREATE ON SCHEMA public TO a";
    let pair = Pair::of(schema, "").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    replica.sql("CREATE VIEW secret AS SELECT 1 AS x").await?;
    pair.follow("").await?;
    source.sql("DROP TABLE t").await?;
    replica
        .until("SELECT to_regclass('t') IS NULL", "t")
        .await?;
    node.run("replica pause r1").await?;
    pair.until("paused", "").await?;
    source
        .sql("SET ROLE a; CREATE OR REPLACE VIEW secret AS SELECT 2 AS x")
        .await?;
    node.run("replica resume r1").await?;
    pair.until("halted", "must be owner of view secret").await?;
    assert_eq!(replica.value("TABLE secret").await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recopy_runs_code_without_the_privileges_of_a_former_group() -> Result<()> {
    let schema =
        format!("{TWO_OWNERS}; CREATE ROLE readers ROLE eve; GRANT SELECT ON hr.pay TO readers");
    let pair = Pair::of(&schema, ALL_TABLES).await?;
    pair.follow("").await?;
    assert_eq!(
        reports(&pair, "INSERT INTO eve.t VALUES (2)").await?,
        ["check can {SELECT}"]
    );
    // No event trigger reports this statement.
    pair.harness.server.sql("REVOKE readers FROM eve").await?;
    let from = pair.replica.log().len();
    pair.harness.node.run("replica recopy r1 eve.t").await?;
    pair.until_applied().await?;
    assert_eq!(reports_since(&pair.replica, from), ["check can {}"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn restricted_languages_functions_and_extensions_stay_usable_on_each_major() -> Result<()> {
    let schema = "CREATE ROLE a; CREATE TABLE done (id int PRIMARY KEY); GRANT CREATE ON SCHEMA public TO a; \
         GRANT CREATE ON DATABASE postgres TO a; SET ROLE a; CREATE EXTENSION citext; CREATE TABLE t (id citext PRIMARY KEY); \
         INSERT INTO t VALUES ('x'); RESET ROLE; GRANT EXECUTE ON FUNCTION pg_read_file(text) TO a";
    let pair = Pair::of(schema, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    let hardening = "REVOKE USAGE ON LANGUAGE plpgsql FROM public; GRANT USAGE ON LANGUAGE plpgsql TO a; \
         REVOKE EXECUTE ON FUNCTION md5(text) FROM public; GRANT EXECUTE ON FUNCTION md5(text) TO a; SET ROLE a; \
         CREATE FUNCTION f() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'; CREATE INDEX ON t (md5(id::text)); \
         CREATE EXTENSION hstore VERSION '1.7'; ALTER EXTENSION hstore UPDATE TO '1.8'; RESET ROLE; \
         CREATE FUNCTION g(int) RETURNS int LANGUAGE internal AS 'int4abs'";
    source.sql(hardening).await?;
    pair.until_applied().await?;
    let version = "SELECT extversion FROM pg_extension WHERE extname = 'hstore'";
    assert_eq!(replica.value(version).await?, "1.8");
    let may_read_files =
        "SELECT has_function_privilege('pgcapture_as_a', 'pg_read_file(text)', 'EXECUTE')";
    assert_eq!(replica.value(may_read_files).await?, "f");
    let owner = "SELECT proowner::regrole FROM pg_proc WHERE proname = 'g'";
    assert_eq!(replica.value(owner).await?, "pgcapture_as_postgres");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_with_ddl_is_applied_while_the_source_refuses_connections() -> Result<()> {
    let pair = Pair::of(TWO_OWNERS, ALL_TABLES).await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("").await?;
    node.run("replica pause r1").await?;
    pair.until("paused", "").await?;
    let backlog = "GRANT SELECT ON hr.pay TO eve; SET ROLE eve; ALTER TABLE eve.t ADD w int; INSERT INTO eve.t VALUES (2, 2, 7)";
    source.sql(backlog).await?;
    let refuse = "ALTER DATABASE postgres ALLOW_CONNECTIONS false";
    source.session("template1").await?.sql(refuse).await?;
    node.run("replica resume r1").await?;
    replica
        .until("SELECT sum((to_jsonb(t) ->> 'w')::int) FROM eve.t", "7")
        .await?;
    node.until_logged("cannot compare the replica's stand-in roles with the source")
        .await
        .map(drop)
}

/// Lists the tables, routines and schemas with their owners, or with the roles that their owners substitute for.
const OWNERS: &str = "SELECT string_agg(name || ' ' || replace(pg_get_userbyid(owner), 'pgcapture_as_', ''), ', ' ORDER BY name) \
     FROM (SELECT oid::regclass::text, relowner, relnamespace FROM pg_class WHERE relkind = 'r' \
      UNION ALL SELECT proname, proowner, pronamespace FROM pg_proc \
      UNION ALL SELECT nspname, nspowner, oid FROM pg_namespace WHERE nspname <> 'public') o (name, owner, schema) \
     WHERE schema::regnamespace::text !~ '^(pg_|pgcapture|information_schema)'";

async fn assert_equal_owners(pair: &Pair) -> Result<()> {
    pair.until_applied().await?;
    let expected = pair.harness.server.value(OWNERS).await?;
    pair.replica.until(OWNERS, &expected).await
}

const TEAMS: &str = "CREATE ROLE team; CREATE ROLE other; CREATE TABLE done (id int PRIMARY KEY); \
         CREATE SCHEMA a AUTHORIZATION team CREATE TABLE t (id int PRIMARY KEY); CREATE SCHEMA omitted AUTHORIZATION other; \
         CREATE SCHEMA b AUTHORIZATION other CREATE TABLE u (id int PRIMARY KEY) CREATE TABLE model (id int PRIMARY KEY)";

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_replica_uses_the_rights_that_an_author_had_on_each_major() -> Result<()> {
    replay_after_the_rights_are_gone(&Pair::of(TEAMS, ALL_TABLES).await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_may_create_roles_uses_recorded_rights_too_on_each_major() -> Result<()> {
    match Pair::managed(TEAMS, ALL_TABLES).await? {
        Some(pair) => replay_after_the_rights_are_gone(&pair).await,
        None => Ok(()),
    }
}

async fn replay_after_the_rights_are_gone(pair: &Pair) -> Result<()> {
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("").await?;
    assert_eq!(
        replica.value(OWNERS).await?,
        "a team, a.t team, b other, b.model other, b.u other, done postgres"
    );
    node.run("replica pause r1").await?;
    pair.until("paused", "").await?;
    for statement in [
        "CREATE ROLE brief IN ROLE team; GRANT ALL ON SCHEMA b, omitted TO team; GRANT CREATE ON DATABASE postgres TO brief, other; \
         GRANT REFERENCES (id) ON b.u TO brief; GRANT SELECT ON b.model TO team; GRANT TRIGGER ON b.u TO team",
        "SET ROLE brief; ALTER TABLE a.t ADD v int REFERENCES b.u; CREATE TABLE omitted.copy (LIKE b.model INCLUDING ALL)",
        "SET ROLE brief; CREATE SCHEMA AUTHORIZATION CURRENT_USER; CREATE TABLE made AS SELECT 1 AS id; \
         CREATE TABLE b.given (id int PRIMARY KEY); ALTER TABLE b.given OWNER TO team; \
         CREATE TRIGGER g BEFORE UPDATE ON b.u FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
        "REASSIGN OWNED BY brief TO other; DROP OWNED BY brief; DROP ROLE brief",
        "SET ROLE other; ALTER TABLE b.model RENAME TO old; ALTER SCHEMA omitted RENAME TO c; ALTER TABLE brief.made ADD v int; \
         REVOKE ALL ON SCHEMA b, c FROM team; REVOKE ALL ON b.u, b.old FROM team",
        "ALTER TABLE b.u OWNER TO team; ALTER SCHEMA a OWNER TO other",
    ] {
        source.session("postgres").await?.sql(statement).await?;
    }
    node.run("replica resume r1").await?;
    assert_equal_owners(pair).await?;
    replica
        .until("SELECT to_regrole('pgcapture_as_brief') IS NULL", "t")
        .await
}

/// Makes the replica like one of release 0.2.0, whose role owns everything.
async fn remove_stand_ins(pair: &Pair, login: &str) -> Result<()> {
    let (replica, node) = (&pair.replica, &pair.harness.node);
    node.run("replica pause r1").await?;
    pair.until("paused", "").await?;
    let roles = "SELECT string_agg(rolname, ', ') FROM pg_roles WHERE rolname LIKE 'pgcapture%'";
    let roles = replica.value(roles).await?;
    replica
        .sql(&format!(
            "REASSIGN OWNED BY {roles} TO {login}; DROP OWNED BY {roles}; DROP ROLE {roles}; DROP TABLE pgcapture.handovers"
        ))
        .await?;
    node.run("replica resume r1").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_to_a_table_with_code_introduces_stand_ins_for_all_objects() -> Result<()> {
    code_runs_as_a_new_stand_in(Pair::of(TWO_OWNERS, ALL_TABLES).await?, "postgres").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_may_create_roles_introduces_stand_ins_before_a_write_too() -> Result<()> {
    match Pair::managed(TWO_OWNERS, ALL_TABLES).await? {
        Some(pair) => code_runs_as_a_new_stand_in(pair, "writer").await,
        None => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stand_ins_stay_in_use_when_the_replicas_role_loses_createrole() -> Result<()> {
    let Some(pair) = Pair::managed(TWO_OWNERS, ALL_TABLES).await? else {
        return Ok(());
    };
    let (replica, node) = (&pair.replica, &pair.harness.node);
    pair.follow("").await?;
    node.run("replica pause r1").await?;
    pair.until("paused", "").await?;
    replica.sql("ALTER ROLE writer NOCREATEROLE").await?;
    node.run("replica resume r1").await?;
    let ddl = "SET ROLE eve; CREATE MATERIALIZED VIEW eve.m AS SELECT eve.report('view')";
    assert_eq!(reports(&pair, ddl).await?, ["view can {}"]);
    let needs_new_role = "CREATE ROLE late; CREATE SCHEMA AUTHORIZATION late";
    pair.harness.server.sql(needs_new_role).await?;
    pair.until("retrying", "permission denied to create role")
        .await?;
    replica.sql("ALTER ROLE writer CREATEROLE").await?;
    assert_equal_owners(&pair).await
}

async fn code_runs_as_a_new_stand_in(pair: Pair, login: &str) -> Result<()> {
    pair.follow("").await?;
    pair.harness
        .server
        .sql("SET ROLE eve; CREATE FUNCTION eve.unused() RETURNS int RETURN 1")
        .await?;
    pair.until_applied().await?;
    remove_stand_ins(&pair, login).await?;
    assert_eq!(
        reports(&pair, "INSERT INTO eve.t VALUES (2)").await?,
        ["check can {}"]
    );
    assert_equal_owners(&pair).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rights_that_are_not_recorded_are_read_from_the_source() -> Result<()> {
    let schema = "CREATE ROLE a; CREATE ROLE b; CREATE TABLE done (id int PRIMARY KEY); GRANT CREATE ON SCHEMA public TO a, b; \
         SET ROLE b; CREATE TABLE limits (id int PRIMARY KEY); INSERT INTO limits VALUES (9); \
         SET ROLE a; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); RESET ROLE";
    let pair = Pair::of(schema, "").await?;
    let source = &pair.harness.server;
    pair.follow("").await?;
    source
        .sql("SET ROLE b; CREATE FUNCTION who() RETURNS name SECURITY DEFINER RETURN current_user")
        .await?;
    pair.until_applied().await?;
    remove_stand_ins(&pair, "postgres").await?;
    for statement in [
        "SET ROLE a; ALTER TABLE t ADD v int; ALTER TABLE t RENAME TO u",
        // Neither the new membership nor the function's use of `limits` is recorded.
        "GRANT pg_read_all_data TO a; SET ROLE a; \
         CREATE FUNCTION most() RETURNS int LANGUAGE sql AS 'SELECT max(id) FROM public.limits'; \
         ALTER TABLE u ADD CHECK (id < most())",
        "SET ROLE b; CREATE TABLE newer (id int PRIMARY KEY); INSERT INTO newer VALUES (5); SET ROLE a; \
         CREATE OR REPLACE FUNCTION most() RETURNS int LANGUAGE sql AS 'SELECT max(id) FROM public.newer'; INSERT INTO u VALUES (2)",
        "ALTER ROLE a RENAME TO c; SET ROLE c; ALTER TABLE u ADD w int",
    ] {
        source.session("postgres").await?.sql(statement).await?;
        assert_equal_owners(&pair).await?;
    }
    pair.until_equal().await
}
