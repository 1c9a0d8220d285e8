//! What an index is, and how its entries are encoded. An entry is a key of the [`INDEXES`] space with an empty value:
//!
//! ```text
//! size  field
//!    8  the index's id, big-endian
//!    -  the term, which is self-delimiting; see `krita_json::term_of`
//!    -  the data key
//! ```
//!
//! The entries of one index are therefore adjacent, and sorted by term and then by key.
//!
//! In a shard that places keys by their hash tags, a key with a tag also has a **tag entry**. After the id, it has the
//! byte `FF`, with which no term starts, and an 8-byte hash of the key up to the tag's closing brace. The tag entries
//! of such a prefix are adjacent too, so a query inside a tag does not pass over the entries of other tags.
//!
//! [`INDEXES`]: crate::spaces::INDEXES

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::SPACE_KEY_BYTES_MAX;
use krita_json::{PATH_BYTES_MAX, PATH_DEPTH_MAX, Path, TERM_BYTES_MAX, Term, term_of};
use krita_proto::keys::prefix_end;
use krita_proto::placement::{KeyPlacement, common_hash_tag, through_hash_tag};
use krita_proto::routing::KEY_BYTES_MAX;

use crate::command::step::KeyRange;
use crate::command::{CommandError, Reader};

/// The longest prefix of an index, in bytes.
pub const PREFIX_BYTES_MAX: usize = 1024;

/// The length of [`entry_prefix`].
pub const ID_BYTES: usize = size_of::<u64>();

pub(super) const DEFINITION_BYTES_MAX: usize =
    ID_BYTES + 2 + PREFIX_BYTES_MAX + 2 + 2 * PATH_DEPTH_MAX + PATH_BYTES_MAX;

/// The byte that follows the id in a tag entry, and the length of that byte and the hash.
const TAG_ENTRY: u8 = 0xff;
const TAG_BYTES: usize = 1 + size_of::<u64>();

const _: () = assert!(ID_BYTES + TAG_BYTES + TERM_BYTES_MAX + KEY_BYTES_MAX <= SPACE_KEY_BYTES_MAX);

/// Identifies an index in the cluster. Ids increase, and are never reused. 0 is no index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct IndexId(pub u64);

impl IndexId {
    /// The highest valid id. The next higher number is needed as the upper bound of its entries.
    pub const MAX: Self = Self(u64::MAX - 1);

    /// The next higher id.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The range of the index key space that holds this index's entries.
    pub fn entries(self) -> KeyRange {
        let bound = |id| Bytes::copy_from_slice(&entry_prefix(id));
        KeyRange { start: bound(self), end: bound(self.next()) }
    }
}

/// Defines which keys an index covers, and which field of their values it indexes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Definition {
    /// Its id.
    pub id: IndexId,
    /// The index covers the keys with this prefix.
    pub prefix: Bytes,
    /// The indexed field.
    pub field: Path,
}

impl Definition {
    /// Whether the key has the index's prefix.
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix)
    }

    /// The range of data keys that the index covers.
    pub fn keys(&self) -> KeyRange {
        KeyRange { start: self.prefix.clone(), end: prefix_end(&self.prefix) }
    }

    /// The entry that a key with this value must have; `None` if the key is not covered, or the value has no term.
    pub fn entry_of(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let term = self.covers(key).then(|| term_of(value, &self.field))??;
        Some(entry_key(self.id, term.as_bytes(), key))
    }

    /// All entries that a key with this value must have: that of [`Self::entry_of`], and its tag entry if it has one.
    pub fn entries_of(
        &self,
        placement: KeyPlacement,
        key: &[u8],
        value: &[u8],
    ) -> impl Iterator<Item = Bytes> + use<> {
        let entry = self.entry_of(key, value);
        let of_tag = entry.as_ref().filter(|_| placement.uses_tags()).and_then(|entry| {
            Some([&tag_entry_prefix(self.id, key)?[..], &entry[ID_BYTES..]].concat().into())
        });
        entry.into_iter().chain(of_tag)
    }

    pub(crate) fn is_valid(&self) -> bool {
        (IndexId(1)..=IndexId::MAX).contains(&self.id) && self.prefix.len() <= PREFIX_BYTES_MAX
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        let names_bytes: usize = self.field.names().iter().map(|name| 2 + name.len()).sum();
        ID_BYTES + 2 + self.prefix.len() + 2 + names_bytes
    }

    /// Appends the id (u64), the prefix, the number of names (u16) and the names. Each string follows its length (u16).
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.id.0);
        put_string(out, &self.prefix);
        out.put_u16_le(self.field.names().len() as u16);
        self.field.names().iter().for_each(|name| put_string(out, name.as_bytes()));
    }

    /// Reads a definition and copies its bytes, so that it pins no frame in memory. The caller checks
    /// [`Self::is_valid`].
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let id = IndexId(reader.u64("index id")?);
        let prefix = Bytes::copy_from_slice(&take_string(reader, "index prefix")?);
        let names = (0..reader.u16("number of field names")?).map(|_| {
            String::from_utf8(take_string(reader, "field name")?.to_vec())
                .map_err(|_| CommandError::InvalidIndexStep)
        });
        let field = Path::new(names.collect::<Result<Vec<_>, _>>()?);
        Ok(Self { id, prefix, field: field.map_err(|_| CommandError::InvalidIndexStep)? })
    }
}

/// What every entry of an index starts with.
pub fn entry_prefix(id: IndexId) -> [u8; ID_BYTES] {
    id.0.to_be_bytes()
}

/// What precedes the term in the entries from which `keys` are read. It selects tag entries if they are inside one tag.
pub fn entry_prefix_for(id: IndexId, placement: KeyPlacement, keys: &KeyRange) -> Vec<u8> {
    let is_inside_tag = placement.uses_tags() && common_hash_tag(&keys.start, &keys.end).is_some();
    is_inside_tag
        .then(|| tag_entry_prefix(id, &keys.start))
        .flatten()
        .unwrap_or_else(|| entry_prefix(id).to_vec())
}

/// What the tag entry of a key starts with; `None` if the key has no hash tag.
fn tag_entry_prefix(id: IndexId, key: &[u8]) -> Option<Vec<u8>> {
    let hash = KeyPlacement::WholeKey.position(through_hash_tag(key)?);
    Some([&entry_prefix(id)[..], &[TAG_ENTRY], &hash.to_be_bytes()].concat())
}

/// The entry of a key whose value has this term.
pub fn entry_key(id: IndexId, term: &[u8], key: &[u8]) -> Bytes {
    [&entry_prefix(id), term, key].concat().into()
}

/// The index, the term and the data key of an entry; `None` if it is malformed.
pub fn split(entry: &[u8]) -> Option<(IndexId, &[u8], &[u8])> {
    let (id, rest) = entry.split_first_chunk()?;
    let rest = if rest.first() == Some(&TAG_ENTRY) { rest.get(TAG_BYTES..)? } else { rest };
    let (term, key) = Term::split(rest)?;
    (1..=KEY_BYTES_MAX).contains(&key.len()).then_some((IndexId(u64::from_be_bytes(*id)), term, key))
}

/// Appends the length (u16) and then the bytes. The caller has checked that the length fits.
pub(crate) fn put_string(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u16_le(bytes.len() as u16);
    out.put_slice(bytes);
}

/// Reads what [`put_string`] wrote.
pub(crate) fn take_string(reader: &mut Reader<'_>, field: &'static str) -> Result<Bytes, CommandError> {
    let length = usize::from(reader.u16(field)?);
    reader.slice(length, field)
}
