//! Rewrites binary values with their embedded text converted to UTF-8.
//!
//! The layouts are those of PostgreSQL's send functions. The length prefixes that enclose a text
//! are recomputed.

use pgcapture_values::array::RawArray;

use super::{Shape, Shapes, byte_reader::ByteReader};
use crate::decode::charset::Charset;

/// Maximum nesting depth of types. PostgreSQL allows no cycles, but malformed data could imitate
/// one.
pub(super) const DEPTH_MAX: u32 = 32;
/// The `tsquery` item type of a lexeme.
const WORD: u8 = 1;
/// The `tsquery` phrase operator, which is followed by a distance.
const PHRASE: u8 = 4;

/// Appends a length-prefixed value. A value without a type is treated as text. A value that does
/// not match its type's layout is copied unchanged. Returns the OID of a nested type that is not in
/// `shapes`, whose values are also copied unchanged.
pub(super) fn put(
    charset: Charset,
    shapes: &Shapes,
    oid: Option<u32>,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Option<u32> {
    let start = out.len();
    let mut writer = Writer {
        charset,
        shapes,
        out,
        depth: 0,
        unknown: None,
    };
    if writer.member(oid, Some(value)).is_none() {
        out.truncate(start);
        // The cast is safe, because the value arrived with a four-byte length.
        out.extend_from_slice(&(value.len() as u32).to_be_bytes());
        out.extend_from_slice(value);
        return None;
    }
    writer.unknown
}

struct Writer<'a> {
    charset: Charset,
    shapes: &'a Shapes,
    out: &'a mut Vec<u8>,
    depth: u32,
    unknown: Option<u32>,
}

impl Writer<'_> {
    fn shape(&mut self, oid: u32) -> Shape {
        self.shapes.get(oid).unwrap_or_else(|| {
            self.unknown = Some(oid);
            Shape::Opaque
        })
    }

    fn value(&mut self, oid: u32, value: &[u8]) -> Option<()> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return None;
        }
        let mut pieces = ByteReader(value);
        match self.shape(oid) {
            Shape::Opaque => self.copy(&mut pieces, value.len())?,
            Shape::Text => self.text(pieces.take(value.len())?),
            Shape::VersionedText => {
                self.copy(&mut pieces, 1)?;
                self.text(pieces.take(value.len() - 1)?);
            }
            Shape::Domain(base) => {
                self.value(base, value)?;
                pieces.0 = &[];
            }
            Shape::Array => self.array(&mut pieces)?,
            Shape::Composite => self.composite(&mut pieces)?,
            Shape::Range(bound) => self.range(bound, &mut pieces)?,
            Shape::Multirange(bound) => {
                self.copy(&mut pieces, 4)?;
                while !pieces.0.is_empty() {
                    let mut range = ByteReader(pieces.length_prefixed()??);
                    self.counted(|writer| writer.range(bound, &mut range))?;
                }
            }
            Shape::Hstore => {
                self.copy(&mut pieces, 4)?;
                while !pieces.0.is_empty() {
                    self.member(None, pieces.length_prefixed()?)?;
                }
            }
            Shape::Tsvector => self.tsvector(&mut pieces)?,
            Shape::Tsquery => self.tsquery(&mut pieces)?,
        }
        self.depth -= 1;
        pieces.0.is_empty().then_some(())
    }

    fn copy(&mut self, pieces: &mut ByteReader<'_>, count: usize) -> Option<()> {
        self.out.extend_from_slice(pieces.take(count)?);
        Some(())
    }

    fn text(&mut self, text: &[u8]) {
        self.out.extend_from_slice(&self.charset.text(text));
    }

    fn type_oid(&mut self, oid: u32) {
        let oid = self.shapes.renumbered.get(&oid).unwrap_or(&oid);
        self.out.extend_from_slice(&oid.to_be_bytes());
    }

    fn word(&mut self, pieces: &mut ByteReader<'_>) -> Option<()> {
        self.text(pieces.c_string()?);
        self.out.push(0);
        Some(())
    }

    fn counted(&mut self, write: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        let start = self.out.len();
        self.out.extend_from_slice(&[0; 4]);
        write(self)?;
        let length = u32::try_from(self.out.len() - start - 4).ok()?;
        let target = self.out.get_mut(start..start + 4)?;
        target.copy_from_slice(&length.to_be_bytes());
        Some(())
    }

    /// Writes a length-prefixed value. A value without a type is treated as text.
    fn member(&mut self, oid: Option<u32>, value: Option<&[u8]>) -> Option<()> {
        let Some(value) = value else {
            self.out.extend_from_slice(&(-1_i32).to_be_bytes());
            return Some(());
        };
        self.counted(|writer| match oid {
            Some(oid) => writer.value(oid, value),
            None => {
                writer.text(value);
                Some(())
            }
        })
    }

    fn array(&mut self, pieces: &mut ByteReader<'_>) -> Option<()> {
        let array = RawArray::split(pieces.take(pieces.0.len())?)?;
        let oid = array.element_oid;
        array.put_header(*self.shapes.renumbered.get(&oid).unwrap_or(&oid), self.out);
        if self.shape(oid) == Shape::Opaque {
            self.out.extend_from_slice(array.data);
            return Some(());
        }
        for element in array.elements() {
            self.member(Some(oid), element.ok()?)?;
        }
        Some(())
    }

    fn composite(&mut self, pieces: &mut ByteReader<'_>) -> Option<()> {
        self.copy(pieces, 4)?;
        while !pieces.0.is_empty() {
            let oid = pieces.u32()?;
            self.type_oid(oid);
            self.member(Some(oid), pieces.length_prefixed()?)?;
        }
        Some(())
    }

    /// A range is a flags byte followed by the bounds that are present.
    fn range(&mut self, bound: u32, pieces: &mut ByteReader<'_>) -> Option<()> {
        self.copy(pieces, 1)?;
        while !pieces.0.is_empty() {
            self.member(Some(bound), pieces.length_prefixed()?)?;
        }
        Some(())
    }

    fn tsvector(&mut self, pieces: &mut ByteReader<'_>) -> Option<()> {
        self.copy(pieces, 4)?;
        while !pieces.0.is_empty() {
            self.word(pieces)?;
            let count = pieces.u16()?;
            self.out.extend_from_slice(&count.to_be_bytes());
            self.copy(pieces, usize::from(count) * 2)?;
        }
        Some(())
    }

    fn tsquery(&mut self, pieces: &mut ByteReader<'_>) -> Option<()> {
        self.copy(pieces, 4)?;
        while let Some(kind) = pieces.0.first().copied() {
            if kind == WORD {
                self.copy(pieces, 3)?;
                self.word(pieces)?;
                continue;
            }
            let has_distance = pieces.0.get(1) == Some(&PHRASE);
            self.copy(pieces, if has_distance { 4 } else { 2 })?;
        }
        Some(())
    }
}
