//! Converts decimal text to the unscaled integer of Java's `BigDecimal`.

use std::iter;

use super::{jackson, problem::Problem};

/// A finite number such as `-12.50`, without the trailing zeros of its fraction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Decimal<'a> {
    is_negative: bool,
    whole: &'a str,
    fraction: &'a str,
}

/// Buffers that are reused between numbers.
#[derive(Debug, Default)]
pub(super) struct Unscaled {
    /// The magnitude in base 2³², least significant first.
    limbs: Vec<u32>,
    bytes: Vec<u8>,
}

impl<'a> Decimal<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, Problem> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        if matches!(digits, "NaN" | "Infinity") {
            return Err(Problem::NotFinite);
        }
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let mut all = whole.bytes().chain(fraction.bytes());
        if whole.is_empty() || !all.all(|byte| byte.is_ascii_digit()) {
            return Err(Problem::Malformed);
        }
        Ok(Self {
            is_negative: digits.len() < text.len(),
            whole,
            fraction: fraction.trim_end_matches('0'),
        })
    }

    /// Returns the smallest scale that is exact and not negative.
    pub(super) fn scale(self) -> Result<i32, Problem> {
        self.fraction.len().try_into().or(Err(Problem::Malformed))
    }
}

impl Unscaled {
    /// Appends `number × 10^scale` as base64 of its shortest big-endian two's complement.
    pub(super) fn write(
        &mut self,
        number: Decimal<'_>,
        scale: i32,
        out: &mut String,
    ) -> Result<(), Problem> {
        let count = number.whole.len().saturating_add_signed(scale as isize);
        let digits = number.whole.bytes().chain(number.fraction.bytes());
        if digits.clone().skip(count).any(|digit| digit != b'0') {
            return Err(Problem::TooPrecise);
        }
        self.limbs.clear();
        let (mut chunk, mut factor) = (0, 1);
        for digit in digits.chain(iter::repeat(b'0')).take(count) {
            (chunk, factor) = (chunk * 10 + u32::from(digit - b'0'), factor * 10);
            if factor == 1_000_000_000 {
                self.multiply_and_add(factor, chunk);
                (chunk, factor) = (0, 1);
            }
        }
        self.multiply_and_add(factor, chunk);
        jackson::bytes(self.twos_complement(number.is_negative), out);
        Ok(())
    }

    fn multiply_and_add(&mut self, factor: u32, addend: u32) {
        let mut carry = u64::from(addend);
        for limb in &mut self.limbs {
            carry += u64::from(*limb) * u64::from(factor);
            *limb = carry as u32;
            carry >>= 32;
        }
        if carry > 0 {
            self.limbs.push(carry as u32);
        }
    }

    fn twos_complement(&mut self, is_negative: bool) -> &[u8] {
        self.bytes.clear();
        // The extra byte makes room for the sign.
        self.bytes.push(0);
        let limbs = self.limbs.iter().rev();
        self.bytes.extend(limbs.flat_map(|limb| limb.to_be_bytes()));
        if is_negative {
            let mut carry = true;
            for byte in self.bytes.iter_mut().rev() {
                (*byte, carry) = (!*byte).overflowing_add(carry.into());
            }
        }
        let mut bytes = self.bytes.as_slice();
        while let [0, ..0x80, ..] | [0xFF, 0x80..=0xFF, ..] = bytes {
            bytes = bytes.get(1..).unwrap_or_default();
        }
        bytes
    }
}
