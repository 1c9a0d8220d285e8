//! The only client of a run. It sends one request at a time, so it knows exactly what each read must return.
//!
//! It retries after every error, and panics at a wrong result. The caller limits the time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::v1;
use krita_proto::v1::operation::Operation;
use krita_tests::data::key_on;
use kritaclient::Error;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};

use super::scenario::{CHECKPOINT_AFTER_BYTES, SLICES, Subject};
use super::spaces::Expected;
use crate::client::Lane;
use crate::money::condition;
use crate::placement::slice_of;
use crate::scenario::client::{put, wrap};
use crate::single_node::{LIMIT, NodeClient};

pub(super) const PREFIX: &str = "doc/";
pub(super) const WRITE: CallKind = CallKind::Write { condition_is_remembered: true };

/// Longer than any run.
pub(super) const TTL_MS: u64 = 3_600_000;

const DOCUMENTS: usize = 240;
const BATCH_KEYS: usize = 60;

/// The version and the value of each key that exists.
pub(super) type Documents = BTreeMap<Bytes, (u64, Bytes)>;

pub(super) struct Client {
    pub(super) lane: Lane,
    /// The addresses of the nodes that are running.
    pub(super) live: Vec<String>,
    pub(super) subject: Subject,
    /// The keys that must work, including deleted ones.
    pub(super) keys: Vec<Bytes>,
    pub(super) documents: Documents,
    pub(super) expected: Expected,
    /// The last error, which explains a timeout.
    pub(super) error: Rc<RefCell<String>>,
}

impl Client {
    pub(super) fn new(lane: Lane, subject: Subject) -> Self {
        // The keys are long, so that the spaces that store only keys have several blocks too.
        let key = |number: usize| {
            let name = format!("{PREFIX}{number:03}/{}", noise(&lane, 80));
            key_on(&name, if number % 4 == 3 { 2 } else { 1 }, SLICES, 0)
        };
        let keys = (0..DOCUMENTS).map(key).collect();
        Self {
            lane,
            live: Vec::new(),
            subject,
            keys,
            documents: Documents::new(),
            expected: Expected::default(),
            error: Rc::default(),
        }
    }

    pub(super) async fn pause(&self) {
        self.lane.runtime.sleep(Duration::from_millis(200)).await;
    }

    /// Records why the caller has to retry, and waits.
    pub(super) async fn back_off(&self, error: String) {
        self.error.replace(error);
        self.pause().await;
    }

    pub(super) async fn call(&mut self, kind: CallKind, slice: u32, request: Request) -> Response {
        loop {
            match self.lane.run(kind, slice, request.clone()).await {
                Ok(response) => return response,
                Err(error) => self.back_off(error.to_string()).await,
            }
        }
    }

    /// Like [`Self::call`], for a request to one node.
    pub(super) async fn call_node(&self, address: &str, request: Request) -> Response {
        loop {
            let outcome = match NodeClient::reach(&self.lane.runtime, address).await {
                Some(mut node) => Some(node.link.call(&self.lane.runtime, &request, LIMIT).await),
                None => None,
            };
            match outcome {
                Some(Ok(response)) => return response,
                other => self.back_off(format!("{address}: {other:?}")).await,
            }
        }
    }

    /// Writes three runs. The newer ones overwrite and delete keys of the older ones.
    pub(super) async fn fill(&mut self) {
        for share in [1.0, 0.3, 0.3] {
            self.write_run(share).await;
        }
    }

    /// Like [`Self::write`], and waits for a checkpoint of shard 1.
    pub(super) async fn write_run(&mut self, share: f64) {
        self.write(share).await;
        self.put_filler(CHECKPOINT_AFTER_BYTES + 1).await;
        // An idle node looks for due checkpoints every 500 ms.
        self.lane.runtime.sleep(Duration::from_millis(700)).await;
    }

    /// Writes to shard 1, outside the documents.
    pub(super) async fn put_filler(&mut self, bytes: usize) {
        let key = key_on("filler", 1, SLICES, 0);
        self.call(
            WRITE,
            1,
            Request::Put(v1::Put { key, value: vec![0; bytes].into(), ..Default::default() }),
        )
        .await;
    }

    /// Puts or deletes a random share of the keys.
    pub(super) async fn write(&mut self, share: f64) {
        for slice in 1..=SLICES {
            let mut keys = self.keys_in(slice);
            keys.retain(|_| self.lane.random.chance(share));
            for keys in keys.chunks(BATCH_KEYS) {
                self.write_batch(slice, keys).await;
            }
        }
    }

    async fn write_batch(&mut self, slice: u32, keys: &[Bytes]) {
        let values: Vec<Option<Bytes>> = keys.iter().map(|key| self.next_value(key)).collect();
        let ttl_ms = (self.subject == Subject::Deadlines).then_some(TTL_MS);
        // A condition makes every replica look the key up.
        let mut is_conditional = self.lane.random.chance(0.7);
        let results = loop {
            let operations = wrap(keys.iter().zip(&values).map(|(key, value)| {
                let version = self.documents.get(key).map_or(0, |(version, _)| *version);
                let condition = condition(version).filter(|_| is_conditional);
                match value {
                    Some(value) => put(key, value.clone(), ttl_ms, condition),
                    None => Operation::Delete(v1::OperationDelete { key: key.clone(), condition }),
                }
            }));
            let batch = v1::Batch { shard: slice, operations, ..Default::default() };
            // The timeout is long, so that the session resolves nearly every unknown outcome.
            match self.lane.run_within(WRITE, slice, Request::Batch(batch), 30_000).await {
                Ok(Response::Batch(reply)) => break reply.results,
                Ok(other) => panic!("unexpected response to a batch: {other:?}"),
                Err(error @ Error::ConditionFailed { .. }) => panic!("a write saw a wrong version: {error}"),
                Err(error) => {
                    is_conditional &= !matches!(error, Error::UnknownOutcome(_));
                    self.back_off(error.to_string()).await;
                }
            }
        };
        for ((key, value), result) in keys.iter().zip(values).zip(results) {
            self.documents.remove(key);
            if let Some(value) = value {
                self.expected.puts.insert((result.version, key.clone()), value.clone());
                self.documents.insert(key.clone(), (result.version, value));
            }
        }
    }

    /// Draws a document with a unique `id`, or `None` for a delete.
    fn next_value(&self, key: &Bytes) -> Option<Bytes> {
        if self.documents.contains_key(key) && self.lane.random.chance(0.3) {
            return None;
        }
        let text = noise(&self.lane, self.lane.random.between(100, 600));
        Some(format!(r#"{{"id":"x{}","text":"{text}"}}"#, noise(&self.lane, 64)).into())
    }

    pub(super) fn keys_in(&self, slice: u32) -> Vec<Bytes> {
        self.keys.iter().filter(|key| slice_of(key, SLICES) == slice).cloned().collect()
    }

    /// Looks up every key.
    pub(super) async fn read(&mut self) {
        for slice in 1..=SLICES {
            for keys in self.keys_in(slice).chunks(BATCH_KEYS) {
                let get = |key: &Bytes| Operation::Get(v1::OperationGet { key: key.clone(), shared: false });
                let batch =
                    v1::Batch { shard: slice, operations: wrap(keys.iter().map(get)), ..Default::default() };
                let Response::Batch(reply) = self.call(CallKind::Read, slice, Request::Batch(batch)).await
                else {
                    panic!("unexpected response to a batch");
                };
                assert_eq!(reply.results.len(), keys.len());
                for (key, result) in keys.iter().zip(reply.results) {
                    let found = result.existed.then_some((result.version, result.value));
                    assert_eq!(found.as_ref(), self.documents.get(key), "a get of {key:?} is wrong");
                }
            }
        }
    }

    /// Looks up the first keys of shard 1, with one request for each.
    pub(super) async fn get_each(&mut self, count: usize) {
        for key in self.keys_in(1).into_iter().take(count) {
            let get = Request::Get(v1::Get { key: key.clone(), ..Default::default() });
            let Response::Get(reply) = self.call(CallKind::Read, 1, get).await else {
                panic!("unexpected response to a get");
            };
            let found = reply.found.then_some((reply.version, reply.value));
            assert_eq!(found.as_ref(), self.documents.get(&key), "a get of {key:?} is wrong");
        }
    }

    /// Deletes a key that has no intact copy, and reads it. Each request may fail.
    pub(super) async fn touch_lost_key(&mut self, key: Bytes) {
        let mut allowed = vec![self.documents.get(&key).cloned()];
        // The delete comes first, so that it finds the bad block only after it has committed.
        let delete = Request::Delete(v1::Delete { key: key.clone(), ..Default::default() });
        match self.lane.run(WRITE, 1, delete).await {
            Ok(_) => allowed = vec![None],
            Err(Error::UnknownOutcome(_)) => allowed.push(None),
            Err(_) => {}
        }
        self.try_get(&key, &allowed).await;
        let get = Request::Get(v1::Get { key, ..Default::default() });
        let outcome = self.lane.run(CallKind::Read, 1, get).await;
        assert!(
            matches!(outcome, Ok(_) | Err(Error::Failed(_))),
            "a lost key must fail at once: {outcome:?}"
        );
    }

    /// Requires a get of a key of shard 1 to fail, once its leader serves other keys.
    pub(super) async fn expect_unreadable(&mut self, key: Bytes) {
        let get = Request::Get(v1::Get { key, ..Default::default() });
        let outcome = self.lane.run(CallKind::Read, 1, get).await;
        assert!(matches!(outcome, Err(Error::Failed(_))), "the key's state is unknown: {outcome:?}");
    }

    /// Deletes keys of shard 1 with one entry.
    pub(super) async fn delete(&mut self, keys: &[Bytes]) {
        let delete =
            |key: &Bytes| Operation::Delete(v1::OperationDelete { key: key.clone(), condition: None });
        let batch = v1::Batch { shard: 1, operations: wrap(keys.iter().map(delete)), ..Default::default() };
        self.call(WRITE, 1, Request::Batch(batch)).await;
        self.documents.retain(|key, _| !keys.contains(key));
    }

    /// Requires these keys to work again after a drop. Each is now absent, or else `read` requires its newest value.
    pub(super) async fn take_back(&mut self, keys: Vec<Bytes>) {
        for key in keys {
            let get = Request::Get(v1::Get { key: key.clone(), ..Default::default() });
            if matches!(self.call(CallKind::Read, 1, get).await, Response::Get(reply) if !reply.found) {
                self.documents.remove(&key);
            }
            self.keys.push(key);
        }
    }

    async fn try_get(&mut self, key: &Bytes, allowed: &[Option<(u64, Bytes)>]) {
        let get = Request::Get(v1::Get { key: key.clone(), ..Default::default() });
        if let Ok(Response::Get(reply)) = self.lane.run_within(CallKind::Read, 1, get, 1_000).await {
            let found = reply.found.then_some((reply.version, reply.value));
            assert!(allowed.contains(&found), "the lost key {key:?} is {found:?}, not one of {allowed:?}");
        }
    }

    /// Scans one node's own replicas. Their state hashes follow the log, and would not reveal a wrong repair.
    pub(super) async fn read_replicas(&self, address: &str) {
        let mut items = Vec::new();
        for slice in 1..=SLICES {
            let mut next = Some(v1::Scan { consistency: v1::Consistency::Any.into(), ..scan_of(slice) });
            while let Some(scan) = next {
                let page = self.call_node(address, Request::Scan(scan.clone())).await;
                next = take_page(scan, page, &mut items);
            }
        }
        compare(items, &self.documents, address);
    }

    /// Takes a snapshot, changes some keys, and reads the snapshot.
    pub(super) async fn back_up(&mut self) -> Result<(), Error> {
        let request = Request::Moment(v1::Moment { shard: 1, ..Default::default() });
        let Response::Moment(snapshot) = self.lane.run(CallKind::Read, 1, request).await? else {
            panic!("unexpected response to a snapshot request");
        };
        let documents = self.documents.clone();
        self.write(0.02).await;
        let mut items = Vec::new();
        for slice in 1..=SLICES {
            let mut next = Some(v1::Scan {
                scan_id: snapshot.scan_id,
                applied_index: snapshot.applied_index[slice as usize - 1],
                held_by: snapshot.held_by[slice as usize - 1],
                of_moment: true,
                ..scan_of(slice)
            });
            while let Some(scan) = next {
                let page = self.lane.run(CallKind::Read, slice, Request::Scan(scan.clone())).await?;
                next = take_page(scan, page, &mut items);
            }
        }
        compare(items, &documents, "the snapshot");
        Ok(())
    }
}

/// About this many random hexadecimal digits, which compress only to half their length.
pub(super) fn noise(lane: &Lane, length: u64) -> String {
    (0..length / 16).map(|_| format!("{:016x}", lane.random.next())).collect::<Vec<_>>().concat()
}

pub(super) fn compare(items: Vec<v1::ScanItem>, expected: &Documents, source: &str) {
    let count = items.len();
    let found: Documents = items.into_iter().map(|item| (item.key, (item.version, item.value))).collect();
    for key in found.keys().chain(expected.keys()) {
        assert_eq!(found.get(key), expected.get(key), "{key:?} is wrong in {source}");
    }
    assert_eq!(count, found.len(), "{source} repeats a key");
}

fn scan_of(slice: u32) -> v1::Scan {
    v1::Scan { shard: slice, start: PREFIX.into(), end: prefix_end(PREFIX.as_bytes()), ..Default::default() }
}

/// Collects a page's items, and returns the request for the next page.
fn take_page(mut scan: v1::Scan, response: Response, items: &mut Vec<v1::ScanItem>) -> Option<v1::Scan> {
    let Response::Scan(page) = response else { panic!("unexpected response to a scan") };
    scan.start = page.items.last().map_or(scan.start, |last| successor(&last.key));
    items.extend(page.items);
    page.more.then_some(scan)
}
