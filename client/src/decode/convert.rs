//! Converts values whose PostgreSQL type the Rust type does not accept directly.
//!
//! A built-in type is widened if that is lossless. Domains, enums and extension types have
//! different OIDs in each database, and the wire does not carry their underlying type. Such a value
//! is read as the built-in type that corresponds to the Rust type, and is rejected if its bytes are
//! implausible for that type.
//!
//! Invariant: an array is always read with an array `Type`, because `FromSql` for lists requires
//! that.

use pgcapture_values::array::{RawArray, Truncated};
use postgres_types::{FromSql, Kind, Type};

use super::error::{ValueError, read};

/// Lossless conversions as `(from, to)` pairs. The first target that the Rust type accepts is used.
static WIDER: [(Type, Type); 16] = [
    (Type::INT4, Type::INT8),
    (Type::INT2, Type::INT4),
    (Type::INT2, Type::INT8),
    (Type::FLOAT4, Type::FLOAT8),
    (Type::OID, Type::INT8),
    (Type::CIDR, Type::INET),
    (Type::JSON, Type::TEXT),
    (Type::JSONB, Type::TEXT),
    (Type::XML, Type::TEXT),
    (Type::CHAR, Type::TEXT),
    (Type::TEXT, Type::BYTEA),
    (Type::VARCHAR, Type::BYTEA),
    (Type::BPCHAR, Type::BYTEA),
    (Type::NAME, Type::BYTEA),
    (Type::JSON, Type::BYTEA),
    (Type::XML, Type::BYTEA),
];

/// Built-in types to substitute for an unknown type, tried in this order.
static STAND_INS: [Type; 18] = [
    Type::TEXT,
    Type::INT4,
    Type::INT8,
    Type::INT2,
    Type::FLOAT8,
    Type::FLOAT4,
    Type::BOOL,
    Type::NUMERIC,
    Type::UUID,
    Type::TIMESTAMPTZ,
    Type::TIMESTAMP,
    Type::DATE,
    Type::TIME,
    Type::INTERVAL,
    Type::INET,
    Type::JSONB,
    Type::JSON,
    Type::BYTEA,
];

/// Scratch buffer for a number of the widest type.
type Scratch = [u8; 8];

/// Reads a value of a built-in type that `T` does not accept directly.
pub(super) fn widened<T: for<'a> FromSql<'a>>(known: &Type, bytes: &[u8]) -> Result<T, ValueError> {
    let mut room = Scratch::default();
    if let Some(to) = wider(known, T::accepts) {
        return read(to, widen(known, to, bytes, &mut room)?);
    }
    let Kind::Array(member) = known.kind() else {
        return Err(ValueError::Mismatch);
    };
    let to = wider(member, |to| T::accepts(&array_of(to))).ok_or(ValueError::Mismatch)?;
    let rewritten = each_element(bytes, |element, out| {
        let mut room = Scratch::default();
        out.extend_from_slice(widen(member, to, element, &mut room)?);
        Ok(())
    })?;
    read(&array_of(to), &rewritten)
}

/// Reads a value of a type that is not built in.
pub(super) fn read_custom_type<T: for<'a> FromSql<'a>>(bytes: &[u8]) -> Result<T, ValueError> {
    let mut room = Scratch::default();
    if let Some(to) = stand_in::<T>(bytes) {
        return read(&to, reinterpret(&to, bytes, &mut room)?);
    }
    if let Some(to) = member_of::<T>(range_of) {
        return read(&range_of(to), bytes);
    }
    // A domain over an array has a built-in element OID in its header. An array of domains or enums
    // does not.
    if let Some(member) = element_type(bytes) {
        let array = array_of(&member);
        return if T::accepts(&array) {
            read(&array, bytes)
        } else {
            widened(&array, bytes)
        };
    }
    let to = member_of::<T>(array_of).ok_or(ValueError::Mismatch)?;
    let rewritten = each_element(bytes, |element, out| {
        let mut room = Scratch::default();
        out.extend_from_slice(reinterpret(to, element, &mut room)?);
        Ok(())
    })?;
    read(&array_of(to), &rewritten)
}

/// Returns the built-in type that corresponds to `T`.
pub(super) fn stand_in<T: for<'a> FromSql<'a>>(bytes: &[u8]) -> Option<Type> {
    match STAND_INS.iter().find(|candidate| T::accepts(candidate))? {
        // `T` accepts both JSON types. Only `jsonb` starts with a version byte.
        &Type::JSONB if bytes.first() != Some(&1) => Some(Type::JSON),
        accepted => Some(accepted.clone()),
    }
}

/// Returns the type to convert a text value to, so that `T` can read it.
pub(super) fn stand_in_for_text<T: for<'a> FromSql<'a>>(text: &str) -> Option<Type> {
    let array = || member_of::<T>(array_of).map(array_of);
    let range = || member_of::<T>(range_of).map(range_of);
    stand_in::<T>(text.as_bytes()).or_else(array).or_else(range)
}

/// Returns the element type of the array or range that corresponds to `T`.
fn member_of<T: for<'a> FromSql<'a>>(kind: fn(&Type) -> Type) -> Option<&'static Type> {
    STAND_INS.iter().find(|member| T::accepts(&kind(member)))
}

fn wider(from: &Type, accepts: impl Fn(&Type) -> bool) -> Option<&'static Type> {
    let mut wider = WIDER.iter().filter(|(narrow, _)| narrow == from);
    wider.find(|(_, to)| accepts(to)).map(|(_, to)| to)
}

fn array_of(member: &Type) -> Type {
    let kind = Kind::Array(member.clone());
    Type::new(format!("{member}[]"), 0, kind, String::new())
}

fn range_of(member: &Type) -> Type {
    let kind = Kind::Range(member.clone());
    Type::new(format!("range of {member}"), 0, kind, String::new())
}

/// Converts a value's bytes to a wider type.
fn widen<'a>(
    from: &Type,
    to: &Type,
    bytes: &'a [u8],
    room: &'a mut Scratch,
) -> Result<&'a [u8], ValueError> {
    match (from, to) {
        (&Type::OID, _) => {
            let number = <[u8; 4]>::try_from(bytes).map_err(|_| length_error())?;
            *room = i64::from(u32::from_be_bytes(number)).to_be_bytes();
            Ok(room)
        }
        (_, &Type::INT4 | &Type::INT8) => integer(to, bytes, room),
        (_, &Type::FLOAT8) => {
            let number = <[u8; 4]>::try_from(bytes).map_err(|_| length_error())?;
            *room = f64::from(f32::from_be_bytes(number)).to_be_bytes();
            Ok(room)
        }
        (&Type::JSONB, _) => bytes.strip_prefix(&[1]).ok_or_else(length_error),
        // A zero byte is the empty `"char"`.
        (&Type::CHAR, _) if bytes == [0] => Ok(&[]),
        _ => Ok(bytes),
    }
}

/// Interprets the bytes of an unknown type as the built-in type `to`.
///
/// Rejects bytes that are implausible for that type. For example, a domain over a number must not
/// be read as text, nor an integer as a float.
fn reinterpret<'a>(
    to: &Type,
    bytes: &'a [u8],
    room: &'a mut Scratch,
) -> Result<&'a [u8], ValueError> {
    let plausible = match *to {
        Type::INT2 | Type::INT4 | Type::INT8 => return integer(to, bytes, room),
        Type::TEXT => {
            // `ltree` sends a version byte before its text.
            let is_label = |c: &u8| c.is_ascii_alphanumeric() || b"_.-".contains(c);
            match bytes.split_first() {
                Some((1, rest)) if rest.iter().all(is_label) => return Ok(rest),
                _ => !bytes.contains(&0),
            }
        }
        Type::FLOAT4 => {
            let number = <[u8; 4]>::try_from(bytes).map(f32::from_be_bytes);
            number.is_ok_and(|n| !n.is_subnormal() && (!n.is_nan() || n.to_bits() == NAN_4))
        }
        Type::FLOAT8 => {
            let number = <[u8; 8]>::try_from(bytes).map(f64::from_be_bytes);
            number.is_ok_and(|n| !n.is_subnormal() && (!n.is_nan() || n.to_bits() == NAN_8))
        }
        _ => true,
    };
    plausible.then_some(bytes).ok_or(ValueError::Mismatch)
}

/// The only NaN that PostgreSQL sends. The bytes of small integers look like other NaNs or like
/// subnormal floats.
const NAN_4: u32 = 0x7FC0_0000;
const NAN_8: u64 = 0x7FF8_0000_0000_0000;

/// Converts an integer of two, four or eight bytes to the size of `to`.
fn integer<'a>(to: &Type, bytes: &[u8], room: &'a mut Scratch) -> Result<&'a [u8], ValueError> {
    let number = if let Ok(two) = <[u8; 2]>::try_from(bytes) {
        i64::from(i16::from_be_bytes(two))
    } else if let Ok(four) = <[u8; 4]>::try_from(bytes) {
        i64::from(i32::from_be_bytes(four))
    } else {
        i64::from_be_bytes(<[u8; 8]>::try_from(bytes).map_err(|_| ValueError::Mismatch)?)
    };
    *room = number.to_be_bytes();
    let size = match *to {
        Type::INT2 => 2,
        Type::INT4 => 4,
        _ => 8,
    };
    // Reject a wider type even if this value fits, because the next value might not.
    if bytes.len() > size {
        return Err(ValueError::Mismatch);
    }
    room.get(8 - size..).ok_or(ValueError::Mismatch)
}

/// Returns the element type in an array's header, if it is built in.
fn element_type(bytes: &[u8]) -> Option<Type> {
    let oid = bytes.get(8..12)?.try_into().ok()?;
    Type::from_oid(u32::from_be_bytes(oid))
}

/// Re-encodes an array, passing each non-NULL element through `write`.
fn each_element(
    bytes: &[u8],
    write: impl Fn(&[u8], &mut Vec<u8>) -> Result<(), ValueError>,
) -> Result<Vec<u8>, ValueError> {
    let array = RawArray::split(bytes).ok_or_else(length_error)?;
    let mut out = Vec::new();
    array.put_header(array.element_oid, &mut out);
    for element in array.elements() {
        let Some(element) = element.map_err(|Truncated| length_error())? else {
            out.extend_from_slice(&(-1_i32).to_be_bytes());
            continue;
        };
        let start = out.len();
        out.extend_from_slice(&[0; 4]);
        write(element, &mut out)?;
        let written = i32::try_from(out.len() - start - 4).map_err(|_| length_error())?;
        if let Some(prefix) = out.get_mut(start..start + 4) {
            prefix.copy_from_slice(&written.to_be_bytes());
        }
    }
    Ok(out)
}

fn length_error() -> ValueError {
    ValueError::Invalid("its length is invalid for the type".into())
}
