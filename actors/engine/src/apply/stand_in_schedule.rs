//! Decides when a replica's [stand-ins](super::stand_ins) are compared with the source's roles.
//!
//! Times are measured from the start of the applier's session.

use std::time::Duration;

use super::{ddl::words, owner_clauses::named_owners};

/// The interval between comparisons. Only the next DDL statement reports a change of roles and memberships.
const COMPARISON_INTERVAL: Duration = Duration::from_mins(5);
/// The delay after a `GRANT`, so that a series of them needs few comparisons.
const GRANT_DELAY: Duration = Duration::from_secs(2);
/// The delay after the source was unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// How soon the stand-ins must be compared with the source after a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Before any code runs.
    Immediate,
    /// Before a table's code runs or a materialized view is filled, and soon enough for the readers of views.
    Soon,
}

/// Returns `None` for a statement that does not change privileges.
#[must_use]
pub fn urgency(tag: &str, sql: &str) -> Option<Urgency> {
    let restricts_rows = || {
        words(sql, usize::MAX)
            .windows(2)
            .any(|it| it == ["LEVEL", "SECURITY"])
    };
    match tag {
        "REVOKE" | "DROP OWNED" => Some(Urgency::Immediate),
        "ALTER TABLE" if restricts_rows() => Some(Urgency::Immediate),
        "GRANT" => Some(Urgency::Soon),
        _ => (!named_owners(sql).is_empty()).then_some(Urgency::Soon),
    }
}

/// How an attempt at a comparison has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Done {
        roles_version: i64,
    },
    /// No stand-in owns an object, so none can run code.
    NotNeeded,
    SourceUnreachable,
}

/// The schedule of one applier session. The first comparison is due at once.
#[derive(Debug, Default)]
pub struct Schedule {
    due_at: Duration,
    /// A statement that was recorded with this version of the source's roles needs no comparison.
    roles_version: Option<i64>,
    /// The `roles_version` recorded with the statement that made a comparison due.
    statement_version: Option<i64>,
    /// DDL since the last comparison may have changed the privileges that a table's code needs.
    may_lack_privileges: bool,
    /// Whether the session has committed. Before that, it may be retrying after an error caused by a missing privilege.
    has_committed: bool,
}

impl Schedule {
    #[must_use]
    pub fn is_due(&self, now: Duration) -> bool {
        self.due_at <= now
    }

    pub const fn make_due(&mut self) {
        self.due_at = Duration::ZERO;
    }

    /// Notes that a table's code is about to run.
    pub const fn before_code(&mut self) {
        if self.may_lack_privileges {
            self.make_due();
        }
    }

    /// Notes a statement that is about to be replayed, with the version of the roles that the source has recorded for it.
    pub fn before_ddl(&mut self, tag: &str, roles_version: Option<i64>) {
        if tag == "CREATE MATERIALIZED VIEW" {
            self.before_code();
        }
        if roles_version.is_some() && roles_version != self.roles_version {
            self.statement_version = roles_version;
            self.make_due();
        }
    }

    /// Notes a replayed statement with its [`urgency`].
    pub fn after_ddl(&mut self, urgency: Option<Urgency>, now: Duration) {
        self.may_lack_privileges |= urgency.is_some() || !self.has_committed;
        match urgency {
            Some(Urgency::Immediate) => self.make_due(),
            Some(Urgency::Soon) => self.due_at = self.due_at.min(now + GRANT_DELAY),
            None => {}
        }
    }

    pub const fn after_commit(&mut self) {
        self.has_committed = true;
    }

    pub fn after_comparison(&mut self, comparison: Comparison, now: Duration) {
        let (compared_version, delay) = match comparison {
            Comparison::Done { roles_version } => (Some(roles_version), COMPARISON_INTERVAL),
            Comparison::NotNeeded => (None, COMPARISON_INTERVAL),
            Comparison::SourceUnreachable => (None, RETRY_DELAY),
        };
        // Treat the statement's version as compared: on a lagging replica, comparing again would not get closer to it.
        let version = self.statement_version.take().or(compared_version);
        self.roles_version = version.or(self.roles_version);
        self.may_lack_privileges = false;
        self.due_at = now + delay;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    /// Returns the schedule of a session that has committed, and has just compared version 1 of the roles.
    fn compared() -> Schedule {
        let mut schedule = Schedule::default();
        assert!(schedule.is_due(Duration::ZERO));
        schedule.after_comparison(Comparison::Done { roles_version: 1 }, NOW);
        schedule.after_commit();
        schedule
    }

    #[test]
    fn a_lost_privilege_is_more_urgent_than_a_new_one() {
        let alter = |action| urgency("ALTER TABLE", &format!("ALTER TABLE t {action}"));
        assert_eq!(alter("enable row level security"), Some(Urgency::Immediate));
        assert_eq!(alter("OWNER TO a"), Some(Urgency::Soon));
        assert_eq!(alter("ADD v int"), None);
    }

    #[test]
    fn a_series_of_grants_postpones_the_comparison_only_once_and_not_past_code() {
        let mut schedule = compared();
        schedule.after_ddl(Some(Urgency::Soon), NOW);
        schedule.after_ddl(Some(Urgency::Soon), NOW * 2);
        schedule.before_ddl("CREATE TABLE", Some(1));
        assert!(!schedule.is_due(NOW * 2));
        assert!(schedule.is_due(NOW + GRANT_DELAY));
        schedule.before_ddl("CREATE MATERIALIZED VIEW", Some(1));
        assert!(schedule.is_due(NOW * 2));
    }

    #[test]
    fn a_revocation_makes_the_comparison_due() {
        let mut schedule = compared();
        schedule.after_ddl(Some(Urgency::Immediate), NOW);
        assert!(schedule.is_due(NOW));
    }

    #[test]
    fn code_after_other_ddl_needs_a_comparison_only_before_the_first_commit() {
        for has_committed in [false, true] {
            let mut schedule = Schedule {
                has_committed,
                ..compared()
            };
            schedule.after_ddl(None, NOW);
            assert!(!schedule.is_due(NOW));
            schedule.before_code();
            assert_eq!(schedule.is_due(NOW), !has_committed);
        }
    }

    #[test]
    fn a_lagging_replica_compares_once_for_each_version_of_the_roles() {
        let mut schedule = compared();
        for version in [2, 3] {
            schedule.before_ddl("CREATE TABLE", Some(version));
            assert!(schedule.is_due(NOW));
            schedule.after_comparison(Comparison::Done { roles_version: 9 }, NOW);
            schedule.before_ddl("CREATE TABLE", Some(version));
            schedule.before_ddl("CREATE TABLE", None);
            assert!(!schedule.is_due(NOW));
        }
    }

    #[test]
    fn an_unreachable_source_is_tried_again_before_the_regular_comparison() {
        let mut schedule = compared();
        assert!(!schedule.is_due(NOW + RETRY_DELAY));
        assert!(schedule.is_due(NOW + COMPARISON_INTERVAL));
        schedule.after_ddl(Some(Urgency::Immediate), NOW);
        schedule.after_comparison(Comparison::SourceUnreachable, NOW);
        schedule.before_code();
        assert!(!schedule.is_due(NOW));
        assert!(schedule.is_due(NOW + RETRY_DELAY));
    }
}
