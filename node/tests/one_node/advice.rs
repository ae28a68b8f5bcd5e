//! The commands that messages suggest work when they are pasted.
//!
//! `every_command` runs all of them with sample names. The tests here provoke a message, and check
//! that its command removes the cause.

mod every_command;

use pgcapture_harness::{Node, Result, Server, id};

use crate::{
    PROGRAM, T,
    support::{
        advice::{commands, printed},
        setups::{captured_with, with_tables},
        sinks::{JSON, SinkFixture},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn a_second_definition_of_a_source_names_the_command_that_changes_it() -> Result<()> {
    let harness = with_tables(T).await?;
    let node = &harness.node;
    let add = "source add shop --url $URL --dry-run # pgcapture would run this SQL
               source add shop --url $URL # pgcapture runs this SQL … captured:      1: ";
    node.run(add).await?;
    let other = "source add shop --url $URL --exclude public.none";
    let refused = node.output(other).await?;
    node.run(&printed(&refused.stderr, "source set")?).await?;
    node.run(other).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_node_is_reported_once_with_its_service() -> Result<()> {
    let node = Node::setup(PROGRAM).create()?;
    let unreachable = "source ls # 6: PGC-N07 … systemctl status pgcapture";
    let text = node.run(unreachable).await?.stderr;
    assert_eq!(text.matches("tcp connect error").count(), 1, "{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_without_a_dump_source_names_one_that_needs_no_standby() -> Result<()> {
    let harness = captured_with(T, "").await?;
    let dump = "dump start shop --table public.t --detach";
    let refused = harness.node.output(dump).await?;
    assert!(refused.stderr.contains("PGC-E01"), "{refused:?}");
    let advice = commands(&refused.stderr).pop().unwrap();
    harness
        .node
        .run(
            &advice
                .replace("NAME", "r1")
                .replace("SOURCE", "shop")
                .replace("URL", "$URL"),
        )
        .await?;
    harness.node.run(dump).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_secret_is_accepted_with_the_suggested_setting() -> Result<()> {
    let node = Node::setup(PROGRAM).environment("SHOP_PW", "secret");
    let mut harness = pgcapture_harness::Harness::bare(Server::setup(), node).await?;
    harness.server.sql(T).await?;
    let add = "source add shop --url $URL --password env:SHOP_PW";
    let node = &mut harness.node;
    let refused = node.run(&format!("{add} # 5: PGC-C010")).await?;
    let setting = refused.stderr.split('`').nth(1).unwrap();
    node.configure(&format!("{}\n{setting}", node.configuration()?))?;
    node.stop().await?;
    node.start_again().await?;
    node.run(add).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn accepting_a_gap_names_the_consumers_that_are_not_notified() -> Result<()> {
    let it = SinkFixture::start(T).await?;
    let (node, server) = (&it.node, &it.server);
    let mut legacy = node.join("shop/it's old", &[]).await?;
    let notified = node.join("shop/new", &[("Gaps", true.into())]).await?;
    notified.close().await?;
    // `sink.mine` and `replica:mine` are ordinary consumers whose names resemble a sink's and a replica's.
    let prepare = format!(
        "sink add out --to $LAKE/out {JSON}
         consumer seek shop/unseen --to latest --yes
         consumer seek shop/sink.mine --to latest --yes
         consumer seek shop/replica:mine --to latest --yes
         source pause shop"
    );
    node.run(&prepare).await?;
    server
        .until("SELECT active FROM pg_replication_slots", "f")
        .await?;
    let lose = "SELECT pg_drop_replication_slot('shop_pgcapture'); INSERT INTO t VALUES (7)";
    server.sql(lose).await?;
    node.run("source resume shop").await?;
    let halted = node.until_state("shop", "halted").await?;
    let accept = printed(&halted.trouble.unwrap().next, "--accept-gap")?;
    let listed = node.run(&accept).await?.stderr;
    assert!(listed.contains("shop/it's old (it does not"), "{listed}");
    for name in ["unseen", "sink.mine", "replica:mine"] {
        assert!(listed.contains(&format!("shop/{name} (unless")), "{listed}");
    }
    assert!(!listed.contains("shop/new"), "{listed}");
    assert!(!listed.contains("shop/sink.out"), "{listed}");

    node.until_state("shop", "following").await?;
    node.run(&commands(&listed).remove(0)).await?;
    assert_eq!(id(&legacy.take().await?), 7, "the dump has the lost row");
    Ok(())
}
