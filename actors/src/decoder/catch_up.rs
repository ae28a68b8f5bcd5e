//! Catches up on a backlog with COPY from the slot's SQL functions.
//!
//! Reads chunks from temporary copies of the slot. The decoder and the checkpoints are the same as
//! for a walsender. The server prepares the next chunk while we read the current one.
//! [Polling](pgcapture_engine::slot::polling) is the same loop, continued without a backlog.
//!
//! The real slot remains the durable position. It is advanced concurrently, and never past the
//! position that is durable in the change log. If the slot cannot be copied, the backlog is
//! streamed instead, which is only slower.
//!
//! Unlike a walsender, a copy of the slot does not wait for the standbys in
//! `synchronized_standby_slots`. We therefore read only WAL that those standbys already have.

use std::time::Duration;

use metrics::counter;
use pgcapture_engine::{
    codes::source as codes,
    lsn::Lsn,
    slot::{
        mode::{SlotMode, is_catch_up_error},
        polling::POLL_INTERVAL,
    },
};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    agent::{error::AgentError, free_slot::free_slot, status::AgentState},
    decoder::{
        actor::{NewStream, Until},
        restart_points::RestartPoints,
        slot_reader::{ModeExit, SlotReader},
    },
    postgres::{
        Connection, NextChunk, PgError, Replication, SlotCopies, SlotCopy, SlotCopyError,
        SlotCopyOptions, advance_slot, catalog, keep_slot_active,
    },
};

/// How far the real slot may trail the change log, in bytes of WAL, before it is advanced.
/// Advancing makes the server read that WAL again, from a restart LSN that may be tens of MiB
/// earlier, so it should be rare. The cost is that the source retains this much extra WAL.
const ADVANCE_INTERVAL_BYTES: u64 = 512 << 20;

/// The distance for an advance while polling, where a long advance would delay the next call.
const POLLING_ADVANCE_INTERVAL_BYTES: u64 = 32 << 20;

/// Under load, ask the server to log a running-transactions record after this many bytes of WAL.
/// Every slot function call restarts decoding from such a record.
const RUNNING_XACTS_INTERVAL_BYTES: u64 = 16 << 20;

/// A WAL record that crosses the end of a chunk is read completely. Only the commit record of a
/// transaction with hundreds of thousands of subtransactions is longer than this.
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// Interval at which the real slot is kept active. It has no walsender during a catch-up, and a
/// chunk can take arbitrarily long.
const KEEP_ACTIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the LSN at which a chunk must end so that nothing after `safe` is read.
const fn safe_chunk_end(safe: Lsn) -> Lsn {
    Lsn(safe.0.saturating_sub(RECORD_BYTES_MAX))
}

/// Awaits `work`. Meanwhile advances the real slot to `advance_to`, if set, and keeps the slot
/// active.
async fn with_slot_maintenance<T>(
    control: &mut Connection,
    slot: &str,
    advance_to: Option<Lsn>,
    work: impl Future<Output = Result<T, AgentError>>,
) -> Result<T, AgentError> {
    // On success, let a running query finish instead of dropping it, because the session is reused.
    let is_done = CancellationToken::new();
    let maintain_slot = async {
        if let Some(to) = advance_to {
            advance_slot(control, slot, to).await?;
        }
        loop {
            keep_slot_active(control, slot).await?;
            if timeout(KEEP_ACTIVE_INTERVAL, is_done.cancelled())
                .await
                .is_ok()
            {
                return Ok::<_, AgentError>(());
            }
        }
    };
    let work = async {
        let _is_done = is_done.clone().drop_guard();
        work.await
    };
    join_maintenance(work, maintain_slot).await
}

/// Awaits both futures. If the server rejects a maintenance statement, `work` still runs to its end.
///
/// The reader may continue with the same decoder after such an error. A cancelled `work` could drop
/// a batch that the decoder has handed over and the publisher has not accepted, and those changes
/// would be lost. Any other error restarts the pipeline from the change log's tail.
async fn join_maintenance<T>(
    work: impl Future<Output = Result<T, AgentError>>,
    maintenance: impl Future<Output = Result<(), AgentError>>,
) -> Result<T, AgentError> {
    let maintenance = async {
        match maintenance.await {
            Err(error) if error.sqlstate().is_none() => Err(error),
            maintained => Ok(maintained),
        }
    };
    let (result, maintained) = tokio::try_join!(work, maintenance)?;
    maintained.map(|()| result)
}

impl SlotReader {
    /// Catches up until the reader is drained or the rest of the backlog is better streamed.
    pub(super) async fn catch_up(&mut self) -> Result<ModeExit, AgentError> {
        let mut control = Connection::connect(&self.config, Replication::Off).await?;
        control.enable_disconnect_check().await?;
        let spec = &self.spec;
        let options = SlotCopyOptions {
            binary: self.form.is_binary,
            plugin_options: self.plugin_options(),
            is_converted: self.form.is_converted,
            message_bytes_max: spec.limits.message_bytes_max(),
            memory: Some(self.memory.clone()),
            ..SlotCopyOptions::new(spec.slot.as_str(), spec.publication.as_str())
        };
        let mut opened = SlotCopies::open(&self.config, options.clone()).await;
        if matches!(opened, Err(SlotCopyError::Locked { .. })) {
            // Terminate an older agent that has reconnected. Any other client is reported and left
            // running.
            free_slot(&mut control, &self.name, &spec.slot).await?;
            opened = SlotCopies::open(&self.config, options).await;
        }
        let mut copies = match opened {
            Ok(copies) => copies,
            Err(SlotCopyError::Pg(error)) => return self.handle_catch_up_error(error.into()),
            Err(reason @ (SlotCopyError::Unavailable { .. } | SlotCopyError::Locked { .. })) => {
                return self.fall_back_to_streaming(&reason.to_string(), reason.error_code().code);
            }
        };
        let (source, from) = (&self.spec.source, self.decoder.resume_lsn());
        let reason = self.status.borrow().reader.reason.clone();
        if self.mode.is_polling() {
            let polling = "polling with COPY because the walsender cannot keep up";
            info!(%source, %from, "{polling}");
            self.set_reader_status(false, &format!("{polling}; {reason}"));
        } else {
            info!(%source, %from, "reading the backlog by COPY");
            self.set_state(AgentState::CatchingUp);
        }
        let ended = self.copy_chunks(&mut copies, &mut control, &reason).await;
        info!(source = self.spec.source, "stopped reading with COPY");
        self.set_reader_status(false, &reason);
        self.status
            .send_modify(|status| status.source_temp_bytes_max = 0);
        let may_begin_again = matches!(
            &ended,
            Err(AgentError::Postgres(PgError::Server(_)) | AgentError::StaleCache(_))
        );
        if may_begin_again || matches!(ended, Ok(ModeExit::Drained)) {
            // End the sessions now. After a drain the caller may drop the slot or start another
            // agent, and after an error we may restart.
            let moving = [control.backend_pid()];
            if let Err(error) = copies.terminate(&self.config, &moving).await {
                warn!(source = %self.spec.source, %error, "cannot terminate the catch-up sessions; they will \
                     end on their own");
            }
        }
        ended.or_else(|error| self.handle_catch_up_error(error))
    }

    /// Falls back to streaming if `error` affects only catch-up mode.
    fn handle_catch_up_error(&mut self, error: AgentError) -> Result<ModeExit, AgentError> {
        if !error.sqlstate().is_some_and(is_catch_up_error) {
            return Err(error);
        }
        self.fall_back_to_streaming(&error.to_string(), error.code())
    }

    /// Streams the backlog instead, and retries catch-up only after a back-off.
    fn fall_back_to_streaming(
        &mut self,
        reason: &str,
        why: &'static str,
    ) -> Result<ModeExit, AgentError> {
        let source = self.spec.source.as_str();
        let code = codes::CATCH_UP_UNAVAILABLE.code;
        if self.must_copy_until > Lsn::ZERO {
            let slot = &self.spec.slot;
            let what = format!(
                "slot \"{slot}\" was created with two_phase: a prepared transaction can only be read from a \
                 copy of the slot, but {reason}"
            );
            return Err(PgError::check(&codes::CATCH_UP_UNAVAILABLE, what).into());
        }
        warn!(
            source,
            code, reason, "cannot catch up with COPY; streaming the backlog instead"
        );
        let source = source.to_owned();
        counter!("pgcapture_catch_up_failures_total", "source" => source, "reason" => why)
            .increment(1);
        self.mode.catch_up_failed(self.started.elapsed());
        Ok(ModeExit::SwitchMode)
    }

    /// Reads the slot in chunks until the mode changes or the reader is drained. `reason` is shown in the reader's
    /// status while it is not polling.
    async fn copy_chunks(
        &mut self,
        copies: &mut SlotCopies,
        control: &mut Connection,
        reason: &str,
    ) -> Result<ModeExit, AgentError> {
        let (mut advanced, mut noted) = (copies.position(), copies.position());
        copies.skip_to(self.skipped_until()).await?;
        let (mut restart_points, mut pace) = (RestartPoints::default(), interval(POLL_INTERVAL));
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_probe = None;
        loop {
            if self.mode.is_polling() {
                if let Some(server) = last_probe {
                    restart_points
                        .write(control, &self.spec.slot, server)
                        .await?;
                }
                if self.drain.run_until_cancelled(pace.tick()).await.is_none() {
                    return Ok(ModeExit::Drained);
                }
                self.progress.want(self.progress_requests.latest());
                self.publish_progress().await?;
            } else {
                self.set_reader_status(false, reason);
            }
            let server_end = last_probe
                .insert(self.probe_server(control).await?)
                .flush_lsn;
            if !self.mode.is_polling()
                && server_end.bytes_since(noted) >= RUNNING_XACTS_INTERVAL_BYTES
            {
                noted = server_end;
                catalog::log_running_transactions(control).await?;
            }
            let safe = catalog::safe_on_standbys(control, &self.spec.slot).await?;
            // The walsender has already waited for the standbys to reach `must_copy_until`, a position that it
            // reported.
            let read_end = safe.map_or(server_end, safe_chunk_end);
            let read_end = read_end.max(self.must_copy_until);
            if !copies.is_requested() {
                if self.decide_mode() == SlotMode::Follow || self.should_read_wal() {
                    self.advance_slot_to_durable(control).await?;
                    return Ok(ModeExit::SwitchMode);
                }
                let Some(upto) = self.mode.next_chunk(copies.position(), read_end) else {
                    if self.mode.is_polling() {
                        // The writes have stopped, and only a walsender reads past `safe_chunk_end`.
                        if safe >= Some(server_end) {
                            self.mode.measure_polling(self.read_position(), None);
                        }
                        continue;
                    }
                    // Stream instead: a walsender waits for the standbys automatically.
                    self.mode.catch_up_failed(self.started.elapsed());
                    return Ok(ModeExit::SwitchMode);
                };
                copies.request(upto).await?;
            }
            self.report_temp_space(copies);
            let confirmable = self.history.lsn(*self.confirmable.borrow());
            let due = confirmable.bytes_since(advanced) >= self.advance_interval();
            advanced = if due { confirmable } else { advanced };
            let (slot, drain) = (self.spec.slot.clone(), self.drain.clone());
            self.guard
                .begin_session(control.server_version(), copies.position());
            let chunk = Box::pin(self.copy_chunk(copies, read_end));
            let read = with_slot_maintenance(control, &slot, due.then_some(confirmable), chunk);
            // A drain cancels both the chunk and the slot advance, because either may take long.
            tokio::select! {
                biased;
                () = drain.cancelled() => return Ok(ModeExit::Drained),
                read = read => read?,
            }
            copies.swap()?;
        }
    }

    fn report_temp_space(&self, copies: &SlotCopies) {
        let space = SlotCopy::temp_bytes_max(self.mode.chunk_distance());
        let space = space.saturating_mul(copies.chunk_count_max());
        self.status
            .send_modify(|status| status.source_temp_bytes_max = space);
    }

    fn advance_interval(&self) -> u64 {
        if self.mode.is_polling() {
            self.retained_bytes_max(POLLING_ADVANCE_INTERVAL_BYTES)
        } else {
            ADVANCE_INTERVAL_BYTES
        }
    }

    /// Returns the LSN up to which a new copy of the slot is advanced without decoding.
    fn skipped_until(&self) -> Lsn {
        // In a cluster, consumers hold the slot behind the position at which the walsender stopped.
        let stopped_at = self
            .first_start
            .unwrap_or_else(|| self.decoder.resume_lsn());
        let stopped_at = self.mode.is_polling().then(|| self.history.lsn(stopped_at));
        self.guard
            .restart_point()
            .max(stopped_at.unwrap_or_default())
    }

    /// Queries the server's positions, and reports whether there is a backlog.
    async fn probe_server(
        &mut self,
        control: &mut Connection,
    ) -> Result<catalog::RestartState, AgentError> {
        let server = catalog::restart_state(control, &self.spec.slot).await?;
        self.measure(server);
        if self.read_position().backlog >= self.spec.limits.follow_below {
            self.set_state(AgentState::CatchingUp);
        } else if self.mode.is_polling() {
            self.set_state(AgentState::Following);
        }
        Ok(server)
    }

    /// Reads one chunk. A chunk ends at a transaction boundary, because the server's functions
    /// return only complete transactions.
    async fn copy_chunk(
        &mut self,
        copies: &mut SlotCopies,
        read_end: Lsn,
    ) -> Result<(), AgentError> {
        self.decoder.deliver(NewStream);
        let transactions_before = self.decoder.counters().transaction_count;
        let (mut chunk, next) = copies.begin().await?;
        let mut next = (!self.mode.is_polling()).then_some(next);
        while let Some(rows) = chunk.receive().await? {
            if let Some(next) = next.take().filter(|_| !self.should_read_wal()) {
                self.request_next(next, read_end).await?;
            }
            self.decode_slot_messages(rows, Until::LastMessage).await?;
            self.report(Lsn::ZERO);
        }
        let reached = chunk.reached().unwrap_or_default();
        if reached >= self.must_copy_until {
            self.must_copy_until = Lsn::ZERO;
        }
        self.mark_read_up_to(reached).await?;
        let transaction_count = self.decoder.counters().transaction_count - transactions_before;
        self.mode.chunk_finished(transaction_count > 0);
        Ok(())
    }

    /// Asks the server to prepare the next chunk while we read the current one, if enough backlog
    /// remains.
    async fn request_next(&self, mut next: NextChunk<'_>, read_end: Lsn) -> Result<(), AgentError> {
        let Some(position) = next.prepare().await? else {
            return Ok(());
        };
        if let Some(upto) = self.mode.chunk_ahead(position, read_end) {
            next.request(upto).await?;
        }
        Ok(())
    }

    /// Waits until everything is durable and advances the real slot to that position, so that
    /// streaming starts without delay.
    async fn advance_slot_to_durable(
        &mut self,
        control: &mut Connection,
    ) -> Result<(), AgentError> {
        let slot = self.spec.slot.clone();
        let durable =
            with_slot_maintenance(control, &slot, None, Box::pin(self.wait_until_durable()))
                .await?;
        advance_slot(control, &slot, self.history.lsn(durable)).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;
    use crate::postgres::ServerError;

    #[tokio::test]
    async fn a_cancelled_slot_advance_does_not_interrupt_the_chunk() {
        let cancelled = PgError::Server(Box::new(ServerError {
            sqlstate: "57014".to_owned(),
            ..ServerError::default()
        }));
        let mut is_published = false;
        let chunk = async {
            tokio::task::yield_now().await;
            is_published = true;
            Ok(())
        };
        let joined = join_maintenance(chunk, ready(Err(cancelled.into()))).await;
        assert_eq!(joined.unwrap_err().sqlstate(), Some("57014"));
        assert!(is_published, "the chunk was dropped");
    }

    #[tokio::test]
    async fn a_lost_connection_ends_the_chunk_at_once() {
        let lost = ready(Err(PgError::Closed.into()));
        let joined = join_maintenance::<()>(pending(), lost).await;
        assert!(matches!(joined, Err(AgentError::Postgres(PgError::Closed))));
    }
}
