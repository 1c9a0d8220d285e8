//! Decides which pinned view to drop when a core has too many, or they pin too much memory. The token that holds the
//! most loses its views first, so one token cannot end the snapshots of another. Pure functions for `views`.

use std::collections::{BTreeMap, VecDeque};

use krita_node_limits::tenant::Tenant;
use krita_runtime::Instant;

/// A view that could be dropped to make space for a new one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage<K> {
    pub(super) key: K,
    pub(super) tenant: Tenant,
    pub(super) used_at: Instant,
}

/// A view that keeps memory in use. Views with the same `memory` share it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pin<K, M> {
    pub(super) key: K,
    pub(super) tenant: Tenant,
    pub(super) memory: M,
    pub(super) bytes: usize,
    pub(super) used_at: Instant,
}

/// Chooses the view to drop so that `tenant` can pin another when the core is at its limit of views. Returns `None` if
/// the tenant has used up its share.
pub(super) fn to_replace<K: Copy + Ord>(views: &[Usage<K>], tenant: Tenant) -> Option<K> {
    let mut counts: BTreeMap<Tenant, usize> = BTreeMap::new();
    for view in views {
        *counts.entry(view.tenant).or_default() += 1;
    }
    let own = counts.get(&tenant).copied().unwrap_or(0);
    let (largest, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let candidates = views.iter().filter(|view| count > own + 1 && view.tenant == largest);
    candidates.min_by_key(|view| (view.used_at, view.key)).map(|view| view.key)
}

/// The memory that these views keep in use together.
pub(super) fn pinned_bytes<K, M: Copy + Ord>(pins: &[Pin<K, M>]) -> usize {
    let mut total = Pinned::default();
    pins.iter().for_each(|pin| total.add(pin.memory, pin.bytes));
    total.bytes
}

/// Chooses the views to drop so that the rest pin at most `bytes_max`. It repeatedly picks the longest idle view of
/// the tenant that pins the most memory, so abandoned snapshots end before one that is being read.
pub(super) fn to_evict<K: Copy + Ord, M: Copy + Ord>(mut pins: Vec<Pin<K, M>>, bytes_max: usize) -> Vec<K> {
    let mut total = Pinned::default();
    pins.iter().for_each(|pin| total.add(pin.memory, pin.bytes));
    if total.bytes <= bytes_max {
        return Vec::new();
    }
    pins.sort_unstable_by_key(|pin| (pin.used_at, pin.key));
    let mut tenants = BTreeMap::new();
    for pin in pins {
        let (pinned, idle_first) =
            tenants.entry(pin.tenant).or_insert_with(|| (Pinned::default(), VecDeque::new()));
        pinned.add(pin.memory, pin.bytes);
        idle_first.push_back(pin);
    }
    let mut evicted = Vec::new();
    while total.bytes > bytes_max
        && let Some((pinned, idle_first)) = tenants.values_mut().max_by_key(|(pinned, _)| pinned.bytes)
        && let Some(pin) = idle_first.pop_front()
    {
        pinned.remove(pin.memory);
        total.remove(pin.memory);
        evicted.push(pin.key);
    }
    evicted
}

/// The memory that a set of views keeps in use.
struct Pinned<M> {
    /// For each shared allocation: the number of views that pin it, and its size.
    shared: BTreeMap<M, (usize, usize)>,
    /// The total size of the allocations that are still pinned.
    bytes: usize,
}

impl<M> Default for Pinned<M> {
    fn default() -> Self {
        Self { shared: BTreeMap::new(), bytes: 0 }
    }
}

impl<M: Ord> Pinned<M> {
    fn add(&mut self, memory: M, bytes: usize) {
        let (views, size) = self.shared.entry(memory).or_default();
        self.bytes += bytes.saturating_sub(*size);
        (*views, *size) = (*views + 1, bytes.max(*size));
    }

    fn remove(&mut self, memory: M) {
        let (views, size) = self.shared.get_mut(&memory).expect("it was added");
        *views -= 1;
        if *views == 0 {
            self.bytes -= *size;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krita_node_security::auth::TokenDigest;

    use super::*;

    fn tenant(name: &str) -> Tenant {
        Tenant::of_token(&TokenDigest::of(name))
    }

    fn at(seconds: usize) -> Instant {
        Instant::default() + Duration::from_secs(seconds as u64)
    }

    /// View `n` is a snapshot of `names[n]` that was last used at second `n`.
    fn usages(names: &[&str]) -> Vec<Usage<usize>> {
        let usage = |(key, name): (usize, &&str)| Usage { key, tenant: tenant(name), used_at: at(key) };
        names.iter().enumerate().map(usage).collect()
    }

    /// View `n` was last used at second `n`, and pins 10 bytes of the given memory.
    fn pins(views: &[(&str, u8)]) -> Vec<Pin<usize, u8>> {
        let pin = |(key, (name, memory)): (usize, &(&str, u8))| Pin {
            key,
            tenant: tenant(name),
            memory: *memory,
            bytes: 10,
            used_at: at(key),
        };
        views.iter().enumerate().map(pin).collect()
    }

    #[test]
    fn tenant_with_the_most_views_replaces_none() {
        let views = usages(&["other", "app", "app", "app"]);
        assert_eq!(to_replace(&views, tenant("app")), None);
    }

    #[test]
    fn tenant_with_fewer_views_evicts_a_view_of_the_tenant_with_the_most() {
        let views = usages(&["other", "app", "app", "app"]);
        assert_eq!(to_replace(&views, tenant("other")), Some(1));
    }

    #[test]
    fn tenants_with_equally_many_views_do_not_evict_each_other() {
        assert_eq!(to_replace(&usages(&["a", "b", "a", "b", "a"]), tenant("b")), None);
    }

    #[test]
    fn memory_is_taken_from_the_tenant_that_pins_the_most() {
        assert_eq!(to_evict(pins(&[("other", 1), ("app", 2), ("app", 3), ("app", 4)]), 20), [1, 2]);
    }

    #[test]
    fn shared_memory_counts_once_and_is_freed_with_its_last_view() {
        let views = [("app", 1), ("app", 1), ("app", 2)];
        assert!(to_evict(pins(&views), 20).is_empty());
        assert_eq!(to_evict(pins(&views), 10), [0, 1]);
    }
}
