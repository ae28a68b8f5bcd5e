//! Collects the WAL reader's messages into a batch for the decoder.
//!
//! The WAL reader builds every message in the same buffer, so a batch needs copies. The batch is
//! small enough to stay in the CPU cache, and a message that does not fit is never copied.

use std::ops::Range;

/// Maximum size of a batch: about a hundred narrow rows.
const BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Default)]
pub(super) struct MessageBuffer {
    bytes: Vec<u8>,
    messages: Vec<Range<usize>>,
}

impl MessageBuffer {
    /// Appends a copy of `message`. Returns `false` if it does not fit.
    #[inline]
    pub(super) fn push(&mut self, message: &[u8]) -> bool {
        let start = self.bytes.len();
        if start + message.len() > BYTES_MAX {
            return false;
        }
        self.bytes.extend_from_slice(message);
        self.messages.push(start..self.bytes.len());
        true
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = &[u8]> {
        let ranges = self.messages.iter();
        ranges.map(|range| self.bytes.get(range.clone()).unwrap_or_default())
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.messages.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_order_and_one_that_does_not_fit_is_rejected() {
        let mut buffer = MessageBuffer::default();
        assert!(buffer.push(b"one") && buffer.push(b"two"));
        assert!(!buffer.push(&[0; BYTES_MAX]));
        assert_eq!(Vec::from_iter(buffer.messages()), [b"one", b"two"]);
        buffer.clear();
        assert!(buffer.push(&[0; BYTES_MAX]));
        assert_eq!(buffer.messages().count(), 1);
    }
}
