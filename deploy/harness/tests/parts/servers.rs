//! Tests of the harness's servers against the installed PostgreSQL version.

use pgcapture_harness::{Load, Outcome, Result, Server, Stop, Writer};

const COUNT: &str = "SELECT count(*) FROM t";

async fn with_table() -> Result<Server> {
    let server = Server::start().await?;
    server.sql("CREATE TABLE t AS SELECT 1 AS id").await?;
    Ok(server)
}

#[tokio::test]
async fn a_server_keeps_its_data_across_restarts_and_loses_it_when_recreated() -> Result<()> {
    let mut server = with_table().await?;
    let (port, identifier) = (
        server.port(),
        "SELECT system_identifier FROM pg_control_system()",
    );
    let old = server.value(identifier).await?;
    for stop in [Stop::Fast, Stop::Immediate] {
        server.restart(stop).await?;
        assert_eq!(server.value(COUNT).await?, "1");
    }
    server.rebuild().await?;
    assert_eq!(server.port(), port);
    assert_ne!(server.value(identifier).await?, old);
    server.sql(COUNT).await.unwrap_err();
    Ok(())
}

#[tokio::test]
async fn a_server_matches_its_setup() -> Result<()> {
    let server = Server::setup()
        .initdb("--encoding=SQL_ASCII")
        .setting("work_mem", "1MB");
    let server = server
        .hba("host all nobody 127.0.0.1/32 reject")
        .start()
        .await?;
    assert_eq!(server.value("SHOW server_encoding").await?, "SQL_ASCII");
    assert_eq!(server.value("SHOW work_mem").await?, "1MB");
    let rejected = "SELECT auth_method FROM pg_hba_file_rules WHERE 'nobody' = ANY (user_name)";
    assert_eq!(server.value(rejected).await?, "reject");
    Ok(())
}

#[tokio::test]
async fn restoring_a_copy_undoes_later_writes() -> Result<()> {
    let mut server = with_table().await?;
    let copy = server.copy_data().await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    server.restore(&copy).await?;
    assert_eq!(server.value(COUNT).await?, "1");
    Ok(())
}

#[tokio::test]
async fn a_paused_standby_lags_catches_up_and_is_promoted() -> Result<()> {
    let server = with_table().await?;
    let standby = server.standby().await?;
    standby.stop_streaming().await?;
    server.sql("INSERT INTO t VALUES (2)").await?;
    assert_eq!(standby.value(COUNT).await?, "1");
    standby.follow(&server).await?;
    standby.caught_up(&server).await?;
    assert_eq!(standby.value(COUNT).await?, "2");
    let second = server.standby().await?;
    server.remove_standby(second).await?;
    let slots = "SELECT count(*) FROM pg_replication_slots";
    assert_eq!(server.value(slots).await?, "1");
    standby.promote().await?;
    standby.sql("INSERT INTO t VALUES (3)").await?;
    // A promoted server that was once disconnected with `stop_streaming` can have its own standby.
    let next = standby.standby().await?;
    next.caught_up(&standby).await?;
    assert_eq!(next.value(COUNT).await?, "3");
    Ok(())
}

#[tokio::test]
async fn a_failover_slot_survives_a_promotion() -> Result<()> {
    let Some(setup) = Server::setup().with_major(17..)? else {
        return Ok(());
    };
    let server = setup.start().await?;
    let make = "SELECT pg_create_logical_replication_slot('s', 'pgoutput', failover => true)";
    server.sql(make).await?;
    let standby = server.standby().await?;
    for _ in 0..3 {
        server.sql("SELECT pg_log_standby_snapshot()").await?;
        let read = "SELECT pg_replication_slot_advance('s', pg_current_wal_lsn())";
        server.sql(read).await?;
    }
    standby.has_slot("s", &server).await?;
    standby.promote().await?;
    let slot = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'";
    assert_eq!(standby.value(slot).await?, "s");
    Ok(())
}

#[tokio::test]
async fn a_writer_detects_transactions_undone_by_a_promotion() -> Result<()> {
    let mut server = Server::start().await?;
    Writer::create_tables(&server).await?;
    let standby = server.standby().await?;
    let link = pgcapture_harness::Link::to(server.port())?;
    let mut writer = Writer::start(&link.url("postgres"), Load::default());
    writer.commits(30).await?;
    standby.caught_up(&server).await?;
    standby.stop_streaming().await?;
    // Each lane may still receive the confirmation of one commit that the standby already has, so
    // wait for one extra commit per lane.
    writer.commits(30 + Load::default().lanes).await?;
    server.stop(Stop::Immediate).await?;
    standby.promote().await?;
    link.redirect(standby.port()).await?;
    writer.commits(30).await?;
    writer.stop().await?;

    let history = writer.history(&standby).await?;
    let (survived, undone) = (history.surviving().count(), history.undone().count());
    assert!(
        survived >= 60 && undone >= 30,
        "{survived} survived, {undone} undone"
    );
    let confirmed = writer.count(Outcome::Confirmed);
    assert!(
        survived + undone >= confirmed,
        "{survived} + {undone}, {confirmed} confirmed"
    );
    Ok(())
}

#[tokio::test]
async fn a_panic_leaves_nothing_behind() -> Result<()> {
    let server = Server::start().await?;
    let process = std::path::PathBuf::from(format!("/proc/{}", server.process().unwrap_or(0)));
    let folder = server.socket_folder().to_owned();
    assert!(process.exists());
    let owner = std::thread::spawn(move || {
        let _server = server;
        panic!("on purpose");
    });
    assert!(owner.join().is_err());
    assert!(!process.exists() && !folder.exists());
    Ok(())
}

#[tokio::test]
async fn an_invalid_setting_is_reported_with_the_server_error() {
    let started = Server::setup()
        .setting("wal_level", "sideways")
        .start()
        .await;
    let output = format!("{:#}", started.expect_err("no such level"));
    assert!(output.contains("sideways"), "{output}");
}
