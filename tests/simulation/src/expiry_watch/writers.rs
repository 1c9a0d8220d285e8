//! The writers whose changes are watched: transfers between accounts on all shards, adds to counters, and puts and
//! deletes of items with values of many sizes. The accounts start at 0 and may be negative, so their total is 0.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_tests::watch::{Effect, Outcome, Write};

use super::Workloads;
use crate::money;
use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure, filled, put};

pub(super) const CLIENTS: usize = 3;
pub(super) const ITEMS: usize = 10;

const ACCOUNTS: usize = 5;

/// The writes that may have been applied.
pub(super) struct Writers {
    workloads: Workloads,
    writes: RefCell<Vec<Write>>,
    last_number: Cell<i64>,
}

/// The operations of one write, and their effects.
type Parts = Vec<(Wire, (Bytes, Effect))>;

pub(super) fn accounts() -> Vec<Bytes> {
    let tag = |number| if number < 3 { "" } else { "{ann}" };
    (0..ACCOUNTS).map(|number| format!("bank/account/{}{number}", tag(number)).into()).collect()
}

/// The upper half of the items share a hash tag. The keys sort like their numbers.
pub(super) fn item(number: usize) -> Bytes {
    let tag = if number < ITEMS / 2 { "" } else { "{sale}/" };
    format!("item/{tag}{number}").into()
}

impl Writers {
    pub(super) fn new(workloads: Workloads) -> Self {
        Self { workloads, writes: RefCell::default(), last_number: Cell::new(0) }
    }

    pub(super) async fn work(self: Rc<Self>, mut client: Client) {
        while client.phase() < Phase::Quiet {
            let key = item(client.random().index(ITEMS));
            match client.random().below(10) {
                0..=2 => self.transfer(&mut client).await,
                3 => self.write_items(&mut client).await,
                4 => self.delete(&mut client, key).await,
                5 => self.add(&mut client).await,
                _ => self.put(&mut client, key).await,
            }
            // Sometimes take a long pause, because the resolved version advances differently on idle shards than on
            // busy ones.
            let pause_ms_max = if client.random().chance(0.03) { 2_500 } else { 100 };
            client.pause(0, pause_ms_max).await;
        }
    }

    pub(super) fn writes(&self) -> Vec<Write> {
        self.writes.borrow().clone()
    }

    /// The version of a write that was acknowledged at most `back` writes ago.
    pub(super) fn recent_version(&self, back: usize) -> Option<u64> {
        let writes = self.writes.borrow();
        writes[writes.len().saturating_sub(back)..].iter().find_map(|write| match write.outcome {
            Outcome::Applied(version) => Some(version),
            Outcome::Committed | Outcome::Unknown => None,
        })
    }

    /// Plans a put of a unique value. Some puts get a condition, so that they can fail.
    fn plan_put(&self, client: &Client, key: Bytes, filler_bytes: usize) -> (Wire, (Bytes, Effect)) {
        self.last_number.set(self.last_number.get() + 1);
        let value = filled(self.last_number.get(), filler_bytes);
        let has_ttl = self.workloads == Workloads::Both && client.random().chance(0.25);
        let ttl_ms = has_ttl.then(|| client.random().between(1, 1_000));
        let condition = money::condition(0).filter(|_| client.random().chance(0.1));
        let operation = put(&key, value.clone(), ttl_ms, condition);
        (operation, (key, if has_ttl { Effect::PutExpiring(value) } else { Effect::Put(value) }))
    }

    async fn put(&self, client: &mut Client, key: Bytes) {
        let filler_bytes = match client.random().below(60) {
            0 => client.pick(&[65_000, 66_000]),
            1..=12 => client.random().index(10_000),
            _ => client.random().index(200),
        };
        let (operation, effect) = self.plan_put(client, key.clone(), filler_bytes);
        let sent = client.now();
        let outcome = client.apply(&key, operation).await.map(|result| Outcome::Applied(result.version));
        self.record(client, sent, vec![effect], outcome);
    }

    async fn delete(&self, client: &mut Client, key: Bytes) {
        let sent = client.now();
        let outcome = client.delete(&key, None).await.and_then(|reply| match reply.existed {
            true => Ok(Outcome::Applied(reply.version)),
            false => Err(Failure::NotApplied),
        });
        self.record(client, sent, vec![(key, Effect::Delete)], outcome);
    }

    async fn add(&self, client: &mut Client) {
        let (key, sent) = (Bytes::from(format!("count/{}", client.random().below(2))), client.now());
        let add = v1::OperationAdd { key: key.clone(), delta: 1, return_value: true, ..Default::default() };
        let result = client.apply(&key, Wire::Add(add)).await;
        let effect = result.as_ref().map_or(Effect::Update, |result| Effect::Put(result.value.clone()));
        let outcome = result.map(|result| Outcome::Applied(result.version));
        self.record(client, sent, vec![(key, effect)], outcome);
    }

    /// Puts two items and deletes a third, atomically.
    async fn write_items(&self, client: &mut Client) {
        let first = client.random().index(ITEMS);
        let [a, b, key] = [0, 3, 7].map(|offset| item((first + offset) % ITEMS));
        let delete = Wire::Delete(v1::OperationDelete { key: key.clone(), condition: None });
        let mut parts: Parts =
            [a, b].map(|key| self.plan_put(client, key, client.pick(&[10, 10, 5_000]))).into();
        parts.push((delete, (key, Effect::Delete)));
        self.transact(client, parts).await;
    }

    /// Moves money by adds or by read-modify-write. The receipt's unique value identifies the transaction's changes.
    async fn transfer(&self, client: &mut Client) {
        let from = client.random().index(ACCOUNTS);
        let to = (from + 1 + client.random().index(ACCOUNTS - 1)) % ACCOUNTS;
        let amount = client.random().between(1, 99) as i64;
        let receipt = format!("bank/receipt/{}", client.worker.number).into();
        let mut parts = vec![self.plan_put(client, receipt, 0)];
        for (account, delta) in [(from, -amount), (to, amount)] {
            let key = accounts().swap_remove(account);
            let operation = if client.random().chance(0.6) {
                Wire::Add(v1::OperationAdd { key: key.clone(), delta, ..Default::default() })
            } else {
                let Ok(read) = client.get(&key).await else { return };
                let balance = counter::parse(&read.value).unwrap_or(0) + delta;
                put(&key, counter::format(balance), None, money::condition(read.version))
            };
            parts.push((operation, (key, Effect::Update)));
        }
        self.transact(client, parts).await;
    }

    async fn transact(&self, client: &mut Client, parts: Parts) {
        let ((operations, effects), sent) = (parts.into_iter().unzip(), client.now());
        let outcome = client.transact(operations).await.map(|()| Outcome::Committed);
        self.record(client, sent, effects, outcome);
    }

    fn record(
        &self,
        client: &Client,
        sent: Duration,
        effects: Vec<(Bytes, Effect)>,
        outcome: Result<Outcome, Failure>,
    ) {
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(Failure::Unknown) => Outcome::Unknown,
            Err(Failure::Condition(_) | Failure::Add(_) | Failure::NotApplied) => return,
        };
        client.count("watched writes");
        tracing::debug!(keys = ?effects.iter().map(|(key, _)| key).collect::<Vec<_>>(), ?sent, ?outcome, "history");
        self.writes.borrow_mut().push(Write { sent, effects, outcome });
    }
}
