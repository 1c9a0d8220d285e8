//! A workload that moves money between tills. A till is an account whose key exists only while it holds money. A count
//! must see all the money, so no till may appear, disappear or change unnoticed between a scan and the transaction that
//! depends on it.

use std::cell::Cell;
use std::fmt;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::Error;

use super::money::{condition, put, read, scan, transact};
use super::workload::Worker;

pub(crate) const PREFIX: &[u8] = b"till/";
const END: &[u8] = b"till0";

/// The key prefix under which clerks write their sums.
pub(crate) const SUMS: &[u8] = b"sum/";

const TILLS: usize = 12;
const COINS: u64 = 100;

/// Counts of the operations on tills.
#[derive(Default)]
pub(crate) struct Tills {
    moved: Cell<u64>,
    opened: Cell<u64>,
    counted: Cell<u64>,
    overtaken: Cell<u64>,
}

impl fmt::Display for Tills {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (moved, opened) = (self.moved.get(), self.opened.get());
        let (counted, overtaken) = (self.counted.get(), self.overtaken.get());
        write!(f, "tills moved {moved}, opened {opened}, counted {counted}, overtaken {overtaken}")
    }
}

fn till(number: usize) -> Bytes {
    format!("till/{number:02}").into()
}

/// The till that holds all coins at first.
pub(crate) fn first() -> (Bytes, Wire) {
    (till(0), put(till(0), COINS, Some(0)))
}

impl Tills {
    pub(crate) async fn work(&self, worker: &mut Worker, (shards, clerk): (u32, usize)) {
        match worker.lane.random.index(4) {
            0 => drop(self.count(worker, shards, Some(clerk)).await),
            1 => self.open(worker, shards).await,
            _ => self.move_coins(worker, shards).await,
        }
    }

    /// Moves coins between two tills, without a scan. This may delete the first till and create the second.
    async fn move_coins(&self, worker: &mut Worker, shards: u32) {
        let from = worker.lane.random.index(TILLS);
        let to = (from + 1 + worker.lane.random.index(TILLS - 1)) % TILLS;
        let (from, to) = (till(from), till(to));
        let Ok((has, from_version)) = read(worker, shards, &from).await else { return };
        let Ok((gets, to_version)) = read(worker, shards, &to).await else { return };
        if has == 0 {
            return;
        }
        let amount = if worker.lane.random.chance(0.5) { has } else { worker.lane.random.between(1, has) };
        let emptied = match has == amount {
            true => {
                Wire::Delete(v1::OperationDelete { key: from.clone(), condition: condition(from_version) })
            }
            false => put(from.clone(), has - amount, Some(from_version)),
        };
        let operations = vec![(from, emptied), (to.clone(), put(to, gets + amount, Some(to_version)))];
        if transact(worker, shards, operations).await.is_ok() {
            self.moved.set(self.moved.get() + 1);
        }
    }

    /// Moves half of the fullest till into a new one. Only the range check protects these writes.
    async fn open(&self, worker: &mut Worker, shards: u32) {
        let Some((tills, check)) = self.scan(worker, shards).await else { return };
        let fullest = tills.iter().max_by_key(|(_, coins)| *coins).cloned();
        let absent = (0..TILLS).map(till).find(|key| tills.iter().all(|(there, _)| there != key));
        let (Some((from, has)), Some(to)) = (fullest, absent) else { return };
        if has < 2 {
            return;
        }
        let operations = vec![
            (from.clone(), put(from, has - has / 2, None)),
            (to.clone(), put(to, has / 2, None)),
            (Bytes::new(), check),
        ];
        match transact(worker, shards, operations).await {
            Ok(()) => self.opened.set(self.opened.get() + 1),
            Err(Error::ConditionFailed { .. }) => self.overtaken.set(self.overtaken.get() + 1),
            Err(_) => {}
        }
    }

    /// Counts all coins, and writes the sum if `clerk` is given. Returns whether the range check confirmed the count.
    pub(crate) async fn count(&self, worker: &mut Worker, shards: u32, clerk: Option<usize>) -> bool {
        let Some((tills, check)) = self.scan(worker, shards).await else { return false };
        let sum = tills.iter().map(|(_, coins)| coins).sum();
        let mut operations = vec![(Bytes::from_static(PREFIX), check)];
        if let Some(clerk) = clerk {
            let key = Bytes::from(format!("sum/{clerk}"));
            operations.push((key.clone(), put(key, sum, None)));
        }
        match transact(worker, shards, operations).await {
            Ok(()) => {}
            Err(error) => {
                let is_overtaken = matches!(error, Error::ConditionFailed { .. });
                self.overtaken.set(self.overtaken.get() + u64::from(is_overtaken));
                return false;
            }
        }
        self.counted.set(self.counted.get() + 1);
        if sum != COINS {
            worker.scene.violation(format!("there are {sum} coins in the tills {tills:?}"));
        }
        true
    }

    async fn scan(&self, worker: &mut Worker, shards: u32) -> Option<(Vec<(Bytes, u64)>, Wire)> {
        let range = (Bytes::from_static(PREFIX), Bytes::from_static(END));
        let (found, check) = scan(worker, shards, range).await.ok()?;
        let coins = |value: &[u8]| String::from_utf8_lossy(value).parse().expect("only numbers are written");
        Some((found.into_iter().map(|item| (item.key, coins(&item.value))).collect(), check))
    }
}
