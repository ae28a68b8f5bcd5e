//! An upgrade in a cluster: another node lifts the fence, and consumers continue from the new
//! database.

use pgcapture_harness::{Result, Server};

use crate::support::clusters::{captured, take_in_order};

#[tokio::test(flavor = "multi_thread")]
async fn a_cutover_survives_a_node_failure_and_a_lagging_consumer() -> Result<()> {
    let (mut cluster, owner, other) = captured("").await?;
    let new = Server::setup().newer().start().await?;
    let start = format!("upgrade start shop --to {}", new.url("postgres"));
    cluster.node(other).run(&start).await?;
    let offline = cluster.node(other).join("shop/away", &[]).await?;
    offline.close().await?;
    let mut consumer = cluster.node(other).join("shop", &[]).await?;

    // Creating the new slot blocks on this transaction while the source is fenced.
    let holder = new.session("template1").await?;
    holder.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    let cutover = "upgrade cutover shop --max-downtime 60s";
    let killed = cluster.node(other).start(cutover)?;
    killed.until_output("set the sequences").await?;
    cluster.nodes[owner].kill().await?;
    killed.until_output("PGC-U08").await?;
    drop(holder);
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;
    cluster.nodes[owner].start_again().await?;

    let healthy = "upgrade status shop --until healthy";
    cluster
        .node(other)
        .run(&format!("{healthy}\n{cutover}"))
        .await?;
    let old = std::mem::replace(&mut cluster.server, new);
    cluster.server.sql("INSERT INTO t VALUES (2)").await?;
    // This node's change log ends before the cutover, in the old database.
    cluster.move_source(other, owner).await?;
    cluster.server.sql("INSERT INTO t VALUES (3)").await?;
    take_in_order(&mut consumer, 1, 3).await?;
    // After this seek, the consumer's first change is only in the previous owner's change log.
    cluster
        .node(other)
        .run("consumer seek shop/away --to earliest --yes")
        .await?;
    let plan = format!(
        "cluster remove n{} --dry-run # risk a gap … away",
        other + 1
    );
    cluster.node(owner).run(&plan).await?;
    let mut offline = cluster.node(other).capture("shop/away", &[]).await?;
    take_in_order(&mut offline, 1, 3).await?;
    old.until("SELECT count(*) FROM t", "3").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_that_dies_right_after_the_decision_causes_no_gap() -> Result<()> {
    let (mut cluster, owner, other) = captured("").await?;
    let new = Server::setup().newer().start().await?;
    let start = format!("upgrade start shop --to {}", new.url("postgres"));
    cluster.node(other).run(&start).await?;
    let offline = cluster.node(other).join("shop/away", &[]).await?;
    offline.close().await?;
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;

    let cutover = cluster
        .node(other)
        .start("upgrade cutover shop --max-downtime 60s")?;
    cutover.until_output("change places").await?;
    cluster.nodes[owner].kill().await?;
    cutover.until_output("cutover, done").await?;
    new.sql("INSERT INTO t VALUES (2)").await?;
    cluster.nodes[owner].start_again().await?;
    let mut offline = cluster.node(other).capture("shop/away", &[]).await?;
    take_in_order(&mut offline, 1, 2).await?;
    cluster.server.until("SELECT count(*) FROM t", "2").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_that_cannot_lift_the_fence_is_unhealthy_and_hands_the_source_over() -> Result<()>
{
    let (cluster, owner, other) = captured("").await?;
    let new = Server::setup().newer().start().await?;
    let start = format!("upgrade start shop --to {}", new.url("postgres"));
    cluster.node(other).run(&start).await?;
    // Creating the new slot blocks on this transaction while the source is fenced.
    let holder = new.session("template1").await?;
    holder.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    let cutover = cluster
        .node(other)
        .start("upgrade cutover shop --max-downtime 60s")?;
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'transactionid'";
    new.until(&format!("SELECT count(*) {waiting}"), "1")
        .await?;
    // Block connections to the database only. The server stays up, so it still passes the nodes' probes.
    let admin = cluster.server.session("template1").await?;
    admin
        .sql("ALTER DATABASE postgres ALLOW_CONNECTIONS false")
        .await?;
    new.sql(&format!("SELECT pg_terminate_backend(pid) {waiting}"))
        .await?;
    drop(holder);

    let first = format!("n{}", owner + 1);
    let node = cluster.node(other);
    node.until("source show shop", |it| {
        it["owner"] != first.as_str() && it.to_string().contains("PGC-U18")
    })
    .await?;
    node.run("cluster health # 3: PGC-U18 … blocked writes")
        .await?;
    admin
        .sql("ALTER DATABASE postgres ALLOW_CONNECTIONS true")
        .await?;
    cutover.until_output("aborted").await?;
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;
    new.until("SELECT count(*) FROM t", "1").await
}
