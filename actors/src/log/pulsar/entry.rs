//! How the changes of a source lie in a topic: a batch of ours and an entry of Pulsar, in both directions.
//!
//! One message a log entry, with the encoded `pgcapture.Message` as payload and the checkpoint as key, as the Go
//! program writes and reads them. An entry of the topic that we write says more in its properties
//! ([`Label`]): what came before it, so that a missing one is noticed, and where replication resumes. A [`mark`]
//! carries only that: it is a progress record, with a `KeepAlive` as payload.

use bytes::{BufMut, Bytes, BytesMut};
use pgcapture_engine::{
    batch::{Batch, BatchBuilder, Entry, EntryKind, MalformedBatch},
    checkpoint::{Checkpoint, Epoch},
    filter::peek_change,
    lsn::{Lsn, PgTime},
    topic_continuity::EntrySummary,
};
use pgcapture_proto::pgcapture::{Begin, Commit};
use prost::Message as _;
use pulsar::proto::{CompressionType, KeyValue, MessageMetadata};
use zstd::bulk::{Compressor, Decompressor};

use super::{error::PulsarError, frame::take_part};

/// The fastest level: the entries of a table repeat its names, which any level finds.
const ZSTD_LEVEL: i32 = 1;

/// A row of PostgreSQL ends at 1 GiB.
const PLAIN_BYTES_MAX: usize = (1 << 30) + (16 << 20);

/// An encoded `Message` with an empty `KeepAlive`.
const KEEP_ALIVE: [u8; 2] = [0x22, 0];

const EPOCH: &str = "pgcapture.epoch";
const AFTER: &str = "pgcapture.after";
const RESUME: &str = "pgcapture.resume";
const TIME: &str = "pgcapture.time";
const OFFSET: &str = "pgcapture.offset";
const FLOOR: &str = "pgcapture.floor";

/// What an entry of ours says beside its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Label {
    /// Of the writer.
    pub(super) epoch: Epoch,
    /// The last log entry before these.
    pub(super) after: Option<Checkpoint>,
    /// Where replication resumes after them.
    pub(super) resume_lsn: Lsn,
    /// Of the newest transaction.
    pub(super) commit_time: PgTime,
    /// Bytes of all entries up to the end of these.
    pub(super) offset: u64,
    /// The log was started anew after this entry, at this moment: nothing before it counts.
    pub(super) floor: Option<(Checkpoint, PgTime)>,
}

/// What an entry of the topic holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stored {
    /// The log entries; none in a mark.
    pub(super) batch: Batch,
    /// `None`: another program has written it.
    pub(super) label: Option<Label>,
    /// Describes the whole entry, including messages that `batch` omits. `None` for a progress record.
    pub(super) summary: Option<EntrySummary>,
}

/// Makes the messages of batches; keeps what stays the same from one to the next.
pub(super) struct Encoder {
    compressor: Compressor<'static>,
    plain: BytesMut,
    /// Schema, table and operation of the last change, and the properties that name them.
    named: (Vec<u8>, u32),
    properties: Vec<u8>,
}

/// Reads them.
pub(super) struct Decoder {
    decompressor: Decompressor<'static>,
    /// Of the transaction that was read last; what others write says it only at its ends.
    commit_time: PgTime,
}

impl Encoder {
    pub(super) fn new() -> Result<Self, PulsarError> {
        Ok(Self {
            compressor: Compressor::new(ZSTD_LEVEL).map_err(PulsarError::Zstd)?,
            plain: BytesMut::new(),
            named: (Vec::new(), u32::MAX),
            properties: Vec::new(),
        })
    }

    /// Encodes a batch with entries as one entry of the topic.
    pub(super) fn batch(
        &mut self,
        batch: &Batch,
        label: &Label,
    ) -> Result<(MessageMetadata, Vec<u8>), PulsarError> {
        self.plain.clear();
        self.plain.reserve(2 * batch.entries.len());
        let mut key = Key::default();
        for entry in batch {
            let entry = entry?;
            self.name(&entry)?;
            self.put(&entry, key.of(entry.checkpoint));
        }
        let metadata = MessageMetadata {
            properties: label.properties(),
            partition_key: batch.span.map(|(first, _)| first.to_string()),
            num_messages_in_batch: i32::try_from(batch.entry_count).ok(),
            ..MessageMetadata::default()
        };
        self.compressed(metadata)
    }

    /// Encodes the only entry of a batch as a message of its own, which may be sent in chunks.
    pub(super) fn single(
        &mut self,
        batch: &Batch,
        label: &Label,
    ) -> Result<(MessageMetadata, Vec<u8>), PulsarError> {
        let entry = batch.iter().next().ok_or(MalformedBatch)??;
        self.plain.clear();
        self.plain.extend_from_slice(entry.payload);
        let metadata = MessageMetadata {
            properties: label.properties(),
            partition_key: Some(entry.checkpoint.to_string()),
            ..MessageMetadata::default()
        };
        self.compressed(metadata)
    }

    fn compressed(
        &mut self,
        mut metadata: MessageMetadata,
    ) -> Result<(MessageMetadata, Vec<u8>), PulsarError> {
        metadata.compression = Some(CompressionType::Zstd.into());
        metadata.uncompressed_size = u32::try_from(self.plain.len()).ok();
        let compressed = self.compressor.compress(&self.plain);
        Ok((metadata, compressed.map_err(PulsarError::Zstd)?))
    }

    /// Prepares the properties of a message; they stay while the table does.
    fn name(&mut self, entry: &Entry<'_>) -> Result<(), PulsarError> {
        if entry.kind != EntryKind::Change {
            return Ok(());
        }
        let change = peek_change(entry.inner()?)?;
        if self.named.0 == change.encoded_name && self.named.1 == change.operation {
            return Ok(());
        }
        let operation: &[u8] = match change.operation {
            0 => b"INSERT",
            1 => b"UPDATE",
            _ => b"DELETE",
        };
        self.named = (change.encoded_name.to_vec(), change.operation);
        self.properties.clear();
        let table = [change.schema, b".", change.table].concat();
        put_property(&mut self.properties, b"table", &table);
        put_property(&mut self.properties, b"operation", operation);
        Ok(())
    }

    /// Appends a message of a batch: its `SingleMessageMetadata`, then the payload.
    fn put(&mut self, entry: &Entry<'_>, key: &[u8]) {
        let properties: &[u8] = if entry.kind == EntryKind::Change {
            &self.properties
        } else {
            &[]
        };
        let size = entry.payload.len() as u64;
        let length = properties.len() + 2 + key.len() + 1 + varint_bytes(size);
        self.plain.put_u32(length as u32);
        self.plain.put_slice(properties);
        self.plain.put_u8(0x12);
        self.plain.put_u8(key.len() as u8);
        self.plain.put_slice(key);
        self.plain.put_u8(0x18);
        prost::encoding::encode_varint(size, &mut self.plain);
        self.plain.put_slice(entry.payload);
    }
}

/// Makes a message that says only how far the log has come.
pub(super) fn mark(at: Checkpoint, label: &Label) -> (MessageMetadata, Vec<u8>) {
    let metadata = MessageMetadata {
        properties: label.properties(),
        partition_key: Some(at.to_string()),
        ..MessageMetadata::default()
    };
    (metadata, KEEP_ALIVE.to_vec())
}

/// A field `properties`: a `KeyValue`. Names of tables are shorter than 128 bytes, those of both parts together
/// may not be.
fn put_property(output: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let value_length = value.len() as u64;
    let length = 2 + key.len() + 1 + varint_bytes(value_length) + value.len();
    output.put_u8(0x0A);
    prost::encoding::encode_varint(length as u64, output);
    output.put_u8(0x0A);
    output.put_u8(key.len() as u8);
    output.put_slice(key);
    output.put_u8(0x12);
    prost::encoding::encode_varint(value_length, output);
    output.put_slice(value);
}

fn varint_bytes(value: u64) -> usize {
    prost::encoding::encoded_len_varint(value)
}

/// The text of checkpoints, of which only the end changes inside a transaction.
#[derive(Default)]
struct Key {
    lsn: Option<Lsn>,
    text: Vec<u8>,
    prefix: usize,
}

impl Key {
    fn of(&mut self, checkpoint: Checkpoint) -> &[u8] {
        if self.lsn != Some(checkpoint.lsn) {
            self.lsn = Some(checkpoint.lsn);
            self.text.clear();
            self.text
                .extend_from_slice(checkpoint.lsn.to_string().as_bytes());
            self.text.push(b'|');
            self.prefix = self.text.len();
        }
        self.text.truncate(self.prefix);
        let digits = (32 - checkpoint.seq.leading_zeros()).div_ceil(4).max(1);
        for digit in (0..digits).rev() {
            let nibble = (checkpoint.seq >> (4 * digit)) & 0xF;
            let digit = char::from_digit(nibble, 16).unwrap_or_default();
            self.text.push(digit as u8);
        }
        &self.text
    }
}

impl Label {
    fn properties(&self) -> Vec<KeyValue> {
        let one = |key: &str, value: String| KeyValue {
            key: key.to_owned(),
            value,
        };
        let mut all = vec![
            one(EPOCH, self.epoch.to_string()),
            one(RESUME, self.resume_lsn.to_string()),
            one(TIME, self.commit_time.0.to_string()),
            one(OFFSET, self.offset.to_string()),
        ];
        all.extend(self.after.map(|after| one(AFTER, after.to_string())));
        let floor = self
            .floor
            .map(|(floor, time)| format!("{floor} {}", time.0));
        all.extend(floor.map(|floor| one(FLOOR, floor)));
        all
    }

    /// Reads what [`Self::properties`] says; `None` when the entry is not ours.
    pub(super) fn of(metadata: &MessageMetadata) -> Option<Self> {
        let find = |key| {
            let mut properties = metadata.properties.iter();
            let found = properties.find(|property| property.key == key)?;
            Some(found.value.as_str())
        };
        Some(Self {
            epoch: Epoch(find(EPOCH)?.parse().ok()?),
            after: find(AFTER).and_then(|text| text.parse().ok()),
            resume_lsn: find(RESUME)?.parse().ok()?,
            commit_time: PgTime(find(TIME)?.parse().ok()?),
            offset: find(OFFSET)?.parse().ok()?,
            floor: find(FLOOR).and_then(|text| {
                let (floor, time) = text.split_once(' ')?;
                Some((floor.parse().ok()?, PgTime(time.parse().ok()?)))
            }),
        })
    }
}

impl Decoder {
    pub(super) fn new() -> Result<Self, PulsarError> {
        Ok(Self {
            decompressor: Decompressor::new().map_err(PulsarError::Zstd)?,
            commit_time: PgTime::default(),
        })
    }

    /// Decodes an entry of the topic; leaves out what does not come after `passed`, as it may stand there twice.
    pub(super) fn decode(
        &mut self,
        metadata: &MessageMetadata,
        payload: Bytes,
        passed: Option<Checkpoint>,
    ) -> Result<Stored, PulsarError> {
        let label = Label::of(metadata);
        let payload = self.plain(metadata, payload)?;
        let mut builder = BatchBuilder::default();
        let mut end = End {
            last: passed,
            resume_lsn: Lsn::ZERO,
            commit_time: self.commit_time,
            whole: None,
        };
        match metadata.num_messages_in_batch {
            None => {
                let key = metadata.partition_key.as_deref().unwrap_or_default();
                end.push(key.as_bytes(), &payload, &mut builder)?;
            }
            Some(count) => {
                let mut rest = payload;
                for _ in 0..count {
                    let (key, size) = single_metadata(&take_part(&mut rest)?)?;
                    if size > rest.len() {
                        return Err(PulsarError::Foreign("a message of a batch is cut"));
                    }
                    end.push(&key, &rest.split_to(size), &mut builder)?;
                }
            }
        }
        self.commit_time = label.map_or(end.commit_time, |label| label.commit_time);
        let resume_lsn = label.map_or(end.resume_lsn, |label| label.resume_lsn);
        // Our sequence ids also count markers and refused entries, so they are no evidence.
        let (sequence_id, messages) = match label {
            Some(_) => (0, 0),
            None => (
                metadata.sequence_id,
                metadata.num_messages_in_batch().unsigned_abs().into(),
            ),
        };
        Ok(Stored {
            batch: builder.finish(resume_lsn, self.commit_time),
            label,
            summary: end.whole.map(|(first, last, kind)| EntrySummary {
                first,
                last,
                ends_in_transaction: matches!(kind, EntryKind::Begin | EntryKind::Change),
                sequence_id,
                messages,
            }),
        })
    }

    fn plain(&mut self, metadata: &MessageMetadata, payload: Bytes) -> Result<Bytes, PulsarError> {
        let size = metadata.uncompressed_size() as usize;
        match metadata.compression() {
            CompressionType::None => Ok(payload),
            CompressionType::Zstd if size <= PLAIN_BYTES_MAX => {
                let plain = self.decompressor.decompress(&payload, size);
                Ok(plain.map_err(PulsarError::Zstd)?.into())
            }
            CompressionType::Zstd
            | CompressionType::Lz4
            | CompressionType::Zlib
            | CompressionType::Snappy => {
                Err(PulsarError::Foreign("it is compressed in another way"))
            }
        }
    }
}

/// Where the entries that were decoded end.
struct End {
    last: Option<Checkpoint>,
    resume_lsn: Lsn,
    commit_time: PgTime,
    /// The first and last checkpoints of all messages, and the kind of the last.
    whole: Option<(Checkpoint, Checkpoint, EntryKind)>,
}

impl End {
    fn push(
        &mut self,
        key: &[u8],
        payload: &[u8],
        builder: &mut BatchBuilder,
    ) -> Result<(), PulsarError> {
        let key = str::from_utf8(key).ok().and_then(|key| key.parse().ok());
        let Some(checkpoint) = key else {
            return Err(PulsarError::Foreign("the key of a message is no position"));
        };
        let kind = payload.first().copied().and_then(EntryKind::from_tag);
        let Some(kind) = kind else {
            return Err(PulsarError::Foreign("a message is none of pgcapture"));
        };
        if kind == EntryKind::KeepAlive {
            return Ok(());
        }
        let entry = Entry {
            checkpoint,
            kind,
            payload,
        };
        self.resume_lsn = checkpoint.lsn;
        let first = self.whole.map_or(checkpoint, |(first, ..)| first);
        self.whole = Some((first, checkpoint, kind));
        let inner = entry.inner()?;
        if kind == EntryKind::Begin {
            self.commit_time = time(Begin::decode(inner)?.commit_time);
        } else if kind == EntryKind::Commit {
            let commit = Commit::decode(inner)?;
            self.commit_time = time(commit.commit_time);
            self.resume_lsn = Lsn(commit.end_lsn).max(checkpoint.lsn);
        }
        if self.last < Some(checkpoint) {
            self.last = Some(checkpoint);
            builder.push(checkpoint, kind, payload);
        }
        Ok(())
    }
}

fn time(micros: u64) -> PgTime {
    PgTime(i64::try_from(micros).unwrap_or(i64::MAX))
}

/// Reads the position that an entry of the topic has as its key.
pub(super) fn key_of(metadata: &MessageMetadata) -> Option<Checkpoint> {
    metadata.partition_key.as_deref()?.parse().ok()
}

/// Reads key and size out of a `SingleMessageMetadata`.
fn single_metadata(metadata: &Bytes) -> Result<(Bytes, usize), PulsarError> {
    let cut = |_| PulsarError::Foreign("the metadata of a message are malformed");
    let (mut rest, mut key, mut size) = (metadata.clone(), Bytes::new(), 0);
    while !rest.is_empty() {
        let tag = prost::encoding::decode_varint(&mut rest).map_err(cut)?;
        let value = prost::encoding::decode_varint(&mut rest).map_err(cut)?;
        match tag & 7 {
            0 if tag >> 3 == 3 => size = value as usize,
            0 => {}
            2 if value <= rest.len() as u64 => {
                let part = rest.split_to(value as usize);
                if tag >> 3 == 2 {
                    key = part;
                }
            }
            _ => {
                return Err(PulsarError::Foreign(
                    "the metadata of a message are malformed",
                ));
            }
        }
    }
    Ok((key, size))
}

#[cfg(test)]
mod tests;
