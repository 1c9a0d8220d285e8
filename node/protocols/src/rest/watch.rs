//! `GET /v1/watch`: changes to a prefix, a range or a key as server-sent events (HTML Living Standard, section 9.2).
//!
//! The data of an event is one line of JSON, so keys and values cannot break the framing. Its id is the cursor.

use bytes::Bytes;
use krita_net::http::{
    BodySender, HeaderMap, HeaderValue, Method, OutgoingBody, Response, StatusCode, header,
};
use krita_node_machine::versions::VERSION_MAX;
use krita_node_service::watching::{End, PROGRESS_MS_MIN, Stage, WatchStream};
use krita_proto::keys::successor;
use krita_proto::routing::WAIT_MS_MAX;
use krita_proto::v1;
use krita_proto::v1::watch::From;
use krita_runtime::TaskClass;
use prost::Message as _;

use super::bodies::error::ErrorBody;
use super::bodies::watch::{Change, WatchEvent, WatchProgress};
use super::error::RestError;
use super::query::Query;
use super::response::{self, EVENT_STREAM};
use super::{Call, RequestHead, RestResult, conditions};

pub(super) const PATH: &str = "/v1/watch";

/// The header in which an `EventSource` sends the last id when it reconnects.
pub(super) const LAST_EVENT_ID: &str = "Last-Event-ID";

/// The minimum delay that an `EventSource` is told to wait before it reconnects, if the node could not start its
/// stream.
const RECONNECT_MS_MIN: u32 = 1_000;

pub(super) async fn watch(call: &Call<'_>) -> RestResult {
    conditions::negotiate(call.headers, &[EVENT_STREAM])?;
    let request = request(&call.query, call.headers)?;
    let stream = WatchStream::open(call.gateway.clone(), call.caller.clone(), request, render).await?;
    let (sender, body) = OutgoingBody::channel();
    call.gateway.runtime().spawn(TaskClass::Foreground, "rest-watch", forward(stream, sender));
    let mut response = response::with_body(StatusCode::OK, EVENT_STREAM, body);
    // Without this header, nginx buffers the events.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// If the client is an `EventSource` and the error is retryable, returns the error as a stream of one event with status
/// 200. Such a client stops reconnecting permanently after any other status.
pub(super) fn reconnect_later(request: RequestHead<'_>, error: &RestError) -> Option<Response<OutgoingBody>> {
    let RequestHead { method, uri, headers, .. } = request;
    let last_id = last_event_id(headers);
    // An `EventSource` that has not received an ID yet can be recognized only by its `Accept` header.
    let accepts_only_events = headers
        .get(header::ACCEPT)
        .is_some_and(|types| types.as_bytes().eq_ignore_ascii_case(EVENT_STREAM.as_bytes()));
    let is_event_source = last_id.is_some() || accepts_only_events;
    let is_watch = method == Method::GET && uri.path() == PATH;
    if !(is_watch && is_event_source && error.failure.code.row().retryable) {
        return None;
    }
    let mut text = format!("retry: {}\n", error.failure.retry_after_ms.max(RECONNECT_MS_MIN)).into_bytes();
    // Repeat the last ID, because the standard makes the client clear it if the first event of a stream has no ID.
    write_error(&mut text, last_id.and_then(|id| id.to_str().ok()), error);
    Some(response::bytes(StatusCode::OK, EVENT_STREAM, text.into()))
}

fn last_event_id(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty())
}

fn request(query: &Query, headers: &HeaderMap) -> Result<v1::Watch, RestError> {
    let (start, end) = match query.key("key")? {
        None => query.range()?,
        Some(_) if ["prefix", "start", "end"].iter().any(|name| query.bytes(name).is_some()) => {
            return Err(RestError::invalid("key cannot be combined with prefix, start or end"));
        }
        Some(key) => (key.clone(), successor(&key)),
    };
    let starting_points = [
        query.text("cursor")?.map(|cursor| From::Cursor(cursor.to_owned())),
        query.number("after_version", 0, VERSION_MAX)?.map(From::AfterVersion),
        query.number("since_ms", 0, VERSION_MAX)?.map(From::SinceMs),
        query.switch("initial")?.then_some(From::Initial(true)),
    ];
    let mut starting_points = starting_points.into_iter().flatten();
    let from = starting_points.next();
    if starting_points.next().is_some() {
        return Err(RestError::invalid(
            "only one of cursor, after_version, since_ms and initial may be given",
        ));
    }
    // `Last-Event-ID` overrides the starting point in the URL, because a client reconnects with its original URL.
    let last_id = last_event_id(headers);
    let filter = query.text("where")?.map(krita_json::Filter::parse).transpose();
    let filter = filter.map_err(|error| RestError::invalid(format!("invalid where: {error}")))?;
    Ok(v1::Watch {
        filter: filter.map(|filter| filter.to_wire()),
        previous: query.switch("previous")?,
        start,
        end,
        from: last_id.map(|id| From::Cursor(String::from_utf8_lossy(id.as_bytes()).into_owned())).or(from),
        wait_ms: query.number("progress_ms", PROGRESS_MS_MIN, WAIT_MS_MAX)?.unwrap_or(0),
        changes_max: 0,
        timeout_ms: query.timeout_ms()?,
        idempotency_records: false,
        until_now: query.switch("until_now")?,
    })
}

async fn forward(stream: WatchStream, mut sender: BodySender) {
    let mut text = Vec::new();
    match stream.forward(&mut sender).await {
        End::ClientGone => return,
        End::CaughtUp(last) => {
            let progress = WatchEvent::Progress(WatchProgress::from_wire(&last));
            write_event(&mut text, "caught_up", Some(&last.cursor), &progress);
        }
        End::Failed(failure) => write_error(&mut text, None, &failure.into()),
    }
    if sender.send(text.into()).await.is_ok() {
        sender.finish(None);
    }
}

/// Every reply yields at least one event, so progress reports also keep the connection alive.
fn render(reply: Bytes, stage: Stage) -> Bytes {
    let reply = v1::WatchReply::decode(reply).expect("this core has encoded the reply");
    let mut text = Vec::new();
    for change in &reply.changes {
        write_event(
            &mut text,
            "change",
            Some(&change.cursor),
            &WatchEvent::Change(Change::from_wire(change)),
        );
    }
    let mut report = |name| {
        write_event(
            &mut text,
            name,
            Some(&reply.cursor),
            &WatchEvent::Progress(WatchProgress::from_wire(&reply)),
        );
    };
    if stage == Stage::Ready {
        report("ready");
    }
    if !reply.unavailable_shards.is_empty() {
        report("paused");
    } else if reply.changes.is_empty() && stage != Stage::Ready {
        report("progress");
    }
    text.into()
}

fn write_error(text: &mut Vec<u8>, id: Option<&str>, error: &RestError) {
    write_event(text, "error", id, &WatchEvent::Error(ErrorBody { error: error.detail() }));
}

fn write_event(text: &mut Vec<u8>, name: &str, id: Option<&str>, data: &WatchEvent<'_>) {
    for (field, value) in [("event: ", Some(name)), ("id: ", id)] {
        if let Some(value) = value {
            text.extend_from_slice(field.as_bytes());
            text.extend_from_slice(value.as_bytes());
            text.push(b'\n');
        }
    }
    text.extend_from_slice(b"data: ");
    response::write_line(text, data);
    text.push(b'\n');
}

#[cfg(test)]
mod tests {
    use krita_net::http::HeaderName;
    use krita_node_failure::Failure;
    use krita_node_service::testing::READER_TOKEN;
    use krita_proto::error::{ERRORS, ErrorCode};

    use super::*;
    use crate::rest::route_table::operation_of;
    use crate::testing::run;

    fn parse(query: &str, headers: &HeaderMap) -> Result<v1::Watch, RestError> {
        request(&Query::parse(Some(query), operation_of("watch"))?, headers)
    }

    #[test]
    fn last_event_id_overrides_the_starting_point() {
        let id = (HeaderName::from_static("last-event-id"), HeaderValue::from_static("Abc"));
        let watch = parse("key=a&initial=true", &HeaderMap::from_iter([id])).unwrap();
        assert_eq!((&watch.start[..], &watch.end[..]), (&b"a"[..], &b"a\0"[..]));
        assert_eq!(watch.from, Some(From::Cursor("Abc".to_owned())));
    }

    #[test]
    fn filter_and_previous_values_reach_the_request_and_the_events() {
        let watch = parse("prefix=a&where=n%3D1&previous=true", &HeaderMap::new()).unwrap();
        assert!(watch.filter.is_some() && watch.previous);
        assert!(parse("where=n%3D", &HeaderMap::new()).is_err());
        let change = v1::Change {
            kind: v1::ChangeKind::Leave as i32,
            value: "2".into(),
            previous: Some(v1::PreviousValue { existed: true, value: "1".into() }),
            ..Default::default()
        };
        let event = serde_json::to_value(Change::from_wire(&change)).unwrap();
        assert_eq!([&event["kind"], &event["value"], &event["previous"]["value"]], ["leave", "2", "1"]);
    }

    #[test]
    fn conflicting_parameters_are_rejected() {
        for query in ["key=a&prefix=a", "initial=true&since_ms=5", "after_version=-1", "progress_ms=1"] {
            assert!(parse(query, &HeaderMap::new()).is_err(), "{query}");
        }
    }

    #[test]
    fn binary_and_multiline_data_do_not_break_the_framing() {
        let change = v1::Change {
            kind: v1::ChangeKind::Put as i32,
            key: Bytes::from_static(b"\xff"),
            value: "a\r\n\nid: b".into(),
            version: 7,
            cursor: "C".to_owned(),
            ..Default::default()
        };
        let reply = v1::WatchReply { changes: vec![change], ..Default::default() };
        let expected = concat!(
            "event: change\nid: C\n",
            r#"data: {"kind":"put","key":null,"key_base64":"/w==","value":"a\r\n\nid: b","#,
            r#""value_base64":"YQ0KCmlkOiBi","version":7,"transaction":"0000000000000000","#,
            r#""ends_transaction":false,"initial":false,"cursor":"C"}"#,
            "\n\n"
        );
        assert_eq!(render(reply.encode_to_vec().into(), Stage::Following), expected);
    }

    #[test]
    fn stream_emits_progress_ready_paused_and_error_events() {
        run("", async |server| {
            for (resolved_version, unavailable_shards) in
                [(0, vec![]), (5, vec![]), (5, vec![2]), (6, vec![])]
            {
                let cursor = "C".to_owned();
                server.backend.respond(&v1::WatchReply {
                    cursor,
                    resolved_version,
                    unavailable_shards,
                    ..Default::default()
                });
            }
            server.backend.respond(&Failure::new(ErrorCode::HistoryGone, "gone").to_wire());
            let response = server.http("GET /v1/watch?prefix=shop/&initial=true", READER_TOKEN).await;
            let events: Vec<_> = response.lines().filter_map(|line| line.strip_prefix("event: ")).collect();
            assert_eq!(events, ["progress", "ready", "paused", "progress", "error"], "{response}");
            assert!(response.contains("HISTORY_GONE"), "{response}");
        });
    }

    #[test]
    fn stream_until_now_ends_after_a_whole_transaction_or_at_a_pause() {
        let change =
            |ends_transaction| vec![v1::Change { version: 9, ends_transaction, ..Default::default() }];
        for (replies, expected) in [
            (vec![(vec![], 7, vec![])], &["ready", "caught_up"][..]),
            (
                vec![(change(false), 8, vec![]), (change(true), 9, vec![])],
                &["change", "ready", "change", "caught_up"],
            ),
            (vec![(vec![], 6, vec![2])], &["ready", "paused", "error"]),
        ] {
            run("", async move |server| {
                // The first reply has the current version.
                for (changes, resolved_version, unavailable_shards) in
                    [(vec![], 7, vec![])].into_iter().chain(replies)
                {
                    let reply = v1::WatchReply {
                        changes,
                        resolved_version,
                        unavailable_shards,
                        ..Default::default()
                    };
                    server.backend.respond(&v1::WatchReply { cursor: "C".to_owned(), ..reply });
                }
                let response =
                    server.http("GET /v1/watch?prefix=shop/&cursor=C&until_now=true", READER_TOKEN).await;
                let events: Vec<_> =
                    response.lines().filter_map(|line| line.strip_prefix("event: ")).collect();
                assert_eq!(events, expected, "{response}");
                assert!(server.backend.long_polls::<v1::Watch>().iter().all(|poll| poll.wait_ms == 0));
            });
        }
    }

    const WATCH: &str = "GET /v1/watch?prefix=shop/";

    #[test]
    fn event_source_receives_every_retryable_error_as_an_event() {
        run("", async |server| {
            for row in ERRORS.iter().filter(|row| row.retryable) {
                for (header, id) in [("last-event-id: C", "id: C\n"), ("accept: text/event-stream", "")] {
                    server.backend.respond(&Failure::new(row.code, "not now").to_wire());
                    let headers = format!("token: {READER_TOKEN}\r\n{header}\r\n");
                    let response = server.http_with_headers(WATCH, &headers).await;
                    let (head, body) = response.split_once("\r\n\r\n").unwrap();
                    assert!(head.starts_with("HTTP/1.1 200") && head.contains(EVENT_STREAM), "{response}");
                    assert!(
                        body.starts_with(&format!("retry: 1000\nevent: error\n{id}data: {{")),
                        "{response}"
                    );
                    assert!(body.contains(row.name) && body.ends_with("}\n\n"), "{response}");
                }
            }
        });
    }

    #[test]
    fn event_source_reconnects_after_a_connection_limit() {
        run("connections_per_address_max: 1\n", async |server| {
            let hello = v1::Hello {
                cluster_name: "test".to_owned(),
                token: READER_TOKEN.to_owned(),
                ..Default::default()
            };
            let _connection = server.connect(hello).await.unwrap();
            let response = server.http_with_headers(WATCH, "last-event-id: C\r\n").await;
            assert!(response.starts_with("HTTP/1.1 200") && response.contains("OVERLOADED"), "{response}");
        });
    }

    #[test]
    fn only_retryable_watch_errors_for_an_event_source_get_status_200() {
        run("", async |server| {
            let headers = format!("token: {READER_TOKEN}\r\nlast-event-id: C\r\n");
            server.backend.respond(&Failure::new(ErrorCode::HistoryGone, "gone").to_wire());
            assert!(server.http_with_headers(WATCH, &headers).await.starts_with("HTTP/1.1 410"));
            server.backend.set_ring(None);
            assert!(server.http_with_headers(WATCH, &headers).await.starts_with("HTTP/1.1 200"));
            assert!(server.http(WATCH, READER_TOKEN).await.starts_with("HTTP/1.1 503"));
            assert!(
                server.http_with_headers("GET /v1/wait/shop/1", &headers).await.starts_with("HTTP/1.1 503")
            );
        });
    }

    #[test]
    fn watch_requires_read_permission_on_the_whole_range() {
        run("", async |server| {
            let response = server.http("GET /v1/watch?prefix=sho", READER_TOKEN).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{response}");
        });
    }
}
