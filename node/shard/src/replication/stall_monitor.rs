//! Samples the [progress](crate::replica::progress) of one core's replicas, and enforces one rule: a replica that makes
//! no progress reports that, stops leading, and stays within its memory and disk.
//!
//! A stalled replica, and a leader with a bad block, *probes* the other voters every two seconds. The probe marks the
//! sender as unfit, so no leader chooses it as a successor or counts it as a copy. The replies show who should lead:
//!
//! | The leader | Its successor |
//! |---|---|
//! | applies its log | A fit voter |
//! | cannot apply its next entry | A fit voter that has applied more. Failing that, any voter that has. |
//!
//! Leadership therefore does not circle. If all replicas wait at one entry, the leader stays. If all of them fail
//! reads, each finds that out once, and stays unfit until its own read succeeds. An unfit replica still votes and may
//! win an election, because it may have the only log with the newest entries. It then hands over at its next sample.
//!
//! Only leadership depends on any of this, so a wrong or lost report costs time but no data.
//!
//! | What a stall could accumulate | Limit |
//! |---|---|
//! | Memtables | No entry is applied at three budgets; see `krita_engine`'s `backlog.rs`. |
//! | The leader's log | It rejects writes while it cannot apply, and at a follower's limits. |
//! | A follower's log | It drops appends beyond `LOG_SEGMENTS_MAX`, `UNAPPLIED_MAX` or `GARBAGE_LEVEL_MAX`. |
//! | Entries in memory, and waiting requests | Flow control evicts the former, and the latter have deadlines. |
//! | Hung reads | See `krita_engine`'s `read_watch.rs`. |

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::BacklogCause;
use krita_node_metadata::node_of;
use krita_node_request::readiness::Wait;
use krita_node_request::{Lifecycle, LocalNode};
use krita_proto::v1;
use krita_raft::ReplicaId;
use krita_runtime::{Instant, OwnedFuture, Runtime, TaskClass, join_all};

use crate::handles::{Handles, ReplicaSet, Serving};
use crate::peers::Peers;
use crate::replica::progress::DiskSample;
use crate::replica::{Replica, raft_time};
use crate::replication::read_errors::ReadErrors;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// A replica probes once in this many samples. A failed transfer blocks writes, so it is not repeated sooner either.
const SAMPLES_PER_PROBE: u32 = 4;

/// A leader that has not handed over with this many probes abdicates. It may be unable to read what its followers lack.
const TRANSFERS_MAX: u32 = 2;

/// The stalled replicas of a core together accept this many segments beyond their due checkpoints, and this many
/// unapplied entries. The log keeps the location of each in memory.
const LOG_SEGMENTS_MAX: u64 = 4;
const UNAPPLIED_MAX: u64 = 500_000;

/// They also accept nothing once the garbage that they pin throttles their log to 16 MiB/s. Small writes are mostly
/// padding, and a longer throttle would delay the log's other shards, and depose its leaders in turns.
const GARBAGE_LEVEL_MAX: f64 = 3.0;

pub struct StallMonitor {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    read_errors: Rc<ReadErrors>,
}

/// For each replica that probes: whether it leads, and for how many samples it has probed in that role.
type Probing = BTreeMap<ReplicaId, (bool, u32)>;

impl StallMonitor {
    pub fn new(handles: &Handles<'_>, read_errors: Rc<ReadErrors>) -> Rc<Self> {
        Rc::new(Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            read_errors,
        })
    }

    /// Runs until the node begins to shut down.
    pub fn run(self: Rc<Self>) -> OwnedFuture<()> {
        Box::pin(async move {
            let mut probing = Probing::new();
            while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
                self.runtime.sleep(SAMPLE_INTERVAL).await;
                let mut probes = Vec::new();
                if let Some(serving) = self.replicas.serving_mut().as_mut() {
                    let had_read_fault = has_read_fault(serving);
                    self.sample(serving, self.runtime.now());
                    // The fault is probably the disk's. Otherwise, a client would find it again in each shard.
                    if !had_read_fault && has_read_fault(serving) {
                        serving.replicas.values().for_each(|it| it.store().test_read(it.engine_shard()));
                    }
                    self.limit_logs(serving);
                    probing = self.plan_probes(serving, &probing, &mut probes);
                }
                probes
                    .into_iter()
                    .for_each(|probe| self.runtime.spawn(TaskClass::Foreground, "probe", probe));
            }
        })
    }

    fn sample(&self, serving: &mut Serving, now: Instant) {
        let mut reads: Vec<_> = serving.logs.iter().map(|log| log.store.watch_reads()).collect();
        // Once the memtables throttle a log, one shard's failing checkpoints hold back all of its data shards.
        let mut throttling = vec![None; serving.logs.len()];
        for replica in serving.replicas.values() {
            if let Some(error) = replica.progress.checkpoint_fault(now)
                && replica.store().backlog().level_of(BacklogCause::Memtables) > 1.0
            {
                throttling[replica.log.position()] = Some(error);
            }
        }
        for replica in serving.replicas.values_mut() {
            let (log, was_stalled) = (replica.log.position(), replica.progress.stalled().is_some());
            let read_fault = reads[log].faults.remove(&replica.engine_shard());
            let of_log = || throttling[log].clone().filter(|_| replica.machine().data().is_some());
            let disk = DiskSample {
                read_fault: read_fault.or_else(|| self.read_errors.lasting_error(replica.id())),
                checkpoint_fault: replica.progress.checkpoint_fault(now).or_else(of_log),
                has_read: reads[log].has_progress,
                is_full: self.peers.own_space().is_full(),
            };
            replica.sample_progress(disk);
            let shard = replica.shard().0;
            match replica.progress.stalled() {
                Some(it) if !was_stalled => {
                    tracing::warn!(shard, waits_for = %it.wait, detail = it.detail, "this replica is stalled");
                }
                None if was_stalled => tracing::info!(shard, "this replica is no longer stalled"),
                Some(_) | None => {}
            }
            // A follower's repair task reports its bad blocks.
            let is_unfit =
                replica.progress.stalled().is_some() || (replica.is_leader() && replica.is_unfit());
            let id = replica.id();
            let reports = replica.group_mut().reports_mut();
            reports.record(id, is_unfit, now);
            reports.expire(now);
        }
    }

    fn limit_logs(&self, serving: &mut Serving) {
        let excess = |replica: &Replica| match replica.progress.stalled() {
            Some(_) => (
                replica.store().overdue_log_bytes(replica.engine_shard()),
                replica.raft().last_index().0.saturating_sub(replica.applied().0),
            ),
            None => (0, 0),
        };
        let (bytes, entries) =
            serving.replicas.values().map(excess).fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        let bytes_max = LOG_SEGMENTS_MAX * self.node.config().segment_bytes;
        for replica in serving.replicas.values_mut() {
            let (own_bytes, own_entries) = excess(replica);
            let pins_garbage =
                || replica.store().backlog().level_of(BacklogCause::Garbage) > GARBAGE_LEVEL_MAX;
            replica.progress.is_log_full = (own_bytes > 0 && (bytes > bytes_max || pins_garbage()))
                || (own_entries > 0 && entries > UNAPPLIED_MAX);
        }
    }

    fn plan_probes(
        self: &Rc<Self>,
        serving: &Serving,
        before: &Probing,
        probes: &mut Vec<OwnedFuture<()>>,
    ) -> Probing {
        let mut probing = Probing::new();
        for replica in serving.replicas.values() {
            let (id, is_leader) = (replica.id(), replica.is_leader());
            if replica.group().reports().is_unfit(id) {
                let samples = before.get(&id).filter(|it| it.0 == is_leader).map_or(0, |it| it.1 + 1);
                probing.insert(id, (is_leader, samples));
                // A leader with a bad block first gets one interval in which to repair itself.
                let delay = u32::from(replica.progress.stalled().is_none());
                if samples % SAMPLES_PER_PROBE == delay {
                    probes.push(self.clone().probe(replica, samples / SAMPLES_PER_PROBE));
                }
            } else if before.contains_key(&id) {
                probes.push(self.clone().probe(replica, 0));
            }
        }
        probing
    }

    /// Reports the replica's condition to the other voters. `attempts` earlier probes have not ended its leadership.
    fn probe(self: Rc<Self>, replica: &Replica, attempts: u32) -> OwnedFuture<()> {
        let (shard, id) = (replica.shard(), replica.id());
        let voters: Vec<_> = replica.raft().configuration().all_voters().filter(|to| *to != id).collect();
        let repair =
            v1::RepairRequest { sender: id.0, is_sender_damaged: replica.is_unfit(), ..Default::default() };
        let request = v1::FetchValue { shard: shard.0, repair: Some(repair), ..Default::default() };
        Box::pin(async move {
            let ask = async |to: &ReplicaId| {
                let reply = self.peers.request(node_of(*to).0, shard, &request, SAMPLE_INTERVAL).await;
                Some((*to, reply.ok()?.repair?))
            };
            let replies: Vec<_> = join_all(voters.iter().map(ask)).await.into_iter().flatten().collect();
            self.replicas.with_replica(shard, |replica| {
                if replica.id() == id && replica.is_unfit() {
                    self.hand_over(replica, &replies, attempts);
                }
            });
        })
    }

    /// Finds the voters that would do better, and passes the leadership to one of them.
    fn hand_over(&self, replica: &mut Replica, replies: &[(ReplicaId, v1::RepairReply)], attempts: u32) {
        let has_only_log = replica.lifecycle().has_only_log;
        let applied = if has_only_log { 0 } else { replica.applied().0 };
        let needs_repair = has_only_log || replica.health().stall().is_some();
        let is_waiting = needs_repair || replica.progress.is_waiting();
        // A repair needs the replica that has applied the most as the leader. Otherwise, an unfit successor is a last
        // resort: replicas whose disks are all very slow overtake each other in turns.
        let accepts_unfit = needs_repair || replica.progress.has_waited_long();
        let (mut fit, mut unfit) = (Vec::new(), Vec::new());
        for (to, reply) in replies.iter().filter(|(_, reply)| !is_waiting || reply.applied_index > applied) {
            if !reply.has_damage && !reply.is_stalled && !replica.group().reports().is_unfit(*to) {
                fit.push(*to);
            } else if accepts_unfit {
                unfit.push(*to);
            }
        }
        replica.progress.has_fit_peer = !fit.is_empty();
        // The operator's drop of lost keys must finish on the replica where it began.
        if !replica.is_leader() || replica.damage.is_dropping {
            return;
        }
        let (now, shard) = (raft_time(self.runtime.now()), replica.shard());
        if attempts >= TRANSFERS_MAX && replica.raft().configuration().is_quorum(|id| fit.contains(&id)) {
            return replica.raft_mut().abdicate(now);
        }
        let mut successors = if fit.is_empty() { unfit } else { fit };
        successors.retain(|to| replica.group().is_caught_up(*to));
        // Equal successors take turns, by shard and by attempt.
        let turn = (shard.0 as usize + attempts as usize).checked_rem(successors.len()).unwrap_or(0);
        successors.rotate_left(turn);
        let rank = |to: &ReplicaId| {
            let node = node_of(*to).0;
            (!self.peers.space_of(node, shard).is_ample(), self.peers.successor_rank(node))
        };
        if let Some(to) = successors.into_iter().min_by_key(rank)
            && replica.raft_mut().transfer_leadership(now, to).is_ok()
        {
            let waits_for = replica.progress.stalled().map_or(Wait::Repair, |it| it.wait);
            tracing::info!(shard = shard.0, to = to.0, %waits_for, "handing over to a fitter replica");
        }
    }
}

fn has_read_fault(serving: &Serving) -> bool {
    serving
        .replicas
        .values()
        .any(|replica| replica.progress.stalled().is_some_and(|it| it.wait == Wait::Read))
}
