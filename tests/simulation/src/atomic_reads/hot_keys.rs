//! Checks reads of hot counters, and writes of keys that a decision has released under a unique index.
//!
//! Every transaction adds 1 to each counter of one hash tag. So a read must show equal sums, which include the adds
//! that were acknowledged or read before it began. Some transactions also race for the values of a unique index.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::counter::{self, Addition};
use krita_proto::keys::prefix_end;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::json::Uniqueness;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, Path};

use crate::scenario::client::{Client, put, wrap};
use crate::scenario::{Harness, Phase, Running, operator};

const COUNTER_PREFIX: &str = "sum/{hot}/";

/// One transaction's adds are enough to make the range hot.
const COUNTERS: usize = 3;

const USERS: u64 = 3;
const WRITERS: usize = 3;

/// What the clients know together.
#[derive(Default)]
struct Board {
    /// Counts of transactions: `acknowledged <= committed_min <= sent`.
    acknowledged: Cell<i64>,
    committed_min: Cell<i64>,
    sent: Cell<i64>,
    is_index_ready: Cell<bool>,
}

/// Starts the clients, which report their violations to the harness.
pub(super) fn spawn(harness: &Harness) {
    let board = Rc::new(Board::default());
    let running = Running::default();
    for _ in 0..WRITERS {
        harness.spawn(&running, |client| write(board.clone(), client));
    }
    harness.spawn(&running, |client| check_counters(board.clone(), client));
    harness.spawn(&running, |client| check_users(board.clone(), client));
}

fn user(number: u64) -> Bytes {
    format!("user/{number}").into()
}

async fn write(board: Rc<Board>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        client.pause(1, 20).await;
        // This key usually makes the shards of all others participants.
        let order = Bytes::from(format!("order/{}", board.sent.get()));
        let mut operations = vec![put(&order, Bytes::new(), None, None)];
        let counters = (0..COUNTERS).map(|number| Bytes::from(format!("{COUNTER_PREFIX}{number}")));
        operations.extend(counters.map(|key| Wire::Add(Addition::new(1, None, None).to_wire(key))));
        let has_user = board.is_index_ready.get() && client.random().chance(0.7);
        if has_user {
            let key = user(client.random().below(USERS));
            operations.push(match client.random().below(USERS + 1) {
                0 => Wire::Delete(v1::OperationDelete { key, condition: None }),
                email => put(&key, format!(r#"{{"email":{email}}}"#).into(), None, None),
            });
        }
        let shard = client.shard_of(&order);
        let request = v1::Transact { shard, operations: wrap(operations), ..Default::default() };
        board.sent.update(|count| count + 1);
        let kind = CallKind::Write { condition_is_remembered: true };
        match client.worker.lane.run(kind, shard, Request::Transact(request)).await {
            Ok(_) => {
                board.acknowledged.update(|count| count + 1);
                board.committed_min.update(|count| count.max(board.acknowledged.get()));
                client.add("unique writes", has_user.into());
            }
            Err(Error::UniqueViolation { .. }) => client.count("taken values"),
            Err(error) => {
                client.classify(&error);
            }
        }
    }
}

async fn check_counters(board: Rc<Board>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        client.pause(1, 30).await;
        let before = board.committed_min.get();
        let (event, values) = match client.random().chance(0.5) {
            true => ("scans of counters", scan(&mut client).await),
            false => ("queries of counters", query(&mut client).await),
        };
        let Some(values) = values else { continue };
        let mut sums: Vec<i64> = values.iter().map(|it| counter::parse(it).expect("it is a sum")).collect();
        sums.resize(COUNTERS, 0);
        let possible = before..=board.sent.get();
        if sums.iter().any(|sum| *sum != sums[0] || !possible.contains(sum)) {
            client.violation(format!("one of the {event} returned {sums:?} after {possible:?} adds"));
        }
        board.committed_min.update(|count| count.max(sums[0]));
        client.count(event);
    }
}

async fn scan(client: &mut Client) -> Option<Vec<Bytes>> {
    let prefix = COUNTER_PREFIX.as_bytes();
    let scan = v1::Scan {
        shard: client.shard_of(prefix),
        hash_range: Some(HashRange::at(KeyPlacement::HashTag.position(prefix)).to_wire()),
        start: COUNTER_PREFIX.into(),
        end: prefix_end(prefix),
        ..Default::default()
    };
    let response = client.worker.lane.run(CallKind::Read, scan.shard, Request::Scan(scan)).await;
    let Response::Scan(page) = response.ok()? else { panic!("unexpected response to a scan") };
    (!page.more).then(|| page.items.iter().map(|item| item.value.clone()).collect())
}

async fn query(client: &mut Client) -> Option<Vec<Bytes>> {
    let query = v1::Query { prefix: COUNTER_PREFIX.into(), ..Default::default() };
    let Response::Query(page) = client.read(1, Request::Query(Box::new(query))).await.ok()? else {
        panic!("unexpected response to a query");
    };
    page.cursor.is_empty().then(|| page.items.iter().map(|item| item.value.clone()).collect())
}

async fn check_users(board: Rc<Board>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        client.pause(20, 80).await;
        if !board.is_index_ready.get() {
            board.is_index_ready.set(build_index(&mut client).await);
            continue;
        }
        let gets = (0..USERS).map(|number| Wire::Get(v1::OperationGet { key: user(number), shared: false }));
        let shard = client.shard_of(&user(0));
        let request = Request::Transact(v1::Transact { shard, operations: wrap(gets), ..Default::default() });
        let Ok(Response::Transact(reply)) = client.read(shard, request).await else { continue };
        let mut values = BTreeSet::new();
        if !reply.results.iter().filter(|it| it.existed).all(|it| values.insert(it.value.to_vec())) {
            client.violation(format!("two users have one address: {:?}", reply.results));
        }
        client.count("atomic reads");
    }
}

/// Creates the index unless it exists. Returns whether it is ready.
async fn build_index(client: &mut Client) -> bool {
    let name = "by_email".to_owned();
    let list = Request::ListIndexes(v1::ListIndexes { name: name.clone(), timeout_ms: 0 });
    let Ok(Response::ListIndexes(reply)) = client.read(1, list).await else { return false };
    if reply.indexes.is_empty() {
        let email = Path::new(["email"]).expect("the name is valid");
        let index = v1::MetaIndex { name, prefix: "user/".into(), ..Uniqueness::Global.declare(&[email]) };
        // The next listing shows the outcome.
        let _ = operator::send(client, Change::CreateIndex(index)).await;
    }
    reply.indexes.iter().any(|index| index.ready)
}
