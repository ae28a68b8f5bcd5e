//! Detects a consumer that repeatedly disconnects at the same large message.
//!
//! The consumer's gRPC library rejects messages above its configured size limit and ends the
//! stream. The program then reconnects and gets the same message. Neither side sees the whole
//! picture, so the problem would otherwise go unreported.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use pgcapture_engine::{checkpoint::Checkpoint, codes::gateway as codes};

use crate::cursors::SubscriptionId;

/// The default receive limit of gRPC libraries.
const GRPC_DEFAULT_BYTES_MAX: usize = 4 << 20;

/// Number of consecutive disconnects at the same message that triggers the warning. Fewer may have
/// other causes.
const WARN_AFTER_DISCONNECTS: u32 = 3;

/// Maximum number of tracked consumers. A stuck consumer reconnects soon and is tracked again.
const CONSUMERS_MAX: usize = 1_000;

/// Per subscription: the message at which its consumer last disconnected, and how often in a row.
#[derive(Debug, Default)]
pub(super) struct OversizeDetector(Mutex<BTreeMap<SubscriptionId, (Checkpoint, u32)>>);

impl OversizeDetector {
    /// Records the position and size of a disconnecting consumer's first unacknowledged message.
    /// Warns if the consumer is stuck on that message.
    pub(super) fn record_disconnect(
        &self,
        id: &SubscriptionId,
        first_open: Option<(Checkpoint, usize)>,
    ) {
        let Some((at, bytes)) = first_open.filter(|(_, bytes)| *bytes >= GRPC_DEFAULT_BYTES_MAX)
        else {
            self.lock().remove(id);
            return;
        };
        if self.count(id, at) != WARN_AFTER_DISCONNECTS {
            return;
        }
        let SubscriptionId { stream, consumer } = id;
        tracing::warn!(
            code = codes::TOO_LARGE_FOR_CONSUMER.code,
            stream,
            consumer,
            position = %at,
            bytes,
            "{}; next: {}",
            codes::TOO_LARGE_FOR_CONSUMER.title,
            codes::TOO_LARGE_FOR_CONSUMER.next
        );
    }

    /// Ignores poisoning: the map is changed by single calls, so a panic leaves it consistent.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<SubscriptionId, (Checkpoint, u32)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a disconnect at `at`. Returns the number of consecutive disconnects there.
    fn count(&self, id: &SubscriptionId, at: Checkpoint) -> u32 {
        let mut all = self.lock();
        if all.len() >= CONSUMERS_MAX && !all.contains_key(id) {
            all.pop_first();
        }
        let (checkpoint, count) = all.entry(id.clone()).or_insert((at, 0));
        if *checkpoint != at {
            (*checkpoint, *count) = (at, 0);
        }
        *count += 1;
        *count
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::lsn::Lsn;

    use super::*;

    #[test]
    fn repeated_disconnects_at_the_same_large_message_are_counted() {
        let (long, id) = (OversizeDetector::default(), SubscriptionId::default());
        let at = |lsn| Checkpoint::new(Lsn(lsn), 1);
        assert_eq!(
            [1, 1, 2, 2, 2].map(|lsn| long.count(&id, at(lsn))),
            [1, 2, 1, 2, 3]
        );
        long.record_disconnect(&id, Some((at(2), 100)));
        assert_eq!(
            long.count(&id, at(2)),
            1,
            "a disconnect at a small message must reset the count"
        );
    }
}
