//! Predicate tombstones, each of which deletes all keys that satisfy a condition, without reading or listing them.
//!
//! A predicate tombstone works like a range tombstone in RocksDB, for keys that are not adjacent, such as those of a
//! hash range. It belongs to one layer of an index and hides the matching keys of all older layers, so later puts and
//! earlier views are not affected. It starts a new memtable, and a checkpoint and a merge with the base follow at once,
//! because readers test every key against it until then.
//!
//! A *range tombstone* is a predicate only while it is in a memtable. The checkpoint does not store it, but excises its
//! range from all older runs, in the frame that publishes the memtable. So it needs no merge.

use std::rc::Rc;

use bytes::Bytes;

use crate::range::KeyRange;
use crate::run::Entry;
use crate::store::Store;
use crate::types::{Index, ShardId};

/// A condition on keys. Its result for a key must never change.
pub type KeyPredicate = Rc<dyn Fn(&[u8]) -> bool>;

/// Decodes the predicate of a [`crate::Change::DeleteWhere`]; `None` if it is malformed.
pub type DecodePredicate = fn(&Bytes) -> Option<KeyPredicate>;

impl Store {
    /// Whether keys that a [`crate::Change::DeleteWhere`] has deleted still take space and count in estimates.
    pub fn has_predicate_tombstones(&self, shard: ShardId) -> bool {
        self.with(shard, |state| state.indexes().any(|(_, index)| index.has_predicates())) == Some(true)
    }
}

/// The predicate tombstones of one layer, each with its definition.
#[derive(Clone, Default)]
pub(crate) struct Predicates(Vec<(Definition, KeyPredicate)>);

#[derive(Clone)]
enum Definition {
    Encoded(Bytes),
    Range(KeyRange),
}

impl Predicates {
    pub(crate) fn decode(encoded: impl IntoIterator<Item = Bytes>, decode: DecodePredicate) -> Option<Self> {
        let decoded = encoded
            .into_iter()
            .map(|encoded| decode(&encoded).map(|test| (Definition::Encoded(encoded), test)));
        decoded.collect::<Option<_>>().map(Self)
    }

    /// The predicates of a layer that replaces these layers.
    pub(crate) fn union<'a>(layers: impl Iterator<Item = &'a Self>) -> Self {
        Self(layers.flat_map(|layer| &layer.0).cloned().collect())
    }

    pub(crate) fn encoded(&self) -> impl Iterator<Item = &Bytes> {
        self.0.iter().map(|(definition, _)| match definition {
            Definition::Encoded(encoded) => encoded,
            Definition::Range(_) => unreachable!("a file has no range tombstone"),
        })
    }

    /// A range tombstone.
    pub(crate) fn range(keys: KeyRange) -> Self {
        Self(vec![(Definition::Range(keys.clone()), Rc::new(move |key| keys.contains(key)))])
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.0.iter().filter_map(|(definition, _)| match definition {
            Definition::Encoded(_) => None,
            Definition::Range(keys) => Some(keys),
        })
    }

    /// The predicates that a file must store.
    pub(crate) fn without_ranges(mut self) -> Self {
        self.0.retain(|(definition, _)| matches!(definition, Definition::Encoded(_)));
        self
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// What a lookup finds in this layer if the layer has no item for the key.
    #[inline]
    pub(crate) fn tombstone(&self, key: &[u8]) -> Option<Entry> {
        self.0.iter().any(|(_, test)| test(key)).then_some(Entry::Tombstone(Index(0)))
    }
}
