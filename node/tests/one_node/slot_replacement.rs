//! The WAL reader replaces its slot instead of advancing it, also if it fails at any step.

use std::fs;

use anyhow::Context as _;
use pgcapture_harness::{Harness, Load, Node, Result, Server, Stop, Writer, until};

use crate::PROGRAM;

/// Writes enough WAL that the WAL reader replaces its slot instead of advancing it.
const FILL: &str = "SELECT pg_logical_emit_message(true, 'fill', repeat('x', 5000000)) \
     FROM pg_replication_slots HAVING pg_current_wal_lsn() - min(restart_lsn) < 5000000";

/// Each entry has a failpoint at which the node is killed, and SQL that simulates a further step
/// that the server has completed before it crashes.
const STEPS: [(&str, &str); 6] = [
    ("successor-created", ""),
    ("stand-in-created", ""),
    ("stand-in-ready", ""),
    (
        "stand-in-ready",
        "SELECT pg_drop_replication_slot(min(slot_name)::name) FROM pg_replication_slots WHERE NOT temporary",
    ),
    ("slot-replaced", ""),
    ("slot-ready", ""),
];

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(debug_assertions), ignore = "release builds have no failpoints")]
async fn a_crash_during_a_replacement_loses_no_change_and_leaves_one_failover_slot() -> Result<()> {
    let Some(server) = Server::setup().with_major(17..)? else {
        return Ok(());
    };
    let failpoints = tempfile::tempdir()?;
    let folder = failpoints.path().display().to_string();
    let node = Node::setup(PROGRAM).environment("PGCAPTURE_FAILPOINTS", &folder);
    let mut harness = Harness::bare(server, node).await?;
    Writer::create_tables(&harness.server).await?;
    harness.captures("", "--reader log").await?;
    let slots = "SELECT string_agg(slot_name || ' ' || failover, ',') FROM pg_replication_slots";
    let slot = harness.server.value(slots).await?;
    let mut writer = Writer::start(&harness.server.url("postgres"), Load::LIGHT);
    for (step, sql) in STEPS {
        let process = harness.node.process().context("the node is not running")?;
        fs::write(failpoints.path().join(step), "")?;
        let elsewhere = harness.server.session("template1").await?;
        until(step, async || {
            elsewhere.sql(FILL).await.unwrap();
            let reached = failpoints.path().join(process.to_string());
            fs::remove_file(reached).map_err(|error| error.to_string())
        })
        .await?;
        harness.node.kill().await?;
        harness.server.sql(sql).await?;
        writer.commits(5).await?;
        harness.server.restart(Stop::Immediate).await?;
        harness.node.start_again().await?;
        harness.caught_up().await.context(step)?;
        harness.server.until(slots, &slot).await.context(step)?;
    }
    writer.stop().await?;
    let consumer = harness.consumer().await?;
    consumer.compare(&writer, &harness.server).await.map(drop)
}
