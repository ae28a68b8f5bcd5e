//! The setting that controls how often a logical replica's schema or rows are compared with its source's.

use std::{fmt, ops::RangeInclusive, str::FromStr, time::Duration};

use crate::units::Span;

const OFF: &str = "off";
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(30 * 24);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckInterval {
    Off,
    Every(Duration),
}

impl CheckInterval {
    pub const SCHEMA_DEFAULT: Self = Self::Every(Duration::from_mins(5));
    /// The row check reads all tables of the source, so the user must choose it.
    pub const ROW_DEFAULT: Self = Self::Off;

    /// Parses a stored setting. A value that only a later release accepts counts as `default`.
    #[must_use]
    pub fn stored(setting: Option<&str>, default: Self) -> Self {
        setting.and_then(|it| it.parse().ok()).unwrap_or(default)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a check needs an interval from 1s to 30d with one unit, such as 90m, or the word off")]
pub struct InvalidCheckInterval;

impl FromStr for CheckInterval {
    type Err = InvalidCheckInterval;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(Span(interval)) if INTERVALS.contains(&interval) => Ok(Self::Every(interval)),
            _ if text == OFF => Ok(Self::Off),
            _ => Err(InvalidCheckInterval),
        }
    }
}

impl fmt::Display for CheckInterval {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => formatter.write_str(OFF),
            Self::Every(interval) => Span(*interval).fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_is_off_or_an_interval_within_its_limits() {
        for (text, printed) in [("off", "off"), ("1s", "1s"), ("300s", "5m")] {
            assert_eq!(text.parse::<CheckInterval>().unwrap().to_string(), printed);
        }
        assert!("30d".parse::<CheckInterval>().is_ok());
        for bad in ["", "on", "5", "0s", "999ms", "31d"] {
            assert_eq!(
                bad.parse::<CheckInterval>(),
                Err(InvalidCheckInterval),
                "{bad}"
            );
        }
    }
}
