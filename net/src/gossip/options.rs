//! The protocol's timeouts and limits, and how they depend on the size of the cluster.

use std::time::Duration;

/// Timeouts and limits. The defaults are tuned for 3 to 100 nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// The time between two probes. Every second probe goes to the next node on the ring.
    pub probe_interval: Duration,
    /// Helpers are asked to ping the target after this long without a response. It must not exceed `probe_timeout`.
    pub direct_timeout: Duration,
    /// The target is suspected after this long without a response, direct or through a helper.
    pub probe_timeout: Duration,
    /// How many helpers are asked to ping an unresponsive target.
    pub helpers: usize,
    /// The time between two rounds of news messages, while there is news to spread.
    pub news_interval: Duration,
    /// How many nodes a round of news reaches.
    pub fanout: usize,
    /// The suspicion timeout if several nodes accuse the suspect, in clusters of fewer than 100 nodes. At most
    /// `suspicion_max`.
    pub suspicion_min: Duration,
    /// The suspicion timeout if only one node accuses the suspect.
    pub suspicion_max: Duration,
    /// The number of confirmations at which the suspicion timeout reaches its minimum.
    pub confirmations: usize,
    /// Time between two rounds of asking witnesses.
    pub witness_interval: Duration,
    /// How many witnesses are asked in a round.
    pub witness_fanout: usize,
    /// How many witnesses must agree that a suspect is dead. If there are fewer witnesses, all must agree.
    pub witnesses: usize,
    /// The worst local health score. This node's timeouts are multiplied by 1 + the score.
    pub health_max: u32,
    /// A tick that is delayed by more than this lowers local health, and postpones all deadlines by its delay.
    pub late_after: Duration,
    /// Shortest time between two full exchanges.
    pub exchange_interval: Duration,
    /// The time between exchanges, per member of the cluster, so that a node's load does not grow with the cluster.
    pub exchange_interval_per_member: Duration,
    /// A page is requested again after this long without a response.
    pub exchange_timeout: Duration,
    /// How many bytes of records go into one page.
    pub exchange_bytes_max: usize,
    /// Time between two attempts to join, and between exchanges while they keep finding unknown nodes.
    pub join_interval: Duration,
    /// Time between two attempts to reach a dead node or a seed that does not respond.
    pub reconnect_interval: Duration,
    /// Shortest time between two publications of a node's vitals.
    pub vitals_interval: Duration,
    /// The time between publications of vitals, per member of the cluster, so that the cluster-wide rate stays
    /// constant.
    pub vitals_interval_per_member: Duration,
    /// How long the record of a dead or left node is retained, so that stale news does not resurrect it.
    pub tombstone_ttl: Duration,
    /// The maximum number of nodes in the member table, including those that are gone. Records of further nodes are
    /// refused.
    pub members_max: usize,
    /// How many bytes of news go into one message.
    pub news_bytes_max: usize,
    /// How many bytes of others' vitals go into one message.
    pub vitals_bytes_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_millis(200),
            direct_timeout: Duration::from_millis(300),
            probe_timeout: Duration::from_millis(1000),
            helpers: 3,
            news_interval: Duration::from_millis(100),
            fanout: 3,
            suspicion_min: Duration::from_secs(2),
            suspicion_max: Duration::from_secs(12),
            confirmations: 3,
            witness_interval: Duration::from_millis(200),
            witness_fanout: 4,
            witnesses: 2,
            health_max: 8,
            late_after: Duration::from_millis(250),
            exchange_interval: Duration::from_secs(15),
            exchange_interval_per_member: Duration::from_millis(150),
            exchange_timeout: Duration::from_secs(1),
            exchange_bytes_max: 32 * 1024,
            join_interval: Duration::from_millis(500),
            reconnect_interval: Duration::from_secs(1),
            vitals_interval: Duration::from_secs(1),
            vitals_interval_per_member: Duration::from_millis(40),
            tombstone_ttl: Duration::from_secs(3600),
            members_max: 4096,
            news_bytes_max: 1400,
            vitals_bytes_max: 600,
        }
    }
}

impl Options {
    /// How many times each node retransmits an item of news in a cluster of this size: lambda · log n, with lambda = 4
    /// and one more step as a margin.
    pub fn retransmissions(&self, nodes: usize) -> u32 {
        4 + 4 * (nodes.max(1).ilog10() + 1)
    }

    /// The number of confirmations at which the suspicion timeout reaches its minimum, in a cluster of this size.
    pub(super) fn confirmations_for(&self, nodes: usize) -> usize {
        if nodes < 3 { 0 } else { ((nodes - 2) / 2).clamp(1, self.confirmations) }
    }

    /// The suspicion timeout after this many independent confirmations. It falls with their logarithm (Lifeguard's
    /// local health aware suspicion).
    pub(super) fn suspicion_timeout(&self, nodes: usize, confirmations: usize) -> Duration {
        let (min, max) = (self.suspicion_min_for(nodes), self.suspicion_max_for(nodes));
        let needed = self.confirmations_for(nodes);
        if confirmations >= needed {
            return min;
        }
        let spared =
            (max - min).as_secs_f64() * (confirmations as f64 + 1.0).ln() / (needed as f64 + 1.0).ln();
        (max - Duration::from_secs_f64(spared)).max(min)
    }

    /// Returns the minimum suspicion timeout. It grows with the cluster size from 100 nodes upward, because news takes
    /// longer to spread.
    pub(super) fn suspicion_min_for(&self, nodes: usize) -> Duration {
        self.suspicion_min
            + self.suspicion_min / 8 * (nodes / 100).checked_ilog2().map_or(0, |doublings| doublings + 1)
    }

    pub(super) fn suspicion_max_for(&self, nodes: usize) -> Duration {
        self.suspicion_max.max(self.suspicion_min_for(nodes))
    }

    pub(super) fn exchange_interval_for(&self, nodes: usize) -> Duration {
        self.exchange_interval.max(self.exchange_interval_per_member * count(nodes))
    }

    pub(super) fn vitals_interval_for(&self, nodes: usize) -> Duration {
        self.vitals_interval.max(self.vitals_interval_per_member * count(nodes))
    }
}

fn count(nodes: usize) -> u32 {
    u32::try_from(nodes).unwrap_or(u32::MAX)
}
