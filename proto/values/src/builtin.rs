//! Text output of built-in types that have no JSON equivalent. Matches PostgreSQL's output with ISO
//! dates.
//!
//! A function that returns `None` may have appended partial output, which the caller must discard.

use std::{
    fmt::{Display, LowerExp},
    net::{Ipv4Addr, Ipv6Addr},
};

use crate::{
    buffer::{append, hex, since},
    oid,
    reader::Reader,
    times::clock,
};

/// Appends the text form. Returns `None` for an unsupported type or a malformed value.
pub(crate) fn write(oid: u32, value: &[u8], out: &mut String) -> Option<()> {
    let bytes = &mut Reader(value);
    match oid {
        oid::TID => append!(out, "({},{})", bytes.u32()?, bytes.u16()?),
        oid::XID | oid::CID => append!(out, "{}", bytes.u32()?),
        oid::XID8 => append!(out, "{}", bytes.i64()?.cast_unsigned()),
        oid::PG_LSN => append!(out, "{:X}/{:X}", bytes.u32()?, bytes.u32()?),
        oid::POINT => geometry("(#,#)", bytes, out)?,
        oid::LSEG => geometry("[(#,#),(#,#)]", bytes, out)?,
        oid::BOX => geometry("(#,#),(#,#)", bytes, out)?,
        oid::LINE => geometry("{#,#,#}", bytes, out)?,
        oid::CIRCLE => geometry("<(#,#),#>", bytes, out)?,
        oid::PATH => match bytes.take(1)? {
            [0] => points(['[', ']'], bytes, out)?,
            _ => points(['(', ')'], bytes, out)?,
        },
        oid::POLYGON => points(['(', ')'], bytes, out)?,
        oid::MONEY => money(bytes.i64()?, out),
        oid::MACADDR | oid::MACADDR8 => {
            for (at, byte) in bytes.take(value.len())?.iter().enumerate() {
                append!(out, "{}{byte:02x}", if at == 0 { "" } else { ":" });
            }
        }
        oid::CIDR | oid::INET => network(bytes, out)?,
        oid::INTERVAL => interval(bytes.i64()?, bytes.i32()?, bytes.i32()?, out),
        oid::TIMETZ => {
            clock(bytes.i64()?, out);
            zone(bytes.i32()?, out);
        }
        oid::BIT | oid::VARBIT => bits(bytes, out)?,
        oid::TXID_SNAPSHOT | oid::PG_SNAPSHOT => snapshot(bytes, out)?,
        oid::TSVECTOR => tsvector(bytes, out)?,
        oid::TSQUERY => {
            if bytes.u32()? != 0 {
                tsquery(bytes, 0, out)?;
            }
        }
        oid::JSONPATH => {
            let text = bytes.take(value.len())?.strip_prefix(&[1])?;
            out.push_str(str::from_utf8(text).ok()?);
        }
        _ => return None,
    }
    bytes.end()
}

pub(crate) fn uuid(bytes: &[u8; 16], out: &mut String) {
    for (at, pair) in bytes.chunks(2).enumerate() {
        if (2..=5).contains(&at) {
            out.push('-');
        }
        hex(pair, out);
    }
}

/// Appends `pattern`, with each `#` replaced by the next `float8`.
fn geometry(pattern: &str, bytes: &mut Reader<'_>, out: &mut String) -> Option<()> {
    for character in pattern.chars() {
        match character {
            '#' => double(f64::from_be_bytes(bytes.array()?), out),
            _ => out.push(character),
        }
    }
    Some(())
}

fn points([open, close]: [char; 2], bytes: &mut Reader<'_>, out: &mut String) -> Option<()> {
    out.push(open);
    for at in 0..bytes.u32()? {
        geometry(if at == 0 { "(#,#)" } else { ",(#,#)" }, bytes, out)?;
    }
    out.push(close);
    Some(())
}

/// Appends the shortest exact form of a `float8`.
pub(crate) fn double(number: f64, out: &mut String) {
    shortest(number, 15, out);
}

/// Appends the shortest exact form of a `float4`.
pub(crate) fn single(number: f32, out: &mut String) {
    shortest(number, 6, out);
}

/// Chooses the notation as PostgreSQL does. Very large and very small numbers get an exponent of at
/// least two digits.
fn shortest(number: impl Display + LowerExp, digits: i32, out: &mut String) {
    let start = out.len();
    append!(out, "{number:e}");
    let Some((mantissa, exponent)) = since(out, start).split_once('e') else {
        if since(out, start).ends_with("inf") {
            out.replace_range(out.len() - "inf".len().., "Infinity");
        }
        return;
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if (-4..digits).contains(&exponent) {
        out.truncate(start);
        append!(out, "{number}");
    } else {
        out.truncate(start + mantissa.len());
        append!(out, "e{exponent:+03}");
    }
}

/// Formats a single-byte `"char"`.
pub(crate) fn character(bytes: &[u8], out: &mut String) -> Option<()> {
    match bytes {
        [0] | [] => {}
        [byte @ ..0x80] => out.push(char::from(*byte)),
        [byte] => append!(out, "\\{byte:03o}"),
        _ => return None,
    }
    Some(())
}

/// Formats `money` in the C locale, with `$` and two decimals, because the database's locale is
/// unknown.
fn money(cents: i64, out: &mut String) {
    out.push_str(if cents < 0 { "-$" } else { "$" });
    let start = out.len();
    append!(out, "{}", cents.unsigned_abs() / 100);
    let mut at = out.len();
    while at > start + 3 {
        at -= 3;
        out.insert(at, ',');
    }
    append!(out, ".{:02}", cents.unsigned_abs() % 100);
}

/// Formats an `inet` or `cidr`: family, mask bits, `cidr` flag, address length, then the address.
fn network(bytes: &mut Reader<'_>, out: &mut String) -> Option<()> {
    let [_family, mask, is_cidr, length] = bytes.array()?;
    match length {
        4 => append!(out, "{}", Ipv4Addr::from(bytes.array::<4>()?)),
        16 => ipv6(bytes.array()?, out),
        _ => return None,
    }
    if mask != length * 8 || is_cidr != 0 {
        append!(out, "/{mask}");
    }
    Some(())
}

/// Formats an IPv6 address. An IPv4-compatible address ends in dotted IPv4 notation.
fn ipv6(bytes: [u8; 16], out: &mut String) {
    match bytes {
        [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d] if a | b != 0 => {
            append!(out, "::{}", Ipv4Addr::new(a, b, c, d));
        }
        bytes => append!(out, "{}", Ipv6Addr::from(bytes)),
    }
}

/// Formats a time zone offset. PostgreSQL stores it as seconds west of UTC.
fn zone(west: i32, out: &mut String) {
    out.push(if west > 0 { '-' } else { '+' });
    let size = west.unsigned_abs();
    match [size / 3_600, size / 60 % 60, size % 60] {
        [hours, 0, 0] => append!(out, "{hours:02}"),
        [hours, minutes, 0] => append!(out, "{hours:02}:{minutes:02}"),
        [hours, minutes, seconds] => append!(out, "{hours:02}:{minutes:02}:{seconds:02}"),
    }
}

/// Formats an interval such as `1 year 2 mons -3 days +04:05:06`. A part that follows a negative
/// part has an explicit sign.
fn interval(micros: i64, days: i32, months: i32, out: &mut String) {
    match (micros, days, months) {
        (i64::MAX, i32::MAX, i32::MAX) => return out.push_str("infinity"),
        (i64::MIN, i32::MIN, i32::MIN) => return out.push_str("-infinity"),
        _ => {}
    }
    let mut separator = "";
    let mut was_negative = false;
    for (count, unit) in [(months / 12, "year"), (months % 12, "mon"), (days, "day")] {
        if count == 0 {
            continue;
        }
        let sign = if was_negative && count > 0 { "+" } else { "" };
        let plural = if count == 1 { "" } else { "s" };
        append!(out, "{separator}{sign}{count} {unit}{plural}");
        separator = " ";
        was_negative = count < 0;
    }
    if micros != 0 || separator.is_empty() {
        let sign = match micros {
            ..0 => "-",
            _ if was_negative => "+",
            _ => "",
        };
        append!(out, "{separator}{sign}");
        clock(micros.saturating_abs(), out);
    }
}

fn bits(bytes: &mut Reader<'_>, out: &mut String) -> Option<()> {
    let count = usize::try_from(bytes.i32()?).ok()?;
    let end = out.len() + count;
    for byte in bytes.take(count.div_ceil(8))? {
        append!(out, "{byte:08b}");
    }
    out.truncate(end);
    Some(())
}

/// Appends a quoted lexeme.
fn lexeme(bytes: &mut Reader<'_>, out: &mut String) -> Option<()> {
    out.push('\'');
    for character in bytes.c_string()?.chars() {
        if matches!(character, '\\' | '\'') {
            out.push(character);
        }
        out.push(character);
    }
    out.push('\'');
    Some(())
}

/// Formats a `tsvector` such as `'cat':3 'fat':2A`: lexemes with their positions and weights.
fn tsvector(bytes: &mut Reader<'_>, out: &mut String) -> Option<()> {
    for word in 0..bytes.u32()? {
        out.push_str(if word == 0 { "" } else { " " });
        lexeme(bytes, out)?;
        for at in 0..bytes.u16()? {
            let position = bytes.u16()?;
            let weight = ["", "C", "B", "A"].get(usize::from(position >> 14))?;
            out.push(if at == 0 { ':' } else { ',' });
            append!(out, "{}{weight}", position & 0x3FFF);
        }
    }
    Some(())
}

/// Formats a snapshot such as `10:20:10,14`: xmin, xmax and the transactions in progress.
fn snapshot(bytes: &mut Reader<'_>, out: &mut String) -> Option<()> {
    let count = bytes.u32()?;
    append!(out, "{}:{}:", bytes.i64()?, bytes.i64()?);
    for at in 0..count {
        append!(out, "{}{}", if at == 0 { "" } else { "," }, bytes.i64()?);
    }
    Some(())
}

/// Maximum nesting depth of a `tsquery`. PostgreSQL also limits the depth.
const TSQUERY_DEPTH_MAX: usize = 1_000;

/// Formats a `tsquery` such as `'fat' & ( 'cat' | !'rat' )` and returns the precedence of its
/// outermost operator. The binary form has the operator first, then the right operand, then the
/// left.
fn tsquery(bytes: &mut Reader<'_>, depth: usize, out: &mut String) -> Option<u8> {
    if depth > TSQUERY_DEPTH_MAX {
        return None;
    }
    let [kind] = bytes.array()?;
    if kind == 1 {
        let [weights, is_prefix] = bytes.array()?;
        lexeme(bytes, out)?;
        if is_prefix != 0 || weights & 15 != 0 {
            out.push_str(if is_prefix == 0 { ":" } else { ":*" });
        }
        let letters = [(8, 'A'), (4, 'B'), (2, 'C'), (1, 'D')];
        let letters = letters.iter().filter(|(bit, _)| weights & bit != 0);
        out.extend(letters.map(|(_, letter)| letter));
        return Some(5);
    }
    let [operator] = bytes.array()?;
    let start = out.len();
    let (precedence, sign) = match operator {
        1 => (4, "!"),
        2 => (2, " & "),
        3 => (1, " | "),
        4 => (3, ""),
        _ => return None,
    };
    out.push_str(sign);
    if operator == 4 {
        match bytes.u16()? {
            1 => out.push_str(" <-> "),
            distance => append!(out, " <{distance}> "),
        }
    }
    let mut operand = |precedence_min: u8, out: &mut String| {
        let start = out.len();
        if tsquery(bytes, depth + 1, out)? < precedence_min {
            out.insert_str(start, "( ");
            out.push_str(" )");
        }
        Some(())
    };
    // The phrase operator is the only one that is not associative.
    operand(precedence + u8::from(operator == 4), out)?;
    if operator != 1 {
        let end = out.len();
        operand(precedence, out)?;
        // Move the operator and the right operand after the left operand.
        out.extend_from_within(start..end);
        out.drain(start..end);
    }
    Some(precedence)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buffer::written;

    fn text(oid: u32, value: &[u8]) -> Option<String> {
        let mut out = String::new();
        write(oid, value, &mut out).map(|()| out)
    }

    #[test]
    fn intervals_have_signs_as_postgresql_writes_them() {
        for (micros, days, months, text) in [
            (0, 0, 0, "00:00:00"),
            (10_800_000_000, 2, 1, "1 mon 2 days 03:00:00"),
            (10_800_000_000, -2, 1, "1 mon -2 days +03:00:00"),
            (-500_000, 1, -25, "-2 years -1 mons +1 day -00:00:00.5"),
        ] {
            assert_eq!(written(|out| interval(micros, days, months, out)), text);
        }
    }

    #[test]
    fn numbers_in_other_types_are_written_as_postgresql_does() {
        for (number, text) in [
            (1.0, "1"),
            (1e-7, "1e-07"),
            (1e15, "1e+15"),
            (-0.5, "-0.5"),
            (f64::NEG_INFINITY, "-Infinity"),
        ] {
            assert_eq!(written(|out| double(number, out)), text);
        }
        for (number, text) in [(1e-4, "0.0001"), (1_234_567.0, "1.234567e+06")] {
            assert_eq!(written(|out| single(number, out)), text);
        }
        for (cents, text) in [
            (1234, "$12.34"),
            (-1, "-$0.01"),
            (123_456_789, "$1,234,567.89"),
        ] {
            assert_eq!(written(|out| money(cents, out)), text);
        }
        for (west, text) in [(-7_200, "+02"), (12_600, "-03:30"), (0, "+00")] {
            assert_eq!(written(|out| zone(west, out)), text);
        }
    }

    #[test]
    fn addresses_and_bits_are_readable() {
        for (oid, bytes, expected) in [
            (869, vec![2, 24, 0, 4, 10, 1, 2, 3], "10.1.2.3/24"),
            (869, vec![2, 32, 0, 4, 10, 1, 2, 3], "10.1.2.3"),
            (650, vec![2, 32, 1, 4, 10, 1, 2, 3], "10.1.2.3/32"),
            (1560, vec![0, 0, 0, 5, 0b1010_1000], "10101"),
            (829, b"abcdef".to_vec(), "61:62:63:64:65:66"),
            (3614, b"\0\0\0\x01a\0\0\x01\xc0\x01".to_vec(), "'a':1A"),
        ] {
            assert_eq!(text(oid, &bytes).as_deref(), Some(expected));
            assert_eq!(
                text(oid, &bytes[..bytes.len() - 1])
                    .as_deref()
                    .filter(|_| oid != 829),
                None
            );
        }
    }
}
