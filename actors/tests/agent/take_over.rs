//! Tests for slot takeover between two agents. The newer epoch gets the slot, the older one stops
//! permanently, and no other client is affected.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    agent::AgentState,
    log::{LogError, Start, memory::MemoryLog},
    postgres::{SlotCopies, SlotCopyOptions},
};
use pgcapture_engine::{checkpoint::Epoch, codes, lsn::Lsn};

use super::{
    cluster::Cluster,
    world::{code_when, wait_for},
};
use crate::support::{runtime::on_node_runtime, server::Address as _};

#[test]
fn a_newer_agent_takes_the_slot_and_the_older_one_stops_permanently() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let old = cluster.start(0, 1);
        cluster.insert(1..=100).await;
        cluster.caught_up().await;
        cluster.consume_all();
        // The old agent is not notified, like a node that resumes after being paused and
        // partitioned.
        let new = cluster.start(1, 2);
        wait_for(&new, AgentState::Following).await;
        assert_eq!(
            code_when(&old, AgentState::Halted).await,
            codes::source::FENCED.code
        );
        assert_eq!(
            cluster.holder().await.as_deref(),
            Some("pgcapture/n1/2/000000c1")
        );
        let stale = *cluster.logs[0].tail().borrow();
        cluster.insert(101..=200).await;
        cluster.caught_up().await;
        assert_eq!(
            cluster.logs[0].tail().borrow().offset,
            stale.offset,
            "it writes nothing more"
        );
        // The committed position holds the slot at the last transaction, so that transaction may be
        // read again.
        let found = cluster.inserted_ids().await;
        let wanted: Vec<i64> = (1..=200).collect();
        assert!(found == wanted || found == wanted[100..], "{found:?}");
        assert_eq!(new.status().borrow().rebuild_count, 0);
        new.drain().await;
        old.drain().await;
    });
}

#[test]
fn in_a_shared_log_no_entry_of_the_older_epoch_follows_the_newer() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        cluster.logs[1] = Arc::clone(&cluster.logs[0]);
        let old = cluster.start(0, 1);
        cluster.insert(1..=1_000).await;
        let new = cluster.start(1, 2);
        cluster.insert(1_001..=2_000).await;
        let halted = code_when(&old, AgentState::Halted).await;
        assert!(
            [codes::source::FENCED.code, codes::log::FENCED.code].contains(&halted),
            "{halted}"
        );
        cluster.insert(2_001..=3_000).await;
        cluster.caught_up().await;
        assert_eq!(cluster.log.tail().borrow().epoch, Epoch(2));
        assert_eq!(
            cluster.inserted_ids().await,
            (1..=3_000).collect::<Vec<i64>>()
        );
        let rejected = cluster.log.open_writer(Epoch(1)).await.err();
        assert!(
            matches!(rejected, Some(LogError::Fenced { .. })),
            "{rejected:?}"
        );
        new.drain().await;
        old.drain().await;
    });
}

#[test]
fn a_killed_agent_and_a_hung_one_are_replaced() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let old = cluster.start(0, 1);
        cluster.insert(1..=10).await;
        cluster.caught_up().await;
        drop(old);
        let new = cluster.start(1, 2);
        cluster.insert(11..=20).await;
        cluster.caught_up().await;
        drop(new);
        // In between, a hung epoch 3 client stops reading, and its buffers fill up.
        let hung = loop {
            // Wait for the dropped agent's walsender to exit.
            if cluster.holder().await.is_none() {
                break cluster.hold_slot("pgcapture/n0/3/000000c1").await;
            }
        };
        cluster
            .sql("INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(21, 20000) i")
            .await;
        // Do not switch to the WAL reader, because `holder` finds only a walsender that streams the slot.
        let mut spec = cluster.spec(0, 4);
        spec.limits.read_log_above = u64::MAX;
        let newest = cluster.start_with(0, spec);
        cluster.caught_up().await;
        assert_eq!(
            cluster.holder().await.as_deref(),
            Some("pgcapture/n0/4/000000c1")
        );
        let found = cluster.inserted_ids().await;
        assert_eq!(found.last(), Some(&20_000));
        assert!(
            found.is_sorted_by(|one, next| one + 1 == *next),
            "whole and once"
        );
        newest.drain().await;
        drop(hung);
    });
}

#[test]
fn a_takeover_never_terminates_unrelated_slot_holders() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        for (holder, code) in [
            ("pg_recvlogical", codes::source::SLOT_IN_USE.code),
            ("pgcapture/n0/1/000000c2", codes::source::SLOT_IN_USE.code),
            ("pgcapture/n0/1", codes::source::SLOT_IN_USE.code),
            ("pgcapture/n9/5/000000c1", codes::source::SLOT_IN_USE.code),
            ("pgcapture/n0/6/000000c1", codes::source::FENCED.code),
        ] {
            let other_client = cluster.hold_slot(holder).await;
            let agent = cluster.start(1, 5);
            let state = if code == codes::source::FENCED.code {
                AgentState::Halted
            } else {
                AgentState::Retrying
            };
            assert_eq!(code_when(&agent, state).await, code, "{holder}");
            assert_eq!(
                cluster.holder().await.as_deref(),
                Some(holder),
                "the process is still running"
            );
            agent.drain().await;
            drop(other_client);
            while cluster.holder().await.is_some() {}
        }
    });
}

#[test]
fn a_takeover_terminates_an_older_epochs_catch_up_and_its_slot_copies() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        cluster.insert(1..=1_000).await;
        let config = cluster.server.config("postgres");
        let config = config.with_application_name("pgcapture/n0/1/000000c1");
        let options = || SlotCopyOptions::new("s", "p");
        let mut copies = SlotCopies::open(&config, options())
            .await
            .expect("there is room");
        copies
            .request(cluster.wal_end().await)
            .await
            .expect("the process is still running");
        let (mut chunk, mut next) = copies.begin().await.expect("a chunk");
        assert!(chunk.receive().await.expect("rows").is_some());
        assert!(
            next.prepare()
                .await
                .expect("a snapshot position")
                .is_some_and(|lsn| lsn > Lsn::ZERO)
        );
        let left = "SELECT count(*) FROM pg_replication_slots WHERE temporary";
        assert_eq!(cluster.sql(left).await[0][0].as_deref(), Some("2"));
        let agent = cluster.start(1, 2);
        wait_for(&agent, AgentState::Following).await;
        assert_eq!(cluster.sql(left).await[0][0].as_deref(), Some("0"));
        cluster.caught_up().await;
        assert_eq!(cluster.inserted_ids().await.len(), 1_000);
        agent.drain().await;
        // The reverse case: the session that is catching up has the newer epoch.
        let config = config.with_application_name("pgcapture/n0/7/000000c1");
        let copies = SlotCopies::open(&config, options())
            .await
            .expect("there is room");
        let agent = cluster.start(1, 6);
        assert_eq!(
            code_when(&agent, AgentState::Halted).await,
            codes::source::FENCED.code
        );
        assert_eq!(cluster.sql(left).await[0][0].as_deref(), Some("1"));
        agent.drain().await;
        drop(copies);
    });
}

#[test]
fn a_drained_agent_releases_the_slot_immediately() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        // A drain waits for the change log. Use in-memory logs, so that disk latency is not
        // measured.
        for log in &mut cluster.logs {
            *log = MemoryLog::new(Default::default()) as Arc<_>;
        }
        for epoch in 1..=6 {
            let node = usize::from(epoch % 2 == 0);
            let agent = cluster.start(node, epoch);
            let id = i64::try_from(epoch).expect("small");
            cluster.insert(id..=id).await;
            cluster.caught_up().await;
            let started = tokio::time::Instant::now();
            agent.drain().await;
            let took = started.elapsed();
            assert_eq!(cluster.holder().await, None);
            // A stream that does not stop gracefully times out after this long.
            assert!(took < Duration::from_secs(10), "{took:?}");
            cluster.consume_all();
        }
    });
}

#[test]
fn a_reader_resumes_from_its_position_on_the_other_node() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let old = cluster.start(0, 1);
        cluster.insert(1..=10).await;
        cluster.caught_up().await;
        old.drain().await;
        let cursor = cluster.consume_all();
        // The other node has never had a change log. Nothing is lost between the committed position
        // and the slot.
        let new = cluster.start(1, 2);
        cluster.insert(11..=20).await;
        cluster.caught_up().await;
        let batch = cluster.next_after(cursor).await;
        assert!(batch.span.is_some_and(|(first, _)| first > cursor));
        drop(new);
        // Move back to the first node, whose change log ends long before the slot's position.
        cluster.insert(21..=30).await;
        let cursor = cluster.consume_all();
        let again = cluster.start(0, 3);
        cluster.caught_up().await;
        let reader = cluster.log.open_reader(Start::After(cursor)).await;
        drop(reader.expect("nothing is missing"));
        assert_eq!(cluster.inserted_ids().await.last(), Some(&30));
        again.drain().await;
    });
}
