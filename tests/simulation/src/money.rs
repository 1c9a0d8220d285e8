//! Cross-shard transactions, which run alongside the ordinary load and its faults.
//!
//! - Tellers transfer money between accounts, on the condition that the balances they read are unchanged.
//! - Auditors read all accounts, and validate the versions in one transaction. The sum must be right.
//! - Observers read a snapshot of all shards. The sum must be right, their own earlier write must be visible, and of
//!   two counters that are incremented in order, the second must never be ahead. No transaction may be divided, and no
//!   key may be newer than the snapshot. Every other snapshot may lack unavailable shards.
//! - Cashiers open and close [tills](super::tills) while they move money, and count it in one scan.
//! - Ushers take and free [seats](super::seats), which only the checks of queries protect against write skew.
//! - Appenders extend [lists](super::lists), whose history must be serializable.
//! - Writers atomically set several keys to an increasing number, without conditions. After a client has read a number
//!   from one key, no other key may return an older one. Writers settle unknown outcomes, and the result must be final.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::ring::HashRange;
use krita_proto::routing::RangeDigest;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::parts::SnapshotViews;
use kritaclient::{Error, ErrorCode};

use super::lists::{self, Lists};
use super::seats::{self, Seats};
use super::tills::{self, Tills};
use super::workload::Worker;
use crate::placement::shard_of;

/// The number of clerks: two for each of the seven roles (teller, auditor, writer, observer, incrementer, appender and
/// cashier), and then two ushers.
pub(crate) const CLERKS: usize = FIRST_USHER + 2;
const FIRST_USHER: usize = 14;

const ACCOUNTS: usize = 6;
const OPENED_WITH: u64 = 100;

/// What all clerks share.
pub(crate) struct Bank {
    shards: u32,
    is_open: Cell<bool>,
    transfers: Cell<u64>,
    refused: Cell<u64>,
    unknown: Cell<u64>,
    audits: Cell<u64>,
    written: Cell<u64>,
    settled: Cell<u64>,
    snapshots: Cell<u64>,
    lists: Lists,
    tills: Tills,
    seats: Seats,
}

impl Bank {
    pub(crate) fn transfers(&self) -> u64 {
        self.transfers.get()
    }

    pub(crate) fn new(shards: u32) -> Self {
        let zero = || Cell::new(0);
        Self {
            shards,
            is_open: Cell::new(false),
            transfers: zero(),
            refused: zero(),
            unknown: zero(),
            audits: zero(),
            written: zero(),
            settled: zero(),
            snapshots: zero(),
            lists: Lists::default(),
            tills: Tills::default(),
            seats: Seats::default(),
        }
    }
}

impl fmt::Display for Bank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (transfers, refused, unknown) = (self.transfers.get(), self.refused.get(), self.unknown.get());
        let (audits, written, settled) = (self.audits.get(), self.written.get(), self.settled.get());
        let snapshots = self.snapshots.get();
        write!(
            f,
            "{transfers} transfers, {refused} refused, {unknown} unknown, {audits} audits, {written} written, \
             {settled} settled, {snapshots} snapshots, {} changes of lists, {}, {}",
            self.lists.count(),
            self.tills,
            self.seats
        )
    }
}

fn bump(count: &Cell<u64>) {
    count.set(count.get() + 1);
}

/// Half of the accounts share a hash tag.
fn account(number: usize) -> Bytes {
    let tag = if number < ACCOUNTS / 2 { "" } else { "{ann}" };
    format!("acct/{tag}{number}").into()
}

/// Whether the key belongs to this workload. The ordinary load does not track such keys.
pub(crate) fn is_of_bank(key: &[u8]) -> bool {
    [
        &b"acct/"[..],
        b"together/",
        b"order/",
        b"seen/",
        lists::PREFIX,
        tills::PREFIX,
        tills::SUMS,
        seats::PREFIX,
    ]
    .iter()
    .any(|prefix| key.starts_with(prefix))
}

/// Reads a key's number and version. Returns (0, 0) if the key is absent.
pub(super) async fn read(worker: &mut Worker, shards: u32, key: &Bytes) -> Result<(u64, u64), Error> {
    let get = Request::Get(v1::Get { key: key.clone(), ..v1::Get::default() });
    match worker.lane.run(CallKind::Read, shard_of(key, shards), get).await? {
        Response::Get(reply) => {
            let text = String::from_utf8_lossy(&reply.value).into_owned();
            let number = if reply.found { text.parse().expect("only numbers are written") } else { 0 };
            Ok((number, reply.version))
        }
        other => panic!("unexpected response: {other:?}"),
    }
}

pub(super) fn condition(version: u64) -> Option<v1::Condition> {
    Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) })
}

/// Scans a range on every shard. Returns the items, and the operation that checks that the range is unchanged.
pub(super) async fn scan(
    worker: &mut Worker,
    shards: u32,
    (start, end): (Bytes, Bytes),
) -> Result<(Vec<v1::ScanItem>, Wire), Error> {
    let (mut found, mut seen) = (Vec::new(), RangeDigest::default());
    for shard in 1..=shards {
        let mut next = Some(start.clone());
        while let Some(start) = next.take() {
            let page = v1::Scan { shard, start, end: end.clone(), ..v1::Scan::default() };
            let page = match worker.lane.run(CallKind::Read, shard, Request::Scan(page)).await? {
                Response::Scan(page) => page,
                other => panic!("unexpected response: {other:?}"),
            };
            if page.more {
                next = page.items.last().map(|last| [&last.key[..], b"\0"].concat().into());
            }
            page.items.iter().for_each(|item| seen.add(&item.key, item.version));
            found.extend(page.items);
        }
    }
    let RangeDigest { keys, digest } = seen;
    Ok((found, Wire::CheckRange(v1::OperationCheckRange { start, end, keys, digest, ..Default::default() })))
}

pub(super) fn put(key: Bytes, number: u64, version: Option<u64>) -> Wire {
    let condition = version.and_then(condition);
    Wire::Put(v1::OperationPut { key, value: number.to_string().into(), condition })
}

pub(super) async fn transact(
    worker: &mut Worker,
    shards: u32,
    operations: Vec<(Bytes, Wire)>,
) -> Result<(), Error> {
    let shard = shard_of(&operations[0].0, shards);
    let operations =
        operations.into_iter().map(|(_, operation)| v1::Operation { operation: Some(operation) }).collect();
    let request = Request::Transact(v1::Transact { shard, operations, ..v1::Transact::default() });
    let kind = CallKind::Write { condition_is_remembered: true };
    worker.lane.run(kind, shard, request).await.map(|_| ())
}

/// Runs one clerk until the run is over.
pub(crate) async fn work(bank: Rc<Bank>, mut worker: Worker, clerk: usize) {
    if clerk == 0 {
        open(&bank, &mut worker).await;
    }
    let mut round = 0;
    while !worker.scene.is_over.get() {
        round += 1;
        match clerk % 7 {
            _ if clerk >= FIRST_USHER => bank.seats.work(&mut worker, bank.shards).await,
            0 if bank.is_open.get() => transfer(&bank, &mut worker).await,
            1 if bank.is_open.get() => drop(audit(&bank, &mut worker).await),
            2 => write_together(&bank, &mut worker, clerk, &mut round).await,
            3 if bank.is_open.get() => observe(&bank, &mut worker, (clerk, round)).await,
            4 => count_in_order(&mut worker, bank.shards, (clerk, round)).await,
            5 => bank.lists.change(&mut worker, bank.shards).await,
            6 if bank.is_open.get() => bank.tills.work(&mut worker, (bank.shards, clerk)).await,
            _ => {}
        }
        let pause = worker.lane.random.between(1, 60);
        worker.lane.runtime.sleep(std::time::Duration::from_millis(pause)).await;
    }
    worker.scene.lanes.set(worker.scene.lanes.get() - 1);
}

/// Creates the accounts. A failed condition means that an earlier attempt has created them.
async fn open(bank: &Bank, worker: &mut Worker) {
    while !worker.scene.is_over.get() {
        let accounts = (0..ACCOUNTS).map(account);
        let opened = accounts.map(|key| (key.clone(), put(key, OPENED_WITH, Some(0))));
        let opened = opened.chain([tills::first()]).collect();
        match transact(worker, bank.shards, opened).await {
            Ok(()) | Err(Error::ConditionFailed { .. }) => return bank.is_open.set(true),
            Err(_) => worker.lane.runtime.sleep(std::time::Duration::from_millis(50)).await,
        }
    }
}

async fn transfer(bank: &Bank, worker: &mut Worker) {
    let from = worker.lane.random.index(ACCOUNTS);
    let to = (from + 1 + worker.lane.random.index(ACCOUNTS - 1)) % ACCOUNTS;
    let (from, to) = (account(from), account(to));
    let Ok((has, from_version)) = read(worker, bank.shards, &from).await else { return };
    let Ok((gets, to_version)) = read(worker, bank.shards, &to).await else { return };
    let amount = worker.lane.random.between(1, 10).min(has);
    let moved = vec![
        (from.clone(), put(from, has - amount, Some(from_version))),
        (to.clone(), put(to, gets + amount, Some(to_version))),
    ];
    match transact(worker, bank.shards, moved).await {
        Ok(()) => bump(&bank.transfers),
        Err(Error::ConditionFailed { .. }) => bump(&bank.refused),
        Err(Error::UnknownOutcome(_)) => bump(&bank.unknown),
        Err(error) if error.code() == ErrorCode::Internal || error.code() == ErrorCode::InvalidArgument => {
            worker.scene.violation(format!("a transfer fails: {error}"));
        }
        Err(_) => {}
    }
}

/// Audits the accounts, and returns whether the audit had a consistent view of all of them.
async fn audit(bank: &Bank, worker: &mut Worker) -> bool {
    if worker.lane.random.chance(0.5) {
        return audit_together(bank, worker).await;
    }
    let (mut sum, mut checks) = (0, Vec::new());
    for key in (0..ACCOUNTS).map(account) {
        let Ok((number, version)) = read(worker, bank.shards, &key).await else { return false };
        sum += number;
        checks.push((key.clone(), Wire::Check(v1::OperationCheck { key, condition: condition(version) })));
    }
    if transact(worker, bank.shards, checks).await.is_err() {
        return false;
    }
    bump(&bank.audits);
    if sum != ACCOUNTS as u64 * OPENED_WITH {
        worker.scene.violation(format!("there are {sum} coins in the accounts"));
    }
    true
}

/// Audits with one read-only transaction.
async fn audit_together(bank: &Bank, worker: &mut Worker) -> bool {
    let get = |number| Wire::Get(v1::OperationGet { key: account(number), shared: false });
    let operations = (0..ACCOUNTS).map(|number| v1::Operation { operation: Some(get(number)) }).collect();
    let shard = shard_of(&account(0), bank.shards);
    let request = Request::Transact(v1::Transact { shard, operations, ..v1::Transact::default() });
    let Ok(Response::Transact(reply)) = worker.lane.run(CallKind::Read, shard, request).await else {
        return false;
    };
    let number = |result: &v1::OperationResult| String::from_utf8_lossy(&result.value).parse().unwrap_or(0);
    let sum: u64 = reply.results.iter().map(number).sum();
    bump(&bank.audits);
    if sum != ACCOUNTS as u64 * OPENED_WITH {
        worker.scene.violation(format!("{sum} coins were read together"));
    }
    true
}

/// Repeatedly sets three keys to the next number. Stops when a write's outcome stays unknown, because that write may
/// still be applied; the next call uses new keys.
async fn write_together(bank: &Bank, worker: &mut Worker, clerk: usize, round: &mut u64) {
    let (mut newest, mut next) = (0, 0);
    let generation = *round;
    let owner = if generation.is_multiple_of(2) { format!("{{{clerk}}}") } else { clerk.to_string() };
    let keys = move |place: usize| Bytes::from(format!("together/{owner}/{generation}/{place}"));
    while !worker.scene.is_over.get() {
        next += 1;
        let together = (0..3).map(|place| (keys(place), put(keys(place), next, None))).collect();
        let written = transact(worker, bank.shards, together).await;
        let was_applied = match written {
            Ok(()) => Some(true),
            Err(Error::UnknownOutcome(_)) => worker.lane.settle().await.ok().inspect(|_| bump(&bank.settled)),
            Err(_) => Some(false),
        };
        let is_known = was_applied.is_some();
        if was_applied == Some(true) {
            bump(&bank.written);
            newest = next;
        }
        let mut seen = newest;
        for place in [2, 0, 1] {
            let Ok((number, _)) = read(worker, bank.shards, &keys(place)).await else { continue };
            if number < seen || number > next || is_known && number != newest {
                worker.scene.violation(format!(
                    "{:?} is {number}: {newest} was written last, {seen} was seen, {next} is under way",
                    keys(place)
                ));
            }
            seen = seen.max(number);
        }
        if !is_known {
            return;
        }
    }
}

/// Writes a new key, and then checks a snapshot.
async fn observe(bank: &Bank, worker: &mut Worker, (clerk, round): (usize, u64)) {
    let own = Bytes::from(format!("seen/{clerk}/{round}"));
    if !put_alone(worker, bank.shards, own.clone(), round).await {
        return;
    }
    let coverage =
        if round.is_multiple_of(2) { v1::SnapshotCoverage::Ring } else { v1::SnapshotCoverage::Available };
    let Ok((seen, unread)) = read_snapshot(worker, bank.shards, coverage).await else { return };
    let is_read = |key: &Bytes| !unread.contains(&shard_of(key, bank.shards));
    if unread.is_empty() {
        bump(&bank.snapshots);
    }
    if is_read(&own) && seen.get(&own) != Some(&round) {
        worker
            .scene
            .violation(format!("{own:?} was written before a snapshot, which has {:?}", seen.get(&own)));
    }
    let sum: u64 = (0..ACCOUNTS).filter_map(|number| seen.get(&account(number))).sum();
    if (0..ACCOUNTS).all(|number| is_read(&account(number))) && sum != ACCOUNTS as u64 * OPENED_WITH {
        worker.scene.violation(format!("a snapshot has {sum} coins"));
    }
    for (key, number) in seen.iter().filter(|(key, _)| key.starts_with(b"together/")) {
        let others = (b'0'..=b'2').map(|place| Bytes::from([&key[..key.len() - 1], &[place]].concat()));
        for other in others.filter(|other| is_read(other) && seen.get(other) != Some(number)) {
            let found = seen.get(&other);
            worker.scene.violation(format!("a snapshot has {key:?} = {number} but {other:?} = {found:?}"));
        }
    }
    for (second, number) in seen.iter().filter(|(key, _)| key.ends_with(b"/second")) {
        let first = Bytes::from(String::from_utf8_lossy(second).replace("/second", "/first"));
        let before = seen.get(&first).copied().unwrap_or(0);
        if is_read(&first) && before < *number {
            worker.scene.violation(format!("a snapshot has {second:?} = {number} but {first:?} = {before}"));
        }
    }
}

/// Reads the numbers that all clerks have written from one snapshot, and returns them by key. Also returns the slices
/// that the snapshot has refused to read.
async fn read_snapshot(
    worker: &mut Worker,
    shards: u32,
    coverage: v1::SnapshotCoverage,
) -> Result<(BTreeMap<Bytes, u64>, BTreeSet<u32>), Error> {
    let shard = 1 + worker.lane.random.index(shards as usize) as u32;
    let take_snapshot =
        Request::Moment(v1::Moment { shard, coverage: coverage.into(), ..v1::Moment::default() });
    let held = match worker.lane.run(CallKind::Read, shard, take_snapshot).await? {
        Response::Moment(reply) => reply,
        other => panic!("unexpected response: {other:?}"),
    };
    let views = SnapshotViews::new(&held).expect("a snapshot covers the ring");
    let (mut seen, mut unread) = (BTreeMap::new(), BTreeSet::new());
    for ((shard, applied_index), held_by) in (1..).zip(held.applied_index).zip(held.held_by) {
        if views.check_readable(HashRange::of_slice(shard, shards)).is_err() {
            assert_eq!(coverage, v1::SnapshotCoverage::Available, "only such a snapshot may lack a part");
            unread.insert(shard);
            continue;
        }
        let mut start = Some(Bytes::new());
        while let Some(from) = start.take() {
            let scan = v1::Scan {
                shard,
                start: from,
                scan_id: held.scan_id,
                applied_index,
                of_moment: true,
                held_by,
                ..v1::Scan::default()
            };
            let page = match worker.lane.run(CallKind::Read, shard, Request::Scan(scan)).await {
                Ok(Response::Scan(page)) => page,
                Ok(other) => panic!("unexpected response: {other:?}"),
                Err(Error::SnapshotEnded(_)) => {
                    unread.insert(shard);
                    break;
                }
                Err(error) => return Err(error),
            };
            assert!(page.held, "a snapshot's page must come from its pinned view");
            assert!(
                page.items.iter().all(|item| item.version <= held.version),
                "a key is newer than its snapshot"
            );
            if page.more {
                start = page.items.last().map(|last| [&last.key[..], b"\0"].concat().into());
            }
            let of_bank =
                page.items.into_iter().filter(|item| is_of_bank(&item.key)).filter(|item| {
                    !item.key.starts_with(lists::PREFIX) && !item.key.starts_with(seats::PREFIX)
                });
            seen.extend(of_bank.map(|item| {
                let number = String::from_utf8_lossy(&item.value).parse().expect("only numbers are written");
                (item.key, number)
            }));
        }
    }
    Ok((seen, unread))
}

/// Increments two keys, always in the same order.
async fn count_in_order(worker: &mut Worker, shards: u32, (clerk, round): (usize, u64)) {
    let keys = ["first", "second"].map(|place| Bytes::from(format!("order/{clerk}/{round}/{place}")));
    for number in 1.. {
        for key in &keys {
            // A write without a response may be applied later, so the next call uses new keys.
            if worker.scene.is_over.get() || !put_alone(worker, shards, key.clone(), number).await {
                return;
            }
        }
    }
}

async fn put_alone(worker: &mut Worker, shards: u32, key: Bytes, number: u64) -> bool {
    let shard = shard_of(&key, shards);
    let put = Request::Put(v1::Put { key, value: number.to_string().into(), ..v1::Put::default() });
    worker.lane.run(CallKind::Write { condition_is_remembered: true }, shard, put).await.is_ok()
}

/// After the faults: repeats the audits until they succeed, and checks the lists.
pub(crate) async fn final_audit(bank: Rc<Bank>, mut worker: Worker) {
    let mut is_counted = !bank.is_open.get();
    while !is_counted {
        is_counted =
            audit(&bank, &mut worker).await && bank.tills.count(&mut worker, bank.shards, None).await;
        worker.lane.runtime.sleep(std::time::Duration::from_millis(50)).await;
    }
    if let Err(reason) = bank.lists.check() {
        worker.scene.violation(reason);
    }
    worker.scene.lanes.set(worker.scene.lanes.get() - 1);
}
