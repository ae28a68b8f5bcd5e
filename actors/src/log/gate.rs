//! A gate that pauses change log readers before a position, always between two transactions.
//!
//! To a reader, the change log appears to end there temporarily. An applier commits its work and
//! waits, as it does at the tail.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_engine::{
    log::batch::{Batch, EntryKind},
    lsn::Lsn,
};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, watch};

use super::{ChangeLog, LogError, LogReader, view::View};

/// A gate that is open unless its single `GateGuard` closes it. Clones share the same gate.
#[derive(Clone, Debug, Default)]
pub struct Gate {
    limit: watch::Sender<Option<Lsn>>,
    lock: Arc<Mutex<()>>,
    /// Locked while background work has the guard.
    background: Arc<Mutex<()>>,
    preemption: Arc<Notify>,
}

impl Gate {
    /// Wraps `log` so that its readers go through this gate.
    #[must_use]
    pub fn wrap(&self, log: Arc<dyn ChangeLog>) -> Arc<dyn ChangeLog> {
        Arc::new(View {
            log,
            with: self.limit.subscribe(),
            wrap: |reader, _, limit| {
                Box::new(GatedReader {
                    reader,
                    limit,
                    held: None,
                })
            },
        })
    }

    /// Watches the position at which the gate is closed, for a reader that stops there itself instead of using `wrap`.
    #[must_use]
    pub fn limit(&self) -> watch::Receiver<Option<Lsn>> {
        self.limit.subscribe()
    }

    /// Acquires the exclusive right to close the gate. Returns `None` if another caller holds it.
    #[must_use]
    pub fn try_acquire(&self) -> Option<GateGuard> {
        Some(GateGuard {
            _lock: Arc::clone(&self.lock).try_lock_owned().ok()?,
            limit: self.limit.clone(),
        })
    }

    /// Like [`Self::try_acquire`], but first cancels the work of [`Self::run_in_background`].
    pub async fn acquire(&self) -> Option<GateGuard> {
        let _background = match self.background.try_lock() {
            Ok(background) => background,
            Err(_taken) => {
                self.preemption.notify_one();
                self.background.lock().await
            }
        };
        self.try_acquire()
    }

    /// Runs `work` with the guard. Returns `None` if the guard is taken, or if [`Self::acquire`] has cancelled the work.
    pub async fn run_in_background<F: Future>(
        &self,
        work: impl FnOnce(GateGuard) -> F,
    ) -> Option<F::Output> {
        let _background = self.background.try_lock().ok()?;
        tokio::select! {
            output = work(self.try_acquire()?) => Some(output),
            () = self.preemption.notified() => None,
        }
    }
}

/// The exclusive right to close a gate. Dropping it opens the gate.
#[derive(Debug)]
pub struct GateGuard {
    limit: watch::Sender<Option<Lsn>>,
    _lock: OwnedMutexGuard<()>,
}

impl GateGuard {
    /// Blocks every transaction that commits at or after `limit`, before its first entry.
    pub fn close_at(&self, limit: Lsn) {
        self.limit.send_replace(Some(limit));
    }

    pub fn open(&self) {
        self.limit.send_replace(None);
    }
}

impl Drop for GateGuard {
    fn drop(&mut self) {
        self.open();
    }
}

struct GatedReader {
    reader: Box<dyn LogReader>,
    limit: watch::Receiver<Option<Lsn>>,
    /// Entries that have been read but may not pass yet.
    held: Option<Batch>,
}

impl GatedReader {
    /// Returns the part of a batch that may pass, and holds back the rest.
    fn pass(&mut self, batch: Batch) -> Result<Option<Batch>, LogError> {
        let Some(limit) = *self.limit.borrow_and_update() else {
            return Ok(Some(batch));
        };
        // Leave it to the reader to report a malformed entry.
        let entries = batch.iter().map_while(Result::ok);
        let begins = entries.filter(|entry| entry.kind == EntryKind::Begin);
        let stop = begins.map(|it| it.checkpoint).find(|at| at.lsn >= limit);
        let Some(stop) = stop else {
            return Ok(Some(batch));
        };
        let (mut passed, held) = batch.split(stop).map_err(|error| LogError::Closed {
            reason: error.to_string(),
        })?;
        passed.resume_lsn = stop.lsn;
        self.held = Some(held);
        Ok((passed.entry_count > 0).then_some(passed))
    }
}

#[async_trait]
impl LogReader for GatedReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            let batch = match self.held.take() {
                Some(batch) => batch,
                None => self.reader.next().await?,
            };
            if let Some(passed) = self.pass(batch)? {
                return Ok(passed);
            }
            self.limit.changed().await.map_err(|_| LogError::Closed {
                reason: "its gate was dropped".to_owned(),
            })?;
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        let batch = match self.held.take() {
            Some(batch) => Some(batch),
            None => self.reader.try_next().await?,
        };
        batch.map_or(Ok(None), |batch| self.pass(batch))
    }
}
