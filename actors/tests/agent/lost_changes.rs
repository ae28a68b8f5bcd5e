//! Tests that lost changes are declared as a gap in the change log, and that capture resumes only
//! after the gap is accepted.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use pgcapture_actors::{
    agent::{AgentHandle, AgentHost, AgentState, HostError},
    postgres::{Config, catalog},
};
use pgcapture_engine::{cluster::Gap, codes};

use super::world::{Harness, code_when, wait_for};
use crate::support::{runtime::on_node_runtime, server::Address as _};

/// Starts an agent and captures row 1.
async fn captured_one(harness: &Harness) -> AgentHandle {
    let agent = harness.start(Harness::spec());
    harness.write("INSERT INTO t VALUES (1, 'one')").await;
    agent
}

/// Accepts the gap and captures row 9.
async fn accept_gap(harness: &Harness, halted: AgentHandle) {
    halted.drain().await;
    let agent = harness.start(Harness::spec());
    wait_for(&agent, AgentState::Halted).await;
    agent.drain().await;
    let mut spec = Harness::spec();
    spec.accepts_gap = true;
    let agent = harness.start(spec);
    wait_for(&agent, AgentState::Following).await;
    harness.write("INSERT INTO t VALUES (9, 'nine')").await;
    let gaps = harness.gaps().await;
    let last = gaps.last().expect("a gap is declared");
    assert!(last.to_lsn > last.from_lsn, "its end is known: {last:?}");
    assert_eq!(harness.inserted_ids().await.last(), Some(&9));
    agent.drain().await;
}

/// Drops the slot while the agent is running. Retries until the drop wins the race with the agent's
/// reconnect.
async fn drop_slot(harness: &Harness) {
    let mut connection = harness.server.connect("postgres").await;
    while let Err(error) = catalog::drop_slot(&mut connection, "s", true).await {
        assert_eq!(
            error.code(),
            "PGC-S12",
            "only an agent that came back is in the way: {error}"
        );
    }
}

#[test]
fn a_dropped_slot_is_a_declared_gap() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        let agent = captured_one(&harness).await;
        drop_slot(&harness).await;
        let code = code_when(&agent, AgentState::Halted).await;
        assert_eq!(code, "PGC-S13");
        let gaps = harness.gaps().await;
        assert_eq!(
            (gaps.len(), gaps[0].reason.as_str(), gaps[0].to_lsn),
            (1, "slot_dropped", 0)
        );
        accept_gap(&harness, agent).await;
    });
}

#[test]
fn a_slot_advanced_by_another_client_is_a_declared_gap() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        captured_one(&harness).await.drain().await;
        harness.sql("INSERT INTO t VALUES (2, 'lost')").await;
        harness
            .sql("SELECT pg_replication_slot_advance('s', pg_current_wal_flush_lsn())")
            .await;
        let agent = harness.start(Harness::spec());
        wait_for(&agent, AgentState::Halted).await;
        assert_eq!(harness.gaps().await[0].reason, "slot_ahead");
        accept_gap(&harness, agent).await;
        assert_eq!(harness.inserted_ids().await, [1, 9]);
    });
}

#[test]
fn a_publication_dropped_while_running_is_a_declared_gap() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        let agent = captured_one(&harness).await;
        harness.sql("DROP PUBLICATION p").await;
        harness.sql("INSERT INTO t VALUES (2, 'lost')").await;
        harness.sql("CREATE PUBLICATION p FOR TABLE t").await;
        let code = code_when(&agent, AgentState::Halted).await;
        assert_eq!(code, "PGC-S33");
        assert_eq!(harness.gaps().await[0].reason, "publication_dropped");
        accept_gap(&harness, agent).await;
    });
}

#[test]
fn an_invalidated_slot_is_a_declared_gap() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        captured_one(&harness).await.drain().await;
        harness
            .sql("ALTER SYSTEM SET max_slot_wal_keep_size = '1MB'")
            .await;
        harness.sql("SELECT pg_reload_conf()").await;
        for _ in 0..4 {
            harness
                .sql("SELECT pg_logical_emit_message(false, 'fill', repeat('x', 17000000))")
                .await;
            harness.sql("SELECT pg_switch_wal()").await;
        }
        harness.sql("CHECKPOINT").await;
        let agent = harness.start(Harness::spec());
        let code = code_when(&agent, AgentState::Halted).await;
        assert_eq!(code, "PGC-S14");
        assert_eq!(harness.gaps().await[0].reason, "slot_invalidated");
        accept_gap(&harness, agent).await;
    });
}

/// An agent host that records the reported gaps, or fails to when `is_failing` is set.
#[derive(Debug)]
struct Recorder {
    config: Config,
    is_failing: AtomicBool,
    gaps: Mutex<Vec<Gap>>,
}

impl Recorder {
    fn new(harness: &Harness, is_failing: bool) -> Arc<Self> {
        Arc::new(Self {
            config: harness.server.config("postgres"),
            is_failing: AtomicBool::new(is_failing),
            gaps: Mutex::default(),
        })
    }

    fn recorded_gaps(&self) -> Vec<Gap> {
        self.gaps.lock().expect("the lock is not poisoned").clone()
    }
}

#[async_trait]
impl AgentHost for Recorder {
    async fn connection(&self) -> Result<Config, HostError> {
        Ok(self.config.clone())
    }

    async fn record_gap(&self, gap: Gap) -> Result<(), HostError> {
        if self.is_failing.load(Ordering::SeqCst) {
            return Err(HostError {
                error_code: &codes::node::STORE_FAILED,
                text: "the disk is full".to_owned(),
            });
        }
        self.gaps
            .lock()
            .expect("the lock is not poisoned")
            .push(gap);
        Ok(())
    }
}

#[test]
fn a_logged_gap_is_recorded_despite_an_intervening_failure() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        captured_one(&harness).await.drain().await;
        drop_slot(&harness).await;
        let host = Recorder::new(&harness, true);
        let agent = harness.start_at(Harness::spec(), Arc::<Recorder>::clone(&host));
        let waiting = wait_for(&agent, AgentState::Retrying).await;
        let diagnostic = waiting.diagnostic.expect("a reason");
        assert_eq!(diagnostic.code, codes::node::STORE_FAILED.code);
        assert_eq!(harness.gaps().await.len(), 1, "the log has it");
        host.is_failing.store(false, Ordering::SeqCst);
        wait_for(&agent, AgentState::Halted).await;
        agent.drain().await;
        let gap = host.recorded_gaps().pop().expect("the gap was reported");
        assert_eq!((gap.reason.as_str(), gap.to), ("slot_dropped", None));

        // Restart with a fresh host, as after a crash. The gap is reported again from the change
        // log, followed by its end.
        let host = Recorder::new(&harness, false);
        let mut spec = Harness::spec();
        spec.accepts_gap = true;
        let agent = harness.start_at(spec.clone(), Arc::<Recorder>::clone(&host));
        wait_for(&agent, AgentState::Following).await;
        agent.drain().await;
        let reported = host.recorded_gaps();
        let [open, closed] = reported.as_slice() else {
            panic!("{reported:?}")
        };
        assert_eq!((open.from, open.to), (gap.from, None));
        assert_eq!(
            (closed.from, closed.reason.as_str()),
            (gap.from, "slot_dropped")
        );
        assert!(closed.to > Some(closed.from), "{closed:?}");

        // Nothing has been read since, so the same end is reported again.
        let host = Recorder::new(&harness, false);
        let agent = harness.start_at(spec, Arc::<Recorder>::clone(&host));
        wait_for(&agent, AgentState::Following).await;
        agent.drain().await;
        let ends: Vec<_> = host.recorded_gaps().iter().map(|gap| gap.to).collect();
        assert_eq!(ends, [closed.to]);
    });
}
