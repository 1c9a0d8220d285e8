//! The indexes that a shard's writes maintain, searchable by id and by key.

use bytes::Bytes;
use krita_json::Document;
use krita_proto::placement::KeyPlacement;

use super::{Definition, IndexId, PrefixTree, ShardIndex, id_of};

/// The most memory for one command's entries in indexes on elements. A replica computes them all at once.
const COMMAND_MEMORY_MAX: usize = 256 << 20;

/// The approximate memory of an entry besides its bytes.
const ENTRY_OVERHEAD_BYTES: usize = 192;

/// A bound on the memory for one value in one index: up to 512 entries, with twice 64 KiB of terms and keys.
const VALUE_MEMORY_MAX: usize = 256 << 10;

/// A shard's indexes that have not been dropped.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LiveIndexes {
    /// Sorted by id.
    indexes: Vec<ShardIndex>,
    /// The position in `indexes` of each index, by its prefix.
    prefixes: PrefixTree<usize>,
}

impl LiveIndexes {
    /// All indexes, sorted by id.
    pub fn all(&self) -> &[ShardIndex] {
        &self.indexes
    }

    /// The index with this id.
    pub fn get(&self, id: IndexId) -> Option<&ShardIndex> {
        Some(&self.indexes[self.position(id)?])
    }

    /// The indexes that cover a key.
    #[inline]
    pub fn covering(&self, key: &[u8]) -> impl Iterator<Item = &Definition> {
        self.prefixes.covering(key).map(|position| &self.indexes[*position].definition)
    }

    /// The entries that a key with this value must have in all indexes, sorted.
    pub fn entries_of(&self, placement: KeyPlacement, key: &[u8], value: &[u8]) -> Vec<Bytes> {
        self.entries_with_spelling(placement, key, value, |_| ())
    }

    /// Like [`Self::entries_of`]. It reports each index that has only times in UTC, but would get another one.
    pub fn entries_with_spelling(
        &self,
        placement: KeyPlacement,
        key: &[u8],
        value: &[u8],
        mut on_other_spelling: impl FnMut(IndexId),
    ) -> Vec<Bytes> {
        let mut entries = Vec::new();
        let mut document: Option<Document<'_>> = None;
        let mut indexes = self.prefixes.covering(key).map(|position| &self.indexes[*position]).peekable();
        while let Some(index) = indexes.next() {
            let document = document.get_or_insert_with(|| Document::new(value));
            if indexes.peek().is_some() {
                document.cache_members();
            }
            let mut spelling = index.spelling;
            let terms = index.definition.fields.stored_terms_of_document(key, document, &mut spelling);
            entries.extend(index.definition.entries_with_terms(placement, key, terms));
            if spelling != index.spelling {
                on_other_spelling(index.definition.id);
            }
        }
        entries.sort_unstable();
        entries
    }

    /// Whether a replica can afford the entries that these values need in indexes on elements. A few megabytes of
    /// arrays can need gigabytes, and a committed command that exhausts the memory would do so again after a restart.
    pub fn can_afford<'a>(
        &self,
        placement: KeyPlacement,
        values: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) -> bool {
        let mut puts = Vec::new();
        for (key, value) in values {
            let indexes = self.covering(key).filter(|index| index.fields.has_elements());
            puts.extend(indexes.map(|index| (index, key, value)));
        }
        let mut bytes = 0;
        puts.len() <= COMMAND_MEMORY_MAX / VALUE_MEMORY_MAX
            || puts.into_iter().flat_map(|(index, key, value)| index.entries_of(placement, key, value)).all(
                |entry| {
                    bytes += entry.len() + ENTRY_OVERHEAD_BYTES;
                    bytes <= COMMAND_MEMORY_MAX
                },
            )
    }

    /// The data key of an entry; `None` if the entry is malformed, or belongs to none of these indexes.
    pub fn key_of<'a>(&self, entry: &'a [u8]) -> Option<&'a [u8]> {
        self.get(id_of(entry)?)?.definition.split(entry).map(|(_, key)| key)
    }

    /// The caller must not change the index's definition.
    pub(super) fn get_mut(&mut self, id: IndexId) -> Option<&mut ShardIndex> {
        let position = self.position(id)?;
        Some(&mut self.indexes[position])
    }

    /// Adds an index whose id is above all others.
    pub(super) fn push(&mut self, index: ShardIndex) {
        self.prefixes.insert(&index.definition.prefix, self.indexes.len());
        self.indexes.push(index);
    }

    fn position(&self, id: IndexId) -> Option<usize> {
        self.indexes.binary_search_by_key(&id, |index| index.definition.id).ok()
    }
}

impl FromIterator<ShardIndex> for LiveIndexes {
    /// Collects indexes that are sorted by id.
    fn from_iter<I: IntoIterator<Item = ShardIndex>>(indexes: I) -> Self {
        let mut live = Self::default();
        indexes.into_iter().for_each(|index| live.push(index));
        live
    }
}
