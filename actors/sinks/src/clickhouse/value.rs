//! Converts PostgreSQL's values to the format `RowBinary`, exactly or not at all.

use std::ops::RangeInclusive;

use pgcapture_engine::sink::{cells::Cell, table::Column};
use pgcapture_values::{
    Types, Value,
    array::RawArray,
    calendar::{DAY_MICROS, UNIX_TO_POSTGRES_DAYS},
    from_text,
    numeric::Numeric,
    oid, text,
};

use super::types::{Scalar, Type, put_length, put_string};

/// The dates that a server handles correctly. It stores others, but shows them as different dates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Years {
    From1900To2299,
    From1To9999,
}

impl Years {
    /// In days since 1970-01-01.
    const fn days(self) -> RangeInclusive<i64> {
        match self {
            Self::From1900To2299 => -25_567..=120_529,
            Self::From1To9999 => -719_162..=2_932_896,
        }
    }

    pub(super) const fn describe(self) -> &'static str {
        match self {
            Self::From1900To2299 => "an infinite date, or one outside the years 1900 to 2299",
            Self::From1To9999 => "an infinite date, or one outside the years 1 to 9999",
        }
    }
}

/// Describes a value that its column's type cannot hold.
pub(super) type ConversionError = &'static str;

const MALFORMED: ConversionError = "a value that is not valid for its type";
const TOO_MANY_DIGITS: ConversionError = "a number with too many digits";
const IRREGULAR_ARRAY: ConversionError =
    "an array with several dimensions or a lower bound other than 1";

pub(super) struct ValueEncoder {
    years: Years,
    text: String,
    binary: Vec<u8>,
}

impl ValueEncoder {
    pub(super) const fn new(years: Years) -> Self {
        Self {
            years,
            text: String::new(),
            binary: Vec::new(),
        }
    }

    /// Appends a cell that has a value, without the marker of a nullable type. After an error,
    /// the appended bytes must be discarded.
    #[inline]
    pub(super) fn put(
        &mut self,
        types: &Types,
        column: &Column,
        target: Type,
        cell: Cell<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), ConversionError> {
        match cell {
            Cell::Absent | Cell::Null => Err(MALFORMED),
            Cell::Binary(bytes) if target.is_array => self.array(types, target.scalar, bytes, out),
            Cell::Binary(bytes) => self.scalar(types, column.type_oid, target.scalar, bytes, out),
            Cell::Text(bytes) => self.parse(types, column.base_type_oid, target, bytes, out),
        }
    }

    #[inline]
    fn scalar(
        &mut self,
        types: &Types,
        oid: u32,
        scalar: Scalar,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), ConversionError> {
        match scalar {
            Scalar::Bool => out.push(u8::from(fixed(bytes)? != [0])),
            Scalar::Int16 => {
                out.extend_from_slice(&u16::from_be_bytes(fixed(bytes)?).to_le_bytes());
            }
            Scalar::Int32 | Scalar::UInt32 | Scalar::Float32 => {
                out.extend_from_slice(&u32::from_be_bytes(fixed(bytes)?).to_le_bytes());
            }
            Scalar::Int64 | Scalar::Float64 => {
                out.extend_from_slice(&u64::from_be_bytes(fixed(bytes)?).to_le_bytes());
            }
            Scalar::Decimal(precision, scale) => {
                let limbs = decimal(bytes, precision, scale)?.map(u64::to_le_bytes);
                let low = scalar.width().and_then(|it| limbs.as_flattened().get(..it));
                out.extend_from_slice(low.ok_or(MALFORMED)?);
            }
            Scalar::Date => {
                let days = i64::from(i32::from_be_bytes(fixed(bytes)?)) + UNIX_TO_POSTGRES_DAYS;
                self.check_date(days)?;
                out.extend_from_slice(&(days as i32).to_le_bytes());
            }
            Scalar::Timestamp => {
                let micros = i64::from_be_bytes(fixed(bytes)?)
                    .saturating_add(UNIX_TO_POSTGRES_DAYS * DAY_MICROS);
                self.check_date(micros.div_euclid(DAY_MICROS))?;
                out.extend_from_slice(&micros.to_le_bytes());
            }
            Scalar::Uuid => {
                let halves = u128::from_be_bytes(fixed(bytes)?).rotate_left(64);
                out.extend_from_slice(&halves.to_le_bytes());
            }
            Scalar::Bytes | Scalar::Label => put_string(bytes, out),
            // The binary format of these types is their text.
            Scalar::Text
                if matches!(
                    oid,
                    oid::NAME | oid::TEXT | oid::JSON | oid::BPCHAR | oid::VARCHAR
                ) =>
            {
                put_string(bytes, out);
            }
            Scalar::Text => {
                self.text.clear();
                text::write(types, Value::decode(types, oid, bytes), &mut self.text);
                put_string(self.text.as_bytes(), out);
            }
        }
        Ok(())
    }

    fn check_date(&self, days: i64) -> Result<(), ConversionError> {
        match self.years.days().contains(&days) {
            true => Ok(()),
            false => Err(self.years.describe()),
        }
    }

    fn array(
        &mut self,
        types: &Types,
        scalar: Scalar,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), ConversionError> {
        let array = RawArray::split(bytes).ok_or(MALFORMED)?;
        if !array.is_list() {
            return Err(IRREGULAR_ARRAY);
        }
        put_length(array.elements().count(), out);
        for element in array.elements() {
            let element = element.map_err(|_| MALFORMED)?;
            out.push(element.is_none().into());
            if let Some(bytes) = element {
                self.scalar(types, array.element_oid, scalar, bytes, out)?;
            }
        }
        Ok(())
    }

    /// Appends a value in text format. `oid` is the type of a single value.
    fn parse(
        &mut self,
        types: &Types,
        oid: u32,
        target: Type,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), ConversionError> {
        let is_string = matches!(target.scalar, Scalar::Text | Scalar::Label);
        if is_string && !target.is_array {
            put_string(bytes, out);
            return Ok(());
        }
        let text = str::from_utf8(bytes).map_err(|_| MALFORMED)?;
        let convert = |text: &str, binary: &mut Vec<u8>| match is_string {
            true => {
                binary.extend_from_slice(text.as_bytes());
                Ok(())
            }
            false => from_text::put(oid, text, binary).ok_or(MALFORMED),
        };
        let mut binary = std::mem::take(&mut self.binary);
        binary.clear();
        if !target.is_array {
            convert(text, &mut binary)?;
            self.scalar(types, oid, target.scalar, &binary, out)?;
        } else if text.starts_with('[') {
            return Err(IRREGULAR_ARRAY);
        } else {
            from_text::array(oid, text, &mut binary, convert).map_err(|_| MALFORMED)?;
            let scalar = if is_string {
                Scalar::Bytes
            } else {
                target.scalar
            };
            self.array(types, scalar, &binary, out)?;
        }
        self.binary = binary;
        Ok(())
    }
}

#[inline]
fn fixed<const N: usize>(bytes: &[u8]) -> Result<[u8; N], ConversionError> {
    bytes.try_into().map_err(|_| MALFORMED)
}

/// Converts a `numeric` to `value * 10^scale` in two's complement, least significant limb first.
fn decimal(bytes: &[u8], precision: u32, scale: u32) -> Result<[u64; 4], ConversionError> {
    let number = Numeric::parse(bytes).map_err(|_| MALFORMED)?;
    if !number.is_finite() {
        return Err("NaN or an infinite number");
    }
    number.unscaled(precision, scale).ok_or(TOO_MANY_DIGITS)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn scaled(text: &str, precision: u32, scale: u32) -> Result<i128, ConversionError> {
        let mut bytes = Vec::new();
        from_text::put(1700, text, &mut bytes).unwrap();
        let [low, high, ..] = decimal(&bytes, precision, scale)?;
        Ok((u128::from(high) << 64 | u128::from(low)).cast_signed())
    }

    proptest! {
        #[test]
        fn a_decimal_fits_exactly_if_it_has_enough_digits(
            digits in "[1-9][0-9]{0,20}[1-9]", zeros in 0..6_usize, scale in 1..30_usize, is_negative: bool,
        ) {
            let sign = if is_negative { "-" } else { "" };
            let padded = format!("{digits:0>31}");
            let (whole, fraction) = padded.split_at(padded.len() - scale);
            let text = format!("{sign}{whole}.{fraction}");
            let wanted: i128 = format!("{sign}{digits}{}", "0".repeat(zeros)).parse().unwrap();
            let (precision, finer) = ((digits.len() + zeros) as u32, (scale + zeros) as u32);
            prop_assert_eq!(scaled(&text, precision, finer), Ok(wanted));
            prop_assert_eq!(scaled(&text, precision - 1, finer), Err(TOO_MANY_DIGITS));
            prop_assert_eq!(scaled(&text, 38, scale as u32 - 1), Err(TOO_MANY_DIGITS));
        }
    }

    #[test]
    fn an_older_server_gets_only_the_years_1900_to_2299() {
        let target = Type {
            scalar: Scalar::Date,
            is_array: false,
            is_nullable: false,
        };
        let mut encoder = ValueEncoder::new(Years::From1900To2299);
        let fits = ["1899-12-31", "1900-01-01", "2299-12-31", "2300-01-01"].map(|date| {
            let types = Types::default();
            encoder
                .parse(&types, 1082, target, date.as_bytes(), &mut Vec::new())
                .is_ok()
        });
        assert_eq!(fits, [false, true, true, false]);
    }
}
