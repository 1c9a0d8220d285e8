//! The types in which routes are described, and the parameters that many routes share. `route_table` lists the routes.

use std::pin::Pin;

use krita_node_metadata::MAP_SHARDS_MAX;
use krita_node_service::snapshots::TOKEN_CHARS_MAX;
use krita_proto::routing::{KEY_BYTES_MAX, TIMEOUT_MS_MAX};
use schemars::{JsonSchema, Schema, SchemaGenerator};

use super::response::JSON;
use super::{Call, RequestBody, RestResult};
use crate::headers;

/// Serves an operation. The future is boxed, so that no request carries the state of the largest handler.
type Handler =
    for<'a> fn(&'a Call<'a>, &'a mut RequestBody) -> Pin<Box<dyn Future<Output = RestResult> + 'a>>;

/// What an operation does, as far as the steps before and after its handler depend on that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    /// Asks for new work on data.
    NewWork,
    /// Completes earlier work, as an ack or a release of locks does.
    Completion,
    /// May be either of those, which only its body shows.
    Batch,
    /// Rejects an idempotency key.
    RangeDelete,
    /// Sends a `ClusterChange`, and therefore takes a change ID.
    MetadataChange,
    Other,
}

/// Which clients may call an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Any authenticated client. The handler authorizes the specific request.
    Token,
    /// Clients with the monitor permission.
    Monitor,
    /// Any client. A token is optional but must be valid, and its permissions may add details to the response.
    Open,
}

/// The part of a request that carries a parameter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Location {
    Path,
    Query,
    Header,
}

/// The type of a parameter.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// Text or percent-encoded bytes, with limits on the length.
    Text { min: usize, max: usize },
    /// Text that matches this regular expression and has at least this length.
    Pattern(&'static str, usize),
    /// A whole number.
    Number { min: u32, max: u32 },
    /// A whole number from 0 to 2^53 - 1, the largest that JSON holds exactly.
    LargeNumber,
    /// `true` or `false`.
    Switch,
    /// `true` or `false`, like `Switch`. The schema also allows the parameter without a value, which means true.
    Flag,
    /// One of these words.
    OneOf(&'static [&'static str]),
}

/// One parameter of an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parameter {
    pub name: &'static str,
    pub(crate) location: Location,
    pub(crate) is_required: bool,
    pub kind: Kind,
    pub description: &'static str,
}

impl Parameter {
    /// A part of the path.
    pub(super) const fn path(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Path, is_required: true, kind, description }
    }

    /// An optional query parameter.
    pub(super) const fn query(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Query, is_required: false, kind, description }
    }

    /// An optional header.
    pub(super) const fn header(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Header, is_required: false, kind, description }
    }
}

/// One media type of a request or response body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Content {
    pub(crate) media_type: &'static str,
    /// Registers the body's schema and returns a reference to it. `None` for raw bytes.
    pub(crate) schema: Option<fn(&mut SchemaGenerator) -> Schema>,
}

impl Content {
    /// A JSON body of type `T`.
    pub(crate) const fn json<T: JsonSchema>() -> Self {
        Self { media_type: JSON, schema: Some(SchemaGenerator::subschema_for::<T>) }
    }

    pub(crate) const fn raw(media_type: &'static str) -> Self {
        Self { media_type, schema: None }
    }
}

/// A documented response whose body is not the standard error body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseSpec {
    pub status: u16,
    pub description: &'static str,
    /// The media types in which the body is available.
    pub content: &'static [Content],
    /// The response has the key's version in `ETag`.
    pub(crate) has_etag: bool,
}

impl ResponseSpec {
    /// A response with a JSON body of type `T`.
    pub(super) const fn json<T: JsonSchema>(status: u16, description: &'static str) -> Self {
        Self { status, description, content: const { &[Content::json::<T>()] }, has_etag: false }
    }

    /// A response whose body has one of these media types.
    pub(super) const fn of(status: u16, description: &'static str, content: &'static [Content]) -> Self {
        Self { status, description, content, has_etag: false }
    }

    pub(super) const fn with_etag(self) -> Self {
        Self { has_etag: true, ..self }
    }
}

/// One operation of the REST API: an HTTP method on a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub(crate) handler: Handler,
    pub(crate) class: Class,
    pub(crate) method: &'static str,
    pub id: &'static str,
    pub(crate) summary: &'static str,
    pub description: &'static str,
    pub access: Access,
    pub(crate) parameters: &'static [Parameter],
    /// The media types that the request body may have; empty if there is no body.
    pub body: &'static [Content],
    pub(crate) responses: &'static [ResponseSpec],
    /// The HTTP statuses with which the operation returns the standard error body.
    pub(crate) errors: &'static [u16],
}

/// One path of the REST API, with its operations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub path: &'static str,
    pub operations: &'static [Operation],
}

impl Route {
    /// The `Allow` header of a 405 response. Every path that supports GET also supports HEAD.
    pub(super) fn allow(&self) -> String {
        let methods = self.operations.iter().filter_map(|operation| match operation.method {
            "GET" => Some("GET, HEAD"),
            "HEAD" => None,
            other => Some(other),
        });
        methods.collect::<Vec<_>>().join(", ")
    }
}

/// The maximum length of a key or a bound in a URL. A bound may have one byte more than a key, and base64url needs four
/// characters for three bytes.
pub(super) const KEY_TEXT_MAX: usize = (KEY_BYTES_MAX + 1).div_ceil(3) * 4;

pub(super) const KEY: Parameter = Parameter::path(
    "key",
    Kind::Text { min: 1, max: KEY_TEXT_MAX },
    "The key: 1 to 4,096 bytes, percent-encoded. It is the rest of the path, including slashes.",
);
pub(super) const KEY_ENCODING: Parameter = Parameter::query(
    "key_encoding",
    Kind::OneOf(&["plain", "base64url"]),
    "Encoding of keys in the URL: plain (the key's bytes, percent-encoded) or base64url (RFC 4648, \
                  section 5, padding optional), which proxies and libraries do not alter.",
);
pub(super) const CONSISTENCY: Parameter = Parameter::query(
    "consistency",
    Kind::OneOf(&["linearizable", "per_key", "available", "any"]),
    "Read consistency. linearizable (default): sees every acknowledged write, and all keys at one point in time. \
     per_key: each key is linearizable, but different keys may be read at different times. available: linearizable, \
     but falls back to any if no leader confirms the read in time. any: reads one replica and may be stale. An \
     unconfirmed read is marked with the krita-stale and krita-applied-index headers, or with stale in the body.",
);
pub(super) const TIMEOUT: Parameter = Parameter::query(
    "timeout_ms",
    Kind::Number { min: 1, max: TIMEOUT_MS_MAX },
    "Request timeout in milliseconds. Default: the node's request_timeout_ms.",
);
pub(super) const IF_MATCH: Parameter = Parameter::header(
    "If-Match",
    Kind::Pattern(ENTITY_TAGS, 1),
    "Write only if the key has one of these versions, as returned in ETag, or with *, if it exists. \
                  Otherwise the response is 412, with the current version.",
);
pub(super) const IF_NONE_MATCH_PUT: Parameter = Parameter {
    name: "If-None-Match",
    description: "Write only if the key has none of these versions, or with *, if it does not exist. Otherwise the \
                  response is 412.",
    ..IF_MATCH
};
/// `*`, or a list of entity tags. Elements may be empty, and tags may be weak or come from another server.
pub(super) const ENTITY_TAGS: &str = r#"^(\*|((W/)?"[^"]*" *)?(, *((W/)?"[^"]*" *)?)*)$"#;
pub(super) const IDEMPOTENCY_KEY: Parameter = Parameter::header(
    "Idempotency-Key",
    Kind::Text { min: 1, max: headers::KEY_BYTES_MAX },
    "A unique string, such as a UUID. The request is applied once, and every retry with the same key gets \
                  the first response, on any node, for 24 hours by default.",
);
pub(super) const IDEMPOTENCY_SCOPE: Parameter = Parameter {
    name: "Krita-Idempotency-Scope",
    kind: Kind::OneOf(&["token", "key", "unique"]),
    description: "With `key`, a write of one key or an atomic batch without sends saves a commit, and a different \
                  request with the same Idempotency-Key may be applied instead of failing with 422. `unique` extends \
                  that to other batches, jobs and leases. The default is `token`.",
    ..IDEMPOTENCY_KEY
};
/// A parameter of every operation that takes [`IDEMPOTENCY_KEY`].
pub(super) const IDEMPOTENCY_TTL: Parameter = Parameter::header(
    "Krita-Idempotency-TTL",
    Kind::Number { min: headers::TTL_SECONDS_MIN, max: headers::TTL_SECONDS_MAX },
    "For how many seconds the Idempotency-Key is remembered, instead of the setting idempotency_retain_ms.",
);
/// Likewise.
pub(super) const IDEMPOTENCY_CANCEL: Parameter = Parameter::header(
    "Krita-Idempotency-Cancel",
    Kind::OneOf(&["true", "false"]),
    "With true, a retry only returns the first response. If there is none, the write is canceled: this and every \
     other attempt fail with the outcome never_applied. During an upgrade, the write may be applied instead.",
);
pub(super) const REQUEST_ID: Parameter = Parameter::header(
    "Krita-Request-Id",
    Kind::Pattern(
        "^session=[0-9A-Fa-f]{1,16}, ?sequence=[1-9][0-9]{0,19}(, ?lowest_unacknowledged=[1-9][0-9]{0,19})?\
         (, ?register_until_ms=[0-9]{1,20})?(, ?coordinate_by_key=(true|false))?(, ?anchored=(true|false))?$",
        20,
    ),
    "Request id that makes a retried write apply only once: session=<hexadecimal>, sequence=<n>, \
                  lowest_unacknowledged=<n>, register_until_ms=<log time>, coordinate_by_key=true. \
                  With an anchor_key, and only then, add anchored=true. See docs/develop/rest.md.",
);
/// The error statuses of every operation that requires a token.
pub(super) const READ_ERRORS: &[u16] = &[400, 401, 403, 421, 429, 431, 500, 503, 504];

pub(super) const SNAPSHOT: Parameter = Parameter::query(
    "snapshot",
    Kind::Text { min: 1, max: TOKEN_CHARS_MAX },
    "Read from the snapshot with this token, from POST /v1/snapshots. A range is narrowed to the snapshot's, and a \
     batch may contain only gets.",
);

/// The same parameter on the routes that return pages of items.
pub(super) const SNAPSHOT_OR_AUTO: Parameter = Parameter {
    description: "With auto, all pages show one point in time: if a response has the field snapshot, pass that token \
                  from then on. Each page extends the snapshot's life, and the last one closes it. With a token from \
                  POST /v1/snapshots, read from that snapshot. The range is narrowed to the snapshot's.",
    ..SNAPSHOT
};

/// The highest shard number that a parameter accepts.
pub(super) const SHARD_MAX: u32 = MAP_SHARDS_MAX as u32 - 1;

pub(super) const BOUND: Kind = Kind::Text { min: 0, max: KEY_TEXT_MAX };
pub(super) const PREFIX: Parameter = Parameter::query("prefix", BOUND, "Include only keys with this prefix.");
pub(super) const START: Parameter = Parameter::query("start", BOUND, "First key of the range, inclusive.");
pub(super) const END: Parameter = Parameter::query("end", BOUND, "End of the range, exclusive.");
