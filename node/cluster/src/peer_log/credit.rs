//! Credit-based flow control for change log readers on other nodes.
//!
//! The reader grants credit in bytes, and immediately moves everything it receives into its own
//! queue. A slow reader therefore costs one window of memory and does not block other streams on
//! the same connection. This module does no I/O.

/// The bytes that may be in flight to one reader. This allows 10 GB/s at 0.2 ms of latency between
/// nodes, and 1 GB/s at 2 ms. A thousand stalled readers hold at most 2 GiB.
pub const READ_WINDOW_BYTES: u64 = 2 << 20;

/// The minimum credit that a batch costs, which bounds the number of batches in flight.
pub const BATCH_CHARGE_MIN: u64 = 4 << 10;

/// Credit is returned in portions of at least this size, so that one message covers many batches.
pub const CREDIT_PORTION_BYTES: u64 = READ_WINDOW_BYTES / 4;

/// The cap on credit, which keeps the sum far from overflow. pgcapture's own readers never grant
/// more.
pub const CREDIT_MAX: u64 = 1 << 30;

/// The maximum number of messages in flight: batches, probe responses and the end of the stream.
pub const MESSAGES_WAITING_MAX: usize = (READ_WINDOW_BYTES / BATCH_CHARGE_MIN) as usize + 16;

/// Returns the credit that a batch of `length` bytes costs.
#[must_use]
pub fn charge(length: usize) -> u64 {
    (length as u64).max(BATCH_CHARGE_MIN)
}

/// The sender's remaining credit, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Allowance(i64);

impl Allowance {
    #[must_use]
    pub fn new(granted: u64) -> Self {
        let mut allowance = Self(0);
        allowance.grant(granted);
        allowance
    }

    /// Adds credit, up to `CREDIT_MAX`.
    pub fn grant(&mut self, bytes: u64) {
        let most = i64::try_from(CREDIT_MAX).unwrap_or(i64::MAX);
        let bytes = i64::try_from(bytes).unwrap_or(most).min(most);
        self.0 = self.0.saturating_add(bytes).min(most);
    }

    /// Returns whether a batch may be sent. A batch may exceed the remaining credit and is then
    /// charged in full, so that the largest row fits through any window.
    #[must_use]
    pub const fn is_open(self) -> bool {
        self.0 > 0
    }

    /// Deducts the cost of a batch.
    pub fn spend(&mut self, length: usize) {
        let bytes = i64::try_from(charge(length)).unwrap_or(i64::MAX);
        self.0 = self.0.saturating_sub(bytes);
    }
}

/// Credit that the reader has consumed and not yet returned to the sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwedCredit(u64);

impl OwedCredit {
    /// Adds the cost of a consumed batch.
    pub fn take(&mut self, length: usize) {
        self.0 = self.0.saturating_add(charge(length));
    }

    /// Returns the owed credit if it is large enough to justify a message.
    #[must_use]
    pub const fn portion(self) -> Option<u64> {
        if self.0 >= CREDIT_PORTION_BYTES {
            Some(self.0)
        } else {
            None
        }
    }

    /// Returns any owed credit, however small. Used when the stream is idle.
    #[must_use]
    pub const fn all(self) -> Option<u64> {
        if self.0 > 0 { Some(self.0) } else { None }
    }

    /// Subtracts credit that was returned to the sender.
    pub fn granted(&mut self, bytes: u64) {
        self.0 = self.0.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_a_window_and_one_batch_is_in_flight() {
        for length in [0, 1, 4_096, 100_000, 5_000_000] {
            let mut allowance = Allowance::new(READ_WINDOW_BYTES);
            let (mut sent, mut count) = (0, 0);
            while allowance.is_open() {
                allowance.spend(length);
                sent += length as u64;
                count += 1;
            }
            assert!(sent < READ_WINDOW_BYTES + length as u64 + 1);
            assert!(count <= MESSAGES_WAITING_MAX, "{count} of {length}");
        }
    }

    #[test]
    fn a_reader_that_keeps_up_never_starves_the_sender() {
        let mut allowance = Allowance::new(READ_WINDOW_BYTES);
        let mut owed = OwedCredit::default();
        for step in 0..10_000_usize {
            assert!(allowance.is_open(), "{step}");
            let length = step * 7_919 % 300_000;
            allowance.spend(length);
            owed.take(length);
            if let Some(portion) = owed.portion() {
                owed.granted(portion);
                allowance.grant(portion);
            }
        }
    }

    #[test]
    fn extreme_values_from_a_peer_do_not_overflow() {
        let mut allowance = Allowance::new(u64::MAX);
        allowance.grant(u64::MAX);
        allowance.spend(usize::MAX);
        assert!(!allowance.is_open());
        allowance.spend(usize::MAX);
        assert!(!allowance.is_open());
    }
}
