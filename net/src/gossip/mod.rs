//! Membership discovery and failure detection: SWIM with suspicion, incarnations, indirect probes and Lifeguard, as a
//! pure state machine.
//!
//! [`Gossip`] does no I/O and has no clock. Messages come in through [`Gossip::step`], and time through
//! [`Gossip::tick`] (due at [`Gossip::next_tick`]). [`Gossip::take_messages`] returns the messages to send, and
//! [`Gossip::take_events`] the membership events. Randomness comes from a seed. All state is bounded.
//!
//! **Gossip proposes; only Raft decides.** Nothing here grants membership, moves a lease or counts for a commit.
//! Gossip finds nodes, spreads addresses, load and health, and reports unresponsive nodes.
//!
//! # How it works
//!
//! - *Probes.* Five times a second a node pings another. The pings alternate between the next alive node on the ring of
//!   UUIDs and the next one of a shuffled round (SWIM §4.3). The ring gives every node a constant monitor, so the
//!   detection time does not depend on luck. If the target does not respond, the node asks three *helpers* to ping it,
//!   which return a nack if they cannot reach it either. If no ack arrives, the target is *suspect*.
//! - *Suspicion.* The suspect is notified first (Lifeguard's buddy system), and *refutes* the suspicion by raising its
//!   *incarnation*, which only it may do. The timeout for that is long while only one node accuses it, and shrinks with
//!   each independent accusation. A few of the nodes that learn of a suspicion probe the suspect immediately.
//! - *Witnesses.* When the timeout expires, the node first asks witnesses ([`Body::WitnessRequest`]). A witness with a
//!   newer record returns it. To declare the suspect dead, two witnesses must have suspected it for a while without a
//!   message from it. So a node that receives nothing cannot quickly declare all others dead; it decides alone only
//!   after a much longer timeout. This costs one round trip, and a false positive needs three nodes to miss the same
//!   refutation.
//! - *Local health.* Failed probes without nacks from the helpers, being suspected, and late ticks lengthen this node's
//!   own timeouts, up to nine times. A late tick also postpones all deadlines by its delay, since responses may be
//!   waiting in the inbox.
//! - *News* is piggybacked on all messages, each item at most lambda · log n times, the least sent ones first. While
//!   there is any, three random nodes also get a dedicated message every 100 ms. A node that forwards a stale
//!   accusation is sent the newer record.
//! - *Full exchange* (anti-entropy), page by page: with the first node that responds, after contact with a node that
//!   was unknown or considered dead, and periodically with a random node. Dead nodes and unresponsive seeds are retried
//!   each second, so that the sides of a healed partition find each other.
//! - *Tombstones.* A node that is *gone* (dead or left) is retained for [`Options::tombstone_ttl`], which every node
//!   counts from the time of death. So stale news does not resurrect it, and its record eventually expires everywhere.
//!   Left, which only the node itself announces, overrides dead.
//! - *Identity.* A node is identified by its UUID. A wiped node with its old name and address is a new node. It
//!   responds to pings for the old one with [`Body::NotHere`], so the old one is declared dead.
//!
//! Each node sends the same number of messages whatever the size of the cluster, and each message has a limited size.
//! Exchanges and published vitals become rarer as the cluster grows.
//!
//! # Transport
//!
//! A message is a single one-way frame on a connection to the node, and a response is a separate message. A message is
//! lost if there is no connection, if the queue is full, or if the connection breaks; the state machine assumes nothing
//! else of its transport. TCP retransmits lost packets, so packet loss only delays a message. A driver opens
//! connections on demand and keeps a limited number, closing the least recently used.
//!
//! # Sources
//!
//! Das, Gupta, Motivala: SWIM (DSN 2002), §3 and §4. Dadgar, Phillips, Currey: Lifeguard (2017). The ring, the
//! witnesses, and counting late ticks against local health are Krita's additions.
//!
//! # Example
//!
//! ```
//! use krita_net::gossip::{Cluster, Gossip, NodeUuid, Options, Profile, Start, State};
//! use krita_runtime::Instant;
//!
//! let node = |name: &str, byte| {
//!     let profile = Profile { node_id: name.into(), address: format!("{name}:8080"), ..Profile::default() };
//!     let cluster = Cluster { name: "demo".into(), id: None };
//!     let start = Start { cluster, uuid: NodeUuid([byte; 16]), profile, incarnation: 1, seed: u64::from(byte) };
//!     Gossip::new(Instant::from_nanoseconds(0), Options::default(), start).expect("a valid profile")
//! };
//! let (mut one, mut two) = (node("one", 1), node("two", 2));
//! two.join(vec!["one:8080".into()]);
//! let now = two.next_tick();
//! two.tick(now);
//! for outgoing in two.take_messages() {
//!     one.step(now, NodeUuid([2; 16]), outgoing.message).expect("the same cluster");
//! }
//! assert_eq!(one.members().next().map(|member| member.state), Some(State::Alive));
//! ```

mod exchange;
mod health;
mod member;
mod message;
mod news;
mod options;
mod probing;
mod random;
mod rumours;
mod suspicion;
mod table;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use krita_runtime::Instant;

pub use member::{
    ACCUSERS_MAX, ADDRESS_BYTES_MAX, ClusterId, Health, INCARNATION_MAX, Member, NAME_BYTES_MAX, NodeUuid,
    Profile, Record, StampedVitals, State, Vitals, VitalsNews,
};
pub use message::{Body, Destination, Message, Outgoing, Page};
pub use options::Options;
pub use wire::{InvalidMessage, RECORDS_MAX};

use exchange::Exchange;
use health::LocalHealth;
use probing::{Probe, Relay};
use random::Random;
use rumours::Rumours;
use suspicion::Suspicion;
use table::Table;

/// Maximum number of queued messages; further ones are dropped, as if the network had lost them.
const OUTGOING_MAX: usize = 4096;

/// Maximum number of queued events. Beyond it the oldest is dropped, and [`Event::Missed`] reports that.
const EVENTS_MAX: usize = 8192;

/// The cluster to which a node belongs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    /// Its name.
    pub name: Arc<str>,
    /// The cluster's ID, or `None` if this node does not know it yet. The node then adopts the first ID that it
    /// receives.
    pub id: Option<ClusterId>,
}

/// The initial state of a node's gossip.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Start {
    /// The node's cluster.
    pub cluster: Cluster,
    /// The node's uuid.
    pub uuid: NodeUuid,
    /// The node's description of itself.
    pub profile: Profile,
    /// The initial incarnation, at least 1. It should be higher than before the last restart, for example by using the
    /// wall clock. This is not required: a node that receives its own record from an earlier boot raises its
    /// incarnation above that record's.
    pub incarnation: u64,
    /// A random number, different for each node and boot.
    pub seed: u64,
}

/// Why a message was refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The names of the clusters differ.
    #[error("the sender belongs to cluster {0:?}")]
    OtherClusterName(Arc<str>),
    /// The clusters have the same name but were created at different times.
    #[error("the sender belongs to a different cluster with the same name")]
    OtherClusterId,
    /// The sender named in the message is not the node on this connection.
    #[error("the message names a different sender than its connection")]
    NotTheSender,
    /// The message has this node's own UUID: either a seed address points to this node, or another node runs on a copy
    /// of its data directory.
    #[error("the sender has the same UUID as this node (boot {boot_id:016x})")]
    OwnUuid {
        /// The sender's boot id: this node's own, or that of a copy.
        boot_id: u64,
    },
}

/// A change that gossip has observed. Events are only hints; correctness does not depend on them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A node has appeared that was unknown, or whose record had expired.
    Joined {
        /// The node.
        uuid: NodeUuid,
        /// Another node with the same name, or the newest if there are several. This happens if a node was wiped,
        /// reformatted or misnamed.
        namesake: Option<NodeUuid>,
    },
    /// A node has become suspect.
    Suspected {
        /// The node.
        uuid: NodeUuid,
    },
    /// A node that was suspect, dead or left is alive.
    AliveAgain {
        /// The node.
        uuid: NodeUuid,
        /// The node's previous state.
        before: State,
    },
    /// A node was declared dead.
    Died {
        /// The node.
        uuid: NodeUuid,
    },
    /// A node announced that it is leaving.
    Left {
        /// The node.
        uuid: NodeUuid,
    },
    /// A node has a new profile (it restarted or moved) or new vitals.
    Updated {
        /// The node.
        uuid: NodeUuid,
        /// Whether the profile is new.
        profile: bool,
    },
    /// The record of a node that is gone has expired.
    Forgotten {
        /// The node.
        uuid: NodeUuid,
    },
    /// This node did not know its cluster's id, and has learned it from the first node that responded.
    ClusterFound {
        /// The id.
        id: ClusterId,
    },
    /// This node has refuted a record that called it suspect, dead or left, or that came from an earlier boot.
    Refuted {
        /// The state that was claimed.
        state: State,
    },
    /// The event queue overflowed: read all members again.
    Missed,
}

/// Counters for health output.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counters {
    /// Probes started.
    pub probes: u64,
    /// Probes without a response.
    pub probes_failed: u64,
    /// Suspicions raised by this node.
    pub accusations: u64,
    /// Nodes that this node declared dead.
    pub verdicts: u64,
    /// How many times this node has refuted a record about itself.
    pub contradictions: u64,
    /// Messages refused because of their cluster or sender.
    pub refused: u64,
    /// Records refused because the table was full or the node had been gone for too long.
    pub records_refused: u64,
    /// Messages dropped because the outgoing queue was full.
    pub dropped: u64,
    /// Ticks that came late.
    pub late_ticks: u64,
}

/// One node's gossip state machine. See the [module](self).
#[derive(Clone, Debug)]
pub struct Gossip {
    options: Options,
    cluster: Cluster,
    /// The current time, which never decreases.
    now: Instant,
    random: Random,
    /// This node's own record. Its state is `Alive` or `Left`, and its incarnation never decreases.
    own: Record,
    table: Table,
    /// News about the state of nodes, including this one.
    news: Rumours,
    /// News about the vitals of other nodes.
    vitals_news: Rumours,
    health: LocalHealth,
    /// The probes in flight, by sequence number. There are at most [`probing::PROBES_MAX`].
    probes: BTreeMap<u64, Probe>,
    /// The pings in flight on behalf of other nodes, by sequence number. At most [`probing::RELAYS_MAX`].
    relays: BTreeMap<u64, Relay>,
    /// One entry for each member that is suspect, and for no other.
    suspicions: BTreeMap<NodeUuid, Suspicion>,
    exchange: Option<Exchange>,
    /// When the last exchange ended.
    exchange_ended: Option<Instant>,
    seeds: Vec<String>,
    last_sequence: u64,
    probe_on_ring: bool,
    next_probe: Instant,
    next_news: Instant,
    next_exchange: Instant,
    next_reconnect: Instant,
    next_seed: usize,
    /// This node's new vitals, if they have not been published yet.
    unpublished: Option<Vitals>,
    next_vitals: Instant,
    outgoing: Vec<Outgoing>,
    events: VecDeque<Event>,
    counters: Counters,
}

impl Gossip {
    /// Creates a node that knows no others.
    ///
    /// # Errors
    ///
    /// If the profile is not valid; see [`Profile::check`].
    pub fn new(now: Instant, options: Options, start: Start) -> Result<Self, &'static str> {
        start.profile.check()?;
        let mut random = Random::new(start.seed);
        let incarnation = start.incarnation.clamp(1, INCARNATION_MAX);
        let own = Record {
            uuid: start.uuid,
            incarnation,
            state: State::Alive,
            profile: Arc::new(start.profile),
            vitals: StampedVitals { incarnation, ..StampedVitals::default() },
            accusers: Vec::new(),
            gone_for: Duration::ZERO,
        };
        // Nodes that start at the same time must not all send at the same time.
        let offset = jitter(&mut random, options.probe_interval);
        Ok(Self {
            cluster: start.cluster,
            now,
            table: Table::new(start.uuid),
            own,
            news: Rumours::default(),
            vitals_news: Rumours::default(),
            health: LocalHealth::new(options.health_max),
            probes: BTreeMap::new(),
            relays: BTreeMap::new(),
            suspicions: BTreeMap::new(),
            exchange: None,
            exchange_ended: None,
            seeds: Vec::new(),
            // Start the sequence numbers at a random value, so that a response to a request from before a restart
            // matches no new request.
            last_sequence: random.next() >> 16,
            probe_on_ring: false,
            next_probe: now + offset,
            next_news: now,
            next_exchange: now + jitter(&mut random, options.exchange_interval),
            next_reconnect: now,
            next_seed: 0,
            unpublished: None,
            next_vitals: now,
            outgoing: Vec::new(),
            events: VecDeque::new(),
            counters: Counters::default(),
            random,
            options,
        })
    }

    /// Handles a message that came on a connection of the node `from`.
    ///
    /// # Errors
    ///
    /// If it belongs to another cluster, or does not come from its claimed sender. The message has no effect then.
    pub fn step(&mut self, now: Instant, from: NodeUuid, message: Message) -> Result<(), Refusal> {
        self.now = self.now.max(now);
        if let Err(refusal) = self.admit(from, &message) {
            self.counters.refused += 1;
            return Err(refusal);
        }
        let Message { sender, news, vitals, body, .. } = message;
        let mut corrections = Vec::new();
        let contact = self.learn_sender(&sender, &mut corrections);
        for record in &news {
            self.learn(record, news::Via::News, &mut corrections);
        }
        for news in &vitals {
            self.learn_vitals(news);
        }
        self.handle_body(&sender, body, &corrections);
        if contact {
            self.exchange_soon_with(sender.uuid);
        }
        Ok(())
    }

    /// Runs the timers that are due. Call it at [`Gossip::next_tick`]: a late call lowers local health, and an early
    /// one does nothing.
    pub fn tick(&mut self, now: Instant) {
        let late = now.since(self.next_tick());
        self.now = self.now.max(now);
        if late > self.options.late_after {
            self.counters.late_ticks += 1;
            self.health.degrade(1);
            self.postpone(late);
        }
        self.tick_reconnect();
        if self.own.state == State::Alive {
            self.tick_probes();
            self.tick_suspicions();
        }
        self.tick_exchange();
        self.tick_vitals();
        self.tick_news();
    }

    /// When to call [`Gossip::tick`] next.
    pub fn next_tick(&self) -> Instant {
        let probes = self.probes.values().map(Probe::due);
        let relays = self.relays.values().map(Relay::due);
        let suspicions = self.suspicions.iter().map(|(uuid, suspicion)| self.suspicion_due(*uuid, suspicion));
        let timers = [
            Some(self.next_reconnect),
            (self.own.state == State::Alive).then_some(self.next_probe),
            Some(self.exchange.as_ref().map_or(self.next_exchange, Exchange::due)),
            self.unpublished.map(|_| self.next_vitals),
            (!self.news.is_empty()).then_some(self.next_news),
        ];
        let all = timers.into_iter().flatten();
        if self.own.state == State::Alive {
            all.chain(probes).chain(relays).chain(suspicions).min()
        } else {
            all.min()
        }
        .expect("there is always a next attempt to reconnect")
    }

    /// The messages to send, in order.
    pub fn take_messages(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outgoing)
    }

    /// The events since the last call, in order.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events).into()
    }

    /// Replaces the seed addresses. Each is contacted immediately, and retried while no known member has that address.
    pub fn join(&mut self, seeds: Vec<String>) {
        self.seeds = seeds;
        self.seeds.retain(|seed| *seed != self.own.profile.address);
        self.seeds.truncate(self.options.members_max);
        self.next_reconnect = self.now;
    }

    /// Sets this node's vitals. They are published later: often in a small cluster, rarely in a large one.
    pub fn set_vitals(&mut self, now: Instant, vitals: Vitals) {
        self.now = self.now.max(now);
        if self.unpublished.is_none() {
            // An overdue timer would make the next tick look late.
            self.next_vitals = self.next_vitals.max(self.now);
        }
        self.unpublished = (vitals != self.own.vitals.vitals).then_some(vitals);
    }

    /// Announces that this node is about to stop, so that the others need not detect a failure.
    pub fn leave(&mut self, now: Instant) {
        self.now = self.now.max(now);
        if self.own.state == State::Alive {
            self.own.state = State::Left;
            self.announce_self();
        }
    }

    /// Whether this node has finished announcing that it is leaving.
    pub fn has_left(&self) -> bool {
        self.own.state == State::Left && (self.table.nodes() == 1 || !self.news.contains(self.own.uuid))
    }

    /// Returns all other known nodes in UUID order, including those that are dead or have left.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.table.iter()
    }

    /// Returns the member with this UUID, if it is known.
    pub fn member(&self, uuid: NodeUuid) -> Option<&Member> {
        self.table.get(uuid)
    }

    /// This node's own record.
    pub fn own(&self) -> &Record {
        &self.own
    }

    /// The cluster to which this node belongs.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Counts of what has happened so far.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    fn admit(&mut self, from: NodeUuid, message: &Message) -> Result<(), Refusal> {
        if message.cluster_name != self.cluster.name {
            return Err(Refusal::OtherClusterName(message.cluster_name.clone()));
        }
        if let (Some(own), Some(theirs)) = (self.cluster.id, message.cluster_id)
            && own != theirs
        {
            return Err(Refusal::OtherClusterId);
        }
        if message.sender.uuid != from {
            return Err(Refusal::NotTheSender);
        }
        if from == self.own.uuid {
            return Err(Refusal::OwnUuid { boot_id: message.sender.profile.boot_id });
        }
        if let (None, Some(id)) = (self.cluster.id, message.cluster_id) {
            self.cluster.id = Some(id);
            self.push_event(Event::ClusterFound { id });
        }
        Ok(())
    }

    /// Extends all deadlines by `late`, because this node could not process responses during that time.
    fn postpone(&mut self, late: Duration) {
        let now = self.now;
        self.probes.values_mut().for_each(|probe| probe.postpone(late));
        self.suspicions.values_mut().for_each(|suspicion| suspicion.postpone(now, late));
        if let Some(exchange) = &mut self.exchange {
            exchange.postpone(late);
        }
    }

    fn push_event(&mut self, event: Event) {
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
            if self.events.front() != Some(&Event::Missed) {
                self.events.pop_front();
                self.events.push_front(Event::Missed);
            }
        }
        self.events.push_back(event);
    }

    fn next_sequence(&mut self) -> u64 {
        self.last_sequence = self.last_sequence.wrapping_add(1);
        self.last_sequence
    }
}

/// Returns a random fraction of `time`.
fn jitter(random: &mut Random, time: Duration) -> Duration {
    time / 1024 * u32::try_from(random.below(1025)).expect("at most 1024")
}
