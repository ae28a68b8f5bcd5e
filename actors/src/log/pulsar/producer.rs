//! The exclusive producer of a topic. It stores one message at a time and never resends.

use std::time::Duration;

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    lsn::{Lsn, PgTime},
};
use pulsar::proto::{
    BaseCommand, CommandCloseProducer, CommandProducer, CommandSend, MessageMetadata,
    ProducerAccessMode, base_command::Type,
};
use tokio::time::timeout;

use super::{
    claim::Claim,
    cursor::EntryId,
    end::End,
    entry::{Label, progress_record},
    error::PulsarError,
    frame::put_message,
    link::Link,
    service::Service,
};
use crate::{clock::now, log::Tail};

/// The producer id. Each link has exactly one producer.
const PRODUCER: u64 = 1;

/// Timeout for a receipt. A broker gives up on a bookie sooner, so only a stuck broker causes this
/// timeout.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// `UNKNOWN_MARKER` in Pulsar's `MarkerType`. Brokers store such an entry but never deliver it to a
/// consumer.
const MARKER_TYPE: i32 = 0;

/// Text of the broker's error for a producer that specifies an outdated topic epoch.
const EPOCH_IS_OVER: &str = "epoch has already moved";

const UNEXPECTED_RECEIPT: PulsarError = PulsarError::Protocol {
    what: "a receipt does not match any in-flight message",
};

pub(super) struct Producer {
    pub(super) link: Link,
    /// Whether this producer fenced another one when it was opened.
    pub(super) has_fenced: bool,
    name: String,
    next: u64,
}

/// How a message is sent.
#[derive(Clone, Copy, Debug)]
pub(super) enum Form {
    /// Unchunked: a single message or a batch.
    Whole,
    /// As one chunk of a message.
    Chunk,
}

/// Returns a producer name that shows its owner. The random suffix keeps a broker from mistaking it
/// for an earlier producer.
pub(super) fn producer_name(owner: &str, epoch: Epoch) -> String {
    format!("{owner}/{epoch}/{:08x}", rand::random::<u32>())
}

fn command(
    service: &Service,
    name: &str,
    access: ProducerAccessMode,
    topic_epoch: Option<u64>,
    request_id: u64,
) -> BaseCommand {
    BaseCommand {
        r#type: Type::Producer.into(),
        producer: Some(CommandProducer {
            topic: service.topic.full_name(),
            producer_id: PRODUCER,
            request_id,
            producer_name: Some(name.to_owned()),
            producer_access_mode: Some(access.into()),
            topic_epoch,
            ..CommandProducer::default()
        }),
        ..BaseCommand::default()
    }
}

/// Tests whether the broker would accept our producer, without creating one.
///
/// The request specifies an epoch that every broker rejects. The broker checks the epoch last,
/// after permissions, quota and other producers. A rejection of the epoch therefore means that all
/// other checks passed.
pub(super) async fn probe_producer(service: &Service, owner: &str) -> Result<(), PulsarError> {
    /// The broker reads this as -2. A topic that never had an exclusive producer has epoch -1.
    const REJECTED_EPOCH: u64 = u64::MAX - 1;
    /// For a topic without an epoch, the broker fails while formatting the rejection and returns
    /// this text instead.
    const NO_EPOCH: &str = "No value present";
    let mut link = service.connect().await?;
    // A producer request would create a missing topic.
    if !service.exists(&mut link).await? {
        return Ok(());
    }
    let (name, access) = (
        producer_name(owner, Epoch(0)),
        ProducerAccessMode::Exclusive,
    );
    let epoch = Some(REJECTED_EPOCH);
    let made = link.request(|request_id| command(service, &name, access, epoch, request_id));
    match made.await {
        Err(PulsarError::ProducerBusy { message })
            if message.contains(EPOCH_IS_OVER) || message.contains(&format!("{owner}/")) =>
        {
            Ok(())
        }
        Err(PulsarError::Rejected { message, .. }) if message.contains(NO_EPOCH) => Ok(()),
        Err(error) => Err(error),
        Ok(_) => close(link).await,
    }
}

impl Producer {
    /// Creates the producer. An existing producer of the same owner is fenced. A producer of
    /// another owner is left running.
    pub(super) async fn open(
        service: &Service,
        owner: &str,
        name: String,
    ) -> Result<Self, PulsarError> {
        let mut link = service.connect().await?;
        let mut access = ProducerAccessMode::Exclusive;
        loop {
            let made = link.request(|request_id| command(service, &name, access, None, request_id));
            match made.await {
                Ok(made) => {
                    let last = made.producer_success.and_then(|it| it.last_sequence_id);
                    let next = last.and_then(|last| u64::try_from(last + 1).ok());
                    return Ok(Self {
                        link,
                        has_fenced: access == ProducerAccessMode::ExclusiveWithFencing,
                        name,
                        next: next.unwrap_or_default(),
                    });
                }
                Err(PulsarError::ProducerBusy { message })
                    if access == ProducerAccessMode::Exclusive
                        && link.server.supports_fencing
                        && message.contains(&format!("{owner}/")) =>
                {
                    access = ProducerAccessMode::ExclusiveWithFencing;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Queues a message and returns its sequence id, which its receipt will contain.
    fn put(&mut self, metadata: MessageMetadata, payload: &[u8], form: Form) -> u64 {
        let sequence_id = self.next;
        let count = metadata.num_messages_in_batch;
        let highest = sequence_id + u64::from(count.unwrap_or(1).unsigned_abs()) - 1;
        // Each chunk has its own id: with deduplication, Pulsar 2.10 drops a chunk that repeats the
        // previous one's.
        self.next = highest + 1;
        let publish_time = now().unix_micros() / 1_000;
        let metadata = MessageMetadata {
            producer_name: self.name.clone(),
            sequence_id,
            publish_time: publish_time.unsigned_abs(),
            highest_sequence_id: count.map(|_| highest),
            ..metadata
        };
        let send = CommandSend {
            producer_id: PRODUCER,
            sequence_id,
            num_messages: count,
            highest_sequence_id: count.map(|_| highest),
            is_chunk: matches!(form, Form::Chunk).then_some(true),
            marker: metadata.marker_type.map(|_| true),
            ..CommandSend::default()
        };
        put_message(send, &metadata, payload, &mut self.link.output);
        sequence_id
    }

    /// Waits for the next receipt. Returns the sequence id of the now durable message and its id in
    /// the topic.
    async fn receipt(&mut self) -> Result<(u64, EntryId), PulsarError> {
        loop {
            let command = self.link.next().await?.command;
            if let Some(error) = command.send_error {
                return Err(PulsarError::from_broker(error.error, error.message));
            }
            if let Some(error) = command.error {
                return Err(PulsarError::from_broker(error.error, error.message));
            }
            if command.close_producer.is_some() {
                return Err(PulsarError::Closed { what: "producer" });
            }
            let Some(receipt) = command.send_receipt else {
                continue;
            };
            // A ledger id of `u64::MAX` is the only sign that the broker has dropped a message as a duplicate.
            let id = receipt.message_id.unwrap_or_default();
            if id.ledger_id == u64::MAX {
                return Err(PulsarError::Protocol {
                    what: "a message was dropped as a duplicate",
                });
            }
            return Ok((receipt.sequence_id, (id.ledger_id, id.entry_id)));
        }
    }

    /// Stores a message durably and returns its id in the topic.
    pub(super) async fn store(
        &mut self,
        metadata: MessageMetadata,
        payload: &[u8],
        form: Form,
    ) -> Result<EntryId, PulsarError> {
        let sent = self.put(metadata, payload, form);
        let receipt = timeout(WRITE_TIMEOUT, self.receipt()).await;
        match receipt.map_err(|_| PulsarError::WriteTimeout)?? {
            (number, entry_id) if number == sent => Ok(entry_id),
            _ => Err(UNEXPECTED_RECEIPT),
        }
    }

    /// Keeps the connection alive between messages, and returns when the producer has failed.
    pub(super) async fn failure(&mut self) -> PulsarError {
        self.receipt().await.err().unwrap_or(UNEXPECTED_RECEIPT)
    }

    /// Stores a progress record stating that the change log ends at `tail`.
    pub(super) async fn store_progress(
        &mut self,
        tail: &Tail,
        low_watermark: Option<(Checkpoint, PgTime)>,
    ) -> Result<EntryId, PulsarError> {
        let (metadata, payload) =
            progress_record(progress_key(tail), &label(tail, tail.last, low_watermark));
        self.store(metadata, &payload, Form::Whole).await
    }

    /// Stores an entry that no reader receives. Once it is stored, every earlier entry of the topic
    /// is stored too.
    pub(super) async fn store_marker(&mut self) -> Result<EntryId, PulsarError> {
        let metadata = MessageMetadata {
            marker_type: Some(MARKER_TYPE),
            // Do not replicate the marker to other Pulsar clusters.
            replicate_to: vec!["__local__".to_owned()],
            ..MessageMetadata::default()
        };
        self.store(metadata, &[], Form::Whole).await
    }

    /// Stores a claim, whose epoch fences older writers. Returns whether the claim is proven to
    /// follow `end` directly.
    pub(super) async fn claim(&mut self, end: &End) -> Result<bool, PulsarError> {
        let claim = Claim {
            after: end.entry_id,
        };
        let label = label(&end.tail, end.tail.last, end.last_removed);
        let (mut metadata, payload) = progress_record(progress_key(&end.tail), &label);
        metadata.properties.push(claim.property());
        let entry_id = self.store(metadata, &payload, Form::Whole).await?;
        Ok(claim.is_proven_at(entry_id))
    }

    /// Closes the producer, which frees the topic for the next one.
    pub(super) async fn close(self) -> Result<(), PulsarError> {
        close(self.link).await
    }
}

async fn close(mut link: Link) -> Result<(), PulsarError> {
    let closed = link.request(|request_id| BaseCommand {
        r#type: Type::CloseProducer.into(),
        close_producer: Some(CommandCloseProducer {
            producer_id: PRODUCER,
            request_id,
        }),
        ..BaseCommand::default()
    });
    closed.await.map(drop)
}

/// Returns the label of an entry that ends at `tail`.
pub(super) const fn label(
    tail: &Tail,
    after: Option<Checkpoint>,
    last_removed: Option<(Checkpoint, PgTime)>,
) -> Label {
    Label {
        epoch: tail.epoch,
        after,
        resume_lsn: tail.resume_lsn,
        commit_time: tail.commit_time,
        offset: tail.offset,
        last_removed,
    }
}

/// Returns the key for a progress record. Any writer that resumes from this key, including the Go
/// implementation, restarts at the right position and drops no new change.
fn progress_key(tail: &Tail) -> Checkpoint {
    let before = Checkpoint::new(Lsn(tail.resume_lsn.0.saturating_sub(1)), 0);
    tail.last.unwrap_or_default().max(before)
}
