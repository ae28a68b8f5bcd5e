//! Changes to an existing source: a moved server, a new password, an externally managed
//! publication, a slot claimed by two installations, and a dropped database.

use pgcapture_harness::{Node, Port, Result, SOURCE, Server, Stop, World};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread")]
async fn a_source_goes_on_at_another_address_and_with_another_publication() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    let (other, url) = (Server::start().await?, world.server.url("postgres"));
    world.node.set("OTHER", &other.url("postgres"));
    world.node.set("STRAIGHT", &url);
    let (server, node) = (&world.server, &world.node);
    let consumer = world.consumer().await?;
    let mut writer = world.writer().await?;
    node.run(
        "source set shop --url $OTHER # 3: PGC-S28 … --other-server
         source set shop --url $STRAIGHT",
    )
    .await?;
    let definition = node.source(SOURCE).await?.definition;
    assert_eq!(definition.unwrap_or_default().url, url);
    writer.commits(50).await?;

    let publish = "CREATE PUBLICATION theirs FOR ALL TABLES";
    server.sql(publish).await?;
    node.run("source set shop --publication theirs --on-gap continue")
        .await?;
    let source = node.source(SOURCE).await?;
    assert_eq!(source.on_gap, "continue");
    assert_eq!(source.definition.unwrap_or_default().publication, "theirs");
    server.sql("DROP PUBLICATION pgcapture_shop").await?;
    writer.commits(50).await?;
    writer.stop().await?;
    consumer.compare(&writer, server).await?;
    assert!(node.source(SOURCE).await?.gaps.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_changes_in_the_configuration_is_applied_once() -> Result<()> {
    let server = Server::start().await?;
    let tables = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY)";
    server.sql(tables).await?;
    let url = server.url("postgres");
    let section = format!("[source.shop]\nurl = \"{url}\"\ntables = [\"public.a\"]");
    let mut node = Node::setup(PROGRAM).config(&section).start().await?;
    let published = "SELECT string_agg(tablename, ',' ORDER BY 1) FROM pg_publication_tables";
    node.until_state(SOURCE, "following").await?;
    assert_eq!(server.value(published).await?, "a");

    let changed = node.configuration()?.replace("public.a", "public.b");
    node.configure(&changed)?;
    node.stop().await?;
    node.start_again().await?;
    server.until(published, "b").await?;
    node.until_logged("a source was changed … public.b").await?;
    // A change made by a command persists until the configuration file changes.
    node.run("source set shop --tables public.*").await?;
    assert_eq!(server.value(published).await?, "a,b");
    node.stop().await?;
    node.start_again().await?;
    node.until_state(SOURCE, "following").await?;
    assert_eq!(server.value(published).await?, "a,b");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_installations_never_share_a_slot() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    let consumer = world.consumer().await?;
    let mut writer = world.writer().await?;
    let mut staging = Node::start(PROGRAM).await?;
    staging.set("URL", &world.server.url("postgres"));
    world.node.stop().await?;
    let refused = "source add shop --url $URL # 3: PGC-S70 … --take-slot";
    staging.run(refused).await?;
    world.node.start_again().await?;
    writer.commits(20).await?;
    writer.stop().await?;
    consumer.compare(&writer, &world.server).await?;

    // With `--take-slot` the slot is taken over. The first installation does not reclaim it, even
    // while the second is not reading.
    world.node.stop().await?;
    staging
        .run("source add shop --url $URL --take-slot")
        .await?;
    staging.until_state(SOURCE, "following").await?;
    staging.run("source pause shop").await?;
    world.node.start_again().await?;
    world.node.until_trouble(SOURCE, "PGC-S70").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_whose_server_never_answers_can_be_removed() -> Result<()> {
    let world = World::start(PROGRAM).await?;
    world.link.silence().await?;
    world
        .node
        .run(
            "source rm shop --yes # 3: PGC-S02 … slot shop_pgcapture … --keep-slot
             source rm shop --yes --keep-slot
             source show shop # 4: PGC-N10",
        )
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_place_of_a_log_is_checked_and_shown() -> Result<()> {
    let (mut world, nobody) = (World::start(PROGRAM).await?, Port::reserve()?);
    world.node.set("URL", &world.server.url("postgres"));
    world.node.set("NOBODY", &nobody.address());
    let node = &world.node;
    node.run(
        "source set shop --log embedded
         source set shop --log follow:pulsar://$NOBODY/shop # 2: PGC-N12 … cannot be moved
         source add shop --url $URL --log pulsar://$NOBODY/shop # 7: PGC-N11 … is embedded
         source add other --url $URL --log pulsar://$NOBODY/shop --dry-run # 3: nothing was changed
         source add other --url $URL --log kafka://$NOBODY/shop --dry-run # 2: PGC-N12 … pulsar://",
    )
    .await?;
    for command in ["source ls", "source show shop"] {
        assert_eq!(node.rows(command).await?[0]["log"], "embedded", "{command}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reader_is_changed_under_load_and_shown() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    world.node.set("STRAIGHT", &world.server.url("postgres"));
    let (consumer, mut writer) = (world.consumer().await?, world.writer().await?);
    for reader in ["log", "slot", "log"] {
        world
            .node
            .run(&format!("source set shop --reader {reader}"))
            .await?;
        world
            .node
            .until("source show shop", |it| it["reader"] == reader)
            .await?;
        writer.commits(50).await?;
        world.server.restart(Stop::Fast).await?;
        writer.commits(50).await?;
    }
    world
        .node
        .run(
            "source add second --url $STRAIGHT --reader log
             source set second --reader wal # 2: slot, log, auto",
        )
        .await?;
    world
        .node
        .until("source show second", |it| it["reader"] == "log")
        .await?;
    let without_replication = "local all all trust\nhost all all all trust";
    std::fs::write(world.server.data().join("pg_hba.conf"), without_replication)?;
    world.server.restart(Stop::Fast).await?;
    let lacking = "source add third --url $STRAIGHT --reader log --dry-run # PGC-S35 … pg_hba.conf";
    world.node.run(lacking).await?;
    writer.commits(50).await?;
    writer.stop().await?;
    consumer.compare(&writer, &world.server).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_sends_the_log_while_it_keeps_up() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    let usual = world.node.configuration()?;
    world
        .node
        .configure(&format!("{usual}[agent]\nread_log_from_standby = true"))?;
    world.node.crash().await?;
    let standby = world.server.standby().await?;
    world.node.set("STANDBY", &standby.url("postgres"));
    let (consumer, mut writer) = (world.consumer().await?, world.writer().await?);
    let (server, node) = (&world.server, &world.node);
    node.run(
        "replica add r1 --source shop --url $STANDBY
         source set shop --reader log",
    )
    .await?;
    let shows = async |sender: &str| {
        let says = |it: &serde_json::Value| it["reader_reason"].to_string().contains(sender);
        node.until("source show shop", says).await?;
        writer.commits(50).await
    };
    shows("from standby r1").await?;
    standby.hold().await?;
    shows("not from a standby").await?;
    standby.follow(server).await?;
    shows("from standby r1").await?;
    standby.promote().await?;
    standby
        .sql("INSERT INTO world_rows VALUES (-1, -1, 'of another history')")
        .await?;
    shows("not from a standby").await?;
    writer.stop().await?;
    consumer.compare(&writer, server).await.map(drop)
}
