//! Finds the members of a JSON object in one pass, and validates the text as it goes (RFC 8259).
//!
//! Every filter, index and aggregate spends most of its time here. The scanner only skips: it decodes nothing, and does
//! not recurse. It accepts exactly what `serde_json` accepts. [`vector`] scans all but short objects. This file has the
//! scalar path, which gives the same results.
//!
//! No library fits: `simd-json` needs a mutable copy and builds a tape, and `sonic-rs` chooses its instructions when it
//! is compiled. With SSE2, the latter takes 3.7 and 1.6 times as long as the scalar path on orders of 120 and 600
//! bytes.

#[cfg(test)]
mod tests;
mod vector;

use smallvec::SmallVec;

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
            scanner.peek()?;
            let start = scanner.at;
            scanner.value()?;
            visit(Member { quoted_name, is_escaped, value: &text[start..scanner.at] });
            if !scanner.take(b',') {
                break scanner.expect(b'}')?;
            }
        }
    }
    scanner.peek().is_none().then_some(())
}

/// Each method moves past what it names, and returns `None` if that is malformed.
struct Scanner<'a> {
    bytes: &'a [u8],
    /// At most `bytes.len()`.
    at: usize,
}

impl Scanner<'_> {
    #[inline(always)]
    fn value(&mut self) -> Option<()> {
        if !matches!(self.peek()?, b'{' | b'[') {
            return self.scalar();
        }
        // Passing a copy lets this scanner stay in registers.
        self.at = Scanner { ..*self }.end_of_container()?;
        Some(())
    }

    fn end_of_container(mut self) -> Option<usize> {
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
                    return Some(self.at);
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
