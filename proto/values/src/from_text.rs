//! Converts values from PostgreSQL's text format to its binary format.
//!
//! If a stream is not available in binary format, every column arrives as text. The most common
//! types are converted back to binary, so that consumers see the same values as from
//! any other source. Other types stay text in the stream. The client also converts intervals, and other
//! arrays and ranges, when a consumer decodes them.
//!
//! The input is PostgreSQL's own output under pgcapture's session settings: ISO dates and
//! hexadecimal `bytea`.

mod nested;

use std::{iter, str::FromStr};

pub use self::nested::{NestedError, array, range};
use crate::{
    calendar::{DAY_MICROS, days_from_date},
    numeric::{INFINITY, MINUS_INFINITY, NAN, NEGATIVE},
    oid,
};

/// Appends the binary format of a value of a supported built-in type. Returns `None` for any other
/// type or for invalid text, in which case `out` must be discarded.
pub fn put(type_oid: u32, text: &str, out: &mut Vec<u8>) -> Option<()> {
    match type_oid {
        oid::BOOL => out.push(match text {
            "t" => 1,
            "f" => 0,
            _ => return None,
        }),
        oid::BYTEA => bytes(text.strip_prefix("\\x")?.bytes(), out)?,
        oid::INT8 => out.extend(parsed::<i64>(text)?.to_be_bytes()),
        oid::INT2 => out.extend(parsed::<i16>(text)?.to_be_bytes()),
        oid::INT4 => out.extend(parsed::<i32>(text)?.to_be_bytes()),
        oid::OID => out.extend(parsed::<u32>(text)?.to_be_bytes()),
        oid::FLOAT4 => out.extend(parsed::<f32>(text)?.to_be_bytes()),
        oid::FLOAT8 => out.extend(parsed::<f64>(text)?.to_be_bytes()),
        oid::MONEY => out.extend(money(text)?.to_be_bytes()),
        oid::DATE => out.extend(date(text)?.to_be_bytes()),
        oid::TIME => out.extend(time(text)?.to_be_bytes()),
        oid::TIMESTAMP | oid::TIMESTAMPTZ => out.extend(timestamp(text)?.to_be_bytes()),
        oid::NUMERIC => numeric(text, out)?,
        oid::UUID => bytes(text.bytes().filter(|byte| *byte != b'-'), out)?,
        _ => return None,
    }
    Some(())
}

fn parsed<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

/// Parses `money` into the integer that PostgreSQL stores. In every locale, that integer consists of the digits of the
/// text.
#[must_use]
pub fn money(text: &str) -> Option<i64> {
    let sign = text.contains(['-', '\u{2212}', '(']).then_some('-');
    let digits = text.chars().filter(char::is_ascii_digit);
    parsed(&String::from_iter(sign.into_iter().chain(digits)))
}

/// Appends the bytes that pairs of hexadecimal digits denote.
fn bytes(digits: impl Iterator<Item = u8>, out: &mut Vec<u8>) -> Option<()> {
    let mut digits = digits.map(|digit| char::from(digit).to_digit(16));
    while let Some(high) = digits.next() {
        out.push(u8::try_from(high? << 4 | digits.next()??).ok()?);
    }
    Some(())
}

/// Returns the number that consists of the first `count` digits, padded with zeros on the right.
fn padded(digits: &mut impl Iterator<Item = u8>, count: usize) -> Option<u32> {
    (0..count).try_fold(0, |number, _| {
        let digit = char::from(digits.next().unwrap_or(b'0'));
        Some(number * 10 + digit.to_digit(10)?)
    })
}

/// Parses a date such as `2024-02-29`, `0044-03-15 BC` or `infinity` into days since 2000-01-01.
fn date(text: &str) -> Option<i32> {
    match text {
        "infinity" => Some(i32::MAX),
        "-infinity" => Some(i32::MIN),
        _ => {
            let (date, is_before_christ) = split_era(text);
            i32::try_from(days(date, is_before_christ)?).ok()
        }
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
    let (text, is_before_christ) = split_era(text);
    let (date, rest) = text.split_once(' ')?;
    let zone = rest.find(['+', '-']).unwrap_or(rest.len());
    let (clock, zone) = rest.split_at_checked(zone)?;
    let offset = if zone.is_empty() {
        0
    } else {
        signed_time(zone)?
    };
    let midnight = days(date, is_before_christ)?.checked_mul(DAY_MICROS)?;
    midnight.checked_add(time(clock)?.checked_sub(offset)?)
}

/// Removes the suffix ` BC`, and returns whether it was present.
fn split_era(text: &str) -> (&str, bool) {
    text.strip_suffix(" BC")
        .map_or((text, false), |text| (text, true))
}

/// Returns the days since 2000-01-01.
fn days(date: &str, is_before_christ: bool) -> Option<i64> {
    // With 32-bit parts, the calendar arithmetic cannot overflow.
    let mut parts = date
        .splitn(3, '-')
        .map(|part| parsed::<i32>(part).map(i64::from));
    let (year, month, day) = (parts.next()??, parts.next()??, parts.next()??);
    let year = if is_before_christ { 1 - year } else { year };
    Some(days_from_date(year, month, day))
}

/// Parses a time such as `12:34:56.789`, `05:30` or `05` into microseconds.
fn time(text: &str) -> Option<i64> {
    time_with_sign(text, 1)
}

/// Parses a time with an optional sign, such as the offset `-05:30`, into microseconds.
fn signed_time(text: &str) -> Option<i64> {
    match text.strip_prefix('-') {
        Some(text) => time_with_sign(text, -1),
        None => time(text),
    }
}

/// Applies the sign to each part before adding them up, because the absolute value of the most negative interval
/// overflows `i64`.
fn time_with_sign(text: &str, sign: i64) -> Option<i64> {
    let (clock, fraction) = text.split_once('.').unwrap_or((text, ""));
    let mut micros = sign * i64::from(padded(&mut fraction.bytes(), 6)?);
    for (part, unit) in clock
        .splitn(3, ':')
        .zip([3_600_000_000, 60_000_000, 1_000_000])
    {
        micros = micros.checked_add(parsed::<i64>(part)?.checked_mul(sign * unit)?)?;
    }
    Some(micros)
}

/// Appends the binary format of an interval such as `1 year 2 mons -3 days 04:05:06.7`. Returns
/// `None` for invalid text.
pub fn interval(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let (mut months, mut days, mut micros) = (0_i32, 0_i32, 0_i64);
    let mut words = text.split(' ');
    while let Some(word) = words.next() {
        if word.contains(':') {
            micros = signed_time(word)?;
            continue;
        }
        let count: i32 = parsed(word)?;
        match words.next()?.trim_end_matches('s') {
            "year" => months = months.checked_add(count.checked_mul(12)?)?,
            "mon" => months = months.checked_add(count)?,
            "day" => days = count,
            _ => return None,
        }
    }
    out.extend(micros.to_be_bytes());
    out.extend(days.to_be_bytes());
    out.extend(months.to_be_bytes());
    Some(())
}

/// Appends a binary `numeric`: digit count, weight of the first digit, sign, display scale and the
/// base-10,000 digits.
fn numeric(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let special = match text {
        "NaN" => Some(NAN),
        "Infinity" => Some(INFINITY),
        "-Infinity" => Some(MINUS_INFINITY),
        _ => None,
    };
    if let Some(sign) = special {
        out.extend([0, 0, sign, 0].into_iter().flat_map(u16::to_be_bytes));
        return Some(());
    }
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (NEGATIVE, digits),
        None => (0, text),
    };
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let groups_before = whole.len().div_ceil(4);
    let padding = iter::repeat_n(b'0', groups_before * 4 - whole.len());
    let mut digits = padding.chain(whole.bytes()).chain(fraction.bytes());
    let header = out.len();
    out.extend([0; 8]);
    // Leading and trailing groups of zeros are omitted.
    let (mut first, mut count) = (None, 0);
    for at in 0..groups_before + fraction.len().div_ceil(4) {
        let group = u16::try_from(padded(&mut digits, 4)?).ok()?;
        if group != 0 {
            count = at + 1 - *first.get_or_insert(at);
        }
        if first.is_some() {
            out.extend(group.to_be_bytes());
        }
    }
    out.truncate(header + 8 + count * 2);
    let weight = match first {
        Some(first) => i16::try_from(groups_before.cast_signed() - 1 - first.cast_signed()).ok()?,
        None => 0,
    };
    let (count, scale) = (
        u16::try_from(count).ok()?,
        u16::try_from(fraction.len()).ok()?,
    );
    let words = [count, weight.cast_unsigned(), sign, scale].map(u16::to_be_bytes);
    out.get_mut(header..header + 8)?
        .copy_from_slice(words.as_flattened());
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
    fn money_is_read_in_every_locale() {
        for (text, cents) in [
            ("$0.05", 5),
            ("1.234,56 €", 123_456),
            ("(HK$12.34)", -1234),
            ("-$92,233,720,368,547,758.08", i64::MIN),
        ] {
            assert_eq!(
                binary(790, text),
                Some(cents.to_be_bytes().to_vec()),
                "{text}"
            );
        }
        assert_eq!(binary(790, "$"), None);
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
    fn the_smallest_interval_time_is_parsed() {
        assert_eq!(signed_time("-2562047788:00:54.775808"), Some(i64::MIN));
        assert_eq!(signed_time("2562047788:00:54.775808"), None);
    }

    #[test]
    fn numerics_have_groups_of_four_digits() {
        for (text, words) in [
            ("0", vec![0, 0, 0, 0]),
            ("0.00", vec![0, 0, 0, 2]),
            ("-12345.678", vec![3, 1, 0x4000, 3, 1, 2345, 6780]),
            ("0.00001", vec![1, 0xFFFE, 0, 5, 1000]),
            ("10000", vec![1, 1, 0, 0, 1]),
            ("100000002.00000", vec![3, 2, 0, 5, 1, 0, 2]),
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
            (17, "\\x0"),
            (1082, "9223372036854775807-01-01"),
            (1083, "9223372036854775807:00:00"),
            (1082, "today"),
            (1700, "1e5"),
            (600, "(1,2)"),
        ] {
            assert_eq!(binary(oid, text), None, "{oid} {text}");
        }
    }
}
