//! A source warns when an administrator's statement keeps changes from reaching its replicas.

use pgcapture_harness::Result;

use super::pair::Pair;
use crate::T;

#[tokio::test(flavor = "multi_thread")]
async fn an_unlogged_table_a_partition_identity_and_a_disabled_trigger_are_reported() -> Result<()>
{
    let schema = format!("{T}; CREATE UNLOGGED TABLE cache (id int PRIMARY KEY)");
    let pair = Pair::of(&schema, "").await?;
    pair.follow("").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let until_warnings = async |codes: &[&str]| {
        node.until_source("shop", &format!("the warnings {codes:?}"), |status| {
            status
                .warnings
                .iter()
                .map(|it| it.code.as_str())
                .eq(codes.iter().copied())
        })
        .await
    };

    server.sql("ALTER TABLE t SET UNLOGGED").await?;
    let warned = until_warnings(&["PGC-S80"]).await?;
    let fix = &warned.warnings[0].next;
    assert!(!fix.contains("cache"), "{fix}");
    server.sql(fix).await?;

    let partitioned = "CREATE TABLE p (id int PRIMARY KEY, code int NOT NULL, UNIQUE (id, code)) PARTITION BY LIST (id); \
         CREATE TABLE leaf PARTITION OF p DEFAULT; ALTER TABLE p REPLICA IDENTITY USING INDEX p_id_code_key";
    server.sql(partitioned).await?;
    let warned = until_warnings(&["PGC-S88"]).await?;
    server.sql(&warned.warnings[0].next).await?;

    let alter = r#"ALTER EVENT TRIGGER "!pgcapture_end_record""#;
    server
        .sql(&format!(
            "{alter} DISABLE; CREATE INDEX ON t (id); {alter} ENABLE ALWAYS"
        ))
        .await?;
    until_warnings(&["PGC-S87"]).await?;
    node.run("source ddl install shop").await?;
    until_warnings(&[]).await?;

    node.run(
        "source ddl remove shop # no longer receives DDL
         source ddl install shop # replica verify
         cluster health # PGC-A19 … DDL was not captured",
    )
    .await
    .map(drop)
}
