//! Unique values, and the claims on them. A claim is a key of the [`CLAIMS`] space with an empty value:
//!
//! ```text
//! size  field, big-endian
//!    8  the value's position on the ring: the first bytes of its SHA-256 digest, or its hash tag's position
//!    8  the index's id
//!   16  the next bytes of the digest
//!    8  the version of the log entry that registered the claim
//!    -  the data key
//! ```
//!
//! Claims are thus in the order of the ring, and those on one value are adjacent and in the order of registration.
//!
//! [`CLAIMS`]: crate::spaces::CLAIMS

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_engine::SPACE_KEY_BYTES_MAX;
use krita_json::UNIQUE_VALUES_MAX;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::routing::KEY_BYTES_MAX;
use ring::digest::{Context, SHA256, digest};
use smallvec::SmallVec;

use crate::command::transfer::CURSOR_BYTES_MAX;
use crate::indexes::{Definition, IndexId};

const DIGEST_BYTES: usize = 16;
/// The length of what all claims on one value start with.
pub const VALUE_BYTES: usize = 8 + 8 + DIGEST_BYTES;
const HEADER_BYTES: usize = VALUE_BYTES + 8;

/// A claim must also fit in an item of a transfer's journal, and in its cursor.
const _: () = {
    assert!(HEADER_BYTES + KEY_BYTES_MAX + 64 <= SPACE_KEY_BYTES_MAX);
    assert!(HEADER_BYTES + KEY_BYTES_MAX + 64 <= CURSOR_BYTES_MAX);
};

/// One value of one unique index, identified by at least 128 bits of a cryptographic hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UniqueValue {
    /// The shard that owns this position stores the claims on the value.
    pub position: u64,
    /// The index.
    pub index: IndexId,
    pub(super) digest: [u8; DIGEST_BYTES],
}

/// A JSON value has more than [`UNIQUE_VALUES_MAX`] values in this index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooManyValues(pub IndexId);

/// States that a key has a unique value, or may be about to get it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Claim {
    /// The claimed value.
    pub value: UniqueValue,
    /// The version of the log entry that registered the claim; 0 until then.
    pub version: u64,
    /// The key: 1 to [`KEY_BYTES_MAX`] bytes.
    pub key: Bytes,
}

impl Definition {
    /// Whether the index is unique per tag, and cannot constrain this value because its key has no tag.
    ///
    /// Only leaders ask, before they propose. Such keys may be stored already, and have no [`UniqueValue`].
    pub fn lacks_tag(&self, key: &[u8], json: &[u8]) -> bool {
        self.is_per_tag() && hash_tag(key).is_none() && !self.fields.identities(json).is_empty()
    }
}

impl UniqueValue {
    /// The unique values that a key with this JSON value has in these indexes.
    pub fn all<'a>(
        indexes: impl IntoIterator<Item = &'a Definition>,
        key: &[u8],
        json: &[u8],
    ) -> Result<BTreeSet<Self>, TooManyValues> {
        let mut values = BTreeSet::new();
        for index in indexes {
            let fields = index.fields.identities(json);
            let tag = index.is_per_tag().then(|| hash_tag(key));
            if fields.is_empty() || tag == Some(None) {
                continue;
            }
            let mut start = Context::new(&SHA256);
            start.update(&index.id.0.to_be_bytes());
            // The fields follow as digests of a fixed length, so the tag needs no delimiter.
            start.update(tag.flatten().unwrap_or_default());
            // At most one field has several identities: one for each hash. Any other identity goes into all hashes.
            let count: usize = fields.iter().map(BTreeSet::len).product();
            if count > UNIQUE_VALUES_MAX {
                return Err(TooManyValues(index.id));
            }
            let mut hashes = SmallVec::<Context, 1>::from_iter(std::iter::repeat_n(start, count));
            for identities in &fields {
                for (identity, hashes) in identities.iter().zip(hashes.chunks_mut(count / identities.len())) {
                    let field = digest(&SHA256, identity);
                    hashes.iter_mut().for_each(|hash| hash.update(field.as_ref()));
                }
            }
            let position = tag.map(|_| KeyPlacement::HashTag.position(key));
            let found = hashes.into_iter().map(|hash| Self::of_digest(index.id, hash.finish().as_ref()));
            values.extend(found.map(|value| Self { position: position.unwrap_or(value.position), ..value }));
        }
        Ok(values)
    }

    /// What precedes the key in a claim on this value that was registered at `version`.
    pub fn claims_from(&self, version: u64) -> Vec<u8> {
        [&self.position.to_be_bytes()[..], &self.index.0.to_be_bytes(), &self.digest, &version.to_be_bytes()]
            .concat()
    }

    fn of_digest(index: IndexId, hash: &[u8]) -> Self {
        let (position, rest) = hash.split_first_chunk::<8>().expect("a digest has 32 bytes");
        let digest = *rest.first_chunk::<DIGEST_BYTES>().expect("a digest has 32 bytes");
        Self { position: u64::from_be_bytes(*position), index, digest }
    }
}

impl Claim {
    /// The claim that an index entry or a prepared put stands for. It is never stored.
    pub fn implied(value: UniqueValue, key: Bytes) -> Self {
        Self { value, version: 0, key }
    }

    /// The claim's key in its key space. Steps and messages carry the same bytes.
    pub fn encode(&self) -> Bytes {
        [&self.value.claims_from(self.version)[..], &self.key[..]].concat().into()
    }

    /// The length of [`Self::encode`].
    pub fn encoded_bytes(&self) -> usize {
        HEADER_BYTES + self.key.len()
    }

    /// Reads what [`Self::encode`] wrote; `None` if it is malformed.
    pub fn decode(item: &Bytes) -> Option<Self> {
        let (position, rest) = item.split_first_chunk::<8>()?;
        let (index, rest) = rest.split_first_chunk::<8>()?;
        let (digest, rest) = rest.split_first_chunk::<DIGEST_BYTES>()?;
        let (version, key) = rest.split_first_chunk::<8>()?;
        let (position, index) = (u64::from_be_bytes(*position), IndexId(u64::from_be_bytes(*index)));
        (1..=KEY_BYTES_MAX).contains(&key.len()).then(|| Self {
            value: UniqueValue { position, index, digest: *digest },
            version: u64::from_be_bytes(*version),
            key: item.slice(HEADER_BYTES..),
        })
    }
}

#[cfg(test)]
mod tests {
    use krita_json::{IndexFields, Path, TermKind, Uniqueness};

    use super::*;

    #[test]
    fn each_element_is_hashed_between_the_other_fields() {
        let fields = IndexFields::new(TermKind::Instant, Path::parse_list("c,b[],a").unwrap()).unwrap();
        let index = Definition {
            id: IndexId(7),
            prefix: Bytes::new(),
            fields,
            unique: Uniqueness::Global,
            scope: crate::indexes::Scope::All,
        };
        let expected = [b"sx", b"sy"].map(|element| {
            let mut input = 7_u64.to_be_bytes().to_vec();
            for identity in [b"sc", element, b"sa"] {
                input.extend_from_slice(digest(&SHA256, identity).as_ref());
            }
            UniqueValue::of_digest(index.id, digest(&SHA256, &input).as_ref())
        });
        let json = br#"{"a": "a", "b": ["y", "x"], "c": "c"}"#;
        assert_eq!(UniqueValue::all([&index], b"k", json), Ok(BTreeSet::from(expected)));
        assert!(!index.lacks_tag(b"k", json));
        let per_tag = Definition { unique: Uniqueness::PerTag, ..index };
        assert!(per_tag.lacks_tag(b"k", json) && per_tag.lacks_tag(b"{}k", json));
        assert!(!per_tag.lacks_tag(b"{a}k", json) && !per_tag.lacks_tag(b"k", b"{}"));
    }
}
