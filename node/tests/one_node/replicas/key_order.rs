//! Indexes and foreign keys whose order of creation matters.

use pgcapture_harness::Result;

use super::pair::Pair;

/// `pg_dump` would create each pair of indexes or foreign keys in the opposite order.
const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); \
     CREATE TABLE t (k int PRIMARY KEY, id int, n int); CREATE UNIQUE INDEX t_old ON t (id); \
     ALTER TABLE t ADD FOREIGN KEY (n) REFERENCES t (id); CREATE UNIQUE INDEX t_new ON t (id); \
     COMMENT ON INDEX t_new IS 'newer'; \
     CREATE TABLE later (id int, n int); CREATE UNIQUE INDEX later_old ON later (id); \
     ALTER TABLE later ADD PRIMARY KEY (id); \
     CREATE TABLE implicit (a int, b int); CREATE UNIQUE INDEX implicit_old ON implicit (b, a); \
     ALTER TABLE implicit ADD PRIMARY KEY (a, b), ADD FOREIGN KEY (b, a) REFERENCES implicit; \
     CREATE TABLE rebuilt (id int PRIMARY KEY, n int); CREATE UNIQUE INDEX rebuilt_old ON rebuilt (n); \
     CREATE UNIQUE INDEX rebuilt_new ON rebuilt (n); ALTER TABLE rebuilt ADD FOREIGN KEY (id) REFERENCES rebuilt (n); \
     CREATE TABLE users (id int PRIMARY KEY); CREATE TABLE posts (id int PRIMARY KEY, \
      owner int REFERENCES users ON DELETE CASCADE, editor int REFERENCES users); \
     INSERT INTO users VALUES (1); INSERT INTO posts VALUES (1, 1, 1); \
     CREATE TABLE p (id int PRIMARY KEY, n int) PARTITION BY LIST (id); CREATE TABLE p1 PARTITION OF p DEFAULT; \
     CREATE INDEX p1_old ON p1 (n); CREATE INDEX p1_new ON p1 (n)";

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_keeps_the_order_of_indexes_and_foreign_keys_on_each_major() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    let source = &pair.harness.server;
    source.sql("REINDEX INDEX CONCURRENTLY rebuilt_old").await?;
    pair.follow("--whole-schema").await?;
    pair.until_applied().await?;
    let migration = "DROP INDEX t_new, rebuilt_new; \
         ALTER TABLE implicit ADD FOREIGN KEY (a, b) REFERENCES implicit (a, b); DROP INDEX implicit_old CASCADE; \
         ALTER TABLE later ADD FOREIGN KEY (n) REFERENCES later (id); DROP INDEX later_old CASCADE; \
         CREATE INDEX ON p (n); DROP INDEX p1_new";
    source.sql(migration).await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    // This fails unless ON DELETE CASCADE runs before the foreign key on `editor` is checked.
    pair.replica.sql("DELETE FROM users").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_referenced_partition_does_not_take_the_name_of_a_later_key() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE c (id int PRIMARY KEY, x int CONSTRAINT z REFERENCES p); \
         ALTER TABLE c ADD FOREIGN KEY (x) REFERENCES done; CREATE TABLE p1 PARTITION OF p DEFAULT";
    let pair = Pair::of(schema, "").await?;
    pair.follow("--whole-schema").await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_partition_keeps_the_order_of_its_keys() -> Result<()> {
    let schema = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE p1 (id int PRIMARY KEY); \
         CREATE TABLE c (id int PRIMARY KEY, editor int REFERENCES p, owner int REFERENCES p1 ON DELETE CASCADE); \
         ALTER TABLE p ATTACH PARTITION p1 DEFAULT; INSERT INTO p VALUES (1); INSERT INTO c VALUES (1, 1, 1)";
    let pair = Pair::of(schema, "").await?;
    pair.follow("--whole-schema").await?;
    pair.harness.node.run("replica verify r1").await?;
    // This fails unless ON DELETE CASCADE runs before the foreign key on `editor` is checked.
    pair.replica.sql("DELETE FROM p").await?;
    Ok(())
}
