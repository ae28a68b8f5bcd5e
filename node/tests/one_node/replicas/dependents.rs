//! Tables whose values change because of a statement that does not name them.

use pgcapture_harness::Result;

use super::pair::Pair;

#[tokio::test(flavor = "multi_thread")]
async fn a_type_changes_while_an_open_migration_has_started_to_use_it_on_each_major() -> Result<()>
{
    let schema = "CREATE TYPE state AS ENUM ('open'); CREATE TYPE address AS (zip int, street text); \
         CREATE TABLE users (id int PRIMARY KEY); INSERT INTO users VALUES (1)";
    let pair = Pair::of(schema, "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let migration = source.session("postgres").await?;
    let first = "BEGIN; CREATE TABLE orders (id int PRIMARY KEY, states state[]); INSERT INTO orders VALUES (1, '{open}'); \
         ALTER TABLE users ADD home address; UPDATE users SET home = ROW(1, 'Main Street')";
    migration.sql(first).await?;
    let second = "ALTER TYPE state RENAME VALUE 'open' TO 'legacy'; ALTER TYPE state ADD VALUE 'open'; \
         ALTER TYPE address DROP ATTRIBUTE street, ADD ATTRIBUTE country text";
    source.sql(second).await?;
    migration.sql("COMMIT").await?;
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
