//! The actor that owns the change log writer of one source.
//!
//! It appends batches in order and responds once the change log has accepted them. The change log
//! reports durability separately. The publisher never decodes, retries or resends: an error ends
//! the pipeline, which is then rebuilt from the tail of the change log. Only the decoder calls it,
//! through [`PublisherHandle`].

use actix::{
    Actor, ActorFutureExt as _, Addr, ArbiterHandle, AtomicResponse, Context, Handler,
    MailboxError, Message, WrapFuture as _,
};
use pgcapture_engine::{log::batch::Batch, slot::confirm::Origin};

use crate::{
    agent::spec::Lease,
    log::{LogError, LogWriter, Tail},
    supervise::Alive,
};

/// Maximum number of queued batches. At 256 KiB each, they add 1 MiB to the change log's own queue.
/// The decoder awaits every response, so more than one is queued only across a restart.
const MAILBOX_CAPACITY: usize = 4;

pub(crate) struct Publisher {
    /// `None` while an append is in progress, during which the mailbox is blocked.
    writer: Option<Box<dyn LogWriter>>,
    /// Once the lease is lost, nothing more is appended, including batches in the mailbox.
    lease: Lease,
    _alive: Alive,
}

/// Appends a batch.
#[derive(Message)]
#[rtype(result = "Result<(), LogError>")]
struct DecodedBatch(Batch);

/// Responds once all accepted batches are durable.
#[derive(Message)]
#[rtype(result = "Result<Tail, LogError>")]
struct Flush;

/// Resets the change log to start at this origin.
#[derive(Message)]
#[rtype(result = "Result<Tail, LogError>")]
struct Reset(Origin);

/// Why publishing a batch failed. The batch may still have been stored, so read the tail of the
/// change log.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    #[error("cannot write a batch to the change log")]
    Log(#[from] LogError),
    /// The publisher has stopped, after a panic or because the pipeline is shutting down.
    #[error("the publisher has stopped")]
    Gone,
}

impl From<MailboxError> for PublishError {
    fn from(_: MailboxError) -> Self {
        Self::Gone
    }
}

#[derive(Clone, Debug)]
pub(crate) struct PublisherHandle {
    addr: Addr<Publisher>,
}

impl PublisherHandle {
    /// Appends a batch, and returns once the change log has accepted it. If the future is dropped,
    /// the batch may or may not be published.
    pub(crate) async fn publish(&self, batch: Batch) -> Result<(), PublishError> {
        Ok(self.addr.send(DecodedBatch(batch)).await??)
    }

    /// Waits until all published batches are durable, and returns the tail of the change log.
    pub(crate) async fn flush(&self) -> Result<Tail, PublishError> {
        Ok(self.addr.send(Flush).await??)
    }

    /// Resets the change log; see [`LogWriter::reset`].
    pub(crate) async fn reset(&self, origin: Origin) -> Result<Tail, PublishError> {
        Ok(self.addr.send(Reset(origin)).await??)
    }
}

impl Publisher {
    pub(crate) fn start(
        arbiter: &ArbiterHandle,
        writer: Box<dyn LogWriter>,
        lease: Lease,
        alive: Alive,
    ) -> PublisherHandle {
        let addr = Self::start_in_arbiter(arbiter, move |_| Self {
            writer: Some(writer),
            lease,
            _alive: alive,
        });
        PublisherHandle { addr }
    }
}

impl Actor for Publisher {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX_CAPACITY);
    }
}

impl Handler<DecodedBatch> for Publisher {
    // Atomic: the next batch must not overtake this one.
    type Result = AtomicResponse<Self, Result<(), LogError>>;

    fn handle(&mut self, DecodedBatch(batch): DecodedBatch, _: &mut Self::Context) -> Self::Result {
        let lease = self.lease.clone();
        self.with_writer(async move |writer| {
            if !lease.is_held() {
                let reason = "the node does not hold the lease to write it".to_owned();
                return Err(LogError::Closed { reason });
            }
            writer.append(batch).await
        })
    }
}

impl Handler<Reset> for Publisher {
    type Result = AtomicResponse<Self, Result<Tail, LogError>>;

    fn handle(&mut self, Reset(origin): Reset, _: &mut Self::Context) -> Self::Result {
        self.with_writer(async move |writer| writer.reset(origin).await)
    }
}

impl Handler<Flush> for Publisher {
    type Result = AtomicResponse<Self, Result<Tail, LogError>>;

    fn handle(&mut self, _: Flush, _: &mut Self::Context) -> Self::Result {
        self.with_writer(async |writer| writer.flush().await)
    }
}

impl Publisher {
    /// Lends the writer to a future and blocks the mailbox until it completes. If the future
    /// panics, the writer is lost and later requests fail.
    fn with_writer<T: 'static>(
        &mut self,
        work: impl AsyncFnOnce(&mut dyn LogWriter) -> Result<T, LogError> + 'static,
    ) -> AtomicResponse<Self, Result<T, LogError>> {
        let mut writer = self.writer.take();
        let work = async move {
            let result = match &mut writer {
                Some(writer) => work(writer.as_mut()).await,
                None => Err(LogError::Closed {
                    reason: "its writer is no longer available".to_owned(),
                }),
            };
            (writer, result)
        };
        AtomicResponse::new(Box::pin(work.into_actor(self).map(
            |(writer, result), actor, _| {
                actor.writer = writer;
                result
            },
        )))
    }
}
