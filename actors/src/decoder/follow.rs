//! Follows a slot by walsender.
//!
//! Decodes every complete frame that a read brought, publishes full batches as they fill and the
//! rest at the end of the read, so that one row does not wait for a thousand. While data flows fast
//! the rest is held for a moment instead: on a unix socket a read may bring a single message, and
//! a batch of one costs two changes of thread. Status updates are the stream's own task; the
//! positions that it reports come from `confirmable`. Never reads while a batch waits for the log:
//! that is the back-pressure.

#[cfg(test)]
mod tests;
#[cfg(test)]
mod walsender;

use std::{pin::pin, time::Duration};

use pgcapture_engine::{
    codes::source as codes, history::History, lsn::Lsn, progress::Keepalive, synchronous::SyncPart,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::{
    agent::{AgentState, error::AgentError, free_slot},
    decoder::{
        backlog::BacklogProbe,
        slot_reader::{Ended, SlotReader},
    },
    postgres::{
        Connection, Received, Replication, ReplicationEvent, ReplicationOptions, ReplicationStream,
        StatusHandle, advance_slot,
    },
    supervise::{TaskKind, spawn},
};

/// How long a batch that is not full waits for more while data flows fast: some hundred messages,
/// and a part of what the reader's naps cost on TCP.
const HOLD_MAX: Duration = Duration::from_millis(2);

/// A slot whose position we do not report is moved by SQL, for which the stream has to end: from so many
/// bytes of WAL on, a tenth of a second of the server's work.
const MOVE_BYTES: u64 = 128 << 20;

/// Or from this part of the WAL on that the source may keep.
const MOVE_PART: u64 = 8;

/// Or after this time, once it is worth it: the slot holds up the clean-up of catalogs too.
const MOVE_EVERY: Duration = Duration::from_secs(60);

/// What is worth it.
const MOVE_BYTES_MIN: u64 = 1 << 20;

/// Attempts to start a stream of a slot that somebody takes again and again: an agent that was
/// replaced comes back once, after a tenth of a second, and finds us.
const START_ATTEMPTS_MAX: u32 = 10;

impl SlotReader {
    /// Follows until drained or until the backlog is better read in another way.
    pub(super) async fn follow(&mut self) -> Result<Ended, AgentError> {
        let mut stream = self.start_stream().await?;
        crate::failpoint::reach("stream-started");
        let history = self.history.clone();
        let ways = (self.confirmable.clone(), self.sync.clone());
        let confirmer = confirm(ways, stream.status(), history);
        let began = (Instant::now(), *self.confirmable.borrow());
        // Held until we leave: dropping it ends it.
        let _confirmer = spawn(TaskKind::StatusUpdates, &self.spec.source, confirmer);
        let status = stream.status();
        self.set_state(AgentState::Following);
        let hold = sleep_until(self.started);
        let mut hold = pin!(hold);
        let (mut is_holding, mut is_leaving) = (false, false);
        let mut probe = BacklogProbe::new(self.standing().reached);
        loop {
            stream.set_backlog(self.standing().backlog)?;
            let is_fast = stream.is_fast();
            // Only the wait may be dropped: a batch that was taken from the decoder and then
            // forgotten would be a hole in the log.
            let step = tokio::select! {
                biased;
                () = self.drain.cancelled() => Step::Drained,
                asked = self.asked.due() => Step::Asked(asked),
                () = &mut hold, if is_holding => Step::HeldLong,
                received = stream.receive() => Step::Received(received?),
            };
            match step {
                Step::Drained => {
                    self.let_go(stream).await?;
                    return Ok(Ended::Drained);
                }
                Step::HeldLong => {
                    is_holding = false;
                    self.publish_decoded().await?;
                }
                Step::Asked(position) => {
                    is_holding = false;
                    self.publish_decoded().await?;
                    self.tell_progress(position, &status).await?;
                }
                Step::Received(received) => {
                    self.take_in(received, is_leaving).await?;
                    if !is_fast {
                        is_holding = false;
                        self.publish_decoded().await?;
                    } else if !is_holding {
                        is_holding = true;
                        hold.as_mut().reset(Instant::now() + HOLD_MAX);
                    }
                    self.leave_a_server_that_ends().await?;
                }
            }
            is_leaving =
                is_leaving || self.is_session_stale() || self.is_other_way_due(&mut probe).await;
            // Without another mode the next stream begins at once.
            if (is_leaving && !self.decoder.is_in_transaction()) || self.is_move_due(began) {
                if self.is_session_stale() {
                    self.first_start = Some(self.standing().reached);
                }
                self.decide_mode();
                self.let_go(stream).await?;
                return Ok(Ended::SwitchMode);
            }
        }
    }

    /// Tells whether to leave at the end of the open transaction.
    async fn is_other_way_due(&mut self, probe: &mut BacklogProbe) -> bool {
        let reached = self.standing().reached;
        if probe.is_due(reached, self.decoder.commit_time()) {
            let end = Box::pin(probe.ask(&self.config, reached)).await;
            self.report(self.history.position_of_end(end));
            self.mode.measure(self.standing());
        }
        let at = self.standing();
        self.mode.may_catch_up(at.backlog, at.now) || self.takes_log()
    }

    /// Tells whether the stream has to end so that the slot can be moved: nothing else does while we
    /// abstain.
    fn is_move_due(&self, (since, from): (Instant, Lsn)) -> bool {
        if *self.sync.borrow() != SyncPart::Abstain || self.decoder.is_in_transaction() {
            return false;
        }
        let kept = self.confirmable.borrow().bytes_since(from);
        // A slot that we hold back must never be what reaches the limit of kept WAL.
        let most = match self.status.borrow().wal_outlook.limit_bytes {
            0 => MOVE_BYTES,
            limit => MOVE_BYTES.min(limit / MOVE_PART),
        };
        kept >= most || (kept >= MOVE_BYTES_MIN && since.elapsed() >= MOVE_EVERY)
    }

    /// Begins to stream. An older agent that comes back in between is ended again: whoever has the
    /// slot is judged each time.
    async fn start_stream(&mut self) -> Result<ReplicationStream, AgentError> {
        self.decoder.restart_stream();
        self.is_prepared = false;
        let first = self.first_start.take();
        let start = first.unwrap_or_else(|| self.decoder.resume_lsn());
        self.started_at = start;
        let spec = &self.spec;
        let options = ReplicationOptions {
            start: self.history.lsn(start),
            backlog: self.standing().backlog,
            binary: self.form.is_binary,
            plugin_options: self.plugin_options(),
            message_bytes_max: spec.limits.message_bytes_max(),
            ..ReplicationOptions::new(spec.slot.as_str(), spec.publication.as_str())
        };
        let mut attempts = 0;
        loop {
            let mut connection = match self.walsender.take() {
                Some(connection) => connection,
                None => Connection::connect(&self.config, Replication::Database).await?,
            };
            if !self.form.is_converted {
                connection.read_as_stored().await?;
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

    /// Lets readers of the log know that nothing is missing up to a position, or asks the server.
    async fn tell_progress(&mut self, asked: Lsn, status: &StatusHandle) -> Result<(), AgentError> {
        if !self.progress.want(asked) {
            self.asked.answered();
            return Ok(());
        }
        self.hear_tail();
        match self.progress.poll(self.started.elapsed()) {
            Some(progress) => self.publish(progress).await,
            None => {
                status.ask();
                Ok(())
            }
        }
    }

    /// Deals with everything that one read of the socket brought; leaves a batch that is not full
    /// in the decoder. Who is leaving stops behind a transaction: under load hardly any read ends there.
    async fn take_in(
        &mut self,
        received: Received<'_>,
        is_leaving: bool,
    ) -> Result<(), AgentError> {
        let mut server_end = Lsn::ZERO;
        for event in received {
            if is_leaving && !self.decoder.is_in_transaction() {
                break;
            }
            match event {
                ReplicationEvent::Data {
                    wal_start,
                    server_end: end,
                    payload,
                } => {
                    server_end = server_end.max(end);
                    self.take_from_slot(wal_start, payload).await?;
                    if self.decoder.is_full() {
                        self.publish_decoded().await?;
                    }
                }
                ReplicationEvent::KeepAlive {
                    server_end: end,
                    reply_requested,
                } => {
                    server_end = server_end.max(end);
                    let end = self.history.position_of_end(end);
                    self.decoder.reach(end);
                    self.publish_decoded().await?;
                    self.hear_tail();
                    let keepalive = Keepalive {
                        server_end: end,
                        // A commit without a change for us waits as well.
                        is_reply_requested: reply_requested
                            || *self.sync.borrow() == SyncPart::Answer,
                    };
                    self.probe.is_due |= reply_requested && *self.confirmable.borrow() < end;
                    let is_quiet = self.decoder.is_quiet();
                    let now = self.started.elapsed();
                    // At once: one read may bring several keepalives.
                    if let Some(progress) = self.progress.keepalive(keepalive, is_quiet, now) {
                        self.publish(progress).await?;
                    }
                }
            }
        }
        self.report(self.history.position_of_end(server_end));
        Ok(())
    }

    /// Ends a stream in order: what was decoded becomes durable, is confirmed, and the server is
    /// told that we leave. In the middle of a transaction it would send all of it first: then the
    /// connection is just closed, nothing is left to confirm.
    async fn let_go(&mut self, stream: ReplicationStream) -> Result<(), AgentError> {
        self.publish_decoded().await?;
        let durable = self.wait_until_durable().await?;
        if self.decoder.is_in_transaction() {
            return Ok(());
        }
        let durable = self.history.lsn(durable);
        stream.status().confirm(durable);
        let mut connection = stream.stop().await?;
        if *self.sync.borrow() == SyncPart::Abstain {
            advance_slot(&mut connection, &self.spec.slot, durable).await?;
        }
        Ok(())
    }
}

/// What following waits for.
enum Step<'a> {
    Received(Received<'a>),
    HeldLong,
    Asked(Lsn),
    Drained,
}

/// Forwards what may be confirmed, and how; ends with the reader.
async fn confirm(
    (mut confirmable, mut sync): (watch::Receiver<Lsn>, watch::Receiver<SyncPart>),
    status: StatusHandle,
    history: History,
) {
    loop {
        // First: what is reported once counts.
        status.take_part(*sync.borrow_and_update());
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
