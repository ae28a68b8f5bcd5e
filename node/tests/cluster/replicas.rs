//! A logical replica of a source in a cluster: the source's next owner resumes from the replica's
//! position.

use pgcapture_harness::{Numbers, Result, Server};
use rustix::process::Signal;

use crate::support::clusters::captured;

#[tokio::test(flavor = "multi_thread")]
async fn the_next_owner_resumes_from_the_replicas_position() -> Result<()> {
    let (mut cluster, owner, other) = captured("").await?;
    let replica = Server::start().await?;
    let url = replica.url("postgres");
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    writer.more().await?;
    let add = format!("replica add r1 --source shop --follow --url {url}");
    cluster.node(other).run(&add).await?;
    writer.more().await?;
    let verify = "replica verify r1 # 0: all equal";
    cluster.node(other).run(verify).await?;
    replica.sql("DELETE FROM t WHERE id = 1").await?;
    // Only the owner knows that the replica is following.
    let forwarded = "replica skip r1 # 7: it is following
                     replica set r1 --on-conflict overwrite # overwrite
                     replica recopy r1 t # public.t";
    cluster.node(other).run(forwarded).await?;
    cluster.nodes[owner].kill().await?;
    writer.more().await?;
    let last = writer.stop().await?;
    let all = "SELECT concat(count(*), ' to ', max(id)) FROM t";
    replica.until(all, &format!("{last} to {last}")).await?;
    let follows = "replica show r1 --until caught-up";
    cluster.node(other).run(follows).await?;
    let node = cluster.node(other);
    let mut consumer = node.join("shop/rows", &[]).await?;
    node.run("dump start shop --table t --consumer rows --detach")
        .await?;
    assert!(consumer.take_until(last).await?.into_iter().eq(1..=last));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_owner_terminates_the_sessions_of_a_frozen_owner() -> Result<()> {
    let (cluster, owner, other) = captured("").await?;
    let (source, replica) = (&cluster.server, Server::start().await?);
    let node = cluster.node(other);
    let url = replica.url("postgres");
    node.run(&format!(
        "replica add r1 --source shop --follow --url {url}"
    ))
    .await?;
    // The comparison locks the table on the source, and then waits on the replica.
    let locker = replica.session("postgres").await?;
    locker.sql("BEGIN; LOCK t").await?;
    // This command may exit before the failover ends, because its keepalive expires.
    let _verify = cluster.node(owner).start("replica verify r1")?;
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 't'::regclass";
    replica.until(waiting, "1").await?;
    cluster.node(owner).signal(Signal::STOP)?;
    locker.sql("COMMIT").await?;
    let verifying =
        "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgcapture/verify'";
    source.until(verifying, "0").await?;
    source
        .sql("ALTER TABLE t ADD late int; INSERT INTO t (id, late) VALUES (-1, 7)")
        .await?;
    replica
        .until("SELECT to_jsonb(t) ->> 'late' FROM t WHERE id = -1", "7")
        .await
}
