//! Turns converted table rows and array elements into a stream of lines. Blank lines are inserted so that the line
//! numbers in error messages match the original file.

use std::io::{self, BufRead, BufReader, Cursor, Read};

/// One converted row or element.
pub(super) struct ConvertedLine {
    /// The line of the original file on which it begins, from 1.
    pub(super) line: u64,
    /// The line without a line feed, or the error to report at that line.
    pub(super) text: io::Result<String>,
}

/// Concatenates the lines, with a blank line for each original line on which no item begins.
pub(super) fn as_text<'r>(items: impl Iterator<Item = ConvertedLine> + 'r) -> Box<dyn BufRead + 'r> {
    Box::new(BufReader::new(ConvertedText { items, lines: 0, gap: 0, text: Cursor::default(), error: None }))
}

struct ConvertedText<I> {
    items: I,
    /// The number of lines emitted, including the pending `gap` and `text`.
    lines: u64,
    /// The number of blank lines to emit before `text`.
    gap: u64,
    text: Cursor<Vec<u8>>,
    /// An error to return after the blank lines.
    error: Option<io::Error>,
}

impl<I: Iterator<Item = ConvertedLine>> Read for ConvertedText<I> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            if self.gap > 0 && !out.is_empty() {
                let length = usize::try_from(self.gap).unwrap_or(usize::MAX).min(out.len());
                out[..length].fill(b'\n');
                self.gap -= length as u64;
                return Ok(length);
            }
            let read = self.text.read(out)?;
            if read > 0 || out.is_empty() {
                return Ok(read);
            }
            if let Some(error) = self.error.take() {
                return Err(error);
            }
            let Some(made) = self.items.next() else { return Ok(0) };
            self.gap = made.line.saturating_sub(self.lines + 1);
            self.lines += self.gap;
            match made.text {
                Ok(text) => {
                    self.lines += 1;
                    self.text = Cursor::new((text + "\n").into_bytes());
                }
                Err(error) => self.error = Some(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_numbers_match_the_original_file() {
        let made = |line, text: &str| ConvertedLine { line, text: Ok(text.to_owned()) };
        let error = ConvertedLine { line: 7, text: Err(io::Error::other("wrong")) };
        let mut text = as_text([made(2, "a"), made(5, "b"), made(5, "c"), error].into_iter());
        let mut read = Vec::new();
        assert_eq!(text.read_to_end(&mut read).unwrap_err().to_string(), "wrong");
        assert_eq!(read, b"\na\n\n\nb\nc\n");
    }
}
