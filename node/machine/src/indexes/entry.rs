//! What an index is, and how its entries are encoded. An entry is a key of the [`INDEXES`] space:
//!
//! ```text
//! size  field
//!    8  the index's id, big-endian
//!    -  the compound term, which is self-delimiting given the fields; see `krita_json::IndexFields`
//!    -  the data key
//! ```
//!
//! The entries of one index are therefore adjacent, and sorted by term and then by key. In an index on array
//! elements, a key has an entry for each of its terms.
//!
//! In a shard that places keys by their hash tags, a key with a tag also has a **tag entry**. After the id, it has the
//! byte `FF`, with which no term starts, and an 8-byte hash of the key up to the tag's closing brace. The tag entries
//! of such a prefix are adjacent too, so a query inside a tag does not pass over the entries of other tags.
//!
//! An index with [`Scope::Tags`] has only tag entries, and each has a [`Stamp`](super::Stamp) as its value. If it
//! [is probed](Definition::is_probed), the hash is that of the tag alone, so that all keys that must differ are
//! adjacent. The byte before the hash is then `F0` plus the number of fields, which lets [`probed_prefix`] find the end
//! of the term without the definition.
//!
//! [`INDEXES`]: crate::spaces::INDEXES

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::SPACE_KEY_BYTES_MAX;
use krita_json::{
    COMPOUND_TERM_BYTES_MAX, INDEX_ELEMENTS_MAX, INDEX_FIELDS_MAX, IndexFields, IndexKind, PATH_DEPTH_MAX,
    Path, TermKind, Uniqueness, declare_index,
};
use krita_proto::keys::prefix_end;
use krita_proto::placement::{KeyPlacement, common_hash_tag, hash_tag, through_hash_tag};
use krita_proto::routing::KEY_BYTES_MAX;

use super::Stamp;
use crate::command::step::KeyRange;
use crate::command::{CommandError, Reader};

/// The longest prefix of an index, in bytes.
pub const PREFIX_BYTES_MAX: usize = 1024;

/// The length of [`entry_prefix`].
pub const ID_BYTES: usize = size_of::<u64>();

/// The limit on [`Definition::fields_bytes`].
pub const FIELDS_BYTES_MAX: usize = 2048;

/// The most entries of one key in one index, including tag entries.
pub const VALUE_ENTRIES_MAX: usize = 2 * INDEX_ELEMENTS_MAX;

pub(super) const DEFINITION_BYTES_MAX: usize =
    ID_BYTES + 2 + PREFIX_BYTES_MAX + 4 + INDEX_FIELDS_MAX * (2 + 2 * PATH_DEPTH_MAX) + FIELDS_BYTES_MAX;

/// The byte that follows the id in a tag entry, and the length of that byte and the hash.
const TAG_ENTRY: u8 = 0xff;
const TAG_BYTES: usize = 1 + size_of::<u64>();
/// The same byte in a probed entry, less the number of fields.
const PROBED_ENTRY: u8 = 0xf0;

/// Added to the encoded uniqueness of an index with [`Scope::Tags`].
const TAGS_ONLY: u8 = 4;

const _: () = assert!(PROBED_ENTRY as usize + INDEX_FIELDS_MAX < TAG_ENTRY as usize);
const _: () = assert!(
    ID_BYTES + TAG_BYTES + COMPOUND_TERM_BYTES_MAX + KEY_BYTES_MAX + Stamp::BYTES <= SPACE_KEY_BYTES_MAX
);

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

/// Defines which keys an index covers, and which fields of their values it indexes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Definition {
    /// Its id.
    pub id: IndexId,
    /// The index covers the keys with this prefix.
    pub prefix: Bytes,
    /// The indexed fields, and how their terms encode times.
    pub fields: IndexFields,
    /// Which keys must differ in the fields. A unique index has instant terms.
    pub unique: Uniqueness,
    /// Which queries the index serves.
    pub scope: Scope,
}

/// Which entries an index has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Global entries, and tag entries too. Below feature version 23, an index that is unique per tag has these.
    All,
    /// Only tag entries, which serve only queries inside one tag. The index has instant terms, and is not globally
    /// unique.
    Tags,
}

impl Definition {
    /// An index as earlier releases created it: on one field, with text terms.
    ///
    /// # Panics
    /// If the field has elements.
    pub fn with_text_terms(id: IndexId, prefix: Bytes, field: Path) -> Self {
        let fields = IndexFields::new(TermKind::Text, vec![field]).expect("the field has no elements");
        Self { id, prefix, fields, unique: Uniqueness::None, scope: Scope::All }
    }

    /// Whether the index is unique, in the cluster or within each hash tag.
    pub fn is_unique(&self) -> bool {
        self.unique != Uniqueness::None
    }

    /// Whether the index is unique within each hash tag.
    pub fn is_per_tag(&self) -> bool {
        self.unique == Uniqueness::PerTag
    }

    /// Whether the entries take the place of unique claims. Those on elements cannot, because they may overflow.
    pub fn is_probed(&self) -> bool {
        self.scope == Scope::Tags && self.is_unique() && !self.fields.has_elements()
    }

    /// The options with which the index was declared.
    pub fn kind(&self) -> IndexKind {
        IndexKind { is_unique: self.is_unique(), is_per_tag: self.is_per_tag() || self.scope == Scope::Tags }
    }

    /// Whether the index was created below feature version 18, and orders times as text.
    pub fn has_text_terms(&self) -> bool {
        self.fields.kind() == TermKind::Text
    }

    /// The length of the fields in their declaration.
    pub fn fields_bytes(&self) -> usize {
        let declared = declare_index(self.fields.paths(), self.is_unique());
        declared.field.iter().chain(&declared.fields).map(String::len).sum()
    }

    /// Whether the key has the index's prefix.
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix)
    }

    /// The range of data keys that the index covers.
    pub fn keys(&self) -> KeyRange {
        KeyRange { start: self.prefix.clone(), end: prefix_end(&self.prefix) }
    }

    /// The terms under which the index lists a key with this value, sorted; none if the key is not covered. An entry
    /// with any other term is stale.
    pub fn terms_of(&self, key: &[u8], value: &[u8]) -> Vec<Vec<u8>> {
        if self.covers(key) { self.fields.stored_terms(key, value) } else { Vec::new() }
    }

    /// The first entry that a key with this value must have. Apart from its tag entry, it is the only one unless a
    /// field has elements.
    pub fn entry_of(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        self.entries_of(KeyPlacement::WholeKey, key, value).next()
    }

    /// What precedes the key in the entries of all keys with this key's tag and unique value; `None` unless the index
    /// [is probed](Self::is_probed) and lists the key.
    pub fn probe_of(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let tag_prefix = self.tag_prefix(key).filter(|_| self.is_probed())?;
        Some([&tag_prefix[..], self.terms_of(key, value).first()?].concat().into())
    }

    /// What precedes the term in the entries from which `keys` are read: tag entries, if they are inside one tag.
    pub fn entry_prefix_for(&self, placement: KeyPlacement, keys: &KeyRange) -> Vec<u8> {
        let is_inside_tag =
            self.has_tag_entries(placement) && common_hash_tag(&keys.start, &keys.end).is_some();
        let of_tag = self.tag_prefix(&keys.start).filter(|_| is_inside_tag);
        of_tag.map_or_else(|| entry_prefix(self.id).to_vec(), Vec::from)
    }

    fn has_tag_entries(&self, placement: KeyPlacement) -> bool {
        placement.uses_tags() || self.scope == Scope::Tags
    }

    /// What the tag entry of a key starts with; `None` if the key has no hash tag.
    fn tag_prefix(&self, key: &[u8]) -> Option<[u8; ID_BYTES + TAG_BYTES]> {
        let (marker, hashed) = match self.is_probed() {
            true => (PROBED_ENTRY + self.fields.paths().len() as u8, hash_tag(key)?),
            false => (TAG_ENTRY, through_hash_tag(key)?),
        };
        let mut prefix = [marker; ID_BYTES + TAG_BYTES];
        prefix[..ID_BYTES].copy_from_slice(&entry_prefix(self.id));
        prefix[ID_BYTES + 1..].copy_from_slice(&KeyPlacement::WholeKey.position(hashed).to_be_bytes());
        Some(prefix)
    }

    /// All entries that a key with this value must have: for each term, a global entry, a tag entry, or both.
    pub fn entries_of<'a>(
        &self,
        placement: KeyPlacement,
        key: &'a [u8],
        value: &[u8],
    ) -> impl Iterator<Item = Bytes> + use<'a> {
        self.entries_with_terms(placement, key, self.terms_of(key, value))
    }

    pub(super) fn entries_with_terms<'a>(
        &self,
        placement: KeyPlacement,
        key: &'a [u8],
        terms: Vec<Vec<u8>>,
    ) -> impl Iterator<Item = Bytes> + use<'a> {
        let global = (self.scope == Scope::All).then_some(self.id);
        let tag_prefix = self.has_tag_entries(placement).then(|| self.tag_prefix(key)).flatten();
        terms.into_iter().flat_map(move |term| {
            let of_tag =
                tag_prefix.as_ref().map(|prefix| Bytes::from([&prefix[..], &term[..], key].concat()));
            global.map(|id| entry_key(id, &term, key)).into_iter().chain(of_tag)
        })
    }

    /// The compound term and the data key of one of this index's entries; `None` if it is malformed.
    pub fn split<'a>(&self, entry: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let rest = entry.strip_prefix(&entry_prefix(self.id)[..])?;
        let rest = if rest.first() >= Some(&PROBED_ENTRY) { rest.get(TAG_BYTES..)? } else { rest };
        self.fields.split(rest).filter(|(_, key)| (1..=KEY_BYTES_MAX).contains(&key.len()))
    }

    pub(crate) fn is_valid(&self) -> bool {
        (IndexId(1)..=IndexId::MAX).contains(&self.id)
            && self.prefix.len() <= PREFIX_BYTES_MAX
            && self.fields_bytes() <= FIELDS_BYTES_MAX
            && !(self.is_unique() && self.has_text_terms())
            && (self.scope == Scope::All || (self.unique != Uniqueness::Global && !self.has_text_terms()))
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        out.len()
    }

    /// Appends the definition. Each string follows its length (u16).
    ///
    /// ```text
    /// size  field
    ///    8  the id
    ///    -  the prefix, a string
    ///  then, with text terms:
    ///    -  the path
    ///  or, with instant terms (since feature version 18):
    ///    2  0, which earlier releases reject as an empty path
    ///    1  0 = not unique, 1 = unique; since feature version 21: 2 = unique per hash tag; since 23: plus 4 if
    ///       the index has only tag entries
    ///    1  number of paths; then each path
    /// ```
    ///
    /// A path is the number of its names (u16), and each name as a string. A path with elements is 0, and its text form
    /// as a string.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.id.0);
        put_string(out, &self.prefix);
        if !self.has_text_terms() {
            out.put_u16_le(0);
            let scope = if self.scope == Scope::Tags { TAGS_ONLY } else { 0 };
            out.put_slice(&[self.unique as u8 | scope, self.fields.paths().len() as u8]);
        }
        self.fields.paths().iter().for_each(|path| put_path(out, path));
    }

    /// Reads a definition and copies its bytes, so that it pins no frame in memory. The caller checks
    /// [`Self::is_valid`].
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let id = IndexId(reader.u64("index id")?);
        let prefix = Bytes::copy_from_slice(&take_string(reader, "index prefix")?);
        let mut scope = Scope::All;
        let (kind, unique, paths) = match reader.u16("number of field names")? {
            0 => {
                let [unique, count] = reader.u16("uniqueness and number of fields")?.to_le_bytes();
                let known = [Uniqueness::None, Uniqueness::Global, Uniqueness::PerTag];
                scope = if unique & TAGS_ONLY == 0 { Scope::All } else { Scope::Tags };
                let unique =
                    *known.get(usize::from(unique & !TAGS_ONLY)).ok_or(CommandError::InvalidIndexStep)?;
                let paths = (0..count).map(|_| {
                    let names = reader.u16("number of field names")?;
                    take_path(reader, names)
                });
                (TermKind::Instant, unique, paths.collect::<Result<Vec<_>, _>>()?)
            }
            names => (TermKind::Text, Uniqueness::None, vec![take_path(reader, names)?]),
        };
        let fields = IndexFields::new(kind, paths).map_err(|_| CommandError::InvalidIndexStep)?;
        Ok(Self { id, prefix, fields, unique, scope })
    }
}

/// What every entry of an index starts with.
pub fn entry_prefix(id: IndexId) -> [u8; ID_BYTES] {
    id.0.to_be_bytes()
}

/// An entry up to the end of its term, if its index is probed. This is a disk format; see [`krita_engine::PrefixOf`].
pub fn probed_prefix(entry: &[u8]) -> Option<&[u8]> {
    let fields = entry.get(ID_BYTES)?.checked_sub(PROBED_ENTRY).map(usize::from)?;
    let terms = entry.get(ID_BYTES + TAG_BYTES..).filter(|_| fields <= INDEX_FIELDS_MAX)?;
    Some(&entry[..ID_BYTES + TAG_BYTES + IndexFields::split_fields(fields, terms)?.0.len()])
}

/// The entry of a key whose value has this term.
pub fn entry_key(id: IndexId, term: &[u8], key: &[u8]) -> Bytes {
    [&entry_prefix(id), term, key].concat().into()
}

/// The index to which an entry belongs; `None` if the entry is too short.
pub fn id_of(entry: &[u8]) -> Option<IndexId> {
    entry.first_chunk().map(|id| IndexId(u64::from_be_bytes(*id)))
}

fn put_path(out: &mut BytesMut, path: &Path) {
    if path.has_elements() {
        out.put_u16_le(0);
        put_string(out, path.to_string().as_bytes());
    } else {
        out.put_u16_le(path.names().len() as u16);
        path.names().iter().for_each(|name| put_string(out, name.as_bytes()));
    }
}

/// Reads what [`put_path`] wrote after the number of names.
fn take_path(reader: &mut Reader<'_>, names: u16) -> Result<Path, CommandError> {
    let mut take_text = || -> Result<String, CommandError> {
        String::from_utf8(take_string(reader, "field name")?.to_vec())
            .map_err(|_| CommandError::InvalidIndexStep)
    };
    let path = match names {
        0 => Path::parse(&take_text()?).ok().filter(Path::has_elements),
        _ => Path::new((0..names).map(|_| take_text()).collect::<Result<Vec<_>, _>>()?).ok(),
    };
    path.ok_or(CommandError::InvalidIndexStep)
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
