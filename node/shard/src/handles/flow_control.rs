//! Bounds the Raft entries that one core holds in memory, however many shards it has.
//!
//! | Entries | Limit | At the limit |
//! |---|---|---|
//! | Proposed, not yet written | The budget for requests, which they replace | `WriteRules` rejects writes |
//! | Received, not yet written | Half of the replication window | The follower pauses |
//! | Written, and cached | A quarter | They are evicted, and read again when needed |
//! | Sent or loading, not yet acknowledged | A quarter, divided among the other nodes | The shards take turns |
//!
//! A slow node holds only its own credit, so it falls behind without delaying a quorum. The leaders' credit usually
//! keeps a follower within its window, but leaders can be many, larger, or of a release without credit. So a follower
//! protects itself: it *pauses* a shard by dropping its appends, and still answers heartbeats. It also drops the empty
//! appends by which a leader detects a loss, so the leader resends nothing until the follower resumes the shard.
//!
//! No shard starves. Waiting shards are served in order, and one append may exceed a limit, so the largest entry fits
//! any window. Each shard has an allowance that it never waits for, and shard 0 is exempt.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use krita_node_config::CoreMemory;
use krita_node_limits::by_shard::ByShard;
use krita_node_metadata::{META_SHARD, node_of};
use krita_node_request::raft_wire::Payload;
use krita_proto::sharding::ShardNumber;
use krita_raft::{Body, Entry, Index, Raft};
use krita_runtime::Instant;

/// The largest allowance of a shard. All allowances together are at most an eighth of the window.
const ALLOWANCE_BYTES_MAX: usize = 256 << 10;

/// How much a shard may send in one turn, while others wait.
const TURN_BYTES: usize = 1 << 20;

/// How long a follower reserves memory for the append that a resumed shard's leader must resend.
const RESEND_WITHIN: Duration = Duration::from_secs(2);

/// How often the accounts of removed replicas are closed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// The accounts of one core's replicas.
pub struct FlowControl {
    window_bytes: usize,
    proposed_bytes_max: usize,
    shards: ByShard<(ShardNumber, Held)>,
    /// The sum over `shards`.
    total: Held,
    /// The paused shards, oldest first, with the size of the first dropped append.
    paused: VecDeque<(ShardNumber, usize)>,
    /// The shards that may receive one append beyond the window, with their reserved bytes and when those expire.
    resumed: BTreeMap<ShardNumber, (usize, Instant)>,
    /// By node number. It is empty while all shards stay within their allowances.
    peers: BTreeMap<u32, Peer>,
    pauses: u64,
    sweep_at: Instant,
}

/// Bytes of entries in memory.
#[derive(Clone, Copy, Default)]
struct Held {
    proposed: usize,
    received: usize,
    cached: usize,
}

/// What this core's leaders have in flight to one node.
#[derive(Default)]
struct Peer {
    sent: BTreeMap<ShardNumber, usize>,
    /// The sum over `sent`.
    sent_bytes: usize,
    /// The shards that need credit, each at most once.
    waiting: VecDeque<ShardNumber>,
}

impl Default for FlowControl {
    /// Limits nothing until [`Self::set_limits`].
    fn default() -> Self {
        Self {
            window_bytes: usize::MAX,
            proposed_bytes_max: usize::MAX,
            shards: ByShard::default(),
            total: Held::default(),
            paused: VecDeque::new(),
            resumed: BTreeMap::new(),
            peers: BTreeMap::new(),
            pauses: 0,
            sweep_at: Instant::default(),
        }
    }
}

impl FlowControl {
    pub fn set_limits(&mut self, limits: CoreMemory) {
        self.window_bytes = limits.replication;
        self.proposed_bytes_max = limits.in_flight;
    }

    /// Whether a leader may propose `bytes()` more. The budget for requests does not suffice as a limit: a request that
    /// times out returns its reservation, while its entry still waits for the disk.
    #[inline]
    pub fn may_propose(&self, raft: &Raft<Payload>, bytes: impl FnOnce() -> usize) -> bool {
        self.total.proposed < self.proposed_bytes_max
            || raft.entry_bytes().unwritten + bytes() <= self.allowance_bytes()
    }

    /// Returns whether the replica may step this message. If not, the message must be dropped.
    pub fn admit(&mut self, shard: ShardNumber, raft: &Raft<Payload>, body: &Body<Payload>) -> bool {
        let Body::Append { previous_index, entries, .. } = body else { return true };
        if !self.paused.is_empty() && self.paused.iter().any(|(paused, _)| *paused == shard) {
            return false;
        }
        // Raft rejects an append after a gap, so it must not use up a resumed shard's reservation.
        if entries.is_empty() || *previous_index > raft.last_index() {
            return true;
        }
        let bytes: usize = entries.iter().map(Entry::cost).sum();
        let mut held = self.shards.get(shard).map_or_else(Held::default, |(_, held)| *held);
        held.received += bytes;
        // Reservations do not count here: a dropped append would keep the credit that a resumed shard needs.
        let fits = held.received <= self.allowance_bytes()
            || shard == META_SHARD
            || self.resumed.remove(&shard).is_some()
            || self.total.received < self.window_bytes / 2;
        if fits {
            self.set_held(shard, held);
        } else {
            self.paused.push_back((shard, bytes));
            self.pauses += 1;
        }
        fits
    }

    /// Gives a leader its credit. Call it before taking Raft's output, and [`Self::record_sent`] afterwards.
    pub fn grant(&mut self, shard: ShardNumber, raft: &mut Raft<Payload>) {
        if shard == META_SHARD || (!raft.is_leader() && self.peers.is_empty()) {
            return;
        }
        let credit = self.credit_bytes();
        raft.grant_credit(self.allowance_bytes(), |to| {
            let Some(peer) = self.peers.get(&node_of(to).0) else { return credit };
            let free = credit.saturating_sub(peer.sent_bytes);
            match peer.waiting.front() {
                None => free,
                Some(next) if *next == shard => free.min(TURN_BYTES),
                Some(_) => 0,
            }
        });
        if self.peers.is_empty() {
            return;
        }
        // The turn ends even if the replica no longer leads.
        for peer in self.peers.values_mut().filter(|peer| peer.next(credit) == Some(shard)) {
            peer.waiting.pop_front();
        }
    }

    /// Records what a replica has in flight, and queues it if it needs more credit.
    pub fn record_sent(&mut self, shard: ShardNumber, raft: &Raft<Payload>) {
        let allowance = self.allowance_bytes();
        if self.peers.is_empty() && !raft.has_flow_above(allowance) {
            return;
        }
        self.clear_sent(shard);
        for flow in raft.flows().filter(|flow| flow.bytes > allowance || flow.needs_credit) {
            let peer = self.peers.entry(node_of(flow.to).0).or_default();
            *peer.sent.entry(shard).or_default() += flow.bytes;
            peer.sent_bytes += flow.bytes;
            if flow.needs_credit && !peer.waiting.contains(&shard) {
                peer.waiting.push_back(shard);
            }
        }
    }

    /// Records a replica's entries once it has applied what it can, and evicts applied ones if the cache is full.
    pub fn record_entries(&mut self, shard: ShardNumber, raft: &mut Raft<Payload>, applied: Index) {
        let others = self.total.cached - self.shards.get(shard).map_or(0, |(_, held)| held.cached);
        // Idle shards keep their applied entries, so those get only half of the cache.
        let mut bytes = raft.entry_bytes();
        if others + bytes.cached > self.window_bytes / 8 && bytes.cached > self.allowance_bytes() {
            raft.evict_through(applied);
            bytes = raft.entry_bytes();
        }
        let proposed = if raft.is_leader() { bytes.unwritten } else { 0 };
        self.set_held(shard, Held { proposed, received: bytes.unwritten - proposed, cached: bytes.cached });
    }

    /// Whether there is nothing to sweep, to evict or to hand out, as in nearly every round.
    #[inline]
    pub fn is_settled(&self, now: Instant) -> bool {
        let is_any_waiting = !self.peers.is_empty() || !self.paused.is_empty() || !self.resumed.is_empty();
        !is_any_waiting && self.total.cached <= self.window_bytes / 4 && now < self.sweep_at
    }

    /// The shard that caches the most, if the cache exceeds its limit.
    pub fn shard_to_evict(&self) -> Option<ShardNumber> {
        if self.total.cached <= self.window_bytes / 4 {
            return None;
        }
        self.shards.values().max_by_key(|(_, held)| held.cached).map(|(shard, _)| *shard)
    }

    /// Evicts the cache's excess from a replica. Returns whether the cache has shrunk.
    pub fn evict(&mut self, shard: ShardNumber, raft: &mut Raft<Payload>, applied: Index) -> bool {
        let before = self.total.cached;
        raft.evict_excess(before.saturating_sub(self.window_bytes / 4), applied);
        self.record_entries(shard, raft, applied);
        self.total.cached < before
    }

    /// Hands out the memory that has become free. Returns the leaders whose turn it is, which must be marked dirty.
    pub fn advance(&mut self, now: Instant) -> impl Iterator<Item = ShardNumber> {
        self.resumed.values_mut().filter(|(_, until)| now >= *until).for_each(|(bytes, _)| *bytes = 0);
        while self.can_resume()
            && let Some((shard, bytes)) = self.paused.pop_front()
        {
            self.resumed.insert(shard, (bytes, now + RESEND_WITHIN));
        }
        let credit = self.credit_bytes();
        self.peers.values().filter_map(move |peer| peer.next(credit))
    }

    /// Closes the accounts of the replicas that no longer emit, if that is due.
    pub fn sweep(&mut self, now: Instant, emits: impl Fn(ShardNumber) -> bool) {
        if now < self.sweep_at {
            return;
        }
        self.sweep_at = now + SWEEP_INTERVAL;
        self.resumed.retain(|shard, _| emits(*shard));
        let gone: Vec<_> =
            self.shards.values().map(|(shard, _)| *shard).filter(|shard| !emits(*shard)).collect();
        for shard in gone {
            self.set_held(shard, Held::default());
            self.shards.remove(shard);
            self.peers.values_mut().for_each(|peer| peer.waiting.retain(|waiting| *waiting != shard));
            self.clear_sent(shard);
        }
    }

    /// The bytes of each kind of entry, by its label in metrics.
    pub fn usage(&self) -> [(&'static str, usize); 4] {
        let Held { proposed, received, cached } = self.total;
        let sent = self.peers.values().map(|peer| peer.sent_bytes).sum();
        [("proposed", proposed), ("received", received), ("cached", cached), ("sent", sent)]
    }

    /// How many times a shard was paused.
    pub fn pauses(&self) -> u64 {
        self.pauses
    }

    fn allowance_bytes(&self) -> usize {
        (self.window_bytes / 8 / self.shards.len().max(1)).min(ALLOWANCE_BYTES_MAX)
    }

    /// The credit of each node. One slow node must leave some for the others.
    fn credit_bytes(&self) -> usize {
        self.window_bytes / 4 / self.peers.len().max(2)
    }

    fn can_resume(&self) -> bool {
        let reserved: usize = self.resumed.values().map(|(bytes, _)| bytes).sum();
        self.total.received + reserved < self.window_bytes / 2
    }

    fn set_held(&mut self, shard: ShardNumber, held: Held) {
        let before = match self.shards.get_mut(shard) {
            Some((_, account)) => std::mem::replace(account, held),
            None => {
                self.shards.insert(shard, (shard, held));
                Held::default()
            }
        };
        self.total = Held {
            proposed: self.total.proposed - before.proposed + held.proposed,
            received: self.total.received - before.received + held.received,
            cached: self.total.cached - before.cached + held.cached,
        };
    }

    fn clear_sent(&mut self, shard: ShardNumber) {
        self.peers.retain(|_, peer| {
            peer.sent_bytes -= peer.sent.remove(&shard).unwrap_or(0);
            !peer.sent.is_empty() || !peer.waiting.is_empty()
        });
    }
}

impl Peer {
    /// The waiting shard that can get credit now.
    fn next(&self, credit: usize) -> Option<ShardNumber> {
        self.waiting.front().copied().filter(|_| self.sent_bytes < credit)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use krita_node_metadata::{NodeNumber, replica_id};
    use krita_raft::{AppendResult, Config, Configuration, EntryKind, Message, Restored, Round, Term, Time};

    use super::*;

    const MIB: usize = 1 << 20;

    /// The replica of a shard on node 1 of three.
    struct Member {
        shard: ShardNumber,
        raft: Raft<Payload>,
    }

    /// A follower may receive 8 MiB, the cache has 4 MiB, and each node gets a credit of 2 MiB.
    fn flow() -> FlowControl {
        let mut flow = FlowControl::default();
        flow.set_limits(CoreMemory { in_flight: 4 * MIB, pools: 0, replication: 16 * MIB });
        flow
    }

    fn payload(bytes: usize) -> Payload {
        Payload(Bytes::from(vec![0; bytes]))
    }

    impl Member {
        fn new(shard: u32) -> Self {
            let shard = ShardNumber(shard);
            let ids = [1, 2, 3].map(|node| replica_id(shard, NodeNumber(node), 0));
            let config = Config { pre_vote: false, ..Config::new(ids[0]) };
            let restored = Restored::first_start(Configuration::new(ids, []));
            Self { shard, raft: Raft::new(config, restored, Time(0)).unwrap() }
        }

        fn leader(shard: u32) -> Self {
            let mut member = Self::new(shard);
            member.raft.campaign(Time(0)).unwrap();
            member.emit(&mut flow());
            member.step(2, Body::VoteReply { granted: true });
            member.emit(&mut flow());
            member.acknowledge(2, 1);
            member.acknowledge(3, 1);
            member
        }

        fn step(&mut self, node: u32, body: Body<Payload>) {
            let [from, to] = [node, 1].map(|node| replica_id(self.shard, NodeNumber(node), 0));
            self.raft.step(Time(0), Message { from, to, term: Term(1), body, marks: Default::default() });
        }

        fn acknowledge(&mut self, node: u32, index: u64) {
            let result = AppendResult::Accepted { matched: Index(index) };
            self.step(node, Body::AppendReply { round: Round(1), result });
        }

        /// Writes everything, and returns the node of each append.
        fn emit(&mut self, flow: &mut FlowControl) -> Vec<u32> {
            flow.grant(self.shard, &mut self.raft);
            let mut nodes = Vec::new();
            while let Some(ready) = self.raft.ready() {
                self.raft.durable(Time(0), ready.number);
                let appends = ready.messages.iter().filter(|it| matches!(it.body, Body::Append { .. }));
                nodes.extend(appends.map(|it| node_of(it.to).0));
            }
            flow.record_sent(self.shard, &self.raft);
            nodes
        }

        fn write(&mut self, flow: &mut FlowControl, bytes: usize) -> Vec<u32> {
            self.raft.propose(Time(0), payload(bytes)).unwrap();
            self.emit(flow)
        }

        fn record(&mut self, flow: &mut FlowControl) {
            flow.record_entries(self.shard, &mut self.raft, Index(0));
        }

        /// Offers the next entry, like a leader without credit.
        fn receive(&mut self, flow: &mut FlowControl, bytes: usize) -> bool {
            let previous_index = self.raft.last_index();
            let previous_term = self.raft.term_of(previous_index).unwrap();
            let entry = Entry {
                term: Term(1),
                index: previous_index.next(),
                kind: EntryKind::Command,
                payload: payload(bytes),
            };
            let body = Body::Append {
                previous_index,
                previous_term,
                commit: Index(0),
                entries: vec![entry],
                round: Round(1),
            };
            let is_admitted = flow.admit(self.shard, &self.raft, &body);
            if is_admitted {
                self.step(2, body);
            }
            is_admitted
        }
    }

    fn turns(flow: &mut FlowControl) -> Vec<u32> {
        flow.advance(Instant::default()).map(|shard| shard.0).collect()
    }

    #[test]
    fn follower_pauses_shards_beyond_its_window_and_resumes_them_in_order() {
        let flow = &mut flow();
        let mut members: Vec<_> = (1..=20).map(Member::new).collect();
        assert_eq!(members.iter_mut().map(|it| usize::from(it.receive(flow, MIB))).sum::<usize>(), 8);
        assert!(flow.admit(
            members[8].shard,
            &members[8].raft,
            &Body::Heartbeat { commit: Index(0), round: Round(1) }
        ));
        members[0].emit(flow);
        members[0].record(flow);
        turns(flow);
        assert_eq!([0, 9, 8].map(|at| members[at].receive(flow, MIB)), [true, false, true]);
    }

    #[test]
    fn resumed_shard_blocks_no_other_and_keeps_its_turn() {
        let flow = &mut flow();
        let [mut first, mut second] = [1, 2].map(Member::new);
        assert!(first.receive(flow, 8 * MIB));
        assert!(!second.receive(flow, 8 * MIB));
        first.emit(flow);
        first.record(flow);
        turns(flow);
        assert!(first.receive(flow, 8 * MIB));
        assert_eq!(flow.advance(Instant::default() + RESEND_WITHIN).count(), 0);
        assert!(second.receive(flow, 8 * MIB));
        assert!(!second.receive(flow, 8 * MIB));
    }

    #[test]
    fn largest_holder_evicts_only_the_excess_and_spares_its_next_entry() {
        let flow = &mut flow();
        let [mut large, mut small] = [1, 2].map(Member::new);
        for (member, entries) in [(&mut large, 4), (&mut small, 1)] {
            (0..entries).for_each(|_| assert!(member.receive(flow, 1_000_000)));
            member.emit(flow);
            member.record(flow);
        }
        assert_eq!(flow.shard_to_evict(), Some(large.shard));
        assert!(!flow.evict(large.shard, &mut large.raft, Index(0)));
        assert!(small.receive(flow, 1_000_000));
        small.emit(flow);
        small.record(flow);
        assert!(flow.evict(large.shard, &mut large.raft, Index(0)));
        assert_eq!(large.raft.entry_bytes().cached / 1_000_000, 2);
    }

    #[test]
    fn largest_entry_fits_and_blocks_neither_small_entries_nor_shard_0() {
        let flow = &mut flow();
        assert!(Member::new(1).receive(flow, 16 * MIB));
        assert!(!Member::new(2).receive(flow, MIB));
        assert!(Member::new(3).receive(flow, 1000));
        assert!(Member::new(0).receive(flow, MIB));
    }

    #[test]
    fn slow_node_delays_neither_other_nodes_nor_small_writes_and_its_shards_take_turns() {
        let flow = &mut flow();
        let [mut first, mut second, mut small] = [1, 2, 3].map(Member::leader);
        assert_eq!(first.write(flow, 2 * MIB), [2, 3]);
        first.acknowledge(2, 2);
        first.emit(flow);
        assert_eq!(second.write(flow, MIB), [2]);
        assert_eq!(small.write(flow, 1000), [2, 3]);
        assert!(turns(flow).is_empty());
        first.acknowledge(3, 2);
        assert_eq!(first.write(flow, MIB), [2]);
        for member in [&mut second, &mut first] {
            assert_eq!(turns(flow), [member.shard.0]);
            assert_eq!(member.emit(flow), [3]);
        }
    }

    #[test]
    fn silent_followers_and_removed_replicas_hold_no_credit() {
        let flow = &mut flow();
        let [mut silent, mut removed] = [1, 2].map(Member::leader);
        silent.write(flow, 2 * MIB);
        silent.raft.propose(Time(2_000_000_000), payload(MIB)).unwrap();
        assert!(silent.emit(flow).is_empty());
        assert_eq!(removed.write(flow, 2 * MIB), [2, 3]);
        removed.record(flow);
        flow.sweep(Instant::default(), |_| false);
        assert_eq!(flow.usage().map(|(_, bytes)| bytes), [0; 4]);
    }

    #[test]
    fn shards_share_the_limits_on_unwritten_and_cached_entries() {
        let flow = &mut flow();
        let mut members: Vec<_> = (1..=6).map(Member::leader).collect();
        for member in &mut members[1..] {
            member.raft.propose(Time(0), payload(MIB)).unwrap();
            member.record(flow);
        }
        assert_eq!([MIB, 1000].map(|bytes| flow.may_propose(&members[0].raft, || bytes)), [false, true]);
        for member in &mut members {
            member.emit(flow);
            member.record(flow);
        }
        assert!(flow.may_propose(&members[0].raft, || MIB));
        while let Some(shard) = flow.shard_to_evict() {
            assert!(flow.evict(shard, &mut members[shard.0 as usize - 1].raft, Index(0)));
        }
        assert_eq!(members.iter().map(|it| it.raft.entry_bytes().cached).sum::<usize>() / MIB, 3);
    }
}
