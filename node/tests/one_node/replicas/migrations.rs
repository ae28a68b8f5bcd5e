//! After a schema migration, a logical replica either equals its source or halts with an
//! explanation.

use anyhow::ensure;
use pgcapture_harness::{CommandOutput, Result, Server};
use tokio::process::Command;

use super::pair::Pair;

const MIGRATIONS: &str = include_str!("migrations.sql");

const INHERITS: &str = include_str!("inherits.sql");

/// Has definitions that `pg_dump` does not restore exactly, a trigger that fires on replicas, and an
/// event trigger whose name sorts before ours.
const SCHEMA: &str = "CREATE ROLE leaver; CREATE ROLE heir; CREATE TABLE done (id int PRIMARY KEY); \
     CREATE TABLE int_identity (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY); \
     CREATE TABLE like_identity (LIKE int_identity INCLUDING ALL); \
     CREATE DOMAIN base_domain int; CREATE DOMAIN nested_domain base_domain; ALTER DOMAIN base_domain SET DEFAULT 5; \
     CREATE TABLE packed (id int PRIMARY KEY, x text); CREATE TABLE packed_child (PRIMARY KEY (id)) INHERITS (packed); \
     ALTER TABLE ONLY packed ALTER x SET STORAGE MAIN, ALTER x SET COMPRESSION pglz; \
     CREATE TABLE audited (id int PRIMARY KEY); CREATE TABLE audit (id serial PRIMARY KEY); \
     CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql \
      AS 'BEGIN INSERT INTO public.audit DEFAULT VALUES; RETURN NULL; END'; \
     CREATE TRIGGER audit AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit(); \
     ALTER TABLE audited ENABLE ALWAYS TRIGGER audit; \
     CREATE FUNCTION guard() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN \
      IF EXISTS (SELECT FROM pg_event_trigger_ddl_commands() WHERE object_identity = 'public.guarded') THEN \
       ALTER TABLE public.guarded ADD note text; INSERT INTO public.guarded VALUES (1, 'seeded'); END IF; END $$; \
     CREATE EVENT TRIGGER \"00_guard\" ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION guard(); \
     ALTER EVENT TRIGGER \"00_guard\" ENABLE ALWAYS";

#[tokio::test(flavor = "multi_thread")]
async fn migrations_leave_rows_and_schema_equal_on_each_major() -> Result<()> {
    migrations_leave_rows_and_schema_equal(
        &Pair::of(&format!("{INHERITS}{SCHEMA}"), "--tables '*.*'").await?,
    )
    .await
}

/// One value without a binary format makes PostgreSQL send all later rows as text, including those that record DDL.
#[tokio::test(flavor = "multi_thread")]
async fn migrations_leave_rows_and_schema_equal_in_the_text_format() -> Result<()> {
    let schema =
        format!("{INHERITS}{SCHEMA}; CREATE TABLE acls (id int PRIMARY KEY, acl aclitem[])");
    let pair = Pair::of(&schema, "--tables '*.*'").await?;
    pair.harness
        .server
        .sql("INSERT INTO acls VALUES (1, '{}')")
        .await?;
    pair.harness.node.until_logged("PGC-S20").await?;
    migrations_leave_rows_and_schema_equal(&pair).await
}

async fn migrations_leave_rows_and_schema_equal(pair: &Pair) -> Result<()> {
    pair.replica
        .sql("CREATE ROLE leaver; CREATE ROLE heir")
        .await?;
    pair.follow("--whole-schema").await?;
    assert_eq!(pair.inheritance_differences("postgres").await?, [""; 0]);
    for migration in MIGRATIONS.split("\n-- ====\n").skip(1) {
        let session = pair.harness.server.session("postgres").await?;
        session.sql(migration).await?;
        pair.until_applied().await?;
        assert_eq!(pair.row_differences().await?, [""; 0], "{migration}");
    }
    assert_eq!(pair.inheritance_differences("postgres").await?, [""; 0]);
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

/// PostgreSQL publishes no TRUNCATE of a single partition.
#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_partition_is_copied_again() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY LIST (id); \
         CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1, 2); INSERT INTO t VALUES (2, 0)";
    let pair = Pair::of(schema, "").await?;
    let source = &pair.harness.server;
    pair.follow("--whole-schema").await?;

    // Without a TRUNCATE, a duplicate key is a conflict.
    pair.replica.sql("INSERT INTO t VALUES (1, 9)").await?;
    source.sql("INSERT INTO t VALUES (1, 0)").await?;
    pair.until("halted", "id=1").await?;
    pair.harness.node.run("replica recopy r1 t").await?;
    pair.until_equal().await?;

    for statements in [
        "TRUNCATE t1; INSERT INTO t VALUES (1, 1)",
        "TRUNCATE t1",
        "CREATE TABLE t3 PARTITION OF t DEFAULT; INSERT INTO t VALUES (3, 0); TRUNCATE t3; INSERT INTO t VALUES (4, 0)",
        "ALTER TABLE t ALTER v TYPE bigint; TRUNCATE t3",
        // The replica validates the following DDL against partition rows that the source has already truncated.
        "INSERT INTO t VALUES (5, 0)",
        "TRUNCATE t3; CREATE TABLE t5 PARTITION OF t FOR VALUES IN (5)",
        "INSERT INTO t VALUES (1, 40000), (6, 40000)",
        "TRUNCATE t1, t3; ALTER TABLE t ADD CHECK (v < 9 OR v > 49999)",
        "INSERT INTO t VALUES (1, 50000)",
        "TRUNCATE t1; ALTER TABLE t ALTER v TYPE smallint",
        "INSERT INTO t VALUES (1, 1)",
        "TRUNCATE t1; ALTER TABLE t DETACH PARTITION t1",
    ] {
        source.sql(statements).await?;
        pair.until_applied().await?;
        pair.until_equal().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_on_a_type_is_replayed_after_a_new_owner_has_overtaken_it() -> Result<()> {
    let roles = "CREATE ROLE leaver; CREATE ROLE heir";
    let schema = format!(
        "{roles}; CREATE TABLE done (id int PRIMARY KEY); CREATE TYPE e AS ENUM ('a'); CREATE DOMAIN d AS int; \
         REVOKE USAGE ON TYPE e FROM public; ALTER TYPE e OWNER TO leaver; ALTER TYPE d OWNER TO leaver"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.replica.sql(roles).await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let slow = source.session("postgres").await?;
    for (statement, overtaking) in [
        ("ALTER TYPE e ADD VALUE 'b'", "ALTER TYPE e OWNER TO heir"),
        (
            "ALTER DOMAIN d ADD CHECK (VALUE > 5) NOT VALID",
            "REASSIGN OWNED BY leaver TO heir; CREATE VIEW v AS SELECT 1",
        ),
    ] {
        slow.sql(&format!("BEGIN; SET LOCAL ROLE leaver; {statement}"))
            .await?;
        source.sql(overtaking).await?;
        slow.sql("COMMIT").await?;
    }
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    let owners =
        "SELECT string_agg(typowner::regrole::text, ' ') FROM pg_type WHERE typname IN ('d', 'e')";
    assert_eq!(pair.replica.value(owners).await?, "heir heir");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn owners_follow_a_reassignment_among_concurrent_transactions() -> Result<()> {
    let roles = "CREATE ROLE leaver; CREATE ROLE heir";
    let schema = format!(
        "{roles}; CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE kept (); CREATE TABLE moved (); \
         CREATE TABLE late (); ALTER TABLE kept OWNER TO leaver; ALTER TABLE moved OWNER TO leaver"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.replica.sql(roles).await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let (giving, slow) = (
        source.session("postgres").await?,
        source.session("postgres").await?,
    );
    // The role still owns a table after the reassignment.
    giving
        .sql("BEGIN; ALTER TABLE late OWNER TO leaver")
        .await?;
    source.sql("REASSIGN OWNED BY leaver TO heir").await?;
    giving.sql("COMMIT").await?;
    // The event triggers of both transactions detect the reassignment. The one that detects it first commits last.
    slow.sql("BEGIN; CREATE VIEW v AS SELECT 1").await?;
    source.sql("ALTER TABLE kept OWNER TO leaver").await?;
    slow.sql("COMMIT").await?;
    // Only the open transaction sees its own reassignment.
    source.sql("CREATE TABLE given ()").await?;
    slow.sql("BEGIN; REASSIGN OWNED BY leaver TO heir; DROP VIEW v")
        .await?;
    source.sql("ALTER TABLE given OWNER TO leaver").await?;
    slow.sql("COMMIT").await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

/// To detect `REASSIGN OWNED`, the event triggers watch a role's oldest object and its most
/// recently changed one. This test drops both.
#[tokio::test(flavor = "multi_thread")]
async fn a_reassignment_right_after_a_drop_is_followed() -> Result<()> {
    let roles = "CREATE ROLE leaver SUPERUSER; CREATE ROLE heir";
    let pair = Pair::of(
        &format!("{roles}; CREATE TABLE done (id int PRIMARY KEY)"),
        "",
    )
    .await?;
    pair.replica.sql(roles).await?;
    pair.follow("--whole-schema").await?;
    for statements in [
        "SET ROLE leaver; CREATE VIEW oldest AS SELECT; CREATE VIEW kept AS SELECT; CREATE VIEW newest AS SELECT",
        "DROP VIEW oldest, newest; REASSIGN OWNED BY leaver TO heir",
    ] {
        pair.harness.server.sql(statements).await?;
    }
    let owner = "SELECT viewowner FROM pg_views WHERE viewname = 'kept'";
    pair.replica.until(owner, "heir").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_intermediate_owner_loses_its_grants_on_each_major() -> Result<()> {
    let roles = "CREATE ROLE first; CREATE ROLE second; CREATE ROLE third; CREATE ROLE reader";
    let schema = format!(
        "{roles}; CREATE TABLE done (id int PRIMARY KEY); GRANT CREATE ON SCHEMA public TO PUBLIC; SET ROLE first; \
         CREATE TABLE a (id serial PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY); \
         GRANT SELECT ON b TO second WITH GRANT OPTION; SET ROLE second; GRANT SELECT ON b TO reader"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.replica.sql(roles).await?;
    pair.follow("--whole-schema").await?;
    pair.replica.sql("GRANT SELECT ON a TO reader").await?;
    let privileges = "SELECT string_agg(concat(relname, relowner::regrole, ARRAY( \
          SELECT DISTINCT concat(grantor::regrole, grantee::regrole) FROM aclexplode(relacl) ORDER BY 1), \
          (SELECT attacl FROM pg_attribute WHERE attrelid = c.oid AND attnum = 1)), ' ' ORDER BY relname) \
         FROM pg_class c WHERE relname IN ('a_id_seq', 'b', 'c')";
    let source = &pair.harness.server;
    for (before, owner) in [
        ("", "first"),
        (
            "GRANT USAGE ON a_id_seq TO second; GRANT UPDATE (id) ON b TO second",
            "first",
        ),
        (
            "SET ROLE first; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO second; CREATE TABLE c (); RESET ROLE",
            "third",
        ),
    ] {
        let statements = format!(
            "{before}; REASSIGN OWNED BY first TO second; REASSIGN OWNED BY second TO {owner}"
        );
        source.sql(&statements).await?;
        pair.replica
            .until(privileges, &source.value(privileges).await?)
            .await?;
        source
            .until(
                "SELECT count(*) FROM pgcapture.ddl_state WHERE name = 'second'",
                "0",
            )
            .await?;
    }
    let own_grant = "SELECT has_table_privilege('reader', 'a', 'SELECT')";
    assert_eq!(pair.replica.value(own_grant).await?, "t");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_multirange_type_follows_a_reassignment_on_each_major() -> Result<()> {
    let roles = "CREATE ROLE leaver; CREATE ROLE heir";
    let schema = format!(
        "{roles}; CREATE TABLE done (id int PRIMARY KEY); GRANT CREATE ON SCHEMA public TO leaver"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.replica.sql(roles).await?;
    pair.follow("--whole-schema").await?;
    for statement in [
        "SET ROLE leaver; CREATE TYPE span AS RANGE (subtype = float8)",
        "REASSIGN OWNED BY leaver TO heir",
        "DROP OWNED BY leaver",
    ] {
        pair.harness.server.sql(statement).await?;
    }
    pair.until_applied().await?;
    let owner = "SELECT typowner::regrole FROM pg_type WHERE typname = 'span_multirange'";
    assert_eq!(pair.replica.value(owner).await?, "heir");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_with_a_different_outcome_halts_the_replica_before_it_is_applied() -> Result<()> {
    let schema =
        "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v int)";
    let pair = Pair::of(schema, "").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("--whole-schema").await?;

    replica.sql("CREATE VIEW own AS SELECT v FROM t").await?;
    source.sql("ALTER TABLE t DROP v CASCADE").await?;
    pair.until("halted", "PGC-A13").await?;
    pair.until("halted", "relation public.own").await?;
    assert_eq!(replica.value("SELECT count(v) FROM own").await?, "0");
    replica.sql("DROP VIEW own").await?;
    node.run("replica resume r1").await?;
    pair.until_applied().await?;

    // The index name that PostgreSQL generates on the source is already in use on the replica.
    replica.sql("CREATE SEQUENCE t_id_idx").await?;
    source.sql("CREATE INDEX ON t (id)").await?;
    pair.until("halted", "PGC-A12").await?;
    pair.until("halted", "public.t: index t_id_idx").await?;
    replica.sql("DROP SEQUENCE t_id_idx").await?;
    node.run("replica resume r1").await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owner_of_the_database_gets_the_privileges_for_ddl_and_pg_dump() -> Result<()> {
    let schema = "CREATE ROLE app; ALTER DATABASE postgres OWNER TO app; \
         SET ROLE app; CREATE TABLE done (id int PRIMARY KEY)";
    let pair = Pair::of(schema, "").await?;
    pair.replica.sql("CREATE ROLE app").await?;
    let advice = "ALTER DATABASE postgres OWNER TO app;";
    pair.follow(&format!("--whole-schema # PGC-I15 … {advice}"))
        .await?;
    pair.replica.sql(advice).await?;
    pair.harness
        .server
        .sql("SET ROLE app; CREATE SCHEMA own; RESET ROLE")
        .await?;
    pair.until_applied().await?;

    // The owner can dump the replica, with every table that pgcapture creates there on demand.
    let hook = "CREATE RULE hook AS ON DELETE TO done DO NOTHING; ALTER TABLE done ENABLE ALWAYS RULE hook";
    pair.harness.server.sql(hook).await?;
    pair.replica.sql("CREATE TYPE taken").await?;
    pair.harness.server.sql("CREATE TYPE taken").await?;
    pair.until("halted", "PGC-A10").await?;
    let has_catalog = "SELECT to_regclass('pgcapture.source_catalog') IS NOT NULL";
    pair.replica.until(has_catalog, "t").await?;
    dump_as_app(&pair.replica).await?;
    pair.harness.node.run("replica skip r1").await?;
    pair.until_applied().await?;
    dump_as_app(&pair.replica).await
}

async fn dump_as_app(server: &Server) -> Result<()> {
    let mut dump = Command::new(server.programs().join("pg_dump"));
    dump.arg("--role=app").arg(server.url("postgres"));
    let dump = CommandOutput::of(dump).await?;
    ensure!(dump.is_success(), "{}", dump.stderr);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_keeps_its_outcome_when_a_later_one_commits_first_on_each_major() -> Result<()>
{
    let schema = "CREATE ROLE reader; CREATE TABLE done (id int PRIMARY KEY)";
    let pair = Pair::of(schema, "").await?;
    pair.replica.sql("CREATE ROLE reader").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let slow = source.session("postgres").await?;
    let defaults = "ALTER DEFAULT PRIVILEGES";
    for (earlier, later) in [
        (
            "GRANT INSERT ON ALL TABLES IN SCHEMA public, \"public\" TO reader",
            "CREATE TABLE a (id int)",
        ),
        (
            "CREATE TABLE b (id serial)",
            &format!("{defaults} IN SCHEMA public GRANT SELECT ON TABLES TO reader"),
        ),
        (
            "CREATE TABLE c AS SELECT 1",
            &format!("{defaults} IN SCHEMA public REVOKE SELECT ON TABLES FROM reader"),
        ),
        (
            "CREATE FUNCTION f() RETURNS int RETURN 1",
            &format!("{defaults} REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC"),
        ),
    ] {
        slow.sql(&format!("BEGIN; {earlier}")).await?;
        source.sql(later).await?;
        slow.sql("COMMIT").await?;
        pair.until_applied().await?;
        assert_eq!(pair.schema_differences().await?, [""; 0], "{earlier}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_cannot_be_copied_again_halts_the_replica() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v real); INSERT INTO t VALUES (1, 0.5)";
    let pair = Pair::of(schema, "").await?;
    pair.follow("").await?;
    pair.replica.sql("ALTER TABLE t ALTER v TYPE int").await?;
    pair.harness.node.run("replica recopy r1 t").await?;
    pair.until("halted", "PGC-A14").await?;
    pair.until("halted", "public.t").await?;
    pair.replica.sql("ALTER TABLE t ALTER v TYPE real").await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_that_is_renamed_beside_an_open_migration_halts_no_replica() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY)";
    let pair = Pair::of(schema, "").await?;
    let server = &pair.harness.server;
    pair.follow("--whole-schema").await?;
    let open = server.session("postgres").await?;
    open.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    server
        .sql("ALTER TABLE t ADD CONSTRAINT before UNIQUE (id)")
        .await?;
    open.sql("ALTER TABLE t ADD v int").await?;
    server.sql("ALTER INDEX before RENAME TO after").await?;
    open.sql("COMMIT").await?;
    pair.until_applied().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_is_not_checked_against_a_partition_that_others_change() -> Result<()> {
    let schema =
        "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE joined (LIKE p)";
    let pair = Pair::of(schema, "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let slow = source.session("postgres").await?;
    slow.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    source
        .sql("CREATE TABLE sibling PARTITION OF p FOR VALUES IN (1)")
        .await?;
    slow.sql("ALTER TABLE p ATTACH PARTITION joined FOR VALUES IN (2)")
        .await?;
    source
        .sql("ALTER TABLE sibling ENABLE ROW LEVEL SECURITY")
        .await?;
    slow.sql("INSERT INTO p VALUES (1), (2); COMMIT").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn indexes_that_are_built_at_once_keep_their_generated_names_on_each_major() -> Result<()> {
    let pair = Pair::of("CREATE TABLE t (id int PRIMARY KEY)", "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let slow = source.session("postgres").await?;
    slow.sql("BEGIN; CREATE INDEX ON t ((id + 1))").await?;
    source.sql("CREATE INDEX ON t ((id + 2))").await?;
    slow.sql("INSERT INTO t VALUES (1); COMMIT").await?;
    pair.until_equal().await?;
    let indexes = "SELECT indexdef FROM pg_indexes WHERE tablename = 't' ORDER BY 1";
    assert_eq!(pair.replica.sql(indexes).await?, source.sql(indexes).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_an_index_on_a_renamed_column_get_the_sources_names_on_each_major() -> Result<()>
{
    let schema = "CREATE TABLE done (id int PRIMARY KEY); \
         CREATE TABLE t (id int PRIMARY KEY, a int, UNIQUE (id, a)) PARTITION BY LIST (id); \
         CREATE INDEX ON t (a); ALTER TABLE t RENAME a TO b";
    let pair = Pair::of(schema, "").await?;
    pair.follow("--whole-schema").await?;
    let copies = "CREATE TABLE one PARTITION OF t FOR VALUES IN (1); CREATE TABLE same (LIKE t INCLUDING ALL); \
         CREATE TABLE rest (LIKE t); ALTER TABLE t ATTACH PARTITION rest DEFAULT";
    pair.harness.server.sql(copies).await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reassign_owned_moves_a_roles_only_table_if_a_query_created_it() -> Result<()> {
    let roles = "CREATE ROLE leaver SUPERUSER; CREATE ROLE heir";
    let pair = Pair::of(
        &format!("{roles}; CREATE TABLE done (id int PRIMARY KEY)"),
        "",
    )
    .await?;
    pair.replica.sql(roles).await?;
    pair.follow("--whole-schema").await?;
    let migration = "SET ROLE leaver; CREATE TABLE t AS SELECT 1 AS id; RESET ROLE; REASSIGN OWNED BY leaver TO heir";
    pair.harness.server.sql(migration).await?;
    let owner = "SELECT tableowner FROM pg_tables WHERE tablename = 't'";
    pair.replica.until(owner, "heir").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_detached_partition_keeps_the_name_of_its_foreign_key() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); \
         CREATE TABLE p (id int PRIMARY KEY REFERENCES done) PARTITION BY LIST (id); \
         CREATE TABLE part (id int PRIMARY KEY CONSTRAINT own REFERENCES done); ALTER TABLE p ATTACH PARTITION part DEFAULT";
    let pair = Pair::of(schema, "").await?;
    pair.follow("--whole-schema").await?;
    pair.harness
        .server
        .sql("ALTER TABLE p DETACH PARTITION part")
        .await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}
