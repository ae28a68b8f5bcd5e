//! Dumps from logical replicas. For tests under load and faults, see
//! `pgcapture-chaos dump --followers`.

use std::collections::BTreeMap;

use pgcapture_harness::{Capture, Harness, Result, Server, Stop, id, until};
use pgcapture_proto::pgcapture::Field;
use serde_json::{Value, json};

use super::dumps::{dump_when, finished, is_dump_row, start_dump};
use crate::PROGRAM;

/// Has types whose OIDs differ on every replica, including OIDs embedded in values, and a partition
/// with enough pages to be split between replicas.
const TABLES: &str = "CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE TYPE pair AS (m mood, n int); \
     CREATE TABLE t (id bigint, name text, m mood, pairs pair[], filler char(500) DEFAULT '', \
       twice bigint GENERATED ALWAYS AS (id * 2) STORED, PRIMARY KEY (id, name)) PARTITION BY RANGE (id); \
     CREATE TABLE t_all PARTITION OF t DEFAULT WITH (fillfactor = 10); CREATE TABLE u (id bigint PRIMARY KEY)";

const ROWS: i64 = 300;

/// Reads one message per row. Returns each row's table and values by id.
async fn take(
    consumer: &mut Capture,
    are_existing: bool,
) -> Result<BTreeMap<i64, (String, Vec<Field>)>> {
    let mut rows = BTreeMap::new();
    for _ in 0..ROWS {
        let message = consumer.take().await?;
        assert_eq!(is_dump_row(&message), are_existing);
        let (id, change) = (id(&message), message.change.unwrap_or_default());
        rows.insert(id, (change.table, change.new));
    }
    Ok(rows)
}

fn of_shares(dump: &Value, field: &str) -> Vec<Value> {
    let shares = dump["table_progress"].as_array().into_iter().flatten();
    shares.map(|share| share[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn logical_replicas_share_a_table_dump_while_the_source_is_down() -> Result<()> {
    let (mut harness, mut replicas) =
        tokio::try_join!(Harness::of(PROGRAM, TABLES), Server::start())?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    let insert = format!(
        "INSERT INTO t SELECT n, 'n' || n, 'glad', ARRAY[('sad', n)::pair] FROM generate_series(1, {ROWS}) n"
    );
    harness.server.sql(&insert).await?;
    let changes = take(&mut consumer, false).await?;
    for (name, tables) in [("r1", "--tables t"), ("r2", "")] {
        replicas.sql(&format!("CREATE DATABASE {name}")).await?;
        let url = replicas.url(name);
        let add = format!("replica add {name} --source shop --follow --url {url} {tables}");
        harness.node.run(&add).await?;
    }
    // Only `r2` has all tables.
    let all = harness
        .node
        .json("dump start shop --table public.* --consumer all --detach")
        .await?;
    assert_eq!(of_shares(&all, "replica"), ["r2", "r2"], "{all}");
    let other_pages = "SET session_replication_role = replica; UPDATE t SET m = m WHERE id % 3 = 0; \
         CREATE INDEX backwards ON t_all (id DESC); CLUSTER t_all USING backwards";
    replicas.session("r2").await?.sql(other_pages).await?;

    harness.server.stop(Stop::Fast).await?;
    let dump = start_dump(&harness, "--table t").await?;
    assert!(
        take(&mut consumer, true).await? == changes,
        "rows differ from their changes"
    );
    let ended = finished(&harness, &dump, ROWS).await?;
    assert_eq!(of_shares(&ended, "replica"), ["r1", "r2"], "{ended}");
    assert!(
        of_shares(&ended, "rows")
            .iter()
            .all(|rows| rows.as_i64() > Some(ROWS / 4)),
        "{ended}"
    );

    // A removed replica's share is read from another replica. Page numbers are meaningless after a
    // restart.
    let dump = start_dump(&harness, "--table t --consumer late").await?;
    harness
        .node
        .run(
            "dump start shop --table t --consumer late --detach # 7: PGC-E04
         replica rm r2 --yes
         dump start shop --table public.* # 3: PGC-E35 … does not replicate public.u
         replica add r3 --source shop --kind logical --url $URL # 3: PGC-E35 … --follow",
        )
        .await?;
    dump_when(&harness, &dump, |dump| {
        of_shares(dump, "replica") == ["r1", "r1"]
    })
    .await?;
    until("no session of ours on a removed replica", async || {
        replicas
            .sql("DROP DATABASE r2")
            .await
            .map_err(|error| format!("{error:#}"))
    })
    .await?;
    replicas.restart(Stop::Fast).await?;
    let mut late = harness.node.join("shop/late", &[]).await?;
    assert!(
        take(&mut late, true).await? == changes,
        "rows differ from their changes"
    );
    let ended = finished(&harness, &dump, ROWS).await?;
    assert_eq!(of_shares(&ended, "replans")[1], json!(2), "{ended}");
    Ok(())
}
