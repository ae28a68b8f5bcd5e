//! Locks by name, for operations that must not run concurrently.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::OwnedMutexGuard;

/// The locks that are currently held or awaited, keyed by name.
#[derive(Debug, Default)]
pub(crate) struct NamedLocks(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl NamedLocks {
    /// Waits for the lock called `name`.
    pub(crate) async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            // Ignore lock poisoning: a panic leaves the map unchanged.
            let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(name.to_owned()).or_default())
        };
        lock.lock_owned().await
    }

    /// Returns whether the lock called `name` is held or awaited.
    pub(crate) fn is_busy(&self, name: &str) -> bool {
        let locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let lock = locks.get(name);
        lock.is_some_and(|lock| Arc::strong_count(lock) > 1)
    }
}
