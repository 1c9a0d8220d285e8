//! Which core of another node owns which shard, according to that node's last hello.

use krita_node_api::topology::cluster::default_log;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;

/// One peer's assignment of shards to cores. It stays valid until that node restarts, also for shards that are created
/// meanwhile.
pub(super) struct Directory {
    cores: u16,
    /// The node's number of logs; 0 if it does not serve yet, or runs a release that cannot split shards.
    logs: u16,
    /// The owning core of each shard, starting with shard 1. `u32::MAX` means that the node has no replica.
    shard_cores: Vec<u32>,
}

impl Directory {
    pub(super) fn new(reply: &v1::HelloReply) -> Self {
        Self {
            cores: u16::try_from(reply.cores).unwrap_or(u16::MAX),
            logs: u16::try_from(reply.logs).unwrap_or(0),
            shard_cores: reply.shard_cores.clone(),
        }
    }

    pub(super) fn cores(&self) -> u16 {
        self.cores
    }

    /// The core that owns a data shard, if it is known.
    pub(super) fn core_of(&self, shard: ShardNumber) -> Option<u16> {
        match self.shard_cores.get((shard.0 as usize).checked_sub(1)?) {
            Some(core) => u16::try_from(*core).ok().filter(|core| *core < self.cores),
            None if self.logs == 0 => None,
            None => default_log(shard, self.logs).checked_rem(self.cores),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cores_of_shards(cores: u32, logs: u32) -> Vec<Option<u16>> {
        let reply = v1::HelloReply { cores, logs, shard_cores: vec![1, 0], ..Default::default() };
        (1..=6).map(|shard| Directory::new(&reply).core_of(ShardNumber(shard))).collect()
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
}
