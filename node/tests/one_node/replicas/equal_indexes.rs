//! Tables with several equal indexes, of which PostgreSQL uses the oldest.

use pgcapture_harness::Result;

use super::pair::Pair;

/// `pg_dump` would create each pair of indexes in the opposite order, except that of `implicit`.
const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); \
     CREATE TABLE t (k int PRIMARY KEY, id int, n int); CREATE UNIQUE INDEX t_old ON t (id); \
     ALTER TABLE t ADD FOREIGN KEY (n) REFERENCES t (id); CREATE UNIQUE INDEX t_new ON t (id); \
     COMMENT ON INDEX t_new IS 'newer'; \
     CREATE TABLE later (id int, n int); CREATE UNIQUE INDEX later_old ON later (id); \
     ALTER TABLE later ADD PRIMARY KEY (id); \
     CREATE TABLE implicit (a int, b int); CREATE UNIQUE INDEX implicit_old ON implicit (b, a); \
     ALTER TABLE implicit ADD PRIMARY KEY (a, b), ADD FOREIGN KEY (b, a) REFERENCES implicit; \
     CREATE TABLE p (id int PRIMARY KEY, n int) PARTITION BY LIST (id); CREATE TABLE p1 PARTITION OF p DEFAULT; \
     CREATE INDEX p1_old ON p1 (n); CREATE INDEX p1_new ON p1 (n)";

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_uses_the_same_of_two_equal_indexes_on_each_major() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    pair.follow("--whole-schema").await?;
    pair.until_applied().await?;
    let migration = "DROP INDEX t_new, implicit_old; \
         ALTER TABLE later ADD FOREIGN KEY (n) REFERENCES later (id); DROP INDEX later_old CASCADE; \
         CREATE INDEX ON p (n); DROP INDEX p1_new";
    pair.harness.server.sql(migration).await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}
