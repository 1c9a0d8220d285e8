//! The body of `GET /v1/cluster/activity`: what `kritactl top` and `kritactl slow` show.

use bytes::Bytes;
use krita_node_request::metrics::KEY_BYTES_KEPT;
use krita_node_service::monitoring::MemberSurvey;
use krita_proto::error::ErrorCode;
use krita_proto::insights::{self, Report};
use krita_proto::ordering::SortCold as _;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::encoding::EncodedKey;

const SLOW_REQUESTS_MAX: usize = 100;

/// Keys are truncated to 128 bytes.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Activity<'a> {
    /// Members that did not respond.
    missing_nodes: &'a [String],
    /// The caller may not read all keys, so some may be omitted.
    keys_hidden: bool,
    /// Requests that took 100 ms or longer, newest first.
    slow_requests: Vec<SlowRequest<'a>>,
    /// The most requested first.
    hot_keys: Vec<HotKey>,
    /// The keys with the most conflicts and waiting time in the last minute.
    contended_keys: Vec<ContendedKey>,
    /// The queries that examined the most keys in the last minute, by prefix.
    queries: Vec<Queries>,
    findings: Vec<Finding>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct SlowRequest<'a> {
    node_id: &'a str,
    operation: &'a str,
    // Omitted if the request has no key, or the caller may not read it.
    #[serde(flatten)]
    key: Option<EncodedKey>,
    /// Whether the request waited for the lock of that key. Otherwise it is the request's first key.
    waited: bool,
    /// The name of the caller's token; empty if it is unknown.
    token: String,
    /// The shards of a transaction, the coordinator first.
    shards: Vec<u32>,
    took_us: u64,
    ago_ms: u64,
    /// The name of the error; null if the request succeeded.
    error: Option<&'static str>,
    /// For a plain read or write, empty unless the core that received it also led its shard.
    stages: Vec<Stage>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Stage {
    stage: String,
    took_us: u32,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct HotKey {
    #[serde(flatten)]
    key: EncodedKey,
    /// An estimate from a sample of the requests.
    per_second: u64,
    /// Null if the key may be truncated.
    shard: Option<u32>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct ContendedKey {
    #[serde(flatten)]
    key: EncodedKey,
    /// Null if the key may be truncated.
    shard: Option<u32>,
    /// Transactions that failed because the key had changed.
    conflicts: u64,
    waits: u64,
    waited_us: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Queries {
    // The prefix.
    #[serde(flatten)]
    key: EncodedKey,
    pages: u64,
    examined: u64,
    matched: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Finding {
    /// The kind of remedy: add, spread, shorten, index, tag, disk or nodes.
    kind: &'static str,
    cause: String,
    remedy: String,
}

impl<'a> Activity<'a> {
    pub(crate) fn new(survey: &'a MemberSurvey, ring: &ShardRing, may_read: impl Fn(&Bytes) -> bool) -> Self {
        let nodes = || survey.reports.iter().map(|(member, status)| (&*member.node_id, status));
        let Report { hot_keys, contended_keys, queries, findings } =
            Report::new(nodes(), survey.missing.len(), &may_read);
        let of_node =
            |(node, status)| insights::slow_requests(status).into_iter().map(move |slow| (node, slow));
        let mut slow = Vec::from_iter(nodes().flat_map(of_node));
        slow.sort_cold_by_key(|(_, (request, _))| request.ago_ms);
        let slow_request =
            |(node_id, (request, it)): (&'a str, (&'a v1::SlowRequest, v1::Explanation))| SlowRequest {
                node_id,
                operation: &request.operation,
                key: (!request.key.is_empty() && may_read(&request.key))
                    .then(|| EncodedKey::new(&request.key)),
                waited: it.waited_for.is_some(),
                token: it.token,
                shards: it.shards,
                took_us: request.took_us,
                ago_ms: request.ago_ms,
                error: (request.error != 0).then(|| ErrorCode::from_number(request.error).row().name),
                stages: it
                    .stages
                    .into_iter()
                    .map(|v1::StageTime { stage, took_us }| Stage { stage, took_us })
                    .collect(),
            };
        let shard = |key: &[u8]| (key.len() < KEY_BYTES_KEPT).then(|| ring.shard_of(key).0);
        let hot_key = |(key, per_second): (Bytes, u64)| HotKey {
            key: EncodedKey::new(&key),
            per_second,
            shard: shard(&key),
        };
        let contended_key = |v1::Cost { key, conflicts, count, waited_us, .. }| ContendedKey {
            key: EncodedKey::new(&key),
            shard: shard(&key),
            conflicts,
            waits: count,
            waited_us,
        };
        let query = |v1::Cost { key, count, examined, matched, .. }| Queries {
            key: EncodedKey::new(&key),
            pages: count,
            examined,
            matched,
        };
        Self {
            missing_nodes: &survey.missing,
            // A caller may read the empty key only if it has a grant on all keys.
            keys_hidden: !may_read(&Bytes::new()),
            slow_requests: slow.into_iter().take(SLOW_REQUESTS_MAX).map(slow_request).collect(),
            // Omit the empty key, under which scans of the whole key space are counted.
            hot_keys: hot_keys.into_iter().filter(|(key, _)| !key.is_empty()).map(hot_key).collect(),
            contended_keys: contended_keys.into_iter().map(contended_key).collect(),
            queries: queries.into_iter().map(query).collect(),
            findings: findings
                .into_iter()
                .map(|insights::Finding { kind, cause, remedy, .. }| Finding { kind, cause, remedy })
                .collect(),
        }
    }
}
