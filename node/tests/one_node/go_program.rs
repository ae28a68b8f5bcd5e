//! Compatibility with systemd units, scripts and clients written for the Go implementation: its
//! commands, flags, names and listener.

mod fresh_database;
mod roles;
mod slow_broker;

use std::collections::BTreeMap;

use pgcapture_harness::{
    Capture, Consumer, Load, Node, Port, Pulsar, Result, Running, SOURCE, Server, Shell, Writer,
    id, page, until,
};
use pgcapture_proto::{
    admin::v1::{ListSourcesRequest, admin_client::AdminClient},
    pgcapture::{
        AgentConfigRequest, AgentDumpRequest, CaptureMessage, DumpInfoResponse,
        agent_client::AgentClient,
    },
};
use prost_types::Value;
use rustix::process::Signal;
use tonic::transport::Endpoint;

use super::pglogical;
use crate::{PROGRAM, T};

/// An installation set up as for the Go implementation.
struct GoSetup {
    pulsar: &'static Pulsar,
    server: Server,
    shell: Shell,
    /// The topic as written on the command line.
    topic: String,
    /// The name shared by the slot, publication and source.
    name: String,
}

/// Creates the installation. Returns `None` if Pulsar is not available.
async fn go_setup() -> Result<Option<GoSetup>> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(None);
    };
    let server = Server::start().await?;
    let mut shell = Shell::new(PROGRAM)?;
    let number = rand::random::<u32>();
    let topic = format!("persistent://public/default/old-{number}");
    let url = server.url("postgres");
    let separator = if url.contains('?') { '&' } else { '?' };
    shell.set("DB", &url);
    shell.set("REPL", &format!("{url}{separator}replication=database"));
    shell.set("PULSAR", &pulsar.url());
    shell.set("TOPIC", &topic);
    shell.set(
        "STATE_DIRECTORY",
        &shell.file("state").display().to_string(),
    );
    Ok(Some(GoSetup {
        pulsar,
        server,
        shell,
        topic,
        name: format!("default_old_{number}"),
    }))
}

const CAPTURE: &str =
    "pg2pulsar --PGConnURL $DB --PGReplURL=$REPL --PulsarURL=$PULSAR --PulsarTopic $TOPIC";

impl GoSetup {
    /// Starts `pg2pulsar` as a systemd unit would.
    async fn capture(&self) -> Result<Running> {
        let running = self.shell.start(CAPTURE)?;
        running.until_output("starting the agent").await?;
        Ok(running)
    }

    /// Starts a node that only reads the topic, as stream `shop`.
    async fn reader(&self) -> Result<Node> {
        let node = Node::start(PROGRAM).await?;
        let log = format!(
            "follow:{}/{}",
            self.pulsar.url(),
            self.topic.trim_start_matches("persistent://")
        );
        node.run(&format!("source add {SOURCE} --log {log}"))
            .await?;
        node.until_state(SOURCE, "following").await?;
        Ok(node)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn capture_resumes_from_a_slot_of_the_go_implementation() -> Result<()> {
    let Some(old) = go_setup().await? else {
        return Ok(());
    };
    Writer::create_tables(&old.server).await?;
    // Recreate the state that the Go implementation leaves: the publication includes a table
    // without a key, and the slot has been read.
    let (server, name) = (&old.server, &old.name);
    server.sql("CREATE TABLE keyless (v text)").await?;
    let publication = format!("CREATE PUBLICATION {name} FOR ALL TABLES");
    server.sql(&publication).await?;
    let slot = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    server.sql(&slot).await?;
    server.sql("INSERT INTO keyless VALUES ('read')").await?;
    let read = format!(
        "SELECT count(*) FROM pg_logical_slot_get_binary_changes('{name}', NULL, NULL, 'proto_version', '1', \
         'publication_names', '{name}')"
    );
    assert_ne!(server.value(&read).await?, "0");

    let mut running = old.capture().await?;
    let reader = old.reader().await?;
    let consumer = Consumer::of(SOURCE).open(&[&reader]).await?;
    let mut writer = Writer::start(&server.url("postgres"), Load::LIGHT);
    for signal in [Signal::TERM, Signal::KILL, Signal::INT] {
        writer.commits(30).await?;
        let exit = running.terminate(signal).await?;
        assert_eq!(exit, (signal != Signal::KILL).then_some(0), "{signal:?}");
        writer.commits(30).await?;
        running = old.capture().await?;
    }
    writer.stop().await?;
    consumer.compare(&writer, server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_created_later_in_an_empty_database_are_captured() -> Result<()> {
    let Some(old) = go_setup().await? else {
        return Ok(());
    };
    let _running = old.capture().await?;
    let reader = old.reader().await?;
    let consumer = Consumer::of(SOURCE).open(&[&reader]).await?;
    let published = "SELECT count(*) FROM pg_publication_tables WHERE schemaname = 'later'";
    let table = "CREATE SCHEMA later; CREATE TABLE later.t (id int PRIMARY KEY)";
    old.server.sql(table).await?;
    old.server.until(published, "1").await?;
    old.server.sql("INSERT INTO later.t VALUES (1)").await?;
    consumer.caught_up(&old.server).await?;
    assert_eq!(consumer.rows("t").len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_capture_setup_exits_with_a_next_step() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let unused_port = Port::reserve()?;
    old.shell.set("UNUSED", &unused_port.address());
    let lines = [
        format!("{CAPTURE} --DecodePlugin wal2json # 1: PGC-N12 … pgoutput"),
        "pg2pulsar --PGConnURL $DB --PGReplURL $REPL --PulsarURL $PULSAR # 2: --PulsarTopic".to_owned(),
        "pg2pulsar --PGConnURL postgres://me@$UNUSED/db --PGReplURL postgres://me@$UNUSED/db --PulsarURL $PULSAR \
         --PulsarTopic $TOPIC # 1: PGC-S02"
            .to_owned(),
        "pg2pulsar --PGConnURL $DB --PGReplURL $REPL --PulsarURL pulsar://$UNUSED --PulsarTopic $TOPIC # 1: PGC-P01"
            .to_owned(),
    ];
    old.shell.run(&lines.join("\n")).await?;
    let left = "SELECT count(*) FROM pg_replication_slots";
    assert_eq!(old.server.value(left).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_is_configured_to_capture_and_never_reveals_a_password() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let port = Port::reserve()?;
    old.shell.set("AGENT", &port.address());
    let mut agent = old.shell.start("agent --ListenAddr $AGENT --Renice -10")?;
    agent
        .until_output("--Renice has no effect … is ready")
        .await?;
    let configure = "configure --once --AgentAddr $AGENT --PGConnURL $DB --PGReplURL $REPL --PulsarURL $PULSAR --PulsarTopic \
               $TOPIC --AgentCommand";
    let lines = format!(
        "{configure} status # {{}}
         {configure} pulsar2pg --PGLogPath $STATE_DIRECTORY # 5: PGC-C010
         {configure} other # 2: PGC-N12"
    );
    old.shell.run(&lines).await?;
    old.server
        .sql("CREATE TABLE t (id int PRIMARY KEY)")
        .await?;
    let secret = old.server.url("postgres").replacen("@", ":canary@", 1);
    old.shell.set("DB", &secret);
    let path = format!("/admin/v2/{}", old.topic.replace("://", "/"));
    let tracker = format!("{path}/subscription/pulsar-subscription-tracker-consumer");
    old.pulsar.put(&tracker, serde_json::Value::Null).await?;
    let capture = format!("{configure} pg2pulsar --PulsarTracker pulsarSub");
    let reported = old.shell.run(&capture).await?;
    let subscriptions = old.pulsar.get(&format!("{path}/subscriptions")).await?;
    assert!(!subscriptions.to_string().contains("tracker"));
    assert!(
        reported.stdout.contains("SourceTxCounter") && !reported.stdout.contains("canary"),
        "{reported:?}"
    );
    old.server.sql("INSERT INTO t VALUES (1)").await?;
    let status_command = format!("{configure} status");
    let counted = old.shell.until(&status_command, |report| {
        report["SourceTxCounter"]
            .as_f64()
            .is_some_and(|count| count > 0.0)
    });
    counted.await?;

    // Use another address for the same brokers.
    let moved = old.pulsar.url().replace("127.0.0.1", "localhost");
    old.shell.set("PULSAR", &moved);
    let reported = old.shell.run(&format!("{configure} pg2pulsar")).await?;
    assert!(reported.stdout.contains("localhost"), "{reported:?}");
    old.server.sql("INSERT INTO t VALUES (2)").await?;
    let counted = old.shell.until(&status_command, |report| {
        report["SourceTxCounter"]
            .as_f64()
            .is_some_and(|count| count > 0.0)
    });
    counted.await?;
    // This listener serves neither the admin API nor the peer API.
    let endpoint = format!("http://{}", port.address());
    let mut admin = AdminClient::connect(endpoint.clone()).await?;
    let rejected = admin.list_sources(ListSourcesRequest::default()).await;
    assert_eq!(rejected.unwrap_err().code(), tonic::Code::Unimplemented);
    assert_eq!(agent.terminate(Signal::TERM).await?, Some(0));

    // A node started by another command rejects `Configure` calls.
    let line = format!("controller --ListenAddr {}", port.address());
    let controller = old.shell.start(&line)?;
    controller.until_output("is ready").await?;
    let mut agent = AgentClient::connect(endpoint).await?;
    let rejected = agent.configure(AgentConfigRequest::default()).await;
    assert_eq!(rejected.unwrap_err().code(), tonic::Code::Unauthenticated);
    Ok(())
}

/// Starts a gateway as a systemd unit would, with one URI per subscription.
async fn gateway(old: &mut GoSetup, subscriptions: &[&str]) -> Result<(Running, Port)> {
    let entry = |subscription: &str| serde_json::json!({"PulsarURL": old.pulsar.url(), "PulsarTopic": old.topic, "PulsarSubscription": subscription});
    let entries = subscriptions.iter();
    let uris: BTreeMap<_, _> = entries
        .map(|name| (format!("database|{name}"), entry(name)))
        .collect();
    let port = Port::reserve()?;
    old.shell.set("URIS", &serde_json::to_string(&uris)?);
    let line = "gateway --ResolverConfig=\"$URIS\" --ListenAddr";
    let gateway = old.shell.start(&format!("{line} {}", port.address()))?;
    gateway.until_output("is ready").await?;
    Ok((gateway, port))
}

/// Creates a table and waits until it is captured.
async fn captured_table(old: &GoSetup) -> Result<()> {
    let published = "SELECT count(*) FROM pg_publication_tables WHERE tablename = 't'";
    old.server
        .sql("CREATE TABLE t (id int PRIMARY KEY)")
        .await?;
    old.server.until(published, "1").await
}

/// Opens a stream and reads its first message. Retries, because the stream becomes available
/// shortly after the node.
async fn first(port: &Port, uri: &str, start: Option<&str>) -> Result<(Capture, CaptureMessage)> {
    let endpoint = Endpoint::from_shared(format!("http://{}", port.address()))?;
    let channel = endpoint.connect().await?;
    let start = start.map(|start| ("Start", Value::from(start.to_owned())));
    until(uri, async || {
        let opened = Capture::open(channel.clone(), uri, start.as_slice()).await;
        let mut capture = opened.map_err(|status| status.to_string())?;
        let taken = capture.take().await;
        taken.map_or_else(|error| Err(format!("{error:#}")), |it| Ok((capture, it)))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_resumes_the_subscription_of_its_go_gateway() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let _running = old.capture().await?;
    captured_table(&old).await?;
    // Recreate a subscription left by a Go gateway, with unacknowledged messages.
    let topic = old.topic.replacen("://", "/", 1);
    let subscription = format!("/admin/v2/{topic}/subscription/search");
    let earliest = serde_json::json!({"ledgerId": -1, "entryId": -1, "partitionIndex": -1});
    old.pulsar.put(&subscription, earliest).await?;
    old.server.sql("INSERT INTO t VALUES (1)").await?;
    let (_gateway, port) = gateway(&mut old, &["search", "mail"]).await?;
    let (_, seen) = first(&port, "database|mail", Some("earliest")).await?;
    assert_eq!(
        id(&seen),
        1,
        "the row is already in the topic before the next consumer connects"
    );
    let (mut consumer, seen) = first(&port, "database|search", None).await?;
    assert_eq!(id(&seen), 1);
    old.server.sql("INSERT INTO t VALUES (2)").await?;
    assert_eq!(id(&consumer.take().await?), 2);
    // A Go gateway that took over again would find no backlog.
    let stats = format!("/admin/v2/{topic}/stats");
    until("the subscription to follow", async || {
        let stats = old.pulsar.get(&stats).await;
        let about = &stats.map_err(|error| error.to_string())?["subscriptions"]["search"];
        let is_empty = about["msgBacklog"].as_u64() == Some(0);
        is_empty.then_some(()).ok_or_else(|| about.to_string())
    })
    .await
}

/// In the Go implementation each database has its own agent, so the dialed address identifies the
/// source.
#[tokio::test(flavor = "multi_thread")]
async fn the_host_that_a_go_gateway_dials_selects_the_source() -> Result<()> {
    let node = Node::start(PROGRAM).await?;
    let servers = [Server::start().await?, Server::start().await?];
    for (number, (server, name)) in (1..).zip(servers.iter().zip(["shop", "stock"])) {
        server.sql(T).await?;
        let row = format!("INSERT INTO t VALUES ({number})");
        server.sql(&row).await?;
        let url = server.url("postgres");
        let lines = format!(
            "source add {name} --url '{url}'
             replica add {name} --source {name} --url '{url}' --kind source"
        );
        node.run(&lines).await?;
    }
    let info = DumpInfoResponse {
        schema: "public".to_owned(),
        table: "t".to_owned(),
        page_begin: 0,
        page_end: 9,
    };
    let request = AgentDumpRequest {
        min_lsn: 0,
        info: Some(info),
    };
    let agent = Endpoint::from_shared(format!("http://{}", node.address()))?;
    for (host, wanted) in [("shop", Some(1)), ("stock", Some(2)), ("agent", None)] {
        let dialled = format!("http://{host}.agents.internal:10000").parse()?;
        let channel = agent.clone().origin(dialled).connect().await?;
        let dumped = AgentClient::new(channel).dump(request.clone()).await;
        let rows = match dumped {
            Ok(rows) => rows.into_inner().change,
            Err(status) => {
                assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status:?}");
                Vec::new()
            }
        };
        let change = rows.into_iter().next();
        let row = change.map(|change| {
            id(&CaptureMessage {
                change: Some(change),
                ..CaptureMessage::default()
            })
        });
        assert_eq!(row, wanted, "{host}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_of_an_old_gateway_keep_their_uris() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let _running = old.capture().await?;
    let (_gateway, port) = gateway(&mut old, &["search", "mail"]).await?;
    captured_table(&old).await?;
    old.server.sql("INSERT INTO t VALUES (7)").await?;
    for uri in ["database|search", "database|mail"] {
        let (_, first) = first(&port, uri, Some("earliest")).await?;
        assert_eq!(first.change.unwrap_or_default().table, "t", "{uri}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn applying_a_topic_resumes_from_the_position_of_either_implementation() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let table = "CREATE TABLE t (id int PRIMARY KEY, v text)";
    old.server.sql("CREATE DATABASE replica").await?;
    old.server.sql(table).await?;
    let replica = old.server.session("replica").await?;
    replica.sql(table).await?;
    let _capture = old.capture().await?;
    old.shell.set("REPLICA", &old.server.url("replica"));
    let apply = "pulsar2pg --PGConnURL $REPLICA --PulsarURL=$PULSAR --PulsarTopic $TOPIC --BatchTxSize 3 --Renice -10";
    for round in 1..=3 {
        let mut applier = old.shell.start(apply)?;
        for id in 0..20 {
            let change = format!(
                "INSERT INTO t VALUES ({round} * 100 + {id}, 'new'); UPDATE t SET v = '{round}' WHERE id % 20 = {id}"
            );
            old.server.sql(&change).await?;
        }
        let content = "SELECT md5(string_agg(t::text, ',' ORDER BY id)) FROM t";
        let wanted = old.server.value(content).await?;
        let same = until("the rows of the source", async || {
            let found = replica
                .value(content)
                .await
                .map_err(|error| format!("{error:#}"))?;
            (found == wanted).then_some(()).ok_or(found)
        });
        same.await?;
        assert_eq!(applier.terminate(Signal::TERM).await?, Some(0));
        // Write the position as the Go implementation does: with a message id instead of a
        // timestamp.
        let noted =
            "UPDATE pgcapture.sources SET mid = '\\x08041002180020023003' WHERE commit IS NOT NULL";
        replica.sql(noted).await?;
    }
    assert_eq!(
        replica.value("SELECT id FROM pgcapture.sources").await?,
        old.name
    );
    let other = "pulsar2pg --PGConnURL $REPLICA --PulsarURL=$PULSAR --PulsarTopic $TOPIC --on-conflict perhaps # 2: halt";
    old.shell.run(other).await?;
    is_dumped_from(&old).await
}

/// Checks that a node that knows only the topic can dump the replica's 60 rows.
async fn is_dumped_from(old: &GoSetup) -> Result<()> {
    let node = old.reader().await?;
    let [other, replica] = ["postgres", "replica"].map(|name| old.server.url(name));
    node.run(&format!(
        "replica add r1 --source shop --kind logical --url {other} # 3: PGC-E35
         replica add r1 --source shop --kind logical --url {replica}
         dump start shop --table t --detach"
    ))
    .await?;
    let mut consumer = node.join("shop", &[]).await?;
    for _ in 0..60 {
        assert!(super::dumps::is_dump_row(&consumer.take().await?));
    }
    node.until("dump show d-1", |dump| dump["state"] == "finished")
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn capture_resumes_from_a_pglogical_slot_without_a_publication() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    if !pglogical::preload(&mut old.server).await? {
        return Ok(());
    }
    let (server, name) = (&old.server, &old.name);
    // The Go project's build of the plugin sends every table. The standard build needs a
    // replication set for that.
    let set = pgcapture_engine::decode::plugin::replication_set(name);
    let sends = format!(
        "{}; {T}; SELECT pglogical.create_replication_set('{set}'); \
         SELECT pglogical.replication_set_add_table('{set}', 't')",
        pglogical::NODE
    );
    server.sql(&sends).await?;
    let slot = format!("SELECT pg_create_logical_replication_slot('{name}', 'pglogical_output')");
    server.sql(&slot).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    old.shell
        .run(&format!("{CAPTURE} # 1: PGC-S15 … pglogical_output"))
        .await?;
    let running = old
        .shell
        .start(&format!("{CAPTURE} --DecodePlugin pglogical_output"))?;
    running.until_output("reading the slot").await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    let reader = old.reader().await?;
    let mut consumer = reader
        .capture(SOURCE, &[("Start", "earliest".into())])
        .await?;
    assert_eq!(consumer.take_until(2).await?, [1, 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_is_configured_to_apply_a_topic() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    let replica = Server::start().await?;
    tokio::try_join!(old.server.sql(T), replica.sql(T))?;
    let _capture = old.capture().await?;
    let (port, metrics) = (Port::reserve()?, Port::reserve()?);
    old.shell.set("AGENT", &port.address());
    old.shell.set("METRICS", &metrics.address());
    old.shell.set(
        "REPLICA",
        &replica.url("postgres").replacen("@", ":canary@", 1),
    );
    let mut agent = old
        .shell
        .start("agent --ListenAddr $AGENT --ExportPrometheus --PrometheusAddr $METRICS")?;
    agent.until_output("is ready").await?;
    assert!(
        page(&metrics.address(), "/metrics")
            .await?
            .contains("pgcapture_")
    );
    let configure = "configure --once --AgentAddr $AGENT --AgentCommand pulsar2pg --PGConnURL $REPLICA --PulsarURL $PULSAR \
               --PulsarTopic $TOPIC";
    let lag = |report: &serde_json::Value| report["ReplicationLagMilliseconds"].as_f64();
    let report = old.shell.json(configure).await?;
    assert_eq!(lag(&report), Some(-1.0));
    assert!(!report.to_string().contains("canary"), "{report}");
    old.server.sql("INSERT INTO t VALUES (1)").await?;
    old.shell
        .until(configure, |report| lag(report) >= Some(0.0))
        .await?;

    // The error that halted the applier is reported once, and the next call restarts it.
    replica
        .sql("INSERT INTO t VALUES (2, 'in the way')")
        .await?;
    old.server.sql("INSERT INTO t VALUES (2)").await?;
    agent.until_output("the applier has halted").await?;
    assert!(!old.shell.output(configure).await?.is_success());
    replica.sql("DELETE FROM t WHERE id = 2").await?;
    old.shell
        .until(configure, |report| lag(report) >= Some(0.0))
        .await?;
    assert_eq!(
        replica
            .value("SELECT count(*) FROM t WHERE v IS NULL")
            .await?,
        "2"
    );
    assert_eq!(agent.terminate(Signal::TERM).await?, Some(0));
    old.shell.run("version # version: ").await.map(drop)
}
