//! The writers. A **chain** makes short bursts of sequential writes, and rests in between, so that the readers have
//! fresh marks when a burst overtakes them. **Tellers** run overlapping transactions during a fifth of the time.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::counter::Addition;
use krita_proto::keys::successor;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::sim::Random;
use kritaclient::RangeDelete;
use kritaclient::protocol::message::{Request, Response};

use super::Shop;
use super::history::{Action, Effect, NEVER};
use super::model::{COUNTERS, KEYS, SHARDS, SPREAD, TAGGED, Value};
use super::readers::get;
use crate::scenario::client::{Client, Failure, put};

/// The documents that the tellers write. No range delete covers them, because its retry could delete a key twice.
const CONTENDED: Range<usize> = 0..2;

/// The tellers work at the start of each period.
const PERIOD_MS: u128 = 750;
const RUSH_MS: u128 = PERIOD_MS / 5;

const RANGE_DELETE_REQUESTS_MAX: usize = 5;

/// Writes with one client for each slice, and another for everything that spans slices. No client of a slice learns a
/// version of another, so only real time orders their writes.
pub(super) struct Chain {
    shop: Rc<Shop>,
    random: Random,
    clients: Vec<Client>,
}

impl Chain {
    pub(super) fn new(shop: Rc<Shop>, random: Random, new_client: impl FnMut(u32) -> Client) -> Self {
        Self { shop, random, clients: (0..=SHARDS).map(new_client).collect() }
    }

    pub(super) async fn work(mut self) {
        let puts = SPREAD.chain(TAGGED).map(|key| (key, self.draw_put())).collect();
        transact(&self.shop, &mut self.clients[0], puts).await;
        while !self.shop.is_closed.get() {
            match self.random.below(12) {
                0 => self.delete_range().await,
                1 | 2 => self.expire().await,
                kind => {
                    for _ in 0..self.random.between(2, 3) {
                        match kind < 6 && self.random.chance(0.5) {
                            true => self.write_two().await,
                            false => self.write_any().await,
                        }
                    }
                }
            }
            self.clients[0].pause(20, 110).await;
        }
    }

    fn draw_key(&self) -> usize {
        let keys = if self.random.chance(0.8) { SPREAD } else { TAGGED };
        keys.start + self.random.index(keys.len())
    }

    fn draw_put(&self) -> Effect {
        Effect::Put(self.shop.new_document(self.random.chance(0.6)))
    }

    fn draw_effect(&self) -> Effect {
        if self.random.chance(0.3) { Effect::Delete } else { self.draw_put() }
    }

    fn client_of(&mut self, key: usize) -> &mut Client {
        let slice = self.clients[0].shard_of(&self.shop.keys.name(key));
        &mut self.clients[slice as usize]
    }

    async fn write_any(&mut self) {
        self.write(self.draw_key(), self.draw_effect()).await;
    }

    async fn write(&mut self, key: usize, effect: Effect) {
        let shop = self.shop.clone();
        let client = self.client_of(key);
        let began = client.now();
        let outcome = client.apply(&shop.keys.name(key), to_wire(&shop, key, effect)).await;
        record(&shop, client, "single writes", began, vec![(key, effect)], outcome.map(drop));
    }

    async fn write_two(&mut self) {
        let first = self.draw_key();
        let second = (first + 1) % SPREAD.end;
        let effects = [first, second].map(|key| (key, self.draw_effect()));
        transact(&self.shop, &mut self.clients[0], effects.into()).await;
    }

    /// Lets a key expire just after another write. The gets tell the checker that the expiry came second.
    async fn expire(&mut self) {
        let (shop, key) = (self.shop.clone(), self.draw_key());
        let ttl = Duration::from_millis(self.random.between(60, 120));
        self.write(key, Effect::PutExpiring(shop.new_document(true), ttl)).await;
        let expired_at = self.clients[0].now() + ttl;
        self.clients[0].sleep(ttl / 2).await;
        self.write((key + 1) % SPREAD.end, self.draw_put()).await;
        let client = self.client_of(key);
        get(&shop, client, key).await;
        client.sleep(expired_at.saturating_sub(client.now())).await;
        shop.steps.update(|steps| steps + 1);
        // Let the request that the prover holds back arrive before any further write.
        client.pause(10, 40).await;
        if get(&shop, client, key).await == Some(0) {
            client.count("expiries");
        }
    }

    /// Deletes a range just after another write. A range delete is not atomic, so each key is a write of its own.
    async fn delete_range(&mut self) {
        self.write(self.random.index(CONTENDED.end), self.draw_put()).await;
        let keys = if self.random.chance(0.7) { SPREAD.end - 3..SPREAD.end } else { KEYS - 2..KEYS };
        let (shop, client) = (&self.shop, &mut self.clients[0]);
        let end = successor(&shop.keys.name(keys.end - 1));
        let (mut delete, began) = (RangeDelete::range(shop.keys.name(keys.start), end), client.now());
        for _ in 0..RANGE_DELETE_REQUESTS_MAX {
            let Some(request) = delete.request().expect("the range has bounds") else { break };
            let Ok(Response::DeleteRange(reply)) = client.read(1, Request::DeleteRange(request)).await else {
                break;
            };
            if delete.received(reply).is_err() {
                break;
            }
        }
        let outcome = if delete.is_done() { Ok(()) } else { Err(Failure::Unknown) };
        for key in keys {
            record(shop, client, "deletes by range", began, vec![(key, Effect::Delete)], outcome);
        }
    }
}

/// Runs a teller. Its adds meet those of the other teller in escrow.
pub(super) async fn add_in_rushes(shop: Rc<Shop>, mut client: Client) {
    while !shop.is_closed.get() {
        client.pause(1, 25).await;
        if client.now().as_millis() % PERIOD_MS >= RUSH_MS {
            continue;
        }
        let (key, delta) = (client.random().index(CONTENDED.end), client.random().between(1, 9) as i64);
        let mut effects = vec![(key, Effect::Put(shop.new_document(client.random().chance(0.5))))];
        effects.extend(COUNTERS.map(|key| (key, Effect::Add(delta))));
        transact(&shop, &mut client, effects).await;
    }
}

async fn transact(shop: &Shop, client: &mut Client, effects: Vec<(usize, Effect)>) {
    let began = client.now();
    let operations = effects.iter().map(|(key, effect)| to_wire(shop, *key, *effect)).collect();
    let outcome = client.transact(operations).await;
    record(shop, client, "transactions", began, effects, outcome);
}

fn to_wire(shop: &Shop, key: usize, effect: Effect) -> Wire {
    let key = shop.keys.name(key);
    let put = |value: Value, ttl_ms| put(&key, value.to_bytes(), ttl_ms, None);
    match effect {
        Effect::Put(value) => put(value, None),
        Effect::PutExpiring(value, ttl) => put(value, Some(ttl.as_millis() as u64)),
        Effect::Delete => Wire::Delete(v1::OperationDelete { key, condition: None }),
        Effect::Add(delta) => Wire::Add(Addition::new(delta, None, None).to_wire(key)),
    }
}

fn record(
    shop: &Shop,
    client: &Client,
    name: &'static str,
    began: Duration,
    effects: Vec<(usize, Effect)>,
    outcome: Result<(), Failure>,
) {
    let ended = match outcome {
        Ok(()) => client.now(),
        Err(Failure::Unknown) => NEVER,
        Err(Failure::NotApplied) => return,
        Err(failure @ (Failure::Condition(_) | Failure::Add(_))) => {
            return client.violation(format!("{effects:?} has no condition, but failed with {failure:?}"));
        }
    };
    shop.steps.update(|steps| steps + 1);
    shop.record(client, name, began..ended, Action::Write(effects));
}
