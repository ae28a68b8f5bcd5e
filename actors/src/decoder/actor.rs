//! The `Decoder` actor: turns batches of pgoutput messages into change log batches.
//!
//! Its feeder is the slot reader, which delivers the messages of each socket read without copying
//! them. No handler waits. If decoding needs the publisher or a catalog query, the handler stops
//! there and reports that to the feeder.
//!
//! The mailbox is therefore never blocked by the change log. It receives the LSN that may be
//! confirmed to PostgreSQL, and the command to stop.

use actix::{Actor, ActorContext as _, Addr, Handler, Message};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    decode::{
        decoder::{DecodeError, Decoder as PgoutputDecoder, DecoderCounters},
        relations::full_identity_relation,
        transcode::Transcoder,
        two_phase::{self, TwoPhase},
    },
    log::batch::Batch,
    lsn::{Lsn, PgTime},
};
use tokio::sync::watch;
use tracing::debug;

use crate::{
    agent::error::AgentError,
    task_actor::{Mailbox, TaskActor, TaskContext, mailbox},
};

/// A small mailbox is enough: positions arrive at most 50 times per second, and a stop request
/// arrives once.
const MAILBOX_CAPACITY: usize = 4;

pub(crate) struct Decoder {
    slot: String,
    engine: PgoutputDecoder,
    /// Converts values to the usual format when the server cannot send them in it. Few sources need
    /// this.
    transcoder: Option<Transcoder>,
    /// Whether the current messages belong to a transaction that is prepared but not committed
    /// ([`two_phase`]).
    is_prepared: bool,
    /// The LSN that may be confirmed. The reader's streams report it to PostgreSQL.
    confirmable: watch::Sender<Lsn>,
}

impl Decoder {
    pub(crate) fn start(
        slot: &str,
        engine: PgoutputDecoder,
        confirmable: watch::Sender<Lsn>,
    ) -> TaskActor<Self> {
        TaskActor::start(Self {
            slot: slot.to_owned(),
            engine,
            transcoder: None,
            is_prepared: false,
            confirmable,
        })
    }

    /// Decodes one pgoutput message.
    fn decode(&mut self, message: &[u8]) -> Result<(), AgentError> {
        if self.is_prepared && !two_phase::is_relation_message(message) {
            self.is_prepared = TwoPhase::read(message) != Some(TwoPhase::Prepare);
            return Ok(());
        }
        let usual = match &mut self.transcoder {
            None => message,
            Some(transcoder) => transcoder.message(message)?,
        };
        match self.engine.decode(usual) {
            Ok(()) => Ok(()),
            Err(source) => self.two_phase(message, source),
        }
    }

    /// Handles a message that the decoder rejected, which may be a two-phase commit message.
    #[cold]
    fn two_phase(&mut self, message: &[u8], source: DecodeError) -> Result<(), AgentError> {
        match TwoPhase::read(message) {
            Some(TwoPhase::BeginPrepare) => self.is_prepared = true,
            Some(TwoPhase::RolledBack) => {}
            Some(TwoPhase::Committed(end)) => return Err(AgentError::Prepared(end)),
            Some(TwoPhase::Prepare) | None => {
                let slot = self.slot.clone();
                return Err(AgentError::Decode { slot, source });
            }
        }
        Ok(())
    }
}

impl Actor for Decoder {
    type Context = TaskContext;
}

/// The feeder's view of the decoder's position. See the methods of [`PgoutputDecoder`].
impl TaskActor<Decoder> {
    pub(super) fn is_in_transaction(&self) -> bool {
        self.inspect(|decoder| decoder.engine.is_in_transaction())
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.inspect(|decoder| decoder.engine.is_quiet())
    }

    pub(super) fn last_checkpoint(&self) -> Option<Checkpoint> {
        self.inspect(|decoder| decoder.engine.last_checkpoint())
    }

    pub(super) fn resume_lsn(&self) -> Lsn {
        self.inspect(|decoder| decoder.engine.resume_lsn())
    }

    pub(super) fn commit_time(&self) -> PgTime {
        self.inspect(|decoder| decoder.engine.commit_time())
    }

    pub(super) fn counters(&self) -> DecoderCounters {
        self.inspect(|decoder| *decoder.engine.counters())
    }
}

/// Command: decode a batch of pgoutput messages. The messages after a [`Pause`] stay in the
/// iterator.
pub(super) struct Decode<I> {
    pub(super) messages: I,
    pub(super) until: Until,
}

/// How much of a batch to decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    LastMessage,
    /// Ignore the messages after the open transaction, or all of them if none is open.
    TransactionEnd,
}

/// Work that the feeder must do before the next message is decoded.
#[derive(Debug)]
pub(super) enum Pause {
    /// This batch is full and must be published.
    Publish(Batch),
    /// The relation message of the table with this OID does not identify its key.
    FindKey(u32),
}

impl<I> Message for Decode<I> {
    type Result = Result<Option<Pause>, AgentError>;
}

impl<'m, I: Iterator<Item = &'m [u8]>> Handler<Decode<I>> for Decoder {
    type Result = Result<Option<Pause>, AgentError>;

    fn handle(&mut self, mut batch: Decode<I>, _: &mut TaskContext) -> Self::Result {
        while batch.until == Until::LastMessage || self.engine.is_in_transaction() {
            let Some(message) = batch.messages.next() else {
                break;
            };
            self.decode(message)?;
            if let Some(relation) = full_identity_relation(message) {
                return Ok(Some(Pause::FindKey(relation)));
            }
            if self.engine.is_full()
                && let Some(full) = self.engine.take()
            {
                return Ok(Some(Pause::Publish(full)));
            }
        }
        Ok(None)
    }
}

/// Command: respond with the partial batch, if there is one.
#[derive(Message)]
#[rtype(result = "Option<Batch>")]
pub(super) struct TakeBatch;

impl Handler<TakeBatch> for Decoder {
    type Result = Option<Batch>;

    fn handle(&mut self, _: TakeBatch, _: &mut TaskContext) -> Self::Result {
        self.engine.take()
    }
}

/// Command: respond with the schema changes that were inferred since the last such command.
#[derive(Message)]
#[rtype(result = "Vec<String>")]
pub(super) struct TakeSchemaChanges;

impl Handler<TakeSchemaChanges> for Decoder {
    type Result = Vec<String>;

    fn handle(&mut self, _: TakeSchemaChanges, _: &mut TaskContext) -> Self::Result {
        self.engine.take_schema_changes()
    }
}

/// Event: the server has sent everything before this position.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct ReadUpTo(pub(super) Lsn);

impl Handler<ReadUpTo> for Decoder {
    type Result = ();

    fn handle(&mut self, ReadUpTo(position): ReadUpTo, _: &mut TaskContext) {
        self.engine.advance_to(position);
    }
}

/// Event: the following messages come from a new stream, which starts between transactions.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct NewStream;

impl Handler<NewStream> for Decoder {
    type Result = ();

    fn handle(&mut self, _: NewStream, _: &mut TaskContext) {
        self.engine.restart_stream();
        self.is_prepared = false;
    }
}

/// Event: the key that [`Pause::FindKey`] asked for has been found.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct KeyFound<'a> {
    pub(super) relation: u32,
    pub(super) columns: &'a [String],
}

impl Handler<KeyFound<'_>> for Decoder {
    type Result = ();

    fn handle(&mut self, key: KeyFound<'_>, _: &mut TaskContext) {
        self.engine.set_key(key.relation, key.columns);
    }
}

/// Event: the source's types have been reloaded.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct TypesLoaded(pub(super) Option<Transcoder>);

impl Handler<TypesLoaded> for Decoder {
    type Result = ();

    fn handle(&mut self, TypesLoaded(transcoder): TypesLoaded, _: &mut TaskContext) {
        let earlier = std::mem::replace(&mut self.transcoder, transcoder);
        if let Some((current, earlier)) = self.transcoder.as_mut().zip(earlier) {
            current.keep_types_of(earlier);
        }
    }
}

/// Event: everything up to this LSN may be confirmed.
#[derive(Message)]
#[rtype(result = "()")]
struct Confirmable(Lsn);

impl Handler<Confirmable> for Decoder {
    type Result = ();

    fn handle(&mut self, Confirmable(lsn): Confirmable, _: &mut TaskContext) {
        self.confirmable.send_if_modified(|confirmable| {
            let is_newer = *confirmable < lsn;
            *confirmable = lsn.max(*confirmable);
            is_newer
        });
    }
}

/// Command: stop the actor and its feeder immediately.
#[derive(Message)]
#[rtype(result = "()")]
struct Stop;

impl Handler<Stop> for Decoder {
    type Result = ();

    fn handle(&mut self, _: Stop, ctx: &mut TaskContext) {
        ctx.stop();
    }
}

#[derive(Clone, Debug)]
pub(crate) struct DecoderHandle {
    addr: Addr<Decoder>,
}

impl DecoderHandle {
    /// Returns a handle and the mailbox that the decoder must serve.
    pub(super) fn pair() -> (Self, Mailbox<Decoder>) {
        let (addr, mailbox) = mailbox(MAILBOX_CAPACITY);
        (Self { addr }, mailbox)
    }

    /// Notifies the decoder of the LSN that may be confirmed to PostgreSQL.
    ///
    /// Never returns if the decoder has stopped. Its task reports the reason, and an error from
    /// here could reach the pipeline first and hide that reason.
    pub(crate) async fn confirmable(&self, lsn: Lsn) {
        if self.addr.send(Confirmable(lsn)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Stops the actor and its feeder immediately, if they are still running.
    pub(crate) async fn stop(&self) {
        if self.addr.send(Stop).await.is_err() {
            debug!("the decoder had already stopped");
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::decode::decoder::DecoderOptions;

    use super::*;

    /// Returns the Begin and Commit messages of an empty transaction.
    fn transaction(lsn: u64) -> [Vec<u8>; 2] {
        let (commit, end) = (lsn.to_be_bytes(), (lsn + 1).to_be_bytes());
        [
            [&b"B"[..], &commit, &[0; 8], &[0, 0, 0, 7]].concat(),
            [&b"C\0"[..], &commit, &end, &[0; 8]].concat(),
        ]
    }

    #[test]
    fn decoding_until_the_transaction_end_leaves_later_messages_unread() {
        let options = DecoderOptions {
            row_bytes_max: 1 << 20,
        };
        let engine = PgoutputDecoder::new(options, None, Lsn::ZERO);
        let decoder = Decoder::start("slot", engine, watch::Sender::new(Lsn::ZERO));
        let messages = [transaction(10), transaction(20)].concat();
        let mut unread = messages.iter().map(Vec::as_slice);
        let begin_result = decoder.deliver(Decode {
            messages: unread.by_ref().take(1),
            until: Until::LastMessage,
        });
        assert!(begin_result.unwrap().is_none());
        assert!(decoder.is_in_transaction());
        let ended = decoder.deliver(Decode {
            messages: &mut unread,
            until: Until::TransactionEnd,
        });
        assert!(ended.unwrap().is_none());
        assert!(!decoder.is_in_transaction());
        assert_eq!(unread.count(), 2);
    }
}
