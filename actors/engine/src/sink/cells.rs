//! The values of a row, packed into one allocation.
//!
//! A batch can have hundreds of thousands of rows. Copying the values frees the stream's frames,
//! which repeat every column's name and type, and needs no reference count per value.

use std::fmt;

/// One value of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cell<'a> {
    /// The stream does not have the value: an unchanged TOASTed value in a new row, or a column
    /// outside the replica identity in an old row.
    Absent,
    Null,
    /// The type's binary format.
    Binary(&'a [u8]),
    /// The type's text format, in UTF-8. Any type can arrive in this format.
    Text(&'a [u8]),
}

const ABSENT: u8 = 0;
const NULL: u8 = 1;
const BINARY: u8 = 2;
const TEXT: u8 = 3;

/// An entry of the directory has a cell's kind, and the 40-bit offset at which its value starts.
const ENTRY_BYTES: usize = 6;
type Entry = [u8; ENTRY_BYTES];

#[inline]
const fn entry(kind: u8, offset: usize) -> Entry {
    let [a, b, c, d, e, ..] = (offset as u64).to_le_bytes();
    [kind, a, b, c, d, e]
}

#[inline]
const fn offset(&[_, a, b, c, d, e]: &Entry) -> usize {
    u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]) as usize
}

/// A directory with one entry per cell, followed by the values.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Cells(Box<[u8]>);

impl Cells {
    #[inline]
    fn directory(&self) -> &[Entry] {
        let (entries, _) = self.0.as_chunks();
        let count = entries.first().map_or(0, offset) / ENTRY_BYTES;
        entries.get(..count).unwrap_or_default()
    }

    #[must_use]
    #[inline]
    pub fn len(&self) -> usize {
        self.directory().len()
    }

    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    #[inline]
    pub fn get(&self, index: usize) -> Option<Cell<'_>> {
        let (entry, later) = self.directory().get(index..)?.split_first()?;
        let end = later.first().map_or(self.0.len(), offset);
        let value = self.0.get(offset(entry)..end)?;
        Some(match entry {
            [BINARY, ..] => Cell::Binary(value),
            [TEXT, ..] => Cell::Text(value),
            [NULL, ..] => Cell::Null,
            _ => Cell::Absent,
        })
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Cell<'_>> {
        (0..self.len()).filter_map(|index| self.get(index))
    }

    #[must_use]
    #[inline]
    pub fn has_absent(&self) -> bool {
        self.directory().iter().any(|[kind, ..]| *kind == ABSENT)
    }

    #[must_use]
    #[inline]
    pub fn has_null(&self) -> bool {
        self.directory().iter().any(|[kind, ..]| *kind == NULL)
    }
}

impl fmt::Debug for Cells {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<'a> FromIterator<Cell<'a>> for Cells {
    fn from_iter<I: IntoIterator<Item = Cell<'a>>>(cells: I) -> Self {
        let cells = Vec::from_iter(cells);
        let mut builder = CellsBuilder::new(cells.len(), 0);
        cells.into_iter().for_each(|cell| builder.push(cell));
        builder.finish()
    }
}

/// Builds [`Cells`] whose number is known in advance.
pub(super) struct CellsBuilder {
    bytes: Vec<u8>,
    /// The indexes of the cells that have not been pushed.
    remaining: std::ops::Range<usize>,
}

impl CellsBuilder {
    /// If `value_bytes` is the total size of the values, the row is allocated only once.
    #[inline]
    pub(super) fn new(count: usize, value_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(count * ENTRY_BYTES + value_bytes);
        bytes.resize(count * ENTRY_BYTES, 0);
        Self {
            bytes,
            remaining: 0..count,
        }
    }

    #[inline]
    pub(super) fn push(&mut self, cell: Cell<'_>) {
        let (kind, value) = match cell {
            Cell::Absent => (ABSENT, &[][..]),
            Cell::Null => (NULL, &[][..]),
            Cell::Binary(value) => (BINARY, value),
            Cell::Text(value) => (TEXT, value),
        };
        let start = self.bytes.len();
        let (entries, _) = self.bytes.as_chunks_mut();
        let slot = self.remaining.next().and_then(|at| entries.get_mut(at));
        *slot.expect("a row has no more cells than announced") = entry(kind, start);
        self.bytes.extend_from_slice(value);
    }

    #[inline]
    pub(super) fn finish(self) -> Cells {
        assert!(self.remaining.is_empty(), "a row lacks announced cells");
        Cells(self.bytes.into_boxed_slice())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn cells_are_read_as_they_were_written(
            values in vec((0..4_usize, vec(any::<u8>(), 0..300)), 0..40),
        ) {
            let cells = values.iter().map(|(kind, value)| {
                [Cell::Absent, Cell::Null, Cell::Binary(value), Cell::Text(value)][*kind]
            });
            let written: Vec<_> = cells.collect();
            let packed = Cells::from_iter(written.clone());
            prop_assert_eq!(&Vec::from_iter(packed.iter()), &written);
            prop_assert_eq!(packed.get(written.len()), None);
            prop_assert_eq!(packed.is_empty(), written.is_empty());
            prop_assert_eq!(packed.has_absent(), written.contains(&Cell::Absent));
            prop_assert_eq!(packed.has_null(), written.contains(&Cell::Null));
        }
    }
}
