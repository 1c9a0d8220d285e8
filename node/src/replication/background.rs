//! What a core does regularly while it serves: ticks, checkpoints, and moving leaderships to preferred nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_engine::{LogError, LogMark, ShardId, Store};
use krita_raft::{ReplicaId, ReplicationMode, Suspicion, Term, Time};
use krita_runtime::{Instant, Runtime};

use crate::context::Serving;
use crate::core::Core;
use crate::meta::{VALUES_BESIDE_KEYS_SINCE, node_of};
use crate::peers::PeerCore;
use crate::replica::{Replica, raft_time};
use crate::storage::open::checkpoint_meta;

/// How often deadlines of waiting requests are looked at.
const EXPIRE_INTERVAL: Duration = Duration::from_millis(50);

/// How often the log is asked whether a checkpoint is due.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(100);

/// After checkpoints that have failed the pause is twice as long each time, so many times: a full disk stays full for a
/// while.
const CHECKPOINT_RETRY_DOUBLINGS: u32 = 4;

/// The same while nothing is written: with many shards asking takes time.
const CHECKPOINT_IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// Checkpoints of one log that are written at once. Each flushes a file and its name, and the file system does that for
/// all that wait at the same time: one after the other they would hold up the log's own writes many times as often.
pub(super) const CHECKPOINTS_AT_ONCE: usize = 8;

/// How often a replica that should lead asks for votes while nobody leads.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(100);

/// How often leaders are looked at, and how many are moved each time.
const BALANCE_INTERVAL: Duration = Duration::from_millis(500);
const BALANCE_MOVES_MAX: usize = 4;

/// How long a new leader stays before it may be moved.
const BALANCE_AFTER: Duration = Duration::from_millis(2_500);

/// Pause after a failed move: a shard takes no writes while one is tried, and a node with a hung disk looks well.
const BALANCE_RETRY: Duration = Duration::from_secs(15);

impl<R: Runtime> Core<R> {
    /// Lets time pass for every replica, until the core ends or is to end. It never waits for a disk.
    pub(crate) async fn tick(self: Rc<Self>) {
        let mut expire_at = self.runtime.now();
        let mut is_anybody_awake = true;
        while !self.lifecycle.is_ending() {
            let heartbeat = self.timing().heartbeat_interval;
            let interval = (heartbeat / 4).clamp(Duration::from_millis(5), Duration::from_millis(50));
            // Silent groups need no short ticks.
            self.runtime.sleep(if is_anybody_awake { interval } else { 2 * interval }).await;
            let now = self.runtime.now();
            let is_expire_due = now >= expire_at;
            if is_expire_due {
                expire_at = now + EXPIRE_INTERVAL;
            }
            is_anybody_awake = self.tick_replicas(now, is_expire_due);
            if self.lifecycle.is_stopping() {
                return;
            }
        }
    }

    /// The latest time in the logs of this core.
    fn latest_in_logs_ms(&self) -> u64 {
        let guard = self.replicas.serving();
        let replicas = guard.as_ref().into_iter().flat_map(|serving| serving.replicas.values());
        replicas.map(|replica| replica.machine.log_time_ms()).max().unwrap_or(0)
    }

    /// Returns whether any group is awake.
    pub(crate) fn tick_replicas(self: &Rc<Self>, now: Instant, is_expire_due: bool) -> bool {
        let news = self.peers.tick(now);
        if self.clock.is_due(now) {
            self.clock.adjust(now, self.peers.clocks_ahead_ms(), || self.latest_in_logs_ms());
        }
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return false };
        let mut superseded = Vec::new();
        let mut is_anybody_awake = false;
        let mut has_transactions = false;
        for replica in serving.replicas.values_mut().filter(|replica| !replica.lifecycle().is_removing()) {
            let next_tick = replica.raft.next_tick();
            has_transactions |= replica.machine.has_transactions();
            is_anybody_awake |= next_tick != Time::NEVER;
            if next_tick <= raft_time(now) {
                replica.raft.tick(raft_time(now));
                self.replicas.mark_dirty(replica);
            }
            if is_expire_due {
                replica.expire(now);
            }
            if replica.lifecycle().is_install_superseded() {
                superseded.push(replica.shard);
            }
        }
        for lost in &news.lost {
            self.each_on_core(serving, *lost, |replica, id| {
                replica.raft.peer_unreachable(raft_time(now), id)
            });
        }
        for silent in &news.silent {
            self.on_core_death(serving, now, *silent);
        }
        drop(guard);
        if has_transactions {
            self.transactions.resolver.wake();
        }
        if is_expire_due {
            self.views.expire(now);
        }
        if is_expire_due || !superseded.is_empty() {
            self.abandon_incoming(|incoming| {
                incoming.is_idle_since(now - INCOMING_IDLE_MAX) || superseded.contains(&incoming.shard())
            });
        }
        is_anybody_awake
    }

    /// A core of another node fell silent or started anew: groups that are idle and have their leader there must
    /// not wait for traffic to notice.
    pub(crate) fn on_core_death(&self, serving: &mut Serving<R>, now: Instant, dead: PeerCore) {
        self.each_on_core(serving, dead, |replica, id| replica.raft.peer_core_died(raft_time(now), id));
    }

    /// Tells every replica of this core something about its group's member on a core of another node. Where it is
    /// not known which core of that node owns the shard, any may be meant.
    pub(crate) fn each_on_core(
        &self,
        serving: &mut Serving<R>,
        peer: PeerCore,
        mut tell: impl FnMut(&mut Replica<R>, ReplicaId),
    ) {
        for replica in serving.replicas.values_mut() {
            let owner = self.peers.core_of_shard(peer.node_number, replica.shard);
            if owner.is_some_and(|owner| owner != peer.core) {
                continue;
            }
            if let Some(id) = replica.member_on(peer.node_number) {
                tell(replica, id);
                self.replicas.mark_dirty(replica);
            }
        }
    }

    /// Checkpoints the shards that most need it, and without a rest while there is one: evacuated segments wait for the
    /// checkpoints of many shards.
    pub(crate) async fn checkpoint_when_due(self: Rc<Self>) {
        let (mut seen, mut failures) = (Vec::new(), 0_u32);
        while !self.lifecycle.is_ending() {
            let marks: Vec<LogMark> = {
                let guard = self.replicas.serving();
                let logs = guard.as_ref().map(|serving| serving.logs.iter()).into_iter().flatten();
                logs.map(|log| log.store.log_mark()).collect()
            };
            let (mut is_any_taken, mut has_any_failed) = (false, false);
            for log in 0..marks.len() {
                for is_taken in self.checkpoint_log(log).await {
                    is_any_taken |= is_taken;
                    has_any_failed |= !is_taken;
                }
            }
            failures = if is_any_taken || !has_any_failed { 0 } else { failures + 1 };
            if !is_any_taken {
                let is_idle = std::mem::replace(&mut seen, marks.clone()) == marks;
                let pause = if is_idle { CHECKPOINT_IDLE_INTERVAL } else { CHECKPOINT_INTERVAL };
                self.runtime.sleep(pause * (1 << failures.min(CHECKPOINT_RETRY_DOUBLINGS))).await;
            }
        }
    }

    /// Takes the checkpoints that are due, some at once; for each whether it could be taken.
    async fn checkpoint_log(self: &Rc<Self>, log: usize) -> Vec<bool> {
        let store = self.replicas.serving().as_ref().map(|serving| serving.logs[log].store.clone());
        let Some(store) = store else { return Vec::new() };
        if !store.keeps_values_beside_keys() && self.meta.feature() >= VALUES_BESIDE_KEYS_SINCE {
            // It is tried again; a poisoned log ends the node by itself.
            if let Err(error) = store.keep_values_beside_keys().await {
                tracing::warn!(%error, "cannot upgrade the format of a log; will retry");
            }
        }
        let mut due = BTreeSet::new();
        while due.len() < CHECKPOINTS_AT_ONCE {
            let next = store.checkpoint_due(|shard| {
                !due.contains(&shard) && self.may_checkpoint(shard) && !store.is_busy(shard)
            });
            let Some(shard) = next else { break };
            due.insert(shard);
        }
        let taken = due.into_iter().map(|shard| self.checkpoint_shard(&store, shard));
        join_all(taken).await.iter().map(Result::is_ok).collect()
    }

    /// A stopped replica may have one, since what it applied is sound; one whose state is being replaced may not.
    pub(super) fn may_checkpoint(&self, shard: ShardId) -> bool {
        let serving = self.replicas.serving();
        let replica = serving.as_ref().and_then(|serving| serving.replicas.get(shard.0));
        replica.is_some_and(|replica| replica.lifecycle().may_checkpoint())
    }

    /// Checkpoints a shard at its applied index. A failure is logged here.
    pub(super) async fn checkpoint_shard(
        self: &Rc<Self>,
        store: &Store<R>,
        shard: ShardId,
    ) -> Result<(), LogError> {
        let meta = self.replicas.inspect(shard.0, |replica| checkpoint_meta(replica));
        let meta = meta.ok_or(LogError::UnknownShard(shard))?;
        if let Err(error) = store.checkpoint(shard, meta).await {
            // The log keeps what the checkpoint would have freed; a poisoned log ends the node by itself.
            tracing::warn!(shard = shard.0, %error, "checkpoint failed");
            if let LogError::Corruption(corruption) = &error {
                self.suspect(shard.0, Suspicion::NeedsSnapshot, &corruption.to_string());
            }
            return Err(error);
        }
        self.replicas.with_replica(shard.0, |replica| self.tell_first_index(replica));
        Ok(())
    }

    /// Moves leaderships to where the placement wants them, a few at a time, once the target is well.
    pub(crate) async fn balance_leaders(self: Rc<Self>) {
        self.campaign_where_preferred().await;
        while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            self.runtime.sleep(BALANCE_INTERVAL).await;
            let now = self.runtime.now();
            let mut guard = self.replicas.serving_mut();
            let Some(serving) = guard.as_mut() else { continue };
            let Serving { cluster, replicas, .. } = serving;
            let mut moves = 0;
            for replica in replicas.values_mut().filter(|replica| replica.is_leader()) {
                let Some(to) = cluster.leader_to_be(replica.shard) else { continue };
                let preferred = node_of(to).0;
                if std::mem::take(&mut replica.has_just_won) {
                    // An operator may have moved it here, and be about to go on.
                    replica.balance_at = replica.balance_at.max(now + BALANCE_AFTER);
                }
                if to == replica.id || moves == BALANCE_MOVES_MAX || now < replica.balance_at {
                    continue;
                }
                if is_caught_up(replica, to)
                    && self.peers.is_connected(preferred)
                    // Otherwise leadership would move back as soon as that disk is full again.
                    && self.peers.room_of(preferred, replica.shard).is_ample()
                    && replica.raft.transfer_leadership(raft_time(now), to).is_ok()
                {
                    moves += 1;
                    replica.balance_at = now + BALANCE_RETRY;
                    self.replicas.mark_dirty(replica);
                }
            }
        }
    }

    /// When all nodes have just started nobody leads anything: whoever should lead a shard asks, and asks again
    /// while others do not listen yet. Whichever node started first would lead most shards otherwise, and give them
    /// away under its clients' first requests.
    async fn campaign_where_preferred(self: &Rc<Self>) {
        // After a restart nobody votes for two of them.
        let deadline = self.runtime.now() + self.running.config().election_timeout * 3;
        let mut began = BTreeMap::new();
        while self.runtime.now() < deadline && !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            if !self.campaign_where_nobody_leads(&mut began) {
                return;
            }
            self.runtime.sleep(CAMPAIGN_INTERVAL).await;
        }
    }

    /// Whether a shard that this core should lead has no leader yet, nor anybody who was asked to vote for one. `began`
    /// holds the term in which each was found.
    fn campaign_where_nobody_leads(&self, began: &mut BTreeMap<u32, Term>) -> bool {
        let now = raft_time(self.runtime.now());
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return false };
        let Serving { cluster, replicas, .. } = serving;
        let mut is_waiting = false;
        for replica in replicas.values_mut().filter(|replica| replica.leader.is_none()) {
            let is_preferred = cluster.preferred_leader(replica.shard) == Some(replica.id);
            let term = replica.raft.status().term;
            // An election is under way in a later term: one more would undercut whoever is about to win it.
            if !is_preferred || *began.entry(replica.shard).or_insert(term) != term {
                continue;
            }
            is_waiting = true;
            if self.peers.own_room().is_ample() && replica.raft.campaign(now).is_ok() {
                self.replicas.mark_dirty(replica);
            }
        }
        is_waiting
    }
}

/// A snapshot on its way in that nobody continues for so long is given up: longer than its sender waits for the answer
/// to a part.
const INCOMING_IDLE_MAX: Duration = Duration::from_secs(25);

/// Whether a replica could lead in a moment: until it has the whole log, the shard would take no writes.
pub(crate) fn is_caught_up<R: Runtime>(replica: &Replica<R>, to: ReplicaId) -> bool {
    let status = replica.raft.status();
    status.transferring_to.is_none()
        && status.followers.iter().any(|follower| {
            follower.id == to
                && follower.mode == ReplicationMode::Pipeline
                && follower.matched.0 + 1_000 > status.last.0
        })
}
