//! Drives the WAL reader, which reads the WAL directly. The decoder and the checkpoints are the
//! same as for the slot.
//!
//! Whenever the WAL reader stops, the slot continues from the same position, even in the middle of
//! a transaction. Changes that are already in the change log are dropped, as after a lost
//! connection. The [`keeper`] task advances the slot concurrently.

mod buffer;
mod keeper;
mod sampler;
mod standby;

use std::{convert::Infallible, sync::Arc, time::Duration};

use metrics::counter;
use pgcapture_engine::{
    codes::source as codes,
    lsn::Lsn,
    slot::reader_choice::{Handover, StandbyWatch},
};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};
use tracing::{debug, error, info};

use self::{
    buffer::MessageBuffer,
    keeper::{Keeper, KeeperControl, Stop},
    sampler::Sampler,
};
use crate::{
    agent::{
        error::AgentError,
        free_slot::free_slot,
        status::{AgentState, Diagnostic},
    },
    decoder::{
        actor::NewStream,
        slot_reader::{ModeExit, SlotReader},
    },
    memory::CaptureTurn,
    postgres::{
        Connection, PgError, Replication, SlotCopyError, catalog,
        wal::{HeldSlot, WalError, WalOptions, WalStream, identity},
    },
    supervise::{Task, TaskKind, spawn},
};

/// Poll interval for an idle stream, so that deferred progress records get published.
const TICK: Duration = Duration::from_millis(250);

/// How long a drain waits for the slot to be advanced. If that times out, the next agent advances
/// the slot.
const FINAL_ADVANCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The components of a running WAL reader.
struct WalSession {
    stream: WalStream,
    buffer: MessageBuffer,
    sampler: Sampler,
    keeper_control: watch::Sender<KeeperControl>,
    /// `None` once the task has ended.
    keeper: Option<Task<Result<(), Stop>>>,
}

impl SlotReader {
    /// Reads the WAL until the reader is drained or the slot must take over.
    pub(super) async fn read_wal(&mut self) -> Result<ModeExit, AgentError> {
        let mut control = Connection::connect(&self.config, Replication::Off).await?;
        let (stop, furthest) = match self.begin_wal(&mut control).await {
            Err(stop) => (stop, Lsn::ZERO),
            Ok(mut reading) => {
                let Err(stop) = self.pump(&mut reading, &mut control).await;
                let furthest = reading.stream.reader.furthest();
                self.skip_guard();
                (self.end_wal(reading, stop).await?, furthest)
            }
        };
        let (why, reason) = match stop {
            Stop::Drained => return Ok(ModeExit::Drained),
            Stop::Failed(error) => return Err(error),
            Stop::Wal(error @ (WalError::Moved(_) | WalError::Replacement(_))) => {
                return Err(restart_error(&error.to_string()));
            }
            Stop::Chosen(Handover::Slower) => {
                (Handover::Slower, "the WAL reader was slower".to_owned())
            }
            Stop::Chosen(why) => (why, self.slot_reason().to_owned()),
            Stop::Differs(from, to) => (Handover::Unavailable, self.report_mismatch(from, to)),
            Stop::Wal(fallback_reason @ (WalError::Fallback(_) | WalError::NotVisible(_))) => (
                Handover::Fallback(self.history.position_of_end(furthest)),
                fallback_reason.to_string(),
            ),
            Stop::Wal(error) => (
                Handover::Unavailable,
                Diagnostic::of(&error, &codes::WAL_UNAVAILABLE).text,
            ),
        };
        // A catalog query may have left its transaction open.
        if why == Handover::Unavailable {
            control.batch_execute("ROLLBACK").await?;
        }
        self.check_source(&mut control).await?;
        let source = self.spec.source.clone();
        info!(source, reason, "switching to the slot reader");
        counter!("pgcapture_reader_handovers_total", "source" => source, "reason" => why.as_str())
            .increment(1);
        // Update the reader before the count, so that an observer of the new count never sees the
        // previous reader.
        self.set_reader_status(false, &reason);
        self.status
            .send_modify(|status| status.reader.handover_count += 1);
        self.choice.handed_over(why, self.started.elapsed());
        self.decoder.deliver(NewStream);
        self.mode.reset_rates();
        self.decide_mode();
        Ok(ModeExit::SwitchMode)
    }

    /// Checks at each handover that the server and the slot are still the ones that this agent took
    /// over. If they are not, the pipeline restarts and then determines whether changes were lost.
    async fn check_source(&self, control: &mut Connection) -> Result<(), AgentError> {
        let (found, known) = (identity(control).await?, &self.history.server);
        if found != (Some(known.system_identifier), Some(known.timeline)) {
            return Err(other_server());
        }
        let ours = self
            .read_position()
            .reached
            .max(self.takeover_lsn)
            .max(*self.confirmable.borrow());
        let slot = catalog::slot(control, &self.spec.slot).await?;
        match slot.and_then(|slot| slot.confirmed_flush_lsn) {
            Some(confirmed) if confirmed <= self.history.lsn(ours) => Ok(()),
            _ => Err(restart_error("another client advanced or dropped the slot")),
        }
    }

    async fn begin_wal(&mut self, control: &mut Connection) -> Result<WalSession, Stop> {
        let spec = Arc::clone(&self.spec);
        let start = self
            .history
            .lsn(self.first_start.unwrap_or(self.read_position().reached));
        let options = WalOptions {
            slot: spec.slot.clone(),
            publication: spec.publication.clone(),
            start,
            buffer_bytes_max: spec.limits.reorder_bytes_max,
            spill_directory: spec.limits.spill_directory.clone(),
        };
        // Close the walsender connection, because it counts against `max_wal_senders`.
        self.walsender = None;
        let stream = WalStream::open(&self.config, control, options).await?;
        let mut taken = HeldSlot::take(&self.config, &spec.slot).await;
        if matches!(taken, Err(SlotCopyError::Locked { .. })) {
            free_slot(control, &self.name, &spec.slot).await?;
            taken = HeldSlot::take(&self.config, &spec.slot).await;
        }
        let mut slot = taken.map_err(|error| WalError::Unsupported(error.to_string()))?;
        let holders = catalog::slot_holders(control, &spec.slot)
            .await
            .map_err(WalError::Pg)?;
        if holders.iter().all(|it| it.pid != slot.backend_pid()) {
            return Err(other_server().into());
        }
        self.check_source(control).await?;
        slot.check().await?;
        let (sampler, samples) = Sampler::new(spec.limits.verify_reader);
        let keeper_control = watch::Sender::default();
        let keeper = Keeper {
            config: self.config.clone(),
            slot,
            host: Arc::clone(&self.host),
            may_replace: spec.limits.replaces_slot,
            publication: spec.publication.clone(),
            history: self.history.clone(),
            confirmable: self.confirmable.clone(),
            control: keeper_control.subscribe(),
            samples,
            status: Arc::clone(&self.status),
        };
        let keeper = Some(spawn(TaskKind::StatusUpdates, &spec.source, keeper.run()));
        self.decoder.deliver(NewStream);
        info!(source = spec.source, %start, "switching to the WAL reader; the node is now reading the write-ahead log itself");
        self.set_reader_status(true, self.wal_reason());
        Ok(WalSession {
            stream,
            buffer: MessageBuffer::default(),
            sampler,
            keeper_control,
            keeper,
        })
    }

    async fn pump(
        &mut self,
        reading: &mut WalSession,
        control: &mut Connection,
    ) -> Result<Infallible, Stop> {
        crate::failpoint::reach("stream-started");
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut standby, mut lost) = (StandbyWatch::default(), None);
        loop {
            if self.spec.limits.reads_log_from_standby {
                Box::pin(self.choose_sender(
                    &mut reading.stream,
                    &mut standby,
                    control,
                    lost.take(),
                ))
                .await?;
            }
            tokio::select! {
                biased;
                () = self.drain.cancelled() => return Err(Stop::Drained),
                ended = join(&mut reading.keeper) => ended?,
                requested = self.progress_requests.due() => {
                    if !self.progress.want(requested) {
                        self.progress_requests.mark_satisfied();
                    }
                }
                received = reading.stream.receive() => match received {
                    Err(error) if reading.stream.is_from_standby() => lost = Some(error),
                    received => received.map_err(WalError::Pg)?,
                },
                _ = tick.tick() => {}
            }
            self.decode_wal(reading, control).await?;
            self.after_read(reading).await?;
        }
    }

    /// Decodes every message that the received WAL yields.
    async fn decode_wal(
        &mut self,
        reading: &mut WalSession,
        control: &mut Connection,
    ) -> Result<(), Stop> {
        reading
            .stream
            .limit_memory(&self.memory, self.spec.limits.row_bytes_max);
        let large_bytes = self.memory.receive_bytes();
        let mut turn: Option<CaptureTurn> = None;
        loop {
            if turn.is_none() && reading.stream.has_input() {
                let granted = self.drain.run_until_cancelled(self.memory.wal_turn());
                turn = Some(Box::pin(granted).await.ok_or(Stop::Drained)?);
            }
            let next = reading.stream.next(control).await;
            let message = next.as_ref().ok().copied().flatten();
            if let Some(message) = message {
                reading.sampler.add(message);
                if reading.buffer.push(message) {
                    continue;
                }
            }
            let bytes = message.map_or(0, <[u8]>::len);
            let is_large = bytes > large_bytes;
            if let Some(turn) = turn.as_ref().filter(|_| is_large) {
                turn.record_large_row(bytes);
            }
            // Decode the messages that precede an error, too.
            self.decode(reading.buffer.messages().chain(message))
                .await?;
            reading.buffer.clear();
            if next?.is_none() {
                return Ok(());
            }
            if is_large {
                reading.stream.reader.release_message();
            }
            turn.take_if(|turn| is_large || turn.is_revoked());
            // A spilled transaction needs no more WAL, and may take minutes.
            if reading.stream.reader.is_in_large_transaction() && self.drain.is_cancelled() {
                return Err(Stop::Drained);
            }
        }
    }

    /// Reports the read position to the status, the change log, the sampler and the keeper.
    async fn after_read(&mut self, reading: &mut WalSession) -> Result<(), Stop> {
        let stream = &mut reading.stream;
        self.report(self.history.position_of_end(stream.server_end()));
        let is_behind =
            stream.server_end().bytes_since(stream.reader.passed()) > self.spec.limits.follow_below;
        self.set_state(if is_behind {
            AgentState::CatchingUp
        } else {
            AgentState::Following
        });
        let Some(passed) = stream
            .passed()
            .filter(|_| !self.decoder.is_in_transaction())
        else {
            return Ok(());
        };
        self.mark_read_up_to(passed).await?;
        // Report again, or WAL without captured changes would count as a backlog until the next read.
        self.report(Lsn::ZERO);
        let limit = reading.sampler.at_boundary(passed, &mut stream.reader);
        // Do not wake the keeper. It polls on a timer.
        reading.keeper_control.send_if_modified(|control| {
            (control.limit, control.is_behind) = (limit, is_behind);
            false
        });
        if self.wal_reader_blocker().is_some() {
            return Err(Stop::Chosen(Handover::LowLoad));
        }
        self.choice
            .should_switch_to_slot(self.read_position())
            .map_or(Ok(()), |why| Err(Stop::Chosen(why)))
    }

    /// Waits until everything is durable, advances the slot to that position and releases it.
    /// Returns the final stop reason, which may differ from `stop`.
    async fn end_wal(&mut self, reading: WalSession, stop: Stop) -> Result<Stop, AgentError> {
        let WalSession {
            stream,
            keeper_control,
            mut keeper,
            ..
        } = reading;
        // Close the stream first, because a server that is shutting down waits for it.
        drop(stream);
        if matches!(stop, Stop::Failed(_)) {
            return Ok(stop);
        }
        self.publish_decoded().await?;
        let durable = self.wait_until_durable().await?;
        keeper_control.send_modify(|keeper_control| keeper_control.last = Some(durable));
        if keeper.is_none() {
            return Ok(stop);
        }
        if let Some(ended) = self.drain.run_until_cancelled(join(&mut keeper)).await {
            return Ok(ended.err().unwrap_or(stop));
        }
        if !matches!(
            timeout(FINAL_ADVANCE_TIMEOUT, join(&mut keeper)).await,
            Ok(Ok(()))
        ) {
            debug!(
                source = self.spec.source,
                "could not advance the slot to the end of the change log"
            );
        }
        Ok(Stop::Drained)
    }

    /// Raises the warning that disables the WAL reader for the lifetime of this agent.
    fn report_mismatch(&self, from: Lsn, to: Lsn) -> String {
        let (code, next) = (
            codes::READER_DIFFERS.code,
            codes::READER_DIFFERS.next.to_owned(),
        );
        let text =
            format!("the output of the WAL reader differs from pgoutput's between {from} and {to}");
        error!(source = self.spec.source, code, next, "{text}");
        let warning = Diagnostic {
            code,
            text: text.clone(),
            next,
        };
        self.status
            .send_modify(|status| status.warnings.push(warning));
        text
    }
}

fn other_server() -> AgentError {
    restart_error("the address now points to a different server or timeline")
}

/// Returns an error that restarts the pipeline immediately.
fn restart_error(why: &str) -> AgentError {
    PgError::check(&codes::CONNECTION_LOST, why).into()
}

/// Waits for the keeper task to end. Never returns if the task has already been joined.
/// Cancellation-safe.
async fn join(keeper: &mut Option<Task<Result<(), Stop>>>) -> Result<(), Stop> {
    let Some(task) = keeper else {
        return std::future::pending().await;
    };
    let ended = task.join().await;
    *keeper = None;
    ended.map_err(|end| AgentError::TaskEnded("slot keeper", end))?
}
