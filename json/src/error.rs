//! The error for an invalid path, constant, filter, projection or patch.

use std::fmt;

/// The most characters that [`Error::annotate`] shows on each side of the mistake.
const CONTEXT_CHARACTERS: usize = 60;

/// A mistake in a request, which the caller must correct. Its `Display` form is a complete message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    message: String,
    column: Option<usize>,
}

impl Error {
    /// The position of the mistake in the parsed text, in characters from 1. A line break counts as one character.
    pub fn column(&self) -> Option<usize> {
        self.column
    }

    /// Returns the message, followed by the relevant part of the parsed `text` with a caret under the mistake.
    pub fn annotate(&self, text: &str) -> String {
        let Some(column) = self.column else { return self.to_string() };
        let indent = (column - 1).min(CONTEXT_CHARACTERS);
        let visible = text.chars().skip(column - 1 - indent).take(indent + CONTEXT_CHARACTERS);
        let line: String = visible.map(|c| if c.is_control() { ' ' } else { c }).collect();
        format!("{self}\n  {line}\n  {:indent$}^", "")
    }

    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), column: None }
    }

    /// Places the mistake at a byte offset of `text`.
    pub(crate) fn at(self, text: &str, offset: usize) -> Self {
        let before = text.char_indices().take_while(|(start, _)| *start < offset).count();
        Self { column: Some(before + 1), ..self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.column {
            Some(column) => write!(f, "column {column}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for Error {}

/// Fails if `actual` exceeds `limit`. The message reads "`subject` must have at most `limit` `unit`".
pub(crate) fn check_limit(subject: &str, actual: usize, limit: usize, unit: &str) -> Result<(), Error> {
    if actual > limit {
        return Err(Error::new(format!("{subject} must have at most {limit} {unit}")));
    }
    Ok(())
}
