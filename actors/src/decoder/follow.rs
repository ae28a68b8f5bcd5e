//! Streams a replication slot from a walsender.
//!
//! Decodes every complete frame of each socket read. Full batches are published immediately, and
//! the remainder is published at the end of the read, so that a single row never waits for a batch
//! to fill.
//!
//! At a high data rate the remainder is held briefly instead. On a Unix socket a read may return a
//! single message, and every batch costs two thread switches.
//!
//! The stream sends status updates from its own task, with the positions from `confirmable`. The
//! socket is not read while a batch waits for the change log, which provides back-pressure.

#[cfg(test)]
mod tests;
#[cfg(test)]
mod walsender;

use std::{pin::pin, sync::Arc, time::Duration};

use pgcapture_engine::{
    codes::source as codes,
    lsn::Lsn,
    slot::{history::History, progress::Keepalive, synchronous::SyncRole},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::{
    agent::{error::AgentError, free_slot::free_slot, status::AgentState},
    decoder::{
        actor::{NewStream, ReadUpTo, Until},
        backlog::BacklogProbe,
        silence::SilenceWatch,
        slot_reader::{ModeExit, SlotReader},
    },
    postgres::{
        Connection, PgError, Received, Replication, ReplicationEvent, ReplicationOptions,
        ReplicationStream, SlotRow, StatusHandle, advance_slot,
    },
    supervise::{TaskKind, spawn},
};

/// How long a partial batch waits for more data at a high data rate. This collects a few hundred
/// messages, and is a fraction of the latency that the reader's read delays add on TCP.
const HOLD_MAX: Duration = Duration::from_millis(2);

/// While we report no flush position, the slot must be advanced with SQL, which requires ending the
/// stream. Advance it after this many bytes of WAL, about 0.1 s of work for the server.
const ADVANCE_BYTES: u64 = 128 << 20;

/// Also advance the slot after this time, because it holds back catalog clean-up too.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum retained WAL for an advance triggered by `ADVANCE_INTERVAL`.
const ADVANCE_BYTES_MIN: u64 = 1 << 20;

/// Maximum attempts to start streaming from a slot that another client keeps taking. A replaced
/// agent reconnects once, after 0.1 s, and then detects this agent.
const START_ATTEMPTS_MAX: u32 = 10;

impl SlotReader {
    /// Streams until the reader is drained or another mode would read the backlog better.
    pub(super) async fn follow(&mut self) -> Result<ModeExit, AgentError> {
        let mut stream = self.start_stream().await?;
        crate::failpoint::reach("stream-started");
        let history = self.history.clone();
        let (confirmable, sync) = (self.confirmable.clone(), self.sync.clone());
        let confirmer = confirm(confirmable, sync, stream.status(), history);
        let (started_at, start_lsn) = (Instant::now(), *self.confirmable.borrow());
        // Held until this function returns. Dropping the handle ends the task.
        let _confirmer = spawn(TaskKind::StatusUpdates, &self.spec.source, confirmer);
        let status = stream.status();
        self.set_state(AgentState::Following);
        let mut hold = pin!(sleep_until(self.started));
        let (mut is_holding, mut is_leaving) = (false, false);
        let mut probe = BacklogProbe::new(self.read_position().reached);
        let mut silence = SilenceWatch::new(&self.spec, Arc::clone(&self.status));
        loop {
            stream.set_backlog(self.read_position().backlog)?;
            let is_fast = stream.is_fast();
            if stream.is_waiting_for_memory() {
                silence.record_message();
            }
            // Only waiting may be cancelled, so publishing happens outside the `select!`. A batch
            // that was taken from the decoder and then dropped would be missing from the change
            // log.
            let step = tokio::select! {
                biased;
                () = self.drain.cancelled() => Step::Drained,
                requested = self.progress_requests.due() => Step::ProgressRequested(requested),
                () = &mut hold, if is_holding => Step::HoldExpired,
                received = stream.receive() => received.map_or_else(Step::Failed, Step::Received),
                () = silence.tick() => continue,
            };
            match step {
                Step::Drained => {
                    self.close_stream(stream).await?;
                    return Ok(ModeExit::Drained);
                }
                Step::Failed(error) => return Err(self.fail_stream(error.into()).await),
                Step::HoldExpired => {
                    is_holding = false;
                    self.publish_decoded().await?;
                }
                Step::ProgressRequested(position) => {
                    is_holding = false;
                    self.publish_decoded().await?;
                    self.report_progress(position, &status).await?;
                }
                Step::Received(received) => {
                    silence.record_message();
                    self.process_received(received, is_leaving).await?;
                    if !is_fast {
                        is_holding = false;
                        self.publish_decoded().await?;
                    } else if !is_holding {
                        is_holding = true;
                        hold.as_mut().reset(Instant::now() + HOLD_MAX);
                    }
                    self.check_server_shutdown().await?;
                }
            }
            is_leaving =
                is_leaving || self.is_session_stale() || self.is_mode_switch_due(&mut probe).await;
            // If the mode does not change, the next stream starts immediately.
            if (is_leaving && !self.decoder.is_in_transaction())
                || self.is_advance_due(started_at, start_lsn)
            {
                if self.is_session_stale() {
                    self.first_start = Some(self.read_position().reached);
                }
                self.decide_mode();
                self.close_stream(stream).await?;
                return Ok(ModeExit::SwitchMode);
            }
        }
    }

    /// Returns the error that ends the stream. Publishes what precedes an undecodable transaction.
    async fn fail_stream(&mut self, error: AgentError) -> AgentError {
        match error.is_undecodable() {
            true => self.publish_decoded().await.err().unwrap_or(error),
            false => error,
        }
    }

    /// Returns whether to switch modes at the end of the open transaction.
    async fn is_mode_switch_due(&mut self, probe: &mut BacklogProbe) -> bool {
        let reached = self.read_position().reached;
        if probe.is_due(reached, self.decoder.commit_time()) {
            let (at, may_poll) = (self.read_position(), self.may_poll());
            let (mode, on_server) = (&self.mode, self.history.lsn(reached));
            let probed = probe.probe(&self.config, &self.spec.slot, reached, |server| {
                may_poll
                    && server.supports_polling
                    && mode.may_poll_soon(at, on_server.bytes_since(server.confirmed_lsn))
            });
            if let Some(state) = Box::pin(probed).await {
                self.measure(state);
            }
        }
        let at = self.read_position();
        self.mode.may_catch_up(at.backlog, at.now) || self.should_read_wal()
    }

    /// Returns whether the stream must end so that the slot can be advanced. Nothing else advances
    /// the slot in `SyncRole::Abstain` mode.
    fn is_advance_due(&self, since: Instant, from: Lsn) -> bool {
        if *self.sync.borrow() != SyncRole::Abstain || self.decoder.is_in_transaction() {
            return false;
        }
        let retained = self.confirmable.borrow().bytes_since(from);
        retained >= self.retained_bytes_max(ADVANCE_BYTES)
            || (retained >= ADVANCE_BYTES_MIN && since.elapsed() >= ADVANCE_INTERVAL)
    }

    /// Starts streaming. If an older agent reconnects in the meantime, it is terminated again. The
    /// slot's holder is checked on every attempt.
    async fn start_stream(&mut self) -> Result<ReplicationStream, AgentError> {
        self.decoder.deliver(NewStream);
        let first = self.first_start.take();
        let start = first.unwrap_or_else(|| self.decoder.resume_lsn());
        self.started_at = start;
        let spec = &self.spec;
        let mut options = ReplicationOptions {
            start: self.history.lsn(start),
            backlog: self.read_position().backlog,
            binary: self.form.is_binary,
            plugin_options: self.plugin_options(),
            message_bytes_max: spec.limits.message_bytes_max(),
            memory: Some(self.memory.clone()),
            ..ReplicationOptions::new(spec.slot.as_str(), spec.publication.as_str())
        };
        let mut attempts = 0;
        loop {
            let prepared = self.walsender.take();
            let (prepared, names) = prepared
                .map(|it| (it.connection, it.publication_names))
                .unzip();
            options.publication_names = names;
            let mut connection = match prepared {
                Some(connection) => connection,
                None => Connection::connect(&self.config, Replication::Database).await?,
            };
            if !self.form.is_converted {
                connection.read_as_stored().await?;
            }
            if !self.form.is_binary {
                connection.use_utc().await?;
            }
            self.guard
                .begin_session(connection.server_version(), options.start);
            match connection.start_replication(&options).await {
                Err(error)
                    if error.code() == codes::SLOT_IN_USE.code && attempts < START_ATTEMPTS_MAX =>
                {
                    attempts += 1;
                    let mut control = Connection::connect(&self.config, Replication::Off).await?;
                    free_slot(&mut control, &self.name, &spec.slot).await?;
                }
                started => return Ok(started?),
            }
        }
    }

    /// Publishes a progress record, which tells change log readers that nothing is missing up to
    /// `progress_requests`. If the stream has not got that far, requests a keepalive from the server instead.
    async fn report_progress(
        &mut self,
        requested: Lsn,
        status: &StatusHandle,
    ) -> Result<(), AgentError> {
        if !self.progress.want(requested) {
            self.progress_requests.mark_satisfied();
            return Ok(());
        }
        self.observe_tail();
        match self.progress.poll(self.started.elapsed()) {
            Some(progress) => self.publish(progress).await,
            None => {
                status.request_reply();
                Ok(())
            }
        }
    }

    /// Processes the events of one socket read. A partial batch stays in the decoder.
    ///
    /// With `is_leaving`, stops at the next transaction boundary, because under load a read rarely
    /// ends at one.
    async fn process_received(
        &mut self,
        received: Received<'_>,
        is_leaving: bool,
    ) -> Result<(), AgentError> {
        let until = if is_leaving {
            Until::TransactionEnd
        } else {
            Until::LastMessage
        };
        let mut messages = SlotMessages {
            received,
            server_end: Lsn::ZERO,
            keepalive: None,
        };
        loop {
            self.decode_slot_messages(&mut messages, until).await?;
            let Some(keepalive) = messages.keepalive.take() else {
                break;
            };
            self.process_keepalive(keepalive).await?;
        }
        self.report(self.history.position_of_end(messages.server_end));
        Ok(())
    }

    /// Processes a keepalive. Its `server_end` is a server LSN, not yet converted to a change log position.
    async fn process_keepalive(&mut self, received: Keepalive) -> Result<(), AgentError> {
        let end = self.history.position_of_end(received.server_end);
        self.decoder.deliver(ReadUpTo(end));
        self.publish_decoded().await?;
        self.observe_tail();
        let keepalive = Keepalive {
            server_end: end,
            // As the synchronous standby, always reply: even a commit with no captured change waits
            // for us.
            is_reply_requested: received.is_reply_requested
                || *self.sync.borrow() == SyncRole::Acknowledge,
        };
        self.probe.is_due |= received.is_reply_requested && *self.confirmable.borrow() < end;
        let is_quiet = self.decoder.is_quiet();
        let now = self.started.elapsed();
        // Publish immediately, because one read may contain several keepalives.
        match self.progress.keepalive(keepalive, is_quiet, now) {
            Some(progress) => self.publish(progress).await,
            None => Ok(()),
        }
    }

    /// Closes a stream gracefully: waits until the decoded changes are durable, confirms them, and
    /// ends replication.
    ///
    /// In the middle of a transaction the server would first send the rest of it. In that case the
    /// connection is simply closed, since there is nothing left to confirm.
    async fn close_stream(&mut self, stream: ReplicationStream) -> Result<(), AgentError> {
        self.publish_decoded().await?;
        let durable = self.wait_until_durable().await?;
        if self.decoder.is_in_transaction() {
            return Ok(());
        }
        let durable = self.history.lsn(durable);
        stream.status().confirm(durable);
        let mut connection = stream.stop().await?;
        if *self.sync.borrow() == SyncRole::Abstain {
            advance_slot(&mut connection, &self.spec.slot, durable).await?;
        }
        Ok(())
    }
}

/// The slot's messages in one socket read. Iteration stops at each keepalive and can then continue.
struct SlotMessages<'a> {
    received: Received<'a>,
    /// The highest end of WAL that the events so far have reported.
    server_end: Lsn,
    /// The keepalive at which iteration stopped.
    keepalive: Option<Keepalive>,
}

impl<'a> Iterator for SlotMessages<'a> {
    type Item = SlotRow<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self.received.next()? {
            ReplicationEvent::Data {
                wal_start: lsn,
                server_end,
                payload,
            } => {
                self.server_end = self.server_end.max(server_end);
                Some(SlotRow { lsn, payload })
            }
            ReplicationEvent::KeepAlive {
                server_end,
                reply_requested: is_reply_requested,
            } => {
                self.server_end = self.server_end.max(server_end);
                self.keepalive = Some(Keepalive {
                    server_end,
                    is_reply_requested,
                });
                None
            }
        }
    }
}

/// An event that wakes the streaming loop.
enum Step<'a> {
    Received(Received<'a>),
    Failed(PgError),
    HoldExpired,
    ProgressRequested(Lsn),
    Drained,
}

/// Forwards the confirmable LSN and the synchronous-standby mode to the stream. Ends when the
/// reader ends.
async fn confirm(
    mut confirmable: watch::Receiver<Lsn>,
    mut sync: watch::Receiver<SyncRole>,
    status: StatusHandle,
    history: History,
) {
    loop {
        // Set the synchronous-standby mode before confirming: a reported flush LSN cannot be
        // withdrawn.
        status.set_sync_mode(*sync.borrow_and_update());
        status.confirm(history.lsn(*confirmable.borrow_and_update()));
        let changed = tokio::select! {
            changed = confirmable.changed() => changed,
            changed = sync.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}
