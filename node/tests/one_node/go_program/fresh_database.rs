//! `pg2pulsar` on a database that neither implementation has captured before.

use std::fs;

use pgcapture_harness::{Result, SOURCE, Server, id, until};
use rustix::process::Signal;

use super::{CAPTURE, GoSetup, go_setup};

/// Returns the tables of the first `count` changes in the topic.
async fn first_tables(old: &GoSetup, count: usize) -> Result<Vec<String>> {
    let reader = old.reader().await?;
    let start = [("Start", "earliest".into())];
    let mut consumer = reader.capture(SOURCE, &start).await?;
    let mut tables = Vec::new();
    while tables.len() < count {
        let message = consumer.take().await?;
        assert_eq!(id(&message), 1);
        tables.push(message.change.unwrap_or_default().table);
    }
    Ok(tables)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_table_without_a_key_is_captured_with_a_warning() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let tables = "CREATE TABLE keyless (id bigint); CREATE TABLE other (id bigint)";
    old.server.sql(tables).await?;
    // The second start has no state, so it finds the publication as the Go implementation would
    // leave it.
    for folder in ["first", "second"] {
        let folder = old.shell.file(folder).display().to_string();
        old.shell.set("STATE_DIRECTORY", &folder);
        let mut running = old.shell.start(&format!("{CAPTURE} --Tables keyless"))?;
        running.until_output("UPDATE and DELETE … keyless").await?;
        let rows =
            "INSERT INTO other VALUES (1); UPDATE other SET id = 2; INSERT INTO keyless VALUES (1)";
        old.server.sql(rows).await?;
        assert_eq!(first_tables(&old, 1).await?, ["keyless"]);
        running.terminate(Signal::TERM).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_cannot_publish_all_tables_captures_its_own() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let role = "CREATE ROLE app LOGIN REPLICATION; GRANT CREATE ON DATABASE postgres TO app; \
                CREATE TABLE t (id bigint PRIMARY KEY); ALTER TABLE t OWNER TO app";
    old.server.sql(role).await?;
    let url = old.server.url("postgres").replacen("postgres@", "app@", 1);
    old.shell.set("DB", &url);
    old.shell.set("REPL", &url);
    let _running = old.capture().await?;
    old.server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(first_tables(&old, 1).await?, ["t"]);
    Ok(())
}

/// The tables of the Go implementation's extension, and a trigger that records DDL statements in
/// the same way.
const EXTENSION: &str = "
    CREATE TABLE pgcapture.ddl_logs (id serial PRIMARY KEY, query text, tags text[], activity jsonb);
    CREATE FUNCTION pgcapture.current_query() RETURNS text RETURN pg_catalog.current_query();
    CREATE FUNCTION pgcapture.log_ddl() RETURNS event_trigger LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO pgcapture.ddl_logs (query) VALUES (current_query()); END';
    CREATE EVENT TRIGGER log_ddl ON ddl_command_end WHEN TAG IN ('COMMENT', 'CREATE TABLE') EXECUTE FUNCTION pgcapture.log_ddl();";

#[tokio::test(flavor = "multi_thread")]
async fn the_go_extension_is_created_when_the_server_provides_it() -> Result<()> {
    // Older servers find extensions only in their installation directory.
    let (Some(setup), Some(mut old)) = (Server::setup().with_major(18..)?, go_setup().await?)
    else {
        return Ok(());
    };
    old.server = setup.start().await?;
    let share = old.server.data().join("share");
    let folder = share.join("extension");
    fs::create_dir_all(&folder)?;
    let control = "default_version = '0.1'\nschema = 'pgcapture'\n";
    fs::write(folder.join("pgcapture.control"), control)?;
    fs::write(folder.join("pgcapture--0.1.sql"), EXTENSION)?;
    let path = format!(
        "ALTER DATABASE postgres SET extension_control_path = '{}:$system'",
        share.display()
    );
    old.server.sql(&path).await?;
    let url = old.server.url("postgres");
    old.shell.set("DB", &url);
    old.shell.set("REPL", &url);
    for folder in ["first", "second"] {
        let folder = old.shell.file(folder).display().to_string();
        old.shell.set("STATE_DIRECTORY", &folder);
        old.capture().await?.terminate(Signal::TERM).await?;
    }
    let session = old.server.session("postgres").await?;
    // The first statement that the Go implementation runs.
    session
        .sql("CREATE EXTENSION IF NOT EXISTS pgcapture")
        .await?;
    let recorded = "SELECT count(*) FROM pgcapture.ddl_logs";
    assert_eq!(
        session.value(recorded).await?,
        "0",
        "our comments on the publication"
    );

    // The extension records that statement too, and an applier must skip it.
    let restart = "INSERT INTO pgcapture.ddl_logs (query) VALUES ('CREATE EXTENSION IF NOT EXISTS pgcapture')";
    session.sql(restart).await?;
    session.sql("CREATE TABLE t (id int PRIMARY KEY)").await?;
    session.sql("CREATE DATABASE sink").await?;
    old.shell.set("SINK", &old.server.url("sink"));
    let _capture = old.capture().await?;
    let _applier = old
        .shell
        .start("pulsar2pg --PGConnURL $SINK --PulsarURL $PULSAR --PulsarTopic $TOPIC")?;
    let sink = old.server.session("sink").await?;
    until("the table on the sink", async || {
        let found = sink.value("SELECT count(*) FROM t").await;
        found.map_err(|error| format!("{error:#}"))
    })
    .await?;
    Ok(())
}
