//! Tools and scripts that process every object of the source also reach the schema `pgcapture`.

use pgcapture_harness::{Result, Server};
use tokio::process::Command;

use super::pair::Pair;

const TABLES: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1)";

#[tokio::test(flavor = "multi_thread")]
async fn pg_repack_rebuilds_a_whole_captured_database() -> Result<()> {
    let Some(setup) = Server::setup().with_extension("pg_repack")? else {
        return Ok(());
    };
    let schema = format!("CREATE EXTENSION pg_repack; {TABLES}");
    for options in ["--whole-schema", ""] {
        let pair = Pair::on(setup.clone(), setup.clone(), &schema, "--tables '*.*'").await?;
        let source = &pair.harness.server;
        pair.follow(options).await?;
        source.sql("ALTER TABLE t ADD early int").await?;
        let files = "SELECT relfilenode FROM pg_class WHERE relname IN ('t', 'ddl_logs')";
        let before = source.sql(files).await?;
        let mut repack = Command::new(source.programs().join("pg_repack"));
        repack.args([
            "--host=127.0.0.1",
            "--username=postgres",
            "--dbname=postgres",
        ]);
        let output = repack
            .arg(format!("--port={}", source.port()))
            .output()
            .await?;
        let messages = String::from_utf8(output.stderr)?;
        assert!(
            output.status.success() && !messages.contains("WARNING"),
            "{messages}"
        );
        assert!(
            source
                .sql(files)
                .await?
                .iter()
                .all(|it| !before.contains(it))
        );

        source.sql("ALTER TABLE t ADD late int DEFAULT 7").await?;
        pair.until_applied().await?;
        assert_eq!(pair.replica.value("SELECT late FROM t").await?, "7");
        pair.harness.node.run("replica verify r1").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_on_every_schema_gives_no_way_to_add_code_on_each_major() -> Result<()> {
    let pair = Pair::of(&format!("CREATE ROLE app; CREATE ROLE mover; {TABLES}"), "").await?;
    let source = &pair.harness.server;
    pair.follow("").await?;
    let grants = "GRANT CREATE ON SCHEMA pgcapture TO mover; GRANT ALL ON SCHEMA pgcapture TO app; \
         GRANT ALL ON ALL TABLES IN SCHEMA pgcapture TO app, PUBLIC; GRANT ALL ON t TO app";
    source.sql(grants).await?;
    let privileges = "SELECT concat_ws(' ', has_schema_privilege('app', 'pgcapture', 'CREATE'), \
         has_table_privilege('app', 'pgcapture.ddl_logs', 'TRIGGER'), has_table_privilege('app', 'pgcapture.ddl_state', 'TRIGGER'), \
         has_table_privilege('app', 't', 'TRIGGER'), has_schema_privilege('mover', 'pgcapture', 'CREATE'))";
    assert_eq!(source.value(privileges).await?, "f f f t t");
    assert!(
        source
            .log()
            .contains("pgcapture has revoked CREATE ON SCHEMA pgcapture from app")
    );
    pair.until_applied().await
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_is_recorded_after_a_script_has_reset_every_sequence_on_each_major() -> Result<()> {
    let pair = Pair::of(TABLES, "").await?;
    let source = &pair.harness.server;
    pair.follow("").await?;
    source.sql("ALTER TABLE t ADD early int").await?;
    for (column, value) in [("a", "1, false"), ("b", "2147483647")] {
        let reset = format!("SELECT setval(oid, {value}) FROM pg_class WHERE relkind = 'S'");
        source.sql(&reset).await?;
        source
            .sql(&format!("ALTER TABLE t ADD {column} int DEFAULT 7"))
            .await?;
    }
    pair.until_applied().await?;
    assert_eq!(pair.replica.value("SELECT a + b FROM t").await?, "14");
    Ok(())
}
