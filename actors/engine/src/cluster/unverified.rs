//! Records that a logical replica may differ from its source for a reason that its change log does not show.
//!
//! The reason is an option of the replica, so it outlasts restarts and failovers. Only a complete verification removes it.

use super::{follower::ConflictRule, row_check::SKIPPED, spec::SpecChange, state::State};
use crate::lsn::Lsn;

/// Option that holds the reason why the replica may differ, as a clause for messages to the operator.
const UNVERIFIED: &str = "unverified";
/// Option that is set while the source's DDL is not captured. Its value is the direction of replication: `reverse` for
/// an upgrade's replica after the cutover, otherwise `forward`.
const DDL_OFF: &str = "ddl-off";
/// Option that holds a change log position after the replica's latest recopy or repair. Applying the change log again does
/// not repeat such a correction.
const CORRECTED_BEFORE: &str = "corrected-before";

impl State {
    /// Returns why a replica may differ from its source.
    #[must_use]
    pub fn unverified_reason(&self, replica: &str) -> Option<&str> {
        let option = |name| self.replica_option(replica, name);
        option(UNVERIFIED).or_else(|| option(SKIPPED))
    }

    /// Returns whether a logical replica may differ from its source even when it is caught up. Returns false if
    /// `replica` is not a logical replica.
    ///
    /// A replica may differ if it skips conflicts, has its own table list, receives no DDL, has another schema or other
    /// rows, or is marked as unverified.
    #[must_use]
    pub fn may_differ(&self, replica: &str) -> bool {
        let has = |option| self.replica_option(replica, option).is_some();
        self.followers.get(replica).is_some_and(|it| {
            it.on_conflict == ConflictRule::Skip
                || !it.tables.is_empty()
                || has(DDL_OFF)
                || self.unverified_reason(replica).is_some()
                || self.schema_differences(replica).is_some()
                || !self.differing_tables(replica).is_empty()
        })
    }

    /// Returns the spec change that marks a replica as unverified for `reason`.
    #[must_use]
    pub fn mark_unverified(&self, replica: &str, reason: &str) -> Option<SpecChange> {
        self.replica_change(replica, &[(UNVERIFIED, Some(reason))])
    }

    /// Returns the spec change that clears the unverified mark after a verification found no difference.
    ///
    /// `before` is the state when the verification started. A reason that was stored later is kept, because the
    /// verification does not cover it.
    #[must_use]
    pub fn mark_verified(&self, replica: &str, before: &Self) -> Option<SpecChange> {
        let is_covered = |name: &&str| {
            before.replica_option(replica, name) == self.replica_option(replica, name)
        };
        let covered = [UNVERIFIED, SKIPPED].into_iter().filter(is_covered);
        self.replica_update(replica, &Vec::from_iter(covered.map(|name| (name, None))))
    }

    /// Returns the spec change that records a conflict which did not halt the replica.
    ///
    /// Only the policy `skip` leaves a difference. An operator who has turned the row check off accepts differences.
    #[must_use]
    pub fn mark_conflict(&self, replica: &str, now: &str) -> Option<SpecChange> {
        let is_skipped = self.followers.get(replica)?.on_conflict == ConflictRule::Skip;
        let reason = format!("a conflicting change was skipped at {now}");
        self.replica_change(replica, &[(SKIPPED, Some(&reason))])
            .filter(|_| is_skipped && self.row_check(replica) != Some("off"))
    }

    /// Returns the spec change that records a correction of a replica whose position is before `end`.
    #[must_use]
    pub fn mark_corrected(&self, replica: &str, end: Lsn) -> Option<SpecChange> {
        self.replica_change(replica, &[(CORRECTED_BEFORE, Some(&end.to_string()))])
    }

    /// Returns the spec change that marks a replica as unverified, if it may have lost a correction by going back to `position`.
    #[must_use]
    pub fn mark_rewound(&self, replica: &str, position: Lsn, now: &str) -> Option<SpecChange> {
        // A position that cannot be parsed could be any position.
        let end = self.replica_option(replica, CORRECTED_BEFORE)?;
        let end = end.parse().unwrap_or(Lsn(u64::MAX));
        let reason = format!(
            "it was found at an earlier position at {now}, so a restore or failover may have undone a recopy or repair"
        );
        let options = [(CORRECTED_BEFORE, None), (UNVERIFIED, Some(&*reason))];
        self.replica_change(replica, &options)
            .filter(|_| position < end)
    }

    /// Returns the spec change, if any, that records whether the source's DDL is captured at `now`.
    ///
    /// When DDL capture resumes, the replica is marked as unverified, because it lacks the DDL of the period without
    /// capture.
    #[must_use]
    pub fn observe_ddl_capture(
        &self,
        replica: &str,
        is_captured: bool,
        now: &str,
    ) -> Option<SpecChange> {
        let upgrade = self.upgrade(&self.followers.get(replica)?.source).ok();
        let direction = match upgrade.is_some_and(|it| it.replica == replica && it.is_cut_over) {
            true => "reverse",
            false => "forward",
        };
        let reason = format!("its source's DDL was not captured until {now}");
        let options: &[_] = match (is_captured, self.replica_option(replica, DDL_OFF)) {
            (false, off) if off != Some(direction) => &[(DDL_OFF, Some(direction))],
            (true, Some(off)) if off == direction => {
                &[(DDL_OFF, None), (UNVERIFIED, Some(&reason))]
            }
            // The direction has changed since DDL capture was off. That switchover compared the two databases, so the
            // replica is not marked as unverified.
            (true, Some(_)) => &[(DDL_OFF, None)],
            (false, _) | (true, None) => return None,
        };
        self.replica_change(replica, options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        Follower, Upgrade,
        fixtures::{add_source, follower, two_nodes},
        protocol::PROTOCOL_JOB_SPECS,
    };

    fn state(protocol: u32) -> State {
        let mut state = two_nodes(protocol);
        state.apply(add_source("shop")).unwrap();
        state.add_follower(follower("r1")).unwrap();
        state
    }

    fn observe(state: &mut State, is_captured: bool, now: &str) -> bool {
        let change = state.observe_ddl_capture("r1", is_captured, now);
        change.map(|it| state.change_spec(it).unwrap()).is_some()
    }

    #[test]
    fn a_skipped_conflict_is_reported_until_a_later_verification() {
        let mut state = state(PROTOCOL_JOB_SPECS);
        assert!(state.mark_conflict("r1", "1").is_none());
        let skipping = Follower {
            on_conflict: ConflictRule::Skip,
            ..follower("r2")
        };
        state.add_follower(skipping).unwrap();
        let skip = |state: &mut State, now| {
            let change = state.mark_conflict("r2", now).unwrap();
            state.change_spec(change).unwrap();
        };
        skip(&mut state, "1");
        let earlier = state.clone();
        skip(&mut state, "2");
        assert!(state.mark_verified("r2", &earlier).is_none());
        assert!(state.unverified_reason("r2").unwrap().ends_with("at 2"));
        let verified = state.mark_verified("r2", &state).unwrap();
        state.change_spec(verified).unwrap();
        assert!(state.unverified_reason("r2").is_none());
    }

    #[test]
    fn a_period_without_ddl_capture_is_reported_until_a_later_verification() {
        assert!(!observe(&mut state(PROTOCOL_JOB_SPECS - 1), false, "1"));
        let mut state = state(PROTOCOL_JOB_SPECS);
        assert!(!observe(&mut state, true, "1"));
        assert!(observe(&mut state, false, "2") && !observe(&mut state, false, "3"));
        assert!(state.unverified_reason("r1").is_none() && state.may_differ("r1"));
        let earlier = state.clone();
        assert!(observe(&mut state, true, "4") && !observe(&mut state, true, "5"));
        assert!(state.unverified_reason("r1").unwrap().ends_with("until 4"));
        assert!(state.mark_verified("r1", &earlier).is_none() && state.may_differ("r1"));
        let verified = state.mark_verified("r1", &state).unwrap();
        state.change_spec(verified).unwrap();
        assert!(state.specs.is_empty() && !state.may_differ("r1"));
    }

    #[test]
    fn only_going_back_before_a_correction_needs_a_verification() {
        let mut state = state(PROTOCOL_JOB_SPECS);
        assert!(state.mark_rewound("r1", Lsn(1), "1").is_none());
        // After a switchover, a position has an incarnation.
        let [before, end] = [9, 10].map(|lsn| Lsn(lsn).in_incarnation(2));
        let corrected = state.mark_corrected("r1", end).unwrap();
        state.change_spec(corrected).unwrap();
        assert!(state.mark_rewound("r1", end, "2").is_none() && !state.may_differ("r1"));
        let rewound = state.mark_rewound("r1", before, "3").unwrap();
        state.change_spec(rewound).unwrap();
        assert!(state.unverified_reason("r1").unwrap().contains("at 3"));
        assert!(state.mark_rewound("r1", before, "4").is_none());
    }

    #[test]
    fn a_switchover_to_a_database_with_ddl_capture_needs_no_verification() {
        let mut state = state(PROTOCOL_JOB_SPECS);
        observe(&mut state, false, "1");
        state.source_mut("shop").unwrap().upgrade = Some(Upgrade {
            replica: "r1".to_owned(),
            is_partial: false,
            is_cut_over: true,
            switchover: None,
        });
        observe(&mut state, true, "2");
        assert!(state.specs.is_empty());
    }
}
