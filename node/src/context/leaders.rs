//! Finds the leaders of shards for requests that concern many shards, and groups the shards by the core that leads
//! them. Each user has its own cache on its core, sends the requests itself, and retries.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_runtime::Backoff;

use crate::base::failure::Failure;

/// The most shards in one request.
pub(crate) const BATCH_SHARDS_MAX: usize = 64;

/// The pause before a shard that has failed is tried again.
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));

/// Where the replicas of the shards are.
pub(crate) trait Topology {
    /// The nodes that can lead a shard, the preferred one first.
    fn voters(&self, shard: u32) -> Vec<u32>;

    /// The core of a node that owns a shard, as far as is known.
    fn core_of(&self, node: u32, shard: u32) -> u16;
}

/// By shard: the node to which the next request goes.
#[derive(Default)]
pub(crate) struct LeaderCache(RefCell<BTreeMap<u32, u32>>);

/// A shard, and the node to which its request goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination {
    pub(crate) node: u32,
    pub(crate) shard: u32,
}

/// The shards of one request, which one core of the node owns.
pub(crate) struct Batch<P> {
    pub(crate) node: u32,
    /// 1 to [`BATCH_SHARDS_MAX`].
    pub(crate) positions: Vec<P>,
}

impl LeaderCache {
    /// The node that is believed to lead the shard.
    pub(crate) fn leader(&self, topology: &impl Topology, shard: u32) -> Destination {
        let preferred = || topology.voters(shard).first().copied().unwrap_or(0);
        Destination { node: *self.0.borrow_mut().entry(shard).or_insert_with(preferred), shard }
    }

    /// Picks the leader that the failure names, or else the next voter.
    pub(crate) fn on_failure(&self, topology: &impl Topology, failed: Destination, failure: &Failure) {
        let Destination { node, shard } = failed;
        // Another request may have found the leader meanwhile.
        if self.leader(topology, shard).node != node {
            return;
        }
        let voters = topology.voters(shard);
        let following = voters.iter().skip_while(|voter| **voter != node).nth(1).or(voters.first());
        if let Some(next) = failure.hint.map(|hint| hint.node_number).or(following.copied()) {
            self.0.borrow_mut().insert(shard, next);
        }
    }
}

/// Groups the shards' parts of a request by the core that they go to.
pub(crate) fn batches<P>(
    topology: &impl Topology,
    positions: impl IntoIterator<Item = (Destination, P)>,
) -> Vec<Batch<P>> {
    let mut by_core: BTreeMap<(u32, u16), Vec<Batch<P>>> = BTreeMap::new();
    for (Destination { node, shard }, position) in positions {
        let batches = by_core.entry((node, topology.core_of(node, shard))).or_default();
        match batches.last_mut().filter(|batch| batch.positions.len() < BATCH_SHARDS_MAX) {
            Some(batch) => batch.positions.push(position),
            None => batches.push(Batch { node, positions: vec![position] }),
        }
    }
    by_core.into_values().flatten().collect()
}

/// The part of the ring that a request reads from a shard; `None` if it is not valid. A node of an earlier release
/// names none, and means the shard's slice.
pub(crate) fn requested_part(
    shard: u32,
    named: Option<&v1::HashRange>,
    slice_count: u32,
) -> Option<HashRange> {
    match named {
        Some(named) => HashRange::from_wire(named),
        None => (1..=slice_count).contains(&shard).then(|| HashRange::of_slice(shard, slice_count)),
    }
}
