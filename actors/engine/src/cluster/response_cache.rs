//! A cache of recent responses, which deduplicates retried proposals.
//!
//! A node that forwards a proposal may lose the response and not know whether the change was
//! applied. It then retries with the same request ID, and an already applied request gets its
//! cached response. The cache is part of the replicated state, so every node, including a new
//! leader, knows the same IDs.
//!
//! Rejections are not cached. A rejected request changed nothing, so it is safe to apply on a
//! retry.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::CommandResponse;

/// Number of cached responses. This is enough because a forwarding node gives up within
/// [`PROPOSAL_TIMEOUT_MAX`], and a cluster commits at most a few hundred changes per second.
pub const CACHED_RESPONSES_MAX: usize = 4_096;

/// By default, a proposal fails if it is not committed within this time, which is longer than two
/// elections.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest configurable proposal timeout. A later retry might no longer find its response in
/// the cache, and would be applied twice.
pub const PROPOSAL_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Identifies a proposal across retries. The proposer generates it at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub u128);

/// The most recent responses, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseCache {
    responses: BTreeMap<RequestId, CommandResponse>,
    order: VecDeque<RequestId>,
    /// Sequence number of the oldest response. Sequence numbers only increase.
    first: u64,
}

impl ResponseCache {
    /// Rebuilds the cache from stored rows, whose sequence numbers must be consecutive and
    /// ascending.
    #[must_use]
    pub fn restore(rows: impl IntoIterator<Item = (u64, RequestId, CommandResponse)>) -> Self {
        let mut window = Self::default();
        for (sequence, id, response) in rows {
            if window.order.is_empty() {
                window.first = sequence;
            }
            window.order.push_back(id);
            window.responses.insert(id, response);
        }
        window
    }

    /// Returns the cached response to a request, if any.
    #[must_use]
    pub fn find(&self, id: RequestId) -> Option<CommandResponse> {
        self.responses.get(&id).copied()
    }

    /// Caches a response. Returns its sequence number, and the sequence number of the evicted
    /// response, if any.
    pub fn record(&mut self, id: RequestId, response: CommandResponse) -> (u64, Option<u64>) {
        let sequence = self.first + self.order.len() as u64;
        self.order.push_back(id);
        self.responses.insert(id, response);
        if self.order.len() <= CACHED_RESPONSES_MAX {
            return (sequence, None);
        }
        let forgotten = self.first;
        self.first += 1;
        if let Some(oldest) = self.order.pop_front() {
            self.responses.remove(&oldest);
        }
        (sequence, Some(forgotten))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_evicts_the_oldest_response() {
        let mut window = ResponseCache::default();
        for id in 0..CACHED_RESPONSES_MAX as u128 {
            let (sequence, forgotten) = window.record(RequestId(id), CommandResponse::Done);
            assert_eq!((u128::from(sequence), forgotten), (id, None));
        }
        let (sequence, forgotten) = window.record(RequestId(u128::MAX), CommandResponse::Unchanged);
        assert_eq!(
            (sequence, forgotten),
            (CACHED_RESPONSES_MAX as u64, Some(0))
        );
        assert_eq!(window.find(RequestId(0)), None);
        assert_eq!(window.find(RequestId(1)), Some(CommandResponse::Done));
        assert_eq!(
            window.find(RequestId(u128::MAX)),
            Some(CommandResponse::Unchanged)
        );
    }

    #[test]
    fn a_restored_cache_keeps_its_responses_and_continues_numbering() {
        let rows =
            (7..10).map(|sequence| (sequence, RequestId(sequence.into()), CommandResponse::Done));
        let mut window = ResponseCache::restore(rows);
        assert_eq!(window.find(RequestId(8)), Some(CommandResponse::Done));
        assert_eq!(
            window.record(RequestId(1), CommandResponse::Done),
            (10, None)
        );
    }
}
