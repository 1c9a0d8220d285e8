//! The rows of the route table for contended keys: counters and locks.

use super::bodies::counter::{AddBody, Added};
use super::bodies::locks::{LockBody, Locked, Locks, ReleaseBody, Released};
use super::expiry_routes::TTL;
use super::management_routes::SHARD_MAX;
use super::nulls::PREFER;
use super::routes::{
    Access, Content, Endpoint, IDEMPOTENCY_KEY, IDEMPOTENCY_SCOPE, IF_MATCH, IF_NONE_MATCH_PUT, KEY,
    KEY_ENCODING, Kind, Operation, Parameter, READ_ERRORS, REQUEST_ID, ResponseSpec, Route, TIMEOUT,
};
use crate::lock_listing::ROWS_MAX;

const ADD_ERRORS: &[u16] = &[400, 401, 403, 408, 409, 412, 413, 415, 421, 429, 431, 500, 503, 504, 507, 520];
const LOCK_ERRORS: &[u16] = &[400, 401, 403, 408, 413, 415, 421, 429, 431, 500, 503, 504];

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/add/{key}", operations: &[ADD] },
    Route { path: "/v1/locks", operations: &[LIST_LOCKS, LOCK] },
    Route { path: "/v1/locks/release", operations: &[RELEASE] },
];

const ADD: Operation = Operation {
    endpoint: Endpoint::Add,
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
        PREFER,
    ],
    body: &[Content::json::<AddBody>()],
    responses: &[ResponseSpec::json::<Added>(200, "The add was applied.").with_etag()],
    errors: ADD_ERRORS,
};

const LOCK: Operation = Operation {
    endpoint: Endpoint::Lock,
    method: "POST",
    id: "readForUpdate",
    summary: "Read keys for update",
    description: "Waits for locks on the keys and ranges, then returns the keys' values and a lock token. Other writes \
                  wait until the token is committed or released, or its lease expires. The locks are advisory: the \
                  commit must still check the versions. Requires the read and write permissions.",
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
    endpoint: Endpoint::ReleaseLocks,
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
    endpoint: Endpoint::ListLocks,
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
