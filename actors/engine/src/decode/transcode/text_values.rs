//! Converts values of common types from text format to binary format, without changing their encoding.

use pgcapture_values::from_text;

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
    (199, 114),   // json
    (791, 790),   // money
    (1000, 16),   // boolean
    (1001, 17),   // bytea
    (1003, 19),   // name
    (1005, 21),   // smallint
    (1007, 23),   // integer
    (1009, 25),   // text
    (1014, 1042), // char(n)
    (1015, 1043), // varchar
    (1016, 20),   // bigint
    (1021, 700),  // real
    (1022, 701),  // double precision
    (1028, 26),   // oid
    (1115, 1114), // timestamp
    (1182, 1082), // date
    (1183, 1083), // time
    (1185, 1184), // timestamptz
    (1231, 1700), // numeric
    (2951, 2950), // uuid
    (3807, 3802), // jsonb
];

fn element_type(array: u32) -> Option<u32> {
    let found = ELEMENT_TYPES.iter().find(|(oid, _)| *oid == array);
    found.map(|(_, element)| *element)
}
