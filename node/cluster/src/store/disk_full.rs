//! A redb storage backend whose writes wait while the disk is full.
//!
//! After one failed write, redb rejects all writes for as long as the database is open. A full disk
//! is temporary, so a write blocks here until there is space. Callers check [`DiskSpace::is_full`] to
//! reject new requests in the meantime. Every other failure is passed on, because the contents of a
//! failed disk are unknown.

use std::{
    fmt::Debug,
    io::ErrorKind,
    ops::Bound,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::codes;
use redb::{BackendError, StorageBackend};
use tokio::sync::watch;

/// The retry interval for a write to a full disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Tracks whether writes are waiting for disk space. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskSpace {
    inner: Arc<(Mutex<WaitState>, Condvar)>,
    is_full: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct WaitState {
    /// The number of blocked writes.
    waiting: usize,
    /// Set at shutdown. Writes then fail instead of waiting.
    is_given_up: bool,
}

impl DiskSpace {
    /// Returns whether any write is waiting for space.
    pub(super) fn is_full(&self) -> bool {
        self.lock().waiting > 0
    }

    /// Watches the value of `is_full`.
    pub(super) fn watch(&self) -> watch::Receiver<bool> {
        self.is_full.subscribe()
    }

    /// Updates the number of blocked writes.
    fn count(&self, change: impl FnOnce(&mut usize)) {
        let mut want = self.lock();
        change(&mut want.waiting);
        let is_full = want.waiting > 0;
        // Publish under the lock, so that watchers never see an older value after a newer one.
        self.is_full
            .send_if_modified(|before| std::mem::replace(before, is_full) != is_full);
    }

    /// Makes all current and future waits for space fail. Idempotent.
    pub(super) fn give_up(&self) {
        self.lock().is_given_up = true;
        self.inner.1.notify_all();
    }

    /// Returns whether `give_up` was called.
    pub(super) fn has_given_up(&self) -> bool {
        self.lock().is_given_up
    }

    /// Waits for one retry interval, and returns whether to retry.
    fn wait(&self) -> bool {
        let want = self.lock();
        if want.is_given_up {
            return false;
        }
        let waited = self.inner.1.wait_timeout(want, RETRY_INTERVAL);
        let (want, _) = waited.unwrap_or_else(PoisonError::into_inner);
        !want.is_given_up
    }

    /// Ignores lock poisoning, because a panic leaves the count correct.
    fn lock(&self) -> MutexGuard<'_, WaitState> {
        self.inner.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A backend whose writes wait for space.
#[derive(Debug)]
pub(super) struct RetryingBackend<B> {
    inner: B,
    space: DiskSpace,
}

impl<B> RetryingBackend<B> {
    pub(super) const fn new(inner: B, space: DiskSpace) -> Self {
        Self { inner, space }
    }

    fn retry_while_full(
        &self,
        mut write: impl FnMut() -> Result<(), BackendError>,
    ) -> Result<(), BackendError> {
        let first = match write() {
            Err(error) if is_full(&error) => error,
            done => return done,
        };
        let (code, next) = (
            codes::node::STORE_FAILED.code,
            codes::node::STORE_FAILED.next,
        );
        tracing::error!(code, next, error = %first, "the disk of the node's store is full; waiting for disk \
             space");
        self.space.count(|waiting| *waiting += 1);
        let mut done = Err(first);
        while self.space.wait() {
            done = write();
            if !matches!(&done, Err(error) if is_full(error)) {
                break;
            }
        }
        self.space.count(|waiting| *waiting -= 1);
        if done.is_ok() {
            tracing::info!("the node's store accepts writes again");
        }
        done
    }
}

fn is_full(error: &BackendError) -> bool {
    matches!(error, BackendError::Io(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}

impl<B: StorageBackend> StorageBackend for RetryingBackend<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.retry_while_full(|| self.inner.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.retry_while_full(|| self.inner.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.inner.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use redb::{
        Database, ReadableDatabase as _, ReadableTable as _, TableDefinition,
        backends::InMemoryBackend,
    };

    use super::*;

    const TABLE: TableDefinition<'_, u64, u64> = TableDefinition::new("t");

    /// An in-memory backend that reports a full disk while `is_full` is set.
    #[derive(Debug)]
    struct Small {
        memory: InMemoryBackend,
        is_full: Arc<AtomicBool>,
    }

    impl StorageBackend for Small {
        fn len(&self) -> Result<u64, BackendError> {
            self.memory.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
            self.memory.read(offset, out)
        }

        fn set_len(&self, len: u64) -> Result<(), BackendError> {
            self.memory.set_len(len)
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            self.memory.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
            if self.is_full.load(Ordering::SeqCst) {
                return Err(BackendError::Io(ErrorKind::StorageFull.into()));
            }
            self.memory.write(offset, data)
        }
    }

    fn small() -> (Database, Arc<AtomicBool>, DiskSpace) {
        let (is_full, space) = (Arc::new(AtomicBool::new(false)), DiskSpace::default());
        let small = Small {
            memory: InMemoryBackend::new(),
            is_full: Arc::clone(&is_full),
        };
        let file = RetryingBackend::new(small, space.clone());
        let database = Database::builder().create_with_backend(file).unwrap();
        (database, is_full, space)
    }

    fn write(database: &Database, value: u64) -> Result<(), redb::Error> {
        let transaction = database.begin_write()?;
        transaction.open_table(TABLE)?.insert(1, value)?;
        transaction.commit()?;
        Ok(())
    }

    /// Returns once a write is waiting for space.
    fn await_full(space: &DiskSpace) {
        while !space.is_full() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_write_waits_for_disk_space_and_then_succeeds() {
        let (database, is_full, space) = small();
        write(&database, 1).unwrap();
        is_full.store(true, Ordering::SeqCst);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| write(&database, 2));
            await_full(&space);
            is_full.store(false, Ordering::SeqCst);
            waiting.join().unwrap().unwrap();
        });
        assert!(!space.is_full());
        write(&database, 3).unwrap();
        let table = database.begin_read().unwrap().open_table(TABLE).unwrap();
        assert_eq!(table.get(1).unwrap().unwrap().value(), 3);
    }

    #[test]
    fn a_write_waiting_for_disk_space_fails_at_shutdown() {
        let (database, is_full, space) = small();
        write(&database, 1).unwrap();
        is_full.store(true, Ordering::SeqCst);
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| write(&database, 2));
            await_full(&space);
            space.give_up();
            waiting.join().unwrap().unwrap_err();
        });
    }
}
