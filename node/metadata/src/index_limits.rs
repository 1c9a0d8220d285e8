//! The limits that share a cluster's indexes among its tenants. Part of applying a command on shard 0.
//!
//! A **tenant** is a prefix, other than the empty one, on which a role or a token has admin permission. A tenant can
//! delegate parts of its prefix, so tenants nest. Limits that must hold however it does that apply to the outermost
//! tenant.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_node_machine::indexes::INDEXES_MAX;
use krita_proto::ordering::CollectTree as _;

use crate::indexes::NamedIndex;
use crate::refusal::Refusal;
use crate::state::MetaState;
use crate::{Grant, Rights};

/// The most indexes that cover one key, among those of one outermost tenant, and again among those outside all tenants.
/// A put parses its value once for each index.
pub const INDEXES_PER_KEY_MAX: usize = 8;

/// A tenant cannot create an index if there are this many under its prefix.
const INDEXES_PER_TENANT_MAX: usize = 64;

/// Who creates an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Creator {
    /// A caller with admin permission on all keys.
    ClusterAdmin,
    /// A caller with admin permission on some prefixes.
    Tenant,
}

/// The prefixes of all tenants.
#[derive(Default)]
pub(crate) struct Tenants(BTreeSet<Bytes>);

impl Tenants {
    pub(crate) fn of(state: &MetaState) -> Self {
        let of_roles = state.roles().values().flat_map(|role| &role.grants);
        let grants = of_roles.chain(state.tokens().values().flat_map(|token| &token.terms.grants));
        let delegates =
            |grant: &&Grant| grant.rights.include(Rights::ADMINISTER) && !grant.key_prefix.is_empty();
        Self(grants.filter(delegates).map(|grant| grant.key_prefix.clone()).collect_tree())
    }

    /// Checks whether an index on `prefix` may be added to `indexes`.
    pub(crate) fn admit(
        &self,
        indexes: &[NamedIndex],
        prefix: &[u8],
        creator: Creator,
    ) -> Result<(), Refusal> {
        let prefixes: Vec<&[u8]> = indexes.iter().map(|index| &index.definition.prefix[..]).collect();
        let outermost = self.containing(prefix).next();
        if creator == Creator::Tenant {
            let count_under = |tenant: Option<&[u8]>| {
                prefixes.iter().filter(|other| other.starts_with(tenant.unwrap_or(prefix))).count()
            };
            if count_under(self.containing(prefix).last()) >= INDEXES_PER_TENANT_MAX {
                return Err(Refusal::Invalid(
                    "a tenant must have at most 64 indexes under its prefix: drop one, or create this one with admin \
                     permission on all keys",
                ));
            }
            // The share shrinks as the cluster fills, like the dynamic queue length threshold of Choudhury and Hahne
            // (IEEE/ACM Transactions on Networking, 1998).
            if count_under(outermost) >= INDEXES_MAX.saturating_sub(indexes.len()) {
                return Err(Refusal::Invalid(
                    "a tenant must have no more indexes than the cluster has left: drop one, or create this one with \
                     admin permission on all keys",
                ));
            }
        }
        let overlapping: Vec<&[u8]> = prefixes
            .into_iter()
            .filter(|other| other.starts_with(prefix) || prefix.starts_with(other))
            .collect();
        let own: Vec<&[u8]> =
            overlapping.iter().copied().filter(|other| self.containing(other).next() == outermost).collect();
        if most_on_one_key(&own) >= INDEXES_PER_KEY_MAX {
            return Err(Refusal::Invalid(
                "a key must be covered by at most 8 indexes: drop an index whose prefix overlaps this one",
            ));
        }
        // This matters only if tenants have changed since their indexes were created.
        if most_on_one_key(&overlapping) >= 2 * INDEXES_PER_KEY_MAX {
            return Err(Refusal::Invalid(
                "a key must be covered by at most 16 indexes of all tenants: drop an index whose prefix overlaps this \
                 one",
            ));
        }
        Ok(())
    }

    /// The tenants whose keys include all keys with `prefix`, outermost first.
    fn containing<'a>(&self, prefix: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        (1..=prefix.len()).map(move |length| &prefix[..length]).filter(|start| self.0.contains(*start))
    }
}

/// The most of these prefixes that cover one key. It suffices to check the prefixes themselves: a key is covered by the
/// same prefixes as the longest that covers it.
fn most_on_one_key(prefixes: &[&[u8]]) -> usize {
    let covering = |inner: &&[u8]| prefixes.iter().filter(|outer| inner.starts_with(outer)).count();
    prefixes.iter().map(covering).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use krita_proto::v1;

    use super::*;
    use crate::IndexCatalog;

    fn tenants(prefixes: impl IntoIterator<Item: Into<Bytes>>) -> Tenants {
        Tenants(prefixes.into_iter().map(Into::into).collect())
    }

    /// Tries to create an index on each prefix, and returns how many were created.
    fn create(
        catalog: &mut IndexCatalog,
        tenants: &Tenants,
        creator: Creator,
        prefixes: impl IntoIterator<Item: Into<Bytes>>,
    ) -> usize {
        let before = catalog.all().len();
        for prefix in prefixes {
            let (name, fields) = (format!("i{}", catalog.all().len()), vec!["f".to_owned()]);
            let wire = v1::MetaIndex { name, prefix: prefix.into(), fields, ..Default::default() };
            let _ = catalog.create_among(&NamedIndex::from_wire(wire).unwrap(), tenants, creator);
        }
        catalog.all().len() - before
    }

    fn under(tenant: &str, count: usize) -> Vec<String> {
        (0..count).map(|number| format!("{tenant}{number}/")).collect()
    }

    #[test]
    fn each_tenant_has_its_own_quota_and_the_cluster_admin_has_none() {
        let (mut catalog, tenants) = (IndexCatalog::default(), tenants(["t/", "t/a/", "t/b/", "u/"]));
        for tenant in ["t/a/", "t/b/", "u/"] {
            assert_eq!(create(&mut catalog, &tenants, Creator::Tenant, under(tenant, 70)), 64);
        }
        assert_eq!(
            create(&mut catalog, &tenants, Creator::ClusterAdmin, under("u/", 1_000)),
            INDEXES_MAX - 192
        );
    }

    #[test]
    fn tenant_that_delegates_its_prefix_still_leaves_half_of_the_indexes() {
        let parts = under("a/", 600);
        let tenants = tenants(parts.iter().cloned().chain(["a/".to_owned(), "b/".to_owned()]));
        let mut catalog = IndexCatalog::default();
        assert_eq!(create(&mut catalog, &tenants, Creator::Tenant, parts), INDEXES_MAX / 2);
        assert_eq!(create(&mut catalog, &tenants, Creator::Tenant, under("b/", 70)), 64);
    }

    #[test]
    fn tenant_and_cluster_admin_do_not_use_up_each_others_indexes_per_key() {
        let (mut catalog, all) = (IndexCatalog::default(), tenants(["a/", "a/x/", "b/"]));
        assert_eq!(create(&mut catalog, &all, Creator::Tenant, ["a/"; 9]), 8);
        assert_eq!(create(&mut catalog, &all, Creator::Tenant, ["a/x/"]), 0);
        assert_eq!(create(&mut catalog, &all, Creator::ClusterAdmin, [""; 9]), 8);
        assert_eq!(create(&mut catalog, &all, Creator::Tenant, ["b/"; 9]), 8);
        assert_eq!(create(&mut catalog, &tenants(["a/x/"]), Creator::Tenant, ["a/x/"]), 0);
    }
}
