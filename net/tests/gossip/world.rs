//! A seeded simulation for gossip: nodes, and a network that loses, delays and partitions messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use krita_net::gossip::{
    Cluster, ClusterId, Event, Gossip, Message, NodeUuid, Options, Outgoing, Profile, Start, State,
};
use krita_proto::v1;
use krita_runtime::Instant;
use prost::Message as _;

/// SplitMix64 (Steele, Lea and Flood 2014).
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed ^ 0x5DEE_CE66_D1CE_4E5B)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    pub(crate) fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    pub(crate) fn between(&mut self, low: Duration, high: Duration) -> Duration {
        low + Duration::from_nanos(self.below(u64::try_from((high - low).as_nanos()).expect("short") + 1))
    }
}

pub(crate) fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

pub(crate) fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The way in which a node is slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Slowness {
    /// The node is not slow.
    None,
    /// The node handles each message after a delay in this range, but its ticks are on time.
    Inbox(Duration, Duration),
    /// The node repeatedly pauses for `pause` and then runs for `runs`.
    Stutters { pause: Duration, runs: Duration },
}

pub(crate) struct Node {
    pub(crate) uuid: NodeUuid,
    pub(crate) address: String,
    pub(crate) gossip: Option<Gossip>,
    pub(crate) slowness: Slowness,
    boot_count: u64,
    tick_at: Option<Instant>,
}

enum Action {
    Tick { node: usize, boot_count: u64, due: Instant },
    Deliver { address: String, from: NodeUuid, message: Box<Message> },
}

/// An event that a node reported, and when.
pub(crate) struct ReportedEvent {
    pub(crate) at: Instant,
    pub(crate) event: Event,
}

pub(crate) struct World {
    pub(crate) now: Instant,
    pub(crate) options: Options,
    pub(crate) nodes: Vec<Node>,
    pub(crate) random: Random,
    /// The share of messages that are lost, in thousandths.
    pub(crate) loss: u64,
    pub(crate) delay: (Duration, Duration),
    /// Pairs (from, to) of nodes whose messages are lost.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    /// Whether messages are encoded and decoded on their way.
    pub(crate) encode_messages: bool,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) events: Vec<ReportedEvent>,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) frame_bytes_max: usize,
    pub(crate) sent_by: BTreeMap<usize, u64>,
    /// False positives: the time, the node that reported the death, and the running node that it declared dead.
    pub(crate) false_positives: Vec<(Instant, usize, usize)>,
    queue: BinaryHeap<Reverse<(Instant, u64)>>,
    pending: BTreeMap<u64, Action>,
    sequence: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            now: Instant::from_nanoseconds(1_000_000_000),
            options: Options::default(),
            nodes: Vec::new(),
            random: Random::new(seed),
            loss: 0,
            delay: (ms(0), ms(4)),
            cut: BTreeSet::new(),
            encode_messages: true,
            cluster_id: Some(ClusterId([7; 16])),
            events: Vec::new(),
            messages: 0,
            bytes: 0,
            frame_bytes_max: 0,
            sent_by: BTreeMap::new(),
            false_positives: Vec::new(),
            queue: BinaryHeap::new(),
            pending: BTreeMap::new(),
            sequence: 0,
        }
    }

    /// A cluster of this many nodes that know each other.
    pub(crate) fn formed(seed: u64, nodes: usize) -> Self {
        let mut world = Self::new(seed);
        for node in 0..nodes {
            let seeds = if node == 0 { Vec::new() } else { vec![world.address(0)] };
            world.start(seeds);
        }
        world.run(secs(12));
        assert!(world.all_know_all(), "seed {seed}: {nodes} nodes know each other after 12 s");
        world
    }

    pub(crate) fn address(&self, node: usize) -> String {
        format!("node-{node}.example.net:8080")
    }

    /// Starts a new node, and returns its index.
    pub(crate) fn start(&mut self, seeds: Vec<String>) -> usize {
        let address = self.address(self.nodes.len());
        self.start_at(address, seeds)
    }

    /// Starts a new node at `address`, which another node may have used before.
    pub(crate) fn start_at(&mut self, address: String, seeds: Vec<String>) -> usize {
        let node = self.nodes.len();
        let mut uuid = [0; 16];
        uuid[..8].copy_from_slice(&self.random.next().to_le_bytes());
        uuid[8..].copy_from_slice(&(node as u64).to_le_bytes());
        self.nodes.push(Node {
            uuid: NodeUuid(uuid),
            address,
            gossip: None,
            slowness: Slowness::None,
            boot_count: 0,
            tick_at: None,
        });
        self.boot(node, seeds, 1);
        node
    }

    /// Starts a stopped node with its old UUID.
    pub(crate) fn boot(&mut self, node: usize, seeds: Vec<String>, incarnation: u64) {
        let it = &self.nodes[node];
        assert!(it.gossip.is_none(), "the node is already running");
        let start = Start {
            cluster: Cluster { name: "world".into(), id: self.cluster_id },
            uuid: it.uuid,
            profile: Profile {
                node_id: it.address.split('.').next().expect("it has a first part").to_owned(),
                node_number: u32::try_from(node).expect("few") + 1,
                address: it.address.clone(),
                zone: format!("zone-{}", node % 3),
                capacity: 100,
                software_version: "0.1.0".into(),
                feature_version: 1,
                boot_id: self.random.next(),
            },
            incarnation,
            seed: self.random.next(),
        };
        let mut gossip = Gossip::new(self.now, self.options.clone(), start).expect("a valid profile");
        gossip.join(seeds);
        self.nodes[node].gossip = Some(gossip);
        self.nodes[node].boot_count += 1;
        self.nodes[node].tick_at = None;
        self.after(node);
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].gossip = None;
    }

    pub(crate) fn gossip(&mut self, node: usize) -> &mut Gossip {
        self.nodes[node].gossip.as_mut().expect("the node is running")
    }

    /// Calls `action` on a node, then handles the resulting messages and events.
    pub(crate) fn with(&mut self, node: usize, action: impl FnOnce(Instant, &mut Gossip)) {
        let now = self.now;
        action(now, self.gossip(node));
        self.after(node);
    }

    /// Separates these nodes from all others, in both directions.
    pub(crate) fn partition(&mut self, side: &[usize]) {
        for from in 0..self.nodes.len() {
            for to in 0..self.nodes.len() {
                if side.contains(&from) != side.contains(&to) {
                    self.cut.insert((from, to));
                }
            }
        }
    }

    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].gossip.is_some()).collect()
    }

    pub(crate) fn index_of(&self, uuid: NodeUuid) -> Option<usize> {
        self.nodes.iter().position(|node| node.uuid == uuid)
    }

    /// The state of node `of`, as node `by` sees it.
    pub(crate) fn state(&self, of: usize, by: usize) -> Option<State> {
        let gossip = self.nodes[by].gossip.as_ref().expect("the node is running");
        gossip.member(self.nodes[of].uuid).map(|member| member.state)
    }

    /// Whether every running node considers every other running node alive.
    pub(crate) fn all_know_all(&self) -> bool {
        let running = self.running();
        let knows = |by: usize, of: usize| by == of || self.state(of, by) == Some(State::Alive);
        running.iter().all(|by| running.iter().all(|of| knows(*by, *of)))
    }

    /// Whether all running nodes believe that node `of` is in `state`.
    pub(crate) fn all_think(&self, of: usize, state: State) -> bool {
        self.running().into_iter().filter(|by| *by != of).all(|by| self.state(of, by) == Some(state))
    }

    /// Runs until the condition is true, and returns how long that took.
    pub(crate) fn until(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Option<Duration> {
        let began = self.now;
        while self.now.since(began) <= limit {
            if holds(self) {
                return Some(self.now.since(began));
            }
            self.run(ms(20));
        }
        None
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse((at, sequence))) = self.queue.peek().copied() {
            if at > end {
                break;
            }
            self.queue.pop();
            self.now = self.now.max(at);
            let action = self.pending.remove(&sequence).expect("every queued action is pending");
            self.execute(action);
        }
        self.now = end;
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Tick { node, boot_count, due } => {
                // An earlier tick has replaced this one. If both scheduled a successor, ticks would multiply.
                if self.nodes[node].tick_at != Some(due) {
                    return;
                }
                if self.nodes[node].boot_count != boot_count || self.nodes[node].gossip.is_none() {
                    return;
                }
                if let Some(at) = self.paused_until(node) {
                    self.push(at, Action::Tick { node, boot_count, due });
                    return;
                }
                self.nodes[node].tick_at = None;
                let now = self.now;
                if self.gossip(node).next_tick() <= now {
                    self.gossip(node).tick(now);
                }
                self.after(node);
            }
            Action::Deliver { address, from, message } => {
                let Some(node) =
                    self.nodes.iter().position(|it| it.address == address && it.gossip.is_some())
                else {
                    return;
                };
                if let Some(at) = self.paused_until(node) {
                    // After the pause, the node handles its queued messages and its tick in a random order.
                    self.push(at, Action::Deliver { address, from, message });
                    return;
                }
                let now = self.now;
                let _ = self.gossip(node).step(now, from, *message);
                self.after(node);
            }
        }
    }

    /// The end of a stuttering node's current pause, if it is paused.
    fn paused_until(&mut self, node: usize) -> Option<Instant> {
        let Slowness::Stutters { pause, runs } = self.nodes[node].slowness else { return None };
        let period = (pause + runs).as_nanos() as u64;
        let phase = self.now.as_nanoseconds() % period;
        let is_paused = (phase as u128) < pause.as_nanos();
        is_paused.then(|| {
            self.now + Duration::from_nanos(pause.as_nanos() as u64 - phase) + ms(self.random.below(3))
        })
    }

    /// Handles a node's messages and events, and schedules its next tick.
    fn after(&mut self, node: usize) {
        let outgoing = self.gossip(node).take_messages();
        for outgoing in outgoing {
            self.send(node, outgoing);
        }
        for event in self.gossip(node).take_events() {
            if let Event::Died { uuid } = event
                && let Some(dead) = self.index_of(uuid)
                && self.nodes[dead].gossip.is_some()
            {
                self.false_positives.push((self.now, node, dead));
            }
            self.events.push(ReportedEvent { at: self.now, event });
        }
        let next = self.gossip(node).next_tick().max(self.now);
        if self.nodes[node].tick_at.is_none_or(|at| next < at) {
            self.nodes[node].tick_at = Some(next);
            let boot_count = self.nodes[node].boot_count;
            self.push(next, Action::Tick { node, boot_count, due: next });
        }
    }

    fn send(&mut self, from: usize, outgoing: Outgoing) {
        let wire = outgoing.message.to_wire();
        let length = wire.encoded_len();
        self.messages += 1;
        self.bytes += length as u64;
        self.frame_bytes_max = self.frame_bytes_max.max(length);
        *self.sent_by.entry(from).or_default() += 1;
        let to = self.nodes.iter().position(|node| node.address == outgoing.to.address);
        if self.random.chance(self.loss) || to.is_none_or(|to| self.cut.contains(&(from, to))) {
            return;
        }
        let message = if self.encode_messages {
            let decoded =
                v1::Gossip::decode(wire.encode_to_vec().as_slice()).expect("it was encoded just now");
            Message::from_wire(decoded).expect("sent messages are valid")
        } else {
            outgoing.message
        };
        let mut delay = self.random.between(self.delay.0, self.delay.1);
        if let Some(to) = to
            && let Slowness::Inbox(low, high) = self.nodes[to].slowness
        {
            delay += self.random.between(low, high);
        }
        let action = Action::Deliver {
            address: outgoing.to.address,
            from: self.nodes[from].uuid,
            message: Box::new(message),
        };
        self.push(self.now + delay, action);
    }

    fn push(&mut self, at: Instant, action: Action) {
        self.sequence += 1;
        self.pending.insert(self.sequence, action);
        self.queue.push(Reverse((at, self.sequence)));
    }
}
