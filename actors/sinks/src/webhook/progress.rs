//! How far a batch has been delivered, and which of its events the next request may contain.
//!
//! After an error the runner drops the sink and its connector, and passes the same `Arc<Batch>` to
//! a new sink. A receiver stores no position, so this module keeps the progress in the meantime.
//! Losing the progress only causes repeats.

use std::{
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use pgcapture_engine::{lsn::PgTime, sink::event::Batch};

/// The batches whose last write failed. A sink writes one batch at a time, and each access removes
/// the entries of dropped batches, so there is at most one entry per sink.
static SUSPENDED: Mutex<Vec<(Weak<Batch>, Progress)>> = Mutex::new(Vec::new());

#[derive(Debug)]
pub(super) struct Progress {
    /// The number of leading events that the receiver has accepted.
    pub(super) written: usize,
    /// The end indexes of the requests whose boundaries are already fixed. The next request's end is last.
    ends: Vec<usize>,
    /// Distinguishes this batch from an equal one.
    nonce: u64,
    /// The time of writing in the events, which is the same for every attempt.
    pub(super) started: PgTime,
}

impl Progress {
    pub(super) const fn new(started: PgTime, nonce: u64) -> Self {
        Self {
            written: 0,
            ends: Vec::new(),
            nonce,
            started,
        }
    }

    /// Returns the events from which the next request takes a prefix, or `None` at the batch's end.
    pub(super) fn next(&self, event_count: usize) -> Option<Range<usize>> {
        let end = self.ends.last().copied().unwrap_or(event_count);
        (self.written < end).then_some(self.written..end)
    }

    /// Identifies the next request's place in the stream.
    pub(super) const fn occurrence(&self) -> u128 {
        (self.nonce as u128) << 64 | self.written as u128
    }

    /// Makes the next request end at `end`, in every attempt.
    pub(super) fn cut(&mut self, end: usize) {
        if self.ends.last() != Some(&end) {
            self.ends.push(end);
        }
    }

    /// Records that the receiver has accepted the request that was cut last.
    pub(super) fn accept(&mut self) {
        self.written = self.ends.pop().unwrap_or(self.written);
    }

    /// Halves the request that was cut last. Returns false if it has only one event.
    pub(super) fn split(&mut self) -> bool {
        let half = self.ends.last().map_or(0, |end| (end - self.written) / 2);
        if half > 0 {
            self.ends.push(self.written + half);
        }
        half > 0
    }

    /// Keeps the progress for the next write of `batch`.
    pub(super) fn suspend(self, batch: &Arc<Batch>) {
        suspended().push((Arc::downgrade(batch), self));
    }

    /// Returns the progress of `batch` if its last write failed.
    pub(super) fn resume(batch: &Arc<Batch>) -> Option<Self> {
        let mut entries = suspended();
        // A `Weak` keeps its allocation, so no other batch can have the same address.
        let index = entries
            .iter()
            .position(|(known, _)| known.as_ptr() == Arc::as_ptr(batch))?;
        Some(entries.swap_remove(index).1)
    }
}

fn suspended() -> MutexGuard<'static, Vec<(Weak<Batch>, Progress)>> {
    let mut entries = SUSPENDED.lock().unwrap_or_else(PoisonError::into_inner);
    entries.retain(|(batch, _)| batch.strong_count() > 0);
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_kept_only_for_the_same_batch_and_only_while_it_exists() {
        let (batch, equal) = (Arc::<Batch>::default(), Arc::default());
        Progress::new(PgTime(0), 7).suspend(&batch);
        assert!(Progress::resume(&equal).is_none());
        Progress::resume(&batch).unwrap().suspend(&batch);
        let dropped = Arc::downgrade(&batch);
        drop(batch);
        assert!(!suspended().iter().any(|(it, _)| it.ptr_eq(&dropped)));
    }
}
