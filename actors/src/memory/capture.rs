//! Divides the memory for capture among the sources that a node reads.
//!
//! Each source gets an equal share for its buffers. To hold a large row, a source needs a *turn*, which is a permit
//! from a pool that all sources share. Sources never wait for a consumer.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use pgcapture_engine::memory::{MemoryLimit, TurnState, WAIT_TOLERATED};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};

use super::{recent_rows::RecentRows, units::units_of};

/// The sources of one node.
#[derive(Debug)]
pub(crate) struct Captures {
    limit: MemoryLimit,
    pub(super) recent_rows: RecentRows,
    source_count: AtomicUsize,
    room: Arc<Semaphore>,
    next_id: AtomicU64,
    turns: Mutex<BTreeMap<u64, Holder>>,
}

#[derive(Debug)]
struct Holder {
    since: Instant,
    row_bytes: usize,
    is_revoked: Arc<AtomicBool>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Holder {
    fn state(&self) -> TurnState {
        TurnState {
            held_for: self.since.elapsed(),
            row_bytes: self.row_bytes,
        }
    }
}

impl Captures {
    pub(super) fn new(limit: MemoryLimit) -> Self {
        Self {
            limit,
            recent_rows: RecentRows::default(),
            source_count: AtomicUsize::new(0),
            room: Arc::new(Semaphore::new(units_of(limit.captured_rows()) as usize)),
            next_id: AtomicU64::new(0),
            turns: Mutex::default(),
        }
    }

    pub(crate) fn share(self: &Arc<Self>) -> CaptureShare {
        self.source_count.fetch_add(1, Relaxed);
        CaptureShare(Arc::new(Source(Arc::clone(self))))
    }

    /// Revokes the turns of blocked sources, so that waiting sources can proceed. See [`MemoryLimit::revokes_turn`].
    pub(super) fn revoke_turns(&self, resident: usize) {
        let mut turns = self.turns();
        let all: Vec<_> = turns.values().map(Holder::state).collect();
        for holder in turns.values_mut() {
            if self.limit.revokes_turn(resident, holder.state(), &all) {
                holder.permit = None;
                holder.is_revoked.store(true, Relaxed);
            }
        }
    }

    async fn take_turn(self: Arc<Self>, bytes: usize, row_bytes: usize) -> CaptureTurn {
        self.recent_rows.record(self.limit, row_bytes);
        let units = units_of(bytes.min(self.limit.captured_rows()));
        let mut acquire = pin!(Arc::clone(&self.room).acquire_many_owned(units));
        let permit = match timeout(WAIT_TOLERATED, &mut acquire).await {
            Ok(permit) => permit,
            Err(_elapsed) => {
                metrics::counter!("pgcapture_memory_waits_total").increment(1);
                acquire.await
            }
        };
        let (id, is_revoked) = (self.next_id.fetch_add(1, Relaxed), Arc::default());
        let holder = Holder {
            since: Instant::now(),
            row_bytes,
            is_revoked: Arc::clone(&is_revoked),
            permit: Some(permit.expect("the semaphore is never closed")),
        };
        self.turns().insert(id, holder);
        CaptureTurn {
            captures: self,
            id,
            is_revoked,
        }
    }

    /// Ignores poisoning: each change to the map is a single call, so a panic leaves it consistent.
    fn turns(&self) -> MutexGuard<'_, BTreeMap<u64, Holder>> {
        self.turns.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One source's share of the memory for capture. The source is counted in the division until the last clone is dropped.
/// The default has no limit.
#[derive(Clone, Debug)]
pub struct CaptureShare(Arc<Source>);

#[derive(Debug)]
struct Source(Arc<Captures>);

impl Drop for Source {
    fn drop(&mut self) {
        self.0.source_count.fetch_sub(1, Relaxed);
    }
}

impl Default for CaptureShare {
    fn default() -> Self {
        Arc::new(Captures::new(MemoryLimit::NONE)).share()
    }
}

impl CaptureShare {
    /// See [`MemoryLimit::receive_buffer`].
    pub(crate) fn receive_bytes(&self) -> usize {
        let captures = self.captures();
        captures
            .limit
            .receive_buffer(captures.source_count.load(Relaxed))
    }

    /// See [`MemoryLimit::reorder_buffer`].
    pub(crate) fn reorder_bytes(&self) -> usize {
        let captures = self.captures();
        captures
            .limit
            .reorder_buffer(captures.source_count.load(Relaxed))
    }

    /// Waits until the source may receive a message of `bytes`. The source must hold no other turn.
    pub(crate) fn message_turn(&self, bytes: usize) -> impl Future<Output = CaptureTurn> + use<> {
        Arc::clone(self.captures()).take_turn(bytes, bytes)
    }

    /// Waits until the source may decode WAL. The source must hold no other turn.
    pub(crate) async fn wal_turn(&self) -> CaptureTurn {
        let captures = Arc::clone(self.captures());
        let bytes = captures.limit.wal_turn();
        captures.take_turn(bytes, 0).await
    }

    fn captures(&self) -> &Arc<Captures> {
        &self.0.0
    }
}

/// Allows a source to hold a large row. Keep it until the change log has accepted the row.
#[derive(Debug)]
pub(crate) struct CaptureTurn {
    captures: Arc<Captures>,
    id: u64,
    is_revoked: Arc<AtomicBool>,
}

impl CaptureTurn {
    /// Records that the source now holds a large row.
    pub(crate) fn record_large_row(&self, bytes: usize) {
        self.captures.recent_rows.record(self.captures.limit, bytes);
        if let Some(holder) = self.captures.turns().get_mut(&self.id) {
            holder.row_bytes = bytes;
        }
    }

    /// Returns whether the source needs a new turn before its next row.
    pub(crate) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Relaxed)
    }
}

impl Drop for CaptureTurn {
    fn drop(&mut self) {
        self.captures.turns().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MIB: usize = 1 << 20;
    const WAIT: Duration = Duration::from_secs(5);

    /// Returns a pool with room for 16 MiB of large rows.
    fn captures() -> Arc<Captures> {
        Arc::new(Captures::new(MemoryLimit(192 * MIB)))
    }

    #[test]
    fn a_share_grows_when_another_source_stops() {
        let captures = captures();
        let (first, second) = (captures.share(), captures.share());
        assert_eq!(first.reorder_bytes(), 4 * MIB);
        drop(second);
        assert_eq!(first.reorder_bytes(), 8 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_source_holds_up_the_others_only_while_memory_is_short() {
        let captures = captures();
        let blocked = captures.share().message_turn(16 * MIB).await;
        let mut next = pin!(captures.share().message_turn(MIB));
        assert!(timeout(WAIT, &mut next).await.is_err());
        captures.revoke_turns(192 * MIB);
        assert!(timeout(WAIT, &mut next).await.is_err());
        captures.revoke_turns(64 * MIB);
        assert!(timeout(WAIT, &mut next).await.is_ok());
        assert!(blocked.is_revoked());
    }

    #[tokio::test(start_paused = true)]
    async fn a_wal_reader_keeps_its_turn_only_for_a_large_row() {
        let captures = captures();
        let share = captures.share();
        let (small, large) = (share.wal_turn().await, share.wal_turn().await);
        large.record_large_row(MIB);
        assert!(timeout(WAIT, share.wal_turn()).await.is_err());
        captures.revoke_turns(192 * MIB);
        assert!(small.is_revoked() && !large.is_revoked());
        assert!(timeout(WAIT, share.wal_turn()).await.is_ok());
    }
}
