//! Converts a stored PostGIS geometry or geography to little-endian extended WKB (`gserialized.txt`,
//! `lwout_wkb.c`).

use bytes::BufMut as _;

use crate::decode::wal::fields::{Fields, words};

/// The stored flags.
const HAS_Z: u8 = 0x01;
const HAS_M: u8 = 0x02;
const HAS_BOX: u8 = 0x04;
const IS_GEODETIC: u8 = 0x08;
const HAS_EXTENDED_FLAGS: u8 = 0x10;
const VERSION: u8 = 0xE0;
const VERSION_2: u8 = 0x40;

/// The stored types. WKB has the same numbers up to `MULTI_SURFACE`.
const POINT: u32 = 1;
const LINE: u32 = 2;
const POLYGON: u32 = 3;
const MULTI_POINT: u32 = 4;
const CIRCULAR_STRING: u32 = 8;
const MULTI_SURFACE: u32 = 12;
const POLYHEDRAL_SURFACE: u32 = 13;
const TRIANGLE: u32 = 14;
const TIN: u32 = 15;

const WKB_LITTLE_ENDIAN: u8 = 1;
const WKB_HAS_Z: u32 = 1 << 31;
const WKB_HAS_M: u32 = 1 << 30;
const WKB_HAS_SRID: u32 = 1 << 29;

/// WKB has no count for a point, so an empty point has this NaN in each coordinate.
const WKB_NAN: u64 = 0x7FF8 << 48;

/// The server maps other identifiers into the range up to this one.
const SRID_MAX: u32 = 999_999;

/// Maximum nesting depth of collections. Deeper values fall back to the slot.
const DEPTH_MAX: usize = 32;

struct Converter<'a> {
    value: Fields<'a>,
    out: &'a mut Vec<u8>,
    dimensions: usize,
    wkb_flags: u32,
}

pub(super) fn put(mut value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let [high, middle, low, flags] = value.u32()?.to_le_bytes();
    let srid = u32::from_be_bytes([0, high, middle, low]);
    if flags & VERSION != VERSION_2 || srid > SRID_MAX {
        return None;
    }
    let has = |flag: u8| flags & flag != 0;
    let dimensions = 2 + usize::from(has(HAS_Z)) + usize::from(has(HAS_M));
    if has(HAS_EXTENDED_FLAGS) {
        value.skip(8)?;
    }
    if has(HAS_BOX) {
        value.skip(8 * if has(IS_GEODETIC) { 3 } else { dimensions })?;
    }
    let mut converter = Converter {
        value,
        out,
        dimensions,
        wkb_flags: (u32::from(has(HAS_Z)) * WKB_HAS_Z) | (u32::from(has(HAS_M)) * WKB_HAS_M),
    };
    converter.geometry(srid, 0)?;
    converter.value.0.is_empty().then_some(())
}

impl Converter<'_> {
    /// An `srid` of 0 is not written.
    fn geometry(&mut self, srid: u32, depth: usize) -> Option<()> {
        let (kind, count) = (self.value.u32()?, self.value.u32()?);
        self.header(kind, srid)?;
        match (kind, count) {
            (POINT, 0) => (0..self.dimensions).for_each(|_| self.out.put_u64_le(WKB_NAN)),
            (POINT, 1) => self.coordinates(1)?,
            (_, 0) => self.out.put_u32_le(0),
            (LINE | CIRCULAR_STRING, _) => self.points(count)?,
            (TRIANGLE, _) => {
                self.out.put_u32_le(1);
                self.points(count)?;
            }
            (POLYGON, _) => self.rings(count)?,
            (MULTI_POINT.., _) if depth < DEPTH_MAX => {
                self.out.put_u32_le(count);
                (0..count).try_for_each(|_| self.geometry(0, depth + 1))?;
            }
            _ => return None,
        }
        Some(())
    }

    fn header(&mut self, kind: u32, srid: u32) -> Option<()> {
        let wkb_kind = match kind {
            POINT..=MULTI_SURFACE => kind,
            POLYHEDRAL_SURFACE => 15,
            TIN => 16,
            TRIANGLE => 17,
            _ => return None,
        };
        self.out.put_u8(WKB_LITTLE_ENDIAN);
        let srid_flag = u32::from(srid != 0) * WKB_HAS_SRID;
        self.out.put_u32_le(wkb_kind | self.wkb_flags | srid_flag);
        if srid != 0 {
            self.out.put_u32_le(srid);
        }
        Some(())
    }

    /// The sizes of all rings are stored first, padded to 8 bytes.
    fn rings(&mut self, count: u32) -> Option<()> {
        let mut sizes = words(self.value.take(4 * count as usize)?);
        self.value.skip(4 * (count as usize % 2))?;
        self.out.put_u32_le(count);
        // The server sends a polygon with an empty outer ring as an empty polygon.
        sizes.try_for_each(|size| self.points(Some(size).filter(|it| *it > 0)?))
    }

    fn points(&mut self, count: u32) -> Option<()> {
        self.out.put_u32_le(count);
        self.coordinates(count)
    }

    fn coordinates(&mut self, points: u32) -> Option<()> {
        let bytes = self.value.take(8 * self.dimensions * points as usize)?;
        self.out.put_slice(bytes);
        Some(())
    }
}
