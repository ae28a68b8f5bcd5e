//! Tests of the dump scheduler's invariants, and their shared harness.

mod failures;
mod model;
mod pace;
mod placement;
mod status;

use super::{fixtures::*, outcome::IMMEDIATE_RETRIES_MAX, *};
use crate::{
    cluster::{
        Command, CommandResponse, DumpAction, DumpCommand, DumpOptions, DumpState,
        PROTOCOL_PUBLICATION_OID, PageSelection, PlannedTable, Rejection, TableFailure,
        fixtures::{remove_source, with_sources},
    },
    dump::{DumpStatus, PageRange},
    lsn::PgTime,
};

const READY: ReplicaHealth = ReplicaHealth::Ready {
    lag: Duration::ZERO,
};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns options for one small range at a time, with a cool-down of `count` seconds.
fn cooling(count: u64) -> DumpOptions {
    DumpOptions {
        cool_down: seconds(count),
        ..small(1)
    }
}

/// Returns the command that the controller would propose for an effect. A replanned table gets
/// `pages_end` pages.
fn proposal(effect: &Effect, pages_end: u32, at: PgTime) -> Command {
    let (dump, table, generation) = effect.target();
    Command::Dump(match effect.clone() {
        Effect::Replan { .. } => DumpCommand::ReplanTable {
            dump,
            table,
            generation,
            plan: Box::new(new_layout(table + 1, pages_end)),
            at,
        },
        Effect::Fail { failure, .. } => DumpCommand::FailTable {
            dump,
            table,
            generation,
            failure,
            at,
        },
    })
}

/// Test harness: a cluster state, the schedule that follows it, and the current time.
struct Harness {
    state: State,
    schedule: Schedule,
    now: Duration,
}

impl Harness {
    /// Sets a dump source's rate limit.
    fn try_set_rate(
        &mut self,
        replica: &str,
        rate: Option<u64>,
    ) -> Result<CommandResponse, Rejection> {
        let name = replica.to_owned();
        self.state.apply(Command::SetReplicaRate { name, rate })
    }

    fn set_rate(&mut self, replica: &str, rate: Option<u64>) {
        self.try_set_rate(replica, rate).unwrap();
    }

    /// Creates dump sources `r1`, `r2` … of `shop`, with the given concurrency limits.
    fn new(ranges_max: &[u32]) -> Self {
        let mut state = with_sources(&["shop", "audit"]);
        state.raised_protocol = PROTOCOL_PUBLICATION_OID;
        for (number, ranges_max) in (1..).zip(ranges_max) {
            let replica = replica(&format!("r{number}"), "shop", *ranges_max);
            apply(&mut state, Command::AddReplica(Box::new(replica)));
        }
        let mut harness = Self {
            state,
            schedule: Schedule::new(0),
            now: seconds(100),
        };
        harness.sync();
        harness
    }

    /// Syncs the schedule with the cluster state and marks all dump sources as ready.
    fn sync(&mut self) {
        self.schedule.sync(&self.state);
        for name in self.state.replicas.keys() {
            self.schedule.set_health(name, READY);
        }
    }

    fn create(&mut self, consumer: &str, options: DumpOptions, pages_end: u32) -> DumpId {
        let oid = u32::try_from(self.state.last_dump.0).unwrap() + 1;
        self.create_with(consumer, options, vec![plan(oid, pages_end)])
    }

    fn create_with(
        &mut self,
        consumer: &str,
        options: DumpOptions,
        tables: Vec<PlannedTable>,
    ) -> DumpId {
        let id = create(&mut self.state, consumer, options, tables);
        self.sync();
        id
    }

    fn pull(&mut self, consumer: &str) -> Option<Assignment> {
        self.pull_at("", consumer)
    }

    /// Pulls for a session on `node`.
    fn pull_at(&mut self, node: &str, consumer: &str) -> Option<Assignment> {
        self.schedule.pull("shop", consumer, node, self.now)
    }

    /// Pulls a range and returns its pages. Panics on a sweep.
    fn pull_pages(&mut self, consumer: &str) -> Option<(u32, u32)> {
        self.pull(consumer).map(|assignment| pages(&assignment))
    }

    fn finish(&mut self, ticket: u64) {
        self.finish_with(ticket, 10, 1_000);
    }

    fn finish_with(&mut self, ticket: u64, row_count: u64, bytes: u64) {
        let range = self
            .schedule
            .finished(ticket, row_count, bytes, self.now)
            .expect("a running ticket");
        record(&mut self.state, range);
        self.sync();
        self.schedule.recorded(ticket);
    }

    fn give_up(&mut self, ticket: u64, failure: RangeFailure) {
        assert!(self.schedule.give_up(ticket, failure, self.now));
    }

    fn act(&mut self, id: DumpId, action: DumpAction) {
        act(&mut self.state, id, action);
        self.sync();
    }

    fn apply(&mut self, command: Command) -> CommandResponse {
        let response = apply(&mut self.state, command);
        self.sync();
        response
    }

    fn next_due(&self) -> Option<Duration> {
        self.schedule.next_due(self.now)
    }

    fn next_effect(&mut self) -> Option<Effect> {
        self.schedule.next_effect(self.now)
    }

    fn status(&self, id: DumpId) -> DumpStatus {
        self.schedule.status(&self.state.dumps[&id], self.now)
    }

    fn state_of(&self, id: DumpId) -> DumpState {
        self.state.dumps[&id].state
    }

    /// Pulls and finishes ranges until none is available. Returns their extents in order.
    fn drain(&mut self, consumer: &str) -> Vec<Extent> {
        let mut extents = Vec::new();
        while let Some(assignment) = self.pull(consumer) {
            extents.push(assignment.extent);
            self.finish(assignment.ticket);
        }
        extents
    }
}

fn pages(assignment: &Assignment) -> (u32, u32) {
    match assignment.extent {
        Extent::Pages(pages) => (pages.first, pages.last),
        Extent::Sweep { .. } => panic!("unexpected sweep"),
    }
}

#[test]
fn pages_come_first_and_the_sweep_once_all_are_recorded() {
    let mut harness = Harness::new(&[4]);
    let id = harness.create("a", small(4), 16);
    let (first, second) = (harness.pull("a").unwrap(), harness.pull("a").unwrap());
    assert_eq!((pages(&first), pages(&second)), ((0, 7), (8, u32::MAX)));
    assert_eq!(first.at_least, Lsn(5), "the plan's position");
    assert_eq!(harness.pull("a"), None);
    harness.finish(second.ticket);
    assert_eq!(harness.pull("a"), None, "one is still running");

    let range = harness
        .schedule
        .finished(first.ticket, 1, 1, harness.now)
        .unwrap();
    assert_eq!(harness.pull("a"), None, "it is not recorded yet");
    record(&mut harness.state, range);
    harness.sync();
    harness.schedule.recorded(first.ticket);
    let sweep = harness.pull("a").unwrap();
    assert_eq!(sweep.extent, Extent::Sweep { since_xid: 700 });
    assert_eq!(harness.pull("a"), None);
    harness.finish(sweep.ticket);
    assert_eq!(harness.state_of(id), DumpState::Finished);
    assert_eq!(harness.pull("a"), None);
}

#[test]
fn an_empty_table_is_one_open_ended_range() {
    let mut harness = Harness::new(&[1]);
    let id = harness.create("a", small(1), 0);
    assert_eq!(harness.drain("a"), [Extent::Pages(PageRange::ALL)]);
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

#[test]
fn only_the_asking_subscription_gets_ranges() {
    let mut harness = Harness::new(&[4]);
    harness.create("a", small(4), 100);
    assert_eq!(harness.pull("b"), None);
    assert_eq!(harness.schedule.pull("audit", "a", "", harness.now), None);
    assert!(harness.pull("a").is_some());
}

#[test]
fn running_ranges_respect_the_replica_and_dump_limits() {
    for (ranges_max, parallel, wanted) in [
        (vec![4], 2, 2),
        (vec![1], 2, 1),
        (vec![1, 2], 9, 3),
        (vec![], 2, 0),
    ] {
        let mut harness = Harness::new(&ranges_max);
        harness.create("a", small(parallel), 1_000);
        let count = std::iter::from_fn(|| harness.pull("a")).count();
        assert_eq!(count, wanted, "{ranges_max:?} {parallel}");
    }
}

#[test]
fn a_range_that_was_read_makes_room_for_the_next_before_it_is_finished() {
    let mut harness = Harness::new(&[1]);
    harness.create("a", small(1), 1_000);
    let first = harness.pull("a").unwrap();
    assert_eq!(harness.pull("a"), None);
    assert!(harness.schedule.read(first.ticket));
    assert!(!harness.schedule.read(first.ticket), "once");
    let second = harness.pull("a").unwrap();
    assert_ne!(pages(&second), pages(&first));
    assert_eq!(harness.pull("a"), None);
    harness.finish(first.ticket);
    assert_eq!(harness.pull("a"), None, "its capacity was already released");
    harness.give_up(second.ticket, RangeFailure::Disconnected);
    let again = harness.pull("a").unwrap();
    assert_eq!(pages(&again), pages(&second));
    assert!(!harness.schedule.read(second.ticket), "another try");
}

#[test]
fn the_least_loaded_replica_reads_and_equal_ones_take_turns() {
    let mut harness = Harness::new(&[2, 4]);
    harness.create("a", small(9), 1_000);
    let replicas: Vec<_> = std::iter::from_fn(|| harness.pull("a"))
        .map(|assignment| assignment.replica)
        .collect();
    assert_eq!(replicas, ["r1", "r2", "r2", "r1", "r2", "r2"]);

    let mut harness = Harness::new(&[4, 4]);
    harness.create("a", small(1), 1_000);
    let mut replicas = Vec::new();
    for _ in 0..4 {
        let assignment = harness.pull("a").unwrap();
        harness.finish(assignment.ticket);
        replicas.push(assignment.replica);
    }
    assert_eq!(replicas, ["r1", "r2", "r1", "r2"]);
}

#[test]
fn a_replica_that_is_not_ready_or_of_another_source_reads_nothing() {
    let unusable = ReplicaHealth::Unusable {
        code: "PGC-E21".to_owned(),
        what: "promoted".to_owned(),
    };
    let lag = seconds(40);
    let what = "locks".to_owned();
    for health in [
        ReplicaHealth::Unknown,
        ReplicaHealth::Lagging { lag },
        ReplicaHealth::Busy { lag, what },
        unusable,
    ] {
        let mut harness = Harness::new(&[1]);
        harness.create("a", small(1), 10);
        harness.schedule.set_health("r1", health.clone());
        assert_eq!(harness.pull("a"), None, "{health:?}");
        harness.schedule.set_health("r1", READY);
        assert!(harness.pull("a").is_some());
    }
    let mut harness = Harness::new(&[]);
    let other_source = Command::AddReplica(Box::new(replica("x", "audit", 1)));
    apply(&mut harness.state, other_source);
    harness.create("a", small(1), 10);
    assert_eq!(harness.pull("a"), None);
}

#[test]
fn a_paused_or_cancelled_dump_hands_out_nothing_and_its_running_ranges_count() {
    for action in [DumpAction::Pause, DumpAction::Cancel] {
        let mut harness = Harness::new(&[4]);
        let id = harness.create("a", small(4), 100);
        let running = harness.pull("a").unwrap();
        harness.act(id, action);
        assert_eq!(harness.pull("a"), None);
        harness.finish(running.ticket);
        assert_eq!(harness.state.dumps[&id].tables[0].range_count, 1);
        assert_eq!(harness.pull("a"), None);
        if action == DumpAction::Pause {
            harness.act(id, DumpAction::Resume);
            assert_eq!(harness.pull_pages("a"), Some((8, 15)));
        }
    }
}

#[test]
fn a_rebuilt_schedule_resumes_from_the_cluster_state() {
    let mut harness = Harness::new(&[4]);
    let id = harness.create("a", small(4), 32);
    let tickets: Vec<_> = (0..3).map(|_| harness.pull("a").unwrap().ticket).collect();
    harness.finish(tickets[1]);
    harness.schedule = Schedule::new(harness.schedule.last_ticket());
    harness.sync();
    let pulled: Vec<_> = std::iter::from_fn(|| harness.pull_pages("a")).collect();
    assert_eq!(pulled, [(0, 7), (16, 23), (24, u32::MAX)]);
    let stale = harness.schedule.finished(tickets[0], 1, 1, harness.now);
    assert_eq!(stale, None, "a ticket from before the restart is ignored");
    assert!(
        !harness
            .schedule
            .give_up(tickets[2], RangeFailure::Disconnected, harness.now)
    );
    assert_eq!(harness.state_of(id), DumpState::Active);
}

#[test]
fn explicit_ranges_are_assigned_unchanged() {
    let mut harness = Harness::new(&[1]);
    let given = [(40, 49), (0, 0), (3, 900), (0, 0)].map(|(first, last)| PageRange { first, last });
    let mut table = plan(1, 50);
    table.wanted = PageSelection::Ranges(given.to_vec());
    let id = harness.create_with("a", small(1), vec![table]);
    let extents = harness.drain("a");
    let wanted = [given[0], given[1], given[2]].map(Extent::Pages);
    assert_eq!(
        extents[..3],
        wanted,
        "what is finished already does not come again"
    );
    assert_eq!(extents[3], Extent::Sweep { since_xid: 700 });
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

#[test]
fn every_table_of_a_large_dump_is_read() {
    let mut harness = Harness::new(&[2]);
    let tables = (1..=1_000).map(|oid| plan(oid, 4)).collect();
    let id = harness.create_with("a", small(2), tables);
    assert_eq!(harness.drain("a").len(), 1_000);
    assert_eq!(harness.state_of(id), DumpState::Finished);
}

#[test]
fn ten_thousand_ranges_are_handed_out_each_once() {
    let mut harness = Harness::new(&[64]);
    let id = harness.create("a", small(64), 80_000);
    let mut pages = crate::dump::PageSet::new();
    let mut running = VecDeque::new();
    let mut count = 0;
    loop {
        while let Some(assignment) = harness.pull("a") {
            if let Extent::Pages(range) = assignment.extent {
                assert!(pages.insert(range), "{range} came twice");
                count += 1;
            }
            running.push_back(assignment.ticket);
        }
        // Finish the middle range first, so that the finished pages are not contiguous.
        let Some(ticket) = running.remove(running.len() / 2) else {
            break;
        };
        harness.finish(ticket);
    }
    // Fewer bytes were delivered than estimated, so ranges grew, by a factor of at most eight.
    assert!((1_250..=10_000).contains(&count), "{count}");
    assert!(pages.contains(PageRange::ALL));
    assert_eq!(harness.state_of(id), DumpState::Finished);
}
