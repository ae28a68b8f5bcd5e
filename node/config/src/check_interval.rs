//! The settings that control how often a logical replica's schema or rows are compared with its source's.

use std::{fmt, ops::RangeInclusive, str::FromStr, time::Duration};

use crate::units::Span;

const OFF: &str = "off";
const AUTO: &str = "auto";
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(30 * 24);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckInterval {
    Off,
    Every(Duration),
}

impl CheckInterval {
    pub const SCHEMA_DEFAULT: Self = Self::Every(Duration::from_mins(5));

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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RowCheck {
    /// Compares only the tables whose rows can differ although every change was applied.
    #[default]
    Auto,
    AllTables(CheckInterval),
}

impl RowCheck {
    pub const OFF: Self = Self::AllTables(CheckInterval::Off);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the row check needs an interval from 1s to 30d with one unit, such as 90m, or the word auto or off"
)]
pub struct InvalidRowCheck;

impl FromStr for RowCheck {
    type Err = InvalidRowCheck;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(interval) => Ok(Self::AllTables(interval)),
            Err(InvalidCheckInterval) if text == AUTO => Ok(Self::Auto),
            Err(InvalidCheckInterval) => Err(InvalidRowCheck),
        }
    }
}

impl fmt::Display for RowCheck {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => formatter.write_str(AUTO),
            Self::AllTables(interval) => interval.fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_row_check_accepts_auto() {
        for text in ["auto", "off", "90m"] {
            assert_eq!(text.parse::<RowCheck>().unwrap().to_string(), text);
        }
        assert_eq!("on".parse::<RowCheck>(), Err(InvalidRowCheck));
        assert_eq!("auto".parse::<CheckInterval>(), Err(InvalidCheckInterval));
    }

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
