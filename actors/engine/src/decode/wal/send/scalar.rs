//! Converts PostgreSQL's built-in scalar types to binary format.

use bytes::BufMut as _;

use super::{jsonb, numeric::Numeric};
use crate::decode::wal::fields::{Fields, words};

/// The size and kinds of `tsquery` items, and the phrase operator, which has a distance.
const QUERY_ITEM_BYTES: usize = 12;
const OPERAND: u8 = 1;
const OPERATOR: u8 = 2;
const PHRASE: u8 = 4;

/// How a scalar type is converted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scalar {
    /// The stored bytes are sent unchanged.
    Bytes,
    /// A single number, byte-swapped to network order.
    Number,
    Other(fn(Fields<'_>, &mut Vec<u8>) -> Option<()>),
}

impl Scalar {
    /// Looks up the conversion by the name of the type's send function.
    pub(super) fn of(function: &str) -> Option<Self> {
        Some(Self::Other(
            match function.strip_suffix("send")?.trim_end_matches('_') {
                "bool" | "char" | "bytea" | "text" | "varchar" | "bpchar" | "json" | "uuid"
                | "macaddr" | "macaddr8" => return Some(Self::Bytes),
                "int2" | "int4" | "int8" | "float4" | "float8" | "cash" | "date" | "time"
                | "timestamp" | "timestamptz" | "oid" | "xid" | "xid8" | "cid" | "pg_lsn" => {
                    return Some(Self::Number);
                }
                // All `reg*` types are OIDs.
                name if name.starts_with("reg") => return Some(Self::Number),
                "numeric" => |value, out| Numeric::new(value).map(|number| number.put_binary(out)),
                "jsonb" => jsonb::put,
                "name" => |mut value, out| value.c_string().map(|name| out.put_slice(name)),
                "tid" => |value, out| numbers(value, &[], 2, out),
                "interval" | "timetz" => |value, out| numbers(value, &[8], 4, out),
                "bit" | "varbit" => |value, out| numbers(value, &[4], 1, out),
                "pg_snapshot" | "txid_snapshot" => |value, out| numbers(value, &[4], 8, out),
                "point" | "lseg" | "box" | "line" | "circle" => {
                    |value, out| numbers(value, &[], 8, out)
                }
                "path" => path,
                "poly" => polygon,
                "inet" => |value, out| network(value, false, out),
                "cidr" => |value, out| network(value, true, out),
                "tsvector" => tsvector,
                "tsquery" => tsquery,
                "xml" => xml,
                _ => return None,
            },
        ))
    }

    /// Writes a length-prefixed value.
    #[inline]
    pub(super) fn put(self, bytes: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match self {
            Self::Number => {
                out.put_u32(bytes.len() as u32);
                out.extend(bytes.iter().rev());
            }
            Self::Bytes => {
                out.put_u32(bytes.len() as u32);
                out.extend_from_slice(bytes);
            }
            Self::Other(put) => with_length(out, |out| put(Fields(bytes), out))?,
        }
        Some(())
    }
}

/// Writes the output of `put` with a length prefix.
pub(super) fn with_length(
    out: &mut Vec<u8>,
    put: impl FnOnce(&mut Vec<u8>) -> Option<()>,
) -> Option<()> {
    let at = out.len();
    out.put_u32(0);
    put(out)?;
    let length = u32::try_from(out.len() - at - 4).ok()?;
    *out.get_mut(at..)?.first_chunk_mut()? = length.to_be_bytes();
    Some(())
}

/// Byte-swaps a sequence of numbers. The leading ones have the sizes in `first`, and all others
/// have size `then`.
pub(super) fn numbers(
    mut value: Fields<'_>,
    first: &[usize],
    then: usize,
    out: &mut Vec<u8>,
) -> Option<()> {
    let mut sizes = first.iter().copied();
    while !value.0.is_empty() {
        out.extend(value.take(sizes.next().unwrap_or(then))?.iter().rev());
    }
    Some(())
}

fn path(mut value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let (count, is_closed) = (value.u32()?, value.u32()? != 0);
    out.put_u8(is_closed.into());
    out.put_u32(count);
    numbers(
        Fields(value.skip(4)?.take(16 * count as usize)?),
        &[],
        8,
        out,
    )
}

/// The stored bounding box is not sent.
fn polygon(mut value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let count = value.u32()?;
    out.put_u32(count);
    numbers(
        Fields(value.skip(32)?.take(16 * count as usize)?),
        &[],
        8,
        out,
    )
}

fn network(mut value: Fields<'_>, is_cidr: bool, out: &mut Vec<u8>) -> Option<()> {
    out.put_slice(value.take(2)?);
    out.put_slice(&[is_cidr.into(), u8::try_from(value.0.len()).ok()?]);
    out.put_slice(value.0);
    Some(())
}

/// An entry has 1 bit for whether it has positions, 11 bits for the lexeme's length and 20 bits for
/// its offset.
fn tsvector(mut value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let entries = value.list(4)?;
    out.put_u32(entries.len() as u32 / 4);
    for entry in words(entries).map(|entry| entry as usize) {
        let (at, length) = (entry >> 12, entry >> 1 & 0x7FF);
        out.put_slice(value.0.get(at..at + length)?);
        out.put_u8(0);
        let mut positions = Fields(match entry & 1 {
            0 => &[0, 0],
            _ => value.0.get((at + length).next_multiple_of(2)..)?,
        });
        let count = positions.u16()?;
        out.put_u16(count);
        numbers(Fields(positions.take(2 * usize::from(count))?), &[], 2, out)?;
    }
    Some(())
}

fn tsquery(mut value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let (items, _) = value
        .list(QUERY_ITEM_BYTES)?
        .as_chunks::<QUERY_ITEM_BYTES>();
    out.put_u32(items.len() as u32);
    for item in items {
        match *item {
            [OPERAND, weight, is_prefix, ..] => {
                let at = words(item).last()? as usize >> 12;
                out.put_slice(&[OPERAND, weight, is_prefix]);
                out.put_slice(Fields(value.0.get(at..)?).c_string()?);
                out.put_u8(0);
            }
            [OPERATOR, PHRASE, low, high, ..] => out.put_slice(&[OPERATOR, PHRASE, high, low]),
            [OPERATOR, operator, ..] => out.put_slice(&[OPERATOR, operator]),
            _ => return None,
        }
    }
    Some(())
}

/// The server rewrites an XML declaration and drops a leading newline, so such values fall back to
/// the slot.
fn xml(value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let is_rewritten = value.0.starts_with(b"<?xml") || value.0.starts_with(b"\n");
    (!is_rewritten).then(|| out.put_slice(value.0))
}
