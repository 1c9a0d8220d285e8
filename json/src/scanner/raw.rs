//! Valid JSON as text, for the programs that take documents apart or pass them on without decoding them.

use std::borrow::Cow;

use super::{Scanner, unquote_text, visit_elements, visit_members};

/// One valid JSON text, without surrounding whitespace. It may have any depth, numbers, strings and member names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawJson<'a>(pub(super) &'a str);

/// Why and where a text cannot be read. It is displayed with the line and the column.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason} at line {line} column {column}")]
pub struct ReadError {
    reason: String,
    line: usize,
    column: usize,
    is_truncated: bool,
}

impl<'a> RawJson<'a> {
    /// Validates `bytes`.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, ReadError> {
        let text = ReadError::check_utf8(bytes)?;
        if visit_members(text, |_| ()).is_some() {
            return Ok(Self(text.trim_ascii()));
        }
        // Only the scalar path stops at the mistake. After a valid value, the mistake is whatever follows it.
        let mut scanner = Scanner { bytes, at: 0 };
        if scanner.value().is_some() {
            scanner.peek();
        }
        Err(ReadError::syntax(text, scanner.at))
    }

    /// The exact text.
    pub fn as_str(self) -> &'a str {
        self.0
    }

    /// Decodes a string. Returns `None` for another type, and for a string with an unpaired surrogate.
    pub fn to_text(self) -> Option<Cow<'a, str>> {
        self.0.starts_with('"').then(|| unquote_text(self.0))?
    }

    /// Returns the names and values of an object in order, including repeated names; `None` for another type.
    pub fn members(self) -> Option<Vec<(Self, Self)>> {
        let mut members = self.0.starts_with('{').then(Vec::new)?;
        visit_members(self.0, |member| members.push((Self(member.quoted_name), Self(member.value))))?;
        Some(members)
    }

    /// Returns the elements of an array; `None` for another type.
    pub fn elements(self) -> Option<Vec<Self>> {
        let mut elements = self.0.starts_with('[').then(Vec::new)?;
        visit_elements(self.0, &mut |element| {
            elements.push(Self(element));
            false
        });
        Some(elements)
    }
}

impl ReadError {
    /// The message without the position.
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// The position within the line, in bytes from 1.
    pub fn column(&self) -> usize {
        self.column
    }

    /// Whether the text ends before its value does.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated
    }

    pub(super) fn check_utf8(bytes: &[u8]) -> Result<&str, Self> {
        str::from_utf8(bytes)
            .map_err(|error| Self::new("invalid UTF-8".to_owned(), bytes, error.valid_up_to()))
    }

    /// The error for a scanner that has stopped at `offset`.
    pub(super) fn syntax(text: &str, offset: usize) -> Self {
        let found = text.get(offset..).and_then(|rest| rest.chars().next());
        let reason = match found {
            None => "the text ends early".to_owned(),
            Some('\\') => "invalid escape".to_owned(),
            Some(found) if found.is_control() || found.is_whitespace() || found == '\u{feff}' => {
                format!("unexpected character U+{:04X}", u32::from(found))
            }
            Some(found) => format!("unexpected `{found}`"),
        };
        Self { is_truncated: found.is_none(), ..Self::new(reason, text.as_bytes(), offset) }
    }

    pub(super) fn new(reason: String, bytes: &[u8], offset: usize) -> Self {
        let lines = bytes[..offset].split(|byte| *byte == b'\n');
        let (line, column) = lines.fold((0, 0), |(line, _), text| (line + 1, text.len() + 1));
        Self { reason, line, column, is_truncated: false }
    }
}
