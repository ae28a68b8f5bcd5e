//! Leadership confirmation by a quorum, shared between concurrent callers.
//!
//! A deposed leader may not know for a while that it was deposed. It may therefore renew leases
//! only after a round in which a quorum confirmed its leadership. One round serves every caller for
//! which it started recently enough.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pgcapture_actors::consensus::Consensus;
use tokio::time::Instant;

/// Runs and caches leadership confirmation rounds. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Confirmations {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    consensus: Arc<dyn Consensus>,
    last_rounds: Mutex<LastRounds>,
    /// Held for the duration of a round.
    round_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct LastRounds {
    /// The start time of the last successful round.
    began: Option<Instant>,
    /// The end time and the error of the last failed round.
    failed: Option<(Instant, String)>,
}

impl Confirmations {
    #[must_use]
    pub fn new(consensus: Arc<dyn Consensus>) -> Self {
        Self {
            inner: Arc::new(Inner {
                consensus,
                last_rounds: Mutex::default(),
                round_lock: tokio::sync::Mutex::default(),
            }),
        }
    }

    /// Returns once a quorum has confirmed this node's leadership in a round that started at or
    /// after `at`.
    ///
    /// # Errors
    ///
    /// Returns the reason why the round failed.
    pub async fn since(&self, at: Instant) -> Result<(), String> {
        if self.is_confirmed_since(at) {
            return Ok(());
        }
        let requested_at = Instant::now();
        let _turn = self.inner.round_lock.lock().await;
        // The previous holder of the lock may have run a round that serves this call too. Reuse its
        // success or its failure.
        if self.is_confirmed_since(at) {
            return Ok(());
        }
        if let Some((ended, reason)) = &self.last_rounds().failed
            && *ended >= requested_at
        {
            return Err(reason.clone());
        }
        let started = Instant::now();
        let confirmed = self.inner.consensus.confirm_leadership().await;
        let mut known = self.last_rounds();
        match confirmed {
            Ok(()) => {
                known.began = known.began.max(Some(started));
                Ok(())
            }
            Err(error) => {
                let reason = error.to_string();
                known.failed = Some((Instant::now(), reason.clone()));
                Err(reason)
            }
        }
    }

    fn is_confirmed_since(&self, at: Instant) -> bool {
        self.last_rounds()
            .began
            .is_some_and(|started| started >= at)
    }

    /// Ignores lock poisoning, because a panic leaves the earlier results intact.
    fn last_rounds(&self) -> MutexGuard<'_, LastRounds> {
        self.inner
            .last_rounds
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
