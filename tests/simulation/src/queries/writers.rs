//! The clients that change the documents: by puts, patches, deletes, TTLs, transactions and range deletes.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::RangeDelete;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::history::{Effect, History, Write};
use super::model::{self, Document, EXPIRING_PREFIX, KEYS_PER_PREFIX, TEMPORARY_PREFIX};
use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure, put};

pub(super) const CLIENTS: usize = 3;

const RANGE_DELETE_TIMEOUT_MS: u32 = 1_000;
const RANGE_DELETE_REQUESTS_MAX: usize = 5;

pub(super) async fn work(history: Rc<History>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        match client.random().below(30) {
            0 => delete_range(&history, &mut client).await,
            1..=6 => transact(&history, &mut client).await,
            _ => {
                let key = model::draw_key(client.random());
                write_one(&history, &mut client, key).await;
            }
        }
        client.pause(0, 200).await;
    }
}

async fn write_one(history: &History, client: &mut Client, key: Bytes) {
    let (operation, effect) = match client.random().chance(0.3) {
        true => plan_patch(history, client, &key),
        false => plan_write(history, client, &key),
    };
    let sent = client.now();
    let outcome = client.apply(&key, operation).await.map(|result| Some(result.version));
    record(history, client, sent, [(key, effect)], outcome);
}

async fn transact(history: &History, client: &mut Client) {
    let keys: BTreeSet<Bytes> = (0..3).map(|_| model::draw_key(client.random())).collect();
    let (operations, effects): (Vec<Wire>, Vec<Effect>) =
        keys.iter().map(|key| plan_write(history, client, key)).unzip();
    let sent = client.now();
    let outcome = client.transact(operations).await.map(|()| None);
    if outcome.is_ok() {
        client.count("transactions");
    }
    record(history, client, sent, keys.into_iter().zip(effects), outcome);
}

/// Deletes a range. Once that has succeeded, it writes a key and repeats all its requests, which must change nothing.
async fn delete_range(history: &History, client: &mut Client) {
    let first = client.random().index(KEYS_PER_PREFIX);
    let end = first + 1 + client.random().index(KEYS_PER_PREFIX - first);
    let key = |number| model::key(TEMPORARY_PREFIX, number);
    let effects = || (first..end).map(|number| (key(number), Effect::Delete));
    let (mut delete, sent) = (RangeDelete::range(key(first), key(end)), client.now());
    let limit = Duration::from_millis(u64::from(RANGE_DELETE_TIMEOUT_MS) + 200);
    let mut attempts = Vec::new();
    for _ in 0..RANGE_DELETE_REQUESTS_MAX {
        let Some(request) = delete.request().expect("the range has bounds") else { break };
        let request =
            Request::DeleteRange(v1::DeleteRange { timeout_ms: RANGE_DELETE_TIMEOUT_MS, ..request });
        attempts.push(request.clone());
        match client.worker.lane.send_to_any_node(&request, limit).await {
            Ok(Response::DeleteRange(reply)) => {
                client.add("keys deleted by range", reply.deleted);
                delete.received(reply).expect("a stall takes more requests");
            }
            Ok(other) => panic!("unexpected response to a range delete: {other:?}"),
            Err(Attempt::Refused(error)) => {
                client.classify(&error.to_error());
            }
            Err(Attempt::NotSent(_) | Attempt::Lost(_) | Attempt::TimedOut) => {}
        }
    }
    if !delete.is_done() {
        return record(history, client, sent, effects(), Err(Failure::Unknown));
    }
    client.count("range deletes");
    record(history, client, sent, effects(), Ok(None));
    write_one(history, client, key(first)).await;
    for request in attempts {
        if let Ok(Response::DeleteRange(reply)) = client.worker.lane.send_to_any_node(&request, limit).await {
            assert_eq!(reply.deleted, 0, "a late attempt of a range delete has deleted keys");
        }
    }
}

/// Plans a put or a delete of the key.
fn plan_write(history: &History, client: &Client, key: &Bytes) -> (Wire, Effect) {
    let random = client.random();
    if random.chance(0.12) {
        return (Wire::Delete(v1::OperationDelete { key: key.clone(), condition: None }), Effect::Delete);
    }
    let document = Document::draw(history.next_id(), random);
    // Large values fill the log, so that replicas need Raft snapshots.
    let value = document.to_value(random.index(if random.chance(0.15) { 10_000 } else { 100 }));
    let ttl_ms = (may_expire(key) && random.chance(0.7)).then(|| random.between(1, 2_000));
    let effect =
        ttl_ms.map_or(Effect::Put(document), |ms| Effect::PutExpiring(document, Duration::from_millis(ms)));
    (put(key, value, ttl_ms, None), effect)
}

fn plan_patch(history: &History, client: &Client, key: &Bytes) -> (Wire, Effect) {
    let document = Document::draw(history.next_id(), client.random());
    let patch = v1::OperationPatch { key: key.clone(), patch: document.to_patch(), condition: None };
    (
        Wire::Patch(patch),
        if may_expire(key) { Effect::PatchExpiring(document) } else { Effect::Put(document) },
    )
}

fn may_expire(key: &Bytes) -> bool {
    key.starts_with(EXPIRING_PREFIX.as_bytes())
}

/// Records a write in the history. `outcome` has the version, if the response had one.
fn record(
    history: &History,
    client: &Client,
    sent: Duration,
    effects: impl IntoIterator<Item = (Bytes, Effect)>,
    outcome: Result<Option<u64>, Failure>,
) {
    let (acknowledged, version) = match outcome {
        Ok(version) => (client.now(), version),
        Err(Failure::Unknown) => (Duration::MAX, None),
        Err(Failure::NotApplied) => return,
        Err(Failure::Condition(_) | Failure::Add(_)) => {
            return client.violation("a write without a condition failed its condition".to_owned());
        }
    };
    client.count("writes");
    for (key, effect) in effects {
        history.record_write(key, Write { effect, sent, acknowledged, version });
    }
}
