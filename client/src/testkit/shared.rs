//! The state of the mock gateway, and the notification of its changes.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use super::log::Log;

/// State shared by all mock nodes.
#[derive(Debug, Default)]
pub(super) struct Shared {
    log: Mutex<Log>,
    /// Incremented on every state change, to wake up waiters.
    pub(super) version: watch::Sender<u64>,
    /// Counts disconnects.
    pub(super) disconnects: watch::Sender<u64>,
}

impl Shared {
    pub(super) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn touch(&self) {
        self.version.send_modify(|version| *version += 1);
    }
}
