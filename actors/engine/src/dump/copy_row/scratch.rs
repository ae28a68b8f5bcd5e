//! A scratch buffer in which a typical row is assembled before it is appended to the batch in one
//! copy.
//!
//! A row consists of about a dozen short pieces, for which the overhead of a variable-length copy
//! dominates. Short pieces are therefore copied as fixed-size blocks. Source and destination both
//! have valid bytes after the piece, and the next piece overwrites the excess. The buffer is small
//! enough to stay in the CPU cache.

/// Size of a fixed-size block copy.
pub(super) const BLOCK_BYTES: usize = 32;

/// Larger rows do not benefit from block copies, because their values are long.
const ROW_BYTES_MAX: usize = 4_096;

/// A buffer for one row.
#[derive(Debug)]
pub(super) struct Scratch {
    bytes: Box<[u8]>,
    length: usize,
}

impl Scratch {
    pub(super) fn new() -> Self {
        Self {
            bytes: vec![0; ROW_BYTES_MAX + BLOCK_BYTES].into_boxed_slice(),
            length: 0,
        }
    }

    pub(super) const fn fits(row_bytes: usize) -> bool {
        row_bytes <= ROW_BYTES_MAX
    }

    /// Starts a new row. Its total size must satisfy [`Self::fits`].
    #[inline]
    pub(super) fn begin(&mut self) {
        self.length = 0;
    }

    /// Appends the first `count` bytes of `from`. May read the bytes of `from` that follow them.
    #[inline]
    pub(super) fn put(&mut self, from: &[u8], count: usize) {
        let to = self.bytes.get_mut(self.length..).unwrap_or_default();
        if count <= BLOCK_BYTES
            && let (Some(to), Some(from)) = (to.first_chunk_mut(), from.first_chunk())
        {
            let to: &mut [u8; BLOCK_BYTES] = to;
            *to = *from;
        } else if let (Some(to), Some(from)) = (to.get_mut(..count), from.get(..count)) {
            to.copy_from_slice(from);
        }
        self.length += count;
    }

    /// Appends a tag and a varint length below 2^14. Every length in a row that fits this buffer is
    /// that small.
    #[inline]
    pub(super) fn put_length(&mut self, tag: u8, length: usize) {
        let mut bytes = [0; BLOCK_BYTES];
        bytes[0] = tag;
        if length < 0x80 {
            bytes[1] = low_bits(length);
            self.put(&bytes, 2);
        } else {
            bytes[1] = low_bits(length) | 0x80;
            bytes[2] = low_bits(length >> 7);
            self.put(&bytes, 3);
        }
    }

    /// Overwrites a byte that was already appended.
    #[inline]
    pub(super) fn set(&mut self, at: usize, byte: u8) {
        if let Some(target) = self.bytes.get_mut(at) {
            *target = byte;
        }
    }

    #[inline]
    pub(super) const fn length(&self) -> usize {
        self.length
    }

    #[inline]
    pub(super) fn row(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }
}

/// The lowest seven bits.
#[expect(clippy::cast_possible_truncation, reason = "seven bits fit")]
const fn low_bits(value: usize) -> u8 {
    (value & 0x7F) as u8
}

/// Pads constant bytes to a whole number of blocks, so that they can be block-copied.
pub(super) fn padded(bytes: &[u8]) -> Box<[u8]> {
    let mut padded = bytes.to_vec();
    padded.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    padded.into_boxed_slice()
}
