//! Runs the trial restore of `upgrade plan`, and reports its result as a check.

use pgcapture_actors::{
    causes::with_causes,
    copy::CopyError,
    postgres::{Config, upgrade::Database},
};
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    apply::upgrade::listed,
    codes::{
        initial_copy::{SCHEMA_CHANGED, SCHEMA_REJECTED},
        upgrade::{NO_PRIVILEGE, TRIAL_INCOMPLETE},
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
    let incomplete = |reason: &str| format!("{}: {reason}", TRIAL_INCOMPLETE.title);
    match timeout(options.trial_timeout, trial).await {
        Ok(Ok(lacking)) if lacking.is_empty() => {
            plan.note("the new database accepted the schema in a trial restore");
        }
        Ok(Ok(lacking)) => {
            let text = format!(
                "privileges that the role would lack in the new database: {}",
                listed(&lacking)
            );
            let next = "on the source, grant them to the table's owner, or to a role that pgcapture's role is a member of \
                        on the new server";
            plan.checks
                .push(Check::with_code(CheckSeverity::Error, &NO_PRIVILEGE, text).next(next));
        }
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
