//! Encodes spans as an OTLP export request. The messages here are the parts of `opentelemetry.proto.*.v1` that Krita
//! uses, with the same names and field numbers.

use std::time::Duration;

use krita_node::spans::{SpanRecord, Subject};
use krita_runtime::Instant;
use prost::Message;

const SPAN_KIND_INTERNAL: i32 = 1;
const SPAN_KIND_SERVER: i32 = 2;
const STATUS_CODE_ERROR: i32 = 2;

/// Span flags: the trace is sampled; it is known whether the parent is remote; the parent is remote.
const SAMPLED: u32 = 0x1;
const HAS_IS_REMOTE: u32 = 0x100;
const IS_REMOTE: u32 = 0x200;

/// Encodes the export requests of one node.
pub(super) struct Encoder {
    resource: Resource,
}

impl Encoder {
    pub(super) fn new(cluster_name: &str, node_id: &str, version: &str) -> Self {
        let attributes = vec![
            text("service.name", "krita"),
            text("service.namespace", cluster_name),
            text("service.instance.id", node_id),
            text("service.version", version),
        ];
        Self { resource: Resource { attributes } }
    }

    /// Encodes a request. `origin` is the time since 1970 at which the clock of the records started.
    pub(super) fn encode(&self, records: &[SpanRecord], origin: Duration) -> Vec<u8> {
        let spans = records.iter().flat_map(|record| spans_of(record, origin)).collect();
        let scope_spans =
            Some(ScopeSpans { scope: Some(InstrumentationScope { name: "kritad".into() }), spans });
        let resource_spans = Some(ResourceSpans { resource: Some(self.resource.clone()), scope_spans });
        ExportTraceServiceRequest { resource_spans }.encode_to_vec()
    }
}

/// The number of spans that a successful response reports as rejected.
pub(super) fn rejected_spans(response: &[u8]) -> u64 {
    let partial = ExportTraceServiceResponse::decode(response).unwrap_or_default().partial_success;
    partial.map_or(0, |partial| u64::try_from(partial.rejected_spans).unwrap_or(0))
}

/// Returns the spans of a record's stages, followed by its own.
fn spans_of(record: &SpanRecord, origin: Duration) -> Vec<Span> {
    let unix_ns =
        |time: Instant| u64::try_from((origin + time.since_origin()).as_nanos()).unwrap_or(u64::MAX);
    let span = |id: [u8; 8], parent_id: [u8; 8], name: &str, start, end| Span {
        trace_id: record.context.trace_id.to_vec(),
        span_id: id.to_vec(),
        trace_state: record.context.state.as_deref().unwrap_or_default().to_owned(),
        parent_span_id: parent_id.to_vec(),
        name: name.to_owned(),
        kind: SPAN_KIND_INTERNAL,
        start_time_unix_nano: unix_ns(start),
        end_time_unix_nano: unix_ns(end),
        flags: SAMPLED | HAS_IS_REMOTE,
        ..Span::default()
    };
    let id = record.context.span_id;
    let mut own = span(id, record.parent_id, &record.name, record.began, record.ended);
    own.attributes.push(integer("krita.core", record.core.into()));
    match &record.subject {
        Subject::Request { front_end } => {
            (own.kind, own.flags) = (SPAN_KIND_SERVER, own.flags | IS_REMOTE);
            own.attributes.push(text("krita.front_end", front_end));
        }
        Subject::Part => {}
        Subject::Shard { number, key } => {
            own.attributes.push(integer("krita.shard", (*number).into()));
            own.attributes.extend(key.as_deref().map(|key| text("krita.key", key)));
        }
    }
    own.attributes.extend(record.error.map(|error| text("error.type", error)));
    own.status = record.has_failed.then_some(Status { code: STATUS_CODE_ERROR });
    let stages = (1u64..).zip(record.stage_spans()).map(|(number, (name, start, end))| {
        span((u64::from_be_bytes(id) | number).to_be_bytes(), id, name, start, end)
    });
    stages.chain([own]).collect()
}

fn text(key: &str, value: &str) -> KeyValue {
    let value = AnyValue { string_value: Some(value.to_owned()), int_value: None };
    KeyValue { key: key.to_owned(), value: Some(value) }
}

fn integer(key: &str, value: i64) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { string_value: None, int_value: Some(value) }) }
}

#[derive(Message)]
struct ExportTraceServiceRequest {
    #[prost(message, optional, tag = "1")]
    resource_spans: Option<ResourceSpans>,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, optional, tag = "2")]
    scope_spans: Option<ScopeSpans>,
}

#[derive(Clone, Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    scope: Option<InstrumentationScope>,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Message)]
struct InstrumentationScope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    trace_state: String,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
    #[prost(fixed32, tag = "16")]
    flags: u32,
}

#[derive(Message)]
struct Status {
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

/// Exactly one field is set.
#[derive(Clone, Message)]
struct AnyValue {
    #[prost(string, optional, tag = "1")]
    string_value: Option<String>,
    #[prost(int64, optional, tag = "3")]
    int_value: Option<i64>,
}

#[derive(Message)]
struct ExportTraceServiceResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<ExportTracePartialSuccess>,
}

#[derive(Message)]
struct ExportTracePartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_spans: i64,
}
