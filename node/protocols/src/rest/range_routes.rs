//! The rows of the route table that read or delete a range of keys: scans, queries, counts, aggregations and
//! range deletes.

use krita_proto::routing::SCAN_ITEMS_MAX;

use super::bodies::aggregate::{AggregateBody, Aggregates};
use super::bodies::query::{Count, QueryBody, QueryPage, RangeDeleted};
use super::bodies::scan::Page;
use super::response::NDJSON;
use super::routes::{
    Access, CONSISTENCY, Class, Content, END, KEY_ENCODING, Kind, Location, Operation, PREFIX, Parameter,
    ResponseSpec, Route, SNAPSHOT, SNAPSHOT_OR_AUTO, START, TIMEOUT,
};
use super::{ranges, scan};

pub(super) const ROUTES: &[Route] = &[
    Route { path: "/v1/scan", operations: &[SCAN] },
    Route { path: "/v1/query", operations: &[QUERY] },
    Route { path: "/v1/count", operations: &[COUNT] },
    Route { path: "/v1/aggregate", operations: &[AGGREGATE] },
    Route { path: "/v1/range", operations: &[DELETE] },
];

const CURSOR: Parameter = Parameter::query(
    "cursor",
    Kind::Pattern("^[A-Za-z0-9_.-]*$", 0),
    "The cursor from the previous response. The other query parameters must stay the same.",
);

const PREFER: Parameter = Parameter {
    name: "Prefer",
    location: Location::Header,
    is_required: false,
    // Any text is valid, because a server must ignore the preferences that it does not know.
    kind: Kind::Pattern(".*", 0),
    description: "With last-page, a page that has limit items is the last: it opens no automatic snapshot, or closes \
                  the one that it reads.",
};

const SCAN: Operation = Operation {
    handler: |call, _| Box::pin(scan::scan(call)),
    class: Class::NewWork,
    method: "GET",
    id: "scan",
    summary: "Scan keys in order",
    description: "Returns keys from all shards in byte order. application/json returns one page of at most limit \
                  items, with a cursor for the next page. application/x-ndjson streams one item per line, followed by \
                  an end line. A page or a stream shows one point in time; for all pages together, pass snapshot=auto.",
    access: Access::Token,
    parameters: &[
        PREFIX,
        START,
        END,
        Parameter::query("keys_only", Kind::Switch, "Return keys without their values."),
        Parameter::query(
            "limit",
            Kind::Number { min: 1, max: SCAN_ITEMS_MAX as u32 },
            "Maximum number of items. Default: 1,000 for a JSON page, unlimited for a stream. A JSON page ends earlier \
             if its values are large.",
        ),
        Parameter { kind: Kind::Pattern(CURSOR_PATTERN, CURSOR_TEXT_MIN), ..CURSOR },
        PREFER,
        KEY_ENCODING,
        CONSISTENCY,
        Parameter {
            description: "Timeout for each page, in milliseconds. Default: the node's request_timeout_ms.",
            ..TIMEOUT
        },
        Parameter::query("reverse", Kind::Switch, "Use descending order."),
        SNAPSHOT_OR_AUTO,
    ],
    body: &[],
    responses: &[ResponseSpec::of(
        200,
        "A page or a stream of items.",
        &[Content::json::<Page<'_>>(), Content::raw(NDJSON)],
    )],
    errors: &[400, 401, 403, 406, 410, 421, 429, 431, 500, 503, 504],
};

const QUERY: Operation = Operation {
    handler: |call, body| Box::pin(ranges::query(call, body)),
    class: Class::NewWork,
    method: "POST",
    id: "query",
    summary: "Query JSON values",
    description: "Returns one page of the keys in a range whose JSON values match a filter, in the order of the keys \
                  or of an indexed field. Repeat the request with the cursor until that is null. A page shows one \
                  point in time; for all pages together, pass snapshot=auto. Requires read permission on the whole \
                  range.",
    access: Access::Token,
    parameters: &[CONSISTENCY, TIMEOUT, SNAPSHOT_OR_AUTO, PREFER],
    body: &[Content::json::<QueryBody>()],
    responses: &[ResponseSpec::json::<QueryPage<'_>>(200, "A page of matches.")],
    errors: &[400, 401, 403, 408, 410, 413, 415, 421, 429, 431, 500, 503, 504],
};

const COUNT: Operation = Operation {
    handler: |call, _| Box::pin(ranges::count(call)),
    id: "count",
    summary: "Count keys",
    description: "Counts the keys of a range, except those of queues. If that takes more than half of the timeout, the \
                  response has the count so far and a cursor, which continues at the same point in time.",
    parameters: &[PREFIX, START, END, CURSOR, KEY_ENCODING, CONSISTENCY, TIMEOUT, SNAPSHOT],
    responses: &[ResponseSpec::json::<Count<'_>>(200, "The count.")],
    errors: &[400, 401, 403, 410, 421, 429, 431, 500, 503, 504],
    ..SCAN
};

const AGGREGATE: Operation = Operation {
    handler: |call, body| Box::pin(ranges::aggregate(call, body)),
    id: "aggregate",
    summary: "Aggregate JSON values",
    description: "Returns exact counts, sums, minimums, maximums and averages of the JSON values in a range that match \
                  a filter, in at most 10,000 groups. The response covers the whole range. Requires read permission \
                  on all of it.",
    parameters: &[
        CONSISTENCY,
        Parameter {
            description: "Timeout of the whole request, in milliseconds. Default: 10 minutes.",
            ..TIMEOUT
        },
        SNAPSHOT,
    ],
    body: &[Content::json::<AggregateBody>()],
    responses: &[ResponseSpec::json::<Aggregates<'_>>(200, "The groups.")],
    ..QUERY
};

const DELETE: Operation = Operation {
    handler: |call, _| Box::pin(ranges::delete(call)),
    class: Class::RangeDelete,
    method: "DELETE",
    id: "deleteRange",
    summary: "Delete a range of keys",
    description: "Deletes the keys of a range, not atomically, and spares queues and held locks. The first request \
                  only returns a cursor for the keys that exist then, so that no late attempt deletes later ones. \
                  Repeat the request with the cursor while the status is 428. If the first request has the cursor \
                  start, that status is 200 instead. After an error, some keys may have been deleted. Requires read \
                  and write permission on the whole range.",
    parameters: &[
        PREFIX,
        START,
        END,
        Parameter::query(
            "all",
            Kind::Switch,
            "Delete every key. It is required if no prefix, start or end is given.",
        ),
        CURSOR,
        KEY_ENCODING,
        TIMEOUT,
        Parameter::query(
            "delete_queues",
            Kind::Switch,
            "Also delete each queue that lies wholly in the range.",
        ),
        Parameter::query("keep_queues", Kind::Switch, "Spare the queues in the range, which is the default."),
    ],
    responses: &[
        ResponseSpec::json::<RangeDeleted<'_>>(200, "The number of keys that were deleted."),
        ResponseSpec::json::<RangeDeleted<'_>>(
            428,
            "The delete is not finished: repeat the request with the cursor.",
        ),
    ],
    errors: &[400, 401, 403, 421, 429, 431, 500, 503, 504, 520],
    ..SCAN
};

/// The regular expression for a cursor. Its version determines the first character and the top two bits of the second.
pub(crate) const CURSOR_PATTERN: &str = "^A[g-v][A-Za-z0-9_-]+$";
pub(crate) const CURSOR_TEXT_MIN: usize = ((1 + 4 + 8 + 1) * 8_usize).div_ceil(6);
const _: () =
    assert!(krita_node_service::scanning::cursor::VERSION == 2, "the pattern begins with the version");
