//! Sources whose change log is stored in a topic of a real Apache Pulsar.

use std::time::Duration;

use pgcapture_harness::{
    Cluster, Consumer, Harness, Load, Node, NodeSetup, Pulsar, Result, SOURCE, Server, Stop,
    Writer, check_topic, until,
};
use pgcapture_proto::pgcapture::message::Type;
use serde_json::json;

use crate::{
    PROGRAM,
    support::{
        assertions::{until_protocol, until_runs},
        clusters::three,
        setups::{captured_with, topic_name, with_tables, without_source},
    },
};

/// Returns a topic that is unique to this test.
pub(crate) fn topic(pulsar: &Pulsar) -> String {
    pulsar.topic(&topic_name())
}

/// Starts three nodes that capture the writer's tables into `topic`.
async fn captured(topic: &str) -> Result<Cluster> {
    let cluster = three().await?;
    capture_into(&cluster, topic).await?;
    Ok(cluster)
}

/// Change logs in topics require cluster protocol version 5, which new nodes take a moment to
/// commit.
pub(crate) async fn capture_into(cluster: &Cluster, topic: &str) -> Result<()> {
    Writer::create_tables(&cluster.server).await?;
    until_protocol(cluster.node(0), 5).await?;
    cluster.captures("", &format!("--log {topic}")).await
}

/// Runs `fault` under write load, and checks that a consumer that rotates through all nodes
/// receives every change.
async fn survives(
    cluster: &mut Cluster,
    fault: impl AsyncFnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let nodes: Vec<_> = cluster.nodes.iter().collect();
    let consumer = Consumer::of(SOURCE).open(&nodes).await?;
    let mut writer = Writer::start(&cluster.server.url("postgres"), Load::LIGHT);
    writer.commits(50).await?;
    fault(cluster).await?;
    writer.commits(50).await?;
    writer.stop().await?;
    consumer.compare(&writer, &cluster.server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_outlives_the_nodes_that_write_it() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let mut cluster = captured(&topic(pulsar)).await?;
    survives(&mut cluster, async |cluster| {
        let owner = cluster.owner().await?;
        cluster.nodes[owner].kill().await?;
        let next = cluster.owner_after(owner).await?;
        cluster.nodes[owner].start_again().await?;
        // This time the owner hands over gracefully.
        cluster.move_source(next, owner).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn capture_resumes_after_a_broker_is_killed() -> Result<()> {
    let Some(mut pulsar) = Pulsar::start().await? else {
        return Ok(());
    };
    let mut cluster = captured(&topic(&pulsar)).await?;
    survives(&mut cluster, async |_| {
        pulsar.kill_broker(0).await?;
        pulsar.start_broker(0).await
    })
    .await
}

/// Changes lost in the failover stay in the topic. A later message declares them rolled back, using
/// a message type that old readers do not know.
#[tokio::test(flavor = "multi_thread")]
async fn a_failover_of_postgresql_is_declared_in_the_topic() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let mut harness = without_source().await?;
    Writer::create_tables(&harness.server).await?;
    harness
        .captures("", &format!("--log {}", pulsar.topic("promoted")))
        .await?;
    let follower = Node::start(PROGRAM).await?;
    follower
        .run(&format!(
            "source add shop --log follow:{}",
            pulsar.topic("promoted")
        ))
        .await?;
    let consumers = [
        harness.consumer().await?,
        Consumer::of(SOURCE).open(&[&follower]).await?,
    ];
    let standby = harness.server.standby().await?;
    standby.stop_streaming().await?;
    let mut undone = harness.writer().await?;
    undone.stop().await?;
    harness.caught_up().await?;
    harness.server.stop(Stop::Immediate).await?;
    standby.promote().await?;
    harness.link.redirect(standby.port()).await?;
    let readers = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    standby.until(readers, "1").await?;
    for consumer in &consumers {
        let verdict = consumer.compare(&undone, &standby).await?;
        assert!(verdict.undone > 0, "{verdict}");
        consumer.clear();
    }
    let mut writer = harness.writer().await?;
    writer.stop().await?;
    for consumer in &consumers {
        consumer.compare(&writer, &standby).await?;
    }
    let mut messages = pulsar.messages("promoted").await?;
    assert_eq!(check_topic(&messages), []);
    messages.retain(|it| matches!(&it.content, Type::Gap(gap) if gap.reason == "history_diverged"));
    assert_eq!(messages.len(), 1, "{messages:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_reports_lossy_topic_policies_and_another_writer() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let namespace = "/admin/v2/namespaces/public/lossy";
    pulsar.put(namespace, json!({})).await?;
    pulsar.post(&format!("{namespace}/messageTTL"), 600).await?;
    let quota = json!({"limitSize": 1 << 30, "policy": "consumer_backlog_eviction"});
    pulsar
        .post(&format!("{namespace}/backlogQuota"), quota)
        .await?;
    let harness = without_source().await?;
    let mut other = with_admin_api(pulsar).start().await?;
    other.set("URL", &harness.server.url("postgres"));
    harness.server.sql(crate::T).await?;
    let log = format!("--log {}/public/lossy/shop", pulsar.url());
    let ask = format!("source add other --url $URL {log} --dry-run");
    let risks = "expire after 600 s … backlog quota removes … removed at once";
    other.run(&format!("{ask} # {risks}")).await?;
    harness.captures("", &log).await?;
    harness.caught_up().await?;
    let reported = other.run(&format!("{ask} # 3: 1 check(s) failed")).await?;
    for words in risks.split(" … ").chain(["PGC-P07", "PGC-P04"]) {
        assert!(reported.stdout.contains(words), "{words}: {reported:?}");
    }
    harness.caught_up().await
}

/// Returns the setup for a node that also uses Pulsar's admin REST API.
fn with_admin_api(pulsar: &Pulsar) -> NodeSetup {
    let admin = pulsar.admin();
    Node::setup(PROGRAM).config(&format!(
        "[pulsar]\nbrokers = [\"127.0.0.1\"]\nadmin = \"{admin}\""
    ))
}

/// Dumps read from a dump source regardless of the change log backend.
#[tokio::test(flavor = "multi_thread")]
async fn a_dump_works_for_a_stream_stored_in_a_topic() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let rows =
        "CREATE TABLE t (id bigint PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 500)";
    let harness = captured_with(rows, &format!("--log {}", topic(pulsar))).await?;
    let replica = "replica add itself --source shop --url $URL --kind source";
    harness.node.run(replica).await?;
    let consumer = harness.consumer().await?;
    harness.server.sql("INSERT INTO t VALUES (501)").await?;
    harness.node.run("dump start shop --table public.t").await?;
    harness.server.sql("INSERT INTO t VALUES (502)").await?;
    consumer.caught_up(&harness.server).await?;
    let ids = consumer
        .rows("t")
        .into_iter()
        .filter_map(|mut row| row.remove("id").flatten());
    let mut ids: Vec<i64> = ids.filter_map(|id| id.parse().ok()).collect();
    ids.sort_unstable();
    let (once, twice) = ((1..=502), [501]);
    let mut wanted: Vec<i64> = once.chain(twice).collect();
    wanted.sort_unstable();
    assert_eq!(
        ids, wanted,
        "every row is dumped, including the one also delivered as a change"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_source_removes_the_subscription_of_its_replica() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let name = topic_name();
    let harness = captured_with(crate::T, &format!("--log {}", pulsar.topic(&name))).await?;
    harness.server.sql("CREATE DATABASE replica").await?;
    let url = harness.server.url("replica");
    harness
        .node
        .run(&format!(
            "replica add r1 --source shop --follow --url '{url}'"
        ))
        .await?;
    let path = format!("/admin/v2/persistent/public/default/{name}/subscriptions");
    until("the replica's subscription", async || {
        let listed = pulsar
            .get(&path)
            .await
            .map_err(|error| error.to_string())?
            .to_string();
        listed.contains("replica:r1").then_some(()).ok_or(listed)
    })
    .await?;
    harness.node.run("source rm shop --yes").await?;
    let listed = pulsar.get(&path).await?.to_string();
    assert!(!listed.contains("replica:r1"), "{listed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_topic_is_rejected_before_anything_is_created() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let harness = with_tables("CREATE TABLE t (id bigint PRIMARY KEY)").await?;
    let parted = topic_name();
    let partitions = format!("/admin/v2/persistent/public/default/{parted}/partitions");
    pulsar.put(&partitions, 2).await?;
    let port = harness.server.port();
    for (log, code, exit) in [
        (pulsar.topic(&parted), "PGC-P03", 3),
        (format!("{}/no/such/topic", pulsar.url()), "PGC-P05", 3),
        (format!("pulsar://127.0.0.1:{port}/t"), "PGC-P01", 3),
        (format!("http://127.0.0.1:{port}/t"), "PGC-P01", 3),
        (format!("kafka://127.0.0.1:{port}/t"), "PGC-N12", 2),
    ] {
        let add = format!("source add shop --url $URL --log {log} # {exit}: {code}");
        harness.node.run(&add).await?;
    }
    let left = "SELECT count(*) FROM pg_replication_slots";
    assert_eq!(harness.server.value(left).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_source_releases_its_topic() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let name = topic_name();
    let log = format!("--log {}", pulsar.topic(&name));
    let harness = captured_with("CREATE TABLE t (id bigint PRIMARY KEY)", &log).await?;
    let stats = format!("/admin/v2/persistent/public/default/{name}/stats");
    let holds = async |count: usize| {
        until("the subscriptions of the topic", async || {
            let stats = pulsar
                .get(&stats)
                .await
                .map_err(|error| error.to_string())?;
            let held = stats["subscriptions"].as_object().map(serde_json::Map::len);
            (held == Some(count))
                .then_some(())
                .ok_or_else(|| stats.to_string())
        })
        .await
    };
    holds(1).await?;
    harness.node.run("source rm shop --yes").await?;
    holds(0).await
}

/// The token is eventually renewed. Until then, PostgreSQL retains the changes that are not in the
/// topic.
#[tokio::test(flavor = "multi_thread")]
async fn capture_resumes_after_an_expired_token_is_replaced() -> Result<()> {
    let Some(pulsar) = Pulsar::setup().token_auth().start().await? else {
        return Ok(());
    };
    let folder = tempfile::tempdir()?;
    let token = folder.path().join("token");
    std::fs::write(&token, pulsar.token())?;
    let access = format!(
        "[pulsar]\nbrokers = [\"127.0.0.1\"]\ntoken = \"file:{}\"",
        token.display()
    );
    let node = Node::setup(PROGRAM).config(&access);
    let harness = Harness::bare(Server::setup(), node).await?;
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY)";
    let log = format!("--log {}", topic(&pulsar));
    harness.captures(schema, &log).await?;
    let consumer = harness.consumer().await?;
    // Make the node reconnect with a token that expires soon.
    std::fs::write(&token, pulsar.token_for(Duration::from_secs(8)))?;
    harness
        .node
        .run("source pause shop\nsource resume shop")
        .await?;
    // On a slow machine the token may expire before the source reaches `following`.
    harness
        .node
        .until_source("shop", "an agent with the short token", |status| {
            let diagnostic = status.trouble.as_ref();
            status.state == "following" || diagnostic.is_some_and(|it| it.code == "PGC-P02")
        })
        .await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    let diagnostic = harness.node.until_diagnostic("shop", "PGC-P02").await?;
    assert!(diagnostic.next.contains("[pulsar]"), "{diagnostic:?}");
    harness.server.sql("INSERT INTO t VALUES (2)").await?;
    std::fs::write(&token, pulsar.token())?;
    harness.node.until_state("shop", "following").await?;
    consumer.caught_up(&harness.server).await?;
    assert_eq!(consumer.rows("t").len(), 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_reaches_its_topic_after_the_broker_address_changes() -> Result<()> {
    // On a busy machine, two cold brokers can stall for longer than the default session.
    let session = Duration::from_secs(20);
    let setup = Pulsar::setup().brokers(2).broker_session(session);
    let Some(mut pulsar) = setup.bookie_session(session).start().await? else {
        return Ok(());
    };
    let urls = pulsar.url();
    let brokers: Vec<_> = urls.trim_start_matches("pulsar://").split(',').collect();
    let log = |broker| format!("--log pulsar://{broker}/public/default/shop");
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY)";
    let harness = captured_with(schema, &log(brokers[0])).await?;
    let consumer = harness.consumer().await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    consumer.caught_up(&harness.server).await?;
    check_admin_redirects(&pulsar).await?;
    pulsar.kill_broker(0).await?;
    // The other broker may have served the topic all along, so force a reconnect.
    harness
        .node
        .run("source pause shop\nsource resume shop")
        .await?;
    harness.node.until_diagnostic("shop", "PGC-P01").await?;
    harness.server.sql("INSERT INTO t VALUES (2)").await?;
    let set = format!("source set shop {}", log(brokers[1]));
    // The surviving broker takes over the dead broker's topics after a few seconds.
    until_runs(&harness.node, &set).await?;
    harness.node.until_state("shop", "following").await?;
    consumer.caught_up(&harness.server).await?;
    assert_eq!(consumer.rows("t").len(), 2);
    Ok(())
}

/// Checks admin requests for topics on both brokers. A namespace is spread over both, and a broker
/// redirects a request to the topic's owner.
async fn check_admin_redirects(pulsar: &Pulsar) -> Result<()> {
    let node = with_admin_api(pulsar).start().await?;
    for name in ["a", "b", "c", "d", "e", "f"] {
        pulsar
            .put(
                &format!("/admin/v2/persistent/public/default/{name}"),
                json!({}),
            )
            .await?;
        let log = pulsar.topic(name);
        node.run(&format!(
            "source add other --log follow:{log} --dry-run # removed at once"
        ))
        .await?;
    }
    Ok(())
}
