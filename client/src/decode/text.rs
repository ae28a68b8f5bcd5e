//! Converts values from PostgreSQL's text format to its binary format.
//!
//! PostgreSQL sends text for a type that has no binary format. After an array of such a type has
//! appeared, it sends all values as text. pgcapture requests ISO dates and the default output
//! formats for intervals and `bytea`.

use std::{net::IpAddr, str::FromStr};

use pgcapture_values::from_text::{self, NestedError};
use postgres_types::{Kind, Type};

use super::error::{BoxError, ValueError};
use crate::lsn::Lsn;

/// Parses `text` and appends it to `out` in the binary format of `target`.
pub(super) fn to_binary(target: &Type, text: &str, out: &mut Vec<u8>) -> Result<(), ValueError> {
    if let Kind::Array(member) = target.kind() {
        let written = from_text::array(member.oid(), text, out, |text, out| {
            to_binary(member, text, out)
        });
        return written.map_err(|error| nested_error(error, "its braces do not match"));
    }
    if let Kind::Range(member) = target.kind() {
        let written = from_text::range(text, out, |text, out| to_binary(member, text, out));
        return written.map_err(|error| nested_error(error, "it does not have two bounds"));
    }
    let invalid = || BoxError::from("it is not in the type's text format");
    let scalar = |text, out| from_text::put(target.oid(), text, out).ok_or_else(invalid);
    let written = match *target {
        Type::BOOL => match text {
            "true" => scalar("t", out),
            "false" => scalar("f", out),
            _ => scalar(text, out),
        },
        Type::INT2 | Type::INT4 | Type::INT8 | Type::OID | Type::FLOAT4 | Type::FLOAT8 => {
            scalar(text.trim(), out)
        }
        Type::NUMERIC
        | Type::UUID
        | Type::BYTEA
        | Type::DATE
        | Type::TIME
        | Type::TIMESTAMP
        | Type::TIMESTAMPTZ => scalar(text, out),
        Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::UNKNOWN | Type::JSON => {
            put(out, text.as_bytes())
        }
        Type::JSONB => put(out, &[1]).and_then(|()| put(out, text.as_bytes())),
        Type::INTERVAL => from_text::interval(text, out).ok_or_else(invalid),
        Type::INET | Type::CIDR => inet(text, out),
        Type::PG_LSN => Lsn::from_str(text)
            .map_err(Into::into)
            .and_then(|lsn| put(out, &lsn.get().to_be_bytes())),
        _ => return Err(ValueError::Mismatch),
    };
    written.map_err(ValueError::Invalid)
}

fn nested_error(error: NestedError<ValueError>, malformed: &str) -> ValueError {
    match error {
        NestedError::Malformed => ValueError::Invalid(malformed.into()),
        NestedError::Member(error) => error,
    }
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) -> Result<(), BoxError> {
    out.extend_from_slice(bytes);
    Ok(())
}

fn inet(text: &str, out: &mut Vec<u8>) -> Result<(), BoxError> {
    let (address, prefix) = match text.split_once('/') {
        Some((address, prefix)) => (address, Some(prefix.parse::<u8>()?)),
        None => (text, None),
    };
    match address.parse()? {
        IpAddr::V4(address) => {
            put(out, &[2, prefix.unwrap_or(32), 0, 4])?;
            put(out, &address.octets())
        }
        IpAddr::V6(address) => {
            put(out, &[3, prefix.unwrap_or(128), 0, 16])?;
            put(out, &address.octets())
        }
    }
}
