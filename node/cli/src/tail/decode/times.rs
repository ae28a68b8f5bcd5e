//! Formats dates and times over PostgreSQL's full range.

use super::builtin::clock;

/// Days from 1970-01-01 to 2000-01-01.
const UNIX_TO_POSTGRES_DAYS: i64 = 10_957;

const DAY_MICROS: i64 = 86_400_000_000;

/// Formats days since 2000-01-01 as a date such as `0044-03-15 BC`.
pub(super) fn date(days: i32) -> String {
    match days {
        i32::MAX => "infinity".to_owned(),
        i32::MIN => "-infinity".to_owned(),
        days => {
            let (day, era) = day(i64::from(days));
            format!("{day}{era}")
        }
    }
}

/// Formats a time such as `04:05:06.789`. Returns `None` for a negative value.
pub(super) fn time(micros: i64) -> Option<String> {
    (micros >= 0).then(|| clock(micros))
}

/// Formats microseconds since 2000-01-01 as a timestamp such as `2026-01-31 08:00:00+00`.
pub(super) fn timestamp(micros: i64, has_zone: bool) -> String {
    match micros {
        i64::MAX => "infinity".to_owned(),
        i64::MIN => "-infinity".to_owned(),
        micros => {
            let (day, era) = day(micros.div_euclid(DAY_MICROS));
            let clock = clock(micros.rem_euclid(DAY_MICROS));
            let zone = if has_zone { "+00" } else { "" };
            format!("{day} {clock}{zone}{era}")
        }
    }
}

/// Returns the date and its suffix, which is ` BC` before year 1.
///
/// The calculation starts each year in March, so that the leap day is the last day of the year.
fn day(days: i64) -> (String, &'static str) {
    let days = days + UNIX_TO_POSTGRES_DAYS + 719_468;
    let (era, of_era) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year_of_era = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 {
        from_march + 3
    } else {
        from_march - 9
    };
    let year = year_of_era + era * 400 + i64::from(month <= 2);
    // The year before 1 is 1 BC.
    let (year, era) = if year > 0 {
        (year, "")
    } else {
        (1 - year, " BC")
    };
    (format!("{year:04}-{month:02}-{day:02}"), era)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_are_those_of_postgresql() {
        for (days, text) in [
            (0, "2000-01-01"),
            (-1, "1999-12-31"),
            (2_921_939, "9999-12-31"),
            (3_661_359, "12024-06-17"),
            (-746_117, "0044-03-15 BC"),
            (-730_119, "0001-01-01"),
            (-730_120, "0001-12-31 BC"),
        ] {
            assert_eq!(date(days), text);
        }
        let before = timestamp(-730_120 * DAY_MICROS, true);
        assert_eq!(before, "0001-12-31 00:00:00+00 BC");
    }
}
