//! Looks up the oldest pending change of a consumer that is stopped, or has acknowledged nothing
//! since it connected. Its age is the consumer's lag. If the change log no longer has it, the
//! consumer is *overtaken*.
//!
//! A committed position has no time, so the change is read from the change log and the result is
//! cached.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{
        capture_frame::{begin_commit_time, end_commit_time},
        ledger::before,
        subscription::SubscriptionStatus,
    },
    lsn::PgTime,
};
use tokio::time::{Instant, timeout_at};

use super::{feed::open_after, meters::age};
use crate::{
    cursors::SubscriptionId,
    log::{ChangeLog, LogError, LogReader, Start},
};

/// Time for all lookups of one report. The next report continues with the remaining ones.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of one lookup.
#[derive(Clone, Copy, Debug)]
struct Lookup {
    low_watermark: Checkpoint,
    /// The start of the change log during the lookup.
    earliest: Option<Checkpoint>,
    /// `None` if no later entry has a time. For an overtaken consumer, the oldest remaining entry
    /// gives a lower bound of the lag.
    commit_time: Option<PgTime>,
    is_overtaken: bool,
}

#[derive(Debug, Default)]
pub(super) struct OldestPending(Mutex<BTreeMap<SubscriptionId, Lookup>>);

impl OldestPending {
    /// Fills in the lag, `pending_since` and `is_overtaken` of `status` from the cached lookup, if there is one.
    pub(super) fn fill(&self, status: &mut SubscriptionStatus) {
        if let Some(lookup) = self.cached(status) {
            status.lag = status.lag.or(lookup.commit_time.map(age));
            status.pending_since = status.pending_since.or(lookup.commit_time);
            status.is_overtaken = lookup.is_overtaken && status.session_count == 0;
        }
    }

    /// Like `fill` for several statuses, but reads the change logs if the cache has no current result. `logs` is keyed
    /// by stream.
    pub(super) async fn look_up(
        &self,
        statuses: &mut [SubscriptionStatus],
        logs: &BTreeMap<String, Arc<dyn ChangeLog>>,
    ) {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        for status in statuses {
            self.fill(status);
            let Some(log) = logs.get(&status.id.stream) else {
                continue;
            };
            if Instant::now() >= deadline || !self.is_due(status, log.extent().earliest) {
                continue;
            }
            match timeout_at(deadline, read(log, status.low_watermark)).await {
                Ok(Ok(lookup)) => {
                    let earlier = self.cached(status).and_then(|it| it.commit_time);
                    let commit_time = earlier.or(lookup.commit_time);
                    let lookup = Lookup {
                        commit_time,
                        ..lookup
                    };
                    self.lookups().insert(status.id.clone(), lookup);
                    self.fill(status);
                }
                outcome => tracing::debug!(?outcome, "cannot determine a consumer's lag"),
            }
        }
    }

    /// Forgets the subscriptions that are not in `existing`.
    pub(super) fn retain(&self, existing: &BTreeSet<SubscriptionId>) {
        self.lookups().retain(|id, _| existing.contains(id));
    }

    /// A position before `earliest` may still be readable from an earlier owner of the source, so
    /// only a read can tell whether the consumer is overtaken.
    fn is_due(&self, status: &SubscriptionStatus, earliest: Option<Checkpoint>) -> bool {
        let may_be_overtaken = status.session_count == 0
            && earliest.is_some_and(|it| before(it) > status.low_watermark);
        let is_current = |lookup: Lookup| lookup.earliest == earliest;
        status.lag.is_none() || (may_be_overtaken && !self.cached(status).is_some_and(is_current))
    }

    fn cached(&self, status: &SubscriptionStatus) -> Option<Lookup> {
        let cached = self.lookups().get(&status.id).copied();
        cached.filter(|it| it.low_watermark == status.low_watermark)
    }

    fn lookups(&self) -> MutexGuard<'_, BTreeMap<SubscriptionId, Lookup>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens the change log as a session would.
async fn read(log: &Arc<dyn ChangeLog>, low_watermark: Checkpoint) -> Result<Lookup, LogError> {
    let earliest = log.extent().earliest;
    let pending = async { first_time(open_after(log, low_watermark).await?).await };
    let (commit_time, is_overtaken) = match pending.await {
        Err(LogError::Removed { .. }) => {
            let oldest = log.open_reader(Start::Earliest).await?;
            (first_time(oldest).await?, true)
        }
        pending => (pending?, false),
    };
    Ok(Lookup {
        low_watermark,
        earliest,
        commit_time,
        is_overtaken,
    })
}

async fn first_time(mut reader: Box<dyn LogReader>) -> Result<Option<PgTime>, LogError> {
    while let Some(batch) = reader.try_next().await? {
        if batch.entry_count > 0 && batch.commit_time != PgTime(0) {
            // Reading may start after a Begin, so use Commits too. A leading Commit has no pending change before it.
            let mut entries = batch.iter().map_while(Result::ok).enumerate();
            let first = entries.find_map(|(number, it)| {
                begin_commit_time(&it).or_else(|| end_commit_time(&it).filter(|_| number > 0))
            });
            return Ok(Some(first.unwrap_or(batch.commit_time)));
        }
    }
    Ok(None)
}
