//! Builds the responses to `NodeStatus` and `ClusterStatus`. Every core reports on its own replicas and logs, and the
//! core that serves the request merges those parts.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_limits::governor::Governor;
use krita_node_metadata::identity::Member;
use krita_node_metadata::planner::{explain, factor, preconditions};
use krita_node_metadata::{META_SHARD, MetaState, NodeNumber, ShardNumber};
use krita_node_request::core_messages::NodeRequest;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::{Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet, Serving};
use krita_node_shard::peers::Peers;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::idempotency_records::record_bytes;
use krita_node_shard::replica::source::Counters;
use krita_node_shard::replication::copies::{Copies, copies, follower_copies, under_replicated};
use krita_node_time::clock::milliseconds;
use krita_proto::ordering::SortCold as _;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::waits::WAITS_MAX;
use krita_proto::{condition, v1};
use krita_raft::RoleKind;
use krita_runtime::{CoreId, Runtime};

use crate::diagnostics::diagnostics;
use crate::host::CoreRequests;
use crate::meta_leader::health::is_in_contact;
use crate::overload;
use crate::readiness::ReadinessCheck;

/// A disk is stalled if a write has been in flight for this long.
pub(super) const DISK_STALL_MS: u64 = 2_000;

pub struct StatusReporter {
    runtime: Runtime,
    cores: u16,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    clock: Rc<LogClock>,
    meta: Rc<MetaView>,
    running: Rc<RunningConfig>,
    peers: Rc<Peers>,
    counters: Rc<Counters>,
    metrics: Rc<CoreMetrics>,
    governor: Rc<Governor>,
    readiness: Rc<ReadinessCheck>,
}

impl StatusReporter {
    pub fn new(handles: &Handles<'_>, readiness: Rc<ReadinessCheck>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            cores: handles.mesh.cores(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            running: handles.running.clone(),
            peers: handles.peers.clone(),
            counters: handles.counters.clone(),
            metrics: handles.metrics.clone(),
            governor: handles.governor.clone(),
            readiness,
        }
    }

    /// The members and the leader of each shard, as far as this node knows them.
    pub async fn cluster_status(&self, cores: &impl CoreRequests) -> Result<v1::ClusterStatusReply, Failure> {
        let cluster = self.replicas.cluster().ok_or_else(|| self.replicas.not_serving())?;
        let mut leaders: BTreeMap<u32, u32> = BTreeMap::new();
        for core in (0..self.cores).map(CoreId) {
            let part: Option<v1::ClusterStatusReply> = cores.query_core(core, NodeRequest::CoreLeaders).await;
            let places = part.map(|part| part.shards).unwrap_or_default();
            leaders.extend(places.into_iter().map(|place| (place.shard, place.leader_node)));
        }
        let place_of = |shard: ShardNumber| {
            let leader_node = leaders.get(&shard.0).copied().unwrap_or(0);
            let leader_core = match leader_node == cluster.node_number {
                true => cluster.core_of(shard).map(|core| core.0),
                false => self.peers.core_of_shard(leader_node, shard),
            };
            v1::ShardPlace {
                shard: shard.0,
                nodes: cluster.voting_nodes(shard),
                leader_node,
                leader_core_plus_one: leader_core.map_or(0, |core| u32::from(core) + 1),
            }
        };
        let (shards, ranges) = places(cluster.ring(), place_of);
        let data_shards = cluster.state.map().shards().filter(|(number, _)| *number != META_SHARD);
        let empty = data_shards.filter(|(_, shard)| shard.arc_start.is_none());
        Ok(v1::ClusterStatusReply {
            cluster_name: cluster.record.cluster_name.clone(),
            cluster_id: cluster.record.cluster_id.to_bytes(),
            epoch: cluster.epoch(),
            members: cluster.members().map(|member| v1::Member::from(&member)).collect(),
            shards,
            log_time_ms: self.clock.now_ms(),
            sightings: self.sightings(&cluster),
            ranges,
            // The state is older while shard 0 is replayed, and clients refuse an old version.
            feature_version: cluster.state.feature.max(self.meta.feature()),
            hash_tags: cluster.ring().placement().uses_tags(),
            empty_shards: empty.map(|(number, _)| place_of(number)).collect(),
        })
    }

    /// The state of every node according to gossip.
    pub fn sightings(&self, cluster: &Cluster) -> Vec<v1::NodeSighting> {
        self.meta.gossip_view().to_wire(self.runtime.now(), cluster)
    }

    /// This core's part of [`Self::cluster_status`]: the leaders of its shards.
    pub fn core_leaders(&self) -> v1::ClusterStatusReply {
        let guard = self.replicas.serving();
        let replicas = guard.iter().flat_map(|serving| serving.replicas.values());
        let shards = replicas.map(|replica| v1::ShardPlace {
            shard: replica.shard().0,
            leader_node: replica.group().leader_node().unwrap_or(0),
            ..Default::default()
        });
        v1::ClusterStatusReply { shards: shards.collect(), ..Default::default() }
    }

    /// The status of all cores together. `shards` adds each replica, the slow requests and the hot keys.
    pub async fn node_status(&self, cores: &impl CoreRequests, shards: bool) -> v1::NodeStatusReply {
        let (mut status, mut has_opened_all) = (self.core_status(shards), true);
        for core in (0..self.cores).map(CoreId).filter(|core| *core != self.runtime.core()) {
            let part: Option<v1::NodeStatusReply> =
                cores.query_core(core, NodeRequest::CoreStatus { shards }).await;
            let Some(part) = part else {
                status.problems.push(condition::silent(core));
                status.condition.get_or_insert_default().reports_all_replicas = false;
                continue;
            };
            if part.state != condition::SERVING {
                status.problems.push(condition::not_open(core));
                has_opened_all = false;
            }
            merge(&mut status, part);
        }
        if let Some(cluster) = self.replicas.cluster() {
            status.sightings = self.sightings(&cluster);
            status.hash_tags = cluster.ring().placement().uses_tags();
            status.replication_factor = factor::present(&cluster.state) as u32;
            status.replication_factor_target = factor::expected(&cluster.state) as u32;
            status.archive = cluster.state.archive.status(self.clock.now_ms());
            status.waits.splice(..0, self.waits(&cluster));
            status.waits.truncate(WAITS_MAX);
            status.problems.extend(cluster.state.restore.problem());
            status.problems.extend(self.clock.problem(&self.peers));
            status.problems.extend(self.meta.gossip_view().problems(self.runtime.now()));
        }
        let config = self.running.status();
        if !config.refused.is_empty() {
            status.problems.push(format!("cannot reload the configuration: {}", config.refused));
        }
        if self.running.certificate_expiry().is_some_and(|at| at <= self.runtime.wall_clock().0 / 1_000) {
            status.problems.push("the TLS certificate or one of its CAs has expired: renew it".to_owned());
        }
        let input = self.node.input();
        let of_key = input.encryption.keys().problem.map(|it| format!("it might not start again: {it}"));
        status.problems.extend(of_key.clone());
        status.problems.extend(input.audit.problem());
        status.config = Some(config);
        status.certificate_expires_ms = self.running.certificate_expiry().unwrap_or(0).saturating_mul(1_000);
        status.metadata_age_ms = self.metadata_age().map_or(u64::MAX, milliseconds);
        status.shards.sort_cold_by_key(|shard| shard.shard);
        // Several cores can report the same problem.
        status.problems.sort();
        status.problems.dedup();
        let (public_state, detailed) = self.state(&status, has_opened_all);
        status.state = detailed.unwrap_or_else(|| public_state.clone());
        let condition = status.condition.get_or_insert_default();
        (condition.public_state, condition.master_key_problem) = (public_state, of_key);
        status
    }

    /// The node's part of a support bundle. With `keys`, its log records may name keys.
    pub fn diagnostics(&self, metrics: String, keys: bool) -> v1::NodeDiagnostics {
        diagnostics(&self.node, &self.meta, &self.running.config(), metrics, keys)
    }

    /// This core's part of [`Self::node_status`].
    pub fn core_status(&self, shards: bool) -> v1::NodeStatusReply {
        let guard = self.replicas.serving();
        let now = self.runtime.now();
        let mut reply = v1::NodeStatusReply {
            node: Some(self.node.bare_identity()),
            cluster_name: self.node.config().cluster_name.clone(),
            state: self.replicas.status().state.clone(),
            cores: u32::from(self.cores),
            uptime_ms: now.since(self.node.started_at()).as_millis() as u64,
            version: self.node.input().build.version.to_owned(),
            condition: Some(v1::NodeCondition {
                reports_all_replicas: self.replicas.status().state == condition::SERVING
                    && !self.lifecycle.is_stopping(),
                removed: self.replicas.status().is_removed,
                ..Default::default()
            }),
            ..Default::default()
        };
        let Some(serving) = guard.as_ref() else {
            reply.problems = self.replicas.status().problems.clone();
            return reply;
        };
        if shards {
            (reply.slow_requests, reply.hot_keys) = self.metrics.noteworthy();
            let state = self.meta.state();
            let token_name =
                |tenant| state.as_ref().map_or("", |it| overload::token_name(it, tenant)).to_owned();
            self.metrics.insights(token_name).add_to(&mut reply);
        }
        reply.node = Some(serving.cluster.identity());
        // Only core 0 has a link to every member.
        if self.node.is_first_core() {
            reply.peers = serving.cluster.others().map(|member| self.peer_status(&member)).collect();
        }
        let disconnected = reply.peers.iter().filter(|peer| !peer.connected);
        for peer in disconnected {
            let reason = if peer.problem.is_empty() { "still connecting" } else { &peer.problem };
            let (node_number, problem) = (peer.node_number, format!("{}{reason}", condition::cut_off(peer)));
            reply.problems.push(problem.clone());
            let condition = reply.condition.get_or_insert_default();
            condition.peer_problems.push(v1::PeerProblem { node_number, problem });
        }
        if self.peers.own_space().is_full() {
            reply.problems.push("the disk is full: puts are rejected".to_owned());
        }
        let impairment = self.peers.health().impairment();
        reply
            .problems
            .extend(impairment.map(|cause| format!("{cause}: other nodes take over its leaderships")));
        reply.problems.extend(self.peers.detours().into_iter().map(|(to, via)| {
            let (name, address) = (to.node_id, to.address);
            format!(
                "the link to {name} at {address} is broken or slow: its traffic goes through {}",
                via.node_id
            )
        }));
        reply.problems.extend(self.readiness.startup_problem(serving));
        reply.problems.extend(self.counters.losses.borrow().iter().cloned());
        // One cause usually affects many shards, so the first stands for all.
        let mut failing = self.replicas.failing_tasks(now);
        failing.dedup_by_key(|task| task.action);
        reply.problems.extend(failing.iter().map(ToString::to_string));
        let storage = self.storage_status(serving);
        if storage.log_write_waits_ms >= DISK_STALL_MS {
            let seconds = storage.log_write_waits_ms / 1_000;
            reply.problems.push(format!("a disk write has been stalled for {seconds} s"));
        }
        if let Some(pressure) = self.governor.statistics().pressure {
            reply.waits.push(overload::wait(&self.node.config().node_id, &serving.cluster.state, pressure));
        }
        reply.storage = Some(storage);
        let gossip = self.meta.gossip_view();
        reply.shards_under_replicated = under_replicated(&self.peers, &gossip, serving);
        for replica in serving.replicas.values() {
            // The counts cover only data shards.
            if replica.shard() != META_SHARD {
                reply.shards_total += 1;
                reply.shards_led += u32::from(replica.is_leader());
                // A replica that is not a voter does not need a leader.
                let is_voter = replica.raft().configuration().is_voter(replica.id());
                reply.shards_with_leader += u32::from(replica.group().is_led(now) || !is_voter);
            }
            reply.problems.extend(replica.lifecycle().stop_reason().map(str::to_owned));
            reply.problems.extend(replica.progress.problem(replica.shard()));
            reply.problems.extend(replica.health().suspect_problem());
            reply.problems.extend(replica.health().damage_problem());
            for problem in
                replica.health().lost_ranges().map(|range| krita_proto::lost_range::problem(&range))
            {
                reply.condition.get_or_insert_default().lost_range_problems.push(problem.clone());
                reply.problems.push(problem);
            }
            reply.problems.extend(replica.transfer.ownership_problem());
            reply.oversized_tags.extend(replica.oversized_tags(serving.cluster.state.settings()));
            if shards {
                let copies = copies(&self.peers, &gossip, &serving.cluster, replica)
                    .unwrap_or_else(|| follower_copies(&self.peers, replica));
                reply.shards.push(shard_status(self.runtime.core(), &serving.cluster.state, replica, copies));
            }
        }
        reply
    }

    /// What the cluster waits for. If shard 0 has no quorum, every other wait depends on that, and is omitted.
    pub(super) fn waits(&self, cluster: &Cluster) -> Vec<v1::ClusterWait> {
        let (now, age) = (self.runtime.now(), self.metadata_age());
        let is_reachable = |node: NodeNumber| {
            node.0 == cluster.node_number
                || (self.peers.is_connected(node.0) && is_in_contact(&self.peers, node, now))
        };
        let waited_ms = milliseconds(age.unwrap_or_else(|| now.since(self.node.started_at())));
        let is_led = age == Some(Duration::ZERO);
        match explain::without_quorum(&cluster.state, is_reachable, waited_ms).filter(|_| !is_led) {
            Some(wait) => vec![wait],
            None => {
                let now_ms = self.clock.now_ms();
                let planned = self.meta.waits().report(&cluster.state, now_ms);
                cluster.state.recorded_waits(now_ms).into_iter().chain(planned).take(WAITS_MAX).collect()
            }
        }
    }

    /// How long this core's replica of shard 0 has been without a leader; `None` if it has never had one.
    fn metadata_age(&self) -> Option<Duration> {
        let now = self.runtime.now();
        self.replicas.inspect(META_SHARD, |replica| match replica.group().is_led(now) {
            true => Some(Duration::ZERO),
            false => replica.group().led_until().map(|until| now.since(until)),
        })?
    }

    /// The state that anyone may see, and the full text if that may name nodes or addresses.
    fn state(&self, status: &v1::NodeStatusReply, has_opened_all: bool) -> (String, Option<String>) {
        let own = self.replicas.status();
        if own.state != condition::SERVING {
            let name = if own.is_removed { "removed" } else { "starting" };
            (name.to_owned(), Some(own.state.clone()))
        } else if self.lifecycle.is_stopping() {
            ("stopping".to_owned(), None)
        } else if self.meta.is_held() {
            ("waiting for an upgrade".to_owned(), Some(self.meta.hold_reason()))
        } else if !has_opened_all {
            (format!("{}, not all cores have opened their logs", condition::ELECTING), None)
        } else {
            (election_state(status), None)
        }
    }

    fn storage_status(&self, serving: &Serving) -> v1::StorageStatus {
        let space = self.peers.own_space();
        let mut status = v1::StorageStatus {
            free_bytes: space.free_bytes,
            full: space.is_full(),
            values_repaired: self.counters.values_repaired.get(),
            logs_scrubbing: self.counters.scrubs_running.get(),
            divergences: self.counters.divergences.get(),
            shards_suspect: serving.replicas.values().filter(|it| is_suspect(it)).count() as u32,
            ..Default::default()
        };
        for log in &serving.logs {
            let statistics = log.store.statistics();
            status.scrub_passes += statistics.scrub_passes;
            status.scrub_bytes += statistics.scrub_bytes;
            status.damages += statistics.corruptions;
            let segments = statistics.segments - statistics.segments_spare;
            status.stored_bytes += segments * self.node.config().segment_bytes + statistics.run_bytes;
            status.logs += 1;
            let now = self.runtime.now();
            status.log_writes_ms += log.write_time(now).as_millis() as u64;
            let waits = log.current_write_time(now);
            status.log_write_waits_ms = status.log_write_waits_ms.max(waits.as_millis() as u64);
        }
        status
    }

    fn peer_status(&self, member: &Member) -> v1::PeerStatus {
        let state = self.peers.link_state(member.number);
        v1::PeerStatus {
            node_number: member.number,
            node_id: member.node_id.clone(),
            address: member.address.clone(),
            connected: self.peers.is_connected(member.number),
            problem: state.problem,
        }
    }
}

/// The placement of each slice and, unless the ring is plain, of each shard. Released clients use the number of slices
/// to hash keys.
fn places(
    ring: &ShardRing,
    place_of: impl Fn(ShardNumber) -> v1::ShardPlace,
) -> (Vec<v1::ShardPlace>, Vec<v1::ShardRange>) {
    let of_slice = |slice: SliceNumber| {
        let first = slice.range(ring.slice_count()).first();
        v1::ShardPlace { shard: slice.0, ..place_of(ring.shard_at(first)) }
    };
    let of_shard = |(shard, range): (ShardNumber, HashRange)| v1::ShardRange {
        hash_range: Some(range.to_wire()),
        place: Some(place_of(shard)),
    };
    let ranges = ring.shards().filter(|_| !ring.is_plain()).map(of_shard).collect();
    (SliceNumber::all(ring.slice_count()).map(of_slice).collect(), ranges)
}

/// The state of a node whose logs are all open.
fn election_state(status: &v1::NodeStatusReply) -> String {
    let (done, total) = (status.shards_with_leader, status.shards_total);
    let reached = 1 + status.peers.iter().filter(|peer| peer.connected).count();
    let members = status.peers.len() + 1;
    if done == total {
        condition::SERVING.to_owned()
    } else if reached * 2 > members {
        format!("{}, {done}/{total} done", condition::ELECTING)
    } else {
        format!("{} {reached}/{members}", condition::WAITING)
    }
}

fn shard_status(core: CoreId, state: &MetaState, replica: &Replica, copies: Copies) -> v1::ShardStatus {
    let status = replica.raft().status();
    let checkpoint = replica.store().checkpoint_meta(replica.engine_shard());
    let load = replica.source().load.rates();
    v1::ShardStatus {
        shard: replica.shard().0,
        core: u32::from(core.0),
        role: match status.role {
            RoleKind::Follower => "follower",
            RoleKind::PreCandidate => "pre-candidate",
            RoleKind::Candidate => "candidate",
            RoleKind::Leader => "leader",
        }
        .to_owned(),
        term: status.term.0,
        leader_node: replica.group().leader_node().unwrap_or(0),
        first_index: status.first.0,
        last_index: status.last.0,
        commit_index: status.commit.0,
        applied_index: replica.applied().0,
        checkpoint_index: checkpoint.map_or(0, |meta| meta.applied.0),
        state_hash: replica.machine().state_hash(),
        keys: replica.state().owned_keys_estimate(),
        last_term: status.last_term.0,
        replica_id: replica.id().0,
        // Callers count every other replica as a copy.
        suspect: status.suspect.is_some() || replica.lifecycle().lacks_state(),
        repair_source: replica.health().repair_source() as i32,
        copies: copies.current,
        copies_wanted: copies.wanted,
        needed_nodes: copies.needed_nodes,
        history_bytes: replica.state().history().map_or(0, |history| history.buckets().bytes()),
        history_floor: replica.state().history().map_or(0, |history| history.floor()),
        recordings: replica.state().history().map_or(0, |history| history.recordings().len() as u32),
        index_bytes: replica.state().index_bytes(),
        data_bytes: data_bytes(replica),
        reads_per_second: load.reads_per_second,
        writes_per_second: load.writes_per_second,
        transfer: replica
            .transfer
            .progress()
            .filter(|_| replica.is_leader())
            .or_else(|| waiting_transfer(state, replica)),
    }
}

/// The progress of a transfer that has not started, because its target lacks replicas.
fn waiting_transfer(state: &MetaState, replica: &Replica) -> Option<v1::TransferProgress> {
    let job = preconditions::job_without_voters(state, replica.shard()).filter(|_| replica.is_leader())?;
    let phase = preconditions::WAITING_FOR_REPLICAS.to_owned();
    Some(v1::TransferProgress { job: job.0, phase, ..Default::default() })
}

/// Whether status and metrics count the replica as suspect.
pub(super) fn is_suspect(replica: &Replica) -> bool {
    replica.lifecycle().is_suspect() || replica.lifecycle().lacks_state()
}

/// The size of the replica's keys, values and idempotency records.
pub(super) fn data_bytes(replica: &Replica) -> u64 {
    replica.store().data_bytes(replica.engine_shard()) + record_bytes(replica.state())
}

/// Adds another core's part to a node's status.
fn merge(status: &mut v1::NodeStatusReply, part: v1::NodeStatusReply) {
    status.shards_total += part.shards_total;
    status.shards_led += part.shards_led;
    status.shards_with_leader += part.shards_with_leader;
    status.shards_under_replicated += part.shards_under_replicated;
    status.oversized_tags.extend(part.oversized_tags);
    status.shards.extend(part.shards);
    status.slow_requests.extend(part.slow_requests);
    status.hot_keys.extend(part.hot_keys);
    if let Some(insights) = part.diagnostics {
        status.diagnostics.get_or_insert_default().config.extend(insights.config);
    }
    status.problems.extend(part.problems);
    status.waits.extend(part.waits);
    let (condition, other) = (status.condition.get_or_insert_default(), part.condition.unwrap_or_default());
    condition.reports_all_replicas &= other.reports_all_replicas;
    condition.removed |= other.removed;
    condition.lost_range_problems.extend(other.lost_range_problems);
    for problem in other.peer_problems {
        if !condition.peer_problems.contains(&problem) {
            condition.peer_problems.push(problem);
        }
    }
    status.storage = Some(merge_storage(status.storage.unwrap_or_default(), part.storage));
}

fn merge_storage(one: v1::StorageStatus, other: Option<v1::StorageStatus>) -> v1::StorageStatus {
    let Some(other) = other else { return one };
    v1::StorageStatus {
        // All cores use the same file system.
        free_bytes: one.free_bytes.min(other.free_bytes),
        full: one.full || other.full,
        logs_scrubbing: one.logs_scrubbing + other.logs_scrubbing,
        scrub_passes: one.scrub_passes + other.scrub_passes,
        scrub_bytes: one.scrub_bytes + other.scrub_bytes,
        damages: one.damages + other.damages,
        values_repaired: one.values_repaired + other.values_repaired,
        divergences: one.divergences + other.divergences,
        shards_suspect: one.shards_suspect + other.shards_suspect,
        stored_bytes: one.stored_bytes + other.stored_bytes,
        logs: one.logs + other.logs,
        log_writes_ms: one.log_writes_ms + other.log_writes_ms,
        log_write_waits_ms: one.log_write_waits_ms.max(other.log_write_waits_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_has_a_row_for_each_slice_and_a_range_for_each_shard() {
        let place = |ShardNumber(shard)| v1::ShardPlace { shard, leader_node: shard, ..Default::default() };
        assert!(places(&ShardRing::plain(4), place).1.is_empty());
        let (slices, ranges) =
            places(&ShardRing::new(4, vec![(0, ShardNumber(7)), (1 << 63, ShardNumber(5))]).unwrap(), place);
        let slices: Vec<_> = slices.iter().map(|row| (row.shard, row.leader_node)).collect();
        assert_eq!(slices, [(1, 7), (2, 7), (3, 5), (4, 5)]);
        let shards: Vec<_> = ranges.into_iter().filter_map(|range| range.place).collect();
        assert_eq!(shards, [7, 5].map(ShardNumber).map(place));
    }
}
