//! Tests that every committed change is in the change log exactly once.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use pgcapture_actors::{
    agent::{AgentLimits, AgentSpec, AgentState},
    log::{ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail},
    postgres::Config,
};
use pgcapture_engine::{
    checkpoint::Epoch,
    log::batch::{Batch, EntryKind},
    lsn::Lsn,
    slot::confirm::Origin,
};
use pgcapture_harness::Stop;
use tokio::sync::watch;

use super::world::{Harness, wait_for};
use crate::support::{
    runtime::on_node_runtime,
    server::{Address as _, Sql as _, assert_stops_promptly},
    wait::{watch_for, with_timeout},
};

#[test]
fn a_committed_row_reaches_the_log_and_frees_wal() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        let agent = harness.start(Harness::spec());
        harness.sql("INSERT INTO t VALUES (1, 'one')").await;
        harness.write("UPDATE t SET v = 'uno'; DELETE FROM t").await;
        let entries = harness.entries().await;
        let changes = entries.iter().filter(|it| it.1 == EntryKind::Change);
        assert_eq!((changes.count(), entries[0].1), (3, EntryKind::Begin));
        agent.drain().await;
        let rows = harness
            .sql("SELECT confirmed_flush_lsn, active FROM pg_replication_slots")
            .await;
        let confirmed = rows[0][0].as_deref().unwrap().parse().unwrap();
        assert_eq!(
            harness.log.tail().borrow().resume_lsn,
            confirmed,
            "draining confirms everything"
        );
        assert_eq!(
            rows[0][1].as_deref(),
            Some("f"),
            "draining releases the slot"
        );
    });
}

/// Server responses arrive while other requests are in flight, often several in one read.
#[test]
fn every_progress_request_on_an_idle_source_is_served() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        let agent = harness.start(Harness::spec());
        wait_for(&agent, AgentState::Following).await;
        for _ in 0..100 {
            // Generate WAL that contains no captured changes.
            harness.sql("SELECT txid_current()").await;
            let at = harness.wal_end().await;
            harness.log.request_progress(at);
            harness.log.request_progress(Lsn(at.0 + 1));
            harness.reached(at).await;
        }
        agent.drain().await;
    });
}

#[test]
fn nothing_is_lost_or_duplicated_when_the_server_goes_down() {
    on_node_runtime(async {
        let mut harness = Harness::new().await;
        let agent = harness.start(Harness::spec());
        harness.insert(1..=5_000).await;
        wait_for(&agent, AgentState::Following).await;
        harness
            .sql("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots")
            .await;
        harness.insert(5_001..=10_000).await;
        harness.server.restart(Stop::Immediate).await.unwrap();
        harness.insert(10_001..=15_000).await;
        harness.server.restart(Stop::Kill).await.unwrap();
        harness.insert(15_001..=20_000).await;
        harness.caught_up().await;
        assert_eq!(
            harness.inserted_ids().await,
            (1..=20_000).collect::<Vec<i64>>()
        );
        agent.drain().await;
    });
}

/// Limits under which a backlog of a few MiB is read with COPY, in several chunks.
fn by_copy() -> AgentSpec {
    let mut spec = Harness::spec();
    spec.limits = AgentLimits {
        catch_up_above: 1 << 20,
        read_log_above: u64::MAX,
        follow_below: 64 << 10,
        catch_up_chunk: 4 << 20,
        ..AgentLimits::default()
    };
    spec
}

#[test]
fn a_backlog_is_read_by_copy_before_streaming_starts() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        let rows = "INSERT INTO t SELECT i, repeat('x', 100) FROM generate_series";
        for first in [1, 20_001, 40_001] {
            harness
                .sql(&format!("{rows}({first}, {}) i", first + 19_999))
                .await;
        }
        let agent = harness.start(by_copy());
        wait_for(&agent, AgentState::CatchingUp).await;
        wait_for(&agent, AgentState::Following).await;
        harness.write(&format!("{rows}(60001, 60010) i")).await;
        assert_eq!(
            harness.inserted_ids().await,
            (1..=60_010).collect::<Vec<i64>>()
        );
        agent.drain().await;
    });
}

/// The server decodes a whole chunk before sending any of it, and would continue after the client
/// has left.
#[test]
fn a_drain_in_the_middle_of_a_chunk_leaves_nothing_behind_on_the_server() {
    on_node_runtime(async {
        let (harness, memory) = Harness::in_memory().await;
        for step in 0..10 {
            let first = step * 20_000;
            let rows = format!("generate_series({first}, {}) i", first + 19_999);
            let sql = format!("INSERT INTO t SELECT i, repeat('x', 100) FROM {rows}");
            harness.sql(&sql).await;
        }
        let agent = harness.start(by_copy());
        wait_for(&agent, AgentState::CatchingUp).await;
        memory.hold();
        wait_for(&agent, AgentState::Blocked).await;
        // This lock keeps any further chunk from being fully decoded.
        let mut holder = harness.server.connect("postgres").await;
        let lock = "ALTER PUBLICATION p SET (publish = 'insert, update, delete'); \
                    BEGIN; LOCK TABLE pg_publication";
        for statement in lock.split("; ") {
            holder.run(statement).await;
        }
        memory.release();
        let waits = "SELECT FROM pg_locks JOIN pg_stat_activity USING (pid) \
                     WHERE NOT granted AND query LIKE 'COPY %'";
        let waits = async { while harness.sql(waits).await.is_empty() {} };
        with_timeout("a chunk is being collected", waits).await;
        agent.drain().await;
        let left = "SELECT slot_name FROM pg_replication_slots WHERE temporary OR active \
                    UNION ALL SELECT pid::text FROM pg_locks WHERE locktype = 'advisory'";
        assert_eq!(harness.sql(left).await, [[None; 0]; 0]);
    });
}

#[test]
fn a_blocked_log_does_not_delay_a_shutdown_of_the_server() {
    on_node_runtime(async {
        let (mut harness, memory) = Harness::in_memory().await;
        let agent = harness.start(Harness::spec());
        wait_for(&agent, AgentState::Following).await;
        memory.hold();
        harness
            .sql("INSERT INTO t SELECT i, repeat('x', 500) FROM generate_series(1, 300000) i")
            .await;
        wait_for(&agent, AgentState::Blocked).await;
        assert_stops_promptly(&mut harness.server).await;
        memory.release();
        harness
            .server
            .start_again()
            .await
            .expect("the agent starts");
        harness.caught_up().await;
        assert_eq!(harness.inserted_ids().await.len(), 300_000);
        agent.drain().await;
    });
}

/// The change log has room for everything that was read. The reader waits only because it is
/// leaving its stream, as it does when it switches its read mode.
#[test]
fn a_wait_for_the_last_batch_does_not_delay_a_shutdown_of_the_server() {
    on_node_runtime(async {
        let (mut harness, memory) = Harness::in_memory().await;
        let agent = harness.start(Harness::spec());
        wait_for(&agent, AgentState::Following).await;
        memory.hold();
        harness.insert(1..=1).await;
        watch_for(agent.status(), |status| status.row_count == 1).await;
        let shutdown = async {
            wait_for(&agent, AgentState::Blocked).await;
            assert_stops_promptly(&mut harness.server).await;
        };
        tokio::join!(with_timeout("the agent ends", agent.drain()), shutdown);
    });
}

/// The standby still accepts sessions while the primary waits for its walsenders.
#[test]
fn a_standby_in_the_url_does_not_hide_a_shutdown_of_the_primary() {
    on_node_runtime(async {
        let (mut harness, memory) = Harness::in_memory().await;
        let standby = harness.server.standby().await.expect("the standby starts");
        let config = Config::parse(&harness.server.url_or(&standby)).expect("the URL is valid");
        let agent = harness.start_at(Harness::spec(), Arc::new(config));
        wait_for(&agent, AgentState::Following).await;
        memory.hold();
        harness.insert(1..=1).await;
        watch_for(agent.status(), |status| status.row_count == 1).await;
        let shutdown = async {
            wait_for(&agent, AgentState::Blocked).await;
            assert_stops_promptly(&mut harness.server).await;
        };
        tokio::join!(with_timeout("the agent ends", agent.drain()), shutdown);
    });
}

#[test]
fn a_panicking_publisher_is_rebuilt_and_loses_nothing() {
    on_node_runtime(async {
        let mut harness = Harness::new().await;
        let panics = Arc::new(AtomicBool::new(false));
        harness.log = Arc::new(PanickingLog {
            log: Arc::clone(&harness.log),
            panics: Arc::clone(&panics),
        });
        let agent = harness.start(Harness::spec());
        harness.write("INSERT INTO t VALUES (1, 'one')").await;
        panics.store(true, Ordering::SeqCst);
        harness.write("INSERT INTO t VALUES (2, 'two')").await;
        assert!(!panics.load(Ordering::SeqCst), "it panicked");
        assert_eq!(harness.inserted_ids().await, [1, 2]);
        assert_eq!(agent.status().borrow().rebuild_count, 1);
        agent.drain().await;
    });
}

/// A change log whose writer panics once, on request.
#[derive(Debug)]
struct PanickingLog {
    log: Arc<dyn ChangeLog>,
    panics: Arc<AtomicBool>,
}

struct PanickingWriter {
    writer: Box<dyn LogWriter>,
    panics: Arc<AtomicBool>,
}

#[async_trait]
impl ChangeLog for PanickingLog {
    async fn open_writer(&self, epoch: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        let writer = self.log.open_writer(epoch).await?;
        Ok(Box::new(PanickingWriter {
            writer,
            panics: Arc::clone(&self.panics),
        }))
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        self.log.open_reader(start).await
    }

    fn tail(&self) -> watch::Receiver<Tail> {
        self.log.tail()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.log.health()
    }

    fn extent(&self) -> LogExtent {
        self.log.extent()
    }
}

#[async_trait]
impl LogWriter for PanickingWriter {
    async fn append(&mut self, batch: Batch) -> Result<(), LogError> {
        assert!(!self.panics.swap(false, Ordering::SeqCst), "injected panic");
        self.writer.append(batch).await
    }

    async fn flush(&mut self) -> Result<Tail, LogError> {
        self.writer.flush().await
    }

    async fn reset(&mut self, origin: Origin) -> Result<Tail, LogError> {
        self.writer.reset(origin).await
    }
}
