//! Gateway limits, with the reason for each value.

use std::time::Duration;

use crate::memory::MemoryBudget;

/// Minimum share of the in-flight memory per session, regardless of the session count. It lets a
/// burst of small rows through without a pause.
const SHARE_BYTES_MIN: usize = 64 * 1024;

/// Maximum share per session. More in-flight data does not increase throughput.
const SHARE_BYTES_MAX: usize = 16 << 20;

/// Total bytes that sessions copy from the change log for their connections if all of them send at
/// once.
const SENDING_BYTES_MAX: usize = 32 << 20;

/// Number of send buffers that one session holds at a time: one being built, two queued, and two in the connection.
const COPIES: usize = 5;

/// Minimum bytes copied into one send buffer, unless there is less to send. Below it, the per-message overhead
/// outweighs the cost of the bytes.
const COPY_BYTES_MIN: usize = 4 * 1024;

/// Maximum length of a new consumer's name, which is stored on every node and labels its metrics.
pub(super) const CONSUMER_NAME_BYTES_MAX: usize = 255;

/// Limits of a node's gateway.
#[derive(Clone, Debug)]
pub struct GatewayLimits {
    /// Maximum number of concurrent sessions. An idle session uses about 15 KiB.
    pub sessions_max: usize,
    /// Maximum number of subscriptions, connected or not. Each has a cursor in the node's store.
    pub subscriptions_max: usize,
    /// Maximum number of unacknowledged messages per session. The default of 5,000 matches the
    /// receiver queue size of the Go gateway's consumers.
    pub unacked_max: u32,
    /// Maximum bytes of unacknowledged rows across all sessions. Each session gets an equal share,
    /// and at least 64 KiB.
    pub in_flight_bytes_max: usize,
    /// A consumer must send its `init` message within this time.
    pub init_deadline: Duration,
    /// How long an opening session waits for a change log that is unavailable. The default is
    /// several times longer than another node needs to take over a source. After the timeout the
    /// client reconnects, possibly to a node with newer information.
    pub open_timeout: Duration,
    /// Acknowledgement timeout for sessions that do not request one. `None` means no timeout, so
    /// that old consumers may take as long as they need.
    pub ack_timeout: Option<Duration>,
    /// How long a draining session waits for the acknowledgements of delivered messages.
    pub drain_grace: Duration,
    /// The node's memory budget. A small budget lowers `in_flight_bytes_max` and the size of the send buffers.
    pub memory: MemoryBudget,
}

impl Default for GatewayLimits {
    fn default() -> Self {
        Self {
            sessions_max: 20_000,
            subscriptions_max: 20_000,
            unacked_max: 5_000,
            in_flight_bytes_max: 256 << 20,
            init_deadline: Duration::from_secs(5),
            open_timeout: Duration::from_secs(10),
            ack_timeout: None,
            drain_grace: Duration::from_secs(1),
            memory: MemoryBudget::default(),
        }
    }
}

impl GatewayLimits {
    /// Returns the bytes that each of `session_count` sessions may hold.
    #[must_use]
    pub fn share(&self, session_count: usize) -> usize {
        let total = self
            .in_flight_bytes_max
            .min(self.memory.limit().in_flight());
        (total / session_count.max(1)).clamp(SHARE_BYTES_MIN, SHARE_BYTES_MAX)
    }

    /// Returns the bytes that each of `session_count` sessions copies at a time. The last row may
    /// exceed this limit.
    #[must_use]
    pub fn copied_at_once(&self, session_count: usize) -> usize {
        let total = SENDING_BYTES_MAX.min(self.memory.limit().send_buffers());
        let each = total / COPIES / session_count.max(1);
        each.max(COPY_BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::log::batch::BATCH_BYTES_TARGET;

    use super::*;

    #[test]
    fn the_copy_budget_per_session_shrinks_as_sessions_increase() {
        let limits = GatewayLimits::default();
        assert!(
            limits.copied_at_once(0) > BATCH_BYTES_TARGET,
            "the budget must fit a whole batch"
        );
        assert!(limits.copied_at_once(20) > BATCH_BYTES_TARGET);
        assert!(500 * COPIES * limits.copied_at_once(500) <= SENDING_BYTES_MAX);
        assert_eq!(limits.copied_at_once(20_000), COPY_BYTES_MIN);
    }
}
