//! Holds the changes of open transactions until they end (`reorderbuffer.c`).
//!
//! Nothing is written to a disk: of a transaction that does not fit, only the place of its first change is kept, and
//! the log is read again from there when it commits.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use super::{
    doubt::Doubt,
    event::{Change, End, Kind},
    facts::{FileNode, Scope, precedes},
    fields::Fields,
};
use crate::lsn::Lsn;

/// Transactions and subtransactions with changes that are open at once; each takes some hundred bytes.
const OPEN_MAX: usize = 250_000;

/// Ties that are remembered of a transaction; with so many, one is taken to be with a subtransaction of its own.
const TIES_MAX: usize = 256;

/// Buffers that are kept for the next transactions, and the size of each.
const SPARE_MAX: usize = 8;
const SPARE_BYTES_MAX: usize = 1 << 20;

/// Changes in the order of the log, in one piece of memory.
#[derive(Debug, Default)]
pub(super) struct Changes {
    bytes: Vec<u8>,
    /// Those before are taken.
    at: usize,
}

impl Changes {
    #[inline]
    pub(super) fn push(&mut self, change: &Change<'_>) {
        let pair = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
        let head = [
            change.lsn.0,
            pair(change.file.number, change.file.tablespace),
            pair(change.old.len() as u32, change.new.len() as u32),
        ];
        self.bytes.push(change.kind as u8);
        self.bytes
            .extend_from_slice(head.map(u64::to_le_bytes).as_flattened());
        self.bytes.extend_from_slice(change.old);
        self.bytes.extend_from_slice(change.new);
    }

    /// Returns the first one that is not taken, and what to tell [`Self::take`].
    #[inline]
    pub(super) fn peek(&self) -> Option<(Change<'_>, usize)> {
        let mut fields = Fields(self.bytes.get(self.at..)?);
        Some((read(&mut fields)?, self.bytes.len() - fields.0.len()))
    }

    pub(super) const fn take(&mut self, until: usize) {
        self.at = until;
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.at = 0;
    }

    fn iter(&self) -> impl Iterator<Item = Change<'_>> {
        let mut fields = Fields(&self.bytes);
        std::iter::from_fn(move || read(&mut fields))
    }
}

#[inline]
fn read<'a>(fields: &mut Fields<'a>) -> Option<Change<'a>> {
    let kind = *Kind::ALL.get(usize::from(fields.u8()?))?;
    let (lsn, number, tablespace) = (Lsn(fields.u64()?), fields.u32()?, fields.u32()?);
    let (old, new) = (fields.u32()? as usize, fields.u32()? as usize);
    Some(Change {
        lsn,
        kind,
        file: FileNode { number, tablespace },
        old: fields.take(old)?,
        new: fields.take(new)?,
    })
}

/// What a transaction has done.
#[derive(Debug)]
pub(super) struct Transaction {
    /// Where its first record begins that matters.
    pub(super) first: Lsn,
    /// `None` when they did not fit.
    pub(super) changes: Option<Changes>,
    /// What it may have changed in the catalog.
    pub(super) scope: Scope,
    /// Where the last command ends that did so. One in a subtransaction is not seen to end, which costs speed only.
    pub(super) settled: Option<Lsn>,
    /// The ids of others that have a change where a message of this one ends. PostgreSQL sorts messages by their end and
    /// changes by their beginning: within a transaction such a tie comes out either way. After its commit, only those.
    pub(super) ties: Vec<u32>,
}

impl Transaction {
    fn bytes(&self) -> usize {
        self.changes.as_ref().map_or(0, |it| it.bytes.len())
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct ReorderBuffer {
    open: BTreeMap<u32, Transaction>,
    bytes: usize,
    bytes_max: usize,
    spare: Vec<Changes>,
    /// Where the last message ends, and whose it is.
    message: (Lsn, u32),
}

impl ReorderBuffer {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            open: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            spare: Vec::new(),
            message: (Lsn::ZERO, 0),
        }
    }

    /// Returns a transaction that has a record `at`.
    #[inline]
    fn open(&mut self, xid: u32, at: Lsn) -> Result<&mut Transaction, Doubt> {
        if self.open.len() > OPEN_MAX {
            return Err(Doubt::Limit("the open subtransactions are"));
        }
        // Or thousands of small subtransactions would each keep a large one.
        let takes_spare = self.open.len() < SPARE_MAX;
        Ok(self.open.entry(xid).or_insert_with(|| Transaction {
            first: at,
            changes: Some(self.spare.pop_if(|_| takes_spare).unwrap_or_default()),
            scope: Scope::Nothing,
            settled: None,
            ties: Vec::new(),
        }))
    }

    #[inline]
    pub(super) fn push(&mut self, xid: u32, at: Lsn, change: &Change<'_>) -> Result<(), Doubt> {
        if change.kind == Kind::Message {
            self.message = (change.lsn, xid);
        } else if self.message.0 == at
            && self.message.1 != xid
            && let Some(other) = self.open.get_mut(&self.message.1)
            && other.ties.len() < TIES_MAX
        {
            other.ties.push(xid);
        }
        if let Some(changes) = &mut self.open(xid, at)?.changes {
            let before = changes.bytes.len();
            changes.push(change);
            let added = changes.bytes.len() - before;
            self.bytes += added;
        }
        if self.bytes > self.bytes_max {
            self.evict();
        }
        Ok(())
    }

    /// Notes that a transaction, or one below it, has written a row of a catalog.
    pub(super) fn alter(&mut self, top_xid: u32, at: Lsn, scope: Scope) -> Result<(), Doubt> {
        if scope > Scope::Nothing {
            let transaction = self.open(top_xid, at)?;
            (transaction.scope, transaction.settled) = (transaction.scope.max(scope), None);
        }
        Ok(())
    }

    pub(super) fn end_command(&mut self, xid: u32, at: Lsn) {
        if let Some(altering) = self
            .open
            .get_mut(&xid)
            .filter(|it| it.scope > Scope::Nothing)
        {
            altering.settled.get_or_insert(at);
        }
    }

    /// Forgets the changes of the largest transactions, until half of the room is free.
    #[cold]
    fn evict(&mut self) {
        let mut all: Vec<_> = self.open.values_mut().collect();
        all.sort_unstable_by_key(|transaction| transaction.bytes());
        while self.bytes > self.bytes_max / 2
            && let Some(largest) = all.pop()
        {
            self.bytes -= largest.bytes();
            largest.changes = None;
        }
    }

    /// Takes out a transaction together with its subtransactions; `None` when it has done nothing here.
    pub(super) fn commit(&mut self, end: &End<'_>) -> Option<Transaction> {
        let mut parts = end.xids().filter_map(|xid| self.remove(xid));
        let first = parts.next()?;
        let mut parts: Vec<_> = parts.collect();
        if parts.is_empty() {
            return Some(Transaction {
                ties: Vec::new(),
                ..first
            });
        }
        parts.push(first);
        let own: BTreeSet<u32> = end.xids().collect();
        for part in parts.iter_mut().filter(|part| part.ties.len() < TIES_MAX) {
            part.ties.retain(|xid| own.contains(xid));
        }
        Some(Transaction {
            first: parts.iter().map(|part| part.first).min()?,
            scope: parts.iter().map(|part| part.scope).max()?,
            settled: parts.iter().find_map(|part| part.settled),
            changes: merge(&parts),
            ties: parts.into_iter().flat_map(|part| part.ties).collect(),
        })
    }

    pub(super) fn abort(&mut self, end: &End<'_>) {
        for xid in end.xids() {
            self.remove(xid);
        }
    }

    /// Forgets transactions that a crash has ended without a record.
    pub(super) fn abort_before(&mut self, oldest: u32) {
        self.open.retain(|xid, _| !precedes(*xid, oldest));
        self.bytes = self.open.values().map(Transaction::bytes).sum();
    }

    /// Takes memory back for the next transaction.
    pub(super) fn recycle(&mut self, changes: &mut Changes) {
        if self.spare.len() < SPARE_MAX && changes.bytes.capacity() <= SPARE_BYTES_MAX {
            changes.clear();
            self.spare.push(mem::take(changes));
        }
    }

    fn remove(&mut self, xid: u32) -> Option<Transaction> {
        let transaction = self.open.remove(&xid)?;
        self.bytes -= transaction.bytes();
        Some(transaction)
    }
}

fn merge(parts: &[Transaction]) -> Option<Changes> {
    let mut all = Vec::new();
    for part in parts {
        all.extend(part.changes.as_ref()?.iter());
    }
    // Stable: the rows of one record have one position.
    all.sort_by_key(|change| change.lsn);
    let mut merged = Changes::default();
    all.iter().for_each(|change| merged.push(change));
    Some(merged)
}
