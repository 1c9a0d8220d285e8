//! Fills and checks what a shard stores besides its documents. To stay cheap, a run uses only its subject's feature.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_node::meta::Setting;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_runtime::timeout;
use krita_tests::data::key_on;
use kritaclient::json::Uniqueness;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::query::Pager;
use kritaclient::{Error, Path, Query};

use super::client::{Client, PREFIX, TTL_MS, WRITE, compare, noise};
use super::scenario::{SLICES, Subject};
use crate::idempotency::send_http;
use crate::sharding::{read_state, set};
use crate::single_node::LIMIT;

/// The number of locks, of idempotency records, and of claims that a check tries.
const SAMPLES: usize = 24;

/// So many long prefixes trigger a checkpoint of shard 0, and make it too large for the manifest.
const FEEDS: usize = 9;

/// So many recorded ranges make a data shard's checkpoint too large for the manifest. It would take 400 sessions.
const RECORDINGS: usize = 64;

/// What the checks must find.
#[derive(Default)]
pub(super) struct Expected {
    /// The values of all acknowledged puts, by version and key.
    pub(super) puts: BTreeMap<(u64, Bytes), Bytes>,
    /// A position in the history before all puts.
    cursor: String,
    locks: Vec<Bytes>,
    /// The responses to the requests with idempotency keys.
    responses: Vec<String>,
    /// A write whose outcome its session remembers, and its version.
    remembered: Option<(v1::Put, u64)>,
}

impl Client {
    /// Enables the subject's feature. It must precede the documents.
    pub(super) async fn prepare_subject(&mut self) {
        match self.subject {
            Subject::Data | Subject::Deadlines => {}
            Subject::Indexes => self.create_index(PREFIX, Uniqueness::None).await,
            Subject::Claims => self.create_index(PREFIX, Uniqueness::Global).await,
            Subject::History => {
                self.create_feed(PREFIX.into()).await;
                self.expected.cursor = self.watch(&prefix_end(PREFIX.as_bytes()), None).await.cursor;
            }
            Subject::Locks => {
                for _ in 0..SAMPLES {
                    let key = key_on(&format!("lock/{}", noise(&self.lane, 1_000)), 1, SLICES, 0);
                    assert!(self.acquire(key.clone()).await, "a new lock is held already");
                    self.expected.locks.push(key);
                }
            }
            Subject::IdempotencyRecords => self.expected.responses = self.add_idempotently().await,
            Subject::Metadata => {
                for _ in 0..FEEDS {
                    self.create_feed(format!("feed/{}", noise(&self.lane, 4_000)).into()).await;
                }
            }
            Subject::Sessions => {
                for _ in 0..RECORDINGS {
                    self.create_feed(noise(&self.lane, 128).into()).await;
                }
                self.open_session().await;
            }
        }
    }

    /// Sends requests whose results depend on the subject.
    pub(super) async fn check_subject(&mut self) {
        match self.subject {
            Subject::Data | Subject::Deadlines => {}
            Subject::Indexes => self.check_index().await,
            Subject::Claims => self.check_claims().await,
            Subject::History => {
                self.check_history(&prefix_end(PREFIX.as_bytes()), self.expected.cursor.clone()).await
            }
            Subject::Locks => {
                for key in self.expected.locks.clone() {
                    assert!(!self.acquire(key).await, "a lock is granted twice");
                }
            }
            Subject::IdempotencyRecords => {
                let responses = self.add_idempotently().await;
                assert_eq!(responses, self.expected.responses, "an add is applied twice");
            }
            Subject::Sessions => {
                let (put, version) = self.expected.remembered.clone().expect("the session was opened");
                assert_eq!(self.put_in_session(put).await, version, "a put is applied twice");
            }
            Subject::Metadata => {
                set(&mut self.lane, Setting::HistoryRetainMs, TTL_MS).await;
                assert_eq!(read_state(&mut self.lane).await.feeds.len(), FEEDS, "shard 0 has lost feeds");
            }
        }
    }

    pub(super) fn any_node(&self) -> &str {
        &self.live[self.lane.random.index(self.live.len())]
    }

    async fn change(&mut self, change: Change) {
        let request =
            Request::ClusterChange(v1::ClusterChange { change: Some(change), ..Default::default() });
        self.call(CallKind::Read, 1, request).await;
    }

    pub(super) async fn create_feed(&mut self, prefix: Bytes) {
        self.change(Change::CreateFeed(v1::MetaFeed { prefix, retain_ms: TTL_MS })).await;
    }

    pub(super) async fn create_index(&mut self, prefix: &'static str, uniqueness: Uniqueness) {
        let index =
            v1::MetaIndex { name: "by_id".to_owned(), prefix: prefix.into(), ..uniqueness.declare(&[id()]) };
        self.change(Change::CreateIndex(index)).await;
        loop {
            match self.call(CallKind::Read, 1, Request::ListIndexes(v1::ListIndexes::default())).await {
                Response::ListIndexes(reply) if reply.indexes.iter().any(|index| index.ready) => return,
                other => self.back_off(format!("{other:?}")).await,
            }
        }
    }

    async fn check_index(&mut self) {
        let mut pager = Pager::new(Query::prefix(PREFIX).order_by(id()));
        let mut items = Vec::new();
        while let Some(query) = pager.request().expect("the query is valid") {
            let Response::Query(reply) = self.call(CallKind::Read, 1, Request::Query(Box::new(query))).await
            else {
                panic!("unexpected response to a query");
            };
            items.extend(reply.items.clone());
            pager.received(*reply).expect("the reply is valid");
        }
        compare(items, &self.documents, "the index");
    }

    async fn check_claims(&mut self) {
        // Claims are ordered by hash, so those of any documents are spread over all blocks.
        for (key, (_, value)) in self.documents.clone().into_iter().take(SAMPLES) {
            let copy = v1::Put { key: key_on("doc/copy", 1, SLICES, 0), value, ..Default::default() };
            loop {
                match self.lane.run(WRITE, 1, Request::Put(copy.clone())).await {
                    Ok(_) => panic!("a second key has got the unique value of {key:?}"),
                    Err(Error::UniqueViolation { .. }) => break,
                    Err(error) => self.back_off(error.to_string()).await,
                }
            }
        }
    }

    /// Watches the documents below `end`.
    pub(super) async fn watch(&self, end: &Bytes, cursor: Option<String>) -> v1::WatchReply {
        let from = cursor.map(v1::watch::From::Cursor);
        let watch = v1::Watch { start: PREFIX.into(), end: end.clone(), from, ..Default::default() };
        match self.call_node(self.any_node(), Request::Watch(watch)).await {
            Response::Watch(reply) => reply,
            other => panic!("unexpected response to a watch: {other:?}"),
        }
    }

    /// Requires a watch to return all acknowledged puts below `end`.
    pub(super) async fn check_history(&self, end: &Bytes, mut cursor: String) {
        let mut missing = self.expected.puts.clone();
        missing.retain(|(_, key), _| key < end);
        loop {
            let reply = self.watch(end, Some(cursor)).await;
            for change in reply.changes {
                if let Some(value) = missing.remove(&(change.version, change.key.clone())) {
                    assert_eq!(change.value, value, "the history of {:?} is wrong", change.key);
                }
            }
            let Some((version, key)) = missing.keys().next() else { return };
            assert!(*version > reply.resolved_version, "the history lacks version {version} of {key:?}");
            self.back_off(format!("the watch has not reached version {version}")).await;
            cursor = reply.cursor;
        }
    }

    pub(super) async fn acquire(&mut self, key: Bytes) -> bool {
        match self
            .call(WRITE, 1, Request::Acquire(v1::Acquire { key, ttl_ms: TTL_MS, ..Default::default() }))
            .await
        {
            Response::Acquire(reply) => reply.acquired,
            other => panic!("unexpected response to an acquire: {other:?}"),
        }
    }

    /// Sends the same adds with the same idempotency keys on every call, and returns the responses.
    async fn add_idempotently(&self) -> Vec<String> {
        let runtime = &self.lane.runtime;
        let mut responses = Vec::new();
        while responses.len() < SAMPLES {
            let number = responses.len();
            let head = format!(
                "POST /v1/add/counter/{number} HTTP/1.1\r\nidempotency-key: add-{number}\r\n\
                 content-type: application/json"
            );
            let address = self.any_node();
            match timeout(runtime, LIMIT, send_http(runtime, address, &head, r#"{"delta":1}"#))
                .await
                .ok()
                .flatten()
            {
                Some((200, body)) => responses.push(body),
                other => self.back_off(format!("{address}: {other:?}")).await,
            }
        }
        responses
    }

    async fn open_session(&mut self) {
        let request = Request::ClusterStatus(v1::ClusterStatus {});
        let Response::ClusterStatus(status) = self.call_node(self.any_node(), request).await else {
            panic!("unexpected response to a status request");
        };
        let request_id = Some(v1::RequestId {
            session: 7,
            sequence: 1,
            lowest_unacknowledged: 1,
            register_until_ms: status.log_time_ms + 10_000,
            coordinate_by_key: false,
            separable: false,
        });
        let put = v1::Put { key: key_on("session", 1, SLICES, 0), request_id, ..Default::default() };
        let version = self.put_in_session(put.clone()).await;
        self.expected.remembered = Some((put, version));
    }

    async fn put_in_session(&mut self, put: v1::Put) -> u64 {
        // The lane would replace the request ID of a write.
        match self.call(CallKind::Read, 1, Request::Put(put)).await {
            Response::Write(reply) => reply.version,
            other => panic!("unexpected response to a put: {other:?}"),
        }
    }
}

fn id() -> Path {
    Path::new(["id"]).expect("the name is valid")
}
