//! Converts between dates and day numbers in the proleptic Gregorian calendar.
//!
//! These are Howard Hinnant's algorithms. They start each year in March, so that a leap day is the
//! last day of its year. Years are astronomical: year 0 is 1 BC.

/// Days from 1970-01-01 to PostgreSQL's epoch, 2000-01-01.
pub const UNIX_TO_POSTGRES_DAYS: i64 = 10_957;

/// Seconds from 1970-01-01 to PostgreSQL's epoch.
pub const UNIX_TO_POSTGRES_SECONDS: u64 = UNIX_TO_POSTGRES_DAYS.cast_unsigned() * 86_400;

pub const DAY_MICROS: i64 = 86_400_000_000;

/// Days from 0000-03-01 to 2000-01-01.
const EPOCH_DAYS: i64 = 719_468 + UNIX_TO_POSTGRES_DAYS;

/// Days in 400 years.
const ERA_DAYS: i64 = 146_097;

/// Returns the days since 2000-01-01. Does not validate the date.
#[inline]
#[must_use]
pub const fn days_from_date(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let (era, of_era) = (year.div_euclid(400), year.rem_euclid(400));
    era * ERA_DAYS + of_era * 365 + of_era / 4 - of_era / 100 + of_year - EPOCH_DAYS
}

/// Returns the year, month and day that is `days` after 2000-01-01.
#[must_use]
pub fn date_from_days(days: i64) -> (i64, i64, i64) {
    let days = days + EPOCH_DAYS;
    let (era, of_era) = (days.div_euclid(ERA_DAYS), days.rem_euclid(ERA_DAYS));
    let year_of_era = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * from_march + 2) / 5 + 1;
    let month = (from_march + 2) % 12 + 1;
    (year_of_era + era * 400 + i64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn dates_round_trip(days: i32) {
            let (year, month, day) = date_from_days(days.into());
            assert_eq!(days_from_date(year, month, day), i64::from(days));
        }
    }
}
