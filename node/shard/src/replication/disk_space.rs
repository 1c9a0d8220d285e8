//! Monitors one core's free disk space, and decides which writes to reject when disks are full.
//!
//! The leader rejects a put before it enters any log, once its own disk, or those of too many followers, have nothing
//! left beyond the reserve. A full follower alone does not stop its group: it stops acknowledging, and catches up when
//! it has space again. Reads and deletes always continue. `rebuilder` frees the disk of a follower that is too far
//! behind to receive the deletes.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Headroom, Store};
use krita_node_config::Config;
use krita_node_failure::Failure;
use krita_node_metadata::node_of;
use krita_node_request::validated::KeyOperation;
use krita_node_request::{Lifecycle, LocalNode};
use krita_proto::error::ErrorCode;
use krita_proto::ordering::CollectTree as _;
use krita_raft::{Configuration, ReplicaId, ReplicationMode};
use krita_runtime::{Instant, Runtime};

use crate::handles::ReplicaSet;
use crate::peers::Peers;
use crate::peers::free_space::FreeSpace;
use crate::replica::{Replica, raft_time};

/// How often free space is measured while it is low, and while it is ample.
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);
const MEASURE_INTERVAL_AMPLE: Duration = Duration::from_secs(1);

/// The most leaderships that a full node transfers per measurement, and the pause before it retries one.
const TRANSFERS_MAX: usize = 16;
const TRANSFER_RETRY: Duration = Duration::from_secs(2);

/// For how long the logs free what they can after a request for space. A refused snapshot is offered again sooner.
const REQUEST_LASTS: Duration = Duration::from_secs(6);

/// Measures the local disk. The peers report their free space in their bursts.
pub struct DiskSpaceMonitor {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    /// The free space that this core's checkpoints and its largest merge need, as of the last measurement.
    pending_bytes: Cell<u64>,
    /// Since when every measurement has found the disk full.
    full_since: Cell<Option<Instant>>,
    requested_until: Cell<Instant>,
}

impl DiskSpaceMonitor {
    pub fn new(
        runtime: Runtime,
        node: Rc<LocalNode>,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        peers: Rc<Peers>,
    ) -> Self {
        Self {
            runtime,
            node,
            lifecycle,
            replicas,
            peers,
            pending_bytes: Cell::new(0),
            full_since: Cell::new(None),
            requested_until: Cell::default(),
        }
    }

    /// Makes the logs free as much space as on a nearly full disk, for a while.
    pub fn request_space(&self) {
        self.requested_until.set(self.runtime.now() + REQUEST_LASTS);
    }

    /// For how long the node's status has reported a full disk; zero if it does not.
    pub(crate) fn full_for(&self) -> Duration {
        self.full_since.get().map_or(Duration::ZERO, |since| self.runtime.now().since(since))
    }

    /// The error for a write that the leader must not propose because disks are full; `None` if it may.
    pub fn rejection<'a>(
        &self,
        replica: &Replica,
        mut operations: impl Iterator<Item = &'a KeyOperation>,
    ) -> Option<Failure> {
        let puts_something = operations.any(|operation| operation.action.stores_value());
        if puts_something { self.rejection_of_values(replica) } else { None }
    }

    /// Like [`Self::rejection`], for anything that is known to add data to the shard.
    #[inline]
    pub fn rejection_of_values(&self, replica: &Replica) -> Option<Failure> {
        if !(self.local_space(replica).is_full() || self.peers.is_any_full()) {
            return None;
        }
        let space = |id: ReplicaId| match id == replica.id() {
            true => self.local_space(replica),
            false => self.peers.space_of(node_of(id).0, replica.shard()),
        };
        // A voter that is down stores nothing either. A put that needed the full one would block all later deletes.
        let is_down = |id: ReplicaId| id != replica.id() && self.peers.has_stopped_responding(node_of(id).0);
        let mut full = blocking_replicas(replica.raft().configuration(), replica.id(), |id| {
            space(id).is_full() || is_down(id)
        });
        full.retain(|id| space(*id).is_full());
        if full.is_empty() {
            return None;
        }
        let nodes = full.iter().map(|id| (node_of(*id).0, space(*id))).collect_tree();
        Some(disk_full(&nodes, self.node.config().disk_reserve_bytes))
    }

    /// About how many bytes can be added before the leader rejects values. Followers are assumed to need as much space
    /// for checkpoints and merges as this core.
    pub fn spare_bytes(&self, replica: &Replica) -> u64 {
        let free_bytes = |id: ReplicaId| match id == replica.id() {
            true => self.peers.own_space().free_bytes,
            false => self.peers.space_of(node_of(id).0, replica.shard()).free_bytes,
        };
        let Config { disk_reserve_bytes, segment_bytes, .. } = *self.node.config();
        usable_bytes(replica.raft().configuration(), replica.id(), free_bytes)
            .saturating_sub(disk_reserve_bytes + segment_bytes + self.pending_bytes.get())
    }

    /// The free space that this core's checkpoints and its largest merge need. Without it, the disk counts as full.
    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes.get()
    }

    /// Whether values that a leader has already accepted may use the reserve, after waiting this long for space.
    pub(crate) async fn may_use_reserve(&self, waited: Duration) -> bool {
        let free_bytes = self.runtime.available_bytes(&self.node.config().data_directory).await;
        let Config { disk_reserve_bytes, segment_bytes, .. } = *self.node.config();
        let needed = needed_for_values(disk_reserve_bytes, segment_bytes, waited);
        free_bytes.is_ok_and(|free_bytes| free_bytes > needed)
    }

    /// Measures free space, reports it to the peers and the logs, and transfers leaderships while the disk is full.
    /// Runs until the core shuts down.
    pub async fn run(self: Rc<Self>) {
        while !self.lifecycle.is_ending() {
            let space = self.measure().await;
            self.peers.set_own_space(space);
            let is_low = !space.is_ample() || self.runtime.now() < self.requested_until.get();
            self.for_each_log(|store| store.set_disk_low(is_low));
            self.check_logs();
            if space.is_full() != self.full_since.get().is_some() {
                self.full_since.set(space.is_full().then(|| self.runtime.now()));
                self.log_change(space);
            }
            if space.is_full() {
                self.transfer_leaderships(self.runtime.now());
            }
            self.runtime
                .sleep(if space.is_ample() { MEASURE_INTERVAL_AMPLE } else { MEASURE_INTERVAL })
                .await;
        }
    }

    /// The free space for a replica's log. The log itself can detect a full disk before the next measurement does.
    fn local_space(&self, replica: &Replica) -> FreeSpace {
        let space = self.peers.own_space();
        match replica.store().headroom() {
            Headroom::Full => {
                let free_bytes = space.free_bytes.min(replica.store().available_bytes());
                FreeSpace { headroom: Headroom::Full, free_bytes }
            }
            Headroom::Low | Headroom::Ample => space,
        }
    }

    /// Measures the free space of each log, and returns the smallest. A log knows its spare segments, but not what else
    /// uses the disk.
    async fn measure(&self) -> FreeSpace {
        let config = self.node.config();
        let Ok(free_bytes) = self.runtime.available_bytes(&config.data_directory).await else {
            return self.peers.own_space();
        };
        let (mut spare_min, mut unwritten, mut merge) = (None, 0, 0);
        self.for_each_log(|store| {
            store.set_available_bytes(free_bytes);
            // Inline values soon move from the log to a run, so spare segments do not count as space for them.
            let has_inline_values = store.inlines_values();
            let spare = if has_inline_values { 0 } else { store.statistics().segments_spare };
            spare_min = Some(spare_min.map_or(spare, |least: u64| least.min(spare)));
            let (of_checkpoints, of_merge) = store.upcoming_bytes();
            unwritten += of_checkpoints;
            merge = of_merge.max(merge);
        });
        self.pending_bytes.set(unwritten + merge);
        let projected_bytes = free_bytes.saturating_sub(unwritten + merge);
        let (reserve_bytes, segment_bytes) = (config.disk_reserve_bytes, config.segment_bytes);
        let space = self.peers.own_space();
        let space = space.measured(projected_bytes, reserve_bytes, segment_bytes, spare_min.unwrap_or(0));
        FreeSpace { free_bytes, ..space }
    }

    fn for_each_log(&self, mut visit: impl FnMut(&Store)) {
        self.replicas.serving().iter().flat_map(|serving| &serving.logs).for_each(|log| visit(&log.store));
    }

    /// Checks whether a log has failed. A log can fail in background work, where no replica waits for the result.
    fn check_logs(&self) {
        let mut poisoned = None;
        self.for_each_log(|store| poisoned = poisoned.take().or_else(|| store.poisoned()));
        if let Some(reason) = poisoned
            && !self.lifecycle.has_failed()
        {
            self.lifecycle.fail_gracefully(format!("log failed: {reason}"));
        }
    }

    fn log_change(&self, space: FreeSpace) {
        let (free_bytes, reserve_bytes) = (space.free_bytes, self.node.config().disk_reserve_bytes);
        let directory = self.node.config().data_directory.display();
        match space.is_full() {
            true => tracing::error!(
                %directory,
                free_bytes,
                reserve_bytes,
                "the disk is full: puts are rejected until you add disk space or delete keys"
            ),
            false => {
                tracing::info!(%directory, free_bytes, "the disk has free space again: puts are accepted")
            }
        }
    }

    /// Transfers leaderships to followers that have free space.
    fn transfer_leaderships(&self, now: Instant) {
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let led = serving
            .replicas
            .values_mut()
            .filter(|replica| replica.is_leader() && now >= replica.group().next_transfer_at());
        for replica in led.take(TRANSFERS_MAX) {
            replica.group_mut().delay_transfer_until(now + TRANSFER_RETRY);
            let Some(to) = self.best_successor(replica) else { continue };
            if replica.raft_mut().transfer_leadership(raft_time(now), to).is_ok() {
                tracing::info!(
                    shard = replica.shard().0,
                    to = to.0,
                    "the disk is full; transferring leadership to a node with free space"
                );
                self.replicas.mark_dirty(replica);
            }
        }
    }

    fn best_successor(&self, replica: &Replica) -> Option<ReplicaId> {
        let status = replica.raft().status();
        let eligible = status.followers.iter().filter(|follower| {
            let node = node_of(follower.id).0;
            follower.mode == ReplicationMode::Pipeline
                && replica.raft().configuration().voters.contains(&follower.id)
                && self.peers.is_connected(node)
                && !self.peers.space_of(node, replica.shard()).is_full()
                && !replica.group().is_less_fit(follower.id)
        });
        eligible
            .max_by_key(|follower| {
                let rank = Reverse(self.peers.successor_rank(node_of(follower.id).0));
                (replica.group().is_ready_to_lead(follower.id).then_some(rank), follower.matched)
            })
            .map(|follower| follower.id)
    }
}

/// The largest amount of space that is free on every voter of some quorum. `None` if the voters for which `free_bytes`
/// has a value do not form a quorum.
pub fn quorum_free_bytes(
    configuration: &Configuration,
    free_bytes: impl Fn(ReplicaId) -> Option<u64>,
) -> Option<u64> {
    let has_quorum = |bytes: &u64| configuration.is_quorum(|voter| free_bytes(voter) >= Some(*bytes));
    configuration.all_voters().filter_map(&free_bytes).filter(has_quorum).max()
}

/// The replicas whose full disks block a put. Empty if both the leader and a quorum have space.
fn blocking_replicas(
    configuration: &Configuration,
    leader: ReplicaId,
    is_full: impl Fn(ReplicaId) -> bool,
) -> Vec<ReplicaId> {
    let has_space = !is_full(leader) && configuration.is_quorum(|voter| !is_full(voter));
    match has_space {
        true => Vec::new(),
        false => configuration.all_voters().filter(|voter| is_full(*voter)).collect(),
    }
}

/// The most bytes that both the leader and a quorum have free.
fn usable_bytes(
    configuration: &Configuration,
    leader: ReplicaId,
    free_bytes: impl Fn(ReplicaId) -> u64,
) -> u64 {
    configuration.quorum_value(&free_bytes).min(free_bytes(leader))
}

fn disk_full(nodes: &BTreeMap<u32, FreeSpace>, reserve_bytes: u64) -> Failure {
    let full: Vec<String> = nodes
        .iter()
        .map(|(node, space)| format!("node {node} has {} free", mebibytes(space.free_bytes)))
        .collect();
    Failure::new(
        ErrorCode::ResourceExhausted,
        format!(
            "cannot write: the disk is full ({}, and disk_reserve_bytes reserves {}); add disk space or delete keys. \
             Reads and deletes still work; nothing was applied",
            full.join(", "),
            mebibytes(reserve_bytes),
        ),
    )
}

/// How many bytes must be free before already accepted values may be written, after they have waited for `waited`. Half
/// of the reserve is kept for work that frees space. That share shrinks to an eighth during the wait, because the
/// values block later deletes and votes, and leaders have stopped accepting values by then. The write may allocate a
/// segment, so the result also includes one segment, capped at a quarter of the reserve.
fn needed_for_values(reserve_bytes: u64, segment_bytes: u64, waited: Duration) -> u64 {
    let kept = reserve_bytes >> (1 + waited.as_secs().min(2));
    kept + segment_bytes.min(reserve_bytes / 4)
}

fn mebibytes(bytes: u64) -> String {
    match bytes {
        u64::MAX => "little".to_owned(),
        bytes => format!("{:.1} MiB", bytes as f64 / (1u64 << 20) as f64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn puts_are_rejected_unless_the_leader_and_a_quorum_have_disk_space() {
        let [a, b, c] = [1, 2, 3].map(ReplicaId);
        let three = Configuration::new([a, b, c], []);
        let blocking = |full: &[ReplicaId]| blocking_replicas(&three, a, |id| full.contains(&id));
        assert_eq!(blocking(&[]), []);
        assert_eq!(blocking(&[b]), [], "two of three have space");
        assert_eq!(blocking(&[a]), [a], "the leader writes it too");
        assert_eq!(blocking(&[b, c]), [b, c]);
        let alone = Configuration::new([a], []);
        assert_eq!(blocking_replicas(&alone, a, |_| true), [a]);
    }

    #[test]
    fn one_full_follower_does_not_lower_the_usable_space() {
        let three = Configuration::new([1, 2, 3].map(ReplicaId), []);
        let usable = |free: [u64; 3]| usable_bytes(&three, ReplicaId(1), |id| free[id.0 as usize - 1]);
        assert_eq!([[9, 0, 7], [9, 2, 0], [3, 8, 8]].map(usable), [7, 2, 3]);
    }

    #[test]
    fn disk_full_error_names_the_node_its_free_space_and_the_remedy() {
        let space = FreeSpace { headroom: Headroom::Full, free_bytes: 3 << 19 };
        let failure = disk_full(&BTreeMap::from([(7, space)]), 64 << 20);
        assert_eq!((failure.code, failure.retry_after_ms), (ErrorCode::ResourceExhausted, 0));
        for part in ["node 7 has 1.5 MiB free", "64.0 MiB", "add disk", "delete keys", "nothing was applied"]
        {
            assert!(failure.message.contains(part), "{}", failure.message);
        }
    }

    #[test]
    fn values_may_use_more_of_the_disk_reserve_the_longer_they_wait() {
        let needed = |segment, waited| needed_for_values(64, segment, Duration::from_millis(waited));
        assert_eq!([0, 999, 1000, 2000, 600_000].map(|waited| needed(0, waited)), [32, 32, 16, 8, 8]);
        // The segment that the values need must also be free.
        assert_eq!([0, 2000].map(|waited| needed(16, waited)), [48, 24]);
        assert_eq!(needed(64, 2000), 24, "a small reserve can be used, too");
    }
}
