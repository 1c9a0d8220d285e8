//! The optional sections of an encoded state machine. Each feature encodes its own state as one section, and omits it
//! while the shard has not used the feature, so that older releases can still read the machine.
//!
//! ```text
//! size  field, little-endian
//!    1  number of sections, at least 1; then for each, by rising tag:
//!    1  tag: 1 = expiry, 2 = history, 3 = indexes, 4 = ownership, 5 = idempotency records, 6 = hash tags,
//!       7 = unique indexes, 8 = escrow, 9 = standby fence
//!    4  length
//!    -  the section
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::ByteReader;

use crate::{MachineError, TRUNCATED};

const TAG_EXPIRY: u8 = 1;
const TAG_HISTORY: u8 = 2;
const TAG_INDEXES: u8 = 3;
const TAG_OWNERSHIP: u8 = 4;
const TAG_IDEMPOTENCY_RECORDS: u8 = 5;
const TAG_HASH_TAGS: u8 = 6;
const TAG_UNIQUE: u8 = 7;
const TAG_ESCROW: u8 = 8;
const TAG_FENCE: u8 = 9;
const SECTION_HEADER_BYTES: usize = 1 + 4;

/// The most bytes that the encoding takes in addition to the sections' contents.
pub(super) const SECTIONS_OVERHEAD_BYTES_MAX: usize = 1 + 9 * SECTION_HEADER_BYTES;

/// The encoded state of each feature that the shard has used.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Sections {
    pub(super) expiry: Option<Bytes>,
    pub(super) history: Option<Bytes>,
    pub(super) indexes: Option<Bytes>,
    pub(super) ownership: Option<Bytes>,
    pub(super) idempotency_records: Option<Bytes>,
    pub(super) hash_tags: Option<Bytes>,
    pub(super) unique: Option<Bytes>,
    pub(super) escrow: Option<Bytes>,
    pub(super) fence: Option<Bytes>,
}

impl Sections {
    pub(super) fn is_empty(&self) -> bool {
        self.present().next().is_none()
    }

    /// The number of bytes that [`Self::encode`] appends.
    pub(super) fn encoded_bytes(&self) -> usize {
        let sections = self.present().map(|(_, section)| SECTION_HEADER_BYTES + section.len());
        usize::from(!self.is_empty()) + sections.sum::<usize>()
    }

    /// Appends the sections; nothing if there are none.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        if !self.is_empty() {
            out.put_u8(self.present().count() as u8);
        }
        for (tag, section) in self.present() {
            out.put_u8(tag);
            out.put_u32_le(section.len() as u32);
            out.put_slice(section);
        }
    }

    /// Reads the sections from the front of `reader`. There must be at least one.
    pub(super) fn decode(reader: &mut ByteReader<'_>) -> Result<Self, MachineError> {
        let count = reader.u8().ok_or(TRUNCATED)?;
        let (mut sections, mut previous_tag) = (Self::default(), 0);
        for _ in 0..count {
            let (tag, length) = (reader.u8().ok_or(TRUNCATED)?, reader.u32().ok_or(TRUNCATED)?);
            let section = reader.take(length as usize).ok_or(MachineError("a section is truncated"))?;
            let field = match tag {
                _ if tag <= previous_tag => return Err(MachineError("its sections are not in order")),
                TAG_EXPIRY => &mut sections.expiry,
                TAG_HISTORY => &mut sections.history,
                TAG_INDEXES => &mut sections.indexes,
                TAG_OWNERSHIP => &mut sections.ownership,
                TAG_IDEMPOTENCY_RECORDS => &mut sections.idempotency_records,
                TAG_HASH_TAGS => &mut sections.hash_tags,
                TAG_UNIQUE => &mut sections.unique,
                TAG_ESCROW => &mut sections.escrow,
                TAG_FENCE => &mut sections.fence,
                _ => return Err(MachineError("it has a section that is unknown to this version")),
            };
            (*field, previous_tag) = (Some(Bytes::copy_from_slice(section)), tag);
        }
        if sections.is_empty() { Err(MachineError("its list of sections is empty")) } else { Ok(sections) }
    }

    fn present(&self) -> impl Iterator<Item = (u8, &Bytes)> {
        let all = [
            (TAG_EXPIRY, &self.expiry),
            (TAG_HISTORY, &self.history),
            (TAG_INDEXES, &self.indexes),
            (TAG_OWNERSHIP, &self.ownership),
            (TAG_IDEMPOTENCY_RECORDS, &self.idempotency_records),
            (TAG_HASH_TAGS, &self.hash_tags),
            (TAG_UNIQUE, &self.unique),
            (TAG_ESCROW, &self.escrow),
            (TAG_FENCE, &self.fence),
        ];
        all.into_iter().filter_map(|(tag, section)| Some((tag, section.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_round_trip_without_consuming_the_following_bytes() {
        let sections =
            Sections { expiry: Some(Bytes::new()), history: Some("ab".into()), ..Sections::default() };
        let mut out = BytesMut::new();
        sections.encode(&mut out);
        assert_eq!(out.len(), sections.encoded_bytes());
        out.put_u8(9);
        assert_eq!(out[..], *b"\x02\x01\0\0\0\0\x02\x02\0\0\0ab\x09");
        let mut reader = ByteReader::new(&out);
        assert_eq!((Sections::decode(&mut reader), reader.rest()), (Ok(sections), &[9][..]));
    }

    #[test]
    fn empty_unknown_repeated_and_truncated_sections_are_rejected() {
        let malformed: [&[u8]; 4] =
            [b"\0", b"\x01\xff\0\0\0\0", b"\x02\x01\0\0\0\0\x01\0\0\0\0", b"\x01\x01\x01\0\0\0"];
        for bytes in malformed {
            assert!(Sections::decode(&mut ByteReader::new(bytes)).is_err());
        }
    }
}
