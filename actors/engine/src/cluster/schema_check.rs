//! Stores the setting and the result of the periodic comparison of a logical replica's schema with its source's.
//!
//! Both are options of the replica, so a warning outlasts restarts and failovers.

use super::{spec::SpecChange, state::State};
use crate::apply::drift::Drift;

/// Option that holds the interval between comparisons, or `off`. It is unset for the default.
pub(super) const SETTING: &str = "schema-check";
/// Option that describes the confirmed differences.
const DIFFERENCES: &str = "schema-differences";
/// Option that holds why the latest comparisons have failed.
const FAILURE: &str = "schema-check-failure";
pub(super) const RESULTS: &[&str] = &[DIFFERENCES, FAILURE];

impl State {
    #[must_use]
    pub fn schema_check(&self, replica: &str) -> Option<&str> {
        self.replica_option(replica, SETTING)
    }

    #[must_use]
    pub fn schema_differences(&self, replica: &str) -> Option<&str> {
        self.replica_option(replica, DIFFERENCES)
    }

    #[must_use]
    pub fn schema_check_failure(&self, replica: &str) -> Option<&str> {
        self.replica_option(replica, FAILURE)
    }

    /// Returns the spec change that stores a conclusion, unless that would change nothing.
    #[must_use]
    pub fn record_drift(&self, replica: &str, drift: &Drift) -> Option<SpecChange> {
        let options: &[_] = match drift {
            Drift::None => &[(DIFFERENCES, None), (FAILURE, None)],
            Drift::Unconfirmed => &[(FAILURE, None)],
            Drift::Confirmed(text) => &[(DIFFERENCES, Some(text.as_str())), (FAILURE, None)],
            Drift::Unchecked(cause) => &[(FAILURE, Some(cause.as_str()))],
        };
        self.replica_update(replica, options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        Command,
        fixtures::{add_source, follower, two_nodes},
        protocol::PROTOCOL_JOB_SPECS,
    };

    /// Returns whether the state has changed.
    fn record(state: &mut State, drift: &Drift) -> bool {
        let change = state.record_drift("r1", drift);
        change.map(|it| state.change_spec(it).unwrap()).is_some()
    }

    #[test]
    fn a_stored_difference_stays_until_it_is_gone_or_the_check_is_turned_off() {
        let mut state = two_nodes(PROTOCOL_JOB_SPECS);
        state.apply(add_source("shop")).unwrap();
        let add = Command::AddFollower(Box::new(follower("r1")));
        state.apply(add).unwrap();
        let confirmed = Drift::Confirmed("view v differs".to_owned());
        assert!(!record(&mut state, &Drift::None));
        assert!(record(&mut state, &confirmed) && !record(&mut state, &confirmed));
        assert!(record(&mut state, &Drift::Unchecked("locked".to_owned())));
        assert_eq!(state.schema_check_failure("r1"), Some("locked"));
        assert!(record(&mut state, &Drift::Unconfirmed));
        assert_eq!(state.schema_check_failure("r1"), None);
        assert_eq!(state.schema_differences("r1"), Some("view v differs"));
        assert!(record(&mut state, &Drift::None) && state.specs.is_empty());

        record(&mut state, &confirmed);
        for (setting, is_off) in [("1h", false), ("off", true)] {
            let text = Some(setting.to_owned());
            let change = state.set_checks(
                "r1",
                Some(&crate::cluster::CheckSetting { text, is_off }),
                None,
            );
            state.change_spec(change.unwrap()).unwrap();
            assert_eq!(state.schema_check("r1"), Some(setting));
            assert_eq!(state.schema_differences("r1").is_none(), is_off);
        }
    }
}
