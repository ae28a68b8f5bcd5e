//! Reports an applier that waits for another session's lock on the target.

use std::{convert::Infallible, time::Duration};

use pgcapture_engine::codes::apply::BLOCKED;
use tokio::{sync::watch, time::sleep};
use tracing::{debug, warn};

use super::{ApplyOptions, ApplyStatus};
use crate::{
    agent::Diagnostic,
    postgres::{Config, Connection, PgError, Replication},
};

/// A wait is reported when two checks in a row find it.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks for locks whenever the applier is behind and has made no progress.
pub(super) async fn watch_locks(
    options: &ApplyOptions,
    status: &watch::Sender<ApplyStatus>,
) -> Infallible {
    let (mut earlier, mut was_blocked) = (None, false);
    loop {
        sleep(CHECK_INTERVAL).await;
        let (applied, pid) = {
            let status = status.borrow();
            (status.applied, status.backend_pid)
        };
        let newest = options.log.tail().borrow().last;
        let has_stalled = std::mem::replace(&mut earlier, applied) == applied;
        let is_behind = applied.map(|at| at.lsn) < newest.map(|at| at.lsn);
        let found = match pid.filter(|_| has_stalled && is_behind) {
            Some(pid) => Box::pin(find_blocker(&options.target, pid)).await,
            None => Ok(None),
        };
        // The applier itself reports a target that cannot be reached.
        let blocker = found.unwrap_or_else(|error| {
            debug!(log = options.id, %error, "cannot check the replica for locks");
            None
        });
        if std::mem::replace(&mut was_blocked, blocker.is_some()) {
            report(&options.id, status, blocker);
        }
    }
}

async fn find_blocker(target: &Config, pid: i32) -> Result<Option<i32>, PgError> {
    let mut connection = Connection::connect(target, Replication::Off).await?;
    let sql = "SELECT (pg_blocking_pids($1))[1] AS blocker";
    connection.query_one(sql, &[&pid]).await?.get("blocker")
}

fn report(id: &str, status: &watch::Sender<ApplyStatus>, blocker: Option<i32>) {
    status.send_modify(|status| {
        let reported = status.diagnostic.take_if(|it| it.code == BLOCKED.code);
        let Some(blocker) = blocker else { return };
        let text =
            format!("the replica waits for a lock that process {blocker} holds in its database");
        if reported.is_none() {
            warn!(log = id, code = BLOCKED.code, next = BLOCKED.next, "{text}");
        }
        status.diagnostic = Some(Diagnostic {
            code: BLOCKED.code,
            text,
            next: BLOCKED.next.to_owned(),
        });
    });
}
