//! Decides whether to wait for a dump source that lacks one of the source's tables.

use crate::{
    codes::{
        ErrorCode,
        dump_source::{NOT_PUBLISHED, TABLE_MISSING},
    },
    lsn::Lsn,
};

/// A dump source's plan that lacks a table of the source.
#[derive(Clone, Debug)]
pub struct IncompletePlan {
    /// Whether the dump source is a logical replica.
    pub is_logical: bool,
    /// The dump source's position, unless the plan has no table.
    pub planned_at: Option<Lsn>,
    /// The reasons for which requested tables could not be planned.
    pub problems: Vec<&'static ErrorCode>,
}

impl IncompletePlan {
    /// Returns whether the table may appear once the dump source reaches the source's `position`.
    #[must_use]
    pub fn may_be_lag(&self, position: Lsn) -> bool {
        if self.is_logical {
            // A logical replica that has caught up may still be partitioned differently.
            return self.problems.is_empty() && self.planned_at.is_none_or(|it| it < position);
        }
        // A standby's position proves nothing, because it includes WAL that has not been replayed.
        let absent = [NOT_PUBLISHED.code, TABLE_MISSING.code];
        self.problems.iter().all(|it| absent.contains(&it.code))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codes::dump_source::NOT_IN_WAL;

    #[test]
    fn a_standby_may_lag_at_any_position_and_a_logical_replica_only_before_the_sources() {
        let may_be_lag = |is_logical, at, problems: &[&'static ErrorCode]| {
            let plan = IncompletePlan {
                is_logical,
                planned_at: Some(Lsn(at)),
                problems: problems.to_vec(),
            };
            plan.may_be_lag(Lsn(10))
        };
        assert!(may_be_lag(false, 10, &[&TABLE_MISSING, &NOT_PUBLISHED]));
        assert!(!may_be_lag(false, 9, &[&TABLE_MISSING, &NOT_IN_WAL]));
        assert!(may_be_lag(true, 9, &[]));
        assert!(!may_be_lag(true, 10, &[]));
        assert!(!may_be_lag(true, 9, &[&TABLE_MISSING]));
    }
}
