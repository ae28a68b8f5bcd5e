//! A node's durable store: the replicated cluster state and this node's copy of the Raft log.
//!
//! The store is one redb file in the data directory, guarded by a lock on `node.lock`. It holds
//! rows of bytes and one value, [`ReplicatedState`]. `crate::raft` decides what is written and when. The
//! store never holds a secret: a source only refers to where its password is.
//!
//! # Invariants
//!
//! - Raft log entries and the vote count only once their transaction is on disk. Applied state is
//!   written without a sync, because the Raft log is durable and is replayed after a crash.
//!   Everything is in one file, so a crash leaves a consistent point in time.
//! - Writes wait while the disk is full (`disk_full`). After any other write failure nothing more is
//!   written, because the disk's contents are unknown.
//! - On open, every page is verified, and the file must contain the last write that was reported as
//!   durable (`attested`). A corrupt file is rejected and never applied.
//! - The format version is read before any value. A file with a newer version is rejected and left
//!   unchanged.
//! - Each dump, each table of a dump and each committed position has its own row. An entry writes
//!   only the rows that it changed.

mod apply;
mod attested;
mod disk_full;
mod dumps;
mod error;
mod format;
mod lock;
mod log;
mod meta;
mod private;
mod restore;
mod rows;
mod state_rows;
mod tables;
mod value;

use std::{
    fs, io,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use pgcapture_engine::cluster::{CursorTable, ReplicatedState, State};
use redb::{Database, Durability, WriteTransaction, backends::FileBackend};
use tokio::sync::watch;

pub(crate) use self::{
    apply::Batch,
    log::LogWrite,
    meta::MetaKey,
    restore::decode_rows,
    rows::{Row, View},
    value::VALUE_BYTES_MAX,
};
use self::{
    attested::Attested,
    disk_full::{DiskSpace, RetryingBackend},
    error::failed,
    lock::DirectoryLock,
};
pub use self::{
    error::StoreError,
    log::{ClusterId, Identity},
    restore::existing_files,
};
pub use pgcapture_engine::formats::STORE as FORMAT_VERSION;

/// The size of redb's page cache. The state is small, so the default of 1 GiB would be excessive.
const CACHE_BYTES: usize = 4 << 20;

/// The node's store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    database: Database,
    directory: PathBuf,
    replicated: Mutex<ReplicatedState>,
    state: watch::Sender<Arc<State>>,
    /// The latest state in which the route to some change log changed.
    routes: watch::Sender<Arc<State>>,
    /// Incremented whenever a committed position changes.
    cursor_moves: watch::Sender<u64>,
    /// The error of the first failed write.
    failure: watch::Sender<Option<String>>,
    space: DiskSpace,
    attested: Attested,
    /// The encoded size of the cluster state at its last write.
    state_bytes: AtomicUsize,
    _lock: DirectoryLock,
}

impl Store {
    /// Opens or creates the store in `directory`, and locks it until the last clone is dropped.
    /// Blocking; called once at startup.
    ///
    /// # Errors
    ///
    /// The store is unchanged after an error.
    pub fn open(directory: &Path) -> Result<Self, StoreError> {
        private::create(directory).map_err(|source| StoreError::Unwritable {
            action: "create",
            path: directory.to_owned(),
            source,
        })?;
        let lock = DirectoryLock::take(directory)?;
        private::restrict(directory);
        let path = directory.join("node.redb");
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(|source| StoreError::Unwritable {
                action: "open",
                path: path.clone(),
                source,
            })?;
        Self::open_on(FileBackend::new(file), directory, lock)
    }

    fn open_on(
        backend: impl redb::StorageBackend,
        directory: &Path,
        lock: DirectoryLock,
    ) -> Result<Self, StoreError> {
        let path = directory.join("node.redb");
        let space = DiskSpace::default();
        let (attested, promised) =
            Attested::open(directory).map_err(|source| StoreError::Unwritable {
                action: "open",
                path: directory.join("node.attested"),
                source,
            })?;
        let file = RetryingBackend::new(backend, space.clone());
        let opened = without_panic(|| {
            let database = open_checked(file, &path)?;
            let committed = format::read_or_create(&database, &path)?;
            let written = meta::writes(&database)?;
            if written < promised {
                let what = format!(
                    "the last write in the store is {written}, but write {promised} was on disk: data \
                     acknowledged to other nodes is missing"
                );
                return Err(StoreError::Damaged { what });
            }
            attested.attest(written);
            Ok((database, committed))
        });
        let (database, committed) = opened.map_err(|error| error.in_file(&path))?;
        let state_bytes = state_rows::encode_base(&committed.state)?.len();
        let (state, _) = watch::channel(Arc::clone(&committed.state));
        let (routes, _) = watch::channel(Arc::clone(&committed.state));
        let (failure, _) = watch::channel(None);
        let store = Self {
            inner: Arc::new(Inner {
                database,
                directory: directory.to_owned(),
                replicated: Mutex::new(committed),
                state,
                routes,
                cursor_moves: watch::Sender::default(),
                failure,
                space,
                attested,
                state_bytes: AtomicUsize::default(),
                _lock: lock,
            }),
        };
        store.inner.record_state_size(state_bytes);
        Ok(store)
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.inner.directory
    }

    /// Returns the encoded size of the cluster state, excluding committed positions and dumps.
    pub(crate) fn state_bytes(&self) -> usize {
        self.inner.state_bytes.load(Ordering::Relaxed)
    }

    /// Watches the cluster state.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.inner.state.subscribe()
    }

    /// Watches the cluster state, but notifies only when the route to some source's change log
    /// changes.
    #[must_use]
    pub(crate) fn routes(&self) -> watch::Receiver<Arc<State>> {
        self.inner.routes.subscribe()
    }

    /// Watches a counter that is incremented whenever a committed position changes.
    #[must_use]
    pub fn cursor_moves(&self) -> watch::Receiver<u64> {
        self.inner.cursor_moves.subscribe()
    }

    /// Watches for the first write failure. Nothing is written after it.
    #[must_use]
    pub fn failure(&self) -> watch::Receiver<Option<String>> {
        self.inner.failure.subscribe()
    }

    /// Returns whether the disk is full and writes are waiting for space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.inner.space.is_full()
    }

    /// Watches whether the disk is full.
    pub(crate) fn full(&self) -> watch::Receiver<bool> {
        self.inner.space.watch()
    }

    /// Makes the writes that are waiting for space fail. Called at shutdown.
    pub fn give_up_waiting(&self) {
        self.inner.space.give_up();
    }

    /// Returns whether `give_up_waiting` was called.
    pub(crate) fn has_given_up(&self) -> bool {
        self.inner.space.has_given_up()
    }

    /// Calls `read` with the current committed positions. It runs under a lock, so it must be quick.
    pub fn with_cursors<T>(&self, read: impl FnOnce(&CursorTable) -> T) -> T {
        read(&self.inner.replicated().cursors)
    }
}

impl Inner {
    fn replicated(&self) -> MutexGuard<'_, ReplicatedState> {
        // Ignore lock poisoning, because each request is applied completely or not at all.
        self.replicated
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes a new state. Routes are published first, so that anyone who sees a source in the
    /// state can also find the route to its change log.
    fn publish(&self, state: Arc<State>) {
        self.routes.send_if_modified(|before| {
            let is_new = !state.has_same_routes(before);
            if is_new {
                *before = Arc::clone(&state);
            }
            is_new
        });
        self.state.send_replace(state);
    }

    /// Records the size of the encoded state.
    fn record_state_size(&self, bytes: usize) {
        self.state_bytes.store(bytes, Ordering::Relaxed);
        metrics::gauge!("pgcapture_raft_state_bytes").set(bytes as f64);
    }

    /// Runs one write transaction. A transaction that finds corruption is rolled back. After a
    /// write failure, every later call fails.
    fn write<T>(
        &self,
        durability: Durability,
        work: impl FnOnce(&WriteTransaction) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if let Some(what) = self.failure.borrow().clone() {
            return Err(StoreError::Failed { what });
        }
        let run = || {
            let transaction = begin(&self.database, durability).map_err(failed)?;
            let done = work(&transaction)?;
            let is_durable = matches!(durability, Durability::Immediate);
            let number = is_durable.then(|| meta::count_write(&transaction));
            let number = number.transpose()?;
            transaction.commit().map_err(|error| failed(error.into()))?;
            if let Some(number) = number {
                self.attested.attest(number);
            }
            Ok(done)
        };
        let done = run();
        if let Err(StoreError::Failed { what }) = &done {
            self.failure.send_if_modified(|failure| {
                let is_first = failure.is_none();
                failure.get_or_insert_with(|| what.clone());
                is_first
            });
        }
        done
    }
}

fn begin(database: &Database, durability: Durability) -> Result<WriteTransaction, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(durability)?;
    Ok(transaction)
}

/// Opens the database and verifies every page. A transaction that a crash interrupted is discarded.
fn open_checked(
    file: RetryingBackend<impl redb::StorageBackend>,
    path: &Path,
) -> Result<Database, StoreError> {
    let mut builder = Database::builder();
    let builder = builder.set_cache_size(CACHE_BYTES);
    let opened = builder.create_with_backend(file);
    let mut database = opened.map_err(|error| open_error(error, path))?;
    // redb verifies checksums only after a crash, but a disk can also corrupt data at other times.
    let checked = database.check_integrity();
    if !checked.map_err(|error| open_error(error, path))? {
        tracing::warn!(file = %path.display(), "the last write to the node's store was incomplete and has \
             been discarded");
    }
    Ok(database)
}

/// Runs code that may panic on a corrupt file, and turns the panic into an error.
fn without_panic<T>(open: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    // Asserting unwind safety is sound, because everything that the closure built is dropped with
    // it.
    let opened = panic::catch_unwind(AssertUnwindSafe(open));
    opened.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        let what = text.unwrap_or("the file cannot be read").to_owned();
        Err(StoreError::Damaged { what })
    })
}

fn open_error(error: redb::DatabaseError, path: &Path) -> StoreError {
    let (action, path, what) = ("open", path.to_owned(), error.to_string());
    if let redb::Error::Io(source) = redb::Error::from(error)
        // A truncated file or a wrong header is corruption, not an I/O failure.
        && !matches!(source.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
    {
        return StoreError::Unwritable {
            action,
            path,
            source,
        };
    }
    StoreError::Damaged { what }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
pub(crate) use self::tests::Disk;
