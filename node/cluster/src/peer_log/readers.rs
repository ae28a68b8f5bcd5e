//! Tracks the positions of readers on other nodes, based on the credit that they return.
//!
//! If the slot is the durable source of truth, it must not advance past the position of a remote
//! reader: if this node fails, the next owner must be able to decode those changes again. A reader
//! without a subscription counts only while it is reading. Its position is not stored in the
//! cluster state.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pgcapture_engine::checkpoint::Checkpoint;
use tokio::sync::watch;

use super::credit::charge;

/// The readers on other nodes, by source. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RemoteReaders {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    sources: Mutex<BTreeMap<String, ReaderPositions>>,
}

/// The positions of one source's readers.
#[derive(Debug, Default)]
struct ReaderPositions {
    readers: BTreeMap<u64, Checkpoint>,
    /// The minimum of the readers' positions.
    low_watermark: watch::Sender<Option<Checkpoint>>,
}

/// Tracks one reader's position. Dropping it unregisters the reader.
#[derive(Debug)]
pub struct ReaderTracker {
    inner: Arc<Inner>,
    source: String,
    number: u64,
    sent: InFlight,
}

/// Batches that were sent but are not known to be consumed, each with its last checkpoint and its
/// cost in credit.
#[derive(Debug, Default)]
struct InFlight {
    batches: VecDeque<(Checkpoint, u64)>,
    /// Credit already returned toward the first batch.
    credit: u64,
}

impl RemoteReaders {
    /// Registers a reader that has consumed everything up to `at`.
    #[must_use]
    pub fn register(&self, source: &str, at: Checkpoint) -> ReaderTracker {
        let number = self.inner.change(source, |readers| {
            let last = readers.last_key_value();
            let number = last.map_or(0, |(number, _)| number.saturating_add(1));
            readers.insert(number, at);
            number
        });
        ReaderTracker {
            inner: Arc::clone(&self.inner),
            source: source.to_owned(),
            number,
            sent: InFlight::default(),
        }
    }

    /// Watches the position up to which all of a source's readers have consumed. It is `None` while
    /// there are no readers.
    #[must_use]
    pub fn low_watermark(&self, source: &str) -> watch::Receiver<Option<Checkpoint>> {
        let mut sources = self.inner.sources();
        let positions = sources.entry(source.to_owned()).or_default();
        positions.low_watermark.subscribe()
    }
}

impl Inner {
    /// Modifies a source's readers, and notifies the watchers if the minimum position changed.
    fn change<T>(
        &self,
        source: &str,
        change: impl FnOnce(&mut BTreeMap<u64, Checkpoint>) -> T,
    ) -> T {
        let mut sources = self.sources();
        let positions = sources.entry(source.to_owned()).or_default();
        let changed = change(&mut positions.readers);
        let least = positions.readers.values().min().copied();
        positions
            .low_watermark
            .send_if_modified(|before| std::mem::replace(before, least) != least);
        if positions.readers.is_empty() && positions.low_watermark.receiver_count() == 0 {
            sources.remove(source);
        }
        changed
    }

    /// Ignores lock poisoning, because a panic leaves the map consistent.
    fn sources(&self) -> MutexGuard<'_, BTreeMap<String, ReaderPositions>> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReaderTracker {
    /// Returns the checkpoint of the last entry sent, or the reader's start position.
    #[must_use]
    pub fn at(&self) -> Checkpoint {
        let sent = self.sent.batches.back().map(|(last, _)| *last);
        sent.unwrap_or_else(|| {
            let sources = self.inner.sources();
            let positions = sources.get(&self.source);
            let at = positions.and_then(|positions| positions.readers.get(&self.number));
            at.copied().unwrap_or_default()
        })
    }

    /// Records that a batch of `length` bytes, ending at the checkpoint `last`, was sent.
    pub fn sent(&mut self, last: Checkpoint, length: usize) {
        self.sent.batches.push_back((last, charge(length)));
    }

    /// Records credit that the reader returned, and advances its position accordingly.
    pub fn credited(&mut self, bytes: u64) {
        let Some(at) = self.sent.credited(bytes) else {
            return;
        };
        self.inner
            .change(&self.source, |readers| readers.insert(self.number, at));
    }
}

impl InFlight {
    /// Applies returned credit. Returns the last checkpoint of the last batch that is now fully
    /// consumed.
    fn credited(&mut self, bytes: u64) -> Option<Checkpoint> {
        self.credit = self.credit.saturating_add(bytes);
        let mut taken = None;
        while let Some((last, charge)) = self.batches.front().copied() {
            if charge > self.credit {
                break;
            }
            self.credit -= charge;
            self.batches.pop_front();
            taken = Some(last);
        }
        if self.batches.is_empty() {
            self.credit = 0;
        }
        taken
    }
}

impl Drop for ReaderTracker {
    fn drop(&mut self) {
        self.inner
            .change(&self.source, |readers| readers.remove(&self.number));
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::lsn::Lsn;

    use super::*;

    const fn at(lsn: u64) -> Checkpoint {
        Checkpoint::new(Lsn(lsn), 1)
    }

    #[test]
    fn the_slowest_reader_sets_the_low_watermark_until_it_leaves() {
        let readers = RemoteReaders::default();
        let mut least = readers.low_watermark("shop");
        let mut low_watermark = || *least.borrow_and_update();
        assert_eq!(low_watermark(), None);
        let mut slow = readers.register("shop", at(1));
        let mut fast = readers.register("shop", at(5));
        drop(readers.register("shop2", at(0)));
        assert_eq!(low_watermark(), Some(at(1)));
        slow.sent(at(7), 10_000);
        slow.sent(at(8), 10_000);
        slow.credited(15_000);
        assert_eq!(
            low_watermark(),
            Some(at(5)),
            "only the first batch is credited"
        );
        fast.sent(at(9), 1);
        fast.credited(charge(1));
        assert_eq!(low_watermark(), Some(at(7)));
        drop(slow);
        assert_eq!(low_watermark(), Some(at(9)));
        drop(fast);
        assert_eq!(low_watermark(), None);
        assert!(readers.inner.sources().contains_key("shop"), "watched");
        assert!(!readers.inner.sources().contains_key("shop2"));
    }

    #[test]
    fn excess_credit_is_not_carried_over() {
        let mut sent = InFlight::default();
        assert_eq!(sent.credited(1 << 20), None);
        sent.batches.push_back((at(3), 4_096));
        assert_eq!(sent.credited(4_095), None);
        assert_eq!(sent.credited(1), Some(at(3)));
    }
}
