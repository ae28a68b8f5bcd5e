//! Tables whose values change because of a statement that does not name them.

use pgcapture_harness::{Result, Stop};

use super::pair::Pair;

const TYPES: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE TYPE mood AS ENUM ('ok'); \
     CREATE TYPE address AS (zip int, street text); CREATE TABLE people (id int PRIMARY KEY, m mood, home address); \
     INSERT INTO people VALUES (0, 'ok')";

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_copied_only_if_rows_can_arrive_in_a_types_earlier_form_on_each_major()
-> Result<()> {
    let pair = Pair::of(TYPES, "").await?;
    pair.follow("").await?;
    let source = &pair.harness.server;
    let row_version = "SELECT xmin FROM people";
    let before = pair.replica.value(row_version).await?;
    let harmless = "ALTER TYPE mood RENAME VALUE 'ok' TO 'fine'; ALTER TYPE mood ADD VALUE 'sad'; \
         ALTER TYPE address RENAME ATTRIBUTE zip TO code; ALTER TYPE address ADD ATTRIBUTE city text";
    source.sql(harmless).await?;
    pair.until_applied().await?;
    assert_eq!(pair.replica.value(row_version).await?, before);

    // The writer commits last. It starts before the statement, or between the statement and its commit.
    let (writer, migration) = (
        source.session("postgres").await?,
        source.session("postgres").await?,
    );
    for (writes_first, row, change) in [
        (true, "1, 'fine'", "mood RENAME VALUE 'fine' TO 'good'"),
        (
            true,
            "2, NULL, '(1,a,b)'",
            "address ADD ATTRIBUTE floor int",
        ),
        (
            false,
            "3, 'good'",
            "mood RENAME VALUE 'good' TO 'glad'; ALTER TYPE mood ADD VALUE 'good'",
        ),
        (
            false,
            "4, 'glad'",
            r"mood RENAME VALUE E'gl\x61d' TO 'calm'; ALTER TYPE mood RENAME VALUE 'sad' TO 'glad'",
        ),
        (
            false,
            "5, NULL, '(1,a,b,2)'",
            "address DROP ATTRIBUTE floor, ADD ATTRIBUTE door int",
        ),
    ] {
        source
            .until(
                "SELECT count(*) FROM pgcapture.ddl_state WHERE kind = 'type'",
                "0",
            )
            .await?;
        // A session that has not cached a composite type would wait for the migration.
        let insert = format!("BEGIN; INSERT INTO people VALUES ({row})");
        writer.sql(&format!("{insert}; ROLLBACK")).await?;
        let mut steps = [
            (&migration, format!("BEGIN; ALTER TYPE {change}")),
            (&writer, insert),
        ];
        steps.rotate_left(usize::from(writes_first));
        for (session, sql) in steps {
            session.sql(&sql).await?;
        }
        migration.sql("COMMIT").await?;
        writer.sql("COMMIT").await?;
        pair.until_applied().await?;
        assert_eq!(pair.row_differences().await?, [""; 0], "{change}");
    }
    change_types_above_read_committed(&pair).await
}

async fn change_types_above_read_committed(pair: &Pair) -> Result<()> {
    let source = &pair.harness.server;
    let (writer, migration) = (
        source.session("postgres").await?,
        source.session("postgres").await?,
    );
    // Two serializable changes of unrelated types both commit.
    let begin = "BEGIN ISOLATION LEVEL SERIALIZABLE; ALTER TYPE";
    migration
        .sql(&format!("{begin} mood RENAME VALUE 'good' TO 'fair'"))
        .await?;
    writer
        .sql(&format!("{begin} address ADD ATTRIBUTE bell int"))
        .await?;
    migration.sql("COMMIT").await?;
    writer.sql("COMMIT").await?;
    pair.until_applied().await?;

    // The migration's snapshot does not see the writer's table.
    migration
        .sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await?;
    source
        .sql("CREATE TABLE pets (id int PRIMARY KEY, m mood)")
        .await?;
    writer
        .sql("BEGIN; INSERT INTO pets VALUES (1, 'calm')")
        .await?;
    let reuse =
        "ALTER TYPE mood RENAME VALUE 'calm' TO 'quiet'; ALTER TYPE mood ADD VALUE 'calm'; COMMIT";
    migration.sql(reuse).await?;
    writer.sql("COMMIT").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_loses_no_report_of_a_changed_type() -> Result<()> {
    let mut pair = Pair::of(TYPES, "").await?;
    pair.follow("").await?;
    pair.harness.node.run("source pause shop").await?;
    let source = &mut pair.harness.server;
    let (writer, migration) = (
        source.session("postgres").await?,
        source.session("postgres").await?,
    );
    writer
        .sql("BEGIN; INSERT INTO people VALUES (1, 'ok')")
        .await?;
    migration.sql("BEGIN; CREATE TABLE pets (id int PRIMARY KEY, m mood); INSERT INTO pets VALUES (1, 'ok')").await?;
    source
        .sql("ALTER TYPE mood RENAME VALUE 'ok' TO 'fine'; ALTER TYPE mood ADD VALUE 'ok'")
        .await?;
    writer.sql("COMMIT").await?;
    migration.sql("SET synchronous_commit = on; COMMIT").await?;
    source.restart(Stop::Immediate).await?;
    pair.harness.node.run("source resume shop").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_type_changes_while_an_open_migration_has_started_to_use_it_on_each_major() -> Result<()>
{
    let schema = "CREATE TYPE state AS ENUM ('open'); CREATE TYPE address AS (zip int, street text); \
         CREATE TABLE users (id int PRIMARY KEY); INSERT INTO users VALUES (1)";
    let pair = Pair::of(schema, "").await?;
    let composite_waits = pair.locks_used_objects().await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let migration = source.session("postgres").await?;
    let first = "BEGIN; CREATE TABLE orders (id int PRIMARY KEY, states state[]); INSERT INTO orders VALUES (1, '{open}'); \
         ALTER TABLE users ADD home address; UPDATE users SET home = ROW(1, 'Main Street')";
    migration.sql(first).await?;
    let labels =
        "ALTER TYPE state RENAME VALUE 'open' TO 'legacy'; ALTER TYPE state ADD VALUE 'open'";
    let attributes = "ALTER TYPE address DROP ATTRIBUTE street, ADD ATTRIBUTE country text";
    if composite_waits {
        source.sql(labels).await?;
        migration.sql(&format!("COMMIT; {attributes}")).await?;
    } else {
        source.sql(&format!("{labels}; {attributes}")).await?;
        migration.sql("COMMIT").await?;
    }
    pair.replica
        .until("SELECT to_regclass('orders') IS NOT NULL", "t")
        .await?;
    let values = "SELECT concat(states, home) FROM orders, users";
    pair.replica.until(values, "{legacy}(1,)").await?;
    source
        .until(
            "SELECT count(*) FROM pgcapture.ddl_state WHERE kind = 'migration'",
            "0",
        )
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_tables_and_children_newer_than_the_snapshot_get_the_sources_default_on_each_major()
-> Result<()> {
    let schema = "CREATE DOMAIN created AS timestamptz DEFAULT now(); CREATE TYPE shape AS (id int); \
         CREATE TABLE typed OF shape (PRIMARY KEY (id)); INSERT INTO typed VALUES (1); CREATE TABLE parent (id int PRIMARY KEY)";
    let pair = Pair::of(schema, "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let migration = source.session("postgres").await?;
    migration
        .sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await?;
    source
        .sql(
            "CREATE TABLE child (PRIMARY KEY (id)) INHERITS (parent); INSERT INTO child VALUES (2)",
        )
        .await?;
    migration
        .sql("ALTER TABLE parent ADD at created; COMMIT")
        .await?;
    source
        .sql("ALTER TYPE shape ADD ATTRIBUTE at created CASCADE")
        .await?;
    pair.until_equal().await
}
