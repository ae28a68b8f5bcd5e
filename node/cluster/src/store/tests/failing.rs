//! A test storage backend that injects sync failures and counts operations.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redb::{BackendError, StorageBackend};

use super::*;

/// The fault switch and the counters of a test disk.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// If set, the next sync fails and later syncs appear to succeed, as on Linux.
    pub(crate) is_failing: AtomicBool,
    pub(crate) syncs: AtomicUsize,
    /// The number of times the file's length changed.
    pub(crate) resizes: AtomicUsize,
}

#[derive(Debug)]
struct Backend {
    file: FileBackend,
    disk: Arc<Disk>,
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.disk.resizes.fetch_add(1, Ordering::SeqCst);
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.disk.is_failing.swap(false, Ordering::SeqCst) {
            return Err(io::Error::other("the disk is on fire").into());
        }
        self.disk.syncs.fetch_add(1, Ordering::SeqCst);
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.file.write(offset, data)
    }
}

impl Store {
    /// Opens a store on a test disk.
    pub(crate) fn open_failing(directory: &Path, disk: &Arc<Disk>) -> Self {
        let lock = DirectoryLock::take(directory).unwrap();
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(directory.join("node.redb"))
            .unwrap();
        let backend = Backend {
            file: FileBackend::new(file),
            disk: Arc::clone(disk),
        };
        Self::open_on(backend, directory, lock).unwrap()
    }
}

#[test]
fn writes_are_rejected_after_a_failed_sync() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Arc::new(Disk::default());
    let store = Store::open_failing(folder.path(), &disk);
    let vote = |byte| [LogWrite::Set(MetaKey::Vote, vec![byte])];
    store.write_log(&vote(1)).unwrap();
    assert_eq!(*store.failure().borrow(), None);
    disk.is_failing.store(true, Ordering::SeqCst);
    let error = store.write_log(&vote(2)).unwrap_err();
    assert_eq!(error.error_code().code, "PGC-N04");
    // Syncs would succeed again, but the store must not touch the disk.
    let syncs = disk.syncs.load(Ordering::SeqCst);
    assert!(store.write_log(&vote(3)).is_err());
    assert!(
        store
            .commit(Proposal::State(Command::RemoveNode {
                name: "a".to_owned()
            }))
            .is_err()
    );
    assert_eq!(disk.syncs.load(Ordering::SeqCst), syncs);
    assert!(
        store
            .failure()
            .borrow()
            .as_ref()
            .unwrap()
            .contains("on fire")
    );
}
