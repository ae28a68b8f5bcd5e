//! Lets readers that need the same part of a change log share one read, one copy and one memory
//! reservation.
//!
//! The result of a read stays available for as long as any of its rows is in use, and no longer.
//!
//! A read runs in a task, because its readers may stop polling it at any time. It would then keep
//! its reservation, or block the reads behind it.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use pgcapture_engine::log::batch::Batch;
use tokio::sync::oneshot;

use super::LogError;
use crate::{
    memory::attach,
    supervise::{TaskKind, spawn},
};

/// A result that no reader has taken within this time is dropped, and is read again on demand.
const RESULT_RETENTION: Duration = Duration::from_secs(1);

/// An error cannot be cloned, so one reader takes it and the others read again. A read whose result
/// was dropped fails without an error.
type Read<T> = BoxFuture<'static, Result<Arc<T>, Arc<Mutex<Option<LogError>>>>>;

/// The reads of one change log that are in progress or whose results are in use.
#[derive(Debug)]
pub struct SharedReads<K, T> {
    reads: Mutex<HashMap<K, WeakShared<Read<T>>>>,
    /// Whether a completed read may serve a later reader.
    is_reusable: fn(&T) -> bool,
}

impl<K: Eq + Hash, T: Send + Sync + 'static> SharedReads<K, T> {
    #[must_use]
    pub fn new(is_reusable: fn(&T) -> bool) -> Self {
        Self {
            reads: Mutex::default(),
            is_reusable,
        }
    }

    /// Joins the read of `key`, or starts it with `read`.
    pub fn join<F>(&self, key: K, read: impl FnOnce() -> F) -> SharedRead<T>
    where
        F: Future<Output = Result<T, LogError>> + Send + 'static,
    {
        let mut reads = self.reads.lock().unwrap_or_else(PoisonError::into_inner);
        let known = reads.get(&key).and_then(WeakShared::upgrade);
        let known = known.filter(|known| match known.peek() {
            None => true,
            Some(Ok(result)) => (self.is_reusable)(result),
            Some(Err(_)) => false,
        });
        let read = known.unwrap_or_else(|| {
            if reads.len() == reads.capacity() {
                reads.retain(|_, read| read.upgrade().is_some());
                // Reserve twice the remaining size, so that the cost of `retain` is amortized.
                let count = reads.len();
                reads.reserve(count);
            }
            let read = start(read()).shared();
            reads.extend(read.downgrade().map(|weak| (key, weak)));
            read
        });
        SharedRead(read)
    }
}

/// Runs `read` in a task that ends when the returned future is dropped.
fn start<T: Send + Sync + 'static>(
    read: impl Future<Output = Result<T, LogError>> + Send + 'static,
) -> Read<T> {
    let (sender, receiver) = oneshot::channel();
    let mut task = spawn(TaskKind::LogRead, "shared", async move {
        let (offered, _retained) = match read.await.map(Arc::new) {
            Ok(result) => (Ok(Arc::downgrade(&result)), Some(result)),
            Err(error) => (Err(error), None),
        };
        if sender.send(offered).is_ok() {
            tokio::time::sleep(RESULT_RETENTION).await;
        }
    });
    Box::pin(async move {
        let result = match receiver.await {
            Ok(Ok(result)) => result.upgrade().ok_or(None),
            Ok(Err(error)) => Err(Some(error)),
            Err(_) => Err(task.join().await.err().map(|end| LogError::Closed {
                reason: format!("a read task {end}"),
            })),
        };
        result.map_err(|error| Arc::new(Mutex::new(error)))
    })
}

/// One reader's interest in a read. The read is cancelled when no reader is left.
#[derive(Debug)]
pub struct SharedRead<T>(Shared<Read<T>>);

impl<T: Send + Sync + 'static> SharedRead<T> {
    /// Returns the result, or `None` if the caller must read again: another reader took the error,
    /// or the result was dropped unused. Cancellation-safe.
    ///
    /// # Errors
    ///
    /// The error of the read.
    pub async fn finish(&self) -> Result<Option<Arc<T>>, LogError> {
        // Await a clone, because a handle that has returned the result no longer keeps it available.
        match self.0.clone().await {
            Ok(result) => Ok(Some(result)),
            Err(error) => {
                let error = error.lock().unwrap_or_else(PoisonError::into_inner).take();
                error.map_or(Ok(None), Err)
            }
        }
    }

    /// Returns a batch of the result that keeps the result reserved and available to other readers.
    #[must_use]
    pub fn share(&self, batch: &Batch) -> Batch {
        Batch {
            entries: attach(batch.entries.clone(), self.0.clone()),
            ..*batch
        }
    }
}
