//! The WAL reader's state machine. It consumes WAL bytes and produces pgoutput messages, one
//! [`Step`] at a time.
//!
//! # Invariants
//!
//! - Until it returns a [`FallbackReason`], the reader produces the same messages as pgoutput for the same
//!   WAL, in the same order.
//! - After loading a catalog, the reader sends nothing until that catalog includes every schema
//!   change whose commit it has read. This matters because a commit is in the WAL before other
//!   sessions can see it.
//! - Memory use is bounded regardless of transaction size.

use std::{collections::BTreeSet, mem, ops::Range};

use super::{
    catalog::{Catalog, Rows},
    catalog_rows::{CatalogRows, FileNode, Scope, precedes},
    event::{End, Event},
    fallback::FallbackReason,
    fields::words,
    format::{Format, WalLayout},
    output::{Definitions, Output, Written},
    past::{Past, Probe},
    records::{Record, Records},
    reorder::{Changes, ReorderBuffer},
    spill::Spilled,
    validity::TransactionEnds,
};
use crate::{
    decode::pgoutput::{Begin, Commit},
    lsn::Lsn,
};

/// Maximum number of remembered commits that changed only unknown relations. One more triggers a
/// catalog reload.
const DEFERRED_MAX: usize = 4_096;

/// The number of transactions after which the catalog is reloaded even if it has not changed.
const SNAPSHOT_AGE_MAX: u32 = 1 << 29;

/// A transaction that has spilled more bytes than this is not probed, because a probe decodes the whole transaction.
const PROBED_BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Copy, Debug)]
pub struct WalReaderOptions {
    pub format: Format,
    pub layout: WalLayout,
    /// The OID of the database to decode. Changes of other databases are discarded.
    pub database: u32,
    /// The slot's `restart_lsn`. No required transaction has a change before it.
    pub restart: Lsn,
    /// Transactions that commit before this LSN are skipped.
    pub start: Lsn,
    /// Maximum bytes of buffered changes of open transactions.
    pub buffer_bytes_max: usize,
}

/// The caller's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Consume [`WalReader::message`].
    Message,
    /// Supply more WAL.
    Read,
    /// Discard the remaining input and supply WAL starting at [`WalReader::next_lsn`].
    Rewind,
    /// Call [`WalReader::load_catalog`] with a catalog whose snapshot sees this transaction.
    LoadCatalog(u32),
    /// Like `LoadCatalog`, but call [`WalReader::dismiss`] instead if this transaction belongs to another
    /// database or has not written its commit record yet.
    LoadCatalogIfCommitted(u32),
    /// Have pgoutput decode a row, and call [`WalReader::probed`].
    Probe(Probe),
    /// Have pgoutput decode the transaction, and call [`WalReader::found_next_row`]. A table rewrite
    /// logs ordinary inserts, which pgoutput does not send.
    FindNextRow(Probe),
    /// Write [`WalReader::buffered`] to the spill file at this offset and call
    /// [`WalReader::spilled`], or call [`WalReader::evict`].
    Spill(u64),
    /// Pass this range of the spill file to [`WalReader::unspill`].
    Unspill(Range<u64>),
}

/// Decodes physical WAL into pgoutput messages.
#[derive(Debug)]
pub struct WalReader {
    records: Records,
    decoding: Decoding,
}

/// The decoding state. It is separate from `Records` because each record borrows from that.
#[derive(Debug)]
struct Decoding {
    options: WalReaderOptions,
    definitions: Definitions,
    /// Transactions that the catalog must see before anything more is sent.
    outdated_by: Vec<u32>,
    /// Committed transactions that changed only relations unknown to the catalog. The next catalog
    /// must see them.
    deferred: Vec<u32>,
    /// Transactions that the catalog does not see and that may have committed before the first
    /// record.
    undecided: Vec<u32>,
    schema_change_count: u64,
    open: ReorderBuffer,
    sending: Option<Sending>,
    output: Output,
    /// The end of the furthest record read.
    furthest: Lsn,
}

/// The committed transaction that is being sent.
#[derive(Debug)]
struct Sending {
    xid: u32,
    commit: Commit,
    first: Lsn,
    /// The changes to send next. `spilled` follows them, and then `tail`.
    changes: Changes,
    spilled: Spilled,
    tail: Option<Changes>,
    is_large: bool,
    /// The transaction's IDs, while the WAL is being reread for its evicted changes.
    replayed: Option<BTreeSet<u32>>,
}

impl WalReaderOptions {
    /// Starts reading at the beginning of the page that contains `first`, because the page header
    /// identifies the format.
    const fn records_from(&self, first: Lsn) -> Records {
        let page = Lsn(first.0 - first.0 % self.layout.page_bytes);
        Records::new(self.layout, Some(self.format.magic), page, first)
    }
}

impl WalReader {
    /// Creates a reader that needs WAL starting at [`Self::next_lsn`].
    #[must_use]
    pub fn new(options: WalReaderOptions, facts: &CatalogRows) -> Self {
        Self {
            records: options.records_from(options.restart),
            decoding: Decoding {
                options,
                definitions: Definitions {
                    catalog: Catalog::new(facts),
                    past: Past::new(facts, options.restart),
                    ended: TransactionEnds::default(),
                },
                outdated_by: Vec::new(),
                deferred: Vec::new(),
                undecided: Vec::new(),
                schema_change_count: 0,
                open: ReorderBuffer::new(options.buffer_bytes_max),
                sending: None,
                output: Output::default(),
                furthest: options.restart,
            },
        }
    }

    /// Returns the LSN of the next byte that the reader needs.
    #[must_use]
    pub const fn next_lsn(&self) -> Lsn {
        self.records.at()
    }

    /// Returns the LSN before which every transaction was sent or skipped.
    #[must_use]
    pub fn passed(&self) -> Lsn {
        let sending = self.decoding.sending.as_ref();
        sending.map_or(self.decoding.furthest, |it| it.commit.commit_lsn)
    }

    /// Returns whether a transaction still has messages to send.
    #[must_use]
    pub const fn is_in_transaction(&self) -> bool {
        self.decoding.sending.is_some()
    }

    /// Returns whether the transaction that is being sent exceeded the reorder buffer.
    #[must_use]
    pub fn is_in_large_transaction(&self) -> bool {
        self.decoding.sending.as_ref().is_some_and(|it| it.is_large)
    }

    /// Returns the end of the furthest record read. After a fallback, the slot decodes at least up
    /// to this LSN.
    #[must_use]
    pub const fn furthest(&self) -> Lsn {
        self.decoding.furthest
    }

    /// Returns the message of the last [`Step::Message`].
    #[must_use]
    pub fn message(&self) -> &[u8] {
        &self.decoding.output.message
    }

    /// Frees the memory of the last message.
    pub fn release_message(&mut self) {
        self.decoding.output.message = Vec::new();
    }

    /// Changes the limit for the changes of open transactions, and falls back at rows above `row_bytes_max`.
    pub fn set_limits(&mut self, buffer_bytes_max: usize, row_bytes_max: usize) {
        self.decoding.open.set_limit(buffer_bytes_max);
        self.decoding.output.toast.set_limit(row_bytes_max);
    }

    /// Replaces the catalog with a newer one.
    pub fn load_catalog(&mut self, facts: &CatalogRows) {
        let decoding = &mut self.decoding;
        let Definitions { catalog, past, .. } = &mut decoding.definitions;
        (*catalog, *past) = (Catalog::new(facts), Past::new(facts, past.last_change));
        decoding.output.descriptions.clear();
        decoding.schema_change_count += 1;
        decoding.outdated_by.append(&mut decoding.deferred);
        for xids in [&mut decoding.outdated_by, &mut decoding.undecided] {
            xids.retain(|xid| !facts.snapshot.sees(*xid));
        }
    }

    /// Completes a [`Step::Probe`]. `messages` are pgoutput's Relation and row messages, or `None` if the probe could
    /// not run. A row message may be truncated after its relation ID.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::step`] if the messages do not prove the row's definition.
    pub fn probed(
        &mut self,
        probe: &Probe,
        messages: Option<&[Vec<u8>]>,
    ) -> Result<(), FallbackReason> {
        let Definitions {
            catalog,
            past,
            ended,
        } = &mut self.decoding.definitions;
        let rows = messages.and_then(|messages| past.learn(probe, messages, ended));
        if let Rows::Published(table) = rows.ok_or_else(|| undefined(catalog, probe.file))? {
            self.decoding
                .output
                .descriptions
                .entry(table.oid)
                .or_default();
        }
        Ok(())
    }

    /// Completes a [`Step::FindNextRow`]. `next` is the start of the next row or commit that pgoutput
    /// sends. It is `None` if the probe could not be made.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::step`] if pgoutput may send the probe's own row.
    pub fn found_next_row(
        &mut self,
        probe: &Probe,
        next: Option<Lsn>,
    ) -> Result<(), FallbackReason> {
        let Definitions { catalog, past, .. } = &mut self.decoding.definitions;
        let next = next.filter(|next| *next >= probe.row.end);
        past.skip_rows(
            probe.file,
            next.ok_or_else(|| undefined(catalog, probe.file))?,
        );
        Ok(())
    }

    /// Returns the bytes to write for a [`Step::Spill`], in order.
    #[must_use]
    pub fn buffered(&self) -> Vec<&[u8]> {
        self.decoding.open.buffered()
    }

    /// Completes a [`Step::Spill`].
    pub fn spilled(&mut self) {
        self.decoding.open.spilled();
    }

    /// Declines a [`Step::Spill`]. The largest transactions then need a [`Step::Rewind`].
    pub fn evict(&mut self) {
        self.decoding.open.evict();
    }

    /// Returns whether the spill file is still needed. Call this after a [`Step::Read`].
    #[must_use]
    pub fn has_spilled(&self) -> bool {
        self.decoding.open.has_spilled()
    }

    /// Completes a [`Step::Unspill`].
    ///
    /// # Errors
    ///
    /// Fails like [`Self::step`] if these are not the bytes that were spilled.
    pub fn unspill(&mut self, bytes: &[u8]) -> Result<(), FallbackReason> {
        let (what, at) = ("the spill file", self.decoding.furthest);
        let malformed = || FallbackReason::Malformed { what, at };
        let sending = self.decoding.sending.as_mut().ok_or_else(malformed)?;
        sending.changes = Changes::merge(&sending.spilled.take_run(bytes).ok_or_else(malformed)?);
        Ok(())
    }

    /// Stops waiting for the transaction of a [`Step::LoadCatalogIfCommitted`].
    pub fn dismiss(&mut self, xid: u32) {
        self.decoding.undecided.retain(|it| *it != xid);
    }

    /// Returns a counter that increases at each schema change and at each old row of a partition with a default.
    /// pgoutput itself may be wrong there, so comparing with its output proves nothing.
    #[must_use]
    pub const fn incomparable_count(&self) -> u64 {
        self.decoding.schema_change_count + self.decoding.output.partition_default_count
    }

    /// Makes every table send its Relation message again before its next row, as on a new
    /// connection.
    pub fn describe_again(&mut self) {
        self.decoding.definitions.catalog.describe_again();
        self.decoding.definitions.past.describe_again();
    }

    /// Skips the rest of the transaction that caused a fallback, and returns its commit LSN.
    /// Returns `None` if the fallback was caused by the WAL itself.
    pub fn skip_transaction(&mut self) -> Option<Lsn> {
        let sending = self.decoding.sending.take_if(|it| it.replayed.is_none())?;
        self.decoding.output.commit(sending.commit);
        Some(sending.commit.commit_lsn)
    }

    /// Runs until the caller must act. Removes the consumed bytes from `input`.
    ///
    /// # Errors
    ///
    /// May return a [`FallbackReason`] even in the middle of a transaction. The reader is then unusable
    /// unless that transaction is skipped.
    pub fn step(&mut self, input: &mut &[u8]) -> Result<Step, FallbackReason> {
        let decoding = &mut self.decoding;
        loop {
            if let Some(step) = decoding.send()? {
                return Ok(step);
            }
            let Some(record) = self.records.next(input)? else {
                return Ok(Step::Read);
            };
            if let Some(step) = decoding.take(&record)? {
                if let (Step::Rewind, Some(sending)) = (&step, &decoding.sending) {
                    self.records = decoding.options.records_from(sending.first);
                }
                return Ok(step);
            }
        }
    }
}

impl Decoding {
    /// Writes the next pending message.
    #[inline]
    fn send(&mut self) -> Result<Option<Step>, FallbackReason> {
        if let Some(&xid) = self.outdated_by.first() {
            return Ok(Some(Step::LoadCatalog(xid)));
        }
        if let Some(&xid) = self.undecided.first() {
            return Ok(Some(Step::LoadCatalogIfCommitted(xid)));
        }
        let Some(sending) = &mut self.sending else {
            return Ok(None);
        };
        loop {
            let Some((change, next)) = sending.changes.peek() else {
                if let Some(range) = sending.spilled.next_range() {
                    sending.changes = Changes::default();
                    return Ok(Some(Step::Unspill(range)));
                }
                let Some(tail) = sending.tail.take() else {
                    break;
                };
                sending.changes = tail;
                continue;
            };
            match self.output.change(&change, &mut self.definitions)? {
                Written::Nothing => sending.changes.take(next),
                Written::Message => {
                    sending.changes.take(next);
                    return Ok(Some(Step::Message));
                }
                Written::Preface => return Ok(Some(Step::Message)),
                Written::UnknownFile if self.definitions.catalog.snapshot.sees(sending.xid) => {
                    return Err(FallbackReason::TableGone);
                }
                Written::UnknownFile => return Ok(Some(Step::LoadCatalog(sending.xid))),
                Written::Undefined(file, lsn) => {
                    let row = self.output.last_row..lsn;
                    return sending.probe(file, row, &mut self.definitions).map(Some);
                }
            }
        }
        if sending.replayed.is_some() {
            sending.changes.clear();
            return Ok(None);
        }
        self.open.recycle(&mut sending.changes);
        let is_written = self.output.commit(sending.commit);
        self.sending = None;
        Ok(is_written.then_some(Step::Message))
    }

    #[inline]
    fn take(&mut self, record: &Record<'_>) -> Result<Option<Step>, FallbackReason> {
        let Some(event) = Event::of(record, self.options.format, self.options.database) else {
            return Err(FallbackReason::Malformed {
                what: "the content of a record",
                at: record.lsn,
            });
        };
        if let Some(sending) = &mut self.sending {
            sending.replay(record, event);
            return Ok(None);
        }
        let (xid, at) = (record.xid, record.lsn);
        let is_first = mem::replace(&mut self.furthest, record.end) == self.options.restart;
        match event {
            Event::Change(change) => self.open.push(xid, at, &change)?,
            Event::Inserts(mut rows) => rows.try_for_each(|row| self.open.push(xid, at, &row))?,
            Event::Commit(commit) => return self.commit(record, &commit),
            Event::Abort(abort) => self.open.abort(&abort),
            Event::Catalog { top_xid, file } => {
                self.open
                    .alter(top_xid, at, self.definitions.catalog.scope_of(file))?;
            }
            Event::CommandEnd => self.open.end_command(xid, at),
            Event::Running { oldest, xids } => {
                // A slot restarts at a running-transactions record. A listed transaction that is
                // still invisible may have committed a schema change before that record and be
                // waiting for a synchronous standby.
                let unseen = |xid: &u32| is_first && !self.definitions.catalog.snapshot.sees(*xid);
                self.undecided.extend(words(xids).filter(unseen));
                // Transaction IDs wrap around: an old snapshot would seem to see new transactions.
                if precedes(
                    self.definitions
                        .catalog
                        .snapshot
                        .xmax
                        .wrapping_add(SNAPSHOT_AGE_MAX),
                    oldest,
                ) {
                    self.outdated_by.push(oldest.wrapping_sub(1));
                }
                self.open.abort_before(oldest);
                self.definitions.ended.all_before(oldest, at);
            }
            Event::Message(message) if at >= self.options.start => {
                self.output.logical(&message, false);
                return Ok(Some(Step::Message));
            }
            // This applies even before `start`, because the record may belong to a transaction that
            // commits later.
            Event::Unknown => {
                let (manager, info) = (record.manager, record.info);
                return Err(FallbackReason::UnknownRecord { manager, info, at });
            }
            Event::Message(_) | Event::Nothing => {}
        }
        Ok(self
            .open
            .is_full()
            .then(|| Step::Spill(self.open.spill_end())))
    }

    fn commit(
        &mut self,
        record: &Record<'_>,
        end: &End<'_>,
    ) -> Result<Option<Step>, FallbackReason> {
        let transaction = self.open.commit(end);
        let is_wanted = record.lsn >= self.options.start;
        let scope = match &transaction {
            // The transaction may have begun before the first record that was read.
            _ if !is_wanted && end.has_invalidations() => Scope::Anything,
            Some(transaction) => transaction.scope,
            None => Scope::Nothing,
        };
        if scope > Scope::Nothing {
            end.xids()
                .for_each(|xid| self.definitions.ended.commit(xid, record.lsn));
            self.record_schema_change(end, record.lsn, scope);
        }
        let Some(transaction) = transaction.filter(|_| is_wanted) else {
            return Ok(None);
        };
        self.definitions.ended.send(record.lsn, transaction.ddl_end);
        self.definitions.past.begin(record.lsn);
        let is_ordered = transaction.ties.is_empty();
        let is_evicted = transaction.changes.is_none() && is_ordered;
        self.output.begin(Begin {
            final_lsn: record.lsn,
            commit_time: end.time,
            xid: end.xid,
        });
        let spilled = Spilled::new(transaction.spilled);
        let mut tail = transaction.changes;
        self.sending = Some(Sending {
            xid: end.xid,
            commit: Commit {
                commit_lsn: record.lsn,
                end_lsn: record.end,
                commit_time: end.time,
            },
            first: transaction.first,
            changes: tail.take_if(|_| spilled.is_empty()).unwrap_or_default(),
            is_large: is_evicted || spilled.byte_count() > PROBED_BYTES_MAX,
            spilled,
            tail,
            replayed: is_evicted.then(|| end.xids().collect()),
        });
        if !is_ordered {
            return Err(FallbackReason::Order);
        }
        Ok(is_evicted.then_some(Step::Rewind))
    }

    fn record_schema_change(&mut self, end: &End<'_>, at: Lsn, scope: Scope) {
        let is_known = self.definitions.catalog.is_outdated_by(end, scope);
        self.definitions.past.schema_changed(at, is_known);
        self.schema_change_count += u64::from(is_known);
        if self.definitions.catalog.snapshot.sees(end.xid) {
            return;
        }
        if is_known || self.deferred.len() >= DEFERRED_MAX {
            self.outdated_by.push(end.xid);
        } else {
            self.deferred.push(end.xid);
        }
    }
}

/// Explains why the rows of a file have no definition.
fn undefined(catalog: &mut Catalog, file: FileNode) -> FallbackReason {
    let name = catalog.by_node(file).map(|it| it.name.clone());
    name.map_or(FallbackReason::TableGone, FallbackReason::TableChanged)
}

impl Sending {
    #[cold]
    fn probe(
        &self,
        file: FileNode,
        row: Range<Lsn>,
        definitions: &mut Definitions,
    ) -> Result<Step, FallbackReason> {
        let Definitions {
            catalog,
            past,
            ended,
        } = definitions;
        let commit = self.commit.commit_lsn..self.commit.end_lsn;
        let probe = Probe { commit, row, file };
        if !self.is_large && past.can_probe(self.first, ended) {
            Ok(Step::Probe(probe))
        } else if !self.is_large && past.may_be_rewrite(file) {
            Ok(Step::FindNextRow(probe))
        } else {
            Err(undefined(catalog, file))
        }
    }

    /// Processes a record during a reread. Only this transaction's changes are collected, because
    /// all other records were handled in the first pass.
    fn replay(&mut self, record: &Record<'_>, event: Event<'_>) {
        self.replayed
            .take_if(|_| record.lsn >= self.commit.commit_lsn);
        if !self
            .replayed
            .as_ref()
            .is_some_and(|xids| xids.contains(&record.xid))
        {
            return;
        }
        if let Event::Change(change) = event {
            self.changes.push(&change);
        } else if let Event::Inserts(rows) = event {
            rows.for_each(|row| self.changes.push(&row));
        }
    }
}
