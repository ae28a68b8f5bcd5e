//! A support bundle describes a broken installation without any of its secrets or rows.

use std::{fs, os::unix::fs::PermissionsExt as _};

use pgcapture_harness::{
    Folder, Harness, Port, Result, Server,
    targets::webhook::{Receiver, Rules, SECRET},
};
use serde_json::Value;

use crate::support::{doctor::Report, sinks::allowing};

/// A substring of every secret and of every row value in this test.
const CANARY: &str = "canary";

const SCHEMA: &str =
    "CREATE TABLE t (email text PRIMARY KEY, v text); INSERT INTO t VALUES ('canary-1', 'canary');
     CREATE ROLE reader LOGIN REPLICATION SUPERUSER PASSWORD 'canary-password'";

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_contains_no_secret_and_no_row_value() -> Result<()> {
    if !Receiver::available()? {
        return Ok(());
    }
    let setup = Server::setup().hba("host all,replication reader all scram-sha-256");
    let setup = setup.setting("max_prepared_transactions", "1");
    let (server, replica) = tokio::try_join!(setup.start(), Server::start())?;
    let (lake, closed) = (Folder::new(None)?, Port::reserve()?);
    let address = closed.address();
    let node = allowing(&lake)
        .config(&format!(
            "[pulsar]\nadmin = \"https://{address}/canary-path\""
        ))
        .environment("PGCAPTURE_PG_BIN", &server.programs().to_string_lossy());
    let mut harness = Harness::with(server, node.start().await?)?;
    let url = harness
        .server
        .url("postgres")
        .replace("postgres@", "reader:canary-password@");
    harness.node.set("URL", &url);
    harness.node.set("REPLICA", &replica.url("postgres"));
    harness.captures(SCHEMA, "").await?;
    let Harness { server, node, .. } = &harness;

    let receiver = Receiver::start().await?;
    receiver.set_rules(&Rules {
        refused_text: Some("canary-2".to_owned()),
        ..Rules::default()
    })?;
    fs::create_dir(node.file("secrets"))?;
    fs::write(node.file("secrets/hook"), SECRET)?;
    let (hook, lake) = (
        receiver.url("/canary-path?token=canary"),
        lake.path().display(),
    );
    node.run(&format!(
        "sink add hook --source shop --to '{hook}' --option secret=file:$FOLDER/secrets/hook \
         --option dead_letter=file://{lake}/dead --option \"filter=public.t: v <> 'canary-filter'\"
         replica add r1 --source shop --follow --url $REPLICA"
    ))
    .await?;
    node.until("replica show r1", |it| it["state"] == "following")
        .await?;
    replica
        .sql("INSERT INTO t VALUES ('canary-2', 'canary')")
        .await?;
    server
        .sql("INSERT INTO t VALUES ('canary-2', 'canary')")
        .await?;
    node.until("replica show r1", |it| it["state"] == "halted")
        .await?;
    node.until("sink show hook", |it| it["dead_letters"] == 1)
        .await?;
    let filter =
        "ALTER PUBLICATION pgcapture_shop SET TABLE t WHERE (email <> 'canary-publication')";
    if server.major() >= 15 {
        server.sql(filter).await?;
    }
    server
        .sql("BEGIN; INSERT INTO t VALUES ('canary-3'); PREPARE TRANSACTION 'canary-gid'")
        .await?;
    let open = server.session("postgres").await?;
    open.sql("BEGIN; SET application_name = 'canary'; INSERT INTO t VALUES ('canary-4')")
        .await?;

    check_bundle(&harness, &address).await
}

async fn check_bundle(harness: &Harness, address: &str) -> Result<()> {
    let Harness { server, node, .. } = harness;
    let report = Report::of(node, "--transaction-age 1ms --bundle $FOLDER/bundle.json").await?;
    // The report itself shows the conflicting row, which proves that the bundle had a value to omit.
    report.expect("D41 error canary-2\nD23 warning")?;
    let text = fs::read_to_string(node.file("bundle.json"))?;
    for secret in [CANARY, SECRET] {
        assert_eq!(text.lines().find(|it| it.contains(secret)), None);
    }
    let bundle: Value = serde_json::from_str(&text)?;
    let (statuses, own) = (&bundle["statuses"], &bundle["nodes"][0]);
    assert_eq!(statuses["replicas"][0]["state"], "halted");
    assert!(
        statuses["replicas"][0]["trouble"]["code"]
            .as_str()
            .is_some_and(|code| code.starts_with("PGC-A"))
    );
    assert_eq!(statuses["sinks"][0]["options"]["filter"], "[omitted]");
    assert_eq!(
        statuses["sources"][0]["url"],
        format!("postgres://127.0.0.1:{}", server.port())
    );
    assert_eq!(
        own["config"]["pulsar"]["admin"],
        format!("https://{address}")
    );
    assert_eq!(own["config"]["limits"]["max_row"], "64MiB");
    assert!(own["metrics"].to_string().contains("pgcapture_node_up 1"));
    assert_eq!(bundle["checks"]["errors"], report.0["errors"]);
    assert_ne!(bundle["events"], serde_json::json!([]));
    assert_eq!(bundle["missing"], serde_json::json!({}));

    let mode = fs::metadata(node.file("bundle.json"))?.permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let lines = "doctor --bundle $FOLDER/bundle.json # 2: the file exists
                 doctor --bundle $FOLDER/nowhere/bundle.json # 2: cannot write the bundle
                 doctor --url $URL --only D01 --bundle $FOLDER/direct.json # wrote the support bundle";
    node.run(lines).await?;
    assert!(!fs::read_to_string(node.file("direct.json"))?.contains(CANARY));
    Ok(())
}
