//! Reports when the read-only database of an upgrade accepts writes. No switchover would copy those writes.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    agent::Diagnostic,
    causes::with_causes,
    consensus::Consensus,
    postgres::{Config, PgError, upgrade::Database},
};
use pgcapture_engine::{
    apply::fence::{Breach, FenceState},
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
/// Failed inspections are reported only after this many in a row, because the database may just be restarting.
const FAILURES_MAX: u8 = 3;

/// Returns the upgrade that the replica belongs to. Returns `None` during a switchover, which changes the write fences
/// of both databases.
fn settled_upgrade(consensus: &dyn Consensus, follower: &Follower) -> Option<Upgrade> {
    let state = Arc::clone(&consensus.state().borrow());
    let upgrade = state.upgrade(&follower.source).ok()?;
    let is_current = state
        .follower(&upgrade.replica)
        .is_ok_and(|it| it.name == follower.name && it.url == follower.url);
    (is_current && upgrade.in_progress().is_none()).then(|| upgrade.clone())
}

async fn inspect(target: &Config, slot: &str) -> Result<FenceState, PgError> {
    let inspection = async { Database::connect(target).await?.fence_state(slot).await };
    let waited = CHECK_TIMEOUT;
    let state = timeout(waited, Box::pin(inspection)).await;
    state.unwrap_or(Err(PgError::IdleTimeout { waited }))
}

fn describe(url: &str, breach: &Breach) -> Diagnostic {
    let problem = |reason: &str| {
        diagnostic(
            &NOT_FENCED,
            format!("{url} must be read-only, but {reason}"),
        )
    };
    match breach {
        Breach::Bypassed(writers) => problem(writers),
        Breach::Removed => problem("its setting default_transaction_read_only was removed"),
        Breach::IsSource => Diagnostic {
            next: "do not fence it; the cluster state may be older than the last switchover (docs/recovery.md)".to_owned(),
            ..problem("it has the source's slot and accepts writes")
        },
    }
}

fn describe_failure(url: &str, error: &PgError) -> Diagnostic {
    let cause = with_causes(error);
    Diagnostic {
        next: error.next_step().to_owned(),
        ..diagnostic(
            &NOT_FENCED,
            format!("cannot check that {url} is read-only: {cause}"),
        )
    }
}

/// Periodically checks that the replica of an upgrade is still read-only, and publishes any problem in `found`. Never
/// returns.
pub(super) async fn watch_fence(
    consensus: Arc<dyn Consensus>,
    follower: Follower,
    target: Config,
    found: watch::Sender<Option<Diagnostic>>,
) {
    let replica = follower.name.as_str();
    let mut failure_count = 0_u8;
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
        let state = inspect(&target, &slot).await;
        failure_count = match state {
            Ok(_) => 0,
            Err(_) => failure_count.saturating_add(1),
        };
        let problem = match state {
            Ok(state) => state.breach().map(|it| describe(&follower.url, &it)),
            Err(_) if failure_count < FAILURES_MAX => continue,
            Err(error) => Some(describe_failure(&follower.url, &error)),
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
