//! Krita's JSON parser (RFC 8259). It finds the members of an object in one pass, and validates the text as it goes.
//!
//! No other parser may read a stored value or a user's document. Parsers disagree about depth, numbers, surrogates and
//! even member names, and replicas must derive the same index entries from every value in every release.
//!
//! Every filter, index and aggregate spends most of its time here. The scanner only skips: it decodes nothing, and does
//! not recurse. [`vector`] scans all but short objects. This file has the scalar path, which gives the same results.
//! [`strings`] decodes strings, [`raw`] offers the scanner to other crates, and [`deserializer`] reads requests.
//!
//! No library fits: `simd-json` needs a mutable copy and builds a tape, and `sonic-rs` chooses its instructions when it
//! is compiled. With SSE2, the latter takes 3.7 and 1.6 times as long as the scalar path on orders of 120 and 600
//! bytes.

mod deserializer;
mod raw;
mod strings;
#[cfg(test)]
mod tests;
mod vector;

pub use deserializer::{deserialize, deserialize_members};
pub use raw::{RawJson, ReadError};
use smallvec::SmallVec;
pub(crate) use strings::{quote, unquote, unquote_text};

/// Below this length, the scalar path is faster.
const VECTOR_BYTES_MIN: usize = 3 * vector::BLOCK_BYTES;

/// A member of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Member<'a> {
    /// The member's name as written, with its quotes.
    pub(crate) quoted_name: &'a str,
    /// Whether the name contains a backslash.
    pub(crate) is_escaped: bool,
    /// The member's value: valid JSON without surrounding whitespace.
    pub(crate) value: &'a str,
}

/// Visits the members of `text` in order, if it is an object. Returns `None` if it is not JSON.
#[inline]
pub(crate) fn visit_members<'a>(text: &'a str, mut visit: impl FnMut(Member<'a>)) -> Option<()> {
    match text.len() >= VECTOR_BYTES_MIN && text.starts_with('{') {
        true => vector::visit_members(text, &mut visit),
        false => visit_scalar(text, &mut visit),
    }
}

/// Visits the elements of the valid JSON `text` until `visit` returns true, if it is an array. Returns whether it did.
pub(crate) fn visit_elements<'a>(text: &'a str, visit: &mut dyn FnMut(&'a str) -> bool) -> bool {
    let mut scanner = Scanner { bytes: text.as_bytes(), at: 0 };
    let mut has_next = scanner.take(b'[');
    // An empty array ends the loop because `]` is no value.
    while has_next && let Some(element) = scanner.value_text(text) {
        if visit(element) {
            return true;
        }
        has_next = scanner.take(b',');
    }
    false
}

/// Returns the string, with its quotes, at which `text` starts. The error is the offset of the mistake.
pub(crate) fn leading_string(text: &str) -> Result<&str, usize> {
    debug_assert!(text.starts_with('"'));
    let mut scanner = Scanner { bytes: text.as_bytes(), at: 0 };
    scanner.value_text(text).ok_or(scanner.at)
}

fn visit_scalar<'a>(text: &'a str, visit: &mut dyn FnMut(Member<'a>)) -> Option<()> {
    let mut scanner = Scanner { bytes: text.as_bytes(), at: 0 };
    if !scanner.take(b'{') {
        scanner.value()?;
    } else if !scanner.take(b'}') {
        loop {
            scanner.expect(b'"')?;
            let start = scanner.at - 1;
            let is_escaped = scanner.string()?;
            let quoted_name = &text[start..scanner.at];
            scanner.expect(b':')?;
            visit(Member { quoted_name, is_escaped, value: scanner.value_text(text)? });
            if !scanner.take(b',') {
                break scanner.expect(b'}')?;
            }
        }
    }
    scanner.peek().is_none().then_some(())
}

/// Each method moves past what it names, or stops at its first mistake and returns `None`.
struct Scanner<'a> {
    bytes: &'a [u8],
    /// At most `bytes.len()`.
    at: usize,
}

impl Scanner<'_> {
    /// Like [`Self::value`], and returns the value as a part of the scanned `text`.
    #[inline(always)]
    fn value_text<'t>(&mut self, text: &'t str) -> Option<&'t str> {
        self.peek()?;
        let start = self.at;
        self.value()?;
        Some(&text[start..self.at])
    }

    #[inline(always)]
    fn value(&mut self) -> Option<()> {
        if !matches!(self.peek()?, b'{' | b'[') {
            return self.scalar();
        }
        // Passing a copy lets this scanner stay in registers.
        let (result, end) = Scanner { ..*self }.end_of_container();
        self.at = end;
        result
    }

    fn end_of_container(mut self) -> (Option<()>, usize) {
        (self.container(), self.at)
    }

    #[inline(always)]
    fn container(&mut self) -> Option<()> {
        let (mut closer, mut outer) = (0, SmallVec::<u8, 16>::new());
        loop {
            let mut has_next = false;
            if let opener @ (b'{' | b'[') = self.peek()? {
                self.at += 1;
                outer.push(std::mem::replace(&mut closer, if opener == b'{' { b'}' } else { b']' }));
                has_next = self.peek()? != closer;
            } else {
                self.scalar()?;
            }
            while !has_next && !self.take(b',') {
                self.expect(closer)?;
                closer = outer.pop()?;
                if outer.is_empty() {
                    return Some(());
                }
            }
            if closer == b'}' {
                self.expect(b'"')?;
                self.string()?;
                self.expect(b':')?;
            }
        }
    }

    #[inline(always)]
    fn scalar(&mut self) -> Option<()> {
        self.at += match self.bytes[self.at..] {
            [b'"', ..] => {
                self.at += 1;
                return self.string().map(drop);
            }
            [b't', b'r', b'u', b'e', ..] | [b'n', b'u', b'l', b'l', ..] => 4,
            [b'f', b'a', b'l', b's', b'e', ..] => 5,
            _ => return self.number(),
        };
        Some(())
    }

    /// Starts after the opening quote. Returns whether the string has an escape sequence.
    #[inline(always)]
    fn string(&mut self) -> Option<bool> {
        let mut is_escaped = false;
        loop {
            while let Some(word) = self.bytes[self.at..].first_chunk() {
                let special = special_bytes(u64::from_le_bytes(*word));
                if special != 0 {
                    self.at += special.trailing_zeros() as usize / 8;
                    break;
                }
                self.at += word.len();
            }
            let length = match self.bytes[self.at..] {
                [b'"', ..] => {
                    self.at += 1;
                    return Some(is_escaped);
                }
                [b'\\', ..] => escape_length(&self.bytes[self.at..])?,
                [] | [..0x20, ..] => return None,
                _ => 1,
            };
            is_escaped |= length > 1;
            self.at += length;
        }
    }

    #[inline(always)]
    fn number(&mut self) -> Option<()> {
        self.byte_if(|byte| byte == b'-');
        if !self.byte_if(|byte| byte == b'0') {
            self.digits()?;
        }
        if self.byte_if(|byte| byte == b'.') {
            self.digits()?;
        }
        if self.byte_if(|byte| matches!(byte, b'e' | b'E')) {
            self.byte_if(|byte| matches!(byte, b'+' | b'-'));
            self.digits()?;
        }
        Some(())
    }

    #[inline(always)]
    fn digits(&mut self) -> Option<()> {
        let start = self.at;
        while self.byte_if(|byte| byte.is_ascii_digit()) {}
        (self.at > start).then_some(())
    }

    /// Skips whitespace, and returns the next byte without moving past it.
    #[inline(always)]
    fn peek(&mut self) -> Option<u8> {
        while self.byte_if(|byte| matches!(byte, b' ' | b'\n' | b'\r' | b'\t')) {}
        self.bytes.get(self.at).copied()
    }

    /// Skips whitespace, and then `token` if it follows.
    #[inline(always)]
    fn take(&mut self, token: u8) -> bool {
        self.byte_if(|byte| byte == token) || (self.peek().is_some() && self.byte_if(|byte| byte == token))
    }

    #[inline(always)]
    fn expect(&mut self, token: u8) -> Option<()> {
        self.take(token).then_some(())
    }

    #[inline(always)]
    fn byte_if(&mut self, is_wanted: impl Fn(u8) -> bool) -> bool {
        let is_wanted = self.bytes.get(self.at).is_some_and(|byte| is_wanted(*byte));
        if is_wanted {
            self.at += 1;
        }
        is_wanted
    }
}

/// The length of the valid escape sequence with which `bytes` start.
fn escape_length(bytes: &[u8]) -> Option<usize> {
    match *bytes {
        [b'\\', b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't', ..] => Some(2),
        [b'\\', b'u', a, b, c, d, ..] if [a, b, c, d].iter().all(u8::is_ascii_hexdigit) => Some(6),
        _ => None,
    }
}

/// Returns a word whose lowest set bit is in the first quote, backslash or control character; 0 if there is none. The
/// method is from Warren, "Hacker's Delight", section 6-1.
#[inline(always)]
fn special_bytes(word: u64) -> u64 {
    let each = |byte: u8| u64::from_le_bytes([byte; 8]);
    let below = |word: u64, limit: u8| word.wrapping_sub(each(limit));
    (below(word, 0x20) | below(word ^ each(b'"'), 1) | below(word ^ each(b'\\'), 1)) & !word & each(0x80)
}
