//! Changes to an existing source: a moved server, a new password, an externally managed
//! publication, a slot claimed by two installations, and a dropped database.

use pgcapture_harness::{Harness, Node, Port, Result, SOURCE, Server, Stop};

use crate::{PROGRAM, support::advice::printed};

#[tokio::test(flavor = "multi_thread")]
async fn a_source_continues_after_its_address_and_publication_change() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let (other, url) = (Server::start().await?, harness.server.url("postgres"));
    harness.node.set("OTHER", &other.url("postgres"));
    harness.node.set("STRAIGHT", &url);
    let (server, node) = (&harness.server, &harness.node);
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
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
async fn a_configuration_change_is_applied_once() -> Result<()> {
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
    node.run("source set shop --tables public.* # public.a, public.b")
        .await?;
    assert_eq!(server.value(published).await?, "a,b");
    node.stop().await?;
    node.start_again().await?;
    node.until_state(SOURCE, "following").await?;
    assert_eq!(server.value(published).await?, "a,b");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_installations_never_share_a_slot() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
    let mut staging = Node::start(PROGRAM).await?;
    staging.set("URL", &harness.server.url("postgres"));
    harness.node.stop().await?;
    let rejected = "source add shop --url $URL # 3: PGC-S70 … --take-slot";
    let advice = staging.run(rejected).await?.stderr;
    harness.node.start_again().await?;
    writer.commits(20).await?;
    writer.stop().await?;
    consumer.compare(&writer, &harness.server).await?;

    // With `--take-slot` the slot is taken over. The first installation does not reclaim it, even
    // while the second is not reading.
    harness.node.stop().await?;
    staging.run(&printed(&advice, "--take-slot")?).await?;
    staging.until_state(SOURCE, "following").await?;
    staging.run("source pause shop").await?;
    harness.node.start_again().await?;
    harness.node.until_diagnostic(SOURCE, "PGC-S70").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_whose_server_is_unresponsive_can_be_removed() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    harness.link.silence().await?;
    let node = &harness.node;
    let rejected = "source rm shop --yes # 3: PGC-S02 … slot shop_pgcapture";
    let advice = node.run(rejected).await?.stderr;
    node.run(&printed(&advice, "--keep-slot")?).await?;
    node.run("source show shop # 4: PGC-N10").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_removal_reports_whether_the_slot_remains() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let (server, node) = (&harness.server, &harness.node);
    let forbid_if = |condition: &str| {
        format!(
            "CREATE OR REPLACE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql \
             AS $$BEGIN IF {condition} THEN RAISE 'forbidden'; END IF; END$$"
        )
    };
    server.sql(&forbid_if("true")).await?;
    let trigger = "CREATE EVENT TRIGGER forbid ON ddl_command_start \
         WHEN TAG IN ('DROP PUBLICATION') EXECUTE FUNCTION forbid()";
    server.sql(trigger).await?;
    let slots = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'shop_pgcapture'";
    node.run("source rm shop --yes # 3: forbidden … the source is unchanged")
        .await?;
    node.until_state(SOURCE, "following").await?;
    assert_eq!(server.value(slots).await?, "1");

    server.sql(&forbid_if(&format!("({slots}) = 0"))).await?;
    node.run("source rm shop --yes # 3: forbidden … was dropped … stays paused")
        .await?;
    node.until_state(SOURCE, "paused").await?;
    node.run("source add shop --url $URL --tables 'public.*' # already exists and is paused")
        .await?;

    server.sql(&forbid_if("false")).await?;
    node.run("source rm shop --yes").await?;
    let publications = "SELECT count(*) FROM pg_publication";
    assert_eq!(server.value(publications).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_backend_is_validated_and_shown() -> Result<()> {
    let (mut harness, unused_port) = (Harness::start(PROGRAM).await?, Port::reserve()?);
    harness.node.set("URL", &harness.server.url("postgres"));
    harness.node.set("UNUSED", &unused_port.address());
    let node = &harness.node;
    node.run(
        "source set shop --log embedded
         source set shop --log follow:pulsar://$UNUSED/shop # 2: PGC-N12 … cannot be moved
         source add shop --url $URL --log pulsar://$UNUSED/shop # 7: PGC-N11 … is embedded
         source add other --url $URL --log pulsar://$UNUSED/shop --dry-run # 3: nothing was changed
         source add other --url $URL --log kafka://$UNUSED/shop --dry-run # 2: PGC-N12 … pulsar://",
    )
    .await?;
    for command in ["source ls", "source show shop"] {
        assert_eq!(node.rows(command).await?[0]["log"], "embedded", "{command}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reader_mode_is_changed_under_load_and_shown() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    harness
        .node
        .set("STRAIGHT", &harness.server.url("postgres"));
    let (consumer, mut writer) = (harness.consumer().await?, harness.writer().await?);
    for reader in ["log", "slot", "log"] {
        harness
            .node
            .run(&format!("source set shop --reader {reader}"))
            .await?;
        harness
            .node
            .until("source show shop", |it| it["reader"] == reader)
            .await?;
        writer.commits(50).await?;
        harness.server.restart(Stop::Fast).await?;
        writer.commits(50).await?;
    }
    harness
        .node
        .run(
            "source add second --url $STRAIGHT --reader log
             source set second --reader wal # 2: slot, log, auto",
        )
        .await?;
    harness
        .node
        .until("source show second", |it| it["reader"] == "log")
        .await?;
    let without_replication = "local all all trust\nhost all all all trust";
    std::fs::write(
        harness.server.data().join("pg_hba.conf"),
        without_replication,
    )?;
    harness.server.restart(Stop::Fast).await?;
    let missing = "source add third --url $STRAIGHT --reader log --dry-run # PGC-S35 … pg_hba.conf";
    harness.node.run(missing).await?;
    writer.commits(50).await?;
    writer.stop().await?;
    consumer.compare(&writer, &harness.server).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_is_read_from_a_standby_while_it_keeps_up() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let usual = harness.node.configuration()?;
    harness
        .node
        .configure(&format!("{usual}[agent]\nread_log_from_standby = true"))?;
    harness.node.crash().await?;
    let standby = harness.server.standby().await?;
    harness.node.set("STANDBY", &standby.url("postgres"));
    let (consumer, mut writer) = (harness.consumer().await?, harness.writer().await?);
    let (server, node) = (&harness.server, &harness.node);
    node.run(
        "replica add r1 --source shop --url $STANDBY
         source set shop --reader log",
    )
    .await?;
    let shows = async |sender: &str| {
        let names_sender =
            |it: &serde_json::Value| it["reader_reason"].to_string().contains(sender);
        node.until("source show shop", names_sender).await?;
        writer.commits(50).await
    };
    shows("from standby r1").await?;
    standby.stop_streaming().await?;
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

#[tokio::test(flavor = "multi_thread")]
async fn a_source_option_is_validated_stored_and_unset() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    harness
        .node
        .set("STRAIGHT", &harness.server.url("postgres"));
    let commands =
        "source add second --url $STRAIGHT --option raeder=log # 2: known options: … reader
                    source add second --url $STRAIGHT --option reader=log
                    source set second --option reader=wal # 2: auto, log or slot
                    source set second --option reader # 2: NAME=VALUE";
    harness.node.run(commands).await?;
    harness.node.crash().await?;
    let node = &harness.node;
    node.until("source show second", |it| {
        it["options"]["reader"] == "log" && it["reader"] == "log"
    })
    .await?;
    node.run("source set second --unset-option reader").await?;
    let definition = node.source("second").await?.definition.unwrap_or_default();
    assert!(definition.options.is_empty() && definition.reader.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_option_makes_one_source_read_its_wal_from_a_standby() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let standby = harness.server.standby().await?;
    harness.node.set("STANDBY", &standby.url("postgres"));
    let (consumer, mut writer) = (harness.consumer().await?, harness.writer().await?);
    let (server, node) = (&harness.server, &harness.node);
    node.run("replica add r1 --source shop --url $STANDBY")
        .await?;
    for (flags, uses_standby) in [
        ("--option read_log_from_standby=true", true),
        ("--unset-option read_log_from_standby", false),
    ] {
        node.run(&format!("source set shop --reader log {flags}"))
            .await?;
        node.until("source show shop", |it| {
            let reason = it["reader_reason"].to_string();
            it["reader"] == "log" && reason.contains("from standby r1") == uses_standby
        })
        .await?;
        writer.commits(50).await?;
    }
    writer.stop().await?;
    consumer.compare(&writer, server).await.map(drop)
}
