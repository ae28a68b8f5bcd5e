//! A source's publication when several nodes are involved: they create it at the same time, or it is
//! recreated while the source moves. PostgreSQL 18 silently omits changes that have no publication.

use pgcapture_harness::{Node, Result, Server, id};
use serde_json::Value;

use crate::{
    PROGRAM, T,
    support::{assertions::until_protocol, clusters::captured},
};

/// Waits until `source show` reports `state`, and returns its output.
pub(crate) async fn wait_for_state(node: &Node, state: &str) -> Result<Value> {
    let is_so = |status: &Value| status["state"] == state;
    node.until("source show shop", is_so).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_declare_the_same_source_set_it_up_once() -> Result<()> {
    let server = Server::start().await?;
    server.sql(T).await?;
    // The lock blocks CREATE PUBLICATION until every node has begun its setup.
    let blocker = server.session("postgres").await?;
    blocker
        .sql("BEGIN; LOCK t IN SHARE UPDATE EXCLUSIVE MODE")
        .await?;
    let section = format!("[source.shop]\nurl = \"{}\"", server.url("postgres"));
    let nodes = Node::setup(PROGRAM)
        .config(&section)
        .start_cluster(3)
        .await?;
    let setups = "FROM pg_stat_activity WHERE wait_event_type = 'Lock' OR query LIKE 'SELECT pg_try_advisory%'";
    server
        .until(&format!("SELECT count(*) >= 3 {setups}"), "t")
        .await?;
    pgcapture_harness::until("two nodes to log that they wait", async || {
        let waiting = nodes
            .iter()
            .filter(|it| it.log().contains("holds the setup lock"));
        match waiting.count() {
            2 => Ok(()),
            count => Err(format!("{count} wait")),
        }
    })
    .await?;
    blocker.sql("COMMIT").await?;

    server
        .until(&format!("SELECT count(*) {setups}"), "0")
        .await?;
    wait_for_state(&nodes[0], "following").await?;
    assert_eq!(
        server
            .value("SELECT count(*) FROM pg_publication WHERE pubname !~ '^_spare'")
            .await?,
        "1"
    );
    for node in &nodes {
        assert!(!node.log().contains("cannot apply"), "{}", node.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_recreated_while_its_source_moves_is_a_declared_gap() -> Result<()> {
    let (cluster, first, second) = captured("").await?;
    let (server, third) = (&cluster.server, 3 - first - second);
    let via = cluster.node(third);
    let parameters = [("Gaps", true.into()), ("Start", "earliest".into())];
    let mut watcher = via.join("shop/watcher", &parameters).await?;
    until_protocol(via, 2).await?;
    // From this protocol version on, every owner records the publication in the cluster state
    // before it reads.
    cluster.move_source(third, first).await?;
    cluster.move_source(third, second).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(watcher.take_until(1).await?, [1]);
    via.run("source pause shop").await?;
    let readers = "SELECT count(*) FROM pg_replication_slots WHERE active";
    server.until(readers, "0").await?;
    // Row 2 is written while there is no publication and the slot has no reader.
    for statement in [
        "DROP PUBLICATION pgcapture_shop",
        "INSERT INTO t VALUES (2)",
        "CREATE PUBLICATION pgcapture_shop FOR TABLE t",
    ] {
        server.sql(statement).await?;
    }
    let resume = format!("slot move shop n{}\nsource resume shop", first + 1);
    via.run(&resume).await?;

    let status = wait_for_state(via, "halted").await?;
    assert_eq!(status["trouble"]["code"], "PGC-S33", "{status}");
    via.run("source resume shop --accept-gap").await?;
    wait_for_state(via, "following").await?;
    server.sql("INSERT INTO t VALUES (9)").await?;
    let mut gaps = Vec::new();
    let row = loop {
        let message = watcher.take().await?;
        match &message.gap {
            Some(gap) => gaps.push((gap.reason.clone(), gap.to_lsn > gap.from_lsn)),
            None => break id(&message),
        }
    };
    let closed = ("publication_dropped".to_owned(), true);
    assert_eq!((row, gaps.last()), (9, Some(&closed)), "{gaps:?}");
    // The accepted gap must not halt the next owner.
    cluster.move_source(third, second).await?;
    server.sql("INSERT INTO t VALUES (10)").await?;
    assert_eq!(watcher.take_until(10).await?, [10]);
    Ok(())
}
