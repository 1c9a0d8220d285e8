//! Reads and writes protobuf fields by hand: varints, fixed-width numbers and length-delimited bytes.

/// The size of a [`FieldBuffer`], which must hold the longest sequence of fields between two payloads.
const BUFFER_BYTES: usize = 192;

const KIND_VARINT: u32 = 0;
const KIND_FIXED64: u32 = 1;
const KIND_BYTES: u32 = 2;
const KIND_FIXED32: u32 = 5;

/// The bytes are not a valid message of the expected kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot decode the message")]
pub struct Malformed;

/// What a field holds.
pub(super) enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The fields of a message that are still to be read.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    /// The next field, with its number.
    #[inline(always)]
    pub(super) fn next(&mut self) -> Result<Option<(u32, Value<'a>)>, Malformed> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let key = u32::try_from(self.varint()?).map_err(|_| Malformed)?;
        let value = match key & 7 {
            KIND_VARINT => Value::Number(self.varint()?),
            KIND_FIXED64 => Value::Number(u64::from_le_bytes(self.array()?)),
            KIND_FIXED32 => Value::Number(u32::from_le_bytes(self.array()?).into()),
            KIND_BYTES => {
                let length = usize::try_from(self.varint()?).map_err(|_| Malformed)?;
                let (bytes, rest) = self.0.split_at_checked(length).ok_or(Malformed)?;
                self.0 = rest;
                Value::Bytes(bytes)
            }
            _ => return Err(Malformed),
        };
        match key >> 3 {
            0 => Err(Malformed),
            field => Ok(Some((field, value))),
        }
    }

    #[inline(always)]
    fn varint(&mut self) -> Result<u64, Malformed> {
        // Most varints have one or two bytes.
        match self.0 {
            [first @ ..0x80, rest @ ..] => {
                self.0 = rest;
                Ok((*first).into())
            }
            [first, second @ ..0x80, rest @ ..] => {
                self.0 = rest;
                Ok(u64::from(first & 0x7f) | u64::from(*second) << 7)
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Result<u64, Malformed> {
        if let Some(word) = self.0.first_chunk() {
            let word = u64::from_le_bytes(*word);
            // The high bit of a byte is set if another byte follows.
            let last = !word & 0x8080_8080_8080_8080;
            if last != 0 {
                let bits = last.trailing_zeros() + 1;
                self.0 = &self.0[bits as usize / 8..];
                return Ok(without_high_bits(word << (u64::BITS - bits) >> (u64::BITS - bits)));
            }
        }
        let mut value = 0;
        for (position, byte) in self.0.iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * position);
            if byte & 0x80 == 0 {
                self.0 = &self.0[position + 1..];
                // The tenth byte can hold only one bit of a u64.
                return if position < 9 || *byte < 2 { Ok(value) } else { Err(Malformed) };
            }
        }
        Err(Malformed)
    }

    fn array<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], Malformed> {
        let (array, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        Ok(*array)
    }
}

/// Packs the low seven bits of each byte together: first within pairs of bytes, then within groups of four, then across
/// all eight.
fn without_high_bits(word: u64) -> u64 {
    let word = word & 0x7f7f_7f7f_7f7f_7f7f;
    let word = (word & 0x007f_007f_007f_007f) | ((word & 0x7f00_7f00_7f00_7f00) >> 1);
    let word = (word & 0x0000_3fff_0000_3fff) | ((word & 0x3fff_0000_3fff_0000) >> 2);
    (word & 0x0fff_ffff) | ((word & 0x0fff_ffff_0000_0000) >> 4)
}

/// The numbers in fields 1 to `COUNT` of a message; 0 for an absent field. Ignores later fields, which are from a newer
/// version.
pub(super) fn numbers<const COUNT: usize>(message: &[u8]) -> Result<[u64; COUNT], Malformed> {
    let (mut fields, mut numbers) = (Fields(message), [0; COUNT]);
    while let Some((field, value)) = fields.next()? {
        match (numbers.get_mut(field as usize - 1), value) {
            (Some(number), Value::Number(value)) => *number = value,
            (Some(_), Value::Bytes(_)) => return Err(Malformed),
            (None, _) => {}
        }
    }
    Ok(numbers)
}

/// Buffers numeric fields, so that they are appended to the output in one copy.
pub(super) struct FieldBuffer {
    bytes: [u8; BUFFER_BYTES],
    length: usize,
}

impl FieldBuffer {
    pub(super) fn new() -> Self {
        Self { bytes: [0; BUFFER_BYTES], length: 0 }
    }

    /// Returns the buffered bytes, and empties the buffer.
    pub(super) fn take(&mut self) -> &[u8] {
        &self.bytes[..std::mem::take(&mut self.length)]
    }

    /// Writes a varint field, unless the value is 0.
    pub(super) fn number(&mut self, field: u32, value: u64) {
        if value != 0 {
            self.varint(u64::from(field << 3 | KIND_VARINT));
            self.varint(value);
        }
    }

    /// Writes a fixed64 field, unless the value is 0.
    pub(super) fn fixed(&mut self, field: u32, value: u64) {
        if value != 0 {
            self.varint(u64::from(field << 3 | KIND_FIXED64));
            self.bytes[self.length..self.length + 8].copy_from_slice(&value.to_le_bytes());
            self.length += 8;
        }
    }

    /// Writes the key and the length of a field with `length` bytes.
    pub(super) fn begin_bytes(&mut self, field: u32, length: usize) {
        self.varint(u64::from(field << 3 | KIND_BYTES));
        self.varint(length as u64);
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes[self.length] = value as u8 | 0x80;
            self.length += 1;
            value >>= 7;
        }
        self.bytes[self.length] = value as u8;
        self.length += 1;
    }
}

/// The number of bytes that [`FieldBuffer::number`] writes.
pub(super) fn number_length(field: u32, value: u64) -> usize {
    if value == 0 { 0 } else { key_length(field) + varint_length(value) }
}

/// The number of bytes that [`FieldBuffer::fixed`] writes.
pub(super) fn fixed_length(field: u32, value: u64) -> usize {
    if value == 0 { 0 } else { key_length(field) + 8 }
}

/// The encoded size of a field with `length` bytes, including its key and length.
pub(super) fn bytes_length(field: u32, length: usize) -> usize {
    key_length(field) + varint_length(length as u64) + length
}

fn key_length(field: u32) -> usize {
    varint_length(u64::from(field << 3))
}

fn varint_length(value: u64) -> usize {
    // Each byte holds seven bits, and 0 takes one byte.
    (u64::BITS - (value | 1).leading_zeros()).div_ceil(7) as usize
}
