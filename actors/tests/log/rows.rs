//! Test transactions for change logs: real encoded messages whose LSNs and times derive from the
//! transaction number.

use pgcapture_actors::log::{ChangeLog, LogError, LogReader, LogWriter, Start};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    log::batch::{Batch, BatchBuilder, EntryKind},
    lsn::{Lsn, PgTime},
    slot::confirm::Origin,
};
use pgcapture_proto::pgcapture::{Begin, Change, Commit, Message, message::Type};
use prost::Message as _;

pub(crate) const fn commit_lsn(number: u64) -> Lsn {
    Lsn(number * 100)
}

pub(crate) const fn commit_time(number: u64) -> PgTime {
    PgTime(number as i64 * 1_000)
}

/// Builds a complete transaction: Begin, `rows` changes of about 200 bytes each, and Commit.
pub(crate) fn transaction(number: u64, rows: u32) -> Batch {
    let mut builder = BatchBuilder::default();
    push_transaction(&mut builder, number, rows);
    builder.finish(Lsn(commit_lsn(number).0 + 8), commit_time(number))
}

pub(crate) fn push_transaction(builder: &mut BatchBuilder, number: u64, rows: u32) {
    let lsn = commit_lsn(number);
    let micros = commit_time(number).0.unsigned_abs();
    let begin = Type::Begin(Begin {
        final_lsn: lsn.0,
        commit_time: micros,
        remote_xid: 7,
    });
    push(builder, Checkpoint::new(lsn, 0), EntryKind::Begin, begin);
    for seq in 1..=rows {
        let change = Type::Change(Change {
            schema: "public".to_owned(),
            table: format!("{number:0>150}/{seq:0>30}"),
            ..Change::default()
        });
        push(
            builder,
            Checkpoint::new(lsn, seq),
            EntryKind::Change,
            change,
        );
    }
    let commit = Type::Commit(Commit {
        commit_lsn: lsn.0,
        end_lsn: lsn.0 + 8,
        commit_time: micros,
    });
    let last = Checkpoint::new(lsn, rows + 1);
    push(builder, last, EntryKind::Commit, commit);
}

fn push(builder: &mut BatchBuilder, checkpoint: Checkpoint, kind: EntryKind, inner: Type) {
    let message = Message {
        r#type: Some(inner),
    };
    builder.push(checkpoint, kind, &message.encode_to_vec());
}

/// Appends the transactions `numbers`, one per batch, and waits until they are durable.
pub(crate) async fn append_all(
    writer: &mut Box<dyn LogWriter>,
    numbers: impl IntoIterator<Item = u64>,
    rows: u32,
) {
    for number in numbers {
        writer.append(transaction(number, rows)).await.unwrap();
    }
    writer.flush().await.unwrap();
}

/// Reads all durable entries and checks each batch against its header.
pub(crate) async fn read_durable(reader: &mut Box<dyn LogReader>) -> Vec<Checkpoint> {
    let mut seen = Vec::new();
    while let Some(batch) = reader.try_next().await.unwrap() {
        collect(&batch, &mut seen);
    }
    seen
}

/// Like `read_durable`, with a new reader at `start`.
pub(crate) async fn read(log: &dyn ChangeLog, start: Start) -> Vec<Checkpoint> {
    read_durable(&mut log.open_reader(start).await.unwrap()).await
}

/// Asserts that opening a reader at `start` fails with `LogError::Removed`.
pub(crate) async fn assert_removed(log: &dyn ChangeLog, start: Start) {
    let rejected = log.open_reader(start).await.err();
    assert!(
        matches!(rejected, Some(LogError::Removed { .. })),
        "{start:?}: {rejected:?}"
    );
}

/// Adds the checkpoints of `batch` to `seen` and checks its span, counts and bytes.
pub(crate) fn collect(batch: &Batch, seen: &mut Vec<Checkpoint>) {
    let walked: Vec<_> = batch.iter().map(|entry| entry.unwrap()).collect();
    assert_eq!(walked.len(), batch.entry_count as usize);
    let changes = walked
        .iter()
        .filter(|entry| entry.kind == EntryKind::Change);
    assert_eq!(changes.count(), batch.change_count as usize);
    let span = walked.first().zip(walked.last());
    let span = span.map(|(first, last)| (first.checkpoint, last.checkpoint));
    assert_eq!(span, batch.span);
    seen.extend(walked.iter().map(|entry| entry.checkpoint));
}

/// The checkpoints of the transactions `numbers`.
pub(crate) fn checkpoints(numbers: impl IntoIterator<Item = u64>, rows: u32) -> Vec<Checkpoint> {
    let mut all = Vec::new();
    for number in numbers {
        all.extend((0..=rows + 1).map(|seq| Checkpoint::new(commit_lsn(number), seq)));
    }
    all
}

/// Returns an origin just before transaction `number`. A log reset to it has no earlier entries.
pub(crate) const fn before(number: u64) -> Origin {
    let lsn = commit_lsn(number);
    Origin {
        previous: Some(Checkpoint::new(Lsn(lsn.0 - 1), u32::MAX)),
        resume_lsn: lsn,
    }
}
