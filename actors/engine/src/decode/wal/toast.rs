//! Reassembles and decompresses TOASTed values (`detoast.c`, `pg_lzcompress.c`).

use std::collections::BTreeMap;

use super::{
    catalog_rows::Storage,
    fields::Fields,
    tuple::{Datum, Tuple},
};

/// Maximum size of one value, and of all TOASTed values of one row. Larger ones fall back to the
/// slot.
pub(super) const VALUE_BYTES_MAX: usize = 64 << 20;

/// The size shares a 32-bit word with the compression method.
const SIZE_BITS: u32 = 30;
const SIZE: u32 = (1 << SIZE_BITS) - 1;
const PGLZ: u32 = 0;
const LZ4: u32 = 1;

const NUMBER: Storage = Storage {
    length: 4,
    alignment: 4,
};
pub(super) const VARLENA: Storage = Storage {
    length: -1,
    alignment: 4,
};

/// The TOASTed values written for the next row of a transaction.
#[derive(Debug)]
pub(super) struct Toast {
    values: BTreeMap<u32, Vec<u8>>,
    bytes: usize,
    bytes_max: usize,
}

impl Default for Toast {
    fn default() -> Self {
        Self {
            values: BTreeMap::new(),
            bytes: 0,
            bytes_max: VALUE_BYTES_MAX,
        }
    }
}

impl Toast {
    pub(super) fn set_limit(&mut self, row_bytes_max: usize) {
        self.bytes_max = row_bytes_max.min(VALUE_BYTES_MAX);
    }

    /// Returns the size above which a row falls back to the slot.
    pub(super) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Adds a row of a TOAST table. The chunks of a value arrive in order.
    pub(super) fn add(&mut self, row: &[u8]) -> Option<()> {
        let mut tuple = Tuple::new(row)?;
        let columns = (
            tuple.next(NUMBER)?,
            tuple.next(NUMBER)?,
            tuple.next(VARLENA)?,
        );
        let (Datum::Plain(id), Datum::Plain(_), Datum::Plain(chunk)) = columns else {
            return None;
        };
        self.values
            .entry(Fields(id).u32()?)
            .or_default()
            .extend_from_slice(chunk);
        self.bytes += chunk.len();
        (self.bytes <= self.bytes_max).then_some(())
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        if self.bytes > 0 {
            (self.values, self.bytes) = (BTreeMap::new(), 0);
        }
    }

    /// Returns the value that a TOAST pointer refers to, or the pointer itself if the value was not
    /// changed.
    pub(super) fn resolve<'a>(&'a self, pointer: &'a [u8]) -> Option<Datum<'a>> {
        let mut fields = Fields(pointer);
        let (with_header, stored, id) = (fields.u32()?, fields.u32()? & SIZE, fields.u32()?);
        match self.values.get(&id) {
            None => Some(Datum::External(pointer)),
            Some(value) if value.len() != stored as usize => None,
            Some(value) if stored + 4 < with_header => Some(Datum::Compressed(value)),
            Some(value) => Some(Datum::Plain(value)),
        }
    }
}

/// Returns the size that [`decompress`] would allocate for a value, or zero if it is not compressed.
pub(super) fn plain_bytes(datum: Datum<'_>) -> usize {
    let Datum::Compressed(bytes) = datum else {
        return 0;
    };
    Fields(bytes)
        .u32()
        .map_or(0, |header| (header & SIZE) as usize)
}

/// Decompresses the contents of a [`Datum::Compressed`].
pub(super) fn decompress(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut fields = Fields(bytes);
    let header = fields.u32()?;
    let size = Some((header & SIZE) as usize).filter(|size| *size <= VALUE_BYTES_MAX)?;
    let plain = match header >> SIZE_BITS {
        PGLZ => pglz(fields, size)?,
        LZ4 => lz4_flex::block::decompress(fields.0, size).ok()?,
        _ => return None,
    };
    (plain.len() == size).then_some(plain)
}

/// Each bit of a control byte says whether a literal byte or a back-reference (length and distance)
/// follows.
fn pglz(mut input: Fields<'_>, size: usize) -> Option<Vec<u8>> {
    let mut plain = Vec::with_capacity(size);
    // A sentinel 1 bit sits above the unread control bits.
    let mut control = 1_u16;
    while plain.len() < size {
        if control == 1 {
            control = 0x100 | u16::from(input.u8()?);
        }
        let first = input.u8()?;
        if control & 1 == 0 {
            plain.push(first);
        } else {
            let distance = usize::from(first >> 4) << 8 | usize::from(input.u8()?);
            let more = if first & 0x0F == 0x0F { input.u8()? } else { 0 };
            let end = plain.len() + 3 + usize::from(first & 0x0F) + usize::from(more);
            let from = plain.len().checked_sub(distance).filter(|_| distance > 0)?;
            while plain.len() < end {
                plain.extend_from_within(from..plain.len().min(from + end - plain.len()));
            }
        }
        control >>= 1;
    }
    input.0.is_empty().then_some(plain)
}
