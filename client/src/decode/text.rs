//! Converts values from PostgreSQL's text format to its binary format.
//!
//! PostgreSQL sends text for a type that has no binary format. After an array of such a type has
//! appeared, it sends all values as text. pgcapture requests ISO dates and the default output
//! formats for intervals and `bytea`.

use std::{error::Error as StdError, net::IpAddr, str::FromStr};

use pgcapture_values::calendar::{DAY_MICROS, days_from_date};
use postgres_types::{IsNull, Kind, ToSql, Type};

use super::error::{BoxError, ValueError};
use crate::lsn::Lsn;

/// Microseconds per second.
const SECOND: i64 = 1_000_000;

/// Parses `text` and appends it to `out` in the binary format of `target`.
pub(super) fn to_binary(target: &Type, text: &str, out: &mut Vec<u8>) -> Result<(), ValueError> {
    if let Kind::Array(member) = target.kind() {
        return array(member, text, out);
    }
    if let Kind::Range(member) = target.kind() {
        return range(member, text, out);
    }
    let written = match *target {
        Type::BOOL => match text {
            "t" | "true" => put(out, &[1]),
            "f" | "false" => put(out, &[0]),
            _ => Err("neither t nor f".into()),
        },
        Type::INT2 => number::<i16>(target, text, out),
        Type::INT4 => number::<i32>(target, text, out),
        Type::INT8 => number::<i64>(target, text, out),
        Type::OID => number::<u32>(target, text, out),
        Type::FLOAT4 => number::<f32>(target, text, out),
        Type::FLOAT8 => number::<f64>(target, text, out),
        Type::NUMERIC => numeric(text, out),
        Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::UNKNOWN | Type::JSON => {
            put(out, text.as_bytes())
        }
        Type::JSONB => put(out, &[1]).and_then(|()| put(out, text.as_bytes())),
        Type::UUID => hex(&text.replace('-', ""), out),
        Type::BYTEA => text
            .strip_prefix("\\x")
            .ok_or_else(|| "it does not begin with \\x".into())
            .and_then(|digits| hex(digits, out)),
        Type::DATE => date(text).and_then(|days| put(out, &days.to_be_bytes())),
        Type::TIME => time(text).and_then(|micros| put(out, &micros.to_be_bytes())),
        Type::TIMESTAMP | Type::TIMESTAMPTZ => {
            timestamp(text).and_then(|micros| put(out, &micros.to_be_bytes()))
        }
        Type::INTERVAL => interval(text, out),
        Type::INET | Type::CIDR => inet(text, out),
        Type::PG_LSN => Lsn::from_str(text)
            .map_err(Into::into)
            .and_then(|lsn| put(out, &lsn.get().to_be_bytes())),
        _ => return Err(ValueError::Mismatch),
    };
    written.map_err(ValueError::Invalid)
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) -> Result<(), BoxError> {
    out.extend_from_slice(bytes);
    Ok(())
}

fn number<T>(target: &Type, text: &str, out: &mut Vec<u8>) -> Result<(), BoxError>
where
    T: FromStr + ToSql,
    T::Err: StdError + Send + Sync + 'static,
{
    let mut bytes = bytes::BytesMut::new();
    match text.trim().parse::<T>()?.to_sql(target, &mut bytes)? {
        IsNull::No => put(out, &bytes),
        IsNull::Yes => Err("it is NULL".into()),
    }
}

fn hex(digits: &str, out: &mut Vec<u8>) -> Result<(), BoxError> {
    let digit = |c: &u8| {
        char::from(*c)
            .to_digit(16)
            .and_then(|digit| u8::try_from(digit).ok())
    };
    for pair in digits.as_bytes().chunks(2) {
        let [high, low] = pair else {
            return Err("an odd number of digits".into());
        };
        let byte = digit(high)
            .zip(digit(low))
            .map(|(high, low)| high << 4 | low);
        out.push(byte.ok_or("invalid hexadecimal digit")?);
    }
    Ok(())
}

/// Encodes a `numeric` as groups of four digits, without leading or trailing zero groups.
fn numeric(text: &str, out: &mut Vec<u8>) -> Result<(), BoxError> {
    let special = match text {
        "NaN" => Some(0xC000_u16),
        "Infinity" => Some(0xD000),
        "-Infinity" => Some(0xF000),
        _ => None,
    };
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (0x4000_u16, digits),
        None => (0, text),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let padded = "0".repeat((4 - whole.len() % 4) % 4) + whole;
    let mut weight = i16::try_from(padded.len() / 4)? - 1;
    let all = padded + fraction + &"0".repeat((4 - fraction.len() % 4) % 4);
    let mut groups = Vec::new();
    if special.is_none() {
        for group in all.as_bytes().chunks(4) {
            groups.push(std::str::from_utf8(group)?.parse::<u16>()?);
        }
    }
    while groups.last() == Some(&0) {
        groups.pop();
    }
    let zeros = groups.iter().take_while(|group| **group == 0).count();
    weight -= i16::try_from(zeros)?;
    let groups = groups.get(zeros..).unwrap_or_default();
    let scale = u16::try_from(fraction.len())?;
    put(out, &u16::try_from(groups.len())?.to_be_bytes())?;
    put(out, &weight.to_be_bytes())?;
    put(out, &special.unwrap_or(sign).to_be_bytes())?;
    put(out, &scale.to_be_bytes())?;
    groups
        .iter()
        .try_for_each(|group| put(out, &group.to_be_bytes()))
}

/// Parses a date into days since 2000-01-01.
fn date(text: &str) -> Result<i32, BoxError> {
    match text {
        "infinity" => return Ok(i32::MAX),
        "-infinity" => return Ok(i32::MIN),
        _ => {}
    }
    let (text, is_before_christ) = match text.strip_suffix(" BC") {
        Some(text) => (text, true),
        None => (text, false),
    };
    let mut parts = text.splitn(3, '-').map(i64::from_str);
    let mut part = || {
        parts
            .next()
            .ok_or("a date must have three parts")?
            .map_err(BoxError::from)
    };
    let (year, month, day) = (part()?, part()?, part()?);
    let year = if is_before_christ { 1 - year } else { year };
    Ok(i32::try_from(days_from_date(year, month, day))?)
}

/// Parses a time such as `04:05:06.7` into microseconds.
fn time(text: &str) -> Result<i64, BoxError> {
    let (clock, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut seconds = 0;
    for (part, weight) in clock.split(':').zip([3_600, 60, 1]) {
        seconds += part.parse::<i64>()? * weight;
    }
    Ok(seconds * SECOND + format!("{fraction:0<6}").parse::<i64>()?)
}

/// Parses a timestamp into microseconds since 2000-01-01 00:00 UTC. A missing time zone means UTC.
fn timestamp(text: &str) -> Result<i64, BoxError> {
    match text {
        "infinity" => return Ok(i64::MAX),
        "-infinity" => return Ok(i64::MIN),
        _ => {}
    }
    let (day, rest) = text
        .split_once(' ')
        .ok_or("the date must be followed by a time")?;
    let (rest, era) = match rest.strip_suffix(" BC") {
        Some(rest) => (rest, " BC"),
        None => (rest, ""),
    };
    let (clock, zone) = match rest.find(['+', '-']) {
        Some(at) => rest.split_at(at),
        None => (rest, "+0"),
    };
    let offset = time(zone.trim_start_matches(['+', '-']))?;
    let offset = if zone.starts_with('-') {
        -offset
    } else {
        offset
    };
    let days = i64::from(date(&format!("{day}{era}"))?);
    let of_day = time(clock)? - offset;
    let micros = days.checked_mul(DAY_MICROS);
    let micros = micros.and_then(|micros| micros.checked_add(of_day));
    micros.ok_or_else(|| "it is beyond PostgreSQL's range".into())
}

/// Encodes an interval such as `1 year 2 mons -3 days 04:05:06.7`.
fn interval(text: &str, out: &mut Vec<u8>) -> Result<(), BoxError> {
    let (mut months, mut days, mut micros) = (0_i32, 0_i32, 0_i64);
    let mut words = text.split(' ');
    while let Some(word) = words.next() {
        if word.contains(':') {
            let clock = time(word.trim_start_matches(['+', '-']))?;
            micros = if word.starts_with('-') { -clock } else { clock };
            continue;
        }
        let count: i32 = word.parse()?;
        match words.next().map(|unit| unit.trim_end_matches('s')) {
            Some("year") => months += count.checked_mul(12).ok_or("too many years")?,
            Some("mon") => months += count,
            Some("day") => days = count,
            _ => return Err("unknown unit".into()),
        }
    }
    put(out, &micros.to_be_bytes())?;
    put(out, &days.to_be_bytes())?;
    put(out, &months.to_be_bytes())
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

/// Writes a length-prefixed value.
fn member(known: &Type, text: Option<&str>, out: &mut Vec<u8>) -> Result<(), ValueError> {
    let mut value = Vec::new();
    let length = match text {
        Some(text) => {
            to_binary(known, text, &mut value)?;
            i32::try_from(value.len()).map_err(|error| ValueError::Invalid(error.into()))?
        }
        None => -1,
    };
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&value);
    Ok(())
}

/// Reads an array element or range bound up to one of `ends`, removing quotes and escapes. Also
/// returns whether it was quoted, because only an unquoted `NULL` or empty string is special.
fn read_element(text: &mut std::str::Chars<'_>, ends: &[char]) -> (String, bool) {
    let (mut taken, mut is_quoted, mut is_open) = (String::new(), false, false);
    while let Some(next) = text.clone().next() {
        if !is_open && ends.contains(&next) {
            break;
        }
        text.next();
        match next {
            '\\' => taken.extend(text.next()),
            // A range escapes a quote inside quotes by doubling it.
            '"' if is_open && text.as_str().starts_with('"') => taken.extend(text.next()),
            '"' => (is_open, is_quoted) = (!is_open, true),
            _ => taken.push(next),
        }
    }
    (taken, is_quoted)
}

/// Encodes an array such as `{{1,2},{3,NULL}}`, with optional bounds as in `[0:1]={1,2}`.
fn array(known: &Type, text: &str, out: &mut Vec<u8>) -> Result<(), ValueError> {
    let broken = || ValueError::Invalid("its braces do not match".into());
    let text = match text.split_once('=') {
        Some((bounds, rest)) if bounds.starts_with('[') => rest,
        _ => text,
    };
    let (mut rest, mut depth) = (text.chars(), 0_usize);
    let (mut counts, mut elements) = (Vec::<i32>::new(), Vec::new());
    while let Some(next) = rest.clone().next() {
        match next {
            '{' => {
                depth += 1;
                // Each list of a dimension recounts that dimension's length from zero.
                match counts.get_mut(depth - 1) {
                    Some(count) => *count = 0,
                    None => counts.push(0),
                }
                rest.next();
            }
            '}' | ',' => {
                rest.next();
                if next == '}' {
                    depth = depth.checked_sub(1).ok_or_else(broken)?;
                    if let Some(count) =
                        depth.checked_sub(1).and_then(|outer| counts.get_mut(outer))
                    {
                        *count += 1;
                    }
                }
            }
            _ => {
                let (element, is_quoted) = read_element(&mut rest, &[',', '}']);
                let is_null = !is_quoted && element == "NULL";
                elements.push((!is_null).then_some(element));
                *counts.get_mut(depth.wrapping_sub(1)).ok_or_else(broken)? += 1;
            }
        }
    }
    if depth != 0 || counts.is_empty() {
        return Err(broken());
    }
    let dimensions = if elements.is_empty() {
        &[][..]
    } else {
        &counts
    };
    let count = i32::try_from(dimensions.len()).map_err(|_| broken())?;
    out.extend_from_slice(&count.to_be_bytes());
    out.extend_from_slice(&i32::from(elements.contains(&None)).to_be_bytes());
    out.extend_from_slice(&known.oid().to_be_bytes());
    for count in dimensions {
        out.extend_from_slice(&count.to_be_bytes());
        out.extend_from_slice(&1_i32.to_be_bytes());
    }
    elements
        .iter()
        .try_for_each(|element| member(known, element.as_deref(), out))
}

/// Encodes a range such as `[1,5)`, `(,5)` or `empty`.
fn range(known: &Type, text: &str, out: &mut Vec<u8>) -> Result<(), ValueError> {
    if text == "empty" {
        out.push(1);
        return Ok(());
    }
    let mut rest = text.chars();
    let begin = rest.next();
    let (lower, is_lower_quoted) = read_element(&mut rest, &[',']);
    rest.next();
    let (upper, is_upper_quoted) = read_element(&mut rest, &[']', ')']);
    let end = rest.next();
    let (has_lower, has_upper) = (
        is_lower_quoted || !lower.is_empty(),
        is_upper_quoted || !upper.is_empty(),
    );
    let is_range = matches!(begin, Some('[' | '(')) && matches!(end, Some(']' | ')'));
    if !is_range || !rest.as_str().is_empty() {
        return Err(ValueError::Invalid("it does not have two bounds".into()));
    }
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.push(
        flag(has_lower && begin == Some('['), 2)
            | flag(has_upper && end == Some(']'), 4)
            | flag(!has_lower, 8)
            | flag(!has_upper, 16),
    );
    for (bound, is_there) in [(lower, has_lower), (upper, has_upper)] {
        if is_there {
            member(known, Some(&bound), out)?;
        }
    }
    Ok(())
}
