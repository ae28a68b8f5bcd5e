//! Converts PostgreSQL's dates, times and intervals to Debezium's.

use pgcapture_values::calendar::{DAY_MICROS, UNIX_TO_POSTGRES_DAYS, date_from_days};

use super::{jackson, problem::Problem};

/// Debezium's milliseconds for the infinite timestamps, which come from the JDBC driver.
const INFINITY_MILLIS: i64 = 9_223_372_036_825_200_000;
const MINUS_INFINITY_MILLIS: i64 = -9_223_372_036_832_400_000;

/// Debezium's month of 30.4375 days.
const MONTH_MICROS: i64 = 2_629_800_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Millis,
    Micros,
}

impl Unit {
    pub(super) const fn convert(self, micros: i64) -> Result<i64, Problem> {
        match self {
            Self::Micros => Ok(micros),
            Self::Millis if micros % 1_000 == 0 => Ok(micros / 1_000),
            Self::Millis => Err(Problem::TooPrecise),
        }
    }
}

/// Returns the days since 1970. The infinities stay the largest and the smallest `int32`.
pub(super) fn date(days: i32) -> i64 {
    match days {
        i32::MAX | i32::MIN => days.into(),
        _ => i64::from(days) + UNIX_TO_POSTGRES_DAYS,
    }
}

/// Like [`date`], but with the overflowed numbers that Debezium writes for the infinities. No finite
/// date has these numbers, so keys stay distinct.
pub(super) fn key_date(days: i32) -> i64 {
    match days {
        i32::MAX => 2_146_033_979,
        i32::MIN => -2_147_472_691,
        _ => date(days),
    }
}

/// Returns the time since 1970. No finite timestamp gets the number of an infinite one.
pub(super) fn timestamp(micros: i64, unit: Unit) -> Result<i64, Problem> {
    match (micros, unit) {
        (i64::MAX, Unit::Millis) => Ok(INFINITY_MILLIS),
        (i64::MIN, Unit::Millis) => Ok(MINUS_INFINITY_MILLIS),
        (i64::MAX | i64::MIN, Unit::Micros) => Ok(micros),
        _ => {
            let since_1970 = micros.checked_add(UNIX_TO_POSTGRES_DAYS * DAY_MICROS);
            let finite = since_1970.filter(|micros| *micros < i64::MAX);
            unit.convert(finite.ok_or(Problem::OutOfRange)?)
        }
    }
}

/// Returns the microseconds of an interval in binary format.
pub(super) fn interval(bytes: [u8; 16]) -> Result<i64, Problem> {
    let all = i128::from_be_bytes(bytes);
    let (micros, days, months) = (all >> 64, (all >> 32) as i32, all as i32);
    let total = micros
        + i128::from(days) * i128::from(DAY_MICROS)
        + i128::from(months) * i128::from(MONTH_MICROS);
    total.try_into().or(Err(Problem::OutOfRange))
}

/// Appends a string such as `2030-01-31T08:00:00.000Z`, with at least `decimals` decimals.
pub(super) fn zoned_timestamp(micros: i64, decimals: u32, out: &mut String) {
    match micros {
        i64::MAX => return out.push_str("\"infinity\""),
        i64::MIN => return out.push_str("\"-infinity\""),
        _ => {}
    }
    let (year, month, day) = date_from_days(micros.div_euclid(DAY_MICROS));
    out.push_str(match year {
        ..0 => "\"-",
        0..10_000 => "\"",
        10_000.. => "\"+",
    });
    for (number, width, separator) in [(year.abs(), 4, '-'), (month, 2, '-'), (day, 2, 'T')] {
        padded(number, width, out);
        out.push(separator);
    }
    clock(micros, decimals, out);
    out.push_str("Z\"");
}

/// Appends the time of day of a `timestamptz`, as a string such as `08:00:00.5Z`.
pub(super) fn zoned_time(micros: i64, out: &mut String) {
    out.push('"');
    clock(micros, 0, out);
    out.push_str("Z\"");
}

fn clock(micros: i64, decimals_min: u32, out: &mut String) {
    let micros = micros.rem_euclid(DAY_MICROS);
    let seconds = micros / 1_000_000;
    padded(seconds / 3_600, 2, out);
    for part in [seconds / 60 % 60, seconds % 60] {
        out.push(':');
        padded(part, 2, out);
    }
    let (mut fraction, mut decimals) = (micros % 1_000_000, 6);
    while decimals > decimals_min && fraction % 10 == 0 {
        (fraction, decimals) = (fraction / 10, decimals - 1);
    }
    if decimals > 0 {
        out.push('.');
        padded(fraction, decimals, out);
    }
}

fn padded(number: i64, width: u32, out: &mut String) {
    for _ in number.checked_ilog10().unwrap_or(0) + 1..width {
        out.push('0');
    }
    jackson::integer(number, out);
}
