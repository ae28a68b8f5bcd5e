//! Tests that setting up a source never breaks the application. INSERT, UPDATE and DELETE must work
//! on every kind of table before and after setup, and on tables created later.

use std::collections::BTreeMap;

use pgcapture_actors::postgres::catalog::{self, SourceRequest};
use pgcapture_engine::tables::coverage::{Coverage, MissingReason};

use super::source::Source;
use crate::support::server::{Address as _, Sql as _, V18, connect};

/// A table layout that applications use, and a workload for it.
struct Shape {
    name: &'static str,
    make: &'static str,
    /// Workload that runs before the source is set up, after it, and after `later`.
    work: &'static str,
    /// Schema changes that the application makes after setup.
    later: &'static str,
    /// Space-separated tables that must be captured after setup.
    captured: &'static str,
}

const SHAPES: &[Shape] = &[
    Shape {
        name: "inheritance, the child excluded and without key",
        make: "CREATE TABLE par (id int PRIMARY KEY, v int); CREATE TABLE par_out () INHERITS (par)",
        work: "INSERT INTO par VALUES (1, 1); INSERT INTO par_out VALUES (2, 1); \
               UPDATE par SET v = 2; DELETE FROM par",
        later: "CREATE TABLE par_late () INHERITS (par); INSERT INTO par_late VALUES (3, 1)",
        captured: "par",
    },
    Shape {
        name: "partitions at two levels, more of them later",
        make: "CREATE TABLE two (id int, v int, PRIMARY KEY (id)) PARTITION BY RANGE (id); \
               CREATE TABLE two_1 PARTITION OF two FOR VALUES FROM (0) TO (10) PARTITION BY RANGE (id); \
               CREATE TABLE two_1_a PARTITION OF two_1 FOR VALUES FROM (0) TO (10); \
               CREATE TABLE two_2 PARTITION OF two FOR VALUES FROM (10) TO (20); \
               CREATE TABLE joins (id int NOT NULL, v int)",
        work: "INSERT INTO two VALUES (1, 1), (11, 1); UPDATE two SET v = 2; \
               UPDATE two SET id = 12 WHERE id = 1; DELETE FROM two; \
               INSERT INTO joins VALUES (31, 1); UPDATE joins SET v = 2; DELETE FROM joins",
        later: "CREATE TABLE two_3 PARTITION OF two FOR VALUES FROM (20) TO (30); \
                ALTER TABLE two ATTACH PARTITION joins FOR VALUES FROM (30) TO (40); \
                ALTER TABLE two DETACH PARTITION two_2; INSERT INTO two_2 VALUES (1, 1); \
                UPDATE two_2 SET v = 2; DELETE FROM two_2; \
                CREATE TABLE two_4 PARTITION OF two FOR VALUES FROM (10) TO (20); \
                INSERT INTO two VALUES (21, 1), (31, 1); UPDATE two SET v = 2; DELETE FROM two",
        captured: "two",
    },
    Shape {
        name: "partitions without key, one with an identity of its own",
        make: "CREATE TABLE log (id int, v int) PARTITION BY RANGE (id); \
               CREATE TABLE log_1 PARTITION OF log FOR VALUES FROM (0) TO (10); \
               CREATE TABLE log_2 PARTITION OF log FOR VALUES FROM (10) TO (20); \
               ALTER TABLE log REPLICA IDENTITY FULL; ALTER TABLE log_1 REPLICA IDENTITY FULL",
        work: "INSERT INTO log VALUES (1, 1), (11, 1); UPDATE log SET v = 2; \
               UPDATE log SET id = 12 WHERE id = 1; DELETE FROM log",
        later: "CREATE TABLE log_3 PARTITION OF log FOR VALUES FROM (20) TO (30); \
                INSERT INTO log VALUES (21, 1); UPDATE log SET v = 2; DELETE FROM log",
        captured: "log_1",
    },
    Shape {
        name: "leaves with other identities than the table above",
        make: "CREATE TABLE own (id int PRIMARY KEY, v int NOT NULL) PARTITION BY RANGE (id); \
               CREATE TABLE own_1 PARTITION OF own FOR VALUES FROM (0) TO (10); \
               CREATE TABLE own_2 PARTITION OF own FOR VALUES FROM (10) TO (20); \
               CREATE UNIQUE INDEX own_v ON own_1 (v); \
               ALTER TABLE own_1 REPLICA IDENTITY USING INDEX own_v; \
               ALTER TABLE own_2 REPLICA IDENTITY NOTHING",
        work: "INSERT INTO own VALUES (1, 1), (11, 1); UPDATE own SET v = 2; DELETE FROM own",
        later: "SELECT 1",
        captured: "own_1",
    },
    Shape {
        name: "no key, a key that is checked late, an identity whose index is gone",
        make: "CREATE TABLE bare (id int, v int); CREATE TABLE late (id int PRIMARY KEY DEFERRABLE, v int); \
               CREATE TABLE gone (id int NOT NULL UNIQUE, v int); \
               ALTER TABLE gone REPLICA IDENTITY USING INDEX gone_id_key; \
               ALTER TABLE gone DROP CONSTRAINT gone_id_key",
        work: "INSERT INTO bare VALUES (1, 1); UPDATE bare SET v = 2; DELETE FROM bare; \
               INSERT INTO late VALUES (1, 1); UPDATE late SET v = 2; DELETE FROM late; \
               INSERT INTO gone VALUES (1, 1); UPDATE gone SET v = 2; DELETE FROM gone",
        later: "SELECT 1",
        captured: "",
    },
    Shape {
        name: "generated columns in the key, beside it and in the full row",
        make: "CREATE TABLE gen_key (id int, g int GENERATED ALWAYS AS (id + 1) STORED, PRIMARY KEY (g)); \
               CREATE TABLE gen_beside (id int, g int GENERATED ALWAYS AS (id + 1) STORED, \
                 PRIMARY KEY (id) INCLUDE (g)); \
               CREATE TABLE gen_full (id int, g int GENERATED ALWAYS AS (id + 1) STORED); \
               ALTER TABLE gen_full REPLICA IDENTITY FULL",
        work: "INSERT INTO gen_key VALUES (1); UPDATE gen_key SET id = 2; DELETE FROM gen_key; \
               INSERT INTO gen_beside VALUES (1); UPDATE gen_beside SET id = 2; DELETE FROM gen_beside; \
               INSERT INTO gen_full VALUES (1); UPDATE gen_full SET id = 2; DELETE FROM gen_full",
        later: "SELECT 1",
        captured: "gen_beside",
    },
    Shape {
        name: "unlogged and temporary",
        make: "CREATE UNLOGGED TABLE quick (id int, v int); CREATE TEMP TABLE brief (id int, v int); \
               CREATE TABLE mixed (id int PRIMARY KEY, v int) PARTITION BY RANGE (id); \
               CREATE UNLOGGED TABLE mixed_1 PARTITION OF mixed FOR VALUES FROM (0) TO (10)",
        work: "INSERT INTO quick VALUES (1, 1); UPDATE quick SET v = 2; DELETE FROM quick; \
               INSERT INTO brief VALUES (1, 1); UPDATE brief SET v = 2; DELETE FROM brief; \
               INSERT INTO mixed VALUES (1, 1); UPDATE mixed SET v = 2; DELETE FROM mixed",
        later: "SELECT 1",
        captured: "mixed",
    },
    Shape {
        name: "an excluded partition",
        make: "CREATE TABLE most (id int PRIMARY KEY, v int) PARTITION BY RANGE (id); \
               CREATE TABLE most_1 PARTITION OF most FOR VALUES FROM (0) TO (10); \
               CREATE TABLE most_out PARTITION OF most FOR VALUES FROM (10) TO (20)",
        work: "INSERT INTO most VALUES (1, 1), (11, 1); UPDATE most SET v = 2; DELETE FROM most",
        later: "SELECT 1",
        captured: "most_1",
    },
];

/// A foreign table's changes happen on another server. Here that is the same server.
const FOREIGN: Shape = Shape {
    name: "foreign tables, one of them a partition",
    make: "CREATE TABLE far (id int, v int); CREATE TABLE near (id int, v int) PARTITION BY RANGE (id); \
           CREATE TABLE near_1 PARTITION OF near FOR VALUES FROM (0) TO (10); \
           ALTER TABLE near_1 REPLICA IDENTITY FULL; \
           CREATE FOREIGN TABLE near_far PARTITION OF near FOR VALUES FROM (10) TO (20) \
             SERVER here OPTIONS (table_name 'far')",
    work: "INSERT INTO near VALUES (1, 1), (11, 1); UPDATE near SET v = 2; DELETE FROM near",
    later: "SELECT 1",
    captured: "near_1",
};

fn request() -> SourceRequest {
    SourceRequest {
        plugin: pgcapture_engine::decode::plugin::Plugin::Pgoutput,
        slot: "s".to_owned(),
        publication: "own".to_owned(),
        tables: vec!["public.*".to_owned()],
        excludes: vec!["*_out".to_owned(), "t".to_owned()],
    }
}

async fn assert_workload_succeeds(source: &mut Source, shapes: &[&Shape], when: &str) {
    for shape in shapes {
        let done = source.sql.batch_execute(shape.work).await;
        assert!(done.is_ok(), "{when}: {}: {done:?}", shape.name);
    }
}

/// Plans the source, runs the planned statements and returns the resulting coverage.
async fn set_up(source: &mut Source, request: &SourceRequest) -> Coverage {
    let plan = source.plan(request).await;
    for statement in &plan.statements {
        source.run(statement).await;
    }
    let again = source.plan(request).await;
    assert_eq!(again.statements, [""; 0]);
    again.coverage
}

fn names(coverage: &Coverage) -> Vec<&str> {
    let captured = coverage.captured.iter();
    captured.map(|it| it.table.table.as_str()).collect()
}

#[tokio::test]
async fn the_application_works_on_tables_of_every_shape_on_each_major() {
    let mut source = Source::start().await;
    let version = source.sql.server_version();
    let mut shapes: Vec<&Shape> = SHAPES.iter().collect();
    let wrapper = "SELECT 1 FROM pg_available_extensions WHERE name = 'postgres_fdw'";
    if !source.sql.run(wrapper).await.is_empty() {
        let port = source.server.port();
        let here = format!(
            "CREATE EXTENSION postgres_fdw; CREATE SERVER here FOREIGN DATA WRAPPER postgres_fdw \
             OPTIONS (host '127.0.0.1', port '{port}', dbname 'postgres'); \
             CREATE USER MAPPING FOR postgres SERVER here OPTIONS (user 'postgres')"
        );
        source.run(&here).await;
        shapes.push(&FOREIGN);
    }
    for shape in &shapes {
        source.run(shape.make).await;
    }
    assert_workload_succeeds(&mut source, &shapes, "before").await;
    let coverage = set_up(&mut source, &request()).await;
    assert_workload_succeeds(&mut source, &shapes, "after").await;
    let wanted = shapes.iter();
    let wanted = wanted.flat_map(|shape| shape.captured.split_whitespace());
    let mut wanted: Vec<_> = wanted.collect();
    if version < V18 {
        // Before PostgreSQL 18, generated columns in a replica identity are not a problem.
        wanted.extend(["gen_full", "gen_key"]);
    }
    wanted.sort_unstable();
    assert_eq!(names(&coverage), wanted);
    assert!(
        coverage
            .captured
            .iter()
            .all(|it| it.write_blocked.is_empty())
    );

    for shape in &shapes {
        source.run(shape.later).await;
    }
    assert_workload_succeeds(&mut source, &shapes, "later").await;
    set_up(&mut source, &request()).await;
    assert_workload_succeeds(&mut source, &shapes, "what came later is captured too").await;
}

/// Running the statement suggested for an uncaptured table must get the table captured and keep the
/// application working.
#[tokio::test]
async fn following_the_suggested_sql_makes_a_table_captured() {
    let mut source = Source::start().await;
    let shapes: Vec<&Shape> = SHAPES.iter().collect();
    for shape in &shapes {
        source.run(shape.make).await;
    }
    let mut advised = BTreeMap::new();
    // One statement may not be enough, for example with `REPLICA IDENTITY FULL` and unpublished
    // generated columns.
    for _ in 0..3 {
        let coverage = set_up(&mut source, &request()).await;
        for missing in coverage.missing {
            let Some(help) = missing.help else {
                continue;
            };
            assert!(help.ends_with(';'), "{help}");
            source.run(&help).await;
            advised.insert(missing.table.table, missing.reason);
        }
    }
    let coverage = set_up(&mut source, &request()).await;
    assert_eq!(coverage.missing, []);
    for table in ["bare", "late", "gone", "log_2", "own_2", "quick"] {
        assert!(advised.contains_key(table), "{table}: {advised:?}");
        let whole = table.split('_').next().unwrap_or_default();
        let names = names(&coverage);
        assert!(
            names.contains(&table) || names.contains(&whole),
            "{table}: {names:?}"
        );
    }
    assert_workload_succeeds(&mut source, &shapes, "after what was advised").await;
}

/// A role that may not publish a table gets a statement to pass to a role that may.
#[tokio::test]
async fn the_suggested_sql_publishes_a_table_of_another_owner() {
    let mut source = Source::start().await;
    source
        .run(
            "CREATE ROLE app; CREATE ROLE reader LOGIN REPLICATION; GRANT CREATE ON DATABASE postgres TO reader; \
             CREATE TABLE theirs (id int PRIMARY KEY); ALTER TABLE theirs OWNER TO app; \
             CREATE TABLE ours (id int PRIMARY KEY); ALTER TABLE ours OWNER TO reader",
        )
        .await;
    let config = source.server.config_as("reader", "postgres");
    let mut reader = connect(&config).await;
    let plan = catalog::plan_source(&mut reader, &request()).await.unwrap();
    // The printed statement is meant for the tables' owners.
    assert!(plan.statements[0].contains("\"theirs\""));
    assert!(reader.batch_execute(&plan.statements[0]).await.is_err());
    let ours = "CREATE PUBLICATION own FOR TABLE ours";
    reader.run(ours).await;
    let plan = catalog::plan_source(&mut reader, &request()).await.unwrap();
    assert_eq!(names(&plan.coverage), ["ours"]);
    let missing = &plan.coverage.missing[0];
    assert_eq!(missing.reason, MissingReason::OtherOwner("app".to_owned()));
    source.run(missing.help.as_ref().unwrap()).await;
    let plan = catalog::plan_source(&mut reader, &request()).await.unwrap();
    assert_eq!(names(&plan.coverage), ["ours", "theirs"]);
}
