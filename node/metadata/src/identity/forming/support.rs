//! The parameters of a new cluster that depend on what all of its founders support.

use krita_proto::placement::KeyPlacement;

use super::{Forming, PeerStatus};

impl Forming {
    /// The initial shard count, one per core of the cluster, if every node can shard automatically.
    pub(super) fn auto_shards(&self) -> Option<u32> {
        let others = self.others().map(|address| match self.seen.get(address)? {
            PeerStatus::Node(node) => node.auto_shard_cores,
            PeerStatus::Unavailable(_) => None,
        });
        let mut nodes = others.chain([self.options.auto_shard_cores]);
        let cores = nodes.try_fold(0, |sum: u32, cores| Some(sum.saturating_add(cores?.get())))?;
        Some(cores.min(self.options.shard_count))
    }

    /// The core counts of the peers, if every node can shard automatically and balance its cores.
    pub(super) fn founder_cores(&self) -> Option<Vec<u32>> {
        let cores = |address: &String| {
            let (cores, balances) = match self.seen.get(address) {
                Some(PeerStatus::Node(node)) => (node.auto_shard_cores, node.balances_cores),
                // Only this node is not among the identified peers.
                Some(PeerStatus::Unavailable(_)) | None => {
                    (self.options.auto_shard_cores, self.options.balances_cores)
                }
            };
            Some(cores.filter(|_| balances)?.get().min(u16::MAX.into()))
        };
        self.peers.iter().map(cores).collect()
    }

    /// The highest feature version that every node supports.
    pub(super) fn feature(&self) -> u32 {
        let others = self.others().map(|address| match self.seen.get(address) {
            Some(PeerStatus::Node(node)) => node.feature_max,
            Some(PeerStatus::Unavailable(_)) | None => 0,
        });
        others.fold(self.options.feature_max, u32::min)
    }

    /// Hash tags, if every node supports them.
    pub(super) fn placement(&self) -> KeyPlacement {
        let supports = |address: &String| match self.seen.get(address) {
            Some(PeerStatus::Node(node)) => node.supports_hash_tags,
            _ => false,
        };
        KeyPlacement::from_wire(self.options.supports_hash_tags && self.others().all(supports))
    }
}
