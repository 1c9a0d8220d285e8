//! Storage quotas: the limit and the last measured usage of each key prefix that has one. Part of shard 0's state.
//!
//! Every core checks writes against its copy. `krita_node_cluster::quotas` describes how the usage is measured.

use std::sync::Arc;

use bytes::Bytes;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;

use crate::refusal::{Effect, Outcome, Refusal};

/// The most quotas in a cluster.
pub const QUOTAS_MAX: usize = 1_024;

const PREFIX_BYTES_MAX: usize = 256;

/// A change to the quotas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QuotaCommand {
    /// Creates a quota, or changes its limit.
    Set {
        /// The key prefix, which identifies the quota. The empty prefix covers all keys.
        prefix: Bytes,
        /// The most bytes of keys and values.
        limit_bytes: u64,
    },
    /// Deletes a quota.
    Delete {
        /// Its prefix.
        prefix: Bytes,
    },
    /// Stores measurements. Those of deleted quotas are ignored.
    RecordUsage(Vec<v1::MetaQuotaUsage>),
}

/// All quotas. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Quotas(Arc<QuotaTable>);

#[derive(PartialEq, Eq, Default, Debug)]
struct QuotaTable {
    /// At most [`QUOTAS_MAX`], sorted by prefix, each prefix once.
    quotas: Vec<v1::MetaQuota>,
    /// For each quota, the position of the innermost quota that contains it.
    parents: Vec<Option<usize>>,
    newest_id: u64,
    is_any_exceeded: bool,
}

impl Quotas {
    /// `None` if the list is not valid.
    pub(crate) fn from_wire(mut quotas: Vec<v1::MetaQuota>) -> Option<Self> {
        // Copy the prefixes, so that the state pins no snapshot in memory.
        quotas.iter_mut().for_each(|quota| quota.prefix = Bytes::copy_from_slice(&quota.prefix));
        let is_valid = quotas.len() <= QUOTAS_MAX
            && quotas.iter().all(|quota| quota.prefix.len() <= PREFIX_BYTES_MAX)
            && quotas.is_sorted_by(|one, next| one.prefix < next.prefix);
        is_valid.then(|| Self::new(quotas))
    }

    /// The quotas, sorted by prefix.
    pub fn all(&self) -> &[v1::MetaQuota] {
        &self.0.quotas
    }

    /// The highest id of a quota; 0 if there is none.
    pub fn newest_id(&self) -> u64 {
        self.0.newest_id
    }

    /// Whether two states of one cluster have the same quotas, whatever their limits and usage. Ids only rise, so a new
    /// quota changes the newest id, and otherwise a deletion changes the count.
    pub fn has_same_ids(&self, other: &Self) -> bool {
        (self.newest_id(), self.all().len()) == (other.newest_id(), other.all().len())
    }

    /// Whether any quota rejects writes.
    #[inline]
    pub fn is_any_exceeded(&self) -> bool {
        self.0.is_any_exceeded
    }

    /// The positions in [`Self::all`] of the quotas that cover a key, innermost first.
    pub fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let QuotaTable { quotas, parents, .. } = &*self.0;
        // Every prefix of the key is also a prefix of the last quota that does not sort after the key.
        let last = quotas.partition_point(|quota| quota.prefix[..] <= *key).checked_sub(1);
        std::iter::successors(last, |at| parents[*at]).filter(move |at| key.starts_with(&quotas[*at].prefix))
    }

    /// The innermost exceeded quota that covers a key.
    pub fn exceeded_for(&self, key: &[u8]) -> Option<&v1::MetaQuota> {
        self.covering(key).map(|at| &self.all()[at]).find(|quota| quota.is_exceeded())
    }

    /// Applies the command of the entry at `index`, which becomes the id of a new quota.
    pub fn apply(&mut self, index: u64, command: &QuotaCommand) -> Outcome {
        let mut quotas = self.all().to_vec();
        let position = |prefix: &Bytes| self.all().binary_search_by(|quota| quota.prefix.cmp(prefix));
        match command {
            QuotaCommand::Set { prefix, .. } if prefix.len() > PREFIX_BYTES_MAX => {
                return Err(Refusal::Invalid("the prefix of a quota must be at most 256 bytes"));
            }
            QuotaCommand::Set { prefix, limit_bytes } => match position(prefix) {
                Ok(at) => quotas[at].limit_bytes = *limit_bytes,
                Err(_) if quotas.len() >= QUOTAS_MAX => return Err(Refusal::Full("quotas")),
                Err(at) => {
                    let (prefix, limit_bytes) = (Bytes::copy_from_slice(prefix), *limit_bytes);
                    quotas.insert(at, v1::MetaQuota { id: index, prefix, limit_bytes, ..Default::default() });
                }
            },
            QuotaCommand::Delete { prefix } => {
                let missing = |_| Refusal::Invalid("there is no quota with this prefix");
                quotas.remove(position(prefix).map_err(missing)?);
            }
            QuotaCommand::RecordUsage(usages) => {
                let by_id: std::collections::BTreeMap<_, _> =
                    usages.iter().map(|it| (it.id, it)).collect_tree();
                for quota in &mut quotas {
                    if let Some(usage) = by_id.get(&quota.id) {
                        (quota.used_bytes, quota.measured) = (usage.used_bytes, usage.measured);
                    }
                }
            }
        }
        if quotas == self.all() {
            return Ok(Effect::Unchanged);
        }
        *self = Self::new(quotas);
        Ok(Effect::Changed)
    }

    fn new(quotas: Vec<v1::MetaQuota>) -> Self {
        let mut parents: Vec<Option<usize>> = Vec::with_capacity(quotas.len());
        for (at, quota) in quotas.iter().enumerate() {
            let parent = std::iter::successors(at.checked_sub(1), |earlier| parents[*earlier])
                .find(|earlier| quota.prefix.starts_with(&quotas[*earlier].prefix));
            parents.push(parent);
        }
        Self(Arc::new(QuotaTable {
            newest_id: quotas.iter().map(|quota| quota.id).max().unwrap_or(0),
            is_any_exceeded: quotas.iter().any(v1::MetaQuota::is_exceeded),
            quotas,
            parents,
        }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{apply, formed, raise_feature};
    use crate::{Command, MetaState};

    fn set(prefix: &[u8], limit_bytes: u64) -> QuotaCommand {
        QuotaCommand::Set { prefix: Bytes::copy_from_slice(prefix), limit_bytes }
    }

    fn record(id: u64, used_bytes: u64) -> QuotaCommand {
        QuotaCommand::RecordUsage(vec![v1::MetaQuotaUsage { id, used_bytes, measured: true }])
    }

    #[test]
    fn commands_survive_a_snapshot() {
        let mut state = formed(3, 8, 3);
        raise_feature(&mut state);
        let id = state.applied_index() + 1;
        for command in
            [set(b"a/", 10), record(id, 12), set(b"", 99), QuotaCommand::Delete { prefix: "".into() }]
        {
            let command = Command::Quota(command);
            assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
            assert_eq!(apply(&mut state, &command), Ok(Effect::Changed));
        }
        assert_eq!(state.quotas.exceeded_for(b"a/1").map(|quota| quota.used_bytes), Some(12));
        assert_eq!(MetaState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn new_limit_keeps_the_usage_but_a_new_quota_ignores_that_of_its_predecessor() {
        let mut quotas = Quotas::default();
        for (index, command) in (1..).zip([set(b"a/", 10), record(1, 10)]) {
            quotas.apply(index, &command).unwrap();
        }
        let before = quotas.clone();
        assert!(quotas.is_any_exceeded());
        quotas.apply(3, &set(b"a/", 11)).unwrap();
        assert!(
            !quotas.is_any_exceeded() && quotas.all()[0].used_bytes == 10 && quotas.has_same_ids(&before)
        );
        quotas.apply(4, &QuotaCommand::Delete { prefix: "a/".into() }).unwrap();
        quotas.apply(5, &set(b"a/", 10)).unwrap();
        assert_eq!(quotas.apply(6, &record(1, 10)), Ok(Effect::Unchanged));
        assert!(!quotas.has_same_ids(&before));
    }

    #[test]
    fn limits_hold_and_the_largest_record_fits_a_command() {
        let mut quotas = Quotas::default();
        assert!(quotas.apply(1, &set(&[0; PREFIX_BYTES_MAX + 1], 1)).is_err());
        assert!(quotas.apply(1, &QuotaCommand::Delete { prefix: "a".into() }).is_err());
        let quota =
            |number: usize| v1::MetaQuota { prefix: format!("{number:04}").into(), ..Default::default() };
        quotas = Quotas::from_wire((0..QUOTAS_MAX).map(quota).collect()).unwrap();
        assert_eq!(quotas.apply(1, &set(b"one more", 1)), Err(Refusal::Full("quotas")));
        assert_eq!(quotas.apply(1, &set(b"0000", 1)), Ok(Effect::Changed));
        let usage = v1::MetaQuotaUsage { id: u64::MAX, used_bytes: u64::MAX, measured: true };
        assert!(
            Command::decode(&Command::Quota(QuotaCommand::RecordUsage(vec![usage; QUOTAS_MAX])).encode())
                .is_ok()
        );
    }

    fn text() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..3_u8, 0..4)
    }

    proptest! {
        #[test]
        fn covering_finds_all_prefixes(prefixes in prop::collection::vec(text(), 0..12), key in text()) {
            let mut quotas = Quotas::default();
            for (index, prefix) in (1..).zip(&prefixes) {
                quotas.apply(index, &set(prefix, 1)).unwrap();
            }
            let expected = (0..quotas.all().len()).rev().filter(|at| key.starts_with(&quotas.all()[*at].prefix));
            prop_assert_eq!(quotas.covering(&key).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        }
    }
}
