//! The layout of the spill file, which holds the changes of open transactions that exceed the
//! reorder buffer.
//!
//! Each spill appends the whole buffer as one *run*, so all changes of a run precede those of the
//! next. A committed transaction is therefore read back one run at a time, with no more memory than
//! the buffer had.

use std::{collections::VecDeque, ops::Range};

/// The changes of one transaction or subtransaction in one run.
#[derive(Clone, Debug)]
pub(super) struct Extent {
    /// The offset of the run in the file.
    pub(super) run: u64,
    pub(super) bytes: Range<u64>,
    /// The file is never synced, so only a checksum reveals a failed write.
    pub(super) checksum: u32,
}

/// The unsent extents of a committed transaction and its subtransactions, in file order.
#[derive(Debug, Default)]
pub(super) struct Spilled(VecDeque<Extent>);

impl Spilled {
    pub(super) fn new(mut extents: Vec<Extent>) -> Self {
        extents.sort_unstable_by_key(|extent| extent.bytes.start);
        Self(extents.into())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn byte_count(&self) -> u64 {
        self.0.iter().map(|it| it.bytes.end - it.bytes.start).sum()
    }

    /// Returns the file range with this transaction's changes in the next run (one spilled buffer).
    pub(super) fn next_range(&self) -> Option<Range<u64>> {
        let first = self.0.front()?;
        let last = self.0.iter().take_while(|it| it.run == first.run).last()?;
        Some(first.bytes.start..last.bytes.end)
    }

    /// Removes the extents of the next run, and returns their parts of `bytes`, which is the content
    /// of [`Self::next_range`].
    pub(super) fn take_run<'a>(&mut self, bytes: &'a [u8]) -> Option<Vec<&'a [u8]>> {
        let Range { start, end } = self.next_range()?;
        let count = self.0.partition_point(|it| it.bytes.end <= end);
        let offset = |at: u64| usize::try_from(at - start).ok();
        let part = |it: Extent| {
            let part = bytes.get(offset(it.bytes.start)?..offset(it.bytes.end)?)?;
            (crc32c::crc32c(part) == it.checksum).then_some(part)
        };
        self.0.drain(..count).map(part).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_are_read_run_by_run_and_damage_is_noticed() {
        let extent = |run, bytes, content: &[u8]| Extent {
            run,
            bytes,
            checksum: crc32c::crc32c(content),
        };
        let mut spilled = Spilled::new(vec![
            extent(0, 4..6, b"ef"),
            extent(6, 6..7, b"g"),
            extent(0, 1..2, b"b"),
        ]);
        assert_eq!(spilled.next_range(), Some(1..6));
        assert_eq!(spilled.take_run(b"bcdef").unwrap().concat(), b"bef");
        assert_eq!(spilled.next_range(), Some(6..7));
        assert_eq!(spilled.take_run(b"\0"), None);
    }
}
