//! Collects the measurements that the planner needs, and publishes them in the core's [`MetaView`].
//!
//! The leader of shard 0 polls the shards' leaders, a bounded number per round, and only if shards differ or split
//! automatically. The nodes' free disk space comes with their heartbeats.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::order::{Order, to_wire};
use krita_node_metadata::planner::Observed;
use krita_node_metadata::planner::explain::Source;
use krita_node_metadata::planner::factor::Outages;
use krita_node_metadata::planner::statistics::Statistics;
use krita_node_metadata::planner::waits::Waits;
use krita_node_metadata::{META_SHARD, MetaState, NodeNumber, ShardNumber};
use krita_node_request::{LocalNode, MetaView};
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_proto::ordering::CollectTree as _;
use krita_runtime::{Instant, Runtime, join_all};

use crate::host::ShardRequests;

/// A shard is polled again after this long, or as soon as it has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
const POLLS_PER_ROUND_MAX: usize = 64;

pub(super) struct Observer {
    runtime: Runtime,
    node: Rc<LocalNode>,
    replicas: Rc<ReplicaSet>,
    clock: Rc<LogClock>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
}

/// When each shard was last polled. A shard's entry is removed during a transfer, so the shard is polled as soon as the
/// transfer ends.
#[derive(Default)]
pub(super) struct PollSchedule(BTreeMap<ShardNumber, Instant>);

impl Observer {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
        }
    }

    /// Tracks which nodes were lost recently, and which hold the feature version back. It runs on followers too: during
    /// an upgrade, the leader may be of a release that reports no waits.
    pub(super) fn track_members(&self, outages: &mut Outages) {
        if let Some(state) = self.meta.state().as_ref() {
            outages.update(state, self.clock.now_ms());
            self.meta.waits().update(Source::Upgrade, Waits::of_upgrade(state), self.clock.now_ms());
        }
        self.meta.update_observed(|observed| observed.recovering = outages.recovering());
    }

    /// Discards the measurements that only a leader keeps up to date.
    pub(super) fn forget(&self) {
        self.meta.update_observed(|observed| *observed = Observed::default());
        self.meta.waits().step_down();
    }

    /// Polls the shards that are due, and updates the nodes' distances and free disk space.
    pub(super) async fn poll(
        &self,
        shards: &impl ShardRequests,
        state: &MetaState,
        schedule: &mut PollSchedule,
    ) {
        self.meta.update_observed(|observed| observed.round_trips = self.peers.round_trips());
        let polls = schedule.take_due(state, self.runtime.now()).into_iter().map(|shard| async move {
            let view = shards.send_request(&to_wire(shard, Order::Look, POLL_TIMEOUT)).await.ok()?;
            Some((shard, view.statistics?))
        });
        let reports: Vec<_> = join_all(polls).await.into_iter().flatten().collect();
        let now_ms = self.runtime.now().since(self.node.started_at()).as_millis() as u64;
        let free_bytes =
            state.members().map(|member| (member.number, self.free_bytes(member.number))).collect_tree();
        self.meta.update_observed(|observed| {
            observed.statistics.update(state, &reports, now_ms);
            observed.free_bytes = free_bytes;
        });
    }

    /// A node's free disk space beyond the reserve. Nodes do not report their reserves, so this node's reserve is used
    /// for all.
    fn free_bytes(&self, node: NodeNumber) -> u64 {
        let is_own = self.replicas.cluster().is_some_and(|cluster| cluster.node_number == node.0);
        let space = if is_own { self.peers.own_space() } else { self.peers.space_of(node.0, META_SHARD) };
        space.free_bytes.saturating_sub(self.node.config().disk_reserve_bytes)
    }
}

impl PollSchedule {
    /// The shards to poll now, longest waiting first.
    fn take_due(&mut self, state: &MetaState, now: Instant) -> Vec<ShardNumber> {
        if !Statistics::are_needed(state) {
            return Vec::new();
        }
        let polled = Statistics::measurable(state).map(|shard| (self.0.get(&shard).copied(), shard));
        let mut shards: Vec<(Option<Instant>, ShardNumber)> = polled.collect();
        self.0 = shards.iter().filter_map(|(at, shard)| Some((*shard, (*at)?))).collect_tree();
        shards.retain(|(at, _)| at.is_none_or(|at| at + POLL_INTERVAL <= now));
        shards.sort_unstable();
        shards.truncate(POLLS_PER_ROUND_MAX);
        self.0.extend(shards.iter().map(|(_, shard)| (*shard, now)));
        shards.into_iter().map(|(_, shard)| shard).collect()
    }
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::{apply, formed, raise_feature};
    use krita_node_metadata::{Command, Setting, Version};

    use super::*;

    #[test]
    fn shards_are_polled_in_turn_only_if_statistics_are_needed() {
        let (mut state, mut schedule, start) =
            (formed(3, 100, 3), PollSchedule::default(), Instant::default());
        assert_eq!(schedule.take_due(&state, start), []);
        raise_feature(&mut state);
        let enable = Command::SetSetting { setting: Setting::AutoShard, value: 1, expected: Version(0) };
        apply(&mut state, &enable).unwrap();
        let counts =
            [start, start, start, start + POLL_INTERVAL].map(|now| schedule.take_due(&state, now).len());
        assert_eq!(counts, [POLLS_PER_ROUND_MAX, 100 - POLLS_PER_ROUND_MAX, 0, POLLS_PER_ROUND_MAX]);
    }
}
