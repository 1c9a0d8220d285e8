//! Validates a JSON object and finds its members 64 bytes at a time, with the vector instructions that the CPU has.
//!
//! Each class of bytes in a block becomes a bit mask, as in simdjson (Langdale and Lemire, VLDB Journal 2019). The
//! grammar is then checked on the masks too: which token may follow another depends only on whether the innermost
//! container is an object. Only brackets, escapes, words other than natural numbers, and the members of the outermost
//! object are visited one by one.

use std::sync::LazyLock;

use fearless_simd::prelude::*;
use fearless_simd::{Level, dispatch, u8x64};

use super::{Member, Scanner, escape_length};

pub(super) const BLOCK_BYTES: usize = 64;

static LEVEL: LazyLock<Level> = LazyLock::new(Level::new);

/// Like [`super::visit_members`], for a text that starts with `{`.
pub(super) fn visit_members<'a>(text: &'a str, visit: &mut dyn FnMut(Member<'a>)) -> Option<()> {
    visit_at(*LEVEL, text, visit)
}

pub(super) fn visit_at<'a>(level: Level, text: &'a str, visit: &mut dyn FnMut(Member<'a>)) -> Option<()> {
    debug_assert!(text.starts_with('{'));
    dispatch!(level, simd => scan(simd, text, visit))
}

/// What one block passes to the next. A carry is 0 or 1, and applies to the first byte or token of the next block.
#[derive(Default)]
struct State {
    /// The number of open containers.
    depth: usize,
    /// A bit for each of the innermost containers, which is set for an object. The lowest bit is the innermost.
    objects: u64,
    /// All ones inside a string.
    in_string: u64,
    escape_carry: u64,
    word_carry: u64,
    item_carry: u64,
    separator_carry: u64,
    name_carry: u64,
    has_escapes: bool,
    /// The positions of the last `{` or `,`, and of the last `:`, in the outermost object.
    comma_at: usize,
    colon_at: usize,
}

#[inline(always)]
fn scan<'a, S: Simd>(simd: S, text: &'a str, visit: &mut dyn FnMut(Member<'a>)) -> Option<()> {
    // The text is a value, so it starts as if a colon preceded it.
    let mut state = State { separator_carry: 1, ..State::default() };
    let mut outer = Vec::new();
    let (blocks, rest) = text.as_bytes().as_chunks::<BLOCK_BYTES>();
    let mut last = [b' '; BLOCK_BYTES];
    last[..rest.len()].copy_from_slice(rest);
    for number in 0..text.len().div_ceil(BLOCK_BYTES) {
        let block = u8x64::load_array_ref(simd, blocks.get(number).unwrap_or(&last));
        let base = number * BLOCK_BYTES;
        let (separators, end) = state.check(block, text.as_bytes(), base, &mut outer)?;
        for at in positions(separators) {
            state.separate(text, base + at, visit);
        }
        if let Some(end) = end {
            let mut rest = Scanner { bytes: text.as_bytes(), at: base + end + 1 };
            return rest.peek().is_none().then_some(());
        }
    }
    None
}

impl State {
    /// Validates the block at `base`. Returns the bytes that end a name or a value in the outermost object, and the
    /// position of that object's end.
    #[inline(always)]
    fn check<S: Simd>(
        &mut self,
        block: u8x64<S>,
        text: &[u8],
        base: usize,
        outer: &mut Vec<u64>,
    ) -> Option<(u64, Option<usize>)> {
        // Closures would not inherit the CPU features of their caller.
        macro_rules! bits {
            ($bytes:expr, $test:ident, $byte:expr) => {
                $bytes.$test($byte).to_bitmask()
            };
        }
        let quotes = bits!(block, simd_eq, b'"') & !self.escaped(bits!(block, simd_eq, b'\\'), text, base)?;
        // This includes the opening quote of each string, but not the closing one.
        let in_string = running_parity(quotes) ^ self.in_string;
        self.in_string = (in_string.cast_signed() >> 63).cast_unsigned();
        let controls = bits!(block, simd_lt, b' ');
        if controls != 0 {
            let whitespace =
                bits!(block, simd_eq, b'\n') | bits!(block, simd_eq, b'\r') | bits!(block, simd_eq, b'\t');
            (controls == whitespace & !in_string).then_some(())?;
        }
        let unquoted = !(in_string | quotes);
        // Setting this bit turns square brackets into braces, and nothing else.
        let folded = block | 0x20;
        let openers = bits!(folded, simd_eq, b'{') & unquoted;
        let closers = bits!(folded, simd_eq, b'}') & unquoted;
        let colons = bits!(block, simd_eq, b':') & unquoted;
        let commas = bits!(block, simd_eq, b',') & unquoted;

        // Any other run of bytes is a word, which must be a number or a literal.
        let words = unquoted & !(openers | closers | colons | commas | bits!(block, simd_le, b' '));
        let word_starts = words & !(words << 1 | self.word_carry);
        self.word_carry = words >> 63;
        let doubtful = words & (1 << 63 | !bits!((block - b'0'), simd_le, 9))
            | word_starts & bits!(block, simd_eq, b'0');
        if doubtful != 0 {
            check_words(text, base, word_starts, doubtful)?;
        }

        let (in_object, in_outermost, end) =
            self.nest(openers, closers, bits!((block & 0x20), simd_eq, 0x20), outer)?;
        let strings = quotes & in_string;
        let values = strings | word_starts | openers;
        let tokens = values | closers | colons | commas;
        let items = following(openers | commas, tokens, &mut self.item_carry);
        let separated = following(colons | commas, tokens, &mut self.separator_carry);
        let names = items & in_object & !closers;
        // A name is a string, and exactly the names precede a colon. A value follows exactly the colons, commas and
        // opening brackets, unless its container is empty.
        let errors = names & !strings
            | following(names, tokens, &mut self.name_carry) ^ colons
            | (separated | items & !closers) ^ values;
        // The caller checks that only whitespace follows the end.
        let separators = (colons | commas) & in_outermost | end.map_or(0, |end| 1 << end);
        (errors == 0).then_some((separators, end))
    }

    /// Validates the escape sequences that start in the block. Returns the bytes that follow their backslashes.
    #[inline(always)]
    fn escaped(&mut self, backslashes: u64, text: &[u8], base: usize) -> Option<u64> {
        let mut escaped = std::mem::take(&mut self.escape_carry);
        for at in positions(backslashes) {
            if escaped >> at & 1 == 0 {
                escape_length(&text[base + at..])?;
                escaped |= 2 << at;
                self.escape_carry = u64::from(at == BLOCK_BYTES - 1);
                self.has_escapes = true;
            }
        }
        Some(escaped)
    }

    /// Matches the block's brackets. Returns the bytes whose container is an object, those whose container is the
    /// outermost one, and the position at which that ends. A bracket belongs to the container that precedes it.
    /// `outer` has the earlier values of `objects`, one for every 64 levels.
    #[inline(always)]
    fn nest(
        &mut self,
        openers: u64,
        closers: u64,
        braces: u64,
        outer: &mut Vec<u64>,
    ) -> Option<(u64, u64, Option<usize>)> {
        let all_if = |is_true: bool| u64::from(is_true).wrapping_neg();
        let (mut in_object, mut in_outermost) = (all_if(self.objects & 1 == 1), all_if(self.depth == 1));
        for at in positions(openers | closers) {
            let is_object = braces >> at & 1;
            if openers >> at & 1 == 1 {
                if self.depth % 64 == 63 {
                    outer.push(self.objects);
                }
                (self.objects, self.depth) = (self.objects << 1 | is_object, self.depth + 1);
            } else {
                (self.objects & 1 == is_object).then_some(())?;
                (self.objects, self.depth) = (self.objects >> 1, self.depth - 1);
                if self.depth % 64 == 63 {
                    self.objects = outer.pop()?;
                }
            }
            let later = !1 << at;
            in_object = in_object & !later | all_if(self.objects & 1 == 1) & later;
            in_outermost = in_outermost & !later | all_if(self.depth == 1) & later;
            if self.depth == 0 {
                return Some((in_object, in_outermost, Some(at)));
            }
        }
        Some((in_object, in_outermost, None))
    }

    /// Handles a `:`, `,` or `}` of the outermost object. The text before it is valid.
    #[inline(always)]
    fn separate<'a>(&mut self, text: &'a str, at: usize, visit: &mut dyn FnMut(Member<'a>)) {
        if text.as_bytes()[at] == b':' {
            self.colon_at = at;
        } else if self.colon_at > self.comma_at {
            let quoted_name = text[self.comma_at + 1..self.colon_at].trim_ascii();
            let is_escaped = self.has_escapes && quoted_name.contains('\\');
            visit(Member { quoted_name, is_escaped, value: text[self.colon_at + 1..at].trim_ascii() });
            self.comma_at = at;
        }
    }
}

/// Checks that each word with a `doubtful` byte is one number or literal. A word is checked in the block of its start,
/// and may continue in the next one.
fn check_words(text: &[u8], base: usize, starts: u64, mut doubtful: u64) -> Option<()> {
    doubtful &= starts.wrapping_neg() | starts;
    while doubtful != 0 {
        let start = (starts & (doubtful ^ (doubtful - 1))).ilog2() as usize;
        let mut word = Scanner { bytes: text, at: base + start };
        word.scalar()?;
        matches!(word.peek()?, b',' | b'}' | b']').then_some(())?;
        doubtful &= u64::MAX.unbounded_shl((word.at - base).min(BLOCK_BYTES) as u32);
    }
    Some(())
}

/// The tokens that follow `these`. Adding a bit behind a token carries it across the gap to the next one.
#[inline(always)]
fn following(these: u64, tokens: u64, carry: &mut u64) -> u64 {
    let (sum, overflows) = (!tokens).overflowing_add(these << 1 | *carry);
    *carry = these >> 63 | u64::from(overflows);
    sum & tokens
}

/// Sets each bit that has an odd number of set bits at or below it.
#[inline(always)]
fn running_parity(bits: u64) -> u64 {
    [1, 2, 4, 8, 16, 32].into_iter().fold(bits, |bits, shift| bits ^ bits << shift)
}

/// The positions of the set bits, lowest first.
#[inline(always)]
fn positions(mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let at = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
        bits &= bits - 1;
        Some(at)
    })
}
