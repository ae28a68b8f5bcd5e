//! Model test: drives a subscription as the gateway does, with a simulated table, change log and
//! consumers.
//!
//! Each session has a queue of sent but unprocessed messages, like a socket buffer. All consumers
//! apply messages by key to one copy of the table. In ordered mode they apply every message. In
//! shared mode the sessions race, so the consumer tracks each key's position and skips older
//! changes, as a correct consumer must. Dump rows have no position and are always applied.
//!
//! The model detects each of these injected bugs within 2,048 cases:
//!
//! - The feed is not held while other sessions are connected.
//! - A range ends before its sent rows are acknowledged.
//! - After a restart, a range is requested below the end of the change log.
//! - In ordered mode, a range does not wait for the changes before it.
//! - A range is kept after an earlier change is redelivered.
//! - A snapshot is too old.

mod injected_bugs;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::lsn::PgTime;

/// The number of keys in the table. A row's page depends on its value, so updates move rows.
const KEYS: u8 = 4;
const PAGES: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes of WAL between two commits.
const STEP: u64 = 10;

const fn page_of(row: (u8, u32)) -> u32 {
    (row.0 as u32 + row.1) % PAGES
}

type Table = BTreeMap<u8, u32>;

#[derive(Clone, Copy, Debug)]
struct Event {
    at: Checkpoint,
    key: u8,
    value: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
enum Sent {
    Change(Event),
    Row {
        number: RangeNumber,
        at: Lsn,
        row_number: u32,
        is_last: bool,
        row: (u8, u32),
    },
}

#[derive(Debug, Default)]
struct SessionQueue {
    sent: VecDeque<Sent>,
    /// Applied but not yet acknowledged.
    applied: VecDeque<Sent>,
}

#[derive(Debug)]
struct Source {
    rows: VecDeque<(u8, u32)>,
    at: Lsn,
    row_number: u32,
    has_started: bool,
}

#[derive(Clone, Debug)]
enum Act {
    Commit(Vec<(u8, bool)>),
    Pull {
        session: u32,
        room: usize,
    },
    Request,
    Open {
        late: u64,
        is_too_old: bool,
    },
    Fail,
    Apply {
        session: u32,
        count: usize,
    },
    Ack {
        session: u32,
        choice: prop::sample::Index,
        kind: u8,
    },
    Leave(u32),
    LeaveAll,
    Pass(Duration),
}

fn act() -> impl Strategy<Value = Act> {
    let session = 1..4_u32;
    prop_oneof![
        4 => prop::collection::vec((0..KEYS, any::<bool>()), 1..4).prop_map(Act::Commit),
        8 => (session.clone(), 1..6_usize).prop_map(|(session, room)| Act::Pull { session, room }),
        3 => Just(Act::Request),
        3 => (0..40_u64, prop::bool::weighted(0.1))
            .prop_map(|(late, is_too_old)| Act::Open { late, is_too_old }),
        1 => Just(Act::Fail),
        8 => (session.clone(), 1..5_usize).prop_map(|(session, count)| Act::Apply { session, count }),
        6 => (session.clone(), any::<prop::sample::Index>(), 0..8_u8)
            .prop_map(|(session, choice, kind)| Act::Ack { session, choice, kind }),
        1 => session.prop_map(Act::Leave),
        2 => Just(Act::LeaveAll),
        1 => (1..30_u64).prop_map(|seconds| Act::Pass(Duration::from_secs(seconds))),
    ]
}

struct Simulation {
    is_ordered: bool,
    /// Injected bug: the feed treats the limit as inclusive.
    passes_limit: bool,
    /// Injected bug: waiting sessions are never woken.
    loses_wakeups: bool,
    now: Duration,
    end: u64,
    initial: Table,
    log: Vec<Event>,
    subscription: Subscription,
    /// The ranges that the feed skips because they were acknowledged in an earlier run.
    done: Vec<(Checkpoint, Checkpoint)>,
    sessions: BTreeMap<u32, (SessionId, SessionQueue)>,
    /// The waiting sessions, each with its capacity and its wake-up time.
    waiting: BTreeMap<u32, (usize, Option<Duration>)>,
    /// Pages that are neither finished nor being read.
    pages: VecDeque<u32>,
    tickets: BTreeMap<RangeNumber, (u32, Lsn)>,
    sources: BTreeMap<RangeNumber, Source>,
    finished: BTreeSet<u32>,
    finished_at: Lsn,
    /// The consumer's copy of the table, and the latest applied position of each key.
    copy: Table,
    known: BTreeMap<u8, Checkpoint>,
}

impl Simulation {
    fn new(is_ordered: bool) -> Self {
        let mut subscription = Subscription::default();
        subscription.move_to(Cursor::default(), true);
        Self {
            is_ordered,
            passes_limit: false,
            loses_wakeups: false,
            now: Duration::ZERO,
            end: STEP,
            initial: (0..KEYS).map(|key| (key, u32::from(key))).collect(),
            log: Vec::new(),
            subscription,
            done: Vec::new(),
            sessions: BTreeMap::new(),
            waiting: BTreeMap::new(),
            pages: (0..PAGES).collect(),
            tickets: BTreeMap::new(),
            sources: BTreeMap::new(),
            finished: BTreeSet::new(),
            finished_at: Lsn::ZERO,
            copy: Table::new(),
            known: BTreeMap::new(),
        }
    }

    fn table_at(&self, at: Lsn) -> Table {
        let mut table = self.initial.clone();
        for event in self.log.iter().filter(|event| event.at.lsn < at) {
            match event.value {
                Some(value) => table.insert(event.key, value),
                None => table.remove(&event.key),
            };
        }
        table
    }

    fn session(&mut self, number: u32) -> SessionId {
        if let Some((id, _)) = self.sessions.get(&number) {
            return *id;
        }
        let mode = if self.is_ordered {
            Mode::Ordered
        } else {
            Mode::Shared
        };
        if let Some(cursor) = self.subscription.closed_cursor().cloned() {
            self.done.clone_from(&cursor.acked_above);
            let end = self.log.last().map(|event| event.at).unwrap_or_default();
            self.subscription.open(cursor, mode, end);
        }
        let options = CaptureOptions {
            mode,
            ..CaptureOptions::default()
        };
        let terms = SessionLimits {
            unacked_max: 1_000,
            ack_timeout: Some(TIMEOUT),
            is_exclusive: false,
        };
        let joined = self.subscription.join(&options, terms).unwrap();
        let id = joined.unwrap();
        self.sessions.insert(number, (id, SessionQueue::default()));
        id
    }

    fn act(&mut self, act: &Act) {
        match act {
            Act::Commit(changes) => self.commit(changes),
            Act::Pull { session, room } => self.pull(*session, *room),
            Act::Request => self.request(),
            Act::Open { late, is_too_old } => self.open(*late, *is_too_old),
            Act::Fail => {
                if let Some(number) = self.sources.keys().next().copied() {
                    self.subscription.failed(number, self.now);
                }
            }
            Act::Apply { session, count } => {
                for _ in 0..*count {
                    self.apply(*session);
                }
            }
            Act::Ack {
                session,
                choice,
                kind,
            } => self.acknowledge(*session, *kind, |length| choice.index(length)),
            Act::Leave(session) => self.leave(*session),
            Act::LeaveAll => {
                let all: Vec<_> = self.sessions.keys().copied().collect();
                all.into_iter().for_each(|session| self.leave(session));
            }
            Act::Pass(time) => self.pass(*time),
        }
        self.conclude();
    }

    fn leave(&mut self, session: u32) {
        if let Some((id, _)) = self.sessions.remove(&session) {
            self.subscription.leave(id, self.now);
        }
    }

    fn commit(&mut self, changes: &[(u8, bool)]) {
        for (seq, (key, is_upsert)) in (1..).zip(changes) {
            let at = Checkpoint::new(Lsn(self.end), seq);
            let value = is_upsert.then_some(u32::try_from(self.end).unwrap() * 10 + seq);
            self.log.push(Event {
                at,
                key: *key,
                value,
            });
        }
        self.end += STEP;
    }

    fn request(&mut self) {
        if self.sessions.is_empty() || self.subscription.ranges().counts().0 >= 2 {
            return;
        }
        if let Some(page) = self.pages.pop_front() {
            let (number, at_least) = self.subscription.request(self.now).unwrap();
            self.tickets.insert(number, (page, at_least));
        }
    }

    fn open(&mut self, late: u64, is_too_old: bool) {
        let opened = &self.sources;
        let mut waiting = self.tickets.iter();
        let Some((number, (page, at_least))) =
            waiting.find(|(number, _)| !opened.contains_key(number))
        else {
            return;
        };
        let (number, page) = (*number, *page);
        let at = if is_too_old {
            Lsn(at_least.0 - 1)
        } else {
            Lsn(at_least.0.max(self.end.saturating_sub(late)))
        };
        // A snapshot cannot be ahead of the last commit.
        let at = Lsn(at.0.min(self.end));
        if at < *at_least && !is_too_old {
            return;
        }
        if self.subscription.opened(number, at, self.now) {
            assert!(!is_too_old);
            let rows = self.table_at(at).into_iter();
            let rows = rows.filter(|row| page_of(*row) == page).collect();
            let source = Source {
                rows,
                at,
                row_number: 0,
                has_started: false,
            };
            self.sources.insert(number, source);
        }
    }

    fn pull(&mut self, session: u32, room: usize) {
        let id = self.session(session);
        let most = Capacity {
            messages: room,
            bytes: usize::MAX,
        };
        if self.subscription.take_notifications().wake_sessions && !self.loses_wakeups {
            self.waiting.clear();
        }
        let (next, due) = self.subscription.next(id, usize::MAX, most, self.now);
        let waited = self.waiting.remove(&session);
        if matches!(next, Next::Wait) {
            self.waiting.insert(session, (room, due));
        } else if let Some((most, due)) = waited {
            let is_reported = room > most || due.is_some_and(|due| due <= self.now);
            assert!(
                is_reported,
                "missed wakeup of session {session} for {next:?}"
            );
        }
        match next {
            Next::Redeliver(again) => {
                for (_, slot) in again {
                    let event = self.log.iter().find(|event| event.at == slot.checkpoint);
                    let event = *event.unwrap();
                    let line = &mut self.sessions.get_mut(&session).unwrap().1;
                    line.sent.push_back(Sent::Change(event));
                    if self.is_ordered {
                        self.check_order(&event);
                    }
                }
            }
            Next::Rows(room) => self.send_rows(session, id, room.messages),
            Next::Changes(room) => self.read(session, id, room.messages),
            Next::End => unreachable!("no session is exclusive"),
            Next::Wait => {}
        }
    }

    fn send_rows(&mut self, session: u32, id: SessionId, room: usize) {
        let number = self.subscription.ranges().delivering(id).unwrap();
        let source = self.sources.get_mut(&number).unwrap();
        let line = &mut self.sessions.get_mut(&session).unwrap().1;
        source.has_started = true;
        let count = room.min(source.rows.len());
        let is_end = count == source.rows.len();
        for (index, row) in source.rows.drain(..count).enumerate() {
            source.row_number += 1;
            line.sent.push_back(Sent::Row {
                number,
                at: source.at,
                row_number: source.row_number,
                is_last: is_end && index + 1 == count,
                row,
            });
        }
        let rows = RowsSent {
            row_count: count as u64,
            bytes: 7,
        };
        assert!(self.subscription.sent(number, id, rows, is_end, self.now));
    }

    fn read(&mut self, session: u32, id: SessionId, room: usize) {
        let limit = self.subscription.ranges().limit().unwrap_or(Lsn(u64::MAX));
        let admitted = self.subscription.admitted().unwrap();
        let unread = self.log.iter().filter(|event| event.at > admitted);
        let events: Vec<_> = unread
            .take_while(|event| event.at.lsn < limit || self.passes_limit && event.at.lsn == limit)
            .take(room)
            .copied()
            .collect();
        let (Some(first), Some(last)) = (events.first(), events.last()) else {
            let is_all = !self.log.iter().any(|event| event.at > admitted);
            // The limit is reached if the next change is beyond it, or if the durable end of the
            // change log has reached it.
            if !is_all || limit.0 <= self.end {
                self.subscription.reached(limit, self.now);
            }
            return;
        };
        if self.is_ordered {
            events.iter().for_each(|event| self.check_order(event));
        }
        let is_done = |at: Checkpoint| {
            let mut runs = self.done.iter();
            runs.any(|(first, last)| (*first..=*last).contains(&at))
        };
        let open: Vec<_> = events.iter().filter(|event| !is_done(event.at)).collect();
        let slots = open.iter().map(|event| Slot {
            checkpoint: event.at,
            commit_time: PgTime(0),
            offset: 0,
            length: 1,
        });
        let body = BatchBody {
            bytes: Bytes::from_static(b"x"),
            slots: slots.collect(),
        };
        let part = Part {
            first: first.at,
            last: last.at,
            commit_time: PgTime(0),
            has_restored: open.len() < events.len(),
            body: Arc::new(body),
        };
        let line = &mut self.sessions.get_mut(&session).unwrap().1;
        line.sent
            .extend(open.into_iter().map(|event| Sent::Change(*event)));
        self.subscription.admit(id, part, self.now);
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        // Every session polls again when it expires its overdue messages.
        self.waiting.clear();
        let sessions = self.sessions.iter();
        let ids: Vec<_> = sessions.map(|(number, (id, _))| (*number, *id)).collect();
        for (session, id) in ids {
            if self.subscription.expire(id, TIMEOUT, self.now) > 0 && self.is_ordered {
                self.drop_pending_acks(session, 0);
            }
        }
        self.subscription.abandon_overdue(self.now);
    }

    /// Reports the ended ranges to the simulated dump.
    fn conclude(&mut self) {
        for (number, end) in self.subscription.take_ended() {
            let (page, _) = self
                .tickets
                .remove(&number)
                .expect("a range ends only once");
            let source = self.sources.remove(&number);
            if let RangeEnd::Finished(_) = end {
                let source = source.unwrap();
                assert!(
                    source.rows.is_empty(),
                    "all rows of a finished range were sent"
                );
                self.finished_at = self.finished_at.max(source.at);
                assert!(
                    self.finished.insert(page),
                    "a finished range never runs again"
                );
                continue;
            }
            self.pages.push_back(page);
            if end == RangeEnd::Stalled && !self.is_ordered {
                // A consumer must not process rows after their timeout. See the documentation of
                // the `splice` module.
                for (_, line) in self.sessions.values_mut() {
                    let is_retained =
                        |sent: &Sent| !matches!(sent, Sent::Row { number: n, .. } if *n == number);
                    line.sent.retain(is_retained);
                }
            }
        }
    }

    /// Lets the remaining sessions read and acknowledge everything, then checks that the copy is
    /// complete.
    fn drain_and_check(&mut self) {
        self.session(1);
        self.act(&Act::Pass(TIMEOUT));
        for _ in 0..400 {
            self.now += Duration::from_millis(200);
            self.act(&Act::Request);
            self.act(&Act::Open {
                late: 3,
                is_too_old: false,
            });
            let sessions: Vec<_> = self.sessions.keys().copied().collect();
            for session in sessions {
                self.act(&Act::Pull { session, room: 50 });
                self.act(&Act::Apply { session, count: 60 });
                for _ in 0..60 {
                    self.acknowledge(session, 1, |_| 0);
                    self.conclude();
                }
            }
        }
        assert_eq!(
            self.finished.len(),
            PAGES as usize,
            "{:?}",
            self.subscription
        );
        let open = self.subscription.ledger.as_ref().map(Ledger::open_count);
        assert_eq!(open, Some(0));
        assert_eq!(self.copy, self.table_at(Lsn(u64::MAX)));
        let ranges = self.subscription.ranges();
        assert!(ranges.is_empty() && self.sources.is_empty());
        assert_eq!(ranges.limit(), None);
    }
}

/// The simulated consumer.
impl Simulation {
    /// Checks that, in ordered mode, no change follows dump rows that already reflect it, unless
    /// those rows will be sent again.
    fn check_order(&self, event: &Event) {
        let at = event.at.lsn;
        let is_after = |source: &&Source| source.has_started && source.at > at;
        let after = self.sources.values().find(is_after);
        assert!(after.is_none(), "{event:?} comes after {after:?}");
        assert!(
            self.finished_at <= at,
            "{event:?} comes after a finished range"
        );
    }

    /// Applies the next message in a session's queue.
    fn apply(&mut self, session: u32) {
        let Some((_, line)) = self.sessions.get_mut(&session) else {
            return;
        };
        let Some(sent) = line.sent.pop_front() else {
            return;
        };
        line.applied.push_back(sent);
        let (key, at, value) = match sent {
            Sent::Change(event) => (event.key, event.at, event.value),
            Sent::Row { at, row, .. } => {
                // A dump row has the state left by the last change before its position.
                let previous = self.log.iter().rev().find(|event| event.at.lsn < at);
                let previous = previous.map(|event| event.at).unwrap_or_default();
                (row.0, previous, Some(row.1))
            }
        };
        let known = self.known.entry(key).or_default();
        if matches!(sent, Sent::Row { .. }) {
            assert!(
                *known <= at || self.is_ordered,
                "a row over newer data: {sent:?}"
            );
        } else if !self.is_ordered && at < *known {
            return;
        }
        *known = at.max(*known);
        match value {
            Some(value) => self.copy.insert(key, value),
            None => self.copy.remove(&key),
        };
    }

    fn acknowledge(&mut self, session: u32, kind: u8, pick: impl Fn(usize) -> usize) {
        let Some((id, line)) = self.sessions.get_mut(&session) else {
            return;
        };
        if line.applied.is_empty() {
            return;
        }
        let (id, index) = (*id, pick(line.applied.len()));
        // Only ordered consumers acknowledge cumulatively. They must also acknowledge changes in
        // order, because an acknowledged change is not redelivered after an earlier unacknowledged
        // one.
        let is_cumulative = self.is_ordered && kind >= 6;
        let is_change = matches!(line.applied.get(index), Some(Sent::Change(_)));
        let is_early = self.is_ordered && is_change && kind > 0 && !is_cumulative;
        let index = if is_early { 0 } else { index };
        let sent = if is_cumulative {
            line.applied.drain(..=index).next_back().unwrap()
        } else {
            line.applied.remove(index).unwrap()
        };
        let is_refused = kind == 0;
        let (checkpoint, up_to) = match sent {
            Sent::Change(event) => (event.at, AckKind::UpTo),
            Sent::Row {
                number,
                row_number,
                is_last,
                ..
            } => {
                let rows = if is_last { ALL_ROWS } else { row_number };
                (Checkpoint::new(Lsn::ZERO, number.0), AckKind::UpToRow(rows))
            }
        };
        let kind = match (is_refused, is_cumulative) {
            (true, _) => AckKind::Requeue,
            (false, true) => up_to,
            (false, false) => AckKind::Done,
        };
        // An acknowledgement may free capacity.
        self.waiting.remove(&session);
        let acks = [Ack { checkpoint, kind }];
        self.subscription.apply(id, &acks, self.now).unwrap();
        if is_change && is_refused && self.is_ordered {
            self.drop_pending_acks(session, index);
        }
    }

    /// Drops the pending acknowledgements from index `retained_count` on, after applying all queued messages.
    /// An ordered consumer does not acknowledge messages that will be redelivered.
    fn drop_pending_acks(&mut self, session: u32, retained_count: usize) {
        while self
            .sessions
            .get(&session)
            .is_some_and(|(_, line)| !line.sent.is_empty())
        {
            self.apply(session);
        }
        if let Some((_, line)) = self.sessions.get_mut(&session) {
            line.applied.truncate(retained_count);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn the_copy_of_a_shared_consumer_equals_the_table(acts in prop::collection::vec(act(), 0..160)) {
        let mut harness = Simulation::new(false);
        acts.iter().for_each(|act| harness.act(act));
        harness.drain_and_check();
    }

    #[test]
    fn the_copy_of_an_ordered_consumer_equals_the_table(acts in prop::collection::vec(act(), 0..160)) {
        let mut harness = Simulation::new(true);
        acts.iter().for_each(|act| harness.act(act));
        harness.drain_and_check();
    }
}
