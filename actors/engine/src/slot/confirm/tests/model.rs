//! Model-based tests of two nodes that take over a slot from each other. No change may be lost
//! silently.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Event {
    /// A transaction with `entries` entries commits.
    Commit { entries: u32 },
    /// WAL without published changes is written.
    UnrelatedWal { bytes: u64 },
    /// The owner durably stores `count` transactions, and optionally the progress after them.
    Decode { count: usize, is_to_end: bool },
    /// A consumer reads entries.
    Consume { consumer: usize, count: usize },
    /// The owner attests and confirms. If it is cut off, only the attestation succeeds.
    Confirm { is_cut_off: bool },
    /// A node becomes the owner. It may be the current owner.
    TakeOver { node: usize },
    /// A consumer seeks back by `back` entries in the owner's change log.
    Seek { consumer: usize, back: usize },
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (1_u32..4).prop_map(|entries| Event::Commit { entries }),
        (1_u64..4).prop_map(|part| Event::UnrelatedWal {
            bytes: part * ATTEST_BYTES / 2
        }),
        (0_usize..4, any::<bool>())
            .prop_map(|(count, is_to_end)| Event::Decode { count, is_to_end }),
        (0_usize..2, 0_usize..8).prop_map(|(consumer, count)| Event::Consume { consumer, count }),
        any::<bool>().prop_map(|is_cut_off| Event::Confirm { is_cut_off }),
        (0_usize..2).prop_map(|node| Event::TakeOver { node }),
        (0_usize..2, 1_usize..6).prop_map(|(consumer, back)| Event::Seek { consumer, back }),
    ]
}

/// A node's change log.
#[derive(Clone, Debug, Default)]
struct Log {
    begin: Option<Checkpoint>,
    entries: Vec<Checkpoint>,
    end: Origin,
}

/// A source, its slot, two nodes and two consumers.
struct Model {
    /// Each transaction's entries and the end LSN of its commit record.
    wal: Vec<(Vec<Checkpoint>, Lsn)>,
    wal_end: u64,
    slot: Lsn,
    attested: Option<Origin>,
    cursors: [Checkpoint; 2],
    reached: Option<Checkpoint>,
    logs: [Log; 2],
    leader: usize,
    confirmation: Confirmation,
    now: Duration,
}

impl Model {
    fn new() -> Self {
        let mut model = Self {
            wal: Vec::new(),
            wal_end: 10,
            slot: Lsn(10),
            attested: None,
            cursors: [Checkpoint::new(Lsn(9), 0); 2],
            reached: None,
            logs: [Log::default(), Log::default()],
            leader: 0,
            confirmation: Confirmation::by_slot(Lsn(10), Lsn(0)),
            now: START,
        };
        for cursor in &mut model.cursors {
            *cursor = Checkpoint::new(Lsn(9), SEQ_LAST);
        }
        model.take_over(0);
        model
    }

    fn low_watermark(&self) -> Option<Checkpoint> {
        self.cursors.iter().min().copied()
    }

    fn decode(&mut self, count: usize, is_to_end: bool) {
        let log = &mut self.logs[self.leader];
        let mut left = count;
        for (entries, end) in &self.wal {
            // The server sends transactions that commit at or after the start LSN. Those already in
            // the change log are dropped.
            if entries[0].lsn < log.end.resume_lsn {
                continue;
            }
            if left == 0 {
                return;
            }
            left -= 1;
            log.entries.extend(entries);
            log.end = Origin {
                previous: entries.last().copied(),
                resume_lsn: *end,
            };
        }
        if is_to_end {
            log.end.resume_lsn = Lsn(self.wal_end);
        }
    }

    /// Reads a consumer's next entries from the owner, or checks that it is rightly rejected.
    fn consume(&mut self, consumer: usize, count: usize) {
        let (log, cursor) = (&self.logs[self.leader], self.cursors[consumer]);
        if Some(cursor) < log.begin {
            // The consumer is rejected, and restarts at the earliest available position.
            assert!(
                Some(cursor) < self.reached,
                "only a rewound cursor is rejected: {cursor} {log:?}"
            );
            self.cursors[consumer] = log.begin.unwrap();
            return;
        }
        let missing = self.wal.iter().flat_map(|(entries, _)| entries);
        let missing: Vec<_> = missing.filter(|entry| **entry > cursor).collect();
        let read = log.entries.iter().filter(|entry| **entry > cursor);
        for (read, missing) in read.zip(missing).take(count) {
            assert_eq!(read, missing, "nothing is left out");
            self.cursors[consumer] = *read;
        }
    }

    fn confirm(&mut self, is_cut_off: bool) {
        self.now += ATTEST_INTERVAL;
        let (durable, low_watermark) = (self.logs[self.leader].end, self.low_watermark());
        if let Some(origin) = self.confirmation.attest(durable, low_watermark, self.now) {
            self.attested = Some(origin);
            self.confirmation.attested(origin);
        }
        if is_cut_off {
            return;
        }
        let before = self.slot;
        self.slot = self.confirmation.advance(durable, low_watermark);
        assert!(self.slot >= before, "the slot never moves back");
        assert!(
            self.slot <= durable.resume_lsn,
            "the slot never passes the durable position"
        );
        for (entries, _) in &self.wal {
            let is_released = entries[0].lsn < self.slot;
            assert!(
                !is_released || entries.last().copied() <= low_watermark.max(self.reached),
                "{entries:?} was released but not consumed: {low_watermark:?}"
            );
        }
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Commit { entries } => {
                let lsn = Lsn(self.wal_end);
                self.wal_end += 10;
                let entries = (0..entries).map(|seq| Checkpoint::new(lsn, seq)).collect();
                self.wal.push((entries, Lsn(self.wal_end)));
            }
            Event::UnrelatedWal { bytes } => self.wal_end += bytes,
            Event::Decode { count, is_to_end } => self.decode(count, is_to_end),
            Event::Consume { consumer, count } => self.consume(consumer, count),
            Event::Confirm { is_cut_off } => self.confirm(is_cut_off),
            Event::TakeOver { node } => self.take_over(node),
            Event::Seek { consumer, back } => self.seek(consumer, back),
        }
    }

    /// Moves a cursor back and records the previous low watermark, as the cluster state does.
    fn seek(&mut self, consumer: usize, back: usize) {
        let (log, cursor) = (&self.logs[self.leader], self.cursors[consumer]);
        let read = log.entries.iter().filter(|entry| **entry < cursor);
        let Some(to) = read.rev().nth(back - 1).copied() else {
            return;
        };
        self.reached = self.reached.max(self.low_watermark());
        self.cursors[consumer] = to;
    }

    fn take_over(&mut self, node: usize) {
        self.leader = node;
        let log = &mut self.logs[node];
        let known = SlotPositions {
            low_watermark: self.cursors.iter().min().copied(),
            attested: self.attested,
            reached: self.reached,
            forced_advance: None,
        };
        match log_start(log.end, self.slot, &known) {
            LogStart::Resume => {}
            LogStart::Reset(origin) => {
                assert!(origin.previous >= log.end.previous);
                *log = Log {
                    begin: origin.previous,
                    entries: Vec::new(),
                    end: origin,
                };
            }
            LogStart::Gap(_) | LogStart::ForcedAdvance(_) => {
                panic!("the slot was not advanced externally")
            }
        }
        let attested = self.attested.unwrap_or_default().resume_lsn;
        self.confirmation = Confirmation::by_slot(self.slot, attested);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// For any sequence of takeovers and lost messages, every consumer receives every entry in
    /// order. The slot never passes an entry that a consumer still needs.
    #[test]
    fn taking_over_loses_nothing(events in prop::collection::vec(event(), 0..80)) {
        let mut model = Model::new();
        for event in events {
            model.take(event);
        }
    }

    /// If another client advances the slot past an entry that a consumer needs, the result is
    /// always a gap.
    #[test]
    fn an_externally_advanced_slot_never_loses_changes_silently(
        events in prop::collection::vec(event(), 0..40),
        node in 0_usize..2,
        moved in 1_u64..100,
    ) {
        let mut model = Model::new();
        for event in events {
            model.take(event);
        }
        let to = Lsn(model.slot.0.max(model.wal_end.saturating_sub(moved)));
        let (log, low_watermark) = (&model.logs[node], model.low_watermark());
        let mut wal_entries = model.wal.iter().flat_map(|(entries, _)| entries);
        let is_lost = wal_entries.any(|entry| {
            // A consumer that sought back accepts that other nodes may not have those entries.
            let done = low_watermark.max(model.reached);
            entry.lsn < to && Some(*entry) > done && Some(*entry) > log.end.previous
        });
        let known = SlotPositions {
            reached: model.reached,
            ..positions(low_watermark, model.attested)
        };
        let start = log_start(log.end, to, &known);
        prop_assert!(!is_lost || matches!(start, LogStart::Gap(_)), "{start:?}");
        let LogStart::Gap(reset) = at_open_gap(start, log.end, low_watermark) else {
            panic!("a missing range is never skipped")
        };
        prop_assert!(reset.unwrap_or(log.end).previous >= low_watermark, "{start:?} {reset:?}");
    }
}
