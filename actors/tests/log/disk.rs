//! Tests of the embedded log on a full or read-only disk, and in a directory that is already in
//! use.
//!
//! The filesystems are real: each test mounts a tmpfs, which requires root.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use pgcapture_actors::{
    log::{
        ChangeLog as _, LogError, LogHealth, Start,
        embedded::{Consumers, EmbeddedLog, EmbeddedLogOptions},
    },
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::batch::BatchBuilder,
    lsn::Lsn,
};
use pgcapture_harness::{Disk, until};
use tempfile::TempDir;

use super::files::small_segments;
use super::rows::{
    append_all, checkpoints, commit_lsn, commit_time, push_transaction, read, read_durable,
    transaction,
};
use crate::support::wait::{watch_for, with_timeout};

/// A small dedicated filesystem for one log.
struct Mounted {
    // Declared first, so that it is unmounted before the folder is removed.
    disk: Disk,
    folder: TempDir,
}

impl Mounted {
    fn new(size: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::mount(folder.path(), size).unwrap();
        Self { disk, folder }
    }

    fn log_directory(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    /// Fills the disk, leaving `left` bytes free.
    fn fill(&self, left: usize) {
        let spared = self.folder.path().join("spared");
        fs::write(&spared, vec![0; left]).unwrap();
        self.disk.fill().unwrap();
        fs::remove_file(spared).unwrap();
    }
}

fn options() -> EmbeddedLogOptions {
    EmbeddedLogOptions {
        queue_bytes_max: 64 << 10,
        ..small_segments()
    }
}

fn open(directory: &Path) -> Result<Arc<EmbeddedLog>, LogError> {
    EmbeddedLog::open(directory, options())
}

fn is_blocked(health: &LogHealth) -> bool {
    matches!(health, LogHealth::Blocked { .. })
}

#[tokio::test]
async fn a_full_disk_blocks_the_log_until_space_is_freed() {
    let mounted = Mounted::new("4m");
    let log = open(&mounted.log_directory()).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=20, 5).await;
    mounted.fill(32 << 10);

    let mut writing = spawn(TaskKind::Tool, "writing", async move {
        for number in 21..=1_000 {
            writer.append(transaction(number, 5)).await.unwrap();
        }
        writer.flush().await.unwrap();
        writer
    });
    let health = watch_for(log.health(), is_blocked).await;
    assert!(
        matches!(&health, LogHealth::Blocked { reason } if reason.starts_with("PGC-L01: ")),
        "{health:?}"
    );
    // Readers see whole transactions up to the tail, and nothing that is not durable.
    let tail = *log.tail().borrow();
    let numbers = tail.last.unwrap().lsn.0 / 100;
    assert!((20..1_000).contains(&numbers), "{tail:?}");
    let mut reader = log.open_reader(Start::Earliest).await.unwrap();
    assert_eq!(read_durable(&mut reader).await, checkpoints(1..=numbers, 5));
    assert!(!writing.is_finished(), "the queue is bounded");

    mounted.disk.empty().unwrap();
    watch_for(log.health(), |health| *health == LogHealth::Writable).await;
    with_timeout("the writing", writing.join()).await.unwrap();
    assert_eq!(
        read_durable(&mut reader).await,
        checkpoints(numbers + 1..=1_000, 5)
    );
    log.close().await;
    let log = open(&mounted.log_directory()).unwrap();
    assert_eq!(
        read(&*log, Start::Earliest).await,
        checkpoints(1..=1_000, 5)
    );
}

#[tokio::test]
async fn a_log_closed_on_a_full_disk_keeps_its_durable_entries() {
    let mounted = Mounted::new("2m");
    let log = open(&mounted.log_directory()).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=20, 5).await;
    mounted.fill(16 << 10);
    let mut writing = spawn(TaskKind::Tool, "writing", async move {
        let mut number = 21;
        loop {
            if let Err(error) = writer.append(transaction(number, 5)).await {
                return error;
            }
            number += 1;
        }
    });
    watch_for(log.health(), is_blocked).await;
    log.close().await;
    let error = with_timeout("the writing", writing.join()).await.unwrap();
    assert!(matches!(error, LogError::Closed { .. }), "{error}");
    let tail = *log.tail().borrow();
    drop(log);

    // The log can be opened and read while the disk is still full.
    let log = open(&mounted.log_directory()).unwrap();
    assert_eq!(*log.tail().borrow(), tail);
    let mut reader = log.open_reader(Start::Earliest).await.unwrap();
    let numbers = tail.last.unwrap().lsn.0 / 100;
    assert_eq!(read_durable(&mut reader).await, checkpoints(1..=numbers, 5));
}

#[tokio::test]
async fn a_log_with_a_size_limit_never_fills_its_disk() {
    let mounted = Mounted::new("2m");
    let options = EmbeddedLogOptions {
        retention_bytes: Some(512 << 10),
        ..options()
    };
    let log = EmbeddedLog::open(mounted.log_directory(), options).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    with_timeout("the writing", append_all(&mut writer, 1..=5_000, 5)).await;
    let extent = log.extent();
    assert!(extent.bytes <= 640 << 10, "{extent:?}");
    assert_eq!(*log.health().borrow(), LogHealth::Writable);
}

/// Reports that all consumers have processed everything up to this transaction number.
#[derive(Debug, Default)]
struct ConsumedUpTo(AtomicU64);

impl Consumers for ConsumedUpTo {
    fn consumed_through(&self, _: &str) -> Option<Checkpoint> {
        Some(Checkpoint::new(
            commit_lsn(self.0.load(Ordering::SeqCst)),
            u32::MAX,
        ))
    }
}

#[tokio::test]
async fn a_disk_smaller_than_the_retention_keeps_only_unconsumed_entries() {
    let mounted = Mounted::new("2m");
    let consumers = Arc::new(ConsumedUpTo::default());
    let options = EmbeddedLogOptions {
        consumers: Arc::<ConsumedUpTo>::clone(&consumers),
        ..options()
    };
    let log = EmbeddedLog::open(mounted.log_directory(), options).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    // These transactions exceed the disk's capacity.
    consumers.0.store(2_000, Ordering::SeqCst);
    with_timeout("the writing", append_all(&mut writer, 1..=2_000, 5)).await;
    assert_eq!(*log.health().borrow(), LogHealth::Writable);
    assert!(log.is_low_on_space());
    assert!(log.extent().earliest.unwrap().lsn > commit_lsn(1));
    // Entries that a consumer still needs are not removed. The writer blocks instead.
    let mut writing = spawn(TaskKind::Tool, "writing", async move {
        append_all(&mut writer, 2_001..=5_000, 5).await;
    });
    watch_for(log.health(), is_blocked).await;
    assert!(log.extent().earliest.unwrap().lsn <= commit_lsn(2_001));
    consumers.0.store(5_000, Ordering::SeqCst);
    with_timeout("the writing", writing.join()).await.unwrap();
    watch_for(log.health(), |health| *health == LogHealth::Writable).await;
}

#[tokio::test]
async fn a_new_epoch_fences_the_old_writer_while_waiting_for_space() {
    let mounted = Mounted::new("2m");
    let log = open(&mounted.log_directory()).unwrap();
    let mut old = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut old, 1..=3, 5).await;
    mounted.fill(4 << 10);
    let mut opening = spawn(TaskKind::Tool, "opening", {
        let log = Arc::clone(&log);
        async move { log.open_writer(Epoch(2)).await.map(drop) }
    });
    watch_for(log.health(), is_blocked).await;
    let rejected = old.append(transaction(4, 5)).await;
    assert!(
        matches!(rejected, Err(LogError::Fenced { .. })),
        "{rejected:?}"
    );
    assert_eq!(log.tail().borrow().epoch, Epoch(1), "not durable yet");
    mounted.disk.empty().unwrap();
    with_timeout("the opening", opening.join())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(log.tail().borrow().epoch, Epoch(2));
    log.close().await;
    drop(log);
    let log = open(&mounted.log_directory()).unwrap();
    assert_eq!(log.tail().borrow().epoch, Epoch(2), "the epoch was durable");
}

#[tokio::test]
async fn a_read_only_disk_is_reported_with_the_path() {
    let mounted = Mounted::new("2m");
    let log = open(&mounted.log_directory()).unwrap();
    log.close().await;
    // A child process that another test is spawning holds the log's files open until its `exec`.
    let remounted = until("no file to be open for writing", async || {
        let remounted = mounted.disk.make_read_only();
        remounted.map_err(|error| format!("{error:#}"))
    });
    remounted.await.unwrap();
    let error = open(&mounted.log_directory()).unwrap_err();
    let LogError::Io { path, source, .. } = &error else {
        panic!("{error}")
    };
    assert!(path.starts_with(mounted.log_directory()));
    assert_eq!(source.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    let missing = open(&mounted.folder.path().join("other")).unwrap_err();
    assert!(
        matches!(
            missing,
            LogError::Io {
                action: "create",
                ..
            }
        ),
        "{missing}"
    );
}

#[tokio::test]
async fn a_directory_belongs_to_one_log_at_a_time() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path()).unwrap();
    let reader = log.open_reader(Start::Earliest).await.unwrap();
    let error = open(directory.path()).unwrap_err();
    assert!(
        matches!(&error, LogError::InUse { directory: path } if path == directory.path()),
        "{error}"
    );
    log.close().await;
    drop(log);
    open(directory.path()).unwrap();
    drop(reader);
}

#[tokio::test]
async fn a_batch_larger_than_a_segment_and_the_queue_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let log = open(directory.path()).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=3, 2).await;
    let mut builder = BatchBuilder::default();
    push_transaction(&mut builder, 4, 20_000);
    let large = builder.finish(Lsn(408), commit_time(4));
    assert!(large.entries.len() > 3 << 20);
    writer.append(large.clone()).await.unwrap();
    append_all(&mut writer, 5..=6, 2).await;
    for tail_cache_bytes in [0, 16 << 20] {
        log.close().await;
        let options = EmbeddedLogOptions {
            tail_cache_bytes,
            ..options()
        };
        let log = EmbeddedLog::open(directory.path(), options).unwrap();
        let mut reader = log.open_reader(Start::Earliest).await.unwrap();
        let mut wanted = checkpoints(1..=3, 2);
        wanted.extend(checkpoints([4], 20_000));
        wanted.extend(checkpoints(5..=6, 2));
        assert_eq!(read_durable(&mut reader).await, wanted);
        log.close().await;
    }
}

/// Appends 5 MiB while `open_count` of four readers are open, hides the files, and returns whether a reader still gets
/// the first batch.
async fn is_first_batch_cached(open_count: usize) -> bool {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("log");
    let options = EmbeddedLogOptions {
        tail_cache_bytes: 16 << 20,
        ..options()
    };
    let log = EmbeddedLog::open(&directory, options).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    let mut readers = Vec::new();
    for _ in 0..4 {
        readers.push(log.open_reader(Start::Latest).await.unwrap());
    }
    readers.truncate(open_count);
    let (mut number, mut bytes) = (0, 0);
    while bytes < 5 << 20 {
        number += 1;
        let batch = transaction(number, 1000);
        bytes += batch.entries.len();
        writer.append(batch).await.unwrap();
        writer.flush().await.unwrap();
    }
    fs::rename(&directory, parent.path().join("elsewhere")).unwrap();
    match readers[0].try_next().await {
        Ok(Some(_)) => true,
        Err(LogError::Io { .. }) => false,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn the_tail_cache_keeps_two_mebibytes_for_each_open_reader() {
    assert!(is_first_batch_cached(3).await);
    assert!(!is_first_batch_cached(2).await);
}

#[tokio::test]
async fn a_failed_write_stops_the_log_and_loses_nothing_durable() {
    let parent = tempfile::tempdir().unwrap();
    let (directory, elsewhere) = (parent.path().join("log"), parent.path().join("elsewhere"));
    let log = open(&directory).unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=20, 5).await;
    let mut reader = log.open_reader(Start::Latest).await.unwrap();
    // Make file creation fail for a reason other than lack of space.
    fs::rename(&directory, &elsewhere).unwrap();
    let mut number = 21;
    let error = loop {
        let batch = transaction(number, 5);
        match writer.append(batch).await {
            Ok(()) => number += 1,
            Err(error) => break error,
        }
    };
    assert!(
        matches!(&error, LogError::Closed { reason } if reason.starts_with("PGC-L02: ")),
        "{error}"
    );
    assert!(matches!(writer.flush().await, Err(LogError::Closed { .. })));
    assert!(matches!(
        log.open_writer(Epoch(2)).await,
        Err(LogError::Closed { .. })
    ));
    watch_for(log.health(), |health| {
        matches!(health, LogHealth::Failed { .. })
    })
    .await;
    // Readers get all durable entries, from memory or from files, and then the error.
    let durable = log.tail().borrow().last.unwrap().lsn.0 / 100;
    let mut last = 20;
    let end = loop {
        match with_timeout("a batch", reader.next()).await {
            Ok(batch) => last = batch.span.unwrap().1.lsn.0 / 100,
            Err(error) => break error,
        }
    };
    assert_eq!(last, durable);
    assert!(matches!(end, LogError::Closed { .. }), "{end}");
    drop(log);

    fs::rename(&elsewhere, &directory).unwrap();
    let log = open(&directory).unwrap();
    let seen = read(&*log, Start::Earliest).await;
    assert_eq!(seen, checkpoints(1..=durable, 5));
}
