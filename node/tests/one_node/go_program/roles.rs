//! Dumps with `controller`, `agent` and `gateway` as separate processes, started with the Go
//! implementation's command lines.

use pgcapture_harness::{Capture, Harness, Port, Result, Running, Shell, id, until};
use pgcapture_proto::pgcapture::{
    AgentDumpRequest, DumpInfoResponse, ScheduleRequest, agent_client::AgentClient,
    db_log_controller_client::DbLogControllerClient,
};
use rustix::process::Signal;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use super::{first, go_setup};
use crate::{PROGRAM, T, one_node::dumps::is_dump_row};

const URI: &str = "database|search";

fn channel(address: &str) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_lazy())
}

fn first_pages(table: &str) -> DumpInfoResponse {
    DumpInfoResponse {
        schema: "public".to_owned(),
        table: table.to_owned(),
        page_begin: 0,
        page_end: 9,
    }
}

async fn schedule(controller: &Port, tables: &[&str]) -> Result<Result<(), Status>> {
    let request = ScheduleRequest {
        uri: URI.to_owned(),
        dumps: tables.iter().copied().map(first_pages).collect(),
    };
    let mut client = DbLogControllerClient::new(channel(&controller.address())?);
    Ok(client.schedule(request).await.map(drop))
}

async fn start(shell: &Shell, line: &str) -> Result<Running> {
    let running = shell.start(line)?;
    running.until_output("is ready").await?;
    Ok(running)
}

async fn dumped_ids(consumer: &mut Capture, count: usize) -> Result<Vec<i64>> {
    let mut ids = Vec::new();
    while ids.len() < count {
        let row = consumer.take().await?;
        assert!(is_dump_row(&row), "{row:?}");
        ids.push(id(&row));
    }
    Ok(ids)
}

/// The Go project's demo: both databases are empty at the start.
#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_reaches_the_consumer_through_all_three_roles() -> Result<()> {
    let Some(mut old) = go_setup().await? else {
        return Ok(());
    };
    old.server.sql("CREATE DATABASE sink").await?;
    let [controller, agent, gateway] = [Port::reserve()?, Port::reserve()?, Port::reserve()?];
    let uris = serde_json::json!({URI: {"PulsarURL": old.pulsar.url(), "PulsarTopic": old.topic,
        "PulsarSubscription": "search", "AgentURL": agent.address()}});
    old.shell.set("URIS", &uris.to_string());
    old.shell.set("SINK", &old.server.url("sink"));
    old.shell.set("CONTROLLER", &controller.address());
    old.shell.set("AGENT", &agent.address());
    old.shell.set("GATEWAY", &gateway.address());
    let (shell, controller_line) = (&old.shell, "controller --ListenAddr $CONTROLLER");
    let gateway_line =
        "gateway --ListenAddr $GATEWAY --ControllerAddr $CONTROLLER --ResolverConfig \"$URIS\"";
    let (_capture, mut controlling, _agent, mut serving) = tokio::try_join!(
        old.capture(),
        start(shell, controller_line),
        start(shell, "agent --ListenAddr $AGENT"),
        start(shell, gateway_line),
    )?;
    let configure = "configure --once --AgentAddr $AGENT --AgentCommand pulsar2pg --PGConnURL $SINK --PulsarURL $PULSAR \
                     --PulsarTopic $TOPIC";
    shell.run(configure).await?;

    let tables = format!(
        "{T}; INSERT INTO t VALUES (1), (2); CREATE TABLE keyless (id bigint); INSERT INTO keyless VALUES (3)"
    );
    old.server.sql(&tables).await?;
    let (mut consumer, change) = first(&gateway, URI, Some("earliest")).await?;
    assert_eq!(id(&change), 1);
    assert_eq!(consumer.take_until(3).await?, [2, 3]);

    schedule(&controller, &["missing", "t", "keyless"]).await??;
    let row = consumer.next().await?;
    let again = schedule(&controller, &["t"]).await?;
    assert_eq!(again.unwrap_err().code(), Code::AlreadyExists);
    consumer.ack(&row).await?;
    assert_eq!(id(&row), 1);
    assert_eq!(dumped_ids(&mut consumer, 2).await?, [2, 3]);
    controlling.until_output("dump schedule finished").await?;

    // The gateway reconnects to a restarted controller, and a requeued range is delivered again.
    assert_eq!(controlling.terminate(Signal::TERM).await?, Some(0));
    let _controlling = start(shell, controller_line).await?;
    schedule(&controller, &["keyless"]).await??;
    let row = consumer.next().await?;
    consumer.requeue(&row, "not now").await?;
    assert_eq!(dumped_ids(&mut consumer, 1).await?, [3]);
    old.server.sql("INSERT INTO t VALUES (4)").await?;
    assert_eq!(id(&consumer.take().await?), 4);
    assert_eq!(serving.terminate(Signal::TERM).await?, Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_without_a_dump_source_does_not_block_dumps_of_another() -> Result<()> {
    let Harness { server, node, .. } = &Harness::of(PROGRAM, T).await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    server.sql("CREATE DATABASE stock").await?;
    let other = "CREATE TABLE other (id int PRIMARY KEY)";
    server.session("stock").await?.sql(other).await?;
    let [shop, stock] = ["postgres", "stock"].map(|name| server.url(name));
    node.run(&format!(
        "replica add r1 --source shop --kind source --url '{shop}'
         source add stock --url '{stock}'"
    ))
    .await?;
    let mut agent = AgentClient::new(node.channel()?);
    let request = |table| AgentDumpRequest {
        min_lsn: 0,
        info: Some(first_pages(table)),
    };
    assert_eq!(agent.dump(request("t")).await?.get_ref().change.len(), 1);
    let rejected = agent.dump(request("other")).await.unwrap_err();
    assert_eq!(rejected.code(), Code::Aborted, "gateways skip NOT_FOUND");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_uri_is_never_unknown() -> Result<()> {
    let (mut shell, unused_port, port) = (Shell::new(PROGRAM)?, Port::reserve()?, Port::reserve()?);
    let uris = serde_json::json!({URI: {"PulsarURL": format!("pulsar://{}", unused_port.address()), "PulsarTopic": "shop"}});
    shell.set("URIS", &uris.to_string());
    // One source is added shortly after startup. The other is never added.
    let _gateway = shell.start(&format!(
        "gateway --ListenAddr {} --ResolverConfig \"$URIS\" --data-dir $FOLDER/data --set source.down.url=postgres://me@{}/db",
        port.address(),
        unused_port.address()
    ))?;
    let channel = channel(&port.address())?;
    let code = async |uri| {
        let open = async || {
            let opened = Capture::open(channel.clone(), uri, &[]).await;
            opened.map_err(|status| status.to_string())
        };
        anyhow::Ok(until("the listener", open).await?.end().await?.code())
    };
    let codes = tokio::try_join!(code(URI), code("down"), code("other"))?;
    assert_eq!(
        codes,
        (Code::Unavailable, Code::Unavailable, Code::NotFound)
    );
    Ok(())
}
