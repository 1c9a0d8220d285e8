//! Suspicions: a suspect gets time to refute, then witnesses are asked, and then it is declared dead.

use std::time::Duration;

use krita_runtime::Instant;

use super::Gossip;
use super::member::{ACCUSERS_MAX, NodeUuid, Record, State};
use super::message::Body;
use super::news::Via;
use super::probing::reply_to;

/// The largest factor by which poor local health lengthens the wait for unresponsive witnesses.
const UNWITNESSED_SCALE_MAX: u32 = 3;

/// A member that is suspect.
#[derive(Clone, Debug)]
pub(super) struct Suspicion {
    /// The incarnation of the member to which the suspicion applies.
    incarnation: u64,
    since: Instant,
    /// The distinct nodes that could not reach the suspect, up to [`ACCUSERS_MAX`].
    accusers: Vec<NodeUuid>,
    /// This node's health score when the suspicion began. It lengthens the timeouts, so that this node's own slowness
    /// does not count against the suspect.
    health: u32,
    /// The earliest time at which witnesses may be asked.
    next_at: Instant,
    /// The sequence number of the requests to witnesses; 0 if none has been sent.
    sequence: u64,
    /// The witnesses that have agreed since the suspect's last message.
    concurring: Vec<NodeUuid>,
    /// When a witness last disagreed.
    denied_at: Option<Instant>,
}

impl Suspicion {
    pub(super) fn accusers(&self) -> &[NodeUuid] {
        &self.accusers
    }

    pub(super) fn record_contact(&mut self) {
        self.concurring.clear();
    }

    /// Extends the suspicion's deadlines by `late`, the time for which this node was stalled.
    pub(super) fn postpone(&mut self, now: Instant, late: Duration) {
        self.since = (self.since + late).min(now);
        self.next_at = self.next_at + late;
    }
}

impl Gossip {
    /// Updates the suspicion of a member to match its state, after a record was merged. Returns true if the record adds
    /// a new accuser.
    pub(super) fn update_suspicion(&mut self, record: &Record, via: Via) -> bool {
        let uuid = record.uuid;
        let Some(member) = self.table.get(uuid).filter(|member| member.state == State::Suspect) else {
            self.suspicions.remove(&uuid);
            return false;
        };
        let incarnation = member.incarnation;
        let known = self.suspicions.get(&uuid).is_some_and(|it| it.incarnation == incarnation);
        if !known {
            let suspicion = Suspicion {
                incarnation,
                since: self.now,
                accusers: Vec::new(),
                health: self.health.score(),
                next_at: self.now,
                sequence: 0,
                concurring: Vec::new(),
                denied_at: None,
            };
            self.suspicions.insert(uuid, suspicion);
        }
        if record.incarnation != incarnation || record.state != State::Suspect {
            return false;
        }
        let suspicion = self.suspicions.get_mut(&uuid).expect("the suspicion exists or was just inserted");
        let mut confirmed = false;
        for accuser in record.accusers.iter().filter(|accuser| **accuser != uuid) {
            if suspicion.accusers.len() < ACCUSERS_MAX && !suspicion.accusers.contains(accuser) {
                suspicion.accusers.push(*accuser);
                confirmed = true;
            }
        }
        if !known && via != Via::Sender && !record.accusers.contains(&self.own.uuid) {
            self.maybe_probe_suspect(uuid);
        }
        confirmed
    }

    /// Returns when to ask witnesses. The suspicion timeout must have expired, and the suspect must have been silent
    /// for a while.
    fn witnesses_due(&self, uuid: NodeUuid, suspicion: &Suspicion) -> Instant {
        let nodes = self.table.nodes();
        let confirmations = suspicion.accusers.len().saturating_sub(1);
        let after = suspicion.since + self.options.suspicion_timeout(nodes, confirmations);
        let last_seen_at = self.table.get(uuid).and_then(|member| member.last_seen_at);
        last_seen_at
            .map_or(after, |last_seen_at| after.max(last_seen_at + self.options.suspicion_min_for(nodes)))
    }

    /// When a suspicion's next timer expires.
    pub(super) fn suspicion_due(&self, uuid: NodeUuid, suspicion: &Suspicion) -> Instant {
        self.witnesses_due(uuid, suspicion).max(suspicion.next_at)
    }

    /// Asks witnesses about the suspects whose timeout has expired.
    pub(super) fn tick_suspicions(&mut self) {
        let due = self.suspicions.iter().filter(|(uuid, it)| self.suspicion_due(**uuid, it) <= self.now);
        let due: Vec<NodeUuid> = due.map(|(uuid, _)| *uuid).collect();
        for uuid in due {
            self.ask_witnesses(uuid);
        }
    }

    fn ask_witnesses(&mut self, subject: NodeUuid) {
        let mut others = self.table.in_states(&[State::Alive, State::Suspect]);
        others.retain(|uuid| *uuid != subject);
        let nodes = self.table.nodes();
        let Some(suspicion) = self.suspicions.get(&subject) else { return };
        // If there are no witnesses, or none responds, this node decides alone after a longer timeout.
        let (timeout, factor) = if others.is_empty() {
            (self.options.suspicion_min_for(nodes), suspicion.health + 1)
        } else {
            (self.options.suspicion_max_for(nodes), (suspicion.health + 1).min(UNWITNESSED_SCALE_MAX))
        };
        let quiet_since = suspicion.denied_at.map_or(suspicion.since, |denied| denied.max(suspicion.since));
        let alone_at = quiet_since + timeout * factor;
        if self.now >= alone_at {
            self.declare_dead(subject);
            return;
        }
        let incarnation = suspicion.incarnation;
        let next_at = if others.is_empty() { alone_at } else { self.now + self.options.witness_interval };
        let sequence = if suspicion.sequence == 0 { self.next_sequence() } else { suspicion.sequence };
        let suspicion = self.suspicions.get_mut(&subject).expect("the suspicion was found above");
        suspicion.next_at = next_at;
        suspicion.sequence = sequence;
        self.random.choose(&mut others, self.options.witness_fanout);
        for witness in others {
            self.send_to(witness, Body::WitnessRequest { sequence, subject, incarnation }, &[subject]);
        }
        self.start_probe(subject);
    }

    /// Handles a witness request: tells the sender whether this node agrees that the suspect is dead.
    pub(super) fn on_witness_request(
        &mut self,
        sender: &Record,
        sequence: u64,
        subject: NodeUuid,
        incarnation: u64,
        corrections: &[NodeUuid],
    ) {
        if subject == self.own.uuid {
            // This node is the suspect. Its own record in the response refutes the suspicion.
            self.send(reply_to(sender), Body::News, corrections);
            return;
        }
        let found_gone = self.table.get(subject).is_some_and(|member| match member.state {
            State::Dead | State::Left => member.incarnation >= incarnation,
            State::Alive => false,
            State::Suspect => self.suspicions.get(&subject).is_some_and(|suspicion| {
                let for_long = self.now.since(suspicion.since) * 2 >= self.options.suspicion_min;
                let has_contact =
                    member.last_seen_at.is_some_and(|last_seen_at| last_seen_at >= suspicion.since);
                suspicion.incarnation >= incarnation && for_long && !has_contact
            }),
        });
        let body = Body::WitnessReply { sequence, subject, incarnation, concurs: found_gone };
        self.send(reply_to(sender), body, corrections);
    }

    pub(super) fn on_witness_reply(
        &mut self,
        sender: &Record,
        sequence: u64,
        subject: NodeUuid,
        incarnation: u64,
        concurs: bool,
    ) {
        let now = self.now;
        let others = self.table.nodes().saturating_sub(2);
        let witnesses = self.options.witnesses.min(others).max(1);
        let Some(suspicion) = self.suspicions.get_mut(&subject) else { return };
        if suspicion.sequence != sequence || sequence == 0 || suspicion.incarnation != incarnation {
            return;
        }
        if !concurs {
            suspicion.denied_at = Some(now);
            return;
        }
        if sender.uuid != subject && !suspicion.concurring.contains(&sender.uuid) {
            suspicion.concurring.push(sender.uuid);
        }
        let concurring = suspicion.concurring.len();
        let over = self.suspicions.get(&subject).is_some_and(|it| self.witnesses_due(subject, it) <= now);
        if concurring >= witnesses && over && self.own.state == State::Alive {
            self.declare_dead(subject);
        }
    }

    fn declare_dead(&mut self, subject: NodeUuid) {
        let Some(member) = self.table.get(subject) else { return };
        let mut record = member.record(self.now, Vec::new());
        record.state = State::Dead;
        self.counters.verdicts += 1;
        self.learn(&record, Via::News, &mut Vec::new());
    }
}
