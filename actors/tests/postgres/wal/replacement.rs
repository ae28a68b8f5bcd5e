//! Tests of replacing a replication slot with a newly created one, its successor.

use pgcapture_actors::postgres::{
    Connection, Replication, catalog,
    wal::{HeldSlot, finish_replacement},
};
use pgcapture_harness::{Result, Server};

use super::harness::Harness;
use crate::support::server::Address as _;

const TABLE: &str = "CREATE TABLE t (id serial PRIMARY KEY); CREATE PUBLICATION p FOR TABLE t";
const ROW: &str = "INSERT INTO t DEFAULT VALUES";
const SLOTS: &str = "SELECT coalesce(string_agg(slot_name, ' '), '') FROM pg_replication_slots";

#[tokio::test]
async fn a_replaced_slot_releases_wal_and_catalog_rows_and_keeps_later_changes_on_each_major()
-> Result<()> {
    let mut both = Harness::start(TABLE).await?;
    let config = both.server.config("postgres");
    let mut slot = HeldSlot::take(&config, "s").await?;
    let xid = both.server.value(&format!("{ROW} RETURNING xmin")).await?;
    let end = both
        .server
        .value("SELECT pg_current_wal_flush_lsn()")
        .await?;
    let position = slot.create_successor().await?.unwrap();
    both.sql(ROW).await?;
    assert!(slot.replace(&config).await?);
    assert_eq!(slot.position(), position);
    assert_eq!(both.server.value(SLOTS).await?, "s");
    let has_moved = format!(
        "SELECT NOT temporary AND restart_lsn >= '{end}' AND catalog_xmin::text::int > {xid} FROM pg_replication_slots"
    );
    assert_eq!(both.server.value(&has_moved).await?, "t");
    let found = both.compare().await?;
    assert_eq!((found.messages, found.fallbacks), (2, vec![]));
    Ok(())
}

#[tokio::test]
async fn no_successor_is_created_where_it_could_disturb_others_or_would_wait() -> Result<()> {
    let both = Harness::start(TABLE).await?;
    let mut slot = HeldSlot::take(&both.server.config("postgres"), "s").await?;
    let drop_others = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_type = 'physical'";
    for (obstacle, removal) in [
        (
            "SELECT pg_create_physical_replication_slot('standby')",
            drop_others,
        ),
        (
            "SELECT pg_create_physical_replication_slot('taken' || n, temporary => true) \
             FROM generate_series(5, current_setting('max_replication_slots')::int) n",
            drop_others,
        ),
        (
            "SET application_name = 'Patroni heartbeat'",
            "RESET application_name",
        ),
        ("BEGIN; INSERT INTO t DEFAULT VALUES", "COMMIT"),
    ] {
        both.sql(obstacle).await?;
        assert_eq!(slot.create_successor().await?, None, "{obstacle}");
        both.sql(removal).await?;
        let position = slot.create_successor().await?.unwrap();
        slot.advance(position).await?;
        assert_eq!(both.server.value(SLOTS).await?, "s");
    }
    Ok(())
}

#[tokio::test]
async fn a_stand_in_counts_as_its_slot_in_its_own_database() -> Result<()> {
    let server = Server::start().await?;
    server
        .sql("SELECT pg_create_logical_replication_slot('s_pgcapture_next', 'pgoutput')")
        .await?;
    let config = server.config("template1");
    let mut elsewhere = Connection::connect(&config, Replication::Off).await?;
    assert!(!finish_replacement(&config, &mut elsewhere, "s").await?);
    let mut own = Connection::connect(&server.config("postgres"), Replication::Off).await?;
    assert!(catalog::slot(&mut own, "s").await?.is_some());
    let probe = catalog::probe_source(&mut own, "s", "p").await?;
    assert!(probe.has_stand_in && probe.slot.is_none());
    let probe = catalog::probe_source(&mut elsewhere, "s", "p").await?;
    assert!(!probe.has_stand_in);
    catalog::drop_slot(&mut own, "s", false).await?;
    assert_eq!(server.value(SLOTS).await?, "");
    Ok(())
}

#[tokio::test]
async fn a_slot_that_another_client_dropped_does_not_come_back() -> Result<()> {
    let both = Harness::start(TABLE).await?;
    let config = both.server.config("postgres");
    let mut slot = HeldSlot::take(&config, "s").await?;
    slot.create_successor().await?.unwrap();
    both.sql("SELECT pg_drop_replication_slot('s')").await?;
    slot.replace(&config).await.unwrap_err();
    assert_eq!(both.server.value(SLOTS).await?, "");
    Ok(())
}
