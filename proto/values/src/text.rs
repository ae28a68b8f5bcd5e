//! Writes values in PostgreSQL's text output format.
//!
//! A value of an unknown type is written as `\x…`, because bytes that look like text may not be
//! text. Writing never fails: a malformed value is also written in hexadecimal.

use crate::{
    array::{Array, Item},
    buffer::{append, hex, integer},
    builtin,
    compound::{self, Compound, Range},
    nested, oid,
    times::{self, Style},
    types::Types,
    value::Value,
};

/// Appends the text of `value`. NULL is empty.
pub fn write(types: &Types, value: Value<'_>, out: &mut String) {
    match value {
        Value::Null => {}
        Value::Bool(value) => out.push(if value { 't' } else { 'f' }),
        Value::Int2(number) => integer(number, out),
        Value::Int4(number) => integer(number, out),
        Value::Int8(number) => integer(number, out),
        Value::Oid(number) => integer(number, out),
        Value::Float4(number) => builtin::single(number, out),
        Value::Float8(number) => builtin::double(number, out),
        Value::Numeric(number) => number.write(out),
        Value::Text(text) | Value::Json(text) => out.push_str(text),
        Value::Bytea(bytes) => {
            out.push_str("\\x");
            hex(bytes, out);
        }
        Value::Uuid(bytes) => builtin::uuid(bytes, out),
        Value::Date(days) => times::date(days, Style::Postgres, out),
        Value::Time(micros) => times::clock(micros, out),
        Value::Timestamp(micros) => times::timestamp(micros, false, Style::Postgres, out),
        Value::TimestampTz(micros) => times::timestamp(micros, true, Style::Postgres, out),
        Value::Array(items) => array(types, items, out),
        Value::Other { oid, bytes } => {
            if !write_other(types, oid, bytes, out) {
                write(types, Value::Bytea(bytes), out);
            }
        }
    }
}

/// Appends a [`Value::Other`]. Returns false and appends nothing if the type is unknown or the
/// value is malformed.
pub(crate) fn write_other(types: &Types, oid: u32, bytes: &[u8], out: &mut String) -> bool {
    let start = out.len();
    for write in [compound, built_in, user_defined] {
        if write(types, oid, bytes, out).is_some() {
            return true;
        }
        out.truncate(start);
    }
    false
}

fn compound(types: &Types, oid: u32, bytes: &[u8], out: &mut String) -> Option<()> {
    match Compound::of(types, oid)? {
        Compound::Composite => composite(types, bytes, out),
        Compound::Range(subtype) => Range::parse(bytes).map(|it| range(types, subtype, it, out)),
        Compound::Multirange(subtype) => multirange(types, subtype, bytes, out),
    }
}

fn built_in(types: &Types, oid: u32, bytes: &[u8], out: &mut String) -> Option<()> {
    match oid {
        oid::CHAR => builtin::character(bytes, out),
        // An `int2vector` or `oidvector` such as `1 2 3`.
        oid::INT2VECTOR | oid::OIDVECTOR => {
            for (at, item) in Value::items(types, Array::parse(bytes)?).enumerate() {
                out.push_str(if at == 0 { "" } else { " " });
                write(types, item, out);
            }
            Some(())
        }
        _ if Types::is_oid_alias(oid) => {
            let object = u32::from_be_bytes(bytes.try_into().ok()?);
            match types.name(oid, object) {
                Some(name) => out.push_str(name),
                None => append!(out, "{object}"),
            }
            Some(())
        }
        _ => builtin::write(oid, bytes, out),
    }
}

/// Formats a value of a user-defined or extension type.
fn user_defined(types: &Types, oid: u32, bytes: &[u8], out: &mut String) -> Option<()> {
    let layout = types.layout(oid)?;
    let text = match (&*layout.kind, &*layout.send) {
        (_, "hstore_send") => return nested::hstore(bytes, out),
        (_, "ltree_send" | "lquery_send" | "ltxtq_send") => bytes.strip_prefix(&[1])?,
        ("e", _) | (_, "textsend" | "varcharsend" | "bpcharsend" | "citextsend") => bytes,
        _ => return None,
    };
    out.push_str(str::from_utf8(text).ok()?);
    Some(())
}

/// Formats an array such as `{1,NULL,"a b"}`, or `[0:1]={1,2}` if an index does not start at 1.
fn array(types: &Types, array: Array<'_>, out: &mut String) {
    if array.index_ranges().any(|(first, _)| first != 1) {
        for (first, last) in array.index_ranges() {
            append!(out, "[{first}:{last}]");
        }
        out.push('=');
    }
    // `box` is the only built-in type whose array delimiter is not a comma.
    let is_box = types.base(array.element_oid()) == oid::BOX;
    dimension(types, array, if is_box { ';' } else { ',' }, out);
}

fn dimension(types: &Types, array: Array<'_>, delimiter: char, out: &mut String) {
    out.push('{');
    for (at, item) in array.raw_items().enumerate() {
        out.extend((at > 0).then_some(delimiter));
        match item {
            Item::Null => out.push_str("NULL"),
            Item::Array(inner) => dimension(types, inner, delimiter, out),
            Item::Element { oid, bytes } => {
                let start = out.len();
                write(types, Value::decode(types, oid, bytes), out);
                nested::quote_element(out, start, delimiter);
            }
        }
    }
    out.push('}');
}

/// Formats a composite such as `(7,"a b",)`. A NULL member is empty.
fn composite(types: &Types, bytes: &[u8], out: &mut String) -> Option<()> {
    out.push('(');
    compound::members(bytes, |index, oid, value| {
        out.extend((index > 0).then_some(','));
        member(types, oid, value, "\"\\(),", out);
    })?;
    out.push(')');
    Some(())
}

/// Formats a member or a bound, in quotes if it has whitespace or a `special` character.
fn member(types: &Types, oid: u32, value: Option<&[u8]>, special: &str, out: &mut String) {
    if let Some(bytes) = value {
        let start = out.len();
        write(types, Value::decode(types, oid, bytes), out);
        nested::quote_member(out, start, special);
    }
}

/// Formats a range such as `[1,5)`.
fn range(types: &Types, subtype: u32, range: Range<'_>, out: &mut String) {
    if range.is_empty() {
        return out.push_str("empty");
    }
    let open = if range.includes_lower() { '[' } else { '(' };
    for (before, bound) in [(open, range.lower), (',', range.upper)] {
        out.push(before);
        member(types, subtype, bound, "\"\\()[],", out);
    }
    out.push(if range.includes_upper() { ']' } else { ')' });
}

/// Formats a multirange such as `{[1,3),[7,9)}`.
fn multirange(types: &Types, subtype: u32, bytes: &[u8], out: &mut String) -> Option<()> {
    out.push('{');
    compound::ranges(bytes, |index, it| {
        out.extend((index > 0).then_some(','));
        range(types, subtype, it, out);
    })?;
    out.push('}');
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        buffer::written,
        compound::{LOWER_INCLUDED, NO_UPPER},
    };

    fn counted(value: &[u8]) -> Vec<u8> {
        [&u32::try_from(value.len()).unwrap().to_be_bytes(), value].concat()
    }

    /// Builds a binary array. Each item of `dimensions` is a dimension's length and lower bound.
    fn array_of(oid: i32, dimensions: &[[i32; 2]], elements: &[&[u8]]) -> Vec<u8> {
        let header = [dimensions.len().try_into().unwrap(), 0, oid];
        let words = header.iter().chain(dimensions.as_flattened());
        let elements = elements.iter().flat_map(|it| counted(it));
        words
            .flat_map(|it| it.to_be_bytes())
            .chain(elements)
            .collect()
    }

    #[test]
    fn arrays_have_their_bounds_and_delimiter() {
        let types = Types::default();
        let corners = [1.0_f64, 1.0, 0.0, 0.0].map(f64::to_be_bytes).concat();
        let pair = array_of(25, &[[2, 1]], &[b"a", b"b,c"]);
        for (bytes, expected) in [
            (pair.clone(), r#"{a,"b,c"}"#),
            (array_of(25, &[], &[]), "{}"),
            (
                array_of(25, &[[2, 1], [1, -1]], &[b"a", b"b"]),
                "[1:2][-1:-1]={{a},{b}}",
            ),
            (
                array_of(603, &[[2, 1]], &[&corners, &corners]),
                "{(1,1),(0,0);(1,1),(0,0)}",
            ),
            // An array of a domain over an array.
            (array_of(20_000, &[[1, 1]], &[&pair]), r#"{"{a,\"b,c\"}"}"#),
        ] {
            let value = Value::decode(&types, 20_001, &bytes);
            assert_eq!(written(|out| write(&types, value, out)), expected);
        }
    }

    #[test]
    fn compound_values_are_formatted_as_in_psql() {
        let types = Types::default();
        let one = counted(&[0, 0, 0, 1]);
        let pair = [
            &[0, 0, 0, 3, 0, 0, 0, 23][..],
            &one,
            &[0, 0, 0, 25],
            &counted(b"a \"b"),
            &[0, 0, 0, 25, 0xff, 0xff, 0xff, 0xff],
        ];
        let rendered = written(|out| composite(&types, &pair.concat(), out).unwrap());
        assert_eq!(rendered, "(1,\"a \"\"b\",)");
        let from_one = [&[LOWER_INCLUDED | NO_UPPER][..], &one].concat();
        assert_eq!(
            written(|out| compound(&types, 3904, &from_one, out).unwrap()),
            "[1,)"
        );
        let both = [&[0, 0, 0, 1][..], &counted(&from_one)].concat();
        assert_eq!(
            written(|out| multirange(&types, 23, &both, out).unwrap()),
            "{[1,)}"
        );
        let pairs = [&[0, 0, 0, 1][..], &counted(b"k"), &[0xff; 4]].concat();
        assert_eq!(
            written(|out| nested::hstore(&pairs, out).unwrap()),
            "\"k\"=>NULL"
        );
    }
}
