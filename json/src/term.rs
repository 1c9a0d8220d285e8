//! Index terms: an order-preserving, self-delimiting encoding of JSON scalars.
//!
//! **This is a disk format.** Every replica runs [`term_of`] when it applies a write, so its result must never change
//! for any input. `tests/golden/terms.txt` pins it.
//!
//! | Value | Bytes |
//! |---|---|
//! | `null`, `false`, `true` | `01`, `02`, `03` |
//! | Negative number | `04`, then the magnitude with all bits inverted |
//! | Zero | `05` |
//! | Positive number | `06`, then the magnitude |
//! | String | `07`, each byte of its UTF-8 plus 1, `00` |
//!
//! The magnitude of `d.ddd × 10^e` is `e + 2^31` as a big-endian `u32`, then each pair of significant digits as one
//! byte from 1 to 100, then `00`. If `e` is at or beyond the bounds of `i32`, it saturates and the digits are omitted.
//!
//! Digits and strings are truncated so that a term has at most [`TERM_BYTES_MAX`] bytes. Hence `a <= b` implies
//! `term(a) <= term(b)`, but different values can share a term of the maximum length.
//!
//! These are **text terms**. **Instant terms** differ in one respect: a time is replaced by its canonical spelling,
//! which the module `time` defines. `tests/golden/instant_terms.txt` pins them.

use std::cmp::Ordering;

use krita_proto::keys::prefix_end;

use crate::Path;
use crate::decimal::Decimal;
use crate::document::find_fields;
use crate::scalar::Value;
use crate::time::Date;

/// The maximum length of a term.
pub const TERM_BYTES_MAX: usize = 320;

const NULL: u8 = 1;
const FALSE: u8 = 2;
const TRUE: u8 = 3;
const NEGATIVE: u8 = 4;
const ZERO: u8 = 5;
const POSITIVE: u8 = 6;
const STRING: u8 = 7;
const TERMINATOR: u8 = 0;

/// The length of a number's tag and exponent.
const NUMBER_HEADER_BYTES: usize = 5;

/// Returns the text term of the field at `path`. Returns `None` if `value` is not JSON, if the field is missing, an
/// array or an object, or if the path has elements.
pub fn term_of(value: &[u8], path: &Path) -> Option<Term> {
    TermKind::Text.term_of(value, path)
}

/// Like [`term_of`], but returns the instant term, by which `order_by` sorts.
pub fn order_term(value: &[u8], path: &Path) -> Option<Term> {
    TermKind::Instant.term_of(value, path)
}

/// How terms encode strings that are times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TermKind {
    /// Like any other string.
    Text,
    /// In a canonical UTC spelling, so that they sort by instant among the other strings.
    Instant,
}

impl TermKind {
    /// Like [`term_of`], for this kind of term.
    pub fn term_of(self, value: &[u8], path: &Path) -> Option<Term> {
        if path.has_elements() {
            return None;
        }
        let mut found = [None];
        find_fields(value, std::slice::from_ref(path), &mut found)?;
        Some(self.encode(&Value::of_field(found[0]?)?))
    }

    pub(crate) fn encode(self, value: &Value<'_>) -> Term {
        let mut bytes = Vec::new();
        self.append(value, &mut bytes);
        Term(bytes)
    }

    /// Appends the term of `value` to `bytes`.
    pub(crate) fn append(self, value: &Value<'_>, bytes: &mut Vec<u8>) {
        let time = match self {
            Self::Text => None,
            Self::Instant => value.to_time(),
        };
        match time.as_ref().unwrap_or(value) {
            Value::Null => bytes.push(NULL),
            Value::Boolean(false) => bytes.push(FALSE),
            Value::Boolean(true) => bytes.push(TRUE),
            Value::Number(number) => append_number(*number, bytes),
            Value::String(string) => {
                append_string_prefix(string, bytes);
                bytes.push(TERMINATOR);
            }
        }
    }
}

/// An encoded scalar. Terms sort as null < false < true < numbers by value < strings by code point. No term is a prefix
/// of another, so appending a key keeps that order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(Vec<u8>);

impl Term {
    /// The encoding, of 1 to [`TERM_BYTES_MAX`] bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the encoding.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Splits `bytes` into the term at its start and the rest. Returns `None` if it does not start with a term.
    pub fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
        let terminated = |header: usize, terminator: u8| {
            bytes.iter().enumerate().take(TERM_BYTES_MAX).skip(header).find(|(_, byte)| **byte == terminator)
        };
        let last = match *bytes.first()? {
            NULL | FALSE | TRUE | ZERO => 0,
            NEGATIVE => terminated(NUMBER_HEADER_BYTES, !TERMINATOR)?.0,
            POSITIVE => terminated(NUMBER_HEADER_BYTES, TERMINATOR)?.0,
            STRING => terminated(1, TERMINATOR)?.0,
            _ => return None,
        };
        Some(bytes.split_at(last + 1))
    }

    /// Returns whether `bytes` start with the term of a string whose first character is a digit. Text terms and instant
    /// terms differ in order only among those.
    pub fn may_be_time(bytes: &[u8]) -> bool {
        matches!(bytes, [STRING, first, ..] if first.wrapping_sub(1).is_ascii_digit())
    }

    pub(crate) fn encode(value: &Value<'_>) -> Self {
        TermKind::Text.encode(value)
    }

    /// Whether larger or smaller values may have the same term.
    pub(crate) fn may_be_truncated(&self) -> bool {
        self.0.len() == TERM_BYTES_MAX
    }
}

/// A range of terms. The bounds need not be terms. Appending a key to a term never moves it into or out of the range,
/// so the same bounds also apply to index entries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TermRange {
    /// The inclusive lower bound. It is never empty.
    pub start: Vec<u8>,
    /// The exclusive upper bound. It is never empty.
    pub end: Vec<u8>,
}

impl TermRange {
    /// The range of all terms.
    pub fn all() -> Self {
        Self::of_tags(NULL, STRING)
    }

    /// Returns whether the range contains a term, which may be followed by a key.
    pub fn contains(&self, term: &[u8]) -> bool {
        self.start.as_slice() <= term && term < self.end.as_slice()
    }

    /// Returns whether the range contains exactly one term, `start`. The index entries in such a range are in key
    /// order.
    pub fn is_single_term(&self) -> bool {
        Term::split(&self.start).is_some_and(|(_, rest)| rest.is_empty())
            && self.end == prefix_end(&self.start)
    }

    pub(crate) fn single(term: Term) -> Self {
        Self::with_prefix(term.0)
    }

    /// The terms of all values that have the type of `value`.
    pub(crate) fn of_type(value: &Value<'_>) -> Self {
        match value {
            Value::Null => Self::of_tags(NULL, NULL),
            Value::Boolean(_) => Self::of_tags(FALSE, TRUE),
            Value::Number(_) => Self::of_tags(NEGATIVE, POSITIVE),
            Value::String(_) => Self::of_tags(STRING, STRING),
        }
    }

    /// The terms of all strings that start with `prefix`.
    pub(crate) fn of_string_prefix(prefix: &str) -> Self {
        Self::with_prefix(encode_string_prefix(prefix.as_bytes()))
    }

    /// The terms of all strings that start with one of the dates from `first` to `last`, and of the strings between.
    pub(crate) fn of_dates(first: Date, last: Date) -> Self {
        let end = prefix_end(&encode_string_prefix(&last.spelling())).into();
        Self { start: encode_string_prefix(&first.spelling()), end }
    }

    /// Widens a range of strings, so that only their first `length` bytes decide whether it contains them.
    pub(crate) fn truncated(mut self, length: usize) -> Self {
        self.start.truncate(1 + length);
        if self.end.len() > 1 + length {
            self.end = prefix_end(&self.end[..=length]).into();
        }
        self
    }

    /// The range of the compound terms that consist of `prefix`, a term in this range, and any further terms.
    pub(crate) fn after(&self, prefix: &[u8]) -> Self {
        Self { start: [prefix, &self.start].concat(), end: [prefix, &self.end].concat() }
    }

    fn of_tags(first: u8, last: u8) -> Self {
        Self { start: vec![first], end: vec![last + 1] }
    }

    pub(crate) fn with_prefix(prefix: Vec<u8>) -> Self {
        Self { end: prefix_end(&prefix).into(), start: prefix }
    }
}

fn append_number(number: Decimal<'_>, bytes: &mut Vec<u8>) {
    let (tag, mask) = match number.sign() {
        Ordering::Less => (NEGATIVE, 0xff),
        Ordering::Equal => return bytes.push(ZERO),
        Ordering::Greater => (POSITIVE, 0),
    };
    let exponent = number.exponent().cast_unsigned() ^ (1 << 31);
    let mut digits = number.digits();
    let pairs = std::iter::from_fn(|| Some(digits.next()? * 10 + digits.next().unwrap_or(0) + 1));
    let pairs = pairs.take(TERM_BYTES_MAX - NUMBER_HEADER_BYTES - 1);
    let magnitude = exponent.to_be_bytes().into_iter().chain(pairs).chain([TERMINATOR]);

    bytes.reserve(16);
    bytes.push(tag);
    bytes.extend(magnitude.map(|byte| byte ^ mask));
}

fn encode_string_prefix(string: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_string_prefix(string, &mut bytes);
    bytes
}

/// Encodes a string without its terminator. UTF-8 never uses the byte `ff`, so adding 1 to each byte leaves `00` free
/// for the terminator, without escaping.
fn append_string_prefix(string: &[u8], bytes: &mut Vec<u8>) {
    let kept = &string[..string.len().min(TERM_BYTES_MAX - 2)];
    bytes.reserve(kept.len() + 2);
    bytes.push(STRING);
    bytes.extend(kept.iter().map(|byte| byte + 1));
}
