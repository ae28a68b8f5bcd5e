//! Source URLs: a URL that temporarily points to a standby, and connection settings that the user
//! omits.

use pgcapture_harness::{Consumer, Harness, Node, Result, SOURCE, Server, Writer};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread")]
async fn a_url_that_briefly_points_to_a_standby_is_not_treated_as_a_lost_slot() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let standby = harness.server.standby().await?;
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
    harness.link.redirect(standby.port()).await?;
    let diagnostic = harness.node.until_diagnostic(SOURCE, "PGC-S06").await?;
    assert!(diagnostic.text.contains("is a standby"), "{diagnostic:?}");
    harness.node.until_state(SOURCE, "retrying").await?;
    harness.link.redirect(harness.server.port()).await?;
    writer.commits(50).await?;
    writer.stop().await?;
    consumer.compare(&writer, &harness.server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_from_the_source_itself_skips_the_standbys_in_its_url() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let standby = harness.server.standby().await?;
    let url = standby.url_or(&harness.server);
    let (url, _attributes) = url.split_once('?').unwrap();
    let commands = format!(
        "replica add r1 --source shop --kind source --url {url}\ndump start shop --detach --table public.*"
    );
    harness.node.run(&commands).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn omitted_connection_settings_come_from_the_cli_users_environment() -> Result<()> {
    let server = Server::setup().hba("host all keeper all scram-sha-256");
    let (server, mut node) = tokio::try_join!(server.start(), Node::start(PROGRAM))?;
    let role = "CREATE ROLE keeper SUPERUSER LOGIN PASSWORD 'a:b'";
    server.sql(role).await?;
    Writer::create_tables(&server).await?;
    let (services, passwords) = (node.file("services"), node.file("passwords"));
    let port = server.port();
    std::fs::write(&services, format!("[shop]\nhost=127.0.0.1\nport={port}\n"))?;
    std::fs::write(&passwords, "127.0.0.1:*:*:keeper:a\\:b\n")?;
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(&passwords, private)?;
    for (name, value) in [
        ("PGSERVICEFILE", services.display().to_string().as_str()),
        ("PGPASSFILE", &passwords.display().to_string()),
        ("PGSERVICE", "shop"),
        ("PGUSER", "keeper"),
        ("PGDATABASE", "postgres"),
    ] {
        node.set(name, value);
    }
    node.run("source add shop").await?;
    node.until_state(SOURCE, "following").await?;
    let source = node.source(SOURCE).await?;
    let expected = format!("postgres://keeper@127.0.0.1:{port}/postgres");
    assert_eq!(source.definition.unwrap_or_default().url, expected);
    let consumer = Consumer::of(SOURCE).open(&[&node]).await?;
    consumer.caught_up(&server).await
}
