//! Decodes one source's pgoutput messages into batches of change log entries.
//!
//! The decoder holds the open transaction, the connection's relations, the batch being filled and
//! the last entry's checkpoint. It does no I/O and never blocks. The caller feeds it messages, and
//! takes a batch when [`Decoder::is_full`] returns true or no more input is available. Memory use
//! is one batch plus one row, regardless of transaction size.
//!
//! # Invariants
//!
//! - Checkpoints are strictly increasing, including across connections. Entries at or before the
//!   change log's tail are dropped and counted, so rereading the same WAL adds no duplicates.
//! - `seq` counts every change that the server sends for a transaction, whether written or dropped.
//! - `resume_lsn` never decreases.
//! - All positions are change log positions, not server LSNs. See [`crate::slot::history`].
//!
//! An empty transaction, which PostgreSQL 14 sends, produces no entries, because Begin is written
//! only with the first change. Such entries would be useless and would fill an idle database's
//! change log. Later PostgreSQL versions omit empty transactions too. `resume_lsn` still advances
//! past them.

mod error;

use pgcapture_proto::pgcapture as wire;
use prost::Message as _;

pub use error::DecodeError;

use crate::{
    checkpoint::Checkpoint,
    decode::{
        charset::escape_invalid_utf8,
        encode::{ChangeLength, RowChange, RowScratch, put_change},
        pgoutput::{Begin, Commit, Logical, Message, OldTuple, ParseError, Truncate, Tuple},
        relations::{Operation, Relation, Relations},
        schema_watch::SchemaWatch,
        transcode::with_names,
    },
    log::batch::{BATCH_ENTRIES_MAX, Batch, BatchBuilder, EntryKind},
    lsn::{Lsn, PgTime},
    slot::history::{Branch, History},
};

/// One message can add two entries: the deferred Begin and the change.
const ENTRIES_PER_MESSAGE_MAX: u32 = 2;

/// The gap reason for transactions that were undone when the server's history diverged.
pub const DIVERGED: &str = "history_diverged";

/// Sorts after every entry with the same LSN. No transaction has this many changes.
const SEQ_LAST: u32 = u32::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecoderOptions {
    /// Maximum entry size of a row or logical message. A larger one is an error.
    pub row_bytes_max: usize,
}

/// Turns pgoutput messages into batches.
#[derive(Debug)]
pub struct Decoder {
    options: DecoderOptions,
    relations: Relations,
    schema: SchemaWatch,
    builder: BatchBuilder,
    scratch: RowScratch,
    transaction: Option<OpenTransaction>,
    /// Commit LSN of the last transaction of this connection.
    previous_commit: Option<Lsn>,
    /// The last entry that was already in the change log or has been written since.
    last: Option<Checkpoint>,
    resume_lsn: Lsn,
    commit_time: PgTime,
    counters: DecoderCounters,
    history: History,
    /// According to the change log, no transaction commits between its last entry and this LSN.
    quiet_until: Lsn,
    /// The last checkpoint written by the Go program, whose `seq` counts only rows.
    legacy_tail: Option<Checkpoint>,
}

/// The transaction between Begin and Commit.
#[derive(Clone, Copy, Debug)]
struct OpenTransaction {
    begin: Begin,
    /// `seq` of the last change received. 0 before the first.
    seq: u32,
    /// Rows received so far. Counted only in the transaction that contains `legacy_tail`.
    rows: u32,
}

/// Counters since the decoder was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DecoderCounters {
    /// INSERTs written.
    pub insert_count: u64,
    /// UPDATEs written.
    pub update_count: u64,
    /// DELETEs written.
    pub delete_count: u64,
    /// TRUNCATEs written.
    pub truncate_count: u64,
    /// Logical messages written.
    pub logical_count: u64,
    /// Transactions whose commit was written.
    pub transaction_count: u64,
    /// Empty transactions, which produce no entries.
    pub empty_transaction_count: u64,
    /// Entries dropped because they are already in the change log.
    pub dropped_count: u64,
    /// Bytes of pgoutput messages read.
    pub byte_count: u64,
}

impl DecoderCounters {
    /// Returns the total of INSERTs, UPDATEs and DELETEs written.
    #[must_use]
    pub const fn row_count(&self) -> u64 {
        self.insert_count + self.update_count + self.delete_count
    }
}

impl Decoder {
    /// Creates a decoder that continues a change log.
    ///
    /// `tail` is the change log's last entry. Everything at or before it is dropped. `resume_lsn`
    /// is where replication starts, or zero for a new change log.
    #[must_use]
    pub fn new(options: DecoderOptions, tail: Option<Checkpoint>, resume_lsn: Lsn) -> Self {
        Self {
            options,
            relations: Relations::default(),
            schema: SchemaWatch::default(),
            builder: BatchBuilder::default(),
            scratch: RowScratch::default(),
            transaction: None,
            previous_commit: None,
            last: tail,
            resume_lsn,
            commit_time: PgTime::default(),
            counters: DecoderCounters::default(),
            history: History::default(),
            quiet_until: resume_lsn,
            legacy_tail: None,
        }
    }

    /// Continues a change log written by the Go program, whose `seq` counts only rows. If that
    /// change log ends inside a transaction, the normal numbering would duplicate one row for each
    /// earlier TRUNCATE in it.
    #[must_use]
    pub const fn after_legacy_log(mut self) -> Self {
        self.legacy_tail = self.last;
        self
    }

    /// Sets the server history, which maps server LSNs to change log positions.
    #[must_use]
    pub fn with_history(mut self, history: History) -> Self {
        self.history = history;
        self
    }

    /// Prepares for a new message stream that starts at [`Self::resume_lsn`], such as a new
    /// connection or another call of a slot function.
    ///
    /// The server describes its relations again and resends an interrupted transaction from its
    /// Begin. Entries that were already written are then dropped. Entries not yet taken are kept.
    pub fn restart_stream(&mut self) {
        self.relations.clear();
        self.transaction = None;
        self.previous_commit = None;
    }

    /// Decodes one pgoutput message.
    ///
    /// # Errors
    ///
    /// After an error, the entries written before this message can still be taken. The decoder must
    /// then be discarded, or reset with [`Self::restart_stream`].
    #[inline]
    pub fn decode(&mut self, message: &[u8]) -> Result<(), DecodeError> {
        self.counters.byte_count += message.len() as u64;
        match Message::parse(message) {
            Ok(parsed) => self.handle(parsed),
            Err(ParseError::NotUtf8 { .. }) => self.decode_with_escaped_names(message),
            Err(source) => Err(self.malformed(source)),
        }
    }

    /// Returns the schema changes detected in Relation messages since the last call.
    pub fn take_schema_changes(&mut self) -> Vec<String> {
        self.schema.take()
    }

    /// Sets the key columns of a relation that the server described without a key. See
    /// [`crate::decode::relations::full_identity_relation`].
    pub fn set_key(&mut self, relation: u32, key: &[String]) {
        self.relations.set_key(relation, key);
    }

    #[inline]
    fn handle(&mut self, parsed: Message<'_>) -> Result<(), DecodeError> {
        match parsed {
            Message::Insert(insert) => self.row(
                insert.relation_id,
                Operation::Insert,
                Some(insert.new),
                None,
            ),
            Message::Update(update) => self.row(
                update.relation_id,
                Operation::Update,
                Some(update.new),
                update.old,
            ),
            Message::Delete(delete) => self.row(
                delete.relation_id,
                Operation::Delete,
                None,
                Some(delete.old),
            ),
            Message::Begin(begin) => self.begin(begin),
            Message::Commit(commit) => self.commit(commit),
            Message::Relation(relation) => {
                let relation = Relation::new(&relation);
                self.schema.observe(&relation);
                self.relations
                    .insert(relation)
                    .map_err(|source| DecodeError::TooManyRelations {
                        lsn: self.lsn(),
                        source,
                    })
            }
            Message::Truncate(truncate) => self.truncate(truncate),
            Message::Logical(logical) if logical.is_transactional => {
                self.transactional_message(logical)
            }
            Message::Logical(logical) => self.standalone_message(logical),
            // The consumer protocol has no equivalent of these messages.
            Message::Origin(_) | Message::Type(_) => Ok(()),
        }
    }

    /// Decodes a message whose identifiers are not valid UTF-8, after escaping the invalid bytes.
    /// This occurs in databases that do not enforce an encoding.
    #[cold]
    fn decode_with_escaped_names(&mut self, message: &[u8]) -> Result<(), DecodeError> {
        let readable = with_names(message, escape_invalid_utf8).unwrap_or_default();
        match Message::parse(&readable) {
            Ok(parsed) => self.handle(parsed),
            Err(source) => Err(self.malformed(source)),
        }
    }

    #[cold]
    fn malformed(&self, source: ParseError) -> DecodeError {
        let lsn = self.lsn();
        DecodeError::Malformed { lsn, source }
    }

    /// Records that the server has sent everything before `to`. Between transactions, this may
    /// cross into another branch of the server's history. A gap entry then notifies consumers,
    /// unless no transaction was undone.
    pub fn advance_to(&mut self, to: Lsn) {
        let reached = self
            .last
            .map_or(Lsn::ZERO, |last| last.lsn)
            .max(self.resume_lsn);
        if self.transaction.is_some() || to.incarnation() <= reached.incarnation() {
            return;
        }
        let crossed: Vec<Branch> = self.history.crossed(reached, to).cloned().collect();
        for branch in crossed {
            if let Some((checkpoint, gap)) = divergence_gap(&branch) {
                self.push(checkpoint, EntryKind::Gap, wire::message::Type::Gap(gap));
            }
            self.resume_lsn = self.resume_lsn.max(branch.position());
            self.quiet_until = Lsn::ZERO;
        }
    }

    /// Returns whether the batch should be taken before the next message.
    #[must_use]
    #[inline]
    pub fn is_full(&self) -> bool {
        self.builder.is_full()
            || self.builder.entry_count() + ENTRIES_PER_MESSAGE_MAX > BATCH_ENTRIES_MAX
    }

    /// Takes the entries written since the last call, if any.
    pub fn take(&mut self) -> Option<Batch> {
        if self.builder.is_empty() {
            return None;
        }
        Some(self.builder.finish(self.resume_lsn, self.commit_time))
    }

    #[must_use]
    pub const fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns whether all entries have been taken and no transaction is open. Only then can a
    /// keepalive's LSN be used as the change log's progress.
    #[must_use]
    pub const fn is_quiet(&self) -> bool {
        self.transaction.is_none() && self.builder.is_empty()
    }

    /// Returns the last entry that was already in the change log or has been written since.
    #[must_use]
    pub const fn last_checkpoint(&self) -> Option<Checkpoint> {
        self.last
    }

    /// Returns the LSN from which the server must resend to cover everything not yet written.
    #[must_use]
    pub const fn resume_lsn(&self) -> Lsn {
        self.resume_lsn
    }

    /// Returns the commit time of the newest transaction seen, or zero before the first.
    #[must_use]
    pub const fn commit_time(&self) -> PgTime {
        self.commit_time
    }

    #[must_use]
    pub const fn counters(&self) -> &DecoderCounters {
        &self.counters
    }

    /// Returns the LSN for error messages: the open transaction's commit LSN, or else the stream
    /// position.
    fn lsn(&self) -> Lsn {
        self.transaction
            .map_or(self.resume_lsn, |open| open.begin.final_lsn)
    }

    fn begin(&mut self, begin: Begin) -> Result<(), DecodeError> {
        let begin = Begin {
            final_lsn: self.history.position(begin.final_lsn),
            ..begin
        };
        if let Some(open) = self.transaction {
            return Err(DecodeError::BeginInsideTransaction {
                lsn: begin.final_lsn,
                open: open.begin.final_lsn,
            });
        }
        if let Some(previous) = self.previous_commit
            && begin.final_lsn <= previous
        {
            return Err(DecodeError::CommitOrder {
                lsn: begin.final_lsn,
                previous,
            });
        }
        self.advance_to(begin.final_lsn);
        self.transaction = Some(OpenTransaction {
            begin,
            seq: 0,
            rows: 0,
        });
        self.resume_lsn = self.resume_lsn.max(begin.final_lsn);
        self.commit_time = begin.commit_time;
        Ok(())
    }

    fn commit(&mut self, commit: Commit) -> Result<(), DecodeError> {
        let commit = Commit {
            commit_lsn: self.history.position(commit.commit_lsn),
            end_lsn: self.history.position_of_end(commit.end_lsn),
            ..commit
        };
        let Some(open) = self.transaction.take() else {
            return Err(DecodeError::OutsideTransaction {
                lsn: commit.commit_lsn,
                what: "a Commit",
            });
        };
        let lsn = open.begin.final_lsn;
        if commit.commit_lsn != lsn {
            return Err(DecodeError::CommitMismatch {
                lsn,
                found: commit.commit_lsn,
            });
        }
        if open.seq == 0 {
            self.counters.empty_transaction_count += 1;
        } else {
            let checkpoint = Checkpoint::new(lsn, next_seq(lsn, open.seq)?);
            let message = wire::message::Type::Commit(wire::Commit {
                commit_lsn: lsn.0,
                end_lsn: commit.end_lsn.0,
                commit_time: wire_time(commit.commit_time),
            });
            if self.push(checkpoint, EntryKind::Commit, message) {
                self.counters.transaction_count += 1;
            }
        }
        self.previous_commit = Some(lsn);
        self.resume_lsn = self.resume_lsn.max(commit.end_lsn);
        Ok(())
    }

    #[inline]
    fn row(
        &mut self,
        relation_id: u32,
        operation: Operation,
        new: Option<Tuple<'_>>,
        old: Option<OldTuple<'_>>,
    ) -> Result<(), DecodeError> {
        let checkpoint = self.next_change("a row")?;
        if self.drops(checkpoint, true) {
            return Ok(());
        }
        let lsn = checkpoint.lsn;
        let Some(relation) = self.relations.get(relation_id) else {
            return Err(DecodeError::UnknownRelation {
                lsn,
                id: relation_id,
            });
        };
        let row = RowChange {
            relation,
            operation,
            new,
            old,
        };
        let small = row.write_small(&mut self.scratch);
        let small = small.map_err(|source| DecodeError::row(lsn, relation, source))?;
        let length = match small {
            Some(change) => ChangeLength::of(change),
            None => row
                .length()
                .map_err(|source| DecodeError::row(lsn, relation, source))?,
        };
        let bytes = length.message();
        if bytes > self.options.row_bytes_max {
            let limit = self.options.row_bytes_max;
            return Err(DecodeError::row_too_large(lsn, relation, bytes, limit));
        }
        let buffer = self
            .builder
            .start_entry(checkpoint, EntryKind::Change, bytes);
        match small {
            Some(change) => put_change(change, buffer),
            None => row.write(length, buffer),
        }
        self.last = Some(checkpoint);
        match operation {
            Operation::Insert => self.counters.insert_count += 1,
            Operation::Update => self.counters.update_count += 1,
            Operation::Delete => self.counters.delete_count += 1,
        }
        Ok(())
    }

    /// Truncates and logical messages are rare, so prost encodes them. Only rows and transactions
    /// justify specialised code.
    fn truncate(&mut self, truncate: Truncate<'_>) -> Result<(), DecodeError> {
        let checkpoint = self.next_change("a Truncate")?;
        if self.drops(checkpoint, false) {
            return Ok(());
        }
        let mut relations = Vec::with_capacity(truncate.relation_ids().len());
        for id in truncate.relation_ids() {
            let relation = self.relations.get(id).ok_or(DecodeError::UnknownRelation {
                lsn: checkpoint.lsn,
                id,
            })?;
            relations.push(wire::Relation {
                schema: relation.schema.clone(),
                table: relation.table.clone(),
            });
        }
        let message = wire::message::Type::Truncate(wire::Truncate {
            relations,
            cascade: truncate.is_cascade,
            restart_identity: truncate.restarts_identity,
        });
        self.write(checkpoint, EntryKind::Truncate, message);
        self.counters.truncate_count += 1;
        Ok(())
    }

    fn transactional_message(&mut self, logical: Logical<'_>) -> Result<(), DecodeError> {
        let checkpoint = self.next_change("a transactional message")?;
        self.logical(checkpoint, logical)
    }

    /// Returns whether the Go program has already written or skipped the current change, based on
    /// its row count. New entries use the normal `seq`, which is never lower than that count.
    #[cold]
    fn is_in_legacy_log(&mut self, end: Checkpoint, is_row: bool) -> bool {
        let open = self.transaction.as_mut();
        let Some(open) = open.filter(|open| open.begin.final_lsn == end.lsn) else {
            return false;
        };
        let is_old = open.rows < end.seq;
        open.rows = open.rows.saturating_add(u32::from(is_row));
        self.counters.dropped_count += u64::from(is_old);
        is_old
    }

    /// Handles a non-transactional logical message. It gets its own position, because the server
    /// sends it as soon as it reads it, between the surrounding commits.
    ///
    /// PostgreSQL reports the *end* of the message's WAL record as its LSN, and a commit record
    /// often starts exactly there. The checkpoint `(lsn, 1)` would then cause that transaction's
    /// first entries to be dropped. So the checkpoint uses `lsn - 1`, which is inside the message's
    /// own record, where no other record can start.
    fn standalone_message(&mut self, logical: Logical<'_>) -> Result<(), DecodeError> {
        if let Some(open) = self.transaction {
            return Err(DecodeError::InsideTransaction {
                lsn: open.begin.final_lsn,
                what: "a non-transactional message",
            });
        }
        let logical = Logical {
            lsn: self.history.position_of_end(logical.lsn),
            ..logical
        };
        let own_lsn = Lsn(logical.lsn.0.saturating_sub(1));
        self.advance_to(own_lsn);
        self.logical(Checkpoint::new(own_lsn, 1), logical)?;
        self.resume_lsn = self.resume_lsn.max(logical.lsn);
        Ok(())
    }

    fn logical(&mut self, checkpoint: Checkpoint, logical: Logical<'_>) -> Result<(), DecodeError> {
        if self.drops(checkpoint, false) {
            return Ok(());
        }
        if logical.content.len() > self.options.row_bytes_max {
            return Err(DecodeError::MessageTooLarge {
                lsn: logical.lsn,
                prefix: logical.prefix.to_owned(),
                bytes: logical.content.len(),
                limit: self.options.row_bytes_max,
            });
        }
        let message = wire::message::Type::Logical(wire::LogicalMessage {
            transactional: logical.is_transactional,
            lsn: logical.lsn.0,
            prefix: logical.prefix.to_owned(),
            content: bytes::Bytes::copy_from_slice(logical.content),
        });
        self.write(checkpoint, EntryKind::Logical, message);
        self.counters.logical_count += 1;
        Ok(())
    }

    /// Counts one change of the open transaction and returns its checkpoint. The first change also
    /// writes the Begin.
    #[inline]
    fn next_change(&mut self, what: &'static str) -> Result<Checkpoint, DecodeError> {
        let Some(open) = &mut self.transaction else {
            return Err(DecodeError::OutsideTransaction {
                lsn: self.resume_lsn,
                what,
            });
        };
        let lsn = open.begin.final_lsn;
        let is_first = open.seq == 0;
        open.seq = next_seq(lsn, open.seq)?;
        let checkpoint = Checkpoint::new(lsn, open.seq);
        if is_first {
            let begin = open.begin;
            self.check_quiet(lsn)?;
            self.write_begin(begin);
        }
        Ok(checkpoint)
    }

    /// Rejects a transaction at an LSN where the change log recorded none. The server must have
    /// written it after that range was captured, so its history has diverged.
    fn check_quiet(&self, lsn: Lsn) -> Result<(), DecodeError> {
        let is_new = self.last.is_none_or(|last| last.lsn < lsn);
        if is_new && lsn < self.quiet_until {
            return Err(DecodeError::OtherHistory { lsn });
        }
        Ok(())
    }

    fn write_begin(&mut self, begin: Begin) {
        let message = wire::message::Type::Begin(wire::Begin {
            final_lsn: begin.final_lsn.0,
            commit_time: wire_time(begin.commit_time),
            remote_xid: begin.xid,
        });
        self.push(
            Checkpoint::new(begin.final_lsn, 0),
            EntryKind::Begin,
            message,
        );
    }

    /// Returns whether a change is already in the change log, and if so counts it as dropped.
    #[inline]
    fn drops(&mut self, checkpoint: Checkpoint, is_row: bool) -> bool {
        if let Some(end) = self.legacy_tail
            && self.is_in_legacy_log(end, is_row)
        {
            return true;
        }
        self.is_duplicate(checkpoint)
    }

    #[inline]
    fn is_duplicate(&mut self, checkpoint: Checkpoint) -> bool {
        let is_old = self.last.is_some_and(|last| checkpoint <= last);
        self.counters.dropped_count += u64::from(is_old);
        is_old
    }

    /// Writes an entry unless it is already in the change log. Returns whether it was written.
    fn push(
        &mut self,
        checkpoint: Checkpoint,
        kind: EntryKind,
        message: wire::message::Type,
    ) -> bool {
        if self.is_duplicate(checkpoint) {
            return false;
        }
        self.write(checkpoint, kind, message);
        true
    }

    fn write(&mut self, checkpoint: Checkpoint, kind: EntryKind, message: wire::message::Type) {
        let message = wire::Message {
            r#type: Some(message),
        };
        let buffer = self
            .builder
            .start_entry(checkpoint, kind, message.encoded_len());
        message
            .encode(buffer)
            .expect("encoding into a growable buffer cannot fail");
        self.last = Some(checkpoint);
    }
}

/// Returns the gap entry, and its checkpoint, that marks the change log's switch to `branch`.
/// Returns `None` if no transaction was undone.
#[must_use]
pub fn divergence_gap(branch: &Branch) -> Option<(Checkpoint, wire::Gap)> {
    if branch.undone == Some(0) {
        return None;
    }
    // Use the byte before the branch point. It is part of the shared history, so no entry of the
    // new incarnation can have that LSN.
    let before = Lsn(branch.begins.0.saturating_sub(1)).in_incarnation(branch.incarnation);
    let gap = wire::Gap {
        from_lsn: branch.shared_until().0,
        to_lsn: branch.position().0,
        reason: DIVERGED.to_owned(),
        detail: branch.to_string(),
        undone_transactions: branch.undone,
    };
    Some((Checkpoint::new(before, SEQ_LAST), gap))
}

fn next_seq(lsn: Lsn, seq: u32) -> Result<u32, DecodeError> {
    seq.checked_add(1)
        .ok_or(DecodeError::TooManyChanges { lsn })
}

/// The protocol stores PostgreSQL's signed timestamp bit for bit in an unsigned field.
const fn wire_time(time: PgTime) -> u64 {
    time.0.cast_unsigned()
}
