//! The topic format: converts between our batches and Pulsar entries.
//!
//! Each change log entry is one Pulsar message, with the encoded `pgcapture.Message` as its payload
//! and the checkpoint as its key. The Go implementation writes and reads the same format.
//!
//! Pulsar entries that we write also have a [`Label`] in their properties. It names the preceding
//! change log entry, so that a missing entry is detected, and the position at which replication
//! resumes. A [`progress_record`] is a progress record that carries only a label, with a `KeepAlive` as its
//! payload.

use bytes::{BufMut, Bytes, BytesMut};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    delivery::filter::peek_change,
    log::{
        batch::{Batch, BatchBuilder, Entry, EntryKind, MalformedBatch},
        topic_continuity::EntrySummary,
    },
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{Begin, Commit};
use prost::Message as _;
use pulsar::proto::{CompressionType, KeyValue, MessageMetadata};
use zstd::bulk::{Compressor, Decompressor};

use super::{error::PulsarError, frame::take_part};

/// The fastest level is enough: a table's entries repeat its names, and every level compresses
/// those repetitions.
const ZSTD_LEVEL: i32 = 1;

/// Maximum uncompressed size. A PostgreSQL row is limited to 1 GiB.
const PLAIN_BYTES_MAX: usize = (1 << 30) + (16 << 20);

/// An encoded `Message` with an empty `KeepAlive`.
const KEEP_ALIVE: [u8; 2] = [0x22, 0];

const EPOCH: &str = "pgcapture.epoch";
const AFTER: &str = "pgcapture.after";
const RESUME: &str = "pgcapture.resume";
const TIME: &str = "pgcapture.time";
const OFFSET: &str = "pgcapture.offset";
const LAST_REMOVED: &str = "pgcapture.floor";

/// The metadata that we attach to each Pulsar entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Label {
    /// The writer's epoch.
    pub(super) epoch: Epoch,
    /// The last change log entry before this Pulsar entry.
    pub(super) after: Option<Checkpoint>,
    /// The position at which replication resumes after this Pulsar entry.
    pub(super) resume_lsn: Lsn,
    /// Commit time of the newest transaction.
    pub(super) commit_time: PgTime,
    /// Total bytes of all change log entries up to the end of this Pulsar entry.
    pub(super) offset: u64,
    /// The entry after which the change log was reset, and the time of the reset. Everything before
    /// the reset is invalid.
    pub(super) last_removed: Option<(Checkpoint, PgTime)>,
}

/// A decoded Pulsar entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stored {
    /// The change log entries. Empty for a progress record.
    pub(super) batch: Batch,
    /// `None` if another program wrote the entry.
    pub(super) label: Option<Label>,
    /// Describes the whole entry, including messages that `batch` omits. `None` for a progress
    /// record.
    pub(super) summary: Option<EntrySummary>,
}

/// Encodes batches as Pulsar messages, reusing its buffers and properties between calls.
pub(super) struct Encoder {
    compressor: Compressor<'static>,
    plain: BytesMut,
    /// Encoded table name and operation of the last change. `properties` holds their encoded
    /// properties.
    properties_for: (Vec<u8>, u32),
    properties: Vec<u8>,
}

/// Decodes Pulsar entries into batches.
pub(super) struct Decoder {
    decompressor: Decompressor<'static>,
    /// Commit time of the transaction read last. Entries from other programs carry it only in Begin
    /// and Commit.
    commit_time: PgTime,
}

impl Encoder {
    pub(super) fn new() -> Result<Self, PulsarError> {
        Ok(Self {
            compressor: Compressor::new(ZSTD_LEVEL).map_err(PulsarError::Zstd)?,
            plain: BytesMut::new(),
            properties_for: (Vec::new(), u32::MAX),
            properties: Vec::new(),
        })
    }

    /// Encodes a non-empty batch as one Pulsar entry.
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
            self.prepare_properties(&entry)?;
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

    /// Encodes the only entry of a batch as an unbatched message, which may be sent in chunks.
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

    /// Prepares the properties of a message. They are reused while the table and the operation stay
    /// the same.
    fn prepare_properties(&mut self, entry: &Entry<'_>) -> Result<(), PulsarError> {
        if entry.kind != EntryKind::Change {
            return Ok(());
        }
        let change = peek_change(entry.inner()?)?;
        if self.properties_for.0 == change.encoded_name && self.properties_for.1 == change.operation
        {
            return Ok(());
        }
        let operation: &[u8] = match change.operation {
            0 => b"INSERT",
            1 => b"UPDATE",
            _ => b"DELETE",
        };
        self.properties_for = (change.encoded_name.to_vec(), change.operation);
        self.properties.clear();
        let table = [change.schema, b".", change.table].concat();
        put_property(&mut self.properties, b"table", &table);
        put_property(&mut self.properties, b"operation", operation);
        Ok(())
    }

    /// Appends one message of a batch: its `SingleMessageMetadata`, then the payload.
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

/// Builds a progress record, a message that carries only the change log's position.
pub(super) fn progress_record(at: Checkpoint, label: &Label) -> (MessageMetadata, Vec<u8>) {
    let metadata = MessageMetadata {
        properties: label.properties(),
        partition_key: Some(at.to_string()),
        ..MessageMetadata::default()
    };
    (metadata, KEEP_ALIVE.to_vec())
}

/// Appends a `KeyValue` as a `properties` field. The lengths are varints: a table name is shorter
/// than 128 bytes, but schema and table together may not be.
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

/// Formats checkpoints as message keys. The LSN prefix is reused, because only the suffix changes
/// within a transaction.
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
        let low_watermark = self
            .last_removed
            .map(|(low_watermark, time)| format!("{low_watermark} {}", time.0));
        all.extend(low_watermark.map(|low_watermark| one(LAST_REMOVED, low_watermark)));
        all
    }

    /// Parses the properties written by [`Self::properties`]. Returns `None` if we did not write
    /// the entry.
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
            last_removed: find(LAST_REMOVED).and_then(|text| {
                let (low_watermark, time) = text.split_once(' ')?;
                Some((low_watermark.parse().ok()?, PgTime(time.parse().ok()?)))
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

    /// Decodes a Pulsar entry. Omits messages at or before `passed`, because the topic may contain
    /// duplicates.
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
                        return Err(PulsarError::Foreign("a message in a batch is truncated"));
                    }
                    end.push(&key, &rest.split_to(size), &mut builder)?;
                }
            }
        }
        self.commit_time = label.map_or(end.commit_time, |label| label.commit_time);
        let resume_lsn = label.map_or(end.resume_lsn, |label| label.resume_lsn);
        // Our sequence ids also count markers and rejected entries, so they cannot prove
        // continuity.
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
            | CompressionType::Snappy => Err(PulsarError::Foreign(
                "an entry uses unsupported compression",
            )),
        }
    }
}

/// Tracks the end of the entries decoded so far.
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
            return Err(PulsarError::Foreign("a message key is not a position"));
        };
        let kind = payload.first().copied().and_then(EntryKind::from_tag);
        let Some(kind) = kind else {
            return Err(PulsarError::Foreign(
                "a message is not in pgcapture's format",
            ));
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

/// Parses the checkpoint from a Pulsar entry's key.
pub(super) fn key_of(metadata: &MessageMetadata) -> Option<Checkpoint> {
    metadata.partition_key.as_deref()?.parse().ok()
}

/// Extracts the key and the payload size from a `SingleMessageMetadata`.
fn single_metadata(metadata: &Bytes) -> Result<(Bytes, usize), PulsarError> {
    let cut = |_| PulsarError::Foreign("a message's metadata is malformed");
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
                return Err(PulsarError::Foreign("a message's metadata is malformed"));
            }
        }
    }
    Ok((key, size))
}

#[cfg(test)]
mod tests;
