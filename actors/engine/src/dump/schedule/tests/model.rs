//! Model-based test: for any order of events, every page is finished exactly once or its table
//! fails, and no limit is exceeded.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::dump::PageSet;

#[derive(Clone, Debug)]
enum Event {
    Pull(usize),
    Read(usize),
    Finish(usize),
    FinishUnrecorded(usize),
    GiveUp(usize, u8),
    Wait(u64),
    RunEffect(bool),
    Act(usize, DumpAction),
    Health(usize, bool),
    Nodes(u8),
    ControllerDies,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => (0_usize..2).prop_map(Event::Pull),
        4 => any::<usize>().prop_map(Event::Read),
        6 => any::<usize>().prop_map(Event::Finish),
        1 => any::<usize>().prop_map(Event::FinishUnrecorded),
        4 => (any::<usize>(), 0_u8..14).prop_map(|(index, kind)| Event::GiveUp(index, kind)),
        3 => (0_u64..700).prop_map(Event::Wait),
        3 => any::<bool>().prop_map(Event::RunEffect),
        1 => (0_usize..3, prop_oneof![
            Just(DumpAction::Pause),
            Just(DumpAction::Resume),
            Just(DumpAction::Retry),
        ]).prop_map(|(index, action)| Event::Act(index, action)),
        1 => (0_usize..2, any::<bool>()).prop_map(|(index, is_ready)| Event::Health(index, is_ready)),
        2 => (0_u8..4).prop_map(Event::Nodes),
        1 => Just(Event::ControllerDies),
    ]
}

/// The rate limit of `r1`, in bytes per second.
const RATE: u64 = 1_000_000;

const CONSUMERS: [&str; 2] = ["a", "b"];

/// The other nodes: name, concurrency limit and reachable dump sources.
const OTHERS: [(&str, u32, &[&str]); 2] = [("n2", 1, &["r1", "r2"]), ("n3", 2, &["r1"])];

/// The harness, plus the state that the checker tracks.
struct Model {
    harness: Harness,
    dumps: Vec<DumpId>,
    running: Vec<Assignment>,
    /// Tickets that a controller assigned before it died.
    lost: BTreeSet<u64>,
    /// Tickets of the fully read ranges.
    read: BTreeSet<u64>,
    /// Bit mask of the `OTHERS` that are up.
    others: u8,
    /// Pages recorded by dump, table and generation.
    recorded: BTreeMap<(DumpId, u32, u32), PageSet>,
}

impl Model {
    fn new(sizes: &[(u32, u32)]) -> Self {
        let mut harness = Harness::new(&[2, 1]);
        let mut dumps = Vec::new();
        for (number, (first, second)) in (0_u32..).zip(sizes) {
            let tables = vec![plan(number * 2 + 1, *first), plan(number * 2 + 2, *second)];
            let consumer = CONSUMERS[dumps.len() % 2];
            dumps.push(create(&mut harness.state, consumer, small(2), tables));
        }
        harness.set_rate("r1", Some(RATE));
        harness.sync();
        Self {
            harness,
            dumps,
            running: Vec::new(),
            lost: BTreeSet::new(),
            read: BTreeSet::new(),
            others: 0,
            recorded: BTreeMap::new(),
        }
    }

    fn alive(&self) -> impl Iterator<Item = &Assignment> {
        let running = self.running.iter();
        running.filter(|range| !self.lost.contains(&range.ticket))
    }

    fn pull(&mut self, consumer: usize) -> bool {
        let Some(range) = self.harness.pull(CONSUMERS[consumer]) else {
            return false;
        };
        let key = (range.dump, range.table, range.generation);
        let table = &self.harness.state.dumps[&range.dump].tables[range.table as usize];
        assert_eq!(range.generation, table.generation);
        assert!(table.failure.is_none());
        match range.extent {
            Extent::Pages(pages) => {
                let taken = self.recorded.get(&key).cloned().unwrap_or_default();
                assert!(!taken.contains(pages), "{pages} was finished");
                let others = self
                    .alive()
                    .filter(|other| (other.dump, other.table, other.generation) == key);
                for other in others {
                    if let Extent::Pages(other) = other.extent {
                        let is_apart = other.last < pages.first || pages.last < other.first;
                        assert!(is_apart, "{pages} runs already in {other}");
                    }
                }
            }
            Extent::Sweep { .. } => assert!(table.is_read() && !table.sweep_done),
        }
        let other = OTHERS
            .iter()
            .zip(0..)
            .find(|(other, _)| other.0 == range.node);
        if let Some(((_, _, reached), bit)) = other {
            assert!(self.others & (1 << bit) != 0, "node {} is down", range.node);
            assert!(reached.contains(&range.replica.as_str()), "out of reach");
        }
        self.running.push(range);
        self.check_caps();
        true
    }

    fn check_caps(&self) {
        let reading = || {
            self.alive()
                .filter(|range| !self.read.contains(&range.ticket))
        };
        for (name, most) in [("r1", 2), ("r2", 1)] {
            let count = reading().filter(|range| range.replica == name).count();
            assert!(count <= most, "{name} reads {count}");
        }
        let limited = reading().filter(|range| range.replica == "r1");
        let given = limited.filter_map(|range| range.rate_bytes_per_second);
        assert!(given.sum::<u64>() <= RATE);
        for (name, most, _) in OTHERS {
            let count = reading().filter(|range| range.node == name).count();
            assert!(count <= most as usize, "{name} reads {count}");
        }
        for id in &self.dumps {
            let count = reading().filter(|range| range.dump == *id).count();
            assert!(count <= 2, "{id} reads {count}");
        }
    }

    fn read(&mut self, index: usize) {
        let count = self.running.len();
        let Some(range) = (count > 0).then(|| &self.running[index % count]) else {
            return;
        };
        let is_lost = self.lost.contains(&range.ticket);
        let is_first = self.read.insert(range.ticket);
        assert_eq!(
            self.harness.schedule.read(range.ticket),
            !is_lost && is_first
        );
    }

    fn take(&mut self, index: usize) -> Option<Assignment> {
        let count = self.running.len();
        (count > 0).then(|| self.running.swap_remove(index % count))
    }

    fn finish(&mut self, index: usize, is_recorded: bool) {
        let Some(range) = self.take(index) else {
            return;
        };
        let now = self.harness.now;
        let finished = self.harness.schedule.finished(range.ticket, 1, 1_000, now);
        assert_eq!(finished.is_none(), self.lost.contains(&range.ticket));
        let Some(finished) = finished else {
            return;
        };
        if !is_recorded {
            self.harness
                .schedule
                .not_recorded(range.ticket, "full", now);
            return;
        }
        record(&mut self.harness.state, finished);
        if let Extent::Pages(pages) = range.extent {
            let key = (range.dump, range.table, range.generation);
            self.recorded.entry(key).or_default().insert(pages);
        }
        self.sync();
        self.harness.schedule.recorded(range.ticket);
    }

    fn sync(&mut self) {
        self.harness.schedule.sync(&self.harness.state);
    }

    fn set_others(&mut self, others: u8) {
        self.others = others;
        let there = OTHERS
            .iter()
            .zip(0..)
            .filter(|(_, bit)| others & (1 << bit) != 0);
        let there = there.map(|((name, ranges_max, replicas), _)| {
            let replicas = replicas.iter().map(|name| (*name).to_owned());
            let (ranges_max, replicas) = (*ranges_max, replicas.collect());
            (
                (*name).to_owned(),
                NodeReach {
                    ranges_max,
                    replicas,
                },
            )
        });
        self.harness.schedule.set_others(there.collect());
    }

    fn give_up(&mut self, index: usize, kind: u8) {
        let cause = match kind {
            0..=2 => RangeFailure::Disconnected,
            3 | 4 => RangeFailure::TooOld("late".to_owned()),
            5 | 6 => RangeFailure::Consumer("no".to_owned()),
            7 | 8 => RangeFailure::ReadError(failure("PGC-E30")),
            9 | 10 => RangeFailure::Rewritten("CLUSTER".to_owned()),
            12 | 13 => RangeFailure::NodeLost("gone".to_owned()),
            _ => RangeFailure::Permanent(failure("PGC-E28")),
        };
        if let Some(range) = self.take(index) {
            let now = self.harness.now;
            let is_known = self.harness.schedule.give_up(range.ticket, cause, now);
            assert_eq!(is_known, !self.lost.contains(&range.ticket));
        }
    }

    fn run_effect(&mut self, is_done: bool) -> bool {
        let now = self.harness.now;
        let Some(effect) = self.harness.schedule.next_effect(now) else {
            return false;
        };
        if is_done {
            apply(&mut self.harness.state, proposal(&effect, 24, PgTime(5)));
            self.sync();
        }
        self.harness.schedule.effect_done(&effect, is_done, now);
        true
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Pull(consumer) => drop(self.pull(consumer)),
            Event::Read(index) => self.read(index),
            Event::Finish(index) => self.finish(index, true),
            Event::FinishUnrecorded(index) => self.finish(index, false),
            Event::GiveUp(index, kind) => self.give_up(index, kind),
            Event::Wait(count) => self.harness.now += seconds(count),
            Event::RunEffect(is_done) => drop(self.run_effect(is_done)),
            Event::Act(index, action) => {
                let (id, at) = (self.dumps[index % self.dumps.len()], PgTime(6));
                let command = DumpCommand::Act { id, action, at };
                // A rejection is a valid outcome here.
                drop(self.harness.state.apply(Command::Dump(command)));
                self.sync();
            }
            Event::Health(index, is_ready) => {
                let health = if is_ready {
                    READY
                } else {
                    ReplicaHealth::Unknown
                };
                self.harness
                    .schedule
                    .set_health(["r1", "r2"][index], health);
            }
            Event::Nodes(others) => self.set_others(others),
            Event::ControllerDies => {
                self.others = 0;
                self.lost
                    .extend(self.running.iter().map(|range| range.ticket));
                self.harness.schedule = Schedule::new(self.harness.schedule.last_ticket());
                self.harness.sync();
            }
        }
    }

    /// Stops injecting faults and runs a bounded number of steps, in which every dump must end.
    fn heal(&mut self) {
        for id in self.dumps.clone() {
            for action in [DumpAction::Retry, DumpAction::Resume] {
                let at = PgTime(8);
                let command = DumpCommand::Act { id, action, at };
                drop(self.harness.state.apply(Command::Dump(command)));
            }
        }
        self.harness.sync();
        for _ in 0..2_000 {
            let mut is_busy = self.pull(0) | self.pull(1) | self.run_effect(true);
            is_busy |= !self.running.is_empty();
            self.finish(0, true);
            if !is_busy {
                match self.harness.schedule.next_due(self.harness.now) {
                    Some(due) => self.harness.now = due,
                    None => break,
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn every_page_finishes_once_or_its_table_fails_for_any_event_order(
        sizes in proptest::collection::vec((0_u32..60, 0_u32..60), 1..4),
        events in proptest::collection::vec(event(), 0..200),
    ) {
        let mut watched = Model::new(&sizes);
        for event in events {
            watched.happen(event);
        }
        watched.heal();
        for id in &watched.dumps {
            let dump = &watched.harness.state.dumps[id];
            prop_assert!(dump.has_ended(), "{:#?}", dump);
            for table in &dump.tables {
                prop_assert!(table.failure.is_some() || table.is_done());
            }
        }
        prop_assert_eq!(watched.harness.schedule.next_effect(watched.harness.now), None);
    }
}
