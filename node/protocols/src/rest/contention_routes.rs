//! The rows of the route table for contended keys: counters and locks.

use krita_node_service::chain::lock_listing::ROWS_MAX;

use super::bodies::counter::{AddBody, AddSpreadBody, Added, MoveTotalBody, Moved, Total};
use super::bodies::locks::{LockBody, Locked, Locks, ReleaseBody, Released};
use super::expiry_routes::TTL;
use super::routes::{
    Access, Class, Content, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, IF_MATCH, IF_NONE_MATCH_PUT, KEY,
    KEY_ENCODING, Kind, Operation, Parameter, READ_ERRORS, REQUEST_ID, ResponseSpec, Route, SHARD_MAX,
    TIMEOUT,
};
use super::{counters, kv, locks};

const ADD_ERRORS: &[u16] = &[400, 401, 403, 408, 409, 412, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const SPREAD_ERRORS: &[u16] = &[400, 401, 403, 408, 409, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const TOTAL_ERRORS: &[u16] = &[400, 401, 403, 408, 409, 413, 421, 429, 431, 500, 503, 504];
const LOCK_ERRORS: &[u16] = &[400, 401, 403, 408, 413, 415, 421, 429, 431, 500, 503, 504];

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/add/{key}", operations: &[ADD] },
    Route { path: "/v1/add-spread/{key}", operations: &[ADD_SPREAD] },
    Route { path: "/v1/total/{key}", operations: &[GET_TOTAL] },
    Route { path: "/v1/move-total/{key}", operations: &[MOVE_TOTAL] },
    Route { path: "/v1/locks", operations: &[LIST_LOCKS, LOCK] },
    Route { path: "/v1/locks/release", operations: &[RELEASE] },
];

const ADD: Operation = Operation {
    handler: |call, body| Box::pin(kv::add(call, body)),
    class: Class::NewWork,
    method: "POST",
    id: "addToKey",
    summary: "Add to a counter",
    description: "Atomically adds to a signed 64-bit integer that is stored as decimal text. A missing key counts as \
                  0. Without a Krita-Request-Id, a retry may add twice.",
    access: Access::Token,
    parameters: &[
        Parameter {
            description: "The key: 1 to 4,096 bytes, percent-encoded. It is everything after /v1/add/, including \
                          slashes.",
            ..KEY
        },
        KEY_ENCODING,
        TIMEOUT,
        IF_MATCH,
        IF_NONE_MATCH_PUT,
        IDEMPOTENCY_KEY,
        IDEMPOTENCY_SCOPE,
        REQUEST_ID,
        Parameter {
            description: "The TTL of the key if this add creates it: seconds, or a duration such as 500ms or 1h30m. An \
                          existing key keeps its deadline.",
            ..TTL
        },
    ],
    body: &[Content::json::<AddBody>()],
    responses: &[ResponseSpec::json::<Added>(200, "The add was applied.").with_etag()],
    errors: ADD_ERRORS,
};

const COUNTER: Parameter = Parameter {
    description: "The name of the spread counter: 1 to 4,088 bytes, percent-encoded. It is the rest of the path, \
                  including slashes.",
    ..KEY
};

const ADD_SPREAD: Operation = Operation {
    handler: |call, body| Box::pin(counters::add_spread(call, body)),
    class: Class::NewWork,
    method: "POST",
    id: "addSpread",
    summary: "Add to a spread counter",
    description: "Adds to one cell of a counter that has cells on many shards. In an atomic batch, add_spread does so \
                  without involving another shard. Without an Idempotency-Key, a retry may add twice.",
    access: Access::Token,
    parameters: &[
        COUNTER,
        KEY_ENCODING,
        TIMEOUT,
        IDEMPOTENCY_KEY,
        IDEMPOTENCY_SCOPE,
        REQUEST_ID,
        Parameter {
            description: "The TTL of a counter that this add creates: seconds, or a duration such as 500ms or 1h30m.",
            ..TTL
        },
    ],
    body: &[Content::json::<AddSpreadBody>()],
    responses: &[ResponseSpec::of(204, "The add was applied.", &[])],
    errors: SPREAD_ERRORS,
};

const GET_TOTAL: Operation = Operation {
    handler: |call, _| Box::pin(counters::get_total(call)),
    class: Class::NewWork,
    method: "GET",
    id: "getTotal",
    summary: "Read the total of a spread counter",
    description: "Returns the exact sum of the counter's cells, strictly serializably. It needs every shard, unless \
                  the name has a hash tag.",
    access: Access::Token,
    parameters: &[COUNTER, KEY_ENCODING, TIMEOUT],
    body: &[],
    responses: &[ResponseSpec::json::<Total>(200, "The total; 0 if the counter has no cells.")],
    errors: TOTAL_ERRORS,
};

const MOVE_TOTAL: Operation = Operation {
    handler: |call, body| Box::pin(counters::move_total(call, body)),
    class: Class::Other,
    id: "moveTotal",
    summary: "Move the total of a spread counter",
    description: "Atomically adds the counter's total to another key, and deletes its cells. A retry never moves an \
                  amount twice, but only one with an Idempotency-Key returns the amount of the first attempt.",
    parameters: &[COUNTER, KEY_ENCODING, TIMEOUT, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, REQUEST_ID],
    body: &[Content::json::<MoveTotalBody>()],
    responses: &[ResponseSpec::json::<Moved>(200, "The total was moved.")],
    ..ADD_SPREAD
};

const LOCK: Operation = Operation {
    handler: |call, body| Box::pin(locks::lock(call, body)),
    class: Class::Other,
    method: "POST",
    id: "readForUpdate",
    summary: "Read keys for update",
    description: "Waits for locks on the keys and ranges, then returns the keys' values and a lock token. Other writes \
                  wait until the token is committed or released, or its lease expires. The locks are advisory: the \
                  commit must still check the versions. Requires the read and write permissions. If the token may \
                  take only some of the locks, it gets those, and each other key has an error as its result.",
    access: Access::Token,
    parameters: &[TIMEOUT],
    body: &[Content::json::<LockBody>()],
    responses: &[
        ResponseSpec::json::<Locked<'_>>(200, "Every key was read."),
        ResponseSpec::json::<Locked<'_>>(207, "Some keys were not read: check each result."),
    ],
    errors: LOCK_ERRORS,
};

const RELEASE: Operation = Operation {
    handler: |call, body| Box::pin(locks::release(call, body)),
    class: Class::Completion,
    id: "releaseLocks",
    summary: "Release locks without committing",
    description: "Releases all of the lock token's locks on the shards of the given keys, or on all shards if there is \
                  a range. Also succeeds if the locks have already ended.",
    body: &[Content::json::<ReleaseBody>()],
    responses: &[
        ResponseSpec::json::<Released>(200, "The locks were released."),
        ResponseSpec::json::<Released>(
            207,
            "Some shards did not respond; their locks expire with the lease.",
        ),
    ],
    ..LOCK
};

const LIST_LOCKS: Operation = Operation {
    handler: |call, _| Box::pin(locks::list(call)),
    class: Class::Other,
    method: "GET",
    id: "listLocks",
    summary: "List locks",
    description: "Returns the locks of all shards, oldest first, with one item per transaction and shard.",
    access: Access::Token,
    parameters: &[
        Parameter::query(
            "limit",
            Kind::Number { min: 1, max: ROWS_MAX },
            "Maximum number of items. Default: 100.",
        ),
        Parameter::query(
            "involving_shard",
            Kind::Number { min: 1, max: SHARD_MAX },
            "List only transactions that have this shard as their coordinator or as a participant.",
        ),
        TIMEOUT,
    ],
    body: &[],
    responses: &[ResponseSpec::json::<Locks<'_>>(200, "The locks.")],
    errors: READ_ERRORS,
};
