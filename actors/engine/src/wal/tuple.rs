//! Takes a heap tuple apart (`heaptuple.c`, `varatt.h`).

use super::{facts::Storage, fields::Fields};

/// Of `t_infomask2` and `t_infomask`.
const COUNT: u16 = 0x07FF;
const HAS_NULLS: u16 = 0x0001;

/// `t_hoff` counts from so many bytes before the bitmap of nulls.
const BEFORE_BITMAP: usize = 23;

/// The tag and size of a pointer to a TOAST table.
const ON_DISK: u8 = 18;
const POINTER_BYTES: usize = 16;

/// A stored value, without the header that says its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Datum<'a> {
    Null,
    /// The tuple is older than the column.
    Missing,
    Plain(&'a [u8]),
    Compressed(&'a [u8]),
    /// A pointer to a TOAST table.
    External(&'a [u8]),
}

/// Values that lie one behind the other, from a place that is aligned for all of them.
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
        // A short header is not aligned, and never zero as padding is.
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

/// Tells whether a bitmap of nulls, where there is one, has a value at this place.
#[inline]
pub(super) fn has_value(bitmap: Option<&[u8]>, place: usize) -> Option<bool> {
    bitmap.map_or(Some(true), |bits| {
        Some(bits.get(place / 8)? >> (place % 8) & 1 == 1)
    })
}

/// A tuple whose values are read in order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tuple<'a> {
    /// How many it holds.
    pub(super) count: usize,
    /// How many were read.
    pub(super) place: usize,
    nulls: Option<&'a [u8]>,
    data: Data<'a>,
}

impl<'a> Tuple<'a> {
    /// Reads one from its `t_infomask2` on, as the log has it.
    #[inline]
    pub(super) fn new(bytes: &'a [u8]) -> Option<Self> {
        let mut fields = Fields(bytes);
        let (count, flags, offset) = (fields.u16()?, fields.u16()?, fields.u8()?);
        let bitmap = fields.take(usize::from(offset).checked_sub(BEFORE_BITMAP)?)?;
        Some(Self {
            count: usize::from(count & COUNT),
            place: 0,
            nulls: (flags & HAS_NULLS != 0).then_some(bitmap),
            data: Data::new(fields.0),
        })
    }

    #[inline(always)]
    pub(super) fn next(&mut self, storage: Storage) -> Option<Datum<'a>> {
        self.place += 1;
        if self.place > self.count {
            Some(Datum::Missing)
        } else if has_value(self.nulls, self.place - 1)? {
            self.data.next(storage)
        } else {
            Some(Datum::Null)
        }
    }
}
