//! The cluster state of a dump: the requested, finished and failed work.
//!
//! The ranges in progress are tracked only in the controller's memory. A new controller resumes
//! from this state alone. It never reassigns finished ranges, and it reassigns the ranges that were
//! in progress.
//!
//! # Invariants
//!
//! - The set of finished pages only grows within a generation. A new generation starts with none.
//! - A dump is [`DumpState::Finished`] when every table is done, including its sweep. It is
//!   [`DumpState::Failed`] when every table is done or failed, and at least one failed.

mod apply;

mod rejection;

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

pub use self::rejection::DumpRejection;

use crate::{
    dump::{DumpId, Extent, Heap, KeyRange, PageRange, PageSet},
    lsn::{Lsn, PgTime},
};

/// Maximum number of active or paused dumps.
pub const DUMPS_OPEN_MAX: usize = 1_000;

/// Number of ended dumps kept for inspection. The oldest are dropped first.
pub const DUMPS_RETAINED_MAX: usize = 1_000;

/// Maximum tables per dump. Enough for years of daily partitions.
pub const DUMP_TABLES_MAX: usize = 10_000;

/// Maximum explicit page ranges per dump. Enough for 32 GiB in ranges of 64 pages.
pub const DUMP_RANGES_MAX: usize = 100_000;

/// A table fails if it is rewritten more often than this during a dump, because the dump might
/// otherwise never finish.
pub const REPLANS_MAX: u32 = 5;

/// Longest pause between ranges.
pub const COOL_DOWN_MAX: Duration = Duration::from_hours(24);

/// Maximum number of subscriptions with their own cool-down.
pub const COOL_DOWNS_MAX: usize = 10_000;

/// A job that delivers existing rows to one URI.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dump {
    pub id: DumpId,
    /// The consumer's URI, exactly as given in the request.
    pub uri: String,
    /// The URI's stream.
    pub stream: String,
    /// The URI's subscription on that stream. Only its sessions receive the rows.
    pub consumer: String,
    pub source: String,
    pub options: DumpOptions,
    pub created_at: PgTime,
    pub ended_at: Option<PgTime>,
    pub state: DumpState,
    /// The tables in read order. Not serialised with the dump: the store keeps one row per table,
    /// and writes only those that changed.
    #[serde(skip)]
    pub tables: Vec<Arc<DumpTable>>,
}

impl Dump {
    /// Returns whether the dump has finished, failed or been cancelled.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        matches!(
            self.state,
            DumpState::Finished | DumpState::Failed | DumpState::Cancelled
        )
    }

    /// Returns whether the remaining work refers to pages of the database that the source had before a switchover. `switched_to`
    /// is the first position after that switchover. Tables on a logical replica are replanned instead.
    #[must_use]
    pub fn needs_former_database(&self, switched_to: Lsn) -> bool {
        self.tables.iter().any(|table| {
            table.wanted.pin().is_none()
                && !table.is_done()
                && table.layout.planned_at.incarnation() < switched_to.incarnation()
        })
    }

    #[must_use]
    pub fn table(&self, index: u32) -> Option<&DumpTable> {
        let table = self.tables.get(usize::try_from(index).ok()?)?;
        Some(table)
    }
}

/// Scheduling and throttling options of a dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DumpOptions {
    /// Maximum number of ranges read concurrently.
    pub parallel: u32,
    /// Maximum average delivery rate.
    pub rate_bytes_per_second: Option<u64>,
    /// Dumps with a higher priority run first. Dumps with equal priority take turns.
    pub priority: i32,
    /// Pause after each range.
    pub cool_down: Duration,
    /// Target size of a range. With the default size, ranges grow as long as they finish quickly.
    /// Explicit page ranges are never resized.
    pub range_bytes: u64,
}

impl DumpOptions {
    /// Two ranges, so that the next range is ready while the current one is being delivered.
    pub const DEFAULT_PARALLEL: u32 = 2;

    /// A range of this size is read in a fraction of a second, so a retry is cheap.
    pub const DEFAULT_RANGE_BYTES: u64 = 32 << 20;

    /// Upper limit for `parallel`.
    pub const PARALLEL_MAX: u32 = 64;

    /// Minimum and maximum range size. Tiny ranges are wasteful because each needs a snapshot.
    /// Large ranges delay the changes that follow them.
    pub const RANGE_BYTES_LIMITS: (u64, u64) = (64 << 10, 4 << 30);
}

impl Default for DumpOptions {
    fn default() -> Self {
        Self {
            parallel: Self::DEFAULT_PARALLEL,
            rate_bytes_per_second: None,
            priority: 0,
            cool_down: Duration::ZERO,
            range_bytes: Self::DEFAULT_RANGE_BYTES,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DumpState {
    /// Ranges are being assigned.
    Active,
    /// Running ranges finish, but no new range is assigned.
    Paused,
    /// Cancelled on request. Running ranges finish.
    Cancelled,
    /// Every row was acknowledged.
    Finished,
    /// At least one table failed, and every other table is done or failed.
    Failed,
}

impl DumpState {
    pub const ALL: [Self; 5] = [
        Self::Active,
        Self::Paused,
        Self::Cancelled,
        Self::Finished,
        Self::Failed,
    ];

    /// Returns the state's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Paused => "paused",
            Self::Cancelled => "cancelled",
            Self::Finished => "finished",
            Self::Failed => "failed",
        }
    }
}

/// One table of a dump, corresponding to one heap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DumpTable {
    pub heap: Heap,
    pub wanted: PageSelection,
    /// The table's physical layout at planning time.
    pub layout: TableLayout,
    /// Whether a final sweep must look for rows that moved between ranges. This is needed if the
    /// change that moves a row may omit TOASTed values. A table that was read entirely in one
    /// snapshot skips the sweep.
    pub needs_sweep: bool,
    /// Incremented on each replan. Results from older generations are ignored.
    pub generation: u32,
    /// Number of replans since the dump started or was last retried.
    pub replan_count: u32,
    /// Finished pages of this generation.
    pub done: PageSet,
    /// Whether the sweep of this generation is finished, or was never needed.
    pub sweep_done: bool,
    pub failure: Option<TableFailure>,
    /// Rows acknowledged.
    pub row_count: u64,
    /// Encoded size of the acknowledged rows.
    pub bytes: u64,
    /// Ranges finished.
    pub range_count: u64,
}

impl DumpTable {
    /// Creates a table with no progress.
    #[must_use]
    pub fn new(plan: PlannedTable) -> Self {
        Self {
            heap: plan.heap,
            wanted: plan.wanted,
            layout: plan.layout,
            needs_sweep: plan.needs_sweep,
            generation: 0,
            replan_count: 0,
            done: PageSet::new(),
            sweep_done: false,
            failure: None,
            row_count: 0,
            bytes: 0,
            range_count: 0,
        }
    }

    /// Returns whether all requested pages are finished.
    #[must_use]
    pub fn is_read(&self) -> bool {
        match self.wanted.ranges() {
            None => self.done.contains(PageRange::ALL),
            // Ranges finish roughly in order, so checking from the end finds an unfinished range
            // soonest.
            Some(ranges) => {
                let mut ranges = ranges.iter().rev();
                ranges.all(|pages| self.done.contains(*pages))
            }
        }
    }

    /// Returns whether all pages are finished, and the sweep too if one is needed.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_read() && (self.sweep_done || !self.needs_sweep)
    }
}

/// The plan for dumping one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedTable {
    pub heap: Heap,
    pub wanted: PageSelection,
    pub layout: TableLayout,
    /// Whether a final sweep must look for rows that moved during the dump.
    pub needs_sweep: bool,
}

/// The pages of a table to dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PageSelection {
    /// All pages. pgcapture splits them into ranges.
    Whole,
    /// Explicit ranges, each assigned exactly as given.
    Ranges(Vec<PageRange>),
    /// Pages of one logical replica. The other variants refer to the pages that the source shares
    /// with its standbys.
    Pinned(Box<Pin>),
}

impl PageSelection {
    /// Returns the explicit ranges, or `None` if all pages are requested.
    #[must_use]
    pub fn ranges(&self) -> Option<&[PageRange]> {
        match self {
            Self::Whole => None,
            Self::Ranges(ranges) => Some(ranges),
            Self::Pinned(pin) => pin.ranges.as_deref(),
        }
    }

    /// Returns the pin, if the pages belong to a logical replica.
    #[must_use]
    pub fn pin(&self) -> Option<&Pin> {
        match self {
            Self::Whole | Self::Ranges(_) => None,
            Self::Pinned(pin) => Some(pin),
        }
    }

    /// Returns the key range to read from these pages, or `None` for all keys.
    #[must_use]
    pub fn keys(&self) -> Option<&KeyRange> {
        self.pin()?.keys.as_ref()
    }
}

/// Ties the reading of a table to one logical replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub replica: String,
    /// Explicit page ranges. `None` means all pages.
    pub ranges: Option<Vec<PageRange>>,
    /// The key range read from this replica. The other key ranges are separate dump tables with the
    /// same name. `None` means all keys.
    pub keys: Option<KeyRange>,
}

/// A table's physical layout at planning time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableLayout {
    pub filenode: u32,
    /// The table's page count. The table may have grown past it by the time it is read.
    pub pages_end: u32,
    /// Bytes of heap and TOAST.
    pub bytes: u64,
    /// The server's estimate of the row count.
    pub row_estimate: u64,
    /// The oldest transaction that may move a row after this plan.
    pub since_xid: u32,
    /// Every transaction visible to the plan committed before this LSN. Each range is read at or
    /// after it, so every snapshot includes the transactions older than `since_xid`.
    pub planned_at: Lsn,
}

/// A table's layout after a rewrite.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLayout {
    pub heap: Heap,
    pub layout: TableLayout,
    /// Whether a final sweep must look for rows that moved during the dump.
    pub needs_sweep: bool,
}

/// Why a table failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableFailure {
    /// Stable code, such as `PGC-E07`.
    pub code: String,
    /// The error message. May contain object names, but never secrets or row data.
    pub text: String,
}

/// The parameters for creating a dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDump {
    /// The consumer's URI, exactly as given in the request.
    pub uri: String,
    /// The URI's stream.
    pub stream: String,
    /// The URI's subscription on that stream.
    pub consumer: String,
    pub source: String,
    pub options: DumpOptions,
    pub created_at: PgTime,
    /// The tables in read order.
    pub tables: Vec<PlannedTable>,
}

/// A change to the dumps in the cluster state. It is either applied atomically or rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DumpCommand {
    /// Creates a dump with the next ID. Not idempotent, but `rule` rejects a duplicate.
    Create { dump: Box<NewDump>, rule: DumpRule },
    /// Records finished ranges. Idempotent. Ranges of older generations and of removed dumps are
    /// ignored.
    FinishRanges {
        ranges: Vec<FinishedRange>,
        at: PgTime,
    },
    /// Starts a new generation for a table that was rewritten, which resets its progress. Ignored
    /// if `generation` is not current.
    ReplanTable {
        dump: DumpId,
        /// Index of the table.
        table: u32,
        /// The generation being replaced.
        generation: u32,
        /// The table's new heap and layout. The requested pages do not change.
        plan: Box<NewLayout>,
        at: PgTime,
    },
    /// Marks a table as failed. The other tables continue. Ignored if `generation` is not current.
    FailTable {
        dump: DumpId,
        /// Index of the table.
        table: u32,
        generation: u32,
        failure: TableFailure,
        at: PgTime,
    },
    /// Pauses, resumes, cancels or retries a dump. Idempotent.
    Act {
        id: DumpId,
        action: DumpAction,
        at: PgTime,
    },
    /// Removes a dump that has ended.
    Remove { id: DumpId },
    /// Sets the pause after each range for all dumps of a subscription. Zero removes the pause.
    /// Idempotent.
    SetCoolDown {
        stream: String,
        consumer: String,
        cool_down: Duration,
    },
    /// Like [`Self::ReplanTable`], for a pinned table. The table is then read in full, and its
    /// other key ranges end. Otherwise a row that moved from this key range into a finished one
    /// would be missed by every sweep.
    RepinTable {
        dump: DumpId,
        /// Index of the table.
        table: u32,
        /// The generation being replaced.
        generation: u32,
        /// The table's new heap and layout.
        plan: Box<NewLayout>,
        /// The logical replica to read from. `None` means the source's pages.
        replica: Option<String>,
        at: PgTime,
    },
}

impl DumpCommand {
    /// Returns whether the command involves pinned tables, which only nodes that support logical
    /// replicas can decode.
    pub(super) fn uses_pins(&self) -> bool {
        let is_pinned = |table: &PlannedTable| table.wanted.pin().is_some();
        matches!(self, Self::RepinTable { .. })
            || matches!(self, Self::Create { dump, .. } if dump.tables.iter().any(is_pinned))
    }
}

/// Determines when an existing dump of the same subscription blocks a new dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DumpRule {
    /// Reject if a dump that has not ended includes one of the same tables.
    NoSharedTable,
    /// Reject if any dump has not ended.
    Idle,
}

/// A range whose rows were all acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedRange {
    pub dump: DumpId,
    /// Index of the table in the dump.
    pub table: u32,
    /// The table's generation when the range was assigned.
    pub generation: u32,
    pub extent: Extent,
    pub row_count: u64,
    /// Encoded size of the rows.
    pub bytes: u64,
}

impl FinishedRange {
    /// Returns empty ranges that mark a table as finished, regardless of its progress: a sweep, all pages, and a sweep
    /// again.
    ///
    /// The first sweep is for a table whose pages are all read already. Without it, the page range would mark the sweep
    /// as done but add no new page, so the command would count as a no-op.
    #[must_use]
    pub fn all_remaining(dump: DumpId, table: u32, generation: u32, since_xid: u32) -> Vec<Self> {
        let sweep = Extent::Sweep { since_xid };
        let ranges = [sweep, Extent::Pages(PageRange::ALL), sweep].map(|extent| Self {
            dump,
            table,
            generation,
            extent,
            row_count: 0,
            bytes: 0,
        });
        ranges.into()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DumpAction {
    /// Stop assigning ranges.
    Pause,
    /// Continue assigning ranges.
    Resume,
    Cancel,
    /// Clear the table failures and continue.
    Retry,
}

impl DumpAction {
    /// Returns the action's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Cancel => "cancel",
            Self::Retry => "retry",
        }
    }
}

#[cfg(test)]
mod tests;
