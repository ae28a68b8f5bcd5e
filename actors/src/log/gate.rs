//! Stops the readers of a log before a position, always between two transactions.
//!
//! To a reader the log just ends there for a while: an applier commits what it has and waits, as at the tail.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_engine::{
    batch::{Batch, EntryKind},
    lsn::Lsn,
};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use super::{ChangeLog, LogError, LogReader, view::View};

/// A gate; open unless its one keeper closes it. Clones are the same gate.
#[derive(Clone, Debug, Default)]
pub struct Gate {
    limit: watch::Sender<Option<Lsn>>,
    turn: Arc<Mutex<()>>,
}

impl Gate {
    /// Returns the log as it is read through this gate.
    #[must_use]
    pub fn before(&self, log: Arc<dyn ChangeLog>) -> Arc<dyn ChangeLog> {
        Arc::new(View {
            log,
            with: self.limit.subscribe(),
            wrap: |reader, limit| {
                Box::new(GatedReader {
                    reader,
                    limit,
                    held: None,
                })
            },
        })
    }

    /// Takes the right to close it; `None` while somebody else has that.
    #[must_use]
    pub fn keeper(&self) -> Option<Keeper> {
        Some(Keeper {
            _turn: Arc::clone(&self.turn).try_lock_owned().ok()?,
            limit: self.limit.clone(),
        })
    }
}

/// The right to close a gate. Its drop opens it.
#[derive(Debug)]
pub struct Keeper {
    limit: watch::Sender<Option<Lsn>>,
    _turn: OwnedMutexGuard<()>,
}

impl Keeper {
    /// Lets no transaction begin that commits at or after `limit`.
    pub fn close_at(&self, limit: Lsn) {
        self.limit.send_replace(Some(limit));
    }

    /// Lets everything through.
    pub fn open(&self) {
        self.limit.send_replace(None);
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.open();
    }
}

struct GatedReader {
    reader: Box<dyn LogReader>,
    limit: watch::Receiver<Option<Lsn>>,
    /// What was read and may not pass yet.
    held: Option<Batch>,
}

impl GatedReader {
    /// Returns what may pass of a batch, and holds the rest.
    fn pass(&mut self, batch: Batch) -> Result<Option<Batch>, LogError> {
        let Some(limit) = *self.limit.borrow_and_update() else {
            return Ok(Some(batch));
        };
        // A malformed entry is for the reader to find.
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
                reason: "its gate is gone".to_owned(),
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
