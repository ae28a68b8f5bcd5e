//! The decoder actor, which owns the task that reads one replication slot.
//!
//! The task ([`slot_reader`]) gets pgoutput messages by streaming from a walsender, catching up
//! with COPY, or reading the WAL directly. It decodes them with [`pgcapture_engine::decode::decoder`] and
//! publishes batches.
//!
//! The actor provides only the mailbox and controls the task's lifetime. It is notified of the LSN
//! that may be confirmed to PostgreSQL, which is derived only from durable data, and it is asked to
//! drain. It never accesses the change log.

mod follow;

mod catch_up;

mod wal;

mod backlog;

mod workarounds;

pub(crate) mod old_rows;

pub(crate) mod pglogical;

pub(crate) mod slot_reader;

pub(crate) mod progress_requests;

pub(crate) mod meter;

use actix::{
    Actor, ActorContext as _, ActorFutureExt as _, Addr, ArbiterHandle, AsyncContext as _, Context,
    Handler, Message, WrapFuture as _,
};
use pgcapture_engine::{
    codes::source as codes,
    decode::{
        transcode::{Shape, UnknownType},
        value_format::FormatFailure,
    },
    lsn::Lsn,
    slot::mode::SlotMode,
};
use tokio::sync::{oneshot, watch};
use tracing::{debug, warn};

use self::slot_reader::{ModeExit, SlotReader};
use crate::{
    agent::error::AgentError,
    postgres::{Connection, Replication, catalog},
    supervise::Task,
};

/// A small mailbox is enough: positions arrive at most 50 times per second, and a stop request
/// arrives once.
const MAILBOX_CAPACITY: usize = 4;

pub(crate) struct Decoder {
    /// The slot reader task. Taken when the actor starts, which then waits for the task to finish.
    reader: Option<Task<Result<(), AgentError>>>,
    /// The LSN that may be confirmed. The reader's streams report it to PostgreSQL.
    confirmable: watch::Sender<Lsn>,
    /// Carries the reader's result. Dropped without a result if the actor panics.
    result_tx: Option<oneshot::Sender<Result<(), AgentError>>>,
}

/// Event: everything up to this LSN may be confirmed.
#[derive(Message)]
#[rtype(result = "()")]
struct Confirmable(Lsn);

/// Command: stop the actor and its reader immediately.
#[derive(Message)]
#[rtype(result = "()")]
struct Stop;

#[derive(Clone, Debug)]
pub(crate) struct DecoderHandle {
    addr: Addr<Decoder>,
}

impl DecoderHandle {
    /// Notifies the decoder of the LSN that may be confirmed to PostgreSQL.
    pub(crate) async fn confirmable(&self, lsn: Lsn) -> Result<(), AgentError> {
        self.addr
            .send(Confirmable(lsn))
            .await
            .map_err(|_| AgentError::ActorGone("decoder"))
    }

    /// Stops the actor and its reader immediately, if they are still running.
    pub(crate) async fn stop(&self) {
        if self.addr.send(Stop).await.is_err() {
            debug!("the decoder had already stopped");
        }
    }
}

impl Decoder {
    /// Starts the actor on `arbiter` for an already running reader. The receiver gets the reader's
    /// result, or an error if the actor panicked.
    pub(crate) fn start(
        arbiter: &ArbiterHandle,
        reader: Task<Result<(), AgentError>>,
        confirmable: watch::Sender<Lsn>,
    ) -> (DecoderHandle, oneshot::Receiver<Result<(), AgentError>>) {
        let (ended_tx, ended) = oneshot::channel();
        let addr = Self::start_in_arbiter(arbiter, move |_| Self {
            reader: Some(reader),
            confirmable,
            result_tx: Some(ended_tx),
        });
        (DecoderHandle { addr }, ended)
    }
}

impl SlotReader {
    /// Reads until drained.
    ///
    /// # Errors
    ///
    /// Any error ends the pipeline. Changes that were decoded but are not in the change log are
    /// read again after the restart.
    pub(crate) async fn run(mut self) -> Result<(), AgentError> {
        self.set_reader_status(false, self.slot_reason());
        loop {
            let ended = match self.mode.mode() {
                _ if self.should_read_wal() => Box::pin(self.read_wal()).await,
                SlotMode::Follow => self.follow().await,
                SlotMode::CatchUp => self.catch_up().await,
            };
            self.old_rows.close();
            let ended = match ended {
                Ok(ended) => ended,
                Err(AgentError::StaleCache(at)) => Box::pin(self.replace_session(at)).await?,
                Err(error) => self.retry_in_other_format(error).await?,
            };
            if ended == ModeExit::Drained {
                return Ok(());
            }
        }
    }
}

/// Recovery when the server cannot send a change in the requested format.
///
/// The stream ends at that change, possibly in the middle of a transaction. The reader restarts it
/// at the same position, either in another format ([`pgcapture_engine::decode::value_format`]) or from a copy
/// of the slot ([`pgcapture_engine::decode::two_phase`]). Changes that are already in the change log are
/// dropped, as after a lost connection. The pipeline keeps running.
impl SlotReader {
    /// Restarts the stream in another format if that avoids `error`. Otherwise returns `error`.
    async fn retry_in_other_format(&mut self, error: AgentError) -> Result<ModeExit, AgentError> {
        if let AgentError::NewType(UnknownType(oid)) = error {
            debug!(source = %self.spec.source, oid, "reloading the types");
            self.load_types(Some(oid)).await?;
            return Ok(self.restart_stream());
        }
        if let AgentError::Prepared(end) = error {
            debug!(source = %self.spec.source, %end, "reading a prepared transaction");
            self.must_copy_until = end;
            self.mode.force_catch_up();
            return Ok(self.restart_stream());
        }
        let sqlstate = error.sqlstate().unwrap_or_default();
        let rejected = self.form.fall_back(sqlstate);
        // A session that reads text without encoding conversion does not convert the publication
        // name either, so the name must be ASCII.
        let rejected =
            rejected.filter(|_| self.form.is_converted || self.spec.publication.is_ascii());
        match rejected {
            Some(FormatFailure::Text) => {
                self.load_types(None).await?;
                let code = codes::TEXT_NOT_UTF8.code;
                warn!(source = %self.spec.source, code, %error, "reading text without encoding conversion");
            }
            Some(FormatFailure::Binary) => {
                self.load_types(None).await?;
                let mut control = Connection::connect(&self.config, Replication::Off).await?;
                let publication = &self.spec.publication;
                let columns = catalog::columns_without_binary(&mut control, publication).await?;
                let code = codes::BINARY_MISSING.code;
                warn!(source = %self.spec.source, code, %error, ?columns, "reading values as text");
            }
            None => return Err(error),
        }
        Ok(self.restart_stream())
    }

    /// Makes the next stream start where the previous one started. The change that ended the stream
    /// may be before the position up to which the change log considers everything read.
    const fn restart_stream(&mut self) -> ModeExit {
        self.first_start = Some(self.started_at);
        ModeExit::SwitchMode
    }

    /// Reloads the source's types. If `wanted` has been dropped since, it can only be treated as an
    /// opaque type that contains no text.
    async fn load_types(&mut self, wanted: Option<u32>) -> Result<(), AgentError> {
        let mut control = Connection::connect(&self.config, Replication::Off).await?;
        self.transcoder = control.transcoder(self.form).await?;
        if let (Some(transcoder), Some(oid)) = (&mut self.transcoder, wanted) {
            transcoder.set_fallback_shape(oid, Shape::Opaque);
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
            if let Some(ended) = actor.result_tx.take() {
                // The waiting pipeline may have been dropped. Then no receiver needs the result.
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
