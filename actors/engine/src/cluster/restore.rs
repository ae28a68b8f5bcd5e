//! Turns the cluster state of a backup into the first state of a new cluster.
//!
//! A backup is older than the databases and targets around it. The caller inspects the databases,
//! and this module decides how each source, upgrade and logical replica continues. It declares no
//! gap itself: it leaves the committed positions as they are, and the agent then finds the slot
//! ahead of them.
//!
//! # Invariants
//!
//! - Every source gets an epoch above all epochs that the lost cluster can have used.
//! - The restored state has no switchover in progress, so no node lifts a fence or drops a slot
//!   because of an old decision. An upgrade is kept only if its source is still the database that
//!   has the slot and accepts writes.
//! - If the lost cluster may have started a new incarnation, the source continues in a higher one.
//!   Otherwise new changes would sort before the positions in the targets, and would be skipped.
//! - A source whose slot is not there for it is paused, so that no agent creates a slot unasked.

mod findings;
mod plan;

use std::{collections::BTreeMap, sync::Arc};

pub use self::{
    findings::{DatabaseFindings, ReplicaFindings, SourceFindings},
    plan::{PauseReason, ReplicaOutcome, SourceOutcome, SourcePlan, UpgradeOutcome},
};
use super::{
    cursor::{CursorCommand, CursorTable},
    dump::DumpState,
    node::RECOVERY_EPOCHS,
    protocol::PROTOCOL_JOB_SPECS,
    rejection::Rejection,
    replicated::ReplicatedState,
    source_state::SourceState,
    spec::{Spec, SpecId},
    state::{State, SubscriptionOwners},
    upgrade::UpgradeRejection,
};
use crate::{
    apply::fence::is_source,
    checkpoint::{Checkpoint, Epoch},
    lsn::{Lsn, PgTime},
    slot::{
        confirm::{self, LogStart, Origin, SlotPositions},
        fence::ClusterId,
        history::{INCARNATION_MAX, Shared},
    },
};

/// The number of incarnations that a restore skips. The lost cluster used one for each failover or
/// switchover after the backup.
const SKIPPED_INCARNATIONS: u16 = 16;

/// The kind of the spec that records when a source was restored. It has the name of the source.
const RESTORE_KIND: &str = "restore";
const RESTORED_AT: &str = "restored_at";

/// For this many hours after a restore, an unknown consumer may be an existing one that was created after the backup.
pub const UNKNOWN_CONSUMER_HOURS: i64 = 24;

/// The circumstances of a restore.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions {
    pub now: PgTime,
    /// The installation ID in the ownership marks of the sources' slots. A restore does not change it.
    pub installation: ClusterId,
    /// Whether the operator wants every source and logical replica paused.
    pub pauses: bool,
    /// Whether the operator asked for a gap in every stream, for example because PostgreSQL was restored too.
    pub declares_gap: bool,
}

impl ReplicatedState {
    /// Prepares the state of a backup for a new cluster, which has no nodes yet. A source without
    /// `findings` counts as unreachable.
    ///
    /// # Errors
    ///
    /// Fails if a source has no incarnations left. The state must then be discarded.
    pub fn restore(
        &mut self,
        findings: &BTreeMap<String, SourceFindings>,
        options: RestoreOptions,
    ) -> Result<Vec<SourcePlan>, Rejection> {
        let state = Arc::make_mut(&mut self.state);
        let was_alone = state.nodes.len() <= 1;
        state.nodes.clear();
        state.last_node = 0;
        state.subscription_owners = SubscriptionOwners::default();
        let names: Vec<String> = state.sources.keys().cloned().collect();
        let unreachable = SourceFindings::default();
        let mut plans = Vec::new();
        for name in &names {
            let restore = SourceRestore {
                state: &mut *state,
                cursors: &mut self.cursors,
                name,
                found: findings.get(name).unwrap_or(&unreachable),
                options,
                was_alone,
            };
            plans.push(restore.run()?);
        }
        Ok(plans)
    }
}

impl State {
    /// Returns whether a consumer that the stream does not know may have existed before a restore.
    /// Such a consumer must not start at the end of the change log.
    #[must_use]
    pub fn may_have_lost_consumers(&self, stream: &str, now: PgTime) -> bool {
        let restored_at = self.source_of_stream(stream).and_then(|source| {
            let spec = self.specs.get(&SpecId::new(RESTORE_KIND, &source.name))?;
            spec.options.get(RESTORED_AT)?.parse::<i64>().ok()
        });
        let micros_max = UNKNOWN_CONSUMER_HOURS * 3_600_000_000;
        restored_at.is_some_and(|at| now.unix_micros().saturating_sub(at) < micros_max)
    }
}

/// Returns an epoch above those of the lost cluster, and of earlier restores of the same backup.
/// The clock provides it, because the backup cannot know how many epochs followed it.
fn restored_epoch(before: Epoch, now: PgTime) -> Epoch {
    let millis = u64::try_from(now.unix_micros() / 1_000).unwrap_or(0);
    Epoch(millis.max(before.0.saturating_add(RECOVERY_EPOCHS)))
}

/// The restore of one source.
struct SourceRestore<'a> {
    state: &'a mut State,
    cursors: &'a mut CursorTable,
    name: &'a str,
    found: &'a SourceFindings,
    options: RestoreOptions,
    /// Whether the backup is of a single node, whose slot did not wait for consumers.
    was_alone: bool,
}

impl SourceRestore<'_> {
    fn run(mut self) -> Result<SourcePlan, Rejection> {
        self.start_epoch()?;
        let mut plan = SourcePlan {
            name: self.name.to_owned(),
            outcome: SourceOutcome::Continues,
            is_paused: false,
            upgrade: None,
            starts_incarnation: false,
            replicas: Vec::new(),
        };
        if self.source()?.has_database() {
            plan.upgrade = self.settle_upgrade()?;
            let is_moved = matches!(plan.upgrade, Some(UpgradeOutcome::Switched { .. }));
            let database = match is_moved {
                true => self.found.upgrade_peer.as_ref(),
                false => self.found.database.as_ref(),
            };
            plan.starts_incarnation = self.follow_history(database, is_moved)?;
            let is_undecided = matches!(plan.upgrade, Some(UpgradeOutcome::Undecided { .. }));
            plan.outcome = match self.pause_reason(database, is_undecided)? {
                Some(reason) => SourceOutcome::Paused(reason),
                None => self.predict(database)?,
            };
            plan.replicas = self.restore_replicas(&plan, database)?;
        }
        let needs_operator = matches!(plan.outcome, SourceOutcome::Paused(_));
        if needs_operator || plan.starts_incarnation {
            self.cancel_dumps();
        }
        let source = &mut self.state.source_mut(self.name)?.definition;
        source.paused |= source.has_database() && (needs_operator || self.options.pauses);
        plan.is_paused = source.paused;
        Ok(plan)
    }

    fn source(&self) -> Result<&SourceState, Rejection> {
        let source = self.state.sources.get(self.name);
        source.ok_or_else(|| self.state.unknown(self.name))
    }

    /// Returns whether the change log still ends where the lost cluster left it.
    fn has_whole_log(&self) -> Result<bool, Rejection> {
        Ok(self.source()?.log.topic().is_some() || (self.found.has_log_files && self.was_alone))
    }

    fn start_epoch(&mut self) -> Result<(), Rejection> {
        let name = self.name.to_owned();
        let source = self.state.source_mut(&name)?;
        let epoch = restored_epoch(source.epoch, self.options.now);
        source.definition.epoch = epoch;
        source.owner = None;
        source.missing_ranges = None;
        if self.was_alone {
            // A single node may still have an attestation from when it was part of a cluster. That attestation would
            // hide the gap that a lost change log causes.
            source.attested = None;
        }
        self.state.epochs.insert(name.clone(), epoch);
        if self.state.protocol() >= PROTOCOL_JOB_SPECS {
            let at = self.options.now.unix_micros().to_string();
            let options = [(RESTORED_AT.to_owned(), at)].into();
            let id = SpecId::new(RESTORE_KIND, &name);
            let source = name;
            self.state.specs.insert(id, Spec { source, options });
        }
        Ok(())
    }

    /// Decides which database of an upgrade is the source now.
    fn settle_upgrade(&mut self) -> Result<Option<UpgradeOutcome>, Rejection> {
        let Some(mut upgrade) = self.state.source_mut(self.name)?.upgrade.take() else {
            return Ok(None);
        };
        let is_live = |it: &&DatabaseFindings| is_source(it.has_slot, it.is_read_only);
        let own = self.found.database.as_ref().filter(is_live);
        let peer = self.found.upgrade_peer.as_ref().filter(is_live);
        let replica = self.state.follower(&upgrade.replica)?.clone();
        if let (Some(_), None) = (own, peer) {
            let found = self.found.replicas.get(&replica.name);
            if replica.is_copied && found.is_some_and(|it| it.position.is_none()) {
                return Ok(Some(UpgradeOutcome::Finished));
            }
            if upgrade.in_progress().is_some() {
                upgrade.switchover = None;
            }
            self.state.source_mut(self.name)?.upgrade = Some(upgrade);
            return Ok(Some(UpgradeOutcome::Continues));
        }
        // The replica may be the live database, so no command may treat it as a replica any more.
        self.state.remove_follower(&replica.name)?;
        let source = self.state.source_mut(self.name)?;
        let subscription = replica.subscription(&source.stream);
        self.cursors.apply(CursorCommand::Remove(subscription));
        let (None, Some(peer)) = (own, peer) else {
            let other_url = replica.url;
            return Ok(Some(UpgradeOutcome::Undecided { other_url }));
        };
        let former_url = std::mem::replace(&mut source.definition.url, replica.url);
        source.definition.password = replica.password;
        source.publication_oid = peer.publication_oid;
        source.history.get_or_insert_default().server = peer.server.clone();
        Ok(Some(UpgradeOutcome::Switched {
            former_url,
            replica: replica.name,
        }))
    }

    /// Starts a new incarnation if positions could otherwise go back. Returns whether it did.
    fn follow_history(
        &mut self,
        database: Option<&DatabaseFindings>,
        is_moved: bool,
    ) -> Result<bool, Rejection> {
        let replicas = self.found.replicas.values();
        let applied = replicas.filter_map(|it| it.position).map(|it| it.lsn).max();
        let cursors = self.cursors.of_consumers(&self.source()?.stream);
        let committed = cursors.map(|(_, it)| it.low_watermark.lsn).max();
        let reached = applied.max(committed).unwrap_or_default();
        let reached = reached.max(self.state.captured_to(self.name));
        let has_whole_log = self.has_whole_log()?;
        let source = self.state.source_mut(self.name)?;
        let Some(history) = &mut source.history else {
            return Ok(false);
        };
        let is_unchanged = database.is_some_and(|found| {
            history.server.shared_with(&found.server) == Shared::All
                && found.has_slot
                && source
                    .publication_oid
                    .is_none_or(|oid| found.publication_oid == Some(oid))
                && reached.incarnation() <= history.incarnation()
                && history.lsn(reached) <= found.flush_lsn
        });
        // If the change log survived, no incarnations need to be skipped: the agent adopts the change log's
        // incarnation.
        let last_used = match (self.options.declares_gap, has_whole_log) {
            (false, true) if is_moved => history.incarnation(),
            (false, true) => return Ok(false),
            (false, false) if is_unchanged && !is_moved => return Ok(false),
            _ => history.incarnation().max(reached.incarnation()) + SKIPPED_INCARNATIONS,
        };
        let left_at = Lsn::ZERO.in_incarnation(last_used.min(INCARNATION_MAX));
        let branched = history.branch_off(Lsn::ZERO, left_at, Some(0));
        branched.map_err(|_| UpgradeRejection::TooManyBranches)?;
        Ok(true)
    }

    fn pause_reason(
        &self,
        database: Option<&DatabaseFindings>,
        is_undecided: bool,
    ) -> Result<Option<PauseReason>, Rejection> {
        let Some(database) = database else {
            return Ok(Some(PauseReason::Unreachable));
        };
        let slot = &self.source()?.slot;
        let mark = database.mark.as_ref().filter(|mark| mark.slot == *slot);
        Ok(match mark {
            _ if is_undecided => Some(PauseReason::UpgradeUndecided),
            _ if !database.has_slot && database.is_read_only => Some(PauseReason::Retired),
            _ if !database.has_slot => Some(PauseReason::NoSlot),
            Some(mark) if mark.is_released => Some(PauseReason::SlotReleased),
            Some(mark) if mark.installation != self.options.installation => {
                Some(PauseReason::SlotTaken(mark.installation))
            }
            Some(_) | None => None,
        })
    }

    /// Returns the slot's confirmed LSN as a change log position. `None` if the slot is missing, invalidated or
    /// unreachable.
    fn slot_position(&self, database: Option<&DatabaseFindings>) -> Result<Option<Lsn>, Rejection> {
        let history = self.source()?.history.clone().unwrap_or_default();
        let slot = database.and_then(|it| it.slot_lsn);
        Ok(slot.map(|lsn| history.position_of_end(lsn)))
    }

    /// Predicts whether the agent will continue or declare a gap, using the same rules as the agent.
    fn predict(&self, database: Option<&DatabaseFindings>) -> Result<SourceOutcome, Rejection> {
        let source = self.source()?;
        let consumers = |before: Option<Checkpoint>| {
            let cursors = self.cursors.of_consumers(&source.stream);
            let lagging = cursors.filter(|(_, it)| before.is_none_or(|at| it.low_watermark < at));
            lagging.map(|(name, _)| name.to_owned()).collect()
        };
        let publication = database.and_then(|it| it.publication_oid);
        let is_replaced = source.publication_oid.is_some() && source.publication_oid != publication;
        let slot = self.slot_position(database)?;
        let Some(slot) = slot.filter(|_| !is_replaced && source.open_gap().is_none()) else {
            let consumers = consumers(None);
            return Ok(SourceOutcome::Gap { consumers });
        };
        if self.has_whole_log()? && !self.options.declares_gap {
            return Ok(SourceOutcome::Continues);
        }
        let known = SlotPositions {
            low_watermark: self.cursors.low_watermark(&source.stream),
            attested: source.attested,
            reached: self.state.reached.get(&source.stream).copied(),
            forced_advance: source.forced_advance.as_ref().map(|it| it.to),
        };
        let start = confirm::log_start(Origin::default(), slot, &known);
        let is_complete = matches!(start, LogStart::Resume | LogStart::Reset(_));
        if is_complete && source.attested.is_some() {
            return Ok(SourceOutcome::Continues);
        }
        let gap = Checkpoint::new(Lsn(slot.0.saturating_sub(1)), u32::MAX);
        let consumers = consumers(Some(gap));
        Ok(SourceOutcome::Gap { consumers })
    }

    fn restore_replicas(
        &mut self,
        plan: &SourcePlan,
        database: Option<&DatabaseFindings>,
    ) -> Result<Vec<(String, ReplicaOutcome)>, Rejection> {
        let slot = self.slot_position(database)?;
        let followers = self.state.followers.values_mut();
        let mut outcomes = Vec::new();
        for follower in followers.filter(|it| it.source == self.name) {
            let found = self.found.replicas.get(&follower.name);
            let outcome = match (found.map(|it| (it.position, it)), &plan.outcome) {
                (None, _) => ReplicaOutcome::Unreachable,
                (Some((None, _)), _) => ReplicaOutcome::NoPosition,
                (_, SourceOutcome::Paused(_)) => ReplicaOutcome::SourcePaused,
                (_, SourceOutcome::Continues) => ReplicaOutcome::Continues,
                (Some((Some(position), found)), SourceOutcome::Gap { .. }) => {
                    match slot.filter(|_| !plan.starts_incarnation) {
                        Some(slot) if slot.0 <= position.lsn.0 + 1 => ReplicaOutcome::Continues,
                        Some(slot) if found.missing_commits == Some(0) => {
                            ReplicaOutcome::Advances(slot)
                        }
                        Some(_) | None => ReplicaOutcome::Halts,
                    }
                }
            };
            // A stored position proves that the initial copy has finished, because the copy writes it at its end.
            follower.is_copied |= found.is_some_and(|it| it.position.is_some());
            follower.is_paused |= self.options.pauses || outcome.is_paused();
            outcomes.push((follower.name.clone(), outcome));
        }
        Ok(outcomes)
    }

    /// Cancels the open dumps, because their finished pages may be those of another database.
    fn cancel_dumps(&mut self) {
        let dumps = self.state.dumps.values_mut();
        for dump in dumps.filter(|it| it.source == self.name && !it.has_ended()) {
            let dump = Arc::make_mut(dump);
            dump.state = DumpState::Cancelled;
            dump.ended_at = Some(self.options.now);
        }
    }
}

#[cfg(test)]
mod tests;
