//! Buffers the changes of open transactions until they end, like `reorderbuffer.c`.
//!
//! A full buffer is spilled to disk. If that is impossible, the largest transactions are evicted: only
//! the LSN of their first change is kept, and the WAL is reread from there when they commit.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use super::{
    catalog_rows::{FileNode, Scope, precedes},
    event::{Change, End, Kind},
    fallback::FallbackReason,
    fields::Fields,
    spill::Extent,
};
use crate::lsn::Lsn;

/// Maximum number of concurrently open transactions and subtransactions with changes. Each takes a
/// few hundred bytes.
const OPEN_MAX: usize = 250_000;

/// Maximum length of `Transaction::ties`. At this limit, the transaction is assumed to have a tie with one of its own
/// subtransactions.
const TIES_MAX: usize = 256;

/// The maximum number and total size of the buffers kept for reuse.
const SPARE_MAX: usize = 8;
const SPARE_BYTES_MAX: usize = 8 << 20;

/// Changes in WAL order, serialized into one buffer.
#[derive(Debug, Default)]
pub(super) struct Changes {
    bytes: Vec<u8>,
    /// The offset of the first unconsumed change.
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

    /// Returns the first unconsumed change, and the offset to pass to [`Self::take`] to consume it.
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

    /// Merges the serialized changes of several subtransactions into WAL order.
    pub(super) fn merge(parts: &[&[u8]]) -> Self {
        if let [only] = parts {
            return Self {
                bytes: only.to_vec(),
                at: 0,
            };
        }
        let mut all = Vec::new();
        for mut fields in parts.iter().copied().map(Fields) {
            all.extend(std::iter::from_fn(|| read(&mut fields)));
        }
        // The sort must be stable, because the rows of one record share an LSN.
        all.sort_by_key(|change| change.lsn);
        let mut merged = Self::default();
        all.iter().for_each(|change| merged.push(change));
        merged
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

/// The buffered state of one transaction.
#[derive(Debug)]
pub(super) struct Transaction {
    /// The start LSN of the transaction's first relevant record.
    pub(super) first: Lsn,
    /// `None` if the changes were evicted.
    pub(super) changes: Option<Changes>,
    /// The changes before `changes`, which are in the spill file.
    pub(super) spilled: Vec<Extent>,
    /// The scope of the transaction's system catalog changes.
    pub(super) scope: Scope,
    /// The LSN at which the last catalog-changing command ended. The end of a command in a
    /// subtransaction is not detected, which only costs performance.
    pub(super) ddl_end: Option<Lsn>,
    /// The IDs of other transactions with a change that starts where a logical message of this
    /// transaction ends.
    ///
    /// PostgreSQL sorts messages by end LSN and changes by start LSN, so the order of such a tie
    /// within one transaction is undefined. After the commit, only ties with the transaction's own
    /// subtransactions remain.
    pub(super) ties: Vec<u32>,
}

impl Transaction {
    fn bytes(&self) -> usize {
        self.buffered().map_or(0, <[u8]>::len)
    }

    fn buffered(&self) -> Option<&[u8]> {
        self.changes.as_ref().map(|it| it.bytes.as_slice())
    }
}

#[derive(Debug)]
pub(super) struct ReorderBuffer {
    open: BTreeMap<u32, Transaction>,
    bytes: usize,
    bytes_max: usize,
    spare: Vec<Changes>,
    /// The end LSN and the transaction ID of the last logical message.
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

    pub(super) fn set_limit(&mut self, bytes_max: usize) {
        if bytes_max < self.bytes_max {
            self.spare.clear();
        }
        self.bytes_max = bytes_max;
    }

    /// Returns the transaction that has a record at `at`, creating its entry if needed.
    #[inline]
    fn open(&mut self, xid: u32, at: Lsn) -> Result<&mut Transaction, FallbackReason> {
        if self.open.len() > OPEN_MAX {
            return Err(FallbackReason::Limit(
                "the number of open subtransactions is",
            ));
        }
        // Limit reuse, or thousands of small subtransactions could each hold a large buffer.
        let takes_spare = self.open.len() < SPARE_MAX;
        Ok(self.open.entry(xid).or_insert_with(|| Transaction {
            first: at,
            changes: Some(self.spare.pop_if(|_| takes_spare).unwrap_or_default()),
            spilled: Vec::new(),
            scope: Scope::Nothing,
            ddl_end: None,
            ties: Vec::new(),
        }))
    }

    #[inline]
    pub(super) fn push(
        &mut self,
        xid: u32,
        at: Lsn,
        change: &Change<'_>,
    ) -> Result<(), FallbackReason> {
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
        Ok(())
    }

    /// Records that a transaction or one of its subtransactions wrote a system catalog row.
    pub(super) fn alter(
        &mut self,
        top_xid: u32,
        at: Lsn,
        scope: Scope,
    ) -> Result<(), FallbackReason> {
        if scope > Scope::Nothing {
            let transaction = self.open(top_xid, at)?;
            (transaction.scope, transaction.ddl_end) = (transaction.scope.max(scope), None);
        }
        Ok(())
    }

    pub(super) fn end_command(&mut self, xid: u32, at: Lsn) {
        if let Some(altering) = self
            .open
            .get_mut(&xid)
            .filter(|it| it.scope > Scope::Nothing)
        {
            altering.ddl_end.get_or_insert(at);
        }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.bytes > self.bytes_max
    }

    pub(super) fn has_spilled(&self) -> bool {
        self.open.values().any(|it| !it.spilled.is_empty())
    }

    /// Returns the offset in the spill file after which no open transaction has changes.
    pub(super) fn spill_end(&self) -> u64 {
        let last = self.open.values().filter_map(|it| it.spilled.last());
        last.map(|it| it.bytes.end).max().unwrap_or(0)
    }

    pub(super) fn buffered(&self) -> Vec<&[u8]> {
        self.open
            .values()
            .filter_map(Transaction::buffered)
            .collect()
    }

    /// Records that [`Self::buffered`] was written at [`Self::spill_end`], and frees the buffer.
    pub(super) fn spilled(&mut self) {
        let run = self.spill_end();
        let mut end = run;
        for transaction in self.open.values_mut().filter(|it| it.bytes() > 0) {
            let bytes = end..end + transaction.bytes() as u64;
            end = bytes.end;
            let checksum = crc32c::crc32c(transaction.buffered().unwrap_or_default());
            transaction.spilled.push(Extent {
                run,
                bytes,
                checksum,
            });
            transaction.changes = Some(Changes::default());
        }
        self.bytes = 0;
    }

    /// Discards the changes of the largest transactions until half of the buffer is free.
    #[cold]
    pub(super) fn evict(&mut self) {
        let mut all: Vec<_> = self.open.values_mut().collect();
        all.sort_unstable_by_key(|transaction| transaction.bytes());
        while self.bytes > self.bytes_max / 2
            && let Some(largest) = all.pop()
        {
            self.bytes -= largest.bytes();
            (largest.changes, largest.spilled) = (None, Vec::new());
        }
    }

    /// Removes a transaction and merges its subtransactions into it. Returns `None` if none of them
    /// has an entry.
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
        let buffered: Option<Vec<_>> = parts.iter().map(Transaction::buffered).collect();
        let spilled = parts.iter().flat_map(|part| &part.spilled);
        Some(Transaction {
            first: parts.iter().map(|part| part.first).min()?,
            scope: parts.iter().map(|part| part.scope).max()?,
            ddl_end: parts.iter().find_map(|part| part.ddl_end),
            spilled: spilled.filter(|_| buffered.is_some()).cloned().collect(),
            changes: buffered.as_deref().map(Changes::merge),
            ties: parts.into_iter().flat_map(|part| part.ties).collect(),
        })
    }

    pub(super) fn abort(&mut self, end: &End<'_>) {
        for xid in end.xids() {
            self.remove(xid);
        }
    }

    /// Discards transactions older than `oldest`, which a crash ended without an abort record.
    pub(super) fn abort_before(&mut self, oldest: u32) {
        self.open.retain(|xid, _| !precedes(*xid, oldest));
        self.bytes = self.open.values().map(Transaction::bytes).sum();
    }

    /// Keeps a buffer for reuse by a later transaction.
    pub(super) fn recycle(&mut self, changes: &mut Changes) {
        let kept: usize = self.spare.iter().map(|it| it.bytes.capacity()).sum();
        let kept_max = SPARE_BYTES_MAX.min(self.bytes_max / 2);
        if self.spare.len() < SPARE_MAX && kept + changes.bytes.capacity() <= kept_max {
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
