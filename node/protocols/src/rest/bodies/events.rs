//! The body of `/v1/cluster/events`.

use std::num::NonZeroU64;

use krita_node_metadata::MetaState;
use krita_proto::events::EventFilter;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::encoding::{Base64, text};

#[derive(Serialize, JsonSchema)]
pub(crate) struct ClusterEvents<'a> {
    /// Oldest first.
    events: Vec<ClusterEvent<'a>>,
    /// Older events match too, but exceed the limit.
    more: bool,
    /// The id of the newest event that this node has, whether or not it matches; 0 if there is none.
    last_id: u64,
    /// How many old events the cluster has evicted.
    dropped: u64,
    /// False until every member runs a release that records events.
    recording: bool,
}

#[derive(Serialize, JsonSchema)]
struct ClusterEvent<'a> {
    /// Ids rise, but are not consecutive.
    id: u64,
    /// The cluster's time, in milliseconds since 1970.
    at_ms: u64,
    category: &'a str,
    /// Later releases may add kinds and categories.
    kind: &'a str,
    #[schemars(extend("enum" = ["info", "warning"]))]
    severity: &'static str,
    message: &'a str,
    reason: Option<&'a str>,
    /// The node_id of each node that the event concerns.
    nodes: &'a [String],
    shards: &'a [u32],
    job: Option<NonZeroU64>,
    /// How long the job ran, or the node was down.
    duration_ms: Option<u64>,
    #[serde(flatten)]
    prefix: Option<Prefix<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct Prefix<'a> {
    /// The first 128 bytes of the prefix of a quota, an index or a feed; null if they are not UTF-8. Absent unless the
    /// caller may read all keys.
    prefix: Option<&'a str>,
    prefix_base64: Base64<&'a [u8]>,
}

impl<'a> ClusterEvents<'a> {
    /// The newest `limit` events that match. They have prefixes only if the caller `sees_keys`.
    pub(crate) fn new(state: &'a MetaState, filter: &EventFilter, limit: usize, sees_keys: bool) -> Self {
        let matches: Vec<&v1::ClusterEvent> =
            state.events.iter().filter(|event| filter.matches(event)).collect();
        let omitted = matches.len().saturating_sub(limit);
        let event = |event: &'a v1::ClusterEvent| ClusterEvent {
            id: event.id,
            at_ms: event.at_ms,
            category: &event.category,
            kind: &event.kind,
            severity: event.severity(),
            message: &event.message,
            reason: Some(event.reason.as_str()).filter(|reason| !reason.is_empty()),
            nodes: &event.nodes,
            shards: &event.shards,
            job: NonZeroU64::new(event.job),
            duration_ms: event.duration_ms,
            prefix: (event.prefix.as_ref().filter(|_| sees_keys))
                .map(|prefix| Prefix { prefix: text(prefix), prefix_base64: Base64(&prefix[..]) }),
        };
        Self {
            events: matches.into_iter().skip(omitted).map(event).collect(),
            more: omitted > 0,
            last_id: state.events.iter().next_back().map_or(0, |event| event.id),
            dropped: state.events.dropped(),
            recording: state.records_events(),
        }
    }
}
