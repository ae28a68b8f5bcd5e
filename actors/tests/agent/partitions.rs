//! Tests that pgoutput's bugs with partitioned tables and renamed schemas are either corrected in
//! the change log or cause a warning.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_actors::{
    agent::{AgentHandle, AgentHost, AgentSpec, CaptureSpec, Diagnostic, HostError},
    log::memory::MemoryLog,
    postgres::{Config, ddl::INSTALL},
};
use pgcapture_engine::{
    cluster::Gap, slot::reader_choice::ReaderMode, tables::coverage::TableSpec,
};
use pgcapture_harness::{Server, ServerSetup, Session};
use pgcapture_proto::pgcapture::{Field, field::Value};

use super::world::Harness;
use crate::support::{runtime::on_node_runtime, server::Address as _, wait::watch_for};

const TABLES: &str = "CREATE SCHEMA app; CREATE TABLE app.plain (id int PRIMARY KEY); \
    CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id); \
    CREATE TABLE first PARTITION OF events FOR VALUES FROM (0) TO (10); \
    ALTER PUBLICATION p ADD TABLE events, app.plain; ALTER PUBLICATION p SET (publish_via_partition_root)";

/// Each line is a transaction. Rows with an ID of 100 and more are written while their table is not published.
const MIGRATION: &str = "\
    INSERT INTO events VALUES (1); INSERT INTO app.plain VALUES (1)
    CREATE TABLE second (id int PRIMARY KEY); INSERT INTO second VALUES (100); \
        ALTER TABLE events ATTACH PARTITION second FOR VALUES FROM (10) TO (1000)
    INSERT INTO events VALUES (10), (2)
    ALTER TABLE events RENAME TO renamed; INSERT INTO renamed VALUES (3)
    ALTER TABLE renamed SET SCHEMA app
    INSERT INTO app.renamed VALUES (4), (11)
    ALTER TABLE app.renamed DETACH PARTITION second
    INSERT INTO second VALUES (101); INSERT INTO app.plain VALUES (2)
    ALTER TABLE app.renamed ATTACH PARTITION second FOR VALUES FROM (10) TO (1000); INSERT INTO second VALUES (12)
    ALTER SCHEMA app RENAME TO shop
    INSERT INTO shop.plain VALUES (3); INSERT INTO shop.renamed VALUES (5)";

const MIGRATED_ROWS: &str = "public.events:1 app.plain:1 public.events:10 public.events:2 public.renamed:3 \
    app.renamed:4 app.renamed:11 app.plain:2 app.renamed:12 shop.plain:3 shop.renamed:5";

/// An agent host that enables watching the source's tables.
#[derive(Debug)]
struct WatchingHost(Config);

#[async_trait]
impl AgentHost for WatchingHost {
    async fn connection(&self) -> Result<Config, HostError> {
        Ok(self.0.clone())
    }

    fn capture_spec(&self) -> Option<CaptureSpec> {
        Some(CaptureSpec {
            selection: TableSpec::default(),
            owns_publication: false,
            has_replicas: false,
            is_ddl_required: false,
            stream: "test".to_owned(),
        })
    }

    async fn record_gap(&self, gap: Gap) -> Result<(), HostError> {
        panic!("{gap:?}")
    }
}

fn version_14() -> Option<ServerSetup> {
    Server::setup().with_major(..=14).unwrap()
}

fn spec(slot: &str, reader: ReaderMode) -> AgentSpec {
    let mut spec = Harness::spec();
    (spec.slot, spec.limits.reader) = (slot.to_owned(), reader);
    spec
}

/// Returns a harness whose slot `s` was created after these tables.
async fn start_harness(setup: ServerSetup, tables: &str, captures_ddl: bool) -> Harness {
    let harness = Harness::with_server(setup).await;
    harness.sql(tables).await;
    if captures_ddl {
        harness.sql(&INSTALL).await;
        harness
            .sql("ALTER PUBLICATION p ADD TABLE pgcapture.ddl_logs")
            .await;
    }
    harness.sql("SELECT pg_drop_replication_slot('s')").await;
    harness
        .sql("SELECT pg_create_logical_replication_slot('s', 'pgoutput')")
        .await;
    harness
}

async fn copy_slot(harness: &Harness, name: &str) {
    harness
        .sql(&format!(
            "SELECT pg_copy_logical_replication_slot('s', '{name}')"
        ))
        .await;
}

/// Starts an agent and waits until it has compared the tables once.
async fn start_watching(harness: &Harness) -> AgentHandle {
    let host = Arc::new(WatchingHost(harness.server.config("postgres")));
    let agent = harness.start_at(spec("s", ReaderMode::Slot), host);
    watch_for(agent.status(), |it| it.tables.is_some()).await;
    agent
}

async fn warning(agent: &AgentHandle, code: &str) -> String {
    let is_it = |warning: &Diagnostic| warning.code == code;
    let status = watch_for(agent.status(), |it| it.warnings.iter().any(is_it)).await;
    status.warnings.into_iter().find(is_it).unwrap().text
}

fn number(field: &Field) -> Option<i32> {
    let Value::Binary(bytes) = field.value.as_ref()? else {
        panic!("{field:?}")
    };
    Some(i32::from_be_bytes(bytes.as_ref().try_into().unwrap()))
}

async fn inserted(harness: &Harness) -> String {
    let changes = harness.changes().await;
    let rows = changes.iter().filter(|it| it.schema != "pgcapture");
    let rows = rows.map(|it| format!("{}.{}:{}", it.schema, it.table, number(&it.new[0]).unwrap()));
    rows.collect::<Vec<_>>().join(" ")
}

/// Reads the same WAL again with each spec, and compares every entry and checkpoint with the
/// harness's change log.
async fn assert_same_log_with(harness: &mut Harness, specs: impl IntoIterator<Item = AgentSpec>) {
    let (expected, end) = (harness.entries().await, harness.wal_end().await);
    for spec in specs {
        let slot = spec.slot.clone();
        harness.log = MemoryLog::new(Default::default()) as Arc<_>;
        let agent = harness.start(spec);
        harness.reached(end).await;
        assert!(harness.entries().await == expected, "{slot}");
        agent.drain().await;
    }
}

async fn migrates(setup: ServerSetup) {
    let mut harness = start_harness(setup, TABLES, true).await;
    for name in ["backlog", "by_copy", "wal"] {
        copy_slot(&harness, name).await;
    }
    let agent = harness.start(spec("s", ReaderMode::Slot));
    for transaction in MIGRATION.lines() {
        harness.sql(transaction).await;
    }
    harness.caught_up().await;
    assert_eq!(inserted(&harness).await, MIGRATED_ROWS);
    let status = agent.status().borrow().clone();
    assert_eq!((status.warnings, status.rebuild_count), (vec![], 0));
    agent.drain().await;
    let mut by_copy = spec("by_copy", ReaderMode::Slot);
    (by_copy.limits.catch_up_above, by_copy.limits.follow_below) = (4 << 10, 1 << 10);
    let others = [
        spec("backlog", ReaderMode::Slot),
        by_copy,
        spec("wal", ReaderMode::Log),
    ];
    assert_same_log_with(&mut harness, others).await;
}

#[test]
fn rows_follow_renames_and_partition_changes_with_every_reader() {
    on_node_runtime(migrates(Server::setup()));
}

#[test]
fn rows_follow_renames_and_partition_changes_on_14() {
    on_node_runtime(async {
        if let Some(setup) = version_14() {
            migrates(setup).await;
        }
    });
}

#[test]
fn rows_follow_renames_and_partition_changes_on_18() {
    on_node_runtime(async {
        if let Some(setup) = Server::setup().with_major(18..).unwrap() {
            migrates(setup).await;
        }
    });
}

#[test]
fn without_ddl_capture_a_rename_is_corrected_late_with_a_warning() {
    on_node_runtime(async {
        let harness = start_harness(Server::setup(), TABLES, false).await;
        let agent = start_watching(&harness).await;
        harness.sql("INSERT INTO events VALUES (1)").await;
        harness.sql("ALTER TABLE events RENAME TO renamed").await;
        let text = warning(&agent, "PGC-S37").await;
        assert!(
            text.ends_with("public.renamed was renamed or altered"),
            "{text}"
        );
        harness.caught_up().await;
        harness.write("INSERT INTO renamed VALUES (2)").await;
        assert_eq!(inserted(&harness).await, "public.events:1 public.renamed:2");
        agent.drain().await;
    });
}

#[test]
fn a_partition_that_14_may_have_skipped_is_reported_and_then_captured() {
    on_node_runtime(async {
        for captures_ddl in [false, true] {
            let Some(setup) = version_14() else {
                return;
            };
            let harness = start_harness(setup, TABLES, captures_ddl).await;
            let agent = start_watching(&harness).await;
            harness
                .sql(
                    "CREATE TABLE born PARTITION OF events FOR VALUES FROM (10) TO (20); INSERT INTO born VALUES (10); \
                     CREATE TABLE empty (LIKE events); ALTER TABLE events ATTACH PARTITION empty FOR VALUES FROM (20) TO (30); \
                     CREATE TABLE loaded (LIKE events); INSERT INTO loaded VALUES (30); \
                     ALTER TABLE events ATTACH PARTITION loaded FOR VALUES FROM (30) TO (40); INSERT INTO events VALUES (31)",
                )
                .await;
            let text = warning(&agent, "PGC-S37").await;
            assert!(
                text.ends_with("wrong table name: public.loaded was attached"),
                "{text}"
            );
            harness.caught_up().await;
            harness.write("INSERT INTO events VALUES (32)").await;
            assert_eq!(
                inserted(&harness).await,
                "public.events:10 public.events:32"
            );
            agent.drain().await;
        }
    });
}

/// Opens a transaction that has written row 2 directly to a partition, and holds no lock on the partitioned table.
async fn open_writer(harness: &Harness) -> Session {
    let writer = harness.server.session("postgres").await.unwrap();
    writer.sql("INSERT INTO first VALUES (1)").await.unwrap();
    writer
        .sql("BEGIN; INSERT INTO first VALUES (2)")
        .await
        .unwrap();
    writer
}

/// The slot's session starts after the rename, because the agent restarts or the WAL reader falls back.
async fn renames_during_a_transaction(
    setup: ServerSetup,
    rename: &str,
    name: &str,
    reader: ReaderMode,
) {
    let harness = start_harness(setup, TABLES, true).await;
    let mut agent = harness.start(spec("s", reader));
    let writer = open_writer(&harness).await;
    harness.write(rename).await;
    if reader == ReaderMode::Slot {
        harness.caught_up().await;
        agent.drain().await;
        agent = harness.start(spec("s", reader));
    }
    writer.sql("COMMIT").await.unwrap();
    harness
        .write(&format!("INSERT INTO {name} VALUES (3)"))
        .await;
    let last = harness.changes().await.pop().unwrap();
    assert_eq!(
        format!("{}.{}", last.schema, last.table),
        name,
        "{reader:?}"
    );
    let text = warning(&agent, "PGC-S37").await;
    assert!(
        text.contains(&format!("public.events became {name};")),
        "{text}"
    );
    agent.drain().await;
}

#[test]
fn a_transaction_that_is_open_during_a_rename_does_not_name_later_rows() {
    on_node_runtime(async {
        for (rename, name, reader) in [
            (
                "ALTER TABLE events RENAME TO renamed",
                "public.renamed",
                ReaderMode::Slot,
            ),
            (
                "ALTER TABLE events RENAME TO renamed",
                "public.renamed",
                ReaderMode::Log,
            ),
            (
                "ALTER SCHEMA public RENAME TO shop",
                "shop.events",
                ReaderMode::Log,
            ),
        ] {
            renames_during_a_transaction(Server::setup(), rename, name, reader).await;
        }
    });
}

#[test]
fn a_backlog_with_a_transaction_that_is_open_during_a_rename_causes_a_warning() {
    on_node_runtime(async {
        let harness = start_harness(Server::setup(), TABLES, true).await;
        let writer = open_writer(&harness).await;
        harness.sql("ALTER TABLE events RENAME TO renamed").await;
        writer.sql("COMMIT").await.unwrap();
        let agent = harness.start(spec("s", ReaderMode::Log));
        harness.write("INSERT INTO renamed VALUES (3)").await;
        assert_eq!(
            inserted(&harness).await,
            "public.events:1 public.events:2 public.renamed:3"
        );
        warning(&agent, "PGC-S37").await;
        agent.drain().await;
    });
}

async fn moves_during_a_transaction(setup: ServerSetup, captures_ddl: bool) {
    let tables = format!("{TABLES}; ALTER PUBLICATION p SET TABLES IN SCHEMA app");
    let harness = start_harness(setup, &tables, captures_ddl).await;
    let agent = start_watching(&harness).await;
    let writer = open_writer(&harness).await;
    harness.write("ALTER TABLE events SET SCHEMA app").await;
    if !captures_ddl {
        warning(&agent, "PGC-S37").await;
        harness.caught_up().await;
    }
    writer.sql("COMMIT").await.unwrap();
    if captures_ddl {
        // This row precedes any reconnect by the node's poll.
        harness.write("INSERT INTO app.events VALUES (3)").await;
    } else {
        let is_late = |it: &Diagnostic| it.text.ends_with("that wrote to it was open");
        watch_for(agent.status(), |it| it.warnings.iter().any(is_late)).await;
        harness.caught_up().await;
        harness.write("INSERT INTO app.events VALUES (3)").await;
    }
    assert_eq!(inserted(&harness).await, "app.events:3");
    let leftovers = "SELECT (SELECT count(*) FROM pg_publication WHERE pubname ~ 'refresh') \
        + (SELECT count(*) FROM pg_namespace WHERE nspname ~ 'refresh')";
    assert_eq!(harness.server.value(leftovers).await.unwrap(), "0");
    agent.drain().await;
}

#[test]
fn a_transaction_that_is_open_during_a_move_into_a_published_schema_does_not_hide_later_rows() {
    on_node_runtime(async {
        for (majors, captures_ddl) in [(15..=17, true), (18..=19, true), (15..=19, false)] {
            if let Some(setup) = Server::setup().with_major(majors).unwrap() {
                moves_during_a_transaction(setup, captures_ddl).await;
            }
        }
    });
}

#[test]
fn a_move_causes_a_warning_if_the_event_triggers_cannot_invalidate_the_cache() {
    on_node_runtime(async {
        let Some(setup) = Server::setup().with_major(15..=17).unwrap() else {
            return;
        };
        let tables = format!("{TABLES}; ALTER PUBLICATION p SET TABLES IN SCHEMA app");
        let harness = start_harness(setup, &tables, true).await;
        let reject = "CREATE FUNCTION reject() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END'; \
            CREATE EVENT TRIGGER reject ON ddl_command_start WHEN TAG IN ('CREATE PUBLICATION') EXECUTE FUNCTION reject(); \
            ALTER EVENT TRIGGER reject ENABLE ALWAYS";
        harness.sql(reject).await;
        let agent = start_watching(&harness).await;
        let writer = open_writer(&harness).await;
        harness.write("ALTER TABLE events SET SCHEMA app").await;
        writer.sql("COMMIT").await.unwrap();
        let text = warning(&agent, "PGC-S37").await;
        assert!(text.contains("app.events was altered"), "{text}");
        harness.caught_up().await;
        harness.write("INSERT INTO app.events VALUES (3)").await;
        assert_eq!(inserted(&harness).await, "app.events:3");
        agent.drain().await;
    });
}

const WITH_DEFAULT: &str = "CREATE TABLE events (id int PRIMARY KEY, v text) PARTITION BY RANGE (id); \
    CREATE TABLE first PARTITION OF events FOR VALUES FROM (0) TO (9000); \
    CREATE TABLE \"second's\" (v text, id int PRIMARY KEY); INSERT INTO \"second's\" VALUES (NULL, 9000); \
    INSERT INTO events SELECT generate_series(1, 2500), ''' d[integer]:1'; \
    ALTER TABLE events ADD d int DEFAULT 7; ALTER TABLE \"second's\" ADD d int DEFAULT 8; \
    ALTER TABLE events ATTACH PARTITION \"second's\" DEFAULT; ALTER TABLE events REPLICA IDENTITY FULL; \
    ALTER TABLE first REPLICA IDENTITY FULL; ALTER TABLE \"second's\" REPLICA IDENTITY FULL; \
    ALTER PUBLICATION p ADD TABLE events; ALTER PUBLICATION p SET (publish_via_partition_root)";

#[test]
fn old_rows_of_partitions_have_their_defaults_on_14_and_keep_their_nulls() {
    on_node_runtime(async {
        let Some(setup) = version_14() else {
            return;
        };
        let mut harness = start_harness(setup, WITH_DEFAULT, false).await;
        copy_slot(&harness, "wal").await;
        let agent = harness.start(spec("s", ReaderMode::Slot));
        harness.sql("UPDATE events SET d = NULL WHERE id = 1").await;
        harness.write("DELETE FROM events").await;
        let changes = harness.changes().await;
        let old = changes.iter().map(|it| {
            (
                number(&it.old[0]).unwrap(),
                it.old.iter().find(|it| it.name == "d").and_then(number),
            )
        });
        let deleted = (2..=2500).map(|id| (id, Some(7)));
        let expected = [(1, Some(7))]
            .into_iter()
            .chain(deleted)
            .chain([(1, None), (9000, Some(8))]);
        assert_eq!(old.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        let copies = "SELECT count(*) FROM pg_replication_slots WHERE temporary";
        harness.server.until(copies, "0").await.unwrap();
        agent.drain().await;
        assert_same_log_with(&mut harness, [spec("wal", ReaderMode::Log)]).await;
    });
}

#[test]
fn old_rows_that_cannot_be_completed_raise_a_warning() {
    on_node_runtime(async {
        let Some(setup) = version_14() else {
            return;
        };
        let harness = start_harness(
            setup.setting("max_replication_slots", "1"),
            WITH_DEFAULT,
            false,
        )
        .await;
        let agent = harness.start(spec("s", ReaderMode::Slot));
        harness.write("DELETE FROM events WHERE id = 1").await;
        let text = warning(&agent, "PGC-S38").await;
        assert!(text.contains("public.events"), "{text}");
        assert_eq!(harness.changes().await.len(), 1);
        agent.drain().await;
    });
}

#[test]
fn a_prepared_rename_that_is_rolled_back_does_not_name_later_rows() {
    on_node_runtime(async {
        let setup = Server::setup().setting("max_prepared_transactions", "1");
        let harness = start_harness(setup, TABLES, true).await;
        harness
            .sql("SELECT pg_create_logical_replication_slot('two', 'pgoutput', false, true)")
            .await;
        let agent = harness.start(spec("two", ReaderMode::Slot));
        let prepare = "BEGIN; ALTER TABLE events RENAME TO never; INSERT INTO never VALUES (1); PREPARE TRANSACTION 'p'";
        harness.sql(prepare).await;
        harness.write("INSERT INTO app.plain VALUES (2)").await;
        harness.sql("ROLLBACK PREPARED 'p'").await;
        harness.write("INSERT INTO events VALUES (3)").await;
        assert_eq!(inserted(&harness).await, "app.plain:2 public.events:3");
        agent.drain().await;
    });
}
