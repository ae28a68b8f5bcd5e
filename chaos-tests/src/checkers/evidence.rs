//! The evidence of a chaos run (history and journal), indexed once for all checkers.
//!
//! Each write has a key that its writer uses only once. Inserts and updates are keyed by the write
//! number. Deletes are keyed by the row's key, because a delete carries nothing else and a row is
//! deleted only once.

use std::{collections::HashMap, path::Path};

use anyhow::Result;

use crate::{
    history::{
        event::{Entry, Event, FaultOutcome, Item, Load, MessagePosition, Reader, RunHeader},
        recorder::read_lines,
        row::{Operation, Row, Table},
    },
    workload::journal::{Outcome, Transaction, Write, read_journal},
};

/// The input of all checkers.
#[derive(Debug)]
pub struct Evidence {
    /// The run's parameters.
    pub header: RunHeader,
    /// The load that the writers achieved.
    pub load: Load,
    /// The lines of the history.
    pub entries: Vec<Entry>,
    /// The writers' transactions.
    pub journal: Vec<Transaction>,
    writes: HashMap<WriteKey, IndexedWrite>,
    sightings: HashMap<WriteKey, Vec<(u64, u32)>>,
}

/// A write and the index of its transaction in the journal.
#[derive(Clone, Copy, Debug)]
struct IndexedWrite {
    index: usize,
    write: Write,
    is_kept: bool,
}

/// A write from the journal, with its transaction.
#[derive(Clone, Copy, Debug)]
pub struct JournalWrite<'a> {
    pub transaction: &'a Transaction,
    pub write: Write,
    /// False if the write was rolled back to a savepoint.
    pub is_kept: bool,
}

/// Identifies a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WriteKey {
    pub writer: i64,
    pub op: Operation,
    /// The write number, or the row's key for a delete.
    pub number: i64,
}

impl WriteKey {
    #[must_use]
    pub const fn of_write(writer: i64, write: &Write) -> Self {
        let number = match write.op {
            Operation::Insert | Operation::Update => write.n,
            Operation::Delete => write.id,
        };
        Self {
            writer,
            op: write.op,
            number,
        }
    }

    /// Returns the key of a delivered ledger row, or `None` if a required column is missing.
    #[must_use]
    pub fn of_row(op: Operation, row: &Row) -> Option<Self> {
        let number = match op {
            Operation::Insert | Operation::Update => row.n?,
            Operation::Delete => row.id?,
        };
        let writer = row.writer?;
        Some(Self { writer, op, number })
    }
}

impl Evidence {
    pub(crate) fn read(history: &Path, journal: &Path) -> Result<Self> {
        Ok(Self::new(read_lines(history)?, read_journal(journal)?))
    }

    #[must_use]
    pub fn new(entries: Vec<Entry>, journal: Vec<Transaction>) -> Self {
        let mut header = RunHeader::default();
        let mut load = Load::default();
        for entry in &entries {
            if let Event::Run(run) = &entry.event {
                header = run.clone();
            } else if let Event::Load(of_run) = &entry.event {
                load = *of_run;
            }
        }
        let mut writes = HashMap::new();
        for (index, transaction) in journal.iter().enumerate() {
            for (list, is_kept) in [(&transaction.kept, true), (&transaction.undone, false)] {
                for write in list {
                    let key = WriteKey::of_write(transaction.writer, write);
                    // A delete may be rolled back and repeated later. The delete that took effect
                    // wins.
                    let known = IndexedWrite {
                        index,
                        write: *write,
                        is_kept,
                    };
                    let present = writes.entry(key).or_insert(known);
                    let counts_more = is_kept && transaction.outcome != Outcome::RolledBack;
                    if counts_more {
                        *present = known;
                    }
                }
            }
        }
        let mut evidence = Self {
            header,
            load,
            entries,
            journal,
            writes,
            sightings: HashMap::new(),
        };
        let mut sightings: HashMap<WriteKey, Vec<(u64, u32)>> = HashMap::new();
        for (position, op, row) in evidence.changes(Reader::Log) {
            if let Some(key) = ledger_key(op, row) {
                sightings
                    .entry(key)
                    .or_default()
                    .push(position.checkpoint());
            }
        }
        evidence.sightings = sightings;
        evidence
    }

    /// Iterates over the items delivered to a reader, in order.
    pub fn delivered(&self, by: Reader) -> impl Iterator<Item = (&MessagePosition, &Item)> {
        self.entries.iter().filter_map(move |entry| {
            if let Event::Delivered {
                place: position,
                item,
            } = &entry.event
                && position.reader == by
            {
                return Some((position, item));
            }
            None
        })
    }

    /// Iterates over the rows delivered to a reader, in order.
    pub fn changes(&self, by: Reader) -> impl Iterator<Item = (&MessagePosition, Operation, &Row)> {
        self.delivered(by)
            .filter_map(|(position, item)| match item {
                Item::Change { op, row } => Some((position, *op, row)),
                Item::Begin | Item::Commit { .. } | Item::Gap { .. } | Item::Other { .. } => None,
            })
    }

    /// Iterates over the change log's ledger rows that have a matching write in the journal.
    pub(crate) fn known_changes(
        &self,
    ) -> impl Iterator<Item = (&MessagePosition, &Row, JournalWrite<'_>)> {
        self.changes(Reader::Log).filter_map(|(position, op, row)| {
            Some((position, row, self.write(&ledger_key(op, row)?)?))
        })
    }

    /// Iterates over the injected faults: each fault's name, and whether readers made progress
    /// since the previous fault.
    pub(crate) fn faults(&self) -> impl Iterator<Item = (&str, bool)> {
        self.entries.iter().filter_map(|entry| {
            let Event::Fault {
                name,
                outcome: FaultOutcome::Installed,
                made_progress,
            } = &entry.event
            else {
                return None;
            };
            Some((name.as_str(), *made_progress))
        })
    }

    /// Iterates over the samples: time in microseconds, the slot's confirmed LSN and the log's
    /// durable LSN.
    pub(crate) fn samples(&self) -> impl Iterator<Item = (u64, u64, u64)> {
        self.entries.iter().filter_map(|entry| {
            let Event::Sampled { confirmed, durable } = entry.event else {
                return None;
            };
            Some((entry.at_us, confirmed, durable))
        })
    }

    /// Counts a transaction's writes that are in the change log.
    pub(crate) fn rows_in_log(&self, transaction: &Transaction) -> u64 {
        let kept = transaction.kept.iter();
        let keys = kept.map(|write| WriteKey::of_write(transaction.writer, write));
        keys.filter(|key| self.sightings.contains_key(key)).count() as u64
    }

    /// Looks up a write in the journal.
    #[must_use]
    pub fn write(&self, key: &WriteKey) -> Option<JournalWrite<'_>> {
        let known = self.writes.get(key)?;
        Some(JournalWrite {
            transaction: self.journal.get(known.index)?,
            write: known.write,
            is_kept: known.is_kept,
        })
    }

    /// Returns the checkpoints at which a write appears in the change log.
    #[must_use]
    pub fn sightings(&self, key: &WriteKey) -> &[(u64, u32)] {
        self.sightings.get(key).map_or(&[], Vec::as_slice)
    }
}

/// Returns the write key of a row of the ledger table, or `None` for other tables.
#[must_use]
pub fn ledger_key(op: Operation, row: &Row) -> Option<WriteKey> {
    (row.table == Table::Ledger)
        .then(|| WriteKey::of_row(op, row))
        .flatten()
}
