//! A publication is made again while its source moves from one node to another: neither of them sees it
//! happen, and PostgreSQL 18 says nothing of what was written in between.

use pgcapture_world::{Node, Result, id};
use serde_json::Value;

use crate::support::{clusters::captured, facts::speaks};

/// Waits until the source is in a state, as `source show` says; returns all of it.
pub(crate) async fn shows(node: &Node, state: &str) -> Result<Value> {
    let is_so = |shown: &Value| shown["state"] == state;
    node.until("source show shop", is_so).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publication_remade_while_its_source_moves_is_a_declared_gap() -> Result<()> {
    let (cluster, first, second) = captured("").await?;
    let (server, third) = (&cluster.server, 3 - first - second);
    let asked = cluster.node(third);
    let parameters = [("Gaps", true.into()), ("Start", "earliest".into())];
    let mut watcher = asked.join("shop/watcher", &parameters).await?;
    speaks(asked, 2).await?;
    // From then on every owner has it agreed on before it reads.
    cluster.move_source(third, first).await?;
    cluster.move_source(third, second).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(watcher.take_until(1).await?, [1]);
    asked.run("source pause shop").await?;
    let readers = "SELECT count(*) FROM pg_replication_slots WHERE active";
    server.until(readers, "0").await?;
    // Row 2 is written while there is no publication and nobody reads the slot.
    for statement in [
        "DROP PUBLICATION pgcapture_shop",
        "INSERT INTO t VALUES (2)",
        "CREATE PUBLICATION pgcapture_shop FOR TABLE t",
    ] {
        server.sql(statement).await?;
    }
    let resume = format!("slot move shop n{}\nsource resume shop", first + 1);
    asked.run(&resume).await?;

    let shown = shows(asked, "halted").await?;
    assert_eq!(shown["trouble"]["code"], "PGC-S33", "{shown}");
    asked.run("source resume shop --accept-gap").await?;
    shows(asked, "following").await?;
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
    // It was passed once and for all.
    cluster.move_source(third, second).await?;
    server.sql("INSERT INTO t VALUES (10)").await?;
    assert_eq!(watcher.take_until(10).await?, [10]);
    Ok(())
}
