//! The arithmetic of the `add` operation, shared by nodes and clients.
//!
//! A counter is a signed 64-bit integer stored as decimal text. Every replica evaluates an add when it applies the
//! entry, so these rules are part of the replicated state machine: changing one needs a new feature version.

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::v1;

/// The length of the longest counter, `-9223372036854775808`. A longer value can be rejected without reading it.
pub const COUNTER_BYTES_MAX: usize = 20;

/// The most bytes of a key that an error message shows.
const KEY_BYTES_SHOWN: usize = 128;

/// An amount to add, and inclusive bounds on the sum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Addition {
    /// The amount; a negative one subtracts.
    pub delta: i64,
    /// The lowest allowed sum; `i64::MIN` if there is no bound.
    pub at_least: i64,
    /// The highest allowed sum; `i64::MAX` if there is no bound.
    pub at_most: i64,
}

impl Addition {
    /// Creates an addition with optional bounds.
    pub fn new(delta: i64, at_least: Option<i64>, at_most: Option<i64>) -> Self {
        Self { delta, at_least: at_least.unwrap_or(i64::MIN), at_most: at_most.unwrap_or(i64::MAX) }
    }

    /// Whether a bound can reject a sum.
    pub fn is_bounded(self) -> bool {
        self != Self::new(self.delta, None, None)
    }

    /// Adds to a key's current value; `None` is an absent key, which counts as 0.
    pub fn apply_to_value(self, current: Option<&[u8]>) -> Result<i64, AddError> {
        self.apply(current.map_or(Some(0), parse).ok_or(AddError::NotAnInteger)?)
    }

    /// Adds the amount to `current`. If the sum both overflows and violates a bound, the error is the overflow.
    pub fn apply(self, current: i64) -> Result<i64, AddError> {
        let sum = current.checked_add(self.delta).ok_or(AddError::Overflow)?;
        if (self.at_least..=self.at_most).contains(&sum) { Ok(sum) } else { Err(AddError::OutOfBounds) }
    }

    /// The message that applies this addition to `key`, without returning the sum.
    pub fn to_wire(self, key: Bytes) -> v1::OperationAdd {
        let at_least = (self.at_least != i64::MIN).then_some(self.at_least);
        let at_most = (self.at_most != i64::MAX).then_some(self.at_most);
        v1::OperationAdd { key, delta: self.delta, at_least, at_most, ..Default::default() }
    }
}

/// Why an add was not applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddError {
    /// The sum violates a bound.
    OutOfBounds,
    /// The sum does not fit in 64 bits.
    Overflow,
    /// The key's value is not a counter; see [`parse`].
    NotAnInteger,
}

impl AddError {
    /// The error code.
    pub fn code(self) -> ErrorCode {
        match self {
            Self::OutOfBounds => ErrorCode::OutOfBounds,
            Self::Overflow => ErrorCode::IntegerOverflow,
            Self::NotAnInteger => ErrorCode::NotAnInteger,
        }
    }

    /// The error that has this code, if any.
    pub fn from_code(code: ErrorCode) -> Option<Self> {
        [Self::OutOfBounds, Self::Overflow, Self::NotAnInteger].into_iter().find(|error| error.code() == code)
    }

    /// Returns the error message for a failed add to `key`. It never contains the stored value, which the caller may
    /// not be allowed to read.
    pub fn message(self, key: &[u8]) -> String {
        let reason = match self {
            Self::OutOfBounds => "the sum would be out of bounds",
            Self::Overflow => "the sum would overflow a signed 64-bit integer",
            Self::NotAnInteger => "its value is not a signed 64-bit integer in decimal text",
        };
        format!("cannot add to key {}: {reason}; nothing was applied", quoted(key))
    }
}

/// A key as an error message shows it.
pub(crate) fn quoted(key: &[u8]) -> String {
    let shown = String::from_utf8_lossy(&key[..key.len().min(KEY_BYTES_SHOWN)]);
    format!("{shown:?}{}", if key.len() > KEY_BYTES_SHOWN { "..." } else { "" })
}

/// Parses a counter. Only what [`format`] writes is accepted: no plus sign, leading zero, whitespace or `-0`. So an
/// add never normalizes a value that merely resembles a number, such as a postal code.
pub fn parse(value: &[u8]) -> Option<i64> {
    match value {
        b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if value.len() <= COUNTER_BYTES_MAX => {
            str::from_utf8(value).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// The stored form of a counter.
pub fn format(counter: i64) -> Bytes {
    counter.to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_round_trip_through_their_text_form() {
        for counter in [0, 1, -1, 10, i64::MIN, i64::MAX] {
            assert_eq!(parse(&format(counter)), Some(counter));
        }
        assert_eq!(format(i64::MIN).len(), COUNTER_BYTES_MAX);
    }

    #[test]
    fn only_canonical_decimal_text_parses_as_a_counter() {
        for text in ["", "-", "+5", "007", "-0", " 5", "5\n", "1.0", "1e3", "1_0", "9223372036854775808", "٣"]
        {
            assert_eq!(parse(text.as_bytes()), None, "{text:?}");
        }
    }

    #[test]
    fn bounds_are_inclusive_and_apply_to_the_sum() {
        let addition = Addition::new(-3, Some(0), Some(10));
        assert_eq!(addition.apply(3), Ok(0));
        assert_eq!(addition.apply(13), Ok(10));
        assert_eq!(addition.apply(2), Err(AddError::OutOfBounds));
        assert_eq!(addition.apply(14), Err(AddError::OutOfBounds));
        assert_eq!(addition.apply(i64::MIN), Err(AddError::Overflow));
    }

    #[test]
    fn add_treats_an_absent_key_as_zero_but_rejects_an_empty_value() {
        let addition = Addition::new(5, None, None);
        assert_eq!(addition.apply_to_value(None), Ok(5));
        assert_eq!(addition.apply_to_value(Some(b"")), Err(AddError::NotAnInteger));
    }
}
