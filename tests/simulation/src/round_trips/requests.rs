//! The measured operations on ranges, unique values, queues and snapshots.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::{JobIds, for_routing};
use krita_proto::routing::coordinator_key;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::json::Uniqueness;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Condition, Error, Path};

use super::{SHARDS, TIMEOUT_MS};
use crate::client::Lane;
use crate::contention::driver::{Driver, Session};
use crate::placement::shard_of;
use crate::scenario::client::{put, wrap};

const TAG: &str = "{scanned}/";
const USERS: &str = "user/";
const INDEX: &str = "by_email";
const QUEUE: &str = "jobs";

/// Enough values that another node owns the claim of one.
const UNIQUE_VALUES: usize = 8;

/// Scans a hash tag, and writes its key with the number `written`. Returns the number of retries.
pub(super) async fn scan_tag(session: &mut Session, written: Option<usize>) -> Result<u32, Error> {
    let function = async |t: &mut Driver<'_>| -> Result<Result<(), Infallible>, Error> {
        t.scan(TAG).await?;
        if let Some(number) = written {
            t.attempt().put(Bytes::from(format!("{TAG}{number}")), counter::format(1), Condition::None);
        }
        Ok(Ok(()))
    };
    let ended = session.transact(TIMEOUT_MS, function).await;
    let retries = ended.attempts - 1;
    ended.result.map(|_| retries)
}

pub(super) async fn query(lane: &mut Lane, prefix: &Bytes) -> Result<(), Error> {
    let query = v1::Query { prefix: prefix.clone(), ..Default::default() };
    let response = lane.run(CallKind::Read, 1, Request::Query(Box::new(query))).await?;
    assert!(matches!(&response, Response::Query(page) if !page.items.is_empty()), "{response:?}");
    Ok(())
}

pub(super) async fn take_snapshot(lane: &mut Lane) -> Result<(), Error> {
    let request = Request::Moment(v1::Moment { shard: 1, ..Default::default() });
    lane.run(CallKind::Read, 1, request).await.map(drop)
}

/// Creates the index unless it exists, and waits until it is ready.
pub(super) async fn create_unique_index(lane: &mut Lane) -> Result<(), Error> {
    for _ in 0..100 {
        let list = Request::ListIndexes(v1::ListIndexes { name: INDEX.to_owned(), timeout_ms: 0 });
        let Response::ListIndexes(reply) = lane.run(CallKind::Read, 1, list).await? else {
            panic!("unexpected response to a listing of indexes");
        };
        if reply.indexes.iter().any(|index| index.ready) {
            return Ok(());
        }
        if reply.indexes.is_empty() {
            let declared = Uniqueness::Global.declare(&[Path::new(["email"]).expect("the name is valid")]);
            let index = v1::MetaIndex { name: INDEX.to_owned(), prefix: USERS.into(), ..declared };
            let change = v1::ClusterChange { change: Some(Change::CreateIndex(index)), ..Default::default() };
            lane.run(CallKind::Read, 1, Request::ClusterChange(change)).await?;
        }
        lane.runtime.sleep(Duration::from_millis(500)).await;
    }
    panic!("the index does not become ready");
}

pub(super) async fn put_unique_values(lane: &mut Lane) -> Result<(), Error> {
    let tag = lane.random.next();
    let puts = (0..UNIQUE_VALUES).map(|number| {
        let key = Bytes::from(format!("{USERS}{{{tag}}}{number}"));
        put(&key, format!(r#"{{"email":"{number}@{tag}"}}"#).into(), None, None)
    });
    transact(lane, wrap(puts)).await
}

pub(super) async fn send_job(lane: &mut Lane, queue: &'static str) -> Result<(), Error> {
    let id = JobIds::new(1, lane.random.next()).next_id();
    let send = v1::OperationSend { queue: queue.into(), id, body: "job".into(), ..Default::default() };
    transact(lane, wrap([Wire::Send(send)])).await
}

/// Sends a job, receives it and acknowledges it.
pub(super) async fn process_job(lane: &mut Lane) -> Result<(), Error> {
    send_job(lane, QUEUE).await?;
    let receive = v1::ReceiveJobs {
        queue: QUEUE.into(),
        jobs_max: 1,
        visibility_ms: 60_000,
        wait_ms: 5_000,
        ..Default::default()
    };
    let Response::ReceiveJobs(mut reply) = lane.run(CallKind::Read, 1, Request::ReceiveJobs(receive)).await?
    else {
        panic!("unexpected response to a receive");
    };
    let receipt = reply.jobs.pop().expect("a job has been sent").receipt;
    transact(lane, wrap([Wire::Ack(v1::OperationAck { queue: QUEUE.into(), receipt })])).await
}

async fn transact(lane: &mut Lane, operations: Vec<v1::Operation>) -> Result<(), Error> {
    let routed = for_routing(&operations).expect("the operations are valid");
    let key = coordinator_key(&routed).expect("each operation has a key").to_vec();
    drop(routed);
    let shard = shard_of(&key, SHARDS);
    let position = Some(KeyPlacement::HashTag.position(&key));
    let request = Request::Transact(v1::Transact { shard, position, operations, ..Default::default() });
    lane.run(CallKind::Write { condition_is_remembered: true }, shard, request).await.map(drop)
}
