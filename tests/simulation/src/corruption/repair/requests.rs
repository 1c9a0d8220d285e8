//! Sends each kind of request to keys of shard 1 that are far from its documents. Each round checks the earlier ones.

use std::time::Duration;

use bytes::Bytes;
use krita_runtime::timeout;
use krita_tests::data::key_on;

use super::client::Client;
use super::scenario::SLICES;
use crate::idempotency::send_http;
use crate::single_node::LIMIT;

/// It needs a unique index on `id`.
pub(super) const INDEXED_PREFIX: &str = "a/";

/// Enough that some are on shard 1.
const QUEUES: usize = 6;

impl Client {
    /// The rounds count from 1.
    pub(super) async fn use_each_feature(&mut self, round: usize) {
        self.use_documents(round).await;
        self.use_transactions(round).await;
        for earlier in 1..=round {
            let is_granted = self.acquire(key_on("b/lock", 1, SLICES, earlier)).await;
            assert_eq!(is_granted, earlier == round, "the lock of round {earlier}");
        }
        for queue in 0..QUEUES {
            let jobs = format!(r#"{{"jobs":[{{"json":{round}}}]}}"#);
            self.rest(&format!("POST /v1/queues/q{queue}/jobs"), "", &jobs, 200).await;
            let receive = format!("POST /v1/queues/q{queue}/receive?wait=1&visibility=600");
            let received = self.rest(&receive, "", "", 200).await;
            assert!(received.contains(&format!(r#""value":"{round}""#)), "{received}");
        }
    }

    /// Reads two documents of shard 1 by a scan, a query and an atomic read.
    pub(super) async fn use_each_read(&self) {
        let keys = self.keys_in(1).into_iter().filter(|key| self.documents.contains_key(key));
        let keys: Vec<String> = keys.take(2).map(|key| key.escape_ascii().to_string()).collect();
        let gets: Vec<String> = keys.iter().map(|key| format!(r#"{{"get":{{"key":"{key}"}}}}"#)).collect();
        let atomic = format!(r#"{{"atomic":true,"operations":[{}]}}"#, gets.join(","));
        for (request, body) in [
            (format!("GET /v1/scan?prefix={}", keys[0]), String::new()),
            ("POST /v1/query".to_owned(), format!(r#"{{"prefix":"{}"}}"#, keys[0])),
            ("POST /v1/batch".to_owned(), atomic),
        ] {
            let found = self.rest(&request, "", &body, 200).await;
            let (version, _) = &self.documents[keys[0].as_bytes()];
            assert!(found.contains(&version.to_string()), "{request} has returned {found}");
        }
    }

    /// Requires a stalled shard 1 to reject a put at once, as not applied, and to say what to do.
    pub(super) async fn expect_rejected_write(&self) {
        let put = format!("PUT /v1/json/{}", name(INDEXED_PREFIX, 1, 9));
        // During the first seconds of a stall, the put is only told to retry.
        self.rest(&put, "", r#"{"id":"rejected"}"#, 500).await;
        let began = self.lane.runtime.now();
        let error = self.rest(&put, "", r#"{"id":"rejected"}"#, 500).await;
        assert!(self.lane.runtime.now().since(began) < Duration::from_millis(500), "the rejection is slow");
        for expected in ["attempt_not_applied", r#"keys from \"doc/"#, "kritactl shard drop-lost 1"] {
            assert!(error.contains(expected), "{error}");
        }
    }

    /// Deletes documents with one transaction.
    pub(super) async fn delete_atomically(&mut self, keys: [&Bytes; 3]) {
        let deletes = keys.map(|key| format!(r#"{{"delete":{{"key":"{}"}}}}"#, key.escape_ascii()));
        let batch = format!(r#"{{"atomic":true,"operations":[{}]}}"#, deletes.join(","));
        self.rest("POST /v1/batch", "", &batch, 200).await;
        self.documents.retain(|key, _| !keys.contains(&key));
    }

    async fn use_documents(&self, round: usize) {
        let key = name(INDEXED_PREFIX, 1, round);
        self.rest(&format!("PUT /v1/json/{key}"), "", &format!(r#"{{"id":"x{round}"}}"#), 200).await;
        self.rest(&format!("PATCH /v1/json/{key}"), "", r#"{"is_patched":true}"#, 200).await;
        self.rest(&format!("PUT /v1/json/{}", name(INDEXED_PREFIX, 1, 0)), "", r#"{"id":"x1"}"#, 409).await;
        let query = format!(r#"{{"prefix":"{INDEXED_PREFIX}","order_by":"id"}}"#);
        let queried = self.rest("POST /v1/query", "", &query, 200).await;
        let scanned = self.rest(&format!("GET /v1/scan?prefix={INDEXED_PREFIX}"), "", "", 200).await;
        for found in [queried, scanned] {
            assert_eq!(found.matches("is_patched").count(), round, "{found}");
        }
    }

    /// Repeats the transactions of all earlier rounds, which their idempotency keys must suppress.
    async fn use_transactions(&self, round: usize) {
        let keys = [1, 2].map(|slice| name("b/sum", slice, 0));
        let adds = keys.each_ref().map(|key| format!(r#"{{"add":{{"key":"{key}","delta":1}}}}"#));
        let batch = format!(r#"{{"atomic":true,"operations":[{}]}}"#, adds.join(","));
        for earlier in 1..=round {
            self.rest("POST /v1/batch", &format!("idempotency-key: round-{earlier}\r\n"), &batch, 200).await;
        }
        let sums = self.rest("GET /v1/scan?prefix=b/sum", "", "", 200).await;
        assert_eq!(sums.matches(&format!(r#""value":"{round}""#)).count(), 2, "{sums}");
    }

    /// Repeats a request until it gets this status, and returns the body.
    async fn rest(&self, request: &str, headers: &str, body: &str, expected: u16) -> String {
        let runtime = &self.lane.runtime;
        let format = if request.starts_with("PATCH") { "merge-patch+json" } else { "json" };
        let head = format!("{request} HTTP/1.1\r\n{headers}content-type: application/{format}");
        loop {
            match timeout(runtime, LIMIT, send_http(runtime, self.any_node(), &head, body))
                .await
                .ok()
                .flatten()
            {
                Some((status, body)) if status == expected => return body,
                other => self.back_off(format!("{request}: {other:?}")).await,
            }
        }
    }
}

fn name(prefix: &str, slice: u32, skip: usize) -> String {
    key_on(prefix, slice, SLICES, skip).escape_ascii().to_string()
}
