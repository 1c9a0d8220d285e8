//! Reads the little-endian fields of commands and of encoded transactions.

use bytes::Bytes;

use super::CommandError;

/// Takes fields off the front of a payload, each with the name that an error gives it.
pub(in crate::machine) struct Reader<'a> {
    payload: &'a Bytes,
    position: usize,
}

impl<'a> Reader<'a> {
    pub(in crate::machine) fn new(payload: &'a Bytes) -> Self {
        Self { payload, position: 0 }
    }

    /// How many bytes have been read.
    pub(super) fn position(&self) -> usize {
        self.position
    }

    pub(in crate::machine) fn is_at_end(&self) -> bool {
        self.position == self.payload.len()
    }

    pub(in crate::machine) fn slice(
        &mut self,
        length: usize,
        field: &'static str,
    ) -> Result<Bytes, CommandError> {
        let end = self.position.checked_add(length).ok_or(CommandError::Truncated(field))?;
        if end > self.payload.len() {
            return Err(CommandError::Truncated(field));
        }
        let slice = self.payload.slice(self.position..end);
        self.position = end;
        Ok(slice)
    }

    fn array<const LENGTH: usize>(&mut self, field: &'static str) -> Result<[u8; LENGTH], CommandError> {
        let rest = self.payload.get(self.position..).unwrap_or_default();
        let array = rest.first_chunk::<LENGTH>().ok_or(CommandError::Truncated(field))?;
        self.position += LENGTH;
        Ok(*array)
    }

    pub(in crate::machine) fn u8(&mut self, field: &'static str) -> Result<u8, CommandError> {
        Ok(self.array::<1>(field)?[0])
    }

    pub(in crate::machine) fn u16(&mut self, field: &'static str) -> Result<u16, CommandError> {
        Ok(u16::from_le_bytes(self.array(field)?))
    }

    pub(in crate::machine) fn u32(&mut self, field: &'static str) -> Result<u32, CommandError> {
        Ok(u32::from_le_bytes(self.array(field)?))
    }

    pub(in crate::machine) fn u64(&mut self, field: &'static str) -> Result<u64, CommandError> {
        Ok(u64::from_le_bytes(self.array(field)?))
    }
}
