//! Decoder: the actor that owns the reading of one slot.
//!
//! Its owned task ([`slot_reader`]) reads pgoutput messages, follows the slot by walsender,
//! catches up by COPY or reads the write-ahead log itself, has [`pgcapture_engine::decoder`] decode
//! them, and publishes batches. The actor itself is
//! mailbox, role and lifetime: it is told what may be confirmed to PostgreSQL, which comes from what
//! became durable and nothing else, and is asked to drain. It never touches the log.

mod follow;

mod catch_up;

mod wal;

mod backlog;

mod workarounds;

pub(crate) mod old_rows;

pub(crate) mod pglogical;

pub(crate) mod slot_reader;

pub(crate) mod asked;

pub(crate) mod meter;

use actix::{
    Actor, ActorContext as _, ActorFutureExt as _, Addr, ArbiterHandle, AsyncContext as _, Context,
    Handler, Message, WrapFuture as _,
};
use pgcapture_engine::{
    asked_form::Refused,
    codes::source as codes,
    lsn::Lsn,
    slot_mode::SlotMode,
    transcode::{Shape, UnknownType},
};
use tokio::sync::{oneshot, watch};
use tracing::{debug, warn};

use self::slot_reader::{Ended, SlotReader};
use crate::{
    agent::error::AgentError,
    postgres::{Connection, Replication, catalog},
    supervise::Task,
};

/// Positions are told at most 50 times a second and an order comes once: a handful is plenty.
const MAILBOX_CAPACITY: usize = 4;

/// The actor.
pub(crate) struct Decoder {
    /// Taken when the actor starts: the wait for its end.
    reader: Option<Task<Result<(), AgentError>>>,
    /// What may be confirmed; the reader's streams report it to PostgreSQL.
    confirmable: watch::Sender<Lsn>,
    /// Takes the reader's result; dropped without one when the actor panicked.
    ended: Option<oneshot::Sender<Result<(), AgentError>>>,
}

/// Event: everything up to here may be confirmed.
#[derive(Message)]
#[rtype(result = "()")]
struct Confirmable(Lsn);

/// Order: end now, and the reader with you.
#[derive(Message)]
#[rtype(result = "()")]
struct Stop;

/// The door to a decoder.
#[derive(Clone, Debug)]
pub(crate) struct DecoderHandle {
    addr: Addr<Decoder>,
}

impl DecoderHandle {
    /// Tells what may be confirmed to PostgreSQL.
    pub(crate) async fn confirmable(&self, lsn: Lsn) -> Result<(), AgentError> {
        self.addr
            .send(Confirmable(lsn))
            .await
            .map_err(|_| AgentError::ActorGone("decoder"))
    }

    /// Ends the actor and its reader where they are, if they still live.
    pub(crate) async fn stop(&self) {
        if self.addr.send(Stop).await.is_err() {
            debug!("the decoder had ended before it was stopped");
        }
    }
}

impl Decoder {
    /// Starts a decoder on an arbiter around its running reader. The receiver gets the reader's
    /// result, or an error when the actor itself panicked.
    pub(crate) fn start(
        arbiter: &ArbiterHandle,
        reader: Task<Result<(), AgentError>>,
        confirmable: watch::Sender<Lsn>,
    ) -> (DecoderHandle, oneshot::Receiver<Result<(), AgentError>>) {
        let (ended_tx, ended) = oneshot::channel();
        let addr = Self::start_in_arbiter(arbiter, move |_| Self {
            reader: Some(reader),
            confirmable,
            ended: Some(ended_tx),
        });
        (DecoderHandle { addr }, ended)
    }
}

impl SlotReader {
    /// Reads until drained.
    ///
    /// # Errors
    ///
    /// Whatever ends the pipeline; what was decoded but is not in the log is read again.
    pub(crate) async fn run(mut self) -> Result<(), AgentError> {
        self.show_reader(false, self.why_slot());
        loop {
            let ended = match self.mode.mode() {
                _ if self.takes_log() => Box::pin(self.read_wal()).await,
                SlotMode::Follow => self.follow().await,
                SlotMode::CatchUp => self.catch_up().await,
            };
            self.old_rows.close();
            let ended = match ended {
                Ok(ended) => ended,
                Err(AgentError::StaleCache(at)) => Box::pin(self.replace_session(at)).await?,
                Err(error) => self.ask_otherwise(error).await?,
            };
            if ended == Ended::Drained {
                return Ok(());
            }
        }
    }
}

/// Goes on where the server could not send a change in the form that was asked for.
///
/// The stream ends there, in the middle of a transaction perhaps. It is begun anew at the same place in
/// another form ([`pgcapture_engine::asked_form`]), or from a copy of the slot
/// ([`pgcapture_engine::two_phase`]); what the log has already is dropped, as after a lost connection. The
/// pipeline stays up.
impl SlotReader {
    /// Asks in another form if that helps against `error`, which is returned otherwise.
    async fn ask_otherwise(&mut self, error: AgentError) -> Result<Ended, AgentError> {
        if let AgentError::NewType(UnknownType(oid)) = error {
            debug!(source = %self.spec.source, oid, "asking for the types again");
            self.learn_types(Some(oid)).await?;
            return Ok(self.begin_again());
        }
        if let AgentError::Prepared(end) = error {
            debug!(source = %self.spec.source, %end, "reading a prepared transaction");
            self.owed = end;
            self.mode.must_catch_up();
            return Ok(self.begin_again());
        }
        let sqlstate = error.sqlstate().unwrap_or_default();
        let refused = self.form.refused(sqlstate);
        // A session that takes texts as they are stored takes this name so, too.
        let refused =
            refused.filter(|_| self.form.is_converted || self.spec.publication.is_ascii());
        match refused {
            Some(Refused::Text) => {
                self.learn_types(None).await?;
                let code = codes::TEXT_NOT_UTF8.code;
                warn!(source = %self.spec.source, code, %error, "reading texts as they are stored");
            }
            Some(Refused::Binary) => {
                self.learn_types(None).await?;
                let mut control = Connection::connect(&self.config, Replication::Off).await?;
                let publication = &self.spec.publication;
                let columns = catalog::columns_without_binary(&mut control, publication).await?;
                let code = codes::BINARY_MISSING.code;
                warn!(source = %self.spec.source, code, %error, ?columns, "reading values as text");
            }
            None => return Err(error),
        }
        Ok(self.begin_again())
    }

    /// Has the next stream begin where the last one did: what stopped it may lie before the place up to
    /// which the log takes everything for read.
    const fn begin_again(&mut self) -> Ended {
        self.first_start = Some(self.started_at);
        Ended::SwitchMode
    }

    /// Asks what types there are. One that is gone since can only be taken for one without text.
    async fn learn_types(&mut self, wanted: Option<u32>) -> Result<(), AgentError> {
        let mut control = Connection::connect(&self.config, Replication::Off).await?;
        self.transcoder = control.transcoder(self.form).await?;
        if let (Some(transcoder), Some(oid)) = (&mut self.transcoder, wanted) {
            transcoder.settle(oid, Shape::Opaque);
        }
        Ok(())
    }
}

impl Actor for Decoder {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX_CAPACITY);
        let Some(mut reader) = self.reader.take() else {
            return;
        };
        let wait = async move { reader.join().await };
        ctx.spawn(wait.into_actor(self).map(|result, actor, ctx| {
            let result =
                result.unwrap_or_else(|end| Err(AgentError::TaskEnded("slot reader", end)));
            if let Some(ended) = actor.ended.take() {
                // The pipeline that waits may have been dropped; then nobody is left to tell.
                drop(ended.send(result));
            }
            ctx.stop();
        }));
    }
}

impl Handler<Confirmable> for Decoder {
    type Result = ();

    fn handle(&mut self, Confirmable(lsn): Confirmable, _: &mut Self::Context) {
        self.confirmable.send_if_modified(|confirmable| {
            let is_newer = *confirmable < lsn;
            *confirmable = lsn.max(*confirmable);
            is_newer
        });
    }
}

impl Handler<Stop> for Decoder {
    type Result = ();

    fn handle(&mut self, _: Stop, ctx: &mut Self::Context) {
        ctx.stop();
    }
}
