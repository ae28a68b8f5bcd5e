//! PostgreSQL log sequence numbers (LSNs) and timestamps.
//!
//! Both are newtypes over their wire integers, so that they cannot be confused with each other or
//! with a count. Neither reads a clock.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// A byte position in PostgreSQL's write-ahead log.
///
/// Prints and parses as PostgreSQL's `pg_lsn` does: two hexadecimal halves, `16/B374D848`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Lsn(pub u64);

/// Number of low bits that hold the server's LSN, enough for 4 PiB of WAL. The upper twelve bits
/// hold the source's incarnation.
const INCARNATION_SHIFT: u32 = 52;

impl Lsn {
    /// Sorts before every other LSN. PostgreSQL treats it as invalid and never writes a record
    /// there.
    pub const ZERO: Self = Self(0);

    /// Returns the WAL bytes from `earlier` to `self`, or 0 if `self` is not later. If the
    /// incarnations differ (see [`History`](crate::slot::history::History)), the distance is measured
    /// between the server's own LSNs.
    #[must_use]
    pub const fn bytes_since(self, earlier: Self) -> u64 {
        if self.incarnation() == earlier.incarnation() {
            self.0.saturating_sub(earlier.0)
        } else if self.0 < earlier.0 {
            0
        } else {
            self.on_server().0.saturating_sub(earlier.on_server().0)
        }
    }

    /// Returns the source incarnation of a change log position. The first incarnation is 0.
    #[must_use]
    pub const fn incarnation(self) -> u16 {
        (self.0 >> INCARNATION_SHIFT) as u16
    }

    /// Returns the server's LSN, without the incarnation.
    #[must_use]
    pub const fn on_server(self) -> Self {
        Self(self.0 & ((1 << INCARNATION_SHIFT) - 1))
    }

    /// Returns the same server LSN in another incarnation.
    #[must_use]
    pub const fn in_incarnation(self, incarnation: u16) -> Self {
        Self(self.on_server().0 | (incarnation as u64) << INCARNATION_SHIFT)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

/// The text is not `hexadecimal/hexadecimal`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not an LSN; expected two hexadecimal numbers such as 16/B374D848")]
pub struct ParseLsnError(pub String);

impl FromStr for Lsn {
    type Err = ParseLsnError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |half: &str| {
            let is_plain =
                (1..=8).contains(&half.len()) && half.bytes().all(|byte| byte.is_ascii_hexdigit());
            is_plain
                .then(|| u64::from_str_radix(half, 16).ok())
                .flatten()
        };
        let halves = text.split_once('/');
        halves
            .and_then(|(high, low)| Some(Self(parse(high)? << 32 | parse(low)?)))
            .ok_or_else(|| ParseLsnError(text.to_owned()))
    }
}

/// Seconds from 1970-01-01 to 2000-01-01, both UTC.
const UNIX_TO_POSTGRES_SECONDS: i64 =
    pgcapture_values::calendar::UNIX_TO_POSTGRES_SECONDS.cast_signed();

/// A PostgreSQL timestamp: microseconds since 2000-01-01 UTC.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PgTime(pub i64);

impl PgTime {
    /// Returns the timestamp as microseconds since 1970-01-01 UTC.
    #[must_use]
    pub const fn unix_micros(self) -> i64 {
        self.0.saturating_add(UNIX_TO_POSTGRES_SECONDS * 1_000_000)
    }

    /// Creates a timestamp from microseconds since 1970-01-01 UTC.
    #[must_use]
    pub const fn from_unix_micros(micros: i64) -> Self {
        Self(micros.saturating_sub(UNIX_TO_POSTGRES_SECONDS * 1_000_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lsn_prints_and_parses_as_postgres_does() {
        for (number, text) in [
            (0, "0/0"),
            (0x16_B374_D848, "16/B374D848"),
            (u64::MAX, "FFFFFFFF/FFFFFFFF"),
        ] {
            assert_eq!(Lsn(number).to_string(), text);
            assert_eq!(text.parse(), Ok(Lsn(number)));
        }
        for bad in [
            "",
            "/",
            "1",
            "1/",
            "/1",
            "1/2/3",
            "+1/2",
            "123456789/0",
            "g/0",
            " 1/2",
        ] {
            assert_eq!(bad.parse::<Lsn>(), Err(ParseLsnError(bad.to_owned())));
        }
    }

    #[test]
    fn the_incarnation_is_stored_in_the_high_bits_of_an_lsn() {
        let old = Lsn(0x16_B374_D848);
        let new = Lsn(0x16_0000_0000).in_incarnation(2);
        assert_eq!((old.incarnation(), new.incarnation()), (0, 2));
        assert_eq!(new.to_string(), "200016/0");
        assert_eq!(new.on_server(), Lsn(0x16_0000_0000));
        assert!(old < new);
        assert_eq!(new.bytes_since(old), 0, "the server is before the old end");
        assert_eq!(old.bytes_since(new), 0);
        let further = Lsn(0x16_B374_D858).in_incarnation(2);
        assert_eq!(further.bytes_since(old), 16);
        assert_eq!(further.bytes_since(new), 0xB374_D858);
    }

    #[test]
    fn pg_time_counts_from_the_year_2000() {
        assert_eq!(PgTime(0).unix_micros(), 946_684_800_000_000);
        assert_eq!(PgTime::from_unix_micros(946_684_800_000_001), PgTime(1));
    }
}
