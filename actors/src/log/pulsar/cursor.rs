//! Reads a Pulsar topic entry by entry from a given position, without leaving any state on the
//! broker.

use std::{mem, time::Duration};

use bytes::{Bytes, BytesMut};
use pulsar::proto::{
    BaseCommand, CommandAck, CommandConsumerStats, CommandFlow, CommandGetLastMessageId,
    CommandGetLastMessageIdResponse, CommandSubscribe, MessageIdData, MessageMetadata, ServerError,
    base_command::Type, command_ack::AckType, command_subscribe::SubType,
};
use tokio::time::{Instant, timeout};

use super::{error::PulsarError, frame::RawMessage, link::Link, service::Service};

/// Number of messages that the broker may send ahead. Memory use is still bounded, because the
/// socket is read only as fast as the reader consumes.
const PERMITS: u32 = 10_000;

/// The consumer id. Each link has exactly one consumer.
const CONSUMER: u64 = 1;

/// After this long without a message, the broker is polled for remaining messages. The delay then
/// doubles, up to `POLL_MAX`.
const POLL_FIRST: Duration = Duration::from_millis(20);

const POLL_MAX: Duration = Duration::from_secs(2);

/// Timeout for receiving a message that the broker reports as available.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Request ids of polls start here, far above those that the link assigns.
const POLL_REQUESTS: u64 = 1 << 48;

/// The ledger id and the entry id of an entry.
pub(super) type EntryId = (u64, u64);

/// Pulsar's id for the position after the last message.
const LATEST: EntryId = (i64::MAX.unsigned_abs(), i64::MAX.unsigned_abs());

/// The position at which a cursor starts.
#[derive(Clone, Debug)]
pub(super) enum From {
    /// At the oldest retained message.
    Earliest,
    /// At this entry.
    Entry(EntryId),
    /// At the messages published this many seconds ago.
    Ago(u64),
}

/// An entry of the topic.
#[derive(Debug)]
pub(super) struct TopicEntry {
    pub(super) id: MessageIdData,
    pub(super) metadata: MessageMetadata,
    pub(super) payload: Bytes,
    /// One bit for each message of a batch, set while it is unacknowledged. Empty if none is
    /// acknowledged.
    pub(super) unacknowledged: Vec<i64>,
}

/// The frames that a reader waits for.
enum Received {
    Entry(Box<TopicEntry>),
    LastId(Box<CommandGetLastMessageIdResponse>),
}

/// The backlog of a durable subscription, opened for reading without consuming it.
pub(super) struct Backlog {
    pub(super) cursor: Cursor,
    /// All entries up to this one are acknowledged.
    pub(super) acked_through: Option<EntryId>,
    /// Approximate number of unacknowledged entries.
    pub(super) entries: u64,
}

/// Text of the broker's error when a durable subscription already has the requested name.
const IS_DURABLE: &str = "Durable subscription with the same name";

/// A sequential reader of a topic.
pub(super) struct Cursor {
    link: Link,
    /// Messages received since permits were last granted to the broker.
    taken: u32,
    /// A partially received chunked message.
    chunks: Option<Chunks>,
    /// An entry that has been read but not returned yet.
    peeked: Option<TopicEntry>,
    /// The last entry that was received.
    received: Option<EntryId>,
    /// The request id of the last poll.
    poll: u64,
}

#[derive(Debug)]
struct Chunks {
    uuid: String,
    next: i32,
    payload: BytesMut,
}

impl Cursor {
    pub(super) async fn open(service: &Service, from: &From) -> Result<Self, PulsarError> {
        let (start, ago) = match from {
            From::Earliest => (message_id((u64::MAX, u64::MAX)), None),
            // The broker starts at the beginning of the entry, regardless of the batch index.
            From::Entry(entry_id) => (message_id(*entry_id), None),
            From::Ago(seconds) => (message_id(LATEST), Some(*seconds)),
        };
        let mut cursor = Self::subscribe(
            service,
            CommandSubscribe {
                subscription: service
                    .subscription_name(&format!("pgcapture-reader-{:016x}", rand::random::<u64>())),
                durable: Some(false),
                start_message_id: Some(start),
                start_message_rollback_duration_sec: ago,
                ..CommandSubscribe::default()
            },
        )
        .await?;
        cursor.permit(PERMITS);
        Ok(cursor)
    }

    /// Returns whether a durable subscription with this name exists. If so, the broker rejects a
    /// non-durable subscription with the same name.
    pub(super) async fn is_subscription(
        service: &Service,
        name: &str,
    ) -> Result<bool, PulsarError> {
        let about = CommandSubscribe {
            subscription: name.to_owned(),
            durable: Some(false),
            start_message_id: Some(message_id(LATEST)),
            ..CommandSubscribe::default()
        };
        match Self::subscribe(service, about).await {
            Ok(_) => Ok(false),
            Err(PulsarError::Rejected {
                error: ServerError::NotAllowedError,
                message,
            }) if message.contains(IS_DURABLE) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Opens a cursor on the backlog of a durable subscription. Rejected while another consumer
    /// reads the subscription.
    pub(super) async fn of_subscription(
        service: &Service,
        name: &str,
    ) -> Result<Backlog, PulsarError> {
        let about = CommandSubscribe {
            subscription: name.to_owned(),
            durable: Some(true),
            ..CommandSubscribe::default()
        };
        let mut cursor = Self::subscribe(service, about).await?;
        let (_, acked_through) = cursor.last_id().await?;
        let stats = cursor.link.request(|request_id| BaseCommand {
            r#type: Type::ConsumerStats.into(),
            consumer_stats: Some(CommandConsumerStats {
                request_id,
                consumer_id: CONSUMER,
            }),
            ..BaseCommand::default()
        });
        let stats = stats.await?.consumer_stats_response.unwrap_or_default();
        cursor.permit(PERMITS);
        Ok(Backlog {
            cursor,
            acked_through,
            entries: stats.msg_backlog.unwrap_or(u64::MAX),
        })
    }

    /// Subscribes as the exclusive consumer. No message arrives until permits are granted.
    async fn subscribe(service: &Service, about: CommandSubscribe) -> Result<Self, PulsarError> {
        let mut link = service.connect().await?;
        let topic = service.topic.full_name();
        link.request(|request_id| BaseCommand {
            r#type: Type::Subscribe.into(),
            subscribe: Some(CommandSubscribe {
                topic,
                sub_type: SubType::Exclusive.into(),
                consumer_id: CONSUMER,
                request_id,
                force_topic_creation: Some(service.creates_topic),
                ..about
            }),
            ..BaseCommand::default()
        })
        .await?;
        Ok(Self {
            link,
            taken: 0,
            chunks: None,
            peeked: None,
            received: None,
            poll: POLL_REQUESTS,
        })
    }

    /// Returns the last entry of the topic, or `None` if it is empty.
    pub(super) async fn last(service: &Service) -> Result<Option<EntryId>, PulsarError> {
        let mut cursor = Self::open(service, &From::Entry(LATEST)).await?;
        Ok(cursor.last_id().await?.0)
    }

    /// Returns the last entry of the topic, and the entry through which everything is acknowledged.
    async fn last_id(&mut self) -> Result<(Option<EntryId>, Option<EntryId>), PulsarError> {
        let response = self.link.request(|id| get_last_id_of(CONSUMER, id)).await?;
        let response = response.get_last_message_id_response.unwrap_or_default();
        let done = response.consumer_mark_delete_position.as_ref();
        Ok((entry_of(&response.last_message_id), done.and_then(entry_of)))
    }

    /// Returns the next complete message, waiting at the end of the topic. Cancellation-safe.
    pub(super) async fn next(&mut self) -> Result<TopicEntry, PulsarError> {
        loop {
            let found = self.next_or_chunk().await?;
            if let Some(found) = self.reassemble(found) {
                return Ok(found);
            }
        }
    }

    /// Returns the next complete message, or `None` at the end of the topic. Cancellation-safe.
    pub(super) async fn next_stored(&mut self) -> Result<Option<TopicEntry>, PulsarError> {
        if let Some(peeked) = self.peeked.take() {
            return Ok(Some(peeked));
        }
        while let Some(found) = self.next_through(LATEST).await? {
            if let Some(found) = self.reassemble(found) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the message that [`Self::next_stored`] returns next.
    pub(super) async fn peek(&mut self) -> Result<Option<&TopicEntry>, PulsarError> {
        self.peeked = self.next_stored().await?;
        Ok(self.peeked.as_ref())
    }

    /// Returns the next entry or chunk, or `None` if there is none left up to and including `end`.
    /// Cancellation-safe.
    ///
    /// Receiving nothing does not prove that the end is reached, because a bookie may be slow. The
    /// cursor therefore acknowledges the entries that it has received and polls its subscription's
    /// position. The broker advances that position over markers and removed entries.
    pub(super) async fn next_through(
        &mut self,
        end: EntryId,
    ) -> Result<Option<TopicEntry>, PulsarError> {
        let (deadline, older_polls) = (Instant::now() + READ_TIMEOUT, self.poll);
        let mut delay = POLL_FIRST;
        while self.received < Some(end) {
            match timeout(delay, self.receive()).await.ok().transpose()? {
                Some(Received::Entry(found)) => {
                    return Ok((entry_id_of(&found.id) <= end).then_some(*found));
                }
                Some(Received::LastId(response)) => {
                    if response.request_id > older_polls && self.is_through(&response, end) {
                        break;
                    }
                }
                None if Instant::now() >= deadline => return Err(PulsarError::ReadTimeout),
                None => {
                    self.send_poll();
                    delay = (2 * delay).min(POLL_MAX);
                }
            }
        }
        Ok(None)
    }

    /// Returns whether a poll response shows that no entry up to and including `end` is left to
    /// deliver.
    fn is_through(&self, response: &CommandGetLastMessageIdResponse, end: EntryId) -> bool {
        let Some(last) = entry_of(&response.last_message_id) else {
            return true;
        };
        let end = end.min(last);
        // The entry id is -1 before the first entry of a ledger.
        let signed = |(ledger, entry): EntryId| (ledger.cast_signed(), entry.cast_signed());
        let done = response
            .consumer_mark_delete_position
            .as_ref()
            .map(entry_id_of);
        self.received >= Some(end) || done.is_some_and(|done| signed(done) >= signed(end))
    }

    fn send_poll(&mut self) {
        if let Some(received) = self.received {
            self.link.put(BaseCommand {
                r#type: Type::Ack.into(),
                ack: Some(CommandAck {
                    consumer_id: CONSUMER,
                    ack_type: AckType::Cumulative.into(),
                    message_id: vec![message_id(received)],
                    ..CommandAck::default()
                }),
                ..BaseCommand::default()
            });
        }
        self.poll += 1;
        self.link.put(get_last_id_of(CONSUMER, self.poll));
    }

    /// Returns the next entry or chunk, waiting at the end of the topic. Acknowledges nothing.
    pub(super) async fn next_or_chunk(&mut self) -> Result<TopicEntry, PulsarError> {
        loop {
            if let Received::Entry(found) = self.receive().await? {
                return Ok(*found);
            }
        }
    }

    async fn receive(&mut self) -> Result<Received, PulsarError> {
        loop {
            let frame = self.link.next().await?;
            if let Some(error) = frame.command.error {
                return Err(PulsarError::from_broker(error.error, error.message));
            }
            if frame.command.close_consumer.is_some() {
                return Err(PulsarError::Closed { what: "reader" });
            }
            if let Some(response) = frame.command.get_last_message_id_response {
                return Ok(Received::LastId(Box::new(response)));
            }
            let (Some(about), Some(raw)) = (frame.command.message, frame.message) else {
                continue;
            };
            let count = raw.metadata.num_messages_in_batch.unwrap_or(1);
            self.taken += count.unsigned_abs();
            if self.taken >= PERMITS / 2 {
                let taken = mem::take(&mut self.taken);
                self.permit(taken);
            }
            self.received = Some(entry_id_of(&about.message_id));
            let RawMessage { metadata, payload } = raw;
            return Ok(Received::Entry(Box::new(TopicEntry {
                id: about.message_id,
                metadata,
                payload,
                unacknowledged: about.ack_set,
            })));
        }
    }

    fn reassemble(&mut self, mut found: TopicEntry) -> Option<TopicEntry> {
        found.payload = self.join(&found.metadata, found.payload)?;
        Some(found)
    }

    /// Reassembles a chunked message. Returns the payload once all chunks have arrived. An
    /// incomplete sequence of chunks comes from a crashed writer and is dropped.
    fn join(&mut self, metadata: &MessageMetadata, payload: Bytes) -> Option<Bytes> {
        let count = metadata.num_chunks_from_msg.unwrap_or(1);
        if count <= 1 {
            self.chunks = None;
            return Some(payload);
        }
        let (uuid, chunk) = (metadata.uuid(), metadata.chunk_id());
        if chunk == 0 {
            self.chunks = Some(Chunks {
                uuid: uuid.to_owned(),
                next: 0,
                payload: BytesMut::new(),
            });
        }
        let chunks = self.chunks.as_mut();
        let chunks = chunks.filter(|chunks| chunks.uuid == uuid && chunks.next == chunk)?;
        chunks.next += 1;
        chunks.payload.extend_from_slice(&payload);
        if chunks.next < count {
            return None;
        }
        self.chunks.take().map(|chunks| chunks.payload.freeze())
    }

    fn permit(&mut self, message_permits: u32) {
        self.link.put(BaseCommand {
            r#type: Type::Flow.into(),
            flow: Some(CommandFlow {
                consumer_id: CONSUMER,
                message_permits,
            }),
            ..BaseCommand::default()
        });
    }
}

pub(super) fn message_id((ledger_id, entry_id): EntryId) -> MessageIdData {
    MessageIdData {
        ledger_id,
        entry_id,
        ..MessageIdData::default()
    }
}

pub(super) const fn entry_id_of(id: &MessageIdData) -> EntryId {
    (id.ledger_id, id.entry_id)
}

/// Converts a message id. Returns `None` if either part is -1, which means no entry.
fn entry_of(id: &MessageIdData) -> Option<EntryId> {
    (id.ledger_id != u64::MAX && id.entry_id != u64::MAX).then_some(entry_id_of(id))
}

pub(super) fn get_last_id_of(consumer_id: u64, request_id: u64) -> BaseCommand {
    BaseCommand {
        r#type: Type::GetLastMessageId.into(),
        get_last_message_id: Some(CommandGetLastMessageId {
            consumer_id,
            request_id,
        }),
        ..BaseCommand::default()
    }
}
