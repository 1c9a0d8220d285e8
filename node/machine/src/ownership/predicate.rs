//! The predicates with which the storage engine deletes a shard's leftovers. Runs store them, so each is
//! self-contained.
//!
//! ```text
//! size  field
//!    1  1 if keys are placed by their hash tags, else 0
//!    -  the range to keep: 0, or 1 and its first and last position (8 each)
//!    -  for index entries: the definitions of the indexes, until the end
//! ```

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::{Change, KeyPredicate, Space};
use krita_proto::placement::KeyPlacement;

use crate::Machine;
use crate::command::Reader;
use crate::command::transfer::{put_optional_range, take_optional_range};
use crate::indexes::{Definition, id_of};
use crate::spaces::INDEXES;

/// Decodes the predicate of a purge; `None` if it is malformed.
pub fn decode_predicate(encoded: &Bytes) -> Option<KeyPredicate> {
    let mut reader = Reader::new(encoded);
    let placement = match reader.u8("placement").ok()? {
        0 => KeyPlacement::WholeKey,
        1 => KeyPlacement::HashTag,
        _ => return None,
    };
    let kept = take_optional_range(&mut reader).ok()?.map(|range| placement.keys_in(range));
    let is_foreign = move |key: &[u8]| !kept.is_some_and(|kept| kept.contains_key(key));
    if reader.is_at_end() {
        return Some(Rc::new(is_foreign));
    }
    let mut indexes = BTreeMap::new();
    while !reader.is_at_end() {
        let definition = Definition::decode(&mut reader).ok().filter(Definition::is_valid)?;
        indexes.insert(definition.id, definition);
    }
    Some(Rc::new(move |entry| {
        id_of(entry).and_then(|id| indexes.get(&id)?.split(entry)).is_some_and(|(_, key)| is_foreign(key))
    }))
}

impl Machine {
    /// The changes that delete every key which the shard does not own, and its index entries.
    pub(super) fn delete_foreign_keys(&self) -> Vec<Change> {
        let mut out = BytesMut::new();
        out.put_u8(self.placement().uses_tags().into());
        put_optional_range(&mut out, self.ownership.range());
        let mut changes = vec![Change::DeleteWhere { space: Space::DATA, predicate: out.clone().freeze() }];
        if !self.indexes.live().is_empty() {
            self.indexes.live().iter().for_each(|index| index.definition.encode(&mut out));
            changes.push(Change::DeleteWhere { space: INDEXES, predicate: out.freeze() });
        }
        changes
    }
}
