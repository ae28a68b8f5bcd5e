//! Tracks this node's attempts to lift the fence of a source at the end of a switchover.
//!
//! A node that fails reports the source as unreachable, even if its server accepts connections. The leader then gives the source
//! to another node, whose network path or login may work.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pgcapture_engine::{
    cluster::{State, Switchover},
    lsn::PgTime,
};

/// A node that has failed does not get the source back for this long, so that the other nodes get their turn.
const EXCLUSION: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// Identifies the switchover.
    began_at: PgTime,
    /// `None` if the fence was lifted.
    failed_at: Option<Instant>,
}

/// The latest attempt for each source.
#[derive(Debug, Default)]
pub(super) struct Attempts(Mutex<BTreeMap<String, Attempt>>);

fn in_progress<'a>(state: &'a State, name: &str) -> Option<&'a Switchover> {
    state.upgrade(name).ok()?.in_progress()
}

impl Attempts {
    fn locked(&self) -> MutexGuard<'_, BTreeMap<String, Attempt>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record(&self, name: &str, began_at: PgTime, has_failed: bool) {
        let failed_at = has_failed.then(Instant::now);
        let attempt = Attempt {
            began_at,
            failed_at,
        };
        self.locked().insert(name.to_owned(), attempt);
    }

    /// Returns the sources whose fence this node has recently failed to lift. Forgets the switchovers that have ended.
    pub(super) fn failed_sources(&self, state: &State) -> Vec<String> {
        let mut attempts = self.locked();
        attempts.retain(|name, attempt| {
            in_progress(state, name).is_some_and(|it| it.began_at == attempt.began_at)
        });
        let failed = attempts
            .iter()
            .filter(|(_, it)| it.failed_at.is_some_and(|at| at.elapsed() < EXCLUSION));
        failed.map(|(name, _)| name.clone()).collect()
    }

    /// Returns how long a switchover has blocked the source's writes, if that is too long.
    pub(super) fn blocked_for(&self, state: &State, name: &str, now: PgTime) -> Option<Duration> {
        let switchover = in_progress(state, name)?;
        let is_lifted = |it: &Attempt| it.began_at == switchover.began_at && it.failed_at.is_none();
        switchover
            .overdue_for(now)
            .filter(|_| !self.locked().get(name).is_some_and(is_lifted))
    }
}
