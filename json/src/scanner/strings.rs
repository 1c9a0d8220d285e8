//! Converts between JSON strings and their contents.
//!
//! **This is part of a disk format**: index terms and identities encode the result of [`unquote`].

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns the contents of a valid JSON string. An unpaired surrogate is encoded like any other code point (WTF-8), so
/// byte order is code point order.
pub(crate) fn unquote(quoted: &str) -> Cow<'_, [u8]> {
    let mut rest = contents(quoted);
    if !rest.contains('\\') {
        return Cow::Borrowed(rest.as_bytes());
    }
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some((plain, escape)) = rest.split_once('\\')
        && let Some((code, after)) = split_escape(escape)
    {
        bytes.extend_from_slice(plain.as_bytes());
        match char::from_u32(code) {
            Some(character) => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
            None => bytes.extend([0xed, 0x80 | ((code >> 6) as u8 & 0x3f), 0x80 | (code as u8 & 0x3f)]),
        }
        rest = after;
    }
    bytes.extend_from_slice(rest.as_bytes());
    Cow::Owned(bytes)
}

/// Like [`unquote`], but returns `None` if the string has an unpaired surrogate.
pub(crate) fn unquote_text(quoted: &str) -> Option<Cow<'_, str>> {
    match unquote(quoted) {
        Cow::Borrowed(_) => Some(Cow::Borrowed(contents(quoted))),
        Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
    }
}

/// Returns `text` as a JSON string, with the fewest and shortest escapes.
pub(crate) fn quote(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            '\x08' => quoted.push_str("\\b"),
            '\x0c' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            ..' ' => write!(quoted, "\\u{:04x}", u32::from(character)).expect("a string accepts any text"),
            _ => quoted.push(character),
        }
    }
    quoted.push('"');
    quoted
}

fn contents(quoted: &str) -> &str {
    quoted.get(1..quoted.len().saturating_sub(1)).unwrap_or_default()
}

/// Splits the text after a backslash into the escaped code point and the rest. A surrogate pair is one code point.
fn split_escape(text: &str) -> Option<(u32, &str)> {
    let code = match *text.as_bytes().first()? {
        b'u' => {
            let (high, rest) = split_code_unit(text)?;
            return Some(match (high, rest.strip_prefix('\\').and_then(split_code_unit)) {
                (0xd800..0xdc00, Some((low @ 0xdc00..0xe000, rest))) => {
                    (0x1_0000 + ((high - 0xd800) << 10) + (low - 0xdc00), rest)
                }
                _ => (high, rest),
            });
        }
        b'b' => 0x08,
        b'f' => 0x0c,
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        other => other,
    };
    Some((code.into(), text.get(1..)?))
}

/// Splits `uXXXX` off the start of `text`.
fn split_code_unit(text: &str) -> Option<(u32, &str)> {
    let (digits, rest) = text.strip_prefix('u')?.split_at_checked(4)?;
    Some((u32::from_str_radix(digits, 16).ok()?, rest))
}
