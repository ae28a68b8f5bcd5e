//! Slot takeover: checks that this agent may read the slot and that the slot is consistent with the
//! change log.
//!
//! The takeover compares the slot's confirmed position with the durable end of the change log.
//!
//! If no other node has ever run the source, a slot behind the change log is normal after a crash.
//! A slot ahead of the change log has discarded changes that the log does not hold, which is a gap.
//! The gap is declared in the change log first. The agent then halts or continues, depending on
//! whether the gap is accepted.
//!
//! In a cluster, or on a node that remains of one, a change log that ends before the slot belongs
//! to a node that was not the last owner. That log is reset to the slot's position, unless a
//! consumer still needs changes that the slot has discarded.

use std::{sync::atomic::Ordering, time::Duration};

use pgcapture_engine::{
    cluster::ForcedAdvance,
    codes::source as codes,
    decode::{decoder::divergence_gap, plugin::Plugin},
    log::batch::{Batch, BatchBuilder, EntryKind},
    lsn::Lsn,
    slot::{
        confirm::{self, LogStart, Origin, SlotPositions},
        history::History,
    },
};
use pgcapture_proto::pgcapture as wire;
use prost::Message as _;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::{
    ddl_maintenance,
    error::AgentError,
    follow_history::HistoryCheck,
    free_slot,
    gap::{self, Gap},
    host::SlotContext,
    lost::{GapRecovery, Lost, declare_forced_advance, declare_open},
    parts::PipelineParts,
    reading,
    skip::skip_undecodable,
    slot_position::find_position,
    spec::Durability,
};
use crate::{
    decoder::slot_reader::PreparedWalsender,
    failpoint,
    log::Tail,
    postgres::{
        Config, Connection, PgError,
        catalog::{self, SlotState, SourceProbe, Standbys},
        history::commits_between,
        wal::finish_replacement,
    },
    publisher::PublisherHandle,
};

/// A low watermark before the slot may just be stale. Wait this long for newer committed positions
/// before declaring changes lost.
const CURSOR_TIMEOUT: Duration = Duration::from_secs(2);

/// The poll interval for the attested position during that wait.
const ATTESTED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason of a gap entry for a range that a consumer rewound to.
const REWIND_REASON: &str = "went_back";

/// A slot that was taken over and may now be read.
#[derive(Debug)]
pub(super) struct TakenSlot {
    /// The position at which reading starts.
    pub(super) resume_lsn: Lsn,
    /// The slot's confirmed position.
    pub(super) confirmed_lsn: Lsn,
    /// The last attested position, or zero if there is none.
    pub(super) attested_lsn: Lsn,
    /// End of the server's WAL.
    pub(super) server_end_lsn: Lsn,
    /// The publication's OID. A dropped and recreated publication has a new one.
    pub(super) publication_oid: u32,
    /// Whether `publication_oid` is committed to the cluster state.
    pub(super) is_publication_saved: bool,
    /// The history of the server that is being read.
    pub(super) history: History,
    /// Whether `history` is committed to the cluster state.
    pub(super) is_history_saved: bool,
    /// The output plugin of the existing slot.
    pub(super) plugin: Option<Plugin>,
    /// The server's synchronous standby settings and replication clients.
    pub(super) standbys: Standbys,
    /// Whether the source has never been captured before.
    pub(super) is_new: bool,
    pub(super) walsender: Option<PreparedWalsender>,
}

/// The state of a takeover in progress.
pub(super) struct TakeOver<'a> {
    pub(super) parts: &'a PipelineParts,
    pub(super) config: &'a Config,
    pub(super) publisher: &'a PublisherHandle,
    /// The SQL connection, opened while the change log was being fenced.
    pub(super) connection: Connection,
    /// The durable end of the change log.
    pub(super) tail: Tail,
    /// The last attested position. `None` if the source has never used `Durability::Slot`.
    pub(super) attested: Option<Origin>,
    /// The cluster state that explains why the slot may have passed a consumer, such as a rewind or
    /// a forced advance. Also holds any gap that has not been accepted.
    pub(super) slot_context: SlotContext,
    /// The OID of the publication that the source was last captured with, if known.
    pub(super) publication: Option<u32>,
    /// The history of the server that was last read, if known.
    pub(super) history: Option<History>,
    /// Whether `history` is committed to the cluster state.
    pub(super) is_history_saved: bool,
    /// Whether the server was promoted since it was last read.
    pub(super) is_promoted: bool,
    /// Whether another node has captured more than this change log holds.
    pub(super) is_behind: bool,
    pub(super) began: Instant,
}

/// The findings from inspecting the source and this node's change log.
struct SlotFindings {
    /// The slot's position, or the reason that its changes are lost.
    position: Result<Lsn, Lost>,
    /// The gap that the change log ends with.
    declared: Option<Gap>,
    /// An unaccepted loss that is independent of the slot's position.
    pending_loss: Option<Lost>,
    /// Whether the source has never been captured.
    is_new: bool,
}

impl TakeOver<'_> {
    /// Checks the source and takes over the slot.
    pub(super) async fn take_slot(mut self) -> Result<TakenSlot, AgentError> {
        let (parts, tail) = (self.parts, self.tail);
        let spec = &parts.spec;
        let declared = gap::find_last(parts.log.as_ref(), &tail).await?;
        if let Some(declared) = &declared {
            // A crash may have occurred between writing the gap entry and recording it in the
            // cluster state.
            parts.host.record_gap(declared.to_state()).await?;
        }
        failpoint::reach("log-opened");
        let mut probe = self.probe().await?;
        free_slot::check_mark(spec, &probe)?;
        if !catalog::can_decode(self.connection.server_version(), &probe.wal_level) {
            let what = format!("wal_level is {}, not logical", probe.wal_level);
            return Err(PgError::check(&codes::WAL_LEVEL, what).into());
        }
        let is_other_server = self.follow_history(&mut probe).await?;
        if probe.slot.is_none() && self.is_promoted {
            probe.slot = self.recreate_slot().await?;
        }
        // An empty change log alone does not prove that the source is new, because its directory
        // may have been lost.
        let is_known = self.attested.is_some() || self.publication.is_some();
        let is_new = tail.origin() == Origin::default() && !is_known;
        let Some(publication_oid) = probe.publication_oid else {
            self.check_publication_was_dropped(&probe, is_new)?;
            return Err(declare_open(parts, self.publisher, Lost::publication(spec)).await);
        };
        ddl_maintenance::recover(parts, &mut self.connection).await?;
        let (history, connection) = (
            self.history.clone().unwrap_or_default(),
            &mut self.connection,
        );
        let skipped =
            skip_undecodable(parts, connection, &mut probe, &history, tail.resume_lsn).await?;
        let found = SlotFindings {
            position: find_position(spec, &probe, self.config.database(), is_new)?,
            pending_loss: if is_other_server {
                Some(Lost::other_server())
            } else {
                self.find_pending_loss(publication_oid, declared.as_ref())
                    .or(skipped)
            },
            declared,
            is_new,
        };
        // Connect only after the ownership checks, so that only one of two competing agents opens a
        // walsender and another client's walsender is never disturbed.
        let walsender = PreparedWalsender::open(self.config, &probe, &spec.publication);
        let (start_lsns, walsender) = tokio::join!(self.begin(found), walsender);
        let (resume_lsn, confirmed_lsn) = start_lsns?;
        // Commit the publication only after any gap for a replaced publication is handled.
        // Otherwise a crash in between would skip that gap silently.
        let is_publication_saved = self.save_publication(publication_oid).await?;
        tokio::join!(
            free_slot::mark(parts, &probe, &mut self.connection),
            reading::record_active(parts, probe.slot.as_ref(), probe.flush_lsn, probe.flush_lsn),
        );
        // An acceptance covers only one gap.
        let is_accepted = &self.parts.decision.is_accepted;
        is_accepted.store(false, Ordering::SeqCst);
        failpoint::reach("slot-taken");
        Ok(TakenSlot {
            resume_lsn,
            confirmed_lsn,
            attested_lsn: self.attested.unwrap_or_default().resume_lsn,
            server_end_lsn: probe.flush_lsn,
            publication_oid,
            is_publication_saved,
            history: self.history.unwrap_or_default(),
            is_history_saved: self.is_history_saved,
            plugin: probe.slot.and_then(|slot| slot.known_plugin()),
            standbys: probe.standbys,
            is_new,
            walsender,
        })
    }

    /// Checks that a missing publication was dropped during capture, which loses changes. Fails if the cause is the
    /// configuration instead: the source is new, or the slot belongs to another database.
    fn check_publication_was_dropped(
        &self,
        probe: &SourceProbe,
        is_new: bool,
    ) -> Result<(), PgError> {
        if is_new {
            let what = format!(
                "publication \"{}\" does not exist",
                self.parts.spec.publication
            );
            return Err(PgError::check(&codes::PUBLICATION_MISSING, what));
        }
        // After a database rename, the publication still exists, but in the database that has the slot.
        let mut slot = probe.slot.iter();
        slot.try_for_each(|it| it.check_database(self.config.database()))
    }

    /// Probes the source and frees the slot. If another session held the slot, reads the slot's
    /// state again, because that session may have advanced it or begun to replace it.
    async fn probe(&mut self) -> Result<SourceProbe, AgentError> {
        let spec = &self.parts.spec;
        let connection = &mut self.connection;
        let (slot, publication) = (&spec.slot, &spec.publication);
        let mut probe = catalog::probe_source(connection, slot, publication).await?;
        let holders = std::mem::take(&mut probe.holders);
        self.log_step("checked the slot");
        let name = &self.parts.name;
        let connection = &mut self.connection;
        let was_held = free_slot::free_from(connection, name, slot, holders).await?;
        let position = probe.slot.as_ref().and_then(|it| it.confirmed_flush_lsn);
        if was_held || probe.has_stand_in || position.is_none() {
            finish_replacement(self.config, connection, slot).await?;
            probe.slot = catalog::slot(connection, slot).await?;
        }
        self.log_step("no other session holds the slot");
        Ok(probe)
    }

    /// Creates the slot on a promoted server that lacks it. Before PostgreSQL 17, a standby has no
    /// copy of the slot.
    ///
    /// The new slot retains all later commits. The caller then checks whether anything committed
    /// before it.
    async fn recreate_slot(&mut self) -> Result<Option<SlotState>, AgentError> {
        let name = self.parts.spec.slot.as_str();
        catalog::create_slot(self.config, &mut self.connection, name).await?;
        info!(source = %self.parts.spec.source, slot = name, "recreated the slot, which was missing on the \
             promoted server");
        let mut slot = catalog::slot(&mut self.connection, name).await?;
        if let (Some(slot), Some(history)) = (&mut slot, &self.history) {
            let confirmed = slot.confirmed_flush_lsn;
            slot.confirmed_flush_lsn = confirmed.map(|lsn| history.position_of_end(lsn));
        }
        Ok(slot)
    }

    /// Returns a loss that is independent of the slot's position. Either the publication was
    /// recreated, or an owner has declared a gap that has not been accepted.
    fn find_pending_loss(&self, publication_oid: u32, last: Option<&Gap>) -> Option<Lost> {
        let is_remade = self
            .publication
            .is_some_and(|known| known != publication_oid);
        let open = self.slot_context.open_gap.as_ref();
        is_remade
            .then(|| Lost::publication(&self.parts.spec))
            .or_else(|| open.map(|gap| Lost::open_in_cluster(gap, last)))
    }

    /// Commits the OID of the source's publication to the cluster state. Returns whether it is
    /// stored.
    async fn save_publication(&self, oid: u32) -> Result<bool, AgentError> {
        if self.publication == Some(oid) {
            return Ok(true);
        }
        let PipelineParts { host, spec, .. } = self.parts;
        Ok(host.save_publication(spec.epoch, oid).await?)
    }

    /// Resumes after a gap if it is accepted. `slot` is the slot's position if the slot has all
    /// changes from there on.
    async fn resume_after_gap(
        &mut self,
        lost: Lost,
        slot: Option<Lsn>,
    ) -> Result<(Lsn, Lsn), AgentError> {
        self.declare_undone().await?;
        let history = self.history.clone().unwrap_or_default();
        let passing = GapRecovery {
            config: self.config,
            publisher: self.publisher,
            tail: self.tail,
            history: &history,
            slot,
            is_behind: self.is_behind,
        };
        let goes_on = passing.resume(self.parts, lost).await?;
        Ok((goes_on, goes_on))
    }

    /// Handles a slot that is ahead of the change log or lost. Resumes if no commit is missing or
    /// the gap is accepted.
    async fn handle_gap(
        &mut self,
        reset: Option<Origin>,
        lost: Lost,
        slot: Option<Lsn>,
        is_moved: bool,
    ) -> Result<(Lsn, Lsn), AgentError> {
        let mut lost = lost;
        if let Some(slot) = slot.filter(|_| is_moved) {
            let missing = self.count_missing(reset, slot).await?;
            if missing == Some(0) {
                self.resume_at(reset, slot).await?;
                return Ok((slot, slot));
            }
            if self.is_promoted {
                lost = Lost::failed_over(&self.parts.spec.slot, missing);
            }
        }
        if let Some(origin) = reset {
            self.tail = self.publisher.reset(origin).await?;
        }
        self.resume_after_gap(lost, slot).await
    }

    /// Returns how the change log continues, the slot's confirmed position, and the loss to declare
    /// if it continues with a gap.
    async fn plan_start(
        &mut self,
        found: SlotFindings,
    ) -> Result<(LogStart, Lsn, Lost), AgentError> {
        let (spec, origin) = (&self.parts.spec, self.tail.origin());
        let slot = match found.position {
            Ok(slot) => slot,
            Err(lost) => {
                let reset = confirm::before_gap(origin, *spec.low_watermark.borrow());
                let lost = found.pending_loss.unwrap_or(lost);
                return Ok((LogStart::Gap(reset), Lsn::ZERO, lost));
            }
        };
        let start = self.decide_start(slot, found.is_new).await?;
        Ok(match found.pending_loss {
            Some(lost) => {
                let start = confirm::at_open_gap(start, origin, *spec.low_watermark.borrow());
                (start, slot, lost)
            }
            None => (start, slot, Lost::moved(spec, slot)),
        })
    }

    /// Prepares the change log for reading. Returns the start position and the slot's confirmed
    /// position.
    async fn begin(&mut self, found: SlotFindings) -> Result<(Lsn, Lsn), AgentError> {
        self.is_behind = self.is_behind();
        let (parts, tail) = (self.parts, self.tail);
        let low_watermark = &parts.spec.low_watermark;
        let is_whole = found.position.is_ok();
        let is_moved = is_whole && found.pending_loss.is_none();
        let declared = found.declared.clone();
        let (start, confirmed, lost) = self.plan_start(found).await?;
        match start {
            LogStart::Resume if gap::is_open_at(&tail) => {
                self.resume_after_gap(Lost::already_declared(declared), None)
                    .await
            }
            LogStart::Resume => {
                self.attest_first(Origin::CAPTURED).await?;
                Ok((tail.resume_lsn, confirmed))
            }
            LogStart::Reset(origin) if self.would_lack(origin) => {
                self.attest_first(Origin::CAPTURED).await?;
                let reset = confirm::before_gap(tail.origin(), *low_watermark.borrow());
                self.record_missing_range(reset, confirmed, None).await?;
                Ok((confirmed, confirmed))
            }
            LogStart::Reset(origin) => {
                let is_beginning = origin.previous.is_none();
                let first = if is_beginning {
                    origin
                } else {
                    Origin::CAPTURED
                };
                self.attest_first(first).await?;
                info!(source = %self.parts.spec.source, at = %origin.resume_lsn, "resetting this node's change log");
                self.publisher.reset(origin).await?;
                Ok((origin.resume_lsn, confirmed))
            }
            LogStart::Gap(reset) => {
                self.attest_first(Origin::CAPTURED).await?;
                let slot = is_whole.then_some(confirmed);
                self.handle_gap(reset, lost, slot, is_moved).await
            }
            LogStart::ForcedAdvance(reset) => {
                self.attest_first(Origin::CAPTURED).await?;
                let forced_advance = self.slot_context.forced_advance.clone().unwrap_or_default();
                if self.slot_context.stores_missing_ranges {
                    self.record_missing_range(reset, confirmed, Some(forced_advance))
                        .await?;
                    return Ok((confirmed, confirmed));
                }
                if let Some(origin) = reset {
                    self.tail = self.publisher.reset(origin).await?;
                }
                declare_forced_advance(parts, self.publisher, self.tail, confirmed, forced_advance)
                    .await?;
                Ok((confirmed, confirmed))
            }
        }
    }

    /// Makes the first attestation, which marks the source as captured. A later owner then does not
    /// mistake the slot's current position for the start of capture.
    async fn attest_first(&mut self, origin: Origin) -> Result<(), AgentError> {
        if self.attested.is_none() && self.parts.spec.durability == Durability::Slot {
            self.parts
                .host
                .attest(self.parts.spec.epoch, origin)
                .await?;
            self.attested = Some(origin);
        }
        Ok(())
    }

    /// Decides how this node's change log continues. Waits briefly for newer cluster state before
    /// it declares changes lost.
    async fn decide_start(&mut self, slot: Lsn, is_new: bool) -> Result<LogStart, AgentError> {
        let mut low_watermark = self.parts.spec.low_watermark.clone();
        let tail = self.tail.origin();
        if self.attested.is_none() && self.parts.spec.durability == Durability::Log {
            return Ok(confirm::single_node_log_start(
                tail,
                slot,
                *low_watermark.borrow(),
                is_new,
            ));
        }
        let deadline = Instant::now() + CURSOR_TIMEOUT;
        loop {
            let known = SlotPositions {
                low_watermark: *low_watermark.borrow_and_update(),
                attested: self.attested,
                reached: self.slot_context.reached,
                forced_advance: self
                    .slot_context
                    .forced_advance
                    .as_ref()
                    .map(|forced_advance| forced_advance.to),
            };
            let start = confirm::log_start(tail, slot, &known);
            let is_lossy = matches!(start, LogStart::Gap(_) | LogStart::ForcedAdvance(_));
            if !is_lossy || Instant::now() > deadline {
                return Ok(start);
            }
            sleep(ATTESTED_POLL_INTERVAL).await;
            self.attested = self.parts.host.attested().await?;
            self.slot_context = self.parts.host.slot_context().await?;
        }
    }

    /// Determines the server's history and converts the LSNs in `probe` to change log positions. Returns whether the server is
    /// a different system that an operator has accepted.
    async fn follow_history(&mut self, probe: &mut SourceProbe) -> Result<bool, AgentError> {
        let low_watermark = *self.parts.spec.low_watermark.borrow();
        let committed = [
            self.attested.map(|origin| origin.resume_lsn),
            low_watermark.map(|it| it.lsn),
            self.slot_context.reached.map(|it| it.lsn),
        ];
        let has_log = self.tail.origin() != Origin::default();
        let mut delivered = self.parts.host.delivery_bound(has_log);
        delivered.position = committed
            .into_iter()
            .flatten()
            .fold(delivered.position, Lsn::max);
        let check = HistoryCheck {
            parts: self.parts,
            config: self.config,
            tail: self.tail,
            delivered,
        };
        let followed = check.follow(self.history.as_ref(), probe).await?;
        probe.flush_lsn = followed.history.position_of_end(probe.flush_lsn);
        if let Some(slot) = &mut probe.slot {
            let confirmed = slot.confirmed_flush_lsn;
            slot.confirmed_flush_lsn = confirmed.map(|lsn| followed.history.position_of_end(lsn));
        }
        self.is_promoted = followed.is_promoted;
        self.is_history_saved = followed.is_saved;
        self.history = Some(followed.history);
        Ok(followed.is_other_server)
    }

    /// Counts the commits between the end of the change log and the slot. Returns `None` if the
    /// server cannot provide the count.
    ///
    /// A count of zero proves that nothing is missing, even if the slot was advanced or recreated
    /// externally.
    async fn count_missing(
        &self,
        reset: Option<Origin>,
        slot: Lsn,
    ) -> Result<Option<u64>, AgentError> {
        let end = reset.map_or(self.tail.resume_lsn, |origin| {
            let ends = [
                self.attested,
                self.parts.host.delivery_bound(true).stopped_at,
            ];
            confirm::complete_until(origin, ends.into_iter().flatten())
        });
        let history = self.history.clone().unwrap_or_default();
        let (from, to) = (history.lsn(end), history.lsn(slot));
        let count = commits_between(self.config, &history.server, from, to).await?;
        let source = self.parts.spec.source.as_str();
        info!(source, %from, %to, ?count, "counted the transactions committed between the end of the change \
             log and the slot's position");
        Ok(count)
    }

    /// Declares the transactions that the server has lost, for when the change log switches to the
    /// new history without decoding up to the branch point.
    async fn declare_undone(&mut self) -> Result<(), AgentError> {
        let history = self.history.clone().unwrap_or_default();
        let now = Lsn::ZERO.in_incarnation(history.incarnation());
        for branch in history.crossed(self.tail.resume_lsn, now) {
            let Some((checkpoint, gap)) = divergence_gap(branch) else {
                continue;
            };
            let message = wire::Message {
                r#type: Some(wire::message::Type::Gap(gap)),
            };
            let mut builder = BatchBuilder::default();
            builder.push(checkpoint, EntryKind::Gap, &message.encode_to_vec());
            let batch = builder.finish(branch.position(), self.tail.commit_time);
            self.publisher.publish(batch).await?;
            self.tail = self.publisher.flush().await?;
        }
        Ok(())
    }

    /// Resumes at the slot's position, given that nothing committed between the end of the change
    /// log and that position.
    async fn resume_at(&mut self, reset: Option<Origin>, slot: Lsn) -> Result<(), AgentError> {
        let PipelineParts { host, spec, .. } = self.parts;
        if let Some(origin) = reset {
            self.tail = self.publisher.reset(origin).await?;
        }
        // Declare undone transactions first, so that the position is not attested before consumers have the gap.
        self.declare_undone().await?;
        let previous = self.tail.last;
        let origin = Origin {
            previous,
            resume_lsn: slot,
        };
        if spec.durability == Durability::Slot {
            let low_watermark = *spec.low_watermark.borrow();
            if low_watermark.is_none() || low_watermark >= previous {
                host.attest(spec.epoch, origin).await?;
            } else {
                // A consumer still needs changes before the slot, and only this node's change log
                // has them.
                let reason = "slot_dropped".to_owned();
                let forced_advance = ForcedAdvance { to: slot, reason };
                host.force_advance(spec.epoch, forced_advance).await?;
            }
        }
        let progress = Batch::progress(slot, self.tail.commit_time);
        self.publisher.publish(progress).await?;
        self.tail = self.publisher.flush().await?;
        Ok(())
    }

    /// Returns whether another node has captured more of the source than this node's change log
    /// holds.
    fn is_behind(&self) -> bool {
        let low_watermark = *self.parts.spec.low_watermark.borrow();
        let known = self.slot_context.captured_to;
        self.slot_context.stores_missing_ranges
            && (self.tail.resume_lsn < known || self.tail.last < low_watermark)
    }

    /// Returns whether a change log that starts at `origin` would lack changes that a consumer
    /// still needs.
    fn would_lack(&self, origin: Origin) -> bool {
        let low_watermark = *self.parts.spec.low_watermark.borrow();
        self.slot_context.stores_missing_ranges
            && low_watermark.is_some()
            && low_watermark < origin.previous
    }

    /// Records a missing range between this node's change log and the slot. An earlier owner may
    /// hold those changes.
    ///
    /// The change log gets a normal gap entry, but the cluster state records it as a missing range.
    /// Consumers first read the range from the earlier owner, and get the gap only if no node has
    /// it any more. See [`pgcapture_engine::cluster::MissingRange`].
    ///
    /// The change log is reset (`reset`) only if it holds nothing that consumers need. `forced_advance` is
    /// the forced advance that caused the missing range, if any.
    async fn record_missing_range(
        &mut self,
        reset: Option<Origin>,
        slot: Lsn,
        forced_advance: Option<ForcedAdvance>,
    ) -> Result<(), AgentError> {
        if let Some(origin) = reset {
            self.tail = self.publisher.reset(origin).await?;
        }
        let reason = forced_advance.map(|forced_advance| forced_advance.reason);
        let missing_range = Gap {
            from: self.tail.resume_lsn,
            to: Some(slot),
            reason: reason
                .clone()
                .unwrap_or_else(|| REWIND_REASON.to_owned())
                .into(),
            detail: gap::ON_ANOTHER_NODE.to_owned(),
        };
        let Some(batch) = missing_range.batch(&self.tail) else {
            return Ok(());
        };
        let (host, spec) = (&self.parts.host, &self.parts.spec);
        host.record_missing_range(spec.epoch, missing_range.checkpoint(), reason)
            .await?;
        info!(source = %spec.source, from = %missing_range.from, to = %slot, "changes that consumers still need are \
             stored on another node");
        self.publisher.publish(batch).await?;
        self.tail = self.publisher.flush().await?;
        Ok(())
    }

    /// Logs the elapsed time after each step, for diagnosing a slow takeover.
    fn log_step(&self, step: &str) {
        debug!(source = %self.parts.spec.source, took = ?self.began.elapsed(), "{step}");
    }
}
