//! Rebuilds a table from its events by the rules of `docs/sink-formats.md`, and checks the events
//! for duplicates and order.

use std::collections::{HashMap, HashSet};

use super::{
    event::{Event, Op},
    rows::{Cell, Content},
    sequence::Sequences,
};
use crate::checkers::findings::Findings;

/// The guarantee that a target's documentation gives for changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    ExactlyOnce,
    AtLeastOnce,
}

#[derive(Clone, Debug)]
enum Stored {
    Cell(Cell),
    /// An unchanged TOASTed value after a key change: the key and version of the old row's delete. It is looked up at
    /// the end, because the delete can be in a partition that has not been read yet.
    Moved(i64, u128),
}

type Row = Vec<(String, Stored)>;

#[derive(Debug, Default)]
struct Key {
    partition: i64,
    version: u128,
    last_change: u128,
    /// `None` after a delete.
    row: Option<Row>,
}

#[derive(Debug, Default)]
struct Partition {
    /// Rows with a lower version no longer exist.
    low_watermark: u128,
    last_truncate: u128,
    last_change: u128,
}

/// A consumer's copy of one table.
#[derive(Debug)]
pub struct TableCopy {
    name: String,
    delivery: Delivery,
    keys: HashMap<i64, Key>,
    partitions: HashMap<i64, Partition>,
    deleted: HashMap<(i64, u128), Row>,
    changes: HashSet<(u128, Op, i64)>,
    /// The keys that had an insert event.
    pub inserted: HashSet<i64>,
    pub sequences: Sequences,
    pub event_count: u64,
    /// Changes that arrived again.
    pub repeat_count: u64,
}

impl TableCopy {
    #[must_use]
    pub fn new(name: &str, delivery: Delivery) -> Self {
        Self {
            name: name.to_owned(),
            delivery,
            keys: HashMap::new(),
            partitions: HashMap::new(),
            deleted: HashMap::new(),
            changes: HashSet::new(),
            inserted: HashSet::new(),
            sequences: Sequences::default(),
            event_count: 0,
            repeat_count: 0,
        }
    }

    /// Checks and applies the next event of a partition.
    pub fn add(&mut self, event: Event, findings: &mut Findings) {
        self.event_count += 1;
        self.check(&event, findings);
        self.sequences.add(&event);
        let partition = self.partitions.entry(event.partition).or_default();
        match event.op {
            Op::Truncate | Op::Resync => {
                partition.low_watermark = partition.low_watermark.max(event.version);
            }
            Op::Tombstone => {
                let key = self.keys.get_mut(&event.key);
                if let Some(key) = key.filter(|key| key.partition == event.partition) {
                    key.row = None;
                }
            }
            Op::Insert | Op::Update | Op::Delete | Op::Read => {
                let low_watermark = partition.low_watermark;
                self.apply(event, low_watermark);
            }
        }
    }

    /// Returns the number of distinct changes, which excludes dump rows.
    #[must_use]
    pub fn change_count(&self) -> usize {
        self.changes.len()
    }

    /// Returns the current rows with the given columns.
    #[must_use]
    pub fn content(&self, columns: &[String]) -> Content {
        let rows = self.keys.iter().filter_map(|(id, key)| {
            let low_watermark = self.partitions.get(&key.partition)?.low_watermark;
            let row = key.row.as_ref().filter(|_| key.version >= low_watermark)?;
            let cells = columns.iter().map(|column| self.resolve(row, column));
            Some((*id, cells.collect()))
        });
        rows.collect()
    }

    fn check(&mut self, event: &Event, findings: &mut Findings) {
        let (op, version, id) = (event.op, event.version, event.key);
        if matches!(op, Op::Resync | Op::Tombstone) {
            return;
        }
        let example = || format!("{} {id}: {op:?} {version:024x}", self.name);
        let is_exact = self.delivery == Delivery::ExactlyOnce;
        // Kafka has one copy of a TRUNCATE in each partition.
        let copy = if op == Op::Truncate {
            event.partition
        } else {
            0
        };
        if op != Op::Read && !self.changes.insert((version, op, copy)) {
            self.repeat_count += 1;
            if is_exact {
                findings.add("changes/duplicated", example);
            }
            return;
        }
        let partition = self.partitions.entry(event.partition).or_default();
        let mut is_late = version < partition.last_truncate;
        if op == Op::Truncate {
            is_late |= version < partition.last_change;
            partition.last_truncate = partition.last_truncate.max(version);
        } else {
            let key = self.keys.entry(id).or_insert_with(|| Key {
                partition: event.partition,
                ..Key::default()
            });
            if key.partition != event.partition {
                findings.add("order/partition", example);
            }
            if op == Op::Read {
                // A repeated dump row cannot be distinguished from a new one.
                is_late = is_exact && (is_late || version < key.last_change);
            } else {
                is_late |= version < key.version;
                key.last_change = key.last_change.max(version);
                partition.last_change = partition.last_change.max(version);
            }
        }
        if is_late {
            findings.add("order/late", example);
        }
        if op == Op::Insert {
            self.inserted.insert(id);
        }
    }

    fn apply(&mut self, event: Event, low_watermark: u128) {
        let key = self.keys.entry(event.key).or_default();
        if event.version < key.version.max(low_watermark) {
            return;
        }
        let before = key.row.take().filter(|_| key.version >= low_watermark);
        key.version = event.version;
        if event.op == Op::Delete {
            let deleted = before.map(|row| ((event.key, event.version), row));
            self.deleted.extend(deleted);
            return;
        }
        let cells = event.cells.into_iter().map(|(name, cell)| {
            let stored = match (cell, event.old_key) {
                (Cell::Absent, Some(old_key)) => Stored::Moved(old_key, event.version),
                (Cell::Absent, None) => {
                    let kept = before.as_ref().and_then(|row| find(row, &name));
                    kept.cloned().unwrap_or(Stored::Cell(Cell::Absent))
                }
                (cell, _) => Stored::Cell(cell),
            };
            (name, stored)
        });
        key.row = Some(cells.collect());
    }

    fn resolve(&self, row: &Row, column: &str) -> Cell {
        let mut stored = find(row, column);
        // Bound the loop, because invalid events can form a cycle of `Moved` references.
        for _ in 0..=self.deleted.len() {
            match stored {
                Some(Stored::Cell(cell)) => return cell.clone(),
                Some(Stored::Moved(key, version)) => {
                    let deleted = self.deleted.get(&(*key, *version));
                    stored = deleted.and_then(|row| find(row, column));
                }
                None => break,
            }
        }
        Cell::Absent
    }
}

fn find<'a>(row: &'a Row, column: &str) -> Option<&'a Stored> {
    let found = row.iter().find(|(name, _)| name == column);
    found.map(|(_, stored)| stored)
}
