//! Tests of the user-facing dump status.

use super::*;
use crate::dump::{SweepStatus, WaitReason};

#[test]
fn status_reports_progress_rate_and_remaining_time() {
    let mut harness = Harness::new(&[2]);
    let id = harness.create("a", small(2), 100);
    for _ in 0..4 {
        let range = harness.pull("a").unwrap();
        harness.finish_with(range.ticket, 800, 64 << 10);
        harness.now += seconds(1);
    }
    harness.pull("a").unwrap();
    let status = harness.status(id);
    assert_eq!(status.progress.pages_done, 32);
    assert_eq!(status.progress.pages_total, 100);
    assert_eq!(status.progress.row_count, 3_200);
    assert_eq!(status.progress.row_estimate, 10_000);
    assert_eq!(status.progress.bytes, 256 << 10);
    assert_eq!(status.rows_per_second, 640, "the second that began counts");
    assert_eq!(status.bytes_per_second, (256 << 10) / 5);
    let left = 68 * 8_192;
    let wanted = u64::div_ceil(left, (256 << 10) / 5);
    assert_eq!(status.remaining, Some(seconds(wanted)));
    assert_eq!(
        (status.running_count, status.tables[0].running_count),
        (1, 1)
    );
    assert_eq!(status.waits_for, None);
    assert_eq!(status.tables[0].sweep, SweepStatus::Waiting);
    harness.now += seconds(10);
    let status = harness.status(id);
    assert_eq!((status.rows_per_second, status.remaining), (0, None));
}

#[test]
fn status_reports_the_wait_reason() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", cooling(9), 16);
    assert_eq!(harness.status(id).waits_for, Some(WaitReason::Consumer));

    let lag = seconds(40);
    harness
        .schedule
        .set_health("r1", ReplicaHealth::Lagging { lag });
    let text = "r1: lags by 40 s".to_owned();
    assert_eq!(
        harness.status(id).waits_for,
        Some(WaitReason::Replica(text))
    );

    harness.schedule.set_health("r1", READY);
    let range = harness.pull("a").unwrap();
    assert_eq!(harness.status(id).waits_for, None, "one is running");
    harness.finish(range.ticket);
    assert_eq!(
        harness.status(id).waits_for,
        Some(WaitReason::Pace(seconds(9)))
    );

    harness.now += seconds(9);
    let range = harness.pull("a").unwrap();
    harness.give_up(range.ticket, RangeFailure::Consumer("no".to_owned()));
    assert_eq!(
        harness.status(id).waits_for,
        Some(WaitReason::Retry(seconds(11)))
    );

    let name = "r1".to_owned();
    harness.apply(Command::RemoveReplica { name });
    harness.now += seconds(11);
    let text = "source \"shop\" has no replica".to_owned();
    assert_eq!(
        harness.status(id).waits_for,
        Some(WaitReason::Replica(text))
    );
}

#[test]
fn status_reports_ranges_awaiting_retry_with_their_reason() {
    let mut harness = Harness::new(&[4]);
    let id = harness.create("a", small(4), 100);
    for reason in ["row 7 is bad", "row 9 is bad"] {
        let range = harness.pull("a").unwrap();
        harness.give_up(range.ticket, RangeFailure::Consumer(reason.to_owned()));
    }
    let status = harness.status(id);
    assert_eq!((status.retry_count, status.given_up_count), (2, 2));
    assert_eq!(status.retries[0].reason, "row 7 is bad");
    assert_eq!(status.retries[0].try_count, 1);
    assert_eq!(status.retries[0].due_in, seconds(2));
    assert_eq!(status.retries[0].table.to_string(), "public.t1");
}

#[test]
fn the_status_of_a_finished_dump_comes_from_the_cluster_state() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", small(1), 16);
    harness.drain("a");
    let status = harness.status(id);
    assert_eq!(status.state, DumpState::Finished);
    assert_eq!(status.progress.pages_done, 16);
    assert_eq!(status.tables[0].sweep, SweepStatus::Done);
    assert_eq!((status.remaining, status.waits_for), (None, None));
    assert_eq!(status.ended_at, Some(PgTime(3)));
}

#[test]
fn status_reports_the_load_of_each_replica() {
    let mut harness = Harness::new(&[2, 1]);
    harness.create("a", small(3), 100);
    harness.pull("a").unwrap();
    let reported: Vec<_> = harness
        .schedule
        .replica_statuses()
        .map(|replica| (replica.name, replica.running_count, replica.ranges_max))
        .collect();
    assert_eq!(reported, [("r1".to_owned(), 1, 2), ("r2".to_owned(), 0, 1)]);
}

#[test]
fn status_reports_why_a_table_failed() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", small(1), 16);
    let failure = TableFailure {
        code: "PGC-E28".to_owned(),
        text: "no right".to_owned(),
    };
    let command = DumpCommand::FailTable {
        dump: id,
        table: 0,
        generation: 0,
        failure: failure.clone(),
        at: PgTime(4),
    };
    harness.apply(Command::Dump(command));
    assert_eq!(harness.status(id).tables[0].failure, Some(failure));
}
