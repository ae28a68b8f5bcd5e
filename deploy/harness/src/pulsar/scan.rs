//! A minimal Pulsar client that reads every message of a topic exactly as the broker stores it.
//!
//! The product's readers drop duplicates, so they cannot detect whether a topic contains any. This
//! reader shares no code with them. Its types declare only the fields of `PulsarApi.proto` that a
//! reader needs.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use prost::Message;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::topic::{EntryId, TopicMessage};
use crate::wait::TIMEOUT;

// Values of `BaseCommand.Type`.
const CONNECT: i32 = 2;
const CONNECTED: i32 = 3;
const SUBSCRIBE: i32 = 4;
const MESSAGE: i32 = 9;
const FLOW: i32 = 11;
const SUCCESS: i32 = 13;
const PING: i32 = 18;
const PONG: i32 = 19;

/// A value of `CompressionType`.
const ZSTD: i32 = 3;

/// The magic number that precedes the four-byte checksum.
const CHECKSUM: [u8; 2] = [0x0e, 0x01];

#[derive(Message)]
struct Command {
    #[prost(int32, required, tag = 1)]
    kind: i32,
    #[prost(message, optional, tag = 2)]
    connect: Option<Connect>,
    #[prost(message, optional, tag = 4)]
    subscribe: Option<Subscribe>,
    #[prost(message, optional, tag = 9)]
    delivery: Option<Delivery>,
    #[prost(message, optional, tag = 11)]
    flow: Option<Flow>,
    #[prost(message, optional, tag = 14)]
    error: Option<CommandError>,
    #[prost(message, optional, tag = 19)]
    pong: Option<()>,
}

#[derive(Message)]
struct Connect {
    #[prost(string, tag = 1)]
    client: String,
    #[prost(int32, tag = 4)]
    protocol: i32,
}

#[derive(Message)]
struct Subscribe {
    #[prost(string, tag = 1)]
    topic: String,
    #[prost(string, tag = 2)]
    name: String,
    #[prost(int32, required, tag = 3)]
    kind: i32,
    #[prost(uint64, required, tag = 4)]
    consumer: u64,
    #[prost(uint64, required, tag = 5)]
    request: u64,
    #[prost(bool, required, tag = 8)]
    is_durable: bool,
    #[prost(message, required, tag = 9)]
    start: Id,
}

#[derive(Message)]
struct Id {
    #[prost(int64, required, tag = 1)]
    ledger: i64,
    #[prost(int64, required, tag = 2)]
    entry: i64,
}

#[derive(Message)]
struct Delivery {
    #[prost(message, required, tag = 2)]
    id: Id,
}

#[derive(Message)]
struct Flow {
    #[prost(uint64, required, tag = 1)]
    consumer: u64,
    #[prost(int32, tag = 2)]
    permits: i32,
}

#[derive(Message)]
struct CommandError {
    #[prost(string, tag = 3)]
    message: String,
}

#[derive(Message)]
struct Metadata {
    // A repeated `KeyValue` field has the same wire encoding as a map.
    #[prost(btree_map = "string, string", tag = 4)]
    properties: BTreeMap<String, String>,
    #[prost(string, tag = 6)]
    key: String,
    #[prost(int32, tag = 8)]
    compression: i32,
    #[prost(uint32, tag = 9)]
    plain_bytes: u32,
    #[prost(int32, optional, tag = 11)]
    batched: Option<i32>,
    #[prost(int32, tag = 27)]
    chunks: i32,
    #[prost(int32, tag = 29)]
    chunk: i32,
}

#[derive(Message)]
struct Batched {
    #[prost(string, tag = 2)]
    key: String,
    #[prost(uint32, tag = 3)]
    bytes: u32,
}

/// Reads a topic from the broker that owns it, starting after the entry `after` and ending with the
/// entry `last`.
pub(super) async fn scan(
    broker: &str,
    topic: &str,
    after: Option<EntryId>,
    last: EntryId,
) -> Result<Vec<TopicMessage>> {
    let mut wire = Wire(BufReader::new(TcpStream::connect(broker).await?));
    let connect = Connect {
        client: "pgcapture-harness".to_owned(),
        protocol: 19,
    };
    wire.send(CONNECT, |it| it.connect = Some(connect)).await?;
    wire.next(CONNECTED).await?;
    let subscribe = Subscribe {
        topic: topic.to_owned(),
        name: format!("scan-{:x}", rand::random::<u64>()),
        start: Id {
            ledger: -1,
            entry: -1,
        },
        ..Subscribe::default()
    };
    wire.send(SUBSCRIBE, |it| it.subscribe = Some(subscribe))
        .await?;
    wire.next(SUCCESS).await?;
    let flow = Flow {
        consumer: 0,
        permits: i32::MAX,
    };
    wire.send(FLOW, |it| it.flow = Some(flow)).await?;
    let (mut messages, mut chunks) = (Vec::new(), Vec::new());
    loop {
        let (command, entry) = wire.next(MESSAGE).await?;
        let id = command.delivery.context("the message has no id")?.id;
        if Some((id.ledger, id.entry)) > after {
            let unpacked = unpack(&entry, &mut chunks, &mut messages);
            unpacked.with_context(|| format!("unpack entry {id:?}"))?;
        }
        if (id.ledger, id.entry) >= last {
            return Ok(messages);
        }
    }
}

struct Wire(BufReader<TcpStream>);

impl Wire {
    async fn send(&mut self, kind: i32, fill: impl FnOnce(&mut Command)) -> Result<()> {
        let mut command = Command {
            kind,
            ..Command::default()
        };
        fill(&mut command);
        let command = command.encode_to_vec();
        let length = u32::try_from(command.len())?;
        let frame = [
            &(length + 4).to_be_bytes(),
            &length.to_be_bytes(),
            command.as_slice(),
        ]
        .concat();
        Ok(self.0.write_all(&frame).await?)
    }

    /// Returns the next command of the given kind, and the rest of its frame.
    async fn next(&mut self, kind: i32) -> Result<(Command, Vec<u8>)> {
        let read = async {
            loop {
                let mut frame = vec![0; self.0.read_u32().await? as usize];
                self.0.read_exact(&mut frame).await?;
                let (command, rest) = decode_length_prefixed::<Command>(&frame)?;
                if let Some(rejection) = command.error {
                    bail!("the broker rejected the request: {}", rejection.message);
                } else if command.kind == kind {
                    return Ok((command, rest.to_vec()));
                } else if command.kind == PING {
                    self.send(PONG, |it| it.pong = Some(())).await?;
                }
            }
        };
        timeout(TIMEOUT, read)
            .await
            .context("timed out waiting for the broker")?
    }
}

/// Appends the messages of an entry. `chunks` collects the payload of a message that spans several entries.
fn unpack(entry: &[u8], chunks: &mut Vec<u8>, messages: &mut Vec<TopicMessage>) -> Result<()> {
    let checked = entry.strip_prefix(&CHECKSUM).and_then(|rest| rest.get(4..));
    let (metadata, payload) = decode_length_prefixed::<Metadata>(checked.unwrap_or(entry))?;
    if metadata.chunk == 0 {
        chunks.clear();
    }
    chunks.extend_from_slice(payload);
    if metadata.chunk + 1 < metadata.chunks {
        return Ok(());
    }
    let payload = chunks.as_slice();
    let payload = match metadata.compression {
        0 => payload.to_vec(),
        ZSTD => zstd::bulk::decompress(payload, metadata.plain_bytes as usize)?,
        other => bail!("compression type {other} is not supported"),
    };
    let epoch = metadata.properties.get("pgcapture.epoch");
    let epoch = epoch.map(|epoch| epoch.parse()).transpose()?;
    let Some(count) = metadata.batched else {
        messages.push(TopicMessage::read(&metadata.key, epoch, &payload)?);
        return Ok(());
    };
    let mut rest = payload.as_slice();
    for _ in 0..count {
        let (about, behind) = decode_length_prefixed::<Batched>(rest)?;
        let (payload, behind) = behind
            .split_at_checked(about.bytes as usize)
            .context("truncated message")?;
        messages.push(TopicMessage::read(&about.key, epoch, payload)?);
        rest = behind;
    }
    Ok(())
}

/// Decodes a length-prefixed protobuf message, and returns it with the remaining bytes.
fn decode_length_prefixed<T: Message + Default>(bytes: &[u8]) -> Result<(T, &[u8])> {
    let (length, rest) = bytes.split_first_chunk().context("truncated frame")?;
    let parts = rest.split_at_checked(u32::from_be_bytes(*length) as usize);
    let (part, rest) = parts.context("truncated frame")?;
    Ok((T::decode(part)?, rest))
}
