//! Formats dates and times over PostgreSQL's full range.

use crate::{
    buffer::padded,
    calendar::{DAY_MICROS, date_from_days},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    /// `2026-01-31 08:00:00+00`. Years before 1 have the suffix ` BC`.
    Postgres,
    /// `2026-01-31T08:00:00Z`. 1 BC is year 0000 and 2 BC is year -0001.
    Iso8601,
}

/// Formats days since 2000-01-01.
pub(crate) fn date(days: i32, style: Style, out: &mut String) {
    match days {
        i32::MAX => out.push_str("infinity"),
        i32::MIN => out.push_str("-infinity"),
        days => {
            let era = day(i64::from(days), style, out);
            out.push_str(era);
        }
    }
}

/// Formats microseconds since 2000-01-01.
pub(crate) fn timestamp(micros: i64, has_zone: bool, style: Style, out: &mut String) {
    match micros {
        i64::MAX => out.push_str("infinity"),
        i64::MIN => out.push_str("-infinity"),
        micros => {
            let (separator, zone) = match style {
                Style::Postgres => (' ', "+00"),
                Style::Iso8601 => ('T', "Z"),
            };
            let era = day(micros.div_euclid(DAY_MICROS), style, out);
            out.push(separator);
            clock(micros.rem_euclid(DAY_MICROS), out);
            out.push_str(if has_zone { zone } else { "" });
            out.push_str(era);
        }
    }
}

/// Formats a time such as `04:05:06.789`.
pub(crate) fn clock(micros: i64, out: &mut String) {
    let (seconds, fraction) = (micros / 1_000_000, micros % 1_000_000);
    let (hours, minutes) = (seconds / 3_600, seconds / 60 % 60);
    padded(hours, 2, out);
    for part in [minutes, seconds % 60] {
        out.push(':');
        padded(part, 2, out);
    }
    if fraction > 0 {
        out.push('.');
        padded(fraction, 6, out);
        out.truncate(out.trim_end_matches('0').len());
    }
}

/// Appends the date and returns the suffix that must end the value.
fn day(days: i64, style: Style, out: &mut String) -> &'static str {
    let (year, month, day) = date_from_days(days);
    let (sign, year, era) = match style {
        Style::Postgres if year <= 0 => ("", 1 - year, " BC"),
        Style::Iso8601 if year < 0 => ("-", -year, ""),
        Style::Postgres | Style::Iso8601 => ("", year, ""),
    };
    out.push_str(sign);
    padded(year, 4, out);
    for part in [month, day] {
        out.push('-');
        padded(part, 2, out);
    }
    era
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buffer::written;

    #[test]
    fn dates_are_formatted_as_in_postgresql() {
        for (days, text) in [
            (0, "2000-01-01"),
            (-1, "1999-12-31"),
            (2_921_939, "9999-12-31"),
            (3_661_359, "12024-06-17"),
            (-746_117, "0044-03-15 BC"),
            (-730_119, "0001-01-01"),
            (-730_120, "0001-12-31 BC"),
        ] {
            assert_eq!(written(|out| date(days, Style::Postgres, out)), text);
        }
        let before = written(|out| timestamp(-730_120 * DAY_MICROS, true, Style::Postgres, out));
        assert_eq!(before, "0001-12-31 00:00:00+00 BC");
    }
}
