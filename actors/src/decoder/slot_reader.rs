//! The slot reader: the decoder's feeder, and the state shared by all modes of reading a slot.
//!
//! Does everything that has to wait: it reads from PostgreSQL, queries the catalog and sends the
//! decoder's batches to the publisher. Switches between streaming and catch-up at transaction
//! boundaries, as the engine decides. It never decides what to confirm; it forwards the value of
//! `confirmable`.
//!
//! Server LSNs are converted to change log positions and back here. See
//! [`pgcapture_engine::slot::history`].

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use pgcapture_engine::{
    codes::source::CONNECTION_LOST,
    codes::source::READER_DIFFERS,
    decode::{cache_guard::CacheGuard, pglogical::Translated, value_format::RequestedFormat},
    log::batch::Batch,
    lsn::Lsn,
    slot::{
        confirm,
        delay::ReadPosition,
        fence::AgentName,
        history::History,
        mode::{SlotMode, SlotModeSwitch},
        progress::Progress,
        reader_choice::{ReadProgress, ReaderChoice, ReaderMode},
        synchronous::SyncRole,
    },
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::{
    agent::{
        error::AgentError,
        host::AgentHost,
        spec::{AgentSpec, Durability},
        status::{AgentState, AgentStatus},
    },
    clock,
    decoder::{
        actor::{Decode, Decoder, KeyFound, Pause, ReadUpTo, TakeBatch, TakeSchemaChanges, Until},
        meter::DecodeMeter,
        old_rows::OldRows,
        pglogical::Pglogical,
        progress_requests::ProgressRequests,
    },
    log::Tail,
    memory::CaptureShare,
    postgres::{
        Config, Connection, PgError, Replication,
        catalog::{self, SourceProbe},
        ddl::DdlRecorder,
    },
    publisher::PublisherHandle,
    task_actor::TaskActor,
};

/// How often a blocked reader checks whether the server is shutting down. A shutdown is delayed by
/// this interval plus one connection attempt, well below two seconds in total.
const BLOCKED_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for looking up a table's key, which delays changes while it runs.
const KEY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The slot is advanced early if it retains the source's WAL limit divided by this value.
const ADVANCE_LIMIT_DIVISOR: u64 = 8;

/// The reason why a read mode returned without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ModeExit {
    /// The engine chose another mode. The reader is at a transaction boundary.
    SwitchMode,
    /// The reader was asked to stop.
    Drained,
}

/// A replication connection that the takeover has opened for the first stream.
#[derive(Debug)]
pub(crate) struct PreparedWalsender {
    pub(crate) connection: Connection,
    /// The publication and its spares, as the takeover found them.
    pub(crate) publication_names: String,
}

impl PreparedWalsender {
    /// Returns `None` if it cannot connect. The reader then connects again, and reports any error.
    pub(crate) async fn open(
        config: &Config,
        probe: &SourceProbe,
        publication: &str,
    ) -> Option<Self> {
        let connection = Connection::connect(config, Replication::Database).await;
        Some(Self {
            connection: connection.ok()?,
            publication_names: probe.publication_names(publication),
        })
    }
}

/// Reads one slot until it fails or is drained.
pub(crate) struct SlotReader {
    pub(crate) spec: Arc<AgentSpec>,
    pub(crate) host: Arc<dyn AgentHost>,
    pub(crate) config: Config,
    pub(crate) memory: CaptureShare,
    /// The format in which values are requested from the server.
    pub(crate) form: RequestedFormat,
    /// Translates the messages of a `pglogical_output` slot.
    pub(crate) pglogical: Option<Box<Pglogical>>,
    /// Output buffer for `pglogical`.
    pub(crate) translated: Translated,
    /// Up to this LSN, changes must be read from a copy of the slot. Zero if that is not required.
    pub(crate) must_copy_until: Lsn,
    /// Shared with the future that serves its mailbox, in the same task.
    pub(crate) decoder: Arc<TaskActor<Decoder>>,
    /// Keys that the server's relation messages omit.
    pub(crate) keys: Keys,
    pub(crate) guard: CacheGuard,
    pub(crate) old_rows: OldRows,
    /// A walsender that started before this server LSN must be replaced once it has passed that
    /// LSN.
    pub(crate) stale_before: watch::Receiver<Lsn>,
    pub(crate) progress: Progress,
    pub(crate) mode: SlotModeSwitch,
    pub(crate) choice: ReaderChoice,
    pub(crate) publisher: PublisherHandle,
    /// The durable end of the change log.
    pub(crate) tail: watch::Receiver<Tail>,
    /// The position that may be confirmed to PostgreSQL.
    pub(crate) confirmable: watch::Receiver<Lsn>,
    /// The synchronous-standby mode: whether commits would wait for our confirmations.
    pub(crate) sync: watch::Receiver<SyncRole>,
    pub(crate) status: Arc<watch::Sender<AgentStatus>>,
    pub(crate) drain: CancellationToken,
    pub(crate) started: Instant,
    /// The last known end of the server's WAL.
    pub(crate) server_end: Lsn,
    pub(crate) meter: DecodeMeter,
    /// Progress requests from change log readers.
    pub(crate) progress_requests: ProgressRequests,
    /// The name by which this agent identifies itself to PostgreSQL.
    pub(crate) name: Arc<AgentName>,
    /// Maps server LSNs to change log positions.
    pub(crate) history: History,
    /// The slot's confirmed position when this agent took it over.
    pub(crate) takeover_lsn: Lsn,
    /// The change log position at which the first stream starts.
    pub(crate) first_start: Option<Lsn>,
    /// Start position of the last stream. A stream that is restarted in another format starts there
    /// again.
    pub(crate) started_at: Lsn,
    pub(crate) walsender: Option<PreparedWalsender>,
    /// Schedules the check for a server whose shutdown waits for a position that we cannot confirm.
    pub(crate) probe: Probe,
}

/// Cached primary keys of tables with `REPLICA IDENTITY FULL`.
///
/// The server flags every column of such a table as part of the key, so the primary key is looked
/// up in the catalog when the table's relation message arrives. The lookup returns the current key.
/// The key that the table had at the time of an older change is unknown. A key is ignored if the
/// change lacks one of its columns.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// The cache is valid for transactions that committed up to this position.
    until: Lsn,
    columns: HashMap<u32, Vec<String>>,
}

/// State of the probe for a server shutdown. See [`SlotReader::check_server_shutdown`].
#[derive(Debug, Default)]
pub(crate) struct Probe {
    pub(super) is_due: bool,
    pub(super) last: Option<Instant>,
}

impl SlotReader {
    /// Publishes the decoder's pending batch, if any.
    pub(super) async fn publish_decoded(&mut self) -> Result<(), AgentError> {
        match self.decoder.deliver(TakeBatch) {
            Some(batch) => self.publish(batch).await,
            None => Ok(()),
        }
    }

    /// Publishes a batch and waits until the change log has accepted it.
    pub(super) async fn publish(&mut self, batch: Batch) -> Result<(), AgentError> {
        self.progress.emitted(&batch, self.started.elapsed());
        self.meter.batch(&batch, &self.decoder.counters());
        self.report_schema_changes();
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
                // During a drain, give up on the last batch if it is not accepted within one probe
                // interval.
                () = self.drain.cancelled(), if is_blocked => {
                    return Err(AgentError::DrainedWhileBlocked);
                }
                () = sleep(BLOCKED_PROBE_INTERVAL) => {
                    is_blocked = true;
                    self.report_blocked().await?;
                }
            }
        }
    }

    /// Reports that the reader is blocked by the change log. Every wait for the change log calls
    /// this periodically.
    ///
    /// The walsender stays connected meanwhile, so that nothing must be sent twice, and status
    /// updates continue in the background. However, a server that is shutting down waits for its
    /// walsenders. This function therefore probes for a shutdown and fails as soon as it detects
    /// one, which closes the connection.
    async fn report_blocked(&self) -> Result<(), AgentError> {
        self.set_state(AgentState::Blocked);
        if is_shutting_down(&self.config).await {
            return Err(AgentError::ServerShuttingDown);
        }
        Ok(())
    }

    /// Reports schema changes inferred from rows, if nothing records DDL for this source.
    fn report_schema_changes(&mut self) {
        for text in self.decoder.deliver(TakeSchemaChanges) {
            let recorder = self.status.borrow().tables.as_ref().map(|it| it.ddl);
            if recorder.unwrap_or_default() == DdlRecorder::Disabled {
                info!(source = self.spec.source, "{text}");
                self.host.report_tables(text);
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

    /// Waits until everything published is durable, and returns the position that may be confirmed.
    ///
    /// With `Durability::Log` that covers everything published. With `Durability::Slot` it is
    /// limited by the consumers' low watermark.
    pub(super) async fn wait_until_durable(&mut self) -> Result<Lsn, AgentError> {
        let resumed_state = self.status.borrow().state;
        self.observe_tail();
        while self.progress.is_in_flight() {
            match timeout(BLOCKED_PROBE_INTERVAL, self.tail.changed()).await {
                Ok(changed) => changed.map_err(|_| AgentError::ActorGone("log"))?,
                Err(_) => self.report_blocked().await?,
            }
            self.observe_tail();
        }
        self.set_state(resumed_state);
        let durable = self.tail.borrow().origin();
        Ok(match self.spec.durability {
            Durability::Log => self.progress.confirmable(),
            Durability::Slot => {
                let low_watermark = *self.spec.low_watermark.borrow();
                let proved = confirm::proved_by_cursors(durable, low_watermark);
                proved.max(*self.confirmable.borrow())
            }
        })
    }

    /// Disconnects if the server is shutting down and is waiting for us to confirm a position that consumers have not
    /// reached. Otherwise the server would wait for its full `wal_sender_timeout`.
    ///
    /// Such a server sends keepalives that request a reply. They trigger this check of whether it
    /// still accepts connections.
    pub(super) async fn check_server_shutdown(&mut self) -> Result<(), AgentError> {
        let is_early = |last: Instant| last.elapsed() < BLOCKED_PROBE_INTERVAL;
        if !self.probe.is_due || self.probe.last.is_some_and(is_early) {
            return Ok(());
        }
        self.probe.is_due = false;
        self.probe.last = Some(Instant::now());
        if is_shutting_down(&self.config).await {
            return Err(AgentError::ServerShuttingDown);
        }
        Ok(())
    }

    /// Records the change log's durable end in `progress`.
    pub(super) fn observe_tail(&mut self) {
        let tail = *self.tail.borrow_and_update();
        self.progress.durable(tail.last, tail.resume_lsn);
    }

    /// Records that everything before the server LSN `on_server` has been read. Call only between
    /// transactions.
    pub(super) async fn mark_read_up_to(&mut self, on_server: Lsn) -> Result<(), AgentError> {
        let reached = self.history.position_of_end(on_server);
        self.first_start = self.first_start.map(|first| first.max(reached));
        self.decoder.deliver(ReadUpTo(reached));
        self.publish_decoded().await?;
        self.progress.passed(reached);
        self.publish_progress().await
    }

    /// Publishes a progress record if one is due.
    pub(super) async fn publish_progress(&mut self) -> Result<(), AgentError> {
        self.observe_tail();
        match self.progress.poll(self.started.elapsed()) {
            Some(progress) => self.publish(progress).await,
            None => Ok(()),
        }
    }

    pub(super) fn read_position(&self) -> ReadProgress {
        let reached = self.progress.reached().max(self.decoder.resume_lsn());
        ReadProgress {
            reached,
            backlog: self.server_end.bytes_since(reached),
            now: self.started.elapsed(),
        }
    }

    /// Returns whether the WAL reader should take over.
    pub(super) fn should_read_wal(&mut self) -> bool {
        self.choice.should_switch_to_wal(self.read_position())
            && self.wal_reader_blocker().is_none()
    }

    /// Returns the reason why the WAL reader cannot be used, as far as that is known without trying
    /// it.
    pub(super) fn wal_reader_blocker(&self) -> Option<&'static str> {
        let has_differed = self
            .status
            .borrow()
            .warnings
            .iter()
            .any(|it| it.code == READER_DIFFERS.code);
        let bars = [
            (self.spec.limits.reader == ReaderMode::Slot, "as configured"),
            (has_differed, READER_DIFFERS.title),
            (self.pglogical.is_some(), "the slot uses pglogical_output"),
            (
                self.must_copy_until > Lsn::ZERO,
                "the slot was created with two_phase",
            ),
            (
                !self.form.is_binary || !self.form.is_converted,
                "values are not available in binary format with UTF-8 text",
            ),
            (
                *self.sync.borrow() == SyncRole::Acknowledge,
                "commits wait for the slot as a synchronous standby",
            ),
        ];
        bars.into_iter()
            .find_map(|(holds, why)| holds.then_some(why))
    }

    pub(super) fn slot_reason(&self) -> &'static str {
        self.wal_reader_blocker()
            .unwrap_or("the slot is keeping up")
    }

    pub(super) fn wal_reason(&self) -> &'static str {
        match self.spec.limits.reader {
            ReaderMode::Auto => "the slot fell behind",
            ReaderMode::Log | ReaderMode::Slot => "as configured",
        }
    }

    pub(super) fn set_reader_status(&self, is_log: bool, reason: &str) {
        self.status.send_modify(|status| {
            status.reader.name = if is_log {
                ReaderMode::Log
            } else {
                ReaderMode::Slot
            }
            .as_str();
            reason.clone_into(&mut status.reader.reason);
        });
    }

    /// Returns whether the slot may be polled with short COPY calls.
    ///
    /// The WAL reader is preferred, because it costs the source less. Polling is not possible while commits wait for
    /// pgcapture, because that needs a walsender.
    pub(super) fn may_poll(&self) -> bool {
        self.spec.limits.polls_slot
            && (self.choice.was_wal_reader_unsuitable() || self.wal_reader_blocker().is_some())
            && *self.sync.borrow() != SyncRole::Acknowledge
    }

    /// Updates the status with the server's positions, and records the measurements that decide the read mode.
    pub(super) fn measure(&mut self, server: catalog::RestartState) {
        self.report(self.history.position_of_end(server.flush_lsn));
        let at = self.read_position();
        let reread = self.history.lsn(at.reached).bytes_since(server.restart_lsn);
        self.mode.measure(at);
        self.mode.measure_polling(
            at,
            (self.may_poll() && server.supports_polling).then_some(reread),
        );
    }

    /// Limits `wanted`, the WAL that may accumulate between two advances of the slot, to a fraction of the retained WAL
    /// limit.
    ///
    /// A deferred advance must never be the reason why the slot reaches that limit.
    pub(super) fn retained_bytes_max(&self, wanted: u64) -> u64 {
        match self.status.borrow().wal_forecast.limit_bytes {
            0 => wanted,
            limit => wanted.min(limit / ADVANCE_LIMIT_DIVISOR),
        }
    }

    /// Asks the engine which mode to use for the current backlog.
    pub(super) fn decide_mode(&mut self) -> SlotMode {
        let backlog = self.read_position().backlog;
        if self.must_copy_until > Lsn::ZERO {
            return SlotMode::CatchUp;
        }
        let is_at_boundary = !self.decoder.is_in_transaction();
        self.mode
            .decide(backlog, is_at_boundary, self.started.elapsed())
    }

    /// Updates the status with the reader's position. Pass zero for `server_end` if there is no new
    /// value.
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
        let position = ReadPosition {
            received: received.max(self.read_position().reached),
            resume: self.decoder.resume_lsn(),
            server_end,
            commit_time: self.decoder.commit_time(),
            row_count: rows,
        };
        self.status.send_modify(|status| {
            status.received_lsn = received;
            // The slot watch may know a later end, because a walsender reports only its own position.
            status.server_end_lsn = status.server_end_lsn.max(server_end);
            let server_end = status.server_end_lsn;
            status.delays.received(
                ReadPosition {
                    server_end,
                    ..position
                },
                clock::now(),
            );
            status.row_count = rows;
            status.transaction_count = transactions;
        });
    }

    /// Returns the options for the slot's output plugin, or `None` for pgoutput.
    pub(super) fn plugin_options(&self) -> Option<Vec<(&'static str, String)>> {
        let pglogical = self.pglogical.as_ref()?;
        Some(pglogical.selection.options(self.form.is_binary))
    }

    /// Decodes all of these pgoutput messages, and publishes each batch that becomes full.
    pub(super) async fn decode<'m>(
        &mut self,
        mut messages: impl Iterator<Item = &'m [u8]>,
    ) -> Result<(), AgentError> {
        loop {
            let decoded = self.decoder.deliver(Decode {
                messages: &mut messages,
                until: Until::LastMessage,
            });
            let Some(pause) = decoded? else {
                return Ok(());
            };
            self.resolve(pause).await?;
        }
    }

    /// Does the work for which the decoder has paused.
    pub(super) async fn resolve(&mut self, pause: Pause) -> Result<(), AgentError> {
        match pause {
            Pause::Publish(batch) => self.publish(batch).await?,
            // Boxed, so that this rare path does not enlarge the future.
            Pause::FindKey(relation) => Box::pin(self.find_key(relation)).await?,
        }
        Ok(())
    }

    /// A failed lookup restarts the agent, because continuing would permanently store changes without their
    /// key.
    #[cold]
    async fn find_key(&mut self, relation: u32) -> Result<(), PgError> {
        let is_known = self.keys.columns.contains_key(&relation);
        if !is_known || self.decoder.resume_lsn() > self.keys.until {
            self.fetch_keys(relation).await?;
        }
        if let Some(columns) = self.keys.columns.get(&relation) {
            self.decoder.deliver(KeyFound { relation, columns });
        }
        Ok(())
    }

    /// Fetches the keys of all tables with `REPLICA IDENTITY FULL` at once, so that the next such table needs no query.
    async fn fetch_keys(&mut self, relation: u32) -> Result<(), PgError> {
        let lookup = async {
            let mut control = Connection::connect(&self.config, Replication::Off).await?;
            catalog::full_identity_keys(&mut control, relation).await
        };
        let (until, columns) = timeout(KEY_LOOKUP_TIMEOUT, lookup).await.map_err(|_| {
            let what = format!(
                "the query for the keys of tables with REPLICA IDENTITY FULL timed out after {} s",
                KEY_LOOKUP_TIMEOUT.as_secs()
            );
            PgError::check(&CONNECTION_LOST, what)
        })??;
        let until = self.history.position_of_end(until);
        self.keys = Keys { until, columns };
        // Cache an empty entry, so that a table without a key is not queried again.
        self.keys.columns.entry(relation).or_default();
        Ok(())
    }
}

/// Returns whether the server is shutting down, which is the case if it rejects new sessions for
/// that reason or is unreachable.
pub(super) async fn is_shutting_down(config: &Config) -> bool {
    let config = config.clone().allowing_read_only();
    match Connection::connect(&config, Replication::Off).await {
        Ok(_) => false,
        // Only the last host's error is returned. With several hosts, it means that our server was unavailable.
        Err(PgError::WrongServerRole { .. }) => config.hosts().len() > 1,
        Err(error) => error.has_sqlstate("57P03") || matches!(error, PgError::Connect { .. }),
    }
}
