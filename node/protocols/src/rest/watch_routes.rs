//! The row of the route table for watches.

use krita_node_request::validated::long_poll::WATCH_CURSOR_TEXT_MAX;
use krita_node_service::watching::PROGRESS_MS_MIN;
use krita_proto::routing::WAIT_MS_MAX;

use super::bodies::watch::WatchEvent;
use super::response::EVENT_STREAM;
use super::routes::{
    Access, BOUND, Class, Content, END, KEY_ENCODING, KEY_TEXT_MAX, Kind, Operation, Parameter, ResponseSpec,
    Route, START, TIMEOUT,
};
use super::watch::{self, LAST_EVENT_ID, PATH};

pub(super) const ROUTES: &[Route] = &[Route { path: PATH, operations: &[WATCH] }];

const CURSOR: Kind = Kind::Text { min: 1, max: WATCH_CURSOR_TEXT_MAX };

const EVENTS: Content = Content { media_type: EVENT_STREAM, ..Content::json::<WatchEvent<'_>>() };

const WATCH: Operation = Operation {
    handler: |call, _| Box::pin(watch::watch(call)),
    class: Class::Other,
    method: "GET",
    id: "watch",
    summary: "Watch keys for changes",
    description: "Streams the changes to a prefix, a range or one key in version order, as server-sent events named \
                  change, ready, progress, paused and error. Each event's id is a cursor that resumes the watch on any \
                  node. By default, the watch starts now. Requires the read permission on the whole range. If the \
                  request has Last-Event-ID or accepts only text/event-stream, a retryable error has status 200 and \
                  is sent as an error event, so that an EventSource reconnects.",
    access: Access::Token,
    parameters: &[
        Parameter::query("prefix", BOUND, "Watch only keys with this prefix."),
        START,
        END,
        Parameter::query("key", Kind::Text { min: 1, max: KEY_TEXT_MAX }, "Watch only this key."),
        Parameter::query(
            "where",
            Kind::Text { min: 1, max: krita_json::FILTER_BYTES_MAX },
            "Deliver only the changes of values that match this filter before or after the change. A value that stops \
             matching has the kind leave.",
        ),
        Parameter::query("previous", Kind::Switch, "Include each key's previous value."),
        Parameter::query(
            "initial",
            Kind::Switch,
            "Start with the current state. The ready event marks its end.",
        ),
        Parameter::query(
            "cursor",
            CURSOR,
            "Start after the event with this id. The keys to watch must be the same.",
        ),
        Parameter::query(
            "after_version",
            Kind::LargeNumber,
            "Start with the first change whose version is greater than this.",
        ),
        Parameter::query(
            "since_ms",
            Kind::LargeNumber,
            "Start with the changes of the last so many milliseconds.",
        ),
        Parameter::query(
            "until_now",
            Kind::Switch,
            "Do not wait for changes: end with a caught_up event once every earlier write has been delivered.",
        ),
        Parameter::query(
            "progress_ms",
            Kind::Number { min: PROGRESS_MS_MIN, max: WAIT_MS_MAX },
            "Interval of progress events while nothing changes, in milliseconds. Default: 10,000.",
        ),
        KEY_ENCODING,
        Parameter {
            description: "Timeout for each read of changes, in milliseconds. Default: the node's request_timeout_ms.",
            ..TIMEOUT
        },
        Parameter::header(
            LAST_EVENT_ID,
            CURSOR,
            "The same as cursor. It overrides the starting point in the query.",
        ),
    ],
    body: &[],
    responses: &[ResponseSpec::of(
        200,
        "A stream of events. The schema describes the data of one event.",
        &[EVENTS],
    )],
    errors: &[400, 401, 403, 406, 410, 421, 429, 431, 500, 503, 504],
};
