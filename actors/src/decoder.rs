//! Reads and decodes one replication slot.
//!
//! The [`slot_reader`] gets pgoutput messages by streaming from a walsender, catching up with COPY,
//! or reading the WAL directly. It delivers them in batches to the decoder ([`actor`]), and sends
//! the decoded batches to the publisher. Both run in one task, and neither accesses the change log.

pub(crate) mod actor;

mod follow;

mod catch_up;

mod wal;

mod backlog;

mod silence;

mod restart_points;

mod workarounds;

pub(crate) mod old_rows;

pub(crate) mod pglogical;

pub(crate) mod slot_reader;

pub(crate) mod progress_requests;

pub(crate) mod meter;

use std::sync::Arc;

use pgcapture_engine::{
    apply::upgrade::listed,
    codes::source as codes,
    decode::{
        transcode::{Shape, UnknownType},
        value_format::FormatFailure,
    },
    slot::mode::SlotMode,
};
use tracing::{debug, warn};

use self::{
    actor::{DecoderHandle, TypesLoaded},
    slot_reader::{ModeExit, SlotReader},
};
use crate::{
    agent::{error::AgentError, status::raise_warning},
    postgres::{Connection, Replication, catalog},
    supervise::{Task, TaskKind, spawn},
};

impl SlotReader {
    /// Starts the task of this reader and its decoder. The task ends when the reader does, or when
    /// the decoder is stopped.
    pub(crate) fn start(self) -> (DecoderHandle, Task<Result<(), AgentError>>) {
        let (handle, mailbox) = DecoderHandle::pair();
        let (decoder, spec) = (Arc::clone(&self.decoder), Arc::clone(&self.spec));
        let running = async move {
            tokio::select! {
                biased;
                () = decoder.serve(mailbox) => Err(AgentError::ActorGone("decoder")),
                ended = self.run() => ended,
            }
        };
        (handle, spawn(TaskKind::SlotReader, &spec.source, running))
    }

    /// Reads until drained.
    ///
    /// # Errors
    ///
    /// Any error ends the pipeline. Changes that were decoded but are not in the change log are
    /// read again after the restart.
    async fn run(mut self) -> Result<(), AgentError> {
        self.set_reader_status(false, self.slot_reason());
        self.skip_guard();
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
                debug!(source = %self.spec.source, %error, "reading values as text");
                let cause = match columns.is_empty() {
                    true => "a column that is no longer captured".to_owned(),
                    false => listed(&columns),
                };
                let text = format!(
                    "because of {cause}, changes have some types in text format, while dump rows have them in binary format"
                );
                raise_warning(
                    &self.spec.source,
                    &self.status,
                    &codes::BINARY_MISSING,
                    text,
                );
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
        let mut transcoder = control.transcoder(self.form).await?;
        if let (Some(transcoder), Some(oid)) = (&mut transcoder, wanted) {
            transcoder.set_fallback_shape(oid, Shape::Opaque);
        }
        self.decoder.deliver(TypesLoaded(transcoder));
        Ok(())
    }
}
