//! Removes unquoted spaces around the fields of a table, as in `id, "Doe, Jane"`.
//!
//! This runs before the CSV parser. The parser's own trimming would also strip quoted spaces, and it does not recognize
//! a quote that follows a space.

use std::io::{self, BufRead, Cursor, Read};

/// What to do with unquoted spaces around the fields of a table.
#[derive(clap::ValueEnum, Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Spaces {
    /// Store them, but reject them around a key, or after a separator in the header row.
    #[default]
    Auto,
    /// Remove them.
    Trim,
    /// Store them.
    Keep,
}

/// A reader that removes the unquoted spaces around a table's fields. Line numbers are unchanged.
pub(super) struct Trimmed<R> {
    from: R,
    separator: u8,
    state: State,
    /// The number of buffered spaces. They are written only if more text follows in the same field.
    pending: usize,
    output: Cursor<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote in a quoted field: the closing one, or the first of an escaped pair.
    AfterQuote,
}

impl<R: BufRead> Trimmed<R> {
    pub(super) fn new(from: R, separator: u8) -> Self {
        Self { from, separator, state: State::FieldStart, pending: 0, output: Cursor::default() }
    }

    /// Trims the next chunk of input. Returns false at the end.
    fn refill(&mut self) -> io::Result<bool> {
        let input = self.from.fill_buf()?;
        let mut output = Vec::with_capacity(input.len());
        for &byte in input {
            let pending = std::mem::take(&mut self.pending);
            self.state = match (self.state, byte) {
                (State::Quoted, b'"') => State::AfterQuote,
                (State::Quoted, _) => State::Quoted,
                (_, b'\r' | b'\n') => State::FieldStart,
                (_, _) if byte == self.separator => State::FieldStart,
                (State::FieldStart, b' ') => continue,
                (State::Unquoted | State::AfterQuote, b' ') => {
                    self.pending = pending + 1;
                    continue;
                }
                (State::FieldStart | State::AfterQuote, b'"') if pending == 0 => State::Quoted,
                (State::FieldStart | State::Unquoted | State::AfterQuote, _) => {
                    output.resize(output.len() + pending, b' ');
                    State::Unquoted
                }
            };
            output.push(byte);
        }
        let length = input.len();
        self.from.consume(length);
        self.output = Cursor::new(output);
        Ok(length > 0)
    }
}

impl<R: BufRead> Read for Trimmed<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let length = self.output.read(out)?;
            if length > 0 || out.is_empty() || !self.refill()? {
                return Ok(length);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    #[test]
    fn only_unquoted_spaces_around_fields_are_removed() {
        let table = " a  b , \" c, \"\" d \" ,  \r\n  , 5\" x ";
        for chunk_bytes in [1, 2, 3, 100] {
            let mut trimmed = String::new();
            let input = BufReader::with_capacity(chunk_bytes, table.as_bytes());
            Trimmed::new(input, b',').read_to_string(&mut trimmed).unwrap();
            assert_eq!(trimmed, "a  b,\" c, \"\" d \",\r\n,5\" x");
        }
    }
}
