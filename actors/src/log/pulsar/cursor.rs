//! Reads a topic from some place on, entry by entry. Leaves nothing behind at the broker.

use std::mem;

use bytes::{Bytes, BytesMut};
use pulsar::proto::{
    BaseCommand, CommandConsumerStats, CommandFlow, CommandGetLastMessageId, CommandSubscribe,
    MessageIdData, MessageMetadata, ServerError, base_command::Type, command_subscribe::SubType,
};

use super::{error::PulsarError, frame::RawMessage, link::Link, service::Service};

/// Messages that a broker may send ahead. What waits in memory is bounded by the socket, which is not read
/// further than the reader wants.
const PERMITS: u32 = 10_000;

/// A link has one consumer.
const CONSUMER: u64 = 1;

/// Where to begin.
#[derive(Clone, Debug)]
pub(super) enum From {
    /// At the first message that is kept.
    Earliest,
    /// At this entry.
    Entry(MessageIdData),
    /// At what was published so many seconds ago.
    Ago(u64),
}

/// An entry of the topic.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) id: MessageIdData,
    pub(super) metadata: MessageMetadata,
    pub(super) payload: Bytes,
}

/// What a subscription has open, to be read without taking it away from anybody.
pub(super) struct Backlog {
    pub(super) cursor: Cursor,
    /// The last entry of the topic; `None` in one that has none.
    pub(super) last: Option<MessageIdData>,
    /// Everything up to this entry is done.
    pub(super) done: Option<MessageIdData>,
    /// About how many entries are open.
    pub(super) entries: u64,
}

/// What a broker says of a name that a durable subscription has.
const IS_DURABLE: &str = "Durable subscription with the same name";

/// A place in a topic that moves forward. See the module.
pub(super) struct Cursor {
    link: Link,
    /// Messages taken since the broker was told.
    taken: u32,
    /// A message of which some chunks are here.
    chunks: Option<Chunks>,
    /// Read, and not returned yet.
    peeked: Option<Found>,
}

#[derive(Debug)]
struct Chunks {
    uuid: String,
    next: i32,
    payload: BytesMut,
}

impl Cursor {
    /// Opens one.
    pub(super) async fn open(service: &Service, from: &From) -> Result<Self, PulsarError> {
        let (start, ago) = match from {
            From::Earliest => (message_id(u64::MAX, u64::MAX), None),
            // The broker begins at the entry itself, whatever the place in its batch.
            From::Entry(id) => (id.clone(), None),
            From::Ago(seconds) => (latest(), Some(*seconds)),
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

    /// Tells whether a durable subscription has this name: a reader that leaves nothing behind cannot have it then.
    pub(super) async fn is_subscription(
        service: &Service,
        name: &str,
    ) -> Result<bool, PulsarError> {
        let about = CommandSubscribe {
            subscription: name.to_owned(),
            durable: Some(false),
            start_message_id: Some(latest()),
            ..CommandSubscribe::default()
        };
        match Self::subscribe(service, about).await {
            Ok(_) => Ok(false),
            Err(PulsarError::Refused {
                error: ServerError::NotAllowedError,
                message,
            }) if message.contains(IS_DURABLE) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Opens one on what a durable subscription has open. Refused while somebody else reads it.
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
        let (last, done) = cursor.last_id().await?;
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
            last,
            done,
            entries: stats.msg_backlog.unwrap_or(u64::MAX),
        })
    }

    /// Subscribes as the only consumer; nothing comes before it is permitted.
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
                force_topic_creation: Some(service.makes_topic),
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
        })
    }

    /// Returns the id of the last entry; `None` in a topic that has none.
    pub(super) async fn last(service: &Service) -> Result<Option<MessageIdData>, PulsarError> {
        let mut cursor = Self::open(service, &From::Entry(latest())).await?;
        Ok(cursor.last_id().await?.0)
    }

    /// Returns the id of the last entry, and that up to which everything is done.
    async fn last_id(
        &mut self,
    ) -> Result<(Option<MessageIdData>, Option<MessageIdData>), PulsarError> {
        let build = |request_id| BaseCommand {
            r#type: Type::GetLastMessageId.into(),
            get_last_message_id: Some(CommandGetLastMessageId {
                consumer_id: CONSUMER,
                request_id,
            }),
            ..BaseCommand::default()
        };
        let answer = self.link.request(build).await?;
        let answer = answer.get_last_message_id_response.unwrap_or_default();
        // -1 as Pulsar writes it.
        let is_one = |id: &MessageIdData| id.entry_id != u64::MAX && id.ledger_id != u64::MAX;
        Ok((
            Some(answer.last_message_id).filter(is_one),
            answer.consumer_mark_delete_position.filter(is_one),
        ))
    }

    /// Returns the next entry; waits at the end of the topic. May be dropped and called again.
    pub(super) async fn next(&mut self) -> Result<Found, PulsarError> {
        if let Some(peeked) = self.peeked.take() {
            return Ok(peeked);
        }
        loop {
            let mut found = self.next_or_chunk().await?;
            if let Some(payload) = self.join(&found.metadata, found.payload) {
                found.payload = payload;
                return Ok(found);
            }
        }
    }

    /// Looks at what [`Self::next`] returns next.
    pub(super) async fn peek(&mut self) -> Result<&Found, PulsarError> {
        let next = self.next().await?;
        Ok(self.peeked.insert(next))
    }

    /// Returns the next entry, which may be a part of a message only.
    pub(super) async fn next_or_chunk(&mut self) -> Result<Found, PulsarError> {
        loop {
            let frame = self.link.next().await?;
            if let Some(error) = frame.command.error {
                return Err(PulsarError::refused(error.error, error.message));
            }
            if frame.command.close_consumer.is_some() {
                return Err(PulsarError::Closed { what: "reader" });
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
            let RawMessage { metadata, payload } = raw;
            return Ok(Found {
                id: about.message_id,
                metadata,
                payload,
            });
        }
    }

    /// Returns the payload once all of its chunks are there. Chunks without an end are of a writer that died.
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

/// Returns the id of an entry.
pub(super) fn message_id(ledger_id: u64, entry_id: u64) -> MessageIdData {
    MessageIdData {
        ledger_id,
        entry_id,
        ..MessageIdData::default()
    }
}

/// Returns the place after the last message, as Pulsar writes it.
fn latest() -> MessageIdData {
    message_id(i64::MAX.unsigned_abs(), i64::MAX.unsigned_abs())
}
