//! The clients of the escrow scenario. They only record what they observe; `ledger` checks it.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter::{self, Addition};
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::ErrorCode;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::ledger::{ACCOUNTS, ACCOUNTS_PREFIX, Effect, Ledger, PREFIX, Read, Seen, Write, account, receipt};
use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure, put, wrap};

/// The time between two bursts of requests.
const PERIOD_MS: u64 = 300;

/// The upper bound of some adds. Each account moves between 0 and about this much, so it often meets a bound.
const CAPACITY: i64 = 60;

pub(super) async fn write(ledger: Rc<RefCell<Ledger>>, mut client: Client) {
    while await_burst(&client, 4).await {
        for _ in 0..2 {
            let effects = draw_effects(&client);
            let number = ledger.borrow_mut().begin(Write::new(effects.clone(), client.now()));
            let result = send(&mut client, number, &effects).await;
            client.count(match result {
                Ok(_) => "commits",
                Err(Failure::Add(_)) => "adds out of bounds",
                Err(_) => "failed writes",
            });
            ledger.borrow_mut().end(number, result, client.now());
        }
    }
}

/// Reads one account, all of them in a transaction, or a snapshot.
pub(super) async fn read(ledger: Rc<RefCell<Ledger>>, mut client: Client) {
    while await_burst(&client, 40).await {
        let began = client.now();
        let (kind, found) = match client.random().below(4) {
            0 => ("gets", get(&mut client).await),
            1 => ("atomic reads", get_together(&mut client).await),
            _ => ("snapshots", snapshot(&mut client).await),
        };
        if let Some((seen, version)) = found {
            client.count(kind);
            ledger.borrow_mut().reads.push(Read { seen, version, began, ended: client.now() });
        }
    }
}

/// Records the changes of all keys, until the history is gone or the writers stop.
pub(super) async fn watch(ledger: Rc<RefCell<Ledger>>, mut client: Client) {
    let (start, end) = (Bytes::from(PREFIX), prefix_end(PREFIX.as_bytes()));
    let mut watch = v1::Watch { start, end, wait_ms: 500, timeout_ms: 1_000, ..Default::default() };
    while client.phase() < Phase::Quiet {
        let request = Request::Watch(watch.clone());
        match client.worker.lane.send_to_any_node(&request, Duration::from_secs(2)).await {
            Ok(Response::Watch(reply)) => {
                client.add("watched changes", reply.changes.len() as u64);
                ledger.borrow_mut().watched(reply.changes, reply.resolved_version);
                watch.from = Some(v1::watch::From::Cursor(reply.cursor));
            }
            Ok(other) => panic!("unexpected response to a watch: {other:?}"),
            Err(Attempt::Refused(error)) if error.code == ErrorCode::HistoryGone => return,
            Err(_) => {}
        }
        client.pause(0, 100).await;
    }
}

/// Reads all accounts and receipts from one snapshot, and checks everything against them.
pub(super) async fn audit(ledger: Rc<RefCell<Ledger>>, mut client: Client) {
    loop {
        if let Some(snapshot) = client.take_snapshot(PREFIX).await
            && let Some(items) = client.read_snapshot(&snapshot, PREFIX).await
        {
            let verdict = ledger.take().check(&items, snapshot.version);
            return verdict.unwrap_or_else(|violation| client.violation(violation));
        }
        client.pause(100, 300).await;
    }
}

/// Sleeps until shortly after the next burst starts. Returns false once the clients must stop.
async fn await_burst(client: &Client, spread_ms: u64) -> bool {
    let until_ms = PERIOD_MS - client.now().as_millis() as u64 % PERIOD_MS;
    client.pause(until_ms, until_ms + spread_ms).await;
    client.phase() < Phase::Quiet
}

/// Mostly adds to two or three accounts, some without bounds. Rarely a single add, or a put.
fn draw_effects(client: &Client) -> Vec<(usize, Effect)> {
    let random = client.random();
    let first = random.index(ACCOUNTS);
    let count = client.pick(&[1, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3, 3]);
    let effect = || {
        let amount = random.between(1, 8).cast_signed();
        match random.below(60) {
            0 => Effect::Put(random.between(0, CAPACITY.cast_unsigned()).cast_signed()),
            1..4 => Effect::Add(Addition::new(-amount, None, None)),
            4..14 => Effect::Add(Addition::new(amount, None, None)),
            14..36 => Effect::Add(Addition::new(amount, None, Some(CAPACITY))),
            _ => Effect::Add(Addition::new(-amount, Some(0), None)),
        }
    };
    (first..first + count).map(|number| (number % ACCOUNTS, effect())).collect()
}

/// Sends a write with its receipt. Half of the single adds are no transaction, and return what they have written.
async fn send(
    client: &mut Client,
    number: usize,
    effects: &[(usize, Effect)],
) -> Result<Option<Seen>, Failure> {
    let to_wire = |&(number, effect): &(usize, Effect)| match effect {
        Effect::Add(addition) => Wire::Add(addition.to_wire(account(number))),
        Effect::Put(value) => put(&account(number), counter::format(value), None, None),
    };
    let receipt = put(&receipt(effects[0].0, number), Bytes::new(), None, None);
    match *effects {
        [(only, Effect::Add(addition))] if client.random().chance(0.5) => {
            let add = Wire::Add(v1::OperationAdd { return_value: true, ..addition.to_wire(account(only)) });
            let shard = client.shard_of(&account(only));
            let batch = v1::Batch { shard, operations: wrap([add, receipt]), ..Default::default() };
            let Response::Batch(reply) = client.write(shard, Request::Batch(batch)).await? else {
                panic!("unexpected response to a batch");
            };
            Ok(Some(Seen::new(only, &reply.results[0].value, reply.results[0].version)))
        }
        _ => {
            // A range makes the coordinator prepare too. This one is always empty.
            let range = v1::OperationCheckRange {
                start: "{none}/".into(),
                end: "{none}0".into(),
                ..Default::default()
            };
            let range = number.is_multiple_of(4).then_some(Wire::CheckRange(range));
            let operations = effects.iter().map(to_wire).chain(range).chain([receipt]);
            client.transact(operations.collect()).await.map(|()| None)
        }
    }
}

/// What a read has seen, and the version of its snapshot if it has one.
type Found = Option<(Vec<Seen>, Option<u64>)>;

async fn get(client: &mut Client) -> Found {
    let number = client.random().index(ACCOUNTS);
    let reply = client.get(&account(number)).await.ok()?;
    Some((vec![Seen::new(number, &reply.value, reply.version)], None))
}

async fn get_together(client: &mut Client) -> Found {
    let gets =
        (0..ACCOUNTS).map(|number| Wire::Get(v1::OperationGet { key: account(number), shared: false }));
    let shard = client.shard_of(&account(client.random().index(ACCOUNTS)));
    let request = Request::Transact(v1::Transact { shard, operations: wrap(gets), ..Default::default() });
    let Response::Transact(reply) = client.read(shard, request).await.ok()? else {
        panic!("unexpected response to a transaction");
    };
    let seen = reply.results.iter().enumerate().map(|(number, it)| Seen::new(number, &it.value, it.version));
    Some((seen.collect(), None))
}

async fn snapshot(client: &mut Client) -> Found {
    let snapshot = client.take_snapshot(ACCOUNTS_PREFIX).await?;
    let items = client.read_snapshot(&snapshot, ACCOUNTS_PREFIX).await?;
    Some((Seen::all_in(&items), Some(snapshot.version)))
}
