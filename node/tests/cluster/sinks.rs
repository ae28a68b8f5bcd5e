//! A sink in a cluster: every node takes its commands, and it moves with its source.

use pgcapture_harness::{Cluster, Folder, Numbers, Result, Server, until};
use serde_json::Value;

use crate::{
    T,
    support::{
        clusters::LONG_TIMEOUTS,
        sinks::{ADD_DUMP_SOURCE, JSON, allowing, compare, current_rows, events_in, until_settled},
    },
};

/// Tables that take a minute to dump at `RATE`.
const OLD_TABLES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const RATE: &str = "20KiB/s";

fn schema() -> String {
    let tables = OLD_TABLES.map(|table| {
        format!(
            "CREATE TABLE {table} (id bigint PRIMARY KEY, v text); \
             INSERT INTO {table} SELECT n, repeat(md5(n::text), 10) \
             FROM generate_series(1, 600) AS n; ANALYZE {table};"
        )
    });
    tables.concat() + T
}

fn events(lake: &Folder, table: &str) -> Result<Vec<Value>, String> {
    let events = events_in(&lake.path().join("public").join(table));
    events.map_err(|error| format!("{error:#}"))
}

/// Waits until the files have the insert of row `last`, and checks that they have each insert once.
async fn until_inserted(lake: &Folder, last: i64) -> Result<()> {
    let ids = until("the last insert", async || {
        let events = events(lake, "t")?;
        let inserts = events.iter().filter(|event| event["op"] == "insert");
        let ids: Vec<_> = inserts.filter_map(|it| it["key"]["id"].as_i64()).collect();
        let seen = format!("{:?}", ids.last());
        ids.contains(&last).then_some(ids).ok_or(seen)
    });
    let ids = ids.await?;
    assert!(ids.iter().zip(1..).all(|(id, n)| *id == n), "{ids:?}");
    Ok(())
}

async fn until_all_equal(server: &Server, lake: &Folder) -> Result<()> {
    for table in OLD_TABLES.into_iter().chain(["t"]) {
        let query = format!("SELECT id, v FROM {table} ORDER BY id");
        let wanted = server.sql(&query).await?;
        let equal = async || compare(&current_rows(&events(lake, table)?, &["id", "v"]), &wanted);
        until(&query, equal).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sink_moves_with_its_source_and_writes_each_change_once() -> Result<()> {
    let lake = Folder::new(None)?;
    let setup = allowing(&lake).config(LONG_TIMEOUTS);
    let mut cluster = Cluster::start(Server::setup(), vec![setup; 3]).await?;
    cluster.captures(&schema(), "").await?;
    let owner = cluster.owner().await?;
    let other = (owner + 1) % 3;
    let add = format!(
        "{ADD_DUMP_SOURCE} --rate {RATE}
         sink add lake --to file://{} {JSON} --dump --detach",
        lake.path().display()
    );
    cluster.node(other).run(&add).await?;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    until("a dump row", async || {
        events(&lake, "a")?.pop().ok_or_else(String::new)
    })
    .await?;
    let before = cluster.node(other).json("sink show lake").await?;
    assert_eq!(before["node"], format!("n{}", owner + 1), "{before}");
    writer.more().await?;

    cluster.nodes[owner].kill().await?;
    let last_table = events(&lake, "f").expect("readable files");
    assert!(last_table.iter().all(|event| event["op"] != "resync"));
    let next = cluster.owner_after(owner).await?;
    let other = 3 - owner - next;
    let node = cluster.node(other);
    node.run(&format!("{ADD_DUMP_SOURCE} --rate none")).await?;
    let after = until_settled(node, "lake").await?;
    assert_eq!(after["node"], format!("n{}", next + 1), "{after}");
    until_inserted(&lake, writer.more().await?).await?;

    let forwarded = "sink ls # lake … running
                     sink pause lake # paused
                     sink resume lake
                     sink set lake batch_rows=500 # batch_rows
                     sink resync lake --tables t # finished
                     sink verify lake # 2: only ClickHouse
                     consumer seek shop/sink.lake --to latest --yes # 3: PGC-K19";
    node.run(forwarded).await?;

    // This time the sink is writing changes when it moves, and its previous node stays up.
    cluster.nodes[owner].start_again().await?;
    cluster.move_source(other, owner).await?;
    writer.more().await?;
    until_inserted(&lake, writer.stop().await?).await?;
    until_all_equal(&cluster.server, &lake).await?;
    let remove = "cluster health --until healthy
                  sink rm lake --yes
                  sink show lake # 4: PGC-K03";
    cluster.node(other).run(remove).await?;
    assert!(cluster.node(other).rows("consumer ls").await?.is_empty());
    Ok(())
}
