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
            let element = oid::element_type(oid).filter(|it| ELEMENT_TYPES.contains(it))?;
            let text = str::from_utf8(text).ok()?;
            from_text::array(element, text, out, |text, out| member(element, text, out)).ok()?;
        }
        // Check the subtype first. Otherwise an empty or unbounded range would be converted even if its subtype has no
        // binary format.
        Shape::Range(bound) if ELEMENT_TYPES.contains(&bound) => {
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

/// The types whose arrays and ranges can be converted.
const ELEMENT_TYPES: [u32; 21] = [
    oid::JSON,
    oid::MONEY,
    oid::BOOL,
    oid::BYTEA,
    oid::NAME,
    oid::INT2,
    oid::INT4,
    oid::TEXT,
    oid::BPCHAR,
    oid::VARCHAR,
    oid::INT8,
    oid::FLOAT4,
    oid::FLOAT8,
    oid::OID,
    oid::TIMESTAMP,
    oid::DATE,
    oid::TIME,
    oid::TIMESTAMPTZ,
    oid::NUMERIC,
    oid::UUID,
    oid::JSONB,
];
