//! Converts values from PostgreSQL's text format to its binary format.
//!
//! If a stream is not available in binary format, every column arrives as text. The most common
//! types are converted back to binary, so that consumers see the same values as from
//! any other source. Other types stay text.
//!
//! The input is PostgreSQL's own output under pgcapture's session settings: ISO dates and
//! hexadecimal `bytea`.

use std::str::FromStr;

use crate::{
    calendar::{DAY_MICROS, days_from_date},
    numeric::{INFINITY, MINUS_INFINITY, NAN, NEGATIVE},
};

/// Appends the binary format of a value of a supported built-in type. Returns `None` for any other
/// type or for invalid text, in which case `out` must be discarded.
pub fn put(type_oid: u32, text: &str, out: &mut Vec<u8>) -> Option<()> {
    match type_oid {
        16 => out.push(match text {
            "t" => 1,
            "f" => 0,
            _ => return None,
        }),
        17 => bytes(text.strip_prefix("\\x")?, out)?,
        20 => out.extend(parsed::<i64>(text)?.to_be_bytes()),
        21 => out.extend(parsed::<i16>(text)?.to_be_bytes()),
        23 => out.extend(parsed::<i32>(text)?.to_be_bytes()),
        26 => out.extend(parsed::<u32>(text)?.to_be_bytes()),
        700 => out.extend(parsed::<f32>(text)?.to_be_bytes()),
        701 => out.extend(parsed::<f64>(text)?.to_be_bytes()),
        1082 => out.extend(date(text)?.to_be_bytes()),
        1083 => out.extend(time(text)?.to_be_bytes()),
        1114 | 1184 => out.extend(timestamp(text)?.to_be_bytes()),
        1700 => numeric(text, out)?,
        2950 => bytes(&text.replace('-', ""), out)?,
        _ => return None,
    }
    Some(())
}

fn parsed<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

fn bytes(digits: &str, out: &mut Vec<u8>) -> Option<()> {
    for pair in digits.as_bytes().chunks(2) {
        out.push(u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?);
    }
    Some(())
}

/// Parses a date such as `2024-02-29`, `0044-03-15 BC` or `infinity` into days since 2000-01-01.
fn date(text: &str) -> Option<i32> {
    match text {
        "infinity" => Some(i32::MAX),
        "-infinity" => Some(i32::MIN),
        _ => i32::try_from(days(text)?).ok(),
    }
}

/// Parses a timestamp such as `2024-02-29 12:00:00.5` into microseconds since 2000-01-01. A
/// `timestamptz` has an offset such as `+05:30`.
fn timestamp(text: &str) -> Option<i64> {
    match text {
        "infinity" => return Some(i64::MAX),
        "-infinity" => return Some(i64::MIN),
        _ => {}
    }
    let (date, rest) = text.split_once(' ')?;
    let (rest, era) = match rest.strip_suffix(" BC") {
        Some(rest) => (rest, " BC"),
        None => (rest, ""),
    };
    let zone = rest.find(['+', '-']).unwrap_or(rest.len());
    let (clock, zone) = rest.split_at_checked(zone)?;
    let offset = match zone.split_at_checked(1) {
        Some(("-", zone)) => -time(zone)?,
        Some((_, zone)) => time(zone)?,
        None => 0,
    };
    let midnight = days(&format!("{date}{era}"))?.checked_mul(DAY_MICROS)?;
    midnight.checked_add(time(clock)? - offset)
}

/// Returns the days since 2000-01-01.
fn days(text: &str) -> Option<i64> {
    let (text, is_before_christ) = match text.strip_suffix(" BC") {
        Some(text) => (text, true),
        None => (text, false),
    };
    let mut parts = text.split('-').map(parsed::<i64>);
    let (year, month, day) = (parts.next()??, parts.next()??, parts.next()??);
    let year = if is_before_christ { 1 - year } else { year };
    Some(days_from_date(year, month, day))
}

/// Parses a time or offset such as `12:34:56.789`, `05:30` or `05` into microseconds.
fn time(text: &str) -> Option<i64> {
    let mut micros = 0;
    let mut unit = 3_600_000_000;
    for part in text.split(':') {
        let (whole, fraction) = part.split_once('.').unwrap_or((part, ""));
        micros += parsed::<i64>(whole)? * unit;
        if !fraction.is_empty() {
            micros += parsed::<i64>(&format!("{fraction:0<6}"))?;
        }
        unit /= 60;
    }
    Some(micros)
}

/// Appends a binary `numeric`: digit count, weight of the first digit, sign, display scale and the
/// base-10,000 digits.
fn numeric(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let mut put = |number: u16| out.extend(number.to_be_bytes());
    let special = match text {
        "NaN" => Some(NAN),
        "Infinity" => Some(INFINITY),
        "-Infinity" => Some(MINUS_INFINITY),
        _ => None,
    };
    if let Some(sign) = special {
        [0, 0, sign, 0].into_iter().for_each(put);
        return Some(());
    }
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (NEGATIVE, digits),
        None => (0, text),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let groups_before = whole.len().div_ceil(4);
    let padded = format!("{whole:0>before$}{fraction}", before = groups_before * 4);
    let groups = padded.as_bytes().chunks(4).map(|group| {
        let group = std::str::from_utf8(group).ok()?;
        parsed::<u16>(&format!("{group:0<4}"))
    });
    let groups: Vec<u16> = groups.collect::<Option<_>>()?;
    let first = groups.iter().position(|group| *group != 0);
    let last = groups.iter().rposition(|group| *group != 0);
    let (kept, weight) = match (first, last) {
        (Some(first), Some(last)) => {
            let weight = i16::try_from(groups_before).ok()? - 1 - i16::try_from(first).ok()?;
            (groups.get(first..=last)?, weight)
        }
        _ => (&[][..], 0),
    };
    put(u16::try_from(kept.len()).ok()?);
    put(weight.cast_unsigned());
    put(sign);
    put(u16::try_from(fraction.len()).ok()?);
    kept.iter().copied().for_each(put);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binary(oid: u32, text: &str) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        put(oid, text, &mut out).map(|()| out)
    }

    #[test]
    fn timestamps_use_the_year_2000_epoch() {
        for (oid, text, number) in [
            (1114, "2000-01-01 00:00:00", 0),
            (1114, "1999-12-31 23:59:59.9", -100_000),
            (1184, "2000-01-01 05:30:00.000001+05:30", 1),
            (1184, "1999-12-31 19:00:00-05", 0),
            (1114, "infinity", i64::MAX),
            (1114, "4714-11-24 00:00:00 BC", -211_813_488_000_000_000),
            (
                1114,
                "294276-12-31 23:59:59.999999",
                9_223_371_331_199_999_999,
            ),
            (1083, "24:00:00", DAY_MICROS),
        ] {
            assert_eq!(
                binary(oid, text),
                Some(number.to_be_bytes().to_vec()),
                "{text}"
            );
        }
        for (text, days) in [
            ("2000-03-01", 60_i32),
            ("0001-12-31 BC", -730_120),
            ("-infinity", i32::MIN),
        ] {
            assert_eq!(
                binary(1082, text),
                Some(days.to_be_bytes().to_vec()),
                "{text}"
            );
        }
    }

    #[test]
    fn numerics_have_groups_of_four_digits() {
        for (text, words) in [
            ("0", vec![0, 0, 0, 0]),
            ("0.00", vec![0, 0, 0, 2]),
            ("-12345.678", vec![3, 1, 0x4000, 3, 1, 2345, 6780]),
            ("0.00001", vec![1, 0xFFFE, 0, 5, 1000]),
            ("10000", vec![1, 1, 0, 0, 1]),
            ("NaN", vec![0, 0, 0xC000, 0]),
        ] {
            let bytes = words
                .iter()
                .flat_map(|word: &u16| word.to_be_bytes())
                .collect();
            assert_eq!(binary(1700, text), Some(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_or_unsupported_text_is_not_converted_to_binary() {
        for (oid, text) in [
            (23, "x"),
            (17, "x"),
            (1082, "today"),
            (1700, "1e5"),
            (600, "(1,2)"),
        ] {
            assert_eq!(binary(oid, text), None, "{oid} {text}");
        }
    }
}
