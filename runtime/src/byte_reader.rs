//! A bounds-checked reader for binary formats, shared by the storage engine and the state machine. It never panics,
//! whatever a disk or a peer has supplied.

/// Takes fields off the front of a slice. Integers are little-endian.
///
/// A method returns `None`, and consumes nothing, if too few bytes are left. The caller turns that into its own error.
#[derive(Clone, Copy, Debug)]
pub struct ByteReader<'a> {
    rest: &'a [u8],
}

impl<'a> ByteReader<'a> {
    /// Starts at the first byte.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// The bytes that have not been read.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Whether all bytes have been read.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads `length` bytes, without copying them.
    #[inline]
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(head)
    }

    /// Reads `LENGTH` bytes.
    #[inline]
    pub fn array<const LENGTH: usize>(&mut self) -> Option<[u8; LENGTH]> {
        let (head, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(*head)
    }

    /// Reads one byte.
    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    /// Reads two bytes.
    #[inline]
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    /// Reads four bytes.
    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads eight bytes.
    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_little_endian() {
        let bytes: Vec<u8> = (1..=15).collect();
        let mut reader = ByteReader::new(&bytes);
        assert_eq!(reader.u8(), Some(0x01));
        assert_eq!(reader.u16(), Some(0x0302));
        assert_eq!(reader.u32(), Some(0x0706_0504));
        assert_eq!(reader.u64(), Some(0x0f0e_0d0c_0b0a_0908));
        assert!(reader.is_empty());
    }

    #[test]
    fn bytes_are_taken_from_the_front() {
        let mut reader = ByteReader::new(b"abcdef");
        assert_eq!(reader.take(2), Some(&b"ab"[..]));
        assert_eq!(reader.array(), Some(*b"cde"));
        assert_eq!(reader.rest(), b"f");
    }

    #[test]
    fn reading_a_truncated_field_consumes_no_bytes() {
        let mut reader = ByteReader::new(b"a");
        assert_eq!((reader.u16(), reader.u32(), reader.u64()), (None, None, None));
        assert_eq!((reader.take(2), reader.take(usize::MAX)), (None, None));
        assert_eq!(reader.rest(), b"a");
    }

    #[test]
    fn only_a_zero_length_read_succeeds_at_the_end_of_the_input() {
        let mut reader = ByteReader::new(&[]);
        assert_eq!((reader.take(0), reader.u8()), (Some(&[][..]), None));
    }
}
