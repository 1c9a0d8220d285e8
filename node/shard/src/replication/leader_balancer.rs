//! Moves the leadership of one core's shards to the replicas that the shard map prefers, and off an impaired node.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::{MemberState, node_of};
use krita_node_request::topology::cluster::Cluster;
use krita_node_request::{Lifecycle, RunningConfig};
use krita_proto::sharding::ShardNumber;
use krita_raft::{ReplicaId, Term};
use krita_runtime::{Backoff, Instant, Runtime};

use crate::handles::{ReplicaSet, Serving};
use crate::peers::Peers;
use crate::replica::leader::LeaderRole;
use crate::replica::{Replica, raft_time};

/// How often a preferred leader campaigns at startup while its shard has no leader.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(100);

/// How often the leaders are checked, and the most transfers per check.
const BALANCE_INTERVAL: Duration = Duration::from_millis(500);
const TRANSFERS_MAX: usize = 4;

/// How long a new leader keeps its leadership before the balancer may transfer it.
const NEW_LEADER_GRACE: Duration = Duration::from_millis(2_500);

/// The pause after a failed transfer. A shard accepts no writes during one, and a node with a hung disk looks healthy.
const TRANSFER_RETRY: Duration = Duration::from_secs(15);

/// The pause after an impaired node has started transfers. It grows while they fail, because they block writes.
const EVICTION_RETRY: Backoff = Backoff::new(BALANCE_INTERVAL, Duration::from_secs(8));

/// After this many rounds of transfers, an impaired node abdicates. Its followers may never catch up with it.
const EVICTION_TRANSFERS_MAX: u32 = 3;

/// Campaigns at startup, and then transfers leaderships, a few at a time.
pub struct LeaderBalancer {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    running: Rc<RunningConfig>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
}

impl LeaderBalancer {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        running: Rc<RunningConfig>,
        replicas: Rc<ReplicaSet>,
        peers: Rc<Peers>,
    ) -> Self {
        Self { runtime, lifecycle, running, replicas, peers }
    }

    /// Runs until the node begins to shut down.
    pub async fn run(self: Rc<Self>) {
        self.campaign_at_startup().await;
        let mut evictions = 0_u32;
        while self.is_running() {
            self.runtime.sleep(EVICTION_RETRY.delay(evictions)).await;
            let (now, is_impaired) = (self.runtime.now(), self.peers.health().impairment().is_some());
            evictions =
                if is_impaired && self.evict(now, evictions) { evictions.saturating_add(1) } else { 0 };
            if !is_impaired {
                self.transfer_to_preferred(now);
            }
        }
    }

    /// Transfers every leadership for which there is a healthy successor. Returns whether there was one.
    fn evict(&self, now: Instant, round: u32) -> bool {
        let mut guard = self.replicas.serving_mut();
        let Some(Serving { cluster, replicas, .. }) = guard.as_mut() else { return false };
        let mut has_successor = false;
        for (turn, replica) in replicas.values_mut().filter(|replica| replica.is_leader()).enumerate() {
            let followers = replica.raft().status().followers;
            let is_healthy = |to: &ReplicaId| {
                followers.iter().any(|follower| follower.id == *to && !follower.suspect)
                    && !replica.group().is_less_fit(*to)
                    && is_active(cluster, *to)
                    && self.can_lead(replica, *to)
                    && !self.peers.health().is_impaired(node_of(*to).0)
                    && !self.peers.is_silent_for_shard(node_of(*to).0, replica.shard())
            };
            let mut healthy: Vec<_> =
                replica.raft().configuration().all_voters().filter(is_healthy).collect();
            has_successor |= !healthy.is_empty();
            if round >= EVICTION_TRANSFERS_MAX
                && replica.raft().configuration().is_quorum(|id| healthy.contains(&id))
            {
                replica.raft_mut().abdicate(raft_time(now));
                self.replicas.mark_dirty(replica);
                continue;
            }
            healthy.retain(|to| replica.group().is_ready_to_lead(*to));
            // Any other successor would pass the leadership on to the preferred one.
            let preferred = cluster.leader_to_be(replica.shard()).filter(|to| healthy.contains(to));
            let best = healthy.iter().map(|to| self.peers.successor_rank(node_of(*to).0)).min();
            healthy.retain(|to| Some(self.peers.successor_rank(node_of(*to).0)) == best);
            let turn = turn + usize::from(self.runtime.core().0);
            if let Some(to) = preferred.or_else(|| Some(healthy[turn.checked_rem(healthy.len())?]))
                && replica.raft_mut().transfer_leadership(raft_time(now), to).is_ok()
            {
                self.replicas.mark_dirty(replica);
            }
        }
        has_successor
    }

    /// Whether a replica's node could lead, once the replica has caught up.
    fn can_lead(&self, replica: &Replica, to: ReplicaId) -> bool {
        let node = node_of(to).0;
        self.peers.is_connected(node)
            // Require ample space. Otherwise leadership would move back as soon as that node's disk is full again.
            && self.peers.space_of(node, replica.shard()).is_ample()
    }

    fn is_running(&self) -> bool {
        !self.lifecycle.is_ending() && !self.lifecycle.is_stopping()
    }

    fn transfer_to_preferred(&self, now: Instant) {
        let mut guard = self.replicas.serving_mut();
        let Some(Serving { cluster, replicas, .. }) = guard.as_mut() else { return };
        let mut transfers = 0;
        for replica in replicas.values_mut().filter(|replica| replica.is_leader()) {
            let Some(to) = cluster.leader_to_be(replica.shard()) else { continue };
            let preferred = node_of(to).0;
            if replica.role_mut().is_some_and(LeaderRole::take_newly_elected) {
                // An operator may have moved the leadership here as the first of several steps.
                replica.group_mut().delay_transfer_until(now + NEW_LEADER_GRACE);
            }
            if to == replica.id() || transfers == TRANSFERS_MAX || now < replica.group().next_transfer_at() {
                continue;
            }
            // An impaired node passes the leadership on, and so does a stalled or damaged replica.
            let would_pass_on = self.peers.health().is_impaired(preferred)
                || replica.group().reports().is_on_probation(to, now);
            // A drain must not wait for their recovery.
            if replica.group().is_ready_to_lead(to)
                && self.can_lead(replica, to)
                && !(would_pass_on && is_active(cluster, replica.id()))
                && replica.raft_mut().transfer_leadership(raft_time(now), to).is_ok()
            {
                transfers += 1;
                replica.group_mut().delay_transfer_until(now + TRANSFER_RETRY);
                self.replicas.mark_dirty(replica);
            }
        }
    }

    /// When all nodes start together, each shard's preferred leader campaigns until the others respond. Otherwise the
    /// first node would win most shards, and transfer them during its clients' first requests.
    async fn campaign_at_startup(&self) {
        // A restarted replica does not vote for two election timeouts.
        let deadline = self.runtime.now() + self.running.config().election_timeout * 3;
        let mut first_terms = BTreeMap::new();
        while self.runtime.now() < deadline && self.is_running() {
            if !self.campaign_for_leaderless(&mut first_terms) {
                return;
            }
            self.runtime.sleep(CAMPAIGN_INTERVAL).await;
        }
    }

    /// Returns whether a shard that this core should lead still has neither a leader nor an election. `first_terms`
    /// holds the term in which each shard was first seen.
    fn campaign_for_leaderless(&self, first_terms: &mut BTreeMap<ShardNumber, Term>) -> bool {
        let now = raft_time(self.runtime.now());
        let mut guard = self.replicas.serving_mut();
        let Some(Serving { cluster, replicas, .. }) = guard.as_mut() else { return false };
        let mut is_waiting = false;
        for replica in replicas.values_mut().filter(|replica| replica.group().leader().is_none()) {
            let is_preferred = cluster.preferred_leader(replica.shard()) == Some(replica.id());
            let term = replica.raft().term();
            // A later term means that an election is in progress, which another campaign would disrupt.
            if !is_preferred || *first_terms.entry(replica.shard()).or_insert(term) != term {
                continue;
            }
            is_waiting = true;
            if self.peers.own_space().is_ample() && replica.raft_mut().campaign(now).is_ok() {
                self.replicas.mark_dirty(replica);
            }
        }
        is_waiting
    }
}

/// Whether a replica's node is neither joining nor leaving.
fn is_active(cluster: &Cluster, replica: ReplicaId) -> bool {
    cluster.state.member(node_of(replica)).is_some_and(|member| member.state == MemberState::Active)
}
