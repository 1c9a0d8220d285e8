//! Dissemination: merges incoming records, piggybacks them on outgoing messages, and refutes false ones about this
//! node.

use super::member::{INCARNATION_MAX, NodeUuid, Record, StampedVitals, State, VitalsNews};
use super::message::{Body, Destination, Message, Outgoing};
use super::{Event, Gossip, OUTGOING_MAX};

/// Maximum number of corrections in one response.
const CORRECTIONS_MAX: usize = 8;

/// How many times a record learned in an exchange is retransmitted. A few times are enough, because the peer has
/// already spread the record.
const TIMES_AFTER_EXCHANGE: u32 = 2;

/// How a record arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Via {
    /// The record is the sender's own.
    Sender,
    /// The record was forwarded by another node, or produced by this node's own failure detection.
    News,
    /// The record was in a page of an exchange.
    Exchange,
}

impl Gossip {
    /// Merges the sender's own record. Returns true if the sender was unknown or gone, and is now alive.
    pub(super) fn learn_sender(&mut self, sender: &Record, corrections: &mut Vec<NodeUuid>) -> bool {
        let before = self.table.get(sender.uuid).map(|member| member.state);
        self.learn(sender, Via::Sender, corrections);
        self.record_contact(sender.uuid);
        let after = self.table.get(sender.uuid).map(|member| member.state);
        before.is_none_or(State::is_gone) && after == Some(State::Alive)
    }

    /// Records evidence that the node `uuid` is alive now.
    pub(super) fn record_contact(&mut self, uuid: NodeUuid) {
        self.table.record_contact(uuid, self.now);
        if let Some(suspicion) = self.suspicions.get_mut(&uuid) {
            suspicion.record_contact();
        }
    }

    /// Merges a record. If the sender's record is stale and it needs the newer one, adds the record's UUID to
    /// `corrections`.
    pub(super) fn learn(&mut self, record: &Record, via: Via, corrections: &mut Vec<NodeUuid>) {
        if record.uuid == self.own.uuid {
            self.refute_if_needed(record);
            return;
        }
        let merged = self.table.merge(self.now, record, &self.options, &mut self.random);
        let Some(change) = merged else {
            self.counters.records_refused += 1;
            return;
        };
        let member = self.table.get(record.uuid).expect("it was merged");
        let (uuid, state) = (member.uuid, member.state);
        // The sender has a stale accusation, or has not seen a newer record about itself.
        let wrong = change.stale && (record.state != State::Alive || via == Via::Sender);
        if wrong && corrections.len() < CORRECTIONS_MAX {
            corrections.push(uuid);
        }
        let confirmed = self.update_suspicion(record, via);
        let unknown_and_gone = change.before.is_none() && state.is_gone();
        if (change.status || change.profile || confirmed) && !unknown_and_gone {
            let times = self.options.retransmissions(self.table.nodes());
            let sent = if via == Via::Exchange { times.saturating_sub(TIMES_AFTER_EXCHANGE) } else { 0 };
            self.enqueue_news(uuid, sent);
        } else if change.vitals && via != Via::Exchange && !state.is_gone() {
            self.vitals_news.add(uuid, 0, &mut self.random);
        }
        if change.status {
            self.push_status_events(uuid, change.before, state);
        }
        let known = change.before.is_some();
        if known && (change.profile || change.vitals) {
            self.push_event(Event::Updated { uuid, profile: change.profile });
        }
    }

    fn push_status_events(&mut self, uuid: NodeUuid, before: Option<State>, state: State) {
        match (before, state) {
            (None, State::Dead | State::Left) => {}
            (None, State::Alive | State::Suspect) => {
                let namesake = self.namesake(uuid);
                self.push_event(Event::Joined { uuid, namesake });
                if state == State::Suspect {
                    self.push_event(Event::Suspected { uuid });
                }
            }
            (Some(State::Alive), State::Alive) => {}
            (Some(before), State::Alive) => self.push_event(Event::AliveAgain { uuid, before }),
            (Some(State::Suspect), State::Suspect) => {}
            (Some(before), State::Suspect) => {
                if before.is_gone() {
                    self.push_event(Event::AliveAgain { uuid, before });
                }
                self.push_event(Event::Suspected { uuid });
            }
            (Some(State::Dead), State::Dead) => {}
            (Some(_), State::Dead) => self.push_event(Event::Died { uuid }),
            (Some(State::Left), State::Left) => {}
            (Some(_), State::Left) => self.push_event(Event::Left { uuid }),
        }
    }

    fn namesake(&self, uuid: NodeUuid) -> Option<NodeUuid> {
        let name = &self.table.get(uuid)?.profile.node_id;
        let others =
            self.table.iter().filter(|member| member.uuid != uuid && member.profile.node_id == *name);
        let newest = others.max_by_key(|member| (!member.state.is_gone(), member.incarnation, member.uuid));
        newest.map(|member| member.uuid).or((self.own.profile.node_id == *name).then_some(self.own.uuid))
    }

    pub(super) fn learn_vitals(&mut self, news: &VitalsNews) {
        if news.uuid != self.own.uuid && self.table.merge_vitals(news) {
            self.vitals_news.add(news.uuid, 0, &mut self.random);
            self.push_event(Event::Updated { uuid: news.uuid, profile: false });
        }
    }

    /// Refutes a false record about this node by raising the incarnation above it.
    fn refute_if_needed(&mut self, record: &Record) {
        let same_boot = record.profile.boot_id == self.own.profile.boot_id;
        let claimed = (record.incarnation, record.state);
        let actual = (self.own.incarnation, self.own.state);
        let nothing_new =
            if same_boot { claimed <= actual } else { record.incarnation < self.own.incarnation };
        if nothing_new {
            return;
        }
        self.counters.contradictions += 1;
        if matches!(record.state, State::Suspect | State::Dead) && same_boot {
            self.health.degrade(1);
        }
        self.push_event(Event::Refuted { state: record.state });
        self.raise_incarnation(record.incarnation);
    }

    /// Raises this node's incarnation above `above`, and announces the new incarnation.
    pub(super) fn raise_incarnation(&mut self, above: u64) {
        debug_assert!(above <= INCARNATION_MAX + 1);
        self.own.incarnation = self.own.incarnation.max(above.saturating_add(1));
        // Vitals from an earlier boot must not override the current ones.
        self.own.vitals = StampedVitals { incarnation: self.own.incarnation, sequence: 0, ..self.own.vitals };
        self.announce_self();
    }

    pub(super) fn announce_self(&mut self) {
        self.enqueue_news(self.own.uuid, 0);
    }

    fn enqueue_news(&mut self, uuid: NodeUuid, sent: u32) {
        if self.news.is_empty() {
            // An overdue timer would make the next tick look late.
            self.next_news = self.next_news.max(self.now);
        }
        self.news.add(uuid, sent, &mut self.random);
    }

    /// Publishes this node's new vitals if a publication is due.
    pub(super) fn tick_vitals(&mut self) {
        if self.now < self.next_vitals {
            return;
        }
        if let Some(vitals) = self.unpublished.take() {
            let sequence = self.own.vitals.sequence.saturating_add(1);
            self.own.vitals = StampedVitals { sequence, vitals, ..self.own.vitals };
            self.next_vitals = self.now + self.options.vitals_interval_for(self.table.nodes());
        }
    }

    /// While there is news, sends dedicated messages to a few random nodes.
    pub(super) fn tick_news(&mut self) {
        if self.now < self.next_news || self.news.is_empty() {
            return;
        }
        self.next_news = self.now + self.options.news_interval;
        let mut targets = self.table.in_states(&[State::Alive, State::Suspect]);
        self.random.choose(&mut targets, self.options.fanout);
        for uuid in targets {
            if !self.news.is_empty() {
                self.send_to(uuid, Body::News, &[]);
            }
        }
    }

    /// Returns the destination for messages to a member.
    pub(super) fn destination(&self, uuid: NodeUuid) -> Option<Destination> {
        let member = self.table.get(uuid)?;
        Some(Destination { address: member.profile.address.clone(), node: Some(uuid) })
    }

    pub(super) fn send_to(&mut self, uuid: NodeUuid, body: Body, corrections: &[NodeUuid]) {
        if let Some(to) = self.destination(uuid) {
            self.send(to, body, corrections);
        }
    }

    /// Sends a message with as much news as fits. The message always includes the records named in `corrections`. If
    /// the receiver is not considered alive, it also includes the receiver's record, so that the receiver can refute it
    /// (Lifeguard's buddy system).
    pub(super) fn send(&mut self, to: Destination, body: Body, corrections: &[NodeUuid]) {
        if self.outgoing.len() >= OUTGOING_MAX {
            self.counters.dropped += 1;
            return;
        }
        // A message that carries a page of an exchange has no space for news.
        let has_page = matches!(body, Body::Exchange { .. } | Body::ExchangeReply { .. });
        let accused = to.node.filter(|uuid| self.table.get(*uuid).is_some_and(|it| it.state != State::Alive));
        let forced: Vec<NodeUuid> = accused.into_iter().chain(corrections.iter().copied()).collect();
        let news = self.pick_news(to.node, &forced, has_page);
        let vitals = if has_page { Vec::new() } else { self.pick_vitals(to.node) };
        self.outgoing.push(Outgoing {
            to,
            message: Message {
                cluster_name: self.cluster.name.clone(),
                cluster_id: self.cluster.id,
                sender: self.own.clone(),
                news,
                vitals,
                body,
            },
        });
    }

    fn pick_news(&mut self, to: Option<NodeUuid>, forced: &[NodeUuid], forced_only: bool) -> Vec<Record> {
        let times_max = self.options.retransmissions(self.table.nodes());
        let mut records: Vec<Record> = Vec::new();
        let mut included = vec![];
        for uuid in forced.iter().copied() {
            if !included.contains(&uuid)
                && let Some(record) = self.record_of(uuid)
            {
                included.push(uuid);
                records.push(record);
            }
        }
        if !forced_only {
            let mut bytes_left = self.options.news_bytes_max;
            for uuid in self.news.iter() {
                if uuid == self.own.uuid {
                    // This node's own record is already in every message.
                    included.push(uuid);
                    continue;
                }
                if included.contains(&uuid) || Some(uuid) == to {
                    continue;
                }
                let Some(record) = self.record_of(uuid) else { continue };
                let bytes = record.bytes_max();
                if bytes > bytes_left {
                    break;
                }
                bytes_left -= bytes;
                included.push(uuid);
                records.push(record);
            }
        }
        for uuid in included {
            self.news.sent(uuid, times_max);
        }
        records
    }

    fn pick_vitals(&mut self, to: Option<NodeUuid>) -> Vec<VitalsNews> {
        let count = self.options.vitals_bytes_max / VitalsNews::BYTES_MAX;
        let wanted = self.vitals_news.iter().filter(|uuid| Some(*uuid) != to).take(count);
        let picked: Vec<NodeUuid> = wanted.collect();
        let times_max = self.options.retransmissions(self.table.nodes()) / 2;
        for uuid in &picked {
            self.vitals_news.sent(*uuid, times_max);
        }
        let vitals_of = |uuid| Some(VitalsNews { uuid, vitals: self.table.get(uuid)?.vitals });
        picked.into_iter().filter_map(vitals_of).collect()
    }

    /// The record to send for a member.
    pub(super) fn record_of(&self, uuid: NodeUuid) -> Option<Record> {
        let accusers = self.suspicions.get(&uuid).map(|suspicion| suspicion.accusers().to_vec());
        Some(self.table.get(uuid)?.record(self.now, accusers.unwrap_or_default()))
    }
}
