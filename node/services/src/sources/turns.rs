//! A lock for each source, for work that two must not do at once.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::OwnedMutexGuard;

/// The locks that somebody holds or waits for.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl Turns {
    /// Waits for the lock of a source.
    pub(super) async fn take(&self, source: &str) -> OwnedMutexGuard<()> {
        let lock = {
            // A panic under the lock leaves the map as it was: go on.
            let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(locks.entry(source.to_owned()).or_default())
        };
        lock.lock_owned().await
    }
}
