//! Converts values of common types from text format to binary format, without changing their encoding.

use pgcapture_values::{from_text, oid};

use super::{Shape, Shapes, values::DEPTH_MAX};

/// The only existing version of the versioned binary formats.
const VERSION: u8 = 1;

/// Returns `None` for an unsupported type or value.
pub(super) fn to_binary(shapes: &Shapes, oid: u32, text: &[u8]) -> Option<Vec<u8>> {
    let mut binary = Vec::with_capacity(text.len());
    put(shapes, oid, text, &mut binary, DEPTH_MAX).map(|()| binary)
}

fn put(shapes: &Shapes, oid: u32, text: &[u8], out: &mut Vec<u8>, depth: u32) -> Option<()> {
    let depth = depth.checked_sub(1)?;
    let member = |oid, text: &str, out: &mut Vec<u8>| {
        put(shapes, oid, text.as_bytes(), out, depth).ok_or(())
    };
    match shapes.of(oid) {
        Shape::Domain(base) => put(shapes, base, text, out, depth)?,
        Shape::Text => out.extend(text),
        Shape::VersionedText => out.extend([VERSION].iter().chain(text)),
        // Lossy conversion is safe: the only non-ASCII text in these types is the currency symbol of `money`.
        Shape::Opaque => from_text::put(oid, &String::from_utf8_lossy(text), out)?,
        // An array whose lower bounds are not 1 starts with `[`. It stays text, because the conversion would lose its
        // bounds.
        Shape::Array if text.starts_with(b"{") => {
            let (element, text) = (element_type(oid)?, str::from_utf8(text).ok()?);
            from_text::array(element, text, out, |text, out| member(element, text, out)).ok()?;
        }
        // Check the subtype first. Otherwise an empty or unbounded range would be converted even if its subtype has no
        // binary format.
        Shape::Range(bound) if ELEMENT_TYPES.iter().any(|(_, it)| *it == bound) => {
            from_text::range(str::from_utf8(text).ok()?, out, |text, out| {
                member(bound, text, out)
            })
            .ok()?;
        }
        Shape::Array
        | Shape::Composite
        | Shape::Range(_)
        | Shape::Multirange(_)
        | Shape::Hstore
        | Shape::Tsvector
        | Shape::Tsquery => return None,
    }
    Some(())
}

/// The OIDs of the built-in arrays whose elements can be converted, each with the OID of its elements.
const ELEMENT_TYPES: [(u32, u32); 21] = [
    (oid::JSON_ARRAY, oid::JSON),
    (oid::MONEY_ARRAY, oid::MONEY),
    (oid::BOOL_ARRAY, oid::BOOL),
    (oid::BYTEA_ARRAY, oid::BYTEA),
    (oid::NAME_ARRAY, oid::NAME),
    (oid::INT2_ARRAY, oid::INT2),
    (oid::INT4_ARRAY, oid::INT4),
    (oid::TEXT_ARRAY, oid::TEXT),
    (oid::BPCHAR_ARRAY, oid::BPCHAR),
    (oid::VARCHAR_ARRAY, oid::VARCHAR),
    (oid::INT8_ARRAY, oid::INT8),
    (oid::FLOAT4_ARRAY, oid::FLOAT4),
    (oid::FLOAT8_ARRAY, oid::FLOAT8),
    (oid::OID_ARRAY, oid::OID),
    (oid::TIMESTAMP_ARRAY, oid::TIMESTAMP),
    (oid::DATE_ARRAY, oid::DATE),
    (oid::TIME_ARRAY, oid::TIME),
    (oid::TIMESTAMPTZ_ARRAY, oid::TIMESTAMPTZ),
    (oid::NUMERIC_ARRAY, oid::NUMERIC),
    (oid::UUID_ARRAY, oid::UUID),
    (oid::JSONB_ARRAY, oid::JSONB),
];

fn element_type(array: u32) -> Option<u32> {
    let found = ELEMENT_TYPES.iter().find(|(oid, _)| *oid == array);
    found.map(|(_, element)| *element)
}
