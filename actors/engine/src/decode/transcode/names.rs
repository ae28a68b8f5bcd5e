//! Rewrites the names in pgoutput messages.

use std::borrow::Cow;

use super::byte_reader::ByteReader;

/// Returns the message with `translate` applied to each name. Returns `None` if the message has no
/// names or is malformed.
#[must_use]
pub fn with_names<'a>(
    message: &'a [u8],
    translate: impl Fn(&'a [u8]) -> Cow<'a, str>,
) -> Option<Vec<u8>> {
    let mut pieces = ByteReader(message);
    let mut out = Vec::with_capacity(message.len() + 16);
    let mut copy = |pieces: &mut ByteReader<'a>, bytes: usize, names: usize| -> Option<()> {
        out.extend_from_slice(pieces.take(bytes)?);
        for _ in 0..names {
            out.extend_from_slice(translate(pieces.c_string()?).as_bytes());
            out.push(0);
        }
        Some(())
    };
    match message.first()? {
        b'R' => {
            copy(&mut pieces, 1 + 4, 2)?;
            let count = ByteReader(pieces.0.get(1..)?).u16()?;
            copy(&mut pieces, 1 + 2, 0)?;
            for _ in 0..count {
                copy(&mut pieces, 1, 1)?;
                copy(&mut pieces, 4 + 4, 0)?;
            }
        }
        b'Y' => copy(&mut pieces, 1 + 4, 2)?,
        b'O' => copy(&mut pieces, 1 + 8, 1)?,
        b'M' => copy(&mut pieces, 1 + 1 + 8, 1)?,
        _ => return None,
    }
    let rest = pieces.0.len();
    copy(&mut pieces, rest, 0)?;
    Some(out)
}

/// Returns the relation ID and the column type OIDs from a Relation message.
pub(super) fn column_types(message: &[u8]) -> Option<(u32, Vec<u32>)> {
    let mut pieces = ByteReader(message);
    pieces.take(1)?;
    let id = pieces.u32()?;
    pieces.c_string()?;
    pieces.c_string()?;
    pieces.take(1)?;
    let mut types = Vec::new();
    for _ in 0..pieces.u16()? {
        pieces.take(1)?;
        pieces.c_string()?;
        types.push(pieces.u32()?);
        pieces.take(4)?;
    }
    Some((id, types))
}
