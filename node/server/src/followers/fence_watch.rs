//! Reports when the read-only database of an upgrade accepts writes. No switchover would copy those writes.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    agent::Diagnostic,
    consensus::Consensus,
    postgres::{Config, PgError, upgrade::Database},
};
use pgcapture_engine::{
    apply::upgrade::listed,
    cluster::{Follower, Upgrade},
    codes::upgrade::NOT_FENCED,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::sources::diagnostic;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the upgrade that the replica belongs to, unless a switchover is changing its fences.
fn settled_upgrade(consensus: &dyn Consensus, follower: &Follower) -> Option<Upgrade> {
    let state = Arc::clone(&consensus.state().borrow());
    let upgrade = state.upgrade(&follower.source).ok()?;
    let is_current = state
        .follower(&upgrade.replica)
        .is_ok_and(|it| it.name == follower.name && it.url == follower.url);
    (is_current && upgrade.in_progress().is_none()).then(|| upgrade.clone())
}

async fn find_problem(target: &Config) -> Result<Option<String>, PgError> {
    let mut database = Database::connect(target).await?;
    if !database.is_fenced().await? {
        return Ok(Some(
            "its setting default_transaction_read_only was removed".to_owned(),
        ));
    }
    let bypasses = database.fence_bypasses().await?;
    Ok((!bypasses.is_empty()).then(|| listed(&bypasses)))
}

/// Keeps `found` up to date. Never returns.
pub(super) async fn watch_fence(
    consensus: Arc<dyn Consensus>,
    follower: Follower,
    target: Config,
    found: watch::Sender<Option<Diagnostic>>,
) {
    let replica = follower.name.as_str();
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(upgrade) = settled_upgrade(&*consensus, &follower) else {
            found.send_replace(None);
            continue;
        };
        // The applier reports a database that cannot be reached.
        let Ok(Ok(problem)) = timeout(CHECK_TIMEOUT, Box::pin(find_problem(&target))).await else {
            continue;
        };
        if settled_upgrade(&*consensus, &follower) != Some(upgrade) {
            continue;
        }
        let problem = problem.map(|reason| {
            let text = format!("{} must be read-only, but {reason}", follower.url);
            diagnostic(&NOT_FENCED, text)
        });
        if found.send_replace(problem.clone()) != problem
            && let Some(Diagnostic { code, text, next }) = problem
        {
            tracing::error!(replica, code, next, "{text}");
        }
    }
}
