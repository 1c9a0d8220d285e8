//! Discovery and anti-entropy: contacts seeds, retries dead nodes, and exchanges the full member table page by page.
//! Also dispatches incoming messages to their handlers.

use std::time::Duration;

use krita_runtime::Instant;

use super::member::{NodeUuid, Record, State};
use super::message::{Body, Destination, Page};
use super::news::Via;
use super::probing::reply_to;
use super::wire::RECORDS_MAX;
use super::{Event, Gossip};

/// How many times a page is requested before the exchange is abandoned.
const TRIES_MAX: u32 = 3;

/// How many seeds are tried at once.
const SEEDS_AT_ONCE: usize = 16;

/// An exchange that this node started. There is one at a time.
#[derive(Clone, Debug)]
pub(super) struct Exchange {
    with: NodeUuid,
    /// The sequence number of the request in flight.
    sequence: u64,
    /// The next page to request from the peer; `None` once all have arrived.
    wanted: Option<Page>,
    /// The page of this node's own records that is being sent; `None` once all are sent.
    sending: Option<Page>,
    /// The page that follows `sending`.
    sending_next: Option<Page>,
    deadline: Instant,
    tries: u32,
    /// Whether this exchange has discovered new nodes.
    found: bool,
}

impl Exchange {
    pub(super) fn due(&self) -> Instant {
        self.deadline
    }

    pub(super) fn postpone(&mut self, late: Duration) {
        self.deadline = self.deadline + late;
    }
}

impl Gossip {
    /// Handles a message's body. The response includes the records of the nodes in `corrections`.
    pub(super) fn handle_body(&mut self, sender: &Record, body: Body, corrections: &[NodeUuid]) {
        match body {
            Body::Ping { sequence, target } => self.on_ping(sender, sequence, target, corrections),
            Body::WitnessRequest { sequence, subject, incarnation } => {
                self.on_witness_request(sender, sequence, subject, incarnation, corrections);
            }
            Body::Exchange { sequence, records, wanted } => {
                self.learn_page(&records);
                if let Some(page) = wanted {
                    let (records, next) = self.page(page);
                    let next = next.and_then(|page| page.after);
                    self.send(reply_to(sender), Body::ExchangeReply { sequence, records, next }, corrections);
                } else {
                    let body = Body::ExchangeReply { sequence, records: Vec::new(), next: None };
                    self.send(reply_to(sender), body, corrections);
                }
            }
            Body::News => self.send_corrections(sender, corrections),
            Body::Ack { sequence, on_behalf_of } => {
                self.on_ack(sender, sequence, on_behalf_of);
                self.send_corrections(sender, corrections);
            }
            Body::PingFor { sequence, target, address } => {
                self.on_ping_for(sender, sequence, target, address);
                self.send_corrections(sender, corrections);
            }
            Body::Nack { sequence } => {
                self.on_nack(sender, sequence);
                self.send_corrections(sender, corrections);
            }
            Body::NotHere { sequence } => {
                self.on_not_here(sender, sequence);
                self.send_corrections(sender, corrections);
            }
            Body::ExchangeReply { sequence, records, next } => {
                self.on_exchange_reply(sender, sequence, &records, next);
                self.send_corrections(sender, corrections);
            }
            Body::WitnessReply { sequence, subject, incarnation, concurs } => {
                self.on_witness_reply(sender, sequence, subject, incarnation, concurs);
                self.send_corrections(sender, corrections);
            }
        }
    }

    /// Sends corrections to a sender whose message gets no other response: at most one message per message received.
    fn send_corrections(&mut self, sender: &Record, corrections: &[NodeUuid]) {
        let accused = self.table.get(sender.uuid).is_some_and(|member| member.state != sender.state);
        if accused || !corrections.is_empty() {
            self.send(reply_to(sender), Body::News, corrections);
        }
    }

    /// Drops the members whose tombstone has expired, and tries again to contact seeds and dead nodes.
    pub(super) fn tick_reconnect(&mut self) {
        if self.now < self.next_reconnect {
            return;
        }
        let alone = self.table.nodes() == 1;
        let interval = if alone { self.options.join_interval } else { self.options.reconnect_interval };
        self.next_reconnect = self.now + interval;
        for uuid in self.table.forget(self.now, &self.options) {
            self.news.remove(uuid);
            self.vitals_news.remove(uuid);
            self.push_event(Event::Forgotten { uuid });
        }
        if self.own.state != State::Alive {
            return;
        }
        if alone {
            for _ in 0..self.seeds.len().min(SEEDS_AT_ONCE) {
                let address = self.seeds[self.next_seed % self.seeds.len()].clone();
                self.next_seed = self.next_seed.wrapping_add(1);
                self.ping_address(address);
            }
        }
        let lost = self.lost_address();
        if let Some(address) = lost {
            self.ping_address(address);
        }
    }

    /// Picks a random address of a dead node or a seed, excluding addresses that a live member uses.
    fn lost_address(&mut self) -> Option<String> {
        let has_member = |address: &str| {
            self.table.iter().any(|member| !member.state.is_gone() && member.profile.address == address)
        };
        let dead = self.table.iter().filter(|member| member.state == State::Dead);
        let dead = dead.map(|member| &member.profile.address);
        let own = &self.own.profile.address;
        let seeds = if self.table.nodes() > 1 { &self.seeds[..] } else { &[] };
        let mut lost: Vec<&String> =
            dead.chain(seeds).filter(|address| *address != own && !has_member(address)).collect();
        self.random.choose(&mut lost, 1);
        lost.pop().cloned()
    }

    /// Pings an address without naming a target, so that any node at that address responds.
    fn ping_address(&mut self, address: String) {
        let sequence = self.next_sequence();
        self.send(Destination { address, node: None }, Body::Ping { sequence, target: None }, &[]);
    }

    /// Starts an exchange with a node that was unknown or gone, because it may know more members.
    pub(super) fn exchange_soon_with(&mut self, uuid: NodeUuid) {
        if self.own.state == State::Alive && self.exchange.is_none() {
            // The first exchange starts immediately; later ones are rate-limited.
            let pause = self.options.join_interval;
            if self.exchange_ended.is_none_or(|ended| self.now.since(ended) >= pause) {
                self.begin_exchange(uuid);
            }
        }
    }

    pub(super) fn tick_exchange(&mut self) {
        match &mut self.exchange {
            Some(exchange) if exchange.deadline <= self.now => {
                exchange.tries += 1;
                if exchange.tries < TRIES_MAX {
                    self.send_page();
                } else {
                    let found = exchange.found;
                    self.end_exchange(found);
                }
            }
            Some(_) => {}
            None if self.now >= self.next_exchange => {
                let mut partners = self.table.in_states(&[State::Alive]);
                self.random.choose(&mut partners, 1);
                match partners.pop() {
                    Some(with) => self.begin_exchange(with),
                    None => self.end_exchange(false),
                }
            }
            None => {}
        }
    }

    fn begin_exchange(&mut self, with: NodeUuid) {
        let all = Some(Page { after: None });
        self.exchange = Some(Exchange {
            with,
            sequence: 0,
            wanted: all,
            sending: all,
            sending_next: None,
            deadline: self.now,
            tries: 0,
            found: false,
        });
        self.send_page();
    }

    /// Sends the current page, for the first time or again.
    fn send_page(&mut self) {
        let sequence = self.next_sequence();
        let Some(exchange) = &self.exchange else { return };
        let (with, wanted) = (exchange.with, exchange.wanted);
        let (records, sending_next) = exchange.sending.map_or((Vec::new(), None), |page| self.page(page));
        let deadline = self.now + self.health.scale(self.options.exchange_timeout);
        if let Some(exchange) = &mut self.exchange {
            exchange.sequence = sequence;
            exchange.sending_next = sending_next;
            exchange.deadline = deadline;
        }
        self.send_to(with, Body::Exchange { sequence, records, wanted }, &[]);
    }

    fn on_exchange_reply(
        &mut self,
        sender: &Record,
        sequence: u64,
        records: &[Record],
        next: Option<NodeUuid>,
    ) {
        let is_current = |it: &Exchange| it.sequence == sequence && it.with == sender.uuid;
        if !self.exchange.as_ref().is_some_and(is_current) {
            return;
        }
        let found = self.learn_page(records);
        let Some(exchange) = &mut self.exchange else { return };
        exchange.found |= found;
        exchange.tries = 0;
        exchange.sending = exchange.sending_next;
        // The cursor must advance, or a faulty peer could make the exchange endless.
        let forward = next.filter(|next| exchange.wanted.is_some_and(|page| page.after < Some(*next)));
        exchange.wanted = forward.map(|next| Page { after: Some(next) });
        if exchange.wanted.is_some() || exchange.sending.is_some() {
            self.send_page();
        } else {
            let found = exchange.found;
            self.end_exchange(found);
        }
    }

    /// Ends the exchange. If it has `found` unknown nodes, the next exchange starts soon.
    fn end_exchange(&mut self, found: bool) {
        self.exchange = None;
        self.exchange_ended = Some(self.now);
        let interval = if found {
            self.options.join_interval
        } else {
            self.options.exchange_interval_for(self.table.nodes())
        };
        self.next_exchange = self.after_jittered(interval);
    }

    /// Merges the records of a page. Returns true if the number of live members has grown.
    fn learn_page(&mut self, records: &[Record]) -> bool {
        let before = self.table.nodes();
        for record in records {
            self.learn(record, Via::Exchange, &mut Vec::new());
        }
        self.table.nodes() > before
    }

    /// Returns one page of the member records, and the start of the next page.
    fn page(&self, page: Page) -> (Vec<Record>, Option<Page>) {
        let mut records: Vec<Record> = Vec::new();
        let mut bytes_left = self.options.exchange_bytes_max;
        for member in self.table.after(page.after) {
            let Some(record) = self.record_of(member.uuid) else { continue };
            let bytes = record.bytes_max();
            if (bytes > bytes_left && !records.is_empty()) || records.len() >= RECORDS_MAX {
                let last = records.last().map(|record| record.uuid);
                return (records, Some(Page { after: last }));
            }
            bytes_left = bytes_left.saturating_sub(bytes);
            records.push(record);
        }
        (records, None)
    }
}
