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

async fn find_problem(
    target: &Config,
    url: &str,
    slot: &str,
) -> Result<Option<Diagnostic>, PgError> {
    let mut database = Database::connect(target).await?;
    let problem = |reason: &str| {
        diagnostic(
            &NOT_FENCED,
            format!("{url} must be read-only, but {reason}"),
        )
    };
    if database.is_fenced().await? {
        let bypasses = database.fence_bypasses().await?;
        return Ok((!bypasses.is_empty()).then(|| problem(&listed(&bypasses))));
    }
    Ok(Some(match database.has_slot(slot).await? {
        false => problem("its setting default_transaction_read_only was removed"),
        true => Diagnostic {
            next: "do not fence it; the cluster state may be older than the last switchover (docs/recovery.md)".to_owned(),
            ..problem("it has the source's slot and accepts writes")
        },
    }))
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
        let slot = consensus
            .state()
            .borrow()
            .sources
            .get(&follower.source)
            .map(|it| it.slot.clone());
        let slot = slot.unwrap_or_default();
        let check = Box::pin(find_problem(&target, &follower.url, &slot));
        // The applier reports a database that cannot be reached.
        let Ok(Ok(problem)) = timeout(CHECK_TIMEOUT, check).await else {
            continue;
        };
        if settled_upgrade(&*consensus, &follower) != Some(upgrade) {
            continue;
        }
        if found.send_replace(problem.clone()) != problem
            && let Some(Diagnostic { code, text, next }) = problem
        {
            tracing::error!(replica, code, next, "{text}");
        }
    }
}
