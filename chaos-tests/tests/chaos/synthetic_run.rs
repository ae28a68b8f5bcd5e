//! A synthetic chaos run for testing the checkers: a correct run, and helpers to corrupt it.

use pgcapture_chaos_tests::{
    checkers::{evidence::Evidence, findings::Violation},
    history::{
        event::{Entry, Event, FaultOutcome, Item, Load, MessagePosition, Reader, RunHeader},
        row::{Operation, Row, Table, hash_text},
    },
    report::Report,
    run_result::{RunResult, Tally},
    workload::{
        journal::{Outcome, Transaction, Write},
        plan::pad,
    },
};

/// Id of the last marker.
pub(crate) const MARKER: i64 = 99;

/// A synthetic run: the change log's contents and the other events. Tests modify it before checking
/// it.
pub(crate) struct SyntheticRun {
    pub(crate) header: RunHeader,
    pub(crate) load: Load,
    /// The entries that the change log's reader received.
    pub(crate) log: Vec<(u64, u32, Item)>,
    /// The consumer's events, in order.
    pub(crate) consumer: Vec<Event>,
    pub(crate) samples: Vec<(u64, u64)>,
    pub(crate) journal: Vec<Transaction>,
}

pub(crate) fn write(op: Operation, id: i64, n: i64) -> Write {
    Write { op, id, n }
}

fn transaction(tx: i64, outcome: Outcome, kept: Vec<Write>) -> Transaction {
    let undone = Vec::new();
    Transaction {
        writer: 1,
        tx,
        outcome,
        kept,
        undone,
    }
}

pub(crate) fn change(tx: i64, write: Write) -> Item {
    let is_delete = write.op == Operation::Delete;
    let row = Row {
        table: Table::Ledger,
        writer: Some(1),
        id: Some(write.id),
        n: (!is_delete).then_some(write.n),
        tx: (!is_delete).then_some(tx),
        pad: (!is_delete).then(|| hash_text(pad(1, write.id).as_bytes())),
        balance: None,
    };
    Item::Change { op: write.op, row }
}

fn account(op: Operation, id: i64, balance: i64) -> Item {
    let row = Row {
        table: Table::Accounts,
        id: Some(id),
        balance: Some(balance),
        ..Row::default()
    };
    Item::Change { op, row }
}

pub(crate) fn marker(id: i64) -> Item {
    let row = Row {
        table: Table::Marker,
        id: Some(id),
        ..Row::default()
    };
    let op = Operation::Insert;
    Item::Change { op, row }
}

/// Appends a complete transaction to a log.
pub(crate) fn commit(log: &mut Vec<(u64, u32, Item)>, lsn: u64, items: Vec<Item>) {
    log.push((lsn, 0, Item::Begin));
    let mut seq = 1;
    for item in items {
        log.push((lsn, seq, item));
        seq += 1;
    }
    let end_lsn = lsn + 8;
    log.push((lsn, seq, Item::Commit { end_lsn }));
}

pub(crate) fn at_consumer(session: u32, lsn: u64, seq: u32) -> MessagePosition {
    let reader = Reader::Consumer;
    MessagePosition {
        reader,
        session,
        lsn,
        seq,
    }
}

pub(crate) fn fault(name: &str) -> Event {
    Event::Fault {
        name: name.to_owned(),
        outcome: FaultOutcome::Installed,
        made_progress: true,
    }
}

impl SyntheticRun {
    /// A correct run with three committed transactions, one rollback, a transfer and a crash in the
    /// middle.
    pub(crate) fn good() -> Self {
        use Operation::{Delete, Insert, Update};
        let first = vec![write(Insert, 1, 1), write(Insert, 2, 2)];
        let second = vec![write(Update, 1, 4), write(Delete, 2, 5)];
        let third = vec![write(Insert, 8, 8), write(Insert, 9, 9)];
        let mut log = Vec::new();
        commit(&mut log, 50, vec![marker(1)]);
        let accounts = (1..=2).map(|id| account(Insert, id, 100)).collect();
        commit(&mut log, 100, accounts);
        let items = |tx, writes: &[Write]| writes.iter().map(|w| change(tx, *w)).collect();
        commit(&mut log, 200, items(1, &first));
        commit(&mut log, 300, items(3, &second));
        let transfer = vec![account(Update, 1, 70), account(Update, 2, 130)];
        commit(&mut log, 400, transfer);
        commit(&mut log, 500, items(4, &third));
        commit(&mut log, 600, vec![marker(MARKER)]);
        let journal = vec![
            transaction(1, Outcome::Committed, first),
            transaction(2, Outcome::RolledBack, vec![write(Insert, 3, 3)]),
            Transaction {
                undone: vec![write(Insert, 6, 6)],
                ..transaction(3, Outcome::Committed, second)
            },
            transaction(4, Outcome::Unknown, third),
        ];
        let mut story = Self {
            header: RunHeader {
                faults_wanted: 1,
                accounts: 2,
                total_balance: 200,
                last_marker: MARKER,
                rows_per_second_min: 1,
                transactions_per_second_min: 1,
                ..RunHeader::default()
            },
            load: Load {
                busy_ms: 1_000,
                rows: 4,
                transactions: 2,
                largest_transaction_rows: 2,
            },
            log,
            consumer: Vec::new(),
            samples: vec![(200, 200), (310, 300)],
            journal,
        };
        story.consume(1, 0, 300);
        story.end(1);
        // The ack of LSN 300 was in flight when the node died, so its rows are redelivered.
        story.consume(2, 250, 1_000);
        story.end(2);
        story
    }

    /// Adds a session in which the consumer receives and acknowledges all rows between two LSNs.
    fn consume(&mut self, session: u32, from: u64, to: u64) {
        let reader = Reader::Consumer;
        self.consumer.push(Event::Opened { reader, session });
        for (lsn, seq, item) in self.log.clone() {
            if (from..=to).contains(&lsn) && matches!(item, Item::Change { .. }) {
                let place = at_consumer(session, lsn, seq);
                self.consumer.push(Event::Delivered { place, item });
                self.consumer.push(Event::Acked(place));
            }
        }
    }

    fn end(&mut self, session: u32) {
        self.consumer.push(Event::Ended {
            reader: Reader::Consumer,
            session,
            cause: "killed".to_owned(),
        });
    }

    pub(crate) fn position(&self, lsn: u64, seq: u32) -> usize {
        let found = self.log.iter().position(|at| (at.0, at.1) == (lsn, seq));
        found.unwrap()
    }

    /// Inserts a gap between two transactions.
    pub(crate) fn declare_gap(&mut self) {
        let gap = Item::Gap {
            from_lsn: 310,
            to_lsn: 390,
            reason: "slot_lost".to_owned(),
        };
        self.log.insert(self.position(400, 0), (390, 0, gap));
    }

    /// Swaps two consecutive transactions in the log.
    pub(crate) fn step_back(&mut self) {
        let (second, third) = (self.position(300, 0), self.position(400, 0));
        let early: Vec<_> = self.log.drain(second..third).collect();
        let first = self.position(200, 0);
        self.log.splice(first..first, early);
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        let mut events = vec![Event::Run(self.header.clone()), Event::Load(self.load)];
        events.push(fault("kill-node"));
        for (confirmed, durable) in self.samples.iter().copied() {
            events.push(Event::Sampled { confirmed, durable });
        }
        events.extend(self.consumer.iter().cloned());
        for (lsn, seq, item) in self.log.iter().cloned() {
            let (reader, session) = (Reader::Log, 1);
            let place = MessagePosition {
                reader,
                session,
                lsn,
                seq,
            };
            events.push(Event::Delivered { place, item });
        }
        events
    }

    /// Checks the run, with one millisecond between history entries.
    pub(crate) fn check(&self) -> RunResult<Report> {
        let entries = spaced(self.events(), 1_000);
        run_result(Report::of(&Evidence::new(entries, self.journal.clone())))
    }

    /// Asserts that the run fails with a violation of `kind`, and returns the report.
    #[track_caller]
    pub(crate) fn must_fail_by(&self, kind: &str) -> Report {
        let RunResult { verdict, tally, .. } = self.check();
        assert_fails_by(kind, verdict, &tally.violations);
        tally
    }
}

/// Turns events into history entries that are `between_us` microseconds apart.
pub(crate) fn spaced(events: Vec<Event>, between_us: u64) -> Vec<Entry> {
    let to_entry = |(event, line)| Entry {
        at_us: line * between_us,
        event,
    };
    events.into_iter().zip(0..).map(to_entry).collect()
}

/// Returns the result of a run that ended without a harness error.
pub(crate) fn run_result<T: Tally>(tally: T) -> RunResult<T> {
    RunResult::new(Some(String::new()), 0, tally, Ok(()))
}

#[track_caller]
pub(crate) fn assert_fails_by(kind: &str, verdict: &str, violations: &[Violation]) {
    let kinds: Vec<&str> = violations.iter().map(|v| v.kind.as_str()).collect();
    assert_eq!(verdict, "fail");
    assert!(kinds.contains(&kind), "{kind} is not among {kinds:?}");
}
