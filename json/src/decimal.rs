//! JSON numbers as exact decimals, compared digit by digit without allocating.

use std::cmp::Ordering;

/// The value `±d.ddd × 10^exponent`, borrowed from its JSON text.
///
/// The exponent saturates at the bounds of `i32`, and such a number loses its digits, which keeps the order monotonic.
/// Constants have smaller exponents, so every comparison with a constant is exact.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decimal<'a> {
    /// How the number compares with zero.
    sign: Ordering,
    exponent: i32,
    /// The digits from the first non-zero one to the last non-zero one. The slice may contain the decimal point.
    significand: &'a [u8],
}

impl<'a> Decimal<'a> {
    /// Reads a number whose syntax has been validated.
    pub(crate) fn new(text: &'a str) -> Self {
        let (sign, text) = match text.as_bytes() {
            [b'-', rest @ ..] => (Ordering::Less, rest),
            text => (Ordering::Greater, text),
        };
        let (mantissa, exponent) = match text.iter().position(|byte| matches!(byte, b'e' | b'E')) {
            Some(at) => (&text[..at], written_exponent(&text[at + 1..])),
            None => (text, 0),
        };
        let is_significant = |byte: &u8| matches!(byte, b'1'..=b'9');
        let (Some(first), Some(last)) =
            (mantissa.iter().position(is_significant), mantissa.iter().rposition(is_significant))
        else {
            return Self { sign: Ordering::Equal, exponent: 0, significand: &[] };
        };
        let point = mantissa.iter().position(|byte| *byte == b'.').unwrap_or(mantissa.len());
        let shift = point as i64 - first as i64 - i64::from(first < point);
        let exponent = exponent.saturating_add(shift).clamp(i32::MIN.into(), i32::MAX.into()) as i32;
        let saturated = exponent == i32::MIN || exponent == i32::MAX;
        Self { sign, exponent, significand: if saturated { &[] } else { &mantissa[first..=last] } }
    }

    pub(crate) fn sign(self) -> Ordering {
        self.sign
    }

    pub(crate) fn exponent(self) -> i32 {
        self.exponent
    }

    /// The significant digits, each from 0 to 9.
    pub(crate) fn digits(self) -> impl Iterator<Item = u8> + 'a {
        self.significand.iter().filter(|byte| **byte != b'.').map(|byte| byte - b'0')
    }
}

impl Ord for Decimal<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sign.cmp(&other.sign).then_with(|| {
            let magnitude =
                self.exponent.cmp(&other.exponent).then_with(|| self.digits().cmp(other.digits()));
            if self.sign.is_lt() { magnitude.reverse() } else { magnitude }
        })
    }
}

impl PartialOrd for Decimal<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Decimal<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Decimal<'_> {}

/// Parses the exponent that follows the `e`, and saturates on overflow.
fn written_exponent(text: &[u8]) -> i64 {
    let digits = text.iter().filter(|byte| byte.is_ascii_digit());
    let magnitude =
        digits.fold(0i64, |sum, byte| sum.saturating_mul(10).saturating_add((byte - b'0').into()));
    if text.starts_with(b"-") { -magnitude } else { magnitude }
}
