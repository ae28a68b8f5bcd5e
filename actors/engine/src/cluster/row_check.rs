//! Stores which tables of a logical replica differ from its source's, and the setting and progress of the periodic row check.
//!
//! All are options of the replica, so a warning and the check's schedule outlast restarts and failovers.

use super::{spec::SpecChange, state::State};
use crate::{
    apply::verify::{
        DifferingTables, Verification, VerifyResult,
        at_risk::AtRiskSelection,
        row_check::{RoundEnd, Slice},
    },
    dump::TableName,
    lsn::PgTime,
};

/// Option that holds the interval between rounds, `auto` or `off`. It is unset for the default.
pub(super) const SETTING: &str = "row-check";
/// Option that holds the text of [`DifferingTables`].
const DIFFERENCES: &str = "row-differences";
/// Option that holds why the check could not compare all tables.
const FAILURE: &str = "row-check-failure";
/// Option that holds the end of the latest round, in microseconds since 1970.
const CHECKED_AT: &str = "rows-checked-at";
/// Option that names the tables at risk that are too large for the default check.
const OMITTED: &str = "row-check-omitted";
/// Option that holds when the conflict policy last skipped a change, as a clause for messages to the operator.
pub(super) const SKIPPED: &str = "skipped-conflict";
pub(super) const RESULTS: &[&str] = &[DIFFERENCES, FAILURE, CHECKED_AT, OMITTED, SKIPPED];

impl State {
    #[must_use]
    pub fn row_check(&self, replica: &str) -> Option<&str> {
        self.replica_option(replica, SETTING)
    }

    #[must_use]
    pub fn differing_tables(&self, replica: &str) -> DifferingTables {
        let text = self.replica_option(replica, DIFFERENCES);
        text.map(DifferingTables::parse).unwrap_or_default()
    }

    #[must_use]
    pub fn row_check_failure(&self, replica: &str) -> Option<&str> {
        self.replica_option(replica, FAILURE)
    }

    /// Returns the tables that the default check omitted when it last ran.
    #[must_use]
    pub fn row_check_omitted(&self, replica: &str) -> Option<&str> {
        self.replica_option(replica, OMITTED)
    }

    /// A time that cannot be parsed counts as none, so that the next round is due at once.
    #[must_use]
    pub fn rows_checked_at(&self, replica: &str) -> Option<PgTime> {
        let micros = self.replica_option(replica, CHECKED_AT)?.parse().ok()?;
        Some(PgTime::from_unix_micros(micros))
    }

    /// Returns the spec change that stores the result of a verification. `has_all_tables` is whether it covered all tables.
    #[must_use]
    pub fn record_verification(
        &self,
        replica: &str,
        found: &Verification,
        has_all_tables: bool,
    ) -> Option<SpecChange> {
        let mut differing = self.differing_tables(replica);
        // A verification without the schema omits the generated columns, so an equal or repaired table may still differ.
        let has_all_columns = found.schema.is_some();
        let mut reports = found.tables.clone();
        reports.retain(|it| has_all_columns || it.result == VerifyResult::Different);
        differing.record(&reports);
        let count = |result| found.tables.iter().filter(|it| it.result == result).count();
        if has_all_tables {
            let names = found.tables.iter().map(|it| &it.name);
            differing.complete(
                names,
                has_all_columns.then(|| count(VerifyResult::Different)),
            );
        }
        let text = differing.to_text();
        let mut options = vec![(DIFFERENCES, text.as_deref())];
        if has_all_tables && count(VerifyResult::Unknown) == 0 {
            options.push((FAILURE, None));
        }
        self.replica_update(replica, &options)
    }

    /// Returns the spec change that stores a slice of the periodic check, and the result of its round if that has ended.
    #[must_use]
    pub fn record_slice(
        &self,
        replica: &str,
        slice: &Slice,
        end: Option<&RoundEnd>,
        now: PgTime,
    ) -> Option<SpecChange> {
        let mut differing = self.differing_tables(replica);
        differing.record(&slice.reports);
        let (now, mut options) = (now.unix_micros().to_string(), Vec::new());
        if let Some(end) = end {
            differing.complete(&slice.tables, end.different_count);
            options.extend([(FAILURE, end.failure.as_deref()), (CHECKED_AT, Some(&*now))]);
        }
        let text = differing.to_text();
        options.push((DIFFERENCES, text.as_deref()));
        self.replica_update(replica, &options)
    }

    /// Returns the spec change that stores the tables which the default check omits.
    #[must_use]
    pub fn record_selection(&self, replica: &str, tables: &AtRiskSelection) -> Option<SpecChange> {
        let omitted = tables.omitted();
        let mut options = vec![(OMITTED, omitted.as_deref())];
        // No round would end the warning.
        options.extend(tables.is_empty().then_some((FAILURE, None)));
        self.replica_update(replica, &options)
    }

    /// Returns the spec change that stores why the check fails.
    #[must_use]
    pub fn record_row_check_failure(&self, replica: &str, cause: &str) -> Option<SpecChange> {
        self.replica_update(replica, &[(FAILURE, Some(cause))])
    }

    /// Returns the spec change that ends the warning for tables whose rows are about to be replaced.
    #[must_use]
    pub fn record_recopies(&self, replica: &str, tables: &[TableName]) -> Option<SpecChange> {
        let mut differing = self.differing_tables(replica);
        differing.remove(tables);
        self.replica_update(replica, &[(DIFFERENCES, differing.to_text().as_deref())])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        apply::verify::{SchemaReport, TableReport, at_risk::AtRiskTable},
        cluster::{
            fixtures::{add_source, follower, two_nodes},
            protocol::PROTOCOL_JOB_SPECS,
        },
        lsn::Lsn,
    };

    fn report(name: &str, result: VerifyResult) -> TableReport {
        TableReport {
            result,
            ..TableReport::new(TableName::public(name), Lsn::ZERO)
        }
    }

    fn state_after_round() -> State {
        let mut state = two_nodes(PROTOCOL_JOB_SPECS);
        state.apply(add_source("shop")).unwrap();
        state.add_follower(follower("r1")).unwrap();
        let slice = Slice {
            tables: ["a", "b"].map(TableName::public).into(),
            reports: vec![report("a", VerifyResult::Different)],
        };
        let end = RoundEnd {
            different_count: Some(1),
            failure: Some("b is locked".to_owned()),
        };
        let change = state.record_slice("r1", &slice, Some(&end), PgTime(7));
        state.change_spec(change.unwrap()).unwrap();
        state
    }

    #[test]
    fn only_a_verification_that_covers_a_result_removes_it() {
        let mut state = state_after_round();
        assert!(state.may_differ("r1"));
        let equal = |names: &[&str]| {
            let reports = names.iter().map(|it| report(it, VerifyResult::Equal));
            Verification::new(reports.collect(), Some(SchemaReport::default()))
        };
        let rows_only = Verification::new(vec![report("a", VerifyResult::Repaired)], None);
        assert!(state.record_verification("r1", &rows_only, false).is_none());
        assert!(
            state
                .record_verification("r1", &equal(&["b"]), false)
                .is_none()
        );
        let change = state.record_verification("r1", &equal(&["a", "b"]), true);
        state.change_spec(change.unwrap()).unwrap();
        assert!(!state.may_differ("r1") && state.row_check_failure("r1").is_none());
        assert_eq!(state.rows_checked_at("r1"), Some(PgTime(7)));
    }

    #[test]
    fn a_selection_stores_its_omissions_and_ends_the_failure_warning_if_no_round_will() {
        let mut state = state_after_round();
        for (sizes, omitted, is_failing) in [
            (&[u64::MAX, 1][..], Some("public.t"), true),
            (&[], None, false),
        ] {
            let tables = sizes.iter().map(|&bytes| AtRiskTable {
                name: TableName::public("t"),
                bytes,
            });
            let change = state.record_selection("r1", &AtRiskSelection::of(tables.collect()));
            state.change_spec(change.unwrap()).unwrap();
            assert_eq!(state.row_check_omitted("r1"), omitted);
            assert_eq!(state.row_check_failure("r1").is_some(), is_failing);
        }
    }

    #[test]
    fn only_turning_the_check_off_removes_its_results() {
        let mut state = state_after_round();
        for (setting, is_off) in [(Some("1h"), false), (None, false), (Some("off"), true)] {
            let text = setting.map(str::to_owned);
            let change = state.set_checks(
                "r1",
                None,
                Some(&crate::cluster::CheckSetting { text, is_off }),
            );
            state.change_spec(change.unwrap()).unwrap();
            assert_eq!(state.row_check("r1"), setting);
            assert_eq!(state.differing_tables("r1").is_empty(), is_off);
            assert_eq!(state.rows_checked_at("r1").is_none(), is_off);
        }
    }
}
