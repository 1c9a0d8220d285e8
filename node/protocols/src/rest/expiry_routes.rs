//! The rows of the route table for TTLs, leases and waiting for a key.

use super::bodies::expiry::{LeaseBusy, LeaseGranted};
use super::bodies::kv::{Deleted, Item, Written};
use super::durations::DURATION_PATTERN;
use super::response::BYTES;
use super::routes::{
    Access, Class, Content, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, IF_MATCH, IF_NONE_MATCH_PUT, KEY,
    KEY_ENCODING, Kind, Operation, Parameter, REQUEST_ID, ResponseSpec, Route, TIMEOUT,
};
use super::{kv, leases};

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/touch/{key}", operations: &[TOUCH] },
    Route { path: "/v1/leases/{key}", operations: &[ACQUIRE, RENEW, RELEASE] },
    Route { path: "/v1/wait/{key}", operations: &[WAIT_FOR_KEY] },
];

pub(super) const TTL: Parameter = Parameter::query(
    "ttl",
    Kind::Pattern(DURATION_PATTERN, 1),
    "Expire the key after this time: seconds, or a duration such as 500ms or 1h30m. From 1 ms to 30 \
                  years.",
);
pub(super) const KEEP_TTL: Parameter = Parameter {
    name: "keep_ttl",
    kind: Kind::Switch,
    description: "Keep the key's deadline. Without this or ttl, a put removes the deadline.",
    ..TTL
};
const LEASE_TTL: Parameter = Parameter {
    is_required: true,
    description: "How long the lease lasts unless it is renewed: seconds, or a duration such as 500ms. From 100 ms to \
                  24 hours.",
    ..TTL
};
const FENCE: Parameter = Parameter {
    is_required: true,
    kind: Kind::Pattern(r#"^"[1-9][0-9]{0,17}"$"#, 3),
    description: "The lease's version, in double quotes.",
    ..IF_MATCH
};
const TIMEOUT_AFTER_WAIT: Parameter = Parameter {
    description: "Request timeout in milliseconds, in addition to the wait. Default: the node's request_timeout_ms.",
    ..TIMEOUT
};

const TOUCH: Operation = Operation {
    handler: |call, _| Box::pin(kv::touch(call)),
    class: Class::Other,
    method: "POST",
    id: "touchKey",
    summary: "Change a key's TTL",
    description: "Sets or removes the deadline without changing the value. The key gets a new version. Pass either ttl \
                  or persist.",
    access: Access::Token,
    parameters: &[
        KEY,
        TTL,
        Parameter { name: "persist", description: "Remove the deadline.", ..KEEP_TTL },
        KEY_ENCODING,
        TIMEOUT,
        IF_MATCH,
        IF_NONE_MATCH_PUT,
        IDEMPOTENCY_KEY,
        IDEMPOTENCY_SCOPE,
        REQUEST_ID,
    ],
    body: &[],
    responses: &[ResponseSpec::json::<Written>(
        200,
        "The deadline was changed; the response has the key's new version.",
    )
    .with_etag()],
    errors: &[400, 401, 403, 404, 409, 412, 421, 429, 431, 500, 503, 504, 507, 520],
};

const ACQUIRE: Operation = Operation {
    handler: |call, body| Box::pin(leases::acquire(call, body)),
    class: Class::Other,
    method: "POST",
    id: "acquireLease",
    summary: "Acquire a lease",
    description: "Creates the key as a lease once it does not exist. Waiting requests are granted in order. The body, \
                  of at most 512 bytes, is stored as the value. The holder may rely on the lease for ttl from when it \
                  sent the request. Requires the read and write permissions.",
    access: Access::Token,
    parameters: &[
        KEY,
        LEASE_TTL,
        Parameter {
            name: "wait",
            description: "How long to wait for the key: at most 60 seconds. Default: 0.",
            ..TTL
        },
        Parameter {
            name: "ticket",
            kind: Kind::LargeNumber,
            description: "The ticket of the previous response, to keep the place in the queue.",
            ..TTL
        },
        KEY_ENCODING,
        TIMEOUT_AFTER_WAIT,
        IDEMPOTENCY_KEY,
        IDEMPOTENCY_SCOPE,
        REQUEST_ID,
    ],
    body: &[Content::raw(BYTES)],
    responses: &[
        ResponseSpec::json::<LeaseGranted>(200, "The lease was granted.").with_etag(),
        ResponseSpec::json::<LeaseBusy>(409, "The key exists, or an earlier request is waiting for it."),
    ],
    errors: &[400, 401, 403, 408, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520],
};

const RENEW: Operation = Operation {
    handler: |call, _| Box::pin(leases::renew(call)),
    class: Class::Other,
    method: "PUT",
    id: "renewLease",
    summary: "Renew a lease",
    description: "Extends the lease without changing its version. The response is 412 if the lease has ended. Safe to \
                  repeat.",
    access: Access::Token,
    parameters: &[KEY, LEASE_TTL, KEY_ENCODING, TIMEOUT, FENCE, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE],
    body: &[],
    responses: &[ResponseSpec::json::<Written>(
        200,
        "The holder may rely on the lease for ttl from when it sent the request.",
    )
    .with_etag()],
    errors: &[400, 401, 403, 412, 421, 429, 431, 500, 503, 504, 507, 520],
};

const RELEASE: Operation = Operation {
    handler: |call, _| Box::pin(leases::release(call)),
    method: "DELETE",
    id: "releaseLease",
    summary: "Release a lease",
    description: "Deletes the key if it has this version. The response is 412 if the lease has already ended.",
    parameters: &[KEY, KEY_ENCODING, TIMEOUT, FENCE, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, REQUEST_ID],
    responses: &[ResponseSpec::json::<Deleted>(200, "The lease was released.")],
    ..RENEW
};

const WAIT_FOR_KEY: Operation = Operation {
    handler: |call, _| Box::pin(kv::wait(call)),
    class: Class::Other,
    method: "GET",
    id: "waitForKey",
    summary: "Wait for a key to change",
    description: "Reads the key as soon as its version differs from after_version. It may skip intermediate versions. \
                  The response is 404 if the key was deleted, has expired, or still does not exist after the wait.",
    access: Access::Token,
    parameters: &[
        KEY,
        Parameter {
            name: "after_version",
            kind: Kind::LargeNumber,
            description: "The version that the client knows. Default: 0, which waits for the key to exist.",
            ..TTL
        },
        Parameter { name: "wait", description: "How long to wait: at most 60 seconds. Default: 30.", ..TTL },
        KEY_ENCODING,
        TIMEOUT_AFTER_WAIT,
    ],
    body: &[],
    responses: &[
        ResponseSpec::of(200, "The new value.", &[Content::raw(BYTES), Content::json::<Item<'_>>()])
            .with_etag(),
        ResponseSpec::of(304, "The key has not changed.", &[]).with_etag(),
    ],
    errors: &[400, 401, 403, 404, 406, 421, 429, 431, 500, 503, 504],
};
