//! Reads the fields of commands and of encoded transactions. It adds two things to [`ByteReader`]: an error names the
//! truncated field, and keys and values share the payload's memory.

use bytes::Bytes;
use krita_engine::ByteReader;

use super::CommandError;

/// Reads fields from the front of a payload. Each method takes the field's name, for its error.
pub struct Reader<'a> {
    payload: &'a Bytes,
    bytes: ByteReader<'a>,
}

impl<'a> Reader<'a> {
    /// Starts at the first byte of `payload`.
    #[inline]
    pub fn new(payload: &'a Bytes) -> Self {
        Self { payload, bytes: ByteReader::new(payload) }
    }

    /// How many bytes have been read.
    #[inline]
    pub(super) fn position(&self) -> usize {
        self.payload.len() - self.bytes.rest().len()
    }

    /// Whether all bytes have been read.
    #[inline]
    pub fn is_at_end(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Reads `length` bytes without copying them.
    #[inline]
    pub fn slice(&mut self, length: usize, field: &'static str) -> Result<Bytes, CommandError> {
        let start = self.position();
        self.bytes.take(length).ok_or(CommandError::Truncated(field))?;
        Ok(self.payload.slice(start..start + length))
    }

    /// Reads a `u16`, and then that many items.
    pub(crate) fn list<T>(
        &mut self,
        count: &'static str,
        mut item: impl FnMut(&mut Self) -> Result<T, CommandError>,
    ) -> Result<Vec<T>, CommandError> {
        (0..self.u16(count)?).map(|_| item(self)).collect()
    }

    #[inline]
    pub(crate) fn u8(&mut self, field: &'static str) -> Result<u8, CommandError> {
        self.bytes.u8().ok_or(CommandError::Truncated(field))
    }

    #[inline]
    pub(crate) fn u16(&mut self, field: &'static str) -> Result<u16, CommandError> {
        self.bytes.u16().ok_or(CommandError::Truncated(field))
    }

    #[inline]
    pub(crate) fn u32(&mut self, field: &'static str) -> Result<u32, CommandError> {
        self.bytes.u32().ok_or(CommandError::Truncated(field))
    }

    #[inline]
    pub(crate) fn u64(&mut self, field: &'static str) -> Result<u64, CommandError> {
        self.bytes.u64().ok_or(CommandError::Truncated(field))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_truncated_field() {
        let payload = Bytes::from_static(b"abc");
        let mut reader = Reader::new(&payload);
        assert_eq!(reader.u32("length"), Err(CommandError::Truncated("length")));
        assert_eq!(reader.slice(usize::MAX, "key"), Err(CommandError::Truncated("key")));
    }

    #[test]
    fn slice_shares_the_memory_of_the_payload() {
        let payload = Bytes::from_static(b"\x02abc");
        let mut reader = Reader::new(&payload);
        let length = reader.u8("length").unwrap();
        let key = reader.slice(length.into(), "key").unwrap();
        assert_eq!(key.as_ptr_range(), payload[1..3].as_ptr_range());
        assert_eq!((reader.position(), reader.is_at_end()), (3, false));
    }
}
