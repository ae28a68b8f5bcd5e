//! What reads one slot: the state that all ways of reading share.
//!
//! Owns the engine's decoder and the door to the publisher. Switches between following and
//! catching up at transaction boundaries as the engine decides. Never confirms anything by itself:
//! it forwards what `confirmable` holds.
//!
//! Here the server's positions become those of the log, and back: see [`pgcapture_engine::history`].

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use pgcapture_engine::{
    asked_form::AskedForm,
    batch::Batch,
    cache_guard::CacheGuard,
    codes::source::READER_DIFFERS,
    confirm,
    decoder::{DecodeError, Decoder as PgoutputDecoder},
    fence::AgentName,
    history::History,
    lsn::Lsn,
    pglogical::Translated,
    progress::Progress,
    reader_choice::{ReaderChoice, ReaderWish, Standing},
    relations::without_key,
    slot_mode::{SlotMode, SlotModeSwitch},
    synchronous::SyncPart,
    transcode::Transcoder,
    two_phase::{self, TwoPhase},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    agent::{AgentHost, AgentSpec, AgentState, AgentStatus, Durability, error::AgentError},
    decoder::{asked::Asked, meter::DecodeMeter, old_rows::OldRows, pglogical::Pglogical},
    log::Tail,
    postgres::{Config, Connection, PgError, Replication, catalog, ddl::DdlRecorder},
    publisher::PublisherHandle,
};

/// How often a blocked reader asks whether the server wants to shut down: a shutdown is delayed by
/// this and one connection attempt, well below two seconds.
const BLOCKED_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Changes do not wait longer for the name of a key.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// How a way of reading ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// The engine wants the other way; we stand at a transaction boundary.
    SwitchMode,
    /// We were asked to stop.
    Drained,
}

/// Reads one slot until it fails or is drained.
pub(crate) struct SlotReader {
    pub(crate) spec: Arc<AgentSpec>,
    pub(crate) host: Arc<dyn AgentHost>,
    pub(crate) config: Config,
    /// How values are asked for.
    pub(crate) form: AskedForm,
    /// Brings values into the usual form that cannot be asked for in it; hardly any source needs it.
    pub(crate) transcoder: Option<Transcoder>,
    /// Rewrites what a slot of `pglogical_output` sends.
    pub(crate) pglogical: Option<Box<Pglogical>>,
    /// Where it writes to.
    pub(crate) translated: Translated,
    /// Whether what comes now belongs to a transaction that is only prepared ([`two_phase`]).
    pub(crate) is_prepared: bool,
    /// Up to here the slot must be read by a copy of it; zero when it need not.
    pub(crate) owed: Lsn,
    pub(crate) decoder: PgoutputDecoder,
    /// Keys that the server's descriptions leave out.
    pub(crate) keys: Keys,
    pub(crate) guard: CacheGuard,
    pub(crate) old_rows: OldRows,
    /// A walsender that started before this position of the server must be replaced once it has passed it.
    pub(crate) stale_before: watch::Receiver<Lsn>,
    pub(crate) progress: Progress,
    pub(crate) mode: SlotModeSwitch,
    pub(crate) choice: ReaderChoice,
    pub(crate) publisher: PublisherHandle,
    /// The durable end of the log.
    pub(crate) tail: watch::Receiver<Tail>,
    /// What may be confirmed to PostgreSQL.
    pub(crate) confirmable: watch::Receiver<Lsn>,
    /// Whether commits would wait for that.
    pub(crate) sync: watch::Receiver<SyncPart>,
    pub(crate) status: Arc<watch::Sender<AgentStatus>>,
    pub(crate) drain: CancellationToken,
    pub(crate) started: Instant,
    /// End of the server's WAL as last heard.
    pub(crate) server_end: Lsn,
    pub(crate) meter: DecodeMeter,
    /// What readers of the log wait for.
    pub(crate) asked: Asked,
    /// Who we are to PostgreSQL.
    pub(crate) name: Arc<AgentName>,
    /// What the server's positions mean.
    pub(crate) history: History,
    /// Where the slot stood at the take-over.
    pub(crate) found_at: Lsn,
    /// Where the first stream begins, as a position.
    pub(crate) first_start: Option<Lsn>,
    /// Where the last stream began: one that must be begun anew in another form begins there again.
    pub(crate) started_at: Lsn,
    /// Open already, for the first stream.
    pub(crate) walsender: Option<Connection>,
    /// Whether the server may be waiting for a position that we cannot confirm.
    pub(crate) probe: Probe,
}

/// Keys of tables whose replica identity is the whole row, as the catalog said last.
///
/// The server flags all their columns, so the primary key is asked of the catalog when such a table is
/// described. That is today's key: one that the table had when an old change was made is not known any more,
/// and a key with a column that the change does not have is none.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// Up to here it speaks for what was committed.
    until: Lsn,
    columns: HashMap<u32, Vec<String>>,
}

/// Questions whether the server wants to shut down; see [`SlotReader::leave_a_server_that_ends`].
#[derive(Debug, Default)]
pub(crate) struct Probe {
    pub(super) is_due: bool,
    pub(super) last: Option<Instant>,
}

impl SlotReader {
    /// Publishes what the decoder holds, if anything.
    pub(super) async fn publish_decoded(&mut self) -> Result<(), AgentError> {
        match self.decoder.take() {
            Some(batch) => self.publish(batch).await,
            None => Ok(()),
        }
    }

    /// Publishes a batch and waits until the log has accepted it.
    pub(super) async fn publish(&mut self, batch: Batch) -> Result<(), AgentError> {
        self.progress.emitted(&batch, self.started.elapsed());
        self.meter.batch(&batch, self.decoder.counters());
        self.tell_schema_changes();
        let publisher = self.publisher.clone();
        let mut publish = pin!(publisher.publish(batch));
        let resumed_state = self.status.borrow().state;
        let mut is_blocked = false;
        loop {
            tokio::select! {
                biased;
                published = &mut publish => {
                    if is_blocked {
                        self.set_state(resumed_state);
                    }
                    return Ok(published?);
                }
                // What a drain publishes last is taken within the probe's pause, or not at all.
                () = self.drain.cancelled(), if is_blocked => {
                    return Err(AgentError::DrainedWhileBlocked);
                }
                () = sleep(BLOCKED_PROBE_INTERVAL) => {
                    is_blocked = true;
                    self.stand_blocked().await?;
                }
            }
        }
    }

    /// Shows that the log holds us up; every wait for it calls this by the clock.
    ///
    /// The walsender stays attached meanwhile, so that nothing has to be sent twice; its status updates go on by
    /// themselves. But a server that shuts down waits for its walsenders: so ask, and let go as soon as it does.
    async fn stand_blocked(&self) -> Result<(), AgentError> {
        self.set_state(AgentState::Blocked);
        if is_shutting_down(&self.config).await {
            return Err(AgentError::ServerShutsDown);
        }
        Ok(())
    }

    /// Tells what rows have shown of changes that nobody records.
    fn tell_schema_changes(&mut self) {
        for text in self.decoder.take_schema_changes() {
            let recorder = self.status.borrow().tables.as_ref().map(|it| it.ddl);
            if recorder.unwrap_or_default() == DdlRecorder::Nobody {
                info!(source = self.spec.source, "{text}");
                self.host.tell_tables(text);
            }
        }
    }

    pub(super) fn set_state(&self, state: AgentState) {
        self.status.send_if_modified(|status| {
            let is_new = status.state != state;
            status.state = state;
            is_new
        });
    }

    /// Waits until everything published is durable and returns the position that may be confirmed:
    /// all of it, or what the consumers let go where the slot is the truth.
    pub(super) async fn wait_until_durable(&mut self) -> Result<Lsn, AgentError> {
        let resumed_state = self.status.borrow().state;
        self.hear_tail();
        while self.progress.is_in_flight() {
            match timeout(BLOCKED_PROBE_INTERVAL, self.tail.changed()).await {
                Ok(changed) => changed.map_err(|_| AgentError::ActorGone("log"))?,
                Err(_) => self.stand_blocked().await?,
            }
            self.hear_tail();
        }
        self.set_state(resumed_state);
        let durable = self.tail.borrow().origin();
        Ok(match self.spec.durability {
            Durability::Log => self.progress.confirmable(),
            Durability::Slot => {
                let floor = *self.spec.floor.borrow();
                let proved = confirm::proved_by_cursors(durable, floor);
                proved.max(*self.confirmable.borrow())
            }
        })
    }

    /// Lets a server go that shuts down and waits for a position that consumers hold back: it would
    /// wait for the whole of its `wal_sender_timeout`. It asks for answers then, so ask whether it
    /// still takes sessions.
    pub(super) async fn leave_a_server_that_ends(&mut self) -> Result<(), AgentError> {
        let is_early = |last: Instant| last.elapsed() < BLOCKED_PROBE_INTERVAL;
        if !self.probe.is_due || self.probe.last.is_some_and(is_early) {
            return Ok(());
        }
        self.probe.is_due = false;
        self.probe.last = Some(Instant::now());
        if is_shutting_down(&self.config).await {
            return Err(AgentError::ServerShutsDown);
        }
        Ok(())
    }

    /// Takes note of what the log has made durable.
    pub(super) fn hear_tail(&mut self) {
        let tail = *self.tail.borrow_and_update();
        self.progress.durable(tail.last, tail.resume_lsn);
    }

    /// Takes note, between transactions, that everything before a place of the server was read.
    pub(super) async fn pass(&mut self, on_server: Lsn) -> Result<(), AgentError> {
        let reached = self.history.position_of_end(on_server);
        self.first_start = self.first_start.map(|first| first.max(reached));
        self.decoder.reach(reached);
        self.publish_decoded().await?;
        self.progress.passed(reached);
        self.hear_tail();
        match self.progress.poll(self.started.elapsed()) {
            Some(progress) => self.publish(progress).await,
            None => Ok(()),
        }
    }

    pub(super) fn standing(&self) -> Standing {
        let reached = self.progress.reached().max(self.decoder.resume_lsn());
        Standing {
            reached,
            backlog: self.server_end.bytes_since(reached),
            now: self.started.elapsed(),
        }
    }

    /// Asks the engine whether the log reader is to go on.
    pub(super) fn takes_log(&mut self) -> bool {
        self.choice.takes_log(self.standing()) && self.log_is_barred().is_none()
    }

    /// Says what rules the log reader out, as far as that is known without a try.
    pub(super) fn log_is_barred(&self) -> Option<&'static str> {
        let has_differed = self
            .status
            .borrow()
            .warnings
            .iter()
            .any(|it| it.code == READER_DIFFERS.code);
        let bars = [
            (self.spec.limits.reader == ReaderWish::Slot, "as asked"),
            (has_differed, READER_DIFFERS.title),
            (
                self.pglogical.is_some(),
                "the slot is one of pglogical_output",
            ),
            (self.owed > Lsn::ZERO, "the slot was made with two_phase"),
            (
                !self.form.is_binary || !self.form.is_converted,
                "values cannot be had in the usual form",
            ),
            (
                *self.sync.borrow() == SyncPart::Answer,
                "commits wait for the slot's answers",
            ),
        ];
        bars.into_iter()
            .find_map(|(holds, why)| holds.then_some(why))
    }

    pub(super) fn why_slot(&self) -> &'static str {
        self.log_is_barred().unwrap_or("it keeps up")
    }

    pub(super) fn why_log(&self) -> &'static str {
        match self.spec.limits.reader {
            ReaderWish::Auto => "the slot fell behind",
            ReaderWish::Log | ReaderWish::Slot => "as asked",
        }
    }

    pub(super) fn show_reader(&self, is_log: bool, reason: &str) {
        self.status.send_modify(|status| {
            status.reader.name = if is_log {
                ReaderWish::Log
            } else {
                ReaderWish::Slot
            }
            .as_str();
            reason.clone_into(&mut status.reader.reason);
        });
    }

    /// Asks the engine how to go on, at the present backlog.
    pub(super) fn decide_mode(&mut self) -> SlotMode {
        let backlog = self.standing().backlog;
        if self.owed > Lsn::ZERO {
            return SlotMode::CatchUp;
        }
        let is_at_boundary = !self.decoder.is_in_transaction();
        self.mode
            .decide(backlog, is_at_boundary, self.started.elapsed())
    }

    /// Shows where we stand; `server_end` may be zero when it is not known anew.
    pub(super) fn report(&mut self, server_end: Lsn) {
        self.server_end = self.server_end.max(server_end);
        let counters = self.decoder.counters();
        let received = self
            .decoder
            .last_checkpoint()
            .map_or(Lsn::ZERO, |last| last.lsn);
        let received = received.max(self.decoder.resume_lsn());
        let (rows, transactions) = (counters.row_count(), counters.transaction_count);
        let server_end = self.server_end;
        self.status.send_modify(|status| {
            status.received_lsn = received;
            status.server_end_lsn = server_end;
            status.row_count = rows;
            status.transaction_count = transactions;
        });
    }

    /// Returns the options of the slot's plugin, unless that is pgoutput.
    pub(super) fn plugin_options(&self) -> Option<Vec<(&'static str, String)>> {
        let pglogical = self.pglogical.as_ref()?;
        Some(pglogical.selection.options(self.form.is_binary))
    }

    /// Decodes one message of the slot, and finds the key of the relation that it describes where the server does
    /// not tell it.
    #[inline]
    pub(super) async fn take(&mut self, message: &[u8]) -> Result<(), AgentError> {
        if self.pglogical.is_some() {
            // Boxed, so that this future is no larger for it.
            return Box::pin(self.take_translated(message)).await;
        }
        self.decode(message)?;
        if let Some(relation) = without_key(message) {
            self.find_key(relation).await;
        }
        Ok(())
    }

    #[cold]
    async fn take_translated(&mut self, message: &[u8]) -> Result<(), AgentError> {
        let mut translated = std::mem::take(&mut self.translated);
        if let Some(pglogical) = &mut self.pglogical {
            pglogical.translate(message, &mut translated).await?;
        }
        for message in translated.messages() {
            self.decode(message)?;
            if let Some(relation) = without_key(message) {
                Box::pin(self.find_key(relation)).await;
            }
        }
        self.translated = translated;
        Ok(())
    }

    #[cold]
    async fn find_key(&mut self, relation: u32) {
        let is_known = self.keys.columns.contains_key(&relation);
        if !is_known || self.decoder.resume_lsn() > self.keys.until {
            self.ask_keys(relation).await;
        }
        if let Some(key) = self.keys.columns.get(&relation) {
            self.decoder.name_key(relation, key);
        }
    }

    /// Asks for all of them at once: the next table's is among them.
    async fn ask_keys(&mut self, relation: u32) {
        let ask = async {
            let mut control = Connection::connect(&self.config, Replication::Off).await?;
            catalog::keys_of_whole_rows(&mut control, relation).await
        };
        let answer: Result<_, PgError> = match timeout(ANSWER_MAX, ask).await {
            Ok(answer) => answer,
            Err(_) => {
                let source = self.spec.source.as_str();
                warn!(
                    source,
                    relation, "no answer to what the key of a table is; its changes go without"
                );
                return;
            }
        };
        match answer {
            Ok((until, columns)) => {
                let until = self.history.position_of_end(until);
                self.keys = Keys { until, columns };
                // A table without a key is not asked for again.
                self.keys.columns.entry(relation).or_default();
            }
            Err(error) => {
                let source = self.spec.source.as_str();
                warn!(source, relation, %error, "the key of a table is not known; its changes go without");
            }
        }
    }

    /// Decodes one pgoutput message.
    fn decode(&mut self, message: &[u8]) -> Result<(), AgentError> {
        if self.is_prepared && !two_phase::describes(message) {
            self.is_prepared = TwoPhase::read(message) != Some(TwoPhase::Ends);
            return Ok(());
        }
        let usual = match &mut self.transcoder {
            None => message,
            Some(transcoder) => transcoder.message(message)?,
        };
        match self.decoder.decode(usual) {
            Ok(()) => Ok(()),
            Err(source) => self.two_phase(message, source),
        }
    }

    /// Deals with a message that the decoder does not know.
    #[cold]
    fn two_phase(&mut self, message: &[u8], source: DecodeError) -> Result<(), AgentError> {
        match TwoPhase::read(message) {
            Some(TwoPhase::Begins) => self.is_prepared = true,
            Some(TwoPhase::RolledBack) => {}
            Some(TwoPhase::Committed(end)) => return Err(AgentError::Prepared(end)),
            Some(TwoPhase::Ends) | None => {
                let slot = self.spec.slot.clone();
                return Err(AgentError::Decode { slot, source });
            }
        }
        Ok(())
    }
}

/// Tells whether the server wants to end: it refuses new sessions then, or is gone already.
pub(super) async fn is_shutting_down(config: &Config) -> bool {
    match Connection::connect(config, Replication::Off).await {
        Ok(_) => false,
        Err(error) => error.has_sqlstate("57P03") || matches!(error, PgError::Connect { .. }),
    }
}
