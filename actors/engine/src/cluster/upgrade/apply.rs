//! Applies upgrade commands to the cluster state.

use std::{mem, time::Duration};

use super::{
    CutoverPoint, Phase, Pooler, RoleSwap, Switchover, SwitchoverKind, SwitchoverStep, Upgrade,
    UpgradeCommand, UpgradeRejection,
};
use crate::{
    cluster::{
        follower::Follower,
        rejection::Rejection,
        source_state::ForcedAdvance,
        state::{CommandResponse, State, changed},
    },
    lsn::{Lsn, PgTime},
    slot::confirm::Origin,
};

/// Gap reason for a consumer that needs changes of the previous database, once no node has them.
const SWITCHED: &str = "switchover";

impl State {
    /// Looks up a source's upgrade. Fails if the source is unknown or has no upgrade.
    pub fn upgrade(&self, source: &str) -> Result<&Upgrade, Rejection> {
        let found = self
            .sources
            .get(source)
            .ok_or_else(|| self.unknown(source))?
            .upgrade
            .as_ref();
        found.ok_or_else(|| UpgradeRejection::Unknown(source.to_owned()).into())
    }

    /// Returns whether a logical replica belongs to an upgrade that may leave no table behind.
    #[must_use]
    pub fn needs_all_tables(&self, replica: &Follower) -> bool {
        let upgrade = self.upgrade(&replica.source);
        upgrade.is_ok_and(|it| it.replica == replica.name && !it.is_partial)
    }

    #[must_use]
    pub fn is_of_partial_upgrade(&self, replica: &Follower) -> bool {
        let upgrade = self.upgrade(&replica.source);
        upgrade.is_ok_and(|it| it.replica == replica.name && it.is_partial)
    }

    #[must_use]
    pub fn switchover_in_progress(&self, source: &str) -> Option<&Switchover> {
        self.sources.get(source)?.upgrade.as_ref()?.in_progress()
    }

    pub(in crate::cluster) fn apply_upgrade(
        &mut self,
        source: &str,
        command: UpgradeCommand,
    ) -> Result<CommandResponse, Rejection> {
        let upgrade = match command {
            UpgradeCommand::Start {
                replica,
                is_partial,
            } => {
                self.source(source)?;
                self.follower(&replica)?;
                let known = self.source_mut(source)?.upgrade.clone();
                let mut upgrade = known.unwrap_or(Upgrade {
                    replica,
                    is_partial,
                    is_cut_over: false,
                    switchover: None,
                });
                upgrade.is_partial = is_partial;
                upgrade
            }
            UpgradeCommand::Begin {
                began_at,
                kind,
                pooler,
            } => self.begin_switchover(source, began_at, kind, pooler)?,
            UpgradeCommand::Advance { began_at, step } => {
                self.advance_switchover(source, began_at, step)?
            }
            UpgradeCommand::Finish => {
                self.upgrade(source)?;
                self.check_not_switching(source)?;
                self.source_mut(source)?.upgrade = None;
                return Ok(CommandResponse::Done);
            }
        };
        let stored = &mut self.source_mut(source)?.upgrade;
        let before = stored.replace(upgrade);
        Ok(changed(before != *stored))
    }

    fn begin_switchover(
        &self,
        source: &str,
        began_at: PgTime,
        kind: SwitchoverKind,
        pooler: Option<Pooler>,
    ) -> Result<Upgrade, Rejection> {
        let mut upgrade = self.upgrade(source)?.clone();
        self.check_not_switching(source)?;
        match (kind, upgrade.is_cut_over) {
            (SwitchoverKind::Cutover, true) => return Err(UpgradeRejection::CutOver.into()),
            (SwitchoverKind::Rollback, false) => return Err(UpgradeRejection::NotCutOver.into()),
            _ => self.check_no_snapshots(source)?,
        }
        upgrade.switchover = Some(Switchover {
            began_at,
            kind,
            pooler,
            phase: Phase::Preparing,
            fenced_at: None,
            downtime: None,
            failure: None,
            warnings: Vec::new(),
        });
        Ok(upgrade)
    }

    /// Rejects a switchover during an initial copy or a dump, because snapshots and page numbers
    /// are valid in only one database.
    fn check_no_snapshots(&self, source: &str) -> Result<(), Rejection> {
        let mut followers = self.followers.values();
        if let Some(copying) = followers.find(|it| it.source == source && !it.is_copied) {
            return Err(UpgradeRejection::Copying(copying.name.clone()).into());
        }
        let mut dumps = self.dumps.values();
        match dumps.any(|dump| dump.source == source && !dump.has_ended()) {
            true => Err(UpgradeRejection::Dumping.into()),
            false => Ok(()),
        }
    }

    fn advance_switchover(
        &mut self,
        source: &str,
        began_at: PgTime,
        step: SwitchoverStep,
    ) -> Result<Upgrade, Rejection> {
        let mut upgrade = self.upgrade(source)?.clone();
        let switchover = upgrade.switchover.as_mut();
        let switchover = switchover.filter(|it| it.began_at == began_at);
        let switchover = switchover.ok_or(UpgradeRejection::Overtaken)?;
        switchover.phase = match (step, switchover.phase) {
            (SwitchoverStep::Fence(at), Phase::Preparing) => {
                self.check_no_snapshots(source)?;
                switchover.fenced_at = Some(at);
                Phase::Fenced
            }
            (SwitchoverStep::Exchange(exchange), Phase::Fenced) => {
                self.check_no_snapshots(source)?;
                self.swap_roles(source, &upgrade.replica, *exchange)?;
                upgrade.is_cut_over = !upgrade.is_cut_over;
                Phase::Opening
            }
            (SwitchoverStep::Stay(failure), Phase::Preparing | Phase::Fenced) => {
                switchover.failure = failure;
                Phase::Opening
            }
            (SwitchoverStep::Stay(_), Phase::Opening) => Phase::Opening,
            (
                SwitchoverStep::End {
                    opened_at,
                    warnings,
                },
                Phase::Opening,
            ) => {
                let since = |at: PgTime| u64::try_from(opened_at.0 - at.0).unwrap_or(0);
                switchover.downtime = switchover.fenced_at.map(since).map(Duration::from_micros);
                switchover.warnings = warnings;
                Phase::Ended
            }
            _ => return Err(UpgradeRejection::Overtaken.into()),
        };
        Ok(upgrade)
    }

    /// Swaps the source and the replica. Also starts a new epoch, which fences the previous
    /// database's agent.
    fn swap_roles(
        &mut self,
        name: &str,
        replica: &str,
        exchange: RoleSwap,
    ) -> Result<(), Rejection> {
        let mut follower = self.follower(replica)?.clone();
        let mut history = self.history(name).cloned().unwrap_or_default();
        let from = exchange.drained.lsn;
        let branched = history.branch_off(Lsn::ZERO, from, Some(0));
        branched.map_err(|_| UpgradeRejection::TooManyBranches)?;
        history.server = exchange.server;
        let to = history.position(exchange.slot_lsn);

        let source = self.source_mut(name)?;
        mem::swap(&mut source.definition.url, &mut follower.url);
        source.definition.password = exchange.source_password;
        follower.password = exchange.replica_password;
        source.publication_oid = Some(exchange.publication);
        source.history = Some(history);
        source.cutover_point = Some(CutoverPoint { from, to });
        // Where the slot is the source of truth, record that the new slot has none of the earlier
        // changes. A consumer that has consumed them all can continue with any owner. Other
        // consumers read them from the node whose change log has them.
        if let Some(attested) = &mut source.attested {
            *attested = Origin {
                previous: Some(exchange.drained),
                resume_lsn: to,
            };
            let reason = SWITCHED.to_owned();
            source.forced_advance = Some(ForcedAdvance { to, reason });
        }
        self.followers.insert(replica.to_owned(), follower);
        self.next_epoch(name).map(drop)
    }
}
