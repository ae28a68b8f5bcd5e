//! Statements whose text has another effect on the new server, because of its version or of a concurrent transaction.
//! A switchover fails if the two schemas differ.

use pgcapture_harness::{Harness, Result, Server};
use pgcapture_proto::admin::v1::SourceStatus;

use super::{LONG_DOWNTIME, complete::servers};

/// Starts the upgrade of a database with `schema`.
pub(super) async fn upgrading(schema: &str) -> Result<(Harness, Server)> {
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    harness.captures(schema, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    Ok((harness, new))
}

/// Runs a cutover or a rollback, and compares the result of `query` on both servers.
pub(super) async fn assert_equal_after(
    command: &str,
    harness: &Harness,
    new: &Server,
    query: &str,
) -> Result<()> {
    harness
        .node
        .run(&format!("upgrade {command} shop {LONG_DOWNTIME}"))
        .await?;
    assert_eq!(new.value(query).await?, harness.server.value(query).await?);
    Ok(())
}

const INDEXES: &str = "SELECT string_agg(indexdef, E'\\n' ORDER BY indexname) FROM pg_indexes WHERE schemaname = 'public'";

const CONSTRAINTS: &str = "SELECT string_agg(conname || pg_get_constraintdef(oid), E'\\n' ORDER BY conname) \
     FROM pg_constraint WHERE connamespace = 'public'::regnamespace AND contype <> 'n' AND conparentid = 0";

/// The initial copy creates indexes in the order of their names, which here is the reverse of the source's order.
#[tokio::test(flavor = "multi_thread")]
async fn generated_index_names_are_the_same_as_on_the_source() -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id); \
                  CREATE INDEX c ON t (id) WHERE id > 9; CREATE INDEX b ON t (id) WHERE id > 5; \
                  CREATE UNIQUE INDEX a ON t (id); CREATE TABLE first PARTITION OF t FOR VALUES FROM (0) TO (10)";
    let (harness, new) = upgrading(schema).await?;
    let migration = "CREATE TABLE second PARTITION OF t FOR VALUES FROM (10) TO (20) PARTITION BY HASH (id); \
         CREATE TABLE \"it's 100%\" PARTITION OF second FOR VALUES WITH (MODULUS 1, REMAINDER 0); \
         CREATE TABLE copied (LIKE t INCLUDING ALL); \
         CREATE TABLE third (LIKE t) PARTITION BY HASH (id); \
         CREATE TABLE third_all PARTITION OF third FOR VALUES WITH (MODULUS 1, REMAINDER 0); \
         ALTER TABLE t ATTACH PARTITION third FOR VALUES FROM (20) TO (30)";
    harness.server.sql(migration).await?;
    assert_equal_after("cutover", &harness, &new, INDEXES).await?;

    // A change of type recreates the indexes of partitions.
    let migration = "CREATE INDEX z ON t (n) WHERE n > 1; CREATE INDEX y ON t (n) WHERE n > 2; \
                     ALTER TABLE t ALTER n TYPE bigint";
    new.sql(migration).await?;
    assert_equal_after("rollback", &harness, &new, INDEXES).await
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_constraint_names_do_not_depend_on_the_version() -> Result<()> {
    let schema = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE p1 PARTITION OF p DEFAULT; \
         CREATE TABLE t (id int PRIMARY KEY, a int NOT NULL REFERENCES p, b int NOT NULL, c int NOT NULL, d int); \
         ALTER TABLE t ADD CONSTRAINT t_a_not_null CHECK (a IS NOT NULL) NOT VALID; \
         CREATE FUNCTION is_set(int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT $1 IS NOT NULL'; \
         CREATE TABLE u (id int PRIMARY KEY); ALTER TABLE u ADD CONSTRAINT u_id_not_null EXCLUDE (id WITH =) WHERE (is_set(id)); \
         CREATE TABLE \"q\"\"x\" (n int PRIMARY KEY); \
         CREATE ROLE author; ALTER FUNCTION is_set OWNER TO author; ALTER TABLE u OWNER TO author";
    let Some(old) = Server::setup().with_major(..18)? else {
        return Ok(());
    };
    let (harness, new) = servers(old, Server::setup().newer()).await?;
    harness.captures(schema, "").await?;
    new.sql("CREATE ROLE author").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    let migration = "ALTER TABLE t DROP CONSTRAINT IF EXISTS t_b_not_null; \
         ALTER TABLE \"q\"\"x\" ADD CONSTRAINT \"q\"\"x_n_not_null\" CHECK (n > 0); \
         ALTER TABLE t ADD CONSTRAINT \"t_c_not_null\" CHECK (c IS NOT NULL) NOT VALID; \
         ALTER TABLE t ADD FOREIGN KEY (a) REFERENCES p ON DELETE CASCADE, ADD FOREIGN KEY (a) REFERENCES p ON UPDATE CASCADE";
    harness.server.sql(migration).await?;
    assert_equal_after("cutover", &harness, &new, CONSTRAINTS).await?;
    new.sql("ALTER TABLE t ADD FOREIGN KEY (d) REFERENCES p; ALTER TABLE t ADD FOREIGN KEY (d) REFERENCES p").await?;
    assert_equal_after("rollback", &harness, &new, CONSTRAINTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_gets_nothing_from_a_transaction_that_committed_first() -> Result<()> {
    let (harness, new) =
        upgrading("CREATE TABLE t (id int PRIMARY KEY, v int); CREATE INDEX ON t (v) WHERE v > 0")
            .await?;
    let session = harness.server.session("postgres").await?;
    session
        .sql("BEGIN; CREATE TABLE copied (LIKE t INCLUDING ALL)")
        .await?;
    let concurrent = "CREATE UNIQUE INDEX ON t (v); CREATE STATISTICS both_columns ON id, v FROM t; \
         COMMENT ON COLUMN t.v IS 'later'; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO pg_monitor";
    harness.server.sql(concurrent).await?;
    session
        .sql("INSERT INTO copied VALUES (1, 1), (2, 1); COMMIT")
        .await?;
    let query = "SELECT concat_ws(' ', has_table_privilege('pg_monitor', oid, 'SELECT'), col_description(oid, 2), \
         (SELECT count(*) FROM pg_index WHERE indrelid = c.oid), (SELECT count(*) FROM pg_statistic_ext WHERE stxrelid = c.oid), \
         relacl::text LIKE '%pg_monitor%' IS TRUE) FROM pg_class c WHERE relname = 'copied'";
    assert_equal_after("cutover", &harness, &new, query).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_whose_detach_was_interrupted_is_still_replicated() -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY RANGE (id); \
         CREATE TABLE first PARTITION OF t FOR VALUES FROM (0) TO (10); \
         CREATE TABLE second PARTITION OF t FOR VALUES FROM (10) TO (20); INSERT INTO t VALUES (1, 1), (11, 1)";
    let (harness, new) = upgrading(schema).await?;
    let server = &harness.server;
    let (reader, detacher) = (
        server.session("postgres").await?,
        server.session("postgres").await?,
    );
    reader.sql("BEGIN; SELECT FROM t").await?;
    let cancel = async {
        server
            .until(
                "SELECT count(*) FROM pg_inherits WHERE inhdetachpending",
                "1",
            )
            .await?;
        let cancel = "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity WHERE query ~ '^ALTER TABLE t DETACH'";
        server.value(cancel).await
    };
    let (detached, cancelled) = tokio::join!(
        detacher.sql("ALTER TABLE t DETACH PARTITION first CONCURRENTLY"),
        cancel
    );
    assert!(detached.is_err() && cancelled? == "1");
    reader.sql("COMMIT").await?;

    let rows = "SELECT string_agg(first::text, ' ' ORDER BY id) FROM first";
    server
        .sql("UPDATE first SET v = 2; INSERT INTO first VALUES (2, 2)")
        .await?;
    new.until(rows, "(1,2) (2,2)").await?;
    let finalize = "ALTER TABLE public.t DETACH PARTITION public.first FINALIZE;";
    let warns = |status: &SourceStatus| {
        let mut warnings = status.warnings.iter();
        warnings.any(|it| it.code == "PGC-S85" && it.next == finalize)
    };
    harness.node.until_source("shop", "PGC-S85", warns).await?;

    // The replica empties the partition too, and then copies it again.
    server
        .sql("TRUNCATE t; INSERT INTO first VALUES (3, 3)")
        .await?;
    new.until(rows, "(1,2) (2,2) (3,3)").await?;
    server
        .sql("ALTER TABLE t ADD w int; CREATE INDEX ON t (w)")
        .await?;
    server.sql(finalize).await?;
    harness.node.run("source show shop --until healthy").await?;
    assert_equal_after("cutover", &harness, &new, rows).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_catalog_poll_gives_way_to_a_locked_table() -> Result<()> {
    // From PostgreSQL 16 on, `pg_publication_tables` locks the tables.
    let Some(setup) = Server::setup().with_major(16..)? else {
        return Ok(());
    };
    let (harness, new) = servers(setup.clone(), setup).await?;
    harness.captures(crate::T, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    let (server, migration) = (&harness.server, harness.server.session("postgres").await?);
    migration.sql("BEGIN; LOCK t").await?;
    // A new type makes the node read the published tables again.
    server.sql("CREATE TYPE mood AS ENUM ()").await?;
    let now = server.value("SELECT now()").await?;
    let has_given_way = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pgcapture/catalog%' \
         AND state = 'idle' AND query LIKE '%AS omitted%' AND query_start > '{now}'"
    );
    server.until(&has_given_way, "1").await?;
    migration.sql("COMMIT").await?;
    let recorded = "SELECT count(*) FROM pgcapture.source_catalog WHERE name = 'mood'";
    new.until(recorded, "1").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trigger_stays_muted_if_its_table_is_renamed_right_after_a_cutover() -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE audit (id uuid PRIMARY KEY DEFAULT gen_random_uuid()); \
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.audit DEFAULT VALUES; RETURN NULL; END'; \
         CREATE TRIGGER audit AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION audit(); ALTER TABLE t ENABLE ALWAYS TRIGGER audit";
    let (harness, new) = upgrading(schema).await?;
    assert_equal_after("cutover", &harness, &new, "SELECT count(*) FROM audit").await?;
    new.sql("ALTER TABLE t RENAME TO u; INSERT INTO u VALUES (1)")
        .await?;
    let old = &harness.server;
    old.until("TABLE u", "1").await?;
    assert_eq!(old.value("SELECT count(*) FROM audit").await?, "1");
    // The applier may start after the rename. The rows of `pgcapture.hooks` must therefore be older
    // than `stale_tables`, the first table that the applier creates.
    let precedes_applier = "SELECT bool_and(age(h.xmin) > age(y.xmin)) FROM pgcapture.hooks h, pg_type y WHERE typname = 'stale_tables'";
    assert_eq!(old.value(precedes_applier).await?, "t");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_detached_partition_has_the_same_foreign_keys_on_each_major() -> Result<()> {
    let schema = "CREATE TABLE referenced (id int PRIMARY KEY) PARTITION BY RANGE (id); \
         CREATE TABLE low PARTITION OF referenced FOR VALUES FROM (0) TO (10); CREATE TABLE plain (id int PRIMARY KEY); \
         CREATE TABLE t (id int PRIMARY KEY, a int REFERENCES referenced, b int REFERENCES plain) PARTITION BY LIST (id); \
         CREATE TABLE first PARTITION OF t FOR VALUES IN (1)";
    let (harness, new) = upgrading(schema).await?;
    let detach = "ALTER TABLE t DETACH PARTITION first";
    harness.server.sql(detach).await?;
    assert_equal_after("cutover", &harness, &new, CONSTRAINTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rewritten_statements_keep_their_names_and_literals() -> Result<()> {
    let schema =
        "CREATE TABLE a (a int PRIMARY KEY, b int); CREATE TABLE pg_temp_log (id int PRIMARY KEY);
        CREATE TABLE p (f float8 PRIMARY KEY) PARTITION BY LIST (f);
        CREATE TABLE p1 PARTITION OF p FOR VALUES IN (0.12345678901234566)";
    let (harness, new) = upgrading(schema).await?;
    let session = harness.server.session("postgres").await?;
    for statement in [
        "SET extra_float_digits = 0",
        "CREATE TEMP TABLE b (a int, b float8 DEFAULT '0.12345678901234566'); CREATE TEMP TABLE c (c int)",
        r#"CREATE TABLE notes ("(like c)" text PRIMARY KEY DEFAULT '(like c)' || $$, LIKE c)$$,
           LIKE b INCLUDING DEFAULTS, LIKE c)"#,
        "GRANT SELECT (a, b) ON a, b TO pg_monitor; GRANT INSERT ON TABLE pg_temp_log, c, a TO pg_monitor",
        "CREATE TABLE pg_temperature AS SELECT 1 AS id; ALTER TABLE pg_temperature ADD PRIMARY KEY (id)",
        "ALTER TABLE p DETACH PARTITION p1 CONCURRENTLY",
        "SET standard_conforming_strings = off",
        r"CREATE TABLE paths (at timestamptz PRIMARY KEY DEFAULT 'now', path text DEFAULT E'C:\\temp\\2020-01-01')",
    ] {
        session.sql(statement).await?;
    }
    let defaults = "SELECT string_agg(it, ' ' ORDER BY it) FROM pg_attrdef, pg_get_expr(adbin, adrelid) it \
         WHERE adrelid IN ('notes'::regclass, 'paths'::regclass)";
    assert_equal_after("cutover", &harness, &new, defaults).await
}

#[tokio::test(flavor = "multi_thread")]
async fn comparisons_keep_the_operators_of_extensions() -> Result<()> {
    let schema = "CREATE EXTENSION citext; CREATE EXTENSION ltree; CREATE ROLE author; CREATE FUNCTION now() RETURNS int RETURN 1; \
         CREATE TABLE t (id int PRIMARY KEY, email citext, path ltree, \
           CHECK (CASE email WHEN 'ROOT' THEN false ELSE true END), CHECK ((id, email) > (0, 'a'))); \
         CREATE TABLE invites (email citext PRIMARY KEY); INSERT INTO invites VALUES ('ANN'); \
         INSERT INTO t VALUES (1, 'ann', 'a'); CREATE VIEW joined AS SELECT id FROM t JOIN invites USING (email); \
         CREATE VIEW moved AS SELECT id FROM t WHERE path IS DISTINCT FROM 'b'; \
         CREATE FUNCTION is_set(int) RETURNS bool IMMUTABLE LANGUAGE sql AS 'SELECT $1 IS NOT NULL'; \
         CREATE INDEX ON t (NULLIF(email, 'x')) WHERE is_set(id); \
         ALTER FUNCTION is_set OWNER TO author; ALTER TABLE t OWNER TO author";
    let (harness, new) = servers(Server::setup(), Server::setup().newer()).await?;
    harness.captures(schema, "").await?;
    harness
        .node
        .run("upgrade start shop --to $NEW --copy-roles")
        .await?;
    let operators = "SELECT (SELECT count(*) FROM joined) || string_agg(pg_describe_object(classid, objid, 0), ', ' \
         ORDER BY pg_describe_object(classid, objid, 0)) FROM pg_depend JOIN pg_operator o ON refobjid = o.oid AND refclassid = o.tableoid \
         WHERE classid IN ('pg_class'::regclass, 'pg_constraint'::regclass, 'pg_rewrite'::regclass)";
    assert_equal_after("cutover", &harness, &new, operators).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_definition_that_binds_to_another_operator_or_function_is_a_difference() -> Result<()> {
    // The function keeps the copy from searching its schema.
    let schema = "CREATE EXTENSION citext; CREATE FUNCTION lower(int) RETURNS int RETURN 1; \
         CREATE TABLE t (email citext PRIMARY KEY); CREATE VIEW joined AS SELECT 1 FROM t a JOIN t b USING (email); \
         CREATE UNIQUE INDEX i ON t (NULLIF(email, '')); CREATE FUNCTION label(anyelement) RETURNS int LANGUAGE sql AS 'SELECT 1'; \
         CREATE VIEW labelled AS SELECT label(1); CREATE FUNCTION label(int) RETURNS int RETURN 2";
    let (harness, _new) = servers(Server::setup(), Server::setup().newer()).await?;
    harness.captures(schema, "").await?;
    let differing =
        "operators and functions of index i … view public.joined … view public.labelled";
    let plan = harness
        .node
        .run("upgrade plan shop --to $NEW --timeout 2m # 3: 1 check(s) failed")
        .await?;
    assert!(
        differing.split(" … ").all(|it| plan.stdout.contains(it)),
        "{plan:?}"
    );
    let rejected = format!(
        "upgrade start shop --to $NEW\nupgrade cutover shop {LONG_DOWNTIME} # 1: PGC-U14 … {differing}"
    );
    harness.node.run(&rejected).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn null_defaults_new_keywords_and_a_newer_extension_are_no_differences() -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, state varchar(9) DEFAULT 'new') PARTITION BY LIST (id); \
         CREATE TABLE leaf (LIKE t); ALTER TABLE t ATTACH PARTITION leaf DEFAULT; \
         CREATE TABLE u (id int PRIMARY KEY, a varchar(9) DEFAULT NULL); ALTER TABLE u ALTER a TYPE varchar; \
         CREATE EXTENSION citext VERSION '1.4'; REVOKE SELECT ON information_schema.routines FROM PUBLIC";
    let (harness, _new) = upgrading(schema).await?;
    harness
        .server
        .sql("CREATE TABLE events (id int PRIMARY KEY, json jsonb, json_value text); ALTER EXTENSION citext UPDATE TO '1.5'")
        .await?;
    let cutover = format!(
        "upgrade cutover shop {LONG_DOWNTIME} # the privileges of schema information_schema"
    );
    harness.node.run(&cutover).await.map(drop)
}
