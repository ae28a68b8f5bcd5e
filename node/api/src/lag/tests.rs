//! Tests of the stages and causes of a delay.

use pgcapture_proto::admin::v1::{
    FollowerProgress, OpenTransaction, Replica, ReplicaDefinition, Sink, SinkState, Trouble,
    WalOutlook,
};

use super::*;
use crate::snapshot::fixtures::{NOW, SECOND, consumer, healthy, now, pending, status};

const MINUTE: u64 = 60_000_000;

fn only(snapshot: &Snapshot) -> LagView {
    let mut views = explain(snapshot, now());
    assert_eq!(views.len(), 1);
    views.remove(0)
}

fn stages(view: &LagView) -> [Option<f64>; 4] {
    view.stages.all().map(|(_, it)| it)
}

fn with_sink(change: impl FnOnce(&mut Sink)) -> Snapshot {
    let mut snapshot = healthy();
    consumer(&mut snapshot).serves = "sink hook".to_owned();
    let mut sink = Sink {
        name: "hook".to_owned(),
        source: "shop".to_owned(),
        state: SinkState::Running.into(),
        ..Sink::default()
    };
    change(&mut sink);
    snapshot.sinks = Ok(vec![sink.into()]);
    snapshot
}

#[test]
fn a_stalled_consumer_is_explained_with_the_wal_that_it_retains() {
    let mut snapshot = healthy();
    let search = pending(&mut snapshot, 241);
    (search.unacked_count, search.unacked_micros) = (1_000, Some(4 * MINUTE));
    search.last_ack_age_micros = Some(4 * MINUTE);
    let status = status(&mut snapshot);
    (status.server_end_lsn, status.wal_retained_bytes) = (3 << 30, 4 << 30);
    status.wal = Some(WalOutlook {
        level: "within".to_owned(),
        limit_bytes: 10 << 30,
        seconds_to_limit: Some(2_400),
        ..WalOutlook::default()
    });
    let view = only(&snapshot);
    assert_eq!(
        view.summary,
        "Consumer shop/search is 4 min late: it has acknowledged nothing since 03:12:00 UTC, and the \
         primary retains 3 GiB of WAL for it; the limit of 10 GiB is reached in 40 min."
    );
    assert_eq!(stages(&view), [0.0, 0.0, 1.0, 240.0].map(Some));
    snapshot.cluster.members.truncate(1);
    assert!(
        !only(&snapshot).summary.contains("WAL"),
        "a single node does not hold the slot back"
    );
}

#[test]
fn each_way_in_which_a_consumer_is_late_has_its_own_cause() {
    for (sessions, unacked, waited, last_ack, expected) in [
        (0, 0, None, None, Cause::NotConnected),
        (1, 500, Some(MINUTE), None, Cause::NotAcknowledging),
        (1, 1, Some(MINUTE), Some(0), Cause::StuckMessage),
        (1, 500, Some(MINUTE), Some(0), Cause::Backlog),
        (1, 500, Some(1_000), Some(0), Cause::Backlog),
        (1, 0, None, Some(MINUTE), Cause::NotReceiving),
    ] {
        let mut snapshot = healthy();
        let search = pending(&mut snapshot, 90);
        (search.session_count, search.unacked_count) = (sessions, unacked);
        (search.unacked_micros, search.last_ack_age_micros) = (waited, last_ack);
        let view = only(&snapshot);
        assert_eq!((view.cause, view.delay_seconds), (expected, Some(90.0)));
        assert!(!view.next.is_empty());
    }
}

#[test]
fn a_delay_in_the_source_is_not_blamed_on_the_consumer() {
    let mut snapshot = healthy();
    pending(&mut snapshot, 61).unacked_micros = Some(1_000_000);
    status(&mut snapshot).read_delay_micros = Some(MINUTE);
    let view = only(&snapshot);
    assert_eq!(
        (view.cause, stages(&view)),
        (Cause::ReaderBacklog, [60.0, 0.0, 0.0, 1.0].map(Some))
    );
    let mut snapshot = healthy();
    status(&mut snapshot).store_delay_micros = MINUTE;
    assert_eq!(only(&snapshot).cause, Cause::LogSlow);
    status(&mut snapshot).state = "blocked".to_owned();
    status(&mut snapshot).trouble = Some(Trouble {
        code: "PGC-L01".to_owned(),
        ..Trouble::default()
    });
    let view = only(&snapshot);
    assert_eq!(
        (view.cause, view.severity),
        (Cause::DiskFull, Severity::Error)
    );
}

#[test]
fn an_unknown_delay_is_not_reported_as_up_to_date() {
    let mut snapshot = healthy();
    assert_eq!(
        only(&snapshot).summary,
        "Consumer shop/search is up to date."
    );
    consumer(&mut snapshot).lag_bytes = None;
    let view = only(&snapshot);
    assert_eq!((view.cause, view.delay_seconds), (Cause::Unknown, None));
}

#[test]
fn a_long_transaction_is_a_note_that_adds_no_delay() {
    let mut snapshot = healthy();
    status(&mut snapshot).oldest_transaction = Some(OpenTransaction::default());
    status(&mut snapshot).oldest_transaction_began_at = NOW - 2 * SECOND;
    assert_eq!(only(&snapshot).cause, Cause::None);
    status(&mut snapshot).oldest_transaction_began_at = NOW - 3_000 * SECOND;
    let view = only(&snapshot);
    assert_eq!(
        (view.cause, view.severity),
        (Cause::LongTransaction, Severity::Note)
    );
    assert_eq!(view.delay_seconds, Some(0.0));
}

#[test]
fn a_sink_may_hold_a_batch_for_its_flush_interval() {
    let mut snapshot = with_sink(|sink| sink.flush_interval_micros = MINUTE);
    pending(&mut snapshot, 70);
    assert_eq!(
        (only(&snapshot).id.as_str(), only(&snapshot).cause),
        ("sink:hook", Cause::None)
    );
    pending(&mut snapshot, 100);
    assert_eq!(only(&snapshot).cause, Cause::Backlog);
}

#[test]
fn a_failing_sink_is_an_error_before_it_is_late() {
    let view = only(&with_sink(|sink| {
        sink.set_state(SinkState::Retrying);
        sink.error = Some(Trouble {
            code: "PGC-K05".to_owned(),
            text: "status 503".to_owned(),
            next: "wait".to_owned(),
        });
    }));
    assert_eq!(
        (view.severity, view.code.as_str()),
        (Severity::Error, "PGC-K05")
    );
    assert_eq!(
        view.summary,
        "Sink hook is not advancing: it is retrying a failed write (status 503)."
    );
}

#[test]
fn a_following_replica_reports_its_own_lag_and_a_paused_one_that_of_its_subscription() {
    let mut snapshot = healthy();
    pending(&mut snapshot, 90).serves = "replica copy".to_owned();
    for (state, cause, delay) in [
        ("following", Cause::None, 1.0),
        ("paused", Cause::Paused, 90.0),
    ] {
        let replica = Replica {
            definition: Some(ReplicaDefinition {
                name: "copy".to_owned(),
                source: "shop".to_owned(),
                ..ReplicaDefinition::default()
            }),
            state: state.to_owned(),
            lag_micros: SECOND,
            follower: Some(FollowerProgress::default()),
            ..Replica::default()
        };
        snapshot.replicas = Ok(vec![replica.into()]);
        let view = only(&snapshot);
        assert_eq!((view.cause, view.delay_seconds), (cause, Some(delay)));
    }
}

#[test]
fn a_destination_is_found_by_its_id_or_by_a_unique_name() {
    let mut views = explain(&healthy(), now());
    assert_eq!(find(&views, "search").unwrap().id, "shop/search");
    assert_eq!(find(&views, "other").unwrap_err().code, "PGC-N10");
    views.extend(explain(
        &with_sink(|sink| sink.name = "search".to_owned()),
        now(),
    ));
    assert_eq!(find(&views, "sink:search").unwrap().kind, Kind::Sink);
    let ambiguous = find(&views, "search").unwrap_err();
    assert!(
        ambiguous.text.ends_with("shop/search, sink:search"),
        "{ambiguous:?}"
    );
}

#[test]
fn a_wait_for_an_earlier_owner_that_is_down_is_not_blamed_on_the_target() {
    for (state, code, cause) in [
        (SinkState::Running, None, Cause::NodeDown),
        (
            SinkState::Retrying,
            Some(codes::sink::NO_STREAM),
            Cause::NodeDown,
        ),
        (
            SinkState::Retrying,
            Some(codes::sink::UNAVAILABLE),
            Cause::TargetFailing,
        ),
        (SinkState::Paused, None, Cause::Paused),
    ] {
        let mut snapshot = with_sink(|sink| {
            sink.state = state.into();
            sink.error = code.map(|it| Trouble {
                code: it.code.to_owned(),
                ..Trouble::default()
            });
        });
        pending(&mut snapshot, 60).needs_earlier_owner = true;
        assert_ne!(only(&snapshot).cause, Cause::NodeDown, "all nodes are up");
        snapshot.cluster.members[1].state = "gone".to_owned();
        let view = only(&snapshot);
        assert_eq!(view.cause, cause);
        assert_eq!(view.summary.contains("may be n2"), cause == Cause::NodeDown);
        consumer(&mut snapshot).needs_earlier_owner = false;
        assert_ne!(only(&snapshot).cause, Cause::NodeDown, "the owner has all");
    }
}
