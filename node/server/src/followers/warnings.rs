//! The warnings of a logical replica that applies changes, but differs or may differ from its source.

use pgcapture_actors::agent::Diagnostic;
use pgcapture_config::check_interval::{CheckInterval, RowCheck};
use pgcapture_engine::{
    apply::upgrade::listed,
    cluster::{Follower, State},
    codes::{
        ErrorCode,
        apply::{ROWS_DIFFER, ROWS_UNCHECKED, SCHEMA_DRIFT, SCHEMA_UNCHECKED, UNVERIFIED},
        upgrade::LEFT_BEHIND,
    },
    dump::TableName,
};

use super::spec::{row_check, schema_check};
use crate::sources::diagnostic;

/// Returns the most important warning. `uncaptured` lists the tables that the replica's upgrade needs, but that the
/// source does not capture.
pub(super) fn first(
    state: &State,
    follower: &Follower,
    uncaptured: &[TableName],
) -> Option<Diagnostic> {
    unverified(state, &follower.name)
        .or_else(|| left_behind(uncaptured, &follower.source))
        .or_else(|| differing_rows(state, &follower.name))
        .or_else(|| of_schema_check(state, &follower.name))
        .or_else(|| unchecked_rows(state, &follower.name))
}

fn warning(problem: &'static ErrorCode, replica: &str, text: String) -> Diagnostic {
    Diagnostic {
        next: problem.next.replace("NAME", replica),
        ..diagnostic(problem, text)
    }
}

fn unverified(state: &State, replica: &str) -> Option<Diagnostic> {
    let reason = state.unverified_reason(replica)?;
    let text = format!("it may differ from its source, because {reason}");
    Some(warning(&UNVERIFIED, replica, text))
}

fn left_behind(tables: &[TableName], source: &str) -> Option<Diagnostic> {
    let names = Vec::from_iter(tables.iter().map(ToString::to_string));
    (!names.is_empty()).then(|| Diagnostic {
        next: LEFT_BEHIND.next.replace("SOURCE", source),
        ..diagnostic(
            &LEFT_BEHIND,
            format!(
                "it lacks the rows of tables that are not captured: {}",
                listed(&names)
            ),
        )
    })
}

fn of_schema_check(state: &State, replica: &str) -> Option<Diagnostic> {
    // A comparison may have stored its result just after the check was turned off.
    if schema_check(state, replica) == CheckInterval::Off {
        return None;
    }
    if let Some(differences) = state.schema_differences(replica) {
        let text = format!("its schema differs from its source's: {differences}");
        return Some(warning(&SCHEMA_DRIFT, replica, text));
    }
    let cause = state.schema_check_failure(replica)?;
    let text = format!("its schema cannot be compared with its source's: {cause}");
    Some(warning(&SCHEMA_UNCHECKED, replica, text))
}

fn differing_rows(state: &State, replica: &str) -> Option<Diagnostic> {
    let tables = Some(state.differing_tables(replica)).filter(|it| !it.is_empty())?;
    let text = format!("its rows differ from its source's in {tables}");
    Some(warning(&ROWS_DIFFER, replica, text))
}

fn unchecked_rows(state: &State, replica: &str) -> Option<Diagnostic> {
    let cause = state.row_check_failure(replica)?;
    let text = format!("its rows cannot be compared with its source's: {cause}");
    (row_check(state, replica) != Some(RowCheck::OFF))
        .then(|| warning(&ROWS_UNCHECKED, replica, text))
}
