//! Applies logical replica commands to the cluster state, and looks up logical replicas.

use super::{FOLLOWERS_MAX, Follower, FollowerAction};
use crate::{
    cluster::{
        ReplicaRejection,
        protocol::{PROTOCOL_CONFLICT_RULE, PROTOCOL_LOGICAL_REPLICAS},
        rejection::Rejection,
        source::check_name,
        spec::SpecId,
        state::{CommandResponse, State, changed},
        upgrade::UpgradeRejection,
    },
    slot::fence::SessionOwner,
};

impl State {
    /// Returns the owner of the sessions that a logical replica opens in its source's current epoch.
    #[must_use]
    pub fn session_owner(&self, follower: &Follower) -> SessionOwner {
        let epoch = self.sources.get(&follower.source).map(|it| it.epoch);
        SessionOwner::new(&follower.log_id(), epoch.unwrap_or_default())
    }

    /// Looks up a logical replica. The error lists the known replicas.
    pub fn follower(&self, name: &str) -> Result<&Follower, Rejection> {
        let found = self.followers.get(name);
        found.ok_or_else(|| self.unknown_replica(name).into())
    }

    pub(in crate::cluster) fn add_follower(
        &mut self,
        follower: Follower,
    ) -> Result<CommandResponse, Rejection> {
        self.require_protocol(PROTOCOL_LOGICAL_REPLICAS)?;
        check_name("replica", &follower.name).map_err(ReplicaRejection::from)?;
        self.source(&follower.source)?;
        let followers = &mut self.followers;
        let is_taken = self.replicas.contains_key(&follower.name);
        match followers.get(&follower.name) {
            Some(existing) if existing.is_same_definition(&follower) => {
                Ok(CommandResponse::Unchanged)
            }
            None if !is_taken && followers.len() >= FOLLOWERS_MAX => {
                Err(ReplicaRejection::TooMany.into())
            }
            None if !is_taken => {
                followers.insert(follower.name.clone(), follower);
                Ok(CommandResponse::Done)
            }
            Some(_) | None => Err(ReplicaRejection::Exists {
                name: follower.name,
            }
            .into()),
        }
    }

    pub(in crate::cluster) fn remove_follower(
        &mut self,
        name: &str,
    ) -> Result<CommandResponse, Rejection> {
        if self.upgrades().any(|(_, upgrade)| upgrade.replica == name) {
            return Err(UpgradeRejection::ReplicaInUse(name.to_owned()).into());
        }
        let unknown = self.unknown_replica(name);
        let removed = self.followers.remove(name);
        self.specs.remove(&SpecId::of_replica(name));
        removed
            .map(|_| CommandResponse::Done)
            .ok_or_else(|| unknown.into())
    }

    pub(in crate::cluster) fn act_on_follower(
        &mut self,
        name: &str,
        action: &FollowerAction,
    ) -> Result<CommandResponse, Rejection> {
        let source = self.follower(name)?.source.clone();
        if let FollowerAction::Copied { epoch } = action {
            self.source_at(&source, *epoch)?;
        }
        if let FollowerAction::SetConflictRule(_) = action {
            self.require_protocol(PROTOCOL_CONFLICT_RULE)?;
            self.check_not_switching(&source)?;
        }
        let Some(follower) = self.followers.get_mut(name) else {
            return Ok(CommandResponse::Unchanged);
        };
        let before = follower.clone();
        match action {
            FollowerAction::Pause => follower.is_paused = true,
            FollowerAction::Resume => {
                follower.is_paused = false;
                follower.attempt = follower.attempt.wrapping_add(1);
            }
            FollowerAction::Copied { .. } => follower.is_copied = true,
            FollowerAction::SetConflictRule(rule) => follower.on_conflict = *rule,
        }
        Ok(changed(before != *follower))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::Epoch;
    use crate::cluster::{
        Command, ConflictRule, Cursor, CursorCommand, Proposal, ReplicatedState, Request,
        RequestId,
        fixtures::{add_source, follower, remove_source, source, two_nodes},
    };

    fn state(protocol: u32) -> State {
        let mut state = two_nodes(protocol);
        state.apply(add_source("shop")).unwrap();
        state
    }

    fn add(name: &str) -> Command {
        Command::AddFollower(Box::new(follower(name)))
    }

    fn act(name: &str, action: FollowerAction) -> Command {
        let name = name.to_owned();
        Command::ActOnFollower { name, action }
    }

    #[test]
    fn a_logical_replica_is_added_once_the_protocol_supports_it() {
        assert!(state(5).apply(add("r1")).is_err());
        let mut state = state(6);
        assert_eq!(state.apply(add("r1")), Ok(CommandResponse::Done));
        state.apply(act("r1", FollowerAction::Pause)).unwrap();
        assert_eq!(
            state.apply(add("r1")),
            Ok(CommandResponse::Unchanged),
            "however far it is"
        );
        let other = Follower {
            url: "postgres://u@h/other".to_owned(),
            ..follower("r1")
        };
        assert!(state.apply(Command::AddFollower(Box::new(other))).is_err());
        state.apply(remove_source("shop")).unwrap();
        assert!(
            state.follower("r1").is_err(),
            "a follower is removed with its source"
        );
    }

    #[test]
    fn every_resume_starts_a_new_attempt() {
        let mut state = state(6);
        state.apply(add("r1")).unwrap();
        for attempt in 1..3 {
            let resumed = state.apply(act("r1", FollowerAction::Resume));
            assert_eq!(resumed, Ok(CommandResponse::Done));
            assert_eq!(state.follower("r1").unwrap().attempt, attempt);
        }
        let epoch = Epoch(9);
        assert!(
            state
                .apply(act("r1", FollowerAction::Copied { epoch }))
                .is_err()
        );
        let epoch = Epoch(0);
        state
            .apply(act("r1", FollowerAction::Copied { epoch }))
            .unwrap();
        assert!(state.follower("r1").unwrap().is_copied);
        assert!(state.apply(act("r2", FollowerAction::Pause)).is_err());
    }

    #[test]
    fn the_conflict_rule_changes_once_every_node_can_read_the_command() {
        let set = || act("r1", FollowerAction::SetConflictRule(ConflictRule::Skip));
        let mut older = state(PROTOCOL_CONFLICT_RULE - 1);
        older.apply(add("r1")).unwrap();
        assert!(older.check_readable(&Proposal::State(set())).is_err());
        assert!(older.apply(set()).is_err());
        let mut state = state(PROTOCOL_CONFLICT_RULE);
        state.apply(add("r1")).unwrap();
        assert_eq!(state.apply(set()), Ok(CommandResponse::Done));
        assert_eq!(state.apply(set()), Ok(CommandResponse::Unchanged));
        assert_eq!(
            state.follower("r1").unwrap().on_conflict,
            ConflictRule::Skip
        );
    }

    #[test]
    fn removing_a_logical_replica_releases_its_change_log_cursor() {
        let mut replicated = ReplicatedState {
            state: state(6).into(),
            ..ReplicatedState::default()
        };
        let mut apply = |proposal, id| {
            replicated.apply(Request {
                id: RequestId(id),
                proposal,
            })
        };
        apply(Proposal::State(add("r1")), 1).0.unwrap();
        let id = follower("r1").subscription(&source("shop").stream);
        let cursors = vec![(id.clone(), Cursor::default())];
        let by = "n1".to_owned();
        apply(Proposal::Cursors(CursorCommand::Seek { by, cursors }), 2)
            .0
            .unwrap();
        let name = "r1".to_owned();
        let (_, delta) = apply(Proposal::State(Command::RemoveFollower { name }), 3);
        assert_eq!(delta.removed, std::slice::from_ref(&id));
        assert!(replicated.cursors.get(&id).is_none());
    }
}
