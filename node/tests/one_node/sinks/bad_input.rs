//! The sink commands refuse bad input with a next step, change nothing, and echo no secret.

use std::fs;

use pgcapture_harness::{Folder, Port, Result, targets::webhook::SECRET};
use pgcapture_proto::admin::v1::{AddSinkRequest, sink_service_client::SinkServiceClient};

use crate::support::sinks::{ADD_DUMP_SOURCE, FILLED, JSON, ROWS_OF_T, SinkFixture};

const PASSWORD: &str = "hunter2";

async fn bad_definitions_are_refused(it: &SinkFixture, unused: &str) -> Result<()> {
    let other = Folder::new(None)?;
    let outside = other.path().display();
    fs::write(other.path().join("secret"), SECRET)?;
    std::os::unix::fs::symlink(other.path(), it.path("link"))?;
    let secret = it.secret("webhook", SECRET)?;
    let commands = format!(
        "sink add a --to file://{outside}/a # 3: PGC-K02 … [sinks] allow
         sink add a --to $LAKE/link/a # 3: PGC-K02 … symbolic link
         sink add a --to $LAKE/a --dead-letter file://{outside}/a # 3: PGC-K02
         sink add a --to https://{unused}/a --secret {secret} # 3: PGC-K02
         sink add a --to http://{unused}/a --secret file:{outside}/secret # 3: [node] secrets
         sink add a --to http://{unused}/a --secret {secret} # 3: PGC-K05
         sink add a --to $LAKE/a --option flush_intervall=1s # 3: PGC-K01 … flush_interval,
         sink add a --to $LAKE/a --option batch_rows=many # 3: PGC-K01 … batch_rows
         sink add a --to $LAKE/a --mask public.t.w=null # 3: PGC-K13
         sink add a --to $LAKE/a --mask public.u.v=null # 3: public.u
         sink add a --to $LAKE/a --mask public.t.v=hsah # 3: PGC-K01 … mask
         sink add a --to $LAKE/a --mask public.t.v=hash # 3: mask_key
         sink add a --to $LAKE/a --mask public.t.id=null # 3: PGC-K13
         sink add a --to $LAKE/a --filter 'public.t: w > 1' # 3: PGC-K13
         sink add a --to $LAKE/a --source missing # 4: missing
         sink add a --to $LAKE/a --dump # 3: no dump source … replica add
         sink add a --to $LAKE/a --dry-run # 0 errors
         sink resume a # 4: PGC-K03"
    );
    it.node.run(&commands).await?;
    assert!(!other.path().join("a").exists());
    assert!(!it.path("a").exists());
    assert!(it.node.rows("sink ls").await?.is_empty());
    assert!(it.node.rows("consumer ls").await?.is_empty());
    Ok(())
}

async fn rules_must_match_the_stream(it: &SinkFixture) -> Result<()> {
    let table = "CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE TABLE g (id int PRIMARY KEY, \
         mood mood, twice int GENERATED ALWAYS AS (id * 2) STORED)";
    it.server.sql(table).await?;
    let commands = r#"sink add a --to $LAKE/a --mask public.g.twice=null # 3: PGC-K13 … generated
         sink add a --to $LAKE/a --filter 'public.g: twice > 1' # 3: PGC-K13 … generated
         sink add a --to $LAKE/a --filter "public.g: mood IN ('sad', 'gald')" # 3: no label 'gald'
         sink add a --to $LAKE/a --filter "public.g: mood <> 'glad'" --dry-run # 0 errors"#;
    it.node.run(commands).await.map(drop)
}

async fn a_misplaced_password_is_never_echoed(it: &SinkFixture, unused: &str) -> Result<()> {
    let url = format!("clickhouse://loader:{PASSWORD}@{unused}/shop");
    for command in [
        format!("sink add a --to {url}"),
        format!("sink add {url} --to $LAKE/a"),
        format!("sink add a --to $LAKE/a {url}"),
        format!("sink add a --to $LAKE/a --dead-letter {url}"),
        format!("sink add a --to clickhouse://loader@{unused}/shop --password {PASSWORD}"),
        format!("sink add a --to clickhouse://loader@{unused}/shop?password={PASSWORD}"),
        format!("sink add a --to http://{unused}/a --option authorization={PASSWORD}"),
        format!("sink set first to={url}"),
    ] {
        let output = it.node.output(&command).await?;
        assert!(matches!(output.exit, Some(2 | 3)), "{command}: {output:?}");
        assert!(!format!("{output:?}").contains(PASSWORD), "{output:?}");
    }
    // The CLI does not send such a URL, but another client can.
    let request = AddSinkRequest {
        name: "a".to_owned(),
        source: "shop".to_owned(),
        options: [("to".to_owned(), url)].into(),
        ..AddSinkRequest::default()
    };
    let mut client = SinkServiceClient::new(it.node.admin_channel()?);
    let response = format!("{:?}", client.add_sink(request).await?);
    assert!(response.contains("PGC-K01"), "{response}");
    for text in [response, it.node.log()] {
        assert!(!text.contains(PASSWORD), "{text}");
    }
    Ok(())
}

async fn the_subscription_is_reserved(it: &SinkFixture) -> Result<()> {
    let commands = "consumer seek shop/sink.first --to latest --yes # 3: PGC-K19
                    consumer rm shop/sink.first --yes # 3: PGC-K19
                    dump start shop --table t --consumer sink.first --detach # 3: PGC-K19";
    it.node.run(commands).await?;
    let refusal = match it.node.capture("shop/sink.first", &[]).await {
        Ok(mut session) => session.end().await?.to_string(),
        Err(error) => error.to_string(),
    };
    assert!(refusal.contains("PGC-K19"), "{refusal}");
    Ok(())
}

async fn a_second_sink_needs_a_takeover(it: &SinkFixture) -> Result<()> {
    let second = format!("sink add second --to $LAKE/one {JSON} --dump");
    let commands = format!(
        "sink add first --to $LAKE/one {JSON} # running
         sink add first --to $LAKE/two {JSON} # 7: PGC-K04
         {second} # 3: PGC-K10 … --take-over
         sink pause first"
    );
    it.node.run(&commands).await?;
    it.server.sql("DELETE FROM t WHERE id > 100").await?;
    it.node.run(&format!("{second} --take-over")).await?;
    it.node.run("sink resume first").await?;
    it.until_error("first", "halted", "PGC-K10").await?;
    it.server.sql("DELETE FROM t WHERE id > 50").await?;
    it.until_files("one/public/t", &["id", "v"], ROWS_OF_T)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_refused_and_leaves_nothing() -> Result<()> {
    let it = SinkFixture::without_dump_source(FILLED).await?;
    let unused = Port::reserve()?;
    bad_definitions_are_refused(&it, &unused.address()).await?;
    rules_must_match_the_stream(&it).await?;
    let add = format!(
        "{ADD_DUMP_SOURCE}
         sink add first --to $LAKE/one {JSON} --dump
         sink set first batch_rows=0 # 3: PGC-K01
         sink set first batch_rows=5 --dry-run"
    );
    it.node.run(&add).await?;
    a_misplaced_password_is_never_echoed(&it, &unused.address()).await?;
    the_subscription_is_reserved(&it).await?;
    a_second_sink_needs_a_takeover(&it).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_warn_of_operations_that_the_publication_omits() -> Result<()> {
    let it = SinkFixture::without_dump_source(FILLED).await?;
    let publish = "ALTER PUBLICATION pgcapture_shop SET (publish = 'insert, update')";
    it.server.sql(publish).await?;
    let add = "sink add a --to $LAKE/a --dry-run # PGC-S81 … omits DELETE, TRUNCATE, so the target will differ";
    it.node.run(add).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unlogged_partition_is_a_warning_and_prevents_a_dump_on_each_major() -> Result<()> {
    let partitioned = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE logged PARTITION OF p FOR VALUES IN (1)";
    let it = SinkFixture::start(&format!("{FILLED}; {partitioned}")).await?;
    let unlogged = "CREATE UNLOGGED TABLE scratch PARTITION OF p DEFAULT";
    it.server.sql(unlogged).await?;
    it.node
        .run(
            "sink add a --to $LAKE/a --dry-run # PGC-E38 … public.scratch … 0 errors
             sink add a --to $LAKE/a --dump # 3: PGC-E38 … public.scratch
             sink add a --to $LAKE/a --dump --tables public.t --dry-run # 0 errors",
        )
        .await?;
    it.server.sql("ALTER TABLE scratch SET LOGGED").await?;
    let add = "sink add a --to $LAKE/a --dump --dry-run # 0 errors";
    it.node.run(add).await.map(drop)
}
