//! Clients that read and write a few shared keys with short TTLs, in every way that the protocol offers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_tests::data::key_on;
use krita_tests::expiry::keys::{self, Action, Condition, Item, Operation, Outcome, Reply, Value};
use kritaclient::protocol::message::{Request, Response};

use crate::money;
use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure, filled, put, put_expiring};
use crate::scenario::clocks::Tolerances;

pub(super) const CLIENTS: usize = 4;

const RANGE: (Bytes, Bytes) = (Bytes::from_static(b"ttl/"), Bytes::from_static(b"ttl0"));
const TTLS_MS: [u64; 7] = [1, 20, 100, 250, 500, 1_200, 3_000];

/// The gap between the numbers that puts write. It is large enough that adds never raise one put's number to the next
/// put's number.
const NUMBER_STEP: i64 = 10_000;

/// The maximum time from a key's change until its waiter wakes, on a healthy cluster.
pub(super) const WOKEN_WITHIN: Duration = Duration::from_secs(1);

/// The keys and their histories.
pub(super) struct Keys {
    names: Vec<Bytes>,
    histories: RefCell<BTreeMap<Bytes, Vec<Operation>>>,
    /// The item that any client last read for each key. Conditions built from these items often hold.
    last_read: RefCell<BTreeMap<Bytes, Item>>,
    last_number: Cell<i64>,
}

/// A write before it is sent.
struct Planned {
    key: Bytes,
    action: Action,
    condition: Condition,
}

impl Keys {
    pub(super) fn new(shard_count: u32) -> Self {
        let on_shard = |shard| (0..2).map(move |number| key_on("ttl/", shard, shard_count, number));
        Self {
            names: (1..=shard_count).flat_map(on_shard).collect(),
            histories: RefCell::default(),
            last_read: RefCell::default(),
            last_number: Cell::new(0),
        }
    }

    pub(super) async fn work(self: Rc<Self>, mut client: Client) {
        while client.phase() < Phase::Quiet {
            let key = client.pick(&self.names);
            match client.random().below(40) {
                0..=11 => self.write(&mut client, key).await,
                12..=17 => self.transact(&mut client).await,
                18..=21 => self.scan(&mut client, v1::Scan::default(), None).await,
                22 => self.scan_snapshot(&mut client).await,
                23..=25 => self.wait(&mut client, &key).await,
                _ => {
                    let sent = client.now();
                    if let Ok(reply) = client.get(&key).await {
                        self.record_get(&client, &key, sent, &reply);
                    }
                }
            }
            client.pause(0, 120).await;
        }
    }

    /// Requires that a wait returns promptly when its key expires, without any other request.
    pub(super) async fn probe_waits(self: Rc<Self>, mut client: Client) {
        let (key, ttl_ms) = (Bytes::from_static(b"probe"), 500);
        let version = loop {
            if let Ok(result) = client.apply(&key, put(&key, Bytes::new(), Some(ttl_ms), None)).await {
                break result.version;
            }
        };
        let (began, limit) = (client.now(), client.world.clocks.longest(Duration::from_millis(ttl_ms)));
        let reply = client.wait(&key, version, 10_000).await;
        let took = client.now() - began;
        if !reply.as_ref().is_ok_and(|reply| !reply.found) || took > limit + WOKEN_WITHIN {
            client.violation(format!("a wait for a TTL of {ttl_ms} ms returned {reply:?} after {took:?}"));
        }
    }

    pub(super) fn check(&self, tolerance: &Tolerances) -> Result<(), String> {
        self.histories.borrow().iter().try_for_each(|(key, operations)| {
            keys::check(operations, |period| tolerance.during(period))
                .map_err(|problem| format!("{key:?}: {problem}"))
        })
    }

    fn plan(&self, client: &Client, key: Bytes) -> Planned {
        let ttl = client.random().chance(0.85).then(|| Duration::from_millis(client.pick(&TTLS_MS)));
        self.last_number.set(self.last_number.get() + NUMBER_STEP);
        let value =
            Value { number: self.last_number.get(), filler_bytes: client.pick(&[0, 0, 0, 0, 300, 6_000]) };
        let action = match client.random().below(12) {
            0..=4 => Action::Put(value, ttl),
            5 | 6 => Action::PutKeepingTtl(value),
            7 | 8 => Action::Increment(ttl),
            9 | 10 => Action::Touch(ttl),
            _ => Action::Delete,
        };
        let condition = match action {
            Action::Increment(_) => Condition::None,
            _ if client.random().chance(0.6) => Condition::None,
            _ => self.condition(client, &key),
        };
        Planned { key, action, condition }
    }

    fn condition(&self, client: &Client, key: &Bytes) -> Condition {
        match self.last_read.borrow().get(key).filter(|_| client.random().chance(0.7)) {
            Some(item) => client.pick(&[Condition::Version(item.version), Condition::Value(item.value)]),
            None => Condition::Version(0),
        }
    }

    async fn write(&self, client: &mut Client, key: Bytes) {
        let (planned, sent) = (self.plan(client, key), client.now());
        let operation = match planned.to_wire() {
            Wire::Add(add) => Wire::Add(v1::OperationAdd { return_value: true, ..add }),
            other => other,
        };
        let outcome = client.apply(&planned.key, operation).await.map(|result| Reply {
            version: Some(result.version).filter(|version| *version != 0),
            existed: matches!(planned.action, Action::Touch(_) | Action::Delete).then_some(result.existed),
            sum: counter::parse(&result.value),
        });
        self.record_writes(client, &[planned], sent, outcome);
    }

    /// Writes two keys, or checks one and writes the other.
    async fn transact(&self, client: &mut Client) {
        let first = client.random().index(self.names.len());
        let second = (first + 1 + client.random().index(self.names.len() - 1)) % self.names.len();
        let mut planned = [first, second].map(|index| self.plan(client, self.names[index].clone()));
        if client.random().chance(0.3) {
            (planned[0].action, planned[0].condition) =
                (Action::Read, self.condition(client, &planned[0].key));
        }
        let sent = client.now();
        let outcome = client.transact(planned.iter().map(Planned::to_wire).collect()).await;
        self.record_writes(client, &planned, sent, outcome.map(|()| Reply::default()));
    }

    async fn wait(&self, client: &mut Client, key: &Bytes) {
        let version = self.last_read.borrow().get(key).map_or(0, |item| item.version);
        let (sent, wait_ms) = (client.now(), client.pick(&[0, 100, 800]));
        if let Ok(reply) = client.wait(key, version, wait_ms).await {
            self.record_get(client, key, sent, &reply);
            // Allow 1 % for the drift of the node's clock.
            if reply.version == version && client.now() - sent < Duration::from_micros(990) * wait_ms {
                client.violation(format!(
                    "a wait of {wait_ms} ms, sent at {sent:?}, returned early: {reply:?}"
                ));
            }
        }
    }

    /// Scans one shard. For a snapshot, `as_of` is the time interval in which it was taken.
    async fn scan(&self, client: &mut Client, scan: v1::Scan, as_of: Option<(Duration, Duration)>) {
        let shard = if scan.of_moment { scan.shard } else { client.shard_of(&client.pick(&self.names)) };
        let (sent, (start, end)) = (client.now(), RANGE);
        let request = Request::Scan(v1::Scan { shard, start, end, ..scan });
        let Ok(Response::Scan(page)) = client.read(shard, request).await else { return };
        let (sent, received) = as_of.unwrap_or((sent, client.now()));
        for key in self.names.iter().filter(|key| client.shard_of(key) == shard) {
            let found = page.items.iter().find(|item| item.key == key);
            if found.is_some() || !page.more {
                let item = found.map(|item| parse(client, &item.value, item.version, item.deadline));
                let action = if as_of.is_some() { Action::ReadSnapshot } else { Action::Read };
                self.record_read(key, action, (sent, received), item);
            }
        }
    }

    /// Reads a snapshot after some of its keys have expired.
    async fn scan_snapshot(&self, client: &mut Client) {
        let (sent, (start, end)) = (client.now(), RANGE);
        let request = Request::Moment(v1::Moment { shard: 1, start, end, ..Default::default() });
        let Ok(Response::Moment(snapshot)) = client.read(1, request).await else { return };
        let as_of = Some((sent, client.now()));
        client.pause(0, 600).await;
        for ((shard, applied_index), held_by) in (1..).zip(snapshot.applied_index).zip(snapshot.held_by) {
            let (scan_id, of_moment) = (snapshot.scan_id, true);
            let scan = v1::Scan { shard, scan_id, applied_index, of_moment, held_by, ..Default::default() };
            self.scan(client, scan, as_of).await;
        }
    }

    fn record_get(&self, client: &Client, key: &Bytes, sent: Duration, reply: &v1::GetReply) {
        let item = reply.found.then(|| parse(client, &reply.value, reply.version, reply.deadline));
        self.record_read(key, Action::Read, (sent, client.now()), item);
    }

    fn record_read(
        &self,
        key: &Bytes,
        action: Action,
        (sent, received): (Duration, Duration),
        item: Option<Item>,
    ) {
        self.last_read.borrow_mut().extend(item.map(|item| (key.clone(), item)));
        let (condition, outcome) = (Condition::None, Outcome::Found(item));
        self.record(key, Operation { sent, received, action, condition, outcome });
    }

    fn record_writes(
        &self,
        client: &Client,
        planned: &[Planned],
        sent: Duration,
        outcome: Result<Reply, Failure>,
    ) {
        for (position, &Planned { ref key, action, condition }) in planned.iter().enumerate() {
            let outcome = match outcome {
                Ok(reply) => Outcome::Applied(reply),
                Err(Failure::Unknown) => Outcome::Unknown,
                Err(Failure::Condition(failed)) if failed == position => Outcome::ConditionFailed,
                Err(Failure::Add(failed)) if failed == position => Outcome::NotAnInteger,
                Err(Failure::Condition(_) | Failure::Add(_) | Failure::NotApplied) => continue,
            };
            client.count("writes to keys with TTLs");
            self.record(key, Operation { sent, received: client.now(), action, condition, outcome });
        }
    }

    fn record(&self, key: &Bytes, operation: Operation) {
        tracing::debug!(?key, ?operation, "history");
        self.histories.borrow_mut().entry(key.clone()).or_default().push(operation);
    }
}

impl Planned {
    fn to_wire(&self) -> Wire {
        let key = self.key.clone();
        let bytes = |value: Value| filled(value.number, value.filler_bytes);
        let ms = |ttl: Option<Duration>| ttl.map(|ttl| ttl.as_millis() as u64);
        let condition = match self.condition {
            Condition::None => None,
            Condition::Version(version) => money::condition(version),
            Condition::Value(value) => {
                Some(v1::Condition { condition: Some(v1::condition::Condition::IfValue(bytes(value))) })
            }
        };
        match self.action {
            Action::Read | Action::ReadSnapshot => Wire::Check(v1::OperationCheck { key, condition }),
            Action::Put(value, ttl) => put(&key, bytes(value), ms(ttl), condition),
            Action::PutKeepingTtl(value) => {
                put_expiring(&key, bytes(value), v1::expiry::Expiry::KeepTtl(true), condition)
            }
            Action::Increment(ttl) => {
                Wire::Add(v1::OperationAdd { key, delta: 1, ttl_ms: ms(ttl), ..Default::default() })
            }
            Action::Touch(ttl) => {
                Wire::Touch(v1::OperationTouch { key, ttl_ms: ms(ttl), persist: ttl.is_none(), condition })
            }
            Action::Delete => Wire::Delete(v1::OperationDelete { key, condition }),
        }
    }
}

fn parse(client: &Client, value: &Bytes, version: u64, deadline: Option<v1::Deadline>) -> Item {
    let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (number, filler_bytes) = (counter::parse(&value[..digits]).unwrap_or(0), value.len() - digits);
    if filled(number, filler_bytes) != value {
        client.violation(format!("no client wrote the value {value:?}"));
    }
    Item {
        value: Value { number, filler_bytes },
        version,
        deadline_ms: deadline.map(|deadline| deadline.at_ms),
    }
}
