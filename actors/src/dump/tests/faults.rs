//! Tests for failures of readers, dump sources, consumers, the store and the controller itself.

use futures_util::FutureExt as _;
use pgcapture_engine::{
    cluster::Command,
    codes::{ErrorCode, dump_source},
    dump::{ReplicaFacts, ReplicaHealth},
};

use super::*;

fn error(error_code: &'static ErrorCode, retry_policy: RangeRetryPolicy) -> DumpError {
    DumpError {
        error_code,
        message: "on purpose".to_owned(),
        retry_policy,
    }
}

fn cancelled() -> DumpError {
    error(&dump_source::READ_CANCELLED, RangeRetryPolicy::Retry)
}

fn rewritten() -> DumpError {
    error(&dump_source::TABLE_REWRITTEN, RangeRetryPolicy::Replan)
}

/// Serves a dump whose first ranges hit `faults`. Returns the node and the dump's id after the dump
/// has ended.
async fn served_with(faults: Vec<Fault>) -> (Node, DumpId) {
    let node = Node::start(24, &["r1"]).await;
    for fault in faults {
        node.script.add(fault);
    }
    let id = node.create().await;
    node.serve(id).await;
    (node, id)
}

fn failure_code(node: &Node, id: DumpId) -> String {
    let failure = node.dump(id).tables[0].failure.clone();
    failure.expect("the table failed").code
}

#[tokio::test(start_paused = true)]
async fn a_range_is_retried_after_a_transient_failure() {
    on_local_set(async {
        for fault in [
            Fault::Open(cancelled()),
            Fault::Midway(cancelled()),
            Fault::PanicOpening,
            Fault::PanicMidway,
        ] {
            let (node, id) = served_with(vec![fault]).await;
            assert_eq!(node.state_of(id), DumpState::Finished);
            assert_eq!(node.dump(id).tables[0].row_count, 24);
            assert_eq!(
                node.script.orders().len(),
                5,
                "exactly one range must be read twice"
            );
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_recurring_failure_fails_the_table_after_the_retry_limit() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let id = node.create().await;
        let options = pgcapture_engine::dump::schedule::RANGE_ATTEMPTS_MAX;
        let bad = node.pull().await;
        let (extent, mut tries) = (bad.extent, 1);
        let failed = GiveUpReason::Failed(cancelled());
        node.dumps.give_up(bad, failed).await;
        let mut state = node.consensus.state();
        while tries < options {
            let ticket = node.pull().await;
            if ticket.extent == extent {
                tries += 1;
                let failed = GiveUpReason::Failed(cancelled());
                node.dumps.give_up(ticket, failed).await;
            } else {
                node.finish(ticket, 1).await.unwrap();
            }
        }
        state
            .wait_for(|state| state.dumps[&id].state == DumpState::Failed)
            .await
            .unwrap();
        assert_eq!(failure_code(&node, id), "PGC-E10");
        node.dumps.act(id, DumpAction::Retry).await.unwrap();
        node.serve(id).await;
        assert_eq!(node.state_of(id), DumpState::Finished);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_permanent_failure_fails_the_table_immediately() {
    on_local_set(async {
        let fault = error(&dump_source::NO_SELECT, RangeRetryPolicy::Fail);
        let (node, id) = served_with(vec![Fault::Open(fault)]).await;
        assert_eq!(node.state_of(id), DumpState::Failed);
        assert_eq!(failure_code(&node, id), "PGC-E28");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_dump_is_not_retried_after_a_switchover() {
    on_local_set(async {
        let fault = error(&dump_source::NO_SELECT, RangeRetryPolicy::Fail);
        let (node, id) = served_with(vec![Fault::Open(fault)]).await;
        node.consensus.switch_over();
        let error = node.dumps.act(id, DumpAction::Retry).await.unwrap_err();
        assert_eq!(error.error_code.code, "PGC-E06");
        assert_eq!(node.state_of(id), DumpState::Failed);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_dump_that_was_planned_during_a_switchover_is_cancelled() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        // The first poll plans the dump, and stops in its proposal.
        let mut created = Box::pin(node.dumps.create(request(small())));
        assert!((&mut created).now_or_never().is_none());
        node.consensus.switch_over();
        assert_eq!(created.await.unwrap_err().error_code.code, "PGC-E11");
        assert_eq!(node.state_of(DumpId(1)), DumpState::Cancelled);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_pull_for_another_consumer_does_not_cancel_the_end_of_a_cool_down() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let mut other = request(small());
        other.subscription.consumer = "other".to_owned();
        node.dumps.create(other.clone()).await.unwrap();
        node.create().await;
        let cool_down = Duration::from_secs(10);
        node.dumps.set_cool_down(&shop(), cool_down).await.unwrap();
        node.finish(node.pull().await, 8).await.unwrap();
        let other_pulls = async {
            // The controller's timer fires one millisecond later.
            tokio::time::sleep(cool_down).await;
            node.dumps.pull(&other.subscription).await.unwrap()
        };
        let waiting = tokio::time::timeout(2 * cool_down, node.pull());
        let (ticket, _) = tokio::join!(waiting, other_pulls);
        assert_eq!(ticket.unwrap().extent, pages(8, 15));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_rewritten_table_is_replanned_and_read_in_full() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let id = node.create().await;
        let first = node.pull().await;
        node.finish(first, 8).await.unwrap();
        *node.script.tables.lock().unwrap() = vec![script::resolved_table(1, 2, 16)];
        node.script.add(Fault::Midway(rewritten()));
        let extents = node.serve(id).await;
        assert_eq!(extents, [pages(0, 7), pages(8, u32::MAX), SWEEP]);
        let dump = node.dump(id);
        assert_eq!(dump.state, DumpState::Finished);
        assert_eq!(dump.tables[0].heap.filenode, 2);
        assert_eq!(dump.tables[0].replan_count, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_table_fails_with_a_specific_error_code() {
    on_local_set(async {
        let missing = || error(&dump_source::TABLE_MISSING, RangeRetryPolicy::Fail);
        for (found, problems, code) in [
            (vec![], vec![missing()], "PGC-E25"),
            (vec![script::resolved_table(9, 9, 5)], vec![], "PGC-E09"),
        ] {
            let node = Node::start(24, &["r1"]).await;
            let id = node.create().await;
            *node.script.tables.lock().unwrap() = found;
            *node.script.problems.lock().unwrap() = problems;
            node.script.add(Fault::Open(rewritten()));
            node.serve(id).await;
            assert_eq!(node.state_of(id), DumpState::Failed);
            assert_eq!(failure_code(&node, id), code);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_table_fails_after_too_many_rewrites() {
    on_local_set(async {
        let faults = (0..50).map(|_| Fault::Open(rewritten())).collect();
        let (node, id) = served_with(faults).await;
        assert_eq!(node.state_of(id), DumpState::Failed);
        assert_eq!(failure_code(&node, id), "PGC-E08");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replanning_waits_for_a_reachable_replica() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let id = node.create().await;
        let unreachable = error(&dump_source::REPLICA_UNREACHABLE, RangeRetryPolicy::Retry);
        let key = "r1".to_owned();
        node.script
            .lookup_errors
            .lock()
            .unwrap()
            .insert(key, unreachable);
        let ticket = node.pull().await;
        node.dumps
            .give_up(ticket, GiveUpReason::Failed(rewritten()))
            .await;
        tokio::time::sleep(Duration::from_mins(1)).await;
        assert_eq!(node.dumps.pull(&shop()).await.unwrap(), None);
        assert_eq!(node.dump(id).tables[0].replan_count, 0);
        node.script.lookup_errors.lock().unwrap().clear();
        node.serve(id).await;
        assert_eq!(node.state_of(id), DumpState::Finished);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn explicit_page_ranges_fail_when_the_table_is_rewritten() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let mut request = request(small());
        request.tables[0].pages = vec![PageRange { first: 3, last: 9 }];
        let id = node.dumps.create(request).await.unwrap();
        node.script.add(Fault::Open(rewritten()));
        node.serve(id).await;
        assert_eq!(failure_code(&node, id), "PGC-E17");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn dropping_the_request_or_the_row_stream_cancels_the_read() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        node.create().await;
        let ticket = node.pull().await;
        node.script.add(Fault::Hang);
        let second = Duration::from_secs(1);
        let opening = tokio::time::timeout(second, node.dumps.open(&ticket, Lsn(1)));
        assert!(opening.await.is_err());
        node.script.wait_until_idle().await;

        node.script.add(Fault::Silence);
        let opened = node.dumps.open(&ticket, Lsn(1)).await.unwrap();
        drop(opened);
        node.script.wait_until_idle().await;

        // The range has more rows than the channel holds. The read waits for its consumer and ends
        // when the consumer is dropped.
        let opened = node.dumps.open(&ticket, Lsn(1)).await.unwrap();
        tokio::time::sleep(second).await;
        drop(opened);
        node.script.wait_until_idle().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_range_reads_are_limited_per_node() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        node.create().await;
        let ticket = node.pull().await;
        let mut opened = Vec::new();
        for _ in 0..pgcapture_engine::dump::schedule::NODE_RANGES_MAX {
            node.script.add(Fault::Silence);
            opened.push(node.dumps.open(&ticket, Lsn(1)).await.unwrap());
        }
        let error = node.dumps.open(&ticket, Lsn(1)).await.unwrap_err();
        assert!(error.message.contains("256 ranges"), "{error}");
        drop(opened);
        node.script.wait_until_idle().await;
        tokio::task::yield_now().await;
        while node.dumps.open(&ticket, Lsn(1)).await.is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_ticket_that_never_reached_its_requester_is_reassigned() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        node.create().await;
        let first = node.pull().await;
        let id = shop();
        let mut lost = Box::pin(node.dumps.pull(&id));
        // The request is sent, but has no response yet.
        assert!((&mut lost).now_or_never().is_none());
        node.dumps.replicas().await.unwrap();
        drop(lost);
        let second = node.pull().await;
        assert_eq!((first.extent, second.extent), (pages(0, 7), pages(8, 15)));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_panicked_controller_is_rebuilt_from_the_cluster_state() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let id = node.create().await;
        let (first, second) = (node.pull().await, node.pull().await);
        node.finish(first, 8).await.unwrap();
        node.dumps.panic_controller().await;
        let stale = node.finish(second.clone(), 8).await.unwrap_err();
        assert_eq!(stale.error_code.code, "PGC-E11");
        node.dumps.give_up(second, GiveUpReason::Disconnected).await;
        let extents = node.serve(id).await;
        assert_eq!(extents, [pages(8, 15), pages(16, u32::MAX), SWEEP]);
        assert_eq!(node.state_of(id), DumpState::Finished);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failure_to_record_a_range_is_reported_and_the_range_is_retried() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        let id = node.create().await;
        let ticket = node.pull().await;
        *node.consensus.broken.lock().unwrap() = Some("PGC-N04: the disk is full".to_owned());
        let error = node.finish(ticket.clone(), 8).await.unwrap_err();
        assert_eq!(error.error_code.code, "PGC-E12");
        assert!(error.message.contains("the disk is full"), "{error}");
        *node.consensus.broken.lock().unwrap() = None;
        let again = node.pull().await;
        assert_eq!(again.extent, ticket.extent);
        node.finish(again, 8).await.unwrap();
        assert_eq!(node.state_of(id), DumpState::Finished);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_lagging_or_unusable_replica_is_skipped_and_the_reason_is_reported() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let set = |health| *node.script.health.lock().unwrap() = health;
        node.create().await;
        node.pull().await;
        let lag = Duration::from_secs(40);
        let promoted = || error(&dump_source::NOT_A_STANDBY, RangeRetryPolicy::Retry);
        let behind = ReplicaFacts {
            lag,
            ..ReplicaFacts::default()
        };
        for (health, wanted) in [
            (Ok(behind), ReplicaHealth::Lagging { lag }),
            (
                Err(promoted()),
                ReplicaHealth::Unusable {
                    code: "PGC-E21".to_owned(),
                    what: "on purpose".to_owned(),
                },
            ),
        ] {
            set(health);
            tokio::time::sleep(Duration::from_secs(2)).await;
            assert_eq!(node.dumps.replicas().await.unwrap()[0].health, wanted);
            assert_eq!(node.dumps.pull(&shop()).await.unwrap(), None);
        }
        set(Ok(ReplicaFacts::default()));
        assert_eq!(
            node.pull().await.extent,
            pages(8, 15),
            "the dump must resume automatically"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn ranges_of_a_removed_replica_move_to_other_replicas() {
    on_local_set(async {
        let node = Node::start(24, &["r1", "r2"]).await;
        let id = node.create().await;
        let ticket = node.pull().await;
        let name = ticket.replica.clone();
        node.consensus
            .apply(Command::RemoveReplica { name })
            .unwrap();
        let error = node.dumps.open(&ticket, Lsn(1)).await.unwrap_err();
        assert_eq!(error.retry_policy, RangeRetryPolicy::OtherNode);
        let replica = ticket.replica.clone();
        node.dumps
            .give_up(ticket, GiveUpReason::Failed(error))
            .await;
        assert_ne!(node.pull().await.replica, replica);
        node.dumps.act(id, DumpAction::Cancel).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_session_is_woken_once_a_redefined_dump_source_is_ready_again() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        node.create().await;
        // Remove and add the dump source without yielding. As in a switchover, the controller sees only the end result.
        let name = "r1".to_owned();
        let removed = node.consensus.apply(Command::RemoveReplica { name });
        removed.unwrap();
        let mut moved = script::replica("r1");
        moved.url = "postgres://pgcapture@elsewhere/shop".to_owned();
        let added = node.consensus.apply(Command::AddReplica(Box::new(moved)));
        added.unwrap();
        assert!(node.dumps.pull(&shop()).await.unwrap().is_none());
        let ticket = tokio::time::timeout(Duration::from_secs(30), node.pull());
        assert_eq!(ticket.await.unwrap().replica, "r1");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_repeatedly_requeued_row_is_reported_and_blocks_no_other_range() {
    on_local_set(async {
        let node = Node::start(64, &["r1"]).await;
        let id = node.create().await;
        let (poisoned, mut finished) = (pages(8, 15), 0);
        for _ in 0..40 {
            let ticket = node.pull().await;
            if ticket.extent == poisoned {
                let reason = GiveUpReason::Requeued("no such customer".to_owned());
                node.dumps.give_up(ticket, reason).await;
            } else {
                node.finish(ticket, 8).await.unwrap();
                finished += 1;
            }
        }
        assert_eq!(finished, 7, "all other ranges must finish");
        let status = node.dumps.status(id).await.unwrap();
        assert_eq!(status.state, DumpState::Active);
        assert_eq!(status.retries[0].try_count, 33);
        assert_eq!(status.retries[0].reason, "requeued: no such customer");
    })
    .await;
}
