//! The mock gateway's change log and the delivery state of its subscriptions.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use pgcapture_proto::admin::v1::StartDumpRequest;
use pgcapture_proto::pgcapture::{
    Begin, CaptureAck, CaptureInit, CaptureMessage, Change, Checkpoint, Commit, Gap, Relation,
    Truncate, change::Operation,
};
use pgcapture_values::calendar::UNIX_TO_POSTGRES_SECONDS;
use tonic::Code;

use super::rows::TestRow;

/// The LSN distance between two transactions.
const LSN_STEP: u64 = 0x100;
/// Microseconds from the Unix epoch to PostgreSQL's epoch, 2000-01-01.
const POSTGRES_EPOCH_MICROS: u128 = UNIX_TO_POSTGRES_SECONDS as u128 * 1_000_000;

#[derive(Clone, Debug)]
pub(super) struct MockDump {
    pub(super) request: StartDumpRequest,
    /// The number of the dump's only range.
    pub(super) range: u32,
    pub(super) row_count: u64,
    pub(super) is_paused: bool,
    pub(super) is_cancelled: bool,
}

/// An acknowledgement or nack that the mock gateway received.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer {
    /// The URI of the session that sent it.
    pub uri: String,
    /// The LSN of the checkpoint.
    pub lsn: u64,
    /// The position within the transaction, or the range number for a dumped row.
    pub seq: u32,
    /// The checkpoint's opaque data.
    pub data: Bytes,
    /// The reason for requeuing. Empty for an acknowledgement.
    pub requeue_reason: String,
    /// Whether it also covers all earlier deliveries.
    pub cumulative: bool,
}

/// The delivery state of one subscription.
#[derive(Debug, Default)]
pub(super) struct Position {
    next: usize,
    requeued: VecDeque<usize>,
    acked: HashSet<usize>,
    /// Pairs of session id and entry index, in delivery order.
    in_flight: VecDeque<(u64, usize)>,
}

impl Position {
    /// Schedules these entries for redelivery. For a dumped row, requeues its whole range and
    /// discards the range's in-flight and acknowledged state.
    fn requeue(&mut self, entries: &[CaptureMessage], returned: Vec<usize>) {
        let range = |entry: &usize| range_of(entries.get(*entry)?.checkpoint.as_ref()?);
        for entry in returned {
            let Some(range) = range(&entry) else {
                self.requeued.push_back(entry);
                continue;
            };
            let rows: Vec<usize> = rows_of(entries, range).collect();
            self.in_flight.retain(|(_, entry)| !rows.contains(entry));
            self.acked.retain(|entry| !rows.contains(entry));
            self.requeued.retain(|entry| !rows.contains(entry));
            self.requeued.extend(rows);
        }
    }
}

/// Stores a dumped row's index in its checkpoint, as a real gateway does for sessions with batches.
/// The mock uses the row's index in the log. The last row of a range keeps its end marker instead.
pub(super) fn set_row_index(message: &mut CaptureMessage, entry: usize) {
    if let Some(checkpoint) = &mut message.checkpoint
        && range_of(checkpoint).is_some()
        && checkpoint.data.is_empty()
    {
        let index = u32::try_from(entry).unwrap_or(u32::MAX);
        checkpoint.data = Bytes::copy_from_slice(&index.to_be_bytes());
    }
}

fn row_index(checkpoint: &Checkpoint) -> Option<usize> {
    range_of(checkpoint)?;
    let index: [u8; 4] = checkpoint.data.as_ref().try_into().ok()?;
    usize::try_from(u32::from_be_bytes(index)).ok()
}

/// Returns the range number of a dumped row, or `None` for a change.
fn range_of(checkpoint: &Checkpoint) -> Option<u32> {
    (checkpoint.lsn == 0).then_some(checkpoint.seq)
}

fn rows_of(entries: &[CaptureMessage], range: u32) -> impl Iterator<Item = usize> + '_ {
    let is_row = move |message: &CaptureMessage| {
        message.checkpoint.as_ref().and_then(range_of) == Some(range)
    };
    let numbered = entries.iter().enumerate();
    numbered.filter_map(move |(entry, message)| is_row(message).then_some(entry))
}

#[derive(Debug, Default)]
pub(super) struct Log {
    entries: Vec<CaptureMessage>,
    open: Vec<CaptureMessage>,
    lsn: u64,
    dumps: u32,
    /// The URI that requested each range. A range without an entry is delivered to all
    /// subscriptions.
    owners: HashMap<u32, String>,
    /// Table rows that a dump can read.
    pub(super) existing: Vec<TestRow>,
    /// The dumps that clients have started.
    pub(super) started: Vec<MockDump>,
    positions: HashMap<String, Position>,
    pub(super) answers: Vec<Answer>,
    pub(super) inits: Vec<CaptureInit>,
    pub(super) authorizations: Vec<Option<String>>,
    pub(super) rejections: VecDeque<(Code, String)>,
    pub(super) sessions: u64,
}

impl Log {
    pub(super) fn push(&mut self, message: CaptureMessage) {
        self.open.push(message);
    }

    pub(super) fn commit(&mut self, time: SystemTime) {
        self.lsn += LSN_STEP;
        let since = time
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_micros();
        let micros = u64::try_from(since.saturating_sub(POSTGRES_EPOCH_MICROS)).unwrap_or(0);
        let begin = Begin {
            final_lsn: self.lsn,
            commit_time: micros,
            remote_xid: 7,
        };
        let end_lsn = self.lsn + LSN_STEP / 2;
        let commit = Commit {
            commit_lsn: self.lsn,
            end_lsn,
            commit_time: micros,
        };
        let mut messages = vec![CaptureMessage {
            begin: Some(begin),
            ..Default::default()
        }];
        messages.append(&mut self.open);
        messages.push(CaptureMessage {
            commit: Some(commit),
            ..Default::default()
        });
        for (seq, mut message) in (0..).zip(messages) {
            message.checkpoint = Some(Checkpoint {
                lsn: self.lsn,
                seq,
                data: Bytes::new(),
            });
            message.commit_time = micros;
            self.entries.push(message);
        }
    }

    /// Appends a range for one URI, or for all if `owner` is `None`. Returns the range number.
    pub(super) fn dump(&mut self, rows: Vec<TestRow>, owner: Option<String>) -> u32 {
        self.dumps += 1;
        self.owners.extend(owner.map(|uri| (self.dumps, uri)));
        let last = rows.len();
        for (number, row) in (1..).zip(rows) {
            let data = if number == last {
                Bytes::from_static(&[1])
            } else {
                Bytes::new()
            };
            let mut message = change(Operation::Update, Some(row), None);
            message.checkpoint = Some(Checkpoint {
                lsn: 0,
                seq: self.dumps,
                data,
            });
            self.entries.push(message);
        }
        self.dumps
    }

    pub(super) fn gap(&mut self, reason: &str) {
        let from_lsn = self.lsn;
        self.lsn += LSN_STEP;
        let gap = Gap {
            from_lsn,
            to_lsn: self.lsn,
            reason: reason.to_owned(),
            detail: String::new(),
            ..Gap::default()
        };
        let checkpoint = Some(Checkpoint {
            lsn: self.lsn,
            seq: 0,
            data: Bytes::new(),
        });
        self.entries.push(CaptureMessage {
            checkpoint,
            gap: Some(gap),
            ..Default::default()
        });
    }

    pub(super) fn acked(&self) -> usize {
        self.positions
            .values()
            .map(|position| position.acked.len())
            .sum()
    }

    /// Schedules all messages in flight for redelivery.
    pub(super) fn expire(&mut self) {
        for position in self.positions.values_mut() {
            let in_flight = std::mem::take(&mut position.in_flight);
            let returned: Vec<usize> = in_flight.into_iter().map(|(_, entry)| entry).collect();
            position.requeue(&self.entries, returned);
        }
    }

    pub(super) fn forget_acks(&mut self) {
        for position in self.positions.values_mut() {
            *position = Position::default();
        }
    }

    /// The number of fully acknowledged ranges across all URIs.
    pub(super) fn finished_ranges(&self) -> usize {
        let finished = |uri: &String| {
            let ranges = 1..=self.dumps;
            ranges.filter(|range| self.is_finished(uri, *range)).count()
        };
        self.positions.keys().map(finished).sum()
    }

    /// Whether a subscription has acknowledged all rows of a range.
    pub(super) fn is_finished(&self, uri: &str, range: u32) -> bool {
        self.positions.get(uri).is_some_and(|position| {
            let mut rows = rows_of(&self.entries, range).peekable();
            rows.peek().is_some() && rows.all(|row| position.acked.contains(&row))
        })
    }

    /// Ends a session and schedules its in-flight messages for redelivery.
    pub(super) fn end_session(&mut self, uri: &str, session: u64) {
        let Some(position) = self.positions.get_mut(uri) else {
            return;
        };
        let mut returned: Vec<usize> = Vec::new();
        position.in_flight.retain(|(owner, entry)| {
            let stays = *owner != session;
            if !stays {
                returned.push(*entry);
            }
            stays
        });
        returned.extend(position.requeued.drain(..));
        returned.sort_unstable();
        position.requeue(&self.entries, returned);
    }

    /// Takes the next message that passes the `wanted` filter, unless the session has reached
    /// `max_unacked`.
    pub(super) fn next(
        &mut self,
        uri: &str,
        session: u64,
        max_unacked: usize,
        wanted: impl Fn(&CaptureMessage) -> bool,
    ) -> Option<(usize, CaptureMessage)> {
        let position = self.positions.entry(uri.to_owned()).or_default();
        let held = position
            .in_flight
            .iter()
            .filter(|(owner, _)| *owner == session)
            .count();
        if held >= max_unacked {
            return None;
        }
        loop {
            let entry = match position.requeued.pop_front() {
                Some(entry) => entry,
                None => {
                    position.next += 1;
                    position.next - 1
                }
            };
            let Some(message) = self.entries.get(entry) else {
                position.next = self.entries.len();
                return None;
            };
            let range = message.checkpoint.as_ref().and_then(range_of);
            let owner = range.and_then(|range| self.owners.get(&range));
            let is_ours = owner.is_none_or(|owner| owner == uri);
            if is_ours && wanted(message) && !position.acked.contains(&entry) {
                position.in_flight.push_back((session, entry));
                return Some((entry, message.clone()));
            }
        }
    }

    pub(super) fn handle_ack(&mut self, uri: &str, session: u64, ack: CaptureAck) {
        let checkpoint = ack.checkpoint.unwrap_or_default();
        let position = self.positions.entry(uri.to_owned()).or_default();
        let row_entry = row_index(&checkpoint);
        let found = position.in_flight.iter().position(|(owner, entry)| {
            let at = self.entries.get(*entry).and_then(|m| m.checkpoint.as_ref());
            let is_at = match row_entry {
                Some(row_entry) => *entry == row_entry,
                None => at == Some(&checkpoint),
            };
            *owner == session && is_at
        });
        if let Some(at) = found {
            let first = if ack.cumulative { 0 } else { at };
            let mut index = 0;
            let mut settled = Vec::new();
            position.in_flight.retain(|(owner, entry)| {
                let is_covered = *owner == session && (first..=at).contains(&index);
                index += 1;
                if is_covered {
                    settled.push(*entry);
                }
                !is_covered
            });
            if ack.requeue_reason.is_empty() {
                position.acked.extend(settled);
            } else {
                position.requeue(&self.entries, settled);
            }
        }
        self.answers.push(Answer {
            uri: uri.to_owned(),
            lsn: checkpoint.lsn,
            seq: checkpoint.seq,
            data: checkpoint.data,
            requeue_reason: ack.requeue_reason,
            cumulative: ack.cumulative,
        });
    }
}

pub(super) fn change(op: Operation, new: Option<TestRow>, old: Option<TestRow>) -> CaptureMessage {
    let named = new.as_ref().or(old.as_ref());
    let (schema, table) = named
        .map(|row| (row.schema.clone(), row.table.clone()))
        .unwrap_or_default();
    let fields = |row: Option<TestRow>| row.map(|row| row.fields).unwrap_or_default();
    let change = Change {
        op: op.into(),
        schema,
        table,
        new: fields(new),
        old: fields(old),
        ..Change::default()
    };
    CaptureMessage {
        change: Some(change),
        ..Default::default()
    }
}

pub(super) fn truncation(tables: &[&str]) -> CaptureMessage {
    let relation = |name: &&str| {
        let (schema, table) = name.split_once('.').unwrap_or(("public", name));
        Relation {
            schema: schema.to_owned(),
            table: table.to_owned(),
        }
    };
    let relations = tables.iter().map(relation).collect();
    let truncate = Truncate {
        relations,
        cascade: false,
        restart_identity: false,
    };
    CaptureMessage {
        truncate: Some(truncate),
        ..Default::default()
    }
}
