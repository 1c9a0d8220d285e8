//! Lets a write claim its values in its own log entry, if their index is unique per hash tag.
//!
//! The claims on such a value are stored at its tag's position, and thus in the shard of all keys that can have it. The
//! leader reads them before it proposes the write. If a value has none, there is no key to challenge, and the write's
//! clearance lists the value as *claimed*. Any other value takes the general protocol, on this shard alone.
//!
//! The shard applies the write only if it has registered no claim on the value since that read. The effect is then that
//! of a registration that finds no earlier claim, immediately followed by the write.
//!
//! # Probed indexes
//!
//! In a [probed](crate::indexes::Definition::is_probed) index, such a write stores no claim. Its index entry leads to
//! its key just as well, and until a prepared write has an entry, its prepare does. So besides the stored claims, every
//! writer reads the value's **rivals**: the other keys that have the value, or whose prepare has carried a claim on it.
//! With any rival, it takes the general protocol, reads the rivals again after its registration, and challenges them
//! like earlier claims. A prepare that registers separately is no rival, or two of them would wait for each other's
//! locks. So that the stored prepare can tell which kind it is, a write carries the claims on all its probed values or
//! on none.
//!
//! Of two writes of one value, the first to be registered or applied is thus found by the other, or voids it:
//!
//! - A write that carries its claim reads at one version, and is rejected if the value is registered after that.
//! - A write that registers separately reads afterwards. Every later write finds its stored claim.
//!
//! A checkpoint removes an entry without a fence. So a put that keeps its value carries a claim like any other.
//!
//! The verification stores no claim on a value without rivals. The end of the build voids all clearances, and the
//! verification waits for the prepared transactions, so every later write has probed the complete index.

use std::collections::BTreeMap;

use krita_json::Uniqueness;
use krita_proto::placement::hash_tag;

use super::{Claim, Demands, UniqueValue, insert};
use crate::command::WriteCommand;
use crate::command::step::Step;
use crate::indexes::IndexId;
use crate::{Changes, Machine};

impl Machine {
    /// Whether the shard has this index, and it is unique per hash tag.
    pub fn is_per_tag(&self, id: IndexId) -> bool {
        self.indexes.get(id).is_some_and(|index| index.definition.is_per_tag())
    }

    /// Whether the shard has this index, and it is probed.
    pub fn is_probed(&self, id: IndexId) -> bool {
        self.indexes.get(id).is_some_and(|index| index.definition.is_probed())
    }

    /// The claims that the prepares of other keys have carried, on the values that `demands` wants in probed indexes.
    pub fn prepared_rivals(&self, demands: &Demands) -> Vec<Claim> {
        let mut by_tag: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (demand, _) in demands.probes() {
            by_tag.entry(hash_tag(&demand.key)).or_default().insert(demand.value, &demand.key);
        }
        let prepared = self.transactions.prepared_commands().filter(|_| !by_tag.is_empty());
        let operations =
            prepared.filter(|(_, it)| it.clearance().is_some()).flat_map(|(_, command)| command.operations());
        let mut rivals = Vec::new();
        for (key, put) in operations.filter_map(|it| Some((&it.key, it.action.value()?))) {
            let Some(wanted) = by_tag.get(&hash_tag(key)) else { continue };
            let indexes = self.indexes.shared().covering(key).filter(|index| index.is_probed());
            let values = UniqueValue::all(indexes, key, &put.value).unwrap_or_default().into_iter();
            let contested = values.filter(|value| wanted.get(value).is_some_and(|own| *own != key));
            rivals.extend(contested.map(|value| Claim::implied(value, key.clone())));
        }
        rivals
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
        let claims: Vec<Claim> = (0..)
            .zip(all)
            .filter(|(bit, _)| {
                clearance.claimed == u64::MAX || clearance.claimed.unbounded_shr(*bit) & 1 == 1
            })
            .map(|(_, it)| it)
            .collect();
        let is_first =
            |claim: &Claim| !self.unique.registered.has_after(clearance.since, &claim.value.digest);
        (claims.len() >= clearance.claimed.count_ones() as usize && claims.iter().all(is_first))
            .then_some(claims)
    }

    /// Like [`Self::register`], for the claims of a write that has taken effect. A probed index does not store them.
    pub(crate) fn register_carried(
        &mut self,
        command: &WriteCommand,
        mut claims: Vec<Claim>,
        changes: &mut Changes,
    ) {
        let are_implied = claims.iter().any(|claim| self.is_probed(claim.value.index))
            && match (command.step(), command.clearance()) {
                (
                    Some(Step::Prepare(transaction) | Step::PrepareRanges { transaction, .. }),
                    Some(clearance),
                ) => self.transactions.imply_claims(transaction, *clearance),
                _ => true,
            };
        let version = self.version();
        claims.retain(|claim| {
            let is_implied = are_implied && self.is_probed(claim.value.index);
            is_implied.then(|| self.unique.registered.add(version, &claim.value.digest)).is_none()
        });
        self.register(&claims, changes);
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
