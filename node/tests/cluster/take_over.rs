//! Fault injection at each step of taking over a topic.
//!
//! The owner is killed or paused. Its successor stops at a failpoint, as if paused. The first owner
//! then returns and the source continues without the successor, which is either killed at the
//! failpoint or resumes after its lease has expired.
//!
//! A normal run tests one of the four cases per step. `PGCAPTURE_EVERY_CASE=1` tests all of them.

use std::{env, fs, path::Path, time::Duration};

use anyhow::Context as _;
use pgcapture_harness::{
    Cluster, Consumer, Load, Node, Pulsar, Result, SOURCE, Server, Writer, check_topic, until,
};
use rustix::process::Signal;

use self::Fault::{Frozen, Killed};
use super::topics::capture_into;
use crate::PROGRAM;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Frozen,
}

/// The failpoints in order, each with the default fault for the owner and for its successor.
const STEPS: [(&str, (Fault, Fault)); 6] = [
    ("epoch-checked", (Killed, Frozen)),
    ("topic-fenced", (Frozen, Killed)),
    ("end-read", (Frozen, Frozen)),
    ("log-opened", (Killed, Frozen)),
    ("slot-taken", (Killed, Killed)),
    ("stream-started", (Frozen, Frozen)),
];

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(debug_assertions), ignore = "release builds have no failpoints")]
async fn an_interrupted_topic_takeover_causes_no_loss_or_duplicates() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let orders = tempfile::tempdir()?;
    let folder = orders.path().display().to_string();
    let node = Node::setup(PROGRAM).environment("PGCAPTURE_FAILPOINTS", &folder);
    let mut cluster = Cluster::start(Server::setup(), vec![node; 3]).await?;
    capture_into(&cluster, &pulsar.topic("take-over")).await?;
    let load = Load {
        lanes: 1,
        pause: Duration::from_millis(250),
        ..Load::LIGHT
    };
    let mut writer = Writer::start(&cluster.server.url("postgres"), load);
    let is_thorough = env::var_os("PGCAPTURE_EVERY_CASE").is_some();
    for (step, usual) in STEPS {
        let cases = [
            (Killed, Killed),
            (Killed, Frozen),
            (Frozen, Killed),
            (Frozen, Frozen),
        ];
        for faults in cases.into_iter().filter(|it| is_thorough || *it == usual) {
            writer.commits(1).await?;
            let played = stop_at(&mut cluster, orders.path(), step, faults.0, faults.1).await;
            played.with_context(|| format!("{step}, {faults:?}"))?;
        }
    }
    writer.commits(1).await?;
    writer.stop().await?;
    let consumer = Consumer::of(SOURCE).open(&[cluster.node(0)]).await?;
    consumer.compare(&writer, &cluster.server).await?;
    let messages = pulsar.messages("take-over").await?;
    assert_eq!(check_topic(&messages), []);
    let epochs = messages.chunk_by(|one, next| one.epoch == next.epoch);
    // Each step ends with a change in a new epoch. The first owner may be stopped before it has
    // written any.
    assert!(epochs.count() >= STEPS.len());
    Ok(())
}

async fn stop_at(
    cluster: &mut Cluster,
    orders: &Path,
    step: &str,
    owner_fault: Fault,
    successor_fault: Fault,
) -> Result<()> {
    let owner = cluster.owner().await?;
    fs::write(orders.join(step), "")?;
    match owner_fault {
        Killed => cluster.nodes[owner].kill().await?,
        Frozen => cluster.nodes[owner].signal(Signal::STOP)?,
    }
    let has_stopped = |node: &Node| {
        let reported = node.process().map(|id| orders.join(id.to_string()));
        reported.is_some_and(|reported| fs::remove_file(reported).is_ok())
    };
    let successor = until("a successor at the failpoint", async || {
        let successor = cluster.nodes.iter().position(has_stopped);
        successor.ok_or_else(|| "no node has stopped".to_owned())
    });
    let successor = successor.await?;
    let since = cluster.server.value("SELECT now()").await?;
    if successor_fault == Killed {
        cluster.nodes[successor].kill().await?;
    }
    bring_back(&mut cluster.nodes[owner], owner_fault).await?;
    let readers = format!(
        "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND backend_start > '{since}'"
    );
    cluster.server.until(&readers, "1").await?;
    bring_back(&mut cluster.nodes[successor], successor_fault).await?;
    // All three nodes have recovered once a change reaches a consumer on the successor.
    let late =
        Consumer::of(&format!("shop/late-{}", rand::random::<u32>())).parameter("Start", "latest");
    let late = late.open(&[cluster.node(successor)]).await?;
    let logs = || cluster.nodes.iter().map(Node::log_tail).collect::<String>();
    late.caught_up(&cluster.server).await.with_context(logs)
}

async fn bring_back(node: &mut Node, fault: Fault) -> Result<()> {
    match fault {
        Killed => node.start_again().await,
        Frozen => node.signal(Signal::CONT),
    }
}
