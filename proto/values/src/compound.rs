//! The binary formats of composites, ranges and multiranges.

use crate::{
    oid,
    reader::Reader,
    types::{Types, range_subtype},
};

/// Flag bits in the first byte of a range.
const EMPTY: u8 = 0x01;
pub(crate) const LOWER_INCLUDED: u8 = 0x02;
const UPPER_INCLUDED: u8 = 0x04;
const NO_LOWER: u8 = 0x08;
pub(crate) const NO_UPPER: u8 = 0x10;

/// A type whose values contain other values, except an array. Ranges have the OID of their subtype.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compound {
    Composite,
    Range(u32),
    Multirange(u32),
}

impl Compound {
    pub(crate) fn of(types: &Types, oid: u32) -> Option<Self> {
        if let Some(subtype) = range_subtype(oid) {
            return Some(match oid {
                oid::INT4MULTIRANGE
                | oid::NUMMULTIRANGE
                | oid::TSMULTIRANGE
                | oid::TSTZMULTIRANGE
                | oid::DATEMULTIRANGE
                | oid::INT8MULTIRANGE => Self::Multirange(subtype),
                _ => Self::Range(subtype),
            });
        }
        let layout = types.layout(oid)?;
        match &*layout.kind {
            "c" => Some(Self::Composite),
            "r" => Some(Self::Range(layout.made_of)),
            "m" => Some(Self::Multirange(layout.made_of)),
            _ => None,
        }
    }
}

/// Visits the index, type and value of each member of a composite. The value is `None` for NULL.
/// Returns `None` if the composite is malformed, possibly after some visits.
pub(crate) fn members<'a>(
    bytes: &'a [u8],
    mut visit: impl FnMut(u32, u32, Option<&'a [u8]>),
) -> Option<()> {
    let mut reader = Reader(bytes);
    for index in 0..reader.u32()? {
        visit(index, reader.u32()?, reader.length_prefixed()?);
    }
    reader.end()
}

/// Visits each range of a multirange with its index. Fails like [`members`].
pub(crate) fn ranges<'a>(bytes: &'a [u8], mut visit: impl FnMut(u32, Range<'a>)) -> Option<()> {
    let mut reader = Reader(bytes);
    for index in 0..reader.u32()? {
        visit(index, Range::parse(reader.length_prefixed()??)?);
    }
    Some(())
}

/// A range. A bound is `None` if it is infinite, or if the range is empty.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Range<'a> {
    flags: u8,
    pub(crate) lower: Option<&'a [u8]>,
    pub(crate) upper: Option<&'a [u8]>,
}

impl<'a> Range<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let [flags] = reader.array()?;
        let mut bound = |missing: u8| match flags & (EMPTY | missing) {
            0 => reader.length_prefixed()?.map(Some),
            _ => Some(None),
        };
        Some(Self {
            flags,
            lower: bound(NO_LOWER)?,
            upper: bound(NO_UPPER)?,
        })
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.flags & EMPTY != 0
    }

    pub(crate) const fn includes_lower(self) -> bool {
        self.flags & LOWER_INCLUDED != 0
    }

    pub(crate) const fn includes_upper(self) -> bool {
        self.flags & UPPER_INCLUDED != 0
    }
}
