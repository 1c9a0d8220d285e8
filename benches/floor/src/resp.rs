//! Parses the subset of RESP that SET, MSET and GET need: arrays of bulk strings.

/// The parts of one command: its name, then keys and values.
#[derive(Clone)]
pub struct Parts<'a> {
    bytes: &'a [u8],
    left: usize,
}

impl<'a> Iterator for Parts<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        self.left = self.left.checked_sub(1)?;
        let (length, start) = number(self.bytes)?;
        let part = self.bytes.get(start..start + length)?;
        self.bytes = self.bytes.get(start + length + 2..)?;
        Some(part)
    }
}

/// Returns the first command in `bytes` and its length, or `None` if it is incomplete.
pub fn next(bytes: &[u8]) -> Option<(Parts<'_>, usize)> {
    let (count, start) = number(bytes)?;
    let parts = Parts { bytes: &bytes[start..], left: count };
    let mut rest = parts.clone();
    let is_complete = rest.by_ref().count() == count;
    is_complete.then_some((parts, bytes.len() - rest.bytes.len()))
}

/// Parses the number after a line's first character. Returns it, and the offset of the next line.
fn number(bytes: &[u8]) -> Option<(usize, usize)> {
    let digits = bytes.get(1..)?;
    let length = digits.iter().position(|byte| *byte == b'\r')?;
    let number = digits[..length].iter().fold(0, |sum, digit| sum * 10 + usize::from(digit & 15));
    (bytes.len() >= length + 3).then_some((number, length + 3))
}
