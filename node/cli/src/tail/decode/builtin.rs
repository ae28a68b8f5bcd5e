//! Text output of built-in types that have no JSON equivalent. Matches PostgreSQL's output with ISO
//! dates.

use std::net::{Ipv4Addr, Ipv6Addr};

use pgcapture_engine::lsn::Lsn;

/// Cursor that reads fields from the front of a binary value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bytes<'a>(pub(super) &'a [u8]);

impl<'a> Bytes<'a> {
    pub(super) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub(super) fn i32(&mut self) -> Option<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn i64(&mut self) -> Option<i64> {
        self.array().map(i64::from_be_bytes)
    }

    fn float(&mut self) -> Option<String> {
        self.array().map(|bytes| double(f64::from_be_bytes(bytes)))
    }

    fn point(&mut self) -> Option<String> {
        Some(format!("({},{})", self.float()?, self.float()?))
    }

    /// Reads a length-prefixed byte string. The inner `None` is NULL.
    pub(super) fn length_prefixed(&mut self) -> Option<Option<&'a [u8]>> {
        match usize::try_from(self.i32()?) {
            Ok(length) => self.take(length).map(Some),
            Err(_) => Some(None),
        }
    }
}

/// Returns the text form, or `None` for an unsupported type or a malformed value.
pub(super) fn text(oid: u32, value: &[u8]) -> Option<String> {
    let mut bytes = Bytes(value);
    let text = match oid {
        27 => format!("({},{})", bytes.u32()?, u16::from_be_bytes(bytes.array()?)),
        28 | 29 => bytes.u32()?.to_string(),
        5069 => bytes.i64()?.cast_unsigned().to_string(),
        3220 => Lsn(bytes.i64()?.cast_unsigned()).to_string(),
        600 => bytes.point()?,
        601 => format!("[{},{}]", bytes.point()?, bytes.point()?),
        603 => format!("{},{}", bytes.point()?, bytes.point()?),
        628 => format!(
            "{{{},{},{}}}",
            bytes.float()?,
            bytes.float()?,
            bytes.float()?
        ),
        718 => format!("<{},{}>", bytes.point()?, bytes.float()?),
        602 => match bytes.take(1)? {
            [0] => format!("[{}]", points(&mut bytes)?),
            _ => format!("({})", points(&mut bytes)?),
        },
        604 => format!("({})", points(&mut bytes)?),
        790 => money(bytes.i64()?),
        829 | 774 => {
            let pairs = bytes
                .take(value.len())?
                .iter()
                .map(|byte| format!("{byte:02x}"));
            pairs.collect::<Vec<_>>().join(":")
        }
        650 | 869 => network(&mut bytes)?,
        1186 => interval(bytes.i64()?, bytes.i32()?, bytes.i32()?),
        1266 => format!("{}{}", clock(bytes.i64()?), zone(bytes.i32()?)),
        1560 | 1562 => bits(&mut bytes)?,
        2970 | 5038 => snapshot(&mut bytes)?,
        3614 => tsvector(&mut bytes)?,
        3615 => match bytes.u32()? {
            0 => String::new(),
            _ => tsquery(&mut bytes, 0)?.text,
        },
        4072 => {
            let text = bytes.take(value.len())?.strip_prefix(&[1])?;
            std::str::from_utf8(text).ok()?.to_owned()
        }
        _ => return None,
    };
    bytes.0.is_empty().then_some(text)
}

/// Formats a `numeric`: `ndigits, weight, sign, dscale`, then base-10,000 digits.
pub(super) fn numeric(bytes: &[u8]) -> Option<String> {
    let mut words = bytes
        .chunks_exact(2)
        .map(|pair| i16::from_be_bytes(pair.try_into().unwrap_or_default()));
    let (count, weight, sign, scale) = (words.next()?, words.next()?, words.next()?, words.next()?);
    let digits: Vec<i16> = words.collect();
    if digits.len() != usize::try_from(count).ok()?
        || !digits.iter().all(|digit| (0..10_000).contains(digit))
    {
        return None;
    }
    let sign = match sign.cast_unsigned() {
        0x0000 => "",
        0x4000 => "-",
        0xC000 => return Some("NaN".to_owned()),
        0xD000 => return Some("Infinity".to_owned()),
        0xF000 => return Some("-Infinity".to_owned()),
        _ => return None,
    };
    let digit = |at: i32| {
        let digit = usize::try_from(at).ok().and_then(|at| digits.get(at));
        digit.copied().unwrap_or(0)
    };
    let weight = i32::from(weight);
    let mut whole: String = (0..=weight).map(|at| format!("{:04}", digit(at))).collect();
    whole.drain(..whole.len() - whole.trim_start_matches('0').len());
    if whole.is_empty() {
        whole.push('0');
    }
    let scale = usize::try_from(scale).ok()?;
    if scale == 0 {
        return Some(format!("{sign}{whole}"));
    }
    let groups = i32::try_from(scale.div_ceil(4)).ok()?;
    let mut fraction: String = (weight + 1..=weight + groups)
        .map(|at| format!("{:04}", digit(at)))
        .collect();
    fraction.truncate(scale);
    Some(format!("{sign}{whole}.{fraction}"))
}

pub(super) fn uuid(bytes: &[u8]) -> Option<String> {
    let number = u128::from_be_bytes(bytes.try_into().ok()?);
    let text = format!("{number:032x}");
    let part = |from, to| text.get(from..to);
    Some(format!(
        "{}-{}-{}-{}-{}",
        part(0, 8)?,
        part(8, 12)?,
        part(12, 16)?,
        part(16, 20)?,
        part(20, 32)?
    ))
}

fn points(bytes: &mut Bytes<'_>) -> Option<String> {
    let points = (0..bytes.u32()?).map(|_| bytes.point());
    Some(points.collect::<Option<Vec<_>>>()?.join(","))
}

/// The shortest exact form of a `float8`.
pub(super) fn double(number: f64) -> String {
    shortest(number.to_string(), &format!("{number:e}"), 15)
}

/// The shortest exact form of a `float4`.
pub(super) fn single(number: f32) -> String {
    shortest(number.to_string(), &format!("{number:e}"), 6)
}

/// Chooses the notation as PostgreSQL does. Very large and very small numbers get an exponent of at
/// least two digits.
fn shortest(fixed: String, scientific: &str, digits: i32) -> String {
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return fixed.replace("inf", "Infinity");
    };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    if (-4..digits).contains(&exponent) {
        return fixed;
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.unsigned_abs())
}

/// Formats a single-byte `"char"`.
pub(super) fn character(bytes: &[u8]) -> Option<String> {
    match bytes {
        [0] | [] => Some(String::new()),
        [byte @ ..0x80] => Some(char::from(*byte).to_string()),
        [byte] => Some(format!("\\{byte:03o}")),
        _ => None,
    }
}

/// Formats `money` in the C locale, with `$` and two decimals, because the database's locale is
/// unknown.
fn money(cents: i64) -> String {
    let sign = if cents < 0 { "-" } else { "" };
    let (whole, cents) = (cents.unsigned_abs() / 100, cents.unsigned_abs() % 100);
    let digits = whole.to_string();
    let mut grouped = String::new();
    for (at, digit) in digits.char_indices() {
        if at > 0 && (digits.len() - at) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    format!("{sign}${grouped}.{cents:02}")
}

/// Formats an `inet` or `cidr`: family, mask bits, `cidr` flag, address length, then the address.
fn network(bytes: &mut Bytes<'_>) -> Option<String> {
    let [_family, mask, is_cidr, length] = bytes.array()?;
    let (address, bits) = match length {
        4 => (Ipv4Addr::from(bytes.array::<4>()?).to_string(), 32),
        16 => (ipv6(bytes.array()?), 128),
        _ => return None,
    };
    if mask == bits && is_cidr == 0 {
        return Some(address);
    }
    Some(format!("{address}/{mask}"))
}

/// Formats an IPv6 address. An IPv4-compatible address ends in dotted IPv4 notation.
fn ipv6(bytes: [u8; 16]) -> String {
    match bytes {
        [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d] if a | b != 0 => {
            format!("::{}", Ipv4Addr::new(a, b, c, d))
        }
        bytes => Ipv6Addr::from(bytes).to_string(),
    }
}

pub(super) fn clock(micros: i64) -> String {
    let (seconds, fraction) = (micros / 1_000_000, micros % 1_000_000);
    let (hours, minutes) = (seconds / 3_600, seconds / 60 % 60);
    let mut text = format!("{hours:02}:{minutes:02}:{:02}", seconds % 60);
    if fraction > 0 {
        let fraction = format!("{fraction:06}");
        text.push('.');
        text.push_str(fraction.trim_end_matches('0'));
    }
    text
}

/// Formats a time zone offset. PostgreSQL stores it as seconds west of UTC.
fn zone(west: i32) -> String {
    let sign = if west > 0 { '-' } else { '+' };
    let size = west.unsigned_abs();
    let parts = [size / 3_600, size / 60 % 60, size % 60];
    let count = match parts {
        [_, 0, 0] => 1,
        [_, _, 0] => 2,
        _ => 3,
    };
    let parts = parts.iter().take(count).map(|part| format!("{part:02}"));
    format!("{sign}{}", parts.collect::<Vec<_>>().join(":"))
}

/// Formats an interval such as `1 year 2 mons -3 days +04:05:06`. A part that follows a negative
/// part has an explicit sign.
fn interval(micros: i64, days: i32, months: i32) -> String {
    match (micros, days, months) {
        (i64::MAX, i32::MAX, i32::MAX) => return "infinity".to_owned(),
        (i64::MIN, i32::MIN, i32::MIN) => return "-infinity".to_owned(),
        _ => {}
    }
    let mut parts = Vec::new();
    let mut was_negative = false;
    for (count, unit) in [(months / 12, "year"), (months % 12, "mon"), (days, "day")] {
        if count == 0 {
            continue;
        }
        let sign = if was_negative && count > 0 { "+" } else { "" };
        let plural = if count == 1 { "" } else { "s" };
        parts.push(format!("{sign}{count} {unit}{plural}"));
        was_negative = count < 0;
    }
    if micros != 0 || parts.is_empty() {
        let sign = match micros {
            ..0 => "-",
            _ if was_negative => "+",
            _ => "",
        };
        let size = i64::try_from(micros.unsigned_abs()).unwrap_or(i64::MAX);
        parts.push(format!("{sign}{}", clock(size)));
    }
    parts.join(" ")
}

fn bits(bytes: &mut Bytes<'_>) -> Option<String> {
    let count = usize::try_from(bytes.i32()?).ok()?;
    let packed = bytes.take(count.div_ceil(8))?;
    let mut text: String = packed.iter().map(|byte| format!("{byte:08b}")).collect();
    text.truncate(count);
    Some(text)
}

/// Formats a `tsvector` such as `'cat':3 'fat':2A`: lexemes with their positions and weights.
fn tsvector(bytes: &mut Bytes<'_>) -> Option<String> {
    let mut words = Vec::new();
    for _ in 0..bytes.u32()? {
        let length = bytes.0.iter().position(|byte| *byte == 0)?;
        let word = std::str::from_utf8(bytes.take(length)?).ok()?;
        bytes.take(1)?;
        let mut places = Vec::new();
        for _ in 0..u16::from_be_bytes(bytes.array()?) {
            let place = u16::from_be_bytes(bytes.array()?);
            let weight = ["", "C", "B", "A"].get(usize::from(place >> 14))?;
            places.push(format!("{}{weight}", place & 0x3FFF));
        }
        let word = word.replace('\\', "\\\\").replace('\'', "''");
        let colon = if places.is_empty() { "" } else { ":" };
        words.push(format!("'{word}'{colon}{}", places.join(",")));
    }
    Some(words.join(" "))
}

/// Formats a snapshot such as `10:20:10,14`: xmin, xmax and the transactions in progress.
fn snapshot(bytes: &mut Bytes<'_>) -> Option<String> {
    let count = bytes.u32()?;
    let (first, next) = (bytes.i64()?, bytes.i64()?);
    let running = (0..count).map(|_| bytes.i64().map(|xid| xid.to_string()));
    let running = running.collect::<Option<Vec<_>>>()?;
    Some(format!("{first}:{next}:{}", running.join(",")))
}

/// A `tsquery` subexpression and its operator precedence.
struct Clause {
    text: String,
    priority: u8,
}

/// Maximum nesting depth of a `tsquery`. PostgreSQL also limits the depth.
const TSQUERY_DEPTH_MAX: usize = 1_000;

/// Formats a `tsquery` such as `'fat' & ( 'cat' | !'rat' )`. The binary form has the operator
/// first, then the right operand, then the left.
fn tsquery(bytes: &mut Bytes<'_>, depth: usize) -> Option<Clause> {
    if depth > TSQUERY_DEPTH_MAX {
        return None;
    }
    let [kind] = bytes.array()?;
    if kind == 1 {
        let [weights, is_prefix] = bytes.array()?;
        let length = bytes.0.iter().position(|byte| *byte == 0)?;
        let word = std::str::from_utf8(bytes.take(length)?).ok()?;
        bytes.take(1)?;
        let mut text = format!("'{}'", word.replace('\\', "\\\\").replace('\'', "''"));
        let letters = [(8, 'A'), (4, 'B'), (2, 'C'), (1, 'D')];
        let letters = letters.iter().filter(|(bit, _)| weights & bit != 0);
        let star = (is_prefix != 0).then_some('*');
        let marks: String = star.into_iter().chain(letters.map(|(_, it)| *it)).collect();
        if !marks.is_empty() {
            text.push(':');
            text.push_str(&marks);
        }
        return Some(Clause { text, priority: 5 });
    }
    let [operator] = bytes.array()?;
    let (priority, sign) = match operator {
        1 => (4, "!".to_owned()),
        2 => (2, " & ".to_owned()),
        3 => (1, " | ".to_owned()),
        4 => match u16::from_be_bytes(bytes.array()?) {
            1 => (3, " <-> ".to_owned()),
            distance => (3, format!(" <{distance}> ")),
        },
        _ => return None,
    };
    let grouped = |clause: Clause, is_open: bool| match is_open {
        true => format!("( {} )", clause.text),
        false => clause.text,
    };
    let right = tsquery(bytes, depth + 1)?;
    if operator == 1 {
        let is_open = right.priority < priority;
        let text = format!("{sign}{}", grouped(right, is_open));
        return Some(Clause { text, priority });
    }
    let left = tsquery(bytes, depth + 1)?;
    // The phrase operator is the only one that is not associative.
    let is_open = right.priority < priority || operator == 4 && right.priority == priority;
    let right = grouped(right, is_open);
    let is_open = left.priority < priority;
    let text = format!("{}{sign}{right}", grouped(left, is_open));
    Some(Clause { text, priority })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_have_signs_as_postgresql_writes_them() {
        for (micros, days, months, text) in [
            (0, 0, 0, "00:00:00"),
            (10_800_000_000, 2, 1, "1 mon 2 days 03:00:00"),
            (10_800_000_000, -2, 1, "1 mon -2 days +03:00:00"),
            (-500_000, 1, -25, "-2 years -1 mons +1 day -00:00:00.5"),
        ] {
            assert_eq!(interval(micros, days, months), text);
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
            assert_eq!(double(number), text);
        }
        for (number, text) in [(1e-4, "0.0001"), (1_234_567.0, "1.234567e+06")] {
            assert_eq!(single(number), text);
        }
        for (cents, text) in [
            (1234, "$12.34"),
            (-1, "-$0.01"),
            (123_456_789, "$1,234,567.89"),
        ] {
            assert_eq!(money(cents), text);
        }
        for (west, text) in [(-7_200, "+02"), (12_600, "-03:30"), (0, "+00")] {
            assert_eq!(zone(west), text);
        }
    }

    #[test]
    fn addresses_and_bits_are_readable() {
        for (oid, bytes, shown) in [
            (869, vec![2, 24, 0, 4, 10, 1, 2, 3], "10.1.2.3/24"),
            (869, vec![2, 32, 0, 4, 10, 1, 2, 3], "10.1.2.3"),
            (650, vec![2, 32, 1, 4, 10, 1, 2, 3], "10.1.2.3/32"),
            (1560, vec![0, 0, 0, 5, 0b1010_1000], "10101"),
            (829, b"abcdef".to_vec(), "61:62:63:64:65:66"),
            (3614, b"\0\0\0\x01a\0\0\x01\xc0\x01".to_vec(), "'a':1A"),
        ] {
            assert_eq!(text(oid, &bytes).as_deref(), Some(shown));
            assert_eq!(
                text(oid, &bytes[..bytes.len() - 1])
                    .as_deref()
                    .filter(|_| oid != 829),
                None
            );
        }
    }

    fn of_words(words: &[i16]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_be_bytes()).collect()
    }

    #[test]
    fn numerics_keep_every_digit() {
        for (bytes, wanted) in [
            (of_words(&[2, 0, 0, 2, 912, 4_000]), "912.40"),
            (of_words(&[0, 0, 0, 2]), "0.00"),
            (of_words(&[1, -1, 0x4000, 4, 5]), "-0.0005"),
            (of_words(&[1, 1, 0, 0, 1]), "10000"),
            (of_words(&[1, -2, 0, 8, 7]), "0.00000007"),
            (of_words(&[0, 0, 0xC000_u16.cast_signed(), 0]), "NaN"),
        ] {
            assert_eq!(numeric(&bytes).as_deref(), Some(wanted));
        }
    }
}
