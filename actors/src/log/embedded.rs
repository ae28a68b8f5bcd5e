//! The embedded change log: checksummed segment files in one directory, with no broker.
//!
//! A dedicated thread (`writer`) does group commit: it takes all accepted batches, writes and syncs
//! them once, and publishes the new tail. Readers at the tail read from memory, and lagging readers
//! read the files. The file format and the decision logic are in `pgcapture_engine::log::segment`.
//!
//! # Invariants
//!
//! - Readers and the tail expose only data that has been synced to the device.
//! - Only one process at a time has the directory open.
//! - The queue and the tail cache have limits, regardless of the write volume. They and the batches
//!   that readers hold count against the memory budget.

mod queue;

mod writer;

mod segments;

mod spare;

mod recovery;

mod reader;

mod shared;

mod piece;

mod index;

mod blocks;

mod files;

use std::{
    collections::VecDeque,
    fmt::Debug,
    path::Path,
    sync::{
        Arc, Mutex, RwLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::{batch::Batch, retention::Retention, segment::SegmentHeader},
    lsn::{Lsn, PgTime},
    slot::confirm::Origin,
};
use tokio::sync::watch;

pub use self::{
    files::{Disk, RealDisk, Space},
    writer::{Consumers, UnknownConsumers},
};
use self::{
    files::{io_error, lock_directory},
    piece::Position,
    queue::{Queue, WriterToken},
    reader::EmbeddedReader,
    recovery::{Recovered, recover},
    segments::{Segments, begin},
    shared::{LogMetrics, Shared},
    spare::Spare,
    writer::{FreeSpacePolicy, Writer},
};
use super::{
    ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail, cache::TailCache,
    check_origin, format_gate::FormatGate, raise_requested_progress, removed_error,
    shared_reads::SharedReads, skip::Skip,
};
use crate::{clock::now, memory::MemoryBudget};

/// Options of an embedded change log. [`Default`] suits a busy source database.
#[derive(Clone, Debug)]
pub struct EmbeddedLogOptions {
    /// Name of the source, used as the metrics label.
    pub source: String,
    /// Size of a segment file. Retention removes whole segments, and recovery reads at most one,
    /// which takes about 20 ms at the default of 64 MiB.
    ///
    /// The first segments of a change log are smaller, starting at 1 MiB, so that an idle source
    /// uses little space. A batch that exceeds this size gets a larger segment.
    pub segment_bytes: u64,
    /// Size limit, above which the oldest segments are removed. `None` keeps everything. The
    /// default of 16 GiB holds a day or more of most sources and fits on a small machine's disk.
    pub retention_bytes: Option<u64>,
    /// How long a closed segment is kept. `None` keeps everything. The default of 7 days allows a
    /// consumer that broke on a Friday to be repaired on Monday.
    pub retention_time: Option<Duration>,
    /// Percentage of the disk to keep free, as long as the change log contains data that all
    /// consumers have finished with. The default of 5 leaves space for the node's other files, and
    /// time to notice the shortage.
    pub keep_free_percent: u8,
    /// Reports the position up to which all consumers have finished.
    pub consumers: Arc<dyn Consumers>,
    /// Maximum bytes that are accepted but not yet durable. This is also the most that PostgreSQL
    /// must resend after a crash. The default of 32 MiB is about 80 ms of writes at 400 MB/s,
    /// enough to keep group commit busy.
    pub queue_bytes_max: usize,
    /// Maximum size of the newest batches that are kept in memory for readers at the tail. The default
    /// of 16 MiB is about 50,000 changes. A change log with few readers keeps less.
    pub tail_cache_bytes: usize,
    /// The node's memory budget, which also limits the queues and tail caches of all change logs
    /// together.
    pub memory: MemoryBudget,
    /// Whether new segments may have compressed blocks, which release 0.2 cannot read.
    pub compression: Arc<dyn FormatGate>,
    /// The implementation of disk syncs.
    pub disk: Arc<dyn Disk>,
}

impl Default for EmbeddedLogOptions {
    fn default() -> Self {
        Self {
            source: String::new(),
            segment_bytes: 64 << 20,
            retention_bytes: Some(16 << 30),
            retention_time: Some(Duration::from_hours(7 * 24)),
            keep_free_percent: 5,
            consumers: Arc::new(UnknownConsumers),
            queue_bytes_max: 32 << 20,
            tail_cache_bytes: 16 << 20,
            memory: MemoryBudget::default(),
            compression: Arc::new(true),
            disk: Arc::new(RealDisk),
        }
    }
}

/// Minimum segment size. Below it, files and syncs cost more than the data.
const SEGMENT_BYTES_MIN: u64 = 64 * 1024;

/// A change log stored in a directory. Dropping it writes out the accepted batches and unlocks the
/// directory. See [`Self::close`].
#[derive(Debug)]
pub struct EmbeddedLog {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl EmbeddedLog {
    /// Opens or creates the change log in `directory`, recovering from a crash if necessary. Blocks
    /// the thread for a few milliseconds to read all segment headers and the last segment.
    ///
    /// # Errors
    ///
    /// [`LogError::Corrupt`] if durable data in the last segment is damaged or missing. Also
    /// [`LogError::InUse`], [`LogError::NewerVersion`] and [`LogError::Io`].
    pub fn open(
        directory: impl AsRef<Path>,
        options: EmbeddedLogOptions,
    ) -> Result<Arc<Self>, LogError> {
        let directory = directory.as_ref().to_owned();
        let lock = lock_directory(&directory)?;
        let segment_bytes = options.segment_bytes.max(SEGMENT_BYTES_MIN);
        let mut spare = Spare::new(&directory, segment_bytes)?;
        let recovered = match recover(&directory)? {
            Some(recovered) => recovered,
            None => first_segment(&directory, &mut spare)?,
        };
        let tail = recovered.tail;
        let active = recovered.segments.back().map(Arc::clone);
        let active = active.expect("a recovered change log has a segment");
        spare.grow_from(active.bytes.load(Ordering::Relaxed));
        let (tail_sender, tail_receiver) = watch::channel(tail);
        let (committed_sender, committed_receiver) = watch::channel(0);
        let shared = Arc::new(Shared {
            queue: Queue::new(options.queue_bytes_max, options.memory.clone(), &tail),
            tail: tail_receiver,
            health: watch::Sender::default(),
            requested_progress: watch::Sender::default(),
            committed: committed_receiver,
            segments: RwLock::new(recovered.segments),
            earliest: Mutex::default(),
            cache: Mutex::new(TailCache::new(tail.offset, options.tail_cache_bytes)),
            metrics: LogMetrics::new(&options.source),
            is_low_on_space: AtomicBool::new(false),
            readers: Arc::default(),
            file_readers: Arc::default(),
            pieces: SharedReads::new(|_| true),
            memory: options.memory.clone(),
            directory: directory.clone(),
        });
        match index::first_entry(tail.offset, &shared.segments()) {
            Ok(first) => *shared.earliest() = first,
            // A reader that reaches the damage gets an error. The rest of the change log is still
            // usable.
            Err(error) => tracing::error!(%error, "cannot read the first entry of the change log"),
        }
        let micros = |time: Duration| i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
        let disk = Arc::clone(&options.disk);
        let segments = Segments::new(directory, active, recovered.file, tail.offset, spare, disk);
        let writer = Writer {
            shared: Arc::clone(&shared),
            segments,
            tail: tail_sender,
            committed: committed_sender,
            retention: Retention {
                bytes: options.retention_bytes,
                micros: options.retention_time.map(micros),
            },
            free_space: FreeSpacePolicy {
                source: options.source,
                keep_free_percent: options.keep_free_percent,
                consumers: options.consumers,
            },
            compression: options.compression,
            cache_share: options.memory.cache_share(),
            _lock: lock,
        };
        let thread = thread::Builder::new()
            .name("pgcapture-log".to_owned())
            .spawn(move || writer.run())
            .map_err(io_error("start a thread for", &shared.directory))?;
        Ok(Arc::new(Self {
            shared,
            thread: Mutex::new(Some(thread)),
        }))
    }

    /// Writes out the accepted batches, stops the writer thread and unlocks the directory.
    /// Idempotent.
    ///
    /// Readers continue to the tail and then get [`LogError::Closed`]. Batches that are waiting for
    /// space on a full disk are dropped; they were never durable.
    pub async fn close(&self) {
        let Some(thread) = self.signal_close() else {
            return;
        };
        let joined = tokio::task::spawn_blocking(move || thread.join()).await;
        if !matches!(joined, Ok(Ok(()))) {
            tracing::error!("the change log's writer thread panicked");
        }
    }

    /// Returns whether disk space is low, in which case removable segments are deleted before they
    /// expire.
    #[must_use]
    pub fn is_low_on_space(&self) -> bool {
        self.shared.is_low_on_space.load(Ordering::Relaxed)
    }

    fn signal_close(&self) -> Option<JoinHandle<()>> {
        self.shared.queue.close();
        let mut thread = self.thread.lock().expect("no code panics under this lock");
        thread.take()
    }

    /// Resolves `start` to a reader position.
    async fn position(&self, start: Start) -> Result<Position, LogError> {
        let oldest = self.shared.oldest();
        if let Some(low_watermark) = oldest.previous {
            let earliest = self.extent().earliest.unwrap_or(low_watermark);
            // After a reset, the removed entries are only known to be older than the reset.
            let low_watermark_time = if oldest.is_reset {
                oldest.created
            } else {
                oldest.commit_time
            };
            if let Some(error) = removed_error(start, low_watermark, low_watermark_time, earliest) {
                return Err(error);
            }
        }
        let skip = match start {
            Start::Earliest => Skip::Nothing,
            Start::Latest => {
                let tail = *self.shared.tail.borrow();
                return Ok(Position {
                    offset: tail.offset,
                    passed: tail.last,
                    skip: Skip::Nothing,
                });
            }
            Start::After(checkpoint) => Skip::Through(checkpoint),
            Start::AtLsn(lsn) => Skip::before_lsn(lsn),
            Start::AtTime(time) => Skip::Before(time),
        };
        let passed = match skip {
            Skip::Through(checkpoint) => Some(checkpoint),
            Skip::Nothing | Skip::Before(_) => oldest.previous,
        };
        let offset = if skip == Skip::Nothing {
            oldest.base_offset
        } else {
            let shared = Arc::clone(&self.shared);
            let seek = move || {
                let durable = shared.tail.borrow().offset;
                index::seek(durable, &shared.segments(), skip)
            };
            let sought = tokio::task::spawn_blocking(seek).await;
            sought.map_err(|error| LogError::Closed {
                reason: format!("a read task failed: {error}"),
            })??
        };
        Ok(Position {
            offset,
            passed,
            skip,
        })
    }
}

impl Drop for EmbeddedLog {
    fn drop(&mut self) {
        if let Some(Err(_)) = self.signal_close().map(JoinHandle::join) {
            tracing::error!("the change log's writer thread panicked");
        }
    }
}

/// Creates the first segment of a new change log. It is allocated but not zeroed, so that opening
/// is fast.
fn first_segment(directory: &Path, spare: &mut Spare) -> Result<Recovered, LogError> {
    let header = SegmentHeader {
        number: 1,
        created: now(),
        ..SegmentHeader::default()
    };
    let (segment, file) = begin(directory, spare, header, 0)?;
    Ok(Recovered {
        segments: VecDeque::from([segment]),
        tail: Tail::default(),
        file,
    })
}

#[async_trait]
impl ChangeLog for EmbeddedLog {
    async fn open_writer(&self, epoch: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        let count = |error: &LogError| self.shared.metrics.count_fenced(error);
        let (token, response) = self.shared.queue.fence(epoch).inspect_err(count)?;
        response
            .await
            .map_err(|_| self.shared.queue.closed_error())?;
        Ok(Box::new(EmbeddedWriter {
            shared: Arc::clone(&self.shared),
            token,
        }))
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        let position = self.position(start).await?;
        let shared = Arc::clone(&self.shared);
        Ok(Box::new(EmbeddedReader::new(shared, position, None)))
    }

    async fn open_throttled_reader(
        &self,
        start: Start,
        memory: &MemoryBudget,
    ) -> Result<Box<dyn LogReader>, LogError> {
        let position = self.position(start).await?;
        let (shared, memory) = (Arc::clone(&self.shared), Some(memory.clone()));
        Ok(Box::new(EmbeddedReader::new(shared, position, memory)))
    }

    fn tail(&self) -> watch::Receiver<Tail> {
        self.shared.tail.clone()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.shared.health.subscribe()
    }

    fn extent(&self) -> LogExtent {
        let earliest = *self.shared.earliest();
        let oldest = self.shared.oldest();
        let will_be = || Checkpoint::new(oldest.resume_lsn, 0);
        let (bytes, segments) = self.shared.size();
        LogExtent {
            earliest: earliest
                .map(|(first, _)| first)
                .or_else(|| oldest.is_reset.then(will_be)),
            earliest_time: earliest.map_or(PgTime::default(), |(_, time)| time),
            tail: *self.shared.tail.borrow(),
            bytes,
            segments,
        }
    }

    fn request_progress(&self, at: Lsn) {
        raise_requested_progress(&self.shared.requested_progress, at);
    }

    fn requested_progress(&self) -> Option<watch::Receiver<Lsn>> {
        Some(self.shared.requested_progress.subscribe())
    }
}

/// A writer of the change log. The queue checks whether it has been fenced.
#[derive(Debug)]
struct EmbeddedWriter {
    shared: Arc<Shared>,
    token: WriterToken,
}

#[async_trait]
impl LogWriter for EmbeddedWriter {
    async fn append(&mut self, batch: Batch) -> Result<(), LogError> {
        let appended = self.shared.queue.append(self.token, batch).await;
        appended.inspect_err(|error| self.shared.metrics.count_fenced(error))
    }

    async fn flush(&mut self) -> Result<Tail, LogError> {
        let accepted = self.shared.queue.accepted(self.token)?;
        let mut committed = self.shared.committed.clone();
        let reached = committed.wait_for(|number| *number >= accepted).await;
        reached.map_err(|_| self.shared.queue.closed_error())?;
        self.shared.queue.check(self.token)?;
        Ok(*self.shared.tail.borrow())
    }

    async fn reset(&mut self, origin: Origin) -> Result<Tail, LogError> {
        check_origin(origin, &self.flush().await?)?;
        let response = self.shared.queue.reset(self.token, origin)?;
        response.await.map_err(|_| self.shared.queue.closed_error())
    }

    fn failure(&self) -> BoxFuture<'static, LogError> {
        let shared = Arc::clone(&self.shared);
        Box::pin(async move {
            let mut health = shared.health.subscribe();
            let is_failed = |health: &LogHealth| matches!(health, LogHealth::Failed { .. });
            // `shared` holds the sender, so this wait cannot fail.
            drop(health.wait_for(is_failed).await);
            shared.queue.closed_error()
        })
    }
}
