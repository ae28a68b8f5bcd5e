//! `limits.memory` holds when sources, replicas, sinks, a dump and stalled consumers all have rows of
//! `limits.max_row` at the same time.

use pgcapture_harness::{Result, Server};

use super::{assert_within_limit, limits, narrow_channel, open, row_bytes_max};
use crate::{
    T,
    support::sinks::{ADD_DUMP_SOURCE, JSON, SinkFixture},
};

const LARGE_ROWS: usize = 8;
const NARROW_ROWS: usize = 50_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn all_users_of_large_rows_together_stay_within_the_limit() -> Result<()> {
    let limits = limits();
    let (mut it, copies) = tokio::try_join!(SinkFixture::configured(T, &limits), Server::start())?;
    for name in ["c1", "c2"] {
        copies.sql(&format!("CREATE DATABASE {name}")).await?;
        it.node.set(&name.to_uppercase(), &copies.url(name));
    }
    let (node, server) = (&it.node, &it.server);
    node.run(&format!(
        "source add s1 --url $URL --tables public.t
         source add s2 --url $URL --tables public.t
         source add s3 --url $URL --tables public.t
         {ADD_DUMP_SOURCE}
         replica add c1 --source s1 --follow --url $C1
         replica add c2 --source s2 --follow --url $C2
         sink add j0 --source shop --to $LAKE/j0 {JSON}
         sink add j1 --source s1 --to $LAKE/j1 {JSON}
         sink add p --source s3 --to $LAKE/p --option flush_interval=1s"
    ))
    .await?;
    let mut stalled = Vec::new();
    for (source, number) in ["shop", "s1", "s2", "s3"].iter().cycle().zip(0..8) {
        let uri = format!("{source}/stalled-{number}");
        stalled.push(open(narrow_channel(node)?, &uri, "latest").await?);
    }

    let row_bytes = row_bytes_max() - 4_096;
    let narrow = format!(
        "INSERT INTO t SELECT -n, repeat(md5(n::text), 4) FROM generate_series(1, {NARROW_ROWS}) AS n"
    );
    server.sql(&narrow).await?;
    for id in 1..=LARGE_ROWS {
        // JSON needs six bytes for a control character.
        let character = if id % 2 == 0 { "chr(1)" } else { "'x'" };
        let insert = format!("INSERT INTO t VALUES ({id}, repeat({character}, {row_bytes}))");
        server.sql(&insert).await?;
        if id == LARGE_ROWS / 2 {
            let add = format!("sink add d --source shop --to $LAKE/d {JSON} --dump");
            node.run(&add).await?;
        }
    }

    let rows = LARGE_ROWS + NARROW_ROWS;
    for sink in ["j0", "j1", "p", "d"] {
        let is_complete = |it: &serde_json::Value| it["rows"].as_u64() >= Some(rows as u64);
        node.until(&format!("sink show {sink}"), is_complete)
            .await?;
    }
    for name in ["c1", "c2"] {
        node.run(&format!("replica verify {name}")).await?;
    }
    assert_within_limit(node).await
}
