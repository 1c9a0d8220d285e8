//! Failure detection: a direct ping, then indirect pings through helpers, then a suspicion. Also the helper's side.

use std::time::Duration;

use krita_runtime::Instant;

use super::member::{NodeUuid, Record, State};
use super::message::{Body, Destination};
use super::news::Via;
use super::{Gossip, jitter};

/// Maximum number of probes in flight.
pub(super) const PROBES_MAX: usize = 64;

/// Maximum number of pings in flight on behalf of other nodes.
pub(super) const RELAYS_MAX: usize = 256;

/// A probe in flight.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    target: NodeUuid,
    /// When to ask helpers; `None` if they have been asked.
    helpers_at: Option<Instant>,
    /// When the probe fails.
    deadline: Instant,
    /// Helpers that have not sent a nack yet.
    pending_helpers: Vec<NodeUuid>,
    /// Whether there were any helpers to ask.
    had_helpers: bool,
}

impl Probe {
    pub(super) fn due(&self) -> Instant {
        self.helpers_at.map_or(self.deadline, |helpers_at| helpers_at.min(self.deadline))
    }

    pub(super) fn postpone(&mut self, late: Duration) {
        self.deadline = self.deadline + late;
        self.helpers_at = self.helpers_at.map(|at| at + late);
    }
}

/// A ping on behalf of another node.
#[derive(Clone, Debug)]
pub(super) struct Relay {
    requester: NodeUuid,
    requester_sequence: u64,
    target: NodeUuid,
    /// When to send a nack to the requester; `None` once it is sent.
    nack_at: Option<Instant>,
    /// When the relay expires.
    deadline: Instant,
}

impl Relay {
    pub(super) fn due(&self) -> Instant {
        self.nack_at.map_or(self.deadline, |nack_at| nack_at.min(self.deadline))
    }
}

impl Gossip {
    /// Advances the probes and relays that are due, and starts the next probe.
    pub(super) fn tick_probes(&mut self) {
        let now = self.now;
        let due: Vec<u64> = self.probes.iter().filter(|(_, it)| it.due() <= now).map(|it| *it.0).collect();
        for sequence in due {
            self.advance_probe(sequence);
        }
        let due: Vec<u64> = self.relays.iter().filter(|(_, it)| it.due() <= now).map(|it| *it.0).collect();
        for sequence in due {
            self.advance_relay(sequence);
        }
        if now >= self.next_probe {
            self.next_probe = now + self.health.scale(self.options.probe_interval);
            self.probe_next();
        }
    }

    /// Starts the next probe. Probes alternate between the next node on the ring and the next node of a shuffled round.
    fn probe_next(&mut self) {
        self.probe_on_ring = !self.probe_on_ring;
        let on_ring = if self.probe_on_ring { self.table.next_on_ring() } else { None };
        if on_ring.is_some_and(|target| self.start_probe(target)) {
            return;
        }
        if let Some(target) = self.table.next_in_turn(&mut self.random) {
            self.start_probe(target);
        }
    }

    /// Pings a member, unless it is being probed already or there are too many probes. Returns whether a probe was
    /// started.
    pub(super) fn start_probe(&mut self, target: NodeUuid) -> bool {
        if self.probes.len() >= PROBES_MAX || self.probes.values().any(|probe| probe.target == target) {
            return false;
        }
        let sequence = self.next_sequence();
        let probe = Probe {
            target,
            helpers_at: Some(self.now + self.health.scale(self.options.direct_timeout)),
            deadline: self.now + self.health.scale(self.options.probe_timeout),
            pending_helpers: Vec::new(),
            had_helpers: false,
        };
        self.probes.insert(sequence, probe);
        self.counters.probes += 1;
        self.send_to(target, Body::Ping { sequence, target: Some(target) }, &[]);
        true
    }

    fn advance_probe(&mut self, sequence: u64) {
        let Some(probe) = self.probes.get_mut(&sequence) else { return };
        let target = probe.target;
        if probe.deadline <= self.now {
            self.fail_probe(sequence);
        } else if probe.helpers_at.take().is_some() {
            let mut helpers = self.table.in_states(&[State::Alive]);
            helpers.retain(|helper| *helper != target);
            self.random.choose(&mut helpers, self.options.helpers);
            // The ping itself may have been lost, so send it again.
            self.send_to(target, Body::Ping { sequence, target: Some(target) }, &[]);
            let Some(Destination { address, .. }) = self.destination(target) else { return };
            for helper in &helpers {
                self.send_to(*helper, Body::PingFor { sequence, target, address: address.clone() }, &[]);
            }
            if let Some(probe) = self.probes.get_mut(&sequence) {
                probe.had_helpers = !helpers.is_empty();
                probe.pending_helpers = helpers;
            }
        }
    }

    fn fail_probe(&mut self, sequence: u64) {
        let Some(probe) = self.probes.remove(&sequence) else { return };
        self.counters.probes_failed += 1;
        // A nack shows that this node receives messages, so only missing nacks count against its health.
        let missed = if probe.had_helpers { probe.pending_helpers.len() } else { 1 };
        self.health.degrade(u32::try_from(missed).unwrap_or(u32::MAX));
        self.accuse(probe.target);
    }

    /// Marks the target as suspect, spreads the suspicion, and notifies the target immediately.
    fn accuse(&mut self, target: NodeUuid) {
        let Some(member) = self.table.get(target).filter(|member| !member.state.is_gone()) else { return };
        let mut record = member.record(self.now, Vec::new());
        record.state = State::Suspect;
        record.accusers = vec![self.own.uuid];
        self.counters.accusations += 1;
        self.learn(&record, Via::News, &mut Vec::new());
        self.send_to(target, Body::News, &[]);
    }

    /// Responds to a ping, with an ack if the ping was meant for this node.
    pub(super) fn on_ping(
        &mut self,
        sender: &Record,
        sequence: u64,
        target: Option<NodeUuid>,
        corrections: &[NodeUuid],
    ) {
        let body = if target.is_none_or(|target| target == self.own.uuid) {
            Body::Ack { sequence, on_behalf_of: None }
        } else {
            Body::NotHere { sequence }
        };
        self.send(reply_to(sender), body, corrections);
    }

    pub(super) fn on_ack(&mut self, sender: &Record, sequence: u64, on_behalf_of: Option<NodeUuid>) {
        let answered = on_behalf_of.unwrap_or(sender.uuid);
        if self.probes.get(&sequence).is_some_and(|probe| probe.target == answered) {
            self.probes.remove(&sequence);
            self.health.improve();
            self.record_contact(answered);
            self.table.reached(answered, on_behalf_of.is_none(), self.now);
        } else if on_behalf_of.is_none()
            && self.relays.get(&sequence).is_some_and(|relay| relay.target == sender.uuid)
            && let Some(relay) = self.relays.remove(&sequence)
        {
            let Relay { requester, requester_sequence, target, .. } = relay;
            let body = Body::Ack { sequence: requester_sequence, on_behalf_of: Some(target) };
            // The requester may suspect the target, so include the target's own record.
            self.send_to(requester, body, &[target]);
        }
    }

    /// Pings a node on behalf of another.
    pub(super) fn on_ping_for(&mut self, sender: &Record, sequence: u64, target: NodeUuid, address: String) {
        if target == self.own.uuid || self.relays.len() >= RELAYS_MAX {
            return;
        }
        let own_sequence = self.next_sequence();
        let relay = Relay {
            requester: sender.uuid,
            requester_sequence: sequence,
            target,
            nack_at: Some(self.now + self.options.direct_timeout * 2 / 3),
            deadline: self.now + self.options.probe_timeout,
        };
        self.relays.insert(own_sequence, relay);
        let to = Destination { address, node: Some(target) };
        self.send(to, Body::Ping { sequence: own_sequence, target: Some(target) }, &[]);
    }

    fn advance_relay(&mut self, sequence: u64) {
        let Some(relay) = self.relays.get_mut(&sequence) else { return };
        let (requester, requester_sequence) = (relay.requester, relay.requester_sequence);
        let nack = relay.nack_at.take().is_some();
        if relay.deadline <= self.now {
            self.relays.remove(&sequence);
        }
        if nack {
            self.send_to(requester, Body::Nack { sequence: requester_sequence }, &[]);
        }
    }

    pub(super) fn on_nack(&mut self, sender: &Record, sequence: u64) {
        if let Some(probe) = self.probes.get_mut(&sequence) {
            probe.pending_helpers.retain(|helper| *helper != sender.uuid);
        }
    }

    /// Handles a `NotHere` response. Another node has taken over the target's address, so the target is accused without
    /// waiting for the probe's deadline.
    pub(super) fn on_not_here(&mut self, sender: &Record, sequence: u64) {
        let has_same_address = |target| {
            let member = self.table.get(target);
            member.is_some_and(|member| member.profile.address == sender.profile.address)
        };
        let target = self.probes.get(&sequence).map(|probe| probe.target);
        if let Some(target) = target.filter(|target| has_same_address(*target)) {
            self.probes.remove(&sequence);
            self.accuse(target);
        }
    }

    /// Decides at random whether to probe a new suspect, to confirm or refute the suspicion. The probability is chosen
    /// so that about six nodes probe the suspect, however large the cluster is.
    pub(super) fn maybe_probe_suspect(&mut self, suspect: NodeUuid) {
        const PROBERS: usize = 6;
        let others = self.table.nodes().saturating_sub(2);
        if self.own.state == State::Alive && self.random.below(others.max(1)) < PROBERS {
            self.start_probe(suspect);
        }
    }

    /// Returns the current time plus `interval`, with a jitter of 25% in either direction.
    pub(super) fn after_jittered(&mut self, interval: Duration) -> Instant {
        self.now + interval * 3 / 4 + jitter(&mut self.random, interval / 2)
    }
}

/// The destination of a response to `sender`.
pub(super) fn reply_to(sender: &Record) -> Destination {
    Destination { address: sender.profile.address.clone(), node: Some(sender.uuid) }
}
