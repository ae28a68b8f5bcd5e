//! Parses a stored `numeric` (`numeric.c`): a short or long header followed by base-10,000 digits.

use bytes::BufMut as _;
use pgcapture_values::numeric::write_decimal;

use crate::decode::wal::fields::Fields;

const NEGATIVE: u16 = 0x4000;
const SHORT: u16 = 0x8000;
/// NaN or an infinity.
const SPECIAL: u16 = 0xC000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Numeric<'a> {
    sign: u16,
    /// The exponent of the first base-10,000 digit.
    weight: i16,
    /// Decimal places.
    scale: u16,
    digits: &'a [[u8; 2]],
}

impl<'a> Numeric<'a> {
    pub(super) fn new(mut value: Fields<'a>) -> Option<Self> {
        let header = value.u16()?;
        // A short header has two bits of kind, one of sign, six of scale and seven of signed
        // weight. The server also reads and sends the scale and weight bits of a special value.
        let (short_scale, short_weight) = (header >> 7 & 0x3F, (header << 9).cast_signed() >> 9);
        let (sign, scale, weight) = match header & SPECIAL {
            SPECIAL => (header & 0xF000, short_scale, short_weight),
            SHORT => (header << 1 & NEGATIVE, short_scale, short_weight),
            sign => (sign, header & !SPECIAL, value.u16()?.cast_signed()),
        };
        Some(Self {
            sign,
            weight,
            scale,
            digits: value.0.as_chunks().0,
        })
    }

    pub(super) fn put_binary(self, out: &mut Vec<u8>) {
        out.put_u16(self.digits.len() as u16);
        out.put_i16(self.weight);
        out.put_u16(self.sign);
        out.put_u16(self.scale);
        out.extend(self.digits.iter().flat_map(|[low, high]| [*high, *low]));
    }

    /// Formats a finite value as `numeric_out` does.
    pub(super) fn put_text(self, out: &mut Vec<u8>) {
        if self.sign == NEGATIVE {
            out.push(b'-');
        }
        let digit = |at| self.digits.get(at).copied().map(u16::from_le_bytes);
        write_decimal(self.weight, self.scale, usize::MAX, digit, |byte| {
            out.push(byte);
        });
    }
}
