//! Memory decisions: how `limits.memory` is divided, when a read must wait, and which stalled
//! sessions are evicted.
//!
//! Rows in memory are *reserved*: their bytes are counted for as long as they exist. All other
//! memory is measured, as the resident size minus the reserved bytes. The *ceiling* for reserved
//! bytes is the part of the limit that the other memory leaves.

use std::time::Duration;

/// A session that has made progress within this time is never evicted.
pub const STALL_MIN: Duration = Duration::from_secs(5);

/// Upper bound for [`stall_allowed`], and so for the time that one session can hold up the others.
pub const STALL_MAX: Duration = Duration::from_secs(80);

/// Shorter waits for memory are ordinary back-pressure, and cause no evictions.
pub const WAIT_TOLERATED: Duration = Duration::from_secs(1);

/// A node that is above its limit for this long reports a warning. Shorter times are bursts.
pub const EXCESS_TOLERATED: Duration = Duration::from_secs(30);

/// The minimum time before a source's turn (see `TurnState`) can be revoked. Memory is measured at least once in this
/// time.
const CAPTURE_TURN_MIN: Duration = Duration::from_millis(250);

/// While memory is short, a source without a large row loses its turn after this time. It may still be assembling such
/// a row.
const CAPTURE_TURN_MAX: Duration = Duration::from_secs(4);

/// A source that has held its turn for this long counts as stalled. The measured resident size is assumed to include
/// its row.
const CAPTURE_STALL: Duration = Duration::from_secs(20);

/// The default of `limits.max_row` if memory allows it, and the largest row that the WAL reader decodes.
const ROW_BYTES_DEFAULT: usize = 64 << 20;

/// A node stays within its memory limit only if the usable part is this many times as large as the largest row.
/// Sources, sinks, replicas and dumps may each hold several copies of a row at the same time.
const ROWS_PER_LIMIT: usize = 16;

/// The memory of a busy node without its rows. Most of it is code.
const NODE_BYTES: usize = 64 << 20;

/// For this long after the last large row, reads leave memory free for copies of large rows.
pub const LARGE_ROW_RETENTION: Duration = Duration::from_mins(1);

/// Smaller buffers would save little memory, and cost many system calls.
const CAPTURE_BUFFER_BYTES_MIN: usize = 256 << 10;

/// Smaller batches would save little memory, and cost a request or a file each.
const SINK_BATCH_BYTES_MIN: usize = 256 << 10;

/// A cache miss costs a reader one read and one decompression, so a large tail cache pays off only for many readers.
const TAIL_CACHE_BYTES_PER_READER: usize = 2 << 20;

/// The open readers of an embedded change log.
#[derive(Clone, Copy, Debug)]
pub struct LogReaders {
    pub total: usize,
    /// The readers that read the files instead of the tail cache.
    pub lagging: usize,
}

impl LogReaders {
    /// Returns how much of its `share` of the memory the tail cache uses. A reader at the tail is about to read the
    /// last group commit, which has `group_bytes`.
    #[must_use]
    pub fn tail_cache_bytes(self, share: usize, group_bytes: usize) -> usize {
        let awaited = if self.total > self.lagging {
            group_bytes
        } else {
            0
        };
        let recent = TAIL_CACHE_BYTES_PER_READER.saturating_mul(self.total.max(1));
        share.min(recent.saturating_add(awaited))
    }
}

/// A node's memory limit in bytes, and the limits that derive from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimit(pub usize);

/// The number of sources, sinks and logical replicas in a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounts {
    pub sources: usize,
    pub sinks: usize,
    pub replicas: usize,
}

impl JobCounts {
    /// Returns the smallest limit under which a quorum of `nodes` can run these jobs when all are busy.
    /// The sizes are those of the buffers that do not shrink with the limit, plus half for large rows.
    #[must_use]
    pub const fn limit_min(self, nodes: usize) -> MemoryLimit {
        let jobs = (self.sources + self.sinks) * (3 << 20) + self.replicas * (12 << 20);
        MemoryLimit(NODE_BYTES + jobs.div_ceil(nodes / 2 + 1))
    }
}

/// The state of a *turn*: a source's permission to receive a large row. Sources take turns to bound memory use. The
/// turn may already have been revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnState {
    pub held_for: Duration,
    /// The size of the large row that the source is receiving, or zero if there is none.
    pub row_bytes: usize,
}

/// The parts of a node that have handled a large row within [`LARGE_ROW_RETENTION`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LargeRowUsers {
    pub has_sources: bool,
    /// Sinks or logical replicas.
    pub has_converters: bool,
    pub has_dumps: bool,
}

impl LargeRowUsers {
    /// Returns how many unreserved copies of the largest row these parts of the node can hold.
    ///
    /// Sources hold five: two sources each receive and encode a row, and the change log compresses one. Conversions
    /// hold three, and so do dump ranges.
    fn copies(self) -> usize {
        5 * usize::from(self.has_sources)
            + 3 * usize::from(self.has_converters)
            + 3 * usize::from(self.has_dumps)
    }
}

/// The reserved bytes of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub reserved: usize,
    /// The part of `reserved` that was admitted by [`MemoryLimit::admits`].
    pub admitted: usize,
}

impl MemoryLimit {
    /// The smallest limit. A busy node needs half of it for itself.
    pub const MIN: Self = Self(2 * NODE_BYTES);

    pub const NONE: Self = Self(usize::MAX);

    /// Returns the default limit for a process that may use `available` bytes. Even if the node exceeds the limit by
    /// the tolerated 20 %, it stays within 90 % of `available`.
    #[must_use]
    pub fn default_for(available: usize) -> Self {
        Self((available / 4 * 3).max(Self::MIN.0))
    }

    /// Returns the smallest limit that a node can stay within if rows have up to `bytes`. See [`Self::large_rows`].
    #[must_use]
    pub const fn for_rows(bytes: usize) -> Self {
        Self(
            bytes
                .saturating_mul(ROWS_PER_LIMIT)
                .saturating_add(NODE_BYTES),
        )
    }

    /// The part of the limit that is divided among the buffers for rows. It is at least half, which
    /// matters only below [`Self::MIN`].
    const fn usable(self) -> usize {
        if self.0 < Self::MIN.0 {
            self.0 / 2
        } else {
            self.0 - NODE_BYTES
        }
    }

    /// The default of `limits.max_row`.
    #[must_use]
    pub fn row_default(self) -> usize {
        self.large_rows().min(ROW_BYTES_DEFAULT)
    }

    /// The size of each source's receive buffer, if the node reads `sources` sources. For a larger message, the source
    /// must wait for its turn (see `TurnState`).
    #[must_use]
    pub fn receive_buffer(self, sources: usize) -> usize {
        (self.usable() / 32 / sources.max(1)).max(CAPTURE_BUFFER_BYTES_MIN)
    }

    /// Bytes of open transactions that the WAL reader of a source keeps in memory, if the node reads
    /// `sources` of them.
    #[must_use]
    pub fn reorder_buffer(self, sources: usize) -> usize {
        (self.usable() / 16 / sources.max(1)).max(CAPTURE_BUFFER_BYTES_MIN)
    }

    /// The part of [`Self::captured_rows`] that a WAL reader takes while it decodes. The amount is fixed, because the
    /// reader learns the size of a row only by decompressing it.
    #[must_use]
    pub fn wal_turn(self) -> usize {
        (self.captured_rows() / 2).min(ROW_BYTES_DEFAULT)
    }

    /// Returns whether a source's unfinished `turn` passes to the next source. Otherwise a source whose database or
    /// change log is down would block the others.
    ///
    /// The turn passes after `CAPTURE_TURN_MIN` if there is room for all large rows that are still arriving.
    #[must_use]
    pub fn revokes_turn(self, resident: usize, turn: TurnState, all: &[TurnState]) -> bool {
        let arriving = all.iter().filter(|it| it.held_for < CAPTURE_STALL);
        // Each row needs twice its size: one copy as received and one encoded.
        let expected: usize = arriving.map(|it| it.row_bytes * 2).sum();
        let has_room = resident.saturating_add(expected) <= self.target();
        has_room && turn.held_for >= CAPTURE_TURN_MIN
            || turn.row_bytes == 0 && turn.held_for >= CAPTURE_TURN_MAX
    }

    /// Returns whether there is enough free memory to convert a row of `bytes` while a slow sink or logical replica
    /// still holds another row. The two rows may then exceed [`Self::large_rows`].
    #[must_use]
    pub const fn admits_extra_conversion(self, resident: usize, bytes: usize) -> bool {
        resident.saturating_add(bytes.saturating_mul(3)) <= self.0
    }

    /// Total bytes that the change logs accept before they are durable.
    #[must_use]
    pub const fn write_queues(self) -> usize {
        self.usable() / 16
    }

    /// Total bytes in the tail caches of the change logs.
    #[must_use]
    pub const fn tail_caches(self) -> usize {
        self.usable() / 16
    }

    /// Total bytes that sessions copy for their connections.
    #[must_use]
    pub const fn send_buffers(self) -> usize {
        self.usable() / 16
    }

    /// Total bytes of unacknowledged rows.
    #[must_use]
    pub const fn in_flight(self) -> usize {
        self.0 / 4
    }

    /// Bytes in one batch of a sink, if the node runs `sinks` of them. A sink needs up to eight
    /// times as much to convert a batch.
    #[must_use]
    pub fn sink_batch(self, sinks: usize) -> usize {
        (self.usable() / 16 / sinks.max(2)).max(SINK_BATCH_BYTES_MIN)
    }

    /// The largest row size with which a node stays within the limit.
    ///
    /// This is also the budget for the large rows that sinks and logical replicas convert at once. Dump ranges have a
    /// separate budget of the same size.
    #[must_use]
    pub const fn large_rows(self) -> usize {
        self.usable() / ROWS_PER_LIMIT
    }

    /// Total bytes of the large rows that sources receive at once.
    #[must_use]
    pub const fn captured_rows(self) -> usize {
        2 * self.large_rows()
    }

    /// Returns whether a dump range may read rows of `bytes`, if the largest rows of the other
    /// ranges add up to `others`. A single range may read rows of any size.
    #[must_use]
    pub const fn admits_dump_rows(self, others: usize, bytes: usize) -> bool {
        others == 0 || others.saturating_add(bytes) <= self.large_rows()
    }

    /// The number of consumers that another node or a Pulsar broker may send change log entries to
    /// in advance. Each may hold a few rows of any size.
    #[must_use]
    pub const fn streaming_readers(self) -> usize {
        self.0 / (64 << 20)
    }

    /// The number of logical replicas that read a backlog at the same moment. Each read may return a
    /// row of any size.
    #[must_use]
    pub fn replica_reads(self) -> usize {
        (self.0 / (256 << 20)).max(1)
    }

    /// The limit for change log reads on behalf of other nodes.
    #[must_use]
    pub const fn peer_reads(self) -> Self {
        Self(self.0 / 8)
    }

    /// The number of dump ranges that the node reads concurrently. Each holds several rows of any
    /// size. There are at least two, so that the next range opens while one is delivered.
    #[must_use]
    pub fn dump_ranges(self) -> u32 {
        u32::try_from(self.0 / (64 << 20)).map_or(u32::MAX, |count| count.max(2))
    }

    /// Dump ranges and Pulsar readers read ahead only while their batches are at most this large.
    /// Larger batches count against [`Self::large_rows`].
    #[must_use]
    pub const fn large_batch(self) -> usize {
        self.0 / 128
    }

    /// Bytes that another node may send in advance on one stream, such as a forwarded session.
    #[must_use]
    pub const fn peer_window(self) -> usize {
        self.0 / 4_096
    }

    /// The resident size that the node aims to stay below. The margin absorbs the growth between
    /// two measurements.
    #[must_use]
    pub const fn target(self) -> usize {
        self.0 / 10 * 9
    }

    /// Returns the ceiling for reserved bytes, given the measured resident size.
    ///
    /// Large rows are copied faster than memory is measured or consumers are evicted. Reads therefore
    /// leave room for the most that the copies of `users` can take.
    #[must_use]
    pub fn ceiling(self, resident: usize, reserved: usize, users: LargeRowUsers) -> usize {
        let measured = self
            .target()
            .saturating_sub(resident.saturating_sub(reserved));
        let left = match users.copies() {
            0 => measured,
            copies => measured.min(self.usable() - copies * self.large_rows()),
        };
        left.clamp(self.0 / 8, self.0 / 4 * 3)
    }

    /// Returns whether the memory that back-pressure cannot reduce leaves no room for more
    /// sessions.
    #[must_use]
    pub const fn is_full(self, resident: usize, reserved: usize) -> bool {
        resident.saturating_sub(reserved) > self.target()
    }

    /// Returns whether a read of `bytes` may start.
    ///
    /// Reads leave a quarter of the ceiling to new changes and to send buffers, which never wait. While admitted reads
    /// hold at most 1/32 of the limit, one more read is admitted regardless of its size. A row that is larger than the
    /// limit is therefore delivered, and other users of memory cannot starve the consumers.
    #[must_use]
    pub const fn admits(self, usage: Usage, ceiling: usize, bytes: usize) -> bool {
        usage.reserved.saturating_add(bytes) <= ceiling / 4 * 3 || usage.admitted <= self.0 / 32
    }
}

/// Returns how long a session may stall, given the recent evictions of its subscription. The time
/// doubles, so that a consumer that needs long for one message eventually completes it.
#[must_use]
pub fn stall_allowed(evictions: u32) -> Duration {
    let factor = 2_u32.saturating_pow(evictions);
    STALL_MIN.saturating_mul(factor).min(STALL_MAX)
}

/// Returns how long a sink or logical replica may keep a large row while others wait, given its recent
/// evictions. The time doubles without a bound, because a replica's statement can take any time.
#[must_use]
pub fn conversion_allowed(evictions: u32) -> Duration {
    STALL_MIN.saturating_mul(2_u32.saturating_pow(evictions))
}

/// A session that holds memory and waits for its consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stalled<T> {
    pub session: T,
    /// The time since the consumer last read or acknowledged a message.
    pub duration: Duration,
    /// The number of recent evictions of its subscription.
    pub evictions: u32,
    /// Whether the consumer is inside the node. A sink may collect a batch for minutes, so it is
    /// evicted only if no other session is stalled.
    pub is_local: bool,
}

/// Chooses the sessions to evict in the `round`th consecutive check that finds memory short,
/// counted from zero.
///
/// Sessions share their rows, so the memory that one eviction frees is unknown. The first round
/// evicts none, the second one session, and each later round twice as many.
#[must_use]
pub fn choose_evictions<T>(mut stalled: Vec<Stalled<T>>, round: u32) -> Vec<T> {
    stalled.retain(|it| it.duration >= STALL_MIN);
    if stalled.iter().any(|it| !it.is_local) {
        stalled.retain(|it| !it.is_local);
    }
    stalled.retain(|it| it.duration >= stall_allowed(it.evictions));
    stalled.sort_by_key(|it| std::cmp::Reverse(it.duration));
    let count = 2_usize.saturating_pow(round) / 2;
    let chosen = stalled.into_iter().take(count);
    chosen.map(|it| it.session).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const LIMIT: MemoryLimit = MemoryLimit(320 * MIB);

    #[test]
    fn the_ceiling_is_what_other_memory_leaves() {
        let users = LargeRowUsers::default();
        assert_eq!(LIMIT.ceiling(150 * MIB, 50 * MIB, users), 188 * MIB);
        assert_eq!(LIMIT.ceiling(0, 0, users), 240 * MIB);
        assert_eq!(LIMIT.ceiling(900 * MIB, 0, users), 40 * MIB);
        assert!(!LIMIT.is_full(320 * MIB, 100 * MIB));
        assert!(LIMIT.is_full(320 * MIB, 10 * MIB));
    }

    #[test]
    fn reads_leave_room_for_copies_after_a_large_row() {
        let users = |has_others| LargeRowUsers {
            has_sources: true,
            has_converters: has_others,
            has_dumps: has_others,
        };
        assert_eq!(LIMIT.ceiling(0, 0, users(false)), 176 * MIB);
        assert_eq!(LIMIT.ceiling(0, 0, users(true)), 80 * MIB);
        assert_eq!(LIMIT.ceiling(228 * MIB, 0, users(true)), 60 * MIB);
    }

    #[test]
    fn the_limit_for_a_row_is_the_smallest_that_has_room_for_it() {
        for bytes in [4 * MIB, 9 * MIB, 500 * MIB] {
            let limit = MemoryLimit::for_rows(bytes);
            assert_eq!(limit.large_rows(), bytes);
            assert!(MemoryLimit(limit.0 - 1).large_rows() < bytes);
        }
    }

    #[test]
    fn a_read_of_any_size_is_admitted_while_reads_hold_little() {
        let admits = |reserved, admitted, bytes| {
            let (reserved, admitted) = (reserved * MIB, admitted * MIB);
            LIMIT.admits(Usage { reserved, admitted }, 200 * MIB, bytes * MIB)
        };
        assert!(admits(100, 100, 50));
        assert!(!admits(100, 100, 51));
        assert!(admits(500, 1, 1_000));
        assert!(!admits(1_000, 1_000, 1));
    }

    #[test]
    fn sinks_and_dump_ranges_divide_their_shares() {
        let batches = [0, 2, 8, 1_000].map(|sinks| LIMIT.sink_batch(sinks));
        assert_eq!(batches, [8 * MIB, 8 * MIB, 2 * MIB, MIB / 4]);
        assert!(LIMIT.admits_dump_rows(0, 1_000 * MIB));
        assert!(LIMIT.admits_dump_rows(6 * MIB, 10 * MIB));
        assert!(!LIMIT.admits_dump_rows(6 * MIB, 11 * MIB));
    }

    #[test]
    fn sources_divide_their_shares() {
        let buffers = [0, 4, 1_000].map(|it| (LIMIT.receive_buffer(it), LIMIT.reorder_buffer(it)));
        assert_eq!(
            buffers,
            [(8 * MIB, 16 * MIB), (2 * MIB, 4 * MIB), (MIB / 4, MIB / 4)]
        );
        let rows =
            [128, 256, 512, 1_088, 4_096].map(|mib| MemoryLimit(mib * MIB).row_default() / MIB);
        assert_eq!(rows, [4, 12, 28, 64, 64]);
    }

    #[test]
    fn a_quorum_must_have_room_for_all_jobs() {
        let jobs = JobCounts {
            sources: 40,
            sinks: 8,
            replicas: 12,
        };
        assert_eq!(
            [1, 3, 5].map(|nodes| jobs.limit_min(nodes).0 / MIB),
            [352, 208, 160]
        );
    }

    #[test]
    fn a_blocked_source_keeps_its_turn_only_for_a_large_row_while_memory_is_short() {
        let turn = |millis, mib| TurnState {
            held_for: Duration::from_millis(millis),
            row_bytes: mib * MIB,
        };
        let revokes = |resident, all: &[TurnState]| LIMIT.revokes_turn(resident * MIB, all[0], all);
        assert!(!revokes(0, &[turn(10, 0)]));
        assert!(!revokes(300, &[turn(1_000, 0)]));
        assert!(revokes(300, &[turn(5_000, 0)]));
        assert!(revokes(200, &[turn(1_000, 30)]));
        assert!(!revokes(200, &[turn(1_000, 30), turn(2_000, 30)]));
        assert!(revokes(200, &[turn(1_000, 30), turn(60_000, 30)]));
        assert!(!revokes(300, &[turn(60_000, 30)]));
    }

    #[test]
    fn the_longest_stalled_sessions_are_evicted_first_and_sinks_last() {
        let stalled = |session, seconds, evictions, is_local| Stalled {
            session,
            duration: Duration::from_secs(seconds),
            evictions,
            is_local,
        };
        let all = vec![
            stalled("active", 1, 0, false),
            stalled("stalled", 6, 0, false),
            stalled("evicted before", 9, 1, false),
            stalled("longest", 7, 0, false),
            stalled("sink", 60, 0, true),
        ];
        assert_eq!(choose_evictions(all.clone(), 0), [""; 0]);
        assert_eq!(choose_evictions(all.clone(), 1), ["longest"]);
        assert_eq!(choose_evictions(all, 99), ["longest", "stalled"]);
        let rest = vec![stalled("active", 1, 0, false), stalled("sink", 60, 0, true)];
        assert_eq!(choose_evictions(rest, 1), ["sink"]);
        assert_eq!(stall_allowed(u32::MAX), STALL_MAX);
    }

    #[test]
    fn a_tail_cache_grows_with_its_readers_and_keeps_an_awaited_group() {
        let mib = |total, lagging| {
            LogReaders { total, lagging }.tail_cache_bytes(16 << 20, 5 << 20) >> 20
        };
        assert_eq!([0, 1, 3, 9].map(|all| mib(all, all)), [2, 2, 6, 16]);
        assert_eq!([mib(1, 0), mib(3, 2), mib(9, 0)], [7, 11, 16]);
    }
}
