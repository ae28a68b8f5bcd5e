//! The setting that controls how often a logical replica's schema is compared with its source's.

use std::{fmt, ops::RangeInclusive, str::FromStr, time::Duration};

use crate::units::Span;

const OFF: &str = "off";
const DEFAULT_INTERVAL: Duration = Duration::from_mins(5);
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(24);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaCheck {
    Off,
    Every(Duration),
}

impl Default for SchemaCheck {
    fn default() -> Self {
        Self::Every(DEFAULT_INTERVAL)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the schema check needs an interval from 1s to 24h with one unit, such as 90m, or the word off"
)]
pub struct InvalidSchemaCheck;

impl FromStr for SchemaCheck {
    type Err = InvalidSchemaCheck;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(Span(interval)) if INTERVALS.contains(&interval) => Ok(Self::Every(interval)),
            _ if text == OFF => Ok(Self::Off),
            _ => Err(InvalidSchemaCheck),
        }
    }
}

impl fmt::Display for SchemaCheck {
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
            assert_eq!(text.parse::<SchemaCheck>().unwrap().to_string(), printed);
        }
        assert!("24h".parse::<SchemaCheck>().is_ok());
        for bad in ["", "on", "5", "0s", "999ms", "25h"] {
            assert_eq!(bad.parse::<SchemaCheck>(), Err(InvalidSchemaCheck), "{bad}");
        }
    }
}
