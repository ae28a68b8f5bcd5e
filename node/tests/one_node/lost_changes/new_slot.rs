//! A new slot decodes with the DDL that committed during its creation, or is not created at all.

use std::future::pending;

use pgcapture_actors::postgres::{Config, Connection, Replication, catalog};
use pgcapture_engine::lsn::Lsn;
use pgcapture_harness::{Result, Server, ServerSetup, Session};

const TABLES: &str =
    "CREATE TABLE unpublished (id int); CREATE TABLE t (id int); CREATE PUBLICATION p";

const PUBLISH: &str = "ALTER PUBLICATION p ADD TABLE t";

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots";

async fn start(setup: ServerSetup) -> Result<Server> {
    let server = setup.start().await?;
    server.sql(TABLES).await?;
    Ok(server)
}

async fn create_slot(server: &Server) -> Result<Lsn> {
    let config = Config::parse(&server.url("postgres"))?;
    let mut connection = Connection::connect(&config, Replication::Off).await?;
    Ok(catalog::create_slot(&config, &mut connection, "s").await?)
}

/// Opens a transaction that has written a row. Creating a slot must wait for it.
async fn writer(server: &Server) -> Result<Session> {
    let session = server.session("postgres").await?;
    session
        .sql("BEGIN; INSERT INTO unpublished VALUES (1)")
        .await?;
    Ok(session)
}

async fn until_blocked_by(server: &Server, session: &Session) -> Result<()> {
    let pid = session.value("SELECT pg_backend_pid()").await?;
    let blocked =
        format!("SELECT count(*) FROM pg_stat_activity WHERE {pid} = ANY (pg_blocking_pids(pid))");
    server.until(&blocked, "1").await
}

/// Waits until the slot's creation is blocked by the transaction `open`, then commits `ddl` and
/// `open`. Returns a new open transaction, which blocks the creation next.
async fn overlap(server: &Server, open: Session, ddl: &str) -> Result<Session> {
    until_blocked_by(server, &open).await?;
    let next = writer(server).await?;
    server.sql(ddl).await?;
    open.sql("COMMIT").await?;
    Ok(next)
}

/// Creates the slot while the table is published, and while `more_ddl` further statements run.
async fn create_under_ddl(server: &Server, more_ddl: u32) -> Result<Lsn> {
    let first = writer(server).await?;
    let load = async {
        let second = overlap(server, first, PUBLISH).await?;
        let mut open = overlap(server, second, "").await?;
        for number in 0..more_ddl {
            open = overlap(server, open, &format!("CREATE TABLE t{number} ()")).await?;
        }
        until_blocked_by(server, &open).await?;
        open.sql("COMMIT").await?;
        pending().await
    };
    tokio::select! {
        start = create_slot(server) => start,
        failed = load => failed,
    }
}

/// Checks that the only slot starts at `start`, and delivers a row of the published table.
async fn check_slot(server: &Server, start: Lsn) -> Result<()> {
    let slots = "SELECT string_agg(confirmed_flush_lsn::text, ' ') FROM pg_replication_slots WHERE database IS NOT NULL";
    assert_eq!(server.value(slots).await?, start.to_string());
    server.sql("INSERT INTO t VALUES (1)").await?;
    let inserts = "SELECT count(*) FROM pg_logical_slot_get_binary_changes('s', NULL, NULL, 'proto_version', '1', \
         'publication_names', 'p') WHERE get_byte(data, 0) = ascii('I')";
    assert_eq!(server.value(inserts).await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_published_during_the_creation_of_a_slot_is_captured() -> Result<()> {
    for (slots, more_ddl) in [("1", 0), ("2", 4)] {
        let server = start(Server::setup().setting("max_replication_slots", slots)).await?;
        let start = create_under_ddl(&server, more_ddl).await?;
        check_slot(&server, start).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_synchronized_standby_that_is_down_does_not_affect_a_new_slot() -> Result<()> {
    let Some(setup) = Server::setup().with_major(17..)? else {
        return Ok(());
    };
    let server = start(setup).await?;
    for statement in [
        "SELECT pg_create_physical_replication_slot('down', true)",
        "ALTER SYSTEM SET synchronized_standby_slots = 'down'",
        "SELECT pg_reload_conf()",
    ] {
        server.sql(statement).await?;
    }
    server
        .until("SHOW synchronized_standby_slots", "down")
        .await?;
    let start = create_under_ddl(&server, 0).await?;
    let failover = "SELECT failover FROM pg_replication_slots WHERE slot_name = 's'";
    assert_eq!(server.value(failover).await?, "t");
    server
        .sql("ALTER SYSTEM RESET synchronized_standby_slots")
        .await?;
    server.sql("SELECT pg_reload_conf()").await?;
    check_slot(&server, start).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_slot_is_left_after_a_crash_or_under_continuous_ddl() -> Result<()> {
    let server = start(Server::setup().setting("max_replication_slots", "1")).await?;
    let first = writer(&server).await?;
    // Dropping the creation closes its connection, as a crash of the node would.
    let second = tokio::select! {
        created = create_slot(&server) => panic!("the creation did not wait: {created:?}"),
        second = overlap(&server, first, PUBLISH) => second?,
    };
    overlap(&server, second, "").await?.sql("COMMIT").await?;
    server.until(SLOTS, "0").await?;

    server.sql("ALTER PUBLICATION p DROP TABLE t").await?;
    let refused = create_under_ddl(&server, 100).await.unwrap_err();
    assert!(refused.to_string().contains("pause the DDL"), "{refused:#}");
    assert_eq!(server.value(SLOTS).await?, "0");
    Ok(())
}
