//! What the clients of a scenario have in common: requests by key, true time, and the classification of errors.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::routing::coordinator_key;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use krita_runtime::sim::Random;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, ErrorCode};

use super::{Phase, World};
use crate::placement::shard_of;
use crate::workload::Worker;

/// One client, which sends one request at a time.
pub(crate) struct Client {
    pub(crate) worker: Worker,
    pub(crate) world: Rc<World>,
}

/// Why a request did not succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Failure {
    /// The condition of the operation at this position did not hold.
    Condition(usize),
    /// The add at this position failed.
    Add(usize),
    Unknown,
    NotApplied,
}

impl Client {
    pub(crate) fn new(worker: Worker, world: Rc<World>) -> Self {
        Self { worker, world }
    }

    /// The simulation's true time, which no clock error affects.
    pub(crate) fn now(&self) -> Duration {
        self.worker.scene.simulation.now()
    }

    pub(crate) fn phase(&self) -> Phase {
        self.world.phase.get()
    }

    pub(crate) fn random(&self) -> &Random {
        &self.worker.lane.random
    }

    pub(crate) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.random().index(choices.len())].clone()
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.worker.lane.runtime.sleep(duration).await;
    }

    pub(crate) async fn pause(&self, low_ms: u64, high_ms: u64) {
        self.sleep(Duration::from_millis(self.random().between(low_ms, high_ms))).await;
    }

    pub(crate) fn count(&self, event: &'static str) {
        self.add(event, 1);
    }

    pub(crate) fn add(&self, event: &'static str, count: u64) {
        self.world.counts.borrow_mut().add(event, count);
    }

    pub(crate) fn violation(&self, text: String) {
        self.worker.scene.violation(format!("at {:?}: {text}", self.now()));
    }

    pub(crate) fn shard_of(&self, key: &[u8]) -> u32 {
        shard_of(key, self.world.shard_count)
    }

    pub(crate) async fn read(&mut self, shard: u32, request: Request) -> Result<Response, Failure> {
        let outcome = self.worker.lane.run(CallKind::Read, shard, request).await;
        outcome.map_err(|error| self.classify(&error))
    }

    pub(crate) async fn write(&mut self, shard: u32, request: Request) -> Result<Response, Failure> {
        let kind = CallKind::Write { condition_is_remembered: true };
        let outcome = self.worker.lane.run(kind, shard, request).await;
        outcome.map_err(|error| self.classify(&error))
    }

    pub(crate) async fn get(&mut self, key: &Bytes) -> Result<v1::GetReply, Failure> {
        let request = Request::Get(v1::Get { key: key.clone(), ..Default::default() });
        self.read(self.shard_of(key), request).await.map(get_reply)
    }

    pub(crate) async fn wait(
        &mut self,
        key: &Bytes,
        version: u64,
        wait_ms: u32,
    ) -> Result<v1::GetReply, Failure> {
        let request = Request::Wait(v1::Wait { key: key.clone(), version, wait_ms, timeout_ms: 0 });
        self.read(self.shard_of(key), request).await.map(get_reply)
    }

    pub(crate) async fn delete(
        &mut self,
        key: &Bytes,
        condition: Option<v1::Condition>,
    ) -> Result<v1::WriteReply, Failure> {
        let request = Request::Delete(v1::Delete { key: key.clone(), condition, ..Default::default() });
        match self.write(self.shard_of(key), request).await? {
            Response::Write(reply) => Ok(reply),
            other => panic!("unexpected response to a delete: {other:?}"),
        }
    }

    /// Sends one write as a batch.
    pub(crate) async fn apply(
        &mut self,
        key: &Bytes,
        operation: Wire,
    ) -> Result<v1::OperationResult, Failure> {
        let shard = self.shard_of(key);
        let batch = v1::Batch { shard, operations: wrap([operation]), ..Default::default() };
        match self.write(shard, Request::Batch(batch)).await? {
            Response::Batch(mut reply) => Ok(reply.results.remove(0)),
            other => panic!("unexpected response to a batch: {other:?}"),
        }
    }

    pub(crate) async fn transact(&mut self, operations: Vec<Wire>) -> Result<(), Failure> {
        let operations = wrap(operations);
        // Any participant may coordinate.
        let key = coordinator_key(&operations[self.random().index(operations.len())..]);
        let shard = self.shard_of(key.expect("each operation has a key"));
        let request = Request::Transact(v1::Transact { shard, operations, ..Default::default() });
        self.write(shard, request).await.map(drop)
    }

    /// Takes a snapshot of a prefix, through the leader of a random slice.
    pub(crate) async fn take_snapshot(&mut self, prefix: &'static str) -> Option<v1::MomentReply> {
        let shard = self.random().between(1, self.world.shard_count.into()) as u32;
        let (start, end) = (Bytes::from(prefix), prefix_end(prefix.as_bytes()));
        let request = Request::Moment(v1::Moment { shard, start, end, ..v1::Moment::default() });
        let Response::Moment(snapshot) = self.read(shard, request).await.ok()? else {
            panic!("unexpected response to a snapshot request");
        };
        Some(snapshot)
    }

    /// Reads a prefix from a snapshot, and releases the snapshot.
    pub(crate) async fn read_snapshot(
        &mut self,
        snapshot: &v1::MomentReply,
        prefix: &'static str,
    ) -> Option<Vec<v1::ScanItem>> {
        let items = self.scan_snapshot(snapshot, prefix).await;
        for shard in 1..=self.world.shard_count {
            let release = v1::Scan { shard, scan_id: snapshot.scan_id, release: true, ..v1::Scan::default() };
            // If the release fails, the view expires.
            let _ = self.worker.lane.run_within(CallKind::Read, shard, Request::Scan(release), 200).await;
        }
        items
    }

    async fn scan_snapshot(
        &mut self,
        snapshot: &v1::MomentReply,
        prefix: &'static str,
    ) -> Option<Vec<v1::ScanItem>> {
        let mut items = Vec::new();
        for (shard, (applied_index, held_by)) in
            (1..).zip(snapshot.applied_index.iter().zip(&snapshot.held_by))
        {
            let mut scan = v1::Scan {
                shard,
                start: prefix.into(),
                end: prefix_end(prefix.as_bytes()),
                scan_id: snapshot.scan_id,
                applied_index: *applied_index,
                held_by: *held_by,
                of_moment: true,
                keep: true,
                ..v1::Scan::default()
            };
            loop {
                let Response::Scan(page) = self.read(shard, Request::Scan(scan.clone())).await.ok()? else {
                    panic!("unexpected response to a scan");
                };
                scan.start = page.items.last().map_or(scan.start, |last| successor(&last.key));
                items.extend(page.items);
                if !page.more {
                    break;
                }
            }
        }
        Some(items)
    }

    /// Reports a violation unless a fault explains the error.
    pub(crate) fn classify(&self, error: &Error) -> Failure {
        match error {
            Error::ConditionFailed { operation, .. } => Failure::Condition(*operation),
            Error::AddFailed { operation, .. } => Failure::Add(*operation),
            Error::UnknownOutcome(_) => {
                self.count("unknown outcomes");
                Failure::Unknown
            }
            Error::Unavailable(_) | Error::SnapshotEnded(_) => Failure::NotApplied,
            _ if error.code() == ErrorCode::Corruption && self.world.has_bad_disk => Failure::NotApplied,
            _ => {
                self.violation(format!("no fault explains the error {error}"));
                Failure::NotApplied
            }
        }
    }
}

/// Builds a put, with an optional TTL and an optional condition.
pub(crate) fn put(key: &Bytes, value: Bytes, ttl_ms: Option<u64>, condition: Option<v1::Condition>) -> Wire {
    match ttl_ms {
        Some(ttl_ms) => put_expiring(key, value, v1::expiry::Expiry::TtlMs(ttl_ms), condition),
        None => Wire::Put(v1::OperationPut { key: key.clone(), value, condition }),
    }
}

pub(crate) fn put_expiring(
    key: &Bytes,
    value: Bytes,
    expiry: v1::expiry::Expiry,
    condition: Option<v1::Condition>,
) -> Wire {
    let expiry = Some(v1::Expiry { expiry: Some(expiry) });
    Wire::PutExpiring(v1::OperationPutExpiring { key: key.clone(), value, condition, expiry })
}

/// Builds a value: a decimal number, followed by filler. The filler depends on the number and on the byte position, so
/// that mixed-up chunks are detected.
pub(crate) fn filled(number: i64, filler_bytes: usize) -> Bytes {
    let mut value = number.to_string().into_bytes();
    let letters: Vec<u8> = (0..23).map(|place| b'a' + ((number.unsigned_abs() + place) % 23) as u8).collect();
    value.extend_from_slice(&letters.repeat(filler_bytes.div_ceil(letters.len()))[..filler_bytes]);
    value.into()
}

pub(crate) fn wrap(operations: impl IntoIterator<Item = Wire>) -> Vec<v1::Operation> {
    operations.into_iter().map(|operation| v1::Operation { operation: Some(operation) }).collect()
}

fn get_reply(response: Response) -> v1::GetReply {
    match response {
        Response::Get(reply) => reply,
        other => panic!("unexpected response to a read: {other:?}"),
    }
}
