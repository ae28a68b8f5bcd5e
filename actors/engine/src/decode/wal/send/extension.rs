//! Converts the base types of well-known extensions to binary format.
//!
//! An extension may change its stored or binary format in any version. Add a version only after the
//! differential test has passed with it.

use bytes::BufMut as _;

use super::{
    postgis,
    scalar::{Scalar, numbers},
};
use crate::decode::wal::{
    catalog_rows::ExtensionFunction,
    fields::{Fields, words},
};

/// The parts of an hstore's header and entries (`hstore.h`).
const HSTORE_IS_CURRENT: u32 = 1 << 31;
const HSTORE_COUNT: u32 = (1 << 28) - 1;
const HSTORE_IS_NULL: u32 = 1 << 30;
const HSTORE_END: u32 = (1 << 30) - 1;

const LTREE_FORMAT: u8 = 1;

/// Looks up the conversion that equals an extension's send function.
pub(super) fn scalar(function: &ExtensionFunction) -> Option<Scalar> {
    let mut parts = function.version.split('.').map(str::parse::<u32>);
    let version = (parts.next()?.ok()?, parts.next()?.ok()?);
    let (extension, symbol) = (function.extension.as_str(), function.symbol.as_str());
    Some(Scalar::Other(match (extension, version, symbol) {
        ("citext", (1, 4..=8), "textsend") => return Some(Scalar::Bytes),
        ("hstore", (1, 4..=8), "hstore_send") => hstore,
        ("ltree", (1, 2..=3), "ltree_send") => ltree,
        ("vector", (0, 5..=8), "vector_send") => |value, out| numbers(value, &[2, 2], 4, out),
        ("vector", (0, 7..=8), "halfvec_send") => |value, out| numbers(value, &[], 2, out),
        ("vector", (0, 7..=8), "sparsevec_send") => |value, out| numbers(value, &[], 4, out),
        ("postgis", (3, 3..=6), "LWGEOM_send" | "geography_send") => postgis::put,
        _ => return None,
    }))
}

/// Each key and each value has an entry with the offset of its end.
fn hstore(mut value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let header = value.u32().filter(|it| it & HSTORE_IS_CURRENT != 0)?;
    let count = header & HSTORE_COUNT;
    out.put_u32(count);
    let mut start = 0;
    for entry in words(value.take(8 * count as usize)?) {
        let end = (entry & HSTORE_END) as usize;
        match entry & HSTORE_IS_NULL {
            0 => Scalar::Bytes.put(value.0.get(start..end)?, out)?,
            _ => out.put_i32(-1),
        }
        start = end;
    }
    Some(())
}

/// Each label has a 16-bit length, and is padded to 8 bytes. The binary format is the text.
fn ltree(mut value: Fields<'_>, out: &mut Vec<u8>) -> Option<()> {
    let count = value.u16()?;
    value.skip(2)?;
    out.put_u8(LTREE_FORMAT);
    for level in 0..count {
        let length = usize::from(value.u16()?);
        let padded = value.take((2 + length).next_multiple_of(8) - 2)?;
        out.extend((level > 0).then_some(b'.'));
        out.put_slice(padded.get(..length)?);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_untested_version_or_function_is_left_to_the_server() {
        for (extension, version, symbol, is_known) in [
            ("vector", "0.8.1", "vector_send", true),
            ("vector", "0.80.0", "vector_send", false),
            ("vector", "0.9.0", "vector_send", false),
            ("vector", "next", "vector_send", false),
            ("vectors", "0.8.1", "vector_send", false),
            ("ltree", "1.2", "lquery_send", false),
        ] {
            let function = ExtensionFunction {
                extension: extension.to_owned(),
                version: version.to_owned(),
                symbol: symbol.to_owned(),
            };
            assert_eq!(scalar(&function).is_some(), is_known, "{function:?}");
        }
    }
}
