//! State shared by the embedded change log, its writer thread and its readers.
//!
//! Only the writer thread adds or removes segments and publishes the tail. No lock is held across
//! an await or a disk access, except [`Segment::index`], which only blocking threads take.

use std::{
    collections::VecDeque,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, RwLock,
        atomic::{AtomicBool, Ordering},
    },
};

use metrics::{Counter, Gauge, Histogram};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    log::segment::SegmentHeader,
    lsn::{Lsn, PgTime},
};
use tokio::sync::watch;

use super::{
    index::Segment,
    piece::{Piece, PieceKey},
    queue::Queue,
};
use crate::{
    log::{LogError, LogHealth, Tail, cache::TailCache, shared_reads::SharedReads},
    memory::MemoryBudget,
};

/// The segment that contains an offset, and its end.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) segment: Arc<Segment>,
    /// Offset at which the next segment starts. `None` for the active segment.
    pub(super) end: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) directory: PathBuf,
    pub(super) queue: Queue,
    pub(super) tail: watch::Receiver<Tail>,
    pub(super) health: watch::Sender<LogHealth>,
    /// The position up to which readers have requested a progress record.
    pub(super) requested_progress: watch::Sender<Lsn>,
    /// The [`Queue`] sequence number of the last durable batch. Closed when the writer thread has
    /// exited.
    pub(super) committed: watch::Receiver<u64>,
    pub(super) segments: RwLock<VecDeque<Arc<Segment>>>,
    /// First entry of the change log and its commit time.
    pub(super) earliest: Mutex<Option<(Checkpoint, PgTime)>>,
    pub(super) cache: Mutex<TailCache<u64>>,
    pub(super) metrics: LogMetrics,
    /// Whether free disk space is below the target.
    pub(super) is_low_on_space: AtomicBool,
    /// Each open reader holds a clone, so the reference count gives their number.
    pub(super) readers: Arc<()>,
    /// Each reader that is reading from the files holds a clone, so the reference count gives their
    /// number.
    pub(super) file_readers: Arc<()>,
    pub(super) pieces: SharedReads<PieceKey, Piece>,
    pub(super) memory: MemoryBudget,
}

impl Shared {
    /// Returns the segments, oldest first.
    pub(super) fn segments(&self) -> Vec<Arc<Segment>> {
        let segments = self.segments.read();
        let segments = segments.expect("no code panics under this lock");
        segments.iter().map(Arc::clone).collect()
    }

    /// Finds the segment that contains the block at `offset`. Returns `None` if retention has
    /// removed it.
    pub(super) fn locate(&self, offset: u64) -> Option<Located> {
        let segments = self.segments.read();
        let segments = segments.expect("no code panics under this lock");
        let after = segments.partition_point(|segment| segment.header.base_offset <= offset);
        let segment = segments.get(after.checked_sub(1)?)?;
        Some(Located {
            segment: Arc::clone(segment),
            end: segments.get(after).map(|next| next.header.base_offset),
        })
    }

    /// Returns the header of the oldest segment. The removed data ends where this segment begins.
    pub(super) fn oldest(&self) -> SegmentHeader {
        let segments = self.segments.read();
        let segments = segments.expect("no code panics under this lock");
        segments
            .front()
            .map(|segment| segment.header)
            .unwrap_or_default()
    }

    /// Returns the bytes on disk and the number of segments.
    pub(super) fn size(&self) -> (u64, u64) {
        let segments = self.segments.read();
        let segments = segments.expect("no code panics under this lock");
        let bytes = segments
            .iter()
            .map(|segment| segment.bytes.load(Ordering::Relaxed));
        (bytes.sum(), segments.len() as u64)
    }

    pub(super) fn cache(&self) -> MutexGuard<'_, TailCache<u64>> {
        self.cache.lock().expect("no code panics under this lock")
    }

    pub(super) fn earliest(&self) -> MutexGuard<'_, Option<(Checkpoint, PgTime)>> {
        let earliest = self.earliest.lock();
        earliest.expect("no code panics under this lock")
    }
}

/// The metrics of one change log, labelled with `source`.
#[derive(Clone)]
pub(super) struct LogMetrics {
    pub(super) append_seconds: Histogram,
    pub(super) fsync_seconds: Histogram,
    pub(super) bytes: Gauge,
    pub(super) durable_lsn: Gauge,
    pub(super) oldest_seconds: Gauge,
    pub(super) fenced: Counter,
    pub(super) corruptions: Counter,
}

impl LogMetrics {
    pub(super) fn new(source: &str) -> Self {
        let source = || [("source", source.to_owned())];
        Self {
            append_seconds: metrics::histogram!("pgcapture_log_append_duration_seconds", &source()),
            fsync_seconds: metrics::histogram!("pgcapture_log_fsync_duration_seconds", &source()),
            bytes: metrics::gauge!("pgcapture_log_bytes", &source()),
            durable_lsn: metrics::gauge!("pgcapture_log_durable_lsn_bytes", &source()),
            oldest_seconds: metrics::gauge!(
                "pgcapture_log_oldest_event_timestamp_seconds",
                &source()
            ),
            fenced: metrics::counter!("pgcapture_log_fenced_appends_total", &source()),
            corruptions: metrics::counter!("pgcapture_log_corruptions_total", &source()),
        }
    }
}

impl std::fmt::Debug for LogMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogMetrics").finish_non_exhaustive()
    }
}

impl LogMetrics {
    /// Counts `error` if it reports a fenced writer.
    pub(super) fn count_fenced(&self, error: &LogError) {
        if matches!(error, LogError::Fenced { .. }) {
            self.fenced.increment(1);
        }
    }
}
