//! Runs the example from `docs/resolver.md` as a separate program.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use pgcapture_harness::{Capture, Port, Result, Server, Shell, id, until};
use pgcapture_proto::pgcapture::{
    DumpInfoResponse, ScheduleRequest, db_log_controller_client::DbLogControllerClient,
};
use rustix::process::Signal;
use tokio::process::Command;
use tonic::{Code, transport::Endpoint};

use super::dumps::is_dump_row;
use crate::{PROGRAM, T};

/// Builds the example if necessary: `cargo test` skips examples when it is limited to one test
/// target.
async fn example() -> Result<PathBuf> {
    let path = Path::new(PROGRAM).with_file_name("examples/tenants");
    if !path.exists() {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["build", "--locked", "--workspace", "--example", "tenants"]);
        ensure!(cargo.status().await?.success(), "build the example");
    }
    Ok(path)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_tenant_gets_the_changes_and_dumps_of_its_own_database() -> Result<()> {
    let (server, port) = (Server::start().await?, Port::reserve()?);
    let mut shell = Shell::new(example().await?)?;
    shell.set(
        "SERVER",
        &format!("postgres://postgres@127.0.0.1:{}", server.port()),
    );
    shell.set("TENANTS", "acme,globex,dropped");
    let address = port.address();
    let mut node = shell.start(&format!(
        "--data-dir $FOLDER/data --listen {address} --metrics 127.0.0.1:0"
    ))?;
    node.until_output("is ready").await?;
    let channel = Endpoint::from_shared(format!("http://{address}"))?.connect_lazy();
    for (tenant, row) in [("acme", 10), ("globex", 20)] {
        server.sql(&format!("CREATE DATABASE {tenant}")).await?;
        let database = server.session(tenant).await?;
        database
            .sql(&format!("{T}; INSERT INTO t VALUES ({row})"))
            .await?;
        let uri = format!("{tenant}|search");
        let request = ScheduleRequest {
            uri: uri.clone(),
            dumps: vec![DumpInfoResponse {
                schema: "public".to_owned(),
                table: "t".to_owned(),
                page_begin: 0,
                page_end: 9,
            }],
        };
        // The call returns UNAVAILABLE if adding the source takes a long time.
        until("the schedule", async || {
            let mut controller = DbLogControllerClient::new(channel.clone());
            let scheduled = controller.schedule(request.clone()).await;
            scheduled.map_err(|status| status.to_string())
        })
        .await?;
        let mut consumer = Capture::open(channel.clone(), &uri, &[]).await?;
        let dumped = consumer.take().await?;
        assert!(is_dump_row(&dumped) && id(&dumped) == row, "{dumped:?}");
        database
            .sql(&format!("INSERT INTO t VALUES ({row} + 1)"))
            .await?;
        assert_eq!(consumer.take_until(row + 1).await?.last(), Some(&(row + 1)));
    }
    for (uri, code) in [
        ("initech|search", Code::NotFound),
        ("dropped|search", Code::Unavailable),
    ] {
        let mut consumer = Capture::open(channel.clone(), uri, &[]).await?;
        assert_eq!(consumer.end().await?.code(), code, "{uri}");
    }
    assert_eq!(node.terminate(Signal::TERM).await?, Some(0));
    Ok(())
}
