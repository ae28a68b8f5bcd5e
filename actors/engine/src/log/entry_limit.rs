//! The adaptive size limit for the entries of a Pulsar topic.
//!
//! A broker announces its own limit. A topic policy may set a lower one, which is discovered only
//! when an entry is rejected.

/// The part of the broker's message size limit that is reserved for the frame around an entry.
const FRAME_BYTES: usize = 16 << 10;

/// A rejected entry is retried in smaller pieces, down to this size.
const BYTES_MIN: usize = 512;

/// A limit that shrinks after a rejection and later grows again, because the topic policy may be
/// lifted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryLimit {
    announced: usize,
    current: usize,
}

impl EntryLimit {
    /// Starts from the message size limit that the broker has announced.
    #[must_use]
    pub fn new(message_bytes_max: usize) -> Self {
        let announced = message_bytes_max.saturating_sub(FRAME_BYTES);
        let announced = announced.max(message_bytes_max / 2);
        Self {
            announced,
            current: announced,
        }
    }

    /// Returns the largest payload to send.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.current
    }

    /// Returns whether a rejection has lowered the limit.
    #[must_use]
    pub const fn is_reduced(&self) -> bool {
        self.current < self.announced
    }

    /// Records that a payload of `bytes` was rejected. Returns `false` if smaller pieces are not
    /// worth trying.
    pub const fn shrink(&mut self, bytes: usize) -> bool {
        let can_shrink = bytes / 2 >= BYTES_MIN;
        if can_shrink {
            self.current = bytes / 2;
        }
        can_shrink
    }

    /// Doubles the limit, up to the broker's.
    pub fn grow(&mut self) {
        self.current = self.current.saturating_mul(2).min(self.announced);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frame_takes_at_most_half_of_a_small_limit() {
        assert_eq!(EntryLimit::new(1 << 20).bytes(), (1 << 20) - FRAME_BYTES);
        assert_eq!(EntryLimit::new(2048).bytes(), 1024);
    }

    #[test]
    fn the_limit_shrinks_to_a_minimum_and_grows_back() {
        let mut limit = EntryLimit::new(8192);
        assert!(limit.shrink(1500));
        assert!(!limit.shrink(750));
        assert_eq!((limit.bytes(), limit.is_reduced()), (750, true));
        (0..3).for_each(|_| limit.grow());
        assert_eq!((limit.bytes(), limit.is_reduced()), (4096, false));
    }
}
