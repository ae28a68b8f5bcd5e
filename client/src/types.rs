//! Rust types for PostgreSQL types that common crates do not support, or support only partially.
//!
//! All of them implement `FromSql`, so they work as fields of a [`Row`](crate::Row) and with
//! [`RawRow::get`](crate::RawRow::get). See the [type table](crate#types) for the complete mapping.

use std::{error::Error as StdError, fmt, net::IpAddr, ops::Bound};

use pgcapture_values::{
    array::{RawArray, Truncated},
    numeric::{self, NumericError},
};
pub use postgres_types::{Date, Timestamp};
use postgres_types::{FromSql, Kind, Type};

use crate::lsn::Lsn;

type BoxError = Box<dyn StdError + Send + Sync>;

/// A cursor over the bytes of a binary value.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], BoxError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or("it is truncated")?;
        self.0 = rest;
        Ok(taken)
    }

    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], BoxError> {
        Ok(self.take(N)?.try_into()?)
    }

    /// Reads a length-prefixed value. A length of -1 means NULL.
    fn nullable(&mut self) -> Result<Option<&'a [u8]>, BoxError> {
        let length = i32::from_be_bytes(self.bytes()?);
        let length = usize::try_from(length).ok();
        length.map(|length| self.take(length)).transpose()
    }

    fn end(self) -> Result<(), BoxError> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err("it has trailing bytes".into())
        }
    }
}

/// An `interval`. Its components are stored separately, because months and days have no fixed
/// length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Interval {
    /// Months, including twelve for each year.
    pub months: i32,
    /// Days.
    pub days: i32,
    /// Microseconds, including the hours and minutes.
    pub micros: i64,
}

impl<'a> FromSql<'a> for Interval {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, BoxError> {
        let mut reader = Reader(raw);
        let interval = Self {
            micros: i64::from_be_bytes(reader.bytes()?),
            days: i32::from_be_bytes(reader.bytes()?),
            months: i32::from_be_bytes(reader.bytes()?),
        };
        reader.end()?;
        Ok(interval)
    }

    fn accepts(ty: &Type) -> bool {
        *ty == Type::INTERVAL
    }
}

/// An `inet` or `cidr`: an address with its network prefix length, which `IpAddr` would drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Inet {
    /// The address.
    pub address: IpAddr,
    /// The prefix length in bits: 32 or 128 for a single host.
    pub prefix: u8,
}

impl fmt::Display for Inet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

impl<'a> FromSql<'a> for Inet {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, BoxError> {
        let mut reader = Reader(raw);
        let [_family, prefix, _is_cidr, length] = reader.bytes()?;
        let address = match length {
            4 => IpAddr::from(reader.bytes::<4>()?),
            16 => IpAddr::from(reader.bytes::<16>()?),
            _ => return Err("an address must have 4 or 16 bytes".into()),
        };
        reader.end()?;
        Ok(Self { address, prefix })
    }

    fn accepts(ty: &Type) -> bool {
        matches!(*ty, Type::INET | Type::CIDR)
    }
}

/// A range, such as `int4range`, `tstzrange` or a type created with `CREATE TYPE … AS RANGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Range<T> {
    /// The empty range.
    Empty,
    /// The lower and upper bound. PostgreSQL sends integer and date ranges with an inclusive lower
    /// bound and an exclusive upper bound.
    Between(Bound<T>, Bound<T>),
}

impl<'a, T: FromSql<'a>> FromSql<'a> for Range<T> {
    fn from_sql(ty: &Type, raw: &'a [u8]) -> Result<Self, BoxError> {
        const EMPTY: u8 = 1;
        const LOWER_INCLUDED: u8 = 2;
        const UPPER_INCLUDED: u8 = 4;
        const LOWER_OPEN: u8 = 8;
        const UPPER_OPEN: u8 = 16;
        let Kind::Range(member) = ty.kind() else {
            return Err("it is not a range".into());
        };
        let mut reader = Reader(raw);
        let [flags] = reader.bytes()?;
        if flags & EMPTY != 0 {
            reader.end()?;
            return Ok(Self::Empty);
        }
        let mut bound = |is_open: u8, is_included: u8| -> Result<Bound<T>, BoxError> {
            if flags & is_open != 0 {
                return Ok(Bound::Unbounded);
            }
            let value = T::from_sql_nullable(member, reader.nullable()?)?;
            Ok(if flags & is_included == 0 {
                Bound::Excluded(value)
            } else {
                Bound::Included(value)
            })
        };
        let lower = bound(LOWER_OPEN, LOWER_INCLUDED)?;
        let upper = bound(UPPER_OPEN, UPPER_INCLUDED)?;
        reader.end()?;
        Ok(Self::Between(lower, upper))
    }

    fn accepts(ty: &Type) -> bool {
        matches!(ty.kind(), Kind::Range(member) if T::accepts(member))
    }
}

/// An array with any number of dimensions. Use `Vec` for a one-dimensional array.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Array<T> {
    /// The length of each dimension. Empty for an empty array.
    pub dimensions: Vec<usize>,
    /// The elements in row-major order: the last dimension varies fastest.
    pub values: Vec<T>,
}

impl<'a, T: FromSql<'a>> FromSql<'a> for Array<T> {
    fn from_sql(ty: &Type, raw: &'a [u8]) -> Result<Self, BoxError> {
        let Kind::Array(member) = ty.kind() else {
            return Err("it is not an array".into());
        };
        let array = RawArray::split(raw).ok_or("it is truncated")?;
        let dimensions: Option<Vec<_>> = array.lengths().collect();
        let dimensions = dimensions.ok_or("a dimension has a negative length")?;
        let mut values = Vec::new();
        for element in array.elements() {
            let element = element.map_err(|Truncated| "it is truncated")?;
            values.push(T::from_sql_nullable(member, element)?);
        }
        let expected = dimensions.iter().copied().reduce(usize::saturating_mul);
        if values.len() != expected.unwrap_or(0) {
            return Err("its element count does not match its dimensions".into());
        }
        Ok(Self { dimensions, values })
    }

    fn accepts(ty: &Type) -> bool {
        matches!(ty.kind(), Kind::Array(member) if T::accepts(member))
    }
}

/// A `numeric` with all its digits, as PostgreSQL prints it: `12.50`, `NaN`, `Infinity`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Numeric(String);

impl Numeric {
    /// The number as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Numeric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'a> FromSql<'a> for Numeric {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, BoxError> {
        let number = numeric::Numeric::parse(raw).map_err(|error| match error {
            NumericError::TooShort => "it is truncated",
            NumericError::TooLong => "it has trailing bytes",
            NumericError::InvalidDigit => "a group of its digits is too large",
            NumericError::InvalidSign => "its sign is invalid",
        })?;
        let mut text = String::new();
        number.write(&mut text);
        Ok(Self(text))
    }

    fn accepts(ty: &Type) -> bool {
        *ty == Type::NUMERIC
    }
}

impl<'a> FromSql<'a> for Lsn {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, BoxError> {
        Ok(Self::new(u64::from_be_bytes(raw.try_into()?)))
    }

    fn accepts(ty: &Type) -> bool {
        *ty == Type::PG_LSN
    }
}
