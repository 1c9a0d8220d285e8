//! Describes a shard's indexes to the storage engine, whose checkpoints remove their stale entries.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use krita_engine::{Derivation, Index, Space};
use krita_proto::placement::KeyPlacement;

use super::{LiveIndexes, Phase};
use crate::Machine;
use crate::spaces::INDEXES;

impl Machine {
    /// The indexes that a checkpoint of the present state must clean.
    pub fn index_derivation(&self) -> Option<Rc<dyn Derivation>> {
        if !self.indexes.is_cleaned_by_checkpoints() || self.indexes.live().is_empty() {
            return None;
        }
        Some(Rc::new(IndexDerivation { live: self.indexes.shared().clone(), placement: self.placement() }))
    }
}

struct IndexDerivation {
    live: Arc<LiveIndexes>,
    placement: KeyPlacement,
}

impl Derivation for IndexDerivation {
    fn space(&self) -> Space {
        INDEXES
    }

    fn covers(&self, key: &[u8]) -> bool {
        self.live.covering(key).next().is_some()
    }

    fn entries_of(&self, key: &[u8], value: &[u8]) -> Vec<Bytes> {
        self.live.entries_of(self.placement, key, value)
    }

    fn key_of<'a>(&self, entry: &'a [u8]) -> Option<&'a [u8]> {
        self.live.key_of(entry)
    }

    fn has_built_after(&self, index: Index) -> bool {
        self.live.all().iter().any(|live| !matches!(live.phase, Phase::Ready { since } if since <= index.0))
    }
}
