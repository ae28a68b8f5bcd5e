//! The binary format of `numeric`: `ndigits, weight, sign, dscale`, then base-10,000 digits.

use crate::reader::Reader;

/// Values of the sign field.
const POSITIVE: u16 = 0;
pub(crate) const NEGATIVE: u16 = 0x4000;
pub(crate) const NAN: u16 = 0xC000;
pub(crate) const INFINITY: u16 = 0xD000;
pub(crate) const MINUS_INFINITY: u16 = 0xF000;

/// A `numeric`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Numeric<'a> {
    /// The base-10,000 exponent of the first digit.
    weight: i16,
    sign: u16,
    /// The number of decimal digits after the point.
    scale: u16,
    digits: &'a [[u8; 2]],
}

/// The reason why bytes are not a `numeric`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NumericError {
    TooShort,
    TooLong,
    InvalidDigit,
    InvalidSign,
}

impl<'a> Numeric<'a> {
    /// Parses the binary format.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, NumericError> {
        let mut reader = Reader(bytes);
        let mut word = || reader.u16().ok_or(NumericError::TooShort);
        let (count, weight, sign, scale) = (word()?, word()?.cast_signed(), word()?, word()?);
        let digits = reader.take(usize::from(count) * 2);
        let (digits, _) = digits.ok_or(NumericError::TooShort)?.as_chunks();
        reader.end().ok_or(NumericError::TooLong)?;
        if digits
            .iter()
            .any(|digit| u16::from_be_bytes(*digit) > 9_999)
        {
            return Err(NumericError::InvalidDigit);
        }
        if !matches!(sign, POSITIVE | NEGATIVE | NAN | INFINITY | MINUS_INFINITY) {
            return Err(NumericError::InvalidSign);
        }
        Ok(Self {
            weight,
            sign,
            scale,
            digits,
        })
    }

    /// Parses a column value. Unlike [`Self::parse`], this ignores an odd last byte, removes
    /// leading zeros, and treats the digit count and the scale as signed.
    pub(crate) fn normalized(bytes: &'a [u8]) -> Option<Self> {
        let mut numeric = Self::parse(bytes.as_chunks::<2>().0.as_flattened()).ok()?;
        i16::try_from(numeric.digits.len()).ok()?;
        if numeric.is_finite() {
            i16::try_from(numeric.scale).ok()?;
        }
        while numeric.weight > 0 && numeric.digits.first().is_none_or(|it| *it == [0; 2]) {
            numeric.digits = numeric.digits.get(1..).unwrap_or_default();
            numeric.weight -= 1;
        }
        Some(numeric)
    }

    /// Returns an upper bound of the text's length, which is exact to within a few bytes.
    pub(crate) fn text_bytes_max(&self) -> usize {
        if !self.is_finite() {
            return "-Infinity".len();
        }
        let whole = usize::try_from(self.weight).map_or(1, |weight| 4 * (weight + 1));
        whole + usize::from(self.scale) + "-.".len()
    }

    #[must_use]
    pub const fn is_finite(&self) -> bool {
        matches!(self.sign, POSITIVE | NEGATIVE)
    }

    /// Returns `self * 10^scale` in two's complement, least significant limb first, if that is an
    /// integer of at most `precision` digits. `precision` must not exceed 76.
    #[inline]
    #[must_use]
    pub fn unscaled(&self, precision: u32, scale: u32) -> Option<[u64; 4]> {
        if !self.is_finite() {
            return None;
        }
        let mut limbs = [0; 4];
        // The decimal places of the result that are not yet in `limbs`.
        let mut places = 4 * (i32::from(self.weight) + 1) + scale.cast_signed();
        for digit in self
            .digits
            .iter()
            .map(|it| u64::from(u16::from_be_bytes(*it)))
        {
            let taken = places.clamp(0, 4).cast_unsigned();
            let cut = 10_u64.pow(4 - taken);
            let length = digit
                .checked_ilog10()
                .map(|log| log.cast_signed() + 1 + places - 4);
            if digit % cut != 0 || length > Some(precision.cast_signed()) {
                return None;
            }
            multiply_add(&mut limbs, 10_u64.pow(taken), digit / cut);
            places -= 4;
        }
        while places > 0 && limbs != [0; 4] {
            multiply_add(&mut limbs, 10_u64.pow(places.min(19).cast_unsigned()), 0);
            places -= 19;
        }
        if self.sign == NEGATIVE {
            limbs = limbs.map(|limb| !limb);
            multiply_add(&mut limbs, 1, 1);
        }
        Some(limbs)
    }

    /// Appends the number with all its digits, as PostgreSQL prints it.
    pub fn write(&self, out: &mut String) {
        match self.sign {
            NAN => return out.push_str("NaN"),
            INFINITY => return out.push_str("Infinity"),
            MINUS_INFINITY => return out.push_str("-Infinity"),
            NEGATIVE => out.push('-'),
            _ => {}
        }
        let digit = |at| self.digits.get(at).copied().map(u16::from_be_bytes);
        // Only the first base-10,000 digit is written without padding.
        write_decimal(self.weight, self.scale, 3, digit, |byte| {
            out.push(byte.into());
        });
    }
}

#[inline]
fn multiply_add(limbs: &mut [u64; 4], factor: u64, mut carry: u64) {
    for limb in limbs {
        let product = u128::from(*limb) * u128::from(factor) + u128::from(carry);
        (*limb, carry) = (product as u64, (product >> 64) as u64);
    }
}

/// Passes the unsigned decimal text of a finite number to `push`, as ASCII.
///
/// `digit` returns the base-10,000 digit at an index, so that the caller decides the byte order. Up
/// to `zeros_max` leading zeros are omitted.
#[inline]
pub fn write_decimal(
    weight: i16,
    scale: u16,
    zeros_max: usize,
    digit: impl Fn(usize) -> Option<u16>,
    mut push: impl FnMut(u8),
) {
    let decimals = |at: i32| {
        let digit = usize::try_from(at).ok().and_then(&digit).unwrap_or(0);
        [1_000, 100, 10, 1].map(|unit| b'0' + (digit / unit % 10) as u8)
    };
    let weight = i32::from(weight);
    let (mut zeros, mut is_empty) = (0, true);
    // Nested loops are faster than `flat_map` here.
    for at in 0..=weight {
        for byte in decimals(at) {
            if is_empty && byte == b'0' && zeros < zeros_max {
                zeros += 1;
            } else {
                is_empty = false;
                push(byte);
            }
        }
    }
    if is_empty {
        push(b'0');
    }
    if scale > 0 {
        push(b'.');
        (weight + 1..)
            .flat_map(decimals)
            .take(scale.into())
            .for_each(push);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buffer::written;

    fn of_words(words: &[i16]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_be_bytes()).collect()
    }

    #[test]
    fn numerics_keep_every_digit() {
        for (bytes, wanted) in [
            (of_words(&[2, 0, 0, 2, 912, 4_000]), "912.40"),
            (of_words(&[0, 0, 0, 2]), "0.00"),
            (of_words(&[1, -1, 0x4000, 4, 5]), "-0.0005"),
            (of_words(&[1, 1, 0, 0, 1]), "10000"),
            (of_words(&[1, -2, 0, 8, 7]), "0.00000007"),
            (of_words(&[0, 0, 0xC000_u16.cast_signed(), 0]), "NaN"),
        ] {
            assert_eq!(
                written(|out| Numeric::normalized(&bytes).unwrap().write(out)),
                wanted
            );
        }
    }
}
