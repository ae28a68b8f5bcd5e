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
