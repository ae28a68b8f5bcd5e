//! Evicts stalled sessions while memory is short.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use pgcapture_engine::{
    codes::gateway::EVICTED,
    memory::{Stalled, choose_evictions},
};
use tokio::time::Instant;

use crate::cursors::SubscriptionId;

/// How long a subscription's evictions are remembered. Recent evictions extend the time that its sessions may stall.
const HISTORY_RETENTION: Duration = Duration::from_mins(10);

/// A session that can be made to release its memory.
pub(crate) trait Evictable: Debug + Send + Sync {
    /// Returns the time since the consumer's last progress, or `None` if the session holds nothing
    /// for its consumer.
    fn stalled_for(&self) -> Option<Duration>;

    /// Returns the session's subscription, or `None` for a peek.
    fn subscription(&self) -> Option<&SubscriptionId>;

    /// See [`Stalled::is_local`].
    fn is_local(&self) -> bool;

    /// Drops the session's queued messages and ends it.
    fn evict(&self);
}

#[derive(Debug, Default)]
pub(super) struct Evictor {
    sessions: Mutex<Vec<Weak<dyn Evictable>>>,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    /// The number of consecutive checks that found memory short. Passed to [`choose_evictions`].
    round: u32,
    /// The number of recent evictions of each subscription, and the time of the last one.
    evictions: BTreeMap<SubscriptionId, (u32, Instant)>,
}

impl Evictor {
    pub(super) fn register(&self, session: Weak<dyn Evictable>) {
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        if sessions.len() == sessions.capacity() {
            sessions.retain(|session| session.strong_count() > 0);
            // Reserve twice the remaining size, so that the cost of `retain` is amortized.
            let count = sessions.len();
            sessions.reserve(count);
        }
        sessions.push(session);
    }

    pub(super) fn check(&self, is_short: bool) {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let History { round, evictions } = &mut *history;
        evictions.retain(|_, (_, last)| last.elapsed() < HISTORY_RETENTION);
        if !is_short {
            *round = 0;
            return;
        }
        let stalled = self.sessions().into_iter().filter_map(|session| {
            let recent = session.subscription().and_then(|id| evictions.get(id));
            Some(Stalled {
                duration: session.stalled_for()?,
                evictions: recent.map_or(0, |(count, _)| *count),
                is_local: session.is_local(),
                session,
            })
        });
        let chosen = choose_evictions(stalled.collect(), *round);
        *round = round.saturating_add(1);
        for session in chosen {
            session.evict();
            let id = session.subscription();
            if let Some(id) = id {
                let count = evictions.get(id).map_or(0, |(count, _)| *count);
                evictions.insert(id.clone(), (count.saturating_add(1), Instant::now()));
            }
            metrics::counter!("pgcapture_memory_evictions_total").increment(1);
            tracing::warn!(
                code = EVICTED.code,
                stream = id.map(|id| id.stream.as_str()),
                consumer = id.map(|id| id.consumer.as_str()),
                next = EVICTED.next,
                "{}",
                EVICTED.title
            );
        }
    }

    fn sessions(&self) -> Vec<Arc<dyn Evictable>> {
        let sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.iter().filter_map(Weak::upgrade).collect()
    }
}
