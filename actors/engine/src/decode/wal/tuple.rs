//! Deforms a heap tuple into its column values (`heaptuple.c`, `varatt.h`).

use super::{catalog_rows::Storage, fields::Fields};

/// The attribute count mask of `t_infomask2`, and the null flag of `t_infomask`.
const COUNT: u16 = 0x07FF;
const HAS_NULLS: u16 = 0x0001;

/// The size of the tuple header before the null bitmap, which `t_hoff` includes.
const BEFORE_BITMAP: usize = 23;

/// The tag and size of an on-disk TOAST pointer.
const ON_DISK: u8 = 18;
const POINTER_BYTES: usize = 16;

/// A stored value without its varlena header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Datum<'a> {
    Null,
    /// The tuple predates the column.
    Missing,
    Plain(&'a [u8]),
    Compressed(&'a [u8]),
    /// A TOAST pointer.
    External(&'a [u8]),
}

/// Reads consecutive stored values. The start of `bytes` must be aligned for all of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Data<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Data<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    #[inline]
    pub(super) fn align(&mut self, storage: Storage) {
        let mask = usize::from(storage.alignment).saturating_sub(1);
        self.at = (self.at + mask) & !mask;
    }

    #[inline(always)]
    pub(super) fn next(&mut self, storage: Storage) -> Option<Datum<'a>> {
        if let Ok(length) = usize::try_from(storage.length) {
            self.align(storage);
            return self.take(0, length).map(Datum::Plain);
        }
        // A short varlena header is not aligned. It is never zero, which distinguishes it from
        // padding.
        if *self.bytes.get(self.at)? == 0 {
            self.align(storage);
        }
        match self.bytes.get(self.at..)? {
            [1, ON_DISK, ..] => self.take(2, 2 + POINTER_BYTES).map(Datum::External),
            [short, ..] if short & 1 == 1 => {
                self.take(1, usize::from(short >> 1)).map(Datum::Plain)
            }
            long => {
                let header = Fields(long).u32()? as usize;
                let bytes = self.take(4, header >> 2)?;
                Some(if header & 2 == 0 {
                    Datum::Plain(bytes)
                } else {
                    Datum::Compressed(bytes)
                })
            }
        }
    }

    #[inline]
    fn take(&mut self, header: usize, length: usize) -> Option<&'a [u8]> {
        let bytes = self.bytes.get(self.at + header..self.at + length);
        self.at += length;
        bytes
    }
}

/// Returns whether the value at index `index` is not NULL. Without a null bitmap, no value is NULL.
#[inline]
pub(super) fn has_value(bitmap: Option<&[u8]>, index: usize) -> Option<bool> {
    bitmap.map_or(Some(true), |bits| {
        Some(bits.get(index / 8)? >> (index % 8) & 1 == 1)
    })
}

/// A tuple whose values are read in order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tuple<'a> {
    /// The number of attributes in the tuple.
    pub(super) count: usize,
    /// The index of the next attribute to read.
    pub(super) index: usize,
    nulls: Option<&'a [u8]>,
    data: Data<'a>,
}

impl<'a> Tuple<'a> {
    /// Parses a tuple in WAL layout, which starts at `t_infomask2`.
    #[inline]
    pub(super) fn new(bytes: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(bytes);
        let (count, flags, offset) = (fields.u16()?, fields.u16()?, fields.u8()?);
        let bitmap = fields.take(usize::from(offset).checked_sub(BEFORE_BITMAP)?)?;
        Some(Self {
            count: usize::from(count & COUNT),
            index: 0,
            nulls: (flags & HAS_NULLS != 0).then_some(bitmap),
            data: Data::new(fields.0),
        })
    }

    #[inline(always)]
    pub(super) fn next(&mut self, storage: Storage) -> Option<Datum<'a>> {
        self.index += 1;
        if self.index > self.count {
            Some(Datum::Missing)
        } else if has_value(self.nulls, self.index - 1)? {
            self.data.next(storage)
        } else {
            Some(Datum::Null)
        }
    }
}
