//! The fan-out of a request that concerns many shards, on the core that coordinates it.
//!
//! 1. [`LeaderCache`] picks a node for each shard.
//! 2. [`batches`] groups the shards by core, and the caller sends one request for each batch. The requests that it
//!    starts together cross the network as one bundle per node; see [`super::bundler`].
//! 3. [`results`] splits each response into one result per shard.
//!
//! The caller decides which failures to retry. It reports them to its cache, and waits for [`RETRY_BACKOFF`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Backoff;

/// The most shards in one request.
pub const BATCH_SHARDS_MAX: usize = 64;

/// The pause before a shard that has failed is tried again.
pub const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));

/// Where the replicas of the shards are.
pub trait Topology {
    /// The nodes that can lead a shard, the preferred one first.
    fn voters(&self, shard: ShardNumber) -> Vec<u32>;

    /// The core of a node that owns a shard, as far as is known.
    fn core_of(&self, node: u32, shard: ShardNumber) -> u16;
}

impl<T: Topology> Topology for std::rc::Rc<T> {
    fn voters(&self, shard: ShardNumber) -> Vec<u32> {
        T::voters(self, shard)
    }

    fn core_of(&self, node: u32, shard: ShardNumber) -> u16 {
        T::core_of(self, node, shard)
    }
}

/// For each shard, the node to which the next request goes.
#[derive(Default)]
pub struct LeaderCache(RefCell<BTreeMap<ShardNumber, u32>>);

/// A shard, and the node to which its request goes.
#[derive(Clone, Copy, Debug)]
pub struct Destination {
    pub node: u32,
    pub shard: ShardNumber,
}

/// The shards of one request. One core of the destination node owns all of them.
pub struct Batch<P> {
    pub node: u32,
    /// The request's part for each shard; 1 to [`BATCH_SHARDS_MAX`] of them.
    pub positions: Vec<P>,
}

/// One shard's part of the response to a batch.
pub trait ShardResponse {
    /// The shard that the part names, if any.
    fn shard(&self) -> Option<ShardNumber>;

    /// Removes the shard's error, if it has failed.
    fn take_error(&mut self) -> Option<v1::Error>;
}

impl ShardResponse for v1::ShardCut {
    fn shard(&self) -> Option<ShardNumber> {
        Some(ShardNumber(self.shard))
    }

    fn take_error(&mut self) -> Option<v1::Error> {
        self.error.take()
    }
}

impl ShardResponse for v1::ShardHistory {
    fn shard(&self) -> Option<ShardNumber> {
        self.next.map(|next| ShardNumber(next.shard))
    }

    fn take_error(&mut self) -> Option<v1::Error> {
        self.error.take()
    }
}

impl ShardResponse for v1::ShardPage {
    fn shard(&self) -> Option<ShardNumber> {
        Some(ShardNumber(self.shard))
    }

    fn take_error(&mut self) -> Option<v1::Error> {
        self.error.take()
    }
}

impl LeaderCache {
    /// The node that is believed to lead the shard.
    pub fn leader(&self, topology: &impl Topology, shard: ShardNumber) -> Destination {
        let preferred = || topology.voters(shard).first().copied().unwrap_or(0);
        Destination { node: *self.0.borrow_mut().entry(shard).or_insert_with(preferred), shard }
    }

    /// Updates the shard's cached leader to the node that the failure names, or else to the next voter.
    pub fn on_failure(&self, topology: &impl Topology, failed: Destination, failure: &Failure) {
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
pub fn batches<P>(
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

/// Splits the response to a batch into one result for each of its shards, in the order of the request. If the request
/// itself has failed, every shard gets that failure.
pub fn results<T: ShardResponse>(
    shards: impl IntoIterator<Item = Destination>,
    response: Result<Vec<T>, Failure>,
) -> impl Iterator<Item = (Destination, Result<T, Failure>)> {
    let mut parts = response.map(Vec::into_iter);
    shards.into_iter().map(move |from| match &mut parts {
        Ok(parts) => (from, result_of(from.shard, parts.next())),
        Err(failure) => (from, Err(failure.clone())),
    })
}

/// The part of the ring that a request reads from a shard; `None` if it is not valid. A request from an earlier release
/// names no part, and reads the shard's slice.
pub fn requested_part(
    shard: ShardNumber,
    named: Option<&v1::HashRange>,
    slice_count: u32,
) -> Option<HashRange> {
    match named {
        Some(named) => HashRange::from_wire(named),
        None => shard.plain_slice().checked_range(slice_count),
    }
}

fn result_of<T: ShardResponse>(shard: ShardNumber, part: Option<T>) -> Result<T, Failure> {
    let part = part.filter(|part| part.shard() == Some(shard));
    let mut part = part.ok_or_else(|| Failure::new(ErrorCode::Internal, "the response lacks a shard"))?;
    part.take_error().map_or(Ok(part), |error| Err(Failure::from_wire(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every shard has voters on nodes 1 to 3. Each node has one core for even shards and one for odd shards.
    struct ThreeNodes;

    impl Topology for ThreeNodes {
        fn voters(&self, _: ShardNumber) -> Vec<u32> {
            vec![1, 2, 3]
        }

        fn core_of(&self, _: u32, shard: ShardNumber) -> u16 {
            (shard.0 % 2) as u16
        }
    }

    fn to(node: u32, shard: u32) -> Destination {
        Destination { node, shard: ShardNumber(shard) }
    }

    fn page(shard: u32) -> v1::ShardPage {
        v1::ShardPage { shard, ..v1::ShardPage::default() }
    }

    /// The error of each of the shards 1 to 3, given the response to their batch.
    fn errors(response: Result<Vec<v1::ShardPage>, Failure>) -> Vec<Option<ErrorCode>> {
        let results = results([1, 2, 3].map(|shard| to(1, shard)), response);
        results.map(|(_, result)| result.err().map(|failure| failure.code)).collect()
    }

    #[test]
    fn leader_cache_tries_the_next_voter_after_each_failure() {
        let cache = LeaderCache::default();
        let tried = [(); 4].map(|()| {
            let leader = cache.leader(&ThreeNodes, ShardNumber(7));
            cache.on_failure(&ThreeNodes, leader, &Failure::deadline());
            leader.node
        });
        assert_eq!(tried, [1, 2, 3, 1]);
    }

    #[test]
    fn leader_cache_ignores_a_failure_from_a_node_other_than_the_cached_one() {
        let cache = LeaderCache::default();
        cache.on_failure(&ThreeNodes, to(2, 7), &Failure::deadline());
        assert_eq!(cache.leader(&ThreeNodes, ShardNumber(7)).node, 1);
    }

    #[test]
    fn shards_are_grouped_by_node_and_core() {
        let routed = [to(2, 1), to(1, 2), to(1, 3), to(1, 4)].map(|to| (to, to.shard.0));
        let groups: Vec<_> =
            batches(&ThreeNodes, routed).into_iter().map(|batch| (batch.node, batch.positions)).collect();
        assert_eq!(groups, [(1, vec![2, 4]), (1, vec![3]), (2, vec![1])]);
    }

    #[test]
    fn batch_size_is_bounded() {
        let routed = (0..=BATCH_SHARDS_MAX as u32).map(|number| (to(1, 2 * number), number));
        let sizes: Vec<_> = batches(&ThreeNodes, routed).iter().map(|batch| batch.positions.len()).collect();
        assert_eq!(sizes, [BATCH_SHARDS_MAX, 1]);
    }

    #[test]
    fn error_of_one_shard_does_not_fail_the_others() {
        let failed = v1::ShardPage { error: Some(Failure::shed("busy").to_wire()), ..page(2) };
        assert_eq!(errors(Ok(vec![page(1), failed, page(3)])), [None, Some(ErrorCode::Overloaded), None]);
    }

    #[test]
    fn failed_request_fails_every_shard() {
        assert_eq!(errors(Err(Failure::deadline())), [Some(ErrorCode::DeadlineExceeded); 3]);
    }

    #[test]
    fn wrong_or_missing_part_is_an_internal_error() {
        let internal = Some(ErrorCode::Internal);
        assert_eq!(errors(Ok(vec![page(1), page(9)])), [None, internal, internal]);
    }
}
