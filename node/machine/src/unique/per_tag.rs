//! Lets a write claim its values in its own log entry, if their index is unique per hash tag.
//!
//! The claims on such a value are stored at its tag's position, and thus in the shard of all keys that can have it. The
//! leader reads them before it proposes the write. If a value has none, there is no key to challenge, and the write's
//! clearance lists the value as *claimed*. Any other value takes the general protocol, on this shard alone.
//!
//! The shard applies the write only if it has registered no claim on the value since that read. The effect is then that
//! of a registration that finds no earlier claim, immediately followed by the write.

use krita_json::Uniqueness;

use super::{Claim, UniqueValue, insert};
use crate::command::WriteCommand;
use crate::indexes::IndexId;
use crate::{Changes, Machine};

impl Machine {
    /// Whether the shard has this index, and it is unique per hash tag.
    pub fn is_per_tag(&self, id: IndexId) -> bool {
        self.indexes.get(id).is_some_and(|index| index.definition.is_per_tag())
    }

    /// Returns the claims that a command carries; `None` if another claim may have preceded one of them.
    pub(super) fn carried_claims(&self, command: &WriteCommand) -> Option<Vec<Claim>> {
        let Some(clearance) = command.clearance().filter(|it| it.claimed != 0) else {
            return Some(Vec::new());
        };
        let indexes = self.enforced().only(Uniqueness::PerTag);
        let puts = command.operations().iter().filter_map(|it| Some((&it.key, &it.action.value()?.value)));
        let all = puts.flat_map(|(key, json)| {
            let values = UniqueValue::all(indexes.covering(key), key, json).unwrap_or_default();
            values.into_iter().map(|value| Claim { value, version: 0, key: key.clone() })
        });
        let claims: Vec<Claim> = (0..u64::BITS)
            .zip(all)
            .filter(|(bit, _)| clearance.claimed >> bit & 1 == 1)
            .map(|(_, it)| it)
            .collect();
        let is_first =
            |claim: &Claim| !self.unique.registered.has_after(clearance.since, &claim.value.digest);
        (claims.len() == clearance.claimed.count_ones() as usize && claims.iter().all(is_first))
            .then_some(claims)
    }

    /// Stores claims at the current version.
    pub(crate) fn register(&mut self, claims: &[Claim], changes: &mut Changes) {
        let version = self.version();
        for claim in claims {
            if self.is_per_tag(claim.value.index) {
                self.unique.registered.add(version, &claim.value.digest);
            }
            changes.push(insert(&Claim { version, ..claim.clone() }));
        }
    }

    /// Voids the claims of all writes in flight. A change of the indexes renumbers their values, and a take-over brings
    /// claims that this shard has not registered. Without an index per tag, the state keeps its released encoding.
    pub(super) fn void_carried_claims(&mut self) {
        if self.unique.enforced.iter().any(|index| self.is_per_tag(index.id)) {
            self.unique.registered.add_all(self.version());
        }
    }
}
