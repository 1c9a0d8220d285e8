//! The timer of one core. It drives the Raft timeouts of all replicas, expires waiting requests, and tells the
//! replicas about peers that have failed.

use std::rc::Rc;
use std::time::Duration;

use krita_node_limits::governor::Resource;
use krita_node_limits::tenant::Tenant;
use krita_node_request::core_messages::CoreMessage;
use krita_node_shard::handles::Serving;
use krita_node_shard::peers::PeerCore;
use krita_node_shard::replica::{Replica, raft_time};
use krita_raft::{ReplicaId, Time};
use krita_runtime::Instant;

use crate::event_loop::Core;

/// How often the deadlines of waiting requests are checked.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(50);

impl Core {
    /// Ticks the replicas until the node begins to shut down. It never waits for a disk.
    pub(crate) async fn tick(self: Rc<Self>) {
        let mut expire_at = self.runtime.now();
        let mut is_any_awake = true;
        while !self.lifecycle.is_ending() {
            let heartbeat = self.replication.timing.current().heartbeat_interval;
            let interval = (heartbeat / 4).clamp(Duration::from_millis(5), Duration::from_millis(50));
            // Quiescent groups need no short ticks.
            self.runtime.sleep(if is_any_awake { interval } else { 2 * interval }).await;
            let now = self.runtime.now();
            let is_expire_due = now >= expire_at;
            if is_expire_due {
                expire_at = now + EXPIRE_INTERVAL;
            }
            is_any_awake = self.tick_replicas(now, is_expire_due);
            if self.lifecycle.is_stopping() {
                return;
            }
            if is_expire_due {
                self.share_leaders();
                for (owner, count) in self.memory.take_rejections() {
                    (0..count).for_each(|_| {
                        self.governor.record_rejection(Resource::Memory, Tenant::from_wire(owner))
                    });
                }
                self.mesh.report_abandoned();
                if self.meta.is_held() {
                    continue;
                }
                self.stages.records.tick(now);
                self.transfers.tick(&self.host());
                self.transfer_driver.tick(&self.host());
                self.maintenance.adjust(&[
                    ("expiry", self.sweeper.backlog()),
                    ("idempotency", self.stages.records.backlog()),
                    ("transfers", self.transfers.backlog()),
                ]);
                self.hash_tags.tick();
                self.queues.service.tick(now);
                self.cluster.metadata.tag_driver().tick(&self.host());
            }
        }
    }

    /// Ticks once. Returns false if all groups are quiescent.
    pub(crate) fn tick_replicas(&self, now: Instant, is_expire_due: bool) -> bool {
        if self.peers.is_refresh_due(now) {
            self.refresh_links(now);
        }
        let news = self.peers.tick(now);
        if self.clock.is_due(now) {
            self.clock.adjust(&self.peers, &self.replicas);
        }
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return false };
        let mut superseded = Vec::new();
        let mut is_any_awake = false;
        let mut has_transactions = false;
        let is_live = |replica: &Replica| !replica.lifecycle().is_removing() && !replica.lifecycle().is_held;
        for replica in serving.replicas.values_mut().filter(|replica| is_live(replica)) {
            let next_tick = replica.raft().next_tick();
            has_transactions |= replica.machine().has_transactions();
            is_any_awake |= next_tick != Time::NEVER;
            if next_tick <= raft_time(now) {
                replica.raft_mut().tick(raft_time(now));
                self.replicas.mark_dirty(replica);
            }
            if is_expire_due {
                replica.expire(now);
                if replica.has_regained_memory() {
                    self.replicas.mark_dirty(replica);
                }
            }
            if replica.lifecycle().is_install_superseded() {
                superseded.push(replica.shard());
            }
        }
        for lost in &news.lost {
            self.for_each_member_on(serving, *lost, |replica, id| {
                replica.raft_mut().peer_unreachable(raft_time(now), id)
            });
        }
        // The oldest release ignores the promise in a burst, and a held node's peers may run it.
        for refusing in news.unreachable.iter().filter(|_| !self.meta.is_held()) {
            self.for_each_member_on(serving, *refusing, |replica, id| {
                replica.raft_mut().suspect_crash(raft_time(now), id, self.peers.own_promise())
            });
        }
        for silent in &news.silent {
            // A quiescent group would not notice by itself that its leader is gone.
            self.for_each_member_on(serving, *silent, |replica, id| {
                replica.raft_mut().peer_core_died(raft_time(now), id)
            });
        }
        drop(guard);
        self.transactions.tick(has_transactions, &news.lost);
        if is_expire_due {
            self.sweeper.tick(now);
            self.indexer.tick();
            self.unique.tick(&self.transactions.host);
            self.views.expire(now, self.running.config().snapshot_ttl);
        }
        if is_expire_due || !superseded.is_empty() {
            self.replication.snapshot_receiver.abort_stale(now, &superseded);
        }
        is_any_awake
    }

    /// Handles the restart of a peer's core, which has lost its leaderships and its snapshot transfers.
    pub(crate) fn on_peer_restart(&self, peer: PeerCore) {
        let now = raft_time(self.runtime.now());
        let mut orphaned = Vec::new();
        if let Some(serving) = self.replicas.serving_mut().as_mut() {
            self.for_each_member_on(serving, peer, |replica, id| {
                replica.raft_mut().peer_core_died(now, id);
                if replica.lifecycle().snapshot_sender() == Some(id) {
                    orphaned.push(replica.shard());
                }
            });
        }
        self.replication.snapshot_receiver.abort_shards(&orphaned);
    }

    /// Tells the other cores which nodes lead this core's shards, if that has changed.
    fn share_leaders(&self) {
        let guard = self.replicas.serving();
        let Some(serving) = guard.as_ref().filter(|_| self.mesh.cores() > 1) else { return };
        let leaders = || {
            let live = serving.replicas.values().filter(|replica| !replica.lifecycle().is_removing());
            live.map(|replica| (replica.shard(), replica.group().leader_node()))
        };
        if let Some(row) = self.leader_links.table.update_own(self.runtime.core(), leaders) {
            self.mesh.broadcast(|| CoreMessage::Leaders(row.clone()));
        }
    }

    /// Tells the links which groups this core has, and passes a new summary of core 0 to the other cores.
    fn refresh_links(&self, now: Instant) {
        let guard = self.replicas.serving();
        let replicas = guard.iter().flat_map(|serving| serving.replicas.values());
        let live = replicas.filter(|replica| !replica.lifecycle().is_removing());
        let groups = live.map(|replica| (replica.shard(), replica.group().relations()));
        if let Some(summary) = self.peers.refresh(now, groups) {
            self.mesh.broadcast(|| CoreMessage::PeerSummary(summary.clone()));
        }
    }

    /// Calls `report` for each replica whose group has a member on the peer's core, and passes that member. A shard is
    /// also included if it is unknown which of the peer's cores owns it.
    fn for_each_member_on(
        &self,
        serving: &mut Serving,
        peer: PeerCore,
        mut report: impl FnMut(&mut Replica, ReplicaId),
    ) {
        for replica in serving.replicas.values_mut() {
            let owner = self.peers.core_of_shard(peer.node_number, replica.shard());
            if owner.is_some_and(|owner| owner != peer.core) {
                continue;
            }
            if let Some(id) = replica.group().member_on(peer.node_number) {
                report(replica, id);
                self.replicas.mark_dirty(replica);
            }
        }
    }
}
