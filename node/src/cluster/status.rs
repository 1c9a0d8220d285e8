//! A node's status: its own state over all cores, and the cluster as it sees it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use krita_proto::frame::FrameKind;
use krita_proto::{condition, v1};
use krita_raft::RoleKind;
use krita_runtime::{CoreId, Runtime, TaskClass, timeout};
use prost::Message;

use crate::base::failure::Failure;
use crate::context::Serving;
use crate::context::messages::{CoreMessage, NodeRequest};
use crate::core::Core;
use crate::meta::META_SHARD;
use crate::peers::cluster::Cluster;
use crate::replica::Replica;
use crate::replica::responder::{ReplySink, Responder};
use crate::replication::copies::{copies, under_replicated};
use crate::requests::router::MeshSink;

/// How long the cores of one node have to answer each other.
const CORE_TIMEOUT: Duration = Duration::from_secs(1);

/// How often the node looks whether it has a quorum, and how often it says so while it has none.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WATCH_LOG_EVERY: u32 = 5;

/// Spans of shards that a line of the log names.
const SPANS_MAX: usize = 64;

/// Someone on this core waits for the answer.
struct LocalSink(std::cell::RefCell<Option<oneshot::Sender<(FrameKind, Bytes)>>>);

impl ReplySink for LocalSink {
    fn reply(&self, _: u64, kind: FrameKind, body: Bytes) {
        if let Some(sender) = self.0.borrow_mut().take() {
            // Whoever asked may have given up.
            let _ = sender.send((kind, body));
        }
    }
}

impl<R: Runtime> Core<R> {
    /// Answers a request on the node: here if this is core 0, else through it.
    pub(crate) fn answer_node_request(self: &Rc<Self>, request: NodeRequest, responder: Responder) {
        if self.node.is_first_core() {
            return self.answer_here(request, responder);
        }
        self.pass_node_request(CoreId(0), request, responder);
    }

    fn pass_node_request(self: &Rc<Self>, to: CoreId, request: NodeRequest, responder: Responder) {
        let Some(ticket) = self.mesh.issue_ticket(responder) else { return };
        let from = self.runtime.core();
        let message = CoreMessage::NodeRequest { from, ticket, request: Box::new(request) };
        self.mesh.send(to, message);
    }

    /// A request of another core, on the node or on this core's part of it.
    pub(crate) fn on_node_request_from_core(
        self: &Rc<Self>,
        from: CoreId,
        ticket: u64,
        request: NodeRequest,
    ) {
        let sink = Rc::new(MeshSink { core: self.clone(), to: from });
        self.answer_here(request, Responder::new(sink, ticket, false));
    }

    fn answer_here(self: &Rc<Self>, request: NodeRequest, responder: Responder) {
        match request {
            NodeRequest::Identify => self.answer_identify(responder),
            NodeRequest::Form { from, form } => self.answer_form(*from, *form, responder),
            NodeRequest::Join { from, join } => self.answer_join(&from, *join, responder),
            NodeRequest::CoreStatus { shards } => responder.message(&self.core_status(shards)),
            NodeRequest::CoreMetrics { shards } => self.answer_core_metrics(shards, responder),
            NodeRequest::CoreReadiness => {
                // Any frame kind other than an error will do between cores.
                responder.body(FrameKind::NodeStatusReply, self.core_readiness().encode_to_vec().into());
            }
            NodeRequest::Order(order) => match self.obey(*order) {
                Ok(()) => responder.message(&v1::NodeOrderReply::default()),
                Err(failure) => responder.fail(&failure),
            },
            NodeRequest::CoreCompact(request) => super::compaction::on_core(self, &request, responder),
            NodeRequest::CoreScrub if !self.replicas.is_serving() => {
                responder.fail(&self.replicas.not_serving())
            }
            NodeRequest::CoreScrub => responder.message(&self.begin_scrub()),
            NodeRequest::Scrub => {
                let core = self.clone();
                self.runtime.spawn(TaskClass::Foreground, "scrub", async move {
                    match core.begin_scrub_everywhere().await {
                        Ok(reply) => responder.message(&reply),
                        Err(failure) => responder.fail(&failure),
                    }
                });
            }
            NodeRequest::CoreLeaders => responder.message(&self.core_leaders()),
            NodeRequest::NodeStatus { shards, sees_keys } => {
                let core = self.clone();
                self.runtime.spawn(TaskClass::Foreground, "node-status", async move {
                    let mut status = core.node_status(shards).await;
                    if !sees_keys {
                        status.hot_keys.clear();
                        status.slow_requests.iter_mut().for_each(|slow| slow.key.clear());
                    }
                    responder.message(&status);
                });
            }
        }
    }

    /// Answers with the members and where each shard is led, as far as this node knows.
    pub(crate) fn answer_cluster_status(self: &Rc<Self>, responder: Responder) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "cluster-status", async move {
            match core.cluster_status().await {
                Ok(reply) => responder.message(&reply),
                Err(failure) => responder.fail(&failure),
            }
        });
    }

    async fn cluster_status(self: &Rc<Self>) -> Result<v1::ClusterStatusReply, Failure> {
        let cluster = self.replicas.serving().as_ref().map(|serving| serving.cluster.clone());
        let cluster: Arc<Cluster> = cluster.ok_or_else(|| self.replicas.not_serving())?;
        let mut leaders: BTreeMap<u32, u32> = BTreeMap::new();
        for core in 0..self.mesh.cores() {
            let part: Option<v1::ClusterStatusReply> =
                self.ask_core(CoreId(core), NodeRequest::CoreLeaders).await;
            let places = part.map(|part| part.shards).unwrap_or_default();
            leaders.extend(places.into_iter().map(|place| (place.shard, place.leader_node)));
        }
        let shards = (1..=cluster.shard_count()).map(|shard| {
            let leader_node = leaders.get(&shard).copied().unwrap_or(0);
            let leader_core = match leader_node == cluster.node_number {
                true => cluster.core_of(shard).map(|core| core.0),
                false => self.peers.core_of_shard(leader_node, shard),
            };
            v1::ShardPlace {
                shard,
                nodes: cluster.voting_nodes(shard),
                leader_node,
                leader_core_plus_one: leader_core.map_or(0, |core| u32::from(core) + 1),
            }
        });
        Ok(v1::ClusterStatusReply {
            cluster_name: cluster.record.cluster_name.clone(),
            cluster_id: cluster.record.cluster_id.to_bytes(),
            epoch: cluster.epoch(),
            members: cluster.members().map(|member| v1::Member::from(&member)).collect(),
            shards: shards.collect(),
            log_time_ms: self.clock.now_ms(),
            sightings: self.sightings(&cluster),
        })
    }

    /// This core's part of the shard map.
    fn core_leaders(&self) -> v1::ClusterStatusReply {
        let guard = self.replicas.serving();
        let replicas = guard.as_ref().map(|serving| serving.replicas.values()).into_iter().flatten();
        let shards = replicas.map(|replica| v1::ShardPlace {
            shard: replica.shard,
            leader_node: replica.leader_node().unwrap_or(0),
            ..Default::default()
        });
        v1::ClusterStatusReply { shards: shards.collect(), ..Default::default() }
    }

    /// The node's state, all cores together.
    async fn node_status(self: &Rc<Self>, shards: bool) -> v1::NodeStatusReply {
        let (mut whole, mut has_opened_all) = (self.core_status(shards), true);
        for core in (0..self.mesh.cores()).map(CoreId).filter(|core| *core != self.runtime.core()) {
            let part: Option<v1::NodeStatusReply> =
                self.ask_core(core, NodeRequest::CoreStatus { shards }).await;
            let Some(part) = part else {
                whole.problems.push(condition::silent(core));
                continue;
            };
            if part.state != condition::SERVING {
                whole.problems.push(condition::not_open(core));
                has_opened_all = false;
            }
            whole.shards_total += part.shards_total;
            whole.shards_led += part.shards_led;
            whole.shards_with_leader += part.shards_with_leader;
            whole.shards_under_replicated += part.shards_under_replicated;
            whole.shards.extend(part.shards);
            whole.slow_requests.extend(part.slow_requests);
            whole.hot_keys.extend(part.hot_keys);
            whole.problems.extend(part.problems);
            whole.storage = Some(add_storage(whole.storage.unwrap_or_default(), part.storage));
        }
        if let Some(serving) = self.replicas.serving().as_ref() {
            whole.sightings = self.sightings(&serving.cluster);
            whole.problems.extend(self.gossip_problems());
        }
        let config = self.running.status();
        if !config.refused.is_empty() {
            whole.problems.push(format!("cannot reload the configuration: {}", config.refused));
        }
        if self.running.certificate_expiry().is_some_and(|at| at <= self.runtime.wall_clock().0 / 1_000) {
            whole.problems.push("the TLS certificate or one of its CAs has expired: renew it".to_owned());
        }
        whole.config = Some(config);
        whole.shards.sort_by_key(|shard| shard.shard);
        // Every core sees the same trouble with a peer.
        whole.problems.sort();
        whole.problems.dedup();
        whole.state = self.state_text(&whole, has_opened_all);
        whole
    }

    fn state_text(&self, whole: &v1::NodeStatusReply, has_opened_all: bool) -> String {
        let forming = self.replicas.status().state.clone();
        if forming != condition::SERVING {
            return forming;
        }
        if self.lifecycle.is_stopping() {
            return "stopping".to_owned();
        }
        if !has_opened_all {
            return format!("{}, not all cores have opened their logs", condition::ELECTING);
        }
        if whole.shards_with_leader == whole.shards_total {
            return condition::SERVING.to_owned();
        }
        let reached = 1 + whole.peers.iter().filter(|peer| peer.connected).count();
        let members = whole.peers.len() + 1;
        match reached * 2 > members {
            true => {
                let (done, total) = (whole.shards_with_leader, whole.shards_total);
                format!("{}, {done}/{total} done", condition::ELECTING)
            }
            false => format!("{} {reached}/{members}", condition::WAITING),
        }
    }

    /// This core's part of the node's state.
    fn core_status(&self, shards: bool) -> v1::NodeStatusReply {
        let guard = self.replicas.serving();
        let mut reply = v1::NodeStatusReply {
            node: Some(self.node.bare_identity()),
            cluster_name: self.node.config().cluster_name.clone(),
            state: self.replicas.status().state.clone(),
            cores: u32::from(self.mesh.cores()),
            uptime_ms: self.runtime.now().since(self.node.started_at()).as_millis() as u64,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Default::default()
        };
        let Some(serving) = guard.as_ref() else {
            reply.problems = self.replicas.status().problems.clone();
            return reply;
        };
        if shards {
            (reply.slow_requests, reply.hot_keys) = self.metrics.noteworthy();
        }
        reply.node = Some(serving.cluster.identity());
        reply.peers = serving.cluster.others().map(|member| self.peer_status(&member)).collect();
        let cut_off = reply.peers.iter().filter(|peer| !peer.connected);
        reply.problems =
            cut_off.map(|peer| format!("{}{}", condition::cut_off(peer), peer.problem)).collect();
        if self.peers.own_room().is_full() {
            reply.problems.push("the disk is full: puts are rejected".to_owned());
        }
        reply.problems.extend(self.startup_problems(serving));
        reply.problems.extend(self.counters.losses.borrow().iter().cloned());
        let storage = self.storage_status(serving);
        if storage.log_write_waits_ms >= DISK_HANGS_AFTER_MS {
            let seconds = storage.log_write_waits_ms / 1_000;
            reply.problems.push(format!("a disk write has been stalled for {seconds} s"));
        }
        reply.storage = Some(storage);
        reply.shards_under_replicated = under_replicated(&self.peers, &self.meta.gossip_view(), serving);
        let now = self.runtime.now();
        for replica in serving.replicas.values() {
            // Who counts shards means those that hold data.
            if replica.shard != META_SHARD.0 {
                reply.shards_total += 1;
                reply.shards_led += u32::from(replica.is_leader());
                // One that is not in its group, or not yet, has none to miss.
                let is_voter = replica.raft.configuration().is_voter(replica.id);
                reply.shards_with_leader += u32::from(replica.is_led(now) || !is_voter);
            }
            reply.problems.extend(replica.lifecycle().stop_reason().map(str::to_owned));
            reply.problems.extend(replica.suspect_problem());
            if shards {
                reply.shards.push(self.shard_status(&serving.cluster, replica));
            }
        }
        reply
    }

    fn storage_status(&self, serving: &Serving<R>) -> v1::StorageStatus {
        let room = self.peers.own_room();
        let mut status = v1::StorageStatus {
            free_bytes: room.free_bytes,
            full: room.is_full(),
            values_repaired: self.counters.values_repaired.get(),
            divergences: self.counters.divergences.get(),
            shards_suspect: serving
                .replicas
                .values()
                .map(|replica| u32::from(replica.lifecycle().is_suspect()))
                .sum(),
            ..Default::default()
        };
        for log in &serving.logs {
            let statistics = log.store.statistics();
            status.logs_scrubbing += u32::from(log.scrub.is_running.get());
            status.scrub_passes += statistics.scrub_passes;
            status.scrub_bytes += statistics.scrub_bytes;
            status.damages += statistics.damages;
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

    fn peer_status(&self, member: &crate::identity::Member) -> v1::PeerStatus {
        let state = self.peers.link_state(member.number);
        v1::PeerStatus {
            node_number: member.number,
            node_id: member.node_id.clone(),
            address: member.address.clone(),
            connected: self.peers.is_connected(member.number),
            problem: state.problem,
        }
    }

    fn shard_status(&self, cluster: &Cluster, replica: &Replica<R>) -> v1::ShardStatus {
        let status = replica.raft.status();
        let copies = copies(&self.peers, &self.meta.gossip_view(), cluster, replica).unwrap_or_default();
        let checkpoint = replica.store.checkpoint_meta(replica.engine_shard());
        v1::ShardStatus {
            shard: replica.shard,
            core: u32::from(self.runtime.core().0),
            role: match status.role {
                RoleKind::Follower => "follower",
                RoleKind::PreCandidate => "pre-candidate",
                RoleKind::Candidate => "candidate",
                RoleKind::Leader => "leader",
            }
            .to_owned(),
            term: status.term.0,
            leader_node: replica.leader_node().unwrap_or(0),
            first_index: status.first.0,
            last_index: status.last.0,
            commit_index: status.commit.0,
            applied_index: replica.applied.0,
            checkpoint_index: checkpoint.map_or(0, |meta| meta.applied.0),
            state_hash: replica.machine.state_hash(),
            keys: replica.store.keys_estimate(replica.engine_shard()),
            last_term: status.last_term.0,
            replica_id: replica.id.0,
            suspect: status.suspect.is_some(),
            copies: copies.current,
            copies_wanted: copies.wanted,
            needed_nodes: copies.needed_nodes,
        }
    }

    /// Asks a core of this node, this one included. `None` if it does not answer in time.
    pub(crate) async fn ask_core<M: Message + Default>(
        self: &Rc<Self>,
        core: CoreId,
        request: NodeRequest,
    ) -> Option<M> {
        let (sender, receiver) = oneshot::channel();
        let sink = Rc::new(LocalSink(std::cell::RefCell::new(Some(sender))));
        let responder = Responder::new(sink, 0, false);
        match core == self.runtime.core() {
            true => self.answer_here(request, responder),
            false => self.pass_node_request(core, request, responder),
        }
        let (kind, body) = timeout(&self.runtime, CORE_TIMEOUT, receiver).await.ok()?.ok()?;
        if kind == FrameKind::Error {
            return None;
        }
        M::decode(body).ok()
    }

    /// Says in the log when the node serves and which shards it leads; and when it lacks a quorum, with whom it cannot
    /// talk, until it has one again.
    pub(crate) async fn watch_quorum(self: Rc<Self>) {
        let (mut last, mut rounds, mut led) = (String::new(), 0, 0);
        let mut hint = Some(&self.node.input().hint).filter(|hint| !hint.is_empty());
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(WATCH_INTERVAL).await;
            let status = self.node_status(false).await;
            self.tell_vitals(&status);
            rounds = if status.state == last { rounds + 1 } else { 0 };
            if status.state == condition::SERVING {
                if rounds == 0 || status.shards_led != led {
                    self.tell_leaderships().await;
                }
                if rounds == 0 {
                    let (node, address) =
                        (&self.node.identity().node_id, &self.node.config().advertised_address);
                    let address = address.replace("127.0.0.1:", "localhost:");
                    let hint = hint.take().map(|hint| format!("; try: {hint}")).unwrap_or_default();
                    tracing::info!("{node} serves on {address}{hint}");
                }
            } else if rounds == 0 {
                // Every start goes through this; it is worth a warning only if it lasts.
                tracing::info!(problems = ?status.problems, "{}", status.state);
            } else if rounds % WATCH_LOG_EVERY == 0 {
                tracing::warn!(problems = ?status.problems, "{}", status.state);
            }
            (last, led) = (status.state, status.shards_led);
        }
    }

    /// One line for all shards: a node may lead hundreds.
    async fn tell_leaderships(self: &Rc<Self>) {
        let status = self.node_status(true).await;
        let of_data = status.shards.iter().filter(|shard| shard.shard != META_SHARD.0);
        let led: Vec<u32> = of_data.filter(|it| it.role == "leader").map(|it| it.shard).collect();
        let which = if led.is_empty() { String::new() } else { format!(": {}", spans(&led)) };
        tracing::info!("leads {} of {} shards{which}", led.len(), status.shards_total);
    }

    /// Begins a pass on all cores of this node. Fails if any core did not begin one.
    async fn begin_scrub_everywhere(self: &Rc<Self>) -> Result<v1::ScrubReply, Failure> {
        let mut result = Ok(v1::ScrubReply {});
        for core in (0..self.mesh.cores()).map(CoreId) {
            let begun: Option<v1::ScrubReply> = self.ask_core(core, NodeRequest::CoreScrub).await;
            if begun.is_none() {
                let message = format!("cannot scrub {core}: it has not opened its logs, or did not respond");
                result = Err(Failure::not_ready(message));
            }
        }
        result
    }
}

/// Ascending numbers as people write them: `1 to 4, 7`. Of many spans only the first are named.
fn spans(numbers: &[u32]) -> String {
    let runs: Vec<&[u32]> = numbers.chunk_by(|one, next| one + 1 == *next).collect();
    let text = |run: &&[u32]| match run {
        [only] => only.to_string(),
        [first, .., last] => format!("{first} to {last}"),
        [] => String::new(),
    };
    let mut texts: Vec<String> = runs.iter().take(SPANS_MAX).map(text).collect();
    if runs.len() > SPANS_MAX {
        texts.push("...".to_owned());
    }
    texts.join(", ")
}

/// A write that the disk has not answered for this long is a problem.
pub(crate) const DISK_HANGS_AFTER_MS: u64 = 2_000;

/// What two cores of one node hold, together.
fn add_storage(one: v1::StorageStatus, other: Option<v1::StorageStatus>) -> v1::StorageStatus {
    let Some(other) = other else { return one };
    v1::StorageStatus {
        // One file system.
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
    fn numbers_in_a_row_are_one_span() {
        assert_eq!(spans(&[]), "");
        assert_eq!(spans(&[1, 2, 3, 7, 9, 10]), "1 to 3, 7, 9 to 10");
        let odd: Vec<u32> = (0..1000).map(|number| 2 * number + 1).collect();
        assert!(spans(&odd).ends_with("125, 127, ..."));
    }
}
