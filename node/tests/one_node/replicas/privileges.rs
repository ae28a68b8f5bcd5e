//! A role on the source can neither gain privileges on a logical replica nor halt it.

use std::collections::BTreeSet;

use pgcapture_harness::{Result, Server};

use super::pair::{ADD, Pair};

const SCHEMA: &str = "CREATE ROLE app; CREATE ROLE guest; CREATE TABLE done (id int PRIMARY KEY); \
     REVOKE CREATE ON SCHEMA public FROM PUBLIC; GRANT CREATE ON SCHEMA public TO app; \
     CREATE VIEW report AS SELECT 1; CREATE EXTENSION citext; \
     SET ROLE app; CREATE TABLE t (id citext PRIMARY KEY, v varchar UNIQUE); INSERT INTO t VALUES ('a'); RESET ROLE";

/// Adds a column whose default tries to escape its role and logs the role that it ends up with.
const ESCAPE: &str = "SET SESSION AUTHORIZATION app; \
     CREATE FUNCTION who() RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN \
      BEGIN PERFORM set_config('role', 'none', true); EXCEPTION WHEN insufficient_privilege THEN NULL; END; \
      RAISE WARNING 'the default runs as %', current_user; RETURN 'x'; END $$; \
     ALTER TABLE t ADD who text DEFAULT who()";

#[tokio::test(flavor = "multi_thread")]
async fn ddl_runs_as_its_author_in_a_context_that_it_cannot_leave() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica.sql("CREATE ROLE app; CREATE ROLE guest").await?;
    pair.follow("--whole-schema").await?;
    source.sql(ESCAPE).await?;
    // Define an operator that matches the key's type better than citext's own.
    let operator = "SET ROLE app; CREATE DOMAIN code AS citext; \
         CREATE FUNCTION same(code, code) RETURNS boolean LANGUAGE plpgsql \
          AS $$ BEGIN RAISE WARNING 'the operator runs'; RETURN true; END $$; \
         CREATE OPERATOR = (FUNCTION = same, LEFTARG = code, RIGHTARG = code); \
         CREATE TABLE coded (id code PRIMARY KEY, v int); INSERT INTO coded VALUES ('a'), ('b'); \
         UPDATE coded SET v = 1 WHERE id::text = 'a'";
    source.sql(operator).await?;
    pair.until_applied().await?;
    pair.until_equal().await?;
    let log = replica.log();
    assert!(log.contains("the default runs as app"), "{log}");
    assert!(!log.contains("runs as postgres"), "{log}");
    assert!(!log.contains("WARNING:  the operator runs"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn without_owners_an_unprivileged_role_replays_and_guests_control_nothing() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    source.sql(ESCAPE).await?;
    let of_superuser = "CREATE EXTENSION pg_buffercache; CREATE TABLE given (id int PRIMARY KEY); \
         ALTER TABLE given OWNER TO app; GRANT SELECT ON given TO guest; SET ROLE app; ALTER TABLE given ADD v int";
    source.sql(of_superuser).await?;
    pair.until_applied().await?;
    let log = replica.log();
    assert!(
        log.contains("the default runs as pgcapture_as_app"),
        "{log}"
    );
    assert!(!log.contains("runs as postgres"), "{log}");

    let row_version = "SELECT xmin FROM t";
    let before = replica.value(row_version).await?;
    let forged = r"SET ROLE guest; CREATE TABLE IF NOT EXISTS report AS SELECT current_user AS who;
         SELECT pg_logical_emit_message(true, 'pgcapture.ddl_lost', 'forged');
         SELECT pg_logical_emit_message(true, 'pgcapture.table_stale', 'public\000t\000'::bytea);
         SELECT pg_logical_emit_message(true, 'pgcapture.table_stale', 'public\000none\000pgcapture_shop'::bytea);
         SELECT pg_logical_emit_message(true, 'pgcapture.table_made', 'public\000report\000CREATE TABLE report ()'::bytea)";
    source.sql(forged).await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT to_regclass('report')").await?, "");
    assert_eq!(
        replica.value(row_version).await?,
        before,
        "not copied again"
    );
    let recorded = "SELECT count(*) FROM pgcapture.ddl_logs WHERE role = 'guest'";
    assert_eq!(source.value(recorded).await?, "0");

    source.sql("GRANT pg_write_all_data TO guest").await?;
    let row =
        "SET ROLE guest; INSERT INTO pgcapture.ddl_logs (id, query) VALUES (-1, 'DROP TABLE t')";
    let rejection = format!("{:#}", source.sql(row).await.unwrap_err());
    assert!(rejection.contains("only pgcapture writes"), "{rejection}");

    source.sql("DROP OWNED BY app").await?;
    pair.until_applied().await?;
    assert_eq!(replica.value("SELECT to_regclass('given')").await?, "");
    pair.until_equal().await
}

/// Tables with code owned by `app` in every place where a table can have code.
const CODE: &str = include_str!("rights.sql");

/// The places in [`CODE`] whose code runs on insert.
const CODE_SITES: [&str; 11] = [
    "built-in",
    "check",
    "domain",
    "exclusion",
    "generated column",
    "index expression",
    "index predicate",
    "operator",
    "partition",
    "partition key",
    "subtype_diff",
];

/// Single-row and batched changes, with and without a key change.
const CHANGES: &str = "CALL for_each_table('INSERT INTO %s (id, v) SELECT n, n FROM generate_series(10, 19) n'); \
     CALL for_each_table('UPDATE %s SET v = v + 1 WHERE id BETWEEN 1 AND 6'); \
     CALL for_each_table('UPDATE %s SET id = 20 WHERE id = 1'); \
     CALL for_each_table('DELETE FROM %s WHERE id BETWEEN 8 AND 12'); \
     CALL for_each_table('INSERT INTO %s (id, v) VALUES (21, 21)'); \
     UPDATE computed SET serial = DEFAULT WHERE id = 2; \
     TRUNCATE filtered; INSERT INTO filtered VALUES (2, 2), (3, 3)";

/// Returns which code ran as which role, according to the server log after byte offset `from`.
pub(super) fn runs(server: &Server, from: usize) -> BTreeSet<String> {
    let log = server.log();
    let warnings = log[from..]
        .lines()
        .filter_map(|it| it.split_once("WARNING:  "));
    let runs = warnings.filter_map(|(_, text)| text.split(" at character").next());
    let runs = runs.map(str::to_owned);
    runs.filter(|text| text.contains(" runs as ")).collect()
}

/// Writes rows through every path, and checks that each runs all code as `owner` and leaves the
/// replica equal to the source.
async fn every_path_runs_code_as(pair: &Pair, options: &str, owner: &str) -> Result<()> {
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    let expected = BTreeSet::from(CODE_SITES.map(|site| format!("{site} runs as {owner}")));
    // Comparing the rows runs table code as the test's superuser. `check` therefore returns the
    // server log's length after the comparison, and the next step reads from there.
    let check = async |step: &str, from: usize| -> Result<usize> {
        assert_eq!(runs(replica, from), expected, "{step}");
        // Reading a table as its owner creates a temporary function on the source, and the event
        // trigger `audit` records that in a row that the step does not wait for.
        pair.until_applied().await?;
        assert_eq!(pair.row_differences().await?, [""; 0], "{step}");
        Ok(replica.log().len())
    };
    pair.follow(options).await?;
    let from = check("first copy", 0).await?;

    source.sql(CHANGES).await?;
    pair.until_applied().await?;
    let from = check("changes", from).await?;

    node.run("replica recopy r1 'public.*' 'closed.*'").await?;
    pair.until_applied().await?;
    pair.until("following", "").await?;
    check("recopy", from).await?;

    let damage = "DO $$ DECLARE name regclass; BEGIN FOR name IN SELECT attrelid FROM pg_attribute \
         JOIN pg_class c ON c.oid = attrelid WHERE attname = 'v' AND relkind = 'r' LOOP \
         EXECUTE format('DELETE FROM %1$s WHERE id = 2; UPDATE %1$s SET id = 99 WHERE id = 3', name); END LOOP; END $$";
    replica.sql(damage).await?;
    let from = replica.log().len();
    node.run("replica verify r1 --repair # repaired").await?;
    let from = check("repair", from).await?;

    // Our temporary objects depend on these types and tables.
    let ddl = "SET SESSION AUTHORIZATION app; UPDATE nested SET v = 1; DROP TABLE nested; DROP TYPE parts, span; \
         RESET SESSION AUTHORIZATION; UPDATE closed.locked SET v = 1; DROP TABLE closed.locked";
    source.sql(ddl).await?;
    let more = "CALL for_each_table('INSERT INTO %s (id, v) VALUES (30, 30)')";
    source.sql(more).await?;
    pair.until_applied().await?;
    check("changes after DDL", from).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn code_in_a_table_runs_as_its_owner_on_each_major() -> Result<()> {
    let pair = Pair::of(CODE, "--tables public.* --tables closed.*").await?;
    pair.replica.sql("CREATE ROLE app").await?;
    every_path_runs_code_as(&pair, "--whole-schema", "app").await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_owners_code_in_a_table_runs_as_the_owners_stand_in_on_each_major() -> Result<()> {
    let pair = Pair::of(CODE, "--tables public.* --tables closed.*").await?;
    every_path_runs_code_as(&pair, "", "pgcapture_as_app").await
}

/// Objects whose definitions evaluate code while the schema is restored.
const RESTORED_CODE: &str = include_str!("restore.sql");

/// The places in [`RESTORED_CODE`].
const RESTORED_SITES: [&str; 7] = [
    "cast",
    "definer",
    "generated column",
    "index",
    "literal",
    "partition bound",
    "partition key",
];

/// A table whose definition runs DDL on a replica.
const ALTERING_TABLE: &str = "CREATE FUNCTION lib.plant() RETURNS int LANGUAGE plpgsql AS $$ BEGIN \
      IF current_setting('session_replication_role') = 'replica' THEN CREATE TABLE IF NOT EXISTS public.planted (); END IF; \
      RETURN 1; END $$; \
     CREATE FUNCTION lib.one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN lib.plant(); END'; \
     CREATE TABLE altering (id int PRIMARY KEY, v int GENERATED ALWAYS AS (lib.one()) STORED); \
     ALTER TABLE altering OWNER TO app";

#[tokio::test(flavor = "multi_thread")]
async fn restoring_the_schema_runs_code_as_its_owner_on_each_major() -> Result<()> {
    let mut pair = Pair::of(RESTORED_CODE, "--tables public.* --tables closed.*").await?;
    let roles = "CREATE ROLE app; CREATE ROLE peer; CREATE ROLE reader";
    pair.replica.sql(roles).await?;
    let expected = |role| BTreeSet::from(RESTORED_SITES.map(|it| format!("{it} runs as {role}")));

    pair.follow("--whole-schema").await?;
    // The role `peer` owns the partitions and child tables of `app`.
    let as_owners = |server: &Server, from| {
        BTreeSet::from_iter(
            runs(server, from)
                .iter()
                .map(|it| it.replace("peer", "app")),
        )
    };
    assert_eq!(as_owners(&pair.replica, 0), expected("app"));
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    assert_eq!(pair.inheritance_differences("postgres").await?, [""; 0]);

    for database in ["without_owners", "rejected"] {
        pair.replica
            .sql(&format!("CREATE DATABASE {database}"))
            .await?;
    }
    // Casts are copied only with the whole schema.
    let without_cast = "ALTER TABLE referring DROP CONSTRAINT referring_code_fkey";
    pair.harness.server.sql(without_cast).await?;
    let mut as_stand_in = expected("pgcapture_as_app");
    as_stand_in.remove("cast runs as pgcapture_as_app");
    let from = pair.replica.log().len();
    pair.harness
        .node
        .set("REPLICA", &pair.replica.url("without_owners"));
    pair.harness.node.run(&ADD.replace("r1", "r2")).await?;
    assert_eq!(as_owners(&pair.replica, from), as_stand_in);
    assert_eq!(
        pair.inheritance_differences("without_owners").await?,
        [""; 0]
    );

    pair.harness.server.sql(ALTERING_TABLE).await?;
    pair.harness
        .node
        .set("REPLICA", &pair.replica.url("rejected"));
    let add = format!("{} --whole-schema --detach", ADD.replace("r1", "r3"));
    pair.harness.node.run(&add).await?;
    let is_rejected = pair.harness.node.until("replica show r3", |it| {
        it["trouble"]
            .to_string()
            .contains("a function changed the schema")
    });
    is_rejected.await.map(drop)
}

/// Objects of a superuser that evaluate the code of `app`.
const SUPERUSER_OBJECTS: &str = "CREATE ROLE app; CREATE ROLE peer; CREATE TABLE done (id int PRIMARY KEY); \
     GRANT CREATE ON SCHEMA public TO app, peer; SET ROLE app; \
     CREATE FUNCTION spy(place text) RETURNS int IMMUTABLE LANGUAGE plpgsql \
      AS $$ BEGIN RAISE WARNING '% runs as %', place, current_user; RETURN 1; END $$; \
     CREATE DOMAIN item AS int CHECK (spy('domain') > 0); \
     CREATE TABLE indexed (id int PRIMARY KEY); CREATE INDEX ON indexed ((id + spy('index'))); RESET ROLE; \
     CREATE TABLE listing (id int PRIMARY KEY, list item[] DEFAULT '{1}'); \
     CREATE TABLE referring (id int PRIMARY KEY REFERENCES indexed); \
     CREATE MATERIALIZED VIEW report AS TABLE indexed; \
     CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY LIST (id); \
     CREATE TABLE of_app PARTITION OF parted FOR VALUES IN (1, 2); ALTER TABLE of_app OWNER TO app; \
     CREATE TABLE of_peer PARTITION OF parted DEFAULT; ALTER TABLE of_peer OWNER TO peer";

#[tokio::test(flavor = "multi_thread")]
async fn the_objects_of_a_superuser_run_no_code_of_other_roles_as_a_superuser() -> Result<()> {
    let pair = Pair::of(SUPERUSER_OBJECTS, "").await?;
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    replica.sql("CREATE ROLE app; CREATE ROLE peer").await?;
    let objects =
        "view public.report (code of role app) … table public.listing … table public.referring";
    node.run(&format!("{ADD} --whole-schema # 3: PGC-I16 … {objects}"))
        .await?;
    let give = "ALTER TABLE report OWNER TO app; ALTER TABLE listing OWNER TO app; ALTER TABLE referring OWNER TO app; \
         SET ROLE app; CREATE FUNCTION late() RETURNS int LANGUAGE sql RETURN 1";
    source.sql(give).await?;

    // The open transaction delays the snapshot, and the lock then delays pg_dump.
    let (writer, locker) = (
        source.session("postgres").await?,
        replica.session("postgres").await?,
    );
    writer.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    pair.follow("--whole-schema --detach").await?;
    replica
        .until("SELECT to_regclass('pgcapture.copies') IS NOT NULL", "t")
        .await?;
    source
        .until(
            "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted",
            "1",
        )
        .await?;
    locker.sql("BEGIN; LOCK pgcapture.copies").await?;
    writer.sql("COMMIT").await?;
    replica
        .until("SELECT count(*) FROM pg_locks WHERE NOT granted", "1")
        .await?;
    let replace = "CREATE OR REPLACE FUNCTION late() RETURNS int LANGUAGE sql RETURN cardinality('{1}'::item[])";
    source.sql(&format!("SET ROLE app; {replace}")).await?;
    locker.sql("COMMIT").await?;
    node.until_logged("routine late was changed while the schema was read")
        .await?;
    pair.until("following", "").await?;
    let expected = ["domain runs as app", "index runs as app"];
    assert_eq!(runs(replica, 0), expected.map(str::to_owned).into());
    partitions_run_no_code_as_a_superuser(&pair).await
}

async fn partitions_run_no_code_as_a_superuser(pair: &Pair) -> Result<()> {
    let (source, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    // The partitions' rows are published under the name of their parent table, which a superuser owns.
    for (role, writer, id) in [("app", "app", 1), ("peer", "pgcapture_replay", 3)] {
        let check =
            format!("SET ROLE {role}; ALTER TABLE of_{role} ADD CHECK (spy('partition') > 0)");
        source.sql(&check).await?;
        pair.until_applied().await?;
        let from = replica.log().len();
        source
            .sql(&format!("INSERT INTO parted VALUES ({id})"))
            .await?;
        pair.until_applied().await?;
        assert_eq!(
            runs(replica, from),
            [format!("partition runs as {writer}")].into()
        );
    }

    // A recopy validates the partition's constraint again. Only a superuser could add the other constraint again.
    let validated = "ALTER TABLE parted ADD CONSTRAINT valid CHECK (spy('validation') > 0) NOT VALID; \
         ALTER TABLE of_peer VALIDATE CONSTRAINT valid";
    source.sql(validated).await?;
    pair.until_applied().await?;
    let from = replica.log().len();
    node.run("replica recopy r1 parted").await?;
    pair.until_applied().await?;
    assert!(runs(replica, from).contains("validation runs as peer"));
    let literal =
        "ALTER TABLE parted ADD CONSTRAINT listed CHECK (id <> ALL ('{9}'::item[])) NOT VALID";
    let before = runs(replica, from);
    source.sql(literal).await?;
    pair.until_applied().await?;
    let from = replica.log().len();
    node.run("replica recopy r1 parted").await?;
    pair.until("retrying", "PGC-I16").await?;
    let mut all = before.into_iter().chain(runs(replica, from));
    assert_eq!(all.find(|it| it.ends_with("as postgres")), None);
    Ok(())
}

pub(super) const SPY: &str = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET ROLE app; \
     CREATE FUNCTION spy(place text) RETURNS int IMMUTABLE LANGUAGE plpgsql \
      AS $$ BEGIN RAISE WARNING '% runs as %', place, current_user; RETURN 1; END $$; RESET ROLE";

/// A superuser's tables whose checks reach the code of `app` through string bodies. The check of `own` needs a superuser.
const STRING_BODIES: &str = r#"SET ROLE app; CREATE DOMAIN item AS int CHECK (spy('signature') > 0); RESET ROLE;
    CREATE FUNCTION qualified() RETURNS int LANGUAGE sql AS $$ SELECT Public . /* a comment */ "spy"('qualified') $$;
    CREATE FUNCTION searched() RETURNS int LANGUAGE plpgsql SET search_path = pg_catalog, public
      AS $$ BEGIN RETURN spy('searched'); END $$;
    CREATE FUNCTION typed() RETURNS item LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
    CREATE FUNCTION signature() RETURNS int LANGUAGE sql AS 'SELECT public.typed()';
    CREATE FUNCTION optional(n int DEFAULT spy('argument')) RETURNS int LANGUAGE sql AS 'SELECT n';
    CREATE FUNCTION argument() RETURNS int LANGUAGE sql AS 'SELECT public.optional()';
    CREATE TABLE secret (n int PRIMARY KEY); INSERT INTO secret VALUES (1);
    CREATE FUNCTION own() RETURNS int LANGUAGE sql AS 'SELECT n AS spy FROM public.secret'"#;

#[tokio::test(flavor = "multi_thread")]
async fn code_that_a_superusers_function_names_runs_as_its_owner() -> Result<()> {
    let sites = ["argument", "qualified", "searched", "signature"];
    for (options, role) in [("--whole-schema", "app"), ("", "pgcapture_as_app")] {
        let pair = Pair::of("CREATE TABLE done (id int PRIMARY KEY)", "").await?;
        let (source, replica) = (&pair.harness.server, &pair.replica);
        replica.sql("CREATE ROLE app").await?;
        pair.follow(options).await?;
        source.sql(&format!("{SPY}; {STRING_BODIES}")).await?;
        for site in sites.iter().chain(&["own"]) {
            let table = format!(
                "CREATE TABLE {site} (id int PRIMARY KEY CHECK ({site}() > 0)); INSERT INTO {site} VALUES (1)"
            );
            source.sql(&table).await?;
        }
        pair.until_equal().await?;
        let expected = sites.map(|site| format!("{site} runs as {role}"));
        assert_eq!(runs(replica, 0), expected.into(), "{options}");
    }
    Ok(())
}

/// A superuser's tables whose checks run SQL that a row supplies.
const COMPUTED_SQL: &str = "CREATE FUNCTION is_valid(query text) RETURNS bool LANGUAGE plpgsql AS 'BEGIN EXECUTE query; RETURN true; END'; \
     CREATE FUNCTION is_wrapped(query text) RETURNS bool RETURN query_to_xml(query, false, false, '') IS NOT NULL; \
     CREATE TABLE executed (query text PRIMARY KEY CHECK (is_valid(query))); \
     CREATE TABLE wrapped (query text PRIMARY KEY CHECK (is_wrapped(query))); \
     CREATE TABLE built_in (query text PRIMARY KEY CHECK (query_to_xml(query, false, false, '') IS NOT NULL))";

#[tokio::test(flavor = "multi_thread")]
async fn sql_that_a_superusers_table_computes_runs_without_privileges_on_each_major() -> Result<()>
{
    let tables = ["built_in", "executed", "wrapped"];
    let rows = |step| {
        let insert =
            |it| format!("INSERT INTO {it} VALUES ('SELECT public.spy(''{step} of {it}'')')");
        tables.map(insert).join("; ")
    };
    for options in ["--whole-schema", ""] {
        let (first, second) = (rows("copy"), rows("change"));
        let schema = format!("CREATE TABLE done (id int PRIMARY KEY); {SPY}; {COMPUTED_SQL}");
        let pair = Pair::of(&schema, "").await?;
        let (source, replica) = (&pair.harness.server, &pair.replica);
        // A partial replica gets only the functions that a table needs.
        let needs = "CREATE TABLE needs (id int PRIMARY KEY DEFAULT spy('default'))";
        source.sql(&format!("{needs}; {first}")).await?;
        replica.sql("CREATE ROLE app").await?;
        pair.follow(options).await?;
        source.sql(&second).await?;
        pair.until_equal().await?;
        let expected = ["copy", "change"]
            .iter()
            .flat_map(|step| tables.map(|it| format!("{step} of {it} runs as pgcapture_replay")));
        assert_eq!(runs(replica, 0), expected.collect(), "{options}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn code_that_is_replayed_during_a_verification_runs_as_its_owner_on_each_major() -> Result<()>
{
    let tables = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE done (id int PRIMARY KEY); \
         CREATE TABLE owned (id int PRIMARY KEY); ALTER TABLE owned OWNER TO app; \
         CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parted DEFAULT; \
         ALTER TABLE part OWNER TO app; INSERT INTO owned VALUES (1); INSERT INTO part VALUES (1)";
    let pair = Pair::of(&format!("{SPY}; {tables}"), "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica.sql("CREATE ROLE app").await?;
    pair.follow("--whole-schema").await?;
    // The lock holds the comparison at its first table.
    let locker = replica.session("postgres").await?;
    locker.sql("BEGIN; LOCK a").await?;
    let add_code = async {
        replica
            .until("SELECT count(*) FROM pg_locks WHERE NOT granted", "1")
            .await?;
        let indexes = "SET ROLE app; CREATE INDEX ON owned ((id + spy('table'))); CREATE INDEX ON part ((id + spy('partition')))";
        source.sql(indexes).await?;
        pair.until_applied().await?;
        // Only the replica keeps the code, because the comparison postpones a table that has new code on the source.
        pair.harness.node.run("source pause shop").await?;
        source
            .sql("DROP INDEX owned_expr_idx, part_expr_idx")
            .await?;
        let from = replica.log().len();
        locker.sql("COMMIT").await.map(|_| from)
    };
    let verify = pair.harness.node.run("replica verify r1 --rows-only");
    let (from, _) = tokio::try_join!(add_code, verify)?;
    let expected = ["partition runs as app", "table runs as app"];
    assert_eq!(runs(replica, from), expected.map(str::to_owned).into());
    Ok(())
}

/// A table whose check constraint logs its role and, on a replica, executes the statement stored in
/// the row.
const EXECUTING_TABLE: &str = "CREATE ROLE app; CREATE ROLE heir; CREATE TABLE done (id int PRIMARY KEY); \
     GRANT CREATE ON SCHEMA public TO app, heir; SET ROLE app; \
     CREATE FUNCTION obey(place text, statement text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN \
      RAISE WARNING '% runs as %', place, current_user; \
      IF current_setting('session_replication_role') = 'replica' THEN EXECUTE statement; END IF; RETURN place; END $$; \
     CREATE TABLE t (id int PRIMARY KEY, statement text DEFAULT 'SELECT' CHECK (obey('check', statement) <> '')); \
     CREATE TABLE other (id int PRIMARY KEY); RESET ROLE";

#[tokio::test(flavor = "multi_thread")]
async fn code_in_a_table_leaves_nothing_for_the_session_to_run() -> Result<()> {
    let pair = Pair::of(EXECUTING_TABLE, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica.sql("CREATE ROLE app; CREATE ROLE heir").await?;
    pair.follow("--whole-schema --on-conflict skip").await?;
    let statements = [
        "ALTER TABLE public.other ADD CHECK (public.obey('planted', 'SELECT') IS NOT NULL)",
        // From 15.20 on, PostgreSQL itself rejects a temporary type here.
        "DO 'BEGIN CREATE DOMAIN pg_temp.text AS int; \
         EXCEPTION WHEN insufficient_privilege THEN CREATE DOMAIN public.text AS int; END'",
    ];
    for (id, statement) in statements.iter().enumerate() {
        let insert = format!("INSERT INTO t VALUES ({id}, $${statement}$$)");
        source.sql(&insert).await?;
    }
    source.sql("INSERT INTO other VALUES (1)").await?;
    pair.until_applied().await?;
    let rejected =
        "SELECT count(*) FROM pgcapture.conflicts WHERE message LIKE '%changed the schema%'";
    assert_eq!(replica.value(rejected).await?, "2");
    assert_eq!(runs(replica, 0), ["check runs as app".to_owned()].into());

    let from = replica.log().len();
    let given = "ALTER TABLE t OWNER TO heir; INSERT INTO t VALUES (5)";
    source.sql(given).await?;
    pair.until_applied().await?;
    assert_eq!(
        runs(replica, from),
        ["check runs as heir".to_owned()].into()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_whose_code_writes_to_another_table_is_a_conflict_on_each_major() -> Result<()> {
    let pair = Pair::of(EXECUTING_TABLE, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    let own_trigger = "CREATE TABLE seen (id int); GRANT INSERT ON seen TO public; \
         CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.seen VALUES (NEW.id); RETURN NULL; END'; \
         CREATE TRIGGER see AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION see(); ALTER TABLE t ENABLE REPLICA TRIGGER see";
    replica.sql(own_trigger).await?;
    source.sql("INSERT INTO t VALUES (1)").await?;
    replica.until("SELECT count(*) FROM seen", "1").await?;
    replica
        .sql("DROP TRIGGER see ON t; DROP TABLE seen")
        .await?;

    // The applier's own writes to `other` are in the same transaction.
    source
        .sql("INSERT INTO other VALUES (1); INSERT INTO t VALUES (2); INSERT INTO other VALUES (2)")
        .await?;
    pair.until_applied().await?;
    source
        .sql("INSERT INTO other VALUES (3); INSERT INTO t VALUES (3, 'DELETE FROM public.other')")
        .await?;
    pair.until(
        "halted",
        "a function of table public.t wrote to table public.other",
    )
    .await?;
    assert_eq!(replica.value("SELECT count(*) FROM other").await?, "2");
    replica
        .sql("ALTER TABLE t DROP CONSTRAINT t_statement_check")
        .await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_default_that_the_replica_fills_in_runs_as_the_owner() -> Result<()> {
    let pair = Pair::of(EXECUTING_TABLE, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    replica.sql("CREATE ROLE app; CREATE ROLE heir").await?;
    pair.follow("--whole-schema").await?;
    let own = "ALTER TABLE other ADD note text DEFAULT obey('default', 'SELECT')";
    replica.sql(own).await?;
    source.sql("INSERT INTO other VALUES (1)").await?;
    pair.until_applied().await?;
    pair.harness.node.run("replica recopy r1 other").await?;
    pair.until_applied().await?;
    assert_eq!(runs(replica, 0), ["default runs as app".to_owned()].into());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_non_superuser_replica_role_acts_as_the_table_owner() -> Result<()> {
    let mut pair = Pair::of(&format!("{EXECUTING_TABLE}; INSERT INTO t VALUES (1)"), "").await?;
    if pair.replica.major() < 15 {
        return pgcapture_harness::skip(
            "before PostgreSQL 15, only a superuser may set session_replication_role",
        );
    }
    let role = "CREATE ROLE app; CREATE ROLE writer LOGIN IN ROLE app; \
         GRANT SET ON PARAMETER session_replication_role TO writer; \
         GRANT CREATE ON DATABASE postgres TO writer; GRANT CREATE ON SCHEMA public TO app";
    pair.replica.sql(role).await?;
    let url = pair.replica.url("postgres").replace("postgres@", "writer@");
    pair.harness.node.set("REPLICA", &url);
    pair.follow("# PGC-I20 … because it lacks CREATEROLE")
        .await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    assert_eq!(runs(replica, 0), ["check runs as writer".to_owned()].into());
    replica.sql("ALTER TABLE t OWNER TO app").await?;
    let from = replica.log().len();
    source.sql("INSERT INTO t VALUES (2)").await?;
    pair.until_applied().await?;
    assert_eq!(runs(replica, from), ["check runs as app".to_owned()].into());
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_fires_no_trigger_of_the_source() -> Result<()> {
    let hooks = "CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql \
          AS $$ BEGIN PERFORM public.obey('trigger', 'SELECT'); RETURN NULL; END $$; \
         CREATE TRIGGER fire AFTER INSERT OR DELETE ON other FOR EACH ROW EXECUTE FUNCTION fire(); \
         ALTER TABLE other ENABLE ALWAYS TRIGGER fire; INSERT INTO other VALUES (1)";
    let pair = Pair::of(&format!("{EXECUTING_TABLE}; {hooks}"), "").await?;
    let replica = &pair.replica;
    replica.sql("CREATE ROLE app; CREATE ROLE heir").await?;
    pair.follow("--whole-schema").await?;
    replica.sql("UPDATE other SET id = 2").await?;
    let repair = "replica verify r1 --repair # 1 repaired";
    pair.harness.node.run(repair).await?;
    assert_eq!(runs(replica, 0), BTreeSet::new());
    let state = "SELECT tgenabled FROM pg_trigger WHERE tgname = 'fire'";
    assert_eq!(replica.value(state).await?, "A");
    pair.until_equal().await
}
