//! The value of an entry in an index per hash tag. It names the write that inserted the entry, so a query that finds
//! the same stamp on the key knows that the entry is current, without parsing the document.

/// The low half of a key's version, and the checksum of its value. Both would have to repeat for a stale entry to
/// pass. A touch changes the version, so the entries of a touched key are checked like unstamped ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stamp([u8; Self::BYTES]);

impl Stamp {
    /// The length of [`Self::as_bytes`].
    pub const BYTES: usize = 8;

    /// The stamp of a key's version and value.
    #[inline]
    pub fn new(version: u64, checksum: u32) -> Self {
        Self((version << 32 | u64::from(checksum)).to_le_bytes())
    }

    /// Reads an entry's value; `None` if the entry has no stamp.
    #[inline]
    pub fn decode(value: &[u8]) -> Option<Self> {
        value.try_into().ok().map(Self)
    }

    /// The value to store.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}
