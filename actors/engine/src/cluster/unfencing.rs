//! Tracks one node's attempts to lift a source's fence, that is, to enable writes again at the end of a switchover.
//!
//! A node that fails reports the source as unreachable, even if its server accepts connections. The leader then gives the source
//! to another node, whose network path or login may work.

use std::{collections::BTreeMap, time::Duration};

use super::state::State;
use crate::lsn::PgTime;

/// A node that has failed does not get the source back for this long, so that the other nodes get their turn.
const EXCLUSION: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// Identifies the switchover.
    began_at: PgTime,
    /// `None` if the fence was lifted.
    failed_at: Option<PgTime>,
}

/// The latest attempt for each source.
#[derive(Debug, Default)]
pub struct UnfenceAttempts(BTreeMap<String, Attempt>);

impl UnfenceAttempts {
    /// Records an attempt for the switchover that began at `began_at`. `failed_at` is `None` if the attempt succeeded.
    pub fn record(&mut self, name: &str, began_at: PgTime, failed_at: Option<PgTime>) {
        let attempt = Attempt {
            began_at,
            failed_at,
        };
        self.0.insert(name.to_owned(), attempt);
    }

    /// Returns the sources whose fence this node has recently failed to lift. Forgets the switchovers that have ended.
    pub fn failed_sources(&mut self, state: &State, now: PgTime) -> Vec<String> {
        self.0.retain(|name, attempt| {
            let switchover = state.switchover_in_progress(name);
            switchover.is_some_and(|it| it.began_at == attempt.began_at)
        });
        // A clock that was set back must not prolong the exclusion.
        let is_recent = |at: PgTime| Duration::from_micros(now.0.abs_diff(at.0)) < EXCLUSION;
        let attempts = self.0.iter();
        let failed = attempts.filter(|(_, it)| it.failed_at.is_some_and(is_recent));
        failed.map(|(name, _)| name.clone()).collect()
    }

    /// Returns how long an overdue switchover has blocked the source's writes. `None` if no switchover is overdue, or
    /// if this node has lifted the fence.
    #[must_use]
    pub fn blocked_for(&self, state: &State, name: &str, now: PgTime) -> Option<Duration> {
        let switchover = state.switchover_in_progress(name)?;
        let is_lifted = |it: &Attempt| it.began_at == switchover.began_at && it.failed_at.is_none();
        let overdue = switchover.overdue_for(now);
        overdue.filter(|_| !self.0.get(name).is_some_and(is_lifted))
    }
}
