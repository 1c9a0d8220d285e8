//! Frees a full disk whose replicas cannot reach the deletes that would free it. Runs on every core.
//!
//! A follower with a full disk falls behind. Deletes then wait in the log behind puts that do not fit, and a snapshot
//! does not fit next to the old state. Once the shards' current data would fit, the rebuilder discards such replicas,
//! and their leaders restore them from snapshots.
//!
//! # Safety
//!
//! 1. A replica is discarded only if a quorum of *other* voters has applied every index of its log, including those
//!    that still wait for the disk. Whatever it has acknowledged, or is about to, thus stays durable on a majority.
//! 2. Two replicas never rely on each other. A voter counts only if it is not suspect and its disk is not full. It
//!    would itself ask for reports only after a full [`ROUND`], and its own report is used for less than that. By
//!    then, this replica is suspect. A replica whose disk is not full relies only on voters that are strictly ahead.
//! 3. Consensus depends on neither rule: the replica is suspect before it loses anything, so it counts for no quorum
//!    until its leader has repaired it. See [`SuspectTracker::discard`].

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use krita_node_config::Config;
use krita_node_metadata::{META_SHARD, ShardNumber, node_of};
use krita_node_request::{Lifecycle, LocalNode};
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_raft::{Configuration, Index, ReplicaId};
use krita_runtime::{OwnedFuture, Runtime, join_all};

use crate::handles::{Handles, ReplicaSet, Serving};
use crate::peers::Peers;
use crate::replica::Replica;
use crate::replica::idempotency_records::record_bytes;
use crate::replication::disk_space::DiskSpaceMonitor;
use crate::replication::snapshot_receiver::SnapshotReceiver;
use crate::replication::suspects::SuspectTracker;

/// How long the disk must be full, and a replica must apply nothing, before the replica is discarded.
const ROUND: Duration = Duration::from_secs(5);

/// How long other nodes have to report, and for how long after the request their reports are used.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);

const _: () = assert!(REPORT_AGE_MAX.as_secs() < ROUND.as_secs(), "see rule 2");

/// Sizes are estimates, which are trusted to within one part in this many.
const ERROR_DIVISOR: u64 = 8;

/// The replicas that can stand in for a local one.
type Reports = BTreeMap<ReplicaId, v1::ShardStatus>;

pub struct Rebuilder {
    runtime: Runtime,
    cores: u16,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    disk_space: Rc<DiskSpaceMonitor>,
    suspects: Rc<SuspectTracker>,
    receiver: Rc<SnapshotReceiver>,
}

/// What decides whether one local replica is discarded.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    shard: ShardNumber,
    /// Its size now, and once it has caught up.
    bytes: u64,
    bytes_needed: u64,
    /// It is behind, and has applied nothing for a round.
    is_stalled: bool,
    /// It is safe to discard.
    is_redundant: bool,
}

/// The core's share of the disk.
#[derive(Clone, Copy, Debug)]
struct Capacity {
    /// How much data fits. Space for merges is not set aside, because a replica catches up without it.
    bytes: u64,
    /// A discarded replica waits for space, but compaction has no segment into which to move the others' values.
    is_deadlocked: bool,
}

impl Rebuilder {
    pub fn new(
        handles: &Handles<'_>,
        disk_space: Rc<DiskSpaceMonitor>,
        suspects: Rc<SuspectTracker>,
        receiver: Rc<SnapshotReceiver>,
    ) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            cores: handles.mesh.cores(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            disk_space,
            suspects,
            receiver,
        }
    }

    /// Runs until the core shuts down.
    pub fn run(self: Rc<Self>) -> OwnedFuture<()> {
        Box::pin(async move {
            while !self.lifecycle.is_ending() {
                let (applied, compacted) = self.progress();
                self.runtime.sleep(ROUND).await;
                if self.receiver.lacking_space().is_empty() && self.disk_space.full_for() < ROUND {
                    continue;
                }
                let asked_at = self.runtime.now();
                let reports = self.collect_reports().await;
                let age = self.runtime.now().since(asked_at);
                if age <= REPORT_AGE_MAX {
                    if self.disk_space.full_for() >= ROUND + age {
                        self.discard(&reports, &applied, compacted);
                    }
                    self.discard_for_snapshot(&reports);
                }
            }
        })
    }

    /// Discards one replica whose snapshot would fit in its place. A snapshot that does not fit is refused, so the disk
    /// need not be full.
    fn discard_for_snapshot(&self, reports: &Reports) {
        let shards = self.receiver.lacking_space();
        let Config { disk_reserve_bytes, segment_bytes, .. } = *self.node.config();
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let dead_bytes: u64 = serving.logs.iter().map(|log| log.store.statistics().dead_bytes).sum();
        let spare_bytes = self.peers.own_space().free_bytes.saturating_add(dead_bytes);
        let helps = |replica: &&mut Replica| {
            let Candidate { shard, bytes, bytes_needed, is_redundant, .. } =
                candidate(replica, reports, &BTreeMap::new());
            let (raft, kept_bytes) = (replica.raft(), disk_reserve_bytes + 2 * segment_bytes);
            shard != META_SHARD
                && is_redundant
                && is_stored_elsewhere(raft.configuration(), Index(raft.last_index().0 + 1), reports)
                && with_margin(bytes_needed) <= spare_bytes.saturating_add(bytes).saturating_sub(kept_bytes)
        };
        if let Some(replica) =
            serving.replicas.values_mut().filter(|it| shards.contains(&it.shard())).find(helps)
        {
            self.suspects.discard(replica, "its outdated data was discarded to make space for a snapshot");
        }
    }

    /// Each replica's applied index, and the number of segments that compaction has emptied.
    fn progress(&self) -> (BTreeMap<ReplicaId, Index>, u64) {
        let guard = self.replicas.serving();
        let Some(serving) = guard.as_ref().filter(|_| !self.peers.own_space().is_ample()) else {
            return Default::default();
        };
        (
            serving.replicas.values().map(|replica| (replica.id(), replica.applied())).collect_tree(),
            segments_compacted(serving),
        )
    }

    async fn collect_reports(&self) -> Reports {
        let mut nodes = BTreeSet::new();
        for replica in self.replicas.serving().iter().flat_map(data_replicas) {
            let others = replica.raft().configuration().all_voters().filter(|id| *id != replica.id());
            nodes.extend(others.map(|id| node_of(id).0));
        }
        let request = v1::NodeStatus { shards: true, ..Default::default() };
        let replies =
            nodes.into_iter().map(|node| self.peers.request_any_core(node, &request, REPORT_TIMEOUT));
        usable_reports(join_all(replies).await.into_iter().flatten())
    }

    /// Does not yield, so no replica accepts an entry between its check and its quarantine.
    fn discard(&self, reports: &Reports, applied: &BTreeMap<ReplicaId, Index>, compacted: u64) {
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let candidates = data_replicas(serving).map(|replica| candidate(replica, reports, applied));
        let (candidates, capacity) = (candidates.collect::<Vec<_>>(), self.capacity(serving, compacted));
        let chosen = choose(&candidates, capacity);
        tracing::debug!(?candidates, ?capacity, ?chosen, "checked the replicas of a full disk");
        for replica in serving.replicas.values_mut().filter(|replica| chosen.contains(&replica.shard())) {
            self.suspects.discard(replica, "its outdated data was discarded to free a full disk");
        }
    }

    fn capacity(&self, serving: &Serving, compacted: u64) -> Capacity {
        let Config { disk_reserve_bytes, segment_bytes, .. } = *self.node.config();
        let (free_bytes, cores) = (self.peers.own_space().free_bytes, u64::from(self.cores));
        let logs = serving.logs.iter().map(|log| log.store.statistics());
        // Even an empty log has a head and a spare segment, and a disk is full until two more fit. Runs count before
        // compression, as the sizes of shards do.
        let stored: u64 =
            logs.map(|log| log.segments.saturating_sub(2) * segment_bytes + log.run_plain_bytes).sum();
        Capacity {
            bytes: (stored + free_bytes / cores)
                .saturating_sub((disk_reserve_bytes + 2 * segment_bytes) / cores),

            is_deadlocked: free_bytes < segment_bytes
                && segments_compacted(serving) == compacted
                && data_replicas(serving).any(|replica| replica.lifecycle().is_quarantined()),
        }
    }
}

fn data_replicas(serving: &Serving) -> impl Iterator<Item = &Replica> {
    serving.replicas.values().filter(|replica| replica.shard() != META_SHARD)
}

fn segments_compacted(serving: &Serving) -> u64 {
    serving.logs.iter().map(|log| log.store.statistics().segments_compacted).sum()
}

fn with_margin(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / ERROR_DIVISOR)
}

/// Rule 2. A voter with a bad block is not suspect, but the local replica may have the only copy of that block.
fn usable_reports(nodes: impl Iterator<Item = v1::NodeStatusReply>) -> Reports {
    let with_space = nodes.filter(|node| node.storage.is_some_and(|storage| !storage.full));
    let intact = with_space
        .flat_map(|node| node.shards)
        .filter(|replica| !replica.suspect && replica.repair_source() == v1::RepairSource::Unspecified);
    intact.map(|replica| (ReplicaId(replica.replica_id), replica)).collect_tree()
}

/// Rule 1. A replica applies only entries that are committed, and durable on its own disk.
fn is_stored_elsewhere(configuration: &Configuration, last: Index, reports: &Reports) -> bool {
    !configuration.voters.is_empty()
        && configuration.is_quorum(|voter| reports.get(&voter).is_some_and(|it| it.applied_index >= last.0))
}

fn candidate(replica: &Replica, reports: &Reports, applied: &BTreeMap<ReplicaId, Index>) -> Candidate {
    let (configuration, state) = (replica.raft().configuration(), replica.state());
    let others = || configuration.all_voters().filter_map(|voter| reports.get(&voter));
    let bytes = replica.store().data_bytes(replica.engine_shard())
        + record_bytes(state)
        + state.index_bytes()
        + state.history().map_or(0, |history| history.buckets().bytes());
    Candidate {
        shard: replica.shard(),
        bytes,
        bytes_needed: others()
            .map(|it| it.data_bytes.saturating_add(it.index_bytes).saturating_add(it.history_bytes))
            .max()
            .unwrap_or(bytes),
        is_stalled: applied.get(&replica.id()) == Some(&replica.applied())
            && others().any(|other| other.applied_index > replica.applied().0),
        is_redundant: !replica.is_leader()
            && replica.lifecycle().may_discard()
            && is_stored_elsewhere(configuration, replica.raft().status().last, reports),
    }
}

/// The replicas to discard. There are none unless all replicas fit afterwards: an outdated replica can still vote, and
/// catches up if the disk is enlarged, whereas a discarded one needs all other voters for its repair.
fn choose(candidates: &[Candidate], capacity: Capacity) -> BTreeSet<ShardNumber> {
    if with_margin(candidates.iter().map(|it| it.bytes_needed).fold(0, u64::saturating_add)) > capacity.bytes
    {
        return BTreeSet::new();
    }
    let redundant = || candidates.iter().filter(|it| it.is_redundant);
    let shrunk = redundant().filter(|it| it.is_stalled && with_margin(it.bytes_needed) < it.bytes);
    let mut chosen: BTreeSet<ShardNumber> = shrunk.map(|it| it.shard).collect_tree();
    if chosen.is_empty() && capacity.is_deadlocked {
        // The shards share their segments, so a shard that has not shrunk can keep all of them in use.
        chosen.extend(redundant().max_by_key(|it| it.bytes).map(|it| it.shard));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: Capacity = Capacity { bytes: 150, is_deadlocked: false };

    fn stalled(shard: u32, bytes_needed: u64) -> Candidate {
        Candidate {
            shard: ShardNumber(shard),
            bytes: 100,
            bytes_needed,
            is_stalled: true,
            is_redundant: true,
        }
    }

    fn chosen(candidates: &[Candidate], capacity: Capacity) -> Vec<u32> {
        choose(candidates, capacity).into_iter().map(|shard| shard.0).collect()
    }

    #[test]
    fn only_stalled_redundant_replicas_that_have_shrunk_are_discarded() {
        let advancing = Candidate { is_stalled: false, ..stalled(3, 0) };
        let needed = Candidate { is_redundant: false, ..stalled(4, 0) };
        assert_eq!(chosen(&[stalled(1, 10), stalled(2, 95), advancing, needed], CAPACITY), [1]);
    }

    #[test]
    fn nothing_is_discarded_unless_everything_fits_afterwards() {
        assert!(chosen(&[stalled(1, 0), stalled(2, 140)], CAPACITY).is_empty());
    }

    #[test]
    fn deadlocked_compaction_costs_one_more_replica() {
        let small = Candidate { bytes: 10, ..stalled(2, 10) };
        assert_eq!(chosen(&[stalled(1, 100), small], Capacity { is_deadlocked: true, ..CAPACITY }), [1]);
    }

    #[test]
    fn quorum_of_intact_voters_with_space_must_have_applied_the_whole_log() {
        let node = |replica_id, applied_index, suspect, full| v1::NodeStatusReply {
            shards: vec![v1::ShardStatus { replica_id, applied_index, suspect, ..Default::default() }],
            storage: Some(v1::StorageStatus { full, ..Default::default() }),
            ..Default::default()
        };
        let group = Configuration::new([1, 2, 3].map(ReplicaId), [ReplicaId(4)]);
        let is_safe = |third| {
            is_stored_elsewhere(
                &group,
                Index(9),
                &usable_reports([node(2, 20, false, false), third].into_iter()),
            )
        };
        assert!(is_safe(node(3, 9, false, false)));
        assert!(!is_safe(node(3, 8, false, false)), "behind");
        assert!(!is_safe(node(3, 9, true, false)), "suspect");
        assert!(!is_safe(node(3, 9, false, true)), "full");
        assert!(!is_safe(node(4, 9, false, false)), "a learner");
        let mut corrupt = node(3, 9, false, false);
        corrupt.shards[0].repair_source = v1::RepairSource::Snapshot as i32;
        assert!(!is_safe(corrupt), "it has a bad block");
    }
}
