//! Per-source locks for operations that must not run concurrently.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::OwnedMutexGuard;

/// The locks that are currently held or awaited, keyed by source.
#[derive(Debug, Default)]
pub(super) struct SourceLocks(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl SourceLocks {
    /// Waits for the lock of a source.
    pub(super) async fn lock(&self, source: &str) -> OwnedMutexGuard<()> {
        let lock = {
            // Ignore lock poisoning: a panic leaves the map unchanged.
            let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(source.to_owned()).or_default())
        };
        lock.lock_owned().await
    }
}
