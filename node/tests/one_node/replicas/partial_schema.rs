//! A replica without `--whole-schema`: its objects, and who may use them.

use pgcapture_harness::Result;

use super::pair::Pair;

const DONE: &str = "CREATE TABLE done (id int PRIMARY KEY)";

#[tokio::test(flavor = "multi_thread")]
async fn only_the_replicas_administrator_gives_privileges_on_each_major() -> Result<()> {
    let roles = "CREATE ROLE eve; CREATE ROLE reader";
    let schema = format!(
        "{roles}; {DONE}; GRANT CREATE ON SCHEMA public TO eve; GRANT CREATE ON DATABASE postgres TO eve; \
         CREATE FUNCTION copied() RETURNS int SECURITY DEFINER RETURN 1; REVOKE ALL ON FUNCTION copied FROM public; \
         CREATE TABLE pay (id int PRIMARY KEY DEFAULT copied()); GRANT INSERT ON pay TO eve"
    );
    let pair = Pair::of(&schema, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica.sql(roles).await?;
    pair.follow("").await?;
    replica.sql("GRANT SELECT ON pay TO reader").await?;
    let of_eve = "SET ROLE eve; CREATE VIEW v AS TABLE pay; GRANT ALL ON v TO public; \
         GRANT ALL ON pay TO eve; REVOKE ALL ON pay FROM reader; CREATE SCHEMA s GRANT ALL ON public.pay TO eve; \
         ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO eve; \
         CREATE FUNCTION replayed() RETURNS bigint SECURITY DEFINER RETURN (SELECT count(*) FROM pay)";
    source.sql(of_eve).await?;
    source
        .sql("CREATE TABLE later (id int PRIMARY KEY)")
        .await?;
    pair.until_applied().await?;

    for query in [
        "TABLE pay",
        "TABLE v",
        "TABLE later",
        "SELECT copied()",
        "SELECT replayed()",
    ] {
        let result = replica.sql(&format!("SET ROLE eve; {query}")).await;
        let error = format!("{:#}", result.expect_err(query));
        assert!(error.contains("permission denied"), "{query}: {error}");
    }
    let may_read = "SELECT has_table_privilege('reader', 'pay', 'SELECT')";
    assert_eq!(replica.value(may_read).await?, "t");
    source.sql("REVOKE ALL ON pay FROM reader").await?;
    replica.until(may_read, "f").await
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_tables_without_partitions_are_copied() -> Result<()> {
    let schema = format!(
        "{DONE}; CREATE TABLE a (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE b (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE b0 PARTITION OF b FOR VALUES IN (0); \
         CREATE TABLE b1 PARTITION OF b DEFAULT PARTITION BY LIST (id)"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.follow("").await?;
    let partitions = "CREATE TABLE a1 PARTITION OF a DEFAULT; CREATE TABLE b2 PARTITION OF b1 DEFAULT; \
         INSERT INTO a VALUES (1); INSERT INTO b VALUES (1)";
    pair.harness.server.sql(partitions).await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_on_omitted_objects_changes_nothing_on_each_major() -> Result<()> {
    let schema = format!(
        "{DONE}; CREATE SCHEMA other; CREATE TABLE other.t (id int PRIMARY KEY, v numeric); \
         CREATE TABLE t (id int PRIMARY KEY, v numeric, k int CONSTRAINT fk REFERENCES other.t); \
         INSERT INTO t VALUES (1, 1.5); CREATE SCHEMA empty; CREATE VIEW v AS TABLE t; CREATE TYPE e AS (); \
         CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'; \
         CREATE TRIGGER touch BEFORE UPDATE ON t EXECUTE FUNCTION touch(); CREATE POLICY p ON t; \
         CREATE SCHEMA extensions; CREATE EXTENSION pg_buffercache VERSION '1.2'; \
         CREATE ROLE app; ALTER SCHEMA public OWNER TO app"
    );
    let pair = Pair::of(&schema, "--tables 'public.*,empty.*'").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    for statement in [
        "SET search_path = other, public; ALTER TABLE t ALTER v TYPE numeric(5, 0); ALTER TABLE t ADD z int",
        "SET search_path = other, public; CREATE UNIQUE INDEX ON t (v); ALTER TABLE t RENAME TO old",
        "ALTER TABLE t DISABLE TRIGGER touch; ALTER POLICY p ON t USING (true)",
        "CREATE TRIGGER touch BEFORE UPDATE ON done EXECUTE FUNCTION touch()",
        "ALTER TABLE t VALIDATE CONSTRAINT fk; ALTER SCHEMA other RENAME TO moved",
        "CREATE TABLE moved.child (id int REFERENCES moved.old)",
        "ALTER TABLE t DROP CONSTRAINT fk, FORCE ROW LEVEL SECURITY; INSERT INTO t VALUES (2, 1.5)",
        "ALTER EXTENSION pg_buffercache UPDATE; CREATE STATISTICS moved.s ON id, v FROM moved.old",
        "CREATE EXTENSION citext SCHEMA extensions; ALTER TABLE done ADD note extensions.citext",
        "SET ROLE app; ALTER SCHEMA public OWNER TO app",
        "CREATE VIEW w AS TABLE v; ALTER TYPE e ADD ATTRIBUTE a int",
        "SET search_path = empty, public; CREATE TABLE first (id int PRIMARY KEY); INSERT INTO first VALUES (7)",
    ] {
        source.session("postgres").await?.sql(statement).await?;
        pair.until_applied().await?;
    }
    let rows = "SELECT string_agg(t::text, '' ORDER BY id) FROM t";
    assert_eq!(replica.value(rows).await?, "(1,1.5,)(2,1.5,)");
    assert_eq!(replica.value("TABLE empty.first").await?, "7");
    let forced = "SELECT count(*) FROM pg_class WHERE relforcerowsecurity";
    assert_eq!(replica.value(forced).await?, "0");

    source.sql("ALTER TABLE t ADD needed e").await?;
    pair.until("halted", "PGC-A10").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_another_overload_would_generate_halts_the_replica_on_each_major()
-> Result<()> {
    let schema = format!(
        "{DONE}; CREATE FUNCTION g(int) RETURNS int IMMUTABLE RETURN 2; \
         CREATE FUNCTION g(bigint) RETURNS int IMMUTABLE RETURN 1; CREATE TABLE t (id int PRIMARY KEY DEFAULT g(1::bigint))"
    );
    let pair = Pair::of(&schema, "").await?;
    let source = &pair.harness.server;
    pair.follow("").await?;
    let add =
        |name, call| format!("ALTER TABLE t ADD {name} int GENERATED ALWAYS AS ({call}) STORED");
    source.sql(&add("same", "g(id::bigint)")).await?;
    pair.until_applied().await?;
    source.sql(&add("other", "g(id)")).await?;
    pair.until("halted", "function public.g(integer) does not exist")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unqualified_name_never_means_another_object_on_each_major() -> Result<()> {
    let objects = |schema: &str| {
        format!(
            "CREATE FUNCTION {schema}.f() RETURNS text IMMUTABLE RETURN '{schema}'; \
             CREATE TABLE {schema}.t (id int PRIMARY KEY, v text DEFAULT {schema}.f()); \
             CREATE INDEX \"I\" ON {schema}.t (v); CREATE TABLE {schema}.u (id int PRIMARY KEY)"
        )
    };
    let schema = format!(
        "{DONE}; CREATE SCHEMA other; CREATE SCHEMA archive; {}; {}; INSERT INTO t VALUES (1)",
        objects("public"),
        objects("other")
    );
    let pair = Pair::of(&schema, "--tables 'public.*'").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    let session = source.session("postgres").await?;
    session
        .sql("SET search_path = other, public; BEGIN; ALTER TABLE t ADD z int")
        .await?;
    source
        .sql("CREATE SEQUENCE a; ALTER SEQUENCE a RENAME TO b")
        .await?;
    for statement in [
        "COMMIT",
        r#"DROP INDEX CONCURRENTLY u&"\0049""#,
        "CREATE TYPE public.e AS ENUM ('t', '5'); ALTER TABLE public.t ADD u e DEFAULT '5'",
        "DO $$ BEGIN ALTER TABLE T SET SCHEMA archive; END $$",
        r#"DROP TABLE U&"!0075" UESCAPE '!'"#,
    ] {
        session.sql(statement).await?;
    }
    pair.until_applied().await?;
    let kept = "SELECT concat(t, to_regclass('\"I\"'), to_regclass('u')) FROM t";
    assert_eq!(replica.value(kept).await?, "(1,public,5)\"I\"u");

    session
        .sql("ALTER TABLE t ADD g text GENERATED ALWAYS AS (f()) STORED")
        .await?;
    pair.until("halted", r#"schema \"other\" does not exist"#)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_the_replica_lacks_halts_only_ddl_that_depends_on_it() -> Result<()> {
    let pair = Pair::of(DONE, "").await?;
    let source = &pair.harness.server;
    pair.follow("").await?;
    // Both servers have the same locale and time zone files, so a trigger records settings that do not exist.
    let rename = r#"CREATE FUNCTION pgcapture.rename() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        NEW.settings := '{"lc_monetary": "xx_XX", "timezone_abbreviations": "Custom"}'; RETURN NEW; END $$;
        CREATE TRIGGER rename BEFORE INSERT ON pgcapture.ddl_logs FOR EACH ROW EXECUTE FUNCTION pgcapture.rename()"#;
    source
        .sql(&format!("SET pgcapture.replaying = on; {rename}"))
        .await?;
    source
        .sql("CREATE TABLE t (s text DEFAULT 'a', m money, at timestamptz DEFAULT now())")
        .await?;
    for default in [
        "m SET DEFAULT '1.000'",
        "at SET DEFAULT '2020-01-01 12:00 IST'",
    ] {
        pair.until_applied().await?;
        source
            .sql(&format!("ALTER TABLE t ALTER {default}"))
            .await?;
        pair.until(
            "halted",
            "lc_monetary 'xx_XX' and timezone_abbreviations 'Custom'",
        )
        .await?;
        pair.harness.node.run("replica skip r1").await?;
    }
    pair.until_applied().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_table_is_replicated_once_it_has_a_key_on_each_major() -> Result<()> {
    let schema = format!(
        "{DONE}; CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET ROLE app; \
         CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE keyless (id int REFERENCES t); CREATE TABLE excluded (id int)"
    );
    let pair = Pair::of(&schema, "--exclude public.excluded").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    assert_eq!(replica.value("SELECT to_regclass('excluded')").await?, "");
    let migration = "SET ROLE app; ALTER TABLE t RENAME TO u; TRUNCATE u CASCADE; DROP TABLE excluded; \
         INSERT INTO u VALUES (1); INSERT INTO keyless VALUES (1); ALTER TABLE keyless ADD PRIMARY KEY (id)";
    source.sql(migration).await?;
    pair.until_equal().await?;

    replica
        .sql("CREATE TABLE own (id int REFERENCES u); INSERT INTO own VALUES (1)")
        .await?;
    source.sql("TRUNCATE u CASCADE").await?;
    pair.until("halted", "cannot truncate a table referenced")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_partition_of_a_newly_captured_table_halts_the_replica() -> Result<()> {
    let partition = "CREATE TABLE rest PARTITION OF t DEFAULT";
    let schema = format!(
        "{DONE}; CREATE TABLE t (id int) PARTITION BY LIST (id); CREATE TABLE one PARTITION OF t FOR VALUES IN (1); \
         {partition}; INSERT INTO t VALUES (1), (2)"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.follow("").await?;
    pair.replica.sql("DROP TABLE rest").await?;
    pair.harness
        .server
        .sql("ALTER TABLE t ADD PRIMARY KEY (id)")
        .await?;
    pair.until("halted", "lacks the partition public.rest")
        .await?;
    pair.replica.sql(partition).await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_equal().await?;

    let subtree = "CREATE TABLE middle (id int NOT NULL) PARTITION BY LIST (id); \
         CREATE TABLE leaf PARTITION OF middle DEFAULT; INSERT INTO middle VALUES (3)";
    pair.harness.server.sql(subtree).await?;
    pair.until_applied().await?;
    pair.replica.sql("DROP TABLE leaf").await?;
    let attach = "ALTER TABLE t ATTACH PARTITION middle FOR VALUES IN (3)";
    pair.harness.server.sql(attach).await?;
    pair.until("halted", "COPY public.leaf").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_definition_that_stores_the_current_time_halts_the_replica_on_each_major() -> Result<()> {
    let schema = format!("{DONE}; CREATE TABLE t (at timestamptz PRIMARY KEY)");
    let pair = Pair::of(&schema, "").await?;
    pair.follow("").await?;
    let source = &pair.harness.server;
    for (fact, definition) in [
        ("constraint", "ALTER TABLE t ADD CHECK (at > 'now')"),
        ("index", "CREATE INDEX ON t ((at > 'now'))"),
        (
            "rule",
            "CREATE OR REPLACE RULE r AS ON DELETE TO t WHERE old.at > 'now' DO NOTHING",
        ),
        (
            "statistics",
            "CREATE STATISTICS \"s'now'\" ON (at > 'now') FROM t",
        ),
        (
            "partition key",
            "CREATE TABLE \"p'now'\" (LIKE t) PARTITION BY LIST ((at > 'now'))",
        ),
        (
            "routine",
            "CREATE OR REPLACE FUNCTION f() RETURNS timestamptz RETURN 'now'::timestamptz",
        ),
        (
            "trigger",
            "CREATE OR REPLACE TRIGGER g BEFORE UPDATE ON t FOR EACH ROW WHEN (old.at > 'now') \
             EXECUTE FUNCTION suppress_redundant_updates_trigger()",
        ),
    ] {
        // The word 'now' makes the replica's time constants subject to comparison. This constant is
        // fixed, so it matches.
        let fixed = "CASE WHEN 'now' <> '' THEN timestamptz '2020-01-01' END";
        source.sql(&definition.replace("'now'", fixed)).await?;
        pair.until_applied().await?;
        source.sql(definition).await?;
        pair.until("halted", &format!(": {fact}")).await?;
        pair.harness.node.run("replica skip r1").await?;
    }
    pair.until_applied().await?;
    source
        .sql("CREATE VIEW v AS SELECT tstzrange '(,now]'")
        .await?;
    pair.until("halted", "public.v: relation").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_domain_does_not_inherit_a_later_default() -> Result<()> {
    let schema = "CREATE DOMAIN base int; CREATE DOMAIN used base; CREATE DOMAIN unused base; \
         ALTER DOMAIN base SET DEFAULT 5; CREATE TABLE t (id int PRIMARY KEY, n used)";
    let pair = Pair::of(schema, "").await?;
    pair.follow("").await?;
    let insert = "INSERT INTO t (id) VALUES (1) RETURNING n IS NULL";
    assert_eq!(pair.replica.value(insert).await?, "t");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_that_the_replica_lacks_change_no_name_and_halt_no_statement_on_each_major()
-> Result<()> {
    let columns = "(id serial PRIMARY KEY, n int GENERATED ALWAYS AS IDENTITY, mail text UNIQUE)";
    let schema = format!(
        "{DONE}; CREATE TABLE t {columns}; ALTER TABLE t RENAME TO excluded; \
         CREATE SCHEMA other; CREATE TYPE other.mood AS ENUM ('ok'); CREATE CAST (other.mood AS int) WITH INOUT; \
         CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w; \
         CREATE OPERATOR === (FUNCTION = int4eq, LEFTARG = int, RIGHTARG = int); CREATE TEXT SEARCH CONFIGURATION c (COPY = english)"
    );
    let pair = Pair::of(&schema, "--exclude public.excluded").await?;
    pair.follow("").await?;
    let migration = format!(
        "CREATE TABLE t {columns}; DROP CAST (other.mood AS int); DROP SERVER s; DROP FOREIGN DATA WRAPPER w; \
         DROP OPERATOR === (int, int); DROP TEXT SEARCH CONFIGURATION c; \
         CREATE TABLE other.backup AS SELECT 'ok'::other.mood; CREATE TYPE pg_temp.r AS (a int); DROP TYPE pg_temp.r"
    );
    pair.harness.server.sql(&migration).await?;
    pair.until_applied().await?;
    let names =
        "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_class WHERE relname ~ '^t_'";
    assert_eq!(
        pair.replica.value(names).await?,
        "t_id_seq1 t_mail_key1 t_n_seq1 t_pkey1"
    );
    Ok(())
}
