//! Transactions that read and append to a few lists on several shards. The `serializability` checker uses their reads
//! to find a serial order, or to show that none exists.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_tests::serializability::{self, Outcome, Transaction};
use kritaclient::Error;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use super::money::{condition, scan, transact};
use super::workload::Worker;
use crate::placement::shard_of;

pub(crate) const PREFIX: &[u8] = b"list/";

const LISTS: usize = 5;

/// The lists from this number on have a hash tag, and [`TAGGED_PREFIX`].
const FIRST_TAGGED: usize = 3;
const TAGGED_PREFIX: &str = "list/{shared}/";

/// The history of all transactions on lists.
#[derive(Default)]
pub(crate) struct Lists {
    history: RefCell<Vec<Transaction>>,
    last_value: Cell<u64>,
}

impl Lists {
    pub(crate) fn count(&self) -> usize {
        self.history.borrow().len()
    }

    /// Reads some lists or all, and appends to some of them.
    pub(crate) async fn change(&self, worker: &mut Worker, shards: u32) {
        match worker.lane.random.chance(0.25) {
            true => self.scan(worker, shards).await,
            false => self.change_some(worker, shards).await,
        }
    }

    /// Reads all lists, or those with the tag, in one scan, and may append to one. Only the range check protects that
    /// append.
    async fn scan(&self, worker: &mut Worker, shards: u32) {
        let began = worker.scene.now();
        let (prefix, first) = if worker.lane.random.chance(0.5) {
            (PREFIX, 0)
        } else {
            (TAGGED_PREFIX.as_bytes(), FIRST_TAGGED)
        };
        let range = (Bytes::from_static(prefix), prefix_end(prefix));
        let Ok((found, check)) = scan(worker, shards, range).await else { return };
        let mut lists: BTreeMap<String, Vec<u64>> =
            (first..LISTS).map(|number| (name_of(number), Vec::new())).collect();
        lists.extend(
            found.iter().map(|item| (String::from_utf8_lossy(&item.key).into_owned(), values(&item.value))),
        );
        let reads = lists.clone().into_iter().collect();
        let mut operations = vec![(Bytes::from_static(prefix), check)];
        let mut appends = Vec::new();
        if worker.lane.random.chance(0.7) {
            let name = name_of(first + worker.lane.random.index(LISTS - first));
            let value = self.next_value();
            let list = lists.entry(name.clone()).or_default();
            list.push(value);
            let key = Bytes::from(name.clone());
            let put = v1::OperationPut { key: key.clone(), value: text(list), condition: None };
            operations.insert(0, (key, Wire::Put(put)));
            appends.push((name, value));
        }
        let transaction = Transaction { began, ended: began, reads, appends, outcome: Outcome::Unknown };
        self.commit(worker, shards, transaction, operations).await;
    }

    fn next_value(&self) -> u64 {
        self.last_value.set(self.last_value.get() + 1);
        self.last_value.get()
    }

    /// Commits the operations, and records the outcome.
    async fn commit(
        &self,
        worker: &mut Worker,
        shards: u32,
        mut transaction: Transaction,
        operations: Vec<(Bytes, Wire)>,
    ) {
        transaction.outcome = match transact(worker, shards, operations).await {
            Ok(()) => Outcome::Applied,
            Err(Error::UnknownOutcome(_)) => Outcome::Unknown,
            Err(_) => Outcome::NotApplied,
        };
        transaction.ended = worker.scene.now();
        self.history.borrow_mut().push(transaction);
    }

    /// Reads up to three lists, and appends to some of them.
    async fn change_some(&self, worker: &mut Worker, shards: u32) {
        let began = worker.scene.now();
        let first = worker.lane.random.index(LISTS);
        let (mut reads, mut appends, mut operations) = (Vec::new(), Vec::new(), Vec::new());
        for number in 0..=worker.lane.random.index(3) {
            let name = name_of((first + number) % LISTS);
            let Ok((mut list, version)) = read(worker, shards, &name).await else { return };
            reads.push((name.clone(), list.clone()));
            let key = Bytes::from(name.clone());
            operations.push((
                key.clone(),
                match worker.lane.random.chance(0.5) {
                    true => {
                        let value = self.next_value();
                        appends.push((name, value));
                        list.push(value);
                        let value = text(&list);
                        Wire::Put(v1::OperationPut { key, value, condition: condition(version) })
                    }
                    false => Wire::Check(v1::OperationCheck { key, condition: condition(version) }),
                },
            ));
        }
        let transaction = Transaction { began, ended: began, reads, appends, outcome: Outcome::Unknown };
        self.commit(worker, shards, transaction, operations).await;
    }

    /// Checks that the history is serializable.
    pub(crate) fn check(&self) -> Result<(), String> {
        serializability::check(&self.history.borrow())
    }
}

fn name_of(number: usize) -> String {
    if number < FIRST_TAGGED { format!("list/{number}") } else { format!("{TAGGED_PREFIX}{number}") }
}

async fn read(worker: &mut Worker, shards: u32, name: &str) -> Result<(Vec<u64>, u64), Error> {
    let key = Bytes::from(name.to_owned());
    let get = Request::Get(v1::Get { key: key.clone(), ..v1::Get::default() });
    match worker.lane.run(CallKind::Read, shard_of(&key, shards), get).await? {
        Response::Get(reply) => Ok((values(&reply.value), reply.version)),
        other => panic!("unexpected response: {other:?}"),
    }
}

fn values(list: &[u8]) -> Vec<u64> {
    let text = String::from_utf8_lossy(list);
    let values = text.split(',').filter(|value| !value.is_empty());
    values.map(|value| value.parse().expect("only numbers are written")).collect()
}

fn text(list: &[u64]) -> Bytes {
    list.iter().map(u64::to_string).collect::<Vec<_>>().join(",").into()
}
