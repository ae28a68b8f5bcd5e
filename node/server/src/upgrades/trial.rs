//! Runs the trial restore of `upgrade plan`, and reports its result as a check.

use pgcapture_actors::{
    causes::with_causes,
    copy::CopyError,
    postgres::{Config, copy::TrialFindings, upgrade::Database},
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    apply::{schema::summary, upgrade::listed},
    codes::{
        initial_copy::{SCHEMA_CHANGED, SCHEMA_REJECTED},
        upgrade::{NO_PRIVILEGE, SCHEMA_DIFFERS, TRIAL_INCOMPLETE},
    },
};
use tokio::time::timeout;

use super::checks::StartOptions;
use crate::sources::{SourceError, SourcePlan};

pub(super) async fn check_restore(
    plan: &mut SourcePlan,
    source: &Config,
    publication: &str,
    other: &Config,
    options: StartOptions,
) -> Result<(), SourceError> {
    let mut from = Database::connect(source).await?;
    let mut to = Database::connect(other).await?;
    let globals = to.globals_script(&mut from, options.globals).await?;
    drop(from);
    let trial = Box::pin(to.try_restore(source, publication, &globals));
    match timeout(options.trial_timeout, trial).await {
        Ok(Ok(findings)) => report(plan, findings, options),
        Ok(Err(CopyError::Check { error_code, what }))
            if error_code.code == SCHEMA_REJECTED.code =>
        {
            let next = "add the missing object or privilege to the new database, or change the rejected object on the \
                        source; then run plan again, because the trial stops at the first error";
            let check = Check::with_code(CheckSeverity::Error, error_code, what);
            plan.checks.push(check.next(next));
        }
        Ok(Err(CopyError::Check { error_code, what }))
            if error_code.code != SCHEMA_CHANGED.code =>
        {
            plan.fail(error_code, what);
        }
        Ok(Err(error)) => plan.warn(&TRIAL_INCOMPLETE, incomplete(&with_causes(&error))),
        Err(_elapsed) => {
            let reason = format!("it took longer than {:?}", options.trial_timeout);
            plan.warn(&TRIAL_INCOMPLETE, incomplete(&reason));
        }
    }
    Ok(())
}

fn incomplete(reason: &str) -> String {
    format!("{}: {reason}", TRIAL_INCOMPLETE.title)
}

fn report(plan: &mut SourcePlan, findings: TrialFindings, options: StartOptions) {
    let TrialFindings {
        missing_privileges,
        differences,
    } = findings;
    let is_compared = differences.is_ok();
    let mut differences = differences.unwrap_or_else(|error| {
        plan.warn(&TRIAL_INCOMPLETE, incomplete(&with_causes(&error)));
        Vec::new()
    });
    differences.retain(|it| it.would_stop_cutover(options.is_partial));
    if is_compared && missing_privileges.is_empty() && differences.is_empty() {
        plan.note("the new database accepted the schema in a trial restore");
    }
    if !missing_privileges.is_empty() {
        let text = format!(
            "privileges that the role would lack in the new database: {}",
            listed(&missing_privileges)
        );
        let next = "on the source, grant them to the table's owner, or to a role that pgcapture's role is a member of \
                    on the new server";
        plan.checks
            .push(Check::with_code(CheckSeverity::Error, &NO_PRIVILEGE, text).next(next));
    }
    if !differences.is_empty() {
        let text = format!("the copied schema would differ: {}", summary(&differences));
        let next = "correct these objects on the source or in the new database, and run plan again. Or run start, and then let an \
                    administrator correct them in the new database, or pass --accept-schema-differences to the cutover";
        plan.checks
            .push(Check::with_code(CheckSeverity::Error, &SCHEMA_DIFFERS, text).next(next));
    }
}
