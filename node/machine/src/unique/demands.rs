//! Works out which unique values an atomic write needs, as a pure function of its operations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use krita_json::Uniqueness;

use super::{TooManyValues, UniqueValue};
use crate::indexes::{Definition, IndexId, LiveIndexes};

/// The unique indexes that a shard enforced at one log index.
#[derive(Clone, Default, Debug)]
pub struct Enforced {
    pub(super) live: Arc<LiveIndexes>,
    pub(super) last_id: IndexId,
    /// If set, only the indexes with this uniqueness count.
    pub(super) only: Option<Uniqueness>,
}

/// A unique value that a write gives to a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Demand {
    /// The position of the operation in the write.
    pub operation: usize,
    /// The operation's key.
    pub key: Bytes,
    /// The value.
    pub value: UniqueValue,
}

/// A unique value that a write cannot have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Conflict {
    /// What the write needs.
    pub demand: Demand,
    /// The other key that has the value. The writer may have no permission to learn it.
    pub holder: Bytes,
}

/// The unique values of one atomic write.
#[derive(Clone, Default, Debug)]
pub struct Demands {
    /// The values that need a claim, in the order of the operations.
    wanted: Vec<Demand>,
    /// The values that their keys have already, each with that key.
    kept: BTreeMap<UniqueValue, Bytes>,
    /// For each value of a probed index, what its entries start with.
    probes: BTreeMap<UniqueValue, Bytes>,
    /// The covered keys that the write puts or deletes, each with the position of its operation.
    replaced: BTreeMap<Bytes, usize>,
    /// Each operation must be valid after only those before it.
    is_serial: bool,
}

impl Enforced {
    /// The highest id among the indexes. Every unique index with a lower id is among them, or has been dropped.
    pub fn last_id(&self) -> IndexId {
        self.last_id
    }

    /// The indexes that cover a key.
    pub fn covering(&self, key: &[u8]) -> impl Iterator<Item = &Definition> {
        let is_wanted = |index: &Definition| self.only.map_or(index.is_unique(), |only| index.unique == only);
        self.live.covering(key).filter(move |index| is_wanted(index) && index.id <= self.last_id)
    }

    /// Those of the indexes that have this uniqueness.
    #[must_use]
    pub fn only(&self, uniqueness: Uniqueness) -> Self {
        Self { only: Some(uniqueness), ..self.clone() }
    }

    /// Whether any of the indexes covers the key.
    pub fn cover(&self, key: &[u8]) -> bool {
        self.covering(key).next().is_some()
    }
}

impl Demands {
    /// The demands of a plain batch. Its operations may come from independent callers, so they cannot swap values.
    pub fn serial() -> Self {
        Self { is_serial: true, ..Self::default() }
    }

    /// Adds a put, or a delete if there is no value.
    pub fn add(
        &mut self,
        indexes: &Enforced,
        operation: usize,
        key: &Bytes,
        json: Option<&[u8]>,
    ) -> Result<(), TooManyValues> {
        if indexes.cover(key) {
            self.replaced.insert(key.clone(), operation);
            self.want(operation, key, indexes.covering(key), json.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Adds the values that a key with this JSON value has in these indexes.
    pub fn want<'a>(
        &mut self,
        operation: usize,
        key: &Bytes,
        indexes: impl IntoIterator<Item = &'a Definition>,
        json: &[u8],
    ) -> Result<(), TooManyValues> {
        let mut values = BTreeSet::new();
        for index in indexes {
            let mut of_index = UniqueValue::all([index], key, json)?;
            self.probes.extend(of_index.first().and_then(|value| Some((*value, index.probe_of(key, json)?))));
            values.append(&mut of_index);
        }
        self.wanted.extend(values.into_iter().map(|value| Demand { operation, key: key.clone(), value }));
        Ok(())
    }

    /// Whether one of the write's values is in a probed index.
    pub fn is_probed(&self, value: &UniqueValue) -> bool {
        self.probes.contains_key(value)
    }

    /// The wanted values of probed indexes, each with what its entries start with.
    pub fn probes(&self) -> impl Iterator<Item = (&Demand, &Bytes)> {
        self.wanted.iter().filter_map(|demand| Some((demand, self.probes.get(&demand.value)?)))
    }

    /// Marks the values that the claimant can skip: their keys have them already, or the write's entry claims them.
    pub fn keep(&mut self, is_held: impl Fn(&Demand) -> bool) {
        let held = self.wanted.extract_if(.., |demand| is_held(demand));
        self.kept.extend(held.map(|demand| (demand.value, demand.key)));
    }

    /// The values that need a claim, in the order of the operations.
    pub fn wanted(&self) -> &[Demand] {
        &self.wanted
    }

    /// Whether the write removes whatever value the key has now, in time for `demand` to take it.
    pub fn frees(&self, key: &[u8], demand: &Demand) -> bool {
        self.replaced.get(key).is_some_and(|operation| !self.is_serial || *operation < demand.operation)
    }

    /// The values that the write itself gives to a second key, in the order of the operations.
    pub fn duplicates(&self) -> Vec<Conflict> {
        let (mut holders, mut conflicts) = (self.kept.clone(), Vec::new());
        for demand in &self.wanted {
            let holder = holders.entry(demand.value).or_insert_with(|| demand.key.clone());
            if *holder != demand.key {
                conflicts.push(Conflict { demand: demand.clone(), holder: holder.clone() });
            }
        }
        conflicts
    }
}
