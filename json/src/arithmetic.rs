//! Exact decimal arithmetic on JSON numbers, for sums, averages and increments.
//!
//! A [`Number`] is an integer coefficient and a scale, the number of digits after the decimal point. Coefficients that
//! fit in 128 bits need no allocation. The number of digits is bounded, so `1e999999999 + 1` fails at once.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use num_bigint::{BigInt, BigUint, Sign};

use crate::Error;

/// The maximum number of digits on each side of the decimal point of a [`Number`], written without an exponent. Every
/// 64-bit float in its shortest spelling fits.
pub const NUMBER_DIGITS_MAX: usize = 1000;

/// The number of significant digits of a quotient that has no finite decimal form, as in IEEE 754 decimal128.
pub const QUOTIENT_DIGITS: usize = 34;

/// An `i128` holds every integer with this many digits.
const SMALL_DIGITS_MAX: usize = 38;

/// An exact decimal number. It is displayed as JSON, without an exponent.
///
/// A sum has the larger scale of its operands: `1.10 + 2.2` is `3.30`. Comparisons ignore the scale: `1 == 1.0`.
#[derive(Clone, Debug, Default)]
pub struct Number {
    coefficient: Coefficient,
    /// The value is `coefficient × 10^-scale`.
    scale: u32,
}

/// The result of [`Number::divide`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quotient {
    /// The quotient.
    pub value: Number,
    /// Whether `value` was rounded, because the quotient has no finite decimal form.
    pub rounded: bool,
}

impl Number {
    /// Parses a number in JSON syntax. Fails for other text, or if the number exceeds [`NUMBER_DIGITS_MAX`].
    pub fn parse(text: &str) -> Result<Self, Error> {
        let parts = Parts::of(text.as_bytes())
            .ok_or_else(|| Error::new("a number must be in JSON syntax, such as 7, -0.5 or 1e6"))?;
        let digits = parts.integer.iter().chain(parts.fraction).map(|byte| byte - b'0');
        if parts.exponent == 0 && parts.integer.len() + parts.fraction.len() <= u64::MAX.ilog10() as usize {
            let magnitude = i128::from(digits.fold(0_u64, |sum, digit| sum * 10 + u64::from(digit)));
            let coefficient =
                Coefficient::Small(if parts.sign == Sign::Minus { -magnitude } else { magnitude });
            return Ok(Self { coefficient, scale: parts.fraction.len() as u32 });
        }
        let digits = digits.skip_while(|digit| *digit == 0);
        let significant = digits.clone().count();
        let scale = (parts.fraction.len() as i64).saturating_sub(parts.exponent);
        let limit = NUMBER_DIGITS_MAX as i64;
        if scale > limit || (significant > 0 && (significant as i64).saturating_sub(scale) > limit) {
            return Err(too_many_digits());
        }
        // A positive exponent becomes trailing zeros.
        let zeros = if significant == 0 { 0 } else { scale.min(0).unsigned_abs() as usize };
        let digits = digits.chain(std::iter::repeat_n(0, zeros));
        let coefficient = if significant + zeros <= SMALL_DIGITS_MAX {
            let magnitude = digits.fold(0i128, |sum, digit| sum * 10 + i128::from(digit));
            Coefficient::Small(if parts.sign == Sign::Minus { -magnitude } else { magnitude })
        } else {
            let digits: Vec<u8> = digits.collect();
            Coefficient::new(BigInt::from_radix_be(parts.sign, &digits, 10).expect("every digit is below 10"))
        };
        Ok(Self { coefficient, scale: scale.max(0) as u32 })
    }

    /// Returns the exact sum. Fails if it has more than [`NUMBER_DIGITS_MAX`] digits before the decimal point.
    pub fn checked_add(&self, other: &Self) -> Result<Self, Error> {
        let scale = self.scale.max(other.scale);
        if let (Some(left), Some(right)) = (self.small_at(scale), other.small_at(scale))
            && let Some(sum) = left.checked_add(right)
        {
            return Ok(Self { coefficient: Coefficient::Small(sum), scale });
        }
        let sum = self.big_at(scale) + other.big_at(scale);
        // A digit takes more than three bits, so most sums need no power of ten to pass the check.
        let digits_max = NUMBER_DIGITS_MAX as u32 + scale;
        if sum.bits() > 3 * u64::from(digits_max) && *sum.magnitude() >= power_of_ten(digits_max) {
            return Err(too_many_digits());
        }
        Ok(Self { coefficient: Coefficient::new(sum), scale })
    }

    /// Divides by `divisor`, or returns `None` if it is zero. The quotient has at least the scale of `self`.
    ///
    /// A quotient with a finite decimal form is exact. Any other is rounded to the nearest number with
    /// [`QUOTIENT_DIGITS`] significant digits, or with the scale of `self` if that has more.
    pub fn divide(&self, divisor: u64) -> Option<Quotient> {
        if divisor == 0 {
            return None;
        }
        let (sign, dividend) = self.big_at(self.scale).into_parts();
        let quotient = |magnitude: BigUint, extra_digits: u32, rounded: bool| {
            let coefficient = Coefficient::new(BigInt::from_biguint(sign, magnitude));
            Some(Quotient { value: Self { coefficient, scale: self.scale + extra_digits }, rounded })
        };

        // The quotient is finite if the reduced divisor has only the factors 2 and 5.
        let remainder = u64::try_from(&dividend % divisor).expect("a remainder is less than its divisor");
        let mut remainder = u128::from(remainder);
        for extra_digits in 0..=u64::BITS {
            if remainder == 0 {
                return quotient(dividend * power_of_ten(extra_digits) / divisor, extra_digits, false);
            }
            remainder = remainder * 10 % u128::from(divisor);
        }

        // A divisor has at most 20 digits, so this many more digits always give enough significant ones.
        let plenty = QUOTIENT_DIGITS as u32 + 20;
        let digits = (&dividend * power_of_ten(plenty) / divisor).to_string().len();
        let extra_digits = plenty.saturating_sub(digits.saturating_sub(QUOTIENT_DIGITS) as u32);
        // An infinite quotient is never halfway between two candidates.
        let doubled = dividend * power_of_ten(extra_digits) * 2u32 / divisor;
        quotient((doubled + 1u32) / 2u32, extra_digits, true)
    }

    /// An upper bound on the digits that the number has beyond those of a 128-bit integer.
    pub(crate) fn excess_digits(&self) -> usize {
        let of_coefficient = match &self.coefficient {
            Coefficient::Small(_) => 0,
            Coefficient::Big(big) => big.bits() as usize / 3,
        };
        of_coefficient.max((self.scale as usize).saturating_sub(SMALL_DIGITS_MAX))
    }

    /// The coefficient for a `scale` that is at least this number's, if it fits in 128 bits.
    fn small_at(&self, scale: u32) -> Option<i128> {
        match &self.coefficient {
            Coefficient::Small(small) if scale == self.scale => Some(*small),
            Coefficient::Small(small) => small.checked_mul(10i128.checked_pow(scale - self.scale)?),
            Coefficient::Big(_) => None,
        }
    }

    /// The coefficient for a `scale` that is at least this number's.
    fn big_at(&self, scale: u32) -> BigInt {
        let factor = BigInt::from(power_of_ten(scale - self.scale));
        match &self.coefficient {
            Coefficient::Small(small) => factor * *small,
            Coefficient::Big(big) => factor * big,
        }
    }
}

impl From<i64> for Number {
    fn from(integer: i64) -> Self {
        Self { coefficient: Coefficient::Small(integer.into()), scale: 0 }
    }
}

impl FromStr for Number {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match &self.coefficient {
            Coefficient::Small(small) => small.to_string(),
            Coefficient::Big(big) => big.to_string(),
        };
        let (sign, digits) = text.split_at(usize::from(text.starts_with('-')));
        let scale = self.scale as usize;
        if scale == 0 {
            return f.write_str(&text);
        }
        let padded = format!("{digits:0>width$}", width = scale + 1);
        let (integer, fraction) = padded.split_at(padded.len() - scale);
        write!(f, "{sign}{integer}.{fraction}")
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        let scale = self.scale.max(other.scale);
        match (self.small_at(scale), other.small_at(scale)) {
            (Some(left), Some(right)) => left.cmp(&right),
            _ => self.big_at(scale).cmp(&other.big_at(scale)),
        }
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Number {}

#[derive(Clone, Debug)]
enum Coefficient {
    Small(i128),
    /// A value outside the range of `i128`.
    Big(BigInt),
}

impl Coefficient {
    fn new(big: BigInt) -> Self {
        match i128::try_from(&big) {
            Ok(small) => Self::Small(small),
            Err(_) => Self::Big(big),
        }
    }
}

impl Default for Coefficient {
    fn default() -> Self {
        Self::Small(0)
    }
}

/// The text of a JSON number, divided into its parts.
struct Parts<'a> {
    sign: Sign,
    integer: &'a [u8],
    fraction: &'a [u8],
    /// The written exponent, which saturates.
    exponent: i64,
}

impl<'a> Parts<'a> {
    /// Returns `None` if `text` is not a JSON number.
    fn of(text: &'a [u8]) -> Option<Self> {
        let (sign, text) = text.strip_prefix(b"-").map_or((Sign::Plus, text), |rest| (Sign::Minus, rest));
        let (integer, rest) = split_digits(text)?;
        if integer.len() > 1 && integer[0] == b'0' {
            return None;
        }
        let (fraction, rest) = match rest.strip_prefix(b".") {
            Some(rest) => split_digits(rest)?,
            None => (&rest[..0], rest),
        };
        let (direction, written) = match rest {
            [] => return Some(Self { sign, integer, fraction, exponent: 0 }),
            [b'e' | b'E', b'-', written @ ..] => (-1, written),
            [b'e' | b'E', b'+', written @ ..] | [b'e' | b'E', written @ ..] => (1, written),
            _ => return None,
        };
        let (digits, rest) = split_digits(written)?;
        let magnitude =
            digits.iter().fold(0i64, |sum, byte| sum.saturating_mul(10).saturating_add((byte - b'0').into()));
        rest.is_empty().then_some(Self { sign, integer, fraction, exponent: direction * magnitude })
    }
}

/// Splits `text` after its leading digits. Returns `None` if there are none.
fn split_digits(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    (digits > 0).then(|| text.split_at(digits))
}

fn power_of_ten(exponent: u32) -> BigUint {
    BigUint::from(10u32).pow(exponent)
}

fn too_many_digits() -> Error {
    Error::new(format!(
        "a number in a calculation must have at most {NUMBER_DIGITS_MAX} digits on each side of the decimal point"
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn number(text: &str) -> Number {
        Number::parse(text).unwrap()
    }

    #[test]
    fn sums_are_exact_and_keep_the_larger_scale() {
        for (left, right, sum) in [
            ("1.10", "2.20", "3.30"),
            ("0.1", "0.2", "0.3"),
            ("1", "-1.00", "0.00"),
            ("-0.05", "0.01", "-0.04"),
            ("1e3", "25E-2", "1000.25"),
            ("-0", "0e999999999", "0"),
            ("170141183460469231731687303715884105727", "1", "170141183460469231731687303715884105728"),
            ("1e40", "-1e-3", "9999999999999999999999999999999999999999.999"),
        ] {
            assert_eq!(number(left).checked_add(&number(right)).unwrap().to_string(), sum);
        }
    }

    #[test]
    fn digits_are_bounded() {
        for text in ["1e999999999", "1e-999999999", "1e1000", "1e-1001", "1e99999999999999999999999"] {
            assert_eq!(Number::parse(text), Err(too_many_digits()), "{text}");
        }
        let widest = number("9e999").checked_add(&number("1e-1000")).unwrap();
        assert_eq!(number(&widest.to_string()), widest);
        assert_eq!(widest.checked_add(&number("1e999")), Err(too_many_digits()));
    }

    #[test]
    fn only_json_numbers_parse() {
        for text in ["", "-", "+1", "01", "1.", ".5", "1e", "1e+", "1e1.0", " 1", "1 ", "NaN", "\"1\""] {
            assert!(Number::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_infinite_quotients_are_rounded() {
        for (dividend, divisor, value, rounded) in [
            ("3.30", 2, "1.65", false),
            ("4.00", 2, "2.00", false),
            ("0", 7, "0", false),
            ("1", 1024, "0.0009765625", false),
            ("-2", 3, "-0.6666666666666666666666666666666667", true),
            ("100", 3, "33.33333333333333333333333333333333", true),
            ("1e40", 3, "3333333333333333333333333333333333333333", true),
        ] {
            let quotient = number(dividend).divide(divisor).unwrap();
            assert_eq!((quotient.value.to_string().as_str(), quotient.rounded), (value, rounded));
        }
        assert_eq!(number("1").divide(0), None);
    }

    proptest! {
        #[test]
        fn arithmetic_agrees_with_integers(left: i64, right: i64, exponent in -60..60) {
            let scaled = |integer: i128| number(&format!("{integer}e{exponent}"));
            let (left, right) = (i128::from(left), i128::from(right));
            prop_assert_eq!(scaled(left).checked_add(&scaled(right)).unwrap(), scaled(left + right));
            prop_assert_eq!(scaled(left).cmp(&scaled(right)), left.cmp(&right));
            prop_assert_eq!(scaled(left * 7).divide(7).unwrap().value, scaled(left));
        }
    }
}
