//! Which core of another node owns which shard, according to that node's latest handshake with this core or core 0.

use std::collections::BTreeMap;

use krita_node_metadata::META_SHARD;
use krita_node_request::topology::cluster::default_log;
use krita_node_request::topology::peer_summary::Handshake;
use krita_proto::sharding::ShardNumber;

use crate::peers::PeerCore;

/// The directories of the nodes that have ever been reached, by node number.
#[derive(Default)]
pub(super) struct Directories(BTreeMap<u32, Directory>);

/// One peer's assignment of shards to cores. It stays valid until that node restarts, also for shards that are created
/// meanwhile.
pub(super) struct Directory {
    cores: u16,
    /// The node's number of logs; 0 if it does not serve yet.
    logs: u16,
    /// Its `shard_cores` lists the owning core of each shard, starting with shard 1. `u32::MAX` means that the node has
    /// no replica.
    handshake: Handshake,
}

impl Directories {
    pub(super) fn get(&self, node_number: u32) -> Option<&Directory> {
        self.0.get(&node_number)
    }

    /// Replaces a node's directory, unless the known one is better.
    pub(super) fn learn(&mut self, node_number: u32, directory: Directory) {
        if self.get(node_number).is_none_or(|known| directory.supersedes(known)) {
            self.0.insert(node_number, directory);
        }
    }

    /// The core that owns a shard on a node, if it is known.
    pub(super) fn core_of(&self, node_number: u32, shard: ShardNumber) -> Option<u16> {
        if shard == META_SHARD {
            // Every node stores shard 0 in its first log.
            return Some(0);
        }
        self.get(node_number)?.core_of(shard)
    }

    /// How many cores a node has, if it is known.
    pub(super) fn cores_of(&self, node_number: u32) -> Option<u16> {
        self.get(node_number).map(|directory| directory.cores)
    }

    /// The core at which `own_core` enters a node if it needs no particular one. This spreads the links of a node's
    /// cores evenly over the cores of the other. A node that lacks the core serves the connection on any other.
    pub(super) fn entry(&self, node_number: u32, own_core: u16) -> PeerCore {
        let core = self.get(node_number).and_then(|directory| own_core.checked_rem(directory.cores));
        PeerCore { node_number, core: core.unwrap_or(own_core) }
    }

    /// The core to which `own_core` sends a shard's Raft messages. If the owner is unknown, the mesh finds it.
    pub(super) fn destination(&self, node_number: u32, shard: ShardNumber, own_core: u16) -> PeerCore {
        match self.core_of(node_number, shard) {
            Some(core) => PeerCore { node_number, core },
            None => self.entry(node_number, own_core),
        }
    }
}

impl Directory {
    pub(super) fn new(handshake: Handshake) -> Self {
        Self {
            cores: u16::try_from(handshake.reply.cores).unwrap_or(u16::MAX),
            logs: u16::try_from(handshake.reply.logs).unwrap_or(0),
            handshake,
        }
    }

    pub(super) fn handshake(&self) -> &Handshake {
        &self.handshake
    }

    pub(super) fn cores(&self) -> u16 {
        self.cores
    }

    pub(super) fn boot_id(&self) -> u64 {
        self.handshake.reply.node.as_ref().map_or(0, |node| node.boot_id)
    }

    /// Whether the core that replied had opened its logs. Otherwise the directory is empty.
    pub(super) fn is_serving(&self) -> bool {
        !self.handshake.reply.shard_cores.is_empty()
    }

    /// The core that owns a data shard, if it is known.
    fn core_of(&self, shard: ShardNumber) -> Option<u16> {
        match self.handshake.reply.shard_cores.get((shard.0 as usize).checked_sub(1)?) {
            Some(core) => u16::try_from(*core).ok().filter(|core| *core < self.cores),
            None if self.logs == 0 => None,
            None => default_log(shard, self.logs).checked_rem(self.cores),
        }
    }

    /// The later handshake is better, but within one boot, a core that still opens its logs knows less than another.
    fn supersedes(&self, known: &Self) -> bool {
        match self.boot_id() == known.boot_id() && self.is_serving() != known.is_serving() {
            true => self.is_serving(),
            false => self.handshake.at > known.handshake.at,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use krita_proto::v1;
    use krita_runtime::Instant;

    use super::*;

    fn directory(reply: v1::HelloReply, at: u64) -> Directory {
        Directory::new(Handshake { reply: Arc::new(reply), at: Instant::from_nanoseconds(at) })
    }

    fn cores_of_shards(cores: u32, logs: u32) -> Vec<Option<u16>> {
        let reply = v1::HelloReply { cores, logs, shard_cores: vec![1, 0], ..Default::default() };
        let directory = directory(reply, 0);
        (1..=6).map(|shard| directory.core_of(ShardNumber(shard))).collect()
    }

    #[test]
    fn core_of_a_newly_created_shard_is_derived_from_the_number_of_logs() {
        assert_eq!(cores_of_shards(2, 3), [1, 0, 0, 0, 1, 0].map(Some));
    }

    #[test]
    fn owning_core_is_unknown_if_the_peer_reports_no_logs_or_no_cores() {
        assert_eq!(cores_of_shards(2, 0), [Some(1), Some(0), None, None, None, None]);
        assert_eq!(cores_of_shards(0, 3), [None; 6]);
    }

    #[test]
    fn directory_is_replaced_by_a_later_one_but_not_by_an_empty_one_of_the_same_boot() {
        let mut directories = Directories::default();
        let mut learn = |boot_id, core: Option<u32>, at| {
            let (node, shard_cores) =
                (Some(v1::NodeIdentity { boot_id, ..Default::default() }), core.into_iter().collect());
            directories.learn(
                2,
                directory(v1::HelloReply { node, cores: 4, shard_cores, ..Default::default() }, at),
            );
            directories.core_of(2, ShardNumber(1))
        };
        assert_eq!(learn(7, Some(3), 10), Some(3));
        assert_eq!(learn(7, None, 11), Some(3), "another core of the node is still starting");
        assert_eq!(learn(6, Some(2), 9), Some(3), "an outdated summary");
        assert_eq!(learn(8, None, 21), None, "the node has restarted");
        assert_eq!(learn(8, Some(1), 20), Some(1));
    }

    #[test]
    fn cores_enter_a_smaller_node_evenly() {
        let mut directories = Directories::default();
        assert_eq!(directories.entry(2, 5).core, 5, "the node has not been reached");
        directories.learn(2, directory(v1::HelloReply { cores: 3, ..Default::default() }, 0));
        assert_eq!([0, 1, 2, 3, 4, 5].map(|core| directories.entry(2, core).core), [0, 1, 2, 0, 1, 2]);
    }
}
