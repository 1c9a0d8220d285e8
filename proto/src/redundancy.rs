//! Decides from the members' reports whether shards lack replicas. `kritactl`, `/healthz` and the console use it, so
//! they agree. Each remaining node may be healthy while the cluster is not, for example after a node has been retired.

use std::fmt;

use crate::v1;

/// The shard map gives some shard fewer replicas than it should have. A replica that is only down or behind is not
/// missing: its node reports that.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MissingReplicas {
    /// The fewest replicas that any shard has.
    pub present: u32,
    /// The number of replicas that each shard should have.
    pub wanted: u32,
    /// The number of members that are not retired.
    nodes: u32,
}

impl MissingReplicas {
    /// The worst case that any member reports.
    pub fn of_cluster<'a>(reports: impl Iterator<Item = &'a v1::NodeStatusReply>) -> Option<Self> {
        let of_node = |status: &v1::NodeStatusReply| Self {
            present: status.replication_factor,
            wanted: status.replication_factor_target,
            nodes: status.peers.len() as u32 + 1,
        };
        reports.map(of_node).filter(|it| it.present < it.wanted).min()
    }

    /// What the operator should do, in whole sentences.
    pub fn advice(self) -> String {
        match self.nodes {
            nodes if nodes < self.wanted => {
                format!("Add a node, or accept fewer replicas with kritactl cluster set replication_factor {nodes}.")
            }
            _ => "Do not stop a node until kritactl job list shows that the replicas are rebuilt. If no node can take \
                  them, add a node, or lower replication_factor."
                .to_owned(),
        }
    }
}

impl fmt::Display for MissingReplicas {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Shards are under-replicated, with only {} of {} replicas.", self.present, self.wanted)
    }
}
