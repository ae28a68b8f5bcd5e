//! The binary format of arrays: `ndim, flags, element OID`, the length and lower bound of each
//! dimension, then the length-prefixed elements in row-major order.

use crate::reader::Reader;

/// Maximum number of array dimensions in PostgreSQL.
const DIMENSIONS_MAX: usize = 6;

/// An array that is split into its parts. The elements are not validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawArray<'a> {
    /// The dimension count and the flags.
    pub prefix: [u8; 8],
    pub element_oid: u32,
    /// The length and lower bound of each dimension.
    pub bounds: &'a [u8],
    /// The length-prefixed elements.
    pub data: &'a [u8],
}

impl<'a> RawArray<'a> {
    /// Returns `None` if the header is truncated.
    #[inline]
    #[must_use]
    pub fn split(bytes: &'a [u8]) -> Option<Self> {
        let dimensions = usize::try_from(Reader(bytes).u32()?).ok()?;
        let mut reader = Reader(bytes);
        Some(Self {
            prefix: reader.array()?,
            element_oid: reader.u32()?,
            bounds: reader.take(dimensions.checked_mul(8)?)?,
            data: reader.0,
        })
    }

    /// Appends the header, with `element_oid` as the element type.
    #[inline]
    pub fn put_header(&self, element_oid: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.prefix);
        out.extend_from_slice(&element_oid.to_be_bytes());
        out.extend_from_slice(self.bounds);
    }

    /// Returns whether the array is empty, or has one dimension that starts at index 1.
    #[inline]
    #[must_use]
    pub const fn is_list(&self) -> bool {
        matches!(self.bounds, [] | [_, _, _, _, 0, 0, 0, 1])
    }

    /// Returns the length of each dimension, or `None` for a negative length.
    pub fn lengths(&self) -> impl Iterator<Item = Option<usize>> + use<'a> {
        self.bounds.as_chunks().0.iter().map(length)
    }

    /// Returns the elements, with `None` for NULL. The iterator ends after an error.
    #[inline]
    pub fn elements(&self) -> impl Iterator<Item = Result<Option<&'a [u8]>, Truncated>> + use<'a> {
        let mut reader = Reader(self.data);
        std::iter::from_fn(move || {
            if reader.0.is_empty() {
                return None;
            }
            let element = reader.length_prefixed();
            if element.is_none() {
                reader.0 = &[];
            }
            Some(element.ok_or(Truncated))
        })
    }
}

/// An element extends beyond the end of its array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Truncated;

/// An array whose elements match its dimensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Array<'a> {
    element_oid: u32,
    bounds: &'a [[u8; 8]],
    data: &'a [u8],
}

/// An item in the outermost dimension of an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Item<'a> {
    Null,
    Element { oid: u32, bytes: &'a [u8] },
    Array(Array<'a>),
}

impl<'a> Array<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let raw = RawArray::split(bytes)?;
        let (bounds, _) = raw.bounds.as_chunks();
        if bounds.len() > DIMENSIONS_MAX {
            return None;
        }
        let count = element_count(bounds)?;
        // Only the outermost dimension can make an array empty.
        if count == 0 && bounds.first().and_then(length).unwrap_or(0) > 0 {
            return None;
        }
        let mut reader = Reader(raw.data);
        take_elements(&mut reader, count)?;
        reader.end()?;
        Some(Self {
            element_oid: raw.element_oid,
            bounds,
            data: raw.data,
        })
    }

    pub(crate) const fn element_oid(self) -> u32 {
        self.element_oid
    }

    /// Returns the first and the last index of each dimension.
    pub(crate) fn index_ranges(self) -> impl Iterator<Item = (i64, i64)> {
        self.bounds.iter().filter_map(|bound| {
            let mut reader = Reader(bound);
            let (length, first) = (i64::from(reader.i32()?), i64::from(reader.i32()?));
            Some((first, first + length - 1))
        })
    }

    pub(crate) fn raw_items(self) -> impl Iterator<Item = Item<'a>> {
        let oid = self.element_oid;
        let bounds = self.bounds.get(1..).unwrap_or_default();
        let mut reader = Reader(self.data);
        std::iter::from_fn(move || {
            if bounds.is_empty() {
                let element = reader.length_prefixed()?;
                return Some(element.map_or(Item::Null, |bytes| Item::Element { oid, bytes }));
            }
            if reader.0.is_empty() {
                return None;
            }
            let data = take_elements(&mut reader, element_count(bounds)?)?;
            Some(Item::Array(Self {
                bounds,
                data,
                ..self
            }))
        })
    }
}

fn length(bound: &[u8; 8]) -> Option<usize> {
    usize::try_from(Reader(bound).i32()?).ok()
}

fn element_count(bounds: &[[u8; 8]]) -> Option<usize> {
    let first = usize::from(!bounds.is_empty());
    bounds
        .iter()
        .try_fold(first, |count, bound| count.checked_mul(length(bound)?))
}

fn take_elements<'a>(reader: &mut Reader<'a>, count: usize) -> Option<&'a [u8]> {
    let all = reader.0;
    for _ in 0..count {
        reader.length_prefixed()?;
    }
    all.get(..all.len() - reader.0.len())
}
